//! A topic as the catalogue keeps it, and the names of its partitions. Pure.

use std::collections::BTreeMap;

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::topics::config::settings::CHANGES;
use crate::topics::error::KafkaError;
use crate::topics::names::TopicId;
use crate::topics::records::partitioner::murmur2;

/// Topic and number of a partition.
pub type PartitionName = (String, i32);

/// A topic in the catalogue.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct TopicEntry {
    /// Position at which it was created: another topic of that name has another one.
    pub created: Position,
    /// The number of partitions.
    pub partitions: i32,
    /// Settings that differ from the defaults.
    pub settings: BTreeMap<String, String>,
}

impl TopicEntry {
    /// The id of this topic, whose name is `name`.
    pub fn id(&self, name: &str) -> TopicId {
        topic_id(name, self.created)
    }

    /// Checks that it may be given more partitions, so many in all.
    ///
    /// # Errors
    /// [`KafkaError::InvalidPartitions`] if that adds none, or the topic is a change feed.
    pub fn check_growth(&self, partitions: i32) -> Result<(), KafkaError> {
        // A new partition of a change feed would not know the last change fed.
        if partitions <= self.partitions || self.settings.contains_key(CHANGES) {
            return Err(KafkaError::InvalidPartitions);
        }
        Ok(())
    }
}

/// The id of the topic `name` that was `created` at a position.
///
/// The name is part of it, since a restored log issues positions again. The first bits are fixed:
/// Kafka reserves small ids, and its tools take one whose text begins with `-` for a flag.
pub fn topic_id(name: &str, created: Position) -> TopicId {
    const PREFIX: i64 = 0x3228_0000 << 32;
    let hash = i64::from(murmur2(name.as_bytes())) & 0xffff_ffff;
    TopicId(PREFIX | hash, created.0.cast_signed())
}
