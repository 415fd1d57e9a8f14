//! A client process with replicated maps. Several loops write, read, transact, take snapshots and
//! watch, and record every result.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use milonga_client::{Log, Options, RecordOutcome};
use milonga_host::sync::{Mutex, MutexGuard};
use milonga_host::{BoxFuture, Host, Random, Service};
use milonga_objects::map::{CasResult, ExpectedValue, MapUpdate, Watch};
use milonga_objects::{
    CommitResult, DecideError, IdempotencyKey, Isolation, KEY_LIFETIME, Keys, Map, PlayError,
    SnapshotError, TransactError, UpdateError, UpdateOutcome, Writes,
};
use milonga_wire::{Address, Caller, Position, Role, ServerName};

use super::maps::{
    MAPS, Replica, body, bytes_of, change_of, contents_at, contents_now, contents_of, fetched,
    found_of, reads_of,
};
use super::workload::NoService;
use crate::object_history::{Completion, History, Invocation, Key, Mode, Reads, Value};
use crate::sim::faults::{flip, pick};
use crate::sim::{Machine, World};

/// Keys per map.
const KEYS: u64 = 5;
/// Time for which clients share idempotency keys.
const ONCE_WINDOW_US: u64 = 400_000;

/// State shared by all client processes of a run.
#[derive(Clone)]
pub struct Shared {
    /// The world.
    pub world: World,
    /// The history of all clients.
    pub history: History,
    /// Addresses of the layout servers.
    pub layout: Vec<Address>,
    /// Tells clients to stop before their next operation.
    pub stop: Arc<AtomicBool>,
    /// The next number of a client process.
    pub processes: Arc<AtomicU64>,
    /// The objects loaded by running processes, by machine and loop.
    pub replicas: Arc<Mutex<BTreeMap<(String, u64), Replica>>>,
}

impl Shared {
    /// The loaded objects, by machine and loop.
    pub fn replicas(&self) -> MutexGuard<'_, BTreeMap<(String, u64), Replica>> {
        self.replicas.lock()
    }
}

/// The machine of one client.
pub struct MapMachine {
    /// The state shared with other clients.
    pub shared: Shared,
    /// Its name.
    pub name: ServerName,
    /// Its role.
    pub role: Role,
}

impl Machine for MapMachine {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        let shared = &self.shared;
        let process = shared.processes.fetch_add(1, Ordering::Relaxed);
        let caller = Caller::new(shared.world.cluster(), self.role, self.name.clone());
        let random = shared.world.random(&format!("map process {process}"));
        let options = Options::default()
            .with_deadline(Duration::from_secs(*pick(&random, &[2, 5, 20])))
            .with_call(Duration::from_millis(*pick(&random, &[200, 1_000])))
            .with_reconfigure(random.below(4) > 0)
            .with_hole_wait_max(Duration::from_millis(*pick(&random, &[20, 500])));
        let tasks = host.tasks.clone();
        let log = Log::new(host, caller, shared.layout.clone(), options);
        let replica = Replica::draw(&log, &random);
        let name = self.name.to_string();
        shared.replicas().retain(|(machine, _), _| *machine != name);
        for number in 0..=random.below(3) {
            let place = (name.clone(), number);
            shared.replicas().insert(place.clone(), replica.clone());
            let client = MapClient {
                shared: shared.clone(),
                process,
                place,
                replica: replica.clone(),
                random: shared.world.random(&format!("map loop {process} {number}")),
                pause: Duration::from_millis(*pick(&random, &[1, 20, 100])),
            };
            tasks.spawn(client.run());
        }
        Box::pin(std::future::ready(Ok(
            Arc::new(NoService) as Arc<dyn Service>
        )))
    }

    fn crashed(&self, _: &Random) {}
}

/// One loop of a client process.
struct MapClient {
    shared: Shared,
    process: u64,
    /// The key of its replica in `Shared::replicas`.
    place: (String, u64),
    replica: Replica,
    random: Random,
    pause: Duration,
}

impl MapClient {
    async fn run(mut self) {
        let mut watch: Option<(usize, u64, Watch)> = None;
        while !self.shared.stop.load(Ordering::Relaxed) {
            match self.random.below(50) {
                0..6 => self.write().await,
                6..10 => self.cas().await,
                10..16 => self.read().await,
                16..18 => self.read_stale().await,
                18..32 => self.transact().await,
                32..36 => self.write_together().await,
                36..40 => self.write_once().await,
                40..42 => self.at().await,
                42 => self.snapshot().await,
                43 => self.read_tape().await,
                44 if flip(&self.random) => self.begin_again(),
                45 => self.keep_in_log().await,
                _ => self.watch(&mut watch).await,
            }
            let pause = self.random.jittered(self.pause);
            self.log().host().clock.sleep(pause).await;
        }
    }

    fn log(&self) -> &Log {
        self.replica.objects.log()
    }

    /// Loads other maps instead, from their snapshots if there are any.
    fn begin_again(&mut self) {
        self.count("hosted again");
        self.replica = Replica::draw(self.log(), &self.random);
        let replica = self.replica.clone();
        self.shared.replicas().insert(self.place.clone(), replica);
    }

    fn count(&self, what: &'static str) {
        self.shared.world.count(what);
    }

    /// Draws a loaded map, now and then another one.
    fn number(&self) -> u64 {
        let hosted: Vec<u64> = self.replica.maps.keys().copied().collect();
        match self.random.below(10) {
            0 => self.random.below(MAPS),
            _ => *pick(&self.random, &hosted),
        }
    }

    fn map(&self) -> (u64, Map) {
        let number = self.number();
        (number, self.replica.map(number))
    }

    fn key(&self) -> u64 {
        self.random.below(KEYS)
    }

    fn value(&self) -> Value {
        (self.random.below(4) > 0).then(|| self.shared.history.value())
    }

    fn ask_write(&self, writes: &[(Key, Value)], mode: Mode, once: Option<u64>) -> usize {
        let what = Invocation::Write {
            writes: writes.to_vec(),
            mode,
            once,
        };
        self.shared.history.ask(self.process, what)
    }

    async fn write(&self) {
        let (number, map) = self.map();
        let key = self.key();
        let value = self.value();
        let asked = self.ask_write(&[((number, key), value)], Mode::Serializable, None);
        let result = match value {
            Some(value) => map.put(bytes_of(key), bytes_of(value)).await,
            None => map.delete(bytes_of(key)).await,
        };
        let told = match result {
            Ok(position) => Completion::Done(position, vec![]),
            Err(error) => self.not_updated(error, true).await,
        };
        self.shared.history.tell(asked, told);
    }

    /// The outcome of a write after an error. `sure` means that it took effect if it is in the log.
    async fn not_updated(&self, error: UpdateError, sure: bool) -> Completion {
        match error {
            UpdateError::NotAppended(_) => {
                self.count("update: not appended");
                Completion::Refused(None)
            }
            UpdateError::Unresolved(_) => Completion::Open,
            UpdateError::Unknown { saved, .. } => {
                self.count("update: unknown");
                let resumed = self.log().resume(&saved).await;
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
            error @ (UpdateError::Removed
            | UpdateError::TooLarge { .. }
            | UpdateError::TooMany { .. }
            | UpdateError::TableFull { .. }) => {
                self.shared.world.violation(error.to_string());
                Completion::Open
            }
        }
    }

    async fn not_decided(&self, error: DecideError) -> Completion {
        match error {
            DecideError::Update(error) => self.not_updated(error, false).await,
            DecideError::Undecided { position, why } => {
                self.count("update: undecided");
                self.handle_error(&why);
                Completion::Undecided(position)
            }
        }
    }

    /// Counts expected errors and reports the others.
    fn handle_error(&self, why: &PlayError) {
        match why {
            PlayError::Unavailable(_) => self.count("play: unavailable"),
            PlayError::Lost(_) => self.count("play: lost"),
            PlayError::Undecided { .. } => self.count("play: undecided"),
            _ => self.shared.world.violation(why.to_string()),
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
            Some((value, _)) if self.random.below(2) == 0 => ExpectedValue::value(bytes_of(value)),
            Some((_, version)) => ExpectedValue::Version(version),
        };
        let at = (number, key);
        let asked = self.ask_write(&[(at, value)], Mode::Serializable, None);
        let result = match value {
            Some(value) => map.cas(bytes_of(key), expect, bytes_of(value)).await,
            None => map.delete_if(bytes_of(key), expect).await,
        };
        let told = match result {
            Ok(CasResult::Done(position)) => Completion::Done(position, vec![(at, expected)]),
            Ok(CasResult::Conflict { position, found }) => {
                self.count("conditional write: conflict");
                match fetched(&map, key, found).await {
                    Ok(found) => {
                        if found == expected {
                            let text =
                                format!("O6: at {position} was what was expected: {found:?}");
                            self.shared.world.violation(text);
                        }
                        Completion::Refused(Some((position, vec![(at, found)])))
                    }
                    Err(why) => {
                        self.handle_error(&why);
                        Completion::Undecided(position)
                    }
                }
            }
            Err(error) => self.not_decided(error).await,
        };
        self.shared.history.tell(asked, told);
    }

    async fn read(&self) {
        let (number, map) = self.map();
        let asked = self.shared.history.ask(self.process, Invocation::Read);
        let reads = if self.random.below(3) == 0 {
            let contents = contents_now(&map).await;
            contents.map(|contents| reads_of(number, KEYS, &contents))
        } else {
            let key = self.key();
            let found = map.get(&bytes_of(key)).await;
            found.map(|found| vec![((number, key), found_of(found.as_ref()))])
        };
        let told = match reads {
            Ok(reads) => Completion::Found(reads),
            Err(why) => {
                self.handle_error(&why);
                Completion::Open
            }
        };
        self.shared.history.tell(asked, told);
    }

    async fn read_stale(&self) {
        let (number, map) = self.map();
        let asked = self.shared.history.ask(self.process, Invocation::ReadStale);
        let held = map.read_stale(|state| state.scan(&Keys::all(), usize::MAX));
        let told = match map.fetch(held).await {
            Ok(page) => Completion::Found(reads_of(number, KEYS, &contents_of(&page))),
            Err(why) => {
                self.handle_error(&why);
                Completion::Open
            }
        };
        self.shared.history.tell(asked, told);
    }

    async fn write_together(&self) {
        let mut all = vec![];
        let mut writes = Writes::new();
        for ((number, key), value) in self.plan(1 + self.random.below(4)) {
            let map = self.replica.map(number);
            match value {
                Some(value) => writes.put(&map, bytes_of(key), bytes_of(value)),
                None => writes.delete(&map, bytes_of(key)),
            }
            all.push(((number, key), value));
        }
        let asked = self.ask_write(&all, Mode::Serializable, None);
        let told = match self.replica.objects.append(writes).await {
            Ok(position) => Completion::Done(position, vec![]),
            Err(error) => self.not_updated(error, true).await,
        };
        self.shared.history.tell(asked, told);
    }

    /// Draws writes of up to `count` keys.
    fn plan(&self, count: u64) -> Vec<(Key, Value)> {
        let writes: BTreeMap<Key, Value> = (0..count)
            .map(|_| ((self.number(), self.key()), self.value()))
            .collect();
        writes.into_iter().collect()
    }

    /// Draws an idempotency key that other clients use at this time, too.
    fn once(&self, map: u64) -> (u64, IdempotencyKey) {
        let window = self.shared.world.now_us() / ONCE_WINDOW_US;
        let number = (window * 2 + self.random.below(2)) * MAPS + map;
        let once = IdempotencyKey {
            key: bytes_of(number),
            lifetime: KEY_LIFETIME,
        };
        (number, once)
    }

    async fn write_once(&self) {
        let (number, map) = self.map();
        let key = self.key();
        let value = self.shared.history.value();
        let (name, once) = self.once(number);
        let writes = [((number, key), Some(value))];
        let asked = self.ask_write(&writes, Mode::Serializable, Some(name));
        let update = MapUpdate::Put {
            key: bytes_of(key),
            value: bytes_of(value),
        };
        let told = match map.update_once(once, &update).await {
            Ok((position, UpdateOutcome::First(_))) => Completion::Done(position, vec![]),
            Ok((_, UpdateOutcome::Repeated { first, .. })) => {
                self.count("update: repeated");
                Completion::Repeated(first)
            }
            Err(error) => self.not_decided(error).await,
        };
        self.shared.history.tell(asked, told);
    }

    async fn transact(&self) {
        let (mode, isolation) = *pick(
            &self.random,
            &[
                (Mode::Serializable, Isolation::Serializable),
                (Mode::Serializable, Isolation::Serializable),
                (Mode::Serializable, Isolation::Serializable),
                (Mode::Snapshot, Isolation::Snapshot),
                (Mode::WriteWrite, Isolation::WriteWrite),
            ],
        );
        let count = *pick(&self.random, &[0, 1, 1, 2, 3]);
        let writes = self.plan(count);
        let reads: Vec<Key> = (0..self.random.below(4))
            .map(|_| (self.number(), self.key()))
            .collect();
        // Transactions often read the keys that they write.
        let own = writes
            .iter()
            .map(|(key, _)| *key)
            .filter(|_| self.random.below(2) == 0);
        let reads: Vec<Key> = own.chain(reads).collect();
        let scanned = (self.random.below(5) == 0).then(|| self.number());
        let is_once = !writes.is_empty() && self.random.below(4) == 0;
        let once = is_once.then(|| self.once(writes[0].0.0));
        let asked = if writes.is_empty() {
            let stale = mode == Mode::WriteWrite;
            let what = if stale {
                Invocation::ReadStale
            } else {
                Invocation::Read
            };
            self.shared.history.ask(self.process, what)
        } else {
            self.ask_write(&writes, mode, once.as_ref().map(|(name, _)| *name))
        };
        let attempts = *pick(&self.random, &[1, 3, u32::MAX]);
        let transact = self.replica.objects.transaction();
        let mut transact = transact.isolation(isolation).attempts(attempts);
        if let Some((_, once)) = once {
            transact = transact.once(once);
        }
        let read = reads.iter().map(|(map, _)| *map);
        let written = writes.iter().map(|((map, _), _)| *map);
        let maps = read
            .chain(written)
            .chain(scanned)
            .map(|map| (map, self.replica.map(map)))
            .collect();
        let mut last = vec![];
        let result = transact
            .run(|txn| {
                last = body(&maps, txn, &reads, scanned, KEYS, &writes)?;
                Ok(last.clone())
            })
            .await;
        let told = self.transacted(result, last).await;
        self.shared.history.tell(asked, told);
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
            }) => {
                self.count("transaction: repeated");
                Completion::Repeated(first)
            }
            Ok(CommitResult {
                value,
                position: Some(position),
                attempts,
                ..
            }) => {
                self.count("transaction: committed");
                if attempts > 1 {
                    self.count("transaction: tried again");
                }
                Completion::Done(position, value)
            }
            Ok(CommitResult { value, .. }) => Completion::Found(value),
            Err(TransactError::Conflict(_)) => {
                self.count("transaction: aborted");
                Completion::Aborted(last)
            }
            Err(TransactError::Body(why) | TransactError::Play(why)) => {
                self.handle_error(&why);
                Completion::Refused(None)
            }
            Err(TransactError::Update(error)) => self.not_updated(error, false).await,
            Err(TransactError::Undecided { position, why }) => {
                self.count("transaction: undecided");
                self.handle_error(&why);
                Completion::Undecided(position)
            }
        }
    }

    async fn at(&self) {
        let (map, hosted) = self.map();
        let back = self.random.below(40);
        let Some(position) = hosted.played().0.checked_sub(1 + back).map(Position) else {
            return;
        };
        let asked = self
            .shared
            .history
            .ask(self.process, Invocation::At { map, position });
        let told = match contents_at(&hosted, position).await {
            Ok(Some(contents)) => {
                self.count("state as of a position");
                Completion::Contents(contents)
            }
            Ok(None) => Completion::Open,
            Err(why) => {
                self.handle_error(&why);
                Completion::Open
            }
        };
        self.shared.history.tell(asked, told);
    }

    /// Keeps values in the log from a random size on, or stops that.
    async fn keep_in_log(&self) {
        let (_, map) = self.map();
        let from_bytes = *pick(&self.random, &[None, Some(0), Some(2)]);
        match map.keep_in_log(from_bytes).await {
            Ok(_) => self.count("values in the log, or not"),
            Err(error) => drop(self.not_decided(error).await),
        }
    }

    async fn snapshot(&self) {
        let number = self.number();
        let result = if flip(&self.random) {
            self.replica.map(number).snapshot().await
        } else {
            self.replica.tape(number).snapshot().await
        };
        match result {
            Ok(_) => self.count("snapshot"),
            Err(SnapshotError::Play(why)) => self.handle_error(&why),
            Err(SnapshotError::Update(error)) => drop(self.not_updated(error, false).await),
            Err(other) => self.shared.world.violation(other.to_string()),
        }
    }

    async fn read_tape(&self) {
        let number = self.number();
        let asked = self.shared.history.now();
        let tape = self.replica.tape(number);
        match tape.read(|tape| tape.told(number)).await {
            Ok(changes) => self.shared.history.listed(number, asked, changes),
            Err(why) => self.handle_error(&why),
        }
    }

    /// Reads some changes from a watch, and begins one if there is none.
    async fn watch(&self, watch: &mut Option<(usize, u64, Watch)>) {
        if watch.is_none() || self.random.below(20) == 0 {
            let (number, map) = self.map();
            let played = map.played().0;
            let from = Position(match self.random.below(3) {
                0 => 0,
                1 => played,
                _ => self.random.below(played + 20),
            });
            let id = self.shared.history.watch(number, from);
            *watch = Some((id, number, map.watch(Keys::all(), from)));
        }
        let Some((id, number, watch)) = watch else {
            return;
        };
        for _ in 0..=self.random.below(30) {
            let asked = self.shared.history.now();
            match watch.next_ready().await {
                Ok(Some(change)) => {
                    self.count("change watched");
                    let at = change.position;
                    let value = change.value.as_ref();
                    let change = change_of(*number, at, &change.key, value);
                    self.shared.history.changed(*id, change);
                }
                Ok(None) => return self.shared.history.caught_up(*id, asked),
                Err(why) => return self.handle_error(&why),
            }
        }
    }
}
