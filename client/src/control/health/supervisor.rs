//! Reactions of a client to a failed server: it looks for a newer layout and, if it may, makes one.
//! The front ends of machines leave that to the caretakers.

use std::time::Duration;

use milonga_host::{BoxFuture, CallError, Host, Peer};
use milonga_wire::{
    HealthReport, Layout, Refusal, Role, SequencerReply, SequencerRequest, ServerKind, Term,
};

use crate::cluster::calls::ServerFailure;
use crate::cluster::phases::ChangeTimings;
use crate::cluster::retry::Backoff;
use crate::control::change::await_term::{await_newer, watch_for_newer};
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::repair::repair;
use crate::control::reconcile::appends::reconfigure;
use crate::control::reconcile::rounds::start_upkeep;
use crate::control::timings::{TIMINGS, retry_pause};
use crate::log::{ClusterTrouble, Log};

/// The pause after a first false alarm is as long as that after so many attempts in vain.
const FALSE_ALARM_ATTEMPTS: u32 = 3;

/// Handles `trouble`. A client without the control role, or that may not change layouts, reports it
/// instead.
pub(crate) fn supervise(log: Log, trouble: ClusterTrouble) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        match trouble {
            ClusterTrouble::Failure { term, failure } => {
                if let Err(error) = update_layout(&log, term, &failure).await {
                    tracing::debug!(%error, "no newer layout could be made");
                }
            }
            ClusterTrouble::DamagedEnd { term, span } => {
                let why = "an entry of the open segment is damaged";
                let changed = make_layout(&log, term, &LayoutEdit::default(), why).await;
                tracing::debug!(?changed, %span, "recovering damaged entries in a later term");
                return;
            }
            ClusterTrouble::DamagedUnit { unit, spans } => {
                if log.caller().may(Role::Control) && log.options.reconfigure {
                    match repair(&log, &unit).await {
                        Ok(repaired) => tracing::info!(%unit, ?repaired, "repaired"),
                        Err(error) => tracing::info!(%unit, %error, "not repaired"),
                    }
                } else {
                    let server = unit;
                    log.report(HealthReport::Damaged { server, spans }).await;
                }
                return;
            }
            ClusterTrouble::NewLayout => {
                if log.caller().role == Role::Machine && log.options.reconfigure {
                    log.background(suspect_quiet_servers);
                }
            }
        }
        if log.options.reconfigure && log.options.maintain {
            start_upkeep(&log);
        }
    })
}

/// Has a server of the present term probed as soon as it falls quiet, so that the probes run beside
/// the timeouts of the calls, and not after them (6.6). Ends with the term.
///
/// A shorter stall then counts as a failure. That suits machines, whose units return at once and
/// with their records. A separate unit would lose its place to a spare.
async fn suspect_quiet_servers(log: Log) {
    let adopted = log.shared.layouts.adopted.notified();
    let Some(known) = log.shared.layouts.known() else {
        return;
    };

    let layout = &known.layout;
    let chains = layout.open_segment().chains.iter();
    let peers: Vec<Peer> = chains
        .flat_map(|chain| layout.units_of(chain))
        .map(|unit| (unit, ServerKind::LogUnit))
        .chain([(&layout.sequencer, ServerKind::Sequencer)])
        .filter(|(server, _)| layout.machines.host_of(server).is_some())
        .map(|(server, kind)| Peer::listed(server, kind))
        .collect();

    let watch = async {
        let mut alarms = 0;
        loop {
            let began = log.host().clock.now();
            let quiet = log.host().net.await_quiet(&peers).await;
            let pause = pause_after_alarm(&mut alarms, log.host().clock.now().since(began));
            log.report_obstacle();

            let failure = ServerFailure::Call(CallError::Lost {
                peer: peers[quiet].to_string(),
                why: "it acknowledges no packets".to_owned(),
            });
            log.handle_failure(&log.backoff(), layout.term, &failure)
                .await;
            log.pause(pause).await;
        }
    };
    tokio::select! {
        biased;
        () = adopted => {}
        never = watch => never,
    }
}

/// Counts an alarm that has come after a time of `calm`, and returns the pause after it. That
/// doubles while false alarms follow each other, since probes add to an overload. Meanwhile failed
/// calls still report a server, a little later.
fn pause_after_alarm(alarms: &mut u32, calm: Duration) -> Duration {
    let earlier = if calm > TIMINGS.retry_max { 0 } else { *alarms };
    *alarms = earlier.saturating_add(1);
    retry_pause(
        earlier.saturating_add(FALSE_ALARM_ATTEMPTS),
        TIMINGS.retry_max,
    )
}

/// Finds or makes a layout newer than `term`. A client that may not change layouts only reports the
/// server that returned `failure`.
async fn update_layout(log: &Log, term: Term, failure: &ServerFailure) -> Result<(), ChangeError> {
    let may_change = log.options.reconfigure && log.caller().may(Role::Control);
    if may_change && has_own_caretakers(log) {
        leave_to_caretakers(log, term, failure).await;
        return Ok(());
    }

    // Each retry of each operation fails, so a client that only waits does not read each time.
    if may_change || !log.shared.supervision.is_watching(term) {
        log.shared.layouts.read().await?;
    }
    if log.caller().may(Role::Control) {
        if let Some(Refusal::StaleTerm { .. }) = failure.refusal() {
            await_newer(log, term, TIMINGS.term).await;
        }
        if !may_change {
            watch_for_newer(log, term);
        }
    }
    if log.is_newer_than(term) {
        return Ok(());
    }
    if !may_change {
        log.suspect(failure).await;
        return Ok(());
    }

    let suspect = failure.server().filter(|_| {
        let refusal = failure.refusal();
        refusal.is_none_or(|refusal| matches!(refusal, Refusal::DiskFailed { .. }))
    });
    let changed = reconfigure(log, &failure.to_string(), suspect.as_ref()).await;
    if let Err(ChangeError::Unconfirmed(_)) = &changed {
        // A caretaker may reach the servers that this client does not.
        log.suspect(failure).await;
    }
    changed.map(drop)
}

/// Reports `failure`, unless a term that is under way ends it soon. All front ends meet each
/// failure, and would hold up that term if they looked into it.
async fn leave_to_caretakers(log: &Log, term: Term, failure: &ServerFailure) {
    match (failure.refusal(), failure.server()) {
        (Some(Refusal::StaleTerm { .. } | Refusal::Decided { .. }), _) => {
            await_newer(log, term, TIMINGS.term).await;
            if !log.is_newer_than(term) {
                log.report_stall();
            }
        }
        (
            Some(
                Refusal::FutureTerm { .. }
                | Refusal::NotAnnounced { .. }
                | Refusal::NotBootstrapped { .. },
            ),
            _,
        ) => {
            if takes_effect(log, failure).await {
                return;
            }
            log.report_stall();
        }
        (Some(Refusal::TooFewReplicas { .. }), _) | (_, None) => log.report_stall(),
        (_, Some(server)) if !log.is_newer_than(term) => {
            log.report_suspect_to_all(&server, &failure.to_string());
        }
        (_, Some(_)) => {}
    }
    // Calls that wait for a failed server end when this client learns of its removal.
    watch_for_newer(log, term);
}

/// True if the sequencer comes to serve the known term soon after `failure`.
async fn takes_effect(log: &Log, failure: &ServerFailure) -> bool {
    let Some(known) = log.shared.layouts.known() else {
        return false;
    };
    // It is the last to learn of a term. If it serves, a unit that refuses has missed the term.
    if failure.server().as_ref() != Some(&known.layout.sequencer.name) {
        return false;
    }

    let Host { clock, random, .. } = log.host();
    let mut backoff = Backoff::new(clock, random, TIMINGS.term);
    while backoff.pause(String::new).await.is_ok() {
        let probed = log.ask_sequencer(&known.layout, SequencerRequest::Probe);
        if let Ok(SequencerReply::Probed { serving: true }) = probed.await {
            return true;
        }
        backoff.expect_layout();
    }
    false
}

/// True for the front end of a machine. A restore runs before any caretaker does.
fn has_own_caretakers(log: &Log) -> bool {
    let known = log.shared.layouts.known();
    let is_running = |layout: &Layout| layout.has_machines() && !layout.restore.is_unfinished;
    log.caller().role == Role::Machine && known.is_some_and(|known| is_running(&known.layout))
}

/// The last layout changes made by this client, oldest first.
pub fn changes(log: &Log) -> Vec<ChangeTimings> {
    log.shared.changes.all()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::control::caretaking::change;
    use crate::control::change::finish::activate;
    use crate::testing::{Cluster, Fault};

    fn refusal_of_sequencer(cluster: &Cluster, refusal: Refusal) -> ServerFailure {
        let sequencer = Peer::listed(&cluster.layout().sequencer, ServerKind::Sequencer);
        ServerFailure::Refused(sequencer.to_string(), refusal)
    }

    /// Regression: each front end read the layout from all its servers, 60 times a second.
    #[tokio::test(start_paused = true)]
    async fn a_client_learns_of_a_term_without_polling() {
        let cluster = Cluster::with_layout_servers(1, 3, 1, 3);
        let (waiting, proposer) = (cluster.client(Role::Control), cluster.client(Role::Control));
        let term = waiting.layout().await.unwrap().layout.term;
        cluster.forget();
        let later = async {
            proposer.pause(Duration::from_millis(900)).await;
            let requests = cluster.count(|seen| seen.request.verb().contains("layout"));
            let edit = LayoutEdit::default();
            change(&proposer, &edit, "a test").await.unwrap();
            (requests, waiting.is_newer_than(term))
        };

        let wait = await_newer(&waiting, term, Duration::from_secs(60));
        let ((), (requests, has_learnt)) = tokio::join!(biased; wait, later);

        assert_eq!((requests, has_learnt), (2 * 3, true));
    }

    /// Regression: all front ends surveyed the cluster, and announced the term again.
    #[tokio::test(start_paused = true)]
    async fn a_front_end_reports_a_term_only_if_that_does_not_take_effect() {
        for is_finished in [true, false] {
            let cluster = Cluster::new(1, 3, 1);
            let (front_end, proposer) =
                (cluster.client(Role::Control), cluster.client(Role::Control));
            cluster.rule(|_, request| (request.verb() == "bootstrap").then_some(Fault::Down));
            let edit = LayoutEdit::default();
            change(&proposer, &edit, "a test").await.unwrap_err();
            cluster.heal();
            let decided = front_end.newest_layout().await.unwrap();
            let term = decided.layout.term;
            let failure = refusal_of_sequencer(&cluster, Refusal::NotBootstrapped { term });

            let finish = async {
                if is_finished {
                    let down = BTreeSet::new();
                    activate(&proposer, &decided, &down).await.unwrap();
                }
            };
            tokio::join!(biased; leave_to_caretakers(&front_end, term, &failure), finish);
            front_end.pause(TIMINGS.term).await;

            let expected = Vec::from_iter((!is_finished).then_some(HealthReport::Stalled));
            assert_eq!(cluster.reports(), expected);
        }
    }

    #[test]
    fn the_pause_grows_while_false_alarms_go_on_and_a_calm_time_ends_that() {
        let mut alarms = 0;
        let pauses_ms = [0, 1, 0, 5, 0, 15, 16, 0]
            .map(|calm| pause_after_alarm(&mut alarms, Duration::from_secs(calm)).as_millis());

        assert_eq!(
            pauses_ms,
            [800, 1_600, 3_200, 6_400, 12_800, 15_000, 800, 1_600]
        );
    }
}
