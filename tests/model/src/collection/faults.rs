//! Faults of a unit that collects garbage, and its way back into its chain.
//!
//! As in the main model, the last copy survives: a unit loses something only while each of its
//! positions is known to another unit that is not behind.

use super::CollectionModel;
use super::state::{
    CollectingCluster, SlotContent, StreamRead, TombstoneDoubt, TrimPoints, UnitFault,
};
use crate::entry::{Bits, UnitId};
use crate::guard::Guard;

impl CollectionModel {
    pub(super) fn fail(&self, state: &mut CollectingCluster, id: UnitId, fault: UnitFault) {
        if fault != UnitFault::Crash && !self.is_dispensable(state, id) {
            return;
        }
        let own = self.scope.positions_on(id);
        let unit = state.unit_mut(id);
        let lost = match fault {
            UnitFault::Crash => Bits::EMPTY,
            UnitFault::LoseFile(at) => Bits::EMPTY.with(at),
            UnitFault::LoseTrimPoints => {
                unit.saved_trim_points = TrimPoints::default();
                own.iter()
                    .filter(|at| unit.slots[usize::from(*at)] == SlotContent::Tombstone)
                    .filter(|_| self.guards.hold(Guard::TombstonesNeedTrimPoints))
                    .collect()
            }
            UnitFault::ReturnOlder => {
                *unit = self.scope.first_state_of(id);
                Bits::EMPTY
            }
            UnitFault::Replace => {
                unit.saved_trim_points = TrimPoints::default();
                own
            }
        };
        unit.trim_points = unit.saved_trim_points;
        unit.is_behind = self.guards.hold(Guard::JoinerLearnsTrimPoints);
        for at in own.iter() {
            let slot = &mut unit.slots[usize::from(at)];
            if lost.contains(at) || *slot == SlotContent::Unwritten {
                let may_be_collected = unit.trim_points.iter().any(|point| *point > at);
                *slot = if may_be_collected && !self.guards.hold(Guard::TombstoneIsStored) {
                    SlotContent::Tombstone
                } else {
                    SlotContent::Unknown
                };
            }
        }

        state.faults += 1;
        self.begin_term(state);
    }

    /// Units refuse the requests of the term before, so all clients start over.
    fn begin_term(&self, state: &mut CollectingCluster) {
        if state.emptied != self.scope.units() && self.guards.hold(Guard::ReportsOfOneTerm) {
            state.emptied = Bits::EMPTY;
        }
        if self.guards.hold(Guard::TrimInOneTerm) {
            state.told = Bits::EMPTY;
        }
        if let StreamRead::Running(read) = &mut state.read
            && self.guards.hold(Guard::ReaderAsksInOneTerm)
        {
            read.doubt = read.doubt.map(|_| TombstoneDoubt::Open);
        }
        if self.guards.hold(Guard::CopyInOneTerm) {
            state.copy = None;
        }
    }

    /// GC-7.
    pub(super) fn learn(&self, state: &mut CollectingCluster, unit: UnitId) {
        if !state.unit(unit).is_behind {
            return;
        }
        let of_chain = state.highest_trim_points(self.scope.chain_of(unit));
        self.raise_trim_points(state, unit, of_chain);
        state.unit_mut(unit).is_behind = false;
    }

    fn is_dispensable(&self, state: &CollectingCluster, unit: UnitId) -> bool {
        let others = self.scope.chain_of(unit).without(unit);
        self.scope.positions_on(unit).iter().all(|at| {
            others.iter().any(|other| {
                !state.unit(other).is_behind && state.slot(other, at) != SlotContent::Unknown
            })
        })
    }
}
