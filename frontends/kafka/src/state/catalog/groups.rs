//! The groups in the catalogue, with their classic generations and their offsets. Pure.
//!
//! - KAFKA-4 The generations of a group only rise. Its members and offsets are those that the
//!   coordinator of the newest generation has written. A commit does not count if its front end
//!   timed out after receiving it: the client may have committed later offsets elsewhere.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::offsets::OffsetOrder;
use super::{Catalog, CommittedOffset, PartitionName};
use crate::protocol::error::KafkaError;
use crate::protocol::messages::groups::ConsumerSubscription;
use crate::state::consumer_group::ConsumerGroup;

/// A member of a group, as its coordinator saves it.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedMember {
    pub(crate) id: String,
    /// The `group.instance.id` of a static member, which survives restarts.
    pub(crate) instance: Option<String>,
    pub(crate) client: String,
    pub(crate) host: String,
    pub(crate) session_ms: u32,
    pub(crate) rebalance_ms: u32,
    /// Assignment protocols, the preferred one first, each with the member's metadata.
    pub(crate) protocols: Vec<(String, Bytes)>,
    pub(crate) assignment: Bytes,
}

impl SavedMember {
    /// Time without a heartbeat after which it is removed.
    pub(crate) fn session(&self) -> Duration {
        Duration::from_millis(self.session_ms.into())
    }

    pub(crate) fn knows(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|(known, _)| known == protocol)
    }

    /// Its protocols, each with the topics that a consumer's metadata begins with.
    pub(crate) fn subscriptions(&self) -> Vec<(&str, Option<BTreeSet<String>>)> {
        self.protocols
            .iter()
            .map(|(name, metadata)| {
                let subscription = ConsumerSubscription::parse(metadata.clone()).ok();
                (
                    name.as_str(),
                    subscription.map(|it| BTreeSet::from_iter(it.topics)),
                )
            })
            .collect()
    }

    pub(crate) fn metadata(&self, protocol: &str) -> Bytes {
        let found = self.protocols.iter().find(|(known, _)| known == protocol);
        found.map(|(_, bytes)| bytes.clone()).unwrap_or_default()
    }
}

/// The members of one generation of a group.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct SavedGeneration {
    pub(crate) number: i32,
    pub(crate) protocol_type: String,
    pub(crate) protocol: String,
    /// `None` without members, and after a downgrade, until the members have rebalanced.
    pub(crate) leader: Option<String>,
    pub(crate) members: Vec<SavedMember>,
    /// True if the subscriptions and assignments of the members were left out.
    pub(crate) is_abridged: bool,
    /// Position of the group's last change under the `consumer` protocol (KAFKA-63).
    pub(crate) origin: Option<Position>,
}

impl SavedGeneration {
    /// Like [`SavedGroup::subscribed_among`], for these members.
    pub(crate) fn subscribed_among(
        &self,
        mut asked: BTreeSet<String>,
    ) -> Result<BTreeSet<String>, KafkaError> {
        if !self.members.is_empty() && self.protocol_type != "consumer" {
            return Err(KafkaError::NonEmptyGroup);
        }
        let mut subscribed = BTreeSet::new();
        for member in &self.members {
            // A member that has just joined may not know the protocol of the last generation.
            let first = member
                .protocols
                .first()
                .map(|(_, metadata)| metadata.clone());
            match ConsumerSubscription::parse(first.unwrap_or_default()) {
                Ok(subscription) => subscribed.extend(subscription.topics),
                Err(_) => return Ok(asked),
            }
        }
        asked.retain(|topic| subscribed.contains(topic));
        Ok(asked)
    }

    /// This generation without subscriptions and assignments, for a group too large for one record.
    pub(crate) fn abridged(mut self) -> Self {
        self.is_abridged = true;
        for member in &mut self.members {
            member.assignment.clear();
            for (_, metadata) in &mut member.protocols {
                metadata.clear();
            }
        }
        self
    }
}

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct SavedGroup {
    /// Position of the last change.
    pub(super) changed: Position,
    pub(crate) generation: SavedGeneration,
    /// Position of the last change of `generation` (KAFKA-61).
    pub(super) revision: Option<Position>,
    /// `None` for a classic group. Shared, so that the coordinator decides without the lock.
    pub(crate) consumers: Option<Arc<ConsumerGroup>>,
    /// [`ConsumerGroup::bytes`] of `consumers`. Not stored.
    pub(super) consumer_bytes: usize,
    pub(crate) offsets: BTreeMap<PartitionName, CommittedOffset>,
    /// For the partitions whose offsets a transaction has named (KAFKA-70).
    pub(super) orders: BTreeMap<PartitionName, OffsetOrder>,
}

impl SavedGroup {
    /// True if it has members, of either protocol.
    pub(super) fn has_members(&self) -> bool {
        !self.generation.members.is_empty()
            || self
                .consumers
                .as_ref()
                .is_some_and(|it| !it.members.is_empty())
    }

    /// The topics among `asked` whose offsets a member may still need.
    ///
    /// # Errors
    /// [`KafkaError::NonEmptyGroup`] if the group has members that are not consumers.
    pub(crate) fn subscribed_among(
        &self,
        mut asked: BTreeSet<String>,
    ) -> Result<BTreeSet<String>, KafkaError> {
        let Some(consumers) = &self.consumers else {
            return self.generation.subscribed_among(asked);
        };
        asked.retain(|topic| consumers.topics.by_name.contains_key(topic));
        Ok(asked)
    }
}

impl Catalog {
    /// Number of the last saved generation of a group.
    pub(crate) fn generation_of(&self, group: &str) -> Option<i32> {
        self.groups.get(group).map(|group| group.generation.number)
    }

    /// Groups with members.
    pub(crate) fn used_groups(&self) -> Vec<String> {
        let used = self
            .groups
            .iter()
            .filter(|(_, group)| !group.generation.members.is_empty());
        used.map(|(name, _)| name.clone()).collect()
    }

    /// Groups without members that were not changed since a position.
    pub(crate) fn unused_groups(&self, since: Position) -> Vec<String> {
        let unused = self
            .groups
            .iter()
            .filter(|(_, group)| !group.has_members() && group.changed < since);
        unused.map(|(name, _)| name.clone()).collect()
    }

    pub(super) fn save(
        &mut self,
        at: Position,
        group: String,
        generation: SavedGeneration,
    ) -> Result<(), KafkaError> {
        if !self.is_classic_since(&group, generation.origin) {
            return Err(KafkaError::NotCoordinator);
        }
        let saved = self.groups.entry(group).or_default();
        // A repeated request changes nothing.
        if generation.number <= saved.generation.number && generation != saved.generation {
            return Err(KafkaError::NotCoordinator);
        }
        saved.generation = generation;
        saved.revision = Some(at);
        saved.consumers = None;
        saved.consumer_bytes = 0;
        saved.changed = at;
        Ok(())
    }

    pub(super) fn rename(
        &mut self,
        at: Position,
        group: &str,
        origin: Option<Position>,
        (from, to): (&str, &str),
    ) -> Result<(), KafkaError> {
        if !self.is_classic_since(group, origin) {
            return Err(KafkaError::NotCoordinator);
        }
        let Some(group) = self.groups.get_mut(group) else {
            return Ok(());
        };
        group.revision = Some(at);
        let saved = &mut group.generation;
        for member in saved.members.iter_mut().filter(|member| member.id == from) {
            to.clone_into(&mut member.id);
        }
        if saved.leader.as_deref() == Some(from) {
            saved.leader = Some(to.to_owned());
        }
        Ok(())
    }

    pub(super) fn commit(
        &mut self,
        at: Position,
        group: String,
        (member, generation): (&str, Option<i32>),
        offsets: Vec<(PartitionName, CommittedOffset)>,
    ) -> Result<(), KafkaError> {
        if let Some(epoch) = generation {
            let names = offsets.iter().map(|(name, _)| name);
            self.check_consumer_commit(&group, (member, epoch), names)
                .transpose()?;
        }
        let saved = self.groups.entry(group).or_default();
        match generation {
            Some(number) if saved.consumers.is_none() && number != saved.generation.number => {
                return Err(KafkaError::IllegalGeneration);
            }
            None if saved.has_members() => return Err(KafkaError::UnknownMember),
            Some(_) | None => {}
        }
        for (name, offset) in offsets {
            saved.set_offset(at, name, offset);
        }
        saved.changed = at;
        Ok(())
    }

    pub(super) fn delete_offsets(
        &mut self,
        group: &str,
        names: &[PartitionName],
    ) -> Result<(), KafkaError> {
        let saved = self
            .groups
            .get_mut(group)
            .ok_or(KafkaError::GroupNotFound)?;
        let topics = names.iter().map(|(topic, _)| topic.clone()).collect();
        if !saved.subscribed_among(topics)?.is_empty() {
            return Err(KafkaError::SubscribedToTopic);
        }
        for name in names {
            saved.offsets.remove(name);
            saved.orders.remove(name);
        }
        Ok(())
    }

    pub(super) fn delete_group(
        &mut self,
        group: &str,
        since: Option<Position>,
    ) -> Result<(), KafkaError> {
        // Share groups do not expire.
        if since.is_none() && self.shares.find(group).is_ok() {
            return self.shares.delete(group);
        }
        let saved = self.groups.get(group).ok_or(KafkaError::GroupNotFound)?;
        let is_changed = since.is_some_and(|since| saved.changed >= since);
        if is_changed || saved.has_members() {
            return Err(KafkaError::NonEmptyGroup);
        }
        self.groups.remove(group);
        Ok(())
    }
}
