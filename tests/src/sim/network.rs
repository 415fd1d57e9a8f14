//! Calls between simulated nodes: the way of a request and of its reply.

use std::fmt::Write as _;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::BytesMut;
use milonga_host::{
    BoxFuture, CallError, Clock, Network, Peer, Responder, Service, net::NetworkRequest,
    net::NetworkResponse,
};
use milonga_wire::{
    Caller, FeatureLevel, Frame, LayoutReply, MachineServer, Payload, ProposalPromise, ReadAnswer,
    Refusal, Reply, ReplyHead, RequestHead, Role, SequencerReply, Term, UnitReply, WriteOutcome,
};
use tokio::sync::oneshot;

use super::faults::{NetworkFaults, chance, flip};
use super::node::{Node, NodeId};
use super::state::{CallFailure, Event, FrameInFlight, NO_CALL, PendingCall, Shared, State};

/// Maximum time between the last request of a process and its crash, whatever the latency.
pub const CRASH_WAIT_MAX: Duration = Duration::from_secs(5);

/// The network as one process of one node sees it.
pub struct SimNetwork {
    shared: Arc<Shared>,
    from: NodeId,
    boot: u64,
    clock: Clock,
}

impl SimNetwork {
    pub(super) fn new(shared: Arc<Shared>, from: NodeId, node: &Node) -> Self {
        Self {
            shared,
            from,
            boot: node.boot,
            clock: node.clock.clone(),
        }
    }
}

/// Removes a call when its caller stops waiting.
struct Abandon<'a>(&'a Shared, u64);

impl Drop for Abandon<'_> {
    fn drop(&mut self) {
        self.0.lock().calls.remove(&self.1);
    }
}

impl Network for SimNetwork {
    fn level_of(&self, _: &Peer) -> Option<FeatureLevel> {
        Some(self.shared.lock().level)
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        let state = self.shared.lock();
        let to = state.node_at(&peer.address)?;
        Some(Duration::from_micros(2 * way_us(&state, self.from, to)))
    }

    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        Box::pin(async move {
            let (answer, answered) = oneshot::channel();
            let call = send(self, peer, request, answer);
            let _abandon = Abandon(&self.shared, call);
            let outcome = self.clock.within(within, answered).await;
            let peer = peer.to_string();
            match outcome {
                Ok(Ok(Ok(response))) => Ok(response),
                Ok(Ok(Err(CallFailure::NotSent(why)))) => Err(CallError::NotSent { peer, why }),
                Ok(Ok(Err(CallFailure::PortClosed))) => Err(CallError::PortClosed { peer }),
                Ok(Ok(Err(CallFailure::Lost(why)))) => Err(CallError::Lost {
                    peer,
                    why: why.to_owned(),
                }),
                Ok(Ok(Err(CallFailure::Protocol(why)))) => Err(CallError::Protocol { peer, why }),
                // The sender is dropped with the world only.
                Ok(Err(_)) => Err(CallError::Lost {
                    peer,
                    why: "the run ended".to_owned(),
                }),
                Err(_) => Err(CallError::Deadline {
                    peer,
                    waited: within,
                }),
            }
        })
    }
}

/// Schedules a request, or its failure. Returns the call's number.
fn send(
    network: &SimNetwork,
    peer: &Peer,
    request: NetworkRequest,
    answer: oneshot::Sender<Result<NetworkResponse, CallFailure>>,
) -> u64 {
    let shared = &network.shared;
    let server = peer.address.server();
    let to = shared.lock().node_at(&peer.address);
    let is_routed = server.is_none() || to.is_some_and(|to| route(shared, to, server).is_some());

    let now = shared.now_us();
    let mut state = shared.lock();
    let state = &mut *state;
    state.calls_made += 1;
    let call = state.calls_made;
    let from = network.from;
    let verb = request.head.request.verb();
    let head = RequestHead {
        id: call,
        ..request.head
    };
    let frame = Frame::new(&head, request.payload);

    let gone = state.node(from).boot != network.boot;
    if !gone {
        spend_request(state, now, from);
    }
    let failure = match (&frame, to) {
        // A crashed process sends nothing (SIM-3), and its callers are dropped with it.
        _ if gone => Some(CallFailure::NotSent("this process has crashed".to_owned())),
        (Err(error), _) => Some(CallFailure::Protocol(error.to_string())),
        (Ok(_), None) => Some(CallFailure::NotSent("no server at this address".to_owned())),
        (Ok(_), Some(to)) if peer.name.is_some() && is_port_closed(state, from, to) => {
            Some(CallFailure::PortClosed)
        }
        (Ok(_), Some(to)) => refused(state, from, to, peer)
            .or_else(|| (!is_routed).then(|| "the machine does not run this server".to_owned()))
            .map(CallFailure::NotSent),
    };
    let to_id = to.unwrap_or(from);
    state.calls.insert(
        call,
        PendingCall {
            from,
            to: to_id,
            answer,
        },
    );
    let mut text = describe(state, from, to_id, verb);
    if let Some(server) = server {
        let _ = write!(text, " at {server}");
    }
    match (frame, failure) {
        (Ok(frame), None) => {
            let boots = (network.boot, state.node(to_id).boot);
            trace(state, now, text, frame.wire_bytes(), "sent", &frame.head);
            schedule_request(
                state,
                now,
                (from, to_id),
                boots,
                server,
                call,
                &wire(&frame),
            );
        }
        (_, Some(failure)) => {
            trace(state, now, text, 0, "not sent", &[]);
            state.trace.count("not sent");
            // At once, or after a connection attempt has timed out.
            let wait = latency(state)
                + if !state.faults.fails_calls_at_once && chance(&state.random, 250_000) {
                    state.random.below(2_000_000)
                } else {
                    0
                };
            state.schedule(now + wait, Event::Failure(call, failure));
        }
        (Err(_), None) => unreachable!("a frame that cannot be made is a failure"),
    }
    shared.rescheduled();
    call
}

/// The service of node `to`, or of its `server`. A machine is asked outside the world's lock.
fn route(shared: &Shared, to: NodeId, server: Option<MachineServer>) -> Option<Arc<dyn Service>> {
    let service = shared.lock().node(to).service.clone()?;
    match server {
        Some(server) => service.route(server),
        None => Some(service),
    }
}

/// Counts a request of node `from` and schedules the node's crash if it was the last one allowed.
pub(super) fn spend_request(state: &mut State, now: u64, from: NodeId) {
    let boot = state.node(from).boot;
    let Some(left) = state.node_mut(from).requests_left.as_mut() else {
        return;
    };
    *left = left.saturating_sub(1);
    if *left == 0 {
        state.node_mut(from).requests_left = None;
        // With the answer, or before it.
        let wait = state.random.below(2) * 2 * latency(state);
        let wait = wait.min(CRASH_WAIT_MAX.as_micros() as u64);
        state.schedule(now + wait, Event::Crash(from, boot));
    }
}

/// True if the machine of `to` tells `from` that its process has crashed (QUIC-5).
pub(super) fn is_port_closed(state: &State, from: NodeId, to: NodeId) -> bool {
    state.faults.reports_closed_ports && !state.node(to).up && !is_cut(state, from, to)
}

fn is_cut(state: &State, one: NodeId, other: NodeId) -> bool {
    state.blocked.contains(&(one, other)) || state.blocked.contains(&(other, one))
}

/// The reason why a request certainly does not arrive, if there is one (N2).
fn refused(state: &State, from: NodeId, to: NodeId, peer: &Peer) -> Option<String> {
    let node = state.node(to);
    if peer
        .name
        .as_ref()
        .is_some_and(|name| !node.caller.proves(name))
    {
        return Some(format!("its certificate names {}", node.name));
    }
    let role = node.caller.role;
    let serves = |kind| role.may_serve(kind);
    if !peer.kind.map_or(role.is_server(), serves) {
        return Some("its certificate is of another role".to_owned());
    }
    if !node.up {
        return Some("connection refused".to_owned());
    }
    // During a partition a new connection fails; an open one accepts the request and keeps it.
    (is_cut(state, from, to) && flip(&state.random))
        .then(|| "no answer to a connection attempt".to_owned())
}

/// Schedules the arrival of a request, subject to the network's faults.
fn schedule_request(
    state: &mut State,
    now: u64,
    (from, to): (NodeId, NodeId),
    (from_boot, to_boot): (u64, u64),
    server: Option<MachineServer>,
    call: u64,
    bytes: &Payload,
) {
    let leaves = now.max(state.node(from).frozen_until_us);
    if chance(&state.random, state.faults.break_ppm) {
        break_connection(state, now, from, to);
    }
    if chance(&state.random, state.faults.lose_ppm) {
        state.trace.count("request lost");
        maybe_report_loss(state, now, call);
        return;
    }
    let lane = state.random.below(state.faults.lanes);
    let soonest = leaves + latency(state) + way_us(state, from, to);
    let last = state.lanes.entry((from, to, server, lane)).or_default();
    *last = soonest.max(*last + 1);
    let at_us = *last;
    state.schedule_arrival(
        at_us,
        to,
        bytes.len(),
        Event::Request(FrameInFlight {
            from,
            from_boot,
            to,
            to_boot,
            call,
            bytes: bytes.clone(),
            copy: false,
            lane: Some(lane),
            server,
        }),
    );
}

/// Fails all calls in flight from `from` to `to`. Their requests may still arrive, their replies do
/// not.
fn break_connection(state: &mut State, now: u64, from: NodeId, to: NodeId) {
    let broken: Vec<u64> = state
        .calls
        .iter()
        .filter(|(_, waiting)| waiting.from == from && waiting.to == to)
        .map(|(call, _)| *call)
        .collect();
    state.trace.count("connection broken");
    for call in broken {
        let at_us = now + latency(state);
        state.schedule(
            at_us,
            Event::Failure(call, CallFailure::Lost("connection reset")),
        );
    }
}

/// Reports half of all lost calls to their callers; the others wait for their deadline.
fn maybe_report_loss(state: &mut State, now: u64, call: u64) {
    if flip(&state.random) {
        let at_us = now + state.random.below(1_000_000);
        state.schedule(
            at_us,
            Event::Failure(call, CallFailure::Lost("no acknowledgement")),
        );
    }
}

pub(super) fn deliver_request(shared: &Arc<Shared>, now: u64, in_flight: FrameInFlight) {
    let mut frame_bytes = in_flight.bytes.clone();
    let frame = Frame::take_from(&mut frame_bytes)
        .ok()
        .flatten()
        .expect("a frame that was encoded is decoded (W1)");
    let head: RequestHead = frame
        .decode()
        .expect("a head that was encoded is decoded (W1)");
    let service = route(shared, in_flight.to, in_flight.server);
    let ready = {
        let mut state = shared.lock();
        let state = &mut *state;
        let text = describe(state, in_flight.from, in_flight.to, head.request.verb());
        let from = in_flight.from;
        let to = in_flight.to;
        let call = in_flight.call;
        let length = frame.wire_bytes();
        let Some(arrived) = pass(state, now, in_flight, Event::Request) else {
            trace(state, now, text, length, "held or lost", &[]);
            return;
        };
        let node = state.node(to);
        let same = node.boot == arrived.to_boot || arrived.copy;
        match &service {
            Some(service) if same => {
                let service = Arc::clone(service);
                let caller = state.node(from).caller.clone();
                let to_boot = state.node(to).boot;
                trace(state, now, text, length, "arrives", &[]);
                note_arrival(state, &head.request);
                Some((service, caller, to_boot, arrived))
            }
            Some(_) | None => {
                if head.request.verb() == "copy" {
                    state.trace.count("copy interrupted");
                }
                trace(state, now, text, length, "finds no process", &[]);
                maybe_report_loss(state, now, call);
                None
            }
        }
    };
    let Some((service, caller, to_boot, arrived)) = ready else {
        return;
    };
    serve(
        shared,
        service.as_ref(),
        &caller,
        to_boot,
        &arrived,
        NetworkRequest {
            head,
            payload: frame.payload,
        },
    );
}

/// Wakes a scenario that waits for such a request, and counts it if runs should meet it.
pub(super) fn note_arrival(state: &mut State, request: &milonga_wire::Request) {
    state.notify_waiters(request);
    let is_down = |node: &Node| node.caller.role == Role::LogUnit && !node.up;
    if request.verb() == "bootstrap" && state.nodes.iter().any(is_down) {
        state.trace.count("bootstrap while a unit is down");
    }
}

/// Hands a request to the service, outside the world's lock.
fn serve(
    shared: &Arc<Shared>,
    service: &dyn Service,
    caller: &Caller,
    boot: u64,
    arrived: &FrameInFlight,
    request: NetworkRequest,
) {
    let world: Weak<Shared> = Arc::downgrade(shared);
    let server = arrived.to;
    let client = arrived.from;
    let client_boot = arrived.from_boot;
    let call = arrived.call;
    let verb = request.head.request.verb();
    let term = request.head.term;
    let request_frame = arrived.clone();
    let respond = Responder::new(call, move |head: ReplyHead, payload: Payload| {
        let Some(shared) = world.upgrade() else {
            return;
        };
        let now = shared.now_us();
        let mut state = shared.lock();
        let state = &mut *state;
        if state.node(server).boot != boot {
            return; // SIM-3.
        }
        let frame = reply_frame(&head, payload);
        let text = describe(state, server, client, verb);
        let size = (frame.wire_bytes(), &frame.head[..]);
        note_answer(state, now, server, text, term, &head, size);
        if head.reply.is_ok() {
            repeat_request(state, now, &request_frame);
        }
        if chance(&state.random, state.faults.lose_ppm) {
            state.trace.count("reply lost");
            maybe_report_loss(state, now, call);
            shared.rescheduled();
            return;
        }
        let leaves = now.max(state.node(server).frozen_until_us);
        let at_us = leaves + latency(state) + way_us(state, server, client);
        state.schedule_arrival(
            at_us,
            client,
            frame.wire_bytes(),
            Event::Reply(FrameInFlight {
                from: server,
                from_boot: boot,
                to: client,
                to_boot: client_boot,
                call,
                bytes: wire(&frame),
                copy: false,
                lane: None,
                server: None,
            }),
        );
        shared.rescheduled();
    });
    service.serve(caller, request, respond);
}

/// Lets a request arrive once more, at random. The reply is dropped. The real transport never does
/// this, and clients rely on refusals (N4), so only requests that were carried out are repeated.
fn repeat_request(state: &mut State, now: u64, request: &FrameInFlight) {
    if request.copy || !chance(&state.random, state.faults.duplicate_ppm) {
        return;
    }
    let late = state.random.below(state.faults.duplicate_us_max.max(1));
    state.trace.count("duplicate");
    let copy = FrameInFlight {
        call: NO_CALL,
        copy: true,
        lane: None,
        ..request.clone()
    };
    state.schedule(now + late, Event::Request(copy));
}

/// Traces the reply of `server` to the request that `text` describes.
pub(super) fn note_answer(
    state: &mut State,
    now: u64,
    server: NodeId,
    mut text: String,
    term: Term,
    head: &ReplyHead,
    (length, bytes): (usize, &[u8]),
) {
    check_reply(state, server, &text, head);
    match &head.reply {
        Err(_) if text.ends_with(" copy") => state.trace.count("copy interrupted"),
        Err(Refusal::StaleTerm { .. }) if text.ends_with(" write") => {
            state.trace.count("write with a stale token");
        }
        Ok(_) | Err(_) => {}
    }
    let _ = write!(text, ": {}", outcome(head));
    trace(state, now, text, length, "answered", bytes);
    count(state, term, head);
}

pub(super) fn deliver_reply(shared: &Arc<Shared>, now: u64, in_flight: FrameInFlight) {
    let mut state = shared.lock();
    let state = &mut *state;
    let Some(arrived) = pass(state, now, in_flight, Event::Reply) else {
        return;
    };
    // SIM-3: a reply sent before a crash may still arrive, but no reply reaches a crashed process.
    if state.node(arrived.to).boot != arrived.to_boot {
        return;
    }
    let Some(waiting) = state.calls.remove(&arrived.call) else {
        state.trace.count("late reply");
        return;
    };
    let mut bytes = arrived.bytes;
    let decoded = Frame::take_from(&mut bytes)
        .ok()
        .flatten()
        .and_then(|frame| Some((frame.decode::<ReplyHead>().ok()?, frame.payload)));
    let answer = match decoded {
        Some((head, payload)) => {
            assert_eq!(head.id, arrived.call, "N1: a reply of another call");
            Ok(NetworkResponse {
                reply: head.reply,
                payload,
            })
        }
        None => Err(CallFailure::Protocol("the reply is no reply".to_owned())),
    };
    let text = describe(state, arrived.from, arrived.to, "reply");
    trace(state, now, text, 0, "arrives", &[]);
    let _ = waiting.answer.send(answer);
}

/// Delivers a frame, holds it (a freeze, a partition that may end), or loses it. Later requests on
/// the same lane wait behind a held one (N3).
fn pass(
    state: &mut State,
    now: u64,
    in_flight: FrameInFlight,
    again: fn(FrameInFlight) -> Event,
) -> Option<FrameInFlight> {
    let FrameInFlight { from, to, lane, .. } = in_flight;
    let lane = lane.map(|lane| (from, to, in_flight.server, lane));
    let behind = lane.and_then(|lane| state.held_until.get(&lane).copied());
    let thaws = state.node(to).frozen_until_us;
    // Requests that were sent earlier go first, even if the freeze lasts longer.
    let waits_until = behind.filter(|until| *until > now).unwrap_or(thaws);
    if waits_until > now {
        if let Some(lane) = lane {
            state.held_until.insert(lane, waits_until);
        }
        state.schedule(waits_until, again(in_flight));
        return None;
    }
    if !state.blocked.contains(&(from, to)) {
        return Some(in_flight);
    }
    // The transport retransmits until it gives the connection up.
    if chance(&state.random, 800_000) {
        let at_us = now + 50_000 + state.random.below(500_000);
        if let Some(lane) = lane {
            state.held_until.insert(lane, at_us);
        }
        state.schedule(at_us, again(in_flight));
    } else {
        state.trace.count("lost in a partition");
        maybe_report_loss(state, now, in_flight.call);
    }
    None
}

/// The way of a message between regions, over the centre.
fn way_us(state: &State, from: NodeId, to: NodeId) -> u64 {
    let [from, to] = [from, to].map(|node| state.node(node).region);
    if from.0 == to.0 { 0 } else { from.1 + to.1 }
}

pub(super) fn latency(state: &State) -> u64 {
    let NetworkFaults {
        latency_us_min,
        latency_us_max,
        straggle_ppm,
        straggle_us_max,
        ..
    } = state.faults;
    let usual = latency_us_min
        + state
            .random
            .below(latency_us_max.saturating_sub(latency_us_min) + 1);
    if chance(&state.random, straggle_ppm) {
        usual + state.random.below(straggle_us_max + 1)
    } else {
        usual
    }
}

/// Joins head and payload, as on a stream.
fn wire(frame: &Frame) -> Payload {
    let mut head = BytesMut::new();
    frame.encode_head(&mut head);
    let mut bytes = Payload::from(head.freeze());
    bytes.append(frame.payload.clone());
    bytes
}

pub(super) fn describe(state: &State, from: NodeId, to: NodeId, verb: &str) -> String {
    format!(
        "{} -> {} {verb}",
        state.node(from).name,
        state.node(to).name
    )
}

pub(super) fn trace(
    state: &mut State,
    now: u64,
    mut text: String,
    length: usize,
    outcome: &str,
    bytes: &[u8],
) {
    let _ = write!(text, ", {length} bytes, {outcome}");
    state.trace.line(now, &text, bytes);
}

/// Largest record that a unit takes here: less than a data file.
pub const ENTRY_BYTES_MAX: u64 = 16 << 10;

/// Units here take smaller records than the protocol. Clients learn that from the refusal, and
/// write the parts of a snapshot again.
fn is_own_limit(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::TooLarge { limit, .. } if *limit == ENTRY_BYTES_MAX)
}

/// Reports refusals that no correct client can cause. The clients here are the real ones, so a
/// guard of the client failed before the server's held.
fn check_reply(state: &mut State, server: NodeId, text: &str, head: &ReplyHead) {
    let votes = matches!(
        &head.reply,
        Ok(Reply::Layout(
            LayoutReply::Promised(_) | LayoutReply::Accepted { .. }
        ))
    );
    if votes && state.voteless.contains(&server) {
        state.add_violation(format!("A3: {text}: it has no vote"));
    }
    if let Err(
        refusal @ (Refusal::Malformed { .. }
        | Refusal::BeyondEnd { .. }
        | Refusal::TooLarge { .. }
        | Refusal::WrongCluster { .. }
        | Refusal::WrongKind { .. }),
    ) = &head.reply
        && !state.has_invalid_requests
        && !is_own_limit(refusal)
    {
        state.add_violation(format!("I11: {text}: {refusal}"));
    }
}

/// Counts the faults and races that a set of runs has to meet: others were not tested.
fn count(state: &mut State, term: Term, head: &ReplyHead) {
    let what = match &head.reply {
        Ok(Reply::Unit(UnitReply::Sealed(sealed))) => {
            if !sealed.synced {
                state.trace.count("seal of a store with a torn end");
            }
            let first = *state.seals.entry(term).or_insert(sealed.end);
            if first != sealed.end {
                state.trace.count("seal of units with unequal ends");
            }
            "seal"
        }
        Ok(Reply::Unit(UnitReply::Filled(filled))) => {
            if !filled.taken.is_empty() {
                state.trace.count("lost race to fill");
            }
            "fill"
        }
        Ok(Reply::Unit(UnitReply::Written(outcomes))) => {
            let taken = |outcome: &WriteOutcome| matches!(outcome, WriteOutcome::Taken { .. });
            if !outcomes.iter().any(taken) {
                return;
            }
            "write of a taken position"
        }
        Ok(Reply::Unit(UnitReply::Read(answers))) => {
            if !answers.iter().any(|a| matches!(a, ReadAnswer::Unknown(_))) {
                return;
            }
            "read answered unknown"
        }
        Ok(Reply::Layout(LayoutReply::Accepted { .. })) => "layout accepted",
        Ok(Reply::Layout(LayoutReply::Promised(ProposalPromise {
            accepted: Some(_), ..
        }))) => "undecided layout found",
        Err(Refusal::StaleTerm { .. }) => "refused: stale term",
        Err(Refusal::FutureTerm { .. }) => "refused: future term",
        Err(Refusal::WrongIncarnation { .. }) => "refused: another incarnation",
        Err(Refusal::Unknown { .. }) => "refused: unknown here",
        Err(Refusal::NotAnnounced { .. }) => "refused: not announced",
        Err(Refusal::NotBootstrapped { .. }) => "refused: not bootstrapped",
        Err(Refusal::DiskFailed { .. }) => "refused: disk failed",
        Err(Refusal::Outranked { .. }) => "refused: outranked",
        Err(Refusal::Unconfirmed { .. }) => "refused: unconfirmed",
        Err(Refusal::Trimmed { .. }) => "refused: trimmed",
        Err(Refusal::TermJump { .. }) => "refused: term jump",
        Err(Refusal::Malformed { .. }) => "refused: malformed",
        Ok(_) | Err(_) => return,
    };
    state.trace.count(what);
}

/// Summarises a reply for the trace.
fn outcome(head: &ReplyHead) -> String {
    match &head.reply {
        Ok(Reply::Unit(UnitReply::Written(outcomes))) => format!("{outcomes:?}"),
        Ok(Reply::Sequencer(SequencerReply::Token(token))) => {
            format!("{} from {}", token.count, token.first)
        }
        Ok(Reply::Sequencer(SequencerReply::End { end, term, .. })) => {
            format!("{end} in term {term}")
        }
        Ok(_) => "ok".to_owned(),
        Err(refusal) => brief(refusal),
    }
}

/// Shortens the text of a refusal.
fn brief(refusal: &Refusal) -> String {
    refusal.to_string().chars().take(120).collect()
}

/// Encodes the answer of a service. A reply over the frame limit becomes a refusal.
fn reply_frame(head: &ReplyHead, payload: Payload) -> Frame {
    let fallback = |why: String| ReplyHead {
        id: head.id,
        reply: Err(Refusal::malformed(why)),
    };
    Frame::new(head, payload).unwrap_or_else(|error| {
        let small = fallback(format!("the reply does not fit: {error}"));
        Frame::new(&small, Payload::new()).expect("a refusal of bounded text fits a frame")
    })
}
