//! The topics in the catalogue, and their names. Pure.
//!
//! - KAFKA-12 After a request to create a topic was refused, only another such request creates it.
//!   On first use it would get the defaults, which may delete what its owner meant to keep.
//! - KAFKA-49 A deletion, however late, never hits a later topic of the same name.

use std::collections::BTreeMap;

use milonga_wire::Position;

use super::{Catalog, TopicEntry};
use crate::topics::error::KafkaError;
use crate::topics::names::TopicKey;

/// Partitions of one topic.
pub const PARTITIONS_MAX: i32 = 10_000;
/// Partitions of all topics. Each cleanup lists them, and so do responses with metadata.
pub const TOTAL_PARTITIONS_MAX: i64 = 200_000;
/// Bytes of the longest name of a topic. Kafka allows 249; names of objects are limited, too.
pub const TOPIC_BYTES_MAX: usize = 200;

/// Refused topics that are remembered.
const REFUSED_MAX: usize = 100_000;

impl Catalog {
    /// The name and the entry of the topic that a client has named.
    ///
    /// # Errors
    /// [`KafkaError::UnknownTopic`] or [`KafkaError::UnknownTopicId`].
    pub fn find_topic(&self, key: &TopicKey) -> Result<(&str, &TopicEntry), KafkaError> {
        let name = match key {
            TopicKey::Name(name) => name,
            TopicKey::Id(id) => self.names_by_id.get(id).ok_or(KafkaError::UnknownTopicId)?,
        };
        let found = self.topics.get_key_value(name);
        let (name, topic) = found.ok_or(KafkaError::UnknownTopic)?;
        Ok((name, topic))
    }

    /// Checks that a topic may be created on first use (KAFKA-12). Clients wait for an unknown one.
    ///
    /// # Errors
    /// [`KafkaError::UnknownTopic`] if its creation was refused.
    pub fn check_not_refused(&self, name: &str) -> Result<(), KafkaError> {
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

    pub(super) fn configure_topic(
        &mut self,
        name: &str,
        settings: BTreeMap<String, Option<String>>,
    ) -> Result<(), KafkaError> {
        let topic = self.topic(name)?;
        for (setting, value) in settings {
            match value {
                Some(value) => topic.settings.insert(setting, value),
                None => topic.settings.remove(&setting),
            };
        }
        Ok(())
    }

    pub(super) fn topic(&mut self, name: &str) -> Result<&mut TopicEntry, KafkaError> {
        self.topics.get_mut(name).ok_or(KafkaError::UnknownTopic)
    }
}

/// Name of a partition, unique among all topics.
pub fn name_of(topic: &str, partition: i32) -> String {
    format!("{topic}/{partition}")
}

/// Name of the object that holds a partition. Another topic of the same name has others.
pub fn object_of(namespace: &str, topic: &str, partition: i32, created: Position) -> String {
    format!("{namespace}/{topic}/{partition}@{created}")
}

/// Name of the parent of a topic's partitions.
pub fn folder_of(namespace: &str, topic: &str, created: Position) -> String {
    format!("{namespace}/{topic}@{}", created.0)
}

/// Checks the name of a new topic, by Kafka's rules.
///
/// # Errors
/// [`KafkaError::InvalidTopic`].
pub fn check_topic_name(name: &str) -> Result<(), KafkaError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let is_valid = (1..=TOPIC_BYTES_MAX).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !matches!(name, "." | "..");
    is_valid.then_some(()).ok_or(KafkaError::InvalidTopic)
}
