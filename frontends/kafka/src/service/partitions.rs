//! The partitions that are open at a front end, and the writes to them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use milonga_host::BoxFuture;
use milonga_host::sync::Mutex;
use milonga_objects::{OpenError, UpdateVolume};
use milonga_wire::Position;
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use tokio::sync::oneshot;

use crate::protocol::error::KafkaError;
use crate::service::membership::Membership;
use crate::service::namespace::Namespace;
use crate::service::partition_handle::{AppendResult, PartitionHandle};
use crate::state::catalog::{Catalog, object_of};
use crate::state::partition::Partition;
use crate::state::producers::SendOrder;

/// Partitions that are opened, or removed, at the same time.
pub(crate) const CONCURRENT_PARTITIONS_MAX: usize = 100;
/// Number of neighbouring partitions that a write opens together.
const BLOCK_PARTITIONS: i32 = 100;
/// Updates of a partition, and their bytes, after which it gets a snapshot, unless that is large.
const UNSAVED_MAX: UpdateVolume = UpdateVolume {
    updates: 1_000,
    bytes: 8 << 20,
};
/// Bytes of a batch in a snapshot, and those that a log unit adds to each record.
const SAVED_BATCH_BYTES: u64 = 20;
const RECORD_HEAD_BYTES: u64 = 72;

/// The partitions in use at this front end.
pub(crate) struct Partitions {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    /// The handles, by the position that created their topic, and number.
    handles: Mutex<BTreeMap<(Position, i32), Arc<PartitionHandle>>>,
}

impl Partitions {
    pub(crate) fn new(namespace: Arc<Namespace>, membership: Arc<Membership>) -> Self {
        Self {
            namespace,
            membership,
            handles: Mutex::default(),
        }
    }

    /// Opens a partition, unless it is in use already.
    pub(crate) async fn open(
        &self,
        topic: &str,
        number: i32,
    ) -> Result<Arc<PartitionHandle>, KafkaError> {
        if let Some(open) = self.opened(topic, number) {
            return Ok(open);
        }
        let find = |catalog: &Catalog| {
            let found = catalog.topics.get(topic)?;
            (0..found.partitions)
                .contains(&number)
                .then_some(found.created)
        };
        let created = match self.namespace.read_stale(find) {
            Some(created) => created,
            None => self
                .namespace
                .read(find)
                .await?
                .ok_or(KafkaError::UnknownTopic)?,
        };
        let name = object_of(&self.namespace.name, topic, number, created);
        let objects = self.namespace.objects();
        let view = objects
            .open::<Partition>(&name)
            .await
            .map_err(|error| match error {
                OpenError::Decide(error) => error.into(),
                OpenError::Play(error) => error.into(),
                OpenError::OtherKind { .. } | OpenError::EmptyName | OpenError::TooLong { .. } => {
                    KafkaError::InvalidTopic
                }
            })?;
        view.sync().await?;
        let opened = Arc::new(PartitionHandle::new(view, topic, created));
        let mut partitions = self.handles.lock();
        let known = partitions.entry((created, number));
        let known = known.or_insert_with(|| opened.clone());
        if known.view.stream() != opened.view.stream() {
            *known = opened;
        }
        Ok(known.clone())
    }

    /// A partition that is in use at this front end. One that was removed starts over, as it does
    /// at the other front ends.
    fn opened(&self, topic: &str, number: i32) -> Option<Arc<PartitionHandle>> {
        let created = self.namespace.topic(topic, |topic| topic.created)?;
        let open = self.handles.lock().get(&(created, number)).cloned();
        open.filter(|open| !open.view.is_removed())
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
        // A replay of few streams reads only their records.
        if all.is_empty() || self.handles.lock().len() < STREAMS_PER_ENTRY_MAX {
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

    /// Closes the partitions of all topics but those that were created at these positions.
    pub(crate) fn close_deleted(&self, created: &BTreeSet<Position>) {
        let mut partitions = self.handles.lock();
        let all = std::mem::take(&mut *partitions).into_iter();
        let (kept, removed): (BTreeMap<_, _>, BTreeMap<_, _>) =
            all.partition(|((topic, _), _)| created.contains(topic));
        *partitions = kept;
        drop(partitions);
        // Closing a view takes the lock of all objects.
        drop(removed);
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
        let host = self.namespace.log().host();
        let (answered, begins) = partition.enqueue(batch, order, host.clock.now(), timeout)?;
        if begins {
            let namespace = self.namespace.clone();
            let partition = partition.clone();
            host.tasks
                .spawn(async move { write_waiting(&namespace, &partition).await });
        }
        Ok(answered)
    }

    /// Writes snapshots of the partitions that this front end serves, for the one that takes over.
    pub(crate) async fn write_snapshots(&self) {
        for (number, partition) in self.list() {
            let batches = partition.view.read_stale(Partition::count);
            if !is_snapshot_due(partition.view.unsaved(), batches) {
                continue;
            }
            // The partition's leader has it open.
            let topic = &partition.topic;
            if self.membership.leads(topic, number)
                && let Err(error) = partition.view.snapshot().await
            {
                tracing::info!(%error, topic, number, "a snapshot failed; retrying later");
            }
        }
    }
}

/// Writes the queued batches, one append to the log at a time.
async fn write_waiting(namespace: &Namespace, partition: &PartitionHandle) {
    loop {
        let now = namespace.clock().now();
        let Some((records, answers)) = partition.take_waiting(now) else {
            return;
        };
        let results = partition.view.update_batch(&records).await;
        // Another front end may have deleted and recreated the topic. This copy of the
        // catalogue is as new as the partition's.
        let created = namespace.topic(&partition.topic, |topic| topic.created);
        let is_removed = namespace.is_removed() || partition.view.is_removed();
        for (answer, result) in answers.into_iter().zip(results) {
            let result = match result {
                Ok(_) if created != Some(partition.created) => Err(KafkaError::UnknownTopic),
                Ok(_) if is_removed => Err(KafkaError::NotWritten),
                Ok((_, offset)) => offset,
                Err(error) => Err(error.into()),
            };
            // The client may have disconnected.
            let _ = answer.send(result);
        }
    }
}

/// True if a partition with so many batches should get a snapshot. Pure.
///
/// A front end that takes over replays each partition from its last snapshot. Snapshots add at most
/// half to the bytes written.
fn is_snapshot_due(unsaved: UpdateVolume, batches: usize) -> bool {
    let written_bytes = unsaved.bytes + unsaved.updates * RECORD_HEAD_BYTES;
    (unsaved.updates >= UNSAVED_MAX.updates || unsaved.bytes >= UNSAVED_MAX.bytes)
        && written_bytes >= 2 * batches as u64 * SAVED_BATCH_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_are_frequent_and_a_small_part_of_what_is_written() {
        let after = |updates, bytes| UpdateVolume { updates, bytes };
        assert!(!is_snapshot_due(after(999, 8 << 10), 0));
        assert!(is_snapshot_due(after(1_000, 70_000), 1_000));
        assert!(is_snapshot_due(after(8, 8 << 20), 8));
        assert!(!is_snapshot_due(after(1_000, 200 << 10), 1_000_000));
        assert!(is_snapshot_due(after(300_000, 300_000 * 70), 1_000_000));
    }
}
