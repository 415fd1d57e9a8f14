//! The offsets of groups, and those that are pending in transactions. Pure.
//!
//! No offset reaches a later topic of the same name, whose first records its group would skip.
//!
//! - KAFKA-70 Requests change an offset in the order in which the log got them. The commit of a
//!   transaction undoes no commit and no deletion that came after its offset was added.

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::saved_group::OffsetOrder;
use super::{Catalog, CommittedOffset, PartitionName, SavedGroup};
use crate::topics::error::KafkaError;
use crate::topics::names::TopicKey;

/// Size limit of an offset's metadata, as in Kafka.
pub const METADATA_BYTES_MAX: usize = 4_096;

/// Checks the metadata of one offset. A refusal does not concern the others of its request.
///
/// # Errors
/// [`KafkaError::MetadataTooLarge`] beyond [`METADATA_BYTES_MAX`].
pub fn check_metadata(metadata: &str) -> Result<(), KafkaError> {
    (metadata.len() <= METADATA_BYTES_MAX)
        .then_some(())
        .ok_or(KafkaError::MetadataTooLarge)
}

/// An offset that counts once its transaction commits.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct PendingOffset {
    /// Its topic was created at or before this position, and any later one of that name after it.
    pub as_of: Position,
    /// Position at which it was added to its transaction.
    pub added: Position,
    /// The offset to commit.
    pub offset: CommittedOffset,
}

impl CommittedOffset {
    /// An offset without a leader epoch and without metadata.
    pub(crate) fn bare(offset: i64) -> Self {
        Self {
            offset,
            leader_epoch: -1,
            metadata: String::new(),
        }
    }
}

impl SavedGroup {
    /// Sets an offset that the log got at a position, unless a later request has set it.
    pub(super) fn set_offset(
        &mut self,
        at: Position,
        name: PartitionName,
        offset: CommittedOffset,
    ) {
        match self.orders.get_mut(&name) {
            Some(order) if at < order.replaced => return,
            Some(order) => order.replaced = at,
            None => {}
        }
        self.offsets.insert(name, offset);
    }
}

impl Catalog {
    /// False if the offset, its group or its topic was deleted after it was added.
    pub fn is_pending(&self, group: &str, name: &PartitionName, offset: &PendingOffset) -> bool {
        let order = self.groups.get(group).and_then(|it| it.orders.get(name));
        order.is_some_and(|it| it.announced <= offset.added)
            && self.has_topic_as_of(&name.0, offset.as_of)
    }

    pub(super) fn announce_offsets(
        &mut self,
        at: Position,
        group: String,
        mut partitions: Vec<PartitionName>,
    ) {
        partitions.retain(|(topic, _)| self.topics.contains_key(topic));
        let saved = self.groups.entry(group).or_default();
        for name in partitions {
            saved.orders.entry(name).or_insert(OffsetOrder {
                announced: at,
                replaced: at,
            });
        }
        saved.changed = at;
    }

    pub(super) fn commit_transaction(
        &mut self,
        at: Position,
        group: &str,
        mut offsets: Vec<(PartitionName, PendingOffset)>,
    ) {
        offsets.retain(|(name, offset)| self.is_pending(group, name, offset));
        if let Some(saved) = self.groups.get_mut(group) {
            for (name, pending) in offsets {
                saved.set_offset(pending.added, name, pending.offset);
            }
            saved.changed = at;
        }
    }

    /// The position at which the newest of the topics was created that `keys` name by id. A topic
    /// that replaces any of them is newer.
    pub fn newest_topic<'a>(&self, keys: impl Iterator<Item = &'a TopicKey>) -> Option<Position> {
        keys.filter(|key| matches!(key, TopicKey::Id(_)))
            .filter_map(|key| Some(self.find_topic(key).ok()?.1.created))
            .max()
    }

    /// True if there is a topic of that name which was created at or before a position.
    pub(crate) fn has_topic_as_of(&self, name: &str, position: Position) -> bool {
        let topic = self.topics.get(name);
        topic.is_some_and(|topic| topic.created <= position)
    }
}
