//! Client reports, and questions about grants, kept for the caretaker beside the layout server.
//!
//! Reports are hints. A lost one costs little time, so the list is short.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::mem::{Discriminant, discriminant};

use milonga_host::Responder;
use milonga_host::sync::Mutex;
use milonga_wire::limits::{SPANS_MAX, TEXT_BYTES_MAX};
use milonga_wire::{Divergence, HealthReport, Refusal, ServerName, Span, StreamAccess, StreamId};
use tokio::sync::{Notify, mpsc};

use crate::archiver_link::ArchiverLink;

/// A report and its sender.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ReceivedReport {
    /// Name in the sender's certificate.
    pub by: ServerName,
    /// The report.
    pub report: HealthReport,
}

/// A [`milonga_wire::LayoutRequest::Grants`] that waits for its answer.
#[derive(Debug)]
pub struct GrantsQuestion {
    /// The user.
    pub user: ServerName,
    /// The use of the streams.
    pub access: StreamAccess,
    /// The streams.
    pub streams: Vec<StreamId>,
    /// Takes the answer.
    pub respond: Responder,
}

/// A bounded list of reports.
#[derive(Debug)]
pub struct ReportList {
    list: Mutex<VecDeque<ReceivedReport>>,
    count_max: usize,
    arrived: Notify,
    slow_appends: Notify,
    questions: Mutex<Option<mpsc::Sender<GrantsQuestion>>>,
    divergence: Mutex<Option<Divergence>>,
    archiver: ArchiverLink,
}

impl ReportList {
    /// An empty list of at most `count_max` reports.
    pub fn new(count_max: usize) -> Self {
        Self {
            list: Mutex::default(),
            count_max: count_max.max(1),
            arrived: Notify::new(),
            slow_appends: Notify::new(),
            questions: Mutex::default(),
            divergence: Mutex::default(),
            archiver: ArchiverLink::default(),
        }
    }

    /// Adds a report. It replaces the same client's earlier report on the same subject. A full list
    /// drops a report of the client that has the most, so one client cannot displace the others.
    ///
    /// # Errors
    /// [`Refusal::TooLarge`] above the limits of a report.
    pub fn note(&self, by: ServerName, report: HealthReport) -> Result<(), Refusal> {
        check(&report)?;
        if report == HealthReport::SlowAppends {
            self.slow_appends.notify_one();
            return Ok(());
        }

        let mut list = self.list.lock();
        list.retain(|noted| !(noted.by == by && subject(&noted.report) == subject(&report)));
        list.push_back(ReceivedReport { by, report });
        if list.len() > self.count_max
            && let Some(index) = oldest_of_busiest_client(&list)
        {
            list.remove(index);
        }
        drop(list);
        self.arrived.notify_one();
        Ok(())
    }

    /// Notified at each report of slow appends. These have no content, and are not listed.
    pub fn slow_appends(&self) -> &Notify {
        &self.slow_appends
    }

    /// Removes and returns all reports, oldest first.
    pub fn take(&self) -> Vec<ReceivedReport> {
        self.list.lock().drain(..).collect()
    }

    /// Waits for a report, then returns all. Supports one caretaker.
    pub async fn next(&self) -> Vec<ReceivedReport> {
        loop {
            let taken = self.take();
            if !taken.is_empty() {
                return taken;
            }
            self.arrived.notified().await;
        }
    }

    /// Makes the caller the receiver of questions about grants, of which `count_max` may wait.
    pub fn receive_questions(&self, count_max: usize) -> mpsc::Receiver<GrantsQuestion> {
        let (send, receive) = mpsc::channel(count_max);
        *self.questions.lock() = Some(send);
        receive
    }

    /// Passes a question to the caretaker. Without one, refuses it, so that another is asked.
    pub(crate) fn ask(&self, question: GrantsQuestion) {
        match self
            .questions
            .lock()
            .as_ref()
            .map(mpsc::Sender::try_reserve)
        {
            Some(Ok(room)) => room.send(question),
            Some(Err(_)) | None => question.respond.send(Err(Refusal::GrantsUnknown)),
        }
    }

    /// Keeps the result of the caretaker's last comparison of replicas, for `cluster status`.
    pub fn set_divergence(&self, divergence: Option<Divergence>) {
        *self.divergence.lock() = divergence;
    }

    pub(crate) fn divergence(&self) -> Option<Divergence> {
        self.divergence.lock().clone()
    }

    /// The link to the archiver that runs beside the caretaker.
    pub fn archiver(&self) -> &ArchiverLink {
        &self.archiver
    }

    /// Number of reports.
    pub fn len(&self) -> usize {
        self.list.lock().len()
    }

    /// True if there are none.
    pub fn is_empty(&self) -> bool {
        self.list.lock().is_empty()
    }
}

/// The index of the oldest report of the client that has the most.
fn oldest_of_busiest_client(list: &VecDeque<ReceivedReport>) -> Option<usize> {
    let mut counts: BTreeMap<&ServerName, usize> = BTreeMap::new();
    for noted in list {
        *counts.entry(&noted.by).or_default() += 1;
    }
    (0..list.len()).min_by_key(|index| Reverse(counts[&list[*index].by]))
}

fn check(report: &HealthReport) -> Result<(), Refusal> {
    match report {
        HealthReport::Holes { spans, .. } | HealthReport::Damaged { spans, .. } => {
            Refusal::check_count("spans in a report", spans.len(), 0..=SPANS_MAX)
        }
        HealthReport::Suspect { why, .. } => {
            Refusal::check_count("bytes of text in a report", why.len(), 0..=TEXT_BYTES_MAX)
        }
        HealthReport::Restarting { .. }
        | HealthReport::Progress(_)
        | HealthReport::SlowAppends
        | HealthReport::Stalled => Ok(()),
    }
}

/// Kind, server and positions of a report.
fn subject(report: &HealthReport) -> (Discriminant<HealthReport>, Option<&ServerName>, &[Span]) {
    let (server, spans) = match report {
        HealthReport::Suspect { server, .. } => (Some(server), &[][..]),
        HealthReport::Holes { spans, .. } => (None, &spans[..]),
        HealthReport::Damaged { server, spans } => (Some(server), &spans[..]),
        HealthReport::Restarting { .. }
        | HealthReport::Progress(_)
        | HealthReport::SlowAppends
        | HealthReport::Stalled => (None, &[][..]),
    };
    (discriminant(report), server, spans)
}

#[cfg(test)]
mod tests {
    use milonga_wire::Position;

    use super::*;

    fn suspect(server: &str, why: &str) -> HealthReport {
        HealthReport::Suspect {
            server: server.parse().unwrap(),
            why: why.to_owned(),
        }
    }

    fn name(text: &str) -> ServerName {
        text.parse().unwrap()
    }

    #[test]
    fn one_client_cannot_push_the_others_reports_out_by_repeating_its_own() {
        let reports = ReportList::new(2);
        reports.note(name("a"), suspect("u-1", "silent")).unwrap();
        for attempt in 0..10 {
            let why = format!("attempt {attempt}");
            reports.note(name("b"), suspect("u-2", &why)).unwrap();
        }

        let by: Vec<ServerName> = reports.take().into_iter().map(|noted| noted.by).collect();
        assert_eq!(by, [name("a"), name("b")]);
        assert!(reports.is_empty());
    }

    /// Untrusted readers wait at a hole until a caretaker gets their report (VOUCH-5).
    #[test]
    fn one_client_cannot_push_the_others_reports_out_by_varying_its_own() {
        let reports = ReportList::new(3);
        reports.note(name("a"), suspect("u-1", "silent")).unwrap();
        for position in 0..10 {
            let hole = HealthReport::Holes {
                spans: vec![Span::one(Position(position))],
                end: Position(10),
            };
            reports.note(name("b"), hole).unwrap();
        }

        let by: Vec<ServerName> = reports.take().into_iter().map(|noted| noted.by).collect();
        assert_eq!(by, [name("a"), name("b"), name("b")]);
    }

    #[test]
    fn a_full_list_drops_the_oldest_and_an_oversized_report_is_refused() {
        let reports = ReportList::new(2);
        for server in ["u-1", "u-2", "u-3"] {
            reports.note(name("a"), suspect(server, "silent")).unwrap();
        }
        let long = suspect("u-4", &"x".repeat(TEXT_BYTES_MAX + 1));
        assert!(matches!(
            reports.note(name("a"), long),
            Err(Refusal::TooLarge { .. })
        ));
        let wide = HealthReport::Holes {
            spans: vec![Span::one(Position(1)); SPANS_MAX + 1],
            end: Position(2),
        };
        assert!(matches!(
            reports.note(name("a"), wide),
            Err(Refusal::TooLarge { .. })
        ));

        let kept: Vec<HealthReport> = reports.take().into_iter().map(|n| n.report).collect();
        assert_eq!(kept, [suspect("u-2", "silent"), suspect("u-3", "silent")]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_caretaker_is_woken_by_a_report() {
        let reports = ReportList::new(4);
        let (taken, ()) = tokio::join!(biased; reports.next(), async {
            reports.note(name("a"), suspect("u-1", "silent")).unwrap();
        });
        assert_eq!(taken.len(), 1);
    }
}
