//! The network below calls: datagrams between nodes that run the real transport, QUIC with mutual
//! TLS.
//!
//! Datagrams are delayed, lost, duplicated, and dropped by partitions. Handshakes, retransmissions,
//! silent peers and restarted ones are the transport's, as on a real network.
//!
//! The trace has the times, lengths and endpoints of datagrams (SIM-1) but not their contents,
//! since keys are new in every process. So nothing may depend on the bytes of an encrypted
//! datagram: see [`Inbox::is_stray_handshake`](super::inbox::Inbox::is_stray_handshake).

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::{
    BoxFuture, CallError, Clock, DatagramSocket, Moment, Network, Peer, Random, Responder, Service,
    Tasks, Transport, TransportOptions,
};
use milonga_wire::{Address, Caller, MachineServer};

use super::authority::Authority;
use super::faults::chance;
use super::inbox::handshake_ids;
use super::network::{
    describe, is_port_closed, latency, note_answer, note_arrival, spend_request, trace,
};
use super::node::{NodeId, ProcessTransport};
use super::state::{Datagram, Event, Shared};

/// Datagrams that wait in a socket. More are dropped.
const WAITING_MAX: usize = 4_096;

fn socket_address(id: NodeId) -> SocketAddr {
    let [high, low] = id.0.to_be_bytes();
    SocketAddr::from(([10, 1, high, low], 7_000))
}

fn node_at(address: SocketAddr) -> Option<NodeId> {
    match address {
        SocketAddr::V4(address) => {
            let [_, _, high, low] = address.ip().octets();
            Some(NodeId(u16::from_be_bytes([high, low])))
        }
        SocketAddr::V6(_) => None,
    }
}

/// The socket of one process.
struct Socket {
    shared: Arc<Shared>,
    node: NodeId,
    boot: u64,
}

impl fmt::Debug for Socket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        socket_address(self.node).fmt(f)
    }
}

impl DatagramSocket for Socket {
    fn send(&self, to: SocketAddr, datagram: &[u8]) {
        let now = self.shared.now_us();
        let mut state = self.shared.lock();
        let state = &mut *state;
        let Some(to) = node_at(to).filter(|to| usize::from(to.0) < state.nodes.len()) else {
            return;
        };
        if state.node(self.node).boot != self.boot {
            return; // SIM-3.
        }
        if let Some((_, from)) = handshake_ids(datagram) {
            state.node_mut(self.node).inbox.issued.insert(from.to_vec());
        }
        let fields = [self.node.0, to.0, datagram.len() as u16].map(u16::to_le_bytes);
        let fields = fields.each_ref().map(<[u8; 2]>::as_slice);
        state.trace.hidden(now, &fields);
        state.trace.count("packet");
        let lost = chance(&state.random, state.faults.lose_ppm);
        let twice = chance(&state.random, state.faults.duplicate_ppm);
        if lost {
            state.trace.count("packet lost");
        }
        if twice {
            state.trace.count("packet that came twice");
        }
        let leaves = now.max(state.node(self.node).frozen_until_us);
        for _ in 0..(usize::from(!lost) + usize::from(twice)) {
            let at_us = leaves + latency(state);
            let datagram = Datagram {
                from: self.node,
                to,
                bytes: datagram.to_vec(),
            };
            state.schedule_arrival(at_us, to, datagram.bytes.len(), Event::Datagram(datagram));
        }
        self.shared.rescheduled();
    }

    fn poll_receive(
        &self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<(usize, SocketAddr)> {
        let mut state = self.shared.lock();
        let node = state.node_mut(self.node);
        if node.boot != self.boot {
            return Poll::Pending;
        }
        let Some((from, datagram)) = node.inbox.waiting.pop_front() else {
            node.inbox.reader = Some(context.waker().clone());
            return Poll::Pending;
        };
        buffer[..datagram.len()].copy_from_slice(&datagram);
        Poll::Ready((datagram.len(), from))
    }

    fn local_address(&self) -> SocketAddr {
        socket_address(self.node)
    }

    fn is_port_closed(&self, address: SocketAddr) -> bool {
        let state = self.shared.lock();
        node_at(address).is_some_and(|to| is_port_closed(&state, self.node, to))
    }
}

/// Puts a datagram into the socket of the process that runs at its destination now.
pub(super) fn deliver_datagram(shared: &Shared, now: u64, datagram: Datagram) {
    let reader = {
        let mut state = shared.lock();
        let state = &mut *state;
        let from = datagram.from;
        let to = datagram.to;
        if state.blocked.contains(&(from, to)) {
            return state.trace.count("packet lost in a partition");
        }
        let thaws = state.node(to).frozen_until_us;
        if thaws > now {
            return state.schedule(thaws, Event::Datagram(datagram));
        }
        let inbox = &mut state.node_mut(to).inbox;
        if inbox.is_stray_handshake(&datagram.bytes) {
            return state
                .trace
                .count("packet of a handshake with an earlier process");
        }
        if inbox.waiting.len() < WAITING_MAX {
            let from = socket_address(from);
            inbox.waiting.push_back((from, datagram.bytes));
        }
        inbox.reader.take()
    };
    if let Some(reader) = reader {
        reader.wake();
    }
}

/// The network as one process of one node sees it.
pub(super) struct PacketNetwork {
    shared: Arc<Shared>,
    from: NodeId,
    boot: u64,
    transport: Transport,
}

/// Returns the network of process `boot` on a node. Its transport is made at the first call.
pub(super) fn packet_network(
    shared: &Arc<Shared>,
    authority: &Authority,
    (from, boot): (NodeId, u64),
    (clock, tasks): (Clock, &Tasks),
    random: Random,
) -> PacketNetwork {
    let (there, caller) = {
        let state = shared.lock();
        let node = state.node(from);
        let there = node.transport.as_ref().map(|it| it.transport.clone());
        (there, node.caller.clone())
    };
    let transport = there.unwrap_or_else(|| {
        let socket = Arc::new(Socket {
            shared: Arc::clone(shared),
            node: from,
            boot,
        });
        let options = TransportOptions::default();
        let credentials = authority.credentials(&caller, &clock);
        let made = Transport::over_socket(socket, options, credentials, clock, random, tasks);
        let transport = made.expect("a socket in memory can be used");
        shared.lock().node_mut(from).transport = Some(ProcessTransport {
            transport: transport.clone(),
            serving: None,
        });
        transport
    });
    PacketNetwork {
        shared: Arc::clone(shared),
        from,
        boot,
        transport,
    }
}

impl PacketNetwork {
    /// Translates `peer` into the simulated address of its node.
    fn found(&self, peer: &Peer) -> Option<(NodeId, Peer)> {
        let to = self.shared.lock().node_at(&peer.address)?;
        let mut address: Address = socket_address(to).to_string().parse().ok()?;
        if let Some(server) = peer.address.server() {
            address = server.address_on(&address);
        }
        Some((
            to,
            Peer {
                address,
                ..peer.clone()
            },
        ))
    }

    /// Traces a request to `to`. Returns false if this process has crashed.
    fn note(&self, to: NodeId, verb: &str) -> bool {
        let now = self.shared.now_us();
        let mut state = self.shared.lock();
        let is_gone = state.node(self.from).boot != self.boot;
        if !is_gone {
            spend_request(&mut state, now, self.from);
            let text = describe(&state, self.from, to, verb);
            trace(&mut state, now, text, 0, "sent", &[]);
        }
        self.shared.rescheduled();
        !is_gone
    }
}

impl Network for PacketNetwork {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        Box::pin(async move {
            let not_sent = |why: &str| {
                Err(CallError::NotSent {
                    peer: peer.to_string(),
                    why: why.to_owned(),
                })
            };
            let Some((to, found)) = self.found(peer) else {
                return not_sent("no server at this address");
            };
            if !self.note(to, request.head.request.verb()) {
                return not_sent("this process has crashed");
            }
            self.transport.call(&found, request, within).await
        })
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        let (_, found) = self.found(peer)?;
        self.transport.round_trip(&found)
    }

    fn heard_at(&self, peer: &Peer) -> Option<Moment> {
        let (_, found) = self.found(peer)?;
        self.transport.heard_at(&found)
    }

    fn await_quiet<'a>(&'a self, peers: &'a [Peer]) -> BoxFuture<'a, usize> {
        let resolve = |peer: &Peer| self.found(peer).map_or_else(|| peer.clone(), |it| it.1);
        let found: Vec<Peer> = peers.iter().map(resolve).collect();
        Box::pin(async move { self.transport.await_quiet(&found).await })
    }

    fn stop_waiting_for(&self, peer: &Peer) {
        if let Some((_, found)) = self.found(peer) {
            self.transport.stop_waiting_for(&found);
        }
    }
}

/// A service that traces its requests and replies.
pub(super) struct TracedService {
    pub(super) shared: Arc<Shared>,
    pub(super) server: NodeId,
    pub(super) boot: u64,
    pub(super) service: Arc<dyn Service>,
}

impl Service for TracedService {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        let shared = Arc::clone(&self.shared);
        let server = self.server;
        let boot = self.boot;
        let verb = request.head.request.verb();
        let term = request.head.term;
        let text = {
            let now = shared.now_us();
            let mut state = shared.lock();
            let text = format!("{} -> {} {verb}", caller.name, state.node(server).name);
            trace(&mut state, now, text.clone(), 0, "arrives", &[]);
            note_arrival(&mut state, &request.head.request);
            text
        };
        let watched = Responder::new(request.head.id, move |head, payload| {
            let now = shared.now_us();
            let is_there = {
                let mut state = shared.lock();
                let is_there = state.node(server).boot == boot;
                if is_there {
                    note_answer(&mut state, now, server, text, term, &head, (0, &[]));
                }
                is_there
            };
            if is_there {
                respond.send_with(head.reply, payload);
            }
        });
        self.service.serve(caller, request, watched);
    }

    fn route(&self, server: MachineServer) -> Option<Arc<dyn Service>> {
        Some(Arc::new(Self {
            shared: Arc::clone(&self.shared),
            service: self.service.route(server)?,
            ..*self
        }))
    }
}
