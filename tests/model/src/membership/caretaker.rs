//! The steps of the caretaker: layout changes (6.3, 6.3a) and healing (6.8).
//!
//! A step returns `None` if a rule refuses it. The caller then discards the state.

use super::{CaretakerStep, Membership, MembershipModel, SegmentCopies};
use crate::entry::{Bits, UnitId};
use crate::guard::Guard;
use crate::witness::Event;

impl Membership {
    /// The steps that may be possible, in the order in which the caretaker prefers them.
    pub(super) fn caretaker_steps(&self, answering: Bits) -> Vec<CaretakerStep> {
        let removed = answering.minus(self.listed()).minus(self.spares);
        let closed_only = answering.and(self.listed()).minus(self.open.chain);
        let mut steps = vec![CaretakerStep::Change];
        steps.extend(removed.iter().map(CaretakerStep::ReturnAtOnce));
        for (index, segment) in self.closed.iter().enumerate() {
            let lacking = self.open.chain.minus(segment.holders);
            steps.extend(lacking.iter().map(|unit| CaretakerStep::Copy(index, unit)));
        }
        steps.extend(closed_only.iter().map(CaretakerStep::Free));
        steps.extend(removed.iter().map(CaretakerStep::ReturnAfterTimer));
        steps
    }
}

impl MembershipModel {
    pub(super) fn take_step(
        &self,
        state: &mut Membership,
        step: CaretakerStep,
        answering: Bits,
    ) -> Option<()> {
        match step {
            CaretakerStep::Change => self.change(state, answering, answering),
            CaretakerStep::Copy(index, unit) => copy(state, index, unit, answering),
            CaretakerStep::Free(unit) => self.free(state, unit, answering),
            CaretakerStep::ReturnAtOnce(unit) => {
                if !self.is_below_minimum(state) || !self.guards.hold(Guard::RemovedReturnAtOnce) {
                    return None;
                }
                reset(state, unit, answering)
            }
            CaretakerStep::ReturnAfterTimer(unit) => reset(state, unit, answering),
        }
    }

    /// 6.3: makes a term that lists the units of `staying`, and others only where it must.
    fn change(&self, state: &mut Membership, staying: Bits, answering: Bits) -> Option<()> {
        let old = state.open;
        let survivors = old.chain.and(staying);
        if survivors != old.chain && survivors.and(old.complete).is_empty() {
            return None;
        }
        if !survivors.and(old.holders).is_empty() {
            state.closed.push(old);
        }
        for segment in &mut state.closed {
            let remaining = segment
                .chain
                .and(staying)
                .or(segment.holders.and(survivors));
            if !remaining
                .and(segment.complete.or(segment.holders))
                .is_empty()
            {
                segment.chain = remaining;
            }
            // A unit that leaves is emptied before it is listed again.
            segment.holders = segment.holders.and(segment.chain);
            segment.complete = segment.complete.and(segment.chain);
        }
        let vacant = (self.replicas() - survivors.len()) as usize;
        let joining: Bits = state.spares.and(staying).iter().take(vacant).collect();
        state.open = SegmentCopies::empty(survivors.or(joining));
        state.spares = state.spares.minus(joining);
        state.restarted = state.restarted.minus(answering).and(state.listed());
        if self.is_below_minimum(state) {
            if !self.may_leave_short(state, answering) {
                return None;
            }
            self.witness.saw(Event::ChainLeftShort);
            state.left_short_with = Some(answering);
        }
        Some(())
    }

    /// 6.3a: true if enough units outside the open chain of `next` can be emptied and join it.
    fn may_leave_short(&self, next: &Membership, answering: Bits) -> bool {
        let outside = answering.minus(next.open.chain);
        let are_enough = next.open.chain.len() + outside.len() >= self.scope.min_replicas;
        let can_be_emptied =
            may_reset(next, answering) || !self.guards.hold(Guard::JoinersCanBeEmptied);
        are_enough && can_be_emptied || !self.guards.hold(Guard::ChangeKeepsMinimum)
    }

    /// 6.8: removes a unit of closed segments only, if the open chain can get no other.
    fn free(&self, state: &mut Membership, unit: UnitId, answering: Bits) -> Option<()> {
        let open = state.open.chain.len();
        if open >= self.replicas() || !state.listed().covers(answering) {
            return None;
        }
        let is_eased = self.guards.hold(Guard::FreedForShortChain)
            && (self.is_below_minimum(state) || self.guards.hold(Guard::FreedUntilFull));
        let needed = if is_eased { open } else { self.replicas() };
        let staying = answering.without(unit);
        let served = state.closed.iter().filter(|it| it.chain.contains(unit));
        if served
            .clone()
            .any(|it| it.chain.and(staying).len() < needed)
        {
            return None;
        }
        let leaves_one_copy = served
            .filter(|it| it.is_acknowledged)
            .any(|it| it.holders.without(unit).len() == 1);
        self.change(state, staying, answering)?;
        if state.listed().contains(unit) {
            return None;
        }
        self.witness.saw(Event::UnitFreed);
        if leaves_one_copy {
            self.witness.saw(Event::FreeingLeftOneCopy);
        }
        Some(())
    }
}

/// 6.8: a copy follows a resolution, which needs all units of the chain.
fn copy(state: &mut Membership, index: usize, unit: UnitId, answering: Bits) -> Option<()> {
    let segment = &mut state.closed[index];
    let units = segment.chain.with(unit);
    if !answering.minus(state.restarted).covers(units) {
        return None;
    }
    segment.holders = segment.holders.or(units);
    Some(())
}

/// 3.7: empties a removed unit, which becomes a spare.
fn reset(state: &mut Membership, unit: UnitId, answering: Bits) -> Option<()> {
    if !may_reset(state, answering) {
        return None;
    }
    state.spares = state.spares.with(unit);
    Some(())
}

/// 6.8: a removed unit may hold a last copy while a listed one is silent or has restarted.
fn may_reset(state: &Membership, answering: Bits) -> bool {
    answering.minus(state.restarted).covers(state.listed())
}
