//! The outcomes of records, as far as replay has shown them (EXPLORE-3). Pure.

use std::collections::BTreeMap;

use milonga_objects::inspect::{Observation, RecordContent, Verdict};
use milonga_objects::{AbortReason, TransactionOutcome};
use milonga_wire::{Position, StreamId};

use crate::api::kafka::RecordRow;
use crate::api::timeline::Outcome;

/// The part that one object took in one position.
#[derive(Default)]
pub(crate) struct ObjectOutcome {
    /// One for each of its writes, or none if the record had no effect.
    pub(crate) observations: Vec<Observation>,
    /// True if it knew the record's idempotency key.
    pub(crate) is_repeated: bool,
    /// Those batches of a partition that its index still has.
    pub(crate) batches: milonga_store::topics::browse::BatchList,
    /// The first records of each transaction that it commits, by the number of that write.
    pub(crate) committed: BTreeMap<usize, Vec<RecordRow>>,
}

/// Each outcome, or the reason why it is unknown.
pub(crate) type ObjectOutcomes =
    BTreeMap<(Position, StreamId), Result<ObjectOutcome, &'static str>>;

/// The outcome of a record as a whole, with its reason. Any of its objects tells it (O8).
pub(crate) fn record_outcome(
    position: Position,
    content: &RecordContent,
    known: &ObjectOutcomes,
) -> (Outcome, Option<&'static str>) {
    let repeated = (
        Outcome::Duplicate,
        Some("its idempotency key was used before"),
    );
    let conflict = (
        Outcome::Aborted,
        Some("something that it had read was changed"),
    );
    let found = || {
        content
            .writes
            .iter()
            .filter_map(|it| known.get(&(position, it.stream))?.as_ref().ok())
    };

    match &content.outcome {
        Some(TransactionOutcome::Committed) => (Outcome::Applied, None),
        Some(TransactionOutcome::Aborted(AbortReason::Repeated(_))) => repeated,
        Some(TransactionOutcome::Aborted(AbortReason::Changed { .. })) => conflict,
        Some(TransactionOutcome::Aborted(AbortReason::Late)) => {
            (Outcome::Aborted, Some("its writer took too long"))
        }
        None if found().any(|it| !it.observations.is_empty()) => (Outcome::Applied, None),
        None if found().next().is_none() => (Outcome::Unknown, None),
        None if !content.is_transaction || found().any(|it| it.is_repeated) => repeated,
        None if content.once.is_none() && content.writes.iter().all(|it| it.update.is_some()) => {
            conflict
        }
        None => (Outcome::Aborted, None),
    }
}

pub(crate) fn outcome_of(verdict: &Verdict) -> (Outcome, Option<&str>) {
    match verdict {
        Verdict::Applied => (Outcome::Applied, None),
        Verdict::Rejected(reason)
            if reason == milonga_store::keys::keyspace::browse::NO_KEY_CHANGED =>
        {
            (Outcome::Unchanged, Some(reason))
        }
        Verdict::Rejected(reason) => (Outcome::Rejected, Some(reason)),
        Verdict::Duplicate => (Outcome::Duplicate, Some("it was stored before")),
    }
}
