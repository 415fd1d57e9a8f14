//! One run: a cluster and its front ends, clients, and faults of all of them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use milonga_host::{Clock, Random};
use serde::Serialize;

use super::front_ends::{FrontEndProcesses, MachineFrontEnds};
use super::{Answer, FrontEnds, History, Progress, check, record};
use crate::faults::Faults;
use crate::run::{RunOptions, enough, start_cluster, stopping};

const FRONT_ENDS: usize = 3;

/// The report on a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct EtcdReport {
    /// Seed of all random choices.
    pub seed: u64,
    /// Number of requests for a key.
    pub operations: usize,
    /// Those of them that changed nothing, because of an error.
    pub refused: usize,
    /// Those whose outcome the client does not know.
    pub unknown: usize,
    /// Number of changes.
    pub revisions: usize,
    /// Number of leases that were granted or renewed.
    pub renewals: usize,
    /// Number of faults by kind.
    pub faults: BTreeMap<String, u64>,
    /// Violated promises.
    pub violations: Vec<String>,
}

impl EtcdReport {
    /// Checks `history`.
    pub(super) fn of(seed: u64, history: &History, faults: BTreeMap<String, u64>) -> Self {
        let count = |is_it: fn(&Answer) -> bool| {
            let answers = history.operations.iter().map(|operation| &operation.answer);
            answers.filter(|answer| is_it(answer)).count()
        };
        Self {
            seed,
            operations: history.operations.len(),
            refused: count(|answer| matches!(answer, Answer::Refused)),
            unknown: count(|answer| matches!(answer, Answer::Unknown)),
            revisions: history.watched[0].len(),
            renewals: history.renewals.len(),
            faults,
            violations: check(history),
        }
    }

    /// The report as text.
    pub fn text(&self) -> String {
        let Self {
            operations,
            refused,
            unknown,
            revisions,
            renewals,
            ..
        } = self;
        let mut text = format!(
            "{operations} operations ({refused} refused, {unknown} unknown), {revisions} \
             revisions, {renewals} renewals of leases\n"
        );
        for (fault, count) in &self.faults {
            let _ = writeln!(text, "{count} x {fault}");
        }
        for violation in &self.violations {
            let _ = writeln!(text, "{violation}");
        }
        let _ = writeln!(text, "{} violations", self.violations.len());
        text
    }
}

/// Runs it in `dir`.
///
/// # Errors
/// If the cluster does not recover.
pub async fn run(
    wanted: &RunOptions,
    dir: &Path,
    say: impl Fn(std::fmt::Arguments<'_>),
) -> Result<EtcdReport> {
    let random = Random::seeded(wanted.seed);
    let (cluster, disks) = start_cluster(wanted, dir)?;
    let (front_ends, processes): (Arc<dyn FrontEnds>, _) =
        if let Some(addresses) = cluster.etcd_addresses() {
            (Arc::new(MachineFrontEnds(addresses)), None)
        } else {
            let file = cluster.file("trusted.toml");
            let processes = FrontEndProcesses::start_all(&wanted.milonga, file, FRONT_ENDS).await?;
            (processes.clone(), Some(processes))
        };

    let faults = Faults::new(disks);
    if wanted.calm {
        faults.stop();
    }
    let draw = || Random::seeded(random.next());
    let progress = Progress::default();
    let clock = Clock::real();
    let watch = async {
        enough(wanted, || Ok(progress.answered()), &faults, &say).await?;
        faults.stop();
        progress.stop();
        Ok(())
    };
    let clients = async {
        let random = draw();
        let pause = Duration::from_millis(wanted.pause);
        let clients = (wanted.clients, pause);
        Ok(record(front_ends.clone(), &clock, &random, clients, &progress).await)
    };
    let of_front_ends = async {
        match &processes {
            Some(fleet) => stopping(&faults, faults.of_fleet(&**fleet, draw())).await,
            None => Ok(()),
        }
    };

    let (history, (), (), ()) = tokio::try_join!(
        clients,
        watch,
        stopping(
            &faults,
            faults.of_servers(&cluster, draw(), wanted.outages_one_in())
        ),
        of_front_ends,
    )?;
    say(format_args!("waiting for the cluster to recover"));
    cluster.wait_until_healthy().await?;
    cluster.verify().await?;
    cluster.stop()?;
    Ok(EtcdReport::of(wanted.seed, &history, faults.made().clone()))
}
