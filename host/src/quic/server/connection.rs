//! Connection from one client: handshake, certificates, and the requests on its streams.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use milonga_wire::{Caller, FORMAT_VERSION, Payload, Refusal, Request, RequestHead, next_frame};
use quinn::ConnectionError;
use quinn::crypto::rustls::HandshakeData;
use rustls::pki_types::CertificateDer;
use tokio::task::JoinSet;

use super::replies::ReplyStream;
use super::state::{ClientSlot, SERVER_FULL, ServerState, StreamHandler};
use crate::net::NetworkRequest;
use crate::quic::byte_streams;
use crate::quic::close::{CLOSE_WITHIN, CloseReason};
use crate::quic::frames::{CHUNKS_PER_READ, UnreadableHead, read_request};
use crate::quic::lanes::Lane;
use crate::quic::options::is_loopback;
use crate::sync::watch;
use crate::{Moment, Service, tls};

/// Completes once the client has proved its certificate.
pub(crate) async fn handshake(
    state: Arc<ServerState>,
    incoming: quinn::Incoming,
) -> io::Result<quinn::Connection> {
    let remote = incoming.remote_address();
    let config = if is_loopback(remote) {
        &state.configs().loopback
    } else {
        &state.configs().network
    };

    let connecting = async { incoming.accept_with(config.clone())?.await };
    let within = state.options.handshake_within;
    match state.clock.within(within, connecting).await {
        Ok(Ok(connection)) => Ok(connection),
        // The client has given it up, as it does with all but one after a stall (QUIC-9).
        Ok(Err(ConnectionError::ConnectionClosed(close)))
            if close.error_code == quinn::TransportErrorCode::APPLICATION_ERROR =>
        {
            Err(io::ErrorKind::ConnectionAborted.into())
        }
        Ok(Err(error)) => {
            tracing::info!(from = %remote, "handshake failed: {error}");
            Err(error.into())
        }
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

/// Tells the client that its certificate was accepted (QUIC-1).
async fn greet(connection: &quinn::Connection) -> Result<(), ConnectionError> {
    let mut greeting = connection.open_uni().await?;
    // The next read reports any failure.
    let _ = greeting.write_all(&[FORMAT_VERSION]).await;
    let _ = greeting.finish();
    Ok(())
}

pub(crate) async fn serve_connection(
    state: Arc<ServerState>,
    connection: quinn::Connection,
    mut stop: watch::Receiver<Option<Moment>>,
) {
    let remote = connection.remote_address();
    let Ok(_permit) = state.room.try_acquire() else {
        tracing::warn!(from = %remote, "connection refused: too many are open");
        return CloseReason::OverQuota.close(&connection, SERVER_FULL);
    };
    let Some(service) = state.service.route(server_name(&connection).as_deref()) else {
        CloseReason::NoSuchServer.close(&connection, "the machine does not run this server");
        return;
    };

    let within = state.options.handshake_within;
    let Ok(Ok(())) = state.clock.within(within, greet(&connection)).await else {
        return;
    };

    let chain = peer_certificates(&connection).unwrap_or_default();
    let Some(caller) = tls::verified_member(&chain) else {
        CloseReason::Malformed.close(&connection, "a certificate that names no member");
        return;
    };
    let _counted = match ClientSlot::new(&state, &caller) {
        Ok(counted) => counted,
        Err(why) => return CloseReason::OverQuota.close(&connection, &why),
    };
    tracing::debug!(from = %remote, role = %caller.role, name = %caller.name, "connected");

    let mut served = ServerConnection {
        state: state.clone(),
        service,
        caller,
        connection: connection.clone(),
        replies: None,
        running: JoinSet::new(),
        has_request: Arc::default(),
    };
    let deadline = tokio::select! {
        biased;
        () = served.run() => return,
        why = state.credentials.until_distrusted(&chain) => {
            tracing::info!(from = %remote, why, "connection closed");
            return CloseReason::Distrusted.close(&connection, &why);
        }
        _ = stop.wait_for(Option::is_some) => *stop.borrow(),
    };
    let remaining = deadline.map_or(Duration::ZERO, |at| at.since(state.clock.now()));
    let _ = state.clock.within(remaining, served.finish()).await;
    CloseReason::Drained.close(&connection, "the server is shutting down");
}

/// The server name that the client has asked for.
fn server_name(connection: &quinn::Connection) -> Option<String> {
    let data = connection.handshake_data()?.downcast::<HandshakeData>();
    data.ok()?.server_name
}

/// Verified certificate chain of the peer.
fn peer_certificates(connection: &quinn::Connection) -> Option<Vec<CertificateDer<'static>>> {
    let identity = connection.peer_identity()?;
    identity.downcast().ok().map(|chain| *chain)
}

/// Work for one connection.
struct ServerConnection {
    state: Arc<ServerState>,
    service: StreamHandler,
    caller: Caller,
    connection: quinn::Connection,
    /// Replies on its streams, once the first was accepted.
    replies: Option<Arc<ReplyStream>>,
    running: JoinSet<()>,
    /// Set by the first request.
    has_request: Arc<AtomicBool>,
}

impl ServerConnection {
    /// Serves the client's streams until the connection ends.
    async fn run(&mut self) {
        let state = self.state.clone();
        let connection = self.connection.clone();
        let within = state.options.handshake_within;
        let is_silent = match state.clock.within(within, connection.accept_bi()).await {
            Ok(Ok(stream)) => {
                self.start(Lane::Main, stream);
                let ended = state.clock.within(within, self.accept_bulk_stream()).await;
                ended.is_err() && !self.has_request.load(Ordering::Relaxed)
            }
            Ok(Err(_)) => false,
            Err(_) => true,
        };
        if is_silent {
            CloseReason::Silent.close(&connection, "connected, but sent no request");
        }
        self.accept_bulk_stream().await;
    }

    /// Serves the client's second stream, if it opens one. Returns when the connection ends.
    async fn accept_bulk_stream(&mut self) {
        while let Ok(stream) = self.connection.accept_bi().await {
            if stream.0.id().index() == Lane::Bulk as u64 {
                self.start(Lane::Bulk, stream);
            }
        }
    }

    fn start(&mut self, lane: Lane, (send, mut receive): (quinn::SendStream, quinn::RecvStream)) {
        let service = match &self.service {
            StreamHandler::Calls(service) => service.clone(),
            StreamHandler::Bytes(service) => {
                self.has_request.store(true, Ordering::Relaxed);
                let (send, receive) = byte_streams::halves(self.connection.clone(), send, receive);
                self.running.spawn(service.serve(send, receive));
                return;
            }
        };

        let limit = self.state.options.serve_bytes_max;
        let replies = self
            .replies
            .get_or_insert_with(|| Arc::new(ReplyStream::new(limit)))
            .clone();
        if lane == Lane::Bulk {
            replies.open_bulk_lane();
        }
        self.running
            .spawn(write_replies(replies.clone(), lane, send));

        let reader = RequestReader {
            state: self.state.clone(),
            service,
            caller: self.caller.clone(),
            replies,
            has_request: self.has_request.clone(),
        };
        let connection = self.connection.clone();
        self.running.spawn(async move {
            // A panic may leave the server's state half changed (NODE-2).
            let _guard = reader.state.tasks.panic_guard("requests");
            if lane == Lane::Bulk {
                // This byte has only opened the stream. The next read reports any failure.
                let _ = receive.read_exact(&mut [0]).await;
            }
            if let Err(why) = reader.run(receive).await {
                CloseReason::Malformed.close(&connection, &why);
            }
        });
    }

    /// Finishes requests in progress and delivers their replies. New requests are refused
    /// meanwhile.
    async fn finish(&self) {
        let Some(replies) = &self.replies else { return };
        replies.wait_until_empty().await;
        replies.close();
        tokio::select! {
            biased;
            () = replies.delivered() => {}
            () = self.wait_for_silence() => {}
        }
    }

    /// Waits until the client sends no more packets, as if it was killed: then it receives no more
    /// replies.
    async fn wait_for_silence(&self) {
        let received = || self.connection.stats().udp_rx.datagrams;
        let mut before = received();
        loop {
            let pause = CLOSE_WITHIN.max(self.connection.rtt() * 8);
            self.state.clock.sleep(pause).await;
            let now = received();
            if now == before {
                return;
            }
            before = now;
        }
    }
}

async fn write_replies(replies: Arc<ReplyStream>, lane: Lane, mut send: quinn::SendStream) {
    let mut parts = vec![];
    while let Some(bytes) = replies.take(lane, &mut parts).await {
        let written = send.write_all_chunks(&mut parts).await;
        parts.clear();
        replies.written(bytes);
        if written.is_err() {
            replies.kill();
        }
    }
    if send.finish().is_ok() {
        // Waits until the client has received everything.
        let _ = send.stopped().await;
    }
    replies.set_delivered(lane);
}

struct RequestReader {
    state: Arc<ServerState>,
    service: Arc<dyn Service>,
    caller: Caller,
    replies: Arc<ReplyStream>,
    has_request: Arc<AtomicBool>,
}

impl RequestReader {
    /// Reads until the stream ends.
    ///
    /// # Errors
    /// The fault in the received bytes. Close the connection (QUIC-2).
    async fn run(&self, mut receive: quinn::RecvStream) -> Result<(), String> {
        let mut chunks = [const { Bytes::new() }; CHUNKS_PER_READ];
        let mut arrived = Payload::new();
        // Time when the first bytes of an incomplete frame arrived.
        let mut begun: Option<Moment> = None;
        let clock = &self.state.clock;
        loop {
            let read = receive.read_chunks(&mut chunks);
            let read = match begun {
                None => read.await,
                Some(begun) => {
                    let within = self.state.options.frame_within;
                    let left = begun.plus(within).since(clock.now());
                    let read = clock.within(left, read).await;
                    read.map_err(|_| format!("incomplete frame after {} ms", within.as_millis()))?
                }
            };
            match read {
                Ok(Some(count)) => {
                    for chunk in &mut chunks[..count] {
                        arrived.push(std::mem::take(chunk));
                    }
                }
                Ok(None) => {
                    self.replies.close();
                    return Ok(());
                }
                Err(_) => {
                    self.replies.kill();
                    return Ok(());
                }
            }
            loop {
                let before = arrived.len();
                let next = next_frame(&mut arrived, read_request).map_err(|e| e.to_string())?;
                let Some((head, payload)) = next else { break };
                if !self.replies.has_room() {
                    self.replies.wait_for_room().await;
                }
                self.serve(head?, payload, before - arrived.len());
                begun = None;
            }
            begun = match begun {
                _ if arrived.is_empty() => None,
                None => Some(clock.now()),
                begun => begun,
            };
        }
    }

    fn serve(&self, head: Result<RequestHead, UnreadableHead>, payload: Payload, bytes: usize) {
        self.has_request.store(true, Ordering::Relaxed);
        match head {
            Ok(mut head) => {
                let mut respond = self.replies.responder(head.id, bytes);
                if let Request::Traced(traced) = head.request {
                    let trace = traced.trace;
                    let from = &self.caller.name;
                    head.request = traced.into_request();
                    let what = head.request.verb();
                    respond = respond.within(tracing::info_span!(
                        target: "milonga::trace", "serve", %trace, %from, what, refused = tracing::field::Empty
                    ));
                }
                if self.state.draining.load(Ordering::Relaxed) {
                    respond.send(Err(Refusal::Draining));
                } else {
                    let request = NetworkRequest { head, payload };
                    self.service.serve(&self.caller, request, respond);
                }
            }
            Err(UnreadableHead { id, why }) => {
                let refusal = Refusal::malformed(why);
                self.replies.responder(id, bytes).send(Err(refusal));
            }
        }
    }
}
