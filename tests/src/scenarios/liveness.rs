//! I19: once faults have stopped and enough servers answer, appends go on within five seconds, and
//! the cluster returns to full replication. Only a caretaker may help: the appends come from a
//! writer, which cannot change layouts.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_client::control::ChangeRequest;
use milonga_client::control::caretaking;
use milonga_client::{Log, Options};
use milonga_host::join_all;
use milonga_wire::{Identity, Layout, Role, ServerEntry, ServerState};

use super::caretaker::take_care;
use super::cluster::{Cluster, log};
use super::damage::{has_lost_position, repair};
use super::records;
use super::workload::{Client, Workload};
use crate::sim::World;

const APPENDS_WITHIN: Duration = Duration::from_secs(5);
/// Round trips between regions that come on top: a removed unit returns in two terms and a reset.
const WIDE_ROUND_TRIPS: u32 = 50;
/// Removed units return one minute after they answer, and later if they failed repeatedly.
const REPLICATION_WITHIN: Duration = Duration::from_mins(40);

/// Checks I19 with a caretaker of its own. If too few units are left for `min-replicas`, an
/// operator lowers that first, as `cluster status` advises.
pub async fn check_liveness(workload: &Workload, cluster: &Cluster) {
    let world = &workload.world;
    let (_, caretaker) = connect(workload, cluster, Role::Control);
    let layout = match caretaker.newest_layout().await {
        Ok(newest) => newest.layout.clone(),
        Err(error) => return world.violation(format!("I19: no layout: {error}")),
    };
    if layout.settings.is_mirror() {
        return;
    }
    let (lacking, outside) =
        count_units(world, &caretaker, &layout, layout.settings.needed()).await;
    if lacking > outside.len() {
        world.count("too few units are left");
        let request = ChangeRequest::MinReplicas(1);
        if let Err(error) = caretaker.control().apply(&request, "too few units").await {
            return world.violation(format!("min-replicas cannot be lowered: {error}"));
        }
    }
    let is_checking = AtomicBool::new(true);
    let checks = async {
        check_appends(workload, cluster).await;
        check_replication(workload, cluster, REPLICATION_WITHIN).await;
        is_checking.store(false, Ordering::Relaxed);
    };
    let goes_on = || is_checking.load(Ordering::Relaxed);
    // Without reports: I19 must hold even if all are lost.
    tokio::join!(biased; checks, take_care(world, &caretaker, None, &goes_on));
}

/// Checks that an append to all chains is acknowledged within five seconds, in one region.
pub(super) async fn check_appends(workload: &Workload, cluster: &Cluster) {
    let world = &workload.world;
    let began = world.clock().now();
    let waited = || world.clock().now().since(began);
    let (process, log) = connect(workload, cluster, Role::Trusted);
    let count = log.layout().await.map_or(1, |decided| {
        let open = decided.layout.open_segment();
        1 + u64::from(open.stripe_width) * (open.chains.len() as u64 - 1)
    });
    let writer = Client::new(
        workload.clone(),
        process,
        log.with_deadline(Duration::from_secs(1)),
    );
    let farthest = cluster
        .servers
        .iter()
        .flatten()
        .map(|server| world.distance(*server))
        .max();
    let round_trip = 4 * farthest.unwrap_or_default();
    let limit = APPENDS_WITHIN + WIDE_ROUND_TRIPS * round_trip;
    let mut is_appended = false;
    while !is_appended && waited() < 4 * limit {
        is_appended = writer.try_append(count).await;
        world.clock().sleep(Duration::from_millis(10)).await;
    }
    if waited() > limit {
        world.violation(format!(
            "I19: no append for {:?} after the faults",
            waited()
        ));
    }
}

/// Waits until the cluster has as many replicas as its units allow.
pub(super) async fn check_replication(workload: &Workload, cluster: &Cluster, within: Duration) {
    let world = &workload.world;
    let mut began = world.clock().now();
    let mut was_helped = false;
    let (_, log) = connect(workload, cluster, Role::Trusted);
    loop {
        let lacking = match log.newest_layout().await {
            Ok(newest) => match missing_replicas(world, &log, &newest.layout).await {
                None => unused_unit(world, &log, &newest.layout).await,
                lacking => lacking,
            },
            Err(error) => Some(error.to_string()),
        };
        let Some(why) = lacking else { return };
        if world.clock().now().since(began) > within {
            let (_, operator) = connect(workload, cluster, Role::Admin);
            if was_helped || !has_lost_position(&operator).await {
                return world.violation(format!("I19: still under-replicated: {why}"));
            }

            world.count("a lost position waits for an operator");
            repair(world, &operator).await;
            (began, was_helped) = (world.clock().now(), true);
        }
        world.clock().sleep(Duration::from_secs(2)).await;
    }
}

/// A new client that changes no layout by itself, and the number of its process.
pub(super) fn connect(workload: &Workload, cluster: &Cluster, role: Role) -> (u64, Log) {
    let process = workload.processes.fetch_add(1, Ordering::Relaxed);
    let name = format!("{}{role}-{process}", cluster.prefix);
    let node = workload.world.add_client(&name, role, 0);
    let options = Options::default().with_reconfigure(false);
    (
        process,
        log(&workload.world, node, role, &cluster.layout, options),
    )
}

/// The number of working units that the open chains lack to have `wanted` each, and the working
/// units outside them.
async fn count_units<'a>(
    world: &World,
    log: &Log,
    layout: &'a Layout,
    wanted: u16,
) -> (usize, Vec<&'a ServerEntry>) {
    let all = layout
        .units
        .iter()
        .chain(&layout.spares)
        .chain(&layout.removed);
    let working = join_all(all.map(|unit| async move {
        let now = records::describe(log.host(), world, &unit.name)
            .await
            .ok()?;
        (now.state != ServerState::Failed).then_some((unit, now.identity))
    }));
    let mut outside: Vec<_> = working.await.into_iter().flatten().collect();
    let mut lacking = 0;
    for chain in &layout.open_segment().chains {
        let before = outside.len();
        outside.retain(|(_, identity)| !chain.units.contains(identity));
        lacking += usize::from(wanted).saturating_sub(before - outside.len());
    }
    (lacking, outside.into_iter().map(|(unit, _)| unit).collect())
}

/// Names a working unit that a short chain could have. With several chains, a unit of closed
/// segments may be needed where it is.
async fn unused_unit(world: &World, log: &Log, layout: &Layout) -> Option<String> {
    let (lacking, outside) = count_units(world, log, layout, layout.settings.replicas).await;
    let has_one_chain = layout.segments.iter().all(|it| it.chains.len() == 1);
    let is_free = |unit: &&ServerEntry| has_one_chain || layout.unit(unit.identity).is_none();
    let unit = outside.into_iter().find(is_free).filter(|_| lacking > 0)?;
    let kept = caretaking::find_sole_copies(log, APPENDS_WITHIN).await;
    if kept.iter().any(|(it, _)| it.name == unit.name) && has_no_witness(log, layout, unit).await {
        world.count("a unit is kept for lack of a witness");
        return None;
    }
    let reasons: String = kept
        .iter()
        .map(|(unit, holds)| format!("; {} {holds}", unit.name))
        .collect();
    Some(format!(
        "a chain is short, and {} answers{reasons}",
        unit.name
    ))
}

/// True if all other units of its last open chain have restarted since `unit` was removed. Then no
/// unit can prove that the records which only it holds were never acknowledged.
async fn has_no_witness(log: &Log, now: &Layout, unit: &ServerEntry) -> bool {
    for term in (0..now.term.0).rev() {
        let Some(then) = log
            .layout_of(milonga_wire::Term(term))
            .await
            .map(|it| it.layout)
        else {
            break;
        };
        let mut chains = then.open_segment().chains.iter();
        if let Some(chain) = chains.find(|chain| chain.units.contains(&unit.identity)) {
            let mut others = then
                .units_of(chain)
                .filter(|it| it.identity != unit.identity);
            return others.all(|it| now.unit(it.identity) != Some(it));
        }
    }
    false
}

/// Describes why the cluster has fewer replicas than its running units allow.
pub(super) async fn missing_replicas(world: &World, log: &Log, layout: &Layout) -> Option<String> {
    let mut alive: BTreeSet<Identity> = BTreeSet::new();
    for server in layout.units.iter().chain(&layout.spares) {
        let found = records::describe(log.host(), world, &server.name).await;
        alive.extend(found.ok().map(|found| found.identity));
    }
    // A failed spare may still be in the layout, but cannot be copied to.
    let gaps = caretaking::gaps(layout);
    let is_there = |gap: &&caretaking::MissingCopy| alive.contains(&gap.unit.identity);
    if let Some(gap) = gaps.iter().find(is_there) {
        return Some(format!("{} lacks {}", gap.unit.name, gap.stripes.span));
    }
    for (chain, stripes) in layout.chains() {
        if chain.unreachable {
            return Some(format!("{} is out of reach", stripes.span));
        }
        let gone = layout
            .units_of(chain)
            .find(|unit| !alive.contains(&unit.identity));
        if let Some(gone) = gone {
            let all = layout
                .units_of(chain)
                .map(|unit| unit.name.as_str())
                .collect::<Vec<_>>()
                .join(" > ");
            return Some(format!(
                "{} is down and listed for {}: {all}",
                gone.name, stripes.span
            ));
        }
    }
    let replicas = usize::from(layout.settings.replicas);
    let short = layout
        .open_segment()
        .chains
        .iter()
        .filter(|chain| chain.units.len() < replicas)
        .count();
    let ready = layout
        .spares
        .iter()
        .find(|spare| alive.contains(&spare.identity));
    match ready {
        Some(spare) if short > 0 => Some(format!(
            "{short} chains are short, and {} is ready",
            spare.name
        )),
        Some(_) | None => None,
    }
}
