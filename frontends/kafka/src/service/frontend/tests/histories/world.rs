//! Three simulated machines that fail, and the way of a client's requests to their front ends.

use std::error::Error;
use std::sync::atomic::{AtomicU32, Ordering};

use milonga_host::{Clock, Moment, Random, Tasks};
use milonga_store::topics::names::TopicId;
use simulator::scenarios::three_machines::{SimulatedFrontend, ThreeMachines};
use simulator::sim;

use super::super::client::exchange_over;
use super::super::*;
use crate::protocol::messages::cluster::FindCoordinatorRequest;
use crate::protocol::request::Request;

pub(super) const PARTITIONS: i32 = 3;
const FRONT_ENDS: u16 = 3;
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
    pub(super) machines: ThreeMachines<Frontend>,
    /// The end of the faults.
    until: Moment,
    /// Late requests.
    background: Tasks,
    late_retries: AtomicU32,
}

impl World {
    /// Runs `test` with faults for `time`. Returns the hash of the trace.
    pub(super) fn simulate(seed: u64, time: Duration, test: impl AsyncFnOnce(&Self)) -> u64 {
        println!("seed {seed}");
        let play = async |simulated: sim::World| {
            let clock = simulated
                .host(simulated.add_client("clients", Role::Reader, 0))
                .clock;
            let world = Self {
                machines: ThreeMachines::start(&simulated).await,
                until: clock.now().plus(time),
                clock,
                random: simulated.random("requests"),
                background: Tasks::new(),
                late_retries: AtomicU32::new(0),
            };
            test(&world).await;
        };
        sim::run_test(seed, play).1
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
        let time = self.until.since(self.clock.now());
        let clients = self.clock.within(time + FINISH_MAX, clients);
        let (ended, ()) = tokio::join!(clients, Box::pin(self.machines.harm(time)));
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
        Some(self.machines.front_end(port.into())?.0)
    }

    /// Replaces a front end with one that has to read all from the log.
    pub(super) async fn restart(&self, port: u16) {
        self.machines.restart(port.into()).await;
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

    pub(super) fn any_port(&self) -> u16 {
        self.random.below(FRONT_ENDS.into()) as u16
    }

    /// A connection that dies with its front end.
    pub(super) fn connect(&self, port: u16) -> Option<DuplexStream> {
        let (front, tasks) = self.machines.front_end(port.into())?;
        let (client, server) = duplex(1 << 20);

        tasks.spawn(async move { drop(front.serve(server, "h").await) });
        Some(client)
    }

    pub(super) async fn find_coordinator(&self, group: &str) -> Option<u16> {
        let request = FindCoordinatorRequest {
            key: group.to_owned(),
            ..Default::default()
        };
        let found = exchange_over(&mut self.connect(self.any_port())?, 3, &request).await;
        found.ok()?.port.try_into().ok()
    }
}

impl SimulatedFrontend for Frontend {
    fn open(log: &Log, number: usize) -> BoxFuture<'_, Result<Self, Box<dyn Error + Send + Sync>>> {
        Box::pin(async move {
            let front = Self::open(log, options(number as u16, None)).await?;
            let retained = front.clone();
            log.host()
                .tasks
                .spawn(async move { retained.run_retention().await });
            Ok(front)
        })
    }

    fn hand_over(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.hand_over())
    }
}
