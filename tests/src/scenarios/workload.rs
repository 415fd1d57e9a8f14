//! A client process that appends, reads, requests the end and trims in several loops, and records
//! every result.
//!
//! It runs on a machine, like a server. When it crashes, its pending operations stay open; after a
//! restart it is another client.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{
    AppendError, Entry, EntryKind, Log, Options, Producer, RecordOutcome, SavedAppend,
};
use milonga_host::{BoxFuture, Host, Random, Responder, Service, net::NetworkRequest};
use milonga_wire::{
    Address, Caller, Position, Refusal, Role, ServerName, Span, StreamId, StreamTrim, Term,
};

use crate::history::{AppendOutcome, Call, Completion, History, Observation, PendingCall, Value};
use crate::sim::faults::{chance, flip, pick};
use crate::sim::{ENTRY_BYTES_MAX, Machine, World};

/// Streams of records: a client uses none, one, or both.
pub const STREAMS: [&str; 2] = ["a", "b"];

/// Number of records after which clients slow down: more of the same takes long and shows little.
const ENOUGH: u64 = 1_000;
/// Pause between two operations then.
const LEISURE: Duration = Duration::from_millis(500);
/// Attempts to resume an input.
const RESUMES_MAX: u32 = 3;

/// State shared by all client processes of a run.
#[derive(Clone)]
pub struct Workload {
    /// The world.
    pub world: World,
    /// The history of all clients.
    pub history: History,
    /// Addresses of the layout servers.
    pub layout: Vec<Address>,
    /// Tells clients to stop before their next operation.
    pub stop: Arc<AtomicBool>,
    /// The next number of a client process or producer.
    pub processes: Arc<AtomicU64>,
    /// Clients trim the log, too.
    pub trims: bool,
    /// Clients trim single streams.
    pub trims_streams: bool,
}

impl Workload {
    /// The workload of a new run.
    pub fn new(world: &World, layout: &[Address], trims: bool) -> Self {
        Self {
            world: world.clone(),
            history: History::default(),
            layout: layout.to_vec(),
            stop: Arc::new(AtomicBool::new(false)),
            processes: Arc::new(AtomicU64::new(1)),
            trims,
            trims_streams: trims && flip(&world.random("trims of streams")),
        }
    }
}

/// The machine of one client.
pub struct ClientMachine {
    /// The state shared with other clients.
    pub workload: Workload,
    /// Its name.
    pub name: ServerName,
    /// Its role.
    pub role: Role,
    /// Always recover the cluster after a failure; otherwise only some processes do.
    pub reconfigures: bool,
}

/// A service that refuses everything, for clients.
pub struct NoService;

impl Service for NoService {
    fn serve(&self, _: &Caller, _: NetworkRequest, respond: Responder) {
        respond.send(Err(Refusal::Draining));
    }
}

impl Machine for ClientMachine {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        let process = self.workload.processes.fetch_add(1, Ordering::Relaxed);
        let caller = Caller::new(self.workload.world.cluster(), self.role, self.name.clone());
        let random = self
            .workload
            .world
            .random(&format!("client process {process}"));
        let options = Options::default()
            .with_deadline(*pick(
                &random,
                &[
                    Duration::from_secs(1),
                    Duration::from_secs(5),
                    Duration::from_secs(20),
                ],
            ))
            .with_call(*pick(
                &random,
                &[Duration::from_millis(200), Duration::from_secs(1)],
            ))
            .with_reconfigure(random.below(4) > 0 || self.reconfigures)
            // A short wait before a fill makes races with the hole's writer more frequent.
            .with_hole_wait_min(Duration::from_millis(*pick(&random, &[0, 1, 20])))
            .with_hole_wait_max(Duration::from_millis(*pick(&random, &[20, 500])));
        let tasks = host.tasks.clone();
        let log = Log::new(host, caller, self.workload.layout.clone(), options);
        for number in 0..=random.below(3) {
            let client = Client {
                workload: self.workload.clone(),
                process,
                producer: (process << 8) | number,
                log: log.clone(),
                random: self
                    .workload
                    .world
                    .random(&format!("client loop {process} {number}")),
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
pub struct Client {
    workload: Workload,
    process: u64,
    producer: u64,
    log: Log,
    random: Random,
    pause: Duration,
}

impl Client {
    /// A client for explicit operations, one after the other.
    pub fn new(workload: Workload, process: u64, log: Log) -> Self {
        let random = workload.world.random(&format!("client loop {process}"));
        Self {
            workload,
            process,
            producer: process << 8,
            log,
            random,
            pause: Duration::ZERO,
        }
    }

    async fn run(self) {
        let streams = STREAMS.map(StreamId::of_name);
        let streams = &streams[pick(&self.random, &[0..0, 0..1, 0..1, 1..2, 0..2]).clone()];
        let mut producer = self.log.producer(streams);
        let mut producers = self.producer << 8;
        while !self.workload.stop.load(Ordering::Relaxed) {
            match self.random.below(20) {
                0..5 => self.append(1, streams).await,
                5 => {
                    self.append_input(1 + self.random.below(5), streams, |_| async {})
                        .await;
                }
                // Now and then a batch so large that a stream is walked, not scanned.
                6..8 if self.random.below(100) == 0 => {
                    self.append(500 + self.random.below(1_000), streams).await;
                }
                6..8 => self.append(1 + self.random.below(12), streams).await,
                8..11 => {
                    if !self
                        .append_in_order(&mut producer, producers, streams)
                        .await
                    {
                        // A producer cannot be used after an unknown outcome.
                        producer = self.log.producer(streams);
                        producers += 1;
                    }
                }
                11..16 => self.read_somewhere().await,
                16 => {
                    let stream = StreamId::of_name(pick::<&str>(&self.random, &STREAMS));
                    self.read_stream(stream, self.random.below(20) == 0).await;
                }
                17 if self.workload.trims_streams => self.trim_some_stream().await,
                17..19 => drop(self.end().await),
                _ if self.workload.trims => self.trim_somewhere().await,
                _ => self.read_somewhere().await,
            }
            let pause = if self.workload.history.acknowledged() < ENOUGH {
                self.pause
            } else {
                LEISURE
            };
            let pause = self.random.jittered(pause);
            self.log.host().clock.sleep(pause).await;
        }
    }

    fn values(&self, count: u64) -> (Vec<Value>, Vec<Bytes>) {
        let values: Vec<Value> = (0..count).map(|_| self.workload.history.value()).collect();
        let size = match *pick(&self.random, &[0, 10, 100, 3_000]) {
            large if large * values.len() > 100_000 => 0,
            size => size,
        };
        let records = values.iter().map(|value| value.record(size)).collect();
        (values, records)
    }

    /// Appends records with one token.
    pub async fn append(&self, count: u64, streams: &[StreamId]) {
        self.append_values(self.values(count), streams).await;
    }

    /// Appends records of nearly the largest size with one token.
    pub async fn append_large(&self, count: u64) {
        let values: Vec<Value> = (0..count).map(|_| self.workload.history.value()).collect();
        let size = ENTRY_BYTES_MAX as usize - 100;
        let records = values.iter().map(|value| value.record(size)).collect();
        self.append_values((values, records), &[]).await;
    }

    async fn append_values(
        &self,
        (values, records): (Vec<Value>, Vec<Bytes>),
        streams: &[StreamId],
    ) {
        let asked = self.ask_append(values, streams);
        let told = match self.log.append_batch(&records, streams).await {
            Ok(appended) => all_at(appended.positions),
            Err(error) => self.fates(error, records.len()).await.0,
        };
        self.acknowledge(&asked, told).await;
    }

    /// Appends small records with one token, and resumes nothing. True if all were acknowledged.
    pub async fn try_append(&self, count: u64) -> bool {
        let values: Vec<Value> = (0..count).map(|_| self.workload.history.value()).collect();
        let records: Vec<Bytes> = values.iter().map(|value| value.record(0)).collect();
        let asked = self.ask_append(values, &[]);
        let Ok(appended) = self.log.append_batch(&records, &[]).await else {
            return false;
        };
        self.acknowledge(&asked, all_at(appended.positions)).await;
        true
    }

    /// Appends an input as `milonga log append --lines` does. After each unknown outcome it calls
    /// `interruption` with their number so far, and goes on as `--resume` does.
    pub async fn append_input<F: Future<Output = ()>>(
        &self,
        count: u64,
        streams: &[StreamId],
        interruption: impl Fn(u32) -> F,
    ) {
        let (values, records) = self.values(count);
        let asked = self.ask_append(values, streams);
        let (saved, positions) = match self.log.producer(streams).append(&records).await {
            Ok(positions) => return self.acknowledge(&asked, all_at(positions)).await,
            Err(AppendError::Unknown {
                saved, positions, ..
            }) => (saved, positions),
            Err(error) => {
                let (told, _) = self.fates(error, records.len()).await;
                return self.acknowledge(&asked, told).await;
            }
        };
        for number in 1..=RESUMES_MAX {
            interruption(number).await;
            if self.workload.stop.load(Ordering::Relaxed) {
                return;
            }
            let Ok(mut input) = self.log.resume_input(&saved, streams).await else {
                continue;
            };
            let missing = input.first_missing();
            if input.positions().any(|(record, _)| record > missing) {
                self.workload
                    .world
                    .count("resume: a batch survived with a gap");
            }
            if input.append(0, &records).await.is_ok() {
                let found = (0..)
                    .zip(&positions)
                    .map(|(record, at)| input.position_of(record).or(*at));
                let Some(found) = found.collect() else {
                    let text = "I3: a resume ended without a position for each record";
                    return self.workload.world.violation(text.to_owned());
                };
                return self.acknowledge(&asked, all_at(found)).await;
            }
            self.workload.world.count("resume: interrupted");
        }
    }

    fn ask_append(&self, values: Vec<Value>, streams: &[StreamId]) -> PendingCall {
        let call = Call::Append {
            producer: None,
            streams: streams.to_vec(),
            values,
        };
        self.workload.history.ask(self.process, call)
    }

    /// Records the outcomes of an append, and counts the copies of what it acknowledges (I18).
    async fn acknowledge(&self, asked: &PendingCall, told: Completion) {
        let world = &self.workload.world;
        let mut counts = vec![];
        if let Completion::Outcomes(outcomes) = &told {
            for outcome in outcomes {
                if let AppendOutcome::At(position) = *outcome {
                    let (term, copies) = world
                        .copies()
                        .lock()
                        .count(self.log.caller().cluster, position);
                    counts.push((copies, position, term));
                }
            }
        }
        self.workload.history.tell(asked, told);
        if let Some((copies, position, term)) = counts.into_iter().min()
            && self.is_too_few(copies, term).await == Some(true)
        {
            world.violation(format!(
                "I18: position {position} was acknowledged with {copies} copies"
            ));
        }
    }

    /// True if `min-replicas` was above `copies` in all terms from `since` on.
    async fn is_too_few(&self, copies: usize, since: Term) -> Option<bool> {
        let newest = self.log.layout().await.ok()?.layout.term;
        for term in (since.0..=newest.0).rev() {
            let settings = self.log.layout_of(Term(term)).await?.layout.settings;
            if copies >= settings.needed().into() {
                return Some(false);
            }
        }
        Some(true)
    }

    /// Appends records with an ordered producer. Returns false if the producer cannot be used any
    /// more.
    async fn append_in_order(
        &self,
        producer: &mut Producer,
        number: u64,
        streams: &[StreamId],
    ) -> bool {
        let (values, records) = self.values(1 + self.random.below(3));
        let call = Call::Append {
            producer: Some(number),
            streams: streams.to_vec(),
            values,
        };
        let asked = self.workload.history.ask(self.process, call);
        let (told, usable) = match producer.append(&records).await {
            Ok(positions) => (all_at(positions), true),
            Err(error) => self.fates(error, records.len()).await,
        };
        self.acknowledge(&asked, told).await;
        usable
    }

    /// The outcome of each record after an error. The flag is false if the producer cannot be used
    /// any more.
    async fn fates(&self, error: AppendError, count: usize) -> (Completion, bool) {
        let known = |positions: Vec<Option<Position>>| -> Vec<AppendOutcome> {
            positions
                .into_iter()
                .map(|position| position.map_or(AppendOutcome::Nowhere, AppendOutcome::At))
                .collect()
        };
        match error {
            AppendError::NotAppended { why } => {
                self.count("append: not appended", &why);
                (
                    Completion::Outcomes(vec![AppendOutcome::Nowhere; count]),
                    true,
                )
            }
            AppendError::Partly { positions, why } => {
                self.count("append: partly", &why);
                (Completion::Outcomes(known(positions)), true)
            }
            AppendError::Unknown {
                saved,
                positions,
                why,
            } => {
                self.count("append: unknown", &why);
                let first = saved.before as usize;
                let mut fates = known(positions);
                for placed in &saved.placed {
                    for record in placed.record..placed.record + placed.count {
                        fates[first + record as usize] = AppendOutcome::Open;
                    }
                }
                if chance(&self.random, 700_000) {
                    self.resume(&saved, &mut fates).await;
                }
                (Completion::Outcomes(fates), false)
            }
        }
    }

    fn count(&self, what: &'static str, why: &impl std::fmt::Display) {
        self.workload.world.note(&format!("{what}: {why}"));
        self.workload.world.count(what);
    }

    async fn resume(&self, saved: &SavedAppend, fates: &mut [AppendOutcome]) {
        // Parsed from its text, as another process would do.
        let saved: SavedAppend = match saved.to_string().parse() {
            Ok(saved) => saved,
            Err(error) => return self.workload.world.violation(format!("{error}")),
        };
        let Ok(outcomes) = self.log.resume(&saved).await else {
            return self.workload.world.count("resume: not known yet");
        };
        self.workload.world.count("resume: known");
        for (record, outcome) in outcomes {
            fates[record as usize] = match outcome {
                RecordOutcome::Appended(position) => AppendOutcome::At(position),
                RecordOutcome::NotAppended => AppendOutcome::Nowhere,
                RecordOutcome::Unknown => AppendOutcome::Open,
            };
        }
    }

    async fn read_somewhere(&self) {
        let Some(end) = self.end().await else { return };
        let from = match self.random.below(4) {
            0 => Position(self.random.below(end.0 + 2)),
            // Recent positions are the interesting ones.
            _ => Position((end.0 + 1).saturating_sub(self.random.below(12))),
        };
        if self.random.below(3) == 0 {
            self.read_from(from, 1 + self.random.below(50)).await;
        } else {
            self.read(from).await;
        }
    }

    /// Reads one position.
    pub async fn read(&self, from: Position) {
        let asked = self.workload.history.ask(self.process, Call::Read { from });
        let told = match self.log.read(from).await {
            Ok(entry) => Completion::Entries(vec![self.seen(&entry)]),
            Err(error) => Completion::Failed(error.to_string()),
        };
        self.workload.history.tell(&asked, told);
    }

    /// Reads up to `count` positions. Returns the next one to read, or `None` after an error.
    pub async fn read_from(&self, from: Position, count: u64) -> Option<Position> {
        let asked = self.workload.history.ask(self.process, Call::Read { from });
        let span = Span::new(from, from.plus(count));
        let (told, next) = match self.log.read_some(span).await {
            Ok(entries) => {
                let next = entries.last().map(|entry| entry.position.next());
                (self.entries(&entries), next)
            }
            Err(error) => (Completion::Failed(error.to_string()), None),
        };
        self.workload.history.tell(&asked, told);
        next
    }

    /// Reads a stream from the first position, or from one near the end.
    pub async fn read_stream(&self, stream: StreamId, from_first: bool) {
        // The read covers everything up to the sequencer's current counter. Positions below it that
        // a later term adds do not belong to it.
        let begun = self.workload.history.now();
        let Ok(end) = self.log.end_of(&[stream]).await else {
            return;
        };
        let from = if from_first {
            Position::FIRST
        } else {
            Position(end.counter.0.saturating_sub(self.random.below(500)))
        };
        // The sequencer's list of the stream is valid up to its counter, not up to the end that
        // this session saw before.
        let span = Span::new(from, end.counter);
        let call = Call::ReadStream { stream, span };
        let asked = self.workload.history.ask_since(begun, self.process, call);
        let last = end.streams.first().map(|link| &link.backpointers);
        let told = match self.log.read_stream(stream, span, last).await {
            Ok(entries) => {
                self.workload.world.count("stream read");
                self.entries(&entries)
            }
            Err(error) => Completion::Failed(error.to_string()),
        };
        self.workload.history.tell(&asked, told);
    }

    /// Requests the end.
    pub async fn end(&self) -> Option<Position> {
        let asked = self.workload.history.ask(self.process, Call::End);
        let (told, end) = match self.log.end().await {
            Ok(end) => (
                Completion::End {
                    end: end.position,
                    counter: end.counter,
                    term: end.term,
                },
                Some(end.position),
            ),
            Err(error) => (Completion::Failed(error.to_string()), None),
        };
        self.workload.history.tell(&asked, told);
        end
    }

    fn entries(&self, entries: &[Entry]) -> Completion {
        Completion::Entries(entries.iter().map(|entry| self.seen(entry)).collect())
    }

    /// Converts an entry.
    fn seen(&self, entry: &Entry) -> (Position, Observation) {
        let what = match &entry.kind {
            EntryKind::Data {
                payload, streams, ..
            } => {
                self.workload.history.link(entry.position, streams);
                Value::of_record(payload).map_or(Observation::Damaged, Observation::Data)
            }
            EntryKind::Junk { .. } => Observation::Junk,
            EntryKind::Trimmed => Observation::Trimmed,
            EntryKind::Collected => {
                self.workload.world.count("tombstone read");
                Observation::Collected
            }
            EntryKind::Unwritten => Observation::Unwritten,
            EntryKind::Unknown | EntryKind::Withheld { .. } => Observation::Unknown,
        };
        (entry.position, what)
    }

    async fn trim_somewhere(&self) {
        let Some(end) = self.end().await else { return };
        self.trim(Position(self.random.below(end.0 / 2 + 1))).await;
    }

    /// Trims the first stream up to about its end, where appends are in flight and readers are at
    /// work. Other records are trimmed later, so that they survive between the tombstones.
    pub async fn trim_some_stream(&self) {
        let Some(end) = self.end().await else { return };
        let [short_lived, long_lived] = STREAMS.map(StreamId::of_name);
        let (stream, to) = match self.random.below(8) {
            0 => (StreamId::NONE, self.random.below(end.0 + 1)),
            1..3 => (long_lived, self.random.below(end.0 + 1)),
            _ => (short_lived, end.0.saturating_sub(self.random.below(20))),
        };
        let trim = StreamTrim {
            stream,
            to: Position(to),
        };
        let asked = self
            .workload
            .history
            .ask(self.process, Call::TrimStream(trim));
        let told = match self.log.trim_streams(&[trim]).await {
            Ok(()) => {
                self.workload.world.count("trim of a stream");
                Completion::StreamTrimmed
            }
            Err(error) => Completion::Failed(error.to_string()),
        };
        self.workload.history.tell(&asked, told);
    }

    /// Trims the log.
    pub async fn trim(&self, to: Position) {
        let asked = self.workload.history.ask(self.process, Call::Trim { to });
        let told = match self.log.trim(to).await {
            Ok(achieved) => {
                self.workload.world.count("trim");
                Completion::Trimmed(achieved)
            }
            Err(error) => Completion::Failed(error.to_string()),
        };
        self.workload.history.tell(&asked, told);
    }
}

fn all_at(positions: Vec<Position>) -> Completion {
    Completion::Outcomes(positions.into_iter().map(AppendOutcome::At).collect())
}
