//! A coarser model for layout servers: three machines restart, and one returns as an older copy.
//!
//! Each machine has a layout server and a log unit. A proposer (`proposer.rs`) knows only what the
//! servers that answer tell it. Its attempt is one step, which may end in any phase. A term issues
//! one position, and a unit is reduced to its term and its end.

mod proposer;

use stateright::{Model, Property};

use crate::Explorable;
use crate::entry::{Bits, Position, Term, UnitId};
use crate::guard::Guards;
use crate::property::{END_ABOVE, ONE_LAYOUT};
use crate::witness::{Event, Witness};

const MACHINES: u8 = 3;
const QUORUM: u32 = 2;
const MIN_REPLICAS: u32 = 2;

/// The bounds and settings of one exploration.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "independent switches")]
pub struct RollbackScope {
    /// The wanted length of the chain, and that of the first one. The other units are spares.
    pub replicas: u8,
    /// Number of attempts to change the layout that reach a server.
    pub attempts: u8,
    /// A record reaches the units in any order, not down the chain.
    pub parallel: bool,
    /// The two servers of a machine may be silent one without the other.
    pub separate_servers: bool,
    /// Proposers may stop in any phase.
    pub interruptions: bool,
    /// The copy may be taken while a layout change is unfinished.
    pub copy_during_change: bool,
    /// One machine may keep running while the others restart.
    pub survivor: bool,
    /// `trust-restarted=same-boot`: all processes restart, and any of the machines reboot. The one
    /// that returns older is among those. Otherwise each restart is a reboot.
    pub same_boot: bool,
    /// The first case of 6.2b: without a complete unit, all layout servers must answer.
    pub waits_for_all_servers: bool,
}

/// The model: a scope, the rules in force, and the events met.
#[derive(Clone, Debug)]
pub struct RollbackModel {
    scope: RollbackScope,
    guards: Guards,
    witness: Witness,
}

/// The state of the world.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub struct Machines {
    disks: [Disk; MACHINES as usize],
    /// The copy of one machine, until it is put back.
    copy: Option<(UnitId, Disk)>,
    /// Machines in their second incarnation.
    restarted: Bits,
    /// Those of them that are in their second boot.
    rebooted: Bits,
    /// The layout of the sequencer that was bootstrapped last, until the restart.
    serving: Option<ChainLayout>,
    /// Attempts so far, and thus the rank of the next one.
    attempts: u8,
    /// Every layout that a quorum ever accepted. No proposer sees this.
    decided: Vec<ChainLayout>,
    /// The first position above all acknowledged ones. No proposer sees this.
    acknowledged_end: Position,
    /// A sequencer was bootstrapped below `acknowledged_end`.
    issued_again: bool,
}

/// The directories of one machine.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct Disk {
    /// The newest decided layout that the layout server knows.
    learnt: ChainLayout,
    /// It has promised a rank for the term after `learnt`.
    has_promised: bool,
    /// The rank and the layout that it accepted for that term.
    accepted: Option<(u8, ChainLayout)>,
    unit_term: Term,
    unit_end: Position,
}

/// A layout, without its closed segments.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
struct ChainLayout {
    term: Term,
    start: Position,
    chain: Bits,
    spares: Bits,
    /// Units of the chain that are listed in their second incarnation.
    restarted: Bits,
}

/// One step.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RollbackAction {
    /// A unit stores the record of the serving term.
    Write(UnitId),
    /// The directories of a machine are copied.
    TakeCopy(UnitId),
    /// These machines reboot, and the copy is put back.
    Restart(Bits),
    /// The same, while the processes of the others restart, too.
    RestartAll(Bits),
    /// A proposer tries to make a term.
    Propose(Attempt),
}

/// The circumstances of one attempt to make a term.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Attempt {
    /// The layout servers that answer.
    servers: Bits,
    /// The units that answer.
    units: Bits,
    /// The phase in which the proposer stops, and the machines that its last requests reach.
    interruption: Option<(ChangePhase, Bits)>,
}

/// The phases of a layout change (6.2).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum ChangePhase {
    Prepare,
    Seal,
    Accept,
    Learn,
}

impl Explorable for RollbackScope {
    type Model = RollbackModel;

    fn model(self, guards: Guards, witness: Witness) -> RollbackModel {
        RollbackModel {
            scope: self,
            guards,
            witness,
        }
    }
}

impl Model for RollbackModel {
    type State = Machines;
    type Action = RollbackAction;

    fn init_states(&self) -> Vec<Machines> {
        let chain = Bits::range(0, self.scope.replicas);
        let layout = ChainLayout {
            term: 0,
            start: 0,
            chain,
            spares: all_machines().minus(chain),
            restarted: Bits::EMPTY,
        };
        let disk = Disk {
            learnt: layout,
            has_promised: false,
            accepted: None,
            unit_term: 0,
            unit_end: 0,
        };
        vec![Machines {
            disks: [disk; MACHINES as usize],
            copy: None,
            restarted: Bits::EMPTY,
            rebooted: Bits::EMPTY,
            serving: Some(layout),
            attempts: 0,
            decided: vec![layout],
            acknowledged_end: 0,
            issued_again: false,
        }]
    }

    fn actions(&self, state: &Machines, actions: &mut Vec<RollbackAction>) {
        // Only a proposer can break a property, so a run ends with the last attempt.
        if state.attempts == self.scope.attempts {
            return;
        }
        let all = all_machines();
        actions.extend(all.iter().map(RollbackAction::Write));
        if let Some((copied, _)) = state.copy {
            actions.push(RollbackAction::Restart(all));
            if self.scope.same_boot {
                let rebooting = all.subsets().filter(|some| some.contains(copied));
                actions.extend(rebooting.map(RollbackAction::RestartAll));
            }
            if self.scope.survivor {
                let survivors = all.without(copied).iter();
                actions.extend(survivors.map(|it| RollbackAction::Restart(all.without(it))));
            }
        } else if state.restarted.is_empty()
            && (self.scope.copy_during_change || !state.is_changing())
        {
            actions.extend(all.iter().map(RollbackAction::TakeCopy));
        }
        for servers in all.subsets().filter(|it| it.len() >= QUORUM) {
            for units in all
                .subsets()
                .filter(|&it| self.scope.separate_servers || it == servers)
            {
                self.attempt_actions(servers, units, actions);
            }
        }
    }

    fn next_state(&self, last: &Machines, action: RollbackAction) -> Option<Machines> {
        let mut next = last.clone();
        match action {
            RollbackAction::Write(unit) => self.write(&mut next, unit)?,
            RollbackAction::TakeCopy(machine) => next.copy = Some((machine, last.disk(machine))),
            RollbackAction::Restart(machines) => self.restart(&mut next, machines)?,
            RollbackAction::RestartAll(machines) => {
                self.restart(&mut next, machines)?;
                next.restarted = all_machines();
            }
            RollbackAction::Propose(attempt) => self.propose(&mut next, attempt)?,
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<RollbackModel>> {
        vec![
            Property::always(END_ABOVE, |_, state: &Machines| !state.issued_again),
            Property::always(ONE_LAYOUT, |_, state: &Machines| {
                let terms: Bits = state.decided.iter().map(|it| it.term).collect();
                terms.len() as usize == state.decided.len()
            }),
        ]
    }
}

impl RollbackModel {
    fn attempt_actions(&self, servers: Bits, units: Bits, actions: &mut Vec<RollbackAction>) {
        let propose = |interruption| {
            RollbackAction::Propose(Attempt {
                servers,
                units,
                interruption,
            })
        };
        actions.push(propose(None));
        if !self.scope.interruptions {
            return;
        }
        for (phase, targets) in [
            (ChangePhase::Prepare, servers),
            (ChangePhase::Seal, units),
            (ChangePhase::Accept, servers),
            (ChangePhase::Learn, servers),
        ] {
            let reached = targets.subsets().filter(|it| !it.is_empty());
            actions.extend(reached.map(|reached| propose(Some((phase, reached)))));
        }
    }

    fn write(&self, state: &mut Machines, unit: UnitId) -> Option<()> {
        let layout = state.serving?;
        let lacks = |unit: &UnitId| state.disk(*unit).unit_end <= layout.start;
        let lacking: Bits = layout.chain.iter().filter(lacks).collect();
        let is_next = self.scope.parallel || lacking.first() == Some(unit);
        if !lacking.contains(unit) || !is_next || state.disk(unit).unit_term != layout.term {
            return None;
        }
        state.disks[usize::from(unit)].unit_end = layout.start + 1;
        if lacking.len() == 1 {
            state.acknowledged_end = state.acknowledged_end.max(layout.start + 1);
        }
        Some(())
    }

    fn restart(&self, state: &mut Machines, machines: Bits) -> Option<()> {
        let (machine, older) = state.copy.take()?;
        state.disks[usize::from(machine)] = older;
        state.restarted = machines;
        state.rebooted = machines;
        state.serving = None;
        let newest = state.decided.last()?.term;
        let behind = state.disks.iter().filter(|it| it.learnt.term < newest);
        if behind.count() >= QUORUM as usize {
            self.witness.saw(Event::QuorumForgotLayout);
        }
        Some(())
    }
}

impl Machines {
    fn disk(&self, machine: UnitId) -> Disk {
        self.disks[usize::from(machine)]
    }

    fn disks_of(&self, machines: Bits) -> impl Iterator<Item = Disk> {
        machines.iter().map(|machine| self.disk(machine))
    }

    /// True if a layout server has promised a rank for a term of which it knows no decision.
    fn is_changing(&self) -> bool {
        self.disks.iter().any(|disk| disk.has_promised)
    }
}

fn all_machines() -> Bits {
    Bits::range(0, MACHINES)
}
