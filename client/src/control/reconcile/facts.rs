//! The observations that the decisions of a round rest on.

use std::collections::BTreeSet;

use futures_util::future::join3;
use milonga_host::{Moment, join_all};
use milonga_wire::{Layout, ServerEntry, ServerKind, ServerName, ServerState};

use crate::cluster::layouts::{LayoutsError, MajorityAnswer};
use crate::control::change::drive::{has_accepted, highest_promise};
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::returns::removed_that_answer;
use crate::control::copy::sole_copies::recent_layouts;
use crate::control::health::describe::{describe_soon, is_empty};
use crate::control::health::survey::{HealthSurvey, needed_servers};
use crate::control::machines::survey::describe_machine;
use crate::control::reconcile::return_waits::{RemovedUnit, count_flaps};
use crate::control::timings::TIMINGS;
use crate::log::Log;

/// The newest layout, and the health of its units and sequencers.
#[derive(Clone)]
pub(super) struct ServerFacts {
    pub(super) known: MajorityAnswer,
    pub(super) survey: HealthSurvey,
    /// The time at which the servers were asked.
    pub(super) asked_at: Moment,
    /// True if the last promise for the next term was to this client, which has given up since.
    pub(super) is_own_proposal: bool,
    /// The last time in this term at which a needed server has come back.
    pub(super) last_comeback: Option<Moment>,
}

impl ServerFacts {
    /// Reads the layout, and asks its servers. The layout servers probe the `suspects`, which are
    /// sites.
    pub(super) async fn observe(
        log: &Log,
        suspects: &BTreeSet<ServerName>,
    ) -> Result<Self, LayoutsError> {
        let (clock, supervision) = (&log.host().clock, &log.shared.supervision);
        let known = log.shared.layouts.read().await?;
        let layout = &known.decided.layout;

        let asked_at = clock.now();
        let mut survey =
            HealthSurvey::collect(log, &known.decided, suspects, &LayoutEdit::default()).await;
        survey.unfinished_term |= has_accepted(&known);

        let answers = needed_servers(layout).map(|server| {
            let now = survey.descriptions.get(&server.identity);
            (server, now.map(|now| now.incarnation))
        });
        let memory = TIMINGS.restart_grace * 2;
        let last_comeback =
            (supervision.absences.lock()).note(layout.term, answers, clock.now(), memory);

        let own = supervision.abandoned_rank(layout.term);
        Ok(Self {
            is_own_proposal: own.is_some() && own >= highest_promise(&known),
            known,
            survey,
            asked_at,
            last_comeback,
        })
    }

    pub(super) fn layout(&self) -> &Layout {
        &self.known.decided.layout
    }

    /// True if appends wait for a term, or for the last one to be put into effect.
    pub(super) fn is_stalled(&self) -> bool {
        let layout = self.layout();
        self.survey.needs_new_term()
            || self.survey.awaits_activation(layout)
            || layout.replica_shortfall() > 0
    }
}

/// The servers that no append waits for.
#[derive(Default)]
pub(super) struct UpkeepFacts {
    /// The sites of the layout servers that do not answer as listed.
    pub(super) absent_voters: BTreeSet<ServerName>,
    /// True if a layout server has missed the newest layout. It does not vote until it has it.
    pub(super) has_lagging_voter: bool,
    /// The removed units that answer.
    pub(super) removed: Vec<RemovedUnit>,
    /// The spares whose directories were replaced by empty ones.
    pub(super) emptied_spares: Vec<ServerEntry>,
}

impl UpkeepFacts {
    pub(super) async fn observe(log: &Log, servers: &ServerFacts) -> Self {
        let layout = servers.layout();
        let voters = join_all(layout.layout_servers.iter().map(|voter| async move {
            (voter, describe_soon(log, voter, ServerKind::Layout).await)
        }));
        let spares = layout.spares.iter();
        let spares = spares.filter(|spare| servers.survey.down.contains(&spare.identity));
        let spares = join_all(spares.map(|spare| async move {
            let now = describe_soon(log, spare, ServerKind::LogUnit).await?;
            (now.identity != spare.identity && is_empty(&now)).then(|| spare.clone())
        }));
        let (voters, spares, removed) = join3(voters, spares, observe_removed(log, layout)).await;

        let mut facts = Self {
            removed,
            emptied_spares: spares.into_iter().flatten().collect(),
            ..Self::default()
        };
        for (voter, now) in voters {
            let site = voter.name.site();
            match now {
                Some(now) if now.identity == voter.identity && now.state != ServerState::Failed => {
                    facts.has_lagging_voter |= now.term < layout.term;
                }
                // If it gave way at each delay, its grace periods would never end.
                None if site == log.caller().name => {}
                Some(_) | None => {
                    facts.absent_voters.insert(site);
                }
            }
        }
        facts
    }
}

async fn observe_removed(log: &Log, layout: &Layout) -> Vec<RemovedUnit> {
    let answering = removed_that_answer(log, layout).await;
    if answering.is_empty() {
        return vec![];
    }

    // Without the history, a unit counts as one that has not flapped.
    let history = Box::pin(recent_layouts(log, layout)).await;
    let history = &history.unwrap_or_default();
    let units = answering.into_iter().map(|(listed, now)| async move {
        // The units of a machine that stops still answer for a moment after the hand-over.
        let machine = match layout.machines.host_of(listed) {
            Some(machine) => describe_machine(log, machine).await.ok(),
            None => None,
        };
        RemovedUnit {
            listed: listed.clone(),
            identity: now.identity,
            incarnation: now.incarnation,
            is_on_serving_machine: machine.is_some_and(|machine| machine.is_serving),
            flaps: count_flaps(history, &listed.name, log.options.return_after),
        }
    });
    join_all(units.collect::<Vec<_>>()).await
}
