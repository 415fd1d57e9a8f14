//! Shell of the failure confirmation: probes suspects and answers the waiting requests.
//! `probe_rounds.rs` decides.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use metrics::Counter;
use milonga_host::sync::Mutex;
use milonga_host::{
    CallError, Clock, Host, Moment, Network, Responder, ServerMetrics, WeakTasks, net,
};
use milonga_wire::{
    ClusterId, DecidedLayout, LayoutReply, Refusal, Reply, Request, RequestTarget, ServerName, Term,
};

use crate::LayoutConfig;
use crate::probe_rounds::{JoinOutcome, ProbeRounds, Suspect, WRITE_FACTOR};

/// A retry on a new connection waits for up to this fraction of the probe's timeout.
const PAUSE_DIVISOR: u32 = 10;

/// Upper bound for a durable write, even where `probe-timeout-ms` is long.
const WRITE_MAX: Duration = Duration::from_millis(1_600);

/// Longest wait for a restarting unit: the four seconds that it has, and one more in which a call
/// reaches it. Clients wait longer for a confirmation.
const RESTART_MAX: Duration = Duration::from_secs(5);

/// Time after this server's start in which the whole cluster may be starting.
const START_MAX: Duration = Duration::from_secs(15);

/// A probe looks at the clock this often. A delay of the same length counts as a stall.
const STALL_CHECK_EVERY: Duration = Duration::from_millis(10);

/// Answers requests for failure confirmation.
pub(crate) struct SuspectProber {
    /// Not [`milonga_host::Tasks`], which would keep the node's tasks alive as long as the server.
    tasks: WeakTasks,
    cluster: ClusterId,
    name: ServerName,
    net: Arc<dyn Network>,
    clock: Clock,
    within: Duration,
    rounds: Mutex<ProbeRounds<Responder>>,
    /// Servers that announced a restart, with the deadline for their answer.
    expected: Mutex<BTreeMap<ServerName, Moment>>,
    /// End of [`START_MAX`]; none once a layout has been decided since the start.
    starting_until: Mutex<Option<Moment>>,
    metrics: ProbeMetrics,
}

impl SuspectProber {
    pub(crate) fn new(host: &Host, cluster: ClusterId, config: &LayoutConfig) -> Self {
        Self {
            tasks: host.tasks.downgrade(),
            cluster,
            name: config.name.clone(),
            net: Arc::clone(&host.net),
            clock: host.clock.clone(),
            within: config.probe_timeout,
            rounds: Mutex::default(),
            expected: Mutex::default(),
            starting_until: Mutex::new(Some(host.clock.now().plus(START_MAX))),
            metrics: ProbeMetrics::new(&config.name),
        }
    }

    /// Answers `respond` after a probe of `suspect` that begins from now on. Must be called inside
    /// a runtime.
    pub(crate) fn answer_after_probe(
        self: &Arc<Self>,
        suspect: Suspect,
        term: Term,
        respond: Responder,
    ) {
        let joined = self.rounds.lock().join(&suspect, respond);
        match joined {
            JoinOutcome::Begin => {
                let rounds = Arc::clone(self).run_rounds(suspect, term);
                self.tasks.spawn_essential("probes", rounds);
            }
            JoinOutcome::Waits => {}
            JoinOutcome::Refused(respond) => {
                self.metrics.refused.increment(1);
                respond.send(Err(Refusal::busy("failure confirmations")));
            }
        }
    }

    /// Notes a new layout, and refuses all waiting requests, which refer to the old one.
    pub(crate) fn note_decision(&self, newest: &DecidedLayout) {
        *self.starting_until.lock() = None;
        let waiting = self.rounds.lock().take();
        for respond in waiting {
            let newest = Box::new(newest.clone());
            respond.send(Err(Refusal::Decided { newest }));
        }
    }

    /// `name` is restarting: its probes wait for it, so that it keeps its place and needs no copy.
    pub(crate) fn expect_restart(&self, name: ServerName, within: Duration) {
        let now = self.clock.now();
        let mut expected = self.expected.lock();
        expected.retain(|_, until| *until > now);
        expected.insert(name, now.plus(within.min(RESTART_MAX)));
    }

    pub(crate) fn count_refused(&self) {
        self.metrics.refused.increment(1);
    }

    /// Probes `suspect` until no request waits.
    async fn run_rounds(self: Arc<Self>, suspect: Suspect, term: Term) {
        loop {
            let Some(probe) = self.rounds.lock().begin(&suspect) else {
                return;
            };

            let trouble = self.probe(&suspect, term).await;
            let name = &self.name;
            let of = &suspect.server.name;
            if suspect.is_placeholder {
                tracing::debug!(%name, %of, "suspect is a placeholder");
            } else if let Some(why) = &trouble {
                tracing::info!(%name, %of, why, "suspect failed the probe");
            } else {
                tracing::debug!(%name, %of, "suspect is healthy");
            }

            let served = self.rounds.lock().end(probe);
            self.metrics.count_answers(trouble.is_some(), served.len());
            for respond in served {
                let reply = LayoutReply::suspect_probed(trouble.clone());
                respond.send(Ok(Reply::Layout(reply)));
            }
        }
    }

    /// The failure that a probe of `suspect` finds, if any.
    async fn probe(&self, suspect: &Suspect, term: Term) -> Option<String> {
        let until = self.expected.lock().get(&suspect.server.name).copied();
        for (request, factor) in suspect.probe() {
            let restart = until.map_or(Duration::ZERO, |until| until.since(self.clock.now()));
            let within = restart.max(timeout_for(self.within, factor));
            let answer = self.ask(suspect, term, request, within).await;
            if let Some(why) = suspect.diagnose(answer) {
                return Some(why);
            }
        }
        None
    }

    /// Retries until the timeout, since a broken connection may have led to the previous process of
    /// a restarted server, and a draining server may be about to restart. The timeout grows with
    /// the measured round trip, so that distance does not count as failure. A closed port ends
    /// the wait, unless the suspect is expected to start.
    async fn ask(
        &self,
        suspect: &Suspect,
        term: Term,
        request: Request,
        within: Duration,
    ) -> Result<net::NetworkResponse, CallError> {
        let began = self.clock.now();
        let pause_max = self.within / PAUSE_DIVISOR;
        let mut pause = pause_max / 8;
        let peer = suspect.peer();
        let mut within = within;
        let mut stalled = Duration::ZERO;
        let remaining = |within, stalled: Duration| {
            let within = net::probe_timeout(&*self.net, &peer, within) + stalled;
            within.saturating_sub(self.clock.now().since(began))
        };

        loop {
            let call = self.call(suspect, term, request.clone(), remaining(within, stalled));
            let answer = self.count_stalls(&mut stalled, call).await;
            let is_final = match &answer {
                Ok(response) => response.reply != Err(Refusal::Draining),
                Err(CallError::PortClosed { .. }) => !self.may_be_starting(suspect),
                Err(CallError::Protocol { .. }) => true,
                Err(CallError::Untrusted { .. }) => false,
                Err(
                    CallError::NotSent { .. } | CallError::Lost { .. } | CallError::Deadline { .. },
                ) => {
                    // A suspect that sends packets is slow, and gets as long as a slow disk.
                    if self.net.heard_at(&peer) > Some(began) {
                        within = within.max(timeout_for(self.within, WRITE_FACTOR));
                    }
                    false
                }
            };

            if is_final || remaining(within, stalled) < pause_max * 2 {
                return answer;
            }
            self.count_stalls(&mut stalled, self.clock.sleep(pause))
                .await;
            pause = pause_max.min(pause * 2);
        }
    }

    /// True if `suspect` announced a restart, or the whole cluster may be starting.
    fn may_be_starting(&self, suspect: &Suspect) -> bool {
        let announced = self.expected.lock().get(&suspect.server.name).copied();
        announced.max(*self.starting_until.lock()) > Some(self.clock.now())
    }

    /// Awaits `work`, and adds to `stalled` the time in which this process could not run: that is
    /// no fault of the suspect.
    async fn count_stalls<F: Future>(&self, stalled: &mut Duration, work: F) -> F::Output {
        let mut work = pin!(work);
        loop {
            let due = self.clock.now().plus(STALL_CHECK_EVERY);
            let outcome = self.clock.within(STALL_CHECK_EVERY, &mut work).await;
            let late = self.clock.now().since(due);
            if late >= STALL_CHECK_EVERY {
                *stalled += late;
            }
            if let Ok(output) = outcome {
                return output;
            }
        }
    }

    async fn call(
        &self,
        suspect: &Suspect,
        term: Term,
        request: Request,
        within: Duration,
    ) -> Result<net::NetworkResponse, CallError> {
        let to = (request != Request::Describe).then(|| RequestTarget::listed(&suspect.server));
        let request = net::NetworkRequest::new(self.cluster, to, term, request);
        self.net.call(&suspect.peer(), request, within).await
    }
}

/// Timeout of a request that may take `factor` times the probe timeout, `within`. Distance does not
/// slow a disk down: the caller adds the measured round trip.
fn timeout_for(within: Duration, factor: u32) -> Duration {
    match factor {
        1 => within,
        factor => (within * factor).min(WRITE_MAX),
    }
}

struct ProbeMetrics {
    healthy: Counter,
    failed: Counter,
    refused: Counter,
}

impl ProbeMetrics {
    fn new(name: &ServerName) -> Self {
        let server = ServerMetrics::of(name);
        let counter = |outcome| {
            server.counter_of(
                "milonga_layout_suspect_probes_total",
                "Failure confirmations by result.",
                ("outcome", outcome),
            )
        };
        Self {
            healthy: counter("healthy"),
            failed: counter("failed"),
            refused: counter("refused"),
        }
    }

    fn count_answers(&self, has_failed: bool, count: usize) {
        let outcome = if has_failed {
            &self.failed
        } else {
            &self.healthy
        };
        outcome.increment(count as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression: with more time for distant servers, a head whose syncs took two seconds kept its
    /// place.
    #[test]
    fn a_disk_gets_no_more_time_because_servers_are_far_away() {
        let ms = Duration::from_millis;
        assert_eq!(
            (timeout_for(ms(400), 1), timeout_for(ms(400), 4)),
            (ms(400), ms(1_600))
        );
        assert_eq!(
            (timeout_for(ms(3_000), 1), timeout_for(ms(3_000), 4)),
            (ms(3_000), WRITE_MAX)
        );
        assert_eq!(timeout_for(ms(100), 4), ms(400));
    }
}
