//! Records that benchmarks write and read.

use bytes::Bytes;
use milonga_client::{Log, Position, Span};

use crate::error::Outcome;
use crate::scratch::ScratchSpace;

/// Records per append during preparation, and their bytes.
const BATCH_RECORDS: u64 = 512;
const BATCH_BYTES: u64 = 4 << 20;

/// Creates a record of `size` bytes without a short period.
pub(crate) fn record(size: u32) -> Bytes {
    (0..size).map(|n| (n.wrapping_mul(31) >> 3) as u8).collect()
}

/// Returns the newest `among` positions, and writes the records of `size` bytes that they lack.
/// Reading them also fills the holes of earlier token benchmarks, so that no fill disturbs the
/// measurement.
pub(crate) async fn write_missing(
    log: &Log,
    scratch: &ScratchSpace,
    among: u64,
    size: u32,
) -> Outcome<Span> {
    let newest = |end: Position| Span::new(Position(end.0.saturating_sub(among)), end);
    let end = log.end().await?.position;
    let mut rest = newest(end);
    let mut fit = newest(end).start;
    loop {
        let some = log.read_some(rest).await?;
        let Some(last) = some.last() else { break };
        let is_fit = |record: &Bytes| record.len() == size as usize;
        if let Some(entry) = some
            .iter()
            .rfind(|entry| !entry.payload().is_some_and(is_fit))
        {
            fit = entry.position.next();
        }
        rest.start = last.position.next();
    }
    let mut lacking = among.saturating_sub(end.since(fit));
    while lacking > 0 {
        let count = (BATCH_BYTES / u64::from(size.max(1)))
            .clamp(1, BATCH_RECORDS)
            .min(lacking);
        let records = vec![record(size); count as usize];
        log.append_batch(&records, &[scratch.stream(0)]).await?;
        lacking -= count;
    }
    Ok(newest(log.end().await?.position))
}
