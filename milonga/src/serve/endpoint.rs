//! A cluster member in this process: certificate, transport, clock and randomness.

use std::sync::Arc;

use milonga_host::quic::{Transport, TransportOptions};
use milonga_host::{CacheDisk, Clock, CredentialFiles, Credentials, Host, Random, Tasks};
use milonga_wire::Caller;
use tokio::signal::unix::{SignalKind, signal};

use crate::failure::Failure;

/// A member of a cluster. Its background work ends when the last clone of `host.tasks` is dropped.
pub(crate) struct Endpoint {
    pub(crate) host: Host,
    pub(crate) caller: Caller,
    pub(crate) transport: Transport,
    pub(crate) credentials: Credentials,
}

impl Endpoint {
    /// Loads credentials and opens a socket for calls. A server accepts at most
    /// `client_connections` of each client name. Requires a runtime.
    pub(crate) fn open(
        files: &CredentialFiles,
        client_connections: Option<usize>,
        cache: Option<CacheDisk>,
    ) -> Result<Self, Failure> {
        let clock = Clock::real();
        let random = Random::real();
        let tasks = Tasks::new();
        let credentials = Credentials::load(files, &clock)?;
        let options = TransportOptions {
            connections_per_client_max: client_connections.unwrap_or(usize::MAX),
            ..TransportOptions::default()
        };
        let transport = Transport::bind(
            options,
            credentials.clone(),
            clock.clone(),
            random.clone(),
            &tasks,
        )?;
        let host = Host {
            net: Arc::new(transport.clone()),
            clock,
            random,
            tasks,
            cache,
        };
        Ok(Self {
            host,
            caller: credentials.identity(),
            transport,
            credentials,
        })
    }

    /// Reloads the certificate at SIGHUP and periodically; an invalid one leaves the old one in
    /// use.
    pub(crate) fn reload_certificates(&self, files: CredentialFiles) {
        let tasks = &self.host.tasks;
        tasks.spawn_essential("certificates", self.credentials.clone().run_reloads(files));
        reload_at_hangup(self.credentials.clone(), tasks);
    }
}

/// From now on SIGHUP requests a reload of `credentials`, and does not end the process.
fn reload_at_hangup(credentials: Credentials, tasks: &Tasks) {
    let Ok(mut hangups) = signal(SignalKind::hangup()) else {
        return tracing::warn!("SIGHUP cannot be caught; certificates are read every minute");
    };
    tasks.spawn(async move {
        while hangups.recv().await.is_some() {
            credentials.request_reload();
        }
    });
}
