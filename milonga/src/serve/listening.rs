//! A node in this process, with its QUIC port and its admin endpoint.

use std::net::SocketAddr;
use std::sync::Arc;

use milonga_frontend_server::login::Auditor;
use milonga_host::ServerHandle;
use milonga_node::{Ending, Node, Roles};
use milonga_wire::{Address, ServerName};

use super::admin::{self, MetricsRegistry, ReadinessCheck};
use super::audit::open_sink;
use super::endpoint::Endpoint;
use super::platform::{NodeResources, ProcessPlatform};
use crate::failure::Outcome;

/// Dropping it is like a crash.
pub(crate) struct ListeningNode {
    pub(crate) name: ServerName,
    pub(crate) address: SocketAddr,
    pub(crate) endpoint: Endpoint,
    handle: ServerHandle,
    /// Last, so that its disks work until the connections have ended.
    pub(crate) node: Arc<Node>,
}

impl ListeningNode {
    /// Starts a node. Requires the runtime that is to run it.
    pub(crate) async fn start(
        endpoint: Endpoint,
        resources: NodeResources,
        roles: Roles,
        listen: &Address,
        admin: Option<SocketAddr>,
    ) -> Outcome<Self> {
        let Endpoint { host, caller, .. } = &endpoint;
        let open = |path| open_sink(caller.name.clone(), path, host.clock.clone(), &host.tasks);
        let sink = resources.audit.as_deref().map(open).transpose()?;
        let platform = Arc::new(ProcessPlatform {
            auditor: Auditor::new(sink, &host.clock, &host.tasks),
            resources,
            credentials: endpoint.credentials.clone(),
            clock: host.clock.clone(),
            tasks: host.tasks.clone(),
            cache: host.cache.clone(),
        });
        let node = Arc::new(Node::start(host.clone(), caller.clone(), platform, roles)?);

        if let Some(address) = admin {
            let metrics = MetricsRegistry::install()?;
            admin::serve(
                address,
                metrics,
                readiness(&node),
                host.clock.clone(),
                &host.tasks,
            )
            .await?;
        }

        let handle = endpoint.transport.serve(listen, node.service()).await?;
        let (name, address) = (caller.name.clone(), handle.local_address());
        tracing::info!(%name, %address, "listening");
        Ok(Self {
            name,
            address,
            endpoint,
            handle,
            node,
        })
    }

    /// Runs a node with one server until `stop`. After an error it must not be drained (NODE-2).
    pub(crate) async fn run_until<T>(&self, stop: impl Future<Output = T>) -> Outcome<T> {
        tokio::select! {
            biased;
            Ok(Ending::Panic(panic)) = self.node.run(&|| ()) => Err(panic.into()),
            stopped = stop => Ok(stopped),
        }
    }

    /// Shuts down gracefully: refuses new requests and finishes accepted ones.
    pub(crate) async fn drain(self) {
        self.node.drain().await;
        self.handle.drain(self.node.drain_timeout()).await;

        // Close outgoing connections, so that no other server waits for this one.
        self.endpoint.transport.close().await;
        tracing::info!(name = %self.name, "ended");
    }
}

fn readiness(node: &Arc<Node>) -> ReadinessCheck {
    // The check lives in one of the node's own tasks.
    let node = Arc::downgrade(node);
    Arc::new(move |space| {
        let node = node.upgrade();
        Box::pin(async move { node.ok_or("it has stopped")?.check_ready_for(space).await })
    })
}
