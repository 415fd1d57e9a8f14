//! A client process: several clients with one connection and one copy of the maps, each in a loop
//! of its own.
//!
//! It runs until its standard input ends, then reads everything once more. After a kill, its
//! successor repeats pending operations with an idempotency key, and continues a watch at its last
//! position.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use milonga_client::{ClusterConfig, RecordOutcome};
use milonga_host::{Clock, Random};
use milonga_objects::map::{CasResult, ExpectedValue, MapUpdate, Watch};
use milonga_objects::{
    CommitResult, DecideError, IdempotencyKey, Isolation, Keys, Map, PlayError, SnapshotError,
    TransactError, UpdateError, UpdateOutcome, Writes,
};
use milonga_wire::Position;

use crate::file::{Kind, Recorder, Recording, now_ns};
use ::tests::object_history::{Completion, Invocation, Key, Mode, Reads, Value};
use ::tests::scenarios::maps::{
    Replica, body, bytes_of, change_of, contents_at, contents_now, contents_of, fetched, found_of,
    reads_of,
};
use ::tests::sim::faults::{flip, pick};

/// Number of maps.
pub const MAPS: u64 = 4;
/// Time for which all clients share idempotency keys.
const ONCE_WINDOW_NS: u64 = 400_000_000;
/// Lifetime of an idempotency key in positions: longer than any operation and its repetition by a
/// successor.
const KEY_LIFETIME: u64 = 1 << 16;
/// Maximum distance from the end at which a watch or a read as of a position begins.
const BACK: u64 = 2_000;
/// Changes read from a watch at a time.
const CHANGES: u64 = 200;
/// Interval between two reports of the number of completed operations.
const REPORT: Duration = Duration::from_millis(50);
/// Attempts of the last read of a watch, which must report everything.
const LAST_TRIES: u32 = 10;

/// Arguments of a client process.
#[derive(Clone, Debug, clap::Args)]
pub struct ClientArgs {
    /// The cluster file.
    #[arg(long)]
    pub cluster: PathBuf,
    /// File for the recorded history.
    #[arg(long)]
    pub history: PathBuf,
    /// History of the process before.
    #[arg(long)]
    pub before: Option<PathBuf>,
    /// Number of this process.
    #[arg(long)]
    pub process: u64,
    /// Number of its first client.
    #[arg(long)]
    pub first: u64,
    /// Number of its clients.
    #[arg(long)]
    pub clients: u64,
    /// Number of keys per map.
    #[arg(long)]
    pub keys: u64,
    /// Average pause of a client between two operations, in milliseconds.
    #[arg(long)]
    pub pause: u64,
    /// Seed of all random choices.
    #[arg(long)]
    pub seed: u64,
}

/// Runs until standard input ends.
///
/// # Errors
/// If the client cannot connect or record its history.
pub fn run(args: &ClientArgs) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(work(args))
}

async fn work(args: &ClientArgs) -> Result<()> {
    let stop = Arc::new(AtomicBool::new(false));
    let told = Arc::clone(&stop);
    std::thread::spawn(move || {
        // Standard input has no data. It ends as a request to stop, or with the parent process.
        let _ = std::io::stdin().read_to_end(&mut vec![]);
        told.store(true, Ordering::Relaxed);
    });
    let (log, transport) = ClusterConfig::load(&args.cluster)?.connect_with_transport()?;
    let random = Random::seeded(args.seed);
    let recorder = Arc::new(Recorder::create(&args.history)?);
    // Transactions on a map that is not loaded wait for the decisions of other processes.
    let first = random.below(MAPS);
    let count = *pick(&random, &[2, MAPS, MAPS, MAPS]);
    let maps: Vec<u64> = (0..count).map(|more| (first + more) % MAPS).collect();
    let replica = Replica::new(&log, maps.iter().copied(), []);
    let values = Arc::new(AtomicU64::new(args.process << 32));
    let mut tasks = vec![];
    let (retries, watched) = left_open(args)?;
    for number in 0..args.clients {
        let client = Client {
            number: args.first + number,
            recorder: Arc::clone(&recorder),
            replica: replica.clone(),
            maps: maps.clone(),
            keys: args.keys,
            clock: log.host().clock.clone(),
            pause: Duration::from_millis(args.pause),
            random: Random::seeded(random.next()),
            values: Arc::clone(&values),
            stop: Arc::clone(&stop),
        };
        let retries = retries
            .iter()
            .filter(|retry| retry.0 == client.number)
            .map(|retry| (retry.1, retry.2))
            .collect();
        let watched = watched.filter(|_| number == 0);
        tasks.push(tokio::spawn(client.run(retries, watched)));
    }
    let clock = log.host().clock.clone();
    let reporter = tokio::spawn(async move {
        loop {
            clock.sleep(REPORT).await;
            if writeln!(std::io::stdout(), "{}", recorder.answered()).is_err() {
                return;
            }
        }
    });
    for task in tasks {
        task.await?;
    }
    reporter.abort();
    transport.close().await;
    Ok(())
}

/// Pending operations with an idempotency key (client, key, idempotency key), and the last position
/// of a watch.
type LeftOpen = (Vec<(u64, Key, u64)>, Option<(u64, Position)>);

fn left_open(args: &ClientArgs) -> Result<LeftOpen> {
    let mut before = Recording::default();
    if let Some(path) = &args.before {
        before.read(path)?;
    }
    let open = before.operations.iter().filter(|one| one.told.is_none());
    let retries = open.filter_map(|one| match &one.what {
        Invocation::Write {
            writes,
            once: Some(once),
            ..
        } if writes.len() == 1 => Some((one.client, writes[0].0, *once)),
        _ => None,
    });
    let watch = before.watches.last().map(|watch| {
        let last = watch.changes.last();
        // The last position may have more changes.
        (
            watch.map,
            last.map_or(watch.from, |(_, change)| change.position),
        )
    });
    Ok((retries.collect(), watch))
}

/// A watch, with its map and its number in the history.
struct Watching {
    number: u64,
    map: u64,
    watch: Watch,
}

struct Client {
    number: u64,
    recorder: Arc<Recorder>,
    replica: Replica,
    maps: Vec<u64>,
    keys: u64,
    clock: Clock,
    pause: Duration,
    random: Random,
    values: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
}

impl Client {
    async fn run(self, retries: Vec<(Key, u64)>, watched: Option<(u64, Position)>) {
        for (key, once) in retries {
            self.put_once(Kind::Retry, key, once).await;
        }
        let mut watching = watched.map(|(map, from)| self.watching(map, from));
        while !self.stop.load(Ordering::Relaxed) {
            if !self.pause.is_zero() {
                self.clock.sleep(self.random.jittered(self.pause)).await;
            }
            match self.random.below(1_000) {
                0..140 => self.write().await,
                140..240 => self.cas().await,
                240..310 => self.write_once().await,
                310..360 => self.write_together().await,
                360..560 => self.transact().await,
                560..860 => self.get().await,
                860..930 => self.scan(self.map()).await,
                930..960 => self.scan_stale().await,
                960..962 => self.at().await,
                962 if self.random.below(4) == 0 => self.snapshot().await,
                963 if self.random.below(4) == 0 => watching = None,
                964.. => self.watch(&mut watching, CHANGES, 1).await,
                _ => {}
            }
        }
        // By now all servers run and the cluster is healthy.
        for number in self.maps.clone() {
            self.scan((number, self.replica.map(number))).await;
        }
        self.watch(&mut watching, u64::MAX, LAST_TRIES).await;
    }

    fn map(&self) -> (u64, Map) {
        let number = *pick(&self.random, &self.maps);
        (number, self.replica.map(number))
    }

    fn key(&self) -> u64 {
        self.random.below(self.keys)
    }

    fn some(&self) -> u64 {
        self.values.fetch_add(1, Ordering::Relaxed)
    }

    /// A unique value, or now and then `None`.
    fn value(&self) -> Value {
        (self.random.below(4) > 0).then(|| self.some())
    }

    fn ask_write(&self, kind: Kind, writes: &[(Key, Value)], mode: Mode, once: Option<u64>) -> u64 {
        let what = Invocation::Write {
            writes: writes.to_vec(),
            mode,
            once,
        };
        self.recorder.ask(self.number, kind, what)
    }

    async fn write(&self) {
        let (number, map) = self.map();
        let key = self.key();
        let value = self.value();
        let kind = value.map_or(Kind::Delete, |_| Kind::Put);
        let asked = self.ask_write(kind, &[((number, key), value)], Mode::Serializable, None);
        let result = match value {
            Some(value) => map.put(bytes_of(key), bytes_of(value)).await,
            None => map.delete(bytes_of(key)).await,
        };
        let told = match result {
            Ok(position) => Completion::Done(position, vec![]),
            Err(error) => self.not_updated(error, true).await,
        };
        self.recorder.tell(asked, told);
    }

    /// The outcome of a write after an error. `sure` means that it took effect if it is in the log.
    async fn not_updated(&self, error: UpdateError, sure: bool) -> Completion {
        match error {
            UpdateError::Removed
            | UpdateError::NotAppended(_)
            | UpdateError::TooLarge { .. }
            | UpdateError::TooMany { .. }
            | UpdateError::TableFull { .. } => Completion::Refused(None),
            UpdateError::Unresolved(_) => Completion::Open,
            UpdateError::Unknown { saved, .. } => {
                let resumed = self.replica.objects.log().resume(&saved).await;
                match resumed.as_deref() {
                    Ok([(_, RecordOutcome::Appended(position))]) if sure => {
                        Completion::Done(*position, vec![])
                    }
                    Ok([(_, RecordOutcome::Appended(position))]) => {
                        Completion::Undecided(*position)
                    }
                    Ok([(_, RecordOutcome::NotAppended)]) => Completion::Refused(None),
                    Ok(_) | Err(_) => Completion::Open,
                }
            }
        }
    }

    async fn not_decided(&self, error: DecideError) -> Completion {
        match error {
            DecideError::Update(error) => self.not_updated(error, false).await,
            DecideError::Undecided { position, why } => {
                self.handle_error(&why);
                Completion::Undecided(position)
            }
        }
    }

    /// Ignores temporary errors. Any other ends the process, which fails the run.
    fn handle_error(&self, why: &PlayError) {
        match why {
            PlayError::Unavailable(_) | PlayError::Lost(_) | PlayError::Undecided { .. } => {
                tracing::info!(%why, "trouble");
            }
            _ => {
                let _ = writeln!(std::io::stderr(), "error: client {}: {why}", self.number);
                std::process::exit(1);
            }
        }
    }

    async fn cas(&self) {
        let (number, map) = self.map();
        let key = self.key();
        let value = self.value();
        let held = map.get_stale(&bytes_of(key));
        let expected = match fetched(&map, key, held).await {
            Ok(expected) => expected,
            Err(why) => return self.handle_error(&why),
        };
        let expect = match expected {
            None => ExpectedValue::Absent,
            Some((value, _)) if flip(&self.random) => ExpectedValue::value(bytes_of(value)),
            Some((_, version)) => ExpectedValue::Version(version),
        };
        let at = (number, key);
        let asked = self.ask_write(Kind::Cas, &[(at, value)], Mode::Serializable, None);
        let result = match value {
            Some(value) => map.cas(bytes_of(key), expect, bytes_of(value)).await,
            None => map.delete_if(bytes_of(key), expect).await,
        };
        let told = match result {
            Ok(CasResult::Done(position)) => Completion::Done(position, vec![(at, expected)]),
            Ok(CasResult::Conflict { position, found }) => match fetched(&map, key, found).await {
                Ok(found) => Completion::Refused(Some((position, vec![(at, found)]))),
                Err(why) => {
                    self.handle_error(&why);
                    Completion::Undecided(position)
                }
            },
            Err(error) => self.not_decided(error).await,
        };
        self.recorder.tell(asked, told);
    }

    async fn get(&self) {
        let (number, map) = self.map();
        let key = self.key();
        let asked = self.recorder.ask(self.number, Kind::Get, Invocation::Read);
        let found = map.get(&bytes_of(key)).await;
        let reads = found.map(|found| vec![((number, key), found_of(found.as_ref()))]);
        self.recorder.tell(asked, self.found(reads));
    }

    async fn scan(&self, (number, map): (u64, Map)) {
        let asked = self.recorder.ask(self.number, Kind::Scan, Invocation::Read);
        let contents = contents_now(&map).await;
        let reads = contents.map(|contents| reads_of(number, self.keys, &contents));
        self.recorder.tell(asked, self.found(reads));
    }

    fn found(&self, reads: Result<Reads, PlayError>) -> Completion {
        match reads {
            Ok(reads) => Completion::Found(reads),
            Err(why) => {
                self.handle_error(&why);
                Completion::Open
            }
        }
    }

    async fn scan_stale(&self) {
        let (number, map) = self.map();
        let asked = self
            .recorder
            .ask(self.number, Kind::ScanStale, Invocation::ReadStale);
        let held = map.read_stale(|state| state.scan(&Keys::all(), usize::MAX));
        let page = map.fetch(held).await;
        let reads = page.map(|page| reads_of(number, self.keys, &contents_of(&page)));
        let told = self.found(reads);
        self.recorder.tell(asked, told);
    }

    async fn at(&self) {
        let (map, hosted) = self.map();
        let back = 1 + self.random.below(BACK);
        let Some(position) = hosted.played().0.checked_sub(back).map(Position) else {
            return;
        };
        let what = Invocation::At { map, position };
        let asked = self.recorder.ask(self.number, Kind::At, what);
        let told = match contents_at(&hosted, position).await {
            Ok(Some(contents)) => Completion::Contents(contents),
            Ok(None) => Completion::Open,
            Err(why) => {
                self.handle_error(&why);
                Completion::Open
            }
        };
        self.recorder.tell(asked, told);
    }

    async fn snapshot(&self) {
        match self.map().1.snapshot().await {
            Ok(_) => {}
            Err(SnapshotError::Play(why)) => self.handle_error(&why),
            Err(SnapshotError::Update(error)) => drop(self.not_updated(error, false).await),
            Err(other) => panic!("{other}"),
        }
    }

    async fn write_together(&self) {
        let writes = self.plan(1 + self.random.below(4));
        let mut all = Writes::new();
        for ((number, key), value) in &writes {
            let map = self.replica.map(*number);
            match value {
                Some(value) => all.put(&map, bytes_of(*key), bytes_of(*value)),
                None => all.delete(&map, bytes_of(*key)),
            }
        }
        let asked = self.ask_write(Kind::Together, &writes, Mode::Serializable, None);
        let told = match self.replica.objects.append(all).await {
            Ok(position) => Completion::Done(position, vec![]),
            Err(error) => self.not_updated(error, true).await,
        };
        self.recorder.tell(asked, told);
    }

    /// Draws writes of up to `count` keys.
    fn plan(&self, count: u64) -> Vec<(Key, Value)> {
        let writes: BTreeMap<Key, Value> = (0..count)
            .map(|_| ((self.map().0, self.key()), self.value()))
            .collect();
        writes.into_iter().collect()
    }

    /// Draws an idempotency key: a unique one, or one that other clients use at this time, too.
    fn once(&self, map: u64) -> u64 {
        let name = if flip(&self.random) {
            self.some()
        } else {
            now_ns() / ONCE_WINDOW_NS * 2 + self.random.below(2)
        };
        name * MAPS + map
    }

    async fn write_once(&self) {
        let key = (self.map().0, self.key());
        let once = self.once(key.0);
        self.put_once(Kind::PutOnce, key, once).await;
    }

    async fn put_once(&self, kind: Kind, (number, key): Key, once: u64) {
        let value = self.some();
        let writes = [((number, key), Some(value))];
        let asked = self.ask_write(kind, &writes, Mode::Serializable, Some(once));
        let update = MapUpdate::Put {
            key: bytes_of(key),
            value: bytes_of(value),
        };
        let map = self.replica.map(number);
        let told = match map.update_once(once_of(once), &update).await {
            Ok((position, UpdateOutcome::First(_))) => Completion::Done(position, vec![]),
            Ok((_, UpdateOutcome::Repeated { first, .. })) => Completion::Repeated(first),
            Err(error) => self.not_decided(error).await,
        };
        self.recorder.tell(asked, told);
    }

    async fn transact(&self) {
        let (kind, mode, isolation) = *pick(
            &self.random,
            &[
                SERIALIZABLE,
                SERIALIZABLE,
                SERIALIZABLE,
                (Kind::Snapshot, Mode::Snapshot, Isolation::Snapshot),
                (Kind::WriteWrite, Mode::WriteWrite, Isolation::WriteWrite),
            ],
        );
        let writes = self.plan(*pick(&self.random, &[0, 1, 1, 2, 3]));
        let reads: Vec<Key> = (0..self.random.below(4))
            .map(|_| (self.map().0, self.key()))
            .collect();
        // Transactions often read the keys that they write.
        let own = writes
            .iter()
            .map(|(key, _)| *key)
            .filter(|_| flip(&self.random));
        let reads: Vec<Key> = own.chain(reads).collect();
        let scanned = (self.random.below(8) == 0).then(|| self.map().0);
        let is_once = !writes.is_empty() && self.random.below(4) == 0;
        let once = is_once.then(|| self.once(writes[0].0.0));
        let asked = if writes.is_empty() {
            let stale = mode == Mode::WriteWrite;
            let what = if stale {
                Invocation::ReadStale
            } else {
                Invocation::Read
            };
            self.recorder.ask(self.number, kind, what)
        } else {
            self.ask_write(kind, &writes, mode, once)
        };
        let attempts = *pick(&self.random, &[1, 3, u32::MAX]);
        let transact = self.replica.objects.transaction();
        let mut transact = transact.isolation(isolation).attempts(attempts);
        if let Some(once) = once {
            transact = transact.once(once_of(once));
        }
        let maps = self
            .maps
            .iter()
            .map(|map| (*map, self.replica.map(*map)))
            .collect();
        let mut last = vec![];
        let result = transact
            .run(|txn| {
                last = body(&maps, txn, &reads, scanned, self.keys, &writes)?;
                Ok(last.clone())
            })
            .await;
        let told = self.transacted(result, last).await;
        self.recorder.tell(asked, told);
    }

    /// The outcome of a transaction whose last attempt read `last`.
    async fn transacted(
        &self,
        result: Result<CommitResult<Reads>, TransactError<PlayError>>,
        last: Reads,
    ) -> Completion {
        match result {
            Ok(CommitResult {
                repeats: Some(first),
                ..
            }) => Completion::Repeated(first),
            Ok(CommitResult {
                value,
                position: Some(position),
                ..
            }) => Completion::Done(position, value),
            Ok(CommitResult { value, .. }) => Completion::Found(value),
            Err(TransactError::Conflict(_)) => Completion::Aborted(last),
            Err(TransactError::Body(why) | TransactError::Play(why)) => {
                self.handle_error(&why);
                Completion::Refused(None)
            }
            Err(TransactError::Update(error)) => self.not_updated(error, false).await,
            Err(TransactError::Undecided { position, why }) => {
                self.handle_error(&why);
                Completion::Undecided(position)
            }
        }
    }

    fn watching(&self, map: u64, from: Position) -> Watching {
        Watching {
            number: self.recorder.watch(map, from),
            map,
            watch: self.replica.map(map).watch(Keys::all(), from),
        }
    }

    /// Reads up to `count` changes from a watch, with at most `tries` errors. Begins a watch if
    /// there is none.
    async fn watch(&self, watching: &mut Option<Watching>, count: u64, tries: u32) {
        let watching = watching.get_or_insert_with(|| {
            let (number, map) = self.map();
            let played = map.played().0;
            let from = match self.random.below(3) {
                0 => played,
                1 => played + self.random.below(BACK),
                _ => played.saturating_sub(self.random.below(BACK)),
            };
            self.watching(number, Position(from))
        });
        let mut failed = 0;
        for _ in 0..count {
            let asked = now_ns();
            match watching.watch.next_ready().await {
                Ok(Some(change)) => {
                    let at = change.position;
                    let value = change.value.as_ref();
                    let change = change_of(watching.map, at, &change.key, value);
                    self.recorder.changed(watching.number, change);
                }
                Ok(None) => return self.recorder.caught_up(watching.number, asked),
                Err(why) => {
                    self.handle_error(&why);
                    failed += 1;
                    if failed == tries {
                        return;
                    }
                }
            }
        }
    }
}

const SERIALIZABLE: (Kind, Mode, Isolation) = (
    Kind::Serializable,
    Mode::Serializable,
    Isolation::Serializable,
);

fn once_of(name: u64) -> IdempotencyKey {
    IdempotencyKey {
        key: bytes_of(name),
        lifetime: KEY_LIFETIME,
    }
}
