//! The periodic check of a caretaker: it starts a term after a failure, a restart or an unfinished
//! term, has under-replicated ranges healed and damage repaired, and updates layout servers.
//!
//! Several caretakers may act at once: each step is idempotent. Turns or random pauses usually let
//! one be first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use milonga_host::{BoxFuture, Host, Moment, PollInterval};
use milonga_wire::{DecidedLayout, Layout, Role, ServerKind, ServerName, ServerState, Term};

use crate::control::change::error::ChangeError;
use crate::control::change::layout_servers::catch_up;
use crate::control::copy::repair::repair;
use crate::control::health::decide_if_dead::{DeathVerdict, decide_if_dead};
use crate::control::health::describe::{describe_soon, listed_servers};
use crate::control::health::probe::{ClusterFingerprint, ClusterProbe};
use crate::control::health::reconcile::reconfigure;
use crate::control::health::supervisor::{maintain, replace_failed_units};
use crate::control::health::turns::time_until_turn;
use crate::log::Log;

/// Pause between two checks after any trouble, before jitter.
const INTERVAL: Duration = Duration::from_millis(500);
/// Pause between two checks without trouble, for each layout server: their caretakers take turns.
const QUIET_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause between two checks, so that a single caretaker replaces a server within five
/// seconds.
const QUIET_INTERVAL_MAX: Duration = Duration::from_secs(3);
/// Longest random pause before a new term, so that one of several caretakers is first.
const JITTER_MAX: Duration = Duration::from_millis(400);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// First pause before a repeated attempt; it doubles while nothing changes.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
/// The longest pause between two attempts to copy. The pause between attempts at a new term does
/// not grow, since appends wait for that.
const BACKOFF_MAX: Duration = Duration::from_secs(15);

/// A failed attempt, or one that may have had no effect.
struct FailedAttempt {
    view: ClusterFingerprint,
    until: Moment,
    pause: Duration,
}

/// The state in which a check found the cluster.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum CheckOutcome {
    /// The cluster is not initialised, or too few layout servers answer.
    NoLayout,
    /// A new term was needed. The next check shows whether it has begun.
    NeededTerm,
    /// All servers that the present term needs serve it.
    Serving,
}

/// Keeps a cluster serving and fully replicated, if [`ClusterWatchdog::check`] is called after
/// each [`ClusterWatchdog::pause`]. Failures are logged, and a later check tries again.
pub struct ClusterWatchdog {
    log: Log,
    interval: PollInterval,
    /// The term of the last check, if that found nothing to do.
    quiet_term: Option<Term>,
    failed: Option<FailedAttempt>,
    /// Number of damaged positions per unit that no other unit could replace.
    lost: BTreeMap<ServerName, u64>,
}

impl ClusterWatchdog {
    /// A watchdog that acts through `log`, which needs the control role.
    pub fn new(log: &Log) -> Self {
        Self {
            log: log.clone(),
            interval: PollInterval::new(INTERVAL),
            quiet_term: None,
            failed: None,
            lost: BTreeMap::new(),
        }
    }

    /// The pause before the next check, without jitter. It grows while checks find nothing to do.
    pub fn pause(&self) -> Duration {
        self.interval.pause()
    }

    /// Asks all servers for their state, and does what is missing. Copies go on in the background.
    pub fn check(&mut self) -> BoxFuture<'_, CheckOutcome> {
        Box::pin(self.check_cluster())
    }

    async fn check_cluster(&mut self) -> CheckOutcome {
        let probe = self.probe().await;
        self.adjust_interval(probe.as_ref());
        let Some(probe) = probe else {
            return CheckOutcome::NoLayout;
        };

        maintain(&self.log);
        let now = self.log.host().clock.now();
        let waits =
            |failed: &FailedAttempt| failed.view == probe.fingerprint() && now < failed.until;
        if !probe.needs_new_term() {
            let known = self.log.shared.layouts.known();
            if known.is_some_and(|known| known.layout.replica_shortfall() > 0) {
                self.start_term_unless_begun(&probe).await;
            }
            if !probe.lacks_copy() && !probe.has_trimmed_segments {
                self.failed = None;
            } else if !self.failed.as_ref().is_some_and(waits) {
                replace_failed_units(&self.log);
                self.back_off(probe.fingerprint(), BACKOFF_MAX);
            }
            if probe.has_lagging_server()
                && let Err(error) = catch_up(&self.log).await
            {
                tracing::info!(%error, "layout servers still lack the newest layout");
            }
            self.repair(probe.damaged()).await;
            return CheckOutcome::Serving;
        }

        if !self.failed.as_ref().is_some_and(waits) {
            self.start_term_unless_begun(&probe).await;
        }
        CheckOutcome::NeededTerm
    }

    /// Lengthens the pause if all servers serve the same term as at the last check. Without
    /// trouble, a check only finds failures that no client has met: writers report the others.
    fn adjust_interval(&mut self, probe: Option<&ClusterProbe>) {
        let quiet = probe.filter(|probe| !probe.needs_new_term() && probe.all_answer());
        let term = quiet.map(|probe| probe.term);
        let before = std::mem::replace(&mut self.quiet_term, term);
        let caretakers = quiet.map_or(0, |probe| probe.layout_servers.len() as u32);
        let is_busy = term.is_none() || term != before;
        let longest = QUIET_INTERVAL_MAX.min(QUIET_INTERVAL * caretakers);
        self.interval.note_round(is_busy, longest);
    }

    /// Repairs, from replicas, the damaged records that a scrub or a reader found.
    async fn repair(&mut self, damaged: Vec<(ServerName, u64)>) {
        for (name, count) in damaged {
            if self.lost.get(&name) == Some(&count) {
                continue;
            }
            match repair(&self.log, &name).await {
                Ok(repaired) => {
                    let lost: u64 = repaired.lost.iter().map(|span| span.len()).sum();
                    tracing::info!(%name, restored = repaired.restored, lost, "repaired");
                    self.lost.insert(name, lost);
                }
                Err(error) => tracing::info!(%error, %name, "repair failed"),
            }
        }
    }

    /// Starts a term unless another caretaker has. Those of machines take turns, and the others
    /// pause at random.
    async fn start_term_unless_begun(&mut self, probe: &ClusterProbe) {
        let Host { clock, random, .. } = self.log.host();
        if self.log.caller().role != Role::Machine {
            let pause = Duration::from_millis(random.below(JITTER_MAX.as_millis() as u64));
            clock.sleep(pause).await;
        }

        let mut reasons: Vec<String> = probe
            .reasons_for_term()
            .map(|why| why.to_string())
            .collect();
        if reasons.is_empty() {
            reasons.push("a chain has too few units".to_owned());
        }
        let suspect = probe.failed_unit();
        // The next step reports an error that lasts.
        let _ = self.log.shared.layouts.read().await;
        match start_term(&self.log, probe.term, &reasons.join("; "), suspect.as_ref()).await {
            Ok(()) => self.failed = None,
            Err(error) => {
                let pause = self.back_off(probe.fingerprint(), BACKOFF_MIN);
                tracing::info!(%error, again_in = ?pause, "the new term failed");
            }
        }
    }

    /// Probes all servers; `None` if the cluster is not initialised or has no quorum, which a
    /// caretaker cannot repair.
    async fn probe(&self) -> Option<ClusterProbe> {
        let quick = self.log.with_deadline(INTERVAL);
        let decided = quick.newest_layout().await.ok()?;
        Some(ClusterProbe::of(&self.log, &decided.layout, ANSWER_TIMEOUT).await)
    }

    /// Doubles the pause while the cluster looks the same.
    fn back_off(&mut self, view: ClusterFingerprint, longest: Duration) -> Duration {
        let before = self.failed.take().filter(|failed| failed.view == view);
        let pause = before.map_or(BACKOFF_MIN, |failed| (failed.pause * 2).min(longest));
        let until = self.log.host().clock.now().plus(pause);
        self.failed = Some(FailedAttempt { view, until, pause });
        pause
    }
}

/// Has the layout servers probe the `suspects` that clients have reported, and replaces those that
/// have failed. Returns false if all reports were false alarms.
pub fn check_suspects(log: &Log, suspects: BTreeSet<ServerName>) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        let mut sites = BTreeSet::new();
        let mut has_trouble = false;
        for suspect in suspects {
            // Reports go on arriving for a moment after a removal.
            let is_replaced = |known: &Arc<DecidedLayout>| {
                let mut replaced = known.layout.removed.iter().chain(&known.layout.standbys);
                replaced.any(|server| server.name == suspect)
            };
            let mut known = log.layout().await;
            if known.as_ref().is_ok_and(is_replaced) {
                known = log.newest_layout().await;
            }
            let Some(known) = known.ok().filter(|known| !is_replaced(known)) else {
                continue;
            };
            if !sites.insert(suspect.site()) {
                continue;
            }

            // A survey of all servers by each caretaker would add to the overload that causes false
            // alarms. The first makes one all the same, to lose no time.
            let is_away = |machine: &ServerName| *machine == suspect.site();
            let turn = time_until_turn(&known.layout, &log.caller().name, is_away);
            if !turn.is_zero() && is_serving(log, &known.layout, &suspect).await {
                continue;
            }
            has_trouble = true;

            let why = format!("{suspect} was reported as failed");
            if let Err(error) = start_term(log, known.layout.term, &why, Some(&suspect)).await {
                tracing::info!(%error, why, "no new term was started");
            }
        }
        has_trouble
    })
}

/// True if `suspect` serves the term of `layout` as listed, and the layout servers find it alive.
async fn is_serving(log: &Log, layout: &Layout, suspect: &ServerName) -> bool {
    let mut listed = listed_servers(layout).filter(|(_, kind)| *kind != ServerKind::Layout);
    let Some((server, kind)) = listed.find(|(server, _)| server.name == *suspect) else {
        return false;
    };
    let (verdict, description) = tokio::join!(
        biased;
        decide_if_dead(log, layout, server, kind),
        describe_soon(log, server, kind)
    );
    let expected = (server.incarnation, layout.term, ServerState::Serving);
    verdict == DeathVerdict::Alive
        && description.is_some_and(|now| (now.incarnation, now.term, now.state) == expected)
}

/// Restores appends, unless this caretaker has learnt of a term after `term` while it did so for
/// another reason.
async fn start_term(
    log: &Log,
    term: Term,
    why: &str,
    suspect: Option<&ServerName>,
) -> Result<(), ChangeError> {
    let _alone = log.shared.supervision.take_turn().await;
    if log.is_newer_than(term) {
        return Ok(());
    }

    let decided = reconfigure(log, why, suspect).await?;
    if decided.layout.term > term {
        tracing::info!(term = %decided.layout.term, why, "the term is in effect");
    }
    maintain(log);
    Ok(())
}

#[cfg(test)]
mod tests {
    use milonga_wire::HealthReport;

    use super::*;
    use crate::testing::{Cluster, Fault};

    #[tokio::test(start_paused = true)]
    async fn checks_become_rare_until_a_server_fails() {
        let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
        let mut watchdog = ClusterWatchdog::new(&cluster.client(Role::Control));
        let mut pauses_ms = vec![];

        for round in 0..7 {
            if round == 5 {
                cluster.rule(|server, _| (server == "u-01").then_some(Fault::Down));
            }
            watchdog.check().await;
            pauses_ms.push(watchdog.pause().as_millis());
        }

        assert_eq!(pauses_ms, [500, 1_000, 2_000, 3_000, 3_000, 500, 500]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_suspect_that_serves_and_can_write_is_a_false_alarm() {
        type Trouble = (bool, fn(&Cluster));
        let troubles: [Trouble; 4] = [
            (true, |_| {}),
            (false, |cluster| cluster.restart_unit("u-01")),
            (false, |cluster| {
                cluster.rule(|server, _| (server == "u-01").then_some(Fault::Down));
            }),
            (false, |cluster| {
                cluster.rule(|_, request| (request.verb() == "probe").then_some(Fault::Down));
            }),
        ];
        for (number, (expected, happen)) in troubles.into_iter().enumerate() {
            let cluster = Cluster::new(1, 3, 1);
            let (log, layout) = (cluster.client(Role::Control), cluster.layout());
            happen(&cluster);

            let is_false_alarm = is_serving(&log, &layout, &layout.units[1].name).await;

            assert_eq!(is_false_alarm, expected, "trouble {number}");
        }
    }

    /// Regression: the term was announced to all units again, and its closed segments recovered.
    #[tokio::test(start_paused = true)]
    async fn a_false_alarm_only_asks_questions() {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        let suspect = cluster.layout().units[1].name.clone();
        cluster.forget();

        check_suspects(&log, BTreeSet::from([suspect])).await;

        let seen = ["probe", "announce"].map(|verb| cluster.seen("u-01", verb));
        assert_eq!(seen, [1, 0]);
    }

    /// A layout server without a caretaker accepts reports, too.
    #[tokio::test(start_paused = true)]
    async fn repeated_reports_reach_every_layout_server() {
        let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
        let log = cluster.client(Role::Trusted);
        let layout = &log.layout().await.unwrap().layout;

        for _ in &layout.layout_servers {
            let (server, why) = (layout.sequencer.name.clone(), String::new());
            log.report(HealthReport::Suspect { server, why }).await;
        }

        for server in &layout.layout_servers {
            assert_eq!(cluster.seen(server.name.as_str(), "report"), 1);
        }
    }

    /// Operators read the reason in `cluster layouts`, often days later.
    #[tokio::test(start_paused = true)]
    async fn the_reason_for_a_term_names_the_server_and_what_happened_to_it() {
        type Trouble = (&'static str, fn(&Cluster));
        let troubles: [Trouble; 3] = [
            ("u-01 restarted", |cluster| cluster.restart_unit("u-01")),
            ("the disk of u-01 failed", |cluster| {
                cluster.fail_disk("u-01");
            }),
            ("u-01 does not answer", |cluster| {
                cluster.rule(|server, _| (server == "u-01").then_some(Fault::Down));
            }),
        ];
        for (why, happen) in troubles {
            let cluster = Cluster::new(1, 3, 1);
            let log = cluster.client(Role::Control);
            happen(&cluster);

            ClusterWatchdog::new(&log).check().await;

            assert_eq!(cluster.layout().origin.why, why);
        }
    }
}
