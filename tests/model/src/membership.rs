//! A coarser model for liveness: units leave a chain and return, in any number of terms.
//!
//! A layout change is one step, terms have no numbers, and a segment has one position. That keeps
//! the states finite without a bound on changes, restarts or silences. Each step of the caretaker
//! (`caretaker.rs`) names the units that answer during it, so a unit may be silent at any time.

mod caretaker;

use stateright::{Model, Property};

use crate::Explorable;
use crate::entry::{Bits, UnitId};
use crate::guard::Guards;
use crate::property::{APPENDS_CONTINUE, FULLY_REPLICATED, HELD, NO_OUTAGE};
use crate::witness::Witness;

/// The bounds and settings of one exploration.
#[derive(Clone, Copy, Debug)]
pub struct MembershipScope {
    /// The wanted length of a chain, and that of the first one.
    pub replicas: u8,
    /// The setting `min-replicas`.
    pub min_replicas: u32,
    /// Empty units beside the first chain.
    pub spares: u8,
    /// Number of segments that get a record.
    pub segments: usize,
    /// A record reaches the units in any order, not down the chain.
    pub parallel: bool,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct MembershipModel {
    scope: MembershipScope,
    guards: Guards,
    witness: Witness,
}

/// The newest layout, and the contents of the units.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Membership {
    closed: Vec<SegmentCopies>,
    open: SegmentCopies,
    /// Empty units. A unit that is neither listed nor a spare is a removed one.
    spares: Bits,
    /// Listed units with another incarnation than the layout names.
    restarted: Bits,
    /// The units that answered, if the last step was a change that left the open chain too short.
    left_short_with: Option<Bits>,
}

/// A segment of one position.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct SegmentCopies {
    chain: Bits,
    /// Units that hold the entry, listed for it or not yet.
    holders: Bits,
    /// Units that were members without a restart since the segment was opened.
    complete: Bits,
    is_acknowledged: bool,
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MembershipAction {
    /// A unit of the open chain stores the record.
    Write(UnitId),
    /// A listed unit restarts.
    Restart(UnitId),
    /// The caretaker takes a step, during which these units answer.
    Caretaker(CaretakerStep, Bits),
}

/// One step of the caretaker.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CaretakerStep {
    /// Makes a term: silent units leave, spares join, and finished copies are listed.
    Change,
    /// Resolves the closed segment with this index, and copies it to a unit of the open chain.
    Copy(usize, UnitId),
    /// Makes a term without a unit that is listed for closed segments only.
    Free(UnitId),
    /// Empties a removed unit without waiting.
    ReturnAtOnce(UnitId),
    /// Empties a removed unit that has answered for a minute.
    ReturnAfterTimer(UnitId),
}

impl Explorable for MembershipScope {
    type Model = MembershipModel;

    fn model(self, guards: Guards, witness: Witness) -> MembershipModel {
        MembershipModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for MembershipModel {
    type State = Membership;
    type Action = MembershipAction;

    fn init_states(&self) -> Vec<Membership> {
        let chain = Bits::range(0, self.scope.replicas);
        vec![Membership {
            closed: Vec::new(),
            open: SegmentCopies::empty(chain),
            spares: self.units().minus(chain),
            restarted: Bits::EMPTY,
            left_short_with: None,
        }]
    }

    fn actions(&self, state: &Membership, actions: &mut Vec<MembershipAction>) {
        if self.takes_appends(state) && state.closed.len() < self.scope.segments {
            let lacking = state.open.chain.minus(state.open.holders);
            let is_next = |unit: &UnitId| self.scope.parallel || lacking.first() == Some(*unit);
            actions.extend(lacking.iter().filter(is_next).map(MembershipAction::Write));
        }
        actions.extend(state.listed().iter().map(MembershipAction::Restart));
        for answering in self.units().subsets() {
            let steps = state.caretaker_steps(answering).into_iter();
            actions.extend(steps.map(|step| MembershipAction::Caretaker(step, answering)));
        }
    }

    fn next_state(&self, last: &Membership, action: MembershipAction) -> Option<Membership> {
        let mut next = last.clone();
        next.left_short_with = None;
        match action {
            MembershipAction::Write(unit) => {
                next.open.holders = next.open.holders.with(unit);
                next.open.is_acknowledged = next.open.holders == next.open.chain;
            }
            MembershipAction::Restart(unit) => {
                next.restarted = next.restarted.with(unit);
                for segment in next.closed.iter_mut().chain([&mut next.open]) {
                    segment.complete = segment.complete.without(unit);
                }
            }
            MembershipAction::Caretaker(step, answering) => {
                self.take_step(&mut next, step, answering)?;
            }
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<MembershipModel>> {
        vec![
            Property::always(HELD, |_, state: &Membership| {
                let mut acknowledged = state.segments().filter(|it| it.is_acknowledged);
                acknowledged.all(|it| !it.chain.and(it.holders).is_empty())
            }),
            Property::always(APPENDS_CONTINUE, |model: &MembershipModel, state| {
                let healed = model.run_caretaker(state, model.units(), Timer::Pending);
                healed.is_some_and(|it| {
                    model.takes_appends(&it) && it.shortest_chain() >= model.scope.min_replicas
                })
            }),
            Property::always(FULLY_REPLICATED, |model: &MembershipModel, state| {
                let healed = model.run_caretaker(state, model.units(), Timer::Expired);
                healed.is_some_and(|it| it.shortest_chain() >= model.replicas())
            }),
            Property::always(NO_OUTAGE, |model: &MembershipModel, state: &Membership| {
                state.left_short_with.is_none_or(|answering| {
                    let healed = model.run_caretaker(state, answering, Timer::Pending);
                    healed.is_some_and(|it| model.takes_appends(&it))
                })
            }),
        ]
    }
}

/// The timer after which a removed unit returns.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Timer {
    Pending,
    Expired,
}

/// A caretaker that takes more steps than this goes in circles.
const CARETAKER_STEPS_MAX: usize = 64;

impl MembershipModel {
    /// The state in which the caretaker has nothing left to do; `None` if it never stops.
    fn run_caretaker(
        &self,
        from: &Membership,
        answering: Bits,
        timer: Timer,
    ) -> Option<Membership> {
        let is_due = |step: &CaretakerStep| {
            timer == Timer::Expired || !matches!(step, CaretakerStep::ReturnAfterTimer(_))
        };
        let mut state = from.clone();
        for _ in 0..CARETAKER_STEPS_MAX {
            let next = state
                .caretaker_steps(answering)
                .into_iter()
                .filter(is_due)
                .find_map(|step| {
                    let mut next = state.clone();
                    self.take_step(&mut next, step, answering)?;
                    (next != state).then_some(next)
                });
            match next {
                Some(next) => state = next,
                None => return Some(state),
            }
        }
        None
    }

    fn takes_appends(&self, state: &Membership) -> bool {
        !self.is_below_minimum(state) && state.open.chain.and(state.restarted).is_empty()
    }

    fn is_below_minimum(&self, state: &Membership) -> bool {
        state.open.chain.len() < self.scope.min_replicas
    }

    fn replicas(&self) -> u32 {
        self.scope.replicas.into()
    }

    fn units(&self) -> Bits {
        Bits::range(0, self.scope.replicas + self.scope.spares)
    }
}

impl Membership {
    fn segments(&self) -> impl Iterator<Item = &SegmentCopies> {
        self.closed.iter().chain([&self.open])
    }

    fn listed(&self) -> Bits {
        self.segments()
            .fold(Bits::EMPTY, |units, it| units.or(it.chain))
    }

    fn shortest_chain(&self) -> u32 {
        let closed = self.closed.iter().map(|it| it.chain.len());
        closed.fold(self.open.chain.len(), u32::min)
    }
}

impl SegmentCopies {
    fn empty(chain: Bits) -> SegmentCopies {
        SegmentCopies {
            chain,
            holders: Bits::EMPTY,
            complete: chain,
            is_acknowledged: false,
        }
    }
}
