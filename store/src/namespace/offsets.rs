//! Finds the offset at which a reader or a group begins.

use std::ops::Range;

use milonga_wire::Position;

use super::Namespace;
use crate::topics::catalog::{Catalog, TopicEntry, object_of};
use crate::topics::partitions::cache::SharedCache;
use crate::topics::partitions::partition::Partition;
use crate::topics::partitions::partition_handle::PartitionHandle;
use crate::transaction::error::StoreError;
use crate::transaction::plan::find_topic;
use crate::transaction::records::unreadable_topic;

/// A place in each partition. One that lies outside of its records means the nearer end.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum OffsetChoice {
    /// This offset. 0 is the oldest record that is kept.
    At(u64),
    /// So many offsets before the end, which is the first offset of any open transaction.
    BeforeEnd(u64),
    /// The first record at or after this time, in milliseconds since 1970.
    Since(i64),
}

impl OffsetChoice {
    /// The offsets from this place to the end of the committed records.
    pub(super) async fn rest_of(
        self,
        partition: Option<&PartitionHandle>,
    ) -> Result<Range<u64>, StoreError> {
        let Some(partition) = partition else {
            return Ok(0..0);
        };
        let unreadable = |_| unreadable_topic(&partition.topic);
        let Range { start, end } = partition.readable_offsets(true).await.map_err(unreadable)?;

        let offset = match self {
            Self::At(offset) => offset,
            Self::BeforeEnd(count) => end.saturating_sub(count),
            Self::Since(time_ms) => {
                let found = partition
                    .first_since(time_ms, start..end)
                    .await
                    .map_err(unreadable)?;
                found.map_or(end, |(offset, _)| offset)
            }
        };
        Ok(offset.min(end).max(start)..end)
    }
}

impl Namespace {
    /// Finds a topic, and checks that it has the partitions with these `numbers`.
    pub(super) async fn topic_with(
        &self,
        name: &str,
        numbers: &[i32],
    ) -> Result<TopicEntry, StoreError> {
        self.catalog.read(|it| find_with(it, name, numbers)).await?
    }

    /// Finds a topic, unless another one has taken the place of that which was `created`.
    pub(super) async fn same_topic(
        &self,
        name: &str,
        created: Position,
    ) -> Result<TopicEntry, StoreError> {
        let found = self.topic_with(name, &[]).await?;
        if found.created != created {
            return Err(StoreError::Invalid(format!(
                "the topic `{name}` was deleted and created again; start over"
            )));
        }
        Ok(found)
    }

    /// Loads a partition; `None` if it was never used. Appends nothing, so readers may call it.
    pub(super) async fn load_partition(
        &self,
        (topic, created): (&str, Position),
        number: i32,
    ) -> Result<Option<PartitionHandle>, StoreError> {
        let name = object_of(&self.name, topic, number, created);
        let Some(view) = self.objects().find::<Partition>(&name).await? else {
            return Ok(None);
        };

        view.sync().await?;
        Ok(Some(PartitionHandle::new(
            view,
            topic,
            created,
            &SharedCache::new(0),
        )))
    }
}

pub(super) fn find_with(
    catalog: &Catalog,
    name: &str,
    numbers: &[i32],
) -> Result<TopicEntry, StoreError> {
    for number in numbers {
        find_topic(catalog, name, Some(*number))?;
    }
    find_topic(catalog, name, None).cloned()
}
