//! Front ends and servers that are killed and paused, and the way of a client's requests to them.

use std::sync::Weak;
use std::sync::atomic::{AtomicU32, Ordering};

use milonga_admin::caretaker::{Caretaker, CaretakerHealth};
use milonga_client::control::{self, LayoutEdit};
use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::{CallError, Clock, Moment, Network, Peer, Random, Tasks};
use milonga_store::topics::names::TopicId;
use miniature::Gate;
use tokio::sync::watch;

use super::super::client::exchange_over;
use super::super::*;
use crate::protocol::messages::cluster::FindCoordinatorRequest;
use crate::protocol::request::Request;

pub(super) const PARTITIONS: i32 = 3;
const FRONT_ENDS: u16 = 3;
/// One message of the log in so many is lost, and one reply.
const LOST_ONE_IN: u64 = 300;
/// One response to a client in so many is lost.
const UNANSWERED_ONE_IN: u64 = 30;
/// A client gives up after this time. Its request goes on.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// Time in which clients must finish once the faults have ended.
const FINISH_MAX: Duration = Duration::from_secs(150);

/// The front end that a request is for.
#[derive(Clone, Copy)]
pub(super) enum Route<'a> {
    Any,
    Coordinator(&'a str),
    Port(u16),
}

pub(super) struct World {
    pub(super) clock: Clock,
    pub(super) random: Random,
    cluster: Cluster,
    /// The end of the faults.
    until: Moment,
    /// The front ends that are alive, by port.
    front_ends: Mutex<BTreeMap<u16, (Frontend, Arc<PausableNetwork>)>>,
    /// Late requests, and the caretaker.
    background: Tasks,
    late_retries: AtomicU32,
}

impl World {
    pub(super) async fn new(seed: u64, time: Duration) -> Self {
        println!("seed {seed}");
        let cluster = Cluster::with_writes(2, 2, 8, 1, seed.is_multiple_of(2));
        let clock = cluster.connect(Role::Trusted).0.clock;
        let world = Self {
            until: clock.now().plus(time),
            clock,
            random: Random::seeded(seed),
            cluster,
            front_ends: Mutex::default(),
            background: Tasks::new(),
            late_retries: AtomicU32::new(0),
        };
        for port in 0..FRONT_ENDS {
            world.start(port).await;
        }
        world
    }

    /// Creates a topic that keeps its records.
    pub(super) async fn create(&self, topic: &str, settings: &[(&str, &str)]) -> TopicId {
        let settings = settings.iter().chain(&[("retention.ms", "-1")]);
        let settings = settings.map(|it| (it.0.into(), it.1.into())).collect();
        let front = self.front_end(0).unwrap();
        let created = front.topics().create(topic, Some(PARTITIONS), settings);
        created.await.unwrap().id(topic)
    }

    /// Runs clients under faults until they end.
    pub(super) async fn run(&self, clients: impl Future) {
        let losses = Random::seeded(self.random.next());
        self.cluster
            .rule(move |_, _| match losses.below(LOST_ONE_IN) {
                0 => Some(Fault::LoseRequest),
                1 => Some(Fault::LoseReply),
                _ => None,
            });
        let all = async {
            tokio::join!(clients, self.harm_front_ends(), self.harm_servers());
        };
        let time = self.until.since(self.clock.now()) + FINISH_MAX;
        let ended = self.clock.within(time, Box::pin(all)).await;
        ended.expect("the clients make no progress");
    }

    pub(super) fn is_over(&self) -> bool {
        self.clock.now() >= self.until
    }

    pub(super) fn one_in(&self, count: u64) -> bool {
        self.random.below(count) == 0
    }

    /// Waits for about so many milliseconds.
    pub(super) async fn idle(&self, time_ms: u64) {
        let time = self.random.jittered(Duration::from_millis(time_ms));
        self.clock.sleep(time).await;
    }

    /// Sends a request once. Without a response, it may still take effect at any time.
    pub(super) async fn send<R: Request>(
        &self,
        route: Route<'_>,
        version: i16,
        request: &R,
    ) -> Option<R::Response> {
        let port = match route {
            Route::Any => self.any_port(),
            Route::Coordinator(group) => self.find_coordinator(group).await?,
            Route::Port(port) => port,
        };
        self.send_over(&mut self.connect(port)?, version, request)
            .await
    }

    /// Like [`World::send`], over a connection. That is closed if there is no response.
    pub(super) async fn send_over<R: Request>(
        &self,
        client: &mut DuplexStream,
        version: i16,
        request: &R,
    ) -> Option<R::Response> {
        let answer = exchange_over(client, version, request);
        if let Ok(Ok(response)) = self.clock.within(REQUEST_TIMEOUT, answer).await
            && (self.is_over() || !self.one_in(UNANSWERED_ONE_IN))
        {
            return Some(response);
        }
        client.shutdown().await.unwrap();
        None
    }

    /// Repeats a request after the errors on which clients do so.
    pub(super) async fn retry<R: Request>(
        &self,
        route: Route<'_>,
        version: i16,
        request: &R,
        code_of: fn(&R::Response) -> i16,
    ) -> Result<R::Response, i16> {
        loop {
            let response = self.send(route, version, request).await;
            match response.map(|it| (code_of(&it), it)) {
                Some((0, response)) => return Ok(response),
                failed @ (None | Some((6 | 7 | 14..=16, _))) => {
                    self.back_off(format!("{:?}: {:?}", R::API, failed.map(|it| it.0)))
                        .await;
                }
                Some((code, _)) => return Err(code),
            }
        }
    }

    /// Lets a request arrive at any front end within the next second.
    pub(super) fn send_late<R: Request + Send + Sync + 'static>(&self, version: i16, request: R) {
        let delay = Duration::from_millis(self.random.below(1_000));
        let clock = self.clock.clone();
        if let Some(mut client) = self.connect(self.any_port()) {
            self.background.spawn(async move {
                clock.sleep(delay).await;
                let _ = exchange_over(&mut client, version, &request).await;
            });
        }
    }

    pub(super) fn front_end(&self, port: u16) -> Option<Frontend> {
        Some(self.front_ends.lock().get(&port)?.0.clone())
    }

    /// Replaces a front end with one that has to read all from the log.
    pub(super) async fn restart(&self, port: u16) {
        self.kill(port);
        self.start(port).await;
    }

    /// Waits before a retry. Names the failure if it still occurs long after the faults.
    async fn back_off(&self, failure: String) {
        let is_stuck = self.clock.now() >= self.until.plus(FINISH_MAX / 2);
        assert!(
            !is_stuck || self.late_retries.fetch_add(1, Ordering::Relaxed) < 50,
            "{failure}"
        );
        self.idle(100).await;
    }

    fn kill(&self, port: u16) {
        let (front, network) = self.front_ends.lock().remove(&port).unwrap();
        network.is_running.send_replace(false);
        front.log().host().tasks.abort_all();
    }

    async fn start(&self, port: u16) {
        loop {
            let (mut host, caller) = self.cluster.connect(Role::Trusted);
            let network = Arc::new(PausableNetwork {
                inner: host.net,
                is_running: watch::Sender::new(true),
            });
            host.net = network.clone();
            let log = Log::new(
                host,
                caller,
                vec![self.cluster.address()],
                Options::default(),
            );
            if let Ok(front) = Frontend::open(&log, options(port, None)).await {
                self.front_ends.lock().insert(port, (front, network));
                return;
            }
        }
    }

    pub(super) fn any_port(&self) -> u16 {
        self.random.below(FRONT_ENDS.into()) as u16
    }

    /// A connection that dies with its front end.
    pub(super) fn connect(&self, port: u16) -> Option<DuplexStream> {
        let front = self.front_end(port)?;
        let (client, server) = duplex(1 << 20);
        let tasks = front.log().host().tasks.clone();
        tasks.spawn(async move { drop(front.serve(server, "h").await) });
        Some(client)
    }

    async fn find_coordinator(&self, group: &str) -> Option<u16> {
        let request = FindCoordinatorRequest {
            key: group.to_owned(),
            ..Default::default()
        };
        let found = exchange_over(&mut self.connect(self.any_port())?, 3, &request).await;
        found.ok()?.port.try_into().ok()
    }

    /// A front end is replaced in a long absence, and keeps its work in a short one.
    async fn harm_front_ends(&self) {
        while !self.is_over() {
            self.idle(2_000).await;
            let port = self.any_port();
            let absence_ms = if self.one_in(3) { 14_000 } else { 2_000 };
            if self.one_in(2) {
                self.kill(port);
                self.idle(absence_ms).await;
                self.start(port).await;
            } else {
                let network = self.front_ends.lock()[&port].1.clone();
                network.is_running.send_replace(false);
                self.idle(absence_ms).await;
                network.is_running.send_replace(true);
            }
        }
    }

    async fn harm_servers(&self) {
        let control = connect_as(&self.cluster, Role::Control);
        while !self.is_over() {
            self.idle(6_000).await;
            self.cluster.forget();
            let name = ["q-0", "q-0", "u-00", "u-01", "u-11"][self.random.below(5) as usize];
            if self.one_in(2) {
                let gate = Arc::new(Gate::new());
                let held = Arc::downgrade(&gate);
                self.cluster.rule(move |to, _| {
                    let gate = held.upgrade().filter(|_| to == name)?;
                    Some(Fault::Hold(Gate::clone(&gate)))
                });
                self.idle(2_000).await;
                gate.open();
                continue;
            }
            match name {
                "q-0" => self.cluster.restart_sequencer(name),
                _ => self.cluster.restart_unit(name),
            }
            let edit = LayoutEdit::default();
            while let Err(error) = control::change(&control, &edit, "a restart").await {
                self.back_off(format!("the term after a restart of {name}: {error}"))
                    .await;
            }
        }
        self.cluster.heal();
        self.start_caretaker(&control);
    }

    /// Lost messages may have left a term unfinished, or a restarted unit without its recovery.
    /// Front ends can only report that.
    fn start_caretaker(&self, control: &Log) {
        let health = CaretakerHealth {
            status: watch::Sender::default(),
            server: Weak::new(),
            credentials: None,
        };
        let reports = self.cluster.report_lists().remove(0);
        let caretaker = Caretaker::new(control, reports, health).unwrap();
        self.background.spawn(caretaker.run());
    }
}

/// Holds the messages between a front end and the log, in both directions and beyond their
/// deadlines. Clients still reach the front end.
struct PausableNetwork {
    inner: Arc<dyn Network>,
    is_running: watch::Sender<bool>,
}

impl Network for PausableNetwork {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        Box::pin(async move {
            let mut is_running = self.is_running.subscribe();
            is_running.wait_for(|it| *it).await.unwrap();
            let response = self.inner.call(peer, request, within).await;
            is_running.wait_for(|it| *it).await.unwrap();
            response
        })
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        self.inner.round_trip(peer)
    }
}
