//! A machine: a node with all kinds of servers, which enters its cluster and follows the layout.
//!
//! ```text
//! start:  servers ─▶ layout ─▶ enrol ─▶ front ends ─▶ ready
//! stop:   front ends ─▶ caretaker ─▶ hand-over ─▶ servers
//! ```
//! The machine runs what it is asked to, and places nothing itself: caretakers do that, as clients
//! (`milonga-client`, `control/machines/`).
//!
//! - `servers.rs` runs the servers, and `service.rs` answers for the machine.
//! - `token.rs` encodes the tokens with which others join.
//! - `trust.rs` follows the record of the certificates that the cluster accepts.

mod servers;
mod service;
pub(crate) mod token;
mod trust;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use milonga_client::control::caretaking::NotReady;
use milonga_client::control::membership::{self, MembershipError};
use milonga_client::{Log, SpaceClass, Unavailable};
use milonga_host::{Clock, Host, Moment, Service, join_all};
use milonga_layout::LayoutService;
use milonga_wire::{
    Address, DecidedLayout, Layout, MachineDescription, MachineServer, MachineState,
};

use self::servers::MachineServers;
use self::service::{MachineService, entry_points};
use self::trust::TrustFollower;
use crate::assembly::Assembly;
use crate::budget::FrontendBudget;
use crate::config::{CaretakerPlan, MachineConfig};
use crate::error::NodeError;
use crate::front_end::SupervisedFrontend;
use crate::readiness::check_front_end;

/// Pause between two polls of the cluster until the machine is ready.
const START_PAUSE: Duration = Duration::from_millis(100);
/// Pause between two polls once it is ready.
const WATCH_PAUSE: Duration = Duration::from_secs(1);
/// Polls between two reads of the layout from a majority.
const READ_EVERY: u32 = 3;
/// Polls in a row that must find a broken link working before the front ends open again.
const GOOD_LINK_POLLS: u32 = 5;
/// Deadline of one attempt to read or change the layout.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(2);
/// Time within which a caretaker must call a machine that has joined.
const REACHED_WITHIN: Duration = Duration::from_secs(15);
/// Interval of messages that say what the machine waits for.
const WAITING_NOTICE: Duration = Duration::from_secs(5);
/// Time for a hand-over, which may wait for a copy to end.
const HAND_OVER_DEADLINE: Duration = Duration::from_secs(15);

pub(crate) struct Machine {
    config: MachineConfig,
    /// A client that changes nothing by itself.
    log: Log,
    servers: Arc<MachineServers>,
    service: Arc<MachineService>,
    port: Arc<dyn Service>,
    /// None if its network uses no certificates.
    trust: Option<TrustFollower>,
    /// The share of each front end.
    budget: FrontendBudget,
    /// Set once the machine has held its share, since this start.
    has_caught_up: AtomicBool,
    /// Polls during ejections since the last one that found a link broken.
    good_link_polls: AtomicU32,
}

impl Machine {
    pub(crate) fn start(assembly: &Assembly, config: MachineConfig) -> Result<Self, NodeError> {
        let servers = MachineServers::start(assembly, &config)?;

        let mut seeds = vec![MachineServer::Layout.address_on(&config.address)];
        seeds.extend(
            config
                .peers
                .iter()
                .filter(|peer| **peer != config.address)
                .cloned(),
        );
        let log = assembly.passive_client(seeds, ATTEMPT_DEADLINE);

        let service = MachineService::new(&log, &config, &servers);
        let trust = config.files.trust();
        Ok(Self {
            trust: trust.map(|trust| TrustFollower::new(&log, &servers, trust)),
            budget: assembly
                .platform
                .limits()
                .budget_beside_servers(config.front_ends.len()),
            port: service.port(&*assembly.platform)?,
            config,
            log,
            servers,
            service,
            has_caught_up: false.into(),
            good_link_polls: 0.into(),
        })
    }

    pub(crate) fn port(&self) -> Arc<dyn Service> {
        Arc::clone(&self.port)
    }

    pub(crate) fn layout_server(&self) -> &Arc<LayoutService> {
        &self.servers.layout_server.service
    }

    pub(crate) fn describe(&self) -> MachineDescription {
        self.service.describe()
    }

    /// Takes part in the cluster until that removes this machine.
    pub(crate) async fn serve(&self, on_ready: &(dyn Fn() + Sync)) -> Result<(), NodeError> {
        self.enter_cluster().await?;

        let Host { clock, tasks, .. } = self.log.host();
        self.service.front_ends.get_or_init(|| {
            let local = self.servers.for_front_ends(&self.config.address);
            let planned = self.config.front_ends.iter().cloned();
            planned
                .map(|front_end| {
                    SupervisedFrontend::start_beside(
                        Some(local.clone()),
                        front_end,
                        self.budget,
                        clock,
                        tasks,
                    )
                })
                .collect()
        });

        let began = clock.now();
        let mut waiting = WaitingNotice::new(&self.log);
        loop {
            if !self.poll_cluster(true).await? {
                return Ok(());
            }
            match self.check_caught_up().await {
                Ok(()) => break,
                Err(Waiting::Cluster(why @ NotReady::Unreached(_)))
                    if !self.service.was_reached() && clock.now().since(began) > REACHED_WITHIN =>
                {
                    return Err(NodeError::Unreached(why));
                }
                Err(why) => waiting.note(&why),
            }
            clock.sleep(START_PAUSE).await;
        }
        self.has_caught_up.store(true, Ordering::Relaxed);
        on_ready();

        // The first poll comes at once: the layout that made it ready may be newer than the last.
        for round in (0..READ_EVERY).cycle() {
            if !self.poll_cluster(round == 0).await? {
                break;
            }
            clock.sleep(WATCH_PAUSE).await;
        }
        Ok(())
    }

    /// Waits until the cluster lists this machine at its address.
    async fn enter_cluster(&self) -> Result<(), NodeError> {
        let files = &self.config.files;
        let mut waiting = WaitingNotice::new(&self.log);
        let newest = loop {
            match self.enrol().await {
                Ok(newest) => break newest,
                Err(error @ MembershipError::Unavailable(_))
                    if files.is_new() && files.authority().is_none() =>
                {
                    waiting.note(&format!(
                        "no cluster answers at `--peers`; a new one begins with `milonga node init` ({error})"
                    ));
                }
                Err(MembershipError::Unavailable(Unavailable::Protocol(why))) if files.is_new() => {
                    return Err(NodeError::Incompatible(why));
                }
                Err(error) if error.is_retryable() => waiting.note(&error),
                Err(error) => return Err(error.into()),
            }
            self.log.host().clock.sleep(START_PAUSE).await;
        };

        self.servers.note_layout(newest);
        self.service.set_serving(true);
        Ok(files.save_membership()?)
    }

    async fn enrol(&self) -> Result<Arc<DecidedLayout>, MembershipError> {
        let MachineConfig {
            address,
            peers,
            files,
            ..
        } = &self.config;

        let mut newest = self.read_layout().await;
        let is_unavailable = matches!(newest, Err(MembershipError::Unavailable(_)));
        if is_unavailable && !files.is_new() && self.relocate_without_majority().await? {
            newest = self.read_layout().await;
        }

        let newest = newest?;
        self.servers.note_layout(Arc::clone(&newest));
        if newest.layout.restore.is_unfinished {
            return Err(MembershipError::Restoring);
        }
        if let Some(trust) = &self.trust {
            // The record holds even if it is not stored, and the first poll logs that.
            let _ = trust.apply(&newest.layout).await;
        }

        membership::enrol_machine(&self.log, address, peers, files.is_new()).await?;
        Ok(self.log.newest_layout().await?)
    }

    /// Makes a term with its new address, if it has one. Layout servers that have moved may be
    /// needed for the majority that notes their move.
    async fn relocate_without_majority(&self) -> Result<bool, MembershipError> {
        let MachineConfig { address, peers, .. } = &self.config;

        // A machine without a vote stores no layout, and its units need one for their seals.
        if self.servers.layout().is_none()
            && let Some(hint) = membership::fetch_layout_hint(&self.log, peers).await
            && hint.layout.machines.get(&self.log.caller().name).is_some()
            && hint.layout.majority() > 1
        {
            self.servers.note_layout(Arc::new(hint));
        }

        let Some(known) = self.servers.layout() else {
            return Ok(false);
        };
        let listed = known.layout.machines.get(&self.log.caller().name);
        if listed.is_none_or(|listed| listed.address == *address) {
            return Ok(false);
        }

        Ok(membership::relocate_machines(&self.log, &known.layout, address, peers).await?)
    }

    /// Follows the newest layout that it knows, or that a majority has if it `must_read`. False if
    /// the machine is no member any more.
    async fn poll_cluster(&self, must_read: bool) -> Result<bool, NodeError> {
        let mut is_revoked = false;
        if must_read {
            match self.read_layout().await {
                Ok(newest) => self.servers.note_layout(newest),
                Err(error) => is_revoked = matches!(error, MembershipError::Removed(_)),
            }
        }
        let newest = self.servers.layout().expect("it entered with a layout");

        let listed = newest.layout.machines.get(&self.log.caller().name);
        if is_revoked || listed.is_none_or(|machine| machine.state == MachineState::Removed) {
            tracing::info!("this machine was removed from its cluster; delete its directory");
            if self.trust.is_some() {
                // It has nothing to hand over, and the others would refuse its calls.
                self.service.set_serving(false);
            }
            return Ok(false);
        }

        self.follow(&newest.layout).await?;
        self.front_ends()
            .try_for_each(SupervisedFrontend::check_alive)?;
        Ok(true)
    }

    /// Reads the layout from a majority. A machine that was removed can no longer do that, and
    /// learns of its removal from the refusal of its key.
    async fn read_layout(&self) -> Result<Arc<DecidedLayout>, MembershipError> {
        let Some(trust) = &self.trust else {
            return Ok(self.log.newest_layout().await?);
        };

        let MachineConfig { address, peers, .. } = &self.config;
        let mut others: Vec<Address> = peers.iter().map(Address::without_path).collect();
        if let Some(known) = self.servers.layout() {
            others.extend(entry_points(&known.layout, address));
        }
        let read = Box::pin(trust.read_layout_unless_revoked(&others)).await;

        // The steps of a replacement need this client, which may know only layout servers that have
        // died since.
        if read.is_err() {
            membership::adopt_layout_of(&self.log, address).await;
        }
        read
    }

    /// Does what `layout` asks of this machine.
    async fn follow(&self, layout: &Layout) -> Result<(), NodeError> {
        let MachineConfig { address, files, .. } = &self.config;
        self.servers.require_level(layout.level).await;

        let server = &self.servers.layout_server;
        if self.servers.votes_in(layout) {
            let plan = CaretakerPlan {
                layout: vec![address.clone()],
                return_after: self.config.return_after,
            };
            server.start_caretaker(&self.servers.assembly, plan)?;
        } else {
            server.stop_caretaker().await;
        }

        files.refresh(entry_points(layout, address));
        if let Some(trust) = &self.trust {
            Box::pin(trust.follow()).await;
        }

        Box::pin(self.watch_broken_link(layout)).await;
        Ok(())
    }

    /// NODE-3. Each change costs clients their connections, so no single probe decides.
    async fn watch_broken_link(&self, layout: &Layout) {
        let probe = || membership::find_broken_link(&self.log, layout);
        let broken_link = match probe().await {
            Some(_) => probe().await,
            None => None,
        };

        if broken_link.is_some() {
            self.good_link_polls.store(0, Ordering::Relaxed);
        } else if layout.ejection_of(&self.log.caller().name).is_some()
            && self.good_link_polls.fetch_add(1, Ordering::Relaxed) < GOOD_LINK_POLLS
        {
            return;
        }

        for front_end in self.front_ends() {
            front_end.set_obstacle(broken_link.clone());
        }
    }

    fn front_ends(&self) -> impl Iterator<Item = &SupervisedFrontend> {
        self.service.front_ends.get().into_iter().flatten()
    }

    async fn check_caught_up(&self) -> Result<(), Waiting> {
        membership::check_machine_ready(&self.log).await?;
        if let Some(newest) = self.servers.layout()
            && let Some(trust) = &self.trust
            && !trust.is_pinned(&newest.layout)
        {
            return Err(Waiting::Unpinned);
        }

        self.front_ends()
            .try_for_each(SupervisedFrontend::check_ready)
            .map_err(Waiting::FrontEnd)
    }

    /// Copies for other machines do not make this one unready: all would be at once, and leave no
    /// front end behind a load balancer.
    pub(crate) async fn check_ready(&self, first: SpaceClass) -> Result<(), String> {
        let required = self.front_ends().map(|front_end| front_end.required_space);
        let space = required.min().unwrap_or(SpaceClass::Essential).max(first);
        check_front_end(&self.log.with_space(space), self.check_own_roles()).await
    }

    fn check_own_roles(&self) -> Result<(), String> {
        // First, since they may be the reason why it has not caught up.
        self.servers.check_disks()?;
        self.front_ends()
            .try_for_each(SupervisedFrontend::check_ready)?;

        if !self.has_caught_up.load(Ordering::Relaxed) || !self.service.is_serving() {
            return Err("starting, catching up or stopping; see its log".to_owned());
        }
        Ok(())
    }

    /// Sends its clients and its work to the other machines. True if those go on without it.
    pub(crate) async fn hand_over(&self) -> bool {
        self.has_caught_up.store(false, Ordering::Relaxed);
        join_all(self.front_ends().map(SupervisedFrontend::stop)).await;
        self.servers.layout_server.stop_caretaker().await;
        if !self.service.is_serving() {
            return false;
        }

        self.service.set_serving(false);
        let handed = membership::hand_over(&self.log.with_deadline(HAND_OVER_DEADLINE)).await;
        match &handed {
            Ok(()) => tracing::info!("the other machines go on without this one"),
            Err(error) => tracing::warn!(%error, "stopping without a hand-over"),
        }
        handed.is_ok()
    }

    /// Finishes the requests that the servers have accepted.
    pub(crate) async fn finish(&self) {
        self.servers.finish().await;
    }
}

/// The reason why a machine that has started is not ready.
#[derive(Debug, thiserror::Error)]
enum Waiting {
    #[error(transparent)]
    Cluster(#[from] NotReady),
    #[error("the layout does not have the key of this machine yet")]
    Unpinned,
    #[error("{0}")]
    FrontEnd(String),
}

/// Says from time to time what the machine waits for.
struct WaitingNotice {
    clock: Clock,
    last: Moment,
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
