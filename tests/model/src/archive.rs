//! A coarser model of the archive: archivers copy one stream to a store, rewrite what they have
//! copied, and free the local copies, while an admin trims the stream and changes the place.
//!
//! The log decides two points. Below the *trim point* the records are deleted. Below the *offload
//! point* the units may drop them, and the archive has the only copy. A unit knows only the higher
//! of the two. A commit is one step here, which fails unless the manifest is still the one that the
//! archiver began with. An archiver may crash between any two steps.

use stateright::{Model, Property};

use crate::Explorable;
use crate::entry::{Bits, Position};
use crate::guard::{Guard, Guards};
use crate::property::{ARCHIVE_ANSWERS_TRULY, RESTORED_COPY_KEEPS_CHUNKS, TIERED_RECORD_HAS_COPY};
use crate::witness::{Event, Witness};

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct ArchiveScope {
    /// Records of the stream.
    pub records: u8,
    /// Archivers that run at once.
    pub archivers: u8,
    /// Chunks that are uploaded in all.
    pub uploads: u8,
    /// The way in which the store fails once.
    pub fault: StoreFault,
    /// The admin may disable the archive once, and enable it in an empty place.
    pub moves: bool,
    /// A further party that reads the archive.
    pub visitor: Option<Visitor>,
}

/// A fault of the store.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum StoreFault {
    /// It keeps all that it acknowledges.
    None,
    /// It acknowledges a chunk that cannot be read.
    BadUpload,
    /// It loses a chunk at any time. No rule saves a record of which that was the only copy.
    Decay,
}

/// A party that needs chunks, and writes none.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Visitor {
    /// Reads a record that the units have dropped.
    Reader,
    /// A new cluster that begins with the archive, and leaves the old records there.
    RestoredCopy,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct ArchiveModel {
    scope: ArchiveScope,
    guards: Guards,
    witness: Witness,
}

/// The log, the store, and all parties.
#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub struct ArchiveState {
    end: Position,
    trimmed: Position,
    offloaded: Position,
    /// The units have tombstones below it.
    freed: Position,
    /// The number of the place in use.
    place: u8,
    /// The newest one.
    manifest: Manifest,
    /// All that were ever uploaded.
    chunks: Vec<Chunk>,
    /// Chunks that a restored copy has asked to be kept.
    held: Bits,
    has_failed: bool,
    archivers: Vec<Archiver>,
    reader: Reader,
    copy: RestoredCopy,
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct Manifest {
    number: u8,
    end: Position,
    chunks: Bits,
}

#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Chunk {
    /// The manifest for which it was written.
    number: u8,
    positions: Bits,
    /// Its other positions have tombstones.
    records: Bits,
    is_readable: bool,
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
enum Archiver {
    #[default]
    Idle,
    /// `offloaded` is read too early for any use but that of a broken archiver.
    Opened {
        base: Manifest,
        offloaded: Position,
    },
    /// It has the `records` among `positions`, and the point of the units.
    Copied {
        base: Manifest,
        offloaded: Position,
        positions: Bits,
        records: Bits,
        freed: Position,
    },
    Uploaded {
        next: Manifest,
        chunk: u8,
        needs_reading: bool,
    },
    Deleting(Bits),
    Committed(Manifest),
    Verified {
        end: Position,
        place: u8,
    },
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
struct Reader {
    /// The manifest that it has cached.
    known: Manifest,
    /// The position that it seeks, and true if the chunk of `known` has failed.
    sought: Option<(Position, bool)>,
    was_misled: bool,
}

#[derive(Clone, Copy, Debug, Default, Eq, Hash, PartialEq)]
enum RestoredCopy {
    #[default]
    Absent,
    Chosen(Manifest),
    Holding(Manifest),
    Serving(Bits),
}

/// One step. Numbers are those of archivers, unless they are named.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ArchiveAction {
    /// A record is acknowledged.
    Append,
    /// Retention deletes the oldest record.
    Trim,
    /// The units learn the decided points, and drop the records below them.
    Free,
    /// `archive disable`, then `archive enable` with an empty place.
    Move,
    /// The store loses this chunk.
    Decay(u8),
    /// It reads the newest manifest.
    Open(u8),
    /// It reads the records above the archive's end from the units.
    CopyNew(u8),
    /// It reads all positions of the archive, from chunks or else from the units, to merge, prune
    /// or repair them.
    CopyAgain(u8),
    /// It reads the decided points, and uploads a chunk; one that can be read if this is true.
    Upload(u8, bool),
    /// It downloads the chunk that it has uploaded.
    ReadBack(u8),
    /// It creates the next manifest.
    Commit(u8),
    /// It lists the holds, and so knows the chunks to delete.
    ListHolds(u8),
    /// It deletes those.
    Delete(u8),
    /// It downloads the chunks whose local copies are to be freed.
    Verify(u8),
    /// It decides the offload point in the log.
    Offload(u8),
    /// It forgets all that it was doing.
    Crash(u8),
    /// The reader finds a tombstone at this position.
    MeetTombstone(Position),
    /// The reader takes its next step in the store.
    Seek,
    /// The restored copy takes its next step.
    Restore,
}

impl Explorable for ArchiveScope {
    type Model = ArchiveModel;

    fn model(self, guards: Guards, witness: Witness) -> ArchiveModel {
        ArchiveModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for ArchiveModel {
    type State = ArchiveState;
    type Action = ArchiveAction;

    fn init_states(&self) -> Vec<ArchiveState> {
        vec![ArchiveState {
            archivers: vec![Archiver::Idle; self.scope.archivers.into()],
            ..ArchiveState::default()
        }]
    }

    fn actions(&self, state: &ArchiveState, actions: &mut Vec<ArchiveAction>) {
        use ArchiveAction as Step;
        actions.extend([Step::Append, Step::Trim, Step::Free]);
        actions.extend((self.scope.moves && state.place == 0).then_some(Step::Move));
        let may_meet = |fault| self.scope.fault == fault && !state.has_failed;
        if may_meet(StoreFault::Decay) {
            actions.extend(state.manifest.chunks.iter().map(Step::Decay));
        }

        for own in 0..self.scope.archivers {
            actions.extend([Step::Open(own), Step::CopyNew(own), Step::CopyAgain(own)]);
            actions.push(Step::Upload(own, true));
            actions.extend(may_meet(StoreFault::BadUpload).then_some(Step::Upload(own, false)));
            actions.extend([Step::ReadBack(own), Step::Commit(own)]);
            actions.extend([Step::ListHolds(own), Step::Delete(own)]);
            actions.extend([Step::Verify(own), Step::Offload(own), Step::Crash(own)]);
        }

        match self.scope.visitor {
            Some(Visitor::Reader) => {
                actions.extend((0..state.freed).map(Step::MeetTombstone));
                actions.push(Step::Seek);
            }
            Some(Visitor::RestoredCopy) => actions.push(Step::Restore),
            None => {}
        }
    }

    fn next_state(&self, last: &ArchiveState, action: ArchiveAction) -> Option<ArchiveState> {
        use ArchiveAction as Step;
        let mut next = last.clone();
        match action {
            Step::Append => next.end = (last.end + 1).min(self.scope.records),
            Step::Trim => next.trimmed = (last.trimmed + 1).min(last.end),
            Step::Free => next.freed = last.trimmed.max(last.offloaded),
            Step::Move => self.move_archive(&mut next)?,
            Step::Decay(chunk) => {
                next.has_failed = true;
                next.chunks[usize::from(chunk)].is_readable = false;
            }
            Step::MeetTombstone(position) if last.reader.sought.is_none() => {
                next.reader.sought = Some((position, false));
            }
            Step::MeetTombstone(_) => return None,
            Step::Seek => self.seek(&mut next)?,
            Step::Restore => self.restore(&mut next),
            Step::Open(own)
            | Step::CopyNew(own)
            | Step::CopyAgain(own)
            | Step::Upload(own, _)
            | Step::ReadBack(own)
            | Step::Commit(own)
            | Step::ListHolds(own)
            | Step::Delete(own)
            | Step::Verify(own)
            | Step::Offload(own)
            | Step::Crash(own) => {
                let own = usize::from(own);
                next.archivers[own] = self.step_archiver(&mut next, last.archivers[own], action)?;
            }
        }
        (next != *last).then_some(next)
    }

    fn properties(&self) -> Vec<Property<ArchiveModel>> {
        vec![
            Property::always(
                TIERED_RECORD_HAS_COPY,
                |model: &Self, state: &ArchiveState| {
                    let tiered = Bits::range(state.trimmed, state.freed);
                    let is_excused = model.scope.fault == StoreFault::Decay && state.has_failed;
                    is_excused || state.readable(state.manifest).covers(tiered)
                },
            ),
            Property::always(ARCHIVE_ANSWERS_TRULY, |_, state: &ArchiveState| {
                !state.reader.was_misled
            }),
            Property::always(RESTORED_COPY_KEEPS_CHUNKS, |_, state: &ArchiveState| {
                let RestoredCopy::Serving(chunks) = state.copy else {
                    return true;
                };
                chunks.iter().all(|it| state.chunk(it).is_readable)
            }),
        ]
    }
}

impl ArchiveModel {
    /// The next state of an archiver, if it can take `action` now.
    fn step_archiver(
        &self,
        state: &mut ArchiveState,
        own: Archiver,
        action: ArchiveAction,
    ) -> Option<Archiver> {
        use ArchiveAction as Step;
        Some(match (own, action) {
            (_, Step::Crash(_)) => Archiver::Idle,
            (Archiver::Idle, Step::Open(_)) => Archiver::Opened {
                base: state.manifest,
                offloaded: state.offloaded,
            },
            (Archiver::Opened { base, offloaded }, Step::CopyNew(_) | Step::CopyAgain(_)) => {
                let positions = match action {
                    Step::CopyNew(_) => Bits::range(base.end, state.end),
                    _ => Bits::range(0, base.end),
                };
                let local = Bits::range(state.freed, state.end);
                Archiver::Copied {
                    base,
                    offloaded,
                    positions: (!positions.is_empty()).then_some(positions)?,
                    records: positions.and(local.or(state.readable(base))),
                    freed: state.freed,
                }
            }
            (Archiver::Copied { .. }, Step::Upload(_, is_readable)) => {
                self.upload(state, own, is_readable)?
            }
            (Archiver::Uploaded { next, chunk, .. }, Step::ReadBack(_)) => Archiver::Uploaded {
                next,
                chunk: state.chunk(chunk).is_readable.then_some(chunk)?,
                needs_reading: false,
            },
            (
                Archiver::Uploaded {
                    next,
                    needs_reading: false,
                    ..
                },
                Step::Commit(_),
            ) => self.commit(state, next),
            (Archiver::Committed(own), Step::ListHolds(_)) => {
                Archiver::Deleting(self.find_unused(state, own))
            }
            (Archiver::Deleting(unused), Step::Delete(_)) => {
                for chunk in unused.iter() {
                    state.chunks[usize::from(chunk)].is_readable = false;
                }
                Archiver::Idle
            }
            (Archiver::Opened { base, .. }, Step::Verify(_)) => self.verify(state, base)?,
            (Archiver::Uploaded { next, .. }, Step::Verify(_))
                if !self.guards.hold(Guard::OffloadFollowsCommit) =>
            {
                self.verify(state, next)?
            }
            (Archiver::Verified { end, place }, Step::Offload(_)) => {
                if place == state.place || !self.guards.hold(Guard::OffloadNamesPlace) {
                    state.offloaded = state.offloaded.max(end);
                }
                Archiver::Idle
            }
            _ => return None,
        })
    }

    fn upload(
        &self,
        state: &mut ArchiveState,
        own: Archiver,
        is_readable: bool,
    ) -> Option<Archiver> {
        let Archiver::Copied {
            base,
            offloaded,
            positions,
            records,
            freed,
        } = own
        else {
            return None;
        };

        // A point of the units above the offload point is a trim, also if the log has none.
        let offloaded = if self.guards.hold(Guard::PointsReadAfterUnits) {
            state.offloaded
        } else {
            offloaded
        };
        let is_trim = freed > offloaded || !self.guards.hold(Guard::OffloadIsNoTrim);
        let dead = Bits::range(0, if is_trim { freed } else { state.trimmed });

        let chunk = state.chunks.len() as u8;
        if chunk == self.scope.uploads || !records.or(dead).covers(positions) {
            return None;
        }
        state.has_failed |= !is_readable;
        state.chunks.push(Chunk {
            number: base.number + 1,
            positions,
            records: records.minus(dead),
            is_readable,
        });

        let is_rewrite = positions.first()? < base.end;
        let kept = if is_rewrite { Bits::EMPTY } else { base.chunks };
        Some(Archiver::Uploaded {
            next: Manifest {
                number: base.number + 1,
                end: positions.last()? + 1,
                chunks: kept.with(chunk),
            },
            chunk,
            needs_reading: is_rewrite && self.guards.hold(Guard::RewriteIsReadBack),
        })
    }

    fn commit(&self, state: &mut ArchiveState, next: Manifest) -> Archiver {
        if next.number != state.manifest.number + 1 {
            self.witness.saw(Event::ArchiverLostCommit);
            return Archiver::Idle;
        }

        let tiered = Bits::range(state.trimmed, state.freed);
        if !tiered.is_empty() && !next.chunks.covers(state.manifest.chunks) {
            self.witness.saw(Event::OnlyCopyRewritten);
        }
        state.manifest = next;
        Archiver::Committed(next)
    }

    fn find_unused(&self, state: &ArchiveState, own: Manifest) -> Bits {
        let written =
            (0..state.chunks.len() as u8).filter(|it| state.chunk(*it).number <= own.number);
        let unused = written.collect::<Bits>().minus(own.chunks);
        if self.guards.hold(Guard::HeldChunksStay) {
            unused.minus(state.held)
        } else {
            unused
        }
    }

    fn verify(&self, state: &ArchiveState, manifest: Manifest) -> Option<Archiver> {
        let is_intact = manifest.chunks.iter().all(|it| state.chunk(it).is_readable);
        let is_allowed = is_intact || !self.guards.hold(Guard::OffloadNeedsReadableChunks);
        is_allowed.then_some(Archiver::Verified {
            end: manifest.end,
            place: state.place,
        })
    }

    /// The user deletes the objects of the former place.
    fn move_archive(&self, state: &mut ArchiveState) -> Option<()> {
        if state.offloaded > state.trimmed && self.guards.hold(Guard::DisableKeepsTieredRecords) {
            return None;
        }

        state.place += 1;
        state.manifest = Manifest {
            // No commit of the former place has an effect here.
            number: state.manifest.number + 2,
            ..Manifest::default()
        };
        for chunk in &mut state.chunks {
            chunk.is_readable = false;
        }
        Some(())
    }

    fn seek(&self, state: &mut ArchiveState) -> Option<()> {
        let (position, has_failed) = state.reader.sought.take()?;
        let (known, is_live) = (state.reader.known, position >= state.trimmed);
        let mut chunks = known.chunks.iter().map(|it| state.chunk(it));
        let found = chunks.find(|it| it.positions.contains(position));

        let renews = known != state.manifest
            && match found {
                None => self.guards.hold(Guard::ShortIndexIsRenewed),
                Some(_) => has_failed && self.guards.hold(Guard::FailedChunkIsSoughtAgain),
            };
        if renews {
            state.reader.known = state.manifest;
            state.reader.sought = Some((position, false));
            return Some(());
        }

        match found {
            // The answer is the record, or that it was trimmed.
            Some(chunk) if chunk.is_readable => {
                state.reader.was_misled = is_live && !chunk.records.contains(position);
            }
            Some(_) if !has_failed => state.reader.sought = Some((position, true)),
            // The answer is that it is lost.
            Some(_) => {
                self.witness.saw(Event::LossNamed);
                state.reader.was_misled = state.readable(state.manifest).contains(position);
            }
            // The units' tombstone stands.
            None => state.reader.was_misled = is_live,
        }
        Some(())
    }

    fn restore(&self, state: &mut ArchiveState) {
        state.copy = match state.copy {
            RestoredCopy::Absent => RestoredCopy::Chosen(state.manifest),
            RestoredCopy::Chosen(manifest) => {
                state.held = manifest.chunks;
                RestoredCopy::Holding(manifest)
            }
            RestoredCopy::Holding(manifest)
                if state.manifest.chunks.covers(manifest.chunks)
                    || !self.guards.hold(Guard::HoldIsConfirmed) =>
            {
                RestoredCopy::Serving(manifest.chunks)
            }
            RestoredCopy::Holding(_) => RestoredCopy::Absent,
            serving @ RestoredCopy::Serving(_) => serving,
        };
    }
}

impl ArchiveState {
    fn chunk(&self, chunk: u8) -> Chunk {
        self.chunks[usize::from(chunk)]
    }

    /// The records that the chunks of `manifest` yield now.
    fn readable(&self, manifest: Manifest) -> Bits {
        let chunks = manifest.chunks.iter().map(|it| self.chunk(it));
        let readable = chunks.filter(|it| it.is_readable);
        readable.fold(Bits::EMPTY, |all, it| all.or(it.records))
    }
}
