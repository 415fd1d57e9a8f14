//! `milonga start`: one machine of a cluster, with all its servers in this process.
//!
//! ```text
//! directory ─▶ certificate ─▶ servers ─▶ layout ─▶ enrol ─▶ front ends ─▶ ready
//!              (found, join,
//!               or outside)              stop:  front ends ─▶ caretaker ─▶ hand-over ─▶ servers
//! ```
//! The machine runs what it is asked to, and places nothing itself: caretakers do that, as clients
//! (`milonga-client`, `control/machines/`).
//!
//! - `settings.rs` has the flags, and `directory.rs` the files.
//! - `first_start.rs` begins a cluster, or joins one with a `token.rs`.
//! - `certificates.rs` issues and renews the machine's own certificates.
//! - `servers.rs` runs the servers, `service.rs` answers for the machine, and `front_ends.rs` has a
//!   thread for each front end.
//! - `set_aside.rs` gives up a history that the cluster does not share.
//! - `local_calls.rs` spares the servers the way through QUIC to their own layout server.

mod certificates;
mod directory;
mod first_start;
mod front_ends;
mod local_calls;
mod servers;
mod service;
mod set_aside;
pub(crate) mod settings;
mod token;

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_client::control::{self, MembershipError, NotReady};
use milonga_client::{ClusterConfig, Log, Options, Unavailable};
use milonga_host::{CredentialFiles, ServerHandle};
use milonga_wire::{
    Address, DecidedLayout, FeatureLevel, MachineServer, MachineState, Role, WriteMode,
};
use sd_notify::NotifyState;

use self::directory::{MachineDirectory, Stage};
use self::front_ends::FrontendThreads;
use self::servers::MachineServers;
use self::service::MachineService;
use self::settings::MachineSettings;
use crate::failure::{Failure, Outcome};
use crate::output::{ignore_closed_stdout, line};
use crate::serve::admin::{self, MetricsRegistry, ReadinessCheck};
use crate::serve::client_thread::ClientThread;
use crate::serve::front_ends::restore::{RestorePlan, restore_with_topics};
use crate::serve::node::Node;
use crate::serve::{self, systemd};

/// Pause between two looks at the cluster until the machine is ready.
const START_PAUSE: Duration = Duration::from_millis(100);
/// The same afterwards.
const WATCH_PAUSE: Duration = Duration::from_secs(1);
/// Looks after which the machine reads the layout from a majority.
const READ_EVERY: u32 = 3;
/// Deadline of one attempt to read or change the layout.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);
/// Time within which a caretaker must call a machine that has joined.
const REACHED_WITHIN: Duration = Duration::from_secs(15);
/// Interval of messages that say what the machine waits for.
const WAITING_NOTICE: Duration = Duration::from_secs(5);
/// Time for a hand-over, which may wait for a copy to end.
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(15);
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs the machine until a signal stops it, or the cluster removes it.
pub(crate) async fn run(settings: MachineSettings) -> Outcome {
    serve::descriptors::raise_descriptors();
    ignore_closed_stdout();
    let address = settings.advertised()?;
    let front_ends = FrontendThreads::plan(&settings, &address)?;
    let metrics = MetricsRegistry::install()?;
    let mut directory = MachineDirectory::open(&settings.dir)?;
    set_aside::move_if_marked(&mut directory)?;
    let backup = first_start::open_backup(&settings, &directory).await?;
    let files = first_start::prepare(&settings, &address, &front_ends, &mut directory).await?;
    // Until here a signal ends the process at once: nothing is served yet.
    let shutdown = serve::catch_signals()?;
    let mut machine = Machine::start(settings, address, directory, files, front_ends).await?;
    let host = machine.node.host.clone();
    if let Some(address) = machine.settings.admin {
        let ready = machine.readiness();
        admin::serve(address, metrics, ready, host.clock.clone(), &host.tasks).await?;
    }
    systemd::report_started(&host);
    let outcome = tokio::select! {
        biased;
        _ = shutdown.requested(&host.tasks) => Ok(()),
        // NODE-2. Like a crash, without a drain: a server's memory may be half changed.
        panic = host.tasks.until_panic() => return Err(panic.into()),
        () = machine.servers.until_set_aside() => {
            return Err(set_aside::start_again(machine.directory.path()));
        }
        outcome = machine.serve(backup) => outcome,
    };
    systemd::notify(&[NotifyState::Stopping]);
    machine.stop().await;
    outcome
}

struct Machine {
    settings: MachineSettings,
    /// The address at which others reach it.
    address: Address,
    directory: MachineDirectory,
    files: CredentialFiles,
    node: Node,
    /// A client that changes nothing by itself.
    log: Log,
    servers: Arc<MachineServers>,
    service: Arc<MachineService>,
    handle: ServerHandle,
    caretaker: Option<ClientThread>,
    front_ends: FrontendThreads,
    /// Set once the machine has held its share, since this start.
    has_caught_up: Arc<AtomicBool>,
    /// The feature level that the directory is known to require.
    level: FeatureLevel,
}

impl Machine {
    async fn start(
        settings: MachineSettings,
        address: Address,
        mut directory: MachineDirectory,
        files: CredentialFiles,
        front_ends: FrontendThreads,
    ) -> Outcome<Self> {
        let node = Node::open(&files, settings.client_connections())?;
        let caller = node.caller.clone();
        if caller.role != Role::Machine {
            return Err(Failure::failed(format!(
                "a certificate of role {} may not run a machine; issue one with `milonga certs issue --role machine`",
                caller.role
            )));
        }
        caller.name.check_machine()?;
        directory.claim(&caller, settings.outside_files().is_some())?;
        node.reload_certificates(files.clone());
        let servers = MachineServers::start(&node, &settings, &address, &directory)?;
        let mut seeds = vec![MachineServer::Layout.address_on(&address)];
        let others = directory.state().peers.iter().chain(&settings.peers);
        seeds.extend(others.filter(|peer| **peer != address).cloned());
        let options = Options {
            deadline: ATTEMPT_DEADLINE,
            reconfigure: false,
            maintain: false,
            ..Options::default()
        };
        let log = Log::new(node.host.clone(), caller, seeds, options);
        let authority = settings
            .outside_files()
            .is_none()
            .then(|| directory.certs());
        let is_new = directory.state().stage != Stage::Member;
        let service = MachineService::new(&log, &address, &servers, authority, is_new);
        let port = service.port(settings.audit.as_deref())?;
        let handle = node.transport.serve(&settings.listen, port).await?;
        tracing::info!(name = %node.caller.name, %address, "listening");
        Ok(Self {
            settings,
            address,
            directory,
            files,
            node,
            log,
            servers,
            service,
            handle,
            caretaker: None,
            front_ends,
            has_caught_up: Arc::default(),
            level: FeatureLevel::FIRST,
        })
    }

    /// Takes part in the cluster until that removes this machine.
    async fn serve(&mut self, backup: Option<RestorePlan>) -> Outcome {
        if let Stage::Founding { writes, .. } = self.directory.state().stage {
            self.begin_cluster(writes, backup).await?;
        }
        self.enter_cluster().await?;
        let config = self.client_config();
        self.front_ends.start(&config)?;
        let clock = self.node.host.clock.clone();
        let began = clock.now();
        let mut waiting = WaitingNotice::new(&self.log);
        for round in 0_u32.. {
            let is_starting = !self.has_caught_up.load(Ordering::Relaxed);
            let must_read = is_starting || round % READ_EVERY == 0;
            if must_read && let Ok(newest) = self.log.newest_layout().await {
                self.servers.note_layout(newest);
            }
            let Some(newest) = self.servers.layout() else {
                unreachable!("the machine has entered its cluster with a layout");
            };
            if !self.follow(&newest).await? {
                tracing::info!(
                    "this machine was removed from its cluster; delete its directory, which has keys of the cluster"
                );
                break;
            }
            self.front_ends.check_started()?;
            if is_starting {
                match self.check_caught_up().await {
                    Ok(()) => {
                        self.has_caught_up.store(true, Ordering::Relaxed);
                        line("ready")?;
                    }
                    Err(Waiting::Cluster(why @ NotReady::Unreached(_)))
                        if !self.service.was_reached()
                            && clock.now().since(began) > REACHED_WITHIN =>
                    {
                        return Err(Failure::unavailable(format!("{why}; then start it again")));
                    }
                    Err(why) => waiting.note(&why),
                }
            }
            clock
                .sleep(if is_starting {
                    START_PAUSE
                } else {
                    WATCH_PAUSE
                })
                .await;
        }
        Ok(())
    }

    /// Begins the cluster, or ends an attempt that was interrupted.
    async fn begin_cluster(&self, writes: WriteMode, backup: Option<RestorePlan>) -> Outcome {
        let cluster = self.node.caller.cluster;
        if let Some(mut backup) = backup {
            // No caretaker runs yet, so this client makes the terms that it needs.
            let seeds = vec![MachineServer::Layout.address_on(&self.address)];
            let (host, caller) = (self.node.host.clone(), self.node.caller.clone());
            let options = Options {
                maintain: false,
                ..Options::default()
            };
            let log = Log::new(host, caller, seeds, options);
            let genesis = control::prepare_first_machine(&log, &self.address, writes).await?;
            tracing::info!(%cluster, "restoring the backup into a new cluster");
            Box::pin(restore_with_topics(&mut backup, &log, &genesis, &|_, _| {})).await?;
        } else if self.servers.layout().is_none() {
            control::found_cluster(&self.log, &self.address, writes).await?;
            tracing::info!(%cluster, "began a new cluster");
        }
        Ok(())
    }

    /// Waits until the cluster lists this machine at its address.
    async fn enter_cluster(&mut self) -> Outcome {
        let mut waiting = WaitingNotice::new(&self.log);
        loop {
            let error = match self.enrol().await {
                Ok(newest) => {
                    self.servers.note_layout(newest);
                    self.service.set_serving(true);
                    return self.directory.update(|state| state.stage = Stage::Member);
                }
                Err(error) => error,
            };
            let is_new = self.directory.state().stage != Stage::Member;
            match error {
                MembershipError::Unavailable(_)
                    if is_new && self.settings.outside_files().is_some() =>
                {
                    waiting.note(&format!(
                        "no cluster answers at `--peers`; a new one begins with `milonga node init` ({error})"
                    ));
                }
                MembershipError::Unavailable(Unavailable::Protocol(why)) if is_new => {
                    return Err(Failure::failed(why));
                }
                error if error.is_retryable() => waiting.note(&error),
                error => return Err(error.into()),
            }
            self.node.host.clock.sleep(START_PAUSE).await;
        }
    }

    async fn enrol(&mut self) -> Result<Arc<DecidedLayout>, MembershipError> {
        let name = &self.node.caller.name;
        // A layout server that has moved may be needed for the majority that notes its move.
        if let Some(own) = self.servers.layout()
            && own
                .layout
                .machines
                .get(name)
                .is_some_and(|it| it.address != self.address)
            && self.log.newest_layout().await.is_err()
        {
            control::relocate_machine(&self.log, &own.layout, &self.address).await?;
        }
        self.servers.note_layout(self.log.newest_layout().await?);
        let is_new = self.directory.state().stage != Stage::Member;
        control::enrol_machine(&self.log, &self.address, is_new).await?;
        Ok(self.log.newest_layout().await?)
    }

    /// Does what the newest layout asks of this machine. False if it is no member any more.
    async fn follow(&mut self, newest: &DecidedLayout) -> Outcome<bool> {
        let layout = &newest.layout;
        let name = &self.node.caller.name;
        let state = layout.machines.get(name).map(|machine| machine.state);
        if state.is_none_or(|state| state == MachineState::Removed) {
            return Ok(false);
        }

        if layout.level > self.level && self.servers.require_level(layout.level).await {
            self.level = layout.level;
        }

        let votes = layout.layout_servers.iter().any(|it| it.name.is_on(name));
        match self.caretaker.take() {
            Some(caretaker) if !votes => caretaker.stop().await,
            None if votes => {
                let config = self.client_config();
                self.caretaker = Some(self.servers.start_caretaker(self.files.clone(), config)?);
            }
            unchanged => self.caretaker = unchanged,
        }
        let is_own = self.settings.outside_files().is_none();
        let mut saved = self.directory.save_peers(layout, &self.address, is_own);
        if is_own && saved.is_ok() {
            saved = self
                .directory
                .renew_when_due(&self.node.host.clock, &self.node.credentials);
        }
        // A full disk must not stop the servers, which can free it.
        if let Err(error) = saved {
            self.directory.report(&error);
        }
        Ok(true)
    }

    async fn check_caught_up(&self) -> Result<(), Waiting> {
        control::check_machine_ready(&self.log).await?;
        self.front_ends.check()().map_err(Waiting::FrontEnd)
    }

    /// The check of `/readyz`. Copies for other machines do not make this one unready: all would
    /// be at once, and leave no front end behind a load balancer.
    fn readiness(&self) -> ReadinessCheck {
        let has_caught_up = Arc::clone(&self.has_caught_up);
        let front_ends = self.front_ends.check();
        let servers = Arc::clone(&self.servers);
        let service = Arc::clone(&self.service);
        let log = self.log.clone();
        let own = move || {
            if !has_caught_up.load(Ordering::Relaxed) || !service.is_serving() {
                return Err("starting, catching up or stopping; see its log".to_owned());
            }
            servers.check_disks()?;
            front_ends()
        };
        serve::readiness::of_front_end(log.with_space(milonga_client::SpaceClass::Essential), own)
    }

    /// The cluster file of the clients in this process. The machine leads them to its cluster.
    fn client_config(&self) -> ClusterConfig {
        ClusterConfig {
            layout: vec![self.address.clone()],
            ca: self.files.authorities.clone(),
            cert: self.files.certificate.clone(),
            key: self.files.key.clone(),
            deadline_ms: None,
            call_ms: None,
            return_after_ms: None,
        }
    }

    async fn stop(self) {
        let clock = &self.node.host.clock;
        self.has_caught_up.store(false, Ordering::Relaxed);
        self.front_ends.stop().await;
        if let Some(caretaker) = self.caretaker {
            caretaker.stop().await;
        }
        if self.service.is_serving() {
            self.service.set_serving(false);
            let log = self.log.with_deadline(HAND_OVER_DEADLINE);
            match control::hand_over(&log).await {
                Ok(()) => tracing::info!("the other machines go on without this one"),
                Err(error) => tracing::warn!(%error, "stopping without a hand-over"),
            }
        }
        let finished = pin!(self.servers.finish());
        if clock.within(DRAIN_TIMEOUT, finished).await.is_err() {
            tracing::warn!("stopped before all requests were answered");
        }
        self.handle.drain(DRAIN_TIMEOUT).await;
        self.node.transport.close().await;
        tracing::info!(name = %self.node.caller.name, "ended");
    }
}

/// The reason why a machine that has started is not ready.
#[derive(Debug, thiserror::Error)]
enum Waiting {
    #[error(transparent)]
    Cluster(#[from] NotReady),
    #[error("{0}")]
    FrontEnd(String),
}

/// Says from time to time what the machine waits for.
struct WaitingNotice {
    clock: milonga_host::Clock,
    last: milonga_host::Moment,
}

impl WaitingNotice {
    fn new(log: &Log) -> Self {
        let clock = log.host().clock.clone();
        let last = clock.now();
        Self { clock, last }
    }

    fn note(&mut self, why: &dyn std::fmt::Display) {
        let now = self.clock.now();
        if now.since(self.last) >= WAITING_NOTICE {
            self.last = now;
            tracing::warn!("not ready: {why}");
        }
    }
}
