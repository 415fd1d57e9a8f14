//! H5, H6: the sequencer fails again and again during many appends and loses its counter. The next
//! term can only begin above what the units hold, and earlier requests must not be accepted in it.
//!
//! Some clients freeze before the change and continue after it with tokens of the old term, retries
//! and late duplicates. Units freeze briefly, so that seals and writes wait in one queue. Right
//! after each change a client requests the end: if the new term began too low, the end is below an
//! acknowledged record.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{Role, StreamId};
use tokio::task::JoinHandle;

use super::audit::audit;
use super::cluster::{Cluster, Shape, log};
use super::workload::{Client, STREAMS, Workload};
use crate::history::History;
use crate::sim::faults::{chance, flip, pick};
use crate::sim::{NodeId, Profile, World};

/// Failures of the sequencer in one run.
const ROUNDS: u64 = 4;
/// Longer than any append of this scenario and any message delay: a late request still takes
/// tokens.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario. The profile's network and disk faults apply; only sequencers crash.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        // No unit that shares a chain with a lying disk may be removed.
        let profile = if profile.lying {
            profile.without_suspicions()
        } else {
            profile
        };
        let shape = Shape {
            layout_servers: *pick(&random, &[1, 3]),
            standbys: random.below(2),
            chains: *pick(&random, &[1, 1, 2]),
            replicas: *pick(&random, &[1, 2, 3]),
            spares: 0,
            stripe_width: *pick(&random, &[1, 4, 64]),
            parallel: flip(&random),
        };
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
            trims: false,
        };
        world.start_faults(profile.network.clone());
        let (writers, appending) = appenders(&world, &workload, &cluster, &random);
        let controller = world.add_client("controller", Role::Control, 0);
        let process = workload.processes.fetch_add(1, Ordering::Relaxed);
        let options = Options::default().with_call(Duration::from_millis(200));
        let controller = log(&world, controller, Role::Control, &cluster.layout, options);
        let client = Client::new(workload.clone(), process, controller.clone());
        for _ in 0..ROUNDS {
            world
                .clock()
                .sleep(Duration::from_millis(random.below(1_000)))
                .await;
            disturb(&world, &cluster, &writers, &random);
            if let Err(why) = lose_the_counter(&world, &cluster, &controller).await {
                world.violation(why);
                break;
            }
            // The next append finds the failed sequencer and recovers the cluster.
            client.append(1, &[]).await;
            client.end().await;
            if flip(&random) {
                client
                    .read_stream(StreamId::of_name(STREAMS[0]), true)
                    .await;
            }
        }
        world.stop_faults();
        if let Err(why) = start_sequencers(&world, &cluster).await {
            world.violation(why);
        }
        workload.stop.store(true, Ordering::Relaxed);
        for appending in appending {
            // A failed task has been reported as a panic.
            let _ = appending.await;
        }
        world.clock().sleep(QUIET).await;
        audit(&world, &workload, &cluster).await;
    })
}

/// Adds clients that append as fast as replies arrive, in several loops each.
fn appenders(
    world: &World,
    workload: &Workload,
    cluster: &Cluster,
    random: &Random,
) -> (Vec<NodeId>, Vec<JoinHandle<()>>) {
    let mut nodes = vec![];
    let mut loops = vec![];
    for number in 1..=2 + random.below(3) {
        // Clients with the control role recover the cluster at the same time, so proposers compete
        // (H19, H21).
        let role = *pick(random, &[Role::Trusted, Role::Control]);
        let node = world.add_client(&format!("writer-{number}"), role, 0);
        let options = Options::default()
            .with_deadline(Duration::from_millis(*pick(random, &[300, 2_000, 8_000])))
            .with_call(Duration::from_millis(*pick(random, &[50, 200, 1_000])))
            .with_hole_wait_min(Duration::from_millis(*pick(random, &[0, 5])));
        let log = log(world, node, role, &cluster.layout, options);
        let process = workload.processes.fetch_add(1, Ordering::Relaxed);
        let streams = STREAMS.map(StreamId::of_name)[..random.below(3) as usize].to_vec();
        for _ in 0..=random.below(4) {
            let client = Client::new(workload.clone(), process, log.clone());
            loops.push(tokio::spawn(append(
                workload.clone(),
                client,
                log.clone(),
                streams.clone(),
            )));
        }
        nodes.push(node);
    }
    (nodes, loops)
}

async fn append(workload: Workload, client: Client, log: Log, streams: Vec<StreamId>) {
    let random = log.host().random.clone();
    let clock = log.host().clock.clone();
    while !workload.stop.load(Ordering::Relaxed) {
        client.append(1 + random.below(3), &streams).await;
        // With a short pause, since more appends only make a run longer.
        clock
            .sleep(Duration::from_millis(1 + random.below(20)))
            .await;
        if chance(&random, 50_000) {
            client.end().await;
        }
    }
}

/// Freezes some clients and some units for a while.
fn disturb(world: &World, cluster: &Cluster, writers: &[NodeId], random: &Random) {
    for writer in writers {
        if flip(random) {
            world.freeze(*writer, Duration::from_millis(random.below(1_500)));
        }
    }
    for unit in &cluster.servers[2] {
        if flip(random) {
            world.freeze(*unit, Duration::from_millis(random.below(50)));
        }
    }
}

/// Crashes the sequencer. It restarts at once, or stays down and a standby takes over.
async fn lose_the_counter(world: &World, cluster: &Cluster, log: &Log) -> Result<(), String> {
    // Messages may be later than any timeout, so that no layout is known here yet.
    let Ok(layout) = log.layout().await else {
        return Ok(());
    };
    let name = &layout.layout.sequencer.name;
    let sequencers = &cluster.servers[1];
    let serving = sequencers.iter().find(|id| world.name(**id) == *name);
    start_sequencers(world, cluster).await?;
    let serving = *serving.ok_or("the sequencer is none of the cluster's")?;
    world.crash(serving);
    world.count("counter lost");
    if sequencers.len() == 1 || log.host().random.below(2) == 0 {
        world.start(serving).await?;
    }
    Ok(())
}

async fn start_sequencers(world: &World, cluster: &Cluster) -> Result<(), String> {
    for sequencer in &cluster.servers[1] {
        world.start(*sequencer).await?;
    }
    Ok(())
}
