//! The time at which a client acts on appends that have stopped. Pure.
//!
//! It leaves the term to the caretakers with earlier turns, and to a proposer that is at work. It
//! gives servers that are starting a moment (H19, H66). But it does not wait if its own seals
//! have stopped the log.

use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::{Layout, ServerEntry, ServerName};

use crate::control::health::survey::HealthSurvey;
use crate::control::reconcile::facts::ServerFacts;
use crate::control::reconcile::turns::count_earlier_turns;
use crate::control::timings::TIMINGS;

/// Servers that come back prolong a stall by this many times their grace, at the most.
const GRACES_MAX: u32 = 10;

/// The next thing to do about a stall.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum StallStep {
    /// Make the term, or put the last one into effect.
    Act,
    /// Another client should act. Look again after this time, unless a term comes.
    AwaitProposer(Duration),
    /// Silent servers may be about to answer. Look again after this time.
    AwaitServers(Duration),
}

/// A time in one term in which appends have stopped, as one client has seen it.
pub(super) struct Stall {
    since: Moment,
    /// The time at which a proposer was first seen at work.
    proposed_since: Option<Moment>,
}

impl Stall {
    pub(super) fn new(since: Moment) -> Self {
        Self {
            since,
            proposed_since: None,
        }
    }

    /// Decides for the client `caller`.
    pub(super) fn decide(
        &mut self,
        facts: &ServerFacts,
        caller: &ServerName,
        now: Moment,
    ) -> StallStep {
        let (layout, survey) = (facts.layout(), &facts.survey);
        let is_own_activation = !survey.needs_new_term()
            && survey.awaits_activation(layout)
            && layout.origin.by == caller.as_str();
        if !facts.is_stalled() || is_own_activation {
            return StallStep::Act;
        }
        if survey.unfinished_term && facts.is_own_proposal {
            return StallStep::Act;
        }

        let is_away = |machine: &ServerName| is_away_or_starting(layout, survey, machine);
        let turn = TIMINGS.turn * count_earlier_turns(layout, caller, is_away);
        let own_turn = if survey.unfinished_term {
            let proposed_since = self.proposed_since.get_or_insert(facts.asked_at);
            proposed_since.plus(turn + TIMINGS.term)
        } else {
            self.since.plus(turn)
        };
        if own_turn > now {
            return StallStep::AwaitProposer(own_turn.since(now).min(turn / 2 + TIMINGS.term));
        }

        let latest = self.since.plus(TIMINGS.restart_grace * GRACES_MAX);
        let grace_end = (facts.last_comeback).map(|at| at.plus(TIMINGS.restart_grace).min(latest));
        match grace_end {
            Some(end) if end > now && survey.lacks_needed_servers() && !is_return_cheap(facts) => {
                StallStep::AwaitServers(end.since(now).min(TIMINGS.term))
            }
            Some(_) | None => StallStep::Act,
        }
    }
}

/// True if the caretaker of `machine` may not run.
fn is_away_or_starting(layout: &Layout, survey: &HealthSurvey, machine: &ServerName) -> bool {
    let has_failed =
        |unit: &ServerEntry| unit.name.is_on(machine) && !survey.has_kept_running(unit);
    survey.is_away(layout, machine) || layout.units.iter().any(has_failed)
}

/// True if a unit that is dropped now can return with its records: no spare takes its place, and
/// its chain has a witness (6.8b).
fn is_return_cheap(facts: &ServerFacts) -> bool {
    let (layout, survey) = (facts.layout(), &facts.survey);
    let mut chains = layout.open_segment().chains.iter();
    layout.has_machines()
        && chains.all(|chain| (layout.units_of(chain)).any(|unit| survey.has_kept_running(unit)))
}
