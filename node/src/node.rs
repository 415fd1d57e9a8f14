//! The life of a node, whatever its roles.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::{BoxFuture, Host, Service, TaskPanic};
use milonga_layout::LayoutService;
use milonga_wire::{Caller, MachineDescription, SpaceClass};

use crate::assembly::Assembly;
use crate::config::Roles;
use crate::error::NodeError;
use crate::machine::Machine;
use crate::platform::Platform;
use crate::single::{AnyServer, SingleServer};

/// Time for the requests in flight at a stop. A machine has handed its work over by then.
const SERVER_DRAIN: Duration = Duration::from_secs(10);
const MACHINE_DRAIN: Duration = Duration::from_secs(5);

/// The running roles of one process. Their background work is in the tasks of its host.
pub struct Node {
    host: Host,
    roles: RunningRoles,
}

enum RunningRoles {
    Single(Box<SingleServer>),
    Machine(Box<Machine>),
}

/// An event after which a node must not go on.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Ending {
    /// The cluster has removed the machine. Drain it.
    Removed,
    /// The machine has another history than its cluster (6.11). End it without a drain, move the
    /// directories of its servers away, and start it again.
    SetAside,
    /// A server has panicked (NODE-2). End it without a drain: its memory may be half changed.
    Panic(TaskPanic),
}

impl Node {
    /// Starts the servers of `roles` as the holder of the certificate `caller`. Blocks while they
    /// read their directories, and needs no other node.
    ///
    /// # Errors
    /// [`NodeError`], if a directory or the platform fails. A machine goes on without a log unit
    /// that does not start.
    pub fn start(
        host: Host,
        caller: Caller,
        platform: Arc<dyn Platform>,
        roles: Roles,
    ) -> Result<Self, NodeError> {
        let assembly = Assembly {
            host: host.clone(),
            caller,
            platform,
        };
        let single = |server, layout| {
            RunningRoles::Single(Box::new(SingleServer::new(&assembly, server, layout)))
        };

        let roles = match roles {
            Roles::Layout(config, caretaker) => {
                let server = assembly.start_layout(&config)?;
                if let Some(plan) = caretaker {
                    server.start_caretaker(&assembly, plan)?;
                }
                single(AnyServer::Layout(server), vec![])
            }
            Roles::Sequencer(config) => single(
                AnyServer::Sequencer(assembly.start_sequencer(&config)?),
                config.layout,
            ),
            Roles::LogUnit(config) => {
                let unit = assembly.start_unit(&config, assembly.open_store(&config)?)?;
                single(AnyServer::LogUnit(unit), config.layout_servers)
            }
            Roles::Machine(config) => {
                RunningRoles::Machine(Box::new(Machine::start(&assembly, *config)?))
            }
        };
        Ok(Self { host, roles })
    }

    /// The service for the node's port.
    pub fn service(&self) -> Arc<dyn Service> {
        match &self.roles {
            RunningRoles::Single(server) => server.port(),
            RunningRoles::Machine(machine) => machine.port(),
        }
    }

    /// Takes part in the cluster, and supervises the roles. Call it once, when the port listens,
    /// and drop it before a drain. A machine calls `on_ready` once it holds its share of the log,
    /// and its front ends serve.
    ///
    /// # Errors
    /// [`NodeError`], if a machine cannot enter its cluster, or its front ends cannot start.
    pub fn run<'a>(
        &'a self,
        on_ready: &'a (dyn Fn() + Sync),
    ) -> BoxFuture<'a, Result<Ending, NodeError>> {
        Box::pin(async move {
            let work = async {
                let RunningRoles::Machine(machine) = &self.roles else {
                    return pending().await;
                };
                tokio::select! {
                    biased;
                    () = machine.layout_server().until_set_aside() => Ok(Ending::SetAside),
                    served = machine.serve(on_ready) => served.map(|()| Ending::Removed),
                }
            };

            tokio::select! {
                biased;
                panic = self.host.tasks.until_panic() => Ok(Ending::Panic(panic)),
                ended = Box::pin(work) => ended,
            }
        })
    }

    /// The check of `milonga ready`. It may ask other servers.
    ///
    /// # Errors
    /// The reason why the node is not ready, for operators.
    pub fn check_ready(&self) -> BoxFuture<'_, Result<(), String>> {
        self.check_ready_for(SpaceClass::Essential)
    }

    /// The check of `/readyz`: the log must take the records of each front end, from the class
    /// `first` on.
    ///
    /// # Errors
    /// As [`Node::check_ready`].
    pub fn check_ready_for(&self, first: SpaceClass) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            match &self.roles {
                RunningRoles::Single(server) => server.check_ready().await,
                RunningRoles::Machine(machine) => machine.check_ready(first).await,
            }
        })
    }

    /// Stops gracefully: hands the work of a machine over, and finishes accepted requests. Returns
    /// true after a hand-over. The port must stay open meanwhile.
    pub fn drain(&self) -> BoxFuture<'_, bool> {
        Box::pin(async move {
            let clock = &self.host.clock;
            let (is_handed_over, finished) = match &self.roles {
                RunningRoles::Single(server) => {
                    (false, clock.within(SERVER_DRAIN, server.finish()).await)
                }
                RunningRoles::Machine(machine) => (
                    machine.hand_over().await,
                    clock.within(MACHINE_DRAIN, machine.finish()).await,
                ),
            };

            if finished.is_err() {
                tracing::warn!("stopped before all requests were answered");
            }
            is_handed_over
        })
    }

    /// The time for which the port should wait for its connections after a drain.
    pub fn drain_timeout(&self) -> Duration {
        match &self.roles {
            RunningRoles::Single(_) => SERVER_DRAIN,
            RunningRoles::Machine(_) => MACHINE_DRAIN,
        }
    }

    /// Its layout server, if it has one.
    pub fn layout_server(&self) -> Option<&Arc<LayoutService>> {
        match &self.roles {
            RunningRoles::Single(single) => match &single.server {
                AnyServer::Layout(server) => Some(&server.service),
                AnyServer::Sequencer(_) | AnyServer::LogUnit(_) => None,
            },
            RunningRoles::Machine(machine) => Some(machine.layout_server()),
        }
    }

    /// The description that it gives caretakers, if it is a machine.
    pub fn describe_machine(&self) -> Option<MachineDescription> {
        match &self.roles {
            RunningRoles::Single(_) => None,
            RunningRoles::Machine(machine) => Some(machine.describe()),
        }
    }
}
