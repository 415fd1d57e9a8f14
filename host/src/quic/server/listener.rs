//! Listener of a server: accepts connections up to the limit, and shuts down gracefully.
//!
//! - QUIC-10 A server begins one handshake in each round of its thread, and the newest first. In
//!   the order of arrival, a backlog would leave it busy forever with clients that have given up.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::task::{JoinSet, yield_now};

use super::connection::{handshake, serve_connection};
use super::state::{RESERVED_CONNECTIONS, ServerState};
use crate::Moment;
use crate::handshakes::PendingHandshakes;
use crate::quic::close::{CLOSE_WITHIN, CloseReason};
use crate::quic::sockets::BindError;
use crate::sync::watch;

/// Handshakes, waiting or in progress, from which on a client must first show that it receives at
/// its address (RFC 9000, section 8.1.2). That costs it a round trip, and the server keeps nothing
/// meanwhile.
const VALIDATE_ADDRESSES_FROM: usize = 128;

/// Handle of a running server.
#[derive(Debug)]
pub struct ServerHandle {
    local: SocketAddr,
    state: Arc<ServerState>,
    endpoint: quinn::Endpoint,
    shared: bool,
    stop: watch::Sender<Option<Moment>>,
    end: oneshot::Receiver<()>,
}

impl ServerHandle {
    /// Serves the connections that `endpoint` accepts. A `shared` endpoint also makes calls, and
    /// stays open.
    pub(crate) fn start(
        endpoint: quinn::Endpoint,
        shared: bool,
        state: ServerState,
    ) -> Result<Self, BindError> {
        let local = endpoint.local_addr().map_err(BindError::Network)?;
        let (stop, stopped) = watch::channel(None);
        let (ended, end) = oneshot::channel();
        let state = Arc::new(state);
        let handle = Self {
            local,
            state: state.clone(),
            endpoint: endpoint.clone(),
            shared,
            stop,
            end,
        };

        handle
            .state
            .tasks
            .spawn_essential("connections", async move {
                accept_connections(endpoint, state, stopped).await;
                let _ = ended.send(());
            });
        Ok(handle)
    }

    /// Address it listens at.
    pub fn local_address(&self) -> SocketAddr {
        self.local
    }

    /// Number of connections whose handshake has succeeded.
    pub fn connections(&self) -> usize {
        self.state.connections()
    }

    /// Shuts down gracefully, within `within`: refuses new connections, answers new requests with
    /// [`Refusal::Draining`](milonga_wire::Refusal::Draining), and delivers the replies of requests
    /// in progress.
    pub async fn drain(self, within: Duration) {
        let deadline = self.state.clock.now().plus(within);
        self.state.draining.store(true, Ordering::Release);
        self.stop.send_replace(Some(deadline));
        let _ = self.end.await;
        if self.shared {
            self.endpoint.set_server_config(None);
        } else {
            // The last packets tell the clients why their connections close.
            let _ = self
                .state
                .clock
                .within(CLOSE_WITHIN, self.endpoint.wait_idle())
                .await;
            self.endpoint.close(CloseReason::Drained.into(), b"");
        }
    }
}

async fn accept_connections(
    endpoint: quinn::Endpoint,
    state: Arc<ServerState>,
    mut stop: watch::Receiver<Option<Moment>>,
) {
    // Owned by this task, so that connections end with it.
    let mut connections = JoinSet::new();
    // After a restart, all clients come at once.
    let handshakes_max = state.options.connections_max + RESERVED_CONNECTIONS;
    let mut handshakes = PendingHandshakes::new(handshakes_max);
    let mut waiting: VecDeque<(Moment, quinn::Incoming)> = VecDeque::new();
    let mut next_round = Box::pin(yield_now());

    loop {
        let incoming = tokio::select! {
            biased;
            () = async { drop(stop.wait_for(Option::is_some).await) } => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
            Some(ended) = handshakes.next() => {
                if let Ok(connection) = ended {
                    connections.spawn(serve_connection(state.clone(), connection, stop.clone()));
                }
                continue;
            }
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => incoming,
                None => break,
            },
            () = &mut next_round, if !waiting.is_empty() => {
                next_round.set(yield_now());
                let (_, newest) = waiting.pop_back().expect("one is waiting");
                handshakes.begin(Box::pin(handshake(state.clone(), newest)));

                let now = state.clock.now();
                while let Some((arrived, _)) = waiting.front()
                    && (now.since(*arrived) > state.options.connect_within
                        || waiting.len() > handshakes_max)
                    && let Some((_, oldest)) = waiting.pop_front()
                {
                    oldest.ignore();
                }
                continue;
            }
        };

        let is_busy = handshakes.count() + waiting.len() >= VALIDATE_ADDRESSES_FROM;
        if !is_busy || incoming.remote_address_validated() {
            waiting.push_back((state.clock.now(), incoming));
        } else {
            // It fails only for a validated address.
            let _ = incoming.retry();
        }
    }

    drop((handshakes, waiting));
    loop {
        tokio::select! {
            biased;
            ended = connections.join_next() => if ended.is_none() { break },
            incoming = endpoint.accept() => if let Some(incoming) = incoming { incoming.refuse() },
        }
    }
}
