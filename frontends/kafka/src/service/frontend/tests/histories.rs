//! Histories of producers whose front ends die while messages are lost, in virtual time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{Log, Options};
use milonga_host::sync::Mutex;
use milonga_host::{Clock, Moment, Random};
use milonga_wire::Role;
use miniature::{Cluster, Fault};

use super::{ANYONE, read_all};
use crate::protocol::batch::BatchHeader;
use crate::protocol::batch::tests::{batch, transactional, values};
use crate::protocol::error::KafkaError;
use crate::state::catalog::BrokerAddress;
use crate::state::partition::Partition;
use crate::state::producers::SendOrder;
use crate::state::transaction_table::ProducerName;
use crate::{Frontend, FrontendOptions};

/// One message in so many is lost.
const LOST_ONE_IN: u64 = 300;
const FRONT_ENDS: usize = 3;
const PARTITIONS: i32 = 2;
const TIMEOUT: Duration = Duration::from_secs(30);

/// What producers know of their records, by value.
#[derive(Default)]
struct Known {
    /// Partition and offset of acknowledged records.
    written: BTreeMap<String, (i32, u64)>,
    /// Records of transactions, and whether they were committed, if that is known.
    transactions: BTreeMap<Vec<String>, Option<bool>>,
}

struct Run {
    cluster: Cluster,
    clock: Clock,
    random: Random,
    until: Moment,
    front_ends: Mutex<Vec<Option<Frontend>>>,
    known: Mutex<Known>,
}

impl Run {
    async fn open(&self, port: usize) -> Frontend {
        let options = FrontendOptions {
            name: "kafka".to_owned(),
            address: BrokerAddress {
                host: "here".to_owned(),
                port: port as u16,
            },
            partitions: PARTITIONS as u16,
            cache_bytes: 1 << 20,
            sources: vec![],
            quota: None,
        };
        loop {
            let (host, caller) = self.cluster.connect(Role::Writer);
            let address = vec![self.cluster.address()];
            let log = Log::new(host, caller, address, Options::default());
            if let Ok(opened) = Frontend::open(&log, options.clone()).await {
                return opened;
            }
        }
    }

    fn is_over(&self) -> bool {
        self.clock.now() >= self.until
    }

    async fn any_front_end(&self) -> Frontend {
        loop {
            let number = self.random.below(FRONT_ENDS as u64) as usize;
            let found = self.front_ends.lock()[number].clone();
            match found {
                Some(found) => return found,
                None => self.clock.sleep(Duration::from_millis(20)).await,
            }
        }
    }

    async fn write(&self, partition: i32, batch: &Bytes) -> Result<u64, KafkaError> {
        let front = self.any_front_end().await;
        let partition = front.partitions().open("t", partition).await?;
        // These producers have one batch on its way at a time.
        let written =
            front
                .partitions()
                .append(&partition, batch.clone(), SendOrder::Oldest, TIMEOUT)?;
        written.await.unwrap_or(Err(KafkaError::TimedOut))
    }

    /// Sends each batch until it is acknowledged.
    async fn produce(&self, producer: i64) {
        let partition = (producer % 2) as i32;
        let mut sequence = 0;
        while !self.is_over() {
            let value = format!("{producer}/{sequence}");
            let sent = batch((producer, 0, sequence), 0, &[&value, "and"]);
            let offset = loop {
                match self.write(partition, &sent).await {
                    Ok(offset) => break offset,
                    Err(
                        KafkaError::NotWritten | KafkaError::TimedOut | KafkaError::NotReadable,
                    ) => {}
                    Err(error) => panic!("{value}: {error:?}"),
                }
            };
            self.known.lock().written.insert(value, (partition, offset));
            sequence += 2;
            self.clock
                .sleep(self.random.jittered(Duration::from_millis(40)))
                .await;
        }
    }

    /// Writes transactions to all partitions, until one fails.
    async fn transact(&self, id: &str, producer: ProducerName) -> Result<(), KafkaError> {
        for sequence in 0.. {
            if self.is_over() {
                break;
            }
            let all = (0..PARTITIONS).map(|number| ("t".to_owned(), number));
            let front = self.any_front_end().await;
            front
                .transactions()
                .add_partitions(ANYONE, id, producer, all.collect())
                .await?;
            let value = |number: i32| {
                let ProducerName { id, epoch } = producer;
                format!("{id}/{epoch}/{sequence}/{number}")
            };
            let records: Vec<String> = (0..PARTITIONS).map(value).collect();
            self.known.lock().transactions.insert(records.clone(), None);
            for (number, value) in (0..).zip(&records) {
                let sent = transactional((producer.id, producer.epoch, sequence), &[value]);
                self.write(number, &sent).await?;
            }
            let commits = self.random.below(3) > 0;
            let front = self.any_front_end().await;
            front
                .transactions()
                .end(ANYONE, id, producer, commits)
                .await?;
            self.known
                .lock()
                .transactions
                .insert(records, Some(commits));
        }
        Ok(())
    }

    async fn produce_transactions(&self, id: &str) {
        while !self.is_over() {
            let front = self.any_front_end().await;
            if let Ok(producer) = front
                .transactions()
                .begin_producer(ANYONE, id, 60_000, None)
                .await
            {
                // The next producer ends what this one leaves open.
                let _ = self.transact(id, producer).await;
            }
        }
    }

    /// Writes a batch as a producer does that adds no partitions.
    async fn add_and_write(&self, id: &str, number: i32, batch: &Bytes) -> Result<u64, KafkaError> {
        let batches = vec![(("t".to_owned(), number), BatchHeader::parse(batch).unwrap())];
        let front = self.any_front_end().await;
        let added = front.transactions().add_partitions_of(ANYONE, id, batches);
        added.await?;
        drop(front);
        self.write(number, batch).await
    }

    async fn end_epoch(
        &self,
        id: &str,
        producer: ProducerName,
        commits: bool,
    ) -> Result<ProducerName, KafkaError> {
        let front = self.any_front_end().await;
        let ended = front
            .transactions()
            .end_epoch(ANYONE, id, producer, commits);
        ended.await
    }

    /// KAFKA-40. Writes transactions with an epoch each, and repeats each request until it
    /// succeeds. Requests of the previous transaction arrive in between.
    async fn produce_epochs(&self, id: &str) {
        let mut producer = retry(|| async {
            let front = self.any_front_end().await;
            let begun = front
                .transactions()
                .begin_producer(ANYONE, id, 60_000, None);
            begun.await
        })
        .await;
        let mut previous: Option<(ProducerName, bool)> = None;
        while !self.is_over() {
            let value = |number| format!("{}/{}/{number}", producer.id, producer.epoch);
            let records: Vec<String> = (0..PARTITIONS).map(value).collect();
            for (number, value) in (0..).zip(&records) {
                let sent = transactional((producer.id, producer.epoch, 0), &[value]);
                retry(|| self.add_and_write(id, number, &sent)).await;
                if let Some((old, committed)) = previous {
                    let late = transactional((old.id, old.epoch, 1), &["late"]);
                    let target = self.random.below(2) as i32;
                    assert!(self.add_and_write(id, target, &late).await.is_err());
                    assert!(self.end_epoch(id, old, committed).await.is_err());
                }
            }
            let commits = self.random.below(3) > 0;
            previous = Some((producer, commits));
            let next = retry(|| self.end_epoch(id, producer, commits)).await;
            assert_eq!(next, producer.next(0));
            producer = next;
            self.known
                .lock()
                .transactions
                .insert(records, Some(commits));
        }
    }

    async fn kill_front_ends(&self) {
        while !self.is_over() {
            self.clock
                .sleep(self.random.jittered(Duration::from_secs(3)))
                .await;
            let number = self.random.below(FRONT_ENDS as u64) as usize;
            self.front_ends.lock()[number] = None;
            self.clock
                .sleep(self.random.jittered(Duration::from_secs(2)))
                .await;
            let started = self.open(number).await;
            self.front_ends.lock()[number] = Some(started);
        }
        self.cluster.heal();
    }

    /// Reads a partition. Returns the values of its records by offset, and those that count.
    async fn read(
        &self,
        front: &Frontend,
        number: i32,
    ) -> (BTreeMap<u64, String>, BTreeSet<String>) {
        let partition = front.partitions().open("t", number).await.unwrap();
        let checked = partition.view.read(|partition: &Partition| {
            let (start, end) = partition.bounds();
            assert_eq!(
                (start, partition.last_stable_offset()),
                (0, end),
                "all have ended"
            );
        });
        checked.await.unwrap();
        let (stored, mut aborted) = read_all(front, "t", number).await;
        let mut all = BTreeMap::new();
        let mut counting = BTreeSet::new();
        let mut next = 0;
        // As clients do: an abort counts from its first offset up to the marker.
        let mut ignored = BTreeSet::new();
        aborted.sort_by_key(|it| it.first);
        let mut aborted = aborted.into_iter().peekable();
        for (place, batch) in stored {
            assert_eq!(place.offset, next, "KAFKA-2");
            next += u64::from(place.records);
            while let Some(abort) = aborted.next_if(|it| it.first <= place.offset) {
                ignored.insert(abort.producer);
            }
            let header = BatchHeader::parse(&batch).unwrap();
            if header.is_control() {
                ignored.remove(&header.producer);
                continue;
            }
            for (offset, value) in (place.offset..).zip(values(&batch)) {
                if !header.is_transactional() || !ignored.contains(&header.producer) {
                    counting.insert(value.clone());
                }
                all.insert(offset, value);
            }
        }
        (all, counting)
    }

    async fn check(&self) {
        // Ends what the last producers have left open.
        let one = self.open(7).await;
        let other = self.open(8).await;
        for id in ["x", "y"] {
            one.transactions()
                .begin_producer(ANYONE, id, 60_000, None)
                .await
                .unwrap();
        }
        let known = std::mem::take(&mut *self.known.lock());
        let mut counting = BTreeSet::new();
        let mut partitions = vec![];
        for number in 0..PARTITIONS {
            let (all, counts) = self.read(&one, number).await;
            assert_eq!(self.read(&other, number).await.0, all, "O2");
            let unique: BTreeSet<&String> = all.values().filter(|value| *value != "and").collect();
            let written = all.values().filter(|value| *value != "and").count();
            assert_eq!(unique.len(), written, "KAFKA-3: each batch once");
            counting.extend(counts);
            partitions.push(all);
        }
        assert!(known.written.len() > 100, "{}", known.written.len());
        for (value, (partition, offset)) in &known.written {
            assert_eq!(
                partitions[partition.unsigned_abs() as usize].get(offset),
                Some(value)
            );
            assert!(counting.contains(value));
        }
        assert!(
            known.transactions.len() > 10,
            "{}",
            known.transactions.len()
        );
        for (records, committed) in &known.transactions {
            let count = records.iter().filter(|it| counting.contains(*it)).count();
            let is_whole = match committed {
                Some(true) => count == records.len(),
                Some(false) => count == 0,
                None => count == 0 || count == records.len(),
            };
            assert!(
                is_whole,
                "KAFKA-5: {count} of {records:?}, committed: {committed:?}"
            );
        }
    }
}

/// Repeats a request after the errors on which clients do so.
async fn retry<T, F: Future<Output = Result<T, KafkaError>>>(request: impl Fn() -> F) -> T {
    loop {
        match request().await {
            Ok(answer) => return answer,
            Err(
                KafkaError::NotWritten
                | KafkaError::TimedOut
                | KafkaError::NotReadable
                | KafkaError::NotCoordinator,
            ) => Clock::real().sleep(Duration::from_millis(10)).await,
            Err(error) => panic!("{error:?}"),
        }
    }
}

async fn run(seed: u64, time: Duration) {
    let random = Random::seeded(seed);
    let cluster = Cluster::with_writes(2, 2, 8, 1, seed.is_multiple_of(2));
    let clock = cluster.connect(Role::Writer).0.clock;
    let run = Run {
        until: clock.now().plus(time),
        front_ends: Mutex::new(vec![None; FRONT_ENDS]),
        known: Mutex::default(),
        cluster,
        clock,
        random,
    };
    for number in 0..FRONT_ENDS {
        let started = run.open(number).await;
        run.front_ends.lock()[number] = Some(started);
    }
    let front = run.any_front_end().await;
    front
        .topics()
        .create("t", None, [("retention.ms".into(), "-1".into())].into())
        .await
        .unwrap();
    drop(front);
    let losses = Random::seeded(run.random.next());
    run.cluster
        .rule(move |_, _| match losses.below(LOST_ONE_IN) {
            0 => Some(Fault::LoseRequest),
            1 => Some(Fault::LoseReply),
            _ => None,
        });
    tokio::join!(
        run.produce(100),
        run.produce(101),
        run.produce(102),
        run.produce_transactions("x"),
        run.produce_transactions("y"),
        Box::pin(run.produce_epochs("z")),
        run.kill_front_ends(),
    );
    run.check().await;
}

#[tokio::test(start_paused = true)]
async fn what_is_acknowledged_is_there_once_and_transactions_are_whole() {
    for seed in 1..3 {
        run(seed, Duration::from_secs(8)).await;
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn long_histories_are_sound() {
    for seed in 10..40 {
        run(seed, Duration::from_secs(20)).await;
    }
}
