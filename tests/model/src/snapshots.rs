//! A coarser model for the snapshots of one object, which share parts, and for the trims behind
//! them (SNAP-1).
//!
//! Two writers, of any speed, append parts and then a manifest. Updates, parts and manifests have a
//! stream each, and the three are trimmed one at a time. Only the lowest part of a snapshot
//! matters, and updates may lie between any two records.

use stateright::{Model, Property};

use crate::Explorable;
use crate::entry::Position;
use crate::guard::{Guard, Guards};
use crate::property::OBJECTS_LOAD;
use crate::witness::{Event, Witness};

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotScope {
    /// Number of parts and manifests in the log.
    pub records: u8,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct SnapshotModel {
    scope: SnapshotScope,
    guards: Guards,
    witness: Witness,
}

/// The state of the world.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct SnapshotLog {
    end: Position,
    /// The manifests that are not trimmed, in the order of the log.
    manifests: Vec<Manifest>,
    updates_from: Position,
    parts_from: Position,
    writers: [Option<SnapshotDraft>; 2],
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Manifest {
    as_of: Position,
    lowest_part: Position,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct SnapshotDraft {
    as_of: Position,
    lowest_part: Option<Position>,
}

/// One step of a writer, or a trim by one of the manifests. Both are given by their index.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum SnapshotAction {
    /// The writer replays the object up to the end, and drops its earlier work.
    Replay(usize),
    /// It appends its first part.
    WritePart(usize),
    /// It takes the lowest part of the newest snapshot instead.
    ReusePart(usize),
    /// It appends its manifest.
    Publish(usize),
    /// The updates that the snapshot includes are trimmed.
    TrimUpdates(usize),
    /// The parts below its lowest one are trimmed.
    TrimParts(usize),
    /// The manifests before it are trimmed.
    TrimManifests(usize),
}

impl Explorable for SnapshotScope {
    type Model = SnapshotModel;

    fn model(self, guards: Guards, witness: Witness) -> SnapshotModel {
        SnapshotModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for SnapshotModel {
    type State = SnapshotLog;
    type Action = SnapshotAction;

    fn init_states(&self) -> Vec<SnapshotLog> {
        vec![SnapshotLog::default()]
    }

    fn actions(&self, state: &SnapshotLog, actions: &mut Vec<SnapshotAction>) {
        use SnapshotAction::{
            Publish, Replay, ReusePart, TrimManifests, TrimParts, TrimUpdates, WritePart,
        };
        for writer in (0..state.writers.len()).filter(|_| state.end < self.scope.records) {
            actions.extend([
                Replay(writer),
                WritePart(writer),
                ReusePart(writer),
                Publish(writer),
            ]);
        }
        for index in 0..state.manifests.len() {
            if self.is_valid(state, index) {
                actions.extend([TrimUpdates(index), TrimParts(index), TrimManifests(index)]);
            } else if !self.guards.hold(Guard::ManifestsTrimmedToValid) {
                actions.push(TrimManifests(index));
            }
        }
    }

    fn next_state(&self, last: &SnapshotLog, action: SnapshotAction) -> Option<SnapshotLog> {
        let mut next = last.clone();
        match action {
            SnapshotAction::Replay(writer) => {
                next.writers[writer] = Some(SnapshotDraft {
                    as_of: last.end,
                    lowest_part: None,
                });
            }
            SnapshotAction::WritePart(writer) => {
                next.writers[writer]
                    .as_mut()?
                    .lowest_part
                    .get_or_insert(last.end);
                next.end += 1;
            }
            SnapshotAction::ReusePart(writer) => {
                next.writers[writer].as_mut()?.lowest_part = Some(self.newest(last)?.lowest_part);
            }
            SnapshotAction::Publish(writer) => {
                let draft = next.writers[writer].take()?;
                // A small snapshot lies in its manifest.
                next.manifests.push(Manifest {
                    as_of: draft.as_of,
                    lowest_part: draft.lowest_part.unwrap_or(last.end),
                });
                next.end += 1;
                if !self.is_valid(&next, last.manifests.len()) {
                    self.witness.saw(Event::ManifestWasVoid);
                }
            }
            SnapshotAction::TrimUpdates(index) => {
                next.updates_from = last.updates_from.max(last.manifests[index].as_of);
            }
            SnapshotAction::TrimParts(index) => {
                next.parts_from = last.parts_from.max(last.manifests[index].lowest_part);
            }
            SnapshotAction::TrimManifests(index) => drop(next.manifests.drain(..index)),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<SnapshotModel>> {
        vec![Property::always(OBJECTS_LOAD, |model: &Self, state| {
            model
                .newest(state)
                .map_or(state.updates_from == 0, |newest| {
                    newest.as_of >= state.updates_from && newest.lowest_part >= state.parts_from
                })
        })]
    }
}

impl SnapshotModel {
    fn is_valid(&self, state: &SnapshotLog, index: usize) -> bool {
        let manifest = state.manifests[index];
        !state.manifests[..index].iter().any(|earlier| {
            manifest.as_of < earlier.as_of && self.guards.hold(Guard::SnapshotPositionRises)
                || manifest.lowest_part < earlier.lowest_part
                    && self.guards.hold(Guard::SnapshotPartsRise)
        })
    }

    fn newest(&self, state: &SnapshotLog) -> Option<Manifest> {
        let index = (0..state.manifests.len()).rfind(|index| self.is_valid(state, *index))?;
        Some(state.manifests[index])
    }
}
