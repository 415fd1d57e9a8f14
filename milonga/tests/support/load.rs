//! Clients that append records while a test causes failures, and checks of the log afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use milonga_client::{AppendError, ClusterConfig, EntryKind, Layout, Log, Position, Span};
use milonga_host::{Clock, Moment};

/// Timeout of every wait. It only bounds tests that fail.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// Deadline of an append, longer than any outage in a test.
const DEADLINE: Duration = Duration::from_secs(90);
/// Polling interval.
const PAUSE: Duration = Duration::from_millis(50);
/// Pause between two appends of a client, which keeps the log small enough to be read often.
const BREATH: Duration = Duration::from_millis(4);

/// A wait with a timeout.
pub(crate) struct Wait {
    clock: Clock,
    began: Moment,
}

impl Wait {
    pub(crate) fn new() -> Self {
        let clock = Clock::real();
        let began = clock.now();
        Self { clock, began }
    }

    /// Sleeps before the next look at `what`. Panics after the timeout.
    pub(crate) async fn again(&self, what: &str) {
        let waited = self.clock.now().since(self.began);
        assert!(waited < TIMEOUT, "waited in vain: {what}");
        self.clock.sleep(PAUSE).await;
    }

    /// Waits until `is_so` returns true.
    pub(crate) async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
        let wait = Self::new();
        while !is_so() {
            wait.again(what).await;
        }
    }
}

/// Outcomes of the clients' appends.
#[derive(Clone, Default)]
pub(crate) struct AppendOutcomes {
    acknowledged: Vec<(Position, Bytes)>,
    /// Proved to be absent.
    refused: BTreeSet<Bytes>,
    unknown: BTreeSet<Bytes>,
    /// Messages of all errors.
    errors: Vec<String>,
}

impl AppendOutcomes {
    /// Checks that every append was acknowledged.
    #[track_caller]
    pub(crate) fn all_acknowledged(&self) {
        assert!(self.errors.is_empty(), "{:?}", self.errors);
        assert!(!self.acknowledged.is_empty());
    }

    /// Checks that no append was refused, and that at most `count` outcomes are unknown: those of
    /// the appends in flight when everything was killed.
    #[track_caller]
    pub(crate) fn at_most_unknown(&self, count: usize) {
        assert!(self.refused.is_empty(), "{:?}", self.errors);
        assert!(self.unknown.len() <= count, "{:?}", self.errors);
    }

    /// Reads the whole log through `log`. Acknowledged records must be at their positions, refused
    /// ones absent, and none there twice.
    pub(crate) async fn is_in(&self, log: &Log) {
        self.rest(log).await;
    }

    /// The same, once all clients have stopped: every other record must be from an append with an
    /// unknown outcome.
    pub(crate) async fn is_all_of(&self, log: &Log) {
        for record in self.rest(log).await.keys() {
            assert!(
                self.unknown.contains(record),
                "{record:?} was never appended"
            );
        }
    }

    /// Checks the log, and returns the records that were not acknowledged.
    async fn rest(&self, log: &Log) -> BTreeMap<Bytes, Position> {
        let end = log.end().await.unwrap().position;
        let entries = log.read_range(Span::new(Position::FIRST, end)).await;
        let mut seen = BTreeMap::new();
        for entry in &entries.unwrap() {
            // A load names no stream. Objects do, and may repeat a record.
            if let EntryKind::Data {
                streams, payload, ..
            } = &entry.kind
                && streams.is_empty()
            {
                let before = seen.insert(payload.clone(), entry.position);
                assert_eq!(before, None, "also at {}", entry.position);
            }
        }
        for (position, record) in &self.acknowledged {
            assert_eq!(seen.remove(record), Some(*position), "{record:?}");
        }
        for record in &self.refused {
            assert!(!seen.contains_key(record), "{record:?} was refused");
        }
        seen
    }

    /// Merges the outcomes of both.
    pub(crate) fn and(&self, other: &Self) -> Self {
        let mut both = self.clone();
        both.acknowledged.extend(other.acknowledged.iter().cloned());
        both.refused.extend(other.refused.iter().cloned());
        both.unknown.extend(other.unknown.iter().cloned());
        both.errors.extend(other.errors.iter().cloned());
        both
    }

    /// Adds a record that another client appended.
    pub(crate) fn acknowledge(&mut self, position: Position, record: &'static str) {
        let record = Bytes::from_static(record.as_bytes());
        self.acknowledged.push((position, record));
    }

    /// The first position above everything acknowledged.
    pub(crate) fn end(&self) -> Position {
        let last = self.acknowledged.iter().map(|(position, _)| *position);
        last.max().map_or(Position::FIRST, Position::next)
    }
}

/// Clients that append, on their own thread.
pub(crate) struct Load {
    shared: Arc<Shared>,
    thread: Option<std::thread::JoinHandle<()>>,
}

struct Shared {
    stop: AtomicBool,
    /// Acknowledged appends of each client.
    counts: Vec<AtomicU64>,
    outcomes: Mutex<AppendOutcomes>,
}

impl Load {
    /// Starts `clients`, each with its own session, with the certificate that the cluster file
    /// names.
    pub(crate) fn start(file: &Path, clients: usize) -> Self {
        Self::start_in(file, clients, || {})
    }

    /// The same on a thread that runs `prepare` first: sockets belong to the network namespace of
    /// the thread that creates them.
    pub(crate) fn start_in(
        file: &Path,
        clients: usize,
        prepare: impl FnOnce() + Send + 'static,
    ) -> Self {
        static LOADS: AtomicU64 = AtomicU64::new(0);
        let load = LOADS.fetch_add(1, Ordering::Relaxed);
        let shared = Arc::new(Shared {
            stop: AtomicBool::new(false),
            counts: (0..clients).map(|_| AtomicU64::new(0)).collect(),
            outcomes: Mutex::default(),
        });
        let config = ClusterConfig::load(file).unwrap();
        let with = Arc::clone(&shared);
        let thread = std::thread::spawn(move || {
            prepare();
            runtime().block_on(async {
                let logs: Vec<Log> = (0..clients).map(|_| config.connect().unwrap()).collect();
                let appends = logs
                    .iter()
                    .enumerate()
                    .map(|(client, log)| with.append(log.with_deadline(DEADLINE), load, client));
                join_all(appends).await;
            });
        });
        let thread = Some(thread);
        Self { shared, thread }
    }

    /// Waits until every client has `count` more acknowledgements.
    pub(crate) async fn goes_on(&self, count: u64) {
        let counts = || self.shared.counts.iter();
        let wanted: Vec<u64> = counts()
            .map(|acknowledged| acknowledged.load(Ordering::Relaxed) + count)
            .collect();
        Wait::until("every client appends", || {
            let thread = self.thread.as_ref();
            assert!(thread.is_some_and(|thread| !thread.is_finished()));
            let mut both = counts().zip(&wanted);
            both.all(|(acknowledged, wanted)| acknowledged.load(Ordering::Relaxed) >= *wanted)
        })
        .await;
    }

    /// Outcomes so far.
    pub(crate) fn outcomes(&self) -> AppendOutcomes {
        self.shared.outcomes.lock().unwrap().clone()
    }

    /// Stops every client after its current append, and returns all outcomes.
    pub(crate) fn stop(mut self) -> AppendOutcomes {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.thread.take().unwrap().join().unwrap();
        self.outcomes()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

impl Shared {
    async fn append(&self, log: Log, load: u64, client: usize) {
        let clock = log.host().clock.clone();
        let mut number = 0_u64;
        while !self.stop.load(Ordering::Relaxed) {
            let record = Bytes::from(format!("{load}:{client}:{number}"));
            number += 1;
            let outcome = log.append(record.clone()).await;
            {
                let mut outcomes = self.outcomes.lock().unwrap();
                match outcome {
                    Ok(position) => outcomes.acknowledged.push((position, record)),
                    Err(error) => {
                        outcomes.errors.push(error.to_string());
                        match error {
                            AppendError::Unknown { .. } => outcomes.unknown.insert(record),
                            AppendError::NotAppended { .. } | AppendError::Partly { .. } => {
                                outcomes.refused.insert(record)
                            }
                        };
                        continue;
                    }
                }
            }
            self.counts[client].fetch_add(1, Ordering::Relaxed);
            clock.sleep(BREATH).await;
        }
    }
}

/// Creates a runtime for the calling thread.
pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

/// Connects a client with the certificate that the cluster file names.
pub(crate) fn connect(file: &Path) -> Log {
    let log = ClusterConfig::load(file).unwrap().connect().unwrap();
    log.with_deadline(DEADLINE)
}

/// Waits until the newest layout satisfies `is_so`, and returns it.
pub(crate) async fn layout(log: &Log, what: &str, is_so: impl Fn(&Layout) -> bool) -> Layout {
    let wait = Wait::new();
    loop {
        let newest = log.newest_layout().await.unwrap();
        if is_so(&newest.layout) {
            return newest.layout.clone();
        }
        wait.again(&format!("{what}: {:?}", names(&newest.layout)))
            .await;
    }
}

/// Names of the units in the open segment, by chain.
pub(crate) fn names(layout: &Layout) -> Vec<Vec<String>> {
    layout
        .open_segment()
        .chains
        .iter()
        .map(|chain| {
            let units = layout.units_of(chain);
            units.map(|unit| unit.name.to_string()).collect()
        })
        .collect()
}

/// True if the layout lists a unit with this name in any chain.
pub(crate) fn lists(layout: &Layout, name: &str) -> bool {
    layout.units.iter().any(|unit| unit.name.as_str() == name)
}

/// True if every position is fully replicated.
pub(crate) fn is_full(layout: &Layout) -> bool {
    let replicas = usize::from(layout.settings.replicas);
    let mut chains = layout.segments.iter().flat_map(|segment| &segment.chains);
    chains.all(|chain| !chain.unreachable && chain.units.len() >= replicas)
}
