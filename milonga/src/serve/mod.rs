//! Starts and drains servers in this process.
//!
//! `layout.rs`, `sequencer.rs` and `logunit.rs` assemble one service each.

pub(crate) mod admin;
pub(crate) mod audit;
mod bounded;
pub(crate) mod client_thread;
pub(crate) mod described;
pub(crate) mod descriptors;
pub(crate) mod front_ends;
mod layout;
pub(crate) mod local_path;
mod logunit;
pub(crate) mod node;
mod parts;
pub(crate) mod process;
pub(crate) mod readiness;
mod sequencer;
pub(crate) mod settings;
pub(crate) mod size;
pub(crate) mod systemd;
pub(crate) mod time;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::quic::ServerHandle;
use milonga_host::{BoxFuture, DiskThread, InlineJobs, Runtime, SettingsReader, Shutdown, Tasks};
use milonga_wire::ServerName;

use self::node::Node;
use crate::failure::{Failure, Outcome};
use audit::AuditedService;
use described::DescribedService;
pub(crate) use parts::ServerRole;
use parts::ServiceParts;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct RunningServer {
    pub(crate) name: ServerName,
    pub(crate) address: SocketAddr,
    pub(crate) node: Node,
    handle: ServerHandle,
    /// Finishes accepted requests. Does nothing for a sequencer.
    finish: BoxFuture<'static, ()>,
    /// Works until the connections have ended.
    _disk: Option<DiskThread>,
}

/// Reads the configuration file of a server, if it has one. Flags override it.
pub(crate) fn settings(file: Option<&Path>, flags: toml::Table) -> Outcome<SettingsReader> {
    let text =
        file.map(|file| std::fs::read_to_string(file).map_err(|why| Failure::file(file, why)));
    let path = file.unwrap_or(Path::new(""));
    let text = text.transpose()?;
    Ok(SettingsReader::new(path, text.unwrap_or_default(), flags)?)
}

/// Starts a server. Requires the runtime that is to run it, and takes its `inline` jobs if no other
/// server shares it.
pub(crate) async fn start(
    role: ServerRole,
    settings: SettingsReader,
    inline: Option<InlineJobs>,
) -> Outcome<RunningServer> {
    descriptors::raise_descriptors();
    let parts = match role {
        ServerRole::Layout => layout::assemble(settings)?,
        ServerRole::Sequencer => sequencer::assemble(settings)?,
        ServerRole::LogUnit => logunit::assemble(settings, inline)?,
    };
    let ServiceParts {
        node,
        settings,
        mut service,
        ready,
        finish,
        disk,
    } = parts;
    let name = settings.name;
    let clock = node.host.clock.clone();
    if let Some(path) = settings.audit {
        let audited = AuditedService::open(service, name.clone(), &path, clock.clone())?;
        service = Arc::new(audited);
    }
    let credentials = node.credentials.clone();
    let service = Arc::new(DescribedService {
        service,
        complete: Arc::new(move |description| {
            description.certificate_ends_in = credentials.expires_soon();
        }),
    });
    if let Some(address) = settings.admin {
        let metrics = admin::MetricsRegistry::install()?;
        admin::serve(address, metrics, ready, clock, &node.host.tasks).await?;
    }
    let handle = node.transport.serve(&settings.listen, service).await?;
    let address = handle.local_address();
    tracing::info!(%name, %address, "listening");
    Ok(RunningServer {
        name,
        address,
        node,
        handle,
        finish,
        _disk: disk,
    })
}

impl RunningServer {
    /// Shuts down gracefully: refuses new requests and finishes accepted ones.
    pub(crate) async fn drain(self) {
        let clock = self.node.host.clock.clone();
        if clock.within(DRAIN_TIMEOUT, self.finish).await.is_err() {
            tracing::warn!(name = %self.name, "stopped before all requests were answered");
        }
        self.handle.drain(DRAIN_TIMEOUT).await;
        // Close outgoing connections, so that no other server waits for this one.
        self.node.transport.close().await;
        tracing::info!(name = %self.name, "ended");
    }
}

/// Runs `work` unless an essential one of `tasks` panics (NODE-2). Its role must not be drained
/// then, since its memory may be half changed.
pub(crate) async fn unless_panic<T>(tasks: &Tasks, work: impl Future<Output = T>) -> Outcome<T> {
    tokio::select! {
        biased;
        panic = tasks.until_panic() => Err(panic.into()),
        done = work => Ok(done),
    }
}

/// Creates the runtime of a server or a command.
pub(crate) fn runtime() -> Outcome<Runtime> {
    runtime_with(1)
}

/// Creates the runtime of a front end.
pub(crate) fn runtime_with(threads: u8) -> Outcome<Runtime> {
    Runtime::with_threads(threads.into())
        .map_err(|why| Failure::failed(format!("cannot create the runtime: {why}")))
}

/// Catches the signals that ask this process to end.
pub(crate) fn catch_signals() -> Outcome<Shutdown> {
    Shutdown::listen().map_err(|why| Failure::failed(format!("signals cannot be caught: {why}")))
}

/// Lets the kernel kill this process when the parent thread ends. Fails if the parent has ended
/// already.
pub(crate) fn end_with(parent: u32) -> Outcome {
    use rustix::process::{Signal, getppid, set_parent_process_death_signal};
    let failed = |why| Failure::failed(format!("the parent cannot be watched: {why}"));
    set_parent_process_death_signal(Some(Signal::KILL)).map_err(failed)?;
    let now = getppid().map(|pid| pid.as_raw_nonzero().get().unsigned_abs());
    if now == Some(parent) {
        return Ok(());
    }
    Err(Failure::failed("the parent process has ended"))
}
