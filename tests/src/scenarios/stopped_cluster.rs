//! The whole cluster stops, and the disk of one unit is damaged: its data is lost or cut, or an
//! older copy is restored. Then the servers start in any order, up to two minutes apart. Everything
//! that another unit of the chain still holds must be readable.
//!
//! There are no other faults, so that every unit holds all that it is listed for when the cluster
//! stops.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::verify::{VerifyOptions, verify};
use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{Identity, Layout, Role};

use super::audit::audit;
use super::cluster::{Cluster, Shape, log};
use super::inspection::inspect_whole;
use super::lost_unit::{clients, heal_cluster};
use super::workload::Workload;
use crate::sim::faults::{flip, pick};
use crate::sim::{NodeId, Profile, World};

/// Longer than any client operation.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let profile = Profile {
            lying: false,
            forgets_silently: true,
            torn: false,
            ..profile.without_suspicions()
        };
        let shape = Shape {
            layout_servers: *pick(&random, &[3, 3, 1]),
            standbys: random.below(2),
            chains: *pick(&random, &[1, 1, 2]),
            replicas: *pick(&random, &[3, 3, 2]),
            spares: random.below(2),
            stripe_width: *pick(&random, &[1, 4, 64]),
            parallel: flip(&random),
        };
        world.note(&format!("{shape:?}"));
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => Arc::new(cluster),
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let workload = Workload::new(&world, &cluster.layout, random.below(4) == 0);
        world.start_faults(profile.network.clone());
        clients(&world, &workload, &cluster, &profile, &random).await;
        for _ in 0..=random.below(3) {
            stop_and_start(&world, &cluster, &random).await;
        }
        workload.stop.store(true, Ordering::Relaxed);
        world.clock().sleep(QUIET).await;
        world.stop_faults();
        let healer = heal_cluster(&world, &workload, &cluster, false).await;
        audit(&world, &workload, &cluster).await;
        inspect_whole(&world, &healer).await;
    })
}

/// Runs the cluster for a while, stops it, damages one disk and restarts it.
async fn stop_and_start(world: &World, cluster: &Cluster, random: &Random) {
    let clock = world.clock();
    let up_to = |most_ms: u64| Duration::from_millis(random.below(most_ms + 1));
    let units = &cluster.servers[2];
    clock.sleep(up_to(5_000)).await;
    let copies: Vec<_> = units
        .iter()
        .map(|unit| cluster.drive(*unit).copy())
        .collect();
    clock.sleep(up_to(5_000)).await;
    let Some(victim) = whole(world, cluster, random).await else {
        return world.count("a copy was missing when everything was to stop");
    };
    for server in cluster.servers.iter().flatten() {
        world.crash(*server);
    }
    let number = units.iter().position(|unit| *unit == victim);
    let copy = copies.into_iter().nth(number.expect("it is a unit"));
    let drive = cluster.drive(victim);
    world.count(match random.below(4) {
        0 => {
            drive.lose_data(false);
            "all data lost"
        }
        1 => {
            drive.lose_data(true);
            "newest data file lost"
        }
        2 => {
            drive.cut_data(random);
            "newest data file cut"
        }
        _ => {
            drive.replace(copy.expect("one for each unit"));
            "older copy put back"
        }
    });
    let apart_ms = *pick(random, &[0, 2_000, 20_000, 120_000]);
    let mut starts: Vec<_> = cluster
        .servers
        .iter()
        .flatten()
        .map(|server| (up_to(apart_ms), *server))
        .collect();
    starts.sort_unstable();
    let mut passed = Duration::ZERO;
    for (at, server) in starts {
        clock.sleep(at.saturating_sub(passed)).await;
        passed = at;
        if let Err(why) = world.start(server).await {
            let name = world.name(server);
            world.violation(format!("{name} does not start again: {why}"));
        }
    }
}

/// Draws a unit whose data may be lost: every range that lists it lists another unit, and no copy
/// is pending.
async fn whole(world: &World, cluster: &Cluster, random: &Random) -> Option<NodeId> {
    let name = format!("observer-{}", world.now_us());
    let node = world.add_client(&name, Role::Control, 0);
    let options = Options::default().with_maintain(false);
    let log: Log = log(world, node, Role::Control, &cluster.layout, options);
    // Entries that an earlier damaged disk lost must be recovered first, or two disks have lost
    // them.
    log.control().recover().await.ok()?;
    let found = verify(&log, &VerifyOptions::default(), &|_, _| {})
        .await
        .ok()?;
    if !found.damaged.is_empty() || found.violations_total > 0 || !found.unreachable.is_empty() {
        return None;
    }
    let newest = log.newest_layout().await.ok()?;
    let layout = &newest.layout;
    let mortal: Vec<_> = layout
        .units
        .iter()
        .filter(|unit| has_others(layout, unit.identity))
        .map(|unit| unit.name.clone())
        .collect();
    if mortal.is_empty() {
        return None;
    }
    let name = pick(random, &mortal);
    cluster.servers[2]
        .iter()
        .find(|node| world.name(**node) == *name)
        .copied()
}

fn has_others(layout: &Layout, unit: Identity) -> bool {
    let mut chains = layout.chains().map(|(chain, _)| chain);
    chains.all(|chain| !chain.units.contains(&unit) || chain.units.len() > 1)
}
