//! Faults during a run: servers and client processes are killed and restarted, or stopped for a
//! while.
//!
//! One server fails at a time, and only after the cluster has recovered from the fault before. The
//! number of failures that a cluster survives is limited, and it must survive every fault here.
//! Clients fail independently.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Result;
use milonga_host::sync::{Mutex, MutexGuard};
use milonga_host::{Clock, Random};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::disks::Disks;
use crate::harm::Harm;
use crate::outage::Outages;
use crate::processes::Fleet;
use ::tests::sim::faults::{flip, pick};

/// Maximum pause between two faults of servers.
const SERVERS_EVERY: Duration = Duration::from_secs(6);
/// Maximum pause between two faults of clients or front ends.
const CLIENTS_EVERY: Duration = Duration::from_secs(8);
/// Maximum downtime of a server.
const SERVER_AWAY: Duration = Duration::from_secs(4);
/// Maximum downtime of a client.
const CLIENT_AWAY: Duration = Duration::from_secs(2);
/// The name of an outage of all servers.
const OUTAGE: &str = "all servers stopped";
/// Minimum number of faults of each kind, however short the history is.
const LEAST: u64 = 2;

/// Injects faults and counts them.
#[derive(Default)]
pub(super) struct Faults {
    /// Present if network, disk, power and clock faults are wanted.
    disks: Option<Disks>,
    made: Mutex<BTreeMap<String, u64>>,
    /// Faults since the last report, with the affected servers.
    news: Mutex<Vec<String>>,
    stop: AtomicBool,
    /// True if clients or front ends are processes that fail by themselves.
    has_fleet: AtomicBool,
    /// True during an outage of all servers, when no operation can succeed.
    is_out: AtomicBool,
}

impl Faults {
    /// Starts without faults. With `disks`, network, disk and power faults are injected, too.
    pub(super) fn new(disks: Option<Disks>) -> Self {
        Self {
            disks,
            ..Self::default()
        }
    }

    /// Number of faults by kind.
    pub(super) fn made(&self) -> MutexGuard<'_, BTreeMap<String, u64>> {
        self.made.lock()
    }

    /// Ends all faults.
    pub(super) fn stop(&self) {
        self.stop.store(true, Ordering::Relaxed);
    }

    /// True while all servers are stopped or starting.
    pub(super) fn is_out(&self) -> bool {
        self.is_out.load(Ordering::Relaxed)
    }

    /// True if there were enough faults for a useful check.
    pub(super) fn are_enough(&self, outages: u64) -> bool {
        let made = self.made();
        let of = |what: &str| {
            let made = made.iter().filter(|(name, _)| name.starts_with(what));
            made.map(|(_, times)| times).sum::<u64>()
        };
        let of_servers = if outages > 0 {
            of(OUTAGE) >= outages
        } else {
            of("server") >= LEAST
        };
        let all: u64 = made.values().sum();
        let of_fleet = all - of("server") - of(OUTAGE);
        of_servers && (of_fleet >= LEAST || !self.has_fleet.load(Ordering::Relaxed))
    }

    /// True after [`Faults::stop`].
    pub(super) fn is_over(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    fn note(&self, what: String, whom: &str) {
        self.fresh().push(format!("{what} ({whom})"));
        *self.made().entry(what).or_default() += 1;
    }

    fn fresh(&self) -> MutexGuard<'_, Vec<String>> {
        self.news.lock()
    }

    /// Faults since the last call, with the affected servers.
    pub(super) fn news(&self) -> String {
        std::mem::take(&mut *self.fresh()).join(", ")
    }

    async fn pause(&self, clock: &Clock, time: Duration) {
        let until = clock.now().plus(time);
        while !self.is_over() && until.since(clock.now()) > Duration::ZERO {
            clock.sleep(Duration::from_millis(20)).await;
        }
    }

    /// Injects faults into servers until they are stopped. Then every server runs and the cluster
    /// is healthy. One fault in `one_in` stops all servers.
    pub(super) async fn of_servers(
        &self,
        cluster: &Cluster,
        random: Random,
        one_in: Option<u64>,
    ) -> Result<()> {
        // Outages also take synced data away, perhaps without a trace.
        if one_in.is_some() {
            cluster
                .ask(&["cluster", "set", "trust-restarted=never"])
                .await?;
        }

        let clock = Clock::real();
        let mut outages = Outages::default();
        loop {
            self.pause(&clock, random.jittered(SERVERS_EVERY)).await;
            if self.is_over() {
                return Ok(());
            }
            if one_in.is_some_and(|one_in| random.below(one_in) == 0) {
                self.is_out.store(true, Ordering::Relaxed);
                let (what, whom) = outages.make(cluster, &random).await?;
                self.note(format!("{OUTAGE}{what}"), &whom);
                cluster.wait_until_healthy().await?;
                self.is_out.store(false, Ordering::Relaxed);
                continue;
            }
            let role = *pick(&random, cluster.roles());
            let mut servers = cluster.servers()?;
            servers.retain(|server| server.role == role);
            let server = pick(&random, &servers);
            let name = &server.name;
            let away = random.jittered(SERVER_AWAY);
            if let Some(disks) = self.disks.as_ref().filter(|_| flip(&random)) {
                let wires = &Harm::OF_WIRES[..];
                let disk = &Harm::OF_DISKS[..];
                let disk = match role {
                    "sequencer" => vec![],
                    "logunit" => [disk, &[Harm::LyingDisk]].concat(),
                    _ => disk.to_vec(),
                };
                let of_wires = disk.is_empty() || random.below(3) > 0;
                let harm = *pick(&random, if of_wires { wires } else { &disk });
                let harmed = harm.begin(cluster, disks, server)?;
                self.note(format!("server {}: {role}", harm.name()), name);
                self.pause(&clock, away * 2).await;
                harmed.end(cluster, disks, server).await?;
            } else if random.below(3) > 0 {
                cluster.signal(name, Signal::KILL)?;
                self.note(format!("server killed: {role}"), name);
                self.pause(&clock, away).await;
                cluster.restart(name).await?;
            } else {
                cluster.signal(name, Signal::STOP)?;
                self.note(format!("server stopped for a while: {role}"), name);
                self.pause(&clock, away).await;
                cluster.signal(name, Signal::CONT)?;
            }
            cluster.wait_until_healthy().await?;
        }
    }

    /// Injects faults into clients or front ends until they are stopped. Then all of them run.
    pub(super) async fn of_fleet<F: Fleet>(&self, fleet: &F, random: Random) -> Result<()> {
        self.has_fleet.store(true, Ordering::Relaxed);
        let clock = Clock::real();
        loop {
            self.pause(&clock, random.jittered(CLIENTS_EVERY)).await;
            if self.is_over() {
                return Ok(());
            }
            let slot = random.below(fleet.count()) as usize;
            let away = random.jittered(CLIENT_AWAY);
            if flip(&random) {
                fleet.kill(slot).await?;
                self.note(format!("{} killed", F::NAME), &slot.to_string());
                self.pause(&clock, away).await;
                fleet.start(slot).await?;
            } else {
                fleet.signal(slot, Signal::STOP)?;
                self.note(
                    format!("{} stopped for a while", F::NAME),
                    &slot.to_string(),
                );
                self.pause(&clock, away).await;
                fleet.signal(slot, Signal::CONT)?;
            }
        }
    }
}
