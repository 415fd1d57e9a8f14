//! A Milonga cluster with a front end for Kafka's clients, and librdkafka with its usual batching.
//! One partition.

use std::collections::HashMap;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::Message;
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use rdkafka::util::Timeout;
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::{OnceCell, oneshot};

use super::{Operation, Running, System, milonga};
use crate::servers::{port, until_ready};

const TOPIC: &str = "compared";
/// Timeout of requests.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Records per step of a scan.
const STEP: u64 = 8_192;

/// Records whose producers wait until a consumer has them, by their keys.
type Awaited = Arc<Mutex<HashMap<u64, oneshot::Sender<()>>>>;

struct Kafka {
    config: ClientConfig,
    /// With the usual pause of 5 ms for more records.
    producer: FutureProducer,
    /// Without one.
    prompt: FutureProducer,
    /// Reads the topic from its beginning to its end, again and again.
    scanned: OnceCell<BaseConsumer>,
    /// Records until it begins again.
    left: AtomicU64,
    awaited: OnceCell<Awaited>,
    value: Bytes,
}

pub(super) async fn start(program: &Path, dir: &Path, value: Bytes) -> Result<Running> {
    let address = format!("127.0.0.1:{}", port()?);
    let servers = milonga::start_cluster(program, dir, &[], Some(("kafka", &address))).await?;
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &address);
    let producer: FutureProducer = config.create()?;
    let prompt = config.clone().set("linger.ms", "0").create()?;
    until_ready(async || {
        let sent = producer.send(
            FutureRecord::<(), _>::to(TOPIC).payload(&value[..]),
            Timeout::After(TIMEOUT),
        );
        sent.await.map(drop).map_err(|(error, _)| error.into())
    })
    .await?;
    let system = Arc::new(Kafka {
        config,
        producer,
        prompt,
        scanned: OnceCell::new(),
        left: AtomicU64::new(0),
        awaited: OnceCell::new(),
        value,
    });
    Ok(Running { system, servers })
}

impl Kafka {
    /// Opens a consumer that begins at `offset`.
    fn consume(&self, offset: Offset) -> Result<BaseConsumer> {
        let mut config = self.config.clone();
        // At the end of the partition a fetch would hold up the next one, from the beginning.
        config
            .set("group.id", "compared")
            .set("fetch.wait.max.ms", "10");
        let consumer: BaseConsumer = config.create()?;
        let mut assigned = TopicPartitionList::new();
        assigned.add_partition_offset(TOPIC, 0, offset)?;
        consumer.assign(&assigned)?;
        Ok(consumer)
    }

    /// Reads the next records.
    async fn scan(&self) -> Result<u64> {
        let open = async || self.consume(Offset::Beginning);
        let consumer = self.scanned.get_or_try_init(open).await?;
        if self.left.load(Ordering::Relaxed) == 0 {
            self.producer.flush(TIMEOUT)?;
            let (first, end) = consumer.fetch_watermarks(TOPIC, 0, TIMEOUT)?;
            consumer.seek(TOPIC, 0, Offset::Beginning, TIMEOUT)?;
            self.left.store((end - first) as u64, Ordering::Relaxed);
        }
        let count = STEP.min(self.left.load(Ordering::Relaxed));
        for _ in 0..count {
            consumer.poll(TIMEOUT).context("a record is missing")??;
        }
        self.left.fetch_sub(count, Ordering::Relaxed);
        Ok(count)
    }

    /// Starts the consumer that tells which records it has.
    async fn watch(&self) -> Result<Awaited> {
        let awaited = Awaited::default();
        let consumer = self.consume(Offset::End)?;
        let told = awaited.clone();
        // It has to know the end before anything is written.
        consumer.fetch_watermarks(TOPIC, 0, TIMEOUT)?;
        tokio::time::sleep(Duration::from_secs(1)).await;
        std::thread::spawn(move || {
            while Arc::strong_count(&told) > 1 {
                let Some(Ok(record)) = consumer.poll(Duration::from_millis(100)) else {
                    continue;
                };
                let key = record.key().and_then(|key| key.try_into().ok());
                let number = u64::from_le_bytes(key.unwrap_or_default());
                let mut waiting = told.lock().expect("no other task panics");
                if let Some(done) = waiting.remove(&number) {
                    let _ = done.send(());
                }
            }
        });
        Ok(awaited)
    }

    /// Writes a record, and waits until a consumer has it.
    async fn write_watched(&self, number: u64) -> Result<()> {
        let awaited = self.awaited.get_or_try_init(|| self.watch()).await?;
        let (done, consumed) = oneshot::channel();
        awaited
            .lock()
            .expect("no other task panics")
            .insert(number, done);
        let key = number.to_le_bytes();
        let record = FutureRecord::to(TOPIC).key(&key[..]);
        let sent = self
            .prompt
            .send(record.payload(&self.value[..]), Timeout::After(TIMEOUT));
        sent.await.map_err(|(error, _)| error)?;
        Ok(tokio::time::timeout(TIMEOUT, consumed).await??)
    }
}

impl System for Kafka {
    fn offers(&self, operation: Operation) -> bool {
        matches!(
            operation,
            Operation::Append | Operation::Scan | Operation::Watch
        )
    }

    fn operate(&self, operation: Operation, number: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            match operation {
                Operation::Append => {
                    let record = FutureRecord::<(), _>::to(TOPIC).payload(&self.value[..]);
                    self.producer
                        .send(record, Timeout::After(TIMEOUT))
                        .await
                        .map_err(|(error, _)| error)?;
                }
                Operation::Scan => return self.scan().await,
                Operation::Watch => self.write_watched(number).await?,
                Operation::Put | Operation::Get => bail!("it does not offer that"),
            }
            Ok(1)
        })
    }
}
