//! The part of appends in ejections (6.6a): they report delays, and a machine that is cut off from
//! a chain sends none.

use std::time::Duration;

use milonga_host::join_all;
use milonga_wire::{
    DecidedLayout, HealthReport, Layout, LayoutRequest, ServerKind, ServerName, Symptom, truncate,
};

use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::log::latency::DELAY_MIN;

/// Least time between two reports of one client.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// The same for delays that are usual for the client, as under overload or at a distance.
const USUAL_REPORT_INTERVAL: Duration = Duration::from_secs(4);

impl Log {
    /// Reports an append that has taken `time`, if that is long. A new term since its `first`
    /// layout explains any delay.
    pub(crate) fn note_append_time(&self, time: Duration, first: Option<&DecidedLayout>) {
        if time >= DELAY_MIN && first.is_none_or(|first| !self.is_newer_than(first.layout.term)) {
            let is_usual = time < self.shared.latency.usual() * 2;
            self.report_at_most_every(if is_usual {
                USUAL_REPORT_INTERVAL
            } else {
                REPORT_INTERVAL
            });
        }
    }

    /// Reports that a server is silent, or that an append has failed.
    pub(crate) fn report_obstacle(&self) {
        self.report_at_most_every(REPORT_INTERVAL);
    }

    /// Tells all caretakers of a `suspect`, unless this client has just told them of it. Each of
    /// them may have the first turn.
    pub(crate) fn report_suspect_to_all(&self, suspect: &ServerName, why: &str) {
        let (now, interval) = (self.host().clock.now(), self.options.call / 4);
        if (self.shared.supervision).admit_suspect(suspect, now, interval) {
            let (server, why) = (suspect.clone(), truncate(why.to_owned()));
            self.report_to_all(HealthReport::Suspect { server, why });
        }
    }

    /// Tells all caretakers that servers wait for a term, unless this client has just done so.
    pub(crate) fn report_stall(&self) {
        let reports = &self.shared.supervision.stall_reports;
        if reports.admit(self.host().clock.now(), REPORT_INTERVAL) {
            self.report_to_all(HealthReport::Stalled);
        }
    }

    /// The fault may be at any layout server, or on its links.
    fn report_at_most_every(&self, interval: Duration) {
        let report = HealthReport::SlowAppends;
        let reports = &self.shared.supervision.delay_reports;
        if self.caller().may(report.needs()) && reports.admit(self.host().clock.now(), interval) {
            self.report_to_all(report);
        }
    }

    fn report_to_all(&self, report: HealthReport) {
        let Some(known) = self.shared.layouts.known() else {
            return;
        };
        self.background(|log| async move {
            let Layout {
                layout_servers,
                term,
                ..
            } = &known.layout;
            let request = LayoutRequest::Report(report);
            let calls: Vec<_> = layout_servers
                .iter()
                .map(|it| log.calls.layout(it, *term, request.clone()))
                .collect();
            join_all(calls).await;
        });
    }
}

/// The error of an append on a machine that was ejected for a broken link, while that link is
/// still needed and broken. The append would wait until its deadline, and leave holes that stop
/// the readers on all other machines.
pub async fn find_broken_link(log: &Log, layout: &Layout) -> Option<Unavailable> {
    let ejection = layout.ejection_of(&log.caller().name)?;
    let observer = (ejection.symptom == Symptom::Unreachable).then_some(&ejection.observer)?;
    let chains = layout.open_segment().chains.iter();
    let unit = chains
        .flat_map(|chain| layout.units_of(chain))
        .find(|it| it.name.is_on(observer))?;

    let clock = &log.host().clock;
    let began = clock.now();
    let calls = log.calls.with_timeout(log.calls.within / 4);
    let (answer, _) = tokio::join!(biased; calls.describe(unit, ServerKind::LogUnit), log.shared.layouts.refresh());

    let why = format!("this machine is cut off from {observer}; use another machine");
    (answer.is_err() && !log.is_newer_than(layout.term))
        .then(|| Unavailable::Deadline(clock.now().since(began), why))
}

#[cfg(test)]
mod tests {
    use milonga_wire::{Request, Role};

    use super::*;
    use crate::control::caretaking::{LayoutEdit, change};
    use crate::testing::Cluster;

    /// Regression: after each failure, all caretakers examined all machines for a second.
    #[tokio::test(start_paused = true)]
    async fn a_slow_append_is_reported_unless_a_term_has_begun_meanwhile() {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        let old = log.layout().await.unwrap();
        let new = change(&log, &LayoutEdit::default(), "a test").await;
        let report = Request::Layout(LayoutRequest::Report(HealthReport::SlowAppends));

        for (first, expected) in [(old, 0), (new.unwrap(), 1)] {
            log.note_append_time(DELAY_MIN, Some(&first));
            log.pause(REPORT_INTERVAL).await;

            assert_eq!(cluster.count(|seen| seen.request == report), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_second_suspect_is_reported_at_once_and_the_same_one_later() {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        let report = |name: &str| log.report_suspect_to_all(&name.parse().unwrap(), "silent");
        log.layout().await.unwrap();

        for name in ["a.unit-1", "b.unit-1", "a.sequencer"] {
            report(name);
        }
        log.pause(log.options.call).await;
        let at_first = cluster.seen("l-0", "report");
        report("a.sequencer");
        log.pause(log.options.call).await;

        assert_eq!((at_first, cluster.seen("l-0", "report")), (2, 3));
    }
}
