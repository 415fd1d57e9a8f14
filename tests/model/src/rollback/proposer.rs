//! One attempt to make a term: the checks of 6.2b and 6.3, then the phases of Paxos and the seals.
//!
//! Attempts do not overlap, and each has a higher rank than all before it.

use super::{
    Attempt, ChainLayout, ChangePhase, Disk, MIN_REPLICAS, Machines, QUORUM, RollbackModel,
    all_machines,
};
use crate::entry::Bits;
use crate::guard::Guard;
use crate::witness::Event;

impl RollbackModel {
    /// Returns `None` if the proposer waits, and so changes nothing.
    pub(super) fn propose(&self, state: &mut Machines, attempt: Attempt) -> Option<()> {
        let learnt = state.disks_of(attempt.servers).map(|disk| disk.learnt);
        let base = learnt.max_by_key(|layout| layout.term)?;
        let units = attempt.units.and(base.chain.or(base.spares));
        let attempt = Attempt { units, ..attempt };
        let finishes = state.highest_accepted(base, attempt.servers).is_some();
        let checks = !finishes || self.guards.hold(Guard::CheckPrecedesFinishing);
        let plans_first = checks && self.guards.hold(Guard::CheckPrecedesPrepare);
        if plans_first && self.plan(state, base, units).is_none() {
            self.witness.saw(Event::ChangeRefused);
            return None;
        }
        if checks
            && attempt.servers != all_machines()
            && self.needs_all_servers(state, base, attempt)
        {
            self.witness.saw(Event::WaitedForLayoutServer);
            return None;
        }
        // The effects of an attempt stay, even if it ends without a decision.
        if let Some(layout) = self.decide(state, base, attempt) {
            self.bootstrap(state, layout, units);
        }
        state.attempts += 1;
        Some(())
    }

    /// 6.2b: true if a silent layout server may know a newer layout than `base`.
    fn needs_all_servers(&self, state: &Machines, base: ChainLayout, attempt: Attempt) -> bool {
        if self.scope.waits_for_all_servers && !self.has_complete(state, base, attempt.units) {
            return true;
        }
        let is_ahead = |disk: Disk| disk.unit_term > base.term;
        let remembers = |disk: Disk| disk.learnt.term == base.term && disk.has_promised;
        self.guards.hold(Guard::LaterTermNeedsPromise)
            && state.disks_of(attempt.units).any(is_ahead)
            && !state.disks_of(attempt.servers).any(remembers)
    }

    /// 6.3: true if one of `units` has kept running since `base` listed it, or is trusted.
    fn has_complete(&self, state: &Machines, base: ChainLayout, units: Bits) -> bool {
        let rebooted = state.rebooted.minus(base.restarted).and(units);
        let is_voided = !rebooted.is_empty() && self.guards.hold(Guard::RebootVoidsTrust);
        let trusted = if self.scope.same_boot && !is_voided {
            base.chain.minus(rebooted)
        } else {
            state.complete_units(base)
        };
        !trusted.and(units).is_empty()
    }

    /// 6.3, 6.3a, 6.4: the layout after `base`, if `units` suffice for one.
    fn plan(&self, state: &Machines, base: ChainLayout, units: Bits) -> Option<ChainLayout> {
        let term = base.term + 1;
        let survivors = base.chain.and(units);
        let has_complete = self.has_complete(state, base, units);
        let is_trusted = survivors.len() >= 2 && !self.guards.hold(Guard::RestartedWaitForAll);
        let vacant = usize::from(self.scope.replicas) - survivors.len() as usize;
        let chain = survivors.or(base.spares.and(units).iter().take(vacant).collect());
        if !(has_complete || is_trusted || survivors == base.chain)
            || chain.len() < MIN_REPLICAS
            || state.disks_of(units).any(|disk| disk.unit_term > term)
        {
            return None;
        }
        let ends = state.disks_of(units).map(|disk| disk.unit_end);
        Some(ChainLayout {
            term,
            start: ends.fold(base.start, Ord::max),
            chain,
            spares: base.spares.minus(chain),
            restarted: state.restarted.and(chain),
        })
    }

    /// 6.1, 6.2: runs the phases. Returns the layout if the proposer got through all of them.
    fn decide(
        &self,
        state: &mut Machines,
        base: ChainLayout,
        attempt: Attempt,
    ) -> Option<ChainLayout> {
        attempt.send(state, ChangePhase::Prepare, |disk| {
            disk.learn(base);
            disk.has_promised = true;
        })?;
        let layout = if let Some(accepted) = state.highest_accepted(base, attempt.servers) {
            accepted
        } else {
            attempt.send(state, ChangePhase::Seal, |disk| {
                disk.unit_term = disk.unit_term.max(base.term + 1);
            })?;
            self.plan(state, base, attempt.units)?
        };
        if attempt.reached(ChangePhase::Accept).len() >= QUORUM && !state.decided.contains(&layout)
        {
            state.decided.push(layout);
        }
        let accepted = Some((state.attempts, layout));
        attempt.send(state, ChangePhase::Accept, |disk| disk.accepted = accepted)?;
        attempt.send(state, ChangePhase::Learn, |disk| disk.learn(layout))?;
        Some(layout)
    }

    /// 7.2: starts the sequencer, if the chain answers in the listed term and incarnations.
    fn bootstrap(&self, state: &mut Machines, layout: ChainLayout, units: Bits) {
        let is_in_term = state
            .disks_of(layout.chain)
            .all(|disk| disk.unit_term == layout.term);
        if is_in_term && state.complete_units(layout).and(units) == layout.chain {
            state.serving = Some(layout);
            state.issued_again |= layout.start < state.acknowledged_end;
            if !layout.restarted.is_empty() {
                self.witness.saw(Event::RestartedListed);
            }
        }
    }
}

impl Attempt {
    /// Lets machines execute the request of `phase`. Returns `None` if the proposer stops there.
    fn send(
        self,
        state: &mut Machines,
        phase: ChangePhase,
        execute: impl Fn(&mut Disk),
    ) -> Option<()> {
        for machine in self.reached(phase).iter() {
            execute(&mut state.disks[usize::from(machine)]);
        }
        let continues = self.interruption.is_none_or(|(last, _)| last != phase);
        continues.then_some(())
    }

    fn reached(self, phase: ChangePhase) -> Bits {
        let targets = match phase {
            ChangePhase::Seal => self.units,
            ChangePhase::Prepare | ChangePhase::Accept | ChangePhase::Learn => self.servers,
        };
        let interruption = self.interruption.filter(|&(last, _)| last == phase);
        interruption.map_or(targets, |(_, reached)| targets.and(reached))
    }
}

impl Machines {
    /// The units of the chain that have not restarted since `layout` listed them.
    fn complete_units(&self, layout: ChainLayout) -> Bits {
        layout.chain.minus(self.restarted.minus(layout.restarted))
    }

    /// The layout of highest rank that one of `servers` accepted for the term after `base`.
    fn highest_accepted(&self, base: ChainLayout, servers: Bits) -> Option<ChainLayout> {
        let accepted = self.disks_of(servers).filter_map(|disk| disk.accepted);
        let next = accepted.filter(|(_, layout)| layout.term > base.term);
        next.max_by_key(|&(rank, _)| rank).map(|(_, layout)| layout)
    }
}

impl Disk {
    fn learn(&mut self, layout: ChainLayout) {
        if layout.term > self.learnt.term {
            self.learnt = layout;
            self.has_promised = false;
            self.accepted = None;
        }
    }
}
