//! A reader of stream 0, from some position to the end of the log (GC-8).
//!
//! It reads each position from any unit. Indexes and backpointers only spare it some positions of
//! other streams. After a tombstone it reads that position again, and asks the same unit for the
//! stream's trim point.

use super::CollectionModel;
use super::state::{
    CollectingCluster, ReadProgress, ReadStep, SlotContent, StreamRead, TombstoneDoubt,
};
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
            StreamRead::Running(read) => self
                .scope
                .holders_of(read.at)
                .iter()
                .filter(|unit| !state.unit(*unit).is_behind)
                .filter_map(|unit| self.request_to(unit, read.doubt))
                .collect(),
            StreamRead::NotBegun | StreamRead::Complete(_) | StreamRead::Trimmed { .. } => vec![],
        }
    }

    fn request_to(&self, unit: UnitId, doubt: Option<TombstoneDoubt>) -> Option<ReadStep> {
        match doubt {
            Some(TombstoneDoubt::Open) if !self.guards.hold(Guard::ReaderAsksAfterReading) => {
                Some(ReadStep::FetchTrimPoint(unit))
            }
            None | Some(TombstoneDoubt::Open) => Some(ReadStep::Fetch(unit)),
            Some(TombstoneDoubt::DeniedBy(asked)) => {
                (asked == unit).then_some(ReadStep::Fetch(unit))
            }
            Some(TombstoneDoubt::ConfirmedBy(asked)) => (asked == unit
                || !self.guards.hold(Guard::ReaderAsksSameUnit))
            .then_some(ReadStep::FetchTrimPoint(unit)),
        }
    }

    pub(super) fn read(&self, state: &mut CollectingCluster, step: ReadStep) {
        state.read = match (step, state.read) {
            (ReadStep::Begin { from }, _) => self.begin(state, from),
            (ReadStep::Fetch(unit), StreamRead::Running(read)) => self.fetch(state, unit, read),
            (ReadStep::FetchTrimPoint(unit), StreamRead::Running(read)) => {
                self.fetch_trim_point(state, unit, read)
            }
            (ReadStep::Fetch(_) | ReadStep::FetchTrimPoint(_), _) => {
                unreachable!("no read is running")
            }
        };
    }

    fn begin(&self, state: &CollectingCluster, from: Position) -> StreamRead {
        let own = self.scope.positions_in(0).iter();
        StreamRead::Running(ReadProgress {
            from,
            dead: own
                .filter(|at| *at >= from && self.scope.is_dead(*at, state.acknowledged))
                .collect(),
            at: from,
            doubt: None,
            records: Bits::EMPTY,
        })
    }

    fn fetch(&self, state: &CollectingCluster, unit: UnitId, mut read: ReadProgress) -> StreamRead {
        let trimmed = StreamRead::Trimmed { from: read.from };
        let is_own = self.scope.positions_in(0).contains(read.at);
        let answer = match state.slot(unit, read.at) {
            // GC-3: also while its file is still there.
            SlotContent::Record if self.scope.is_dead(read.at, state.unit(unit).trim_points) => {
                SlotContent::Tombstone
            }
            content => content,
        };
        match (answer, read.doubt) {
            (SlotContent::Record, None) if is_own => {
                read.records = read.records.with(read.at);
                return self.pass(read);
            }
            (SlotContent::Record, Some(_))
                if is_own && self.guards.hold(Guard::OwnRecordProvesTrim) =>
            {
                self.witness.saw(Event::ReaderOvertaken);
                return trimmed;
            }
            (SlotContent::Record | SlotContent::Junk, _)
            | (SlotContent::Tombstone, Some(TombstoneDoubt::DeniedBy(_))) => {
                return self.pass(read);
            }
            (SlotContent::Tombstone, _) if !self.guards.hold(Guard::ForeignTombstoneIsSkipped) => {
                return trimmed;
            }
            (SlotContent::Tombstone, None) => read.doubt = Some(TombstoneDoubt::Open),
            (SlotContent::Unwritten | SlotContent::Unknown, _)
                if read.doubt.is_none() || self.guards.hold(Guard::LackingUnitExplainsNothing) => {}
            (SlotContent::Tombstone | SlotContent::Unwritten | SlotContent::Unknown, _) => {
                read.doubt = Some(TombstoneDoubt::ConfirmedBy(unit));
            }
        }
        StreamRead::Running(read)
    }

    fn fetch_trim_point(
        &self,
        state: &CollectingCluster,
        unit: UnitId,
        mut read: ReadProgress,
    ) -> StreamRead {
        if state.unit(unit).trim_points[0] > read.at {
            return StreamRead::Trimmed { from: read.from };
        }
        if read.doubt == Some(TombstoneDoubt::Open) {
            read.doubt = Some(TombstoneDoubt::DeniedBy(unit));
            return StreamRead::Running(read);
        }
        self.witness.saw(Event::TombstoneSkipped);
        self.pass(read)
    }

    fn pass(&self, read: ReadProgress) -> StreamRead {
        let next = ReadProgress {
            at: read.at + 1,
            doubt: None,
            ..read
        };
        if read.at == self.scope.last() {
            StreamRead::Complete(next)
        } else {
            StreamRead::Running(next)
        }
    }

    /// M19. A deleted stream may seem to end early.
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
        all.minus(read.records).first().is_none_or(|missing| {
            read.records.last() < Some(missing) && self.scope.is_deleted(state.decided)
        })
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
        read.records.and(read.dead).is_empty()
    }
}
