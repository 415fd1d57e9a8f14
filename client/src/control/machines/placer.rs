//! The caretaker's loop that places servers on machines. It keeps the time, and decides nothing
//! else: see `placement.rs`.
//!
//! The first layout server's machine that serves does this work. If two do, each term still has one
//! author. One that takes over begins all grace periods again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_host::{BoxFuture, Moment, join_all};
use milonga_wire::{
    Identity, Layout, MachineRequest, MachineServer, MachineSpace, MachineState, Refusal,
    ServerDescription, ServerEntry, ServerKind, ServerName, Term,
};

use crate::cluster::calls::ServerFailure;
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::{has_short_chain, is_missed_by_its_chain};
use crate::control::copy::reset::{reset_unit, was_listed};
use crate::control::copy::sole_copies::find_sole_copies;
use crate::control::health::describe::{describe_soon, is_empty};
use crate::control::health::maintenance::{may_hold_missed_data, return_unit};
use crate::control::health::supervisor::maintain;
use crate::control::machines::placement::{
    MachineFacts, PlacementStep, Presence, has_room_for_copy, next_step, waits_for_return,
};
use crate::control::machines::survey::{ServingMachine, describe_machine, describe_server, survey};
use crate::log::Log;

/// Pause between two surveys while something is to be done.
const BUSY_PAUSE: Duration = Duration::from_millis(400);
/// Pause between two surveys while nothing is to be done. A new term or an outage ends it.
const IDLE_PAUSE: Duration = Duration::from_secs(10);
/// Pause before a step that has had no effect is made again.
const REPEAT_PAUSE: Duration = Duration::from_secs(2);
/// Time for which a machine that has failed to open a unit is asked for no other.
const PASSED_OVER: Duration = Duration::from_secs(10);
/// A removed unit that answers is awaited for this many times [`crate::Options::return_after`].
const RETURN_TIMES: u32 = 3;
/// Time for which stopped appends wait for a unit that runs, before new ones are opened.
const RETURN_WITHIN: Duration = Duration::from_secs(15);
/// Interval at which a unit that runs, and has not returned, is compared with the log.
const COMPARED_EVERY: Duration = Duration::from_secs(3);
/// Time for the comparison of a unit with the log, and the pause after one that has failed.
const RESET_WITHIN: Duration = Duration::from_secs(60);
/// A step waits for the reset of an empty unit for this many times [`crate::Options::call`].
const RESET_CALLS: u32 = 4;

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
            tokio::select! {
                biased;
                _ = log.host().clock.within(pause, await_term(log, term)) => {}
                () = log.shared.supervision.outage_noted.notified(), if !is_busy => {}
            }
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
    /// The first survey that found appends waiting for the return of a unit.
    stopped_since: Option<Moment>,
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

        let mut serving = survey(log, layout).await;
        leave_out_ejected(layout, &mut serving);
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
            let presence = match serving.get(name) {
                Some(machine) if machine.is_faulty() => Presence::Faulty,
                Some(machine) => match machine.description.space {
                    MachineSpace::Ample if !self.refused_at.contains_key(name) => Presence::Up,
                    MachineSpace::Ample | MachineSpace::Low => Presence::Tight,
                    MachineSpace::Full => Presence::Full,
                },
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

        let since = self.stopped_since.unwrap_or(now);
        self.stopped_since = waits_for_return(layout, &facts).then_some(since);
        facts.is_return_overdue = now.since(since) >= RETURN_WITHIN;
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

/// Has ejected machines count as away, unless appends have stopped without them (EJECT-3).
fn leave_out_ejected(layout: &Layout, serving: &mut BTreeMap<ServerName, ServingMachine>) {
    let works = |unit: &&ServerEntry| {
        layout
            .machines
            .host_of(unit)
            .is_none_or(|it| serving.contains_key(&it.name))
    };
    let mut chains = layout.open_segment().chains.iter();
    if chains.all(|chain| {
        layout.units_of(chain).filter(works).count() >= layout.settings.needed().into()
    }) {
        serving.retain(|machine, _| layout.ejection_of(machine).is_none());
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

        let returned = log
            .host()
            .clock
            .within(RETURN_WITHIN, Box::pin(return_unit(log, unit)));
        if matches!(returned.await, Ok(Ok(()))) {
            return true;
        }
    }
    false
}

/// Checks that the new `unit` has room for the records of the open chain `number` (PLACE-6), and
/// adds their bytes to those that are `promised` to other new units on its disk.
async fn reserve_room(
    log: &Log,
    layout: &Layout,
    number: usize,
    unit: &ServerEntry,
    promised: &mut u64,
) -> Result<(), ServerFailure> {
    let mut target = log.calls.describe(unit, ServerKind::LogUnit).await?;
    target.free_bytes = target.free_bytes.saturating_sub(*promised);

    let sources: Vec<_> = layout
        .units_of(&layout.open_segment().chains[number])
        .collect();
    let sources = join_all(
        sources
            .iter()
            .map(|it| describe_soon(log, it, ServerKind::LogUnit)),
    )
    .await;

    // Units join at the tail, so later ones may still be copying.
    let source = sources.iter().flatten().next();
    *promised += source.map_or(0, |source| source.bytes);
    match source {
        Some(source) if !has_room_for_copy(&target, source) => {
            let why = format!("its disk has no room for a copy of {} bytes", source.bytes);
            Err(ServerFailure::Refused(
                unit.name.to_string(),
                Refusal::declined(why),
            ))
        }
        Some(_) | None => Ok(()),
    }
}

/// The reason why a step was not made.
enum StepError {
    /// This machine did not open a unit.
    Unit(ServerName, ServerFailure),
    Term(ChangeError),
}

impl From<ServerFailure> for StepError {
    fn from(failure: ServerFailure) -> Self {
        Self::Term(failure.into())
    }
}

/// Opens the units that `step` needs, and makes its term.
async fn carry_out(
    log: &Log,
    layout: &Layout,
    serving: &BTreeMap<ServerName, ServingMachine>,
    step: PlacementStep,
) -> Result<(), StepError> {
    let why = explain(layout, &step);
    let all = layout.all_servers().chain(&layout.removed);
    let mut servers = NewServers {
        log,
        layout,
        serving,
        taken: all.map(|server| server.name.clone()).collect(),
    };
    let mut edit = LayoutEdit {
        machines: Some(step.table),
        replicas: step.replicas,
        returning: step.returning,
        leave: step.leave,
        without: step.without,
        relocate: step.relocate,
        retire: step.retire,
        sequencer: step.sequencer,
        ..LayoutEdit::default()
    };

    let mut promised = BTreeMap::new();
    for (chain, machine) in &step.joins {
        let unit = servers.open_unit(machine).await?;
        let room = reserve_room(
            log,
            layout,
            *chain,
            &unit,
            promised.entry(machine).or_default(),
        )
        .await;
        room.map_err(|failure| StepError::Unit(machine.clone(), failure))?;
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

/// Finds and starts servers on the machines that serve.
struct NewServers<'a> {
    log: &'a Log,
    layout: &'a Layout,
    serving: &'a BTreeMap<ServerName, ServingMachine>,
    /// Names that the layout or this step uses.
    taken: BTreeSet<ServerName>,
}

impl NewServers<'_> {
    async fn find(
        &self,
        machine: &ServerName,
        server: MachineServer,
    ) -> Result<ServerEntry, ServerFailure> {
        let described = describe_server(self.log, &self.serving[machine].entry, server);
        Ok(described.await?.0)
    }

    /// A unit on `machine` that no layout has ever listed under its present identity (I13).
    async fn open_unit(&mut self, machine: &ServerName) -> Result<ServerEntry, StepError> {
        let host = &self.serving[machine];
        let mut unused = None;
        for (unit, found) in &host.unlisted {
            // An earlier attempt at this term may have sealed it.
            let is_new = found.blank || is_empty(found) && found.term > self.layout.term;
            if is_new
                && !self.taken.contains(&unit.name)
                && matches!(
                    was_listed(self.log, self.layout, unit.identity).await,
                    Ok(false)
                )
            {
                unused = Some(unit);
                break;
            }
        }

        let unit = if let Some(unit) = unused {
            unit.clone()
        } else if let Some(unit) = self.reset_abandoned_unit(&host.unlisted).await {
            unit
        } else {
            let is_free = |it: &u16| {
                !self
                    .taken
                    .contains(&MachineServer::Unit(*it).name_on(machine))
            };
            let number = (host.description.next_unit..u16::MAX).find(is_free);
            let number = number.unwrap_or(u16::MAX);
            let request = MachineRequest::OpenUnit { number };
            let opened = self
                .log
                .calls
                .machine(Some(machine), &host.entry.address, request);
            opened
                .await
                .map_err(|failure| StepError::Unit(machine.clone(), failure))?;
            self.find(machine, MachineServer::Unit(number)).await?
        };
        self.taken.insert(unit.name.clone());
        Ok(unit)
    }

    /// Resets an empty one of the `unlisted` units that was sealed for a term which came without
    /// it. Otherwise each failed step would leave units behind, until the machine opens no more.
    async fn reset_abandoned_unit(
        &self,
        unlisted: &[(ServerEntry, ServerDescription)],
    ) -> Option<ServerEntry> {
        let (unit, _) = unlisted.iter().find(|(unit, found)| {
            is_empty(found) && found.term <= self.layout.term && !self.taken.contains(&unit.name)
        })?;

        // Appends may be waiting for this step. A late reset leaves a blank unit for the next one.
        let limit = self.log.options.call * RESET_CALLS;
        let reset = reset_unit(self.log, &unit.address, Some(unit.identity), false);
        let emptied = self.log.host().clock.within(limit, reset).await;
        Some(emptied.ok()?.ok()?.unit)
    }
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Role, UnitRequest};

    use super::*;
    use crate::testing::{Cluster, Fault, once};

    /// Seals a new unit for a term that comes without it, and has a step ask for that unit. Returns
    /// the unit before and after.
    async fn reuse_abandoned_unit(
        cluster: &Cluster,
        log: &Log,
    ) -> (ServerEntry, Option<ServerEntry>) {
        let unit = cluster.add_unit("s-0");
        let next = cluster.layout().term.next();
        let sealed = log.calls.unit(&unit, next, UnitRequest::Seal);
        sealed.await.unwrap();
        let layout = cluster.next_term().await;
        let found = describe_soon(log, &unit, ServerKind::LogUnit).await;

        let servers = NewServers {
            log,
            layout: &layout,
            serving: &BTreeMap::new(),
            taken: BTreeSet::new(),
        };
        let unlisted = [(unit.clone(), found.unwrap())];
        (unit, servers.reset_abandoned_unit(&unlisted).await)
    }

    #[tokio::test(start_paused = true)]
    async fn an_abandoned_unit_is_used_again_under_a_new_identity() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);

        let (before, after) = reuse_abandoned_unit(&cluster, &log).await;

        let after = after.unwrap();
        assert_eq!(after.name, before.name);
        assert_ne!(after.identity, before.identity);
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_does_not_wait_long_for_the_reset_of_an_abandoned_unit() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        cluster.rule(once("s-0", "reset", Fault::LoseRequest));
        let began = log.host().clock.now();

        let (_, after) = reuse_abandoned_unit(&cluster, &log).await;

        assert_eq!(after, None);
        assert!(log.host().clock.now().since(began) < Duration::from_secs(10));
    }
}
