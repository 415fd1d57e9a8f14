//! The check before the feature level of a cluster is raised (LEVEL-1).

use std::collections::BTreeSet;

use futures_util::future::join;
use milonga_host::{BoxFuture, Peer, join_all};
use milonga_wire::{FeatureLevel, Layout};

use crate::control::health::describe::listed_servers;
use crate::control::machines::survey::describe_machine;
use crate::control::request::kinds::ChangeRequestError;
use crate::log::Log;

/// The members that keep a cluster below [`FeatureLevel::NEWEST`], by name.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct UpgradeObstacles {
    /// Members whose program lacks that level.
    pub outdated: BTreeSet<String>,
    /// Members that do not answer, so that their program is unknown.
    pub silent: BTreeSet<String>,
}

impl UpgradeObstacles {
    /// Asks all machines and separate servers of `layout`, unless that has the newest level.
    pub fn find<'a>(log: &'a Log, layout: &'a Layout) -> BoxFuture<'a, Self> {
        Box::pin(async move {
            let mut obstacles = Self::default();
            if layout.level == FeatureLevel::NEWEST {
                return obstacles;
            }

            let machines = layout.machines.members().map(|machine| async move {
                let peer = Peer {
                    name: Some(machine.name.clone()),
                    ..Peer::at(machine.address.clone(), None)
                };
                let answer = describe_machine(log, machine).await;
                (
                    &machine.name,
                    answer.and_then(|_| log.calls.level_of(&peer)),
                )
            });
            let mut servers: Vec<_> = listed_servers(layout).collect();
            servers.retain(|(server, _)| layout.machines.host_of(server).is_none());
            let servers = servers.iter().map(|(server, kind)| async move {
                let peer = Peer::listed(server, *kind);
                let answer = log.calls.describe(server, *kind).await;
                (&server.name, answer.and_then(|_| log.calls.level_of(&peer)))
            });
            let (machines, servers) = join(join_all(machines), join_all(servers)).await;

            for (name, level) in machines.into_iter().chain(servers) {
                match level {
                    Ok(FeatureLevel::NEWEST) => continue,
                    Ok(_) => obstacles.outdated.insert(name.to_string()),
                    Err(_) => obstacles.silent.insert(name.to_string()),
                };
            }
            obstacles
        })
    }

    /// The steps that remove the obstacles, as in "upgrade node-2, node-3"; `None` without any.
    pub fn remedy(&self) -> Option<String> {
        let steps = [
            ("upgrade", &self.outdated),
            ("start or remove", &self.silent),
        ];
        let steps: Vec<String> = steps
            .into_iter()
            .filter(|(_, names)| !names.is_empty())
            .map(|(verb, names)| format!("{verb} {}", Vec::from_iter(names.clone()).join(", ")))
            .collect();
        (!steps.is_empty()).then(|| steps.join(", and "))
    }

    /// Checks that there is no obstacle.
    ///
    /// # Errors
    /// [`ChangeRequestError::Precondition`], which names them.
    pub fn check(&self) -> Result<(), ChangeRequestError> {
        let Some(remedy) = self.remedy() else {
            return Ok(());
        };
        let level = FeatureLevel::NEWEST;
        Err(ChangeRequestError::Precondition(format!(
            "all servers and front ends must support feature level {level}; nothing was changed; first {remedy}"
        )))
    }
}
