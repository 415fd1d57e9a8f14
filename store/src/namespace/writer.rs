//! Writes records to a topic, without a front end.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use futures_util::future::join_all;
use milonga_objects::DecideError;
use milonga_wire::Position;

use super::Namespace;
use crate::topics::catalog::TopicEntry;
use crate::topics::config::settings::batch_limits;
use crate::topics::open::{CONCURRENT_PARTITIONS_MAX, open_partition};
use crate::topics::partitions::partition::PartitionUpdate;
use crate::topics::partitions::producers::SendOrder;
use crate::topics::records::batch::{HEADER_BYTES, TopicRecord};
use crate::topics::records::partitioner::partition_of;
use crate::transaction::error::StoreError;
use crate::transaction::records::{check_takes_records, confirm_copies, pack, unreadable_topic};

/// Bytes of a batch with several records, unless its topic allows fewer.
const BATCH_BYTES: usize = 256 << 10;
/// Bytes of records without a key that go to one partition before the next has its turn.
const STICKY_BYTES: usize = 1 << 20;

/// A producer. It loads no partition, so it learns no offsets.
///
/// A key decides the partition as with Kafka's Java client. Records without one stay with a random
/// partition for 1 MiB, so a short input keeps its order.
pub struct TopicWriter<'a> {
    namespace: &'a Namespace,
    topic: (&'a str, Position),
    partition: Option<i32>,
    first_sticky: usize,
    keyless_bytes: usize,
}

/// The batches for each partition, which their topic has accepted.
pub struct PackedRecords(Vec<(i32, Vec<Bytes>)>);

/// The failure of [`TopicWriter::write`].
#[derive(Debug)]
pub enum WriteFailure {
    /// None of the records is in the topic.
    NotWritten(StoreError),
    /// Each partition may have any number of its first records.
    Partial(StoreError),
}

impl<'a> TopicWriter<'a> {
    /// Opens a topic. With a `partition`, all records go there.
    ///
    /// # Errors
    /// [`StoreError`], also if either does not exist, or the topic is a change feed.
    pub async fn open(
        namespace: &'a Namespace,
        topic: &'a str,
        partition: Option<i32>,
    ) -> Result<Self, StoreError> {
        let entry = namespace.topic_with(topic, partition.as_slice()).await?;
        check_takes_records(topic, &entry)?;
        Ok(Self {
            namespace,
            topic: (topic, entry.created),
            partition,
            first_sticky: namespace
                .log()
                .host()
                .random
                .below(entry.partitions.unsigned_abs().into()) as usize,
            keyless_bytes: 0,
        })
    }

    /// Gives records the present time and their partitions, and checks them. Writes nothing.
    ///
    /// # Errors
    /// [`StoreError`], also if the topic refuses one of them.
    pub async fn pack(&mut self, records: Vec<TopicRecord>) -> Result<PackedRecords, StoreError> {
        let (name, created) = self.topic;
        let entry = self.namespace.same_topic(name, created).await?;
        let copies = self
            .namespace
            .assured_copies()
            .await
            .map_err(|_| unreadable_topic(name))?;
        let time_ms = self.namespace.clock().wall_ms().cast_signed();

        let mut by_partition: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for record in records {
            let number = self.choose_partition(&record, &entry);
            by_partition
                .entry(number)
                .or_default()
                .push(TopicRecord { time_ms, ..record });
        }

        let bytes_max = batch_limits(&entry.settings)
            .bytes_max
            .map_or(BATCH_BYTES, |it| it.min(BATCH_BYTES));
        let mut packed = vec![];
        for (number, records) in by_partition {
            let batches = split_batches(&records, bytes_max)
                .map(|it| pack(name, &entry, it, copies, time_ms));
            packed.push((number, batches.collect::<Result<_, _>>()?));
        }
        Ok(PackedRecords(packed))
    }

    /// Writes each record once, in the order of its partition. Afterwards all are durable.
    ///
    /// # Errors
    /// [`WriteFailure`].
    pub async fn write(&self, records: PackedRecords) -> Result<(), WriteFailure> {
        let known = self.namespace.log().layout().await;
        let since = known.map_or(Position::FIRST, |it| it.layout.open_segment().start);

        let has_written = AtomicBool::new(false);
        for some in records.0.chunks(CONCURRENT_PARTITIONS_MAX) {
            let writes = some
                .iter()
                .map(|(number, batches)| self.append(*number, batches, &has_written));
            let errors = join_all(writes).await.into_iter().filter_map(Result::err);

            match errors.max_by_key(StoreError::is_unknown) {
                Some(why) if why.is_unknown() || has_written.load(Ordering::Relaxed) => {
                    return Err(WriteFailure::Partial(why));
                }
                Some(why) => return Err(WriteFailure::NotWritten(why)),
                None => {}
            }
        }

        let confirmed = confirm_copies(&self.namespace.catalog, &[self.topic.0], since).await;
        confirmed.map_err(WriteFailure::Partial)
    }

    async fn append(
        &self,
        number: i32,
        batches: &[Bytes],
        has_written: &AtomicBool,
    ) -> Result<(), StoreError> {
        let (Namespace { catalog, name, .. }, (topic, created)) = (self.namespace, self.topic);
        let view = open_partition(catalog, name, topic, number, created).await?;

        for batch in batches {
            let update = PartitionUpdate::Append {
                batch: batch.clone(),
                order: SendOrder::Unknown,
            };
            view.append(&update).await.map_err(DecideError::from)?;
            has_written.store(true, Ordering::Relaxed);
        }
        Ok(())
    }

    fn choose_partition(&mut self, record: &TopicRecord, topic: &TopicEntry) -> i32 {
        let count = topic.partitions.unsigned_abs() as usize;
        let index = match (self.partition, &record.key) {
            (Some(number), _) => return number,
            (None, Some(_)) => partition_of(record, count),
            (None, None) => {
                self.keyless_bytes += record.bytes();
                (self.first_sticky + self.keyless_bytes / STICKY_BYTES) % count
            }
        };
        i32::try_from(index).expect("it is below the number of partitions")
    }
}

/// Cuts records into batches of at most `bytes_max`. A larger record is alone in its batch.
fn split_batches(
    mut rest: &[TopicRecord],
    bytes_max: usize,
) -> impl Iterator<Item = &[TopicRecord]> {
    std::iter::from_fn(move || {
        let mut bytes = HEADER_BYTES;
        let fitting = rest.iter().take_while(|record| {
            bytes += record.bytes();
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);
        rest.split_off(..count)
    })
}
