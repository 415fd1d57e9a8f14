//! Estimates of the bytes in a part of the log.

use bytes::Bytes;
use milonga_client::{Log, Unavailable};
use milonga_wire::{Position, Span};

/// Records in one sample.
const SAMPLE_RECORDS: u64 = 32;
/// Samples are taken until there are this many, or until they have this many bytes. In a single
/// one, a rare large record would count for a thirty-second of all, and a size limit would delete
/// too much.
const SAMPLES_MAX: u64 = 32;
const SAMPLED_BYTES_ENOUGH: u64 = 16 << 20;

/// Estimates the bytes of the records in `span`. A sample has a random record of each of its equal
/// parts.
pub(super) async fn estimate_bytes(log: &Log, span: Span) -> Result<u64, Unavailable> {
    let parts = span.len().min(SAMPLE_RECORDS);
    let bound = |part: u64| (u128::from(span.len()) * u128::from(part) / u128::from(parts)) as u64;
    let pick = |part: u64| {
        let within = log.host().random.next() % (bound(part + 1) - bound(part));
        span.start.plus(bound(part) + within)
    };
    let mut records = 0;
    let mut bytes = 0;

    while records < span.len().min(SAMPLES_MAX * SAMPLE_RECORDS) && bytes < SAMPLED_BYTES_ENOUGH {
        let sample: Vec<Position> = (0..parts).map(pick).collect();
        let entries = log.read_each(&sample).await?;
        let sizes = entries.iter().map(|it| it.payload().map_or(0, Bytes::len));
        bytes += sizes.sum::<usize>() as u64;
        records += parts;
    }
    Ok((u128::from(bytes) * u128::from(span.len()) / u128::from(records.max(1))) as u64)
}
