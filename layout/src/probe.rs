//! Shell of the failure confirmation: probes suspects and answers the waiting requests.
//! `probe_rounds.rs` decides.

use std::collections::BTreeMap;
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
use crate::probe_rounds::{JoinOutcome, ProbeRounds, Suspect};

/// A retry on a new connection waits for this fraction of the probe's timeout.
const PAUSE_DIVISOR: u32 = 10;

/// Upper bound for a durable write, even where `probe-timeout-ms` is long.
const WRITE_MAX: Duration = Duration::from_millis(1_600);

/// Longest wait for a restarting unit: the four seconds that it has, and one more in which a call
/// reaches it. Clients wait longer for a confirmation.
const RESTART_MAX: Duration = Duration::from_secs(5);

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
                self.tasks.spawn(rounds);
            }
            JoinOutcome::Waits => {}
            JoinOutcome::Refused(respond) => {
                self.metrics.refused.increment(1);
                respond.send(Err(Refusal::busy("failure confirmations")));
            }
        }
    }

    /// Refuses all waiting requests: a new layout was decided, and they refer to the old one.
    pub(crate) fn refuse_all(&self, newest: &DecidedLayout) {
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
            if let Some(why) = &trouble {
                tracing::info!(%name, %of, why, "suspect failed the probe");
            } else {
                tracing::info!(%name, %of, "suspect is healthy");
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
    /// the measured round trip, so that distance does not count as failure.
    async fn ask(
        &self,
        suspect: &Suspect,
        term: Term,
        request: Request,
        within: Duration,
    ) -> Result<net::NetworkResponse, CallError> {
        let began = self.clock.now();
        let pause = self.within / PAUSE_DIVISOR;
        let peer = suspect.peer();
        loop {
            let within = net::probe_timeout(&*self.net, &peer, within);
            let left = within.saturating_sub(self.clock.now().since(began));
            let answer = self.call(suspect, term, request.clone(), left).await;
            let error = match &answer {
                Ok(response) if response.reply == Err(Refusal::Draining) => None,
                Ok(_) => return answer,
                Err(error) => Some(error),
            };
            let within = net::probe_timeout(&*self.net, &peer, within);
            let left = within.saturating_sub(self.clock.now().since(began));
            match error {
                None
                | Some(
                    CallError::NotSent { .. }
                    | CallError::Untrusted { .. }
                    | CallError::Lost { .. },
                ) if left >= pause * 2 => {
                    self.clock.sleep(pause).await;
                }
                Some(CallError::Deadline { .. }) if left >= pause * 2 => {}
                _ => return answer,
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
