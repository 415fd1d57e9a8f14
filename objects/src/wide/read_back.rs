//! Reads an earlier update again, however it was written.

use bytes::Bytes;
use milonga_client::{Entry, EntryKind, Log};
use milonga_wire::StreamId;

use super::lookahead::StreamRecord;
use super::{groups, parts};
use crate::codec::{WideOutcome, WideRecord};
use crate::error::PlayError;
use crate::replay::record_feed::is_in_stream;

/// The updates that `stream` got at the position of `entry`, encoded as one ordinary record; `None`
/// if they were trimmed, or there are none. Sends no request for an ordinary record.
pub(crate) async fn whole_record(
    log: &Log,
    stream: StreamId,
    entry: &Entry,
) -> Result<Option<Bytes>, PlayError> {
    // AUTH-42: the position may come from any writer of `stream`.
    let is_own = is_in_stream(entry, stream);
    match &entry.kind {
        EntryKind::Data { payload, .. } if WideRecord::parse(payload).is_none() => {
            Ok(is_own.then(|| payload.clone()))
        }
        EntryKind::Withheld { .. } if is_own => Err(PlayError::Withheld(entry.position)),
        // The position of a wide transaction may have a record of another group, in any form.
        EntryKind::Data { .. } | EntryKind::Withheld { .. } | EntryKind::Collected => {
            let log = log.with_archive_reads(true);
            match Box::pin(read_above(&log, stream, entry)).await {
                Err(PlayError::Trimmed(_)) => Ok(None),
                found => found,
            }
        }
        EntryKind::Junk { .. } | EntryKind::Trimmed => Ok(None),
        EntryKind::Unknown | EntryKind::Unwritten => Err(PlayError::Lost(entry.position)),
    }
}

/// Reads a large update or a wide transaction from the records at and above `entry` (WIDE-1).
async fn read_above(
    log: &Log,
    stream: StreamId,
    entry: &Entry,
) -> Result<Option<Bytes>, PlayError> {
    if let Some(record) = StreamRecord::of(entry)
        && record.streams.contains(&stream)
        && !matches!(WideRecord::peek(&record.payload), Some(WideRecord::Hold(_)))
    {
        return parts::read(log, stream, &record).await;
    }
    let is_here = |outcome: &WideOutcome, _: &[StreamId]| outcome.is_at(entry.position);
    let share = groups::find_share(log, stream, entry.position, is_here).await?;
    Ok(share.map(|it| it.writes).filter(|it| !it.is_empty()))
}
