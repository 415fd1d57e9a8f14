//! Keeps the operations of one client from all reacting to the same failure.
//!
//! When a server dies, each operation in flight notices. One of them attempts a change of layout,
//! one report goes to the caretakers, and one task restores full replication.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use milonga_host::Moment;
use milonga_host::sync::{Mutex, watch};
use milonga_wire::{Rank, ServerName, Term};

use crate::log::absences::Absences;

/// A client's reactions to failures, past and in progress.
#[derive(Default)]
pub(crate) struct Supervision {
    turn: tokio::sync::Mutex<()>,
    attempts_ended: AtomicU64,
    /// All terms below this one were seen, or skipped.
    first_unseen_term: AtomicU64,
    has_upkeep: AtomicBool,
    reports_sent: AtomicUsize,
    proposals: watch::Sender<OwnProposals>,
    /// The term whose successor a task of this client waits for.
    watched_term: Mutex<Option<Term>>,
    pub(crate) absences: Mutex<Absences>,
    /// Held while last copies are read before a removed unit is emptied.
    pub(crate) scan_turn: tokio::sync::Mutex<()>,
    /// Limits checks of the cluster for operations that servers keep asking to wait.
    pub(crate) wait_checks: Throttle,
    /// The sites that were reported lately, each with the time before which it is not again.
    suspect_reports: Mutex<BTreeMap<ServerName, Moment>>,
    /// Limits reports of slow appends.
    pub(crate) delay_reports: Throttle,
    /// Limits reports of terms that do not take effect.
    pub(crate) stall_reports: Throttle,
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
    pub(crate) fn begin_upkeep(&self) -> bool {
        !self.has_upkeep.swap(true, Ordering::Relaxed)
    }

    pub(crate) fn end_upkeep(&self) {
        self.has_upkeep.store(false, Ordering::Relaxed);
    }

    /// Claims the task of waiting for a term after `term`. False if it runs already.
    pub(crate) fn begin_watch(&self, term: Term) -> bool {
        self.watched_term.lock().replace(term) != Some(term)
    }

    pub(crate) fn is_watching(&self, term: Term) -> bool {
        *self.watched_term.lock() == Some(term)
    }

    pub(crate) fn end_watch(&self, term: Term) {
        self.watched_term.lock().take_if(|watched| *watched == term);
    }

    /// Notes that this client is making a term, until the result is dropped.
    pub(crate) fn begin_proposal(&self) -> Proposal<'_> {
        (self.proposals)
            .send_modify(|own| (own.running, own.begun) = (own.running + 1, own.begun + 1));
        Proposal(&self.proposals)
    }

    /// The number of proposals that this client has ended; `None` during one.
    pub(crate) fn count_proposals(&self) -> Option<u64> {
        let own = self.proposals.borrow();
        (own.running == 0).then_some(own.begun)
    }

    /// Waits until this client is making no term.
    pub(crate) async fn await_proposals(&self) {
        let mut proposals = self.proposals.subscribe();
        // The sender outlives this call.
        let _ = proposals.wait_for(|own| own.running == 0).await;
    }

    /// The last rank with which this client has asked for the term after `term`, unless it is still
    /// at work. No proposer needs time to finish with it.
    pub(crate) fn abandoned_rank(&self, term: Term) -> Option<Rank> {
        let own = self.proposals.borrow();
        let (from, rank) = own.last?;
        (from == term && own.running == 0).then_some(rank)
    }
}

/// The terms that one client has attempted.
#[derive(Default)]
struct OwnProposals {
    running: usize,
    begun: u64,
    /// The last rank, and the term that it was to end.
    last: Option<(Term, Rank)>,
}

/// The attempts of a client at one term.
pub(crate) struct Proposal<'a>(&'a watch::Sender<OwnProposals>);

impl Proposal<'_> {
    /// Notes the `rank` with which it asks for the term after `from`.
    pub(crate) fn note_rank(&self, from: Term, rank: Rank) {
        self.0.send_modify(|own| own.last = Some((from, rank)));
    }
}

impl Drop for Proposal<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|own| own.running -= 1);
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
