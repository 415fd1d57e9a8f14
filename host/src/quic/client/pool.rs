//! Pool of connections to peers: connects on demand, and backs off after failures (QUIC-3).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use milonga_wire::FeatureLevel;
use tokio::sync::{Semaphore, broadcast};

use super::connection::ClientConnection;
use super::dial_error::DialError;
use super::handshake_turns::HandshakeTurns;
use super::pending::{CallOutcome, PendingCall};
use super::port_check::PortCheck;
use crate::net::{NetworkRequest, NetworkResponse, timeout_min};
use crate::quic::close::CloseReason;
use crate::quic::levels::RequiredLevel;
use crate::quic::options::TransportOptions;
use crate::sync::Mutex;
use crate::{CallError, Clock, Credentials, Moment, Peer, Random, WeakTasks};

/// A connection that breaks sooner than this counts as a failed attempt.
const SHORT_LIVED: Duration = Duration::from_secs(1);

/// Estimated size of a head. Only heads with layouts or stream tails are much larger.
const HEAD_BYTES: usize = 128;

/// Connections of one node to its peers. Dropping the pool closes them.
pub(crate) struct ConnectionPool {
    pub(crate) options: TransportOptions,
    pub(crate) credentials: Credentials,
    pub(crate) clock: Clock,
    pub(crate) random: Random,
    pub(crate) tasks: WeakTasks,
    pub(crate) endpoint: quinn::Endpoint,
    pub(crate) ports: PortCheck,
    pub(crate) level: RequiredLevel,
    pub(crate) peers: Mutex<BTreeMap<Peer, PeerState>>,
    /// The shortest round trip of any handshake at each address.
    pub(crate) fastest: Arc<Mutex<BTreeMap<SocketAddr, Duration>>>,
    pub(crate) handshake_turns: HandshakeTurns,
    /// QUIC-6.
    pub(crate) quiet_peers: broadcast::Sender<Peer>,
}

impl Drop for ConnectionPool {
    fn drop(&mut self) {
        self.endpoint.close(CloseReason::Done.into(), b"done");
    }
}

#[derive(Debug)]
pub(crate) enum PeerState {
    Up {
        connection: Arc<ClientConnection>,
        since: Moment,
        failures: u32,
    },
    Dialing {
        /// Closed at the end of the attempt. It has a permit once calls should not wait for that.
        done: Arc<Semaphore>,
        answer: Arc<OnceLock<FirstAnswer>>,
    },
    Down {
        until: Moment,
        why: DialError,
        failures: u32,
    },
}

/// The first handshake of an attempt that the peer has answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FirstAnswer {
    /// The fastest so far at that address, since this one may have spanned a stall (QUIC-9).
    pub(super) round_trip: Duration,
    pub(super) at: Moment,
}

/// Wakes the callers that wait for a connection attempt, in the order of their arrival, so that
/// simulated runs repeat.
struct DialGuard(Arc<Semaphore>);

impl Drop for DialGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Result of looking for a connection.
pub(crate) enum PeerLookup {
    Up(Arc<ClientConnection>),
    Dialing(Arc<Semaphore>),
    Down(DialError),
}

impl ConnectionPool {
    /// Sends a request at once if there is a connection with room, as for nearly every call.
    pub(crate) fn try_send(
        self: &Arc<Self>,
        peer: &Peer,
        request: &NetworkRequest,
        within: Duration,
    ) -> Option<Result<PendingCall, CallOutcome>> {
        let PeerLookup::Up(connection) = self.find_or_dial(peer) else {
            return None;
        };
        let bytes = HEAD_BYTES + request.payload.len();
        let reservation = connection.calls.try_reserve(bytes)?;
        Some(reservation.send(request, || self.clock.now(), within))
    }

    pub(crate) async fn call(
        self: &Arc<Self>,
        peer: &Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> Result<NetworkResponse, CallError> {
        let bytes = HEAD_BYTES + request.payload.len();
        let began = self.clock.now();
        let deadline = began.plus(within);
        let reservation = loop {
            let connection = self
                .connection(peer, began, within)
                .await
                .map_err(|why| why.to_call_error(peer))?;
            let reserved = connection.calls.reserve(bytes);
            match self.clock.within(self.remaining(deadline), reserved).await {
                Ok(Some(reservation)) => break reservation,
                // The connection broke: try another one.
                Ok(None) => connection.retired.store(true, Ordering::Relaxed),
                Err(_) => {
                    let why = "too many bytes are in flight; wait for replies";
                    return Err(CallError::not_sent(peer, why));
                }
            }
        };
        let outcome =
            match reservation.send(&request, || self.clock.now(), self.remaining(deadline)) {
                Ok(call) => call.await,
                Err(outcome) => outcome,
            };
        call_result(outcome, peer)
    }

    /// Round trip time to `peer`, if a connection or an attempt at one has shown it.
    pub(crate) fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        match self.peers.lock().get(peer)? {
            PeerState::Up { connection, .. } => Some(connection.round_trip(self.clock.now())),
            PeerState::Dialing { answer, .. } => answer.get().map(|answer| answer.round_trip),
            PeerState::Down { .. } => None,
        }
    }

    /// See [`crate::Network::heard_at`].
    pub(crate) fn heard_at(&self, peer: &Peer) -> Option<Moment> {
        match self.peers.lock().get(peer)? {
            PeerState::Up { connection, .. } => Some(*connection.heard_at.lock()),
            PeerState::Dialing { answer, .. } => answer.get().map(|answer| answer.at),
            PeerState::Down { .. } => None,
        }
    }

    /// See [`crate::Network::stop_waiting_for`].
    pub(crate) fn stop_waiting_for(&self, peer: &Peer) {
        if let Some(PeerState::Dialing { done, .. }) = self.peers.lock().get(peer) {
            done.add_permits(1);
        }
    }

    /// See [`crate::Network::level_of`].
    pub(crate) fn level_of(&self, peer: &Peer) -> Option<FeatureLevel> {
        match self.peers.lock().get(peer)? {
            PeerState::Up { connection, .. } => connection.level(),
            PeerState::Dialing { .. } | PeerState::Down { .. } => None,
        }
    }

    fn remaining(&self, deadline: Moment) -> Duration {
        deadline.since(self.clock.now())
    }

    /// Waits for a connection to `peer`, at most `within` after `began`, or longer if the handshake
    /// shows that the path is slow.
    async fn connection(
        self: &Arc<Self>,
        peer: &Peer,
        began: Moment,
        within: Duration,
    ) -> Result<Arc<ClientConnection>, DialError> {
        loop {
            match self.find_or_dial(peer) {
                PeerLookup::Up(connection) => return Ok(connection),
                PeerLookup::Down(why) => return Err(why),
                PeerLookup::Dialing(done) => {
                    let within = within.max(timeout_min(self.round_trip(peer).unwrap_or_default()));
                    let left = self.remaining(began.plus(within));
                    if left.is_zero()
                        || matches!(self.clock.within(left, done.acquire()).await, Ok(Ok(_)))
                    {
                        return Err("a connection attempt is still in progress".into());
                    }
                }
            }
        }
    }

    /// Returns the connection to `peer`, or starts an attempt if there is none and no backoff
    /// (QUIC-3).
    pub(crate) fn find_or_dial(self: &Arc<Self>, peer: &Peer) -> PeerLookup {
        let mut peers = self.peers.lock();
        let failures = match peers.get(peer) {
            Some(PeerState::Up {
                connection,
                since,
                failures,
            }) => match connection.retired_reason() {
                None => return PeerLookup::Up(connection.clone()),
                Some(why) if self.clock.now().since(*since) < SHORT_LIVED => {
                    let failures = failures.saturating_add(1);
                    let down = self.back_off(why.clone().into(), failures);
                    peers.insert(peer.clone(), down);
                    return PeerLookup::Down(why.into());
                }
                Some(_) => 0,
            },
            Some(PeerState::Dialing { done, .. }) if !done.is_closed() => {
                return PeerLookup::Dialing(done.clone());
            }
            // The task ended without an outcome, so the node is stopping.
            Some(PeerState::Dialing { .. }) => {
                return PeerLookup::Down("this node is stopping".into());
            }
            Some(PeerState::Down { until, why, .. }) if *until > self.clock.now() => {
                return PeerLookup::Down(why.clone());
            }
            Some(PeerState::Down { failures, .. }) => *failures,
            None => {
                self.forget_stale(&mut peers);
                0
            }
        };
        let guard = DialGuard(Arc::new(Semaphore::new(0)));
        let done = guard.0.clone();
        let answer = Arc::new(OnceLock::new());
        let dialing = PeerState::Dialing {
            done: done.clone(),
            answer: answer.clone(),
        };
        peers.insert(peer.clone(), dialing);
        drop(peers);
        let pool = self.clone();
        let peer = peer.clone();
        self.tasks.spawn(async move {
            let began = pool.clock.now();
            let outcome = pool.dial(&peer, &answer).await;
            if outcome.is_ok() {
                pool.ping_others_at(&peer, began);
            }
            let state = match outcome {
                Ok(connection) => PeerState::Up {
                    connection,
                    since: pool.clock.now(),
                    failures,
                },
                // Callers act on this, so it must not be repeated once it is old.
                Err(why @ DialError::PortClosed) => pool.back_off(why, 0),
                Err(why) => pool.back_off(why, failures.saturating_add(1)),
            };
            pool.peers.lock().insert(peer, state);
            drop(guard);
        });
        PeerLookup::Dialing(done)
    }

    /// Pings the connections to the socket of `peer` that were not heard `since` then. A process
    /// that has restarted resets them, and so no call has to fail first (QUIC-9).
    fn ping_others_at(&self, peer: &Peer, since: Moment) {
        for (other, state) in &*self.peers.lock() {
            if let PeerState::Up { connection, .. } = state
                && other.address.socket() == peer.address.socket()
                && *connection.heard_at.lock() < since
            {
                connection.ping();
            }
        }
    }

    fn back_off(&self, why: DialError, failures: u32) -> PeerState {
        let options = &self.options;
        let doubled = options
            .back_off_min
            .saturating_mul(1 << failures.saturating_sub(1).min(16));
        let wait = self.random.jittered(doubled.min(options.back_off_max));
        PeerState::Down {
            until: self.clock.now().plus(wait),
            why,
            failures,
        }
    }

    /// Drops peers without a connection; servers removed from the layout would stay forever.
    fn forget_stale(&self, peers: &mut BTreeMap<Peer, PeerState>) {
        let now = self.clock.now();
        peers.retain(|_, state| match state {
            PeerState::Up { connection, .. } => connection.retired_reason().is_none(),
            PeerState::Dialing { .. } => true,
            PeerState::Down { until, .. } => *until > now,
        });
    }
}

pub(crate) fn call_result(outcome: CallOutcome, peer: &Peer) -> Result<NetworkResponse, CallError> {
    let to = || peer.to_string();
    match outcome {
        CallOutcome::Reply(response) => Ok(response),
        CallOutcome::NotSent(why) => Err(CallError::not_sent(peer, why)),
        CallOutcome::Lost(why) => Err(CallError::Lost {
            peer: to(),
            why: why.to_string(),
        }),
        CallOutcome::Deadline(waited) => Err(CallError::Deadline { peer: to(), waited }),
        CallOutcome::Protocol(why) => Err(CallError::Protocol { peer: to(), why }),
    }
}
