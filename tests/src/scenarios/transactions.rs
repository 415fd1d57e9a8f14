//! Replicated maps under load while everything fails. Processes load some or all maps, write, read,
//! transact, watch and take snapshots, and crash at any step, also between a transaction's record
//! and its decision. At the end a new client replays every map from the start, and all results are
//! checked against that. Then the log is trimmed to what the newest snapshots need, twice, and each
//! time another new client must load the same state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::BoxFuture;
use milonga_objects::{Keys, PlayError, SnapshotError};
use milonga_wire::{Position, Role};

use super::cluster::{Cluster, Shape, log};
use super::liveness::check_liveness;
use super::map_client::{MapMachine, Shared};
use super::maps::{MAPS, Replica, change_of, contents_now};
use super::workload::Workload;
use crate::invariants::objects::{self, Truth};
use crate::object_history::{History, WatchReport};
use crate::sim::faults::pick;
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::network::CRASH_WAIT_MAX;
use crate::sim::{NodeId, Profile, World};

/// Longer than any client operation and any message delay: a late request still takes tokens.
const QUIET: Duration = Duration::from_secs(130);
/// Above every position.
const END: Position = Position(u64::MAX);
/// Maximum time until a cluster with all processes running serves again.
const RECOVERY_MAX: Duration = Duration::from_secs(120);
/// Time for operations that go on once the cluster is whole.
const LAST_OPERATIONS: Duration = Duration::from_secs(60);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        // An unreachable unit is removed. That must not happen to one that shares a chain with a
        // lying disk.
        let profile = if profile.lying {
            profile.without_suspicions()
        } else {
            profile
        };
        let shape = Shape::draw(&random);
        world.note(&format!("{shape:?}"));
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let shared = Shared {
            world: world.clone(),
            history: History::default(),
            layout: cluster.layout.clone(),
            stop: Arc::new(AtomicBool::new(false)),
            processes: Arc::new(AtomicU64::new(1)),
            replicas: Arc::default(),
        };
        world.start_faults(profile.network.clone());
        let clients = clients(&shared, 4 + random.below(3)).await;
        let nemesis = Nemesis::start(
            &world,
            &profile,
            &Targets {
                servers: cluster.servers.clone(),
                clients: clients.clone(),
                clients_crash: true,
                spared: cluster.needed(),
            },
        );
        let killer = profile.crash_every.map(|every| {
            tokio::spawn(kill(
                world.clone(),
                Arc::clone(&shared.stop),
                clients,
                every,
            ))
        });
        world.clock().sleep(profile.busy).await;
        shared.stop.store(true, Ordering::Relaxed);
        if let Some(killer) = killer {
            // A failed task has been reported as a panic.
            let _ = killer.await;
        }
        nemesis.stop().await;
        world.clock().sleep(QUIET).await;
        check_liveness(&Workload::new(&world, &cluster.layout, false), &cluster).await;
        audit(&shared, &cluster).await;
    })
}

async fn clients(shared: &Shared, count: u64) -> Vec<NodeId> {
    let random = shared.world.random("roles");
    let mut clients = vec![];
    for number in 1..=count {
        let name = format!("c-{number}");
        // At least one client can recover the cluster.
        let role = match number {
            1 => Role::Control,
            _ => *pick(&random, &[Role::Control, Role::Trusted]),
        };
        let machine = MapMachine {
            shared: shared.clone(),
            name: name.parse().expect("a server name"),
            role,
        };
        let client = shared.world.add_server(&name, role, 0, Arc::new(machine));
        if let Err(why) = shared.world.start(client).await {
            shared.world.violation(why);
        }
        clients.push(client);
    }
    clients
}

/// Crashes clients after some request, mostly in the middle of a transaction, and restarts them.
pub(super) async fn kill(
    world: World,
    stop: Arc<AtomicBool>,
    clients: Vec<NodeId>,
    every: Duration,
) {
    let random = world.random("killer");
    while !stop.load(Ordering::Relaxed) {
        let victim = *pick(&random, &clients);
        if world.is_up(victim) {
            world.crash_after(victim, 1 + random.below(30));
        }
        world.clock().sleep(random.jittered(every / 2)).await;
        let is_down = !world.is_up(victim);
        if is_down && let Err(why) = world.start(victim).await {
            world.note(&format!("a client does not start: {why}"));
        }
    }
    for client in clients {
        world.crash_after(client, u64::MAX);
    }
    // A scheduled crash may still happen.
    world.clock().sleep(2 * CRASH_WAIT_MAX).await;
}

/// Replays the log with a new client, and checks all results and loaded maps against it.
async fn audit(shared: &Shared, cluster: &Cluster) {
    let world = &shared.world;
    let node = world.add_client("auditor", Role::Control, 0);
    let options = Options::default().with_deadline(RECOVERY_MAX);
    let log = log(world, node, Role::Control, &cluster.layout, options);
    if let Err(error) = log.control().reconfigure("audit", None).await {
        world.note(&format!("the auditor cannot recover the cluster: {error}"));
    }
    // An operation may have waited for that: maybe no other client was allowed to restore records.
    world.clock().sleep(LAST_OPERATIONS).await;
    let newcomer = Replica::new(&log, 0..MAPS, 0..MAPS);
    let truth = match replay(&newcomer).await {
        Ok(truth) => truth,
        Err(why) => return world.violation(format!("the maps cannot be replayed: {why}")),
    };
    let operations = shared.history.operations();
    let watches = shared.history.watches();
    for violation in objects::check(&truth, &operations, &watches) {
        world.violation(violation);
    }
    let replicas = shared.replicas().clone();
    for ((machine, number), replica) in &replicas {
        compare(world, &truth, &format!("{machine} {number}"), replica).await;
    }
    compare(world, &truth, "the first new client", &newcomer).await;
    // After the first trim, the second snapshots are made from snapshots alone.
    let mut last = newcomer;
    for name in ["the client after one trim", "the client after two"] {
        if let Err(why) = trim(&log, &last).await {
            return world.violation(format!("the trim failed: {why}"));
        }
        last = Replica::new(&log, 0..MAPS, 0..MAPS);
        compare(world, &truth, name, &last).await;
    }
}

async fn replay(newcomer: &Replica) -> Result<Truth, PlayError> {
    let mut changes = vec![];
    for (number, map) in &newcomer.maps {
        let mut watch = map.watch(Keys::all(), Position::FIRST);
        while let Some(change) = watch.next_ready().await? {
            let at = change.position;
            let value = change.value.as_ref();
            changes.push(change_of(*number, at, &change.key, value));
        }
    }
    Ok(Truth::new(changes))
}

/// O2, O3: checks one loaded replica.
async fn compare(world: &World, truth: &Truth, name: &str, replica: &Replica) {
    let mut wrong = vec![];
    for (number, map) in &replica.maps {
        wrong.push(match contents_now(map).await {
            Ok(found) => objects::contents(truth, *number, END, &found),
            Err(why) => Some(format!("map {number} cannot be played: {why}")),
        });
    }
    for (number, tape) in &replica.tapes {
        wrong.push(match tape.read(|tape| tape.told(*number)).await {
            Ok(changes) => {
                let listed = WatchReport::listed(*number, 0, 0, changes);
                objects::watch(truth, &listed, |_| END)
            }
            Err(why) => Some(format!("the tape of map {number} cannot be played: {why}")),
        });
    }
    for wrong in wrong.into_iter().flatten() {
        world.violation(format!("{wrong}, says {name}"));
    }
}

/// Takes snapshots and trims everything that they do not need.
async fn trim(log: &Log, replica: &Replica) -> Result<(), String> {
    let mut needs = END;
    let failed = |why: SnapshotError| why.to_string();
    for map in replica.maps.values() {
        needs = needs.min(map.snapshot().await.map_err(failed)?.needs);
    }
    for tape in replica.tapes.values() {
        needs = needs.min(tape.snapshot().await.map_err(failed)?.needs);
    }
    log.trim(needs).await.map_err(|why| why.to_string())?;
    Ok(())
}
