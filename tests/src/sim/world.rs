//! The world of one run: builds nodes, injects faults and delivers events.
//!
//! All events wait in one queue ordered by time and order of scheduling, because the runtime's
//! timers have whole milliseconds only. One task delivers them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Clock, Host, Network, Random, Service, Tasks};
use milonga_wire::{Address, Caller, ClusterId, FeatureLevel, Request, Role, ServerName};
use tokio::sync::Notify;

use super::authority::Authority;
use super::copies::RecordCopies;
use super::faults::{NetworkFaults, flip};
use super::inbox::Inbox;
use super::network::{SimNetwork, deliver_reply, deliver_request};
use super::node::{Machine, Node, NodeId};
use super::packets::{TracedService, deliver_datagram, packet_network};
use super::processor::Processor;
use super::state::{Event, RequestWaiter, Shared, State};
use super::trace::Trace;

/// First part of the names of everything in a second cluster.
pub const MIRROR: &str = "m-";
/// Start of every run, in milliseconds since 1970.
const WALL_MS: u64 = 1_700_000_000_000;

/// Deliveries after which a run counts as endless.
const DELIVERIES_MAX: u64 = 20_000_000;

/// Handle to a world. Clones share it.
#[derive(Clone)]
pub struct World(pub(super) Arc<Shared>);

/// The simulated layer of the network.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub enum Level {
    /// Requests and replies.
    #[default]
    Calls,
    /// Datagrams that carry the real transport. A tenth as fast.
    Packets,
}

impl World {
    /// Makes an empty world without faults. Must be called inside the runtime whose time it uses.
    pub fn new(seed: u64, level: Level, print: bool) -> Self {
        let clock = Clock::real();
        let authority = match level {
            Level::Calls => None,
            Level::Packets => Some(Authority::new(cluster_of(seed), WALL_MS)),
        };
        let shared = Arc::new(Shared {
            seed,
            authority,
            from: clock.now(),
            clock,
            earlier: Notify::new(),
            tasks: Tasks::new(),
            troubled: AtomicBool::new(false),
            copies: Arc::default(),
            state: Mutex::new(State {
                random: seeded(seed, "network", 0),
                level: if seed.is_multiple_of(4) {
                    FeatureLevel::OLDEST
                } else {
                    FeatureLevel::NEWEST
                },
                faults: NetworkFaults::none(),
                nodes: vec![],
                addresses: BTreeMap::new(),
                blocked: BTreeSet::new(),
                calls: BTreeMap::new(),
                calls_made: 0,
                lanes: BTreeMap::new(),
                held_until: BTreeMap::new(),
                trace: Trace::new(print),
                seals: BTreeMap::new(),
                voteless: BTreeSet::new(),
                has_invalid_requests: false,
                waiters: vec![],
                queue: BinaryHeap::new(),
                sent: 0,
                delivered: 0,
                violations: vec![],
            }),
        });
        shared.tasks.spawn(deliver_events(Arc::clone(&shared)));
        Self(shared)
    }

    /// The seed of the run.
    pub fn seed(&self) -> u64 {
        self.0.seed
    }

    /// The units that have been given each record.
    pub fn copies(&self) -> &Arc<Mutex<RecordCopies>> {
        &self.0.copies
    }

    /// The simulated layer.
    pub fn level(&self) -> Level {
        match self.0.authority {
            None => Level::Calls,
            Some(_) => Level::Packets,
        }
    }

    /// A random sequence for `purpose` alone: draws from it shift no other.
    pub fn random(&self, purpose: &str) -> Random {
        seeded(self.0.seed, purpose, 0)
    }

    /// True time, which no node sees.
    pub fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// Microseconds since the run began.
    pub fn now_us(&self) -> u64 {
        self.0.now_us()
    }

    /// The cluster id in every certificate, but those of a mirror.
    pub fn cluster(&self) -> ClusterId {
        cluster_of(self.0.seed)
    }

    /// The cluster id in the certificate of `name`, which begins with [`MIRROR`] in a mirror.
    pub fn cluster_of(&self, name: &str) -> ClusterId {
        let mut cluster = self.cluster();
        if name.starts_with(MIRROR) {
            cluster.0[0] ^= 1;
        }
        cluster
    }

    /// The address of the server `name`.
    ///
    /// # Panics
    /// If `name` is no server name.
    pub fn address_of(name: &str) -> Address {
        let on_machine = name
            .parse()
            .ok()
            .and_then(|name: ServerName| name.on_machine());
        if let Some((machine, server)) = on_machine {
            return server.address_on(&Self::address_of(machine.as_str()));
        }
        format!("{name}:7000").parse().expect("a host and a port")
    }

    /// Adds a server, not yet started.
    ///
    /// # Panics
    /// If `name` is no server name, or was added before.
    pub fn add_server(
        &self,
        name: &str,
        role: Role,
        skew_ppm: i32,
        machine: Arc<dyn Machine>,
    ) -> NodeId {
        let address = Self::address_of(name);
        let id = self.add(name, role, skew_ppm, Some(machine), Some(address.clone()));
        let taken = self.0.lock().addresses.insert(address, id);
        assert_eq!(taken, None, "two servers at one address");
        id
    }

    /// Adds a client, which is up at once.
    ///
    /// # Panics
    /// If `name` is no server name.
    pub fn add_client(&self, name: &str, role: Role, skew_ppm: i32) -> NodeId {
        let id = self.add(name, role, skew_ppm, None, None);
        self.0.lock().node_mut(id).up = true;
        id
    }

    fn add(
        &self,
        name: &str,
        role: Role,
        skew_ppm: i32,
        machine: Option<Arc<dyn Machine>>,
        address: Option<Address>,
    ) -> NodeId {
        let cluster = self.cluster_of(name);
        let name: ServerName = name.parse().expect("a server name");
        let caller = Caller::new(cluster, role, name.clone());
        let node = Node {
            name,
            address,
            caller,
            machine,
            clock: Clock::simulated(skew_ppm, WALL_MS),
            boot: 0,
            service: None,
            tasks: Tasks::new(),
            up: false,
            starting: false,
            buried: false,
            region: (0, 0),
            requests_left: None,
            frozen_until_us: 0,
            processor: None,
            away_until_us: None,
            inbox: Inbox::default(),
            transport: None,
        };
        let mut state = self.0.lock();
        state.nodes.push(node);
        NodeId(state.nodes.len() as u16 - 1)
    }

    /// The host of the current process of node `id`.
    pub fn host(&self, id: NodeId) -> Host {
        let (calls, name, boot, clock, tasks) = {
            let state = self.0.lock();
            let node = state.node(id);
            let calls = SimNetwork::new(Arc::clone(&self.0), id, node);
            let clock = node.clock.clone();
            let tasks = node.tasks.clone();
            (calls, node.name.clone(), node.boot, clock, tasks)
        };
        let net: Arc<dyn Network> = match &self.0.authority {
            None => Arc::new(calls),
            Some(authority) => {
                let random = seeded(self.0.seed, &format!("transport of {name}"), boot);
                let on = (clock.clone(), &tasks);
                Arc::new(packet_network(&self.0, authority, (id, boot), on, random))
            }
        };
        Host {
            net,
            clock,
            random: seeded(self.0.seed, name.as_str(), boot),
            tasks,
            cache: None,
        }
    }

    /// Makes the started process of node `id` reachable, by calls or by packets.
    async fn listen(&self, id: NodeId, boot: u64, service: Arc<dyn Service>) -> Result<(), String> {
        let (address, transport) = {
            let mut state = self.0.lock();
            let node = state.node_mut(id);
            if node.boot != boot {
                return Ok(()); // Crashed during its start. The cause of the crash restarts it.
            }
            node.service = Some(Arc::clone(&service));
            let transport = node.transport.as_ref();
            let is_server = node.caller.role.is_server();
            let transport = transport
                .filter(|_| is_server)
                .map(|it| it.transport.clone());
            (node.address.clone(), transport)
        };
        let (Some(address), Some(transport)) = (address, transport) else {
            return Ok(());
        };
        let watched = Arc::new(TracedService {
            shared: Arc::clone(&self.0),
            server: id,
            boot,
            service,
        });
        let serving = transport
            .serve(&address, watched)
            .await
            .map_err(|error| error.to_string())?;
        let mut state = self.0.lock();
        let node = state.node_mut(id);
        let is_same = node.boot == boot;
        if let Some(transport) = node.transport.as_mut().filter(|_| is_same) {
            transport.serving = Some(serving);
        }
        Ok(())
    }

    /// The address of node `id`, if it is a server.
    pub fn address(&self, id: NodeId) -> Option<Address> {
        self.0.lock().node(id).address.clone()
    }

    /// Lets server `id` be reached at `address` alone, in place of any other server there.
    pub fn set_address(&self, id: NodeId, address: Address) {
        let mut state = self.0.lock();
        state.addresses.retain(|_, node| *node != id);
        state.addresses.insert(address.clone(), id);
        state.node_mut(id).address = Some(address);
    }

    /// The name of node `id`.
    pub fn name(&self, id: NodeId) -> ServerName {
        self.0.lock().node(id).name.clone()
    }

    /// True if node `id` has a running process.
    pub fn is_up(&self, id: NodeId) -> bool {
        self.0.lock().node(id).up
    }

    /// The number of times that node `id` has crashed.
    pub fn crashes(&self, id: NodeId) -> u64 {
        self.0.lock().node(id).boot
    }

    /// True if node `id` was neither frozen nor cut off for `time`, so that no other node suspects
    /// it.
    pub fn has_been_within_reach(&self, id: NodeId, time: Duration) -> bool {
        let state = self.0.lock();
        let is_cut = |(from, to): &(NodeId, NodeId)| *from == id || *to == id;
        let away_until = state.node(id).away_until_us;
        let due = away_until.map(|until| until + time.as_micros() as u64);
        !state.blocked.iter().any(is_cut) && due.is_none_or(|due| due <= self.0.now_us())
    }

    /// Starts the process of server `id`. Does nothing if it runs or is starting.
    ///
    /// # Errors
    /// Those of [`Machine::start`].
    pub async fn start(&self, id: NodeId) -> Result<(), String> {
        let (machine, boot) = {
            let mut state = self.0.lock();
            let node = state.node_mut(id);
            if node.up || node.starting || node.buried {
                return Ok(());
            }
            let machine = node.machine.clone().ok_or("a client is no server")?;
            node.starting = true;
            (machine, node.boot)
        };
        let host = self.host(id);
        let started = match machine.start(host).await {
            Ok(service) => self.listen(id, boot, service).await,
            Err(why) => Err(why),
        };
        let mut state = self.0.lock();
        let node = state.node_mut(id);
        if node.boot != boot {
            return Ok(()); // Crashed during its start. The cause of the crash restarts it.
        }
        node.starting = false;
        started?;
        node.up = true;
        let text = format!("{} starts", node.name);
        state.trace.line(self.0.now_us(), &text, &[]);
        state
            .trace
            .count(if boot == 0 { "start" } else { "restart" });
        Ok(())
    }

    /// Ends the process of node `id` without warning (SIM-3).
    pub fn crash(&self, id: NodeId) {
        let (service, tasks, machine, random) = {
            let mut state = self.0.lock();
            let node = state.node_mut(id);
            node.boot += 1;
            (node.up, node.starting) = (false, false);
            node.inbox = Inbox::default();
            if let Some(processor) = &mut node.processor {
                processor.clear();
            }
            let service = (node.service.take(), node.transport.take());
            let tasks = std::mem::take(&mut node.tasks);
            let machine = node.machine.clone();
            let random = seeded(self.0.seed, node.name.as_str(), node.boot | 1 << 63);
            let text = format!("{} crashes", node.name);
            state.trace.line(self.0.now_us(), &text, &[]);
            state.trace.count("crash");
            (service, tasks, machine, random)
        };
        // Outside the lock, since destructors may use handles of this world.
        tasks.abort_all();
        drop(service);
        if let Some(machine) = machine {
            machine.crashed(&random);
        }
    }

    /// Ends the process of node `id` permanently: it does not start again before [`World::exhume`].
    pub fn bury(&self, id: NodeId) {
        self.0.lock().node_mut(id).buried = true;
        self.count("buried");
        if self.is_up(id) || self.0.lock().node(id).starting {
            self.crash(id);
        }
    }

    /// True if node `id` was ended permanently.
    pub fn is_buried(&self, id: NodeId) -> bool {
        self.0.lock().node(id).buried
    }

    /// Lets a server that was ended permanently start again, with what is on its disk now.
    pub fn exhume(&self, id: NodeId) {
        self.0.lock().node_mut(id).buried = false;
    }

    /// Crashes node `id` after `requests` more requests, in the middle of any operation, and within
    /// [`CRASH_WAIT_MAX`](super::network::CRASH_WAIT_MAX) of the last.
    pub fn crash_after(&self, id: NodeId, requests: u64) {
        self.0.lock().node_mut(id).requests_left = Some(requests);
    }

    /// Makes every further promise or acceptance of layout server `id` a violation.
    pub fn take_vote(&self, id: NodeId) {
        self.0.lock().voteless.insert(id);
    }

    /// Lets all programs support the newest feature level.
    pub fn upgrade_programs(&self) {
        self.0.lock().level = FeatureLevel::NEWEST;
    }

    /// Allows refusals that only an incorrect client causes.
    pub fn allow_invalid_requests(&self) {
        self.0.lock().has_invalid_requests = true;
    }

    /// Number of terms that servers were sealed for.
    pub fn terms(&self) -> u64 {
        self.0.lock().seals.len() as u64
    }

    /// Number of crashes, freezes and partitions.
    pub fn faults(&self) -> u64 {
        let state = self.0.lock();
        let counters = state.trace.counters();
        let of = |what| counters.get(what).copied().unwrap_or_default();
        ["crash", "freeze", "partition"].into_iter().map(of).sum()
    }

    /// Waits for the arrival of a request that `matches`, after `others` more of its kind.
    pub async fn request(&self, matches: fn(&Request) -> bool, others: u64) {
        let notice = Arc::new(Notify::new());
        self.0.lock().waiters.push(RequestWaiter {
            matches,
            others,
            notice: Arc::clone(&notice),
        });
        notice.notified().await;
    }

    /// Drops everything that `from` sends to `to`.
    pub fn block(&self, from: NodeId, to: NodeId) {
        let mut state = self.0.lock();
        if state.blocked.insert((from, to)) {
            let text = format!(
                "{} no longer reaches {}",
                state.node(from).name,
                state.node(to).name
            );
            state.trace.line(self.0.now_us(), &text, &[]);
            state.trace.count("partition");
        }
    }

    /// Puts node `id` into a region, `far_us` microseconds from the centre. Without this all nodes
    /// are in one region.
    pub fn place(&self, id: NodeId, region: usize, far_us: u64) {
        self.0.lock().node_mut(id).region = (region, far_us);
    }

    /// The time of a message from node `id` to the centre of all regions.
    pub fn distance(&self, id: NodeId) -> Duration {
        Duration::from_micros(self.0.lock().node(id).region.1)
    }

    /// Ends [`World::block`].
    pub fn unblock(&self, from: NodeId, to: NodeId) {
        let mut state = self.0.lock();
        if state.blocked.remove(&(from, to)) {
            let text = format!(
                "{} reaches {} again",
                state.node(from).name,
                state.node(to).name
            );
            let now = self.0.now_us();
            state.trace.line(now, &text, &[]);
            for id in [from, to] {
                state.node_mut(id).away_until_us = Some(now);
            }
        }
    }

    /// Stops node `id` from sending and receiving for `time`. Held messages arrive afterwards.
    pub fn freeze(&self, id: NodeId, time: Duration) {
        let now = self.0.now_us();
        let mut state = self.0.lock();
        let node = state.node_mut(id);
        node.frozen_until_us = now + time.as_micros() as u64;
        node.away_until_us = Some(node.frozen_until_us);
        let text = format!("{} freezes for {} ms", node.name, time.as_millis());
        state.trace.line(now, &text, &[]);
        state.trace.count("freeze");
    }

    /// From now on node `id` takes `message_cost` for each message that it receives, and more for
    /// a large one. Only the first call has an effect: messages must keep their order.
    pub fn limit_processor(&self, id: NodeId, message_cost: Duration) {
        let mut state = self.0.lock();
        let processor = &mut state.node_mut(id).processor;
        processor.get_or_insert(Processor::new(message_cost));
    }

    /// Sets the wall clock of node `id` to true time plus `ahead_ms`.
    pub fn set_wall(&self, id: NodeId, ahead_ms: i64) {
        let mut state = self.0.lock();
        state.node(id).clock.set_wall(ahead_ms);
        let text = format!(
            "the clock of {} is {ahead_ms} ms ahead",
            state.node(id).name
        );
        state.trace.line(self.0.now_us(), &text, &[]);
        state.trace.count("wall clock set");
    }

    /// Starts network faults, and lets disks fail.
    pub fn start_faults(&self, faults: NetworkFaults) {
        self.0.troubled.store(true, Ordering::Relaxed);
        self.0.lock().faults = faults;
    }

    /// True between [`World::start_faults`] and [`World::stop_faults`].
    pub fn has_faults(&self) -> bool {
        self.0.troubled.load(Ordering::Relaxed)
    }

    /// Runs `task` outside all nodes for as long as the world lives.
    pub fn watch(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.0.tasks.spawn(task);
    }

    /// Ends all network faults. Processes that are down stay down.
    pub fn stop_faults(&self) {
        let now = self.0.now_us();
        self.0.troubled.store(false, Ordering::Relaxed);
        let mut state = self.0.lock();
        state.blocked.clear();
        state.faults = NetworkFaults::none();
        for node in &mut state.nodes {
            node.frozen_until_us = node.frozen_until_us.min(now);
        }
        state.trace.line(now, "calm", &[]);
    }

    /// Adds a line to the trace.
    pub fn note(&self, text: &str) {
        let now = self.0.now_us();
        self.0.lock().trace.line(now, text, &[]);
    }

    /// Keeps one message head of each kind from now on.
    pub fn keep_samples(&self) {
        self.0.lock().trace.keep_samples();
    }

    /// Keeps `bytes` as the sample of `kind`.
    pub fn sample(&self, kind: &str, bytes: &[u8]) {
        self.0.lock().trace.sample(kind, bytes);
    }

    /// Increments the counter `what`.
    pub fn count(&self, what: &'static str) {
        self.0.lock().trace.count(what);
    }

    /// Reports a violated invariant.
    pub fn violation(&self, text: String) {
        self.note(&text);
        self.0.lock().violations.push(text);
    }

    /// True if an invariant has been violated.
    pub fn has_violations(&self) -> bool {
        !self.0.lock().violations.is_empty()
    }

    /// Ends every process and the delivery of messages. Returns the violations and the trace.
    pub(super) fn end(&self) -> (Vec<String>, Trace) {
        let nodes = self.0.lock().nodes.len();
        for id in 0..nodes {
            let (service, machine, tasks) = {
                let mut state = self.0.lock();
                let node = state.node_mut(NodeId(id as u16));
                let tasks = std::mem::take(&mut node.tasks);
                let service = (node.service.take(), node.transport.take());
                (service, node.machine.take(), tasks)
            };
            tasks.abort_all();
            // Both may hold handles of this world, which would never be freed.
            drop((service, machine));
        }
        self.0.tasks.abort_all();
        let mut state = self.0.lock();
        state.queue.clear();
        let trace = std::mem::replace(&mut state.trace, Trace::new(false));
        (std::mem::take(&mut state.violations), trace)
    }
}

/// Delivers events in order for as long as the world lives.
async fn deliver_events(shared: Arc<Shared>) {
    loop {
        let now = shared.now_us();
        let next = {
            let mut state = shared.lock();
            let due_us = state.queue.peek().map(|Reverse(due)| due.at_us);
            match due_us {
                Some(at_us) if at_us <= now => {
                    state.delivered += 1;
                    if state.delivered == DELIVERIES_MAX {
                        let text = format!("the run does not end: {DELIVERIES_MAX} deliveries");
                        state.violations.push(text);
                        return;
                    }
                    Ok(state.queue.pop().map(|Reverse(due)| (due.at_us, due.what)))
                }
                Some(at_us) => Err(Duration::from_micros(at_us - now)),
                None => Err(Duration::from_secs(3_600)),
            }
        };
        match next {
            Ok(what) => {
                if let Some((due_us, what)) = what {
                    deliver(&shared, due_us, what);
                }
                let pause = flip(&shared.lock().random);
                if pause {
                    tokio::task::yield_now().await;
                }
            }
            Err(wait) => {
                tokio::select! {
                    biased;
                    () = shared.earlier.notified() => {}
                    () = shared.clock.sleep(wait) => {}
                }
            }
        }
    }
}

/// Delivers an event that was due at `due_us`. The runtime's time may be up to a millisecond later.
fn deliver(shared: &Arc<Shared>, due_us: u64, what: Event) {
    match what {
        Event::Arrival { to, bytes, message } => {
            let mut state = shared.lock();
            let node = state.node_mut(to);
            let from_us = due_us.max(node.frozen_until_us);
            let processor = node.processor.as_mut().expect("it is never taken away");
            let handled_us = processor.queue(from_us, bytes);
            state.schedule(handled_us, *message);
        }
        Event::Request(in_flight) => deliver_request(shared, due_us, in_flight),
        Event::Reply(in_flight) => deliver_reply(shared, due_us, in_flight),
        Event::Failure(call, failure) => {
            let waiting = shared.lock().calls.remove(&call);
            if let Some(waiting) = waiting {
                // The caller may have stopped waiting.
                let _ = waiting.answer.send(Err(failure));
            }
        }
        Event::Datagram(datagram) => deliver_datagram(shared, due_us, datagram),
        Event::Crash(node, boot) => {
            let same = shared.lock().node(node).boot == boot;
            if same {
                World(Arc::clone(shared)).crash(node);
            }
        }
    }
}

fn cluster_of(seed: u64) -> ClusterId {
    ClusterId(seeded(seed, "cluster", 0).id())
}

/// The random sequence of `seed` for one purpose and count.
fn seeded(seed: u64, purpose: &str, count: u64) -> Random {
    let mut mixed = 0x9e37_79b9_7f4a_7c15_u64 ^ seed;
    for byte in purpose.bytes().chain(count.to_le_bytes()) {
        mixed = (mixed ^ u64::from(byte))
            .wrapping_mul(0x0100_0000_01b3)
            .rotate_left(23);
    }
    Random::seeded(mixed)
}
