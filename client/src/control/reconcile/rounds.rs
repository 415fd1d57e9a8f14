//! The loop of the reconciler. Each round asks the servers, restores appends if they have stopped,
//! and starts the steps of upkeep that are due. It decides nothing itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use milonga_host::{BoxFuture, Host, Moment, PollInterval};
use milonga_wire::{DecidedLayout, Role, ServerName, Term};

use crate::control::reconcile::alarms::Alarms;
use crate::control::reconcile::appends::restore_appends;
use crate::control::reconcile::facts::{ServerFacts, UpkeepFacts};
use crate::control::reconcile::jobs::{EndedJob, Jobs};
use crate::control::reconcile::policy::{Duty, Policy, needs_upkeep};
use crate::control::reconcile::return_waits::DOUBLINGS_MAX;
use crate::control::reconcile::steps::{Step, Task};
use crate::control::reconcile::turns::count_earlier_turns;
use crate::control::timings::{TIMINGS, retry_pause};
use crate::log::Log;

/// Attempts at a term that follow each other without any upkeep between them.
const QUICK_ATTEMPTS: u32 = 3;

/// Keeps a cluster serving and fully replicated, for as long as [`Reconciler::round`] is called.
/// Several may run at once: each step is idempotent.
pub struct Reconciler {
    log: Log,
    duty: Duty,
    alarms: Arc<Alarms>,
    policy: Policy,
    jobs: Jobs,
    /// The reported sites that no round has checked yet.
    suspects: BTreeSet<ServerName>,
    /// The time of the first report since the last round.
    alarmed_at: Option<Moment>,
    /// The sites whose layout servers did not answer in the last round.
    absent_voters: BTreeSet<ServerName>,
    /// The term that the last round has seen.
    term: Option<Term>,
    /// The rounds in a row that have left appends stopped.
    failures: u32,
    interval: PollInterval,
    next_round: Moment,
}

/// The state in which a round has found the cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum RoundOutcome {
    /// The cluster is not initialised, or too few layout servers answer.
    NoLayout,
    /// A term was needed, or has just begun. The next round shows whether it serves.
    Changing,
    /// All servers that the present term needs serve it.
    Serving,
}

impl Reconciler {
    /// The reconciler of a caretaker. It acts through `log`, which needs the control role.
    pub fn new(log: &Log) -> Self {
        Self::with_duty(log, Duty::Caretaker)
    }

    fn with_duty(log: &Log, duty: Duty) -> Self {
        let Host { clock, random, .. } = log.host();
        Self {
            log: log.clone(),
            duty,
            alarms: Arc::default(),
            policy: Policy::new(log.caller().name.clone(), duty, log.options.return_after),
            jobs: Jobs::default(),
            suspects: BTreeSet::new(),
            alarmed_at: None,
            absent_voters: BTreeSet::new(),
            term: None,
            failures: 0,
            interval: PollInterval::new(TIMINGS.round),
            next_round: clock.now().plus(random.jittered(TIMINGS.round)),
        }
    }

    /// Takes the reports of clients.
    pub fn alarms(&self) -> Arc<Alarms> {
        Arc::clone(&self.alarms)
    }

    /// Waits for an alarm, a term or the next time to check, and makes one round.
    pub fn round(&mut self) -> BoxFuture<'_, RoundOutcome> {
        Box::pin(async move {
            self.await_round().await;
            loop {
                self.suspects.append(&mut self.alarms.take());
                // Without an outcome, the round was interrupted.
                if let Some(outcome) = self.try_round().await {
                    (self.suspects, self.alarmed_at) = (BTreeSet::new(), None);
                    return outcome;
                }
            }
        })
    }

    /// Ends all jobs, once none of them is making a term.
    pub fn finish(&mut self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.log.shared.supervision.await_proposals().await;
            self.jobs = Jobs::default();
        })
    }

    /// The pause between two rounds. It grows while they find nothing to do.
    pub(super) fn pause(&self) -> Duration {
        self.interval.pause()
    }

    async fn await_round(&mut self) {
        let log = self.log.clone();
        let layouts = &log.shared.layouts;
        loop {
            let adopted = layouts.adopted.notified();
            let earlier_turns = self.count_earlier_turns();
            if earlier_turns == 0 && self.term.is_some_and(|term| log.is_newer_than(term)) {
                return;
            }

            let due = self.policy.next_due().filter(|_| self.failures == 0);
            // A survey by each caretaker would add to the overload that causes false alarms.
            let checked = (self.alarmed_at).map(|at| at.plus(TIMINGS.turn / 2 * earlier_turns));
            let until = due
                .into_iter()
                .chain(checked)
                .fold(self.next_round, Moment::min);
            tokio::select! {
                biased;
                ended = self.jobs.next_ended() => self.note_end(ended),
                () = log.host().clock.sleep_until(until) => return,
                () = self.alarms.await_any() => self.note_alarms().await,
                () = adopted => {}
            }
        }
    }

    async fn note_alarms(&mut self) {
        let reported = self.alarms.take();
        let is_news = self.alarmed_at.is_none() || !reported.is_subset(&self.suspects);
        self.alarmed_at.get_or_insert(self.log.host().clock.now());
        self.suspects.extend(reported);

        if is_news && self.count_earlier_turns() > 0 {
            // A newer layout may give it the first turn. The round reports an error that lasts.
            let _ = self.log.shared.layouts.refresh().await;
        }
    }

    /// The number of caretakers that should act before this one, as far as it knows.
    fn count_earlier_turns(&self) -> u32 {
        let is_away =
            |site: &ServerName| self.suspects.contains(site) || self.absent_voters.contains(site);
        let known = self.log.shared.layouts.known();
        known.map_or(0, |known| {
            count_earlier_turns(&known.layout, &self.log.caller().name, is_away)
        })
    }

    async fn try_round(&mut self) -> Option<RoundOutcome> {
        let log = self.log.clone();
        // The terms of its own jobs would look unfinished.
        log.shared.supervision.await_proposals().await;
        let proposals = log.shared.supervision.count_proposals()?;
        let began = log.host().clock.now();
        let observed = ServerFacts::observe(&log, &self.suspects);
        let Ok(servers) = self.unless_alarmed(observed).await? else {
            self.term = log.shared.layouts.known().map(|known| known.layout.term);
            self.note_failure();
            return Some(RoundOutcome::NoLayout);
        };
        let term = servers.layout().term;
        if log.is_newer_than(term) || log.shared.supervision.count_proposals() != Some(proposals) {
            return None;
        }

        let is_new_term = self.term.replace(term) != Some(term);
        let is_stalled = servers.is_stalled() && self.duty == Duty::Caretaker;
        if is_new_term || !is_stalled {
            self.failures = 0;
        }
        if is_stalled && !self.restore_appends(&servers).await {
            return Some(RoundOutcome::Changing);
        }

        let upkeep = UpkeepFacts::observe(&log, &servers);
        let upkeep = self.unless_alarmed(upkeep).await?;
        self.start_due_steps(&servers, &upkeep);
        self.absent_voters = upkeep.absent_voters;
        if is_stalled {
            return Some(RoundOutcome::Changing);
        }

        let all_answer = servers.survey.down.is_empty() && self.absent_voters.is_empty();
        let awaits_nothing = servers.layout().removed.is_empty() && !self.policy.is_placing();
        let is_busy = is_new_term || !all_answer || !awaits_nothing;
        self.plan_round(is_busy, servers.layout().layout_servers.len(), began);
        Some(RoundOutcome::Serving)
    }

    /// A round may wait for silent servers, and the report of another must not wait for that.
    async fn unless_alarmed<T>(&self, observation: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            facts = Box::pin(observation) => Some(facts),
            () = self.alarms.await_other(&self.suspects) => None,
        }
    }

    /// Attempts the term that `servers` need. True if that was in vain, and upkeep may help.
    async fn restore_appends(&mut self, servers: &ServerFacts) -> bool {
        let needs_new_term = servers.survey.needs_new_term();
        if needs_new_term {
            // Its units may be needed as substitutes, and it would race for their rewinds.
            self.cancel(Task::Return);
        }

        let term = servers.layout().term;
        let since = self.alarmed_at.take().unwrap_or(servers.asked_at);
        let suspects = self.suspects.clone();
        let is_own =
            |next: &DecidedLayout| next.layout.origin.by == self.log.caller().name.as_str();
        match restore_appends(&self.log, servers.clone(), since, suspects, None).await {
            Ok(decided) if decided.layout.term > term && is_own(&decided) => {
                let (term, why) = (decided.layout.term, &decided.layout.origin.why);
                tracing::info!(%term, why, "the term is in effect");
            }
            Err(error) if (self.failures + 1).is_power_of_two() => {
                tracing::info!(%error, "the new term failed");
            }
            Ok(_) | Err(_) => {}
        }
        self.note_failure();
        !self.log.is_newer_than(term) && (!needs_new_term || self.failures >= QUICK_ATTEMPTS)
    }

    /// Plans the next round while appends may have stopped.
    fn note_failure(&mut self) {
        let Host { clock, random, .. } = self.log.host();
        let pause = retry_pause(self.failures, TIMINGS.round);
        self.next_round = clock.now().plus(random.jittered(pause));
        self.failures = self.failures.saturating_add(1);
        self.interval.note_round(true, TIMINGS.round);
    }

    /// Plans the round after one that `began` while appends went on. Without trouble, a round only
    /// finds failures that no client has met, and the caretakers of the `voters` share that work.
    fn plan_round(&mut self, is_busy: bool, voters: usize, began: Moment) {
        let Host { clock, random, .. } = self.log.host();
        let longest = (TIMINGS.round * 2 * voters as u32).min(TIMINGS.round_max);
        self.interval.note_round(is_busy, longest);
        let earliest = clock.now().plus(TIMINGS.retry);
        let pause = (self.pause() * (1 + self.count_earlier_turns())).min(TIMINGS.round_max);
        self.next_round = began.plus(random.jittered(pause)).max(earliest);
    }

    fn start_due_steps(&mut self, servers: &ServerFacts, upkeep: &UpkeepFacts) {
        while let Some(ended) = self.jobs.next_ended().now_or_never() {
            self.note_end(ended);
        }
        if self.log.is_newer_than(servers.layout().term) {
            return;
        }

        let decided = Arc::new(servers.known.decided.clone());
        let now = self.log.host().clock.now();
        for step in self.policy.decide(servers, upkeep, now) {
            self.start(Arc::clone(&decided), step);
        }
    }

    fn start(&mut self, decided: Arc<DecidedLayout>, step: Step) {
        let mut serving = BTreeMap::new();
        if step.task() == Task::Place {
            // Both may reset the same unit, and the term would void a comparison.
            self.cancel(Task::Empty);
            serving = self.policy.serving_machines();
        }
        self.jobs.start(&self.log, decided, step, serving);
    }

    fn cancel(&mut self, task: Task) {
        if let Some(cancelled) = self.jobs.cancel(task) {
            self.note_end(cancelled);
        }
    }

    fn note_end(&mut self, job: EndedJob) {
        let now = self.log.host().clock.now();
        let layout = &job.decided.layout;
        if let Some(step) = self.policy.note_end(job.task, layout, job.findings, now) {
            self.start(job.decided, step);
        }
    }
}

/// Starts [`restore_replication`] in the background, if the layout needs that. Only for control
/// clients; one such task runs at a time.
pub(crate) fn start_upkeep(log: &Log) {
    let known = log.shared.layouts.known();
    if known.is_some_and(|known| needs_upkeep(&known.layout))
        && log.caller().may(Role::Control)
        && log.shared.supervision.begin_upkeep()
    {
        log.background(|log| async move {
            restore_replication(&log).await;
            log.shared.supervision.end_upkeep();
        });
    }
}

/// Takes removed units back and heals, for a client that is no caretaker. Ends once nothing is left
/// to do, or attempts have long been in vain.
pub(crate) async fn restore_replication(log: &Log) {
    let clock = &log.host().clock;
    let mut reconciler = Reconciler::with_duty(log, Duty::Replication);
    let longest_wait = log.options.return_after.saturating_mul(2 << DOUBLINGS_MAX);
    let began = clock.now();
    let mut changed_at = began;

    loop {
        let term = reconciler.term;
        reconciler.round().await;
        let now = clock.now();
        if reconciler.term != term {
            changed_at = now;
        }

        let known = log.shared.layouts.known();
        let is_done = known.is_some_and(|known| !needs_upkeep(&known.layout));
        let may_return = reconciler.policy.awaits_unit()
            && now.since(began) < longest_wait.saturating_add(TIMINGS.upkeep);
        let is_in_vain = now.since(changed_at) > TIMINGS.upkeep && !may_return;
        if (is_done || is_in_vain) && reconciler.jobs.is_empty() {
            return;
        }
    }
}
