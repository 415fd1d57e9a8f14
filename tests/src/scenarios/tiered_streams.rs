//! Three machines offload streams to their archive, while they lose power, pause and are cut off,
//! and their store is slow, loses requests and replies, and has outages. A machine that is paused
//! or cut off keeps its role, so two archivers are often at work.
//!
//! Clients append, trim and read all the time. The archive prunes trimmed records within seconds,
//! so an offload that is taken for a trim loses records (I30).

mod restored_copy;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use milonga_archive::Observer;
use milonga_archive::backup::{
    self, BackupOptions, MemoryStore, SharedStore, StoreFault, VerifyDepth,
};
use milonga_client::{EntryKind, Log, Options, Position, Span, StreamId, Unavailable};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Random};
use milonga_node::PlatformError;
use milonga_objects::retention::Retention;
use milonga_objects::{Objects, RetentionPolicy};
use milonga_wire::Role;

use super::archivers;
use super::cluster::log;
use super::three_machines::{SimulatedFrontend, ThreeMachines};
use crate::sim::faults::pick;
use crate::sim::{Level, Profile, World};

/// Clients trim only the first.
const STREAMS: [StreamId; 3] = [StreamId([1; 16]), StreamId([2; 16]), StreamId([3; 16])];
const SECOND: Duration = Duration::from_secs(1);
/// The time of the faults, and that within which all records are offloaded after them.
const FAULTS: Duration = Duration::from_secs(60);
const OFFLOADED_WITHIN: Duration = Duration::from_secs(600);

/// The clients of this scenario need no front end.
#[derive(Clone)]
struct NoFrontend;

impl SimulatedFrontend for NoFrontend {
    fn open(_: &Log, _: usize) -> BoxFuture<'_, Result<Self, PlatformError>> {
        Box::pin(async { Ok(Self) })
    }
}

/// Runs the scenario. It has faults of its own; `profile` has only those of the restore.
pub fn play(world: World, profile: Profile) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        if world.level() == Level::Calls
            && let Err(why) = Box::pin(run(&world, &profile)).await
        {
            world.violation(why);
        }
    })
}

async fn run(world: &World, profile: &Profile) -> Result<(), String> {
    let machines = ThreeMachines::<NoFrontend>::start(world).await;
    let clients = Clients::new(world);
    let (store, is_down) = (MemoryStore::default(), Arc::new(AtomicBool::new(false)));
    machines.mount(&faulty_client(world, &store, &is_down));
    archivers::enable(&clients.log, &clients.random).await?;
    clients
        .retain_locally(*pick(&clients.random, &[0, 20_000]))
        .await?;

    let work = async {
        let writers = join_all((0..2).map(|_| clients.append_and_trim()));
        let outages = async {
            loop {
                clients.pause(30 * SECOND).await;
                is_down.store(true, Ordering::Relaxed);
                clients.pause(8 * SECOND).await;
                is_down.store(false, Ordering::Relaxed);
            }
        };
        tokio::join!(writers, outages)
    };
    tokio::select! {
        biased;
        () = machines.harm(FAULTS) => {}
        why = clients.read_on() => return Err(why),
        _ = work => {}
    }

    is_down.store(false, Ordering::Relaxed);
    clients.retain_locally(0).await?;
    clients.await_offloads().await?;
    // Without their caches, and after the archive has pruned what it takes for trimmed.
    world.clock().sleep(60 * SECOND).await;
    for number in 0..3 {
        machines.restart(number).await;
    }
    clients.check_in_the_end(&store).await?;
    clients.check_restored_copy(&store, profile).await
}

fn faulty_client(world: &World, store: &MemoryStore, is_down: &Arc<AtomicBool>) -> SharedStore {
    let (world, random, is_down) = (world.clone(), world.random("store"), Arc::clone(is_down));
    let faults = [
        StoreFault::LostRequest,
        StoreFault::LostReply,
        StoreFault::Repeated,
    ];
    store.faulty_client(move || {
        let delay = Duration::from_millis(random.below(40));
        let fault = (random.below(200) == 0).then(|| *pick(&random, &faults));
        let outage = (is_down.load(Ordering::Relaxed)).then_some(StoreFault::LostRequest);
        let world = world.clone();
        Box::pin(async move {
            world.clock().sleep(delay).await;
            outage.or(fault)
        })
    })
}

/// The clients, on a machine that does not fail, and what they were told.
struct Clients {
    world: World,
    random: Random,
    log: Log,
    policy: RetentionPolicy,
    acknowledged: Mutex<BTreeMap<(StreamId, Position), Bytes>>,
    /// The highest trim point that was asked for.
    trimmed: Mutex<Position>,
}

impl Clients {
    fn new(world: &World) -> Self {
        let node = world.add_client("clients", Role::Admin, 0);
        let seeds = ["m1", "m2", "m3"].map(World::address_of);
        let options = Options::default().with_reconfigure(false);
        let log = log(world, node, Role::Admin, &seeds, options);
        Self {
            world: world.clone(),
            random: world.random("clients"),
            policy: RetentionPolicy::of(&Objects::new(&log)),
            log,
            acknowledged: Mutex::default(),
            trimmed: Mutex::default(),
        }
    }

    async fn pause(&self, time: Duration) {
        self.world.clock().sleep(self.random.jittered(time)).await;
    }

    async fn retain_locally(&self, bytes: u64) -> Result<(), String> {
        let limits = Retention {
            age_ms: None,
            bytes: Some(bytes),
        };
        for stream in STREAMS {
            let set = self.policy.retain_locally(stream, Some(limits)).await;
            set.map_err(|why| format!("no local retention without faults: {why}"))?;
        }
        Ok(())
    }

    async fn append_and_trim(&self) {
        loop {
            self.pause(SECOND / 5).await;
            let first = self.random.below(3) as usize;
            let count = if self.random.below(5) == 0 { 2 } else { 1 };
            let streams: Vec<_> = (first..first + count).map(|it| STREAMS[it % 3]).collect();
            let record = Bytes::from(self.random.id().repeat(1 + self.random.below(200) as usize));
            let Ok(position) = self.log.append_to(record.clone(), &streams).await else {
                continue;
            };
            let entries = streams.iter().map(|it| ((*it, position), record.clone()));
            self.acknowledged.lock().extend(entries);

            if self.random.below(40) == 0 {
                let to = Position(self.random.below(position.0 + 1));
                let asked = to.max(*self.trimmed.lock());
                *self.trimmed.lock() = asked;
                let _ = self.policy.trim_stream(STREAMS[0], to).await;
            }
        }
    }

    /// Reads the streams again and again. Returns the first violation.
    async fn read_on(&self) -> String {
        // A read waits through an outage of the store, unless that outlasts its deadline.
        let log = self.log.with_deadline(2 * SECOND);
        loop {
            self.pause(SECOND).await;
            match self.check(&log, *pick(&self.random, &STREAMS)).await {
                Ok(Err(why)) => return why,
                Err(Unavailable::Archive(_)) => self.world.count("archive not readable"),
                Ok(Ok(())) | Err(_) => {}
            }
        }
    }

    /// Reads all of `stream`, by its index or position by position (I30).
    async fn check(&self, log: &Log, stream: StreamId) -> Result<Result<(), String>, Unavailable> {
        let own = (stream, Position::FIRST)..=(stream, Position(u64::MAX));
        let acknowledged = self.acknowledged.lock().clone();
        let span = Span::new(Position::FIRST, log.end().await?.counter);
        let entries = if self.random.below(4) == 0 {
            log.read_range(span).await?
        } else {
            log.read_stream(stream, span, None).await?
        };
        if !log.offloaded(stream).await?.is_empty() {
            self.world.count("offloaded records read");
        }

        let trimmed = *self.trimmed.lock();
        for ((_, position), record) in acknowledged.range(own) {
            let below = &entries[..entries.partition_point(|it| it.position <= *position)];
            let is_explained = below.last().is_some_and(|found| match found.kind {
                EntryKind::Data { .. } => {
                    found.position == *position && found.payload() == Some(record)
                }
                EntryKind::Trimmed | EntryKind::Collected => {
                    stream == STREAMS[0] && *position < trimmed
                }
                // No unit has answered in time.
                EntryKind::Unknown => self.world.has_faults(),
                _ => false,
            });
            if !is_explained {
                let found = below.last().map(|it| (it.position, it.is_trimmed()));
                return Ok(Err(format!(
                    "I30: {found:?} in place of {position} of {stream}"
                )));
            }
        }
        Ok(Ok(()))
    }

    async fn await_offloads(&self) -> Result<(), String> {
        let began = self.world.clock().now();
        while self.world.clock().now().since(began) < OFFLOADED_WITHIN {
            let usage = self.log.stream_usage().await;
            let mut own = usage
                .iter()
                .flatten()
                .filter(|it| STREAMS.contains(&it.stream));
            if own.all(|it| it.records == 0) && usage.is_ok() {
                return Ok(());
            }
            self.pause(SECOND).await;
        }
        Err("I30: the units keep records that are due".to_owned())
    }

    async fn check_streams(&self, log: &Log) -> Result<(), String> {
        for stream in STREAMS {
            // The store still loses a request now and then.
            let mut attempts = 0;
            loop {
                match self.check(log, stream).await {
                    Ok(checked) => break checked?,
                    Err(why) if attempts > 20 => return Err(format!("I30: {stream}: {why}")),
                    Err(_) => attempts += 1,
                }
                self.pause(SECOND).await;
            }
        }
        Ok(())
    }

    /// Checks all streams, the archive, and a second backup.
    async fn check_in_the_end(&self, store: &MemoryStore) -> Result<(), String> {
        self.check_streams(&self.log).await?;

        let second = MemoryStore::default();
        let (client, observer) = (second.client(), Observer::silent());
        for _ in 0..20 {
            let taken = backup::take(&self.log, &client, BackupOptions::default(), &observer);
            if taken.await.is_ok() {
                break;
            }
        }
        for store in [store, &second] {
            let report = backup::verify(&store.client(), VerifyDepth::Contents, &|_, _| ()).await;
            let report = report.map_err(|why| format!("I30: {why}"))?;
            if !report.damaged.is_empty() {
                return Err(format!("I30: {:?} are damaged", report.damaged));
            }
        }
        Ok(())
    }
}
