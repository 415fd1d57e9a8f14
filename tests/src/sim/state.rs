//! The state of a simulated world: nodes, scheduled events and current faults.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use milonga_host::net::NetworkResponse;
use milonga_host::sync::{Mutex, MutexGuard};
use milonga_host::{Clock, Moment, Random, Tasks};
use milonga_wire::{Address, FeatureLevel, MachineServer, Payload, Position, Request, Term};
use tokio::sync::{Notify, oneshot};

use super::authority::Authority;
use super::copies::RecordCopies;
use super::faults::NetworkFaults;
use super::node::{Node, NodeId};
use super::trace::Trace;

pub(super) struct Shared {
    pub(super) seed: u64,
    /// Issues certificates, where packets are simulated.
    pub(super) authority: Option<Authority>,
    pub(super) clock: Clock,
    pub(super) from: Moment,
    pub(super) earlier: Notify,
    pub(super) tasks: Tasks,
    pub(super) troubled: AtomicBool,
    pub(super) state: Mutex<State>,
    pub(super) copies: Arc<Mutex<RecordCopies>>,
}

/// The caller, the node and its server, and the number of a lane of their connection.
type Lane = (NodeId, NodeId, Option<MachineServer>, u64);

pub(super) struct State {
    pub(super) random: Random,
    pub(super) faults: NetworkFaults,
    /// The feature level that all programs claim. Every fourth seed begins with the lowest.
    pub(super) level: FeatureLevel,
    pub(super) nodes: Vec<Node>,
    pub(super) addresses: BTreeMap<Address, NodeId>,
    pub(super) blocked: BTreeSet<(NodeId, NodeId)>,
    pub(super) calls: BTreeMap<u64, PendingCall>,
    pub(super) calls_made: u64,
    /// Arrival of the last request of each lane. The next one is not earlier (N3).
    pub(super) lanes: BTreeMap<Lane, u64>,
    /// Time until which a lane is blocked, because a request on it is held.
    pub(super) held_until: BTreeMap<Lane, u64>,
    pub(super) trace: Trace,
    /// The end returned by the first seal of each term.
    pub(super) seals: BTreeMap<Term, Position>,
    /// Layout servers that lost their vote.
    pub(super) voteless: BTreeSet<NodeId>,
    /// A client of the scenario sends invalid requests, so refusals of them are no violations.
    pub(super) has_invalid_requests: bool,
    /// The scenario's waits for requests.
    pub(super) waiters: Vec<RequestWaiter>,
    pub(super) queue: BinaryHeap<Reverse<ScheduledEvent>>,
    pub(super) sent: u64,
    pub(super) delivered: u64,
    pub(super) violations: Vec<String>,
}

/// A scenario that waits for a kind of request.
pub(super) struct RequestWaiter {
    pub(super) matches: fn(&Request) -> bool,
    pub(super) others: u64,
    pub(super) notice: Arc<Notify>,
}

/// An event with its time. Events of one time happen in the order in which they were scheduled.
pub(super) struct ScheduledEvent {
    pub(super) at_us: u64,
    pub(super) order: u64,
    pub(super) what: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at_us, self.order).cmp(&(other.at_us, other.order))
    }
}

impl State {
    /// Schedules `what` at `at_us`.
    pub(super) fn schedule(&mut self, at_us: u64, what: Event) {
        self.sent += 1;
        self.queue.push(Reverse(ScheduledEvent {
            at_us,
            order: self.sent,
            what,
        }));
    }

    /// Schedules a request, reply or datagram that reaches the node `to` at `at_us`.
    pub(super) fn schedule_arrival(&mut self, at_us: u64, to: NodeId, bytes: usize, what: Event) {
        if self.node(to).processor.is_none() {
            return self.schedule(at_us, what);
        }
        let (bytes, message) = (bytes as u64, Box::new(what));
        self.schedule(at_us, Event::Arrival { to, bytes, message });
    }

    /// Reports a violated invariant.
    pub(super) fn add_violation(&mut self, text: String) {
        self.violations.push(text);
    }

    /// Wakes the scenario if it waits for `request`.
    pub(super) fn notify_waiters(&mut self, request: &Request) {
        self.waiters.retain_mut(|waiter| {
            if !(waiter.matches)(request) {
                return true;
            }
            let others = waiter.others.checked_sub(1);
            match others {
                Some(others) => waiter.others = others,
                None => waiter.notice.notify_one(),
            }
            others.is_some()
        });
    }

    /// The node that listens at `address`, whatever its path.
    pub(super) fn node_at(&self, address: &Address) -> Option<NodeId> {
        match address.server() {
            Some(_) => self.addresses.get(&address.without_path()).copied(),
            None => self.addresses.get(address).copied(),
        }
    }

    pub(super) fn node(&self, id: NodeId) -> &Node {
        &self.nodes[usize::from(id.0)]
    }

    pub(super) fn node_mut(&mut self, id: NodeId) -> &mut Node {
        &mut self.nodes[usize::from(id.0)]
    }
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Microseconds since the run began.
    pub(super) fn now_us(&self) -> u64 {
        self.clock.now().since(self.from).as_micros() as u64
    }

    /// Wakes the delivery task, since a new event may be the next one.
    pub(super) fn rescheduled(&self) {
        self.earlier.notify_one();
    }
}

/// A call that waits for its reply.
pub(super) struct PendingCall {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) answer: oneshot::Sender<Result<NetworkResponse, CallFailure>>,
}

/// Reasons why a call gets no reply.
pub(super) enum CallFailure {
    NotSent(String),
    PortClosed,
    Lost(&'static str),
    Protocol(String),
}

/// An event of the network.
pub(super) enum Event {
    /// A message begins to wait for the processor of its receiver.
    Arrival {
        to: NodeId,
        bytes: u64,
        message: Box<Event>,
    },
    Request(FrameInFlight),
    Reply(FrameInFlight),
    /// A call fails.
    Failure(u64, CallFailure),
    /// A node that was to crash after some requests has sent the last.
    Crash(NodeId, u64),
    Datagram(Datagram),
}

/// The call of a request whose reply is dropped.
pub(super) const NO_CALL: u64 = u64::MAX;

/// A frame on its way from one process to another.
#[derive(Clone)]
pub(super) struct FrameInFlight {
    pub(super) from: NodeId,
    pub(super) from_boot: u64,
    pub(super) to: NodeId,
    pub(super) to_boot: u64,
    pub(super) call: u64,
    pub(super) bytes: Payload,
    /// A repeated request. It reaches whichever process runs then.
    pub(super) copy: bool,
    /// The lane of a request; replies have none, since they may overtake each other.
    pub(super) lane: Option<u64>,
    /// The server that a request is for, if its address has a path.
    pub(super) server: Option<MachineServer>,
}

/// A datagram on its way.
pub(super) struct Datagram {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) bytes: Vec<u8>,
}
