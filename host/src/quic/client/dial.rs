//! Connection attempts: all addresses of a peer, TLS, and the server's greeting (QUIC-1).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use milonga_wire::{FORMAT_VERSION, Role};
use quinn::ConnectionError;
use quinn::crypto::rustls::QuicClientConfig;
use tokio::task::JoinSet;

use super::connection::{ClientConnection, QuicStream};
use super::dial_error::DialError;
use super::pool::{ConnectionPool, FirstAnswer};
use crate::Peer;
use crate::quic::close::{distrust_in, explain_close, is_crypto};
use crate::quic::levels::protocol_names;
use crate::quic::options::is_loopback;

/// Delay before the next address of a name is tried, in parallel with the ones before.
const STAGGER: Duration = Duration::from_millis(200);

/// Interval of further handshakes with a silent peer (QUIC-9). QUIC's own repetitions back off, so
/// a link that has just come back would stay unused for seconds.
const HANDSHAKE_EVERY: Duration = Duration::from_millis(500);

/// Round trip of a handshake from which it may be due to a stall, and not to distance (QUIC-9).
const STALL_MIN: Duration = Duration::from_millis(200);

/// Addresses whose round trips are remembered.
const ADDRESSES_MAX: usize = 4_096;

/// Duration of an attempt after which the peer's port is checked (QUIC-5).
const PORT_CHECK_AFTER: Duration = Duration::from_millis(5);

/// Placeholder, since QUIC needs a server name. Certificates are checked for role and name instead
/// (TLS-2). The path of an address goes before it.
const SERVER_NAME: &str = "milonga";

impl ConnectionPool {
    pub(crate) async fn dial(
        &self,
        peer: &Peer,
        answer: &Arc<OnceLock<FirstAnswer>>,
    ) -> Result<Arc<ClientConnection>, DialError> {
        let mut addresses = self.options.names.look_up(&peer.address);
        loop {
            let tried = addresses.latest().await?;
            tokio::select! {
                biased;
                // The peer has moved (QUIC-8).
                () = addresses.await_new(&tried) => {}
                outcome = self.dial_at(peer, &tried, answer) => return outcome,
            }
        }
    }

    async fn dial_at(
        &self,
        peer: &Peer,
        addresses: &[SocketAddr],
        answer: &Arc<OnceLock<FirstAnswer>>,
    ) -> Result<Arc<ClientConnection>, DialError> {
        let within = self.options.connect_within;
        let attempt = async {
            let (connection, stream) = tokio::select! {
                biased;
                connected = self.connect_afresh(peer, addresses, answer) => connected?,
                // A server that is known by its address alone may be starting for the first time.
                () = self.all_closed(addresses), if peer.name.is_some() => {
                    return Err(DialError::PortClosed);
                }
            };

            let bulk = open_bulk_stream(&connection).await?;

            let (reports, peer) = (self.quiet_peers.clone(), peer.clone());
            Ok(ClientConnection::start(
                connection,
                [stream, bulk],
                &self.options,
                &self.clock,
                &self.tasks,
                &self.ports,
                move || drop(reports.send(peer.clone())),
            ))
        };
        self.clock
            .within(within, attempt)
            .await
            .unwrap_or_else(|_| {
                let within = within.as_millis();
                let why = format!(
                    "no answer within {within} ms; check the address, and that the server runs"
                );
                Err(why.into())
            })
    }

    /// Ends only if the port is closed at each of `addresses`.
    async fn all_closed(&self, addresses: &[SocketAddr]) {
        for address in addresses {
            self.ports
                .closed(&self.clock, *address, PORT_CHECK_AFTER)
                .await;
        }
    }

    /// Connects as soon as the peer answers, with a round trip that is that of the path (QUIC-9).
    async fn connect_afresh(
        &self,
        peer: &Peer,
        addresses: &[SocketAddr],
        answer: &Arc<OnceLock<FirstAnswer>>,
    ) -> Result<(quinn::Connection, QuicStream), DialError> {
        let connect = || self.connect_any(peer, addresses.to_vec(), answer);
        // Applications come by the thousand, and their repetitions would swamp a busy server.
        let repeats = self.credentials.identity().may(Role::Control);
        let mut handshakes = FuturesUnordered::from_iter([connect()]);
        let socket = *addresses.first().ok_or("its name has no address")?;
        let mut turn = None;
        let first = loop {
            let repetition = async {
                self.clock.sleep(HANDSHAKE_EVERY).await;
                if turn.is_none() {
                    turn = self.handshake_turns.take(socket).await;
                }
            };
            tokio::select! {
                biased;
                connected = handshakes.select_next_some() => break connected?,
                () = repetition, if repeats => handshakes.push(connect()),
            }
        };
        self.handshake_turns.release_all(socket);
        drop((handshakes, turn));

        let measured = first.0.rtt();
        if measured < STALL_MIN {
            return Ok(first);
        }
        let second = self.clock.within(measured / 2, connect()).await;
        Ok(second.ok().and_then(Result::ok).unwrap_or(first))
    }

    /// Connects to the first address that answers.
    pub(crate) async fn connect_any(
        &self,
        peer: &Peer,
        addresses: Vec<SocketAddr>,
        answer: &Arc<OnceLock<FirstAnswer>>,
    ) -> Result<(quinn::Connection, QuicStream), DialError> {
        if let [only] = addresses.as_slice() {
            return self.connect(peer, *only, answer.clone()).await;
        }
        let mut attempts = JoinSet::new();
        for (index, address) in addresses.into_iter().enumerate() {
            let attempt = self.connect(peer, address, answer.clone());
            let clock = self.clock.clone();
            attempts.spawn(async move {
                clock.sleep(STAGGER * index as u32).await;
                attempt.await
            });
        }
        let mut last = DialError::from("its name has no address");
        while let Some(ended) = attempts.join_next().await {
            match ended {
                Ok(Ok(connected)) => return Ok(connected),
                Ok(Err(why)) => last = why,
                Err(error) => last = error.to_string().into(),
            }
        }
        Err(last)
    }

    pub(crate) fn connect(
        &self,
        peer: &Peer,
        address: SocketAddr,
        answer: Arc<OnceLock<FirstAnswer>>,
    ) -> impl Future<Output = Result<(quinn::Connection, QuicStream), DialError>> + Send + use<>
    {
        let loopback = is_loopback(address);
        let protocols = protocol_names(*self.level.lock());
        let crypto = QuicClientConfig::try_from(self.credentials.client_config(peer, protocols))
            .expect("the provider has AES-128-GCM, which QUIC starts with");
        let mut config = quinn::ClientConfig::new(Arc::new(crypto));
        config.transport_config(Arc::new(self.options.transport_config(loopback, true)));
        let server_name = match peer.address.server() {
            Some(server) => format!("{server}.{SERVER_NAME}"),
            None => SERVER_NAME.to_owned(),
        };
        let connecting = self.endpoint.connect_with(config, address, &server_name);
        let credentials = self.credentials.clone();
        let (fastest, clock) = (Arc::clone(&self.fastest), self.clock.clone());
        async move {
            let connecting = connecting.map_err(|error| error.to_string())?;
            let failed = |error: &ConnectionError, distrust| {
                let why = explain_close(error).into();
                if !is_crypto(error) {
                    return DialError::Other(why);
                }
                // The certificates may have been replaced since this node read its own.
                credentials.request_reload();
                DialError::Untrusted(why, distrust)
            };
            // Until the server has proved itself, any host on the path can send an alert.
            let connection = connecting.await.map_err(|error| failed(&error, None))?;
            let round_trip = note_round_trip(&mut fastest.lock(), address, connection.rtt());
            let at = clock.now();
            answer.get_or_init(|| FirstAnswer { round_trip, at });
            let greeting = connection.accept_uni().await;
            let greeting = greeting.map_err(|error| failed(&error, distrust_in(&error)))?;
            read_greeting(greeting).await?;
            match connection.open_bi().await {
                Ok(stream) => Ok((connection, stream)),
                Err(error) => Err(explain_close(&error).into()),
            }
        }
    }
}

/// Notes the round trip of a handshake with `address`, and returns the shortest one so far.
fn note_round_trip(
    fastest: &mut BTreeMap<SocketAddr, Duration>,
    address: SocketAddr,
    measured: Duration,
) -> Duration {
    if fastest.len() >= ADDRESSES_MAX && !fastest.contains_key(&address) {
        fastest.clear();
    }
    let known = fastest.entry(address).or_insert(measured);
    *known = measured.min(*known);
    *known
}

/// The server learns of a stream only from its first byte.
async fn open_bulk_stream(connection: &quinn::Connection) -> Result<QuicStream, String> {
    let opened = connection.open_bi().await;
    let (mut send, receive) = opened.map_err(|error| explain_close(&error))?;
    // The next read reports any failure.
    let _ = send.write_all(&[FORMAT_VERSION]).await;
    Ok((send, receive))
}

/// QUIC-1: the server sends its greeting once it has accepted this node's certificate.
async fn read_greeting(mut stream: quinn::RecvStream) -> Result<(), String> {
    let greeting = stream.read_to_end(16).await.map_err(|error| match error {
        quinn::ReadToEndError::Read(quinn::ReadError::ConnectionLost(error)) => {
            explain_close(&error)
        }
        error => error.to_string(),
    })?;
    match greeting.as_slice() {
        [FORMAT_VERSION] => Ok(()),
        [other] => Err(format!(
            "it speaks frame format {other}, this program {FORMAT_VERSION}; use programs of one version"
        )),
        _ => Err("its greeting is not that of a milonga server".to_owned()),
    }
}
