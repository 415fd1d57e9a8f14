//! Keeps an offset from a later topic of the same name, whose first records its group would skip.
//! Pure.

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::Catalog;
use crate::protocol::topic_id::TopicKey;

/// An offset that a group has committed.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct CommittedOffset {
    /// May be negative: some clients commit numbers with a special meaning.
    pub(crate) offset: i64,
    /// The leader epoch of the last record that was consumed, or -1, as the client has sent it.
    pub(crate) leader_epoch: i32,
    pub(crate) metadata: String,
}

/// An offset that counts once its transaction commits.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct PendingOffset {
    /// Its topic was created at or before this position, and any later one of that name after it.
    pub(crate) as_of: Position,
    pub(crate) offset: CommittedOffset,
}

impl Catalog {
    /// The position at which the newest of the topics was created that `keys` name by id. A topic
    /// that replaces any of them is newer.
    pub(crate) fn newest_topic<'a>(
        &self,
        keys: impl Iterator<Item = &'a TopicKey>,
    ) -> Option<Position> {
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
