//! Connects a client to its cluster over the network.

use std::sync::Arc;

use milonga_host::quic::{BindError, Transport, TransportOptions};
use milonga_host::tls::CredentialsError;
use milonga_host::{CacheDisk, Clock, CredentialFiles, Credentials, Host, Random, Tasks};
use milonga_wire::{Address, Caller};

use crate::cluster::config::ClusterConfig;
use crate::cluster::options::Options;
use crate::control::supervise;
use crate::log::Log;

/// The memory by which a program sizes its caches of large objects.
const ASSUMED_MEMORY_BYTES: u64 = 8 << 30;

/// The error of [`ClusterConfig::connect`]. No server was contacted.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The certificate, its key or the certificate authority is not usable.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The machine provides no socket.
    #[error(transparent)]
    Network(#[from] BindError),
}

impl Log {
    /// A client of the cluster whose layout servers listen at `layout_servers`. Sends nothing yet.
    ///
    /// `caller` is the content of this process's certificate. Its role decides what the client does
    /// on its own after failures.
    pub fn new(host: Host, caller: Caller, layout_servers: Vec<Address>, options: Options) -> Self {
        Self::supervised(host, caller, layout_servers, options, supervise)
    }
}

impl ClusterConfig {
    /// Connects to the cluster that this file names. The first operation that needs a server
    /// contacts it.
    ///
    /// Must be called inside a tokio runtime, and the client must be used on that runtime only: it
    /// starts tasks there, and operations wait forever once those have ended. So connect once per
    /// test.
    ///
    /// # Errors
    /// [`ConnectError`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// let cluster = milonga_client::ClusterConfig::load("milonga.toml".as_ref())?;
    /// let log = cluster.connect()?;
    /// let position = log.append("hello").await?;
    /// assert_eq!(log.read(position).await?.payload().unwrap(), "hello");
    /// # Ok(())
    /// # }
    /// ```
    pub fn connect(&self) -> Result<Log, ConnectError> {
        self.connect_with_transport().map(|(log, _)| log)
    }

    /// [`ClusterConfig::connect`] that returns the transport, too. Programs that end soon close it
    /// first. Otherwise servers notice the end of the client only after seconds of silence, and
    /// wait for it if they shut down meanwhile.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub fn connect_with_transport(&self) -> Result<(Log, Transport), ConnectError> {
        self.connect_on(|host| host)
    }

    /// [`ClusterConfig::connect_with_transport`] on the host that `adapt` makes of the real one,
    /// for example with another way to some servers.
    ///
    /// # Errors
    /// [`ConnectError`].
    pub fn connect_on(
        &self,
        adapt: impl FnOnce(Host) -> Host,
    ) -> Result<(Log, Transport), ConnectError> {
        let clock = Clock::real();
        let random = Random::real();
        let tasks = Tasks::new();
        let credentials = self.credentials(&clock, &tasks)?;
        let caller = credentials.identity();
        let options = TransportOptions::default();
        let transport =
            Transport::bind(options, credentials, clock.clone(), random.clone(), &tasks)?;
        let host = Host {
            net: Arc::new(transport.clone()),
            clock,
            random,
            tasks,
            cache: CacheDisk::temporary(ASSUMED_MEMORY_BYTES),
        };
        let log = Log::new(adapt(host), caller, self.layout.clone(), self.options());
        Ok((log, transport))
    }

    /// The credentials in the files that are named here. A task reloads them every minute.
    ///
    /// # Errors
    /// [`CredentialsError`].
    pub fn credentials(
        &self,
        clock: &Clock,
        tasks: &Tasks,
    ) -> Result<Credentials, CredentialsError> {
        let files = CredentialFiles {
            certificate: self.cert.clone(),
            key: self.key.clone(),
            authorities: self.ca.clone(),
        };
        let credentials = Credentials::load(&files, clock)?;
        tasks.spawn_essential("certificates", credentials.clone().run_reloads(files));
        Ok(credentials)
    }
}
