//! The catalogue's part in a transaction of the store: conditions, and offsets. Pure.
//!
//! Conditions are stored, so their enum may only grow at its end.

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::{Catalog, CommittedOffset, TopicEntry};

/// A partition as one consumer group reads it. It has one committed offset, or none.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct GroupPartition {
    /// The name of the group.
    pub group: String,
    /// The name of the topic.
    pub topic: String,
    /// The number of the partition, from 0.
    pub partition: i32,
}

impl GroupPartition {
    /// Names the offset of `group` in a partition of `topic`.
    pub fn new(group: impl Into<String>, topic: impl Into<String>, partition: i32) -> Self {
        Self {
            group: group.into(),
            topic: topic.into(),
            partition,
        }
    }
}

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(crate) enum CatalogCondition {
    /// The topic of this name was created at that position, and has that [`checksum`].
    Topic(String, Position, u32),
    /// The committed offset has this value.
    Offset(GroupPartition, Option<i64>),
    /// No share group has this name (KAFKA-54).
    TakesOffsets(String),
    /// There is a committed offset, and it is below or above this value.
    OffsetBelow(GroupPartition, i64),
    OffsetAbove(GroupPartition, i64),
}

impl CatalogCondition {
    /// The condition that a topic is neither deleted, nor grown, nor given other settings.
    pub(crate) fn unchanged(name: &str, topic: &TopicEntry) -> Self {
        Self::Topic(name.to_owned(), topic.created, checksum(topic))
    }
}

impl Catalog {
    /// The committed offset. Offsets that are pending in Kafka's transactions do not count.
    pub fn offset_of(&self, name: &GroupPartition) -> Option<i64> {
        let offsets = &self.groups.get(&name.group)?.offsets;
        Some(offsets.get(&(name.topic.clone(), name.partition))?.offset)
    }

    pub(super) fn meets(&self, condition: &CatalogCondition) -> bool {
        match condition {
            CatalogCondition::Topic(name, created, sum) => {
                let topic = self.topics.get(name);
                topic.is_some_and(|it| it.created == *created && checksum(it) == *sum)
            }
            CatalogCondition::Offset(name, offset) => self.offset_of(name) == *offset,
            CatalogCondition::OffsetBelow(name, bound) => {
                self.offset_of(name).is_some_and(|it| it < *bound)
            }
            CatalogCondition::OffsetAbove(name, bound) => {
                self.offset_of(name).is_some_and(|it| it > *bound)
            }
            CatalogCondition::TakesOffsets(group) => self.shares.check_absent(group).is_ok(),
        }
    }

    pub(super) fn set_offset(&mut self, at: Position, name: GroupPartition, offset: i64) {
        let offset = CommittedOffset::bare(offset);
        let saved = self.groups.entry(name.group).or_default();
        saved.set_offset(at, (name.topic, name.partition), offset);
        saved.changed = at;
    }
}

/// A checksum of the number of partitions and the settings.
fn checksum(topic: &TopicEntry) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    sum.update(&topic.partitions.to_le_bytes());
    for text in topic
        .settings
        .iter()
        .flat_map(|(name, value)| [name, value])
    {
        sum.update(text.as_bytes());
        sum.update(&[0]);
    }
    sum.finalize()
}
