//! The proof that a rewind deletes no acknowledged record. It reads only those that are to go, and
//! asks only the units that answer, so it also works while appends have stopped.
//!
//! A record may go if a listed unit can read it, or if a *witness* shows that it was never
//! acknowledged: a unit of its chain that kept running, and lacked it (`sole_copies.rs`).

use std::collections::BTreeMap;

use milonga_wire::{EntryHead, Identity, Layout, Position, Span};

use crate::chain::{UnitContent, spans};
use crate::cluster::retry::Interruption;
use crate::control::copy::sole_copies::{WitnessedRemoval, ends_without_witness, read_front};
use crate::control::copy::sources::Sources;
use crate::control::health::unit_history::ReadableUnit;
use crate::log::Log;

/// The evidence that records which the log lacks were never acknowledged.
pub(super) struct Witnesses {
    /// Below this, that holds for any record.
    all_below: Position,
    removal: Option<WitnessedRemoval>,
}

impl Witnesses {
    /// The witnesses of the removed `unit`, by the `history` that begins with the newest layout.
    pub(super) fn of_removed(sources: &Sources, history: &[Layout], unit: Identity) -> Self {
        let running = sources.units.iter();
        let running = running.filter(|listed| listed.runs_as_listed(&sources.layout));
        let running: Vec<Identity> = running.map(|listed| listed.entry.identity).collect();
        let is_witnessed = ends_without_witness(history, &running, unit).is_empty();
        Self {
            all_below: Position(if is_witnessed { u64::MAX } else { 0 }),
            removal: WitnessedRemoval::find(history, unit),
        }
    }

    /// The witnesses of a learner, whose chain has had one in each term up to `end`.
    pub(super) fn of_learner(end: Position) -> Self {
        Self {
            all_below: end,
            removal: None,
        }
    }

    /// True if `record` may go, given what a `listed` unit has at its position.
    fn release(&self, record: &EntryHead, listed: Option<&UnitContent>) -> bool {
        let is_witnessed = record.position < self.all_below;
        let removal = self.removal.as_ref();
        match listed {
            _ if removal.is_some_and(|left| left.lies_beyond(record.position, record.term)) => true,
            Some(UnitContent::Data(head, _)) if head.stamp == record.stamp => true,
            Some(UnitContent::Trimmed(_)) => true,
            Some(UnitContent::Junk(_, filled)) => {
                is_witnessed || removal.is_some_and(|left| left.saw_fill(record.term, *filled))
            }
            Some(UnitContent::Damaged(_)) | None => false,
            Some(_) => is_witnessed,
        }
    }
}

/// True if all records that `unit` has in `rest` may go.
pub(super) async fn may_delete(
    log: &Log,
    sources: &Sources,
    unit: &ReadableUnit,
    mut rest: Span,
    witnesses: &Witnesses,
) -> Result<bool, Interruption> {
    let answering = &sources.answering;
    let alone = Layout {
        term: unit.term,
        units: vec![unit.entry.clone()],
        ..answering.clone()
    };

    while !rest.is_empty() {
        let mut by_chain: BTreeMap<_, (_, Vec<EntryHead>)> = BTreeMap::new();
        for found in read_front(log, &alone, &unit.entry, &mut rest).await? {
            if let UnitContent::Data(head, _) = found {
                let (chain, stripes) = answering.chain_of(head.position);
                let of_chain = by_chain.entry((stripes.span.start, stripes.index));
                of_chain.or_insert((chain, vec![])).1.push(head);
            }
        }

        for (chain, records) in by_chain.into_values() {
            let positions: Vec<Position> = records.iter().map(|record| record.position).collect();
            let client = log.chain(answering, chain);
            let listed = match client.units().next_back() {
                Some(tail) => (client.read_all(tail, &spans::of_positions(&positions))).await?,
                None => vec![],
            };
            let at = |position: Position| {
                listed.get(listed.partition_point(|entry| entry.span().end <= position))
            };
            let may_go = |record: &EntryHead| witnesses.release(record, at(record.position));
            if !records.iter().all(may_go) {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
