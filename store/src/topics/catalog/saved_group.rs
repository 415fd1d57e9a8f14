//! A classic or `consumer` group as the catalogue keeps it, with its offsets. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::PartitionName;
use crate::topics::error::KafkaError;
use crate::topics::groups::consumer_group::ConsumerGroup;
use crate::topics::groups::consumer_protocol::ConsumerSubscription;

/// A member of a group, as its coordinator saves it.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct SavedMember {
    /// The id that the coordinator gave the member.
    pub id: String,
    /// The `group.instance.id` of a static member, which survives restarts.
    pub instance: Option<String>,
    /// The client id of the member.
    pub client: String,
    /// The address from which the member has connected.
    pub host: String,
    /// Time without a heartbeat after which the member is removed.
    pub session_ms: u32,
    /// Time that the member asks for in each phase of a rebalance.
    pub rebalance_ms: u32,
    /// Assignment protocols, the preferred one first, each with the member's metadata.
    pub protocols: Vec<(String, Bytes)>,
    /// The member's assignment, in the encoding of its protocol type.
    pub assignment: Bytes,
}

impl SavedMember {
    /// Time without a heartbeat after which it is removed.
    pub fn session(&self) -> Duration {
        Duration::from_millis(self.session_ms.into())
    }

    /// True if the member supports this assignment protocol.
    pub fn knows(&self, protocol: &str) -> bool {
        self.protocols.iter().any(|(known, _)| known == protocol)
    }

    /// Its protocols, each with the topics that a consumer's metadata begins with.
    pub fn subscriptions(&self) -> Vec<(&str, Option<BTreeSet<String>>)> {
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

    /// The member's metadata for a protocol; empty if it does not support that.
    pub fn metadata(&self, protocol: &str) -> Bytes {
        let found = self.protocols.iter().find(|(known, _)| known == protocol);
        found.map_or_default(|(_, bytes)| bytes.clone())
    }
}

/// The members of one generation of a group.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct SavedGeneration {
    /// The generation id, which rises with each rebalance.
    pub number: i32,
    /// The kind of the members, such as `consumer` or `connect`.
    pub protocol_type: String,
    /// The assignment protocol that was elected.
    pub protocol: String,
    /// `None` without members, and after a downgrade, until the members have rebalanced.
    pub leader: Option<String>,
    /// The members with their assignments.
    pub members: Vec<SavedMember>,
    /// True if the subscriptions and assignments of the members were left out.
    pub(crate) is_abridged: bool,
    /// Position of the group's last change under the `consumer` protocol (KAFKA-63).
    pub origin: Option<Position>,
}

impl SavedGeneration {
    /// Like [`SavedGroup::subscribed_among`], for these members.
    ///
    /// # Errors
    /// [`KafkaError::NonEmptyGroup`] if the members are not consumers.
    pub fn subscribed_among(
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
    pub fn abridged(mut self) -> Self {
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

/// A classic or `consumer` group with its committed offsets.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct SavedGroup {
    /// Position of the last change.
    pub(super) changed: Position,
    /// The last saved generation, which has no members under the `consumer` protocol.
    pub generation: SavedGeneration,
    /// Position of the last change of `generation` (KAFKA-61).
    pub(super) revision: Option<Position>,
    /// `None` for a classic group. Shared, so that the coordinator decides without the lock.
    pub consumers: Option<Arc<ConsumerGroup>>,
    /// [`ConsumerGroup::bytes`] of `consumers`. Not stored.
    pub(super) consumer_bytes: usize,
    /// The committed offsets, by partition.
    pub offsets: BTreeMap<PartitionName, CommittedOffset>,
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
    pub fn subscribed_among(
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

/// An offset that a group has committed.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct CommittedOffset {
    /// May be negative: some clients commit numbers with a special meaning.
    pub offset: i64,
    /// The leader epoch of the last record that was consumed, or -1, as the client has sent it.
    pub leader_epoch: i32,
    /// The text that the client has stored with the offset.
    pub metadata: String,
}

/// The history of an offset that a transaction has named. It is deleted with the offset.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct OffsetOrder {
    /// Pending offsets that were added below this position have been deleted.
    pub(super) announced: Position,
    /// Pending offsets that were added below this position have been deleted or replaced.
    pub(super) replaced: Position,
}
