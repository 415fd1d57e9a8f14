//! The audit at the end of a run: faults have stopped, every process runs, and every acknowledged
//! record must be there.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::{EntryKind, Options};
use milonga_wire::{Position, Role, StreamId};

use super::cluster::{Cluster, log};
use super::damage::repair;
use super::inspection::inspect;
use super::liveness::check_liveness;
use super::records;
use super::workload::{Client, STREAMS, Workload};
use crate::history::{Observation, Operation};
use crate::invariants;
use crate::sim::World;

/// Maximum time until a cluster with all processes running serves again.
const RECOVERY_MAX: Duration = Duration::from_secs(120);

/// Positions read at a time.
const PAGE: u64 = 256;

/// Reads everything with new clients, then checks the whole history against all invariants.
pub async fn audit(world: &World, workload: &Workload, cluster: &Cluster) {
    check_liveness(workload, cluster).await;
    let auditors = workload.processes.load(Ordering::Relaxed);
    read_everything(world, workload, cluster).await;
    let history = workload.history.operations();
    let mut violations = invariants::check(&history);
    violations.extend(open_ends(&history, auditors));
    let links = workload.history.links();
    violations.extend(invariants::streams::check_links(&links));
    violations.extend(invariants::collection::check_dead(&history, &links));
    for violation in violations {
        world.violation(violation);
    }
}

/// Finds positions below the end without a definite content. With all processes running and honest
/// disks, everything that a crash left open is recovered or filled by now.
fn open_ends(history: &[Operation], auditors: u64) -> Vec<String> {
    let audits = history.iter().filter(|read| read.client >= auditors);
    audits
        .flat_map(Operation::seen)
        .filter(|(_, seen)| matches!(seen, Observation::Unknown | Observation::Unwritten))
        .map(|(position, seen)| format!("position {position} is still {seen:?} in the audit"))
        .collect()
}

/// Recovers the cluster with a new control client, appends, and reads everything; then reads
/// everything again with a new writer.
async fn read_everything(world: &World, workload: &Workload, cluster: &Cluster) {
    for (name, role) in [("auditor-1", Role::Control), ("auditor-2", Role::Trusted)] {
        let process = workload.processes.fetch_add(1, Ordering::Relaxed);
        let node = world.add_client(&format!("{}{name}", cluster.prefix), role, 0);
        // Without a background supervisor: a term begun during the inspection would look like an
        // error, and one begun last might stay unfinished.
        let options = Options::default()
            .with_deadline(RECOVERY_MAX)
            .with_maintain(false);
        let log = log(world, node, role, &cluster.layout, options);
        let auditor = Client::new(workload.clone(), process, log.clone());
        let Some(end) = auditor.end().await else {
            return world.violation(format!("{name}: no end after {RECOVERY_MAX:?} of calm"));
        };
        auditor.append(1, &[]).await;
        let Some(end) = auditor.end().await.map(|later| later.max(end)) else {
            return world.violation(format!("{name}: no end after an append"));
        };
        // A lying disk may have forgotten a trim, too. A restarted unit learns it again, in the
        // background, when a term lists it (H46).
        if role == Role::Control && cluster.has_lying_disks() {
            if let Err(error) = log.control().reconfigure("audit", None).await {
                world.violation(format!("{name} cannot recover the cluster: {error}"));
            }
            if let Err(error) = log.control().recover().await {
                world.violation(format!("{name} cannot restore: {error}"));
            }
        }
        let mut from = Position::FIRST;
        while from < end {
            let count = end.since(from).min(PAGE);
            let Some(next) = auditor.read_from(from, count).await else {
                return world.violation(format!("{name}: position {from} cannot be read"));
            };
            from = next;
        }
        world.note(&format!("{name} read everything below {end}"));
        for stream in STREAMS.map(StreamId::of_name) {
            auditor.read_stream(stream, true).await;
        }
        // H12: a read above the end uses no position up. Otherwise the inspection finds it.
        let above = log.read(end.plus(3)).await.map(|entry| entry.kind);
        if !matches!(above, Ok(EntryKind::Unwritten)) {
            world.violation(format!("{name}: above the end there is {above:?}"));
        }
        // A server that restarted last may not have been called yet; `reconfigure` asks all of
        // them. And without a background supervisor, the losses of a lying disk need an explicit
        // repair.
        if role == Role::Control {
            if let Err(error) = log.control().reconfigure("audit", None).await {
                world.violation(format!("{name} cannot recover the cluster: {error}"));
            }
            if repair(world, &log).await.is_some()
                && let Some(damage) = repair(world, &log).await
            {
                world.violation(format!("{name} cannot repair: {damage}"));
            }
        }
        inspect(world, &log, end).await;
        if role == Role::Control
            && let Ok(newest) = log.newest_layout().await
        {
            let term = newest.layout.term;
            let history = records::history(log.host(), world, &cluster.layout, term).await;
            for address in &cluster.layout {
                let own =
                    records::history(log.host(), world, std::slice::from_ref(address), term).await;
                if let Some(other) = own
                    .iter()
                    .find(|own| history.iter().all(|it| it.layout != own.layout))
                {
                    world.violation(format!(
                        "I20: {address} has another layout of term {}",
                        other.layout.term
                    ));
                }
            }
            let trimmed = invariants::trim::asked_before(&workload.history.operations(), u64::MAX);
            for violation in invariants::layouts::check(&history, trimmed) {
                world.violation(violation);
            }
        }
    }
}
