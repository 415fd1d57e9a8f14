//! An operator removes chains and drains their units without a spare, so closed segments move to
//! the open chains (P12). Meanwhile streams are trimmed, everything fails, and units crash during
//! the copies. The drained units are then ended, and the audit must find every record without them.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::ChangeRequest;
use milonga_client::control::caretaking::{self, LayoutEdit};
use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{Role, TermCause};

use super::audit::audit;
use super::churn::add_churn;
use super::cluster::{Cluster, Shape, log};
use super::inspection::inspect_whole;
use super::lost_unit::{clients, is_copy};
use super::records;
use super::workload::Workload;
use crate::sim::faults::{flip, pick};
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Profile, World};

/// Longer than any client operation and any message delay.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let profile = Profile {
            lying: false,
            file_bytes: Some(64 << 10),
            ..profile
        };
        let shape = Shape {
            chains: 2 + random.below(3),
            replicas: *pick(&random, &[1, 2, 2, 3]),
            ..Shape::draw(&random)
        };
        let cluster = match Cluster::start(&world, &profile, &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        let mut workload = Workload::new(&world, &cluster.layout, random.below(4) == 0);
        workload.trims_streams = true;
        add_churn(&workload, &cluster);
        world.start_faults(profile.network.clone());
        let targets = Targets {
            servers: cluster.servers.clone(),
            clients: clients(&world, &workload, &cluster, &profile, &random).await,
            clients_crash: true,
            spared: vec![],
        };
        let nemesis = Nemesis::start(&world, &profile, &targets);
        let node = world.add_client("operator", Role::Admin, 0);
        let options = Options::default().with_deadline(Duration::from_secs(3));
        let log = log(&world, node, Role::Admin, &cluster.layout, options);
        let clock = world.clock();
        let began = clock.now();
        while clock.now().since(began) < profile.busy {
            clock
                .sleep(Duration::from_millis(random.below(1_500)))
                .await;
            tokio::join!(biased; shrink(&world, &log, &random), crash_at_copy(&world, &cluster, &random));
        }
        nemesis.stop().await;
        // This continues a move that the faults have interrupted.
        shrink(&world, &log, &random).await;
        workload.stop.store(true, Ordering::Relaxed);
        clock.sleep(QUIET).await;
        end_drained_units(&world, &log, &cluster).await;
        audit(&world, &workload, &cluster).await;
        inspect_whole(&world, &log).await;
    })
}

/// Drains a unit of closed segments only. Without one, removes a chain.
async fn shrink(world: &World, log: &Log, random: &Random) {
    let Ok(newest) = log.newest_layout().await else {
        return;
    };
    let open = &newest.layout.open_segment().chains;
    let mut units = newest.layout.units.iter();
    let closed_only = units.find(|unit| !open.iter().any(|it| it.units.contains(&unit.identity)));
    if let Some(unit) = closed_only {
        let drain = ChangeRequest::Drain {
            unit: unit.name.to_string(),
        };
        if let Err(why) = log.control().apply(&drain, "fewer units").await {
            world.note(&format!("drain: {why}"));
            world.count("drain failed");
        }
    } else if open.len() > 1 {
        let edit = LayoutEdit {
            without: BTreeSet::from([random.below(open.len() as u64) as usize]),
            stripe_width: flip(random).then(|| *pick(random, &[1, 2, 16, 64])),
            ..LayoutEdit::default()
        };
        if caretaking::change(log, &edit, "fewer chains").await.is_ok() {
            world.count("chain removed");
        }
    }
}

/// Sometimes restarts a unit at one of the next copies.
async fn crash_at_copy(world: &World, cluster: &Cluster, random: &Random) {
    let unit = *pick(random, &cluster.servers[2]);
    let copy = world.request(is_copy, random.below(6));
    if flip(random)
        && world
            .clock()
            .within(Duration::from_secs(1), copy)
            .await
            .is_ok()
        && world.is_up(unit)
    {
        world.count("struck at a copy");
        world.crash(unit);
        cluster.drive(unit).start(world, unit).await;
    }
}

/// Counts the moves, and ends the units that the newest layout does not name.
async fn end_drained_units(world: &World, log: &Log, cluster: &Cluster) {
    let Ok(newest) = log.newest_layout().await else {
        return;
    };
    let layout = &newest.layout;
    for pair in records::history(log.host(), world, &cluster.layout, layout.term)
        .await
        .windows(2)
    {
        let [old, new] = [&pair[0].layout, &pair[1].layout];
        if new.origin.cause == TermCause::SegmentsMoved {
            let has_moved = old.segments[0].chains.len() != new.segments[0].chains.len();
            world.count(if has_moved {
                "segments moved"
            } else {
                "move without effect"
            });
        }
    }
    for unit in &cluster.servers[2] {
        let mut named = layout
            .units
            .iter()
            .chain(&layout.spares)
            .chain(&layout.removed);
        if !named.any(|it| it.name == world.name(*unit)) {
            world.bury(*unit);
        }
    }
}
