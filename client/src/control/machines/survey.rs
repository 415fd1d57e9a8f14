//! A survey of the machines: which serve, and which of their units no chain lists.

use std::collections::{BTreeMap, BTreeSet};

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Identity, Layout, MachineDescription, MachineEntry, MachineReply, MachineRequest,
    MachineServer, MachineSpace, ServerDescription, ServerEntry, ServerName, ServerState,
};

use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::layouts::HistoryCheck;
use crate::control::health::describe::described_server;
use crate::control::health::other_histories::compare_machine;
use crate::control::machines::placement::Presence;
use crate::log::Log;

/// Asks a machine for its description.
///
/// # Errors
/// [`ServerFailure`].
pub fn describe_machine<'a>(
    log: &'a Log,
    machine: &'a MachineEntry,
) -> BoxFuture<'a, Result<MachineDescription, ServerFailure>> {
    Box::pin(async move {
        let name = Some(&machine.name);
        let asked = log
            .calls
            .machine(name, &machine.address, MachineRequest::Describe);
        match asked.await? {
            MachineReply::Described(description) => Ok(description),
            _ => Err(unexpected(&machine.name)),
        }
    })
}

/// Asks `server` of `machine` for its description, and returns it as a layout would list it.
pub(super) async fn describe_server(
    log: &Log,
    machine: &MachineEntry,
    server: MachineServer,
) -> Result<(ServerEntry, ServerDescription), ServerFailure> {
    let address = server.address_on(&machine.address);
    let name = server.name_on(&machine.name);
    let found = log
        .calls
        .describe_named(name, &address, server.kind())
        .await?;
    Ok((described_server(&found, &address), found))
}

/// A machine that serves.
#[derive(Clone)]
pub(crate) struct ServingMachine {
    pub(super) entry: MachineEntry,
    pub(super) description: MachineDescription,
    /// Its units that no chain lists, and that are no spares.
    pub(crate) unlisted: Vec<(ServerEntry, ServerDescription)>,
    /// The identity of its layout server, if the layout lists one there.
    pub(super) voter: Option<Identity>,
}

impl ServingMachine {
    /// True if it runs a unit with the name of `unit`.
    pub(super) fn runs(&self, unit: &ServerEntry) -> bool {
        let units = &self.description.units;
        matches!(unit.name.on_machine(), Some((_, MachineServer::Unit(it))) if units.contains(&it))
    }

    /// Its condition, by its disk.
    pub(super) fn presence(&self) -> Presence {
        let mut units = self.unlisted.iter();
        if units.any(|(_, unit)| unit.state == ServerState::Failed) {
            return Presence::Faulty;
        }
        match self.description.space {
            MachineSpace::Ample => Presence::Up,
            MachineSpace::Low => Presence::Tight,
            MachineSpace::Full => Presence::Full,
        }
    }
}

/// Finds the machines of `layout` that serve its history, among those that are `asked`.
pub(crate) async fn survey(
    log: &Log,
    layout: &Layout,
    asked: impl Fn(&ServerName) -> bool,
) -> BTreeMap<ServerName, ServingMachine> {
    let listed = layout.units.iter().chain(&layout.spares);
    let listed: BTreeSet<&ServerName> = listed.map(|unit| &unit.name).collect();
    let listed = &listed;
    let mut members: Vec<&MachineEntry> = layout.machines.members().collect();
    members.retain(|entry| asked(&entry.name));
    let all = members.into_iter().map(|entry| async move {
        let description = describe_machine(log, entry).await.ok()?;
        if !description.is_serving
            || matches!(
                compare_machine(log, layout, &entry.address).await,
                HistoryCheck::Other(_)
            )
        {
            return None;
        }

        let units = description.units.iter().map(|it| MachineServer::Unit(*it));
        let unlisted = units.filter(|unit| !listed.contains(&unit.name_on(&entry.name)));
        let unlisted = join_all(unlisted.map(|unit| describe_server(log, entry, unit))).await;
        let mut voter = None;
        if layout
            .layout_servers
            .iter()
            .any(|it| it.name.is_on(&entry.name))
        {
            let described = describe_server(log, entry, MachineServer::Layout).await;
            voter = Some(described.ok()?.0.identity);
        }

        let machine = ServingMachine {
            entry: entry.clone(),
            unlisted: unlisted.into_iter().collect::<Result<_, _>>().ok()?,
            description,
            voter,
        };
        Some((entry.name.clone(), machine))
    });
    join_all(all).await.into_iter().flatten().collect()
}
