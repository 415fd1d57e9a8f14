//! H2: the sequencer is cut off together with a client that still reaches it. On the other side a
//! standby takes over and issues positions that the old sequencer does not know. The old one must
//! not answer requests for the end any more.
//!
//! H43: requests arrive at every moment of the change, so some confirmation rounds begin before it
//! and end after it.
//!
//! H60: the clocks of the sequencers differ, and timestamps do not fall when another one takes
//! over.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::{Entry, Log, Options};
use milonga_host::BoxFuture;
use milonga_wire::{Position, Role, Span};

use super::cluster::{Cluster, Shape, log};
use super::liveness::check_liveness;
use super::workload::{Client, Workload};
use crate::invariants;
use crate::sim::faults::{flip, pick};
use crate::sim::{NodeId, Profile, World};

/// Replacements of the sequencer in one run.
const ROUNDS: u64 = 3;
/// Maximum duration of a partition.
const APART_MAX: Duration = Duration::from_secs(30);
/// Maximum difference between the clocks of the sequencers.
const APART_MS_MAX: u64 = 86_400_000;
/// Longer than any message delay, with all messages that wait behind it.
const LATE_MAX: Duration = Duration::from_secs(130);

/// Runs the scenario. The profile's network faults apply; there are no crashes.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let shape = Shape {
            layout_servers: 3,
            standbys: 1,
            chains: 1,
            replicas: *pick(&random, &[1, 2, 3]),
            spares: 0,
            stripe_width: 4,
            parallel: flip(&random),
        };
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let workload = Workload::new(&world, &cluster.layout, false);
        world.start_faults(profile.network.clone());
        let old_side = world.add_client("old-side", Role::Reader, 0);
        let new_side = world.add_client("new-side", Role::Control, 0);
        let asking = {
            let options = Options::default()
                // Longer than the sequencer tries to confirm an end, or so short that many requests
                // overlap.
                .with_deadline(Duration::from_millis(*pick(&random, &[50, 3_000])))
                .with_call(Duration::from_millis(*pick(&random, &[20, 2_000])));
            let log = log(&world, old_side, Role::Reader, &cluster.layout, options);
            let loops = 1..=1 + random.below(8);
            let asking: Vec<_> = loops
                .map(|process| tokio::spawn(ask(workload.clone(), log.clone(), process)))
                .collect();
            asking
        };
        let log = log(
            &world,
            new_side,
            Role::Control,
            &cluster.layout,
            Options::default(),
        );
        let appending = Client::new(workload.clone(), 0, log.clone());
        appending.append(1, &[]).await;
        for _ in 0..ROUNDS {
            let Ok(layout) = log.with_deadline(LATE_MAX).layout().await else {
                world.violation("no layout before a round".to_owned());
                break;
            };
            let name = layout.layout.sequencer.name.clone();
            let sequencers = &cluster.servers[1];
            let old = sequencers.iter().find(|id| world.name(**id) == name);
            let old = *old.expect("the sequencer is one of the cluster's");
            for sequencer in sequencers {
                world.set_wall(*sequencer, random.below(APART_MS_MAX).cast_signed());
            }
            let mut rest: Vec<NodeId> = cluster.servers.iter().flatten().copied().collect();
            rest.retain(|id| *id != old);
            rest.push(new_side);
            // Sometimes the old sequencer still hears the others, and only its own messages are
            // lost.
            let pairs = apart(&[old, old_side], &rest, flip(&random));
            for (from, to) in &pairs {
                world.block(*from, *to);
            }
            let before = world.now_us();
            while world.now_us() - before < APART_MAX.as_micros() as u64 {
                appending.append(1 + random.below(3), &[]).await;
                let replaced = log
                    .layout()
                    .await
                    .is_ok_and(|now| now.layout.term > layout.layout.term);
                if replaced && flip(&random) {
                    world.count("replaced while cut off");
                    world
                        .clock()
                        .sleep(Duration::from_millis(random.below(3_000)))
                        .await;
                    break;
                }
            }
            for (from, to) in &pairs {
                world.unblock(*from, *to);
            }
            world
                .clock()
                .sleep(Duration::from_millis(random.below(3_000)))
                .await;
        }
        workload.stop.store(true, Ordering::Relaxed);
        // A failed task has been reported as a panic.
        for asking in asking {
            let _ = asking.await;
        }
        for violation in invariants::check(&workload.history.operations()) {
            world.violation(violation);
        }
        check_times(&world, &log.with_deadline(LATE_MAX)).await;
        world.stop_faults();
        world.clock().sleep(LATE_MAX).await;
        check_liveness(&workload, &cluster).await;
    })
}

/// Checks I15. The network is still faulty, and a log that cannot be read shows nothing.
async fn check_times(world: &World, log: &Log) {
    let whole = Span::new(Position::FIRST, Position(u64::MAX));
    let Ok(entries) = log.read_range(whole).await else {
        return world.count("times not read");
    };
    let times: Vec<u64> = entries.iter().filter_map(Entry::time_ms).collect();
    if !times.is_sorted() {
        world.violation(format!("I15: times fall: {times:?}"));
    }
}

/// Pairs of nodes between which messages are blocked.
fn apart(inside: &[NodeId], outside: &[NodeId], both: bool) -> Vec<(NodeId, NodeId)> {
    let mut pairs = vec![];
    for one in inside {
        for other in outside {
            pairs.push((*one, *other));
            if both {
                pairs.push((*other, *one));
            }
        }
    }
    pairs
}

/// Requests the end as fast as replies arrive.
async fn ask(workload: Workload, log: Log, process: u64) {
    let client = Client::new(workload.clone(), process, log.clone());
    while !workload.stop.load(Ordering::Relaxed) {
        let told = client.end().await;
        workload.world.count(if told.is_some() {
            "end told"
        } else {
            "end not told"
        });
        log.host().clock.sleep(Duration::from_millis(1)).await;
    }
}
