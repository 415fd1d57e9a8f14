//! The caretaker: a control client that keeps the cluster healthy. It runs beside a layout server,
//! on a thread of its own.
//!
//! It checks the cluster twice a second, and at once when a client suspects a server. It starts a
//! new term after a failure, a restart or an unfinished term, heals under-replicated ranges, fills
//! reported holes, updates lagging layout servers, writes due snapshots, trims the log, and moves
//! the sequencer to the region of most clients. It exports the cluster's status as metrics. Several
//! caretakers may act at once: each step is idempotent, and random pauses usually let one be first.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use metrics::{describe_gauge, gauge};
use milonga_client::{Log, Options, control};
use milonga_host::{Clock, CredentialFiles, Host, Moment};
use milonga_layout::{LayoutService, ReceivedReport, ReportList};
use milonga_objects::Objects;
use milonga_objects::retention::RetentionTask;
use milonga_wire::{Address, HealthReport, Position, Role, ServerName, Span};
use tokio::sync::watch;

use crate::failure::{Failure, Outcome};
use crate::node::Node;
use crate::placement::SequencerPlacement;
use crate::probe::{
    CARETAKER_ENDS_IN, CARETAKER_FAILS_FOR, ClusterFingerprint, ClusterProbe, MetricValues,
};
use crate::status::{ClusterHealth, ClusterStatus};

/// Interval between two checks, before jitter.
const INTERVAL: Duration = Duration::from_millis(500);
/// Longest random pause before a new term, so that one of several caretakers is first.
const JITTER_MAX: Duration = Duration::from_millis(400);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// First and longest pause before a repeated attempt; it doubles while nothing changes.
const BACKOFF: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));
/// Time without a read of the layout after which `cluster status` names the caretaker.
const REPORTED_AFTER: Duration = Duration::from_secs(5);
/// Interval between two updates of the metrics of the cluster's status.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// Most positions resolved per report; readers report the rest again.
const RESOLVED_MAX: u64 = 65_536;

/// A failed attempt, or one that may have had no effect.
struct FailedAttempt {
    view: ClusterFingerprint,
    until: Moment,
    pause: Duration,
}

/// Tells `cluster status` of a caretaker's own problems.
pub(crate) struct CaretakerHealth {
    pub(crate) metrics: watch::Sender<MetricValues>,
    /// Its layout server. While that does not vote, as before `cluster init`, no layout is
    /// expected.
    pub(crate) server: Weak<LayoutService>,
}

pub(crate) struct Caretaker {
    log: Log,
    reports: Arc<ReportList>,
    failed: Option<FailedAttempt>,
    /// Number of damaged positions per unit that no other unit could replace.
    lost: BTreeMap<ServerName, u64>,
    placement: SequencerPlacement,
    health: CaretakerHealth,
    /// Time of the last read of the layout, or of the last excuse.
    last_read: Moment,
    /// Keeps the network connection open.
    node: Node,
}

impl Caretaker {
    /// Creates a caretaker with the certificate of `node`. It takes a removed unit back after
    /// `return_after`, or after the default time.
    pub(crate) fn new(
        node: Node,
        files: CredentialFiles,
        layout_servers: Vec<Address>,
        reports: Arc<ReportList>,
        health: CaretakerHealth,
        return_after: Option<Duration>,
    ) -> Outcome<Self> {
        let role = node.caller.role;
        if role.is_server() || role < Role::Control {
            return Err(Failure::failed(format!(
                "`caretaker-cert` is a {role} certificate; issue one with `milonga certs issue --role control`"
            )));
        }
        node.reload_certificates(files);
        // Terms are started by the periodic check, not by errors while holes are filled.
        let usual = Options::default();
        let options = Options {
            reconfigure: false,
            return_after: return_after.unwrap_or(usual.return_after),
            ..usual
        };
        let log = Log::new(
            node.host.clone(),
            node.caller.clone(),
            layout_servers,
            options,
        );
        Ok(Self {
            log,
            reports,
            failed: None,
            lost: BTreeMap::new(),
            placement: SequencerPlacement::default(),
            health,
            last_read: node.host.clock.now(),
            node,
        })
    }

    /// Supervises the cluster and trims the log for as long as the layout server runs.
    pub(crate) async fn run(mut self) {
        let (log, clock) = (self.log.clone(), self.log.host().clock.clone());
        let retention = async || RetentionTask::new(&Objects::new(&log)).run().await;
        tokio::join!(
            biased;
            restart_after_panic(&clock, async || self.supervise().await),
            restart_after_panic(&clock, retention),
            restart_after_panic(&clock, async || export_status(&log).await)
        );
    }

    async fn supervise(&mut self) {
        loop {
            let pause = self.log.host().random.jittered(INTERVAL);
            let clock = &self.log.host().clock;
            let reports = clock.within(pause, self.reports.next()).await;
            let (suspects, holes) = split_reports(reports.into_iter().flatten());
            for suspect in suspects {
                self.start_term(None, Some(&suspect)).await;
            }
            self.check().await;
            for span in holes {
                if let Err(error) = self.resolve_holes(span).await {
                    tracing::debug!(%error, %span, "reported holes were not filled");
                }
            }
        }
    }

    async fn check(&mut self) {
        let Some(probe) = self.probe().await else {
            return;
        };
        let now = self.log.host().clock.now();
        let waits =
            |failed: &FailedAttempt| failed.view == probe.fingerprint() && now < failed.until;
        if !probe.needs_new_term() {
            if !probe.lacks_copy() && !probe.has_trimmed_segments {
                self.failed = None;
            } else if !self.failed.as_ref().is_some_and(waits) {
                control::replace_failed_units(&self.log);
                self.back_off(probe.fingerprint());
            }
            if probe.has_lagging_server()
                && let Err(error) = control::catch_up(&self.log).await
            {
                tracing::info!(%error, "layout servers still lack the newest layout");
            }
            control::maintain(&self.log);
            self.repair(probe.damaged()).await;
            self.placement.check(&self.log).await;
        } else if !self.failed.as_ref().is_some_and(waits) {
            self.check_again().await;
        }
    }

    /// Repairs, from replicas, the damaged records that a scrub or a reader found.
    async fn repair(&mut self, damaged: Vec<(ServerName, u64)>) {
        for (name, count) in damaged {
            if self.lost.get(&name) == Some(&count) {
                continue;
            }
            match control::repair(&self.log, &name).await {
                Ok(repaired) => {
                    let lost: u64 = repaired.lost.iter().map(|span| span.len()).sum();
                    tracing::info!(%name, restored = repaired.restored, lost, "repaired");
                    self.lost.insert(name, lost);
                }
                Err(error) => tracing::info!(%error, %name, "repair failed"),
            }
        }
    }

    /// Pauses for other caretakers, then starts a term if it is still needed.
    async fn check_again(&mut self) {
        let Host { clock, random, .. } = self.log.host();
        let pause = Duration::from_millis(random.below(JITTER_MAX.as_millis() as u64));
        clock.sleep(pause).await;
        if let Some(probe) = self.probe().await
            && probe.needs_new_term()
        {
            let suspect = probe.failed_unit();
            self.start_term(Some(probe.fingerprint()), suspect.as_ref())
                .await;
        }
    }

    /// Probes all servers; `None` if the cluster is not initialised or has no quorum, which a
    /// caretaker cannot repair.
    async fn probe(&mut self) -> Option<ClusterProbe> {
        let quick = self.log.with_deadline(INTERVAL);
        let decided = quick.newest_layout().await.ok();
        let now = self.log.host().clock.now();
        // Not held across an await: it would keep the directory of a stopped server locked.
        let server = || self.health.server.upgrade();
        if decided.is_some() || server().is_none_or(|server| server.ready().is_err()) {
            self.last_read = now;
        }
        let failing = Some(now.since(self.last_read));
        self.health.metrics.send_replace(vec![
            (CARETAKER_ENDS_IN, self.node.credentials.expires_soon()),
            (
                CARETAKER_FAILS_FOR,
                failing.filter(|it| *it >= REPORTED_AFTER),
            ),
        ]);
        Some(ClusterProbe::of(&self.log, &decided?.layout, ANSWER_TIMEOUT).await)
    }

    /// Starts a new term because of `view`, or checks a server that a client suspects.
    async fn start_term(&mut self, view: Option<ClusterFingerprint>, suspect: Option<&ServerName>) {
        let why = match suspect {
            Some(name) => format!("{name} was reported as failed"),
            None => "a server restarted or failed, or a term was in progress".to_owned(),
        };
        match control::reconfigure(&self.log, &why, suspect).await {
            Ok(decided) => {
                tracing::info!(term = %decided.layout.term, "a new term was started");
                self.failed = None;
            }
            Err(error) => {
                let Some(view) = view else {
                    return tracing::info!(%error, why, "no new term was started");
                };
                let pause = self.back_off(view);
                tracing::info!(%error, again_in = ?pause, "the new term failed");
            }
        }
    }

    /// Doubles the pause while the cluster looks the same.
    fn back_off(&mut self, view: ClusterFingerprint) -> Duration {
        let before = self.failed.take().filter(|failed| failed.view == view);
        let pause = before.map_or(BACKOFF.0, |failed| (failed.pause * 2).min(BACKOFF.1));
        let until = self.log.host().clock.now().plus(pause);
        self.failed = Some(FailedAttempt { view, until, pause });
        pause
    }

    /// Reading a hole fills it.
    async fn resolve_holes(&self, span: Span) -> Result<(), milonga_client::Unavailable> {
        let end = Position(span.end.0.min(span.start.0.saturating_add(RESOLVED_MAX)));
        let mut rest = Span::new(span.start, end);
        while !rest.is_empty() {
            let entries = self.log.read_some(rest).await?;
            let Some(last) = entries.last() else { break };
            rest.start = last.position.next();
        }
        Ok(())
    }
}

/// Separates the suspected servers, each once, from the holes.
fn split_reports(all: impl Iterator<Item = ReceivedReport>) -> (BTreeSet<ServerName>, Vec<Span>) {
    let (mut suspects, mut holes) = (BTreeSet::new(), vec![]);
    for received in all {
        match received.report {
            HealthReport::Suspect { server, .. } => {
                suspects.insert(server);
            }
            HealthReport::Holes { spans, .. } => holes.extend(spans),
            // The unit remembers the damage and reports it to the next check.
            HealthReport::Damaged { .. }
            | HealthReport::Restarting { .. }
            | HealthReport::Progress(_) => {}
        }
    }
    (suspects, holes)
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
        let status = ClusterStatus::of(&quick).await;
        let status = status.unwrap_or_else(|error| ClusterStatus::unreadable(error.to_string()));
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

/// Runs `work` again after each panic. Ending the process instead would cost the quorum of the
/// layout servers if all caretakers met the same bug.
async fn restart_after_panic(clock: &Clock, mut work: impl AsyncFnMut()) {
    while AssertUnwindSafe(work()).catch_unwind().await.is_err() {
        tracing::error!(again_in = ?BACKOFF.1, "the caretaker panicked; please report this bug");
        clock.sleep(BACKOFF.1).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: the layout server went on without healing or trims until its next start.
    #[tokio::test(start_paused = true)]
    async fn work_that_panics_is_restarted() {
        let mut starts = 0;

        restart_after_panic(&Clock::real(), async || {
            starts += 1;
            assert!(starts > 2, "a bug");
        })
        .await;

        assert_eq!(starts, 3);
    }
}
