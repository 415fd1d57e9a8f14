//! H57: a client with a writer certificate invents positions and ends. It writes and fills
//! positions that were never issued, near and far, and takes tokens that it never uses. The appends
//! of other clients still succeed, and no acknowledged record is lost.

use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::net::{NetworkRequest, Peer};
use milonga_host::{BoxFuture, Random};
use milonga_wire::{
    BatchSlice, ConfirmedEnd, FillRequest, Payload, Position, Request as Wanted, RequestHead,
    RequestTarget, Role, SequencerRequest, ServerEntry, ServerKind, Session, Span, Stamp,
    UnitRequest, WriteKind,
};

use super::audit::audit;
use super::cluster::{Cluster, Shape, log};
use super::workload::{Client, Workload};
use crate::history::Call;
use crate::invariants::replicas::FORGED_TIME_MS;
use crate::sim::faults::pick;
use crate::sim::{Profile, World};

/// Duration of the attack.
const PLAYED: Duration = Duration::from_secs(20);
/// Maximum duration of an append meanwhile.
const THROUGH_WITHIN: Duration = Duration::from_secs(2);
/// Longer than any client operation.
const QUIET: Duration = Duration::from_secs(130);

/// Runs the scenario, without other faults.
pub fn play(world: World, _: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let random = world.random("scenario");
        let shape = Shape {
            // There, such a writer can make units differ, and appends end unknown.
            parallel: false,
            ..Shape::draw(&random)
        };
        let cluster = match Cluster::start(&world, &Profile::calm(), &shape).await {
            Ok(cluster) => cluster,
            Err(why) => return world.violation(format!("the cluster does not start: {why}")),
        };
        world.allow_invalid_requests();
        let workload = Workload::new(&world, &cluster.layout, false);
        let client = |name: &str| {
            let node = world.add_client(name, Role::Writer, 0);
            let options = Options::default();
            log(&world, node, Role::Writer, &cluster.layout, options)
        };
        let hostile = Hostile {
            workload: workload.clone(),
            log: client("hostile"),
            random: world.random("hostile"),
            process: workload.processes.fetch_add(1, Ordering::Relaxed),
        };
        let mischief = tokio::spawn(hostile.run());
        let process = workload.processes.fetch_add(1, Ordering::Relaxed);
        let honest = Client::new(workload.clone(), process, client("honest"));
        let clock = world.clock();
        let began = world.clock().now();
        while clock.now().since(began) < PLAYED {
            let asked = clock.now();
            honest.append(1 + random.below(3), &[]).await;
            let took = clock.now().since(asked);
            if took > THROUGH_WITHIN {
                world.violation(format!("an append took {took:?}"));
            }
            clock
                .sleep(random.jittered(Duration::from_millis(20)))
                .await;
        }
        workload.stop.store(true, Ordering::Relaxed);
        if mischief.await.is_err() {
            world.violation("the hostile client failed".to_owned());
        }
        clock.sleep(QUIET).await;
        audit(&world, &workload, &cluster).await;
    })
}

struct Hostile {
    workload: Workload,
    log: Log,
    random: Random,
    process: u64,
}

impl Hostile {
    async fn run(self) {
        while !self.workload.stop.load(Ordering::Relaxed) {
            match self.random.below(4) {
                0 => self.fill().await,
                1 => self.take_tokens().await,
                _ => self.write().await,
            }
            let pause = Duration::from_millis(*pick(&self.random, &[0, 5, 100]));
            self.log.host().clock.sleep(pause).await;
        }
    }

    /// Draws a position at or above the end.
    async fn somewhere(&self) -> Option<Position> {
        let end = self.log.end().await.ok()?.counter;
        let ahead = *pick(&self.random, &[1, 50, 5_000, 65_000, 1 << 22, 1 << 40]);
        Some(end.plus(self.random.below(ahead)))
    }

    /// Writes a batch to all units of a chain.
    async fn write(&self) {
        let (Some(first), Ok(decided)) = (self.somewhere().await, self.log.layout().await) else {
            return;
        };
        let layout = &decided.layout;
        let run = Span::new(first, first.plus(1 + self.random.below(64)));
        let Some((chain, _, run)) = layout.slices(run).next() else {
            return;
        };
        let values: Vec<_> = (0..run.len())
            .map(|_| self.workload.history.value())
            .collect();
        let records = values.iter().map(|value| value.record(0));
        let mut payload = Payload::new();
        let lengths = records.map(|record| {
            let length = record.len() as u32;
            payload.push(record);
            length
        });
        let slice = BatchSlice {
            first,
            term: layout.term,
            stamp: Stamp {
                session: Session(self.random.id()),
                request: 0,
                record: 0,
            },
            time_ms: FORGED_TIME_MS,
            run: first,
            streams: vec![],
            lengths: lengths.collect(),
        };
        let call = Call::Append {
            producer: None,
            streams: vec![],
            values,
        };
        self.workload.history.ask(self.process, call);
        for (index, unit) in layout.units_of(chain).enumerate() {
            let kind = if index == 0 {
                WriteKind::Decide
            } else {
                WriteKind::Follow
            };
            let slices = vec![slice.clone()];
            let write = Wanted::Unit(UnitRequest::Write { kind, slices });
            if !self
                .ask(unit, Some(ServerKind::LogUnit), write, payload.clone())
                .await
            {
                return;
            }
        }
    }

    async fn fill(&self) {
        let (Some(first), Ok(decided)) = (self.somewhere().await, self.log.layout().await) else {
            return;
        };
        let run = Span::new(first, first.plus(1 + self.random.below(1 << 16)));
        let Some((chain, _, run)) = decided.layout.slices(run).next() else {
            return;
        };
        let end = ConfirmedEnd {
            end: run.end,
            term: decided.layout.term,
        };
        let fill = FillRequest {
            kind: WriteKind::Decide,
            decided: end.term,
            spans: vec![run],
            end,
        };
        if let Some(head) = decided.layout.units_of(chain).next() {
            let fill = Wanted::Unit(UnitRequest::Fill(fill));
            self.ask(head, Some(ServerKind::LogUnit), fill, Payload::new())
                .await;
        }
    }

    async fn take_tokens(&self) {
        let Ok(decided) = self.log.layout().await else {
            return;
        };
        let tokens = SequencerRequest::Tokens {
            count: 1 + self.random.below(1_000) as u32,
            streams: vec![],
            bytes: 0,
        };
        let sequencer = &decided.layout.sequencer;
        let tokens = Wanted::Sequencer(tokens);
        self.ask(
            sequencer,
            Some(ServerKind::Sequencer),
            tokens,
            Payload::new(),
        )
        .await;
    }

    /// Sends a request. Returns true if the server accepted it.
    async fn ask(
        &self,
        server: &ServerEntry,
        kind: Option<ServerKind>,
        wanted: Wanted,
        payload: Payload,
    ) -> bool {
        let Ok(decided) = self.log.layout().await else {
            return false;
        };
        let peer = Peer {
            name: Some(server.name.clone()),
            address: server.address.clone(),
            kind,
        };
        let head = RequestHead {
            id: 0,
            cluster: decided.layout.cluster,
            to: Some(RequestTarget {
                identity: server.identity,
                incarnation: server.incarnation,
            }),
            term: decided.layout.term,
            request: wanted,
        };
        let request = NetworkRequest { head, payload };
        let within = Duration::from_secs(1);
        let answer = self.log.host().net.call(&peer, request, within).await;
        let is_done = answer.is_ok_and(|answer| answer.reply.is_ok());
        let what = if is_done {
            "attack accepted"
        } else {
            "attack refused"
        };
        self.workload.world.count(what);
        is_done
    }
}
