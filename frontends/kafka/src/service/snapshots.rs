//! Writes the index pages and snapshots of the partitions that a front end leads.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_store::namespace::Namespace;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::partitions::partition::Partition;
use milonga_store::topics::partitions::partition_handle::PartitionHandle;
use milonga_store::topics::partitions::snapshot_plan::{SnapshotBalance, choose, stored_bytes};

use crate::service::partitions::Partitions;

/// Interval at which all snapshots are written that are worth their size.
const INTERVAL: Duration = Duration::from_secs(5);
/// Bytes of all partitions that may be left to replay in between.
const UNSAVED_BYTES_MAX: u64 = 96 << 20;
/// Produced bytes after which that is checked.
const CHECKED_BYTES: u64 = 16 << 20;
/// Partitions that are saved at the same time. Each takes several round trips, and must keep up
/// with producers that write to many at once.
const CONCURRENT_WRITES_MAX: usize = 256;
/// Batches that are worth a page.
const PAGE_BATCHES_MIN: usize = 128;

pub(crate) struct Snapshots {
    namespace: Arc<Namespace>,
    partitions: Arc<Partitions>,
    /// The end of the last round that wrote all snapshots.
    completed: Mutex<Moment>,
}

impl Snapshots {
    pub(crate) fn new(namespace: Arc<Namespace>, partitions: Arc<Partitions>) -> Self {
        Self {
            completed: Mutex::new(namespace.clock().now()),
            namespace,
            partitions,
        }
    }

    /// Writes the pages and snapshots that are due. Call it often: it returns at once unless time
    /// has passed or much was produced.
    pub(crate) async fn write_due(&self) {
        let clock = self.namespace.clock();
        if self.namespace.log().is_mirror() {
            return;
        }
        if clock.now().since(*self.completed.lock()) >= INTERVAL {
            self.write(0).await;
            *self.completed.lock() = clock.now();
        } else if self.partitions.take_produced(CHECKED_BYTES) {
            self.write(UNSAVED_BYTES_MAX).await;
        }
    }

    async fn write(&self, unsaved_max: u64) {
        let mut changed = self.partitions.list();
        changed.retain(|(number, it)| {
            it.view.unsaved().updates > 0 && self.partitions.leads(*number, it)
        });

        let pending: Vec<_> = changed.into_iter().map(|(_, it)| prepare(it)).collect();
        let prepared: Vec<_> = stream::iter(pending)
            .buffer_unordered(CONCURRENT_WRITES_MAX)
            .collect()
            .await;

        let writes: Vec<_> = choose(prepared.into_iter().flatten().collect(), unsaved_max)
            .into_iter()
            .map(|(partition, balance)| save(partition, balance))
            .collect();
        stream::iter(writes)
            .buffer_unordered(CONCURRENT_WRITES_MAX)
            .collect::<()>()
            .await;
    }
}

/// Writes the due pages of a partition, which make its snapshot small.
async fn prepare(
    partition: Arc<PartitionHandle>,
) -> Result<(Arc<PartitionHandle>, SnapshotBalance), KafkaError> {
    if let Err(error) = Box::pin(partition.write_pages(PAGE_BATCHES_MIN)).await {
        tracing::debug!(
            ?error,
            topic = partition.topic,
            "an index page is written later"
        );
    }

    let unsaved = stored_bytes(partition.view.unsaved());
    let saved = partition.saved_releases.load(Ordering::Relaxed);
    let balance = partition.view.read_local(|it| SnapshotBalance {
        size: it.estimate_snapshot(),
        unsaved,
        released: it.released_since(saved),
        kept: it.index().bytes(),
    })?;
    Ok((partition, balance))
}

async fn save(partition: Arc<PartitionHandle>, balance: SnapshotBalance) {
    let released = partition.view.read_stale(Partition::released_bytes);
    let written = if balance.frees_space() {
        Box::pin(partition.view.snapshot_to_free()).await
    } else {
        Box::pin(partition.view.snapshot()).await
    };
    match written {
        Ok(_) => partition.saved_releases.store(released, Ordering::Relaxed),
        Err(error) => {
            tracing::debug!(%error, topic = partition.topic, "a snapshot failed; retrying later");
        }
    }
}
