//! The partitions that a transactor reads: for the offsets of its records, and for programs.
//!
//! A loaded partition replays the records of all its producers, so it is closed when it is idle.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::join_all;
use milonga_host::sync::Mutex;
use milonga_wire::Position;

use super::Transactor;
use crate::topics::DEFAULT_NAMESPACE;
use crate::topics::catalog::Catalog;
use crate::topics::open::open_partition;
use crate::topics::partitions::cache::SharedCache;
use crate::topics::partitions::partition::Partition;
use crate::topics::partitions::partition_handle::PartitionHandle;
use crate::topics::records::batch::TopicRecord;
use crate::transaction::error::StoreError;
use crate::transaction::outcome::StoreOutcome;
use crate::transaction::plan::find_topic;
use crate::transaction::records::read_committed;

/// A partition is closed after one period without a use.
const IDLE_PERIOD: Duration = Duration::from_secs(10);

/// The open partitions, by the position that created their topic, and number.
pub(super) type PartitionTable = Mutex<BTreeMap<(Position, i32), Arc<PartitionHandle>>>;

impl Transactor {
    /// Gives the records of a committed transaction their offsets, as far as those can be found.
    pub(super) async fn find_offsets(&self, outcome: &mut StoreOutcome) {
        let Some(position) = outcome.position else {
            return;
        };
        let mut by_partition: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for record in &mut outcome.records {
            by_partition
                .entry((record.topic.clone(), record.partition))
                .or_default()
                .push(record);
        }

        let mut searches = vec![];
        for ((topic, number), records) in by_partition {
            searches.push(async move {
                let first = self.offset_at(&topic, number, position).await?;
                for (offset, record) in (first..).zip(records) {
                    record.offset = Some(offset);
                }
                Some(())
            });
        }
        join_all(searches).await;
    }

    /// Reads committed records from the offset `from` on: see [`crate::Store::read`].
    pub(crate) async fn read(
        &self,
        topic: &str,
        number: i32,
        mut from: u64,
    ) -> Result<Vec<(i64, TopicRecord)>, StoreError> {
        self.catalog_with(topic).await?.sync().await?;
        let partition = self.partition(topic, number).await?;
        let (start, end) = partition.view.read(Partition::bounds).await?;
        if from > end {
            return Err(StoreError::Invalid(format!(
                "the offset {from} lies beyond {end}, the end of `{topic}/{number}`"
            )));
        }

        from = from.max(start);
        read_committed(&partition, &mut from, u64::MAX).await
    }

    /// The offset of the batch that a partition got at `position`.
    async fn offset_at(&self, topic: &str, number: i32, position: Position) -> Option<u64> {
        let partition = self.partition(topic, number).await.ok()?;
        if partition.view.applied() < Some(position) {
            partition.view.sync().await.ok()?;
        }

        let found = partition.look_up(|it, pages| {
            it.index().find_last(
                u64::MAX,
                |it| (it.lowest..=it.highest).contains(&position),
                pages,
            )
        });
        Some(found.await.ok()??.offset)
    }

    async fn partition(
        &self,
        topic: &str,
        number: i32,
    ) -> Result<Arc<PartitionHandle>, StoreError> {
        let catalog = self.catalog_with(topic).await?;
        let find =
            |catalog: &Catalog| find_topic(catalog, topic, Some(number)).map(|it| it.created);
        let created = catalog.read_local(find)??;
        let name = (created, number);

        let known = self.partitions.lock().get(&name).cloned();
        if let Some(partition) = known.filter(|it| !it.view.is_removed()) {
            partition.is_used.store(true, Ordering::Relaxed);
            return Ok(partition);
        }

        let view = open_partition(&catalog, DEFAULT_NAMESPACE, topic, number, created).await?;
        let partition = Arc::new(PartitionHandle::new(
            view,
            topic,
            created,
            &SharedCache::new(0),
        ));
        let replaced = self.partitions.lock().insert(name, partition.clone());
        if replaced.is_none() {
            self.close_when_idle(name);
        }
        Ok(partition)
    }

    fn close_when_idle(&self, name: (Position, i32)) {
        let table = Arc::downgrade(&self.partitions);
        let host = self.objects.log().host();
        let clock = host.clock.clone();

        host.tasks.spawn(async move {
            while let Some(table) = table.upgrade() {
                let open = table.lock().get(&name).cloned();
                if open.is_none_or(|it| !it.is_used.swap(false, Ordering::Relaxed)) {
                    let _closed = table.lock().remove(&name);
                    return;
                }

                drop(table);
                clock.sleep(IDLE_PERIOD).await;
            }
        });
    }
}
