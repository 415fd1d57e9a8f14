//! Copies of tombstones between units, with the trim points that explain them (GC-6).
//!
//! ```text
//! copier ── read ──────────────▶ source    records, junk and tombstones
//! copier ── fetch trim points ─▶ source    those that changed since it last sent them there
//! copier ── learn trim points ─▶ target    durable
//! copier ── store ─────────────▶ target    a range of tombstones as one span
//! ```
//! All requests name one term, so a restart in between fails the copy.

use std::collections::BTreeMap;

use milonga_host::sync::Mutex;
use milonga_wire::limits::{SPANS_MAX, STREAM_TAILS_PAGE_MAX};
use milonga_wire::{
    Backpointers, ConfirmedEnd, Incarnation, ServerEntry, Span, StreamTrim, Term, UnitReply,
    UnitRequest, WriteKind,
};

use super::{ChainClient, UnitContent};
use crate::cluster::calls::{Calls, ServerFailure, unexpected};
use crate::cluster::retry::Interruption;

/// Most tombstones in one step of a copy. With narrow stripes, each may be a span of its own.
pub(crate) const STEP_TOMBSTONES_MAX: u64 = 1 << 20;
/// Most pages of trim points that are fetched from a unit: 16 million streams.
const PAGES_MAX: u32 = 4_096;

/// For a term, a source and a target, the cursor up to which the target has the source's trim
/// points. Earlier terms are dropped.
#[derive(Default)]
pub(crate) struct RelayCursors(Mutex<BTreeMap<(Term, Incarnation, Incarnation), u64>>);

impl ChainClient<'_> {
    /// Writes `entries` to `target`. Their tombstones were read from `sources`, in this term.
    pub(crate) async fn copy(
        &self,
        sources: &[&ServerEntry],
        target: &ServerEntry,
        kind: WriteKind,
        entries: &[UnitContent],
        end: ConfirmedEnd,
    ) -> Result<(), Interruption> {
        if entries.iter().any(UnitContent::is_tombstone) {
            for source in sources {
                self.relay_trims(source, target).await?;
            }
        }
        self.push(target, kind, entries, end).await
    }

    /// Gives `target` the trim points that `source` has now.
    pub(crate) async fn relay_trims(
        &self,
        source: &ServerEntry,
        target: &ServerEntry,
    ) -> Result<(), ServerFailure> {
        if source.identity == target.identity {
            return Ok(());
        }

        let term = self.layout.term;
        let key = (term, source.incarnation, target.incarnation);
        let from = self.relayed.0.lock().get(&key).copied().unwrap_or(0);
        let (trims, next) = fetch_trims(self.calls, source, term, from).await?;
        send_trims(self.calls, target, term, &trims).await?;

        let mut cursors = self.relayed.0.lock();
        cursors.retain(|(of, ..), _| *of >= term);
        cursors.insert(key, next);
        Ok(())
    }

    /// Stores tombstones at those of `spans` that `unit` lacks. It must have their trim points.
    pub(crate) async fn store_tombstones(
        &self,
        unit: &ServerEntry,
        spans: &[Span],
    ) -> Result<(), ServerFailure> {
        for page in spans.chunks(SPANS_MAX) {
            let spans = page.to_vec();
            let request = UnitRequest::CopyTombstones { spans };
            let reply = self.calls.unit(unit, self.layout.term, request).await?;
            if reply != UnitReply::TombstonesCopied {
                return Err(unexpected(&unit.name));
            }
        }
        Ok(())
    }
}

/// The positions of the tombstones among `entries`, in ascending order.
pub(crate) fn tombstones_in(entries: &[UnitContent]) -> Vec<Span> {
    let tombstones = entries.iter().filter(|it| it.is_tombstone());
    super::spans::union([&tombstones.map(UnitContent::span).collect()])
}

/// Makes the trim points of other units durable on `unit`.
pub(crate) async fn send_trims(
    calls: &Calls,
    unit: &ServerEntry,
    term: Term,
    trims: &[(StreamTrim, Backpointers)],
) -> Result<(), ServerFailure> {
    for page in trims.chunks(STREAM_TAILS_PAGE_MAX as usize) {
        let trims = page.to_vec();
        let request = UnitRequest::LearnTrims { trims };
        if calls.unit(unit, term, request).await? != UnitReply::StreamsTrimmed {
            return Err(unexpected(&unit.name));
        }
    }
    Ok(())
}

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
