//! The network of the miniature, and the faults that tests put into it.
//!
//! A request that was sent is served even if its caller gave up, as on a real network.
//!
//! Rules and counts apply to the requests of clients and to the probes of layout servers. Units and
//! sequencers also call other servers, at times of their own, and would use up a rule that waits
//! for a client: only [`Cluster::cut`] and [`Cluster::lose_progress_reports`] stop those calls.
//! Calls between servers take no time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::sync::MutexGuard;
use milonga_host::{BoxFuture, CallError, Host, Network, Peer, Random, Tasks};
use milonga_wire::{
    Address, Backpointers, Caller, HealthReport, LayoutRequest, Payload, Refusal, Request, Role,
    SequencerRequest, StreamId, StreamTail, UnitRequest, WriteKind,
};
use tokio::sync::oneshot;

use crate::{Cluster, Gate, SharedCluster};

/// One-way latency of clients: the resolution of tokio's paused clock.
const LATENCY: Duration = Duration::from_millis(1);

/// Fate of a request.
pub enum Fault {
    /// It is served, and its reply is lost.
    LoseReply,
    /// It is lost.
    LoseRequest,
    /// The server cannot be reached.
    Down,
    /// It waits at the gate, then is served.
    Hold(Gate),
    /// It is served, and its reply waits at the gate.
    HoldReply(Gate),
    /// The server refuses.
    Refuse(Refusal),
}

/// Decides what happens to a request to a server; the first rule that answers counts.
pub type Rule = Box<dyn FnMut(&str, &Request) -> Option<Fault> + Send>;

/// A request that a server was sent.
#[derive(Clone, Debug)]
pub struct Seen {
    /// Name of the server.
    pub server: String,
    /// The request.
    pub request: Request,
}

/// The faults of the network, and the requests that it has carried.
#[derive(Default)]
pub(crate) struct Links {
    rules: Vec<Rule>,
    /// Pairs of names of which the first does not reach the second.
    cuts: BTreeSet<(String, String)>,
    loses_progress_reports: bool,
    /// Streams whose tails reach no sequencer.
    unknown_streams: BTreeSet<StreamId>,
    seen: Vec<Seen>,
    round_trips: BTreeMap<Address, Duration>,
}

impl Links {
    /// Records a request, and decides its fate.
    fn arrive(&mut self, from: &Caller, server: &str, request: &Request) -> Option<Fault> {
        let is_cut = |cut: &(String, String)| cut.0 == from.name.as_str() && cut.1 == server;
        if self.cuts.iter().any(is_cut) {
            return Some(Fault::LoseRequest);
        }
        if matches!(from.role, Role::LogUnit | Role::Sequencer) {
            let is_progress = matches!(
                request,
                Request::Layout(LayoutRequest::Report(HealthReport::Progress(_)))
            );
            return (is_progress && self.loses_progress_reports).then_some(Fault::LoseRequest);
        }
        self.seen.push(Seen {
            server: server.to_owned(),
            request: request.clone(),
        });
        self.rules.iter_mut().find_map(|rule| rule(server, request))
    }

    fn hide_tails(&self, request: &mut Request) {
        let Request::Sequencer(SequencerRequest::Bootstrap(page)) = request else {
            return;
        };
        page.tails
            .retain(|tail| !self.unknown_streams.contains(&tail.stream));
        if page.last {
            page.tails
                .extend(self.unknown_streams.iter().map(|stream| StreamTail {
                    stream: *stream,
                    last: Backpointers::Unknown,
                }));
        }
    }
}

impl Cluster {
    /// Host and caller of a new client with a certificate of `role`.
    pub fn connect(&self, role: Role) -> (Host, Caller) {
        self.connect_limited(role, vec![])
    }

    /// Like [`Cluster::connect`], with a certificate for only these `streams`, if there are any.
    pub fn connect_limited(&self, role: Role, streams: Vec<String>) -> (Host, Caller) {
        let number = self.number();
        let name = format!("client-{number}").parse().unwrap();
        let mut caller = Caller::new(self.0.id, role, name);
        caller.streams = streams;
        let network = ClientNetwork {
            cluster: self.clone(),
            caller: caller.clone(),
        };
        let host = Host {
            net: Arc::new(network),
            clock: self.0.clock.clone(),
            random: Random::seeded(number),
            tasks: Tasks::new(),
            cache: None,
        };
        (host, caller)
    }

    /// From now on `rule` is asked first.
    pub fn rule(&self, rule: impl FnMut(&str, &Request) -> Option<Fault> + Send + 'static) {
        self.links().rules.insert(0, Box::new(rule));
    }

    /// From now on nothing that `from` sends to `to` arrives: one direction of one link. `from` is
    /// a server or a client, by the name of its certificate.
    pub fn cut(&self, from: &str, to: &str) {
        self.links().cuts.insert((from.to_owned(), to.to_owned()));
    }

    /// From now on the layout servers do not learn from the units how far these have come, not even
    /// after [`Cluster::heal`].
    pub fn lose_progress_reports(&self) {
        self.links().loses_progress_reports = true;
    }

    /// The sequencers of later terms are told that the past of `stream` is unknown, as if the units
    /// had said so.
    pub fn forget_stream(&self, stream: StreamId) {
        self.links().unknown_streams.insert(stream);
    }

    /// Clients measure this round trip time to `server`. Nothing takes longer for it.
    pub fn set_round_trip(&self, server: &str, time: Duration) {
        let address = self.server(server).address.clone();
        self.links().round_trips.insert(address, time);
    }

    /// Every request is served again.
    pub fn heal(&self) {
        let mut links = self.links();
        links.rules.clear();
        links.cuts.clear();
    }

    /// Number of arrived requests that `which` selects.
    pub fn count(&self, mut which: impl FnMut(&Seen) -> bool) -> usize {
        self.links().seen.iter().filter(|seen| which(seen)).count()
    }

    /// Number of `verb` requests that arrived at servers whose names start with `server`.
    pub fn seen(&self, server: &str, verb: &str) -> usize {
        self.count(|seen| seen.server.starts_with(server) && seen.request.verb() == verb)
    }

    /// Forgets what arrived.
    pub fn forget(&self) {
        self.links().seen.clear();
    }

    fn links(&self) -> MutexGuard<'_, Links> {
        self.0.links.lock()
    }

    /// The network of the server that calls as `caller`.
    pub(crate) fn network_of(&self, caller: Caller) -> Arc<dyn Network> {
        let cluster = Arc::downgrade(&self.0);
        Arc::new(ServerNetwork { cluster, caller })
    }

    async fn deliver(
        &self,
        caller: &Caller,
        peer: &Peer,
        mut request: NetworkRequest,
    ) -> CallResult {
        let Some(name) = self.name_at(&peer.address) else {
            return Err(not_sent(peer, "nothing listens there"));
        };
        let fault = self.links().arrive(caller, &name, &request.head.request);
        self.links().hide_tails(&mut request.head.request);
        let serve = async {
            self.serve(&name, caller, request)
                .await
                .map_err(|_| lost(peer, "the server dropped it"))
        };
        match fault {
            None => serve.await,
            Some(Fault::LoseRequest) => Err(lost(peer, "a test lost it")),
            Some(Fault::LoseReply) => serve.await.and(Err(lost(peer, "a test lost it"))),
            Some(Fault::Down) => Err(not_sent(peer, "a test took it down")),
            Some(Fault::Hold(gate)) => {
                gate.pass().await;
                serve.await
            }
            Some(Fault::HoldReply(gate)) => {
                let response = serve.await;
                gate.pass().await;
                response
            }
            Some(Fault::Refuse(refusal)) => Ok(NetworkResponse {
                reply: Err(refusal),
                payload: Payload::new(),
            }),
        }
    }

    async fn wait_for(
        &self,
        peer: &Peer,
        within: Duration,
        answer: impl Future<Output = CallResult>,
    ) -> CallResult {
        self.0
            .clock
            .within(within, answer)
            .await
            .unwrap_or_else(|_| {
                Err(CallError::Deadline {
                    peer: peer.to_string(),
                    waited: within,
                })
            })
    }
}

type CallResult = Result<NetworkResponse, CallError>;

/// One client's way to the servers.
struct ClientNetwork {
    cluster: Cluster,
    caller: Caller,
}

impl Network for ClientNetwork {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, CallResult> {
        Box::pin(async move {
            let (answer, answered) = oneshot::channel();
            let cluster = self.cluster.clone();
            let caller = self.caller.clone();
            let to = peer.clone();
            self.cluster.0.deliveries.spawn(async move {
                cluster.0.clock.sleep(LATENCY).await;
                let result = cluster.deliver(&caller, &to, request).await;
                cluster.0.clock.sleep(LATENCY).await;
                let _ = answer.send(result);
            });
            let result = async { answered.await.expect("every delivery ends with an answer") };
            self.cluster.wait_for(peer, within, result).await
        })
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        self.cluster.links().round_trips.get(&peer.address).copied()
    }
}

/// One server's way to the others.
struct ServerNetwork {
    /// Weak, since the cluster owns the server.
    cluster: Weak<SharedCluster>,
    caller: Caller,
}

impl Network for ServerNetwork {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, CallResult> {
        Box::pin(async move {
            let Some(cluster) = self.cluster.upgrade().map(Cluster) else {
                return Err(not_sent(peer, "the cluster has ended"));
            };
            let result = cluster.deliver(&self.caller, peer, request);
            cluster.wait_for(peer, within, result).await
        })
    }
}

fn not_sent(peer: &Peer, why: &str) -> CallError {
    CallError::NotSent {
        peer: peer.to_string(),
        why: why.to_owned(),
    }
}

fn lost(peer: &Peer, why: &str) -> CallError {
    CallError::Lost {
        peer: peer.to_string(),
        why: why.to_owned(),
    }
}

/// A rule for the next request of `verb` to servers whose names start with `server`.
pub fn once(
    server: &'static str,
    verb: &'static str,
    fault: Fault,
) -> impl FnMut(&str, &Request) -> Option<Fault> + Send {
    let mut fault = Some(fault);
    move |to, request| {
        if to.starts_with(server) && request.verb() == verb {
            fault.take()
        } else {
            None
        }
    }
}

/// Checks whether a request is a write of this kind.
pub fn is_write(request: &Request, link: WriteKind) -> bool {
    matches!(request, Request::Unit(UnitRequest::Write { kind, .. }) if *kind == link)
}
