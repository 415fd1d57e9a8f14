//! The units of a cluster without spares are away for some seconds, one after the other, and return
//! with their records (6.8b). Meanwhile streams are trimmed and everything else fails.
//!
//! A unit has nothing to give up unless it held something alone. So it often goes down together
//! with the writers, which for a moment have reached no other unit.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{Request, Role, UnitRequest};

use super::audit::audit;
use super::churn::add_churn;
use super::cluster::{Cluster, Shape, log};
use super::inspection::inspect_whole;
use super::lost_unit::{clients, heal_cluster};
use super::records;
use super::workload::Workload;
use crate::sim::faults::{flip, pick};
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{NodeId, Profile, World};

/// Longer than any client operation and any message delay.
const QUIET: Duration = Duration::from_secs(130);
/// Time that a unit gets for its return. Otherwise no further one is rebooted.
const RETURN_MAX: Duration = Duration::from_secs(12);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let mut profile = Profile {
            lying: false,
            file_bytes: Some(64 << 10),
            ..profile
        };
        let isolates_writers = random.below(3) > 0;
        if isolates_writers {
            // If the others were removed in turn, only an operator could drop such records (H59).
            profile = profile.without_suspicions();
        }
        let shape = Shape {
            chains: *pick(&random, &[1, 1, 2]),
            replicas: 3,
            spares: 0,
            ..Shape::draw(&random)
        };
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let mut workload = Workload::new(&world, &cluster.layout, random.below(4) == 0);
        if flip(&random) {
            workload.trims_streams = true;
            add_churn(&workload, &cluster);
        }
        world.start_faults(profile.network.clone());
        let targets = Targets {
            servers: cluster.servers.clone(),
            clients: clients(&world, &workload, &cluster, &profile, &random).await,
            clients_crash: true,
            spared: cluster.servers[2].clone(),
        };
        let nemesis = Nemesis::start(&world, &profile, &targets);
        let node = world.add_client("observer", Role::Reader, 0);
        let options = Options::default().with_deadline(Duration::from_secs(1));
        let observer = log(&world, node, Role::Reader, &cluster.layout, options);
        let isolated = if isolates_writers {
            profile.clients.min(3)
        } else {
            0
        };
        let writers = &targets.clients[..isolated as usize];
        let mut units = cluster.servers[2].clone();
        for _ in 0..3 {
            let unit = units.swap_remove(random.below(units.len() as u64) as usize);
            pause(&world, &random, 2_000).await;
            reboot(&world, &cluster, unit, writers, &random).await;
            let back = await_return(&world, &observer);
            if world.clock().within(RETURN_MAX, back).await.is_err() {
                world.count("slow return");
                break;
            }
        }
        nemesis.stop().await;
        workload.stop.store(true, Ordering::Relaxed);
        world.clock().sleep(QUIET).await;
        let healer = heal_cluster(&world, &workload, &cluster, false).await;
        count_rewound(&world, &healer).await;
        audit(&world, &workload, &cluster).await;
        inspect_whole(&world, &healer).await;
    })
}

async fn pause(world: &World, random: &Random, ms_max: u64) {
    let time = Duration::from_millis(random.below(ms_max));
    world.clock().sleep(time).await;
}

/// Takes `unit` away for long enough to be removed. Sometimes it crashes again at its rewind.
async fn reboot(
    world: &World,
    cluster: &Cluster,
    unit: NodeId,
    writers: &[NodeId],
    random: &Random,
) {
    let others = || cluster.servers[2].iter().filter(|other| **other != unit);
    for writer in writers {
        others().for_each(|other| world.block(*writer, *other));
    }
    pause(world, random, 200).await;
    let crashed: Vec<_> = writers.iter().filter(|it| world.is_up(**it)).collect();
    crashed.iter().for_each(|writer| world.crash(**writer));
    world.crash(unit);
    for writer in writers {
        others().for_each(|other| world.unblock(*writer, *other));
    }
    for writer in crashed {
        if let Err(why) = world.start(*writer).await {
            world.violation(why);
        }
    }
    world.clock().sleep(Duration::from_secs(2)).await;
    pause(world, random, 3_000).await;
    cluster.drive(unit).start(world, unit).await;
    let is_rewind = |it: &Request| matches!(it, Request::Unit(UnitRequest::Rewind { .. }));
    let rewind = world.request(is_rewind, 0);
    if random.below(3) == 0 && world.clock().within(RETURN_MAX, rewind).await.is_ok() {
        pause(world, random, 20).await;
        world.count("struck at a rewind");
        world.crash(unit);
        cluster.drive(unit).start(world, unit).await;
    }
}

/// Waits until all chains have three units again, none of which has restarted since its listing.
async fn await_return(world: &World, log: &Log) {
    loop {
        world.clock().sleep(Duration::from_millis(500)).await;
        let Ok(newest) = log.newest_layout().await else {
            continue;
        };
        let layout = &newest.layout;
        let mut is_back = layout.chains().all(|(chain, _)| chain.units.len() == 3);
        for unit in &layout.units {
            let now = records::describe(log.host(), world, &unit.name).await;
            is_back &= now.is_ok_and(|now| now.incarnation == unit.incarnation);
        }
        if is_back {
            return;
        }
    }
}

async fn count_rewound(world: &World, log: &Log) {
    let Ok(newest) = log.newest_layout().await else {
        return;
    };
    for unit in &newest.layout.units {
        let now = records::describe(log.host(), world, &unit.name).await;
        if now.is_ok_and(|now| now.former_identity.is_some()) {
            world.count("unit returned with its records");
        }
    }
}
