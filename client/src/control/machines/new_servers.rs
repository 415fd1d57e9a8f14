//! Finds and starts the servers that a term is to list on machines.

use std::collections::{BTreeMap, BTreeSet};

use milonga_host::join_all;
use milonga_wire::{
    Layout, MachineRequest, MachineServer, Refusal, ServerDescription, ServerEntry, ServerKind,
    ServerName,
};

use crate::cluster::calls::ServerFailure;
use crate::control::change::error::ChangeError;
use crate::control::copy::reset::{reset_unit, was_listed};
use crate::control::health::describe::{describe_soon, is_empty};
use crate::control::machines::placement::has_room_for_copy;
use crate::control::machines::survey::{ServingMachine, describe_server};
use crate::log::Log;

/// A step waits for the reset of an empty unit for this many times [`crate::Options::call`].
const RESET_CALLS: u32 = 4;

/// Checks that the new `unit` has room for the records of `chain` (PLACE-6), and adds their bytes
/// to those that are `promised` to other new units on its disk.
async fn reserve_room(
    log: &Log,
    chain: &[&ServerEntry],
    unit: &ServerEntry,
    promised: &mut u64,
) -> Result<(), ServerFailure> {
    let mut target = log.calls.describe(unit, ServerKind::LogUnit).await?;
    target.free_bytes = target.free_bytes.saturating_sub(*promised);

    let sources: Vec<_> = chain
        .iter()
        .map(|unit| describe_soon(log, unit, ServerKind::LogUnit))
        .collect();
    let sources = join_all(sources).await;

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
pub(super) enum StepError {
    /// This machine did not open a unit.
    Unit(ServerName, ServerFailure),
    Term(ChangeError),
}

impl From<ServerFailure> for StepError {
    fn from(failure: ServerFailure) -> Self {
        Self::Term(failure.into())
    }
}

/// Finds and starts servers on the machines that serve.
pub(super) struct NewServers<'a> {
    log: &'a Log,
    layout: &'a Layout,
    serving: &'a BTreeMap<ServerName, ServingMachine>,
    /// Names that the layout or this step uses.
    taken: BTreeSet<ServerName>,
    /// The bytes that the new units of each machine will copy.
    promised: BTreeMap<ServerName, u64>,
}

impl<'a> NewServers<'a> {
    pub(super) fn new(
        log: &'a Log,
        layout: &'a Layout,
        serving: &'a BTreeMap<ServerName, ServingMachine>,
    ) -> Self {
        let all = layout.all_servers().chain(&layout.removed);
        Self {
            log,
            layout,
            serving,
            taken: all.map(|server| server.name.clone()).collect(),
            promised: BTreeMap::new(),
        }
    }

    /// A new unit on `machine`, with room for the records of `chain` (PLACE-6).
    pub(super) async fn open_unit_for(
        &mut self,
        chain: &[&ServerEntry],
        machine: &ServerName,
    ) -> Result<ServerEntry, StepError> {
        let unit = self.open_unit(machine).await?;
        let promised = self.promised.entry(machine.clone()).or_default();
        let room = reserve_room(self.log, chain, &unit, promised).await;
        room.map_err(|failure| StepError::Unit(machine.clone(), failure))?;
        Ok(unit)
    }

    pub(super) async fn find(
        &self,
        machine: &ServerName,
        server: MachineServer,
    ) -> Result<ServerEntry, ServerFailure> {
        let described = describe_server(self.log, &self.serving[machine].entry, server);
        Ok(described.await?.0)
    }

    /// A unit on `machine` that no layout has ever listed under its present identity (I13).
    pub(super) async fn open_unit(
        &mut self,
        machine: &ServerName,
    ) -> Result<ServerEntry, StepError> {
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
    use std::time::Duration;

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

        let serving = BTreeMap::new();
        let servers = NewServers::new(log, &layout, &serving);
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
