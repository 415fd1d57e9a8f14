//! The partitions that are open at a front end, and the writes to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use milonga_host::BoxFuture;
use milonga_host::sync::Mutex;
use milonga_objects::{OpenError, View};
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{Catalog, PartitionName};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::open::{CONCURRENT_PARTITIONS_MAX, open_partition};
use milonga_store::topics::partitions::cache::SharedCache;
use milonga_store::topics::partitions::partition::{Partition, PartitionUpdate};
use milonga_store::topics::partitions::partition_handle::{AppendResult, PartitionHandle};
use milonga_store::topics::partitions::producers::SendOrder;
use milonga_wire::{Position, SpaceClass, StreamId};
use tokio::sync::{Semaphore, oneshot};

use crate::service::membership::Membership;

/// Number of neighbouring partitions that a write opens together.
const BLOCK_PARTITIONS: i32 = 100;
/// Number of open partitions from which a write also opens the neighbours of its partition.
const MANY_PARTITIONS: usize = 64;
/// Partitions that append at the same time. With ten thousands, calls time out in this front end's
/// own queues, and their repetitions and holes keep it busy forever.
pub(super) const WRITING_PARTITIONS_MAX: usize = if cfg!(test) { 128 } else { 1_024 };
/// A batch counts as at least so many produced bytes, since small ones fill the index as fast.
const COUNTED_BYTES_MIN: usize = 2 << 10;

/// The partitions in use at this front end.
pub(crate) struct Partitions {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    /// The handles, by the position that created their topic, and number.
    handles: Mutex<BTreeMap<(Position, i32), Arc<PartitionHandle>>>,
    cache: SharedCache,
    write_turns: Arc<Semaphore>,
    /// Bytes of the batches that were queued since [`Partitions::take_produced`] returned true.
    produced_bytes: AtomicU64,
}

impl Partitions {
    pub(crate) fn new(
        namespace: Arc<Namespace>,
        membership: Arc<Membership>,
        cache_bytes: u64,
    ) -> Self {
        Self {
            namespace,
            membership,
            handles: Mutex::default(),
            cache: SharedCache::new(cache_bytes),
            write_turns: Arc::new(Semaphore::new(WRITING_PARTITIONS_MAX)),
            produced_bytes: AtomicU64::new(0),
        }
    }

    /// Opens a partition, unless it is in use already.
    pub(crate) async fn open(
        &self,
        topic: &str,
        number: i32,
    ) -> Result<Arc<PartitionHandle>, KafkaError> {
        match self.opened(topic, number) {
            Some(open) => Ok(open),
            None => Box::pin(self.load(topic, number)).await,
        }
    }

    async fn load(&self, topic: &str, number: i32) -> Result<Arc<PartitionHandle>, KafkaError> {
        let (view, created) = self.find(topic, number).await?;
        view.sync().await?;
        let opened = Arc::new(PartitionHandle::new(view, topic, created, &self.cache));
        let mut partitions = self.handles.lock();
        let known = partitions.entry((created, number));
        let known = known.or_insert_with(|| opened.clone());
        if known.view.stream() != opened.view.stream() {
            *known = opened;
        }
        Ok(known.clone())
    }

    /// The object of a partition, not loaded yet, and the position that created its topic.
    async fn find(
        &self,
        topic: &str,
        number: i32,
    ) -> Result<(View<Partition>, Position), KafkaError> {
        let find = |catalog: &Catalog| {
            let found = catalog.topics.get(topic)?;
            (0..found.partitions)
                .contains(&number)
                .then_some(found.created)
        };
        if self.namespace.catalog.is_removed() {
            return Err(KafkaError::NotWritten);
        }

        // A copy that a trim has stopped may be older than a transaction that needs its markers.
        let created = match self.namespace.catalog.read_local(find).unwrap_or(None) {
            Some(created) => created,
            None => self
                .namespace
                .read(find)
                .await?
                .ok_or(KafkaError::UnknownTopic)?,
        };

        let namespace = &self.namespace;
        let view = open_partition(&namespace.catalog, &namespace.name, topic, number, created)
            .await
            .map_err(|error| match error {
                OpenError::Decide(error) => error.into(),
                OpenError::Play(error) => error.into(),
                OpenError::NoParent(_) if namespace.is_removed() => KafkaError::NotWritten,
                OpenError::NoParent(_) => KafkaError::UnknownTopic,
                OpenError::OtherKind { .. } | OpenError::EmptyName | OpenError::TooLong { .. } => {
                    KafkaError::InvalidTopic
                }
                _ => KafkaError::NotWritten,
            })?;
        Ok((view, created))
    }

    /// The streams of partitions, without loading them; `None` for those that do not exist.
    pub(crate) async fn streams_of(
        &self,
        names: &[PartitionName],
    ) -> Result<Vec<Option<StreamId>>, KafkaError> {
        let mut streams = vec![];
        for some in names.chunks(CONCURRENT_PARTITIONS_MAX) {
            streams.extend(try_join_all(some.iter().map(|name| self.stream_of(name))).await?);
        }
        Ok(streams)
    }

    async fn stream_of(
        &self,
        (topic, number): &PartitionName,
    ) -> Result<Option<StreamId>, KafkaError> {
        match self.find(topic, *number).await {
            Ok((view, _)) => Ok(Some(view.stream())),
            Err(KafkaError::UnknownTopic) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// A partition that is in use at this front end. One that was removed starts over, as it does
    /// at the other front ends.
    pub(crate) fn opened(&self, topic: &str, number: i32) -> Option<Arc<PartitionHandle>> {
        let created = self.namespace.topic(topic, |topic| topic.created)?;
        let open = self.handles.lock().get(&(created, number)).cloned();
        open.filter(|open| !open.view.is_removed())
            .inspect(|open| open.is_used.store(true, Ordering::Relaxed))
    }

    /// Opens partitions that a request names, together: each takes a few round trips. Errors show
    /// later, when a partition is used.
    pub(crate) fn open_all<'a>(
        &self,
        names: impl Iterator<Item = (&'a str, i32)>,
    ) -> BoxFuture<'_, ()> {
        let closed: Vec<_> = names
            .filter(|(topic, number)| self.opened(topic, *number).is_none())
            .map(|(name, number)| (name.to_owned(), number))
            .collect();
        Box::pin(async move {
            let opening = closed.into_iter().map(|(topic, number)| async move {
                let _ = self.open(&topic, number).await;
            });
            stream::iter(opening)
                .buffered(CONCURRENT_PARTITIONS_MAX)
                .collect::<()>()
                .await;
        })
    }

    /// The closed partitions among `names`; once many are open, also their neighbours that this
    /// front end leads. librdkafka names one partition in each request, and opening thousands in
    /// turn would take half a minute.
    pub(crate) fn list_to_open<'a>(
        &self,
        names: impl Iterator<Item = (&'a str, i32)>,
    ) -> BTreeSet<(&'a str, i32)> {
        let mut all: BTreeSet<_> = names
            .filter(|(topic, number)| self.opened(topic, *number).is_none())
            .collect();
        if all.is_empty() || self.handles.lock().len() < MANY_PARTITIONS {
            return all;
        }

        let blocks = all
            .iter()
            .map(|(topic, number)| (*topic, number / BLOCK_PARTITIONS));
        for (topic, block) in blocks.collect::<BTreeSet<_>>() {
            let count = self.namespace.topic(topic, |topic| topic.partitions);
            let numbers = (block * BLOCK_PARTITIONS..count.unwrap_or_default())
                .take(BLOCK_PARTITIONS as usize);
            let led =
                numbers.filter(|number| *number >= 0 && self.membership.leads(topic, *number));
            all.extend(led.map(|number| (topic, number)));
        }
        all
    }

    /// The open partitions, each with its number.
    pub(crate) fn list(&self) -> Vec<(i32, Arc<PartitionHandle>)> {
        self.handles
            .lock()
            .iter()
            .map(|((_, number), handle)| (*number, handle.clone()))
            .collect()
    }

    /// True if clients are sent to this front end for an open partition.
    pub(crate) fn leads(&self, number: i32, partition: &PartitionHandle) -> bool {
        self.membership.leads(&partition.topic, number) && !partition.view.is_removed()
    }

    /// Closes the partitions that were deleted or have another leader, unless they were used since
    /// the last call. This front end would read all their records.
    pub(crate) fn close_unused(&self) {
        for (number, partition) in self.list() {
            if partition.is_used.swap(false, Ordering::Relaxed) || self.leads(number, &partition) {
                continue;
            }
            let mut handles = self.handles.lock();
            // A feed or a write may hold it, beside the table and this loop. Its view is closed
            // after the table is unlocked, since that takes the lock of all objects.
            if Arc::strong_count(&partition) == 2 {
                handles.remove(&(partition.created, number));
            }
        }
    }

    /// Returns true, and resets the count, once so many bytes were produced.
    pub(crate) fn take_produced(&self, bytes: u64) -> bool {
        let is_reached = self.produced_bytes.load(Ordering::Relaxed) >= bytes;
        if is_reached {
            self.produced_bytes.store(0, Ordering::Relaxed);
        }
        is_reached
    }

    /// Appends a checked batch after this front end's earlier batches for the partition, unless the
    /// client's timeout passes first. The answer comes once it is on all replicas.
    pub(crate) fn append(
        &self,
        partition: &Arc<PartitionHandle>,
        batch: Bytes,
        order: SendOrder,
        timeout: Duration,
    ) -> Result<oneshot::Receiver<AppendResult>, KafkaError> {
        self.produced_bytes
            .fetch_add(batch.len().max(COUNTED_BYTES_MIN) as u64, Ordering::Relaxed);
        self.enqueue(
            partition,
            &PartitionUpdate::Append { batch, order },
            timeout,
        )
    }

    /// Like [`Partitions::append`], for any update.
    pub(crate) fn enqueue(
        &self,
        partition: &Arc<PartitionHandle>,
        update: &PartitionUpdate,
        timeout: Duration,
    ) -> Result<oneshot::Receiver<AppendResult>, KafkaError> {
        let host = self.namespace.log().host();
        let (answered, begins) = partition.enqueue(update, host.clock.now(), timeout)?;
        if begins {
            let namespace = self.namespace.clone();
            let partition = partition.clone();
            let turns = self.write_turns.clone();
            host.tasks
                .spawn_essential("writes of a partition", async move {
                    write_waiting(&namespace, &partition, &turns).await;
                });
        }
        Ok(answered)
    }
}

/// Writes the queued batches, one append to the log at a time.
async fn write_waiting(namespace: &Namespace, partition: &PartitionHandle, turns: &Semaphore) {
    loop {
        let _turn = turns.acquire().await;
        if partition.has_waiting() {
            namespace.log().next_round().await;
        }
        let now = namespace.clock().now();
        let Some((records, answers)) = partition.take_waiting(now) else {
            return;
        };
        let results = partition
            .view
            .update_batch(&records, SpaceClass::Bulk)
            .await;

        // Another front end may have deleted and recreated the topic. This copy of the
        // catalogue is as new as the partition's, unless a trim has stopped it.
        let exists = |catalog: &Catalog| {
            let topic = catalog.topics.get(&partition.topic);
            topic.is_some_and(|topic| topic.created == partition.created)
        };
        let exists = match namespace.catalog.read_local(exists) {
            Ok(exists) => Some(exists),
            Err(_) => Box::pin(namespace.read(exists)).await.ok(),
        };
        let is_removed = namespace.is_removed() || partition.view.is_removed();

        for (answer, result) in answers.into_iter().zip(results) {
            let result = match result {
                Ok(_) if exists == Some(false) => Err(KafkaError::UnknownTopic),
                Ok(_) if is_removed => Err(KafkaError::NotWritten),
                Ok(_) if exists.is_none() => Err(KafkaError::TimedOut),
                Ok((_, offset)) => offset,
                Err(error) => Err(error.into()),
            };
            // The client may have disconnected.
            let _ = answer.send(result);
        }
    }
}
