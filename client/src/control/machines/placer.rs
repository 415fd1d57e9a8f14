//! The caretaker's loop that places servers on machines. It keeps the time, and decides nothing
//! else: see `placement.rs`.
//!
//! The first layout server's machine that serves does this work. If two do, each term still has one
//! author. One that takes over begins all grace periods again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_host::{BoxFuture, Moment};
use milonga_wire::{Identity, Layout, MachineServer, MachineState, ServerEntry, ServerName, Term};

use crate::control::change::drive::make_layout;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::{has_short_chain, is_missed_by_its_chain};
use crate::control::copy::reset::reset_unit;
use crate::control::copy::returns::return_unit;
use crate::control::copy::sole_copies::find_sole_copies;
use crate::control::health::maintenance::may_hold_missed_data;
use crate::control::health::supervisor::maintain;
use crate::control::machines::new_servers::{NewServers, StepError};
use crate::control::machines::placement::{MachineFacts, PlacementStep, Presence, next_step};
use crate::control::machines::survey::{ServingMachine, describe_machine, survey};
use crate::log::Log;

/// Pause between two surveys while something is to be done.
const BUSY_PAUSE: Duration = Duration::from_millis(400);
/// Pause between two surveys while nothing is to be done. A new term ends it.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// Pause before a step that has had no effect is made again.
const REPEAT_PAUSE: Duration = Duration::from_secs(2);
/// Time for which a machine that has failed to open a unit is asked for no other.
const PASSED_OVER: Duration = Duration::from_secs(10);
/// A removed unit that answers is awaited for this many times [`crate::Options::return_after`].
const RETURN_TIMES: u32 = 3;
/// Interval at which a unit that runs, and has not returned, is compared with the log.
const COMPARED_EVERY: Duration = Duration::from_secs(3);
/// Time for the comparison of a unit with the log, and the pause after one that has failed.
const RESET_WITHIN: Duration = Duration::from_secs(60);

/// Keeps the servers of a cluster of machines placed. `log` needs the control role. Never ends;
/// failures are logged. In other clusters it does nothing.
pub fn place_servers(log: &Log) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let mut placer = Placer::default();
        loop {
            let known = log.shared.layouts.known();
            let term = known.as_ref().map(|known| known.layout.term);
            let is_busy = match &known {
                Some(known) if known.layout.has_machines() => {
                    // It may be this caretaker's turn to return units, and its next check is far.
                    maintain(log);
                    placer.check(log, &known.layout).await
                }
                Some(_) | None => false,
            };
            let pause = if is_busy { BUSY_PAUSE } else { IDLE_PAUSE };
            let _ = log.host().clock.within(pause, await_term(log, term)).await;
        }
    })
}

/// Waits until `log` knows another layout than that of `term`.
async fn await_term(log: &Log, term: Option<Term>) {
    let adopted = log.shared.layouts.adopted.notified();
    if log.shared.layouts.known().map(|known| known.layout.term) == term {
        adopted.await;
    }
}

#[derive(Default)]
struct Placer {
    /// The first survey that each machine has missed.
    away_since: BTreeMap<ServerName, Moment>,
    /// For each unit that has left its chain, whether its machine serves, and since when that is
    /// so.
    removed_since: BTreeMap<Identity, (bool, Moment)>,
    /// The last failure of each machine to open a unit.
    refused_at: BTreeMap<ServerName, Moment>,
    /// The step of the last term that this caretaker made.
    last_step: Option<PlacementStep>,
    /// The last failed attempt to empty each unit.
    kept_at: BTreeMap<Identity, Moment>,
    /// Removed units with records that the log lacks, and the time of the last search for such.
    with_sole_copies: BTreeSet<Identity>,
    compared_at: Option<Moment>,
}

impl Placer {
    /// Makes the next step, if it is this caretaker's turn. True if another check is due soon.
    async fn check(&mut self, log: &Log, layout: &Layout) -> bool {
        let is_stable = |state| !matches!(state, MachineState::Joining | MachineState::Removing);
        let is_busy =
            has_short_chain(layout) || !layout.machines.members().all(|it| is_stable(it.state));
        if !is_first_caretaker(log, layout).await {
            *self = Self::default();
            return is_busy;
        }

        let mut serving = survey(log, layout, |_| true).await;
        serving.retain(|machine, _| layout.ejection_of(machine).is_none());
        let mut facts = self.note(log, layout, &serving);
        self.stop_awaiting_kept_units(log, &mut facts).await;
        let Some(step) = next_step(layout, &facts) else {
            self.last_step = None;
            tokio::select! {
                biased;
                () = await_term(log, Some(layout.term)) => {}
                () = self.empty_unused_units(log, layout, &serving) => {}
            }
            return is_busy || !self.away_since.is_empty();
        };

        if self.last_step.take().is_some_and(|last| last == step) {
            // Its term had no effect. Each one pauses appends, so the next attempt waits.
            log.pause(REPEAT_PAUSE).await;
            return true;
        }
        if return_own_copy(log, layout, &serving, &step).await {
            return true;
        }

        match carry_out(log, layout, &serving, step.clone()).await {
            Ok(()) => {
                self.last_step = Some(step);
                maintain(log);
            }
            Err(StepError::Unit(machine, error)) => {
                tracing::warn!(%machine, %error, "a machine takes no log unit, and is passed over");
                self.refused_at.insert(machine, log.host().clock.now());
            }
            Err(StepError::Term(error)) => {
                tracing::info!(%error, "servers could not be placed yet");
            }
        }
        true
    }

    /// Notes a survey, and compares its times with the grace periods.
    fn note(
        &mut self,
        log: &Log,
        layout: &Layout,
        serving: &BTreeMap<ServerName, ServingMachine>,
    ) -> MachineFacts {
        let now = log.host().clock.now();
        let grace = Duration::from_secs(layout.settings.rebuild_after_seconds.into());
        let mut facts = MachineFacts::default();
        self.refused_at.retain(|_, at| now.since(*at) < PASSED_OVER);
        let away_since = std::mem::take(&mut self.away_since);
        for name in layout.machines.members().map(|machine| &machine.name) {
            let presence = match serving.get(name).map(ServingMachine::presence) {
                Some(Presence::Up) if self.refused_at.contains_key(name) => Presence::Tight,
                Some(presence) => presence,
                None => {
                    let since = *away_since.get(name).unwrap_or(&now);
                    self.away_since.insert(name.clone(), since);
                    if now.since(since) < grace {
                        Presence::Away
                    } else {
                        Presence::Lost
                    }
                }
            };
            facts.presence.insert(name.clone(), presence);
        }

        let host_of = |server: &ServerEntry| serving.get(&server.name.on_machine()?.0);
        for voter in &layout.layout_servers {
            if host_of(voter).is_some_and(|machine| machine.voter != Some(voter.identity)) {
                facts.wiped.insert(voter.identity);
            }
        }
        for unit in layout.units.iter().chain(&layout.removed) {
            if host_of(unit).is_some_and(|machine| !machine.runs(unit)) {
                facts.wiped.insert(unit.identity);
            }
        }

        let removed_since = std::mem::take(&mut self.removed_since);
        let missed = layout
            .units
            .iter()
            .filter(|it| is_missed_by_its_chain(layout, it));
        for unit in layout
            .removed
            .iter()
            .chain(missed)
            .filter(|it| !facts.wiped.contains(&it.identity))
        {
            let serves = host_of(unit).is_some();
            let since = removed_since
                .get(&unit.identity)
                .filter(|it| it.0 == serves);
            let since = since.map_or(now, |(_, since)| *since);
            self.removed_since.insert(unit.identity, (serves, since));
            let limit = if serves {
                log.options.return_after * RETURN_TIMES
            } else {
                grace
            };
            if now.since(since) < limit {
                facts.awaited.insert(unit.identity);
            }
        }
        facts
    }

    /// Gives up the wait for units with records that the log lacks. Only an operator lets those
    /// return, and their chains need a copy before that.
    async fn stop_awaiting_kept_units(&mut self, log: &Log, facts: &mut MachineFacts) {
        let now = log.host().clock.now();
        let is_late = |unit| {
            self.removed_since.get(unit).is_some_and(|(serves, since)| {
                *serves
                    && now.since(self.compared_at.map_or(*since, |at| at.max(*since)))
                        >= COMPARED_EVERY
            })
        };

        if facts
            .awaited
            .difference(&self.with_sole_copies)
            .any(is_late)
        {
            let found = find_sole_copies(log, log.options.call).await;
            self.with_sole_copies
                .extend(found.iter().map(|(unit, _)| unit.identity));
            self.compared_at = Some(log.host().clock.now());
        }

        self.with_sole_copies
            .retain(|unit| facts.awaited.remove(unit));
    }

    /// Frees the space of units that have left permanently, so that they can be used again. A unit
    /// with records that the log lacks stays as it is.
    async fn empty_unused_units(
        &mut self,
        log: &Log,
        layout: &Layout,
        serving: &BTreeMap<ServerName, ServingMachine>,
    ) {
        let clock = &log.host().clock;
        self.kept_at
            .retain(|_, at| clock.now().since(*at) < RESET_WITHIN);
        for (unit, found) in serving.values().flat_map(|machine| &machine.unlisted) {
            let may_be_listed =
                found.term > layout.term || layout.removed.iter().any(|it| it.name == unit.name);
            if found.blank || may_be_listed || self.kept_at.contains_key(&unit.identity) {
                continue;
            }

            let reset = reset_unit(log, &unit.address, Some(unit.identity), false);
            let error = match clock.within(RESET_WITHIN, reset).await {
                Ok(Ok(_)) => continue,
                Ok(Err(error)) => error.to_string(),
                Err(_) => "the comparison with the log takes long".to_owned(),
            };
            tracing::info!(unit = %unit.name, error, "a unit that has left is not emptied yet");
            self.kept_at.insert(unit.identity, clock.now());
        }
    }
}

/// True unless the machine of an earlier layout server than the caller's serves. Ejected machines
/// come last.
async fn is_first_caretaker(log: &Log, layout: &Layout) -> bool {
    let voters = layout.layout_servers.iter();
    let mut machines: Vec<_> = voters
        .filter_map(|voter| layout.machines.host_of(voter))
        .collect();
    machines.sort_by_key(|machine| layout.ejection_of(&machine.name).is_some());

    for machine in machines {
        if machine.name == log.caller().name {
            break;
        }
        let description = describe_machine(log, machine).await;
        if description.is_ok_and(|description| description.is_serving) {
            return false;
        }
    }
    true
}

/// Takes a removed unit back if `step` would open another one beside it, however often it has
/// failed (PLACE-6). True if one has returned.
async fn return_own_copy(
    log: &Log,
    layout: &Layout,
    serving: &BTreeMap<ServerName, ServingMachine>,
    step: &PlacementStep,
) -> bool {
    for unit in &layout.removed {
        let is_beside = step
            .joins
            .iter()
            .any(|(_, machine)| unit.name.is_on(machine) && serving[machine].runs(unit));
        if !is_beside || may_hold_missed_data(log, layout, unit).await {
            continue;
        }

        let returned = Box::pin(return_unit(log, layout, unit));
        let returned = log.host().clock.within(RESET_WITHIN, returned);
        if matches!(returned.await, Ok(Ok(true))) {
            return true;
        }
    }
    false
}

/// Opens the units that `step` needs, and makes its term.
async fn carry_out(
    log: &Log,
    layout: &Layout,
    serving: &BTreeMap<ServerName, ServingMachine>,
    step: PlacementStep,
) -> Result<(), StepError> {
    let why = explain(layout, &step);
    let mut servers = NewServers::new(log, layout, serving);
    let mut edit = LayoutEdit {
        machines: Some(step.table),
        replicas: step.replicas,
        leave: step.leave,
        without: step.without,
        relocate: step.relocate,
        retire: step.retire,
        sequencer: step.sequencer,
        ..LayoutEdit::default()
    };

    for (chain, machine) in &step.joins {
        let units = layout.units_of(&layout.open_segment().chains[*chain]);
        let units: Vec<&ServerEntry> = units.collect();
        let unit = servers.open_unit_for(&units, machine).await?;
        edit.join.push((*chain, unit));
    }

    for machines in &step.chains {
        let mut chain = vec![];
        for machine in machines {
            chain.push(servers.open_unit(machine).await?);
        }
        edit.chains.push(chain);
    }
    for machine in &step.spares {
        edit.spares.push(servers.open_unit(machine).await?);
    }

    for machine in &step.standbys {
        edit.standbys
            .push(servers.find(machine, MachineServer::Sequencer).await?);
    }
    if !step.new_voters.is_empty() || !step.former_voters.is_empty() {
        let mut voters = layout.layout_servers.clone();
        voters.retain(|voter| !step.former_voters.contains(&voter.identity));
        for machine in &step.new_voters {
            voters.push(servers.find(machine, MachineServer::Layout).await?);
        }
        edit.layout_servers = Some(voters);
    }

    let made = make_layout(log, layout.term, &edit, &why).await;
    made.map(drop).map_err(StepError::Term)
}

/// The reason for the term of `step`, for display.
fn explain(layout: &Layout, step: &PlacementStep) -> String {
    let both = layout.machines.entries.iter().zip(&step.table.entries);
    let changed = both.filter(|(old, new)| old.state != new.state);
    let changed: Vec<_> = changed
        .map(|(_, it)| format!("{} is {}", it.name, it.state))
        .collect();
    if changed.is_empty() {
        return "servers are placed on the machines".to_owned();
    }
    changed.join(", ")
}
