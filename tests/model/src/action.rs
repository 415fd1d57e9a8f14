//! The steps that lead from one state to another, and which of them may be possible.
//!
//! Every step is one request executed by one unit (with its answer), one decision, one restart, or
//! one client's change of mind. A step that would change nothing does not exist: [`State::step`]
//! says so, and what is listed here may be more than what is possible.
//!
//! ```text
//! proposer      units          layouts        sequencer(t+1)    writer
//!    | seal t+1    |               |                 |             |
//!    |------------>|               |                 |             |
//!    | decide t+1  |               |                 |             |
//!    |-------------|-------------->|                 |             |
//!    |   announce  |               |                 |             |
//!    |------------>|  tails        |                 |             |
//!    |             |---------------|---------------->|             |
//!    |             |               |                 |    token    |
//!    |             |               |                 |<------------|
//!    |             |  head, then down                |             |
//!    |             |<--------------|-----------------|-------------|
//! ```

use crate::append::append_of;
use crate::client::{Resolution, ResolutionPhase, Step};
use crate::entry::{Bits, Position, Term, UnitId};
use crate::guard::Guard;
use crate::rules::Rules;
use crate::state::State;

/// A client that resolves a position.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Party {
    /// The writer with this index, for its stale token.
    Writer(usize),
    /// The resolver.
    Resolver,
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub enum Action {
    /// A writer gets a token from the sequencer of its term.
    Token(usize),
    /// The next unit of the chain executes a writer's write.
    Write(usize),
    /// A writer learns the newest layout and checks its token against it.
    Refresh(usize),
    /// The network duplicates a write.
    Duplicate(usize),
    /// The duplicate arrives.
    Arrive,
    /// A client begins to resolve a position.
    BeginResolve(Position),
    /// A unit executes a fill, a completion or a restore.
    Resolve(Party),
    /// A unit is asked for its entry, to restore it elsewhere.
    Ask(Party, UnitId),
    /// The resolver gives up.
    GiveUp,
    /// A client reads a closed position, to copy it to a unit that joined later.
    ReadToCopy(Position, UnitId),
    /// The unit executes the copy.
    Copy,
    /// The copying client learns that its term has ended.
    DropCopy,
    /// A client seals a removed unit, and compares it with the log.
    Prove(UnitId),
    /// The unit drops what was not proved, and continues as this spare.
    Rewind(UnitId),
    /// The rewound unit, which no layout lists, gets the entry that this unit has at a position.
    Learn(Position, UnitId),
    /// A unit executes a proposer's seal.
    Seal(usize, UnitId),
    /// A proposer seals the sequencer.
    SealSequencer(usize),
    /// A seal of the newest term reaches a unit after the decision.
    LateSeal(UnitId),
    /// A proposer's layout is decided.
    Decide(usize),
    /// A unit receives the decided layout of its term.
    Announce(UnitId),
    /// The sequencer of a term starts from the tails reported by the units.
    Bootstrap(Term),
    /// The naive sequencer starts from the tails of one unit.
    BootstrapFrom(Term, UnitId),
    /// A unit restarts and lacks these entries.
    Restart(UnitId, Bits),
    /// The sequencer of a term restarts.
    RestartSequencer(Term),
    /// A unit trims entries that every reader could have read.
    Trim(UnitId),
    /// A unit executes the write of a token's holder, which was sent to all units at once.
    Store(Term, Position, UnitId),
    /// A unit refuses that write for want of room.
    RefuseFull(Term, Position, UnitId),
    /// A unit executes a fence.
    Fence(Term, Position, UnitId),
    /// A unit executes a resolver's copy of the entry that another unit holds.
    Complete(Term, Position, UnitId),
    /// A unit executes a resolver's junk.
    Fill(Term, Position, UnitId),
    /// A writer learns the fate of its slice.
    Conclude(usize),
    /// A process takes a token for the whole input, and sends it.
    SendInput,
    /// The next unit of the chain executes the write of a slice of the input.
    WriteSlice(usize),
    /// Another process finds the outcome of each record of the input, and sends the absent ones.
    Resume,
    /// The naive proposer restores a position before its layout is decided.
    EarlyRestore {
        /// The proposer.
        proposer: usize,
        /// The position.
        position: Position,
        /// The unit that holds it.
        from: UnitId,
        /// The unit that receives it.
        to: UnitId,
    },
}

impl State {
    /// Lists steps that may be possible here.
    pub fn actions(&self, rules: &Rules<'_>, actions: &mut Vec<Action>) {
        self.writer_actions(rules, actions);
        self.resolver_actions(rules, actions);
        self.input_actions(rules, actions);
        self.copy_actions(actions);
        self.rewind_actions(rules, actions);
        self.layout_actions(rules, actions);
        self.fault_actions(rules, actions);
        self.parallel_actions(rules, actions);
    }

    fn writer_actions(&self, rules: &Rules<'_>, actions: &mut Vec<Action>) {
        for (index, writer) in self.writers.iter().enumerate() {
            if append_of(rules.scope, index, writer).is_none() {
                continue;
            }
            match writer.step {
                Step::Token | Step::Again { .. } => actions.push(Action::Token(index)),
                Step::Sent { .. } => {
                    actions.push(Action::Conclude(index));
                    continue;
                }
                Step::Write { .. } => {
                    actions.push(Action::Write(index));
                    if self.budget.duplicates > 0 && self.in_flight.is_none() {
                        actions.push(Action::Duplicate(index));
                    }
                }
                Step::Resolve { resolution, .. } => {
                    self.resolution_actions(rules, Party::Writer(index), &resolution, actions);
                }
                Step::Stopped => continue,
            }
            if writer.view < self.newest().term {
                actions.push(Action::Refresh(index));
            }
        }
        if self.in_flight.is_some() {
            actions.push(Action::Arrive);
        }
    }

    fn resolver_actions(&self, rules: &Rules<'_>, actions: &mut Vec<Action>) {
        if let Some(resolution) = &self.resolver {
            self.resolution_actions(rules, Party::Resolver, resolution, actions);
            if resolution.view < self.newest().term {
                actions.push(Action::GiveUp);
            }
        } else if self.budget.resolves > 0 {
            let end = self.sequencers[self.sequencers.len() - 1]
                .counter
                .max(self.newest().open.start);
            actions.extend((0..end).map(Action::BeginResolve));
        }
    }

    fn copy_actions(&self, actions: &mut Vec<Action>) {
        let layout = self.newest();
        if let Some(copy) = &self.copy {
            actions.push(Action::Copy);
            if copy.view < layout.term {
                actions.push(Action::DropCopy);
            }
        } else if self.budget.copies > 0 {
            for position in 0..layout.open.start {
                let joined = layout.open.chain.minus(layout.chain(position));
                actions.extend(joined.iter().map(|unit| Action::ReadToCopy(position, unit)));
            }
        }
    }

    fn rewind_actions(&self, rules: &Rules<'_>, actions: &mut Vec<Action>) {
        let layout = self.newest();
        if self.proof.is_some() {
            let unused = rules.scope.units().minus(layout.known.or(self.rewound));
            actions.extend(unused.first().map(Action::Rewind));
        } else if self.budget.rewinds > 0 {
            let removed = layout.known.minus(layout.listed());
            actions.extend(removed.iter().map(Action::Prove));
        }

        for position in (0..rules.scope.positions).filter(|_| rules.scope.learners) {
            let sources = layout.chain(position).iter();
            actions.extend(sources.map(|unit| Action::Learn(position, unit)));
        }
    }

    fn resolution_actions(
        &self,
        rules: &Rules<'_>,
        party: Party,
        resolution: &Resolution,
        actions: &mut Vec<Action>,
    ) {
        let chain = self.layout(resolution.view).chain(resolution.position);
        let may_ask = match resolution.phase {
            ResolutionPhase::Fill => !rules.guards.hold(Guard::RestoreHeadFirst),
            ResolutionPhase::Ask { .. } => true,
            ResolutionPhase::Push { .. } => false,
        };
        if may_ask {
            actions.extend(chain.iter().map(|unit| Action::Ask(party, unit)));
        }
        actions.push(Action::Resolve(party));
    }

    fn layout_actions(&self, rules: &Rules<'_>, actions: &mut Vec<Action>) {
        let last = usize::from(rules.scope.terms) == self.layouts.len();
        for (index, proposer) in self.proposers.iter().enumerate() {
            if !last {
                let units = rules.scope.units().iter();
                actions.extend(units.map(|unit| Action::Seal(index, unit)));
            }
            if proposer.is_some() && !last {
                actions.push(Action::SealSequencer(index));
                actions.push(Action::Decide(index));
            }
            if proposer.is_some() && !rules.guards.hold(Guard::RestoreFollowsDecision) {
                self.early_restores(rules, index, actions);
            }
        }
        for unit in rules.scope.units().iter() {
            if self.newest().listed().contains(unit) {
                actions.push(Action::Announce(unit));
            }
            if rules.scope.late_seals && self.unit(unit).term < self.newest().term {
                actions.push(Action::LateSeal(unit));
            }
        }
        let term = self.newest().term;
        if !rules.guards.hold(Guard::BootstrapAsksEveryUnit) {
            let units = self.newest().listed().iter();
            actions.extend(units.map(|unit| Action::BootstrapFrom(term, unit)));
        }
        actions.push(Action::Bootstrap(term));
    }

    fn early_restores(&self, rules: &Rules<'_>, proposer: usize, actions: &mut Vec<Action>) {
        for position in 0..rules.scope.positions {
            for from in rules.scope.units().iter() {
                for to in rules.scope.units().iter() {
                    if self.unit(from).cell(position).is_some()
                        && self.unit(to).cell(position).is_none()
                    {
                        actions.push(Action::EarlyRestore {
                            proposer,
                            position,
                            from,
                            to,
                        });
                    }
                }
            }
        }
    }

    fn fault_actions(&self, rules: &Rules<'_>, actions: &mut Vec<Action>) {
        if self.budget.restarts > 0 {
            for unit in rules.scope.units().iter() {
                let held = self.unit(unit).held();
                let losses = self.budget.losses > 0;
                let lost = held.subsets().filter(|lost| losses || lost.is_empty());
                actions.extend(lost.map(|lost| Action::Restart(unit, lost)));
            }
        }
        if self.budget.sequencer_restarts > 0 {
            actions.push(Action::RestartSequencer(self.newest().term));
        }
        if self.budget.trims > 0 {
            actions.extend(rules.scope.units().iter().map(Action::Trim));
        }
    }

    /// Takes one step. Returns `None` if it is impossible or changes nothing.
    pub fn step(&mut self, rules: &Rules<'_>, action: Action) -> Option<()> {
        match action {
            Action::Token(writer) => self.token(rules, writer),
            Action::Write(writer) => self.write(rules, writer),
            Action::Refresh(writer) => self.refresh(rules, writer),
            Action::Duplicate(writer) => self.duplicate(writer),
            Action::Arrive => self.arrive(rules),
            Action::BeginResolve(position) => self.begin_resolve(rules, position),
            Action::Resolve(party) => self.resolve(rules, party, Resolution::step),
            Action::Ask(party, unit) => self.resolve(rules, party, |resolution, world| {
                resolution.ask(world, unit)
            }),
            Action::GiveUp => self.give_up(),
            Action::ReadToCopy(position, unit) => self.read_to_copy(rules, position, unit),
            Action::Copy => self.copy(rules),
            Action::DropCopy => {
                self.copy = None;
                Some(())
            }
            Action::Prove(unit) => self.prove(rules, unit),
            Action::Rewind(spare) => self.rewind(rules, spare),
            Action::Learn(position, source) => self.learn(rules, position, source),
            Action::Seal(proposer, unit) => self.seal(rules, proposer, unit),
            Action::SealSequencer(proposer) => self.seal_sequencer(rules, proposer),
            Action::LateSeal(unit) => self.late_seal(unit),
            Action::Decide(proposer) => self.decide(rules, proposer),
            Action::Announce(unit) => self.announce(rules, unit),
            Action::Bootstrap(term) => self.bootstrap(rules, term),
            Action::BootstrapFrom(term, unit) => self.bootstrap_from(rules, term, unit),
            Action::Restart(unit, lost) => self.restart(rules, unit, lost),
            Action::RestartSequencer(term) => self.restart_sequencer(rules, term),
            Action::Trim(unit) => self.trim(rules, unit),
            Action::Store(term, position, unit) => self.store(rules, term, position, unit),
            Action::RefuseFull(term, position, unit) => self.refuse_full(term, position, unit),
            Action::Fence(term, position, unit) => self.fence(rules, term, position, unit),
            Action::Complete(term, position, unit) => self.complete(rules, term, position, unit),
            Action::Fill(term, position, unit) => self.fill(rules, term, position, unit),
            Action::Conclude(writer) => self.conclude(rules, writer),
            Action::SendInput => self.send_input(rules),
            Action::WriteSlice(slice) => self.write_slice(rules, slice),
            Action::Resume => self.resume(rules),
            Action::EarlyRestore {
                proposer,
                position,
                from,
                to,
            } => self.early_restore(rules, proposer, position, (from, to)),
        }
    }
}
