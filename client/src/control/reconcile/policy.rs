//! The steps of upkeep that a cluster needs, from the facts of a round. Pure.
//!
//! Spares and machines have one policy. Machines only add the steps that open and close servers.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::{
    Identity, Incarnation, Layout, MachineState, ServerEntry, ServerName, ServerState, Term,
};

use crate::control::change::plan::is_closed_only;
use crate::control::change::trimmed_segments::trimmed_segments_end;
use crate::control::copy::heal::{CopyScope, has_short_chain, needs_healing};
use crate::control::machines::placement::next_step;
use crate::control::machines::presence::Presences;
use crate::control::machines::survey::ServingMachine;
use crate::control::reconcile::facts::{ServerFacts, UpkeepFacts};
use crate::control::reconcile::return_waits::ReturnWaits;
use crate::control::reconcile::schedule::Schedule;
use crate::control::reconcile::steps::{Finding, Step, Task};
use crate::control::reconcile::turns::{count_earlier_turns, order_caretakers};
use crate::control::timings::TIMINGS;

/// The work that a client takes on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Duty {
    /// All of it, and without end.
    Caretaker,
    /// Returns and copies, for as long as the layout lacks some.
    Replication,
}

/// All that a server's description says about the success of a step.
type ServerView = (Identity, Incarnation, Term, ServerState, u64);

/// The decisions of one client, and the memory that they need.
pub(super) struct Policy {
    caller: ServerName,
    duty: Duty,
    return_after: Duration,
    /// The term and the servers of the last round.
    seen: Option<(Term, Vec<ServerView>)>,
    schedule: Schedule,
    returns: ReturnWaits,
    /// The number of damaged positions of each unit that no other unit could replace.
    lost: BTreeMap<ServerName, u64>,
    /// `Some` while it is this client that places the servers.
    placement: Option<Placement>,
}

#[derive(Default)]
struct Placement {
    presences: Presences,
    /// The machines that served at the last survey.
    serving: BTreeMap<ServerName, ServingMachine>,
    /// The term of that survey and the time of the next, unless one is due in each round.
    idle_until: Option<(Term, Moment)>,
}

/// True if the layout lacks units or copies that a client can give it.
pub(crate) fn needs_upkeep(layout: &Layout) -> bool {
    needs_healing(layout) || !layout.removed.is_empty() || !layout.sought().is_empty()
}

impl Policy {
    pub(super) fn new(caller: ServerName, duty: Duty, return_after: Duration) -> Self {
        Self {
            caller,
            duty,
            return_after,
            seen: None,
            schedule: Schedule::default(),
            returns: ReturnWaits::default(),
            lost: BTreeMap::new(),
            placement: None,
        }
    }

    /// The steps to begin now. The caller must report the end of each.
    pub(super) fn decide(
        &mut self,
        servers: &ServerFacts,
        upkeep: &UpkeepFacts,
        now: Moment,
    ) -> Vec<Step> {
        let layout = servers.layout();
        self.note_servers(servers);
        self.returns.note(&upkeep.removed, now);

        let is_away = |machine: &ServerName| upkeep.absent_voters.contains(machine);
        let first = order_caretakers(layout, is_away).first().copied();
        let turn = if layout.replica_shortfall() > 0 {
            TIMINGS.turn
        } else {
            TIMINGS.upkeep_turn
        };
        let turn = turn * count_earlier_turns(layout, &self.caller, is_away);
        let scope = if first == Some(&self.caller) {
            CopyScope::All
        } else {
            CopyScope::Unclaimed
        };

        let is_caretaker = self.duty == Duty::Caretaker;
        let has_lagging_voter = upkeep.has_lagging_voter && is_caretaker;
        let damaged = unless_empty(self.damaged(servers), Step::Repair);
        let due = self.returns.due(layout, self.return_after, now);
        let wanted = [
            (
                Task::UpdateVoters,
                has_lagging_voter.then_some(Step::UpdateVoters),
            ),
            (Task::Repair, damaged.filter(|_| is_caretaker)),
            (
                Task::Relist,
                unless_empty(upkeep.emptied_spares.clone(), Step::Relist),
            ),
            (Task::Return, unless_empty(due, Step::Return)),
            (
                Task::Heal,
                lacks_copies(servers).then_some(Step::Heal(scope)),
            ),
        ];
        let admit = |(task, step)| self.schedule.admit(task, step, turn, now);
        let mut steps: Vec<Step> = wanted.into_iter().filter_map(admit).collect();

        // Caretakers that reach different machines would undo each other's steps.
        if is_caretaker && layout.has_machines() && first.is_none_or(|first| *first == self.caller)
        {
            steps.extend(self.decide_survey(layout, now));
        } else {
            self.placement = None;
        }
        steps
    }

    /// Notes the end of the job of `task`, which began under `layout`. Returns the step that
    /// follows from it at once, if any.
    pub(super) fn note_end(
        &mut self,
        task: Task,
        layout: &Layout,
        findings: Vec<Finding>,
        now: Moment,
    ) -> Option<Step> {
        self.schedule.note_end(task, now);
        for finding in findings {
            match finding {
                Finding::Lost(unit, count) => {
                    self.lost.insert(unit, count);
                }
                Finding::Unfit(unit) => self.returns.note_unfit(unit),
                Finding::SoleCopies(unit) => self.returns.note_sole_copies(unit, now),
                Finding::WastedTerm(unit) => self.returns.note_wasted_term(unit, now),
                Finding::TakesNoUnit(machine) => {
                    self.placement
                        .as_mut()?
                        .presences
                        .note_refusal(machine, now);
                }
                Finding::Machines(serving) => return self.decide_placement(layout, serving, now),
            }
        }
        None
    }

    /// The machines that the last step of the placement was chosen from.
    pub(super) fn serving_machines(&self) -> BTreeMap<ServerName, ServingMachine> {
        let placement = self.placement.as_ref();
        placement.map_or_default(|placement| placement.serving.clone())
    }

    /// The next time at which a round may find a step due.
    pub(super) fn next_due(&self) -> Option<Moment> {
        self.schedule.next_due()
    }

    /// True if the machines are to be surveyed in each round.
    pub(super) fn is_placing(&self) -> bool {
        (self.placement.as_ref()).is_some_and(|placement| placement.idle_until.is_none())
    }

    /// True if a removed unit answers.
    pub(super) fn awaits_unit(&self) -> bool {
        !self.returns.is_empty()
    }

    fn note_servers(&mut self, servers: &ServerFacts) {
        let term = servers.layout().term;
        let described = servers.survey.descriptions.values();
        let view = described.map(|now| {
            (
                now.identity,
                now.incarnation,
                now.term,
                now.state,
                now.damaged,
            )
        });
        let seen = Some((term, view.collect()));

        if seen != self.seen {
            let is_new_term = self.seen.as_ref().is_none_or(|(last, _)| *last != term);
            self.schedule.note_change(is_new_term);
            self.seen = seen;
        }
    }

    /// The units with damage that a scrub or a reader has found, and that no repair has met yet.
    fn damaged(&self, servers: &ServerFacts) -> Vec<ServerName> {
        let units = servers.layout().units.iter().filter(|unit| {
            let now = servers.survey.descriptions.get(&unit.identity);
            now.is_some_and(|now| {
                now.damaged > 0 && self.lost.get(&unit.name) != Some(&now.damaged)
            })
        });
        units.map(|unit| unit.name.clone()).collect()
    }

    fn decide_survey(&mut self, layout: &Layout, now: Moment) -> Option<Step> {
        let placement = self.placement.get_or_insert_default();
        (placement.idle_until).take_if(|(term, until)| *term != layout.term || now >= *until);
        let is_due = placement.idle_until.is_none() && !self.schedule.is_running(Task::Place);
        let step = is_due.then_some(Step::SurveyMachines);
        (self.schedule).admit(Task::SurveyMachines, step, Duration::ZERO, now)
    }

    fn decide_placement(
        &mut self,
        layout: &Layout,
        mut serving: BTreeMap<ServerName, ServingMachine>,
        now: Moment,
    ) -> Option<Step> {
        let is_current = (self.seen.as_ref()).is_some_and(|(term, _)| *term == layout.term);
        let placement = self.placement.as_mut().filter(|_| is_current)?;
        serving.retain(|machine, _| layout.ejection_of(machine).is_none());
        let mut facts = (placement.presences).note(layout, &serving, self.return_after, now);
        // Their chains need a copy before an operator lets them return.
        (facts.awaited).retain(|unit| !self.returns.has_sole_copies(*unit));

        let place = next_step(layout, &facts).map(|step| Step::Place(Box::new(step)));
        let empty = unless_empty(find_unused_units(layout, &serving), Step::Empty);
        let empty = empty.filter(|_| place.is_none());

        let is_moving = |state| matches!(state, MachineState::Joining | MachineState::Removing);
        let is_busy =
            place.is_some() || (layout.machines.members()).any(|machine| is_moving(machine.state));
        let pause = if placement.presences.misses_machine() || has_short_chain(layout) {
            TIMINGS.turn
        } else {
            TIMINGS.machine_survey
        };
        placement.idle_until = (!is_busy).then_some((layout.term, now.plus(pause)));
        placement.serving = serving;

        let place = self.schedule.admit(Task::Place, place, Duration::ZERO, now);
        place.or(self.schedule.admit(Task::Empty, empty, Duration::ZERO, now))
    }
}

fn unless_empty<T>(items: Vec<T>, step: fn(Vec<T>) -> Step) -> Option<Step> {
    (!items.is_empty()).then(|| step(items))
}

/// True if healing has something to do. The failure of a unit that only closed segments need stops
/// no client, and neither do segments that are trimmed.
fn lacks_copies(servers: &ServerFacts) -> bool {
    let (layout, survey) = (servers.layout(), &servers.survey);
    let has_failed = |unit: &ServerEntry| {
        survey.down.contains(&unit.identity)
            && is_closed_only(layout, unit)
            && !layout.is_placeholder(unit)
    };
    let described =
        (layout.units.iter()).filter_map(|unit| survey.descriptions.get(&unit.identity));
    let trimmed = described.map(|now| now.trimmed).max().unwrap_or_default();

    needs_healing(layout)
        || !layout.sought().is_empty()
        || layout.units.iter().any(has_failed)
        || trimmed_segments_end(layout, trimmed).is_some()
}

/// The units of the `serving` machines that have left permanently, and are not blank yet.
fn find_unused_units(
    layout: &Layout,
    serving: &BTreeMap<ServerName, ServingMachine>,
) -> Vec<ServerEntry> {
    let unlisted = serving.values().flat_map(|machine| &machine.unlisted);
    let unused = unlisted.filter(|(unit, found)| {
        let is_removed = (layout.removed.iter()).any(|removed| removed.name == unit.name);
        !found.blank && found.term <= layout.term && !is_removed
    });
    unused.map(|(unit, _)| unit.clone()).collect()
}
