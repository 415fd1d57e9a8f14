//! Alternating rounds of the cluster and the baseline.

use std::time::Duration;

use milonga_client::Log;
use milonga_host::BoxFuture;

use crate::args::LoadArguments;
use crate::baseline::{BareServers, MachineProbe};
use crate::error::{BenchError, Outcome};
use crate::meter::{RoundSample, micros_each, repeat};
use crate::report::{BenchReport, LatencyPercentiles, RoundResult, median, merged};
use crate::servers::servers_time;

/// The client of task `number`; tasks take turns.
pub(crate) fn client_of<T>(all: &[T], number: u32) -> &T {
    &all[number as usize % all.len()]
}

/// Measures `operation`, which receives the number of its task and returns whether it succeeded.
pub(crate) async fn measure<F: Future<Output = bool> + Send + 'static>(
    log: &Log,
    load: &LoadArguments,
    baseline: Option<MachineProbe>,
    operation: impl Fn(u32) -> F + Clone + Send + Sync + 'static,
) -> Outcome<BenchReport> {
    let round = || {
        let operation = operation.clone();
        let running = repeat(log.host(), load.concurrency, load.plan(), operation);
        Box::pin(running) as BoxFuture<'_, RoundSample>
    };
    measure_rounds(log, load, baseline, &round).await
}

/// Alternates rounds, the baseline first, so that the cluster never benefits from a warmer machine.
pub(crate) async fn measure_rounds<'a>(
    log: &Log,
    load: &LoadArguments,
    baseline: Option<MachineProbe>,
    measure: &(dyn Fn() -> BoxFuture<'a, RoundSample> + Send + Sync + 'a),
) -> Outcome<BenchReport> {
    let decided = log.layout().await?;
    let bare = match baseline {
        Some(probe) => Some((BareServers::start_for(log, load, probe).await?, probe)),
        None => None,
    };
    let mut spent = Some(Duration::ZERO);
    let mut ours = vec![];
    let mut theirs = vec![];
    for _ in 0..load.rounds {
        if let Some((bare, probe)) = &bare {
            theirs.push(bare.measure(*probe, load.concurrency, load.plan()).await?);
        }
        let before = servers_time(&decided.layout).await;
        ours.push(measure().await);
        let after = servers_time(&decided.layout).await;
        let round = after
            .zip(before)
            .map(|(after, before)| after.saturating_sub(before));
        spent = spent.zip(round).map(|(spent, round)| spent + round);
    }
    let operations = ours.iter().map(|sample| sample.all).sum();
    Ok(BenchReport {
        concurrency: load.concurrency,
        clients: load.clients,
        rate: load.rate,
        server_cpu_us: spent.map(|spent| micros_each(spent, operations)),
        ..combine(log, ours, &theirs, 1.0).await?
    })
}

/// Combines the rounds of a cluster with those of the baseline, of which an operation counts as
/// `worth` operations.
pub(crate) async fn combine(
    log: &Log,
    ours: Vec<RoundSample>,
    theirs: &[RoundSample],
    worth: f64,
) -> Outcome<BenchReport> {
    let own: Vec<f64> = ours.iter().map(RoundSample::per_second).collect();
    let other: Vec<f64> = theirs
        .iter()
        .map(|sample| sample.per_second() * worth)
        .collect();
    let all = merged(&ours);
    if all.operations == 0 {
        return Err(BenchError::NothingSucceeded {
            seconds: all.seconds,
            errors: all.errors,
        });
    }
    let decided = log.layout().await?;
    let open = decided.layout.open_segment();
    let rounds = own.iter().enumerate().map(|(index, rate)| RoundResult {
        ops_per_s: *rate,
        baseline_ops_per_s: other.get(index).copied(),
    });
    let mut report = BenchReport {
        chains: Some(open.chains.len()),
        replicas: Some(open.chains[0].units.len()),
        writes: Some(decided.layout.writes()),
        concurrency: 1,
        rounds: rounds.collect(),
        ..BenchReport::of(&all)
    };
    if !theirs.is_empty() {
        let theirs = merged(theirs);
        report.ratio = Some(median(&own) / median(&other));
        report.baseline_latency_us = Some(LatencyPercentiles::of(&theirs));
        report.baseline_client_cpu_us = Some(theirs.cpu_us());
    }
    Ok(report)
}
