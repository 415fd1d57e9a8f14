//! The large updates and wide transactions that replay is in the middle of, and the writers in this
//! process that wait for their checks.

use std::collections::BTreeMap;

use bytes::Bytes;
use milonga_wire::{Position, StreamId, StreamLink, Term};
use tokio::sync::oneshot;

use crate::codec::{CommitRecord, TransactionOutcome, TransactionPlace};
use crate::wide::groups::GroupHold;

/// A hold that replay has passed, while its transaction lies further on.
pub(crate) struct PassedHold {
    pub(crate) hold: GroupHold,
    pub(crate) links: Vec<StreamLink>,
    pub(crate) place: TransactionPlace,
    /// The group's writes, once replay has reached the transaction and has read them.
    pub(crate) writes: Option<CommitRecord>,
}

/// Facts that were read ahead of replay. They hold the bytes of one update or transaction at most.
#[derive(Default)]
pub(crate) struct WideInputs {
    /// The encoding whose first part is at this position; `None` if it was abandoned.
    pub(crate) joined: Option<(Position, Option<Bytes>)>,
    /// The place for the hold at this position; `None` if its transaction was aborted.
    pub(crate) place: Option<(Position, Option<TransactionPlace>)>,
    /// The holds whose transactions replay has not applied yet, by their own positions.
    pub(crate) holds: BTreeMap<Position, PassedHold>,
    /// The highest position that was read ahead, and that objects may depend on (O12).
    pub(crate) read_to: Option<Position>,
    /// Own transactions by their places, each with the writer that waits for its checks.
    checks: BTreeMap<Position, (CommitRecord, oneshot::Sender<TransactionOutcome>)>,
}

impl WideInputs {
    pub(crate) fn note_read(&mut self, position: Position) {
        self.read_to = self.read_to.max(Some(position));
    }

    /// True if `stream` is between a hold and its transaction. A copy of its objects would never
    /// apply that (WIDE-4).
    pub(crate) fn is_held(&self, stream: StreamId) -> bool {
        let mut holds = self.holds.values();
        holds.any(|passed| passed.hold.streams.contains(&stream))
    }

    /// The position of the first transaction below `end`. If that is an end of `term`, transactions
    /// of later terms are left out: replay may have missed records below them (O5).
    pub(crate) fn first_due(&self, end: Position, term: Option<Term>) -> Option<Position> {
        let places = self.holds.values().map(|passed| passed.place);
        let due = places.filter(|it| it.position < end && term.is_none_or(|term| it.term <= term));
        due.map(|place| place.position).min()
    }

    /// Asks for the checks of an own transaction, once replay has reached its position.
    pub(crate) fn check_at(
        &mut self,
        position: Position,
        commit: CommitRecord,
    ) -> oneshot::Receiver<TransactionOutcome> {
        let (sender, receiver) = oneshot::channel();
        self.checks.retain(|_, (_, writer)| !writer.is_closed());
        self.checks.insert(position, (commit, sender));
        receiver
    }

    pub(crate) fn take_checks(
        &mut self,
        position: Position,
    ) -> Option<(CommitRecord, oneshot::Sender<TransactionOutcome>)> {
        self.checks.remove(&position)
    }

    pub(crate) fn merge(&mut self, other: Self) {
        self.holds.extend(other.holds);
        self.read_to = self.read_to.max(other.read_to);
    }
}
