//! Shell of the failure confirmation: probes suspects and answers the waiting requests.
//! `suspect.rs` and `health_table.rs` decide.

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
    ClusterId, DecidedLayout, Layout, LayoutReply, Refusal, Reply, Request, RequestTarget,
    ServerName, Term,
};

use crate::LayoutConfig;
use crate::health_table::{AskOutcome, HealthTable};
use crate::suspect::{Suspect, WRITE_FACTOR};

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
    table: Mutex<HealthTable<Responder>>,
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
            table: Mutex::default(),
            expected: Mutex::default(),
            starting_until: Mutex::new(Some(host.clock.now().plus(START_MAX))),
            metrics: ProbeMetrics::new(&config.name),
        }
    }

    /// Tells `respond` whether `suspect` is down (E1). Must be called inside a runtime.
    pub(crate) fn answer(self: &Arc<Self>, suspect: Suspect, term: Term, respond: Responder) {
        let asked = self.table.lock().ask(&suspect, respond, self.clock.now());
        match asked {
            AskOutcome::NewSuspect => self.start_probes(suspect, term),
            AskOutcome::Waits => {}
            AskOutcome::Down(respond, why) => self.send_verdict(respond, Some(why)),
            AskOutcome::Refused(respond) => {
                self.metrics.refused.increment(1);
                respond.send(Err(Refusal::busy("failure confirmations")));
            }
        }
    }

    /// Probes the site of a `reported` server, so that the verdict is ready when a caretaker asks.
    pub(crate) fn note_report(self: &Arc<Self>, layout: &Layout, reported: &ServerName) {
        for suspect in Suspect::all_beside(layout, reported) {
            if self.table.lock().note_suspicion(&suspect, self.clock.now()) {
                self.start_probes(suspect, layout.term);
            }
        }
    }

    /// Notes a new layout, and refuses all waiting requests, which refer to the old one.
    pub(crate) fn note_decision(&self, newest: &DecidedLayout) {
        *self.starting_until.lock() = None;
        let waiting = self.table.lock().follow(&newest.layout);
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

    fn start_probes(self: &Arc<Self>, suspect: Suspect, term: Term) {
        let probes = Arc::clone(self).keep_probing(suspect, term);
        self.tasks.spawn_essential("probes", probes);
    }

    /// Probes `suspect` for as long as the table asks for that.
    async fn keep_probing(self: Arc<Self>, suspect: Suspect, term: Term) {
        let (name, of) = (&self.name, &suspect.server.name);
        let mut was_down = false;
        while self.table.lock().begin_probe(&suspect, self.clock.now()) {
            let failure = self.probe(&suspect, term).await;
            match &failure {
                _ if suspect.is_placeholder => {}
                Some(why) if !was_down => {
                    tracing::info!(%name, %of, why, "suspect failed the probe");
                }
                Some(_) => {}
                None => tracing::debug!(%name, %of, "suspect is healthy"),
            }
            was_down = failure.is_some();

            let answered = self.table.lock().end_probe(&suspect, failure.clone());
            for respond in answered {
                self.send_verdict(respond, failure.clone());
            }
            if was_down {
                // A closed port, or a failed disk, fails a probe at once.
                self.clock.sleep(self.within / PAUSE_DIVISOR).await;
            }
        }
    }

    fn send_verdict(&self, respond: Responder, failure: Option<String>) {
        let outcome = match failure {
            Some(_) => &self.metrics.failed,
            None => &self.metrics.healthy,
        };
        outcome.increment(1);
        respond.send(Ok(Reply::Layout(LayoutReply::suspect_probed(failure))));
    }

    /// The failure that a probe of `suspect` finds, if any.
    async fn probe(&self, suspect: &Suspect, term: Term) -> Option<String> {
        for (request, factor) in suspect.probe() {
            let answer = self.ask(suspect, term, request, factor).await;
            if let Some(why) = suspect.diagnose(answer) {
                return Some(why);
            }
            if self.table.lock().is_only_reported(suspect) {
                break;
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
        factor: u32,
    ) -> Result<net::NetworkResponse, CallError> {
        let began = self.clock.now();
        let until = self.expected.lock().get(&suspect.server.name).copied();
        let restart = until.map_or(Duration::ZERO, |until| until.since(began));
        let longest = timeout_for(self.within, WRITE_FACTOR).max(self.within);
        let pause_max = self.within / PAUSE_DIVISOR;
        let mut pause = pause_max / 8;
        let peer = suspect.peer();
        let mut within = timeout_for(self.within, factor);
        let mut stalled = Duration::ZERO;
        let remaining = |within, stalled: Duration| {
            let within = net::probe_timeout(&*self.net, &peer, restart.max(within)) + stalled;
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
                Err(CallError::Lost { .. }) => {
                    // Silence counts from the last packet, also during a durable write.
                    if let Some(heard) = self.net.heard_at(&peer) {
                        within = longest.min(heard.since(began) + self.within);
                    }
                    false
                }
                Err(CallError::NotSent { .. } | CallError::Deadline { .. }) => {
                    // A suspect that sends packets is slow, and gets as long as a slow disk.
                    if self.net.heard_at(&peer) > Some(began) {
                        within = longest;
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
