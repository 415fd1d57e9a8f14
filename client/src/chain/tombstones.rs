//! Trim points of streams, as one unit has them.

use milonga_wire::limits::STREAM_TAILS_PAGE_MAX;
use milonga_wire::{Backpointers, ServerEntry, StreamTrim, Term, UnitReply, UnitRequest};

use crate::cluster::calls::{Calls, ServerFailure, unexpected};

/// Most pages of trim points that are fetched from a unit: 16 million streams.
const PAGES_MAX: u32 = 4_096;

/// Fetches the trim points that have changed on `unit` since the cursor `from`, with the tails of
/// their streams; all of them from 0. Also returns the next cursor, for the same incarnation.
pub(crate) async fn fetch_trims(
    calls: &Calls,
    unit: &ServerEntry,
    term: Term,
    mut from: u64,
) -> Result<(Vec<(StreamTrim, Backpointers)>, u64), ServerFailure> {
    let mut all = vec![];
    for _ in 0..PAGES_MAX {
        let count_max = STREAM_TAILS_PAGE_MAX;
        let request = UnitRequest::StreamTrims { from, count_max };
        let UnitReply::StreamTrims { trims, next, more } = calls.unit(unit, term, request).await?
        else {
            break;
        };
        all.extend(trims);
        if !more {
            return Ok((all, next));
        }
        from = next;
    }
    Err(unexpected(&unit.name))
}
