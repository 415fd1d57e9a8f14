//! A coarser model for objects whose streams are trimmed one by one, and for a copy of their log.
//!
//! Transactions read one object and write another, and their clients die before they publish the
//! outcome. A retention task writes snapshots and trims. A mirror or a backup (`mirror.rs`) copies
//! the log meanwhile. The units are one store here, which collects each dead record at once.
//!
//! Objects have no contents. The model asks only whether a new process finds all that it needs to
//! load them.

mod mirror;
mod state;

use stateright::{Model, Property};

pub use self::state::ObjectId;
use self::state::{MirrorStep, ObjectLog, ObjectRecord, TrimPoints};
use crate::Explorable;
use crate::entry::{Bits, Position};
use crate::guard::{Guard, Guards};
use crate::property::{COPY_IS_USABLE, OBJECTS_LOAD};
use crate::witness::{Event, Witness};

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct ReplayScope {
    /// Number of objects, three at most.
    pub objects: u8,
    /// Number of records in the log, seven at most.
    pub records: u8,
    /// A mirror copies the log.
    pub mirror: bool,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct ReplayModel {
    scope: ReplayScope,
    guards: Guards,
    witness: Witness,
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ReplayAction {
    /// A client appends a transaction that reads the first object, and writes the second.
    Transact(ObjectId, ObjectId),
    /// The retention task replays an object up to the end of the log, and drops its earlier work.
    Replay(ObjectId),
    /// It publishes one missing outcome or, if there is none, writes the snapshot.
    Publish,
    /// An object's stream is trimmed to its newest snapshot.
    Trim(ObjectId),
    /// A step of the mirror's copier.
    Mirror(MirrorStep),
}

impl Explorable for ReplayScope {
    type Model = ReplayModel;

    fn model(self, guards: Guards, witness: Witness) -> ReplayModel {
        ReplayModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for ReplayModel {
    type State = ObjectLog;
    type Action = ReplayAction;

    fn init_states(&self) -> Vec<ObjectLog> {
        vec![ObjectLog::default()]
    }

    fn actions(&self, state: &ObjectLog, actions: &mut Vec<ReplayAction>) {
        let objects = 0..self.scope.objects;
        actions.extend(objects.clone().map(ReplayAction::Trim));
        if self.scope.mirror {
            actions.extend(MirrorStep::ALL.map(ReplayAction::Mirror));
        }
        if state.end() < self.scope.records {
            actions.push(ReplayAction::Publish);
            for object in objects.clone() {
                actions.push(ReplayAction::Replay(object));
                actions.extend(
                    objects
                        .clone()
                        .map(|other| ReplayAction::Transact(object, other)),
                );
            }
        }
    }

    fn next_state(&self, last: &ObjectLog, action: ReplayAction) -> Option<ObjectLog> {
        let mut next = last.clone();
        match action {
            ReplayAction::Transact(reads, writes) => {
                next.records
                    .push(ObjectRecord::Transaction { reads, writes });
            }
            ReplayAction::Replay(object) => next.replayed = Some((object, last.end())),
            ReplayAction::Publish => self.publish(&mut next)?,
            ReplayAction::Trim(object) => self.trim(&mut next, object)?,
            ReplayAction::Mirror(step) => self.step_mirror(&mut next, step)?,
        }
        if next.end() == self.scope.records {
            next.replayed = None;
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<ReplayModel>> {
        vec![
            Property::always(OBJECTS_LOAD, |_, state: &ObjectLog| {
                state.view().loads_all()
            }),
            Property::always(COPY_IS_USABLE, Self::mirror_is_usable),
        ]
    }
}

impl ReplayModel {
    /// GC-11. The task knows only the transactions in the stream that it has replayed.
    fn publish(&self, state: &mut ObjectLog) -> Option<()> {
        let (object, as_of) = state.replayed?;
        let missing = (state.trim_points[usize::from(object)]..as_of).find_map(|of| {
            let record = state.records[usize::from(of)];
            let ObjectRecord::Transaction { reads, writes } = record else {
                return None;
            };
            let outcome = ObjectRecord::Outcome { of, writes };
            let is_needed = reads == object && writes != object;
            let is_seen = self.streams_of(record).contains(object);
            (is_needed && is_seen && !state.records.contains(&outcome)).then_some(outcome)
        });
        if let Some(outcome) = missing.filter(|_| self.guards.hold(Guard::OutcomesPrecedeSnapshot))
        {
            state.records.push(outcome);
        } else {
            state.records.push(ObjectRecord::Snapshot { object, as_of });
            state.replayed = None;
        }
        Some(())
    }

    fn trim(&self, state: &mut ObjectLog, object: ObjectId) -> Option<()> {
        let to = state.view().snapshots_of(object).max()?;
        state.trim_points[usize::from(object)] = to;
        let is_alone = state.records[..usize::from(to)].iter().any(|record| {
            matches!(*record, ObjectRecord::Transaction { reads, writes }
                if reads == object && state.view().snapshots_of(writes).next().is_none())
        });
        if is_alone {
            self.witness.saw(Event::TrimmedWithoutPartner);
        }
        Some(())
    }

    /// The streams of objects that `record` is in.
    fn streams_of(&self, record: ObjectRecord) -> Bits {
        match record {
            ObjectRecord::Transaction { reads, writes }
                if self.guards.hold(Guard::TransactionJoinsReadStreams) =>
            {
                Bits::EMPTY.with(reads).with(writes)
            }
            ObjectRecord::Transaction { writes, .. } | ObjectRecord::Outcome { writes, .. } => {
                Bits::EMPTY.with(writes)
            }
            ObjectRecord::Snapshot { .. } => Bits::EMPTY,
        }
    }

    fn is_dead(&self, state: &ObjectLog, at: Position, trim_points: TrimPoints) -> bool {
        let streams = self.streams_of(state.records[usize::from(at)]);
        !streams.is_empty() && streams.iter().all(|it| trim_points[usize::from(it)] > at)
    }
}
