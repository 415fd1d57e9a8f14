//! The caretaker: a control client that keeps the cluster healthy. It runs beside a layout server,
//! in the binary and in the simulator alike.
//!
//! Its reconciler restores appends and copies, and places the servers of machines. Beside that, it
//! fills reported holes, leaves out servers that hold up appends, writes due snapshots, trims the
//! log, and moves the sequencer to the region of most clients. It compares replicas and histories,
//! and exports the cluster's status as metrics. Several caretakers may act at once: each step is
//! idempotent.

mod grants;
mod placement;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use metrics::{describe_gauge, gauge};
use milonga_client::Log;
use milonga_client::control::caretaking::{
    Alarms, Reconciler, RoundOutcome, eject_outliers, set_other_histories_aside,
};
use milonga_client::control::transfer::pending_restore;
use milonga_client::verify::BackgroundComparison;
use milonga_host::restart::restart_after_panic;
use milonga_host::sync::watch;
use milonga_host::{BoxFuture, Credentials, Moment};
use milonga_layout::{LayoutService, ReceivedReport, ReportList};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::retention::{DIVERGED_CURSOR, RetentionTask};
use milonga_objects::{Cursors, Objects};
use milonga_wire::{CaretakerStatus, HealthReport, Position, Role, ServerName, SpaceClass, Span};
use tokio::sync::mpsc;

use self::grants::answer_grants;
use self::placement::SequencerPlacement;
use crate::status::{ClusterHealth, ClusterStatus};

/// Time without a read of the layout after which `cluster status` names the caretaker.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// Interval between two updates of the metrics of the cluster's status.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between two steps of the comparison of replicas.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(5);
/// Most positions resolved per report; readers report the rest again.
const RESOLVED_MAX: u64 = 65_536;
/// Reports of holes that are handled at a time, and that may wait.
const HOLE_REPORTS_MAX: usize = 16;

/// Tells `cluster status` of a caretaker's own problems.
pub struct CaretakerHealth {
    /// Receives the problems after each round. The layout server passes them on.
    pub status: watch::Sender<CaretakerStatus>,
    /// Its layout server. While that does not vote, as before `cluster init`, no layout is
    /// expected.
    pub server: Weak<LayoutService>,
    /// The caretaker's certificate, if its network uses one.
    pub credentials: Option<Credentials>,
}

/// A client with this role may not change layouts, so it cannot be a caretaker.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error(
    "`caretaker-cert` is a {0} certificate; issue one with `milonga certs issue --role control`"
)]
pub struct CaretakerRoleError(pub Role);

/// Keeps a cluster healthy for as long as [`Caretaker::run`] is polled.
pub struct Caretaker {
    log: Log,
    reports: Arc<ReportList>,
    reconciler: Reconciler,
    placement: SequencerPlacement,
    health: CaretakerHealth,
    /// Time of the last read of the layout, or of the last round while its server was not ready.
    last_read: Moment,
}

impl Caretaker {
    /// Creates a caretaker that acts through `log`, on the `reports` of its layout server.
    ///
    /// # Errors
    /// [`CaretakerRoleError`] unless `log` has the control role, or a higher one.
    pub fn new(
        log: &Log,
        reports: Arc<ReportList>,
        health: CaretakerHealth,
    ) -> Result<Self, CaretakerRoleError> {
        let role = log.caller().role;
        if !role.includes(Role::Control) {
            return Err(CaretakerRoleError(role));
        }

        // Terms are started by the reconciler, not by errors while holes are filled.
        let log = log.with_options(log.options().clone().with_reconfigure(false));
        Ok(Self {
            reconciler: Reconciler::new(&log),
            last_read: log.host().clock.now(),
            log,
            reports,
            placement: SequencerPlacement::default(),
            health,
        })
    }

    /// Supervises the cluster and trims the log until the future is dropped.
    pub fn run(self) -> BoxFuture<'static, ()> {
        self.run_while(&|| true)
    }

    /// Like [`Caretaker::run`], but asks `goes_on` before each round of the reconciler, and
    /// returns once that is false. It abandons no term that it has begun.
    pub fn run_while(self, goes_on: &(dyn Fn() -> bool + Sync)) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let log = self.log.clone();
            let clock = &log.host().clock;
            let reports = Arc::clone(&self.reports);
            let (holes, reported) = mpsc::channel(HOLE_REPORTS_MAX);

            let alarms = self.reconciler.alarms();
            let rounds = restart_after_panic(clock, (self, goes_on), |(caretaker, goes_on)| {
                Box::pin(caretaker.supervise(*goes_on))
            });
            let relay = relay_reports(&log, Arc::clone(&reports), &alarms, holes);
            let fills = restart_after_panic(clock, (&log, reported), |(log, reported)| {
                Box::pin(resolve_reported(log, reported))
            });
            let comparisons =
                restart_after_panic(clock, (&log, Arc::clone(&reports)), |(log, reports)| {
                    Box::pin(compare_replicas(log, reports))
                });
            let ejections =
                restart_after_panic(clock, (&log, Arc::clone(&reports)), |(log, reports)| {
                    eject_outliers(log, reports.slow_appends())
                });
            let grants = restart_after_panic(clock, (&log, reports), |(log, reports)| {
                Box::pin(answer_grants(log, reports))
            });

            // Only the rounds ever end.
            tokio::select! {
                biased;
                () = relay => {}
                () = rounds => {}
                () = fills => {}
                () = grants => {}
                () = comparisons => {}
                () = restart_after_panic(clock, &log, |log| set_other_histories_aside(log)) => {}
                () = ejections => {}
                () = restart_after_panic(clock, &log, |log| Box::pin(run_retention(log))) => {}
                () = restart_after_panic(clock, &log, |log| Box::pin(export_status(log))) => {}
            }
        })
    }

    async fn supervise(&mut self, goes_on: &(dyn Fn() -> bool + Sync)) {
        while goes_on() {
            let outcome = self.reconciler.round().await;
            self.publish_health(outcome);
            if outcome == RoundOutcome::Serving {
                self.placement.check(&self.log).await;
            }
        }
        self.reconciler.finish().await;
    }

    /// Tells `cluster status` if this caretaker cannot read the layout, now or soon.
    fn publish_health(&mut self, outcome: RoundOutcome) {
        let now = self.log.host().clock.now();
        // Not held across an await: it would keep the directory of a stopped server locked.
        let server = || self.health.server.upgrade();
        if outcome != RoundOutcome::NoLayout
            || server().is_none_or(|server| server.ready().is_err())
        {
            self.last_read = now;
        }

        let failing = Some(now.since(self.last_read));
        let credentials = self.health.credentials.as_ref();
        self.health.status.send_replace(CaretakerStatus {
            certificate_ends_in: credentials.and_then(Credentials::expires_soon),
            failing_for: failing.filter(|it| *it >= REPORTED_AFTER),
        });
    }
}

/// Passes reported holes on to `fills`, and all other reports to the reconciler. Never ends.
async fn relay_reports(
    log: &Log,
    reports: Arc<ReportList>,
    alarms: &Alarms,
    fills: mpsc::Sender<Vec<Span>>,
) {
    loop {
        let (suspects, holes) = split_reports(reports.next().await.into_iter());
        for spans in holes {
            // Readers repeat a report that finds no room.
            let _ = fills.try_send(spans);
        }
        alarms.raise(log, &suspects);
    }
}

/// Resolves reported holes beside the rounds, which no client may hold up by its reports.
async fn resolve_reported(log: &Log, reported: &mut mpsc::Receiver<Vec<Span>>) {
    let resolve = |spans| async move {
        if let Err(error) = resolve_holes(log, spans).await {
            tracing::debug!(%error, "reported holes were not filled");
        }
    };
    stream::poll_fn(|context| reported.poll_recv(context))
        .for_each_concurrent(HOLE_REPORTS_MAX, resolve)
        .await;
}

/// Reading a hole fills it.
async fn resolve_holes(log: &Log, spans: Vec<Span>) -> Result<(), milonga_client::Unavailable> {
    let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
        return Ok(());
    };
    // As one range, so that its holes share one wait for their writers.
    let mut rest = Span::new(first.start, last.end.min(first.start.plus(RESOLVED_MAX)));
    let log = log.with_archive_reads(false);
    while let Some(last) = log.read_some(rest).await?.last() {
        rest.start = last.position.next();
    }
    Ok(())
}

/// Separates the suspected servers, each once, from the holes.
fn split_reports(
    all: impl Iterator<Item = ReceivedReport>,
) -> (BTreeSet<ServerName>, Vec<Vec<Span>>) {
    let mut suspects = BTreeSet::new();
    let mut holes = vec![];
    for received in all {
        match received.report {
            HealthReport::Suspect { server, .. } => {
                suspects.insert(server);
            }
            HealthReport::Holes { spans, .. } => holes.push(spans),
            // The unit remembers the damage and reports it to the next round.
            HealthReport::Damaged { .. }
            | HealthReport::Restarting { .. }
            | HealthReport::Progress(_)
            | HealthReport::SlowAppends
            | HealthReport::Stalled => {}
        }
    }
    (suspects, holes)
}

/// Compares the replicas bit by bit, and leaves a difference where `cluster status` asks for it.
async fn compare_replicas(log: &Log, reports: &ReportList) {
    let log = log.with_deadline(COMPARISON_INTERVAL).with_outdated_reads();
    let mut comparison = BackgroundComparison::default();
    let mut is_marked = false;

    loop {
        log.host().clock.sleep(COMPARISON_INTERVAL).await;
        match comparison.step(&log).await {
            Ok(divergence) => {
                let has_diverged = divergence.is_some();
                reports.set_divergence(divergence);
                is_marked = has_diverged && (is_marked || mark_diverged(&log).await);
            }
            Err(error) => tracing::debug!(%error, "the replicas were not compared"),
        }
    }
}

/// Stops snapshots and trims, which could replace the right records by a state that was built from
/// the wrong ones. Returns false if that has failed.
async fn mark_diverged(log: &Log) -> bool {
    tracing::error!("replicas differ, so snapshots and trims stop; see `milonga cluster status`");
    let cursors = Cursors::of(&Objects::new(&log.with_space(SpaceClass::Reserve)));
    cursors
        .move_in(
            DIVERGED_CURSOR,
            None,
            Position::FIRST,
            CursorCondition::Absent,
        )
        .await
        .is_ok()
}

/// Writes due snapshots, ends leases that are not renewed, and trims.
async fn run_retention(log: &Log) {
    // No stream has a known tail during a restore, so a read that began then would scan the log.
    while !log
        .layout()
        .await
        .is_ok_and(|it| pending_restore(&it.layout).is_none())
    {
        log.host().clock.sleep(Duration::from_secs(1)).await;
    }
    RetentionTask::new(&Objects::new(log)).run().await;
}

/// Exports what `cluster status` prints, so that alerts and the command agree.
async fn export_status(log: &Log) {
    const AVAILABLE: &str = "milonga_cluster_available";
    const ISSUES: &str = "milonga_cluster_issues";
    describe_gauge!(AVAILABLE, "0 if `cluster status` says `unavailable`.");
    describe_gauge!(ISSUES, "Issues in `cluster status`, by code.");
    // A code stays, with 0, once its issues have ended.
    let mut counts: BTreeMap<&str, u32> = BTreeMap::new();
    let quick = log.with_deadline(REPORTED_AFTER);

    loop {
        let status = ClusterStatus::of(&quick)
            .await
            .unwrap_or_else(|error| ClusterStatus::unreadable(error.to_string()));
        counts.values_mut().for_each(|count| *count = 0);
        for issue in &status.issues {
            *counts.entry(issue.code).or_default() += 1;
        }
        for (code, count) in &counts {
            gauge!(ISSUES, "code" => *code).set(*count);
        }
        gauge!(AVAILABLE).set(u8::from(status.health != ClusterHealth::Unavailable));
        log.host().clock.sleep(STATUS_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_differing_replicas_mark_the_log_as_diverged() {
        let cluster = miniature::Cluster::new(1, 3, 1, 1);
        let (host, caller) = cluster.connect(Role::Control);
        let log = Log::new(
            host,
            caller,
            vec![cluster.address()],
            milonga_client::Options::default(),
        );
        log.append("right").await.unwrap();
        let is_marked_soon = async || {
            let reports = &cluster.report_lists()[0];
            let comparison = Box::pin(compare_replicas(&log, reports));
            let _ = log
                .host()
                .clock
                .within(3 * COMPARISON_INTERVAL, comparison)
                .await;
            let cursors = Cursors::of(&Objects::new(&log));
            cursors.get(DIVERGED_CURSOR).await.unwrap().is_some()
        };
        assert!(!is_marked_soon().await);

        let Some(miniature::Slot::Data(head, _)) = cluster.slot("u-00", 0) else {
            panic!("the log begins with a record");
        };
        cluster.put(
            "u-00",
            0,
            Some(miniature::Slot::Data(
                head,
                bytes::Bytes::from("wrong").into(),
            )),
        );

        cluster.in_reserve("u-00");
        assert!(is_marked_soon().await);
    }

    /// Regression: the layout server went on without healing or trims until its next start.
    #[tokio::test(start_paused = true)]
    async fn work_that_panics_is_restarted() {
        let mut starts = 0;

        restart_after_panic(&milonga_host::Clock::real(), &mut starts, |starts| {
            Box::pin(async {
                **starts += 1;
                assert!(**starts > 2, "a bug");
            })
        })
        .await;

        assert_eq!(starts, 3);
    }
}
