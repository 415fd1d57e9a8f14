//! The health of the servers under suspicion, and the requests that wait to learn it. Pure;
//! `probe.rs` sends the probes.
//!
//! ```text
//! report or request ─▶ unknown ── a probe succeeds ─▶ well: the row ends
//!                         │                            ▲
//!                         └─ a probe fails ─▶ down ────┘   probed while requests come
//! ```
//!
//! - E1 A server is called well only by a probe that began after the request arrived. It is called
//!   down from a failed probe until one succeeds, so that only the first request waits for the
//!   timeout.
//! - E2 A suspect has one probe at a time, and one that is down has one after the other.
//! - E4 The numbers of suspects and of waiting requests are bounded.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::Layout;

use crate::suspect::Suspect;

/// Suspects under probe at a time: half a data centre need not be probed at once.
const SUSPECTS_MAX: usize = 256;
/// Requests that may wait at a time.
const WAITING_MAX: usize = 4_096;
/// Time after the last request for which a server that is down is probed.
const PROBED_FOR: Duration = Duration::from_secs(2);

/// The outcome of a request about a suspect.
#[derive(Debug, Eq, PartialEq)]
pub(crate) enum AskOutcome<W> {
    /// The request waits, and the caller must probe, as after [`HealthTable::note_suspicion`].
    NewSuspect,
    /// The request waits for a probe.
    Waits,
    /// The suspect is down, for this reason.
    Down(W, String),
    /// The limit is reached (E4).
    Refused(W),
}

/// One row for each suspect. `W` is a waiting request.
#[derive(Debug)]
pub(crate) struct HealthTable<W> {
    rows: BTreeMap<Suspect, HealthRow<W>>,
    waiting_count: usize,
}

#[derive(Debug)]
struct HealthRow<W> {
    is_probed: bool,
    /// The failure that the last probe has found.
    failure: Option<String>,
    /// The requests that arrived before the present probe began, and those that arrived since.
    earlier: Vec<W>,
    later: Vec<W>,
    /// The time of the last request; `None` once no layout lists the suspect.
    asked_at: Option<Moment>,
}

impl<W> Default for HealthTable<W> {
    fn default() -> Self {
        Self {
            rows: BTreeMap::new(),
            waiting_count: 0,
        }
    }
}

impl<W> HealthTable<W> {
    /// Notes that `suspect` is in doubt. True if it is new: the caller must then probe it while
    /// [`HealthTable::begin_probe`] says so.
    pub(crate) fn note_suspicion(&mut self, suspect: &Suspect, now: Moment) -> bool {
        if let Some(row) = self.rows.get_mut(suspect) {
            row.asked_at = Some(now);
            return false;
        }
        if self.rows.len() >= SUSPECTS_MAX {
            return false;
        }

        let row = HealthRow {
            is_probed: false,
            failure: None,
            earlier: vec![],
            later: vec![],
            asked_at: Some(now),
        };
        self.rows.insert(suspect.clone(), row);
        true
    }

    /// Adds a request about `suspect`.
    pub(crate) fn ask(&mut self, suspect: &Suspect, request: W, now: Moment) -> AskOutcome<W> {
        if self.waiting_count >= WAITING_MAX {
            return AskOutcome::Refused(request);
        }
        let is_new = self.note_suspicion(suspect, now);
        let Some(row) = self.rows.get_mut(suspect) else {
            return AskOutcome::Refused(request);
        };
        if let Some(why) = &row.failure {
            return AskOutcome::Down(request, why.clone());
        }

        row.later.push(request);
        self.waiting_count += 1;
        if is_new {
            AskOutcome::NewSuspect
        } else {
            AskOutcome::Waits
        }
    }

    /// True if `suspect` needs another probe. Otherwise it is forgotten.
    pub(crate) fn begin_probe(&mut self, suspect: &Suspect, now: Moment) -> bool {
        let Some(row) = self.rows.get_mut(suspect) else {
            return false;
        };
        row.earlier.append(&mut row.later);

        let is_asked = row.asked_at.is_some_and(|at| now.since(at) < PROBED_FOR);
        let is_doubted = !std::mem::replace(&mut row.is_probed, true) || row.failure.is_some();
        let is_needed = !row.earlier.is_empty() || is_doubted && is_asked;
        if !is_needed {
            self.rows.remove(suspect);
        }
        is_needed
    }

    /// True if the present probe of `suspect` is only for a report. It need not go beyond finding
    /// out that the suspect is not silent, since no verdict rests on its success (E1).
    pub(crate) fn is_only_reported(&self, suspect: &Suspect) -> bool {
        let row = self.rows.get(suspect);
        row.is_some_and(|row| row.earlier.is_empty() && row.failure.is_none())
    }

    /// Notes the `failure` that a probe has found, if any. Returns the requests that it answers.
    pub(crate) fn end_probe(&mut self, suspect: &Suspect, failure: Option<String>) -> Vec<W> {
        let Some(row) = self.rows.get_mut(suspect) else {
            return vec![];
        };
        let mut answered = std::mem::take(&mut row.earlier);
        if failure.is_some() {
            answered.append(&mut row.later);
        }
        row.failure = failure;
        self.waiting_count -= answered.len();
        answered
    }

    /// Ends the probes of the servers that `newest` does not list. Returns all waiting requests,
    /// which are of an older term.
    pub(crate) fn follow(&mut self, newest: &Layout) -> Vec<W> {
        let mut waiting = Vec::with_capacity(std::mem::take(&mut self.waiting_count));
        for (suspect, row) in &mut self.rows {
            row.asked_at.take_if(|_| !suspect.is_in(newest));
            waiting.append(&mut row.earlier);
            waiting.append(&mut row.later);
        }
        waiting
    }
}

#[cfg(test)]
mod tests {
    use milonga_host::Clock;

    use super::*;
    use crate::acceptor::tests::layout;
    use crate::suspect::tests::suspect;

    fn silent() -> String {
        "silent".to_owned()
    }

    /// A table in which `suspect` has failed a probe, and is in the next.
    fn with_failed(suspect: &Suspect, now: Moment) -> HealthTable<&'static str> {
        let mut table = HealthTable::default();
        assert_eq!(table.ask(suspect, "first", now), AskOutcome::NewSuspect);
        assert!(table.begin_probe(suspect, now));
        assert_eq!(table.ask(suspect, "second", now), AskOutcome::Waits);
        assert_eq!(
            table.end_probe(suspect, Some(silent())),
            ["first", "second"]
        );
        assert!(table.begin_probe(suspect, now));
        table
    }

    /// E1, H29 (the mistake of H43): the suspect may have failed after its answer.
    #[test]
    fn a_successful_probe_serves_only_requests_that_arrived_before_it_began() {
        let (mut table, one, now) = (HealthTable::default(), suspect(1), Clock::real().now());
        table.ask(&one, "early", now);
        assert!(table.begin_probe(&one, now));
        table.ask(&one, "late", now);

        assert_eq!(table.end_probe(&one, None), ["early"]);
        assert!(table.begin_probe(&one, now));
        assert_eq!(table.end_probe(&one, None), ["late"]);
        assert!(!table.begin_probe(&one, now));
        assert!(table.rows.is_empty() && table.waiting_count == 0);
    }

    /// E1: a unit whose disk hangs still describes itself.
    #[test]
    fn only_the_probe_for_a_report_may_end_at_the_first_answer() {
        let (failed, now) = (suspect(1), Clock::real().now());
        let mut table = with_failed(&failed, now);
        table.ask(&suspect(2), "a question", now);
        table.note_suspicion(&suspect(0), now);

        let may_end = [suspect(0), failed, suspect(2)].map(|suspect| {
            assert!(table.begin_probe(&suspect, now));
            table.is_only_reported(&suspect)
        });

        assert_eq!(may_end, [true, false, false]);
    }

    /// E1. Regression: each survey waited for the whole timeout again.
    #[test]
    fn a_server_is_down_at_once_until_a_probe_succeeds() {
        let (one, now) = (suspect(1), Clock::real().now());
        let mut table = with_failed(&one, now);

        assert_eq!(table.ask(&one, "a", now), AskOutcome::Down("a", silent()));
        assert_eq!(table.ask(&suspect(2), "b", now), AskOutcome::NewSuspect);
        table.end_probe(&one, None);
        assert_eq!(table.ask(&one, "c", now), AskOutcome::Waits);
    }

    #[test]
    fn a_report_causes_one_probe_whose_failure_answers_later_requests() {
        let (mut table, one, now) = (HealthTable::default(), suspect(1), Clock::real().now());
        for failure in [None, Some(silent())] {
            assert!(table.note_suspicion(&one, now));
            assert!(!table.note_suspicion(&one, now));
            assert!(table.begin_probe(&one, now));
            table.end_probe(&one, failure.clone());
            assert_eq!(table.begin_probe(&one, now), failure.is_some());
        }

        assert_eq!(table.ask(&one, "a", now), AskOutcome::Down("a", silent()));
    }

    /// E1: a verdict must not outlast the probes that would end it.
    #[test]
    fn a_failure_is_forgotten_when_its_probes_end() {
        let (one, now) = (suspect(1), Clock::real().now());
        let mut table = with_failed(&one, now);
        table.end_probe(&one, Some(silent()));

        let later = now.plus(PROBED_FOR);
        assert!(!table.begin_probe(&one, later));
        assert_eq!(table.ask(&one, "a", later), AskOutcome::NewSuspect);
    }

    /// E3.
    #[test]
    fn a_new_layout_takes_all_requests_and_ends_the_probes_of_removed_servers() {
        let (newest, now) = (layout(3, "a"), Clock::real().now());
        let (removed, mut listed) = (suspect(7), suspect(1));
        listed.server = newest.units[0].clone();

        for (failed, goes_on) in [(&removed, false), (&listed, true)] {
            let mut table = with_failed(failed, now);
            table.ask(&suspect(2), "waiting", now);

            assert_eq!(table.follow(&newest), ["waiting"]);
            assert_eq!(table.begin_probe(failed, now), goes_on);
        }
    }

    /// E4: waiting requests take memory; answers free it.
    #[test]
    fn suspects_and_waiting_requests_are_bounded() {
        let (mut table, now) = (HealthTable::default(), Clock::real().now());
        let mut unlisted = suspect(0);
        unlisted.is_placeholder = true;
        for number in 0..SUSPECTS_MAX {
            table.ask(&suspect(number as u8), 0, now);
        }
        assert_eq!(table.ask(&unlisted, 1, now), AskOutcome::Refused(1));

        for _ in SUSPECTS_MAX..WAITING_MAX {
            assert_eq!(table.ask(&suspect(0), 0, now), AskOutcome::Waits);
        }
        assert_eq!(table.ask(&suspect(1), 2, now), AskOutcome::Refused(2));
        table.end_probe(&suspect(0), Some(silent()));
        assert_eq!(table.ask(&suspect(1), 3, now), AskOutcome::Waits);
    }
}
