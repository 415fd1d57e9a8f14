//! Transport of one node: binds sockets, calls peers, and serves.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use milonga_wire::{Address, FeatureLevel};
use quinn::Runtime;
use tokio::sync::broadcast;

use super::byte_streams::{ByteReceiver, ByteSender, ByteService, halves};
use super::client::handshake_turns::HandshakeTurns;
use super::client::pool::{ConnectionPool, PeerState, call_result};
use super::client::port_check::PortCheck;
use super::close::{CLOSE_WITHIN, CloseReason};
use super::options::TransportOptions;
use super::quinn_runtime::{NodeRuntime, endpoint_config};
use super::server::listener::ServerHandle;
use super::server::state::{ServerState, StreamHandler};
use super::sockets::{BindError, bind_udp, enlarge_buffers, listening_socket};
use super::testing::{DatagramSocket, SimulatedSocket};
use crate::net::{NetworkRequest, NetworkResponse};
use crate::sync::Mutex;
use crate::{
    BoxFuture, CallError, Clock, Credentials, Moment, Network, Peer, Random, Service, Tasks,
};

/// Reports of quiet peers that a listener may fall behind by.
const QUIET_PEERS_MAX: usize = 16;

/// Transport of one node, for calls and for serving. Clones share it; dropping the last one closes
/// its connections.
#[derive(Clone)]
pub struct Transport {
    pub(super) pool: Arc<ConnectionPool>,
    /// True if the endpoint's only socket also serves.
    shared: bool,
}

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport")
            .field("options", &self.pool.options)
            .finish_non_exhaustive()
    }
}

impl Transport {
    /// Binds a UDP socket of its own. Call it inside a runtime; background tasks go to `tasks`.
    ///
    /// # Errors
    /// [`BindError::Network`].
    pub fn bind(
        options: TransportOptions,
        credentials: Credentials,
        clock: Clock,
        random: Random,
        tasks: &Tasks,
    ) -> Result<Self, BindError> {
        let socket = bind_udp((Ipv6Addr::UNSPECIFIED, 0).into())
            .or_else(|_| bind_udp((Ipv4Addr::UNSPECIFIED, 0).into()))
            .map_err(BindError::Network)?;
        enlarge_buffers(&socket);
        let socket = NodeRuntime(tasks.downgrade())
            .wrap_udp_socket(socket)
            .map_err(BindError::Network)?;
        Self::over(
            socket,
            PortCheck::Icmp,
            options,
            credentials,
            clock,
            random,
            tasks,
        )
    }

    /// Calls and serves over `socket`, to run all of QUIC and TLS on a simulated network.
    ///
    /// With a paused runtime, seeded `random` and Ed25519 certificates, a run repeats packet by
    /// packet.
    ///
    /// # Errors
    /// [`BindError::Network`].
    pub fn over_socket(
        socket: Arc<dyn DatagramSocket>,
        options: TransportOptions,
        credentials: Credentials,
        clock: Clock,
        random: Random,
        tasks: &Tasks,
    ) -> Result<Self, BindError> {
        let ports = PortCheck::Simulated(Arc::clone(&socket));
        let socket = Arc::new(SimulatedSocket(socket));
        Self::over(socket, ports, options, credentials, clock, random, tasks)
    }

    fn over(
        socket: Arc<dyn quinn::AsyncUdpSocket>,
        ports: PortCheck,
        options: TransportOptions,
        credentials: Credentials,
        clock: Clock,
        random: Random,
        tasks: &Tasks,
    ) -> Result<Self, BindError> {
        let shared = matches!(ports, PortCheck::Simulated(_));
        let tasks = tasks.downgrade();
        let config = endpoint_config(&credentials, &random);
        let runtime = Arc::new(NodeRuntime(tasks.clone()));
        let endpoint = quinn::Endpoint::new_with_abstract_socket(config, None, socket, runtime);
        Ok(Self {
            pool: Arc::new(ConnectionPool {
                options,
                credentials,
                clock,
                random,
                tasks,
                endpoint: endpoint.map_err(BindError::Network)?,
                ports,
                level: Arc::new(Mutex::new(FeatureLevel::OLDEST)),
                peers: Mutex::default(),
                fastest: Arc::default(),
                handshake_turns: HandshakeTurns::default(),
                quiet_peers: broadcast::Sender::new(QUIET_PEERS_MAX),
            }),
            shared,
        })
    }

    /// Serves `service` at `listen` (port 0: any free one) until the node's tasks end or the handle
    /// is drained.
    ///
    /// A transport over a [`DatagramSocket`] serves on that socket, and ignores `listen`.
    ///
    /// # Errors
    /// [`BindError::Occupied`] if another program has the port; [`BindError::ClientCertificate`].
    pub async fn serve(
        &self,
        listen: &Address,
        service: Arc<dyn Service>,
    ) -> Result<ServerHandle, BindError> {
        self.start_server(listen, StreamHandler::Calls(service))
            .await
    }

    async fn start_server(
        &self,
        listen: &Address,
        handler: StreamHandler,
    ) -> Result<ServerHandle, BindError> {
        let pool = &self.pool;
        let role = pool.credentials.identity().role;
        if !role.is_server() {
            return Err(BindError::ClientCertificate { role });
        }
        let state = ServerState::new(
            pool.options.clone(),
            pool.credentials.clone(),
            pool.clock.clone(),
            pool.tasks.clone(),
            handler,
            Arc::clone(&pool.level),
        );
        let config = state.configs().network.as_ref().clone();
        let endpoint = if self.shared {
            pool.endpoint.set_server_config(Some(config));
            pool.endpoint.clone()
        } else {
            let socket = listening_socket(listen).await?;
            enlarge_buffers(&socket);
            quinn::Endpoint::new(
                endpoint_config(&pool.credentials, &pool.random),
                Some(config),
                socket,
                Arc::new(NodeRuntime(pool.tasks.clone())),
            )
            .map_err(BindError::Network)?
        };
        ServerHandle::start(endpoint, self.shared, state)
    }

    /// Serves byte streams at `listen`, like [`Transport::serve`] for calls.
    ///
    /// # Errors
    /// As [`Transport::serve`].
    pub async fn serve_bytes(
        &self,
        listen: &Address,
        service: Arc<dyn ByteService>,
    ) -> Result<ServerHandle, BindError> {
        self.start_server(listen, StreamHandler::Bytes(service))
            .await
    }

    /// Opens a stream to a server of byte streams, over a new connection.
    ///
    /// # Errors
    /// [`CallError::NotSent`].
    pub async fn open_bytes(&self, peer: &Peer) -> Result<(ByteSender, ByteReceiver), CallError> {
        let not_sent = |why| CallError::not_sent(peer, why);
        let mut addresses = self.pool.options.names.look_up(&peer.address);
        let addresses = addresses.latest().await.map_err(not_sent)?;
        let round_trip = Arc::default();
        let connected = self.pool.connect_any(peer, addresses, &round_trip).await;
        let (connection, (send, receive)) = connected.map_err(|why| why.to_call_error(peer))?;
        Ok(halves(connection, send, receive))
    }

    /// Closes all connections and notifies the peers, which would otherwise wait for a timeout.
    /// Calls in flight are lost; do this last.
    pub async fn close(&self) {
        let endpoint = &self.pool.endpoint;
        endpoint.close(CloseReason::Done.into(), b"done");
        let _ = self
            .pool
            .clock
            .within(CLOSE_WITHIN, endpoint.wait_idle())
            .await;
    }

    /// The credentials of its connections.
    pub fn credentials(&self) -> &Credentials {
        &self.pool.credentials
    }

    /// Makes the next call to `peer` open a new connection, which proves the present certificate.
    /// Calls in flight go on.
    pub fn reconnect(&self, peer: &Peer) {
        let mut peers = self.pool.peers.lock();
        if matches!(peers.get(peer), Some(PeerState::Up { .. })) {
            peers.remove(peer);
        }
    }

    /// Local address of the endpoint: the source of calls and, over a [`DatagramSocket`], the
    /// address that it serves at.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn local_address(&self) -> io::Result<SocketAddr> {
        self.pool.endpoint.local_addr()
    }
}

impl Network for Transport {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        match self.pool.try_send(peer, &request, within) {
            Some(Ok(call)) => Box::pin(async move { call_result(call.await, peer) }),
            Some(Err(outcome)) => Box::pin(std::future::ready(call_result(outcome, peer))),
            None => Box::pin(self.pool.call(peer, request, within)),
        }
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        self.pool.round_trip(peer)
    }

    fn heard_at(&self, peer: &Peer) -> Option<Moment> {
        self.pool.heard_at(peer)
    }

    fn await_quiet<'a>(&'a self, peers: &'a [Peer]) -> BoxFuture<'a, usize> {
        let mut reports = self.pool.quiet_peers.subscribe();
        Box::pin(async move {
            loop {
                if let Ok(quiet) = reports.recv().await
                    && let Some(index) = peers.iter().position(|it| *it == quiet)
                {
                    return index;
                }
            }
        })
    }

    fn stop_waiting_for(&self, peer: &Peer) {
        self.pool.stop_waiting_for(peer);
    }

    fn level_of(&self, peer: &Peer) -> Option<FeatureLevel> {
        self.pool.level_of(peer)
    }

    fn require_level(&self, level: FeatureLevel) {
        let mut required = self.pool.level.lock();
        *required = level.clamp(*required, FeatureLevel::NEWEST);
    }
}
