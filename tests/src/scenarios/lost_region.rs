//! A cluster over three regions, up to 150 ms apart, with a server of each kind and a unit of every
//! chain in each. One region at a time is cut off, or loses its power and starts again. The others
//! go on, and at the end everything that was acknowledged anywhere must be there.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_host::{BoxFuture, Random};

use super::audit::audit;
use super::cluster::{Cluster, Shape};
use super::inspection::inspect_whole;
use super::lost_unit::{clients, heal_cluster};
use super::workload::Workload;
use crate::sim::faults::{flip, pick};
use crate::sim::{NodeId, Profile, World};

const REGIONS: usize = 3;
/// Longest way of a message from a region to the centre, in microseconds.
const FAR_US_MAX: u64 = 75_000;
/// Longer than any client operation.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let profile = Profile {
            lying: false,
            ..profile.without_suspicions()
        };
        let shape = Shape {
            layout_servers: REGIONS as u64,
            standbys: REGIONS as u64 - 1,
            chains: *pick(&random, &[1, 1, 2]),
            replicas: REGIONS as u64,
            spares: 0,
            stripe_width: *pick(&random, &[1, 4, 64]),
            parallel: flip(&random),
        };
        world.note(&format!("{shape:?}"));
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let workload = Workload::new(&world, &cluster.layout, random.below(4) == 0);
        world.start_faults(profile.network.clone());
        let clients = clients(&world, &workload, &cluster, &profile, &random).await;
        let mut regions = vec![Region::default(); REGIONS];
        for servers in &cluster.servers {
            for (number, server) in servers.iter().enumerate() {
                regions[number % REGIONS].servers.push(*server);
            }
        }
        for client in clients {
            regions[random.below(REGIONS as u64) as usize]
                .clients
                .push(client);
        }
        for (number, region) in regions.iter().enumerate() {
            let far_us = random.below(FAR_US_MAX);
            region
                .nodes()
                .for_each(|node| world.place(node, number, far_us));
        }
        for _ in 0..=random.below(4) {
            lose(&world, &regions, &random).await;
        }
        workload.stop.store(true, Ordering::Relaxed);
        world.clock().sleep(QUIET).await;
        world.stop_faults();
        let healer = heal_cluster(&world, &workload, &cluster, false).await;
        audit(&world, &workload, &cluster).await;
        inspect_whole(&world, &healer).await;
    })
}

#[derive(Clone, Default)]
struct Region {
    servers: Vec<NodeId>,
    clients: Vec<NodeId>,
}

impl Region {
    fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.servers.iter().chain(&self.clients).copied()
    }
}

/// Runs the cluster for a while, then loses one region for up to a minute.
async fn lose(world: &World, regions: &[Region], random: &Random) {
    let clock = world.clock();
    clock
        .sleep(Duration::from_millis(random.below(10_000)))
        .await;
    let lost = random.below(regions.len() as u64) as usize;
    let wait = Duration::from_millis(random.below(*pick(random, &[2_000, 20_000, 60_000])));
    if flip(random) {
        world.count("region without power");
        regions[lost].servers.iter().for_each(|it| world.crash(*it));
        clock.sleep(wait).await;
        for server in &regions[lost].servers {
            if let Err(why) = world.start(*server).await {
                let name = world.name(*server);
                world.violation(format!("{name} does not start again: {why}"));
            }
        }
        return;
    }
    world.count("region cut off");
    let others: Vec<NodeId> = regions
        .iter()
        .enumerate()
        .filter(|(it, _)| *it != lost)
        .flat_map(|(_, region)| region.nodes())
        .collect();
    let ways: Vec<(NodeId, NodeId)> = regions[lost]
        .nodes()
        .flat_map(|inside| {
            let both = |outside: &NodeId| [(inside, *outside), (*outside, inside)];
            others.iter().flat_map(both).collect::<Vec<_>>()
        })
        .collect();
    ways.iter().for_each(|(from, to)| world.block(*from, *to));
    clock.sleep(wait).await;
    ways.iter().for_each(|(from, to)| world.unblock(*from, *to));
}
