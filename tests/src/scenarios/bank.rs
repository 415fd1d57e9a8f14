//! A bank on transactions of the store, while everything fails (I28). Clients crash at any step,
//! several consume the same partition, and retention trims the keys and the catalogue to their
//! newest snapshots. Meanwhile the log is backed up or mirrored. That copy ends at any position,
//! usually without the outcomes of its last transactions, and must hold a consistent bank, too.

mod books;
mod producer;
mod teller;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::Log;
use milonga_host::BoxFuture;
use milonga_wire::Role;

use self::books::{found_bank, read_bank};
use self::teller::{BankHistory, SharedHistory, add_tellers};
use super::backed_up_streams::BackupOperator;
use super::cluster::{Cluster, Shape};
use super::liveness::check_liveness;
use super::mirrored::Operator;
use super::transactions::kill;
use super::trimmed_objects::admin;
use super::workload::Workload;
use crate::invariants::bank::{self, Transfer};
use crate::sim::nemesis::{Nemesis, Targets};
use crate::sim::{Level, MIRROR, Profile, World};

/// Longer than any client operation and any message delay.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let profile = Profile {
            lying: false,
            ..profile
        };
        if let Err(why) = Box::pin(run(&world, &profile)).await {
            world.violation(why);
        }
    })
}

async fn run(world: &World, profile: &Profile) -> Result<(), String> {
    world.upgrade_programs();
    let random = world.random("scenario");
    let shape = Shape::draw(&random);
    let cluster = Cluster::start(world, profile, &shape).await?;
    let workload = Workload::new(world, &cluster.layout, false);
    found_bank(&admin(&workload, "founder"))
        .await
        .map_err(|why| why.to_string())?;

    // With packets, all certificates are of one cluster. A mirror needs parallel writes.
    let history = SharedHistory::default();
    let (mut backups, mut mirror) = (None, None);
    if world.level() == Level::Calls && shape.parallel && random.below(3) > 0 {
        let other = Cluster::start_as(MIRROR, world, profile, &shape).await?;
        mirror = Some(Operator::new(world, random.clone(), cluster.clone(), other));
    } else if world.level() == Level::Calls {
        let history = Arc::clone(&history);
        let operator = BackupOperator::new(&workload, move || history.lock().clone());
        backups.insert(operator).begin().await;
    }

    world.start_faults(profile.network.clone());
    let clients = add_tellers(&workload, &history).await?;
    let targets = Targets {
        servers: cluster.servers.clone(),
        clients: clients.clone(),
        clients_crash: true,
        spared: cluster.needed(),
    };
    let nemesis = Nemesis::start(world, profile, &targets);
    let every = profile.crash_every.unwrap_or(Duration::from_secs(4));
    let killer = tokio::spawn(kill(
        world.clone(),
        Arc::clone(&workload.stop),
        clients,
        every,
    ));

    let until = world.clock().now().plus(profile.busy);
    if let Some(backups) = &mut backups {
        backups
            .repeat_for(profile.busy, &[Role::Trusted, Role::Control])
            .await;
    }
    if let Some(mirror) = &mut mirror {
        // A copier that has failed leaves a prefix, too.
        let _ = mirror.copy(random.jittered(profile.busy / 2)).await;
    }
    world.clock().sleep_until(until).await;

    workload.stop.store(true, Ordering::Relaxed);
    // A failed task has been reported as a panic.
    let _ = killer.await;
    nemesis.stop().await;
    world.clock().sleep(QUIET).await;
    check_liveness(&Workload::new(world, &cluster.layout, false), &cluster).await;

    let log = admin(&workload, "auditor");
    if let Err(error) = log.control().reconfigure("audit", None).await {
        world.note(&format!("the auditor cannot recover the cluster: {error}"));
    }
    // An operation may have waited for that.
    world.clock().sleep(QUIET).await;
    for _ in log.stream_trims().await.unwrap_or_default() {
        world.count("stream trimmed by retention");
    }

    let all = history.lock().clone();
    audit(world, &log, all.clone(), &all, "bank audited").await?;
    if let Some(backups) = backups {
        let restored = backups.restore(profile).await?;
        audit(
            world,
            &restored.log,
            restored.known.unwrap_or_default(),
            &all,
            "restored bank audited",
        )
        .await?;
    }
    if let Some(mut mirror) = mirror
        && mirror.promote(false, QUIET).await.is_some()
    {
        audit(
            world,
            &mirror.connect(QUIET).1,
            BankHistory::default(),
            &all,
            "mirrored bank audited",
        )
        .await?;
    }
    Ok(())
}

/// Checks a log that has all of `known`. It may have the other transfers, but only as a whole.
async fn audit(
    world: &World,
    log: &Log,
    mut known: BankHistory,
    all: &BankHistory,
    event: &'static str,
) -> Result<(), String> {
    let later = all.transfers[known.transfers.len()..].iter();
    known.transfers.extend(later.map(|it| Transfer {
        is_committed: it.is_committed.filter(|is_committed| !is_committed),
        place: None,
        ..*it
    }));

    let (records, state) = read_bank(log)
        .await
        .map_err(|why| format!("I28: no {event}: {why}"))?;
    known.states.push(state);
    for violation in bank::check(&known.transfers, &records, &known.states) {
        world.violation(format!("{violation} ({event})"));
    }
    if records.iter().any(|it| !it.is_empty()) {
        world.count(event);
    }
    Ok(())
}
