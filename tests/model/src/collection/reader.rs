//! A reader of stream 0, from some position to the end of the log (GC-8).
//!
//! It gets a listing from one unit of each chain, then reads the listed positions from any units.
//! This is the case in which backpointers do not help: they are unknown, or lead to tombstones.

use super::CollectionModel;
use super::state::{CollectingCluster, ReadProgress, ReadStep, SlotContent, StreamRead};
use crate::entry::{Bits, Position, UnitId};
use crate::guard::Guard;
use crate::witness::Event;

impl CollectionModel {
    pub(super) fn read_steps(&self, state: &CollectingCluster) -> Vec<ReadStep> {
        match state.read {
            // A reader resolves the holes in its way first.
            StreamRead::NotBegun if state.last_entry.is_some() => self
                .scope
                .positions()
                .iter()
                .map(|from| ReadStep::Begin { from })
                .collect(),
            StreamRead::Running(read) if !read.unasked.is_empty() => {
                read.unasked.iter().map(ReadStep::List).collect()
            }
            StreamRead::Running(read) => {
                let at = read.listed.first().expect("it would be complete");
                self.scope
                    .holders_of(at)
                    .iter()
                    .map(|unit| ReadStep::Fetch(unit, at))
                    .collect()
            }
            StreamRead::NotBegun | StreamRead::Complete(_) | StreamRead::Trimmed { .. } => vec![],
        }
    }

    pub(super) fn read(&self, state: &mut CollectingCluster, step: ReadStep) {
        state.read = match (step, state.read) {
            (ReadStep::Begin { from }, _) => self.begin(state, from),
            (ReadStep::List(unit), StreamRead::Running(read)) => self.list(state, unit, read),
            (ReadStep::Fetch(unit, at), StreamRead::Running(read)) => {
                self.fetch(state.slot(unit, at), at, read)
            }
            (ReadStep::List(_) | ReadStep::Fetch(..), _) => unreachable!("no read is running"),
        };
        if let StreamRead::Running(read) = state.read
            && read.unasked.is_empty()
            && read.listed.is_empty()
        {
            state.read = StreamRead::Complete(read);
        }
    }

    fn begin(&self, state: &CollectingCluster, from: Position) -> StreamRead {
        // The naive reader asks all units for the trim point once, before it reads.
        if !self.guards.hold(Guard::ListingCarriesTrimPoint)
            && state.highest_trim_points(self.scope.units())[0] > from
        {
            return StreamRead::Trimmed { from };
        }
        StreamRead::Running(ReadProgress {
            from,
            acknowledged: state.acknowledged[0],
            unasked: self.scope.units(),
            listed: Bits::EMPTY,
            records: Bits::EMPTY,
        })
    }

    fn list(&self, state: &CollectingCluster, unit: UnitId, mut read: ReadProgress) -> StreamRead {
        let from = read.from;
        let asked = self.scope.positions_on(unit).minus(Bits::range(0, from));
        let holding = |content| -> Bits {
            asked
                .iter()
                .filter(|at| state.slot(unit, *at) == content)
                .collect()
        };
        let is_incomplete = !holding(SlotContent::Unknown).is_empty();
        if state.unit(unit).is_behind || is_incomplete && self.guards.hold(Guard::ListingIsComplete)
        {
            return StreamRead::Running(read);
        }
        let is_first = read.unasked == self.scope.units();
        let heeds_trim_point = self.guards.hold(Guard::ListingCarriesTrimPoint)
            && (is_first || self.guards.hold(Guard::HighestTrimPointCounts));
        if heeds_trim_point && state.unit(unit).trim_points[0] > from {
            return StreamRead::Trimmed { from };
        }
        if !holding(SlotContent::Tombstone).is_empty() {
            if !self.guards.hold(Guard::ForeignTombstoneIsSkipped) {
                return StreamRead::Trimmed { from };
            }
            self.witness.saw(Event::TombstoneSkipped);
        }
        read.listed = read
            .listed
            .or(holding(SlotContent::Record).and(self.scope.positions_in(0)));
        read.unasked = read.unasked.minus(self.scope.chain_of(unit));
        StreamRead::Running(read)
    }

    fn fetch(&self, content: SlotContent, at: Position, mut read: ReadProgress) -> StreamRead {
        match content {
            SlotContent::Record => read.records = read.records.with(at),
            SlotContent::Tombstone if self.guards.hold(Guard::ListedTombstoneIsTrim) => {
                self.witness.saw(Event::ReaderOvertaken);
                return StreamRead::Trimmed { from: read.from };
            }
            SlotContent::Tombstone | SlotContent::Junk => {}
            SlotContent::Unwritten | SlotContent::Unknown => return StreamRead::Running(read),
        }
        read.listed = read.listed.without(at);
        StreamRead::Running(read)
    }

    /// M19. A deleted stream may read as empty.
    pub(super) fn read_has_no_gap(&self, state: &CollectingCluster) -> bool {
        let StreamRead::Complete(read) = state.read else {
            return true;
        };
        let all: Bits = self
            .scope
            .positions_in(0)
            .iter()
            .filter(|at| *at >= read.from && self.is_record(state, *at))
            .collect();
        read.records == all || read.records.is_empty() && self.scope.is_deleted(state.decided)
    }
}

impl CollectingCluster {
    /// M20.
    pub(super) fn trim_is_real(&self) -> bool {
        !matches!(self.read, StreamRead::Trimmed { from } if self.decided[0] <= from)
    }

    /// M21.
    pub(super) fn trim_is_final(&self) -> bool {
        let StreamRead::Complete(read) = self.read else {
            return true;
        };
        read.records.iter().all(|at| at >= read.acknowledged)
    }
}
