//! Connection to one server: its writer and reader, and the detection of silence (QUIC-4).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{OptionFuture, try_join_all};
use milonga_wire::{FeatureLevel, Payload, ReplyHead, next_frame, peek_id};

use super::pending::{CallOutcome, PendingCalls};
use super::port_check::{PORT_CLOSED, PortCheck};
use super::round_trip::RoundTrip;
use crate::net::NetworkResponse;
use crate::quic::close::{CloseReason, explain_close};
use crate::quic::frames::{CHUNKS_PER_READ, UnreadableHead, read_reply};
use crate::quic::lanes::Lane;
use crate::quic::levels::negotiated_level;
use crate::quic::options::TransportOptions;
use crate::sync::Mutex;
use crate::{Clock, Moment, WeakTasks};

/// Replies delivered before their callers run. Without this limit, a client with hundreds of calls
/// in flight and its server would take turns instead of working in parallel.
const REPLIES_PER_TURN: usize = 128;
/// Interval between checks of a connection with pending calls (QUIC-4).
pub(crate) const SILENCE_CHECK_EVERY: Duration = Duration::from_millis(50);
/// Interval between checks just after a new call. Long waits do not cost these wake-ups.
const BUSY_CHECK_EVERY: Duration = Duration::from_millis(15);
/// Time beyond a round trip for the acknowledgement of a ping, before the port is checked (QUIC-5).
const PORT_CHECK_AFTER: Duration = Duration::from_millis(25);
/// Time beyond two round trips for that acknowledgement, before the peer is reported (QUIC-6).
const REPORT_AFTER: Duration = Duration::from_millis(40);
/// Datagram that makes a quiet server send an acknowledgement.
const PING: &[u8] = b"?";

pub(crate) type QuicStream = (quinn::SendStream, quinn::RecvStream);

/// A connection to a server, with its pending calls.
#[derive(Debug)]
pub(crate) struct ClientConnection {
    pub(crate) calls: Arc<PendingCalls>,
    /// Set when it accepts no more calls (QUIC-4).
    pub(crate) retired: AtomicBool,
    /// Time of the handshake, or of the last check that found new packets while calls waited.
    pub(crate) heard_at: Mutex<Moment>,
    round_trip: Mutex<RoundTrip>,
    quic: quinn::Connection,
}

impl ClientConnection {
    /// Reason why it accepts no more calls, if so.
    pub(crate) fn retired_reason(&self) -> Option<Arc<str>> {
        if !self.retired.load(Ordering::Relaxed) {
            return None;
        }
        // The reason given to its calls comes first, since this node has closed the connection
        // after it.
        let failure = self.calls.failed();
        let ended = || {
            self.quic
                .close_reason()
                .map(|error| explain_close(&error).into())
        };
        let why = failure.or_else(ended);
        Some(why.unwrap_or_else(|| "it stopped responding".into()))
    }

    /// The round trip that timeouts follow at `now`.
    pub(crate) fn round_trip(&self, now: Moment) -> Duration {
        self.round_trip.lock().at(now)
    }

    /// The highest feature level that both ends support.
    pub(crate) fn level(&self) -> Option<FeatureLevel> {
        negotiated_level(&self.quic)
    }

    /// Starts the tasks of a new connection.
    pub(crate) fn start(
        connection: quinn::Connection,
        [main, bulk]: [QuicStream; 2],
        options: &TransportOptions,
        clock: &Clock,
        tasks: &WeakTasks,
        ports: &PortCheck,
        report_quiet: impl Fn() + Send + 'static,
    ) -> Arc<Self> {
        let limit = options.call_bytes_max.clamp(1, u32::MAX as usize >> 1);
        let now = clock.now();
        let started = Arc::new(Self {
            calls: Arc::new(PendingCalls::new(limit as u32)),
            retired: AtomicBool::new(false),
            heard_at: Mutex::new(now),
            round_trip: Mutex::new(RoundTrip::new(now, &connection.stats().path)),
            quic: connection,
        });
        // The first call may come before the first check.
        started.calls.set_round_trip(started.round_trip(now));

        tasks.spawn(write_requests(started.calls.clone(), Lane::Bulk, bulk.0));
        tasks.spawn(write_requests(started.calls.clone(), Lane::Main, main.0));
        tasks.spawn(read_replies(started.clone(), [main.1, bulk.1]));

        let limits = (options.pending_silence_max, options.close_idle_after);
        tasks.spawn(watch_deadlines(
            started.clone(),
            clock.clone(),
            ports.clone(),
            limits,
            report_quiet,
        ));
        started
    }

    /// Makes the server send a packet.
    pub(super) fn ping(&self) {
        // Fails only if the connection has ended.
        let _ = self.quic.send_datagram(Bytes::from_static(PING));
    }

    /// Ends only if the server has sent no more than `datagrams`, and its port is closed (QUIC-5).
    async fn port_closed(&self, clock: &Clock, ports: &PortCheck, datagrams: u64) {
        let round_trip = self.round_trip(clock.now());
        clock.sleep(PORT_CHECK_AFTER + round_trip).await;
        if self.quic.stats().udp_rx.datagrams != datagrams {
            return std::future::pending().await;
        }
        ports
            .closed(clock, self.quic.remote_address(), Duration::ZERO)
            .await;
    }

    fn close_silent(&self, why: &str) {
        self.retired.store(true, Ordering::Relaxed);
        let peer = self.quic.remote_address();
        tracing::debug!(%peer, why, rtt = ?self.quic.rtt(), "closing a silent connection");
        self.calls.fail(&why.into());
        CloseReason::Silent.close(&self.quic, "no packets received");
    }
}

async fn write_requests(calls: Arc<PendingCalls>, lane: Lane, mut send: quinn::SendStream) {
    let mut parts = vec![];
    while let Some(bytes) = calls.take(lane, &mut parts).await {
        if send.write_all_chunks(&mut parts).await.is_err() {
            // The reader learns the reason, and fails the calls.
            return;
        }
        parts.clear();
        calls.written(lane, bytes);
    }
}

async fn read_replies(connection: Arc<ClientConnection>, streams: [quinn::RecvStream; 2]) {
    // After the end of one stream, the other may still have replies.
    let reads = streams
        .into_iter()
        .map(|it| read_until_closed(&connection, it));
    let why = try_join_all(reads).await.err();
    let why = why.unwrap_or_else(|| "the server is shutting down".to_owned());

    // New calls go over a new connection.
    connection.retired.store(true, Ordering::Relaxed);
    connection.calls.fail(&why.into());
    CloseReason::Done.close(&connection.quic, "done");
}

async fn read_until_closed(
    connection: &ClientConnection,
    mut receive: quinn::RecvStream,
) -> Result<(), String> {
    let calls = &connection.calls;
    let mut chunks = [const { Bytes::new() }; CHUNKS_PER_READ];
    let mut arrived = Payload::new();
    let mut outcomes = vec![];
    let mut wakers = vec![];
    loop {
        match receive.read_chunks(&mut chunks).await {
            Ok(Some(count)) => {
                for chunk in &mut chunks[..count] {
                    arrived.push(std::mem::take(chunk));
                }
            }
            Ok(None) => {
                connection.retired.store(true, Ordering::Relaxed);
                return Ok(());
            }
            Err(quinn::ReadError::ConnectionLost(error)) => return Err(explain_close(&error)),
            Err(error) => return Err(error.to_string()),
        }
        loop {
            match next_frame(&mut arrived, read_reply) {
                Ok(Some((Some(Ok(ReplyHead { id, reply })), payload))) => {
                    outcomes.push((id, CallOutcome::Reply(NetworkResponse { reply, payload })));
                }
                Ok(Some((Some(Err(UnreadableHead { id, why })), _))) => {
                    outcomes.push((id, CallOutcome::Protocol(why)));
                }
                Ok(Some((None, _))) => return Err(malformed(connection, "a reply without an id")),
                Ok(None) => break,
                Err(error) => return Err(malformed(connection, &error.to_string())),
            }
            if outcomes.len() == REPLIES_PER_TURN {
                calls.deliver(&mut outcomes, &mut wakers);
                tokio::task::yield_now().await;
            }
        }
        calls.deliver(&mut outcomes, &mut wakers);

        if !arrived.is_empty()
            && let Some(id) = peek_id(&arrived)
        {
            calls.note_arriving(id);
        }
    }
}

fn malformed(connection: &ClientConnection, why: &str) -> String {
    CloseReason::Malformed.close(&connection.quic, why);
    format!("the server sent an invalid reply: {why}")
}

/// Fails calls at their deadlines, and closes a silent connection (QUIC-4) or an idle one.
async fn watch_deadlines(
    connection: Arc<ClientConnection>,
    clock: Clock,
    ports: PortCheck,
    (silence, idle): (Duration, Duration),
    report_quiet: impl Fn(),
) {
    let calls = &connection.calls;
    let mut timer = SilenceTimer::default();
    let mut port_closed = None;
    let mut was_waiting = false;
    let mut newest_call = (0, clock.now());
    while calls.failed().is_none() {
        let now = clock.now();
        // Checks for pending calls only once: a call that ends between two checks would leave its
        // deadline behind, and nothing would watch the connection until then.
        let (_, soonest) = calls.expire(now);
        let is_waiting = soonest.is_some();
        let started = calls.usage().1;
        let stats = connection.quic.stats();
        connection.round_trip.lock().observe(now, &stats.path);
        let round_trip = connection.round_trip(now);
        calls.set_round_trip(round_trip);
        let datagrams = stats.udp_rx.datagrams;
        if std::mem::replace(&mut was_waiting, is_waiting) && datagrams != timer.datagrams {
            *connection.heard_at.lock() = now;
        }
        if started != newest_call.0 {
            newest_call = (started, now);
        }
        let is_busy = now.since(newest_call.1) < SILENCE_CHECK_EVERY;
        let quiet = timer.observe(now, is_waiting, datagrams);
        if quiet >= silence.max(round_trip * 8) {
            return connection.close_silent("it sent nothing, not even acknowledgements");
        }
        if timer.take_report(REPORT_AFTER + round_trip * 2) {
            report_quiet();
        }
        if quiet.is_zero() {
            port_closed = None;
        } else {
            connection.ping();
            if port_closed.is_none() && (is_busy || quiet > SILENCE_CHECK_EVERY) {
                port_closed = Some(Box::pin(connection.port_closed(&clock, &ports, datagrams)));
            }
        }
        let every = if is_busy {
            BUSY_CHECK_EVERY
        } else {
            SILENCE_CHECK_EVERY
        };
        let listen = is_waiting.then_some(every);
        let due = soonest.map(|soonest| soonest.since(now));
        let sleep = due.into_iter().chain(listen).fold(idle, Duration::min);
        let slept = tokio::select! {
            biased;
            Some(()) = OptionFuture::from(port_closed.as_mut()) => {
                return connection.close_silent(PORT_CLOSED);
            }
            () = calls.sooner() => false,
            () = clock.sleep(sleep) => true,
        };
        if slept && sleep == idle && !is_waiting && calls.usage() == (0, started) {
            connection.retired.store(true, Ordering::Relaxed);
            CloseReason::Idle.close(&connection.quic, "no calls");
            return;
        }
    }
}

/// Measures how long a connection with pending calls has received nothing (QUIC-4).
#[derive(Debug, Default)]
struct SilenceTimer {
    checked_at: Option<Moment>,
    datagrams: u64,
    quiet: Duration,
    /// The length of this silence at its first ping, until it is reported.
    pinged_after: Option<Duration>,
}

impl SilenceTimer {
    /// Records an observation at `now`, with the total of received `datagrams`. Returns the time
    /// without any while calls were pending. Each interval counts as at most one check interval: a
    /// suspended process could not receive anything.
    fn observe(&mut self, now: Moment, waiting: bool, datagrams: u64) -> Duration {
        let since = self
            .checked_at
            .map(|checked_at| now.since(checked_at).min(SILENCE_CHECK_EVERY));
        self.checked_at = Some(now);
        if waiting && datagrams == self.datagrams {
            if self.quiet.is_zero() {
                self.pinged_after = since.filter(|it| !it.is_zero());
            }
            self.quiet += since.unwrap_or_default();
        } else {
            (self.quiet, self.pinged_after) = (Duration::ZERO, None);
        }
        self.datagrams = datagrams;
        self.quiet
    }

    /// True once in each silence, when its first ping is `overdue` (QUIC-6).
    fn take_report(&mut self, overdue: Duration) -> bool {
        self.pinged_after
            .take_if(|it| self.quiet >= *it + overdue)
            .is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// QUIC-4: idle servers need not answer, and a suspended process has not listened.
    #[test]
    fn only_checks_with_pending_calls_count_as_silence() {
        let start = Clock::real().now();
        let mut timer = SilenceTimer::default();
        let at = |ms| start.plus(Duration::from_millis(ms));
        let ms = Duration::from_millis;
        for (now, waiting, datagrams, quiet) in [
            (0, false, 7, 0),
            (9_000, true, 7, 50),
            (9_030, true, 7, 80),
            (9_080, true, 8, 0),
            (9_130, true, 8, 50),
            (39_130, true, 8, 100),
            (39_180, false, 8, 0),
        ] {
            assert_eq!(
                timer.observe(at(now), waiting, datagrams),
                ms(quiet),
                "at {now}"
            );
        }
    }
}
