//! Keeps the operations of one client from all reacting to the same failure.
//!
//! When a server dies, each operation in flight notices. One of them attempts a change of layout,
//! one report goes to the caretakers, and one task restores full replication.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_wire::{ServerName, Term};

/// A client's reactions to failures, past and in progress.
#[derive(Default)]
pub(crate) struct Supervision {
    turn: tokio::sync::Mutex<()>,
    attempts_ended: AtomicU64,
    /// All terms below this one were seen, or skipped.
    first_unseen_term: AtomicU64,
    is_maintaining: AtomicBool,
    reports_sent: AtomicUsize,
    last_outage: Mutex<Option<(Term, Moment)>>,
    /// Held while last copies are read before a removed unit is emptied.
    pub(crate) scan_turn: tokio::sync::Mutex<()>,
    /// Limits checks of the cluster for operations that servers keep asking to wait.
    pub(crate) wait_checks: Throttle,
    /// The sites that were reported lately, each with the time before which it is not again.
    suspect_reports: Mutex<BTreeMap<ServerName, Moment>>,
    /// Limits reports of slow appends.
    pub(crate) delay_reports: Throttle,
    /// Limits reports of damaged records.
    pub(crate) damage_reports: Throttle,
}

impl Supervision {
    /// Waits until no other attempt to change the layout runs in this client.
    pub(crate) async fn take_turn(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.turn.lock().await
    }

    /// The number of attempts so far. If it rises while an operation waits for its turn, the
    /// operation's failure may have been handled.
    pub(crate) fn attempts_ended(&self) -> u64 {
        self.attempts_ended.load(Ordering::Relaxed)
    }

    /// Counts a report to the layout servers, and returns the number of earlier ones.
    pub(crate) fn count_report(&self) -> usize {
        self.reports_sent.fetch_add(1, Ordering::Relaxed)
    }

    /// True unless the site of `suspect` was reported lately. It then is not for `interval`.
    pub(crate) fn admit_suspect(
        &self,
        suspect: &ServerName,
        now: Moment,
        interval: Duration,
    ) -> bool {
        let mut reported = self.suspect_reports.lock();
        reported.retain(|_, until| *until > now);
        let is_due = !reported.contains_key(&suspect.site());
        if is_due {
            reported.insert(suspect.site(), now.plus(interval));
        }
        is_due
    }

    pub(crate) fn count_attempt(&self) {
        self.attempts_ended.fetch_add(1, Ordering::Relaxed);
    }

    /// True for the first caller that names `term`, which then checks its layout for missing
    /// servers. Each operation calls this, so the usual case only reads.
    pub(crate) fn is_new_term(&self, term: Term) -> bool {
        let unseen = &self.first_unseen_term;
        unseen.load(Ordering::Relaxed) <= term.0
            && unseen.fetch_max(term.0.saturating_add(1), Ordering::Relaxed) <= term.0
    }

    /// Claims the task of restoring full replication. False if it runs already.
    pub(crate) fn begin_maintenance(&self) -> bool {
        !self.is_maintaining.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn end_maintenance(&self) {
        self.is_maintaining.store(false, Ordering::Relaxed);
    }

    /// Notes that too few units answer for any term to follow `term`.
    pub(crate) fn note_outage(&self, term: Term, now: Moment) {
        *self.last_outage.lock() = Some((term, now));
    }

    /// The term and the time of the last outage that was noted.
    pub(crate) fn last_outage(&self) -> Option<(Term, Moment)> {
        *self.last_outage.lock()
    }
}

/// Admits one event per interval.
#[derive(Default)]
pub(crate) struct Throttle {
    last: Mutex<Option<Moment>>,
}

impl Throttle {
    /// True unless an event was admitted within `interval` before `now`.
    pub(crate) fn admit(&self, now: Moment, interval: Duration) -> bool {
        let mut last = self.last.lock();
        let is_due = last.is_none_or(|last| now.since(last) >= interval);
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}
