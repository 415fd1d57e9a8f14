//! Calls between nodes, as traits: requests and replies may be reordered or lost.
//!
//! - N1 A reply reaches only the call it answers.
//! - N2 [`CallError::NotSent`] only if the request cannot have reached the server.
//! - N3 A [`Service`] gets the requests of one stream in the order in which they were sent.
//!   Requests with a large payload have their own stream, so small ones may overtake them.
//! - N4 A [`Service`] gets a request once: a refused request is not carried out later.

use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::maybe_done;
use milonga_wire::{
    Address, Caller, ClusterId, FeatureLevel, MachineServer, Payload, Refusal, Reply, ReplyHead,
    Request, RequestHead, RequestTarget, ServerEntry, ServerKind, ServerName, Term,
};
use tracing::Span;

use crate::sync::Mutex;
use crate::{Distrust, Moment};

/// Boxed future, for traits used as objects.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Awaits `futures` side by side; the results come in their order. The futures are polled as trait
/// objects, so the compiler builds the join only once.
pub async fn join_all<F: Future<Output: Send> + Send>(
    futures: impl IntoIterator<Item = F>,
) -> Vec<F::Output> {
    let mut parts: Vec<_> = futures
        .into_iter()
        .map(|future| Box::pin(maybe_done(future)))
        .collect();
    all_done(parts.iter_mut().map(|part| part.as_mut() as _).collect()).await;
    parts
        .iter_mut()
        .map(|part| part.as_mut().take_output().expect("all are done"))
        .collect()
}

fn all_done<'a>(
    parts: Vec<Pin<&'a mut (dyn Future<Output = ()> + Send + 'a)>>,
) -> BoxFuture<'a, Vec<()>> {
    Box::pin(futures_util::future::join_all(parts))
}

/// Address of a call, and the expected server. Its certificate must name the caller's cluster, a
/// role that may serve as `kind`, and `name` if given (layouts give it; configuration files that
/// list layout servers need not).
#[derive(Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct Peer {
    /// Name that its certificate must carry.
    pub name: Option<ServerName>,
    /// Address it listens at.
    pub address: Address,
    /// Kind that its certificate must permit; none: any. `cluster init` and `describe` do not know
    /// it in advance.
    pub kind: Option<ServerKind>,
}

impl Peer {
    /// The server that a layout lists as `server`.
    pub fn listed(server: &ServerEntry, kind: ServerKind) -> Self {
        Self {
            name: Some(server.name.clone()),
            ..Self::at(server.address.clone(), Some(kind))
        }
    }

    /// Any server of that kind at `address`.
    pub fn at(address: Address, kind: Option<ServerKind>) -> Self {
        Self {
            name: None,
            address,
            kind,
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{name} ({})", self.address),
            None => self.address.fmt(f),
        }
    }
}

/// Error of a call without a reply.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CallError {
    /// Definite: the request did not reach the server.
    #[error("{peer} cannot be reached: {why}")]
    NotSent {
        /// The called server.
        peer: String,
        /// The reason, with instructions if known.
        why: String,
    },
    /// Definite: the request did not reach the server, since one of the two certificates was
    /// refused.
    #[error("{peer} cannot be reached: {why}")]
    Untrusted {
        /// The called server.
        peer: String,
        /// The reason, with instructions.
        why: String,
        /// Set if the server has proved itself, and its trust record refuses this node.
        distrust: Option<Distrust>,
    },
    /// Definite: the request did not reach the server, whose machine has just said that no process
    /// has its port (QUIC-5).
    #[error("{peer} cannot be reached: no process listens at its port; check that the server runs")]
    PortClosed {
        /// The called server.
        peer: String,
    },
    /// The connection broke: the request may or may not have had its effect.
    #[error("the connection to {peer} broke: {why}")]
    Lost {
        /// The called server.
        peer: String,
        /// The reason.
        why: String,
    },
    /// The deadline passed: the request may or may not have had, or still have, its effect.
    #[error("{peer} did not answer within {} ms", .waited.as_millis())]
    Deadline {
        /// The called server.
        peer: String,
        /// Time the call waited.
        waited: Duration,
    },
    /// The reply is invalid, or the request is too large to send.
    #[error("{peer}: {why}")]
    Protocol {
        /// The called server.
        peer: String,
        /// The fault.
        why: String,
    },
}

impl CallError {
    /// Makes a [`CallError::NotSent`].
    pub(crate) fn not_sent(peer: &Peer, why: impl ToString) -> Self {
        Self::NotSent {
            peer: peer.to_string(),
            why: why.to_string(),
        }
    }
}

/// Network of a client.
pub trait Network: Send + Sync + 'static {
    /// Sends `request` to `peer` and waits for its reply, at most `within`, or longer if the path
    /// is slow.
    ///
    /// The network assigns the request's id. It connects, reconnects with jittered backoff, and
    /// applies backpressure when too many bytes are in flight. The request may be sent before the
    /// future is polled; dropping the future abandons the call.
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>>;

    /// Round trip time to `peer`, if a connection or an attempt at one has measured it. It is zero
    /// for a server that is called within this process.
    fn round_trip(&self, _peer: &Peer) -> Option<Duration> {
        None
    }

    /// The last time at which `peer` sent any packet while a call waited for it, if known.
    fn heard_at(&self, _peer: &Peer) -> Option<Moment> {
        None
    }

    /// Waits until one of `peers` has pending calls, and fails to acknowledge a ping in time
    /// (QUIC-6). Returns its index. That proves no failure, and the calls go on.
    fn await_quiet<'a>(&'a self, _peers: &'a [Peer]) -> BoxFuture<'a, usize> {
        Box::pin(std::future::pending())
    }

    /// Fails the calls that wait for a connection to `peer`, as not sent. So do further ones,
    /// until the present attempt to connect has ended.
    fn stop_waiting_for(&self, _peer: &Peer) {}

    /// The highest feature level that both this program and that of `peer` support. Ask after a
    /// call to it has succeeded: without a connection the result is `None`.
    fn level_of(&self, _peer: &Peer) -> Option<FeatureLevel> {
        Some(FeatureLevel::NEWEST)
    }

    /// Refuses new connections from and to programs that lack `level` (LEVEL-2). A lower level than
    /// in an earlier call has no effect.
    fn require_level(&self, _level: FeatureLevel) {}
}

/// Timeout for a probe of `peer`: `least`, or longer on slow paths.
pub fn probe_timeout(net: &dyn Network, peer: &Peer, least: Duration) -> Duration {
    least.max(timeout_min(net.round_trip(peer).unwrap_or_default()))
}

/// Shortest timeout over a path. A connection takes two round trips, a reply another one, and a
/// packet may be lost.
pub(crate) fn timeout_min(round_trip: Duration) -> Duration {
    const ROUND_TRIPS: u32 = 6;
    const LONGEST: Duration = Duration::from_secs(3);
    (round_trip * ROUND_TRIPS).min(LONGEST)
}

/// Runs `calls` at the same time and passes each result to `is_enough`, until that returns true or
/// all have ended. Abandons the others.
pub async fn run_until<T>(mut calls: Vec<BoxFuture<'_, T>>, mut is_enough: impl FnMut(T) -> bool) {
    poll_fn(|context| {
        let mut is_over = false;
        calls.retain_mut(|call| {
            let Poll::Ready(result) = call.as_mut().poll(context) else {
                return true;
            };
            is_over = is_over || is_enough(result);
            false
        });
        if is_over || calls.is_empty() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

/// Request for the network: a head, encoded once its `id` is known, and a payload.
#[derive(Clone, Debug)]
pub struct NetworkRequest {
    /// The head. The network overwrites its `id`.
    pub head: RequestHead,
    /// The payload.
    pub payload: Payload,
}

impl NetworkRequest {
    /// A request without payload. `to` is the server that must answer it; none: any.
    pub fn new(
        cluster: ClusterId,
        to: Option<RequestTarget>,
        term: Term,
        request: Request,
    ) -> Self {
        let head = RequestHead {
            id: 0,
            cluster,
            to,
            term,
            request,
        };
        Self {
            head,
            payload: Payload::new(),
        }
    }
}

/// Reply from the network.
#[derive(Clone, Debug)]
pub struct NetworkResponse {
    /// The reply, or the reason for the refusal.
    pub reply: Result<Reply, Refusal>,
    /// The payload.
    pub payload: Payload,
}

/// Server behind a network.
pub trait Service: Send + Sync + 'static {
    /// Takes one request. The answer goes to `respond`, now or later, from any task; without one,
    /// the caller waits for its deadline. Called in the order of the stream (N3), so it must not
    /// block: callers would find the server silent (QUIC-4).
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder);

    /// The service behind an address with a path, if this one is a machine that runs `server`.
    /// Called once for each connection.
    fn route(&self, _server: MachineServer) -> Option<Arc<dyn Service>> {
        None
    }
}

/// Receives the answers to the requests of a stream.
pub trait ReplySender: Send + Sync + 'static {
    /// Takes the answer to request `head.id`.
    fn answer(&self, head: ReplyHead, payload: Payload);

    /// Records the end of a request of `bytes`, answered or not.
    fn over(&self, bytes: usize);

    /// True if too many answers wait for the client to read them.
    fn is_congested(&self) -> bool {
        false
    }
}

/// Takes the answer to one request. If it is dropped without one, the caller waits for its
/// deadline.
pub struct Responder {
    to: Arc<dyn ReplySender>,
    id: u64,
    bytes: usize,
}

impl Responder {
    /// Sends the answer to request `id`, which holds `bytes`, to `to`.
    pub fn of(to: Arc<dyn ReplySender>, id: u64, bytes: usize) -> Self {
        Self { to, id, bytes }
    }

    /// Sends the answer to request `id` to a closure.
    pub fn new(id: u64, send: impl FnOnce(ReplyHead, Payload) + Send + 'static) -> Self {
        let answer = SingleAnswer {
            send: Mutex::new(Some(send)),
            client: None,
        };
        Self::of(Arc::new(answer), id, 0)
    }

    /// Passes the answer through `change` before it is sent.
    pub fn map(
        self,
        change: impl FnOnce(NetworkResponse) -> NetworkResponse + Send + 'static,
    ) -> Self {
        Self::on_way_to(Arc::clone(&self.to), move |response| {
            let NetworkResponse { reply, payload } = change(response);
            self.send_with(reply, payload);
        })
    }

    /// A responder whose answer goes to `receive`. It is congested whenever this one is.
    pub(crate) fn divert(&self, receive: impl FnOnce(NetworkResponse) + Send + 'static) -> Self {
        Self::on_way_to(Arc::clone(&self.to), receive)
    }

    fn on_way_to(
        client: Arc<dyn ReplySender>,
        receive: impl FnOnce(NetworkResponse) + Send + 'static,
    ) -> Self {
        let send =
            move |ReplyHead { reply, .. }, payload| receive(NetworkResponse { reply, payload });
        let answer = SingleAnswer {
            send: Mutex::new(Some(send)),
            client: Some(client),
        };
        Self::of(Arc::new(answer), 0, 0)
    }

    /// Records the answer in `span`, which ends with it.
    #[must_use]
    pub fn within(mut self, span: Span) -> Self {
        let to = Arc::clone(&self.to);
        self.to = Arc::new(TracedAnswers { to, span });
        self
    }

    /// True if too many answers wait for the client to read them: a large one should be refused
    /// (FLOW-2).
    pub fn is_congested(&self) -> bool {
        self.to.is_congested()
    }

    /// Answers with `reply`.
    pub fn send(self, reply: Result<Reply, Refusal>) {
        self.send_with(reply, Payload::new());
    }

    /// Answers with `reply` and a payload.
    pub fn send_with(self, reply: Result<Reply, Refusal>, payload: Payload) {
        let id = self.id;
        self.to.answer(ReplyHead { id, reply }, payload);
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.to.over(self.bytes);
    }
}

struct TracedAnswers {
    to: Arc<dyn ReplySender>,
    span: Span,
}

impl ReplySender for TracedAnswers {
    fn answer(&self, head: ReplyHead, payload: Payload) {
        if let Err(refusal) = &head.reply {
            self.span
                .record("refused", tracing::field::display(refusal));
        }
        self.to.answer(head, payload);
    }

    fn over(&self, bytes: usize) {
        self.to.over(bytes);
    }

    fn is_congested(&self) -> bool {
        self.to.is_congested()
    }
}

/// Passes one answer to a closure.
struct SingleAnswer<F> {
    send: Mutex<Option<F>>,
    /// The connection that the closure passes it on to.
    client: Option<Arc<dyn ReplySender>>,
}

impl<F: FnOnce(ReplyHead, Payload) + Send + 'static> ReplySender for SingleAnswer<F> {
    fn answer(&self, head: ReplyHead, payload: Payload) {
        let send = self.send.lock().take();
        if let Some(send) = send {
            send(head, payload);
        }
    }

    fn over(&self, _: usize) {}

    fn is_congested(&self) -> bool {
        self.client
            .as_ref()
            .is_some_and(|client| client.is_congested())
    }
}

impl fmt::Debug for Responder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Responder").field(&self.id).finish()
    }
}
