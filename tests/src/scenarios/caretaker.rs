//! The binary's caretaker, on simulated machines.
//!
//! A caretaker gets the reports of one layout server, as in the binary. But it has a node of its
//! own, so it may also crash, freeze or be cut off while that server runs. Reports are only hints:
//! in half of the runs all are lost, and the caretakers must find each failure by themselves. Those
//! of slow appends arrive in all runs, since clients repeat them at every layout server.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use milonga_client::control::{ChangeError, PlanError};
use milonga_client::{Log, Options};
use milonga_host::sync::watch;
use milonga_host::{BoxFuture, Host, Random, Service};
use milonga_layout::{LayoutConfig, ReceivedReport, ReportList};
use milonga_node::caretaker::{Caretaker, CaretakerHealth};
use milonga_wire::{Caller, Role, ServerName};

use super::cluster::{Cluster, LayoutProcess};
use super::workload::{NoService, Workload};
use crate::sim::faults::{flip, pick};
use crate::sim::{Machine, NodeId, World};

/// Adds the caretaker of the layout server at `index`, not yet started. It works until the clients
/// are told to stop. If there is no such server, it gets no reports.
pub fn add_caretaker(workload: &Workload, cluster: &Cluster, index: usize) -> NodeId {
    let name = format!("k-{}", index + 1);
    let gets_reports = flip(&workload.world.random("reports"));
    let machine = CaretakerMachine {
        workload: workload.clone(),
        name: name.parse().expect("a server name"),
        server: cluster.layout_process(index),
        gets_reports,
    };
    workload
        .world
        .add_server(&name, Role::Control, 0, Arc::new(machine))
}

struct CaretakerMachine {
    workload: Workload,
    name: ServerName,
    server: Option<LayoutProcess>,
    gets_reports: bool,
}

impl Machine for CaretakerMachine {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        let caller = Caller::new(
            self.workload.world.cluster(),
            Role::Control,
            self.name.clone(),
        );
        let options = Options::default()
            .with_call(Duration::from_millis(*pick(&host.random, &[200, 1_000])))
            .with_reconfigure(false);
        let tasks = host.tasks.clone();
        let log = Log::new(host, caller, self.workload.layout.clone(), options);
        let workload = self.workload.clone();
        let server = self
            .server
            .clone()
            .map(|server| (server, self.gets_reports));
        tasks.spawn(async move {
            let goes_on = || !workload.stop.load(Ordering::Relaxed);
            take_care(&workload.world, &log, server, &goes_on).await;
        });
        Box::pin(std::future::ready(Ok(
            Arc::new(NoService) as Arc<dyn Service>
        )))
    }

    fn crashed(&self, _: &Random) {}
}

/// Runs a caretaker for as long as `goes_on` says so after each check. It gets the reports of
/// `server`; if that comes with false, only those of slow appends.
pub async fn take_care(
    world: &World,
    log: &Log,
    server: Option<(LayoutProcess, bool)>,
    goes_on: &(dyn Fn() -> bool + Sync),
) {
    let reports = Arc::new(ReportList::new(LayoutConfig::REPORTS_MAX));
    let health = CaretakerHealth {
        status: watch::Sender::default(),
        server: Weak::new(),
        credentials: None,
    };
    let caretaker = Caretaker::new(log, Arc::clone(&reports), health).expect("a control client");
    let relay = async {
        if let Some((server, gets_reports)) = server {
            relay_reports(world, server, gets_reports, &reports).await;
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = relay => {}
        () = caretaker.run_while(goes_on) => {}
    }
}

/// Passes on the reports that `server` gets, through all its restarts.
async fn relay_reports(
    world: &World,
    mut server: LayoutProcess,
    gets_reports: bool,
    to: &ReportList,
) {
    loop {
        // The service itself must not be held: it has to end when its machine crashes.
        let list = server.borrow_and_update().upgrade().map(|it| it.reports());
        let next = async {
            let list = list?;
            loop {
                tokio::select! {
                    biased;
                    received = list.next(), if gets_reports => return Some(received),
                    () = list.slow_appends().notified() => to.slow_appends().notify_one(),
                }
            }
        };
        let received = tokio::select! {
            biased;
            Ok(()) = server.changed() => continue,
            Some(received) = next => received,
            else => return,
        };
        for ReceivedReport { by, report } in received {
            world.count("report reached a caretaker");
            to.note(by, report).expect("the server has checked it");
        }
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
        _ => "change failed: another reason",
    });
}
