//! The whole log under load with every kind of fault: clients append, read and trim while processes
//! crash and restart, disks lose unsynced writes and the network partitions. Control clients
//! recover the cluster. At the end all faults stop, and every acknowledged record must be readable.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_wire::Role;

use super::audit::audit;
use super::cluster::{Cluster, Shape};
use super::liveness::check_liveness;
use super::workload::{ClientMachine, Workload};
use crate::history::History;
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Profile, World};

/// Longer than any client operation and any message delay: a late request still takes tokens.
const QUIET: Duration = Duration::from_secs(130);

/// The minimum of events in a run.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Least {
    /// Acknowledged records.
    pub records: u64,
    /// Terms after the first.
    pub terms: u64,
    /// Crashes, freezes and partitions.
    pub faults: u64,
}

/// Additional time with faults for reaching the minimum.
const MORE_TROUBLE: Duration = Duration::from_secs(60);
/// Additional time without faults for reaching the minimum.
const REST: Duration = Duration::from_secs(300);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    let shape = Shape::draw(&world.random("scenario"));
    play_on(world, profile, shape, Least::default())
}

/// Runs the scenario on a cluster of `shape` until all of `least` has happened.
pub fn play_on(
    world: World,
    profile: Profile,
    shape: Shape,
    least: Least,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("trims");
        // An unreachable unit is removed. That must not happen to one that shares a chain with a
        // lying disk.
        let profile = if profile.lying {
            profile.without_suspicions()
        } else {
            profile
        };
        world.note(&format!("{shape:?}"));
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let workload = Workload {
            world: world.clone(),
            history: History::default(),
            layout: cluster.layout.clone(),
            stop: Arc::new(AtomicBool::new(false)),
            processes: Arc::new(AtomicU64::new(1)),
            trims_streams: random.below(3) == 0,
            trims: random.below(3) == 0,
        };
        world.start_faults(profile.network.clone());
        let mut clients = vec![];
        for number in 1..=profile.clients {
            let name = format!("c-{number}");
            // At least one client can recover the cluster.
            let role = match number {
                1 => Role::Control,
                _ if random.below(2) == 0 => Role::Control,
                _ if number % 2 == 0 => Role::Writer,
                _ => Role::Trusted,
            };
            let machine = ClientMachine {
                workload: workload.clone(),
                name: name.parse().expect("a server name"),
                role,
                // A minimum of terms needs a client that makes them.
                reconfigures: number == 1 && least != Least::default(),
            };
            let client = world.add_server(&name, role, 0, Arc::new(machine));
            if let Err(why) = world.start(client).await {
                world.violation(why);
            }
            clients.push(client);
        }
        let nemesis = Nemesis::start(
            &world,
            &profile,
            &Targets {
                servers: cluster.servers.clone(),
                clients,
                clients_crash: true,
                spared: cluster.needed(),
            },
        );
        world.clock().sleep(profile.busy).await;
        let mut since = world.clock().now();
        let is_over = |since| world.clock().now().since(since) > MORE_TROUBLE;
        let is_done =
            || world.terms() >= least.terms && workload.history.acknowledged() >= least.records;
        while !(is_over(since) || is_done() && world.faults() >= least.faults) {
            world.clock().sleep(Duration::from_millis(200)).await;
        }
        nemesis.stop().await;
        // Late messages and power failures outlast the nemesis; the audit checks those runs.
        if profile.network.straggle_ppm == 0 && !profile.torn {
            check_liveness(&workload, &cluster).await;
        }
        since = world.clock().now();
        while !is_done() {
            if world.clock().now().since(since) > REST {
                let records = workload.history.acknowledged();
                let terms = world.terms();
                let text = format!("only {records} records and {terms} terms");
                world.violation(text);
                break;
            }
            if world.terms() < least.terms {
                // Each crash of the active sequencer costs a term, and any of them may be the
                // active one.
                for sequencer in &cluster.servers[1] {
                    world.crash(*sequencer);
                    if let Err(why) = world.start(*sequencer).await {
                        world.violation(why);
                    }
                }
            }
            world.clock().sleep(Duration::from_secs(5)).await;
        }
        workload.stop.store(true, Ordering::Relaxed);
        world.clock().sleep(QUIET).await;
        audit(&world, &workload, &cluster).await;
    })
}
