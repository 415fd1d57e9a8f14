//! A cluster in memory, for tests: layout servers, sequencers, and chains of log units that keep to
//! the wire's rules.
//!
//! Plain maps behind a [`Network`]: no disk, no batches, no pages. Requests are served one at a
//! time; a [`Rule`] may lose, hold or refuse any of them, and [`Cluster::seen`] counts what
//! arrived. A request that was sent is served even if its caller gave up, as on a real network.

#![allow(clippy::unwrap_used, reason = "only tests use it")]

mod gate;
mod layout;
mod replies;
mod sequencer;
mod through;
mod unit;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use milonga_host::net::NetworkRequest as NetRequest;
use milonga_host::net::NetworkResponse;
use milonga_host::{BoxFuture, CallError, Clock, Host, Network, Peer, Random, Tasks};
use milonga_wire::{
    Address, BatchSlice, Caller, Chain, ClusterId, ClusterSettings, DecidedLayout, HealthReport,
    Identity, Incarnation, Layout, LayoutOrigin, LayoutRequest, Payload, Position, Refusal, Reply,
    Request, RequestHead, Role, Segment, SequencerReply, SequencerRequest, ServerEntry, ServerKind,
    ServerName, Stamp, StreamId, Term, Token, UnitRequest, WriteKind, WriteMode, admit,
};
use tokio::sync::oneshot;

pub use self::gate::Gate;
use self::layout::{LayoutServer, LayoutServers};
use self::replies::{described, wrong_kind};
pub use self::unit::Slot;
use self::{sequencer::Sequencer, unit::Room, unit::Unit};

/// One-way latency: the resolution of tokio's paused clock.
const LATENCY: Duration = Duration::from_millis(1);
/// When all begins: some day in 2026.
const WALL_MS: u64 = 1_780_000_000_000;
const CLUSTER: ClusterId = ClusterId([9; 16]);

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

struct State {
    cluster: ClusterId,
    layout: LayoutServers,
    sequencers: BTreeMap<ServerName, Sequencer>,
    units: BTreeMap<ServerName, Unit>,
    rules: Vec<Rule>,
    /// Pairs of names of which the first does not reach the second.
    cuts: BTreeSet<(String, String)>,
    seen: Vec<Seen>,
    /// Numbers incarnations and clients.
    numbers: u64,
    /// Milliseconds by which clocks of servers are ahead.
    clocks_ahead_ms: BTreeMap<String, u64>,
    round_trips: BTreeMap<Address, Duration>,
}

/// The cluster. Clones share it.
#[derive(Clone)]
pub struct Cluster {
    clock: Clock,
    tasks: Tasks,
    state: Arc<Mutex<State>>,
}

fn server(name: &str, number: u8) -> ServerEntry {
    let name: ServerName = name.parse().unwrap();
    ServerEntry {
        address: format!("127.0.0.1:{}", 7000 + u16::from(number))
            .parse()
            .unwrap(),
        identity: Identity([number; 16]),
        incarnation: Incarnation(u64::from(number)),
        name,
    }
}

/// Layout server `l-0`, which is 1, or one of those after it, which are 4 and up: sequencers are 2
/// and 3.
fn layout_server(index: u8) -> ServerEntry {
    let number = if index == 0 { 1 } else { 3 + index };
    server(&format!("l-{index}"), number)
}

impl Cluster {
    /// `chains` chains of `replicas` units (`u-00` is the head of the first, `u-01` behind it), in
    /// stripes of `width`; layout servers `l-0` to `l-4` at most, sequencer `q-0`, standby `q-1`.
    pub fn new(chains: u8, replicas: u8, width: u32, layout_servers: u8) -> Self {
        Self::with_writes(chains, replicas, width, layout_servers, false)
    }

    /// Like [`Cluster::new`]. With `parallel`, clients write to all units of a chain at once.
    pub fn with_writes(
        chains: u8,
        replicas: u8,
        width: u32,
        layout_servers: u8,
        parallel: bool,
    ) -> Self {
        Self::of(CLUSTER, chains, replicas, width, layout_servers, parallel)
    }

    /// Another cluster, of one chain in parallel writes. Its servers have the same names.
    pub fn another(replicas: u8) -> Self {
        Self::of(ClusterId([8; 16]), 1, replicas, 1, 1, true)
    }

    /// Like [`Cluster::another`], with a third id and one unit.
    pub fn third() -> Self {
        Self::of(ClusterId([7; 16]), 1, 1, 1, 1, true)
    }

    fn of(
        cluster: ClusterId,
        chains: u8,
        replicas: u8,
        width: u32,
        layout_servers: u8,
        parallel: bool,
    ) -> Self {
        let units: Vec<Vec<ServerEntry>> = (0..chains)
            .map(|chain| {
                (0..replicas)
                    .map(|unit| server(&format!("u-{chain}{unit}"), 10 + chain * replicas + unit))
                    .collect()
            })
            .collect();
        let segment = Segment {
            start: Position::FIRST,
            end: None,
            stripe_width: width,
            chains: units
                .iter()
                .map(|chain| Chain {
                    writes: if parallel {
                        WriteMode::Parallel
                    } else {
                        WriteMode::Chain
                    },
                    ..Chain::new(chain.iter().map(|unit| unit.identity).collect())
                })
                .collect(),
        };
        let layout = Layout {
            cluster,
            term: Term::GENESIS,
            layout_servers: (0..layout_servers).map(layout_server).collect(),
            sequencer: server("q-0", 2),
            standbys: vec![server("q-1", 3)],
            units: units.concat(),
            segments: vec![segment],
            spares: vec![],
            placeholders: vec![],
            lost: vec![],
            found_lost: vec![],
            removed: vec![],
            settings: ClusterSettings::new(u16::from(replicas)),
            origin: LayoutOrigin::default(),
        };
        layout.validate().unwrap();
        let decided = DecidedLayout {
            layout: layout.clone(),
            acceptances: vec![],
        };
        let sequencers = [
            Sequencer::serving(layout.sequencer.clone(), &decided),
            Sequencer::blank(layout.standbys[0].clone()),
        ];
        let state = State {
            cluster,
            layout: LayoutServers::new(&decided),
            sequencers: sequencers
                .into_iter()
                .map(|one| (one.server.name.clone(), one))
                .collect(),
            units: layout
                .units
                .iter()
                .map(|unit| (unit.name.clone(), Unit::member(unit.clone(), parallel)))
                .collect(),
            rules: vec![],
            cuts: BTreeSet::new(),
            seen: vec![],
            numbers: 100,
            clocks_ahead_ms: BTreeMap::new(),
            round_trips: BTreeMap::new(),
        };
        Self {
            clock: Clock::simulated(0, WALL_MS),
            tasks: Tasks::new(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Host and caller of a new client with a certificate of `role`.
    pub fn connect(&self, role: Role) -> (Host, Caller) {
        let number = self.number();
        let caller = Caller::new(
            self.state().cluster,
            role,
            format!("client-{number}").parse().unwrap(),
        );
        let wire = Wire {
            cluster: self.clone(),
            caller: caller.clone(),
        };
        let host = Host {
            net: Arc::new(wire),
            clock: self.clock.clone(),
            random: Random::seeded(number),
            tasks: Tasks::new(),
        };
        (host, caller)
    }

    /// The address that clients are configured with: that of layout server `l-0`.
    pub fn address(&self) -> Address {
        layout_server(0).address
    }

    fn number(&self) -> u64 {
        let mut state = self.state();
        state.numbers += 1;
        state.numbers
    }

    /// From now on `rule` is asked first.
    pub fn rule(&self, rule: impl FnMut(&str, &Request) -> Option<Fault> + Send + 'static) {
        self.state().rules.insert(0, Box::new(rule));
    }

    /// From now on nothing that `from` sends to `to` arrives: one direction of one link. `from` is
    /// a client, by the name of its certificate, or `l-0`, which calls the suspects that it probes.
    pub fn cut(&self, from: &str, to: &str) {
        self.state().cuts.insert((from.to_owned(), to.to_owned()));
    }

    /// Clients measure this round trip time to a unit or sequencer. Nothing takes longer for it.
    pub fn set_round_trip(&self, server: &str, time: Duration) {
        let mut state = self.state();
        let name: ServerName = server.parse().unwrap();
        let address = match state.units.get(&name) {
            Some(unit) => unit.server.address.clone(),
            None => state.sequencers[&name].server.address.clone(),
        };
        state.round_trips.insert(address, time);
    }

    /// Waits for the positions of a posted batch.
    async fn placed(&self, stamp: Stamp) -> Option<BatchSlice> {
        for _ in 0..100 {
            let slice = {
                let state = self.state();
                let mut sequencers = state.sequencers.values();
                sequencers.find_map(|one| one.placed.get(&stamp).cloned())
            };
            if slice.is_some() {
                return slice;
            }
            self.clock.sleep(LATENCY).await;
        }
        None
    }

    /// Every request is served again.
    pub fn heal(&self) {
        let mut state = self.state();
        state.rules.clear();
        state.cuts.clear();
    }

    /// Number of arrived requests that `which` selects.
    pub fn count(&self, mut which: impl FnMut(&Seen) -> bool) -> usize {
        self.state().seen.iter().filter(|seen| which(seen)).count()
    }

    /// Number of `verb` requests that arrived at servers whose names start with `server`.
    pub fn seen(&self, server: &str, verb: &str) -> usize {
        self.count(|seen| seen.server.starts_with(server) && seen.request.verb() == verb)
    }

    /// Forgets what arrived.
    pub fn forget(&self) {
        self.state().seen.clear();
    }

    /// Content of `position` on `unit`.
    pub fn slot(&self, unit: &str, position: u64) -> Option<Slot> {
        self.unit(unit, |unit| unit.slot(Position(position)))
    }

    /// Puts something at a position of one unit, as a damaged or hostile one might.
    pub fn put(&self, unit: &str, position: u64, slot: Option<Slot>) {
        self.unit(unit, |unit| unit.put(Position(position), slot));
    }

    /// The index of `unit` does not tell of `position`.
    pub fn forget_index(&self, unit: &str, position: u64) {
        self.unit(unit, |unit| unit.forget_index(Position(position)));
    }

    /// `unit` cannot tell what it held at `position`.
    pub fn damage(&self, unit: &str, position: u64) {
        self.unit(unit, |unit| unit.damage(Position(position)));
    }

    /// [`Self::damage`] that the unit's description does not show.
    pub fn damage_unnoticed(&self, unit: &str, position: u64) {
        self.damage(unit, position);
        self.unit(unit, |unit| unit.unnoticed.insert(Position(position)));
    }

    /// The disk of `unit` failed: it says so, reads, and does nothing else.
    pub fn fail_disk(&self, unit: &str) {
        self.unit(unit, |unit| unit.failed = true);
    }

    /// `unit` runs on another directory, which is not empty.
    pub fn change_identity(&self, unit: &str) {
        let number = self.number();
        self.unit(unit, |unit| {
            unit.server.identity = Identity([number as u8; 16]);
        });
    }

    /// `unit` says that it held more once.
    pub fn lose_sync(&self, unit: &str) {
        self.unit(unit, |unit| unit.synced = false);
    }

    /// `unit` does not know of its last trim any more, as after a restart on a disk that lied about
    /// it.
    pub fn forget_trim(&self, unit: &str) {
        self.unit(unit, Unit::forget_trim);
    }

    /// A trim that has not reached anybody else yet.
    pub fn trim(&self, unit: &str, to: u64) {
        self.unit(unit, |unit| unit.trim(Position(to)));
    }

    /// Trim point of `unit`.
    pub fn trimmed(&self, unit: &str) -> Position {
        self.unit(unit, |unit| unit.trimmed())
    }

    /// The clock of `server` is ahead of the others.
    pub fn set_clock_ahead(&self, server: &str, by: Duration) {
        let by_ms = by.as_millis() as u64;
        self.state()
            .clocks_ahead_ms
            .insert(server.to_owned(), by_ms);
    }

    /// `unit` has no room for records any more, or has some again.
    pub fn full(&self, unit: &str, is_full: bool) {
        let room = if is_full { Room::None } else { Room::Plenty };
        self.unit(unit, |unit| unit.room = room);
    }

    /// `unit` has only its reserve left.
    pub fn in_reserve(&self, unit: &str) {
        self.unit(unit, |unit| unit.room = Room::Reserve);
    }

    fn unit<T>(&self, name: &str, act: impl FnOnce(&mut Unit) -> T) -> T {
        let name: ServerName = name.parse().unwrap();
        act(self.state().units.get_mut(&name).unwrap())
    }

    /// The sequencer of that name is a new process.
    pub fn restart_sequencer(&self, name: &str) {
        let incarnation = Incarnation(self.number());
        let name: ServerName = name.parse().unwrap();
        let mut state = self.state();
        let sequencer = state.sequencers.get_mut(&name).unwrap();
        *sequencer = Sequencer::blank(ServerEntry {
            incarnation,
            ..sequencer.server.clone()
        });
    }

    /// The sequencer does not know the past of `stream`, as with a full table, or a unit that was
    /// silent.
    pub fn forget_stream(&self, stream: StreamId) {
        let mut state = self.state();
        state
            .sequencers
            .values_mut()
            .for_each(|it| it.forget(stream));
    }

    /// A blank unit comes up, which no layout names yet.
    pub fn add_unit(&self, name: &str) -> ServerEntry {
        let number = self.number() as u8;
        let server = server(name, number);
        let unit = Unit::blank(server.clone());
        self.state().units.insert(server.name.clone(), unit);
        server
    }

    /// A blank layout server comes up, which no layout names yet.
    pub fn add_layout_server(&self, name: &str) -> ServerEntry {
        let server = server(name, self.number() as u8);
        let one = LayoutServer::blank(server.clone());
        let mut state = self.state();
        state.layout.servers.insert(server.name.clone(), one);
        server
    }

    /// The directory of a layout server is wiped: it is another server, at the same address.
    pub fn wipe_layout_server(&self, name: &str) {
        let identity = Identity([self.number() as u8; 16]);
        let name: ServerName = name.parse().unwrap();
        let mut state = self.state();
        let one = state.layout.servers.get_mut(&name).unwrap();
        let server = ServerEntry {
            identity,
            ..one.server.clone()
        };
        *one = LayoutServer::blank(server);
    }

    /// The newest term that the layout server of that name knows.
    pub fn knows(&self, name: &str) -> Option<Term> {
        let name: ServerName = name.parse().unwrap();
        let state = self.state();
        let newest = state.layout.servers[&name].newest();
        newest.map(|newest| newest.layout.term)
    }

    /// A sequencer comes up that no layout names yet.
    pub fn add_sequencer(&self, name: &str) -> ServerEntry {
        let server = server(name, self.number() as u8);
        let one = Sequencer::blank(server.clone());
        self.state().sequencers.insert(server.name.clone(), one);
        server
    }

    /// The unit of that name is a new process: it holds what it held, and cannot tell about the
    /// rest.
    pub fn restart_unit(&self, name: &str) {
        let incarnation = Incarnation(self.number());
        self.unit(name, |unit| unit.restart(incarnation));
    }

    /// Reports of clients to the layout servers.
    pub fn reports(&self) -> Vec<HealthReport> {
        let state = self.state();
        let servers = state.layout.servers.values();
        servers.flat_map(|one| one.reports.clone()).collect()
    }

    /// The newest decided layout.
    pub fn layout(&self) -> Layout {
        self.state().layout.newest().layout.clone()
    }

    /// Takes `count` positions in `streams` and writes none, like a writer that dies.
    pub fn burn(&self, count: u32, streams: &[StreamId]) -> Token {
        let mut state = self.state();
        let State {
            sequencers, layout, ..
        } = &mut *state;
        let newest = layout.newest().layout.clone();
        let sequencer = sequencers.get_mut(&newest.sequencer.name).unwrap();
        let request = SequencerRequest::Tokens {
            count,
            streams: streams.to_vec(),
            bytes: 0,
        };
        match sequencer.serve(newest.term, request, layout).unwrap() {
            SequencerReply::Token(token) => token,
            other => panic!("{other:?}"),
        }
    }

    fn serve(&self, caller: &Caller, address: &Address, request: NetRequest) -> NetworkResponse {
        let (head, payload) = (request.head, request.payload);
        let mut state = self.state();
        let name = state.name(address).expect("a server listens there");
        let ahead = state.clocks_ahead_ms.get(name.as_str()).copied();
        let mut served = state.serve(caller, address, head, payload);
        if let Ok((Reply::Described(said), _)) = &mut served {
            said.clock_ms = self.clock.wall_ms() + ahead.unwrap_or_default();
        }
        match served {
            Ok((reply, payload)) => NetworkResponse {
                reply: Ok(reply),
                payload,
            },
            Err(refusal) => NetworkResponse {
                reply: Err(refusal),
                payload: Payload::new(),
            },
        }
    }
}

impl State {
    fn name(&self, address: &Address) -> Option<ServerName> {
        let sequencers = self.sequencers.values().map(|one| &one.server);
        let units = self.units.values().map(|one| &one.server);
        let layout = self.layout.servers.values().map(|one| &one.server);
        layout
            .chain(sequencers)
            .chain(units)
            .find(|server| server.address == *address)
            .map(|server| server.name.clone())
    }

    /// Records a request of `from`, and decides its fate.
    fn arrive(&mut self, from: &ServerName, address: &Address, request: &Request) -> Option<Fault> {
        let server = self.name(address)?.to_string();
        if self.cuts.contains(&(from.to_string(), server.clone())) {
            return Some(Fault::LoseRequest);
        }
        let mut rules = self.rules.iter_mut();
        let fault = rules.find_map(|rule| rule(&server, request));
        self.seen.push(Seen {
            server,
            request: request.clone(),
        });
        fault
    }

    fn serve(
        &mut self,
        caller: &Caller,
        address: &Address,
        head: RequestHead,
        payload: Payload,
    ) -> Result<(Reply, Payload), Refusal> {
        let name = self.name(address).expect("a server listens there");
        if let Some(unit) = self.units.get_mut(&name) {
            admit(
                caller,
                &head,
                self.cluster,
                unit.server.identity,
                Some(unit.server.incarnation),
            )?;
            let (server, term) = (unit.server.clone(), unit.term);
            return match head.request {
                Request::Describe => {
                    let (is_blank, spoken) = (unit.is_blank(), [unit.end(), unit.trimmed()]);
                    let (mut reply, payload) = described(
                        &server,
                        ServerKind::LogUnit,
                        term,
                        is_blank,
                        spoken,
                        unit.damaged(),
                    );
                    if let Reply::Described(said) = &mut reply {
                        said.state = unit.condition();
                    }
                    Ok((reply, payload))
                }
                Request::Unit(request) => {
                    let (reply, payload) = unit.serve(head.term, request, payload)?;
                    Ok((Reply::Unit(reply), payload))
                }
                _ => Err(wrong_kind()), // Whatever it is, it is not for this server.
            };
        }
        if let Some(sequencer) = self.sequencers.get_mut(&name) {
            admit(
                caller,
                &head,
                self.cluster,
                sequencer.server.identity,
                Some(sequencer.server.incarnation),
            )?;
            let (server, term) = (sequencer.server.clone(), sequencer.term);
            return match head.request {
                Request::Describe => {
                    let spoken = [sequencer.counter().unwrap_or_default(), Position::FIRST];
                    let is_blank = sequencer.counter().is_none();
                    Ok(described(
                        &server,
                        ServerKind::Sequencer,
                        term,
                        is_blank,
                        spoken,
                        0,
                    ))
                }
                Request::Sequencer(request) => {
                    let reply = sequencer.serve(head.term, request, &self.layout)?;
                    Ok((Reply::Sequencer(reply), Payload::new()))
                }
                Request::Unit(_) | Request::Layout(_) | Request::Metrics | Request::Traced(_) => {
                    Err(wrong_kind())
                }
            };
        }
        let Some(layout) = self.layout.servers.get_mut(&name) else {
            unreachable!("{name} is a layout server")
        };
        admit(caller, &head, self.cluster, layout.server.identity, None)?;
        if let Request::Layout(LayoutRequest::ProbeSuspect { of, kind }) = &head.request {
            let reply = self.probe_suspect(name, of, *kind, head.term)?;
            return Ok((Reply::Layout(reply), Payload::new()));
        }
        match head.request {
            Request::Describe => {
                let newest = layout.newest().map(|newest| newest.layout.term);
                let (server, term) = (layout.server.clone(), newest.unwrap_or_default());
                let (kind, is_blank) = (ServerKind::Layout, newest.is_none());
                Ok(described(
                    &server,
                    kind,
                    term,
                    is_blank,
                    [Position::FIRST; 2],
                    0,
                ))
            }
            Request::Layout(request) => {
                let reply = layout.serve(head.term, request)?;
                Ok((Reply::Layout(reply), Payload::new()))
            }
            Request::Unit(_) | Request::Sequencer(_) | Request::Metrics | Request::Traced(_) => {
                Err(wrong_kind())
            }
        }
    }
}

/// One client's way to the cluster.
struct Wire {
    cluster: Cluster,
    caller: Caller,
}

impl Network for Wire {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        Box::pin(async move {
            let (answer, answered) = oneshot::channel();
            let (cluster, caller, peer_sent) =
                (self.cluster.clone(), self.caller.clone(), peer.clone());
            self.cluster.tasks.spawn(async move {
                let _ = answer.send(deliver(cluster, caller, peer_sent, request).await);
            });
            let waited = self.cluster.clock.within(within, answered).await;
            match waited {
                Ok(result) => result.expect("every delivery ends with an answer"),
                Err(_) => Err(CallError::Deadline {
                    peer: peer.to_string(),
                    waited: within,
                }),
            }
        })
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        self.cluster.state().round_trips.get(&peer.address).copied()
    }
}

async fn deliver(
    cluster: Cluster,
    caller: Caller,
    peer: Peer,
    request: NetRequest,
) -> Result<NetworkResponse, CallError> {
    cluster.clock.sleep(LATENCY).await;
    let lost = || CallError::Lost {
        peer: peer.to_string(),
        why: "a test lost it".to_owned(),
    };
    if cluster.state().name(&peer.address).is_none() {
        return Err(CallError::NotSent {
            peer: peer.to_string(),
            why: "nothing listens there".to_owned(),
        });
    }
    let fault = cluster
        .state()
        .arrive(&caller.name, &peer.address, &request.head.request);
    let mut request = request;
    if let Request::Unit(UnitRequest::Post { stamp }) = request.head.request {
        let Some(slice) = cluster.placed(stamp).await else {
            return Err(lost());
        };
        let (kind, slices) = (WriteKind::Decide, vec![slice]);
        request.head.request = Request::Unit(UnitRequest::Write { kind, slices });
    }
    let serve = |request| cluster.serve(&caller, &peer.address, request);
    let response = match fault {
        None => Ok(serve(request)),
        Some(Fault::LoseRequest) => Err(lost()),
        Some(Fault::LoseReply) => {
            serve(request);
            Err(lost())
        }
        Some(Fault::Down) => Err(CallError::NotSent {
            peer: peer.to_string(),
            why: "a test took it down".to_owned(),
        }),
        Some(Fault::Hold(gate)) => {
            gate.pass().await;
            Ok(serve(request))
        }
        Some(Fault::HoldReply(gate)) => {
            let response = serve(request);
            gate.pass().await;
            Ok(response)
        }
        Some(Fault::Refuse(refusal)) => Ok(NetworkResponse {
            reply: Err(refusal),
            payload: Payload::new(),
        }),
    };
    cluster.clock.sleep(LATENCY).await;
    response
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
