//! The topics in the catalogue, and their names. Pure.
//!
//! - KAFKA-12 After a request to create a topic was refused, only another such request creates it.
//!   On first use it would get the defaults, which may delete what its owner meant to keep.
//! - KAFKA-49 A deletion, however late, never hits a later topic of the same name.

use std::collections::BTreeMap;

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::Catalog;
use crate::protocol::error::KafkaError;
use crate::protocol::topic_id::{TopicId, TopicKey};
use crate::state::partitioner::murmur2;
use crate::state::settings::CHANGES;

/// Partitions of one topic.
pub(crate) const PARTITIONS_MAX: i32 = 10_000;
/// Partitions of all topics. Each cleanup lists them, and so do responses with metadata.
pub(crate) const TOTAL_PARTITIONS_MAX: i64 = 200_000;
/// Bytes of the longest name of a topic. Kafka allows 249; names of objects are limited, too.
pub(crate) const TOPIC_BYTES_MAX: usize = 200;

/// Refused topics that are remembered.
const REFUSED_MAX: usize = 100_000;

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct TopicEntry {
    /// Position at which it was created: another topic of that name has another one.
    pub(crate) created: Position,
    pub(crate) partitions: i32,
    /// Settings that differ from the defaults.
    pub(crate) settings: BTreeMap<String, String>,
}

impl TopicEntry {
    /// The id of this topic, whose name is `name`.
    pub(crate) fn id(&self, name: &str) -> TopicId {
        topic_id(name, self.created)
    }

    /// Checks that it may be given more partitions, so many in all.
    pub(crate) fn check_growth(&self, partitions: i32) -> Result<(), KafkaError> {
        // A new partition of a change feed would not know the last change fed.
        if partitions <= self.partitions || self.settings.contains_key(CHANGES) {
            return Err(KafkaError::InvalidPartitions);
        }
        Ok(())
    }
}

impl Catalog {
    /// The name and the entry of the topic that a client has named.
    pub(crate) fn find_topic(&self, key: &TopicKey) -> Result<(&str, &TopicEntry), KafkaError> {
        let name = match key {
            TopicKey::Name(name) => name,
            TopicKey::Id(id) => self.names_by_id.get(id).ok_or(KafkaError::UnknownTopicId)?,
        };
        let found = self.topics.get_key_value(name);
        let (name, topic) = found.ok_or(KafkaError::UnknownTopic)?;
        Ok((name, topic))
    }

    /// Checks that a topic may be created on first use (KAFKA-12). Clients wait for an unknown one.
    pub(crate) fn check_not_refused(&self, name: &str) -> Result<(), KafkaError> {
        if self.refused.contains_key(name) {
            return Err(KafkaError::UnknownTopic);
        }
        Ok(())
    }

    pub(super) fn create(
        &mut self,
        created: Position,
        name: String,
        partitions: i32,
        settings: BTreeMap<String, String>,
    ) -> Result<(), KafkaError> {
        if self.topics.contains_key(&name) {
            return Err(KafkaError::TopicExists);
        }
        let topic = TopicEntry {
            created,
            partitions,
            settings,
        };
        self.refused.remove(&name);
        self.names_by_id.insert(topic.id(&name), name.clone());
        self.topics.insert(name, topic);
        Ok(())
    }

    pub(super) fn refuse(&mut self, at: Position, name: String) {
        if !self.topics.contains_key(&name) {
            self.refused.insert(name, at);
        }
        if self.refused.len() > REFUSED_MAX {
            let oldest = self.refused.values().min().copied();
            self.refused.retain(|_, refused| Some(*refused) != oldest);
        }
    }

    pub(super) fn topic(&mut self, name: &str) -> Result<&mut TopicEntry, KafkaError> {
        self.topics.get_mut(name).ok_or(KafkaError::UnknownTopic)
    }
}

/// The id of the topic `name` that was `created` at a position.
///
/// The name is part of it, since a restored log issues positions again. The first bits are fixed:
/// Kafka reserves small ids, and its tools take one whose text begins with `-` for a flag.
pub(crate) fn topic_id(name: &str, created: Position) -> TopicId {
    const PREFIX: i64 = 0x3228_0000 << 32;
    let hash = i64::from(murmur2(name.as_bytes())) & 0xffff_ffff;
    TopicId(PREFIX | hash, created.0.cast_signed())
}

/// Name of a partition, unique among all topics.
pub(crate) fn name_of(topic: &str, partition: i32) -> String {
    format!("{topic}/{partition}")
}

/// Name of the object that holds a partition. Another topic of the same name has others.
pub(crate) fn object_of(
    front_ends: &str,
    topic: &str,
    partition: i32,
    created: Position,
) -> String {
    format!("{front_ends}/{topic}/{partition}@{created}")
}

/// Name of the parent of a topic's partitions.
pub(crate) fn folder_of(front_ends: &str, topic: &str, created: Position) -> String {
    format!("{front_ends}/{topic}@{}", created.0)
}

/// Checks the name of a new topic, by Kafka's rules.
pub(crate) fn check_topic_name(name: &str) -> Result<(), KafkaError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_valid = (1..=TOPIC_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !matches!(name, "." | "..");
    is_valid.then_some(()).ok_or(KafkaError::InvalidTopic)
}
