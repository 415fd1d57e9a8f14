//! A node with one server, as `milonga layout`, `sequencer` and `logunit` run it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::caretaking;
use milonga_host::net::NetworkRequest;
use milonga_host::{Peer, Service, join_all};
use milonga_wire::{Address, HealthReport, LayoutRequest, Request, ServerKind, Term};

use crate::assembly::{Assembly, LayoutServer, SequencerServer, UnitServer};
use crate::readiness::READY_TIMEOUT;

/// Timeout for each layout server to receive the announcement of a restart.
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) enum AnyServer {
    Layout(LayoutServer),
    Sequencer(SequencerServer),
    LogUnit(UnitServer),
}

pub(crate) struct SingleServer {
    pub(crate) server: AnyServer,
    assembly: Assembly,
    layout_servers: Vec<Address>,
    /// The client of readiness checks, from the first one on.
    log: OnceLock<Log>,
}

impl SingleServer {
    pub(crate) fn new(
        assembly: &Assembly,
        server: AnyServer,
        layout_servers: Vec<Address>,
    ) -> Self {
        Self {
            server,
            assembly: assembly.clone(),
            layout_servers,
            log: OnceLock::new(),
        }
    }

    pub(crate) fn port(&self) -> Arc<dyn Service> {
        let port = match &self.server {
            AnyServer::Layout(server) => &server.port,
            AnyServer::Sequencer(server) => &server.port,
            AnyServer::LogUnit(server) => &server.port,
        };
        self.assembly.report_expiry(Arc::clone(port))
    }

    /// A layout server is ready if it votes. A sequencer issues positions, or is a standby. A log
    /// unit takes commands, and the next one may be stopped.
    pub(crate) async fn check_ready(&self) -> Result<(), String> {
        let checked = match &self.server {
            AnyServer::Layout(server) => return server.service.ready(),
            AnyServer::Sequencer(server) if server.service.ready().is_ok() => return Ok(()),
            AnyServer::Sequencer(_) => {
                caretaking::check_standby_ready(self.log(), &self.assembly.caller.name).await
            }
            AnyServer::LogUnit(unit) if !unit.service.is_ready() => {
                return Err("its disk failed, or it is stopping; see its log".to_owned());
            }
            AnyServer::LogUnit(unit) => {
                caretaking::check_unit_ready(self.log(), &unit.service.describe()).await
            }
        };
        checked.map_err(|why| why.to_string())
    }

    /// A client that gives up in time for its error to be the answer of a check.
    fn log(&self) -> &Log {
        self.log.get_or_init(|| {
            self.assembly
                .passive_client(self.layout_servers.clone(), READY_TIMEOUT / 4)
        })
    }

    /// Finishes the requests that the server has accepted.
    pub(crate) async fn finish(&self) {
        match &self.server {
            AnyServer::Layout(server) => {
                server.service.flush_progress();
                server.stop_caretaker().await;
            }
            AnyServer::Sequencer(server) => server.service.drain(),
            AnyServer::LogUnit(unit) => {
                self.announce_restart().await;
                unit.finish().await;
            }
        }
    }

    /// Layout servers that hear this keep the unit's place for a moment. Others may remove it a
    /// little earlier.
    async fn announce_restart(&self) {
        let Assembly { host, caller, .. } = &self.assembly;
        let restarting = HealthReport::Restarting {
            within_ms: u32::MAX,
        };
        let request = Request::Layout(LayoutRequest::Report(restarting));
        let request = NetworkRequest::new(caller.cluster, None, Term::GENESIS, request);

        let sent = self.layout_servers.iter().map(|address| {
            let peer = Peer::at(address.clone(), Some(ServerKind::Layout));
            let request = request.clone();
            async move { host.net.call(&peer, request, REPORT_TIMEOUT).await }
        });
        let count = join_all(sent).await.into_iter().flatten().count();
        tracing::debug!(count, "announced the restart to layout servers");
    }
}
