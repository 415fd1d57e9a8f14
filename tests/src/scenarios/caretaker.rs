//! A caretaker: the checks that run beside each layout server, with their real pauses. It gets no
//! reports from clients, so it finds each failure by itself.
//!
//! It runs on a machine, so it may crash at any step, and there may be several of them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::control::{self, ChangeError, ClusterWatchdog, PlanError};
use milonga_client::{Log, Options};
use milonga_host::{BoxFuture, Host, Random, Service};
use milonga_wire::{Caller, Role, ServerName};

use super::workload::{NoService, Workload};
use crate::sim::Machine;
use crate::sim::faults::pick;

/// The machine of one such client.
pub struct CaretakerMachine {
    /// State shared by all clients of the run.
    pub workload: Workload,
    /// Its name.
    pub name: ServerName,
}

impl Machine for CaretakerMachine {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        let caller = Caller::new(
            self.workload.world.cluster(),
            Role::Control,
            self.name.clone(),
        );
        let options = Options {
            call: Duration::from_millis(*pick(&host.random, &[200, 1_000])),
            reconfigure: false,
            ..Options::default()
        };
        let tasks = host.tasks.clone();
        let log = Log::new(host, caller, self.workload.layout.clone(), options);
        tasks.spawn(keep(self.workload.clone(), log));
        Box::pin(std::future::ready(Ok(
            Arc::new(NoService) as Arc<dyn Service>
        )))
    }

    fn crashed(&self, _: &Random) {}
}

/// Takes care of the cluster until the clients are told to stop.
async fn keep(workload: Workload, log: Log) {
    take_care(&log, || !workload.stop.load(Ordering::Relaxed)).await;
}

/// Takes care of the cluster for as long as `goes_on` says so after each check.
pub async fn take_care(log: &Log, goes_on: impl Fn() -> bool) {
    let Host { clock, random, .. } = log.host();
    let checks = async {
        let mut watchdog = ClusterWatchdog::new(log);
        while goes_on() {
            clock
                .sleep(random.jittered(ClusterWatchdog::INTERVAL))
                .await;
            watchdog.check().await;
        }
    };
    tokio::select! {
        biased;
        () = checks => {}
        () = control::replace_slow_units(log) => {}
    }
}

/// Counts failed changes by cause, to show which causes the runs have met.
pub fn note(workload: &Workload, what: &str, error: &ChangeError) {
    workload.world.note(&format!("{what}: {error}"));
    workload.world.count(match error {
        ChangeError::Layouts(_) => "change failed: no layout",
        ChangeError::Plan(PlanError::NoCompleteUnit { .. }) => "change failed: no complete unit",
        ChangeError::Plan(PlanError::Missing(_)) => "change failed: a unit is missing",
        ChangeError::Plan(PlanError::NotEmpty(_)) => "change failed: a joining unit is not empty",
        ChangeError::Plan(PlanError::Damaged { .. }) => {
            "change failed: a remaining unit is damaged"
        }
        ChangeError::Plan(PlanError::Refused(_)) => "change failed: refused",
        ChangeError::Plan(PlanError::EndUnknown(_)) => "change failed: end unknown",
        ChangeError::Plan(PlanError::TooManySegments) => "change failed: too many segments",
        ChangeError::Server(_) => "change failed: a server did not answer",
        ChangeError::Unproved(_) => "change failed: unproved",
        ChangeError::Copy(_) => "change failed: a copy stopped",
        ChangeError::Stuck { .. } => "change failed: a copy is stuck",
        ChangeError::NotHeld { .. } => "change failed: the history is not held",
        ChangeError::NoSequencer(_) => "change failed: no sequencer",
        ChangeError::Unconfirmed(_) => "change failed: unconfirmed",
        ChangeError::Plan(PlanError::TooFewReplicas { .. }) => "change failed: too few replicas",
        ChangeError::LayoutsForgotten { .. } => "change failed: layouts are forgotten",
        ChangeError::Outranked => "change failed: outranked",
        ChangeError::NoMajority { .. } => "change failed: no majority",
    });
}
