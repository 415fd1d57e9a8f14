//! A coarser model for streams that are trimmed one by one, and for units that collect the garbage.
//!
//! The log has a few records, each in one or two streams. A trimmer decides trim points and tells
//! the units, one at a time. Units replace dead records by tombstones, each at its own pace, and
//! meet the faults of `faults.rs`. A copier (`copier.rs`) recovers and heals, and a reader
//! (`reader.rs`) reads one stream.
//!
//! The main model covers terms, seals and fences. Here a fault begins the next term at once, and a
//! hole is resolved in one step.

mod copier;
mod faults;
mod reader;
mod state;

use stateright::{Model, Property};

use self::state::{
    CollectingCluster, CollectingUnit, CopyStep, ReadStep, STREAMS, SlotContent, StreamRead,
    TrimPoints, highest,
};
pub use self::state::{StreamId, UnitFault};
use crate::Explorable;
use crate::entry::{Bits, POSITIONS_MAX, Position, UnitId};
use crate::guard::{Guard, Guards};
use crate::property::{
    LIVE_STAYS, NO_FALSE_TRIM, NO_SILENT_GAP, ONE_VALUE, OUTCOME_IS_TRUE, TRIM_IS_FINAL,
};
use crate::witness::{Event, Witness};

/// The bounds of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct CollectionScope {
    /// The streams of the record at each position. Positions go to the chains in turns.
    pub records: &'static [&'static [StreamId]],
    /// The number of units in each chain.
    pub chains: &'static [u8],
    /// The last record is still on its way to the units. All others are acknowledged.
    pub append_in_flight: bool,
    /// Number of trims.
    pub trims: u8,
    /// Number of faults.
    pub faults: u8,
    /// The kinds of these faults.
    pub fault_kinds: &'static [UnitFault],
    /// Stream 0 counts as deleted once all of it is trimmed, and units may forget it.
    pub forgetting: bool,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct CollectionModel {
    scope: CollectionScope,
    guards: Guards,
    witness: Witness,
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CollectionAction {
    /// The last record reaches a unit, perhaps late.
    Write(UnitId),
    /// A client completes or fills the last position.
    Resolve,
    /// The writer of the last record asks a unit for the outcome of its append.
    Resume(UnitId),
    /// A stream gets a higher trim point in the log.
    Trim(StreamId, Position),
    /// A unit gets the decided trim points.
    Tell(UnitId),
    /// A unit replaces an entry by a tombstone.
    Collect(UnitId, Position),
    /// A unit reports that it holds no record of the deleted stream.
    ReportEmpty(UnitId),
    /// A unit drops the trim point of the deleted stream.
    Forget(UnitId),
    /// A unit fails, and the next term lists it or its replacement.
    Fail(UnitId, UnitFault),
    /// A unit that has restarted or joined gets the trim points of its chain.
    Learn(UnitId),
    /// A step of the copier.
    Copy(CopyStep),
    /// A step of the reader.
    Read(ReadStep),
}

impl Explorable for CollectionScope {
    type Model = CollectionModel;

    fn model(self, guards: Guards, witness: Witness) -> CollectionModel {
        CollectionModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for CollectionModel {
    type State = CollectingCluster;
    type Action = CollectionAction;

    fn init_states(&self) -> Vec<CollectingCluster> {
        vec![CollectingCluster {
            units: std::array::from_fn(|unit| self.scope.first_state_of(unit as UnitId)),
            decided: TrimPoints::default(),
            told: Bits::EMPTY,
            acknowledged: TrimPoints::default(),
            emptied: Bits::EMPTY,
            last_entry: (!self.scope.append_in_flight).then_some(SlotContent::Record),
            resumed: None,
            copy: None,
            read: StreamRead::NotBegun,
            trims: 0,
            faults: 0,
        }]
    }

    fn actions(&self, state: &CollectingCluster, actions: &mut Vec<CollectionAction>) {
        use CollectionAction::{Collect, Fail, Forget, Learn, Resolve, Resume, Tell, Trim, Write};
        let scope = &self.scope;
        // A read changes nothing, so the runs without one cover all that could follow it.
        if state.read.has_ended() {
            return;
        }
        if scope.append_in_flight {
            actions.push(Resolve);
            for unit in scope.holders_of(scope.last()).iter() {
                actions.extend([Write(unit), Resume(unit)]);
            }
        }
        for stream in (0..STREAMS).filter(|_| state.trims < scope.trims) {
            let kept = scope
                .positions_in(stream)
                .iter()
                .filter(|at| *at >= state.decided[usize::from(stream)]);
            actions.extend(kept.map(|at| Trim(stream, at + 1)));
        }
        for unit in scope.units().iter() {
            actions.extend([Tell(unit), Learn(unit)]);
            actions.extend(scope.positions_on(unit).iter().map(|at| Collect(unit, at)));
            if state.faults < scope.faults {
                actions.extend(scope.fault_kinds.iter().map(|fault| Fail(unit, *fault)));
            }
        }
        actions.extend(
            self.copy_steps(state)
                .into_iter()
                .map(CollectionAction::Copy),
        );
        if scope.forgetting {
            actions.extend(scope.units().iter().map(CollectionAction::ReportEmpty));
            actions.extend(scope.units().iter().map(Forget));
        }
        actions.extend(
            self.read_steps(state)
                .into_iter()
                .map(CollectionAction::Read),
        );
    }

    fn next_state(
        &self,
        last: &CollectingCluster,
        action: CollectionAction,
    ) -> Option<CollectingCluster> {
        let mut next = last.clone();
        match action {
            CollectionAction::Write(unit) => self.write(&mut next, unit),
            CollectionAction::Resolve => self.resolve(&mut next),
            CollectionAction::Resume(unit) => self.resume(&mut next, unit),
            CollectionAction::Trim(stream, to) => self.trim(&mut next, stream, to),
            CollectionAction::Tell(unit) => self.tell(&mut next, unit),
            CollectionAction::Collect(unit, at) => self.collect(&mut next, unit, at),
            CollectionAction::ReportEmpty(unit) => self.report_empty(&mut next, unit),
            CollectionAction::Forget(unit) => self.forget(&mut next, unit),
            CollectionAction::Fail(unit, fault) => self.fail(&mut next, unit, fault),
            CollectionAction::Learn(unit) => self.learn(&mut next, unit),
            CollectionAction::Copy(step) => self.copy(&mut next, step),
            CollectionAction::Read(step) => self.read(&mut next, step),
        }
        if next.last_entry.is_none() {
            next.last_entry = [SlotContent::Record, SlotContent::Junk]
                .into_iter()
                .find(|entry| {
                    self.contents(&next, self.scope.last())
                        .all(|it| it == *entry)
                });
        }
        (next != *last).then_some(next)
    }

    fn properties(&self) -> Vec<Property<CollectionModel>> {
        vec![
            Property::always(ONE_VALUE, Self::entries_never_change),
            Property::always(LIVE_STAYS, Self::live_records_stay),
            Property::always(OUTCOME_IS_TRUE, |model: &Self, state| {
                let is_appended = model.is_record(state, model.scope.last());
                state.resumed.is_none_or(|told| told == is_appended)
            }),
            Property::always(NO_SILENT_GAP, Self::read_has_no_gap),
            Property::always(NO_FALSE_TRIM, |_, state: &CollectingCluster| {
                state.trim_is_real()
            }),
            Property::always(TRIM_IS_FINAL, |_, state: &CollectingCluster| {
                state.trim_is_final()
            }),
        ]
    }
}

impl CollectionModel {
    fn write(&self, state: &mut CollectingCluster, unit: UnitId) {
        // A fault ends the term of the token.
        if state.faults == 0 {
            self.store(state, unit, SlotContent::Record);
        }
    }

    /// An ordinary client resolves the last position. It may write no tombstones.
    fn resolve(&self, state: &mut CollectingCluster) {
        let last = self.scope.last();
        let found: Vec<SlotContent> = self.contents(state, last).collect();
        if found.contains(&SlotContent::Unknown) {
            return;
        }
        let entry = if found.contains(&SlotContent::Record) {
            SlotContent::Record
        } else {
            SlotContent::Junk
        };
        for unit in self.scope.holders_of(last).iter() {
            self.store(state, unit, entry);
        }
    }

    /// GC-5: a unit decides about a write or fill of the last position.
    fn store(&self, state: &mut CollectingCluster, unit: UnitId, entry: SlotContent) {
        let slot = state.slot_mut(unit, self.scope.last());
        match *slot {
            SlotContent::Tombstone if self.guards.hold(Guard::TombstoneRefusesWrites) => {
                if entry == SlotContent::Record && state.last_entry == Some(SlotContent::Junk) {
                    self.witness.saw(Event::TombstoneRefusedWrite);
                }
            }
            SlotContent::Tombstone | SlotContent::Unwritten => *slot = entry,
            SlotContent::Unknown | SlotContent::Record | SlotContent::Junk => {}
        }
    }

    /// GC-9. The writer reads a position that it has resolved.
    fn resume(&self, state: &mut CollectingCluster, unit: UnitId) {
        if state.last_entry.is_none() {
            return;
        }
        state.resumed = match state.slot(unit, self.scope.last()) {
            SlotContent::Record => Some(true),
            SlotContent::Junk => Some(false),
            SlotContent::Tombstone if !self.guards.hold(Guard::CollectedStaysUnknown) => {
                Some(false)
            }
            SlotContent::Tombstone | SlotContent::Unwritten | SlotContent::Unknown => return,
        };
    }

    /// GC-1.
    fn trim(&self, state: &mut CollectingCluster, stream: StreamId, to: Position) {
        let watermark = self.scope.last() + Position::from(state.last_entry.is_some());
        if to <= watermark || !self.guards.hold(Guard::StreamTrimBelowWatermark) {
            state.decided[usize::from(stream)] = to;
            state.told = Bits::EMPTY;
            state.trims += 1;
        }
    }

    /// GC-2.
    fn tell(&self, state: &mut CollectingCluster, unit: UnitId) {
        if state.acknowledged == state.decided {
            return;
        }
        self.raise_trim_points(state, unit, state.decided);
        state.told = state.told.with(unit);
        if state.told == self.scope.units() || !self.guards.hold(Guard::TrimWaitsForAllUnits) {
            state.acknowledged = state.decided;
            state.told = Bits::EMPTY;
        }
    }

    /// GC-2: trim points only rise, and are durable before they count.
    fn raise_trim_points(&self, state: &mut CollectingCluster, unit: UnitId, to: TrimPoints) {
        let unit = state.unit_mut(unit);
        unit.trim_points = if self.guards.hold(Guard::TrimPointsOnlyRise) {
            highest(unit.trim_points, to)
        } else {
            to
        };
        if self.guards.hold(Guard::TrimPointIsDurable) {
            unit.saved_trim_points = unit.trim_points;
        }
    }

    /// GC-3.
    fn collect(&self, state: &mut CollectingCluster, unit: UnitId, at: Position) {
        let trim_points = state.unit(unit).trim_points;
        let is_passed = |stream: &StreamId| trim_points[usize::from(*stream)] > at;
        let is_garbage = match state.slot(unit, at) {
            SlotContent::Record if self.guards.hold(Guard::DeadInAllStreams) => {
                self.scope.is_dead(at, trim_points)
            }
            SlotContent::Record => self.scope.records[usize::from(at)].iter().any(is_passed),
            SlotContent::Junk => (0..STREAMS).any(|stream| is_passed(&stream)),
            SlotContent::Unwritten | SlotContent::Unknown | SlotContent::Tombstone => false,
        };
        if is_garbage {
            *state.slot_mut(unit, at) = SlotContent::Tombstone;
        }
    }

    /// GC-10.
    fn report_empty(&self, state: &mut CollectingCluster, unit: UnitId) {
        let holds_record = self
            .scope
            .positions_in(0)
            .iter()
            .any(|at| state.slot(unit, at) == SlotContent::Record);
        let must_wait = holds_record && self.guards.hold(Guard::ForgetAfterLastRecord)
            || self.lacks_entry(state, unit) && self.guards.hold(Guard::ForgetOnlyIfComplete);
        if self.scope.is_deleted(state.acknowledged) && !must_wait {
            state.emptied = state.emptied.with(unit);
        }
    }

    /// GC-10.
    fn forget(&self, state: &mut CollectingCluster, unit: UnitId) {
        let needed = if self.guards.hold(Guard::ForgetAsksAllUnits) {
            self.scope.units()
        } else {
            Bits::EMPTY.with(unit)
        };
        if !state.emptied.covers(needed) {
            return;
        }
        self.witness.saw(Event::StreamForgotten);
        let unit = state.unit_mut(unit);
        unit.trim_points[0] = 0;
        unit.saved_trim_points[0] = 0;
    }

    /// M2: a unit holds the entry that its chain decided, or a tombstone in its place.
    fn entries_never_change(&self, state: &CollectingCluster) -> bool {
        self.scope.positions().iter().all(|at| {
            let decided = self.decided_entry(state, at);
            self.contents(state, at).all(|content| match content {
                SlotContent::Unknown => true,
                SlotContent::Tombstone => decided.is_some(),
                SlotContent::Unwritten | SlotContent::Record | SlotContent::Junk => {
                    decided.is_none_or(|entry| entry == content)
                }
            })
        })
    }

    /// M17.
    fn live_records_stay(&self, state: &CollectingCluster) -> bool {
        self.scope
            .positions()
            .iter()
            .filter(|at| self.is_record(state, *at) && !self.scope.is_dead(*at, state.decided))
            .all(|at| {
                self.contents(state, at).any(|it| it == SlotContent::Record)
                    && self
                        .contents(state, at)
                        .all(|it| it != SlotContent::Tombstone)
            })
    }

    fn decided_entry(&self, state: &CollectingCluster, at: Position) -> Option<SlotContent> {
        if at == self.scope.last() {
            state.last_entry
        } else {
            Some(SlotContent::Record)
        }
    }

    fn is_record(&self, state: &CollectingCluster, at: Position) -> bool {
        self.decided_entry(state, at) == Some(SlotContent::Record)
    }

    fn lacks_entry(&self, state: &CollectingCluster, unit: UnitId) -> bool {
        self.scope
            .positions_on(unit)
            .iter()
            .any(|at| !state.slot(unit, at).is_held())
    }

    /// The answers of all units of the chain for position `at`.
    fn contents(
        &self,
        state: &CollectingCluster,
        at: Position,
    ) -> impl Iterator<Item = SlotContent> {
        self.scope
            .holders_of(at)
            .iter()
            .map(move |unit| state.slot(unit, at))
    }
}

impl CollectionScope {
    fn units(&self) -> Bits {
        Bits::range(0, self.chains.iter().sum())
    }

    fn positions(&self) -> Bits {
        Bits::range(0, self.last() + 1)
    }

    fn last(&self) -> Position {
        self.records.len() as Position - 1
    }

    /// The units of the chain on which position `at` lies.
    fn holders_of(&self, at: Position) -> Bits {
        let chain = usize::from(at) % self.chains.len();
        let head = self.chains[..chain].iter().sum();
        Bits::range(head, head + self.chains[chain])
    }

    /// The units of the chain of `unit`, including itself.
    fn chain_of(&self, unit: UnitId) -> Bits {
        self.holders_of(
            self.positions_on(unit)
                .first()
                .expect("each chain has a position"),
        )
    }

    fn positions_on(&self, unit: UnitId) -> Bits {
        self.positions()
            .iter()
            .filter(|at| self.holders_of(*at).contains(unit))
            .collect()
    }

    fn positions_in(&self, stream: StreamId) -> Bits {
        self.positions()
            .iter()
            .filter(|at| self.records[usize::from(*at)].contains(&stream))
            .collect()
    }

    fn is_dead(&self, at: Position, trim_points: TrimPoints) -> bool {
        self.records[usize::from(at)]
            .iter()
            .all(|stream| trim_points[usize::from(*stream)] > at)
    }

    fn is_deleted(&self, trim_points: TrimPoints) -> bool {
        self.forgetting && Some(trim_points[0]) > self.positions_in(0).last()
    }

    fn first_state_of(&self, unit: UnitId) -> CollectingUnit {
        let mut slots = [SlotContent::Unwritten; POSITIONS_MAX];
        for at in self.positions_on(unit).iter() {
            if at < self.last() || !self.append_in_flight {
                slots[usize::from(at)] = SlotContent::Record;
            }
        }
        CollectingUnit {
            slots,
            trim_points: TrimPoints::default(),
            saved_trim_points: TrimPoints::default(),
            is_behind: false,
        }
    }
}
