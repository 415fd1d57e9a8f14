//! The clients of the bank. The simulator has no front ends, so they call the store as those do.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use milonga_client::{Log, Options};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, CacheDisk, Host, MemoryDisk, Random, Service};
use milonga_objects::retention::RetentionTask;
use milonga_objects::{Objects, OpenError, PlayError};
use milonga_store::keys::limits::RequestLimits;
use milonga_store::keys::messages::{Compare, CompareResult, Operation, TxnRequest};
use milonga_store::topics::key_writes::REVISION_HEADER;
use milonga_store::transaction::{Transactor, TransactorLifetime, json, steps};
use milonga_store::{
    DEFAULT_KEYSPACE, Store, StoreError, StoreOutcome, StoreTransaction, TopicRecord,
};
use milonga_wire::{Caller, Position, Role, ServerName};
use serde_json::json;

use super::books::{
    BankBooks, TOPIC, account_key, number_in, padded, progress, read_key, total_key,
};
use super::producer::FeedProducer;
use crate::invariants::bank::{ACCOUNTS, BankState, Transfer};
use crate::scenarios::workload::{NoService, Workload};
use crate::sim::faults::{flip, pick};
use crate::sim::{Machine, NodeId};

/// Transfers after which more of the same takes long and shows little.
const TRANSFERS_MAX: usize = 400;
/// The memory of a teller with a cache: a few transfers fill a layer of its keys.
const MEMORY_BYTES: u64 = 1 << 20;

/// All that clients were told.
#[derive(Clone, Default)]
pub(super) struct BankHistory {
    pub(super) transfers: Vec<Transfer>,
    pub(super) states: Vec<BankState>,
    /// The transfers with an idempotency key. Any client may send them again.
    repeatable: Vec<(usize, StoreTransaction)>,
}

pub(super) type SharedHistory = Arc<Mutex<BankHistory>>;

/// The new balance of an account, and the revision that it replaces.
struct Posting {
    key: String,
    value: String,
    revision: i64,
}

pub(super) async fn add_tellers(
    workload: &Workload,
    history: &SharedHistory,
) -> Result<Vec<NodeId>, String> {
    let mut clients = vec![];
    for (number, role) in (1..).zip([Role::Control, Role::Control, Role::Trusted, Role::Trusted]) {
        let name = format!("c-{number}");
        let machine = TellerMachine {
            workload: workload.clone(),
            history: Arc::clone(history),
            name: name.parse().expect("a server name"),
            role,
            disk: (number % 2 == 1).then(|| MemoryDisk::new(1 << 30)),
        };
        let client = workload.world.add_server(&name, role, 0, Arc::new(machine));
        workload.world.start(client).await?;
        clients.push(client);
    }
    Ok(clients)
}

#[derive(Clone)]
struct TellerMachine {
    workload: Workload,
    history: SharedHistory,
    name: ServerName,
    role: Role,
    /// The disk of its cache. Without one, its keys stay in memory.
    disk: Option<MemoryDisk>,
}

impl TellerMachine {
    fn goes_on(&self) -> bool {
        !self.workload.stop.load(Ordering::Relaxed)
            && self.history.lock().transfers.len() < TRANSFERS_MAX
    }

    async fn trim(self, log: Log) {
        let mut task = RetentionTask::new(&Objects::new(&log)).grace(Duration::ZERO);
        while self.goes_on() {
            if let Err(why) = task.work().await {
                self.workload.world.note(&format!("retention: {why}"));
            }
            log.host().clock.sleep(Duration::from_millis(700)).await;
        }
    }
}

impl Machine for TellerMachine {
    fn start(&self, host: Host) -> BoxFuture<'_, Result<Arc<dyn Service>, String>> {
        let caller = Caller::new(self.workload.world.cluster(), self.role, self.name.clone());
        let options = Options::default()
            .with_deadline(Duration::from_secs(*pick(&host.random, &[2, 5, 20])))
            .with_call(Duration::from_millis(*pick(&host.random, &[200, 1_000])));
        let cache = self.disk.as_ref().map(|disk| {
            CacheDisk::new(disk.attach(), MEMORY_BYTES, host.random.clone()).kept_for("teller")
        });
        let host = Host { cache, ..host };
        let log = Log::new(host.clone(), caller, self.workload.layout.clone(), options);

        let store = Store::new(&log);
        let teller = Arc::new(Teller {
            machine: self.clone(),
            server: Transactor::new(
                store.objects(),
                DEFAULT_KEYSPACE,
                TransactorLifetime::Server,
            ),
            store,
            reader: Store::new(&log),
            random: host.random.clone(),
        });
        for _ in 0..=host.random.below(2) {
            host.tasks.spawn(Arc::clone(&teller).run());
        }
        if self.role == Role::Control {
            host.tasks.spawn(self.clone().trim(log));
        }
        Box::pin(std::future::ready(Ok(
            Arc::new(NoService) as Arc<dyn Service>
        )))
    }

    fn crashed(&self, random: &Random) {
        match &self.disk {
            Some(disk) if random.below(3) == 0 => {
                let loses_writes = flip(random);
                disk.crash(usize::MAX, &mut |_, _| {
                    !loses_writes || random.below(50) > 0
                });
            }
            Some(disk) => disk.kill(),
            None => {}
        }
    }
}

struct Teller {
    machine: TellerMachine,
    store: Store,
    server: Transactor,
    /// Begins without the keys, as a front end for Kafka does (TXN-3).
    reader: Store,
    random: Random,
}

impl Teller {
    async fn run(self: Arc<Self>) {
        let world = &self.machine.workload.world;
        while self.machine.goes_on() {
            let done = match self.random.below(10) {
                0 => Box::pin(self.repeat_transfer()).await,
                1 | 2 => Box::pin(self.consume()).await,
                3 => Box::pin(self.inspect()).await,
                _ => Box::pin(self.transfer()).await,
            };
            match done {
                Err(why) if is_defect(&why) => {
                    world.violation(format!("I28: {}: {why}", self.machine.name));
                }
                Err(why) => world.note(&format!("{}: {why}", self.machine.name)),
                Ok(()) => {}
            }

            let pause = Duration::from_millis(*pick(&self.random, &[1, 1, 20, 100, 100, 1_000]));
            self.store.objects().log().host().clock.sleep(pause).await;
        }
    }

    async fn transfer(&self) -> Result<(), StoreError> {
        let from = self.random.below(ACCOUNTS as u64) as usize;
        let accounts = [from, (from + 1 + self.random.below(2) as usize) % ACCOUNTS];
        let keyspace = self.server.keyspace().await?;
        let before = keyspace
            .read(|keys| accounts.map(|it| read_key(keys, account_key(it))))
            .await?;

        let number = {
            let transfers = &mut self.machine.history.lock().transfers;
            transfers.push(Transfer {
                accounts,
                is_committed: None,
                place: None,
            });
            transfers.len() - 1
        };
        let amount = i64::try_from(number).expect("there are few");
        let postings = [(0, -amount), (1, amount)].map(|(side, change): (usize, _)| Posting {
            key: account_key(accounts[side]),
            value: padded(before[side].0 + change),
            revision: before[side].1,
        });
        let record = TopicRecord::new(number.to_string(), number.to_string());

        let (way, done) = match self.random.below(4) {
            0 => (
                "transfer from Rust",
                self.store.transact(&in_rust(postings, record)).await,
            ),
            1 => (
                "transfer by steps",
                self.server
                    .commit(&by_steps(postings, number)?, &|_, _| true)
                    .await,
            ),
            2 => (
                "transfer through a feed",
                self.through_feed(postings, record).await,
            ),
            _ => {
                let transaction = in_json(&postings, number)?;
                self.machine
                    .history
                    .lock()
                    .repeatable
                    .push((number, transaction.clone()));
                // After an error, a repetition may still commit it.
                (
                    "transfer in JSON",
                    Ok(self.server.transact(&transaction, &|_, _| true).await?),
                )
            }
        };
        match done {
            Ok(outcome) => self.note_answer(number, &outcome, way),
            Err(why) if why.is_unknown() => self.machine.workload.world.count("transfer unknown"),
            Err(why) => {
                self.note_answer(number, &StoreOutcome::default(), way);
                return Err(why);
            }
        }
        Ok(())
    }

    /// Stages the keys one by one, and commits them with the record.
    async fn through_feed(
        &self,
        postings: [Posting; 2],
        record: TopicRecord,
    ) -> Result<StoreOutcome, StoreError> {
        let sent = postings.map(|it| TopicRecord {
            headers: vec![(REVISION_HEADER.into(), it.revision.to_string().into())],
            ..TopicRecord::new(it.key, it.value)
        });
        let producer = FeedProducer::begin(BankBooks::open(&self.store).await?).await?;
        for (sequence, posting) in (0..).zip(sent) {
            producer.send(sequence, posting).await?;
        }

        let mut outcome = StoreOutcome::default();
        outcome.succeeded = producer.commit(&self.server, record).await?;
        if !outcome.succeeded {
            self.machine.workload.world.count("producer fenced");
        }
        Ok(outcome)
    }

    async fn repeat_transfer(&self) -> Result<(), StoreError> {
        let age = self.random.below(3) as usize;
        let recent = self
            .machine
            .history
            .lock()
            .repeatable
            .iter()
            .rev()
            .nth(age)
            .cloned();
        if let Some((number, transaction)) = recent {
            self.note_answer(
                number,
                &self.store.transact(&transaction).await?,
                "transfer repeated",
            );
        }
        Ok(())
    }

    fn note_answer(&self, number: usize, outcome: &StoreOutcome, way: &'static str) {
        let world = &self.machine.workload.world;
        world.count(if outcome.succeeded {
            way
        } else {
            "transfer refused"
        });

        let transfer = &mut self.machine.history.lock().transfers[number];
        if transfer.is_committed.replace(outcome.succeeded) == Some(!outcome.succeeded) {
            world.violation(format!("I28: transfer {number} has had both answers"));
        }
        let sent = outcome.records.first();
        transfer.place = sent
            .and_then(|it| Some((it.partition.unsigned_abs() as usize, it.offset? as usize)))
            .or(transfer.place);
    }

    /// Adds records to the total of a partition. Only the offset protects that from the others.
    async fn consume(&self) -> Result<(), StoreError> {
        let partition = *pick(&self.random, &[0, 1]);
        let name = progress(partition);
        let offset = self.reader.committed_offset(&name).await?;
        let records = self
            .reader
            .read(TOPIC, partition, offset.unwrap_or(0))
            .await?;
        let Some((last, _)) = records.last() else {
            return Ok(());
        };

        let keyspace = self.server.keyspace().await?;
        let (total, _) = keyspace
            .read(|keys| read_key(keys, total_key(partition)))
            .await?;
        let added: i64 = records
            .iter()
            .map(|(_, it)| number_in(it.value.as_ref()))
            .sum();
        let step = StoreTransaction::new()
            .if_offset(&name, offset)
            .put(total_key(partition), padded(total + added))
            .commit_offset(&name, last + 1);

        let done = self.server.commit(&step, &|_, _| true).await?;
        self.machine.workload.world.count(if done.succeeded {
            "records consumed"
        } else {
            "consumer fenced"
        });
        Ok(())
    }

    /// Notes the state at a recent position, and writes a snapshot.
    async fn inspect(&self) -> Result<(), StoreError> {
        let books = BankBooks::open(&self.reader).await?;
        let last = books.catalog.applied().map_or(0, |it| it.0);
        let position = Position(last.saturating_sub(self.random.below(10)));
        // The position may be trimmed by now.
        if let Ok(state) = books.state_at(position).await {
            self.machine.history.lock().states.push(state);
            self.machine.workload.world.count("past state read");
        }

        let _ = match self.random.below(3) {
            0 => books.keyspace.snapshot().await,
            1 => books.catalog.snapshot().await,
            _ => pick(&self.random, &books.partitions).snapshot().await,
        };
        Ok(())
    }
}

fn in_rust(postings: [Posting; 2], record: TopicRecord) -> StoreTransaction {
    postings
        .into_iter()
        .fold(StoreTransaction::new().send(TOPIC, record), |to, it| {
            to.if_revision(it.key.clone(), it.revision)
                .put(it.key, it.value)
        })
}

fn by_steps(postings: [Posting; 2], number: usize) -> Result<StoreTransaction, StoreError> {
    let put = |key: String, value: String| Operation::write(key.into(), Some(value.into())).into();
    let mut request = TxnRequest::default();
    for Posting {
        key,
        value,
        revision,
    } in postings
    {
        request.compare.push(Compare::of_revision(
            key.clone().into(),
            CompareResult::Equal,
            revision,
        ));
        request.success.push(put(key, value));
    }

    request.success.push(put(
        format!("milonga:send/{TOPIC}/{number}"),
        number.to_string(),
    ));
    steps::decode(request, RequestLimits::default())
}

fn in_json(postings: &[Posting; 2], number: usize) -> Result<StoreTransaction, StoreError> {
    let conditions = postings
        .each_ref()
        .map(|it| json!({"key": it.key, "revision": it.revision}));
    let [from, to] = postings
        .each_ref()
        .map(|it| json!({"put": {"key": it.key, "value": it.value}}));
    let send = json!({"send": {"topic": TOPIC, "value": number.to_string()}});

    let text = json!({"if": conditions, "then": [from, to, send]}).to_string();
    json::decode(text.as_bytes(), "", Some(&number.to_be_bytes()))
}

/// True for an error that no fault of the machines or the network explains.
fn is_defect(error: &StoreError) -> bool {
    match error {
        StoreError::Open(why) => matches!(
            why,
            OpenError::Play(PlayError::Operation { .. } | PlayError::Snapshot { .. })
        ),
        StoreError::Write(_) | StoreError::Unavailable(_) | StoreError::OtherRevision(_) => false,
        _ => true,
    }
}
