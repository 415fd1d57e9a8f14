//! Objects that lag behind the others, since replay has passed a write of this process to them.
//!
//! ```text
//! log       7: 4 MB for a partition, still being written     8: an offset
//! replay    passes 7 ─▶ applies 8, and answers ─▶ … ─▶ applies 7 once it is written
//! ```
//! - LAG-1 Only plain updates of one stream are passed, and only before their append returns. So a
//!   sync still applies all that was acknowledged, to all objects.
//! - LAG-2 An object catches up before the next record of its stream, a wide transaction, a later
//!   term, and another copy of its stream. It decides no transaction while it lags. No write is
//!   passed between the hold of a wide transaction and its place.
//! - LAG-3 A sync of the object, and a transaction that reads it, wait until it has caught up:
//!   other processes may have read the records already.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_client::PassedWrite;
use milonga_wire::{Position, StreamId};

/// The passed writes, at most one for each stream.
#[derive(Default)]
pub(crate) struct PassedWrites {
    by_stream: BTreeMap<StreamId, PassedWrite>,
    /// Has a clone for each caller that needs all objects at one position.
    bans: Arc<()>,
}

impl PassedWrites {
    pub(crate) fn is_banned(&self) -> bool {
        Arc::strong_count(&self.bans) > 1
    }

    /// Keeps replay from passing further writes, until the result is dropped.
    pub(crate) fn ban(&self) -> Arc<()> {
        Arc::clone(&self.bans)
    }

    pub(crate) fn add(&mut self, writes: Vec<PassedWrite>) {
        self.by_stream
            .extend(writes.into_iter().map(|it| (it.stream(), it)));
    }

    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.by_stream.remove(&stream);
    }

    pub(crate) fn retain(&mut self, is_kept: impl Fn(&PassedWrite) -> bool) {
        self.by_stream.retain(|_, it| is_kept(it));
    }

    pub(crate) fn of(&self, stream: StreamId) -> Option<&PassedWrite> {
        self.by_stream.get(&stream)
    }

    pub(crate) fn select(&self, is_wanted: impl Fn(&PassedWrite) -> bool) -> Vec<PassedWrite> {
        self.by_stream
            .values()
            .filter(|it| is_wanted(it))
            .cloned()
            .collect()
    }

    /// Lowers a position that replay has reached to the one that `stream` has.
    pub(crate) fn limit(&self, stream: StreamId, reached: Position) -> Position {
        self.of(stream)
            .map_or(reached, |it| reached.min(it.span().start))
    }

    /// True if the objects of `stream` may lack a record below `position`.
    pub(crate) fn lags_at(&self, stream: StreamId, position: Position) -> bool {
        self.limit(stream, position) < position
    }

    /// Any stream that lags at `position`.
    pub(crate) fn any_below(&self, position: Position) -> Option<StreamId> {
        self.by_stream
            .keys()
            .copied()
            .find(|it| self.lags_at(*it, position))
    }
}
