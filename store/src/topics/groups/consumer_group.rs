//! A group of the `consumer` protocol, as the catalogue keeps it. Pure.
//!
//! The coordinator computes a target for each member. Heartbeats then move the members there, each
//! at its own pace:
//!
//! ```text
//! member a              coordinator              member b
//!    ◀── gives up p ────────┤                        │
//!    ├── no longer has p ──▶│                        │
//!    ◀── the next epoch ────┼── p, the next epoch ──▶│
//! ```
//! `heartbeat.rs` decides, and its result is a [`GroupChange`] for the log. Only the times of
//! heartbeats (`deadlines.rs`) are lost with a coordinator.
//!
//! - KAFKA-35 A partition is held by one member of a group at most. Another gets it only after that
//!   one has reported giving it up, has left, or was removed.
//! - KAFKA-36 A member is told only what the log has. A change counts only on the state that it was
//!   decided on, and while the front ends, and so the coordinator, are the same.
//! - KAFKA-37 A heartbeat that changes nothing appends nothing.
//! - KAFKA-38 A commit counts if it has its member's epoch, or an older one since which the member
//!   has held the partition.
//!
//! Source: KIP-848; KIP-1251 for older epochs.

pub mod assignors;
mod classic_members;
pub mod deadlines;
pub mod heartbeat;
mod migration;
pub mod patterns;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::topics::error::KafkaError;
use crate::topics::groups::consumer_group::assignors::Assignor;
use crate::topics::groups::consumer_group::patterns::PatternMatches;
use crate::topics::groups::group_state::GroupState;
use crate::topics::names::TopicId;

/// The epoch with which a member joins.
pub const JOINING: i32 = 0;
/// The epoch with which a member leaves.
pub const LEAVING: i32 = -1;
/// The epoch of a static member that has stopped, and keeps its partitions for its next start.
pub const AWAY: i32 = -2;

/// Bytes that count for a member, besides its texts and partitions.
const MEMBER_BYTES: usize = 512;
/// Bytes that count for a partition in a set, and for a text besides its length.
const ENTRY_BYTES: usize = 32;

/// Topic id and number of a partition.
pub type PartitionId = (TopicId, i32);
/// Partitions of any topics.
pub type PartitionSet = BTreeSet<PartitionId>;

/// The settings of a member on which the targets depend.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Subscription {
    /// The topics that the member has named, which need not exist.
    pub names: BTreeSet<String>,
    /// A regular expression for the names of further topics.
    pub pattern: Option<String>,
    /// The assignor that the member asks for.
    pub assignor: Option<Assignor>,
}

/// A member of a [`ConsumerGroup`].
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ConsumerMember {
    /// The `group.instance.id` of a static member.
    pub instance: Option<String>,
    /// The member's `client.rack`.
    pub rack: Option<String>,
    /// The client id of the member.
    pub client: String,
    /// The address from which the member has connected.
    pub host: String,
    /// Its time for giving up partitions.
    pub rebalance_ms: u32,
    /// The topics and the assignor that the member wants.
    pub subscription: Subscription,
    /// The epoch of the group that the member has reached, or [`AWAY`].
    pub epoch: i32,
    /// The epoch in the heartbeat that last moved it. It still has that if the response was lost.
    pub(crate) previous_epoch: i32,
    /// The partitions that it may consume, each with the epoch in which it got it.
    pub assigned: BTreeMap<PartitionId, i32>,
    /// The partitions that it must give up, each with the epoch in which it got it.
    pub revoking: BTreeMap<PartitionId, i32>,
    /// `None` if it speaks the `consumer` protocol.
    pub classic: Option<ClassicDetails>,
}

/// The part of a member that only the classic protocol has.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ClassicDetails {
    session_ms: u32,
    /// Assignment protocols, the preferred one first, each with the member's metadata.
    protocols: Vec<(String, Bytes)>,
    /// It was taken over from a classic generation, and has not joined since.
    is_inherited: bool,
}

impl ConsumerMember {
    /// True if it may have a generation above its epoch: one that was never saved, and so gave it
    /// no partitions.
    fn is_inherited(&self) -> bool {
        self.classic.as_ref().is_some_and(|it| it.is_inherited)
    }

    /// The epoch since which it holds a partition, if it does.
    fn holds_since(&self, partition: &PartitionId) -> Option<i32> {
        self.assigned
            .get(partition)
            .or(self.revoking.get(partition))
            .copied()
    }
}

/// The topics for which the targets were computed.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct SubscribedTopics {
    /// Id and number of partitions of each that exists.
    pub by_name: BTreeMap<String, (TopicId, i32)>,
    /// The topics that each pattern of the members matches.
    pub matches: PatternMatches,
}

impl SubscribedTopics {
    /// The names that a subscription covers. Some may occur twice, or have no topic.
    fn names_in<'a>(&'a self, subscription: &'a Subscription) -> impl Iterator<Item = &'a String> {
        let matched = subscription
            .pattern
            .as_ref()
            .and_then(|it| self.matches.get(it));
        subscription
            .names
            .iter()
            .chain(matched.into_iter().flatten())
    }
}

/// A group whose coordinator assigns the partitions.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ConsumerGroup {
    /// Position of the last change; `None` for a group that is not saved yet.
    revision: Option<Position>,
    /// The number of the classic generation that it has succeeded.
    last_generation: i32,
    /// Rises whenever the targets are computed.
    pub epoch: i32,
    /// The members, by id.
    pub members: BTreeMap<String, ConsumerMember>,
    /// The partitions that each member is to have in the end.
    pub targets: BTreeMap<String, PartitionSet>,
    /// The topics for which the targets were computed.
    pub topics: SubscribedTopics,
}

/// The difference between two states of a group, as encoded in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupChange {
    /// The revision that it was decided on.
    base: Option<Position>,
    epoch: i32,
    /// `None` removes an entry, here and in `targets`.
    members: Vec<(String, Option<ConsumerMember>)>,
    targets: Vec<(String, Option<PartitionSet>)>,
    topics: Option<SubscribedTopics>,
}

impl GroupChange {
    pub(crate) fn removes_member(&self) -> bool {
        self.members.iter().any(|(_, member)| member.is_none())
    }
}

impl ConsumerGroup {
    /// The group without members that succeeds a classic generation, saved at `revision`.
    pub(crate) fn succeeding(last_generation: i32, revision: Option<Position>) -> Self {
        Self {
            revision,
            last_generation,
            ..Self::default()
        }
    }

    /// The change that makes `next` of this group, if they differ.
    fn change_to(&self, next: &Self) -> Option<GroupChange> {
        (self != next).then(|| GroupChange {
            base: self.revision,
            epoch: next.epoch,
            members: differences(&self.members, &next.members),
            targets: differences(&self.targets, &next.targets),
            topics: (self.topics != next.topics).then(|| next.topics.clone()),
        })
    }

    /// Applies a change, unless the group has changed since it was decided (KAFKA-36).
    ///
    /// # Errors
    /// [`KafkaError::NotCoordinator`] if the group has changed.
    pub fn apply(&mut self, at: Position, change: GroupChange) -> Result<(), KafkaError> {
        if change.base != self.revision {
            return Err(KafkaError::NotCoordinator);
        }
        self.revision = Some(at);
        self.epoch = change.epoch;
        patch(&mut self.members, change.members);
        patch(&mut self.targets, change.targets);
        if let Some(topics) = change.topics {
            self.topics = topics;
        }
        Ok(())
    }

    /// This group after all members were removed at a position.
    pub(crate) fn emptied(&self, at: Position) -> Self {
        Self {
            revision: Some(at),
            epoch: self.epoch.saturating_add(1),
            last_generation: self.last_generation.saturating_add(1),
            ..Self::default()
        }
    }

    /// An estimate of its memory that is the same on every machine. Partitions count as held from
    /// the time that they are in a target, so a member that is admitted can get its share.
    pub fn bytes(&self) -> usize {
        let of_text = |text: &String| ENTRY_BYTES + text.len();
        let (mut bytes, mut held) = (0, 0);
        for (id, member) in &self.members {
            let texts = [id, id, &member.client, &member.host].into_iter();
            let texts = texts.chain(&member.instance).chain(&member.rack);
            let texts = texts
                .chain(&member.subscription.names)
                .chain(&member.subscription.pattern);
            bytes += MEMBER_BYTES + texts.map(of_text).sum::<usize>();
            let protocols = member.classic.iter().flat_map(|it| &it.protocols);
            bytes += protocols
                .map(|(name, it)| of_text(name) + it.len())
                .sum::<usize>();
            held += member.assigned.len() + member.revoking.len();
        }

        let SubscribedTopics { by_name, matches } = &self.topics;
        let topics = by_name
            .keys()
            .chain(matches.keys())
            .chain(matches.values().flatten());
        let targeted: usize = self.targets.values().map(BTreeSet::len).sum();
        bytes + topics.map(of_text).sum::<usize>() + ENTRY_BYTES * (targeted + held.max(targeted))
    }

    /// The state that tools show.
    pub fn state(&self) -> GroupState {
        let is_at_target = |(id, member): (&String, &ConsumerMember)| {
            member.epoch == self.epoch && member.assigned.keys().eq(self.target_of(id))
        };
        if self.members.is_empty() {
            GroupState::Empty
        } else if self.members.iter().all(is_at_target) {
            GroupState::Stable
        } else {
            GroupState::Reconciling
        }
    }

    /// The partitions that a member is to have in the end; none for an unknown member.
    pub fn target_of(&self, id: &str) -> &PartitionSet {
        static NONE: PartitionSet = PartitionSet::new();
        self.targets.get(id).unwrap_or(&NONE)
    }

    /// The assignor that most members ask for.
    pub fn assignor(&self) -> Assignor {
        let votes = |assignor| {
            let members = self.members.values();
            members
                .filter(|it| it.subscription.assignor == Some(assignor))
                .count()
        };
        if votes(Assignor::Range) > votes(Assignor::Uniform) {
            Assignor::Range
        } else {
            Assignor::Uniform
        }
    }

    /// The id of the member with this `group.instance.id`.
    fn static_member(&self, instance: &str) -> Option<&String> {
        let mut members = self.members.iter();
        members.find_map(|(id, it)| (it.instance.as_deref() == Some(instance)).then_some(id))
    }

    /// Checks that a member may commit offsets of some partitions (KAFKA-38).
    pub(crate) fn check_commit(
        &self,
        (id, epoch): (&str, i32),
        mut partitions: impl Iterator<Item = PartitionId>,
    ) -> Result<(), KafkaError> {
        let member = self.members.get(id).ok_or(KafkaError::UnknownMember)?;
        let was_held = |it| member.holds_since(&it).is_some_and(|since| since <= epoch);
        let is_valid = member.epoch != AWAY
            && (epoch == member.epoch || (epoch < member.epoch && partitions.all(was_held)));
        if is_valid || (epoch > member.epoch && member.is_inherited()) {
            Ok(())
        } else if member.classic.is_some() {
            Err(KafkaError::IllegalGeneration)
        } else {
            Err(KafkaError::StaleMemberEpoch)
        }
    }

    /// Checks that a member which reads offsets has its current epoch.
    ///
    /// # Errors
    /// [`KafkaError::UnknownMember`] or [`KafkaError::StaleMemberEpoch`].
    pub fn check_fetch(&self, id: &str, epoch: i32) -> Result<(), KafkaError> {
        let member = self.members.get(id).ok_or(KafkaError::UnknownMember)?;
        (epoch == member.epoch)
            .then_some(())
            .ok_or(KafkaError::StaleMemberEpoch)
    }
}

fn differences<V: Clone + PartialEq>(
    old: &BTreeMap<String, V>,
    new: &BTreeMap<String, V>,
) -> Vec<(String, Option<V>)> {
    let removed = old.keys().filter(|id| !new.contains_key(*id));
    let changed = new.iter().filter(|(id, value)| old.get(*id) != Some(value));
    let ids = removed.chain(changed.map(|(id, _)| id));
    ids.map(|id| (id.clone(), new.get(id).cloned())).collect()
}

fn patch<V>(entries: &mut BTreeMap<String, V>, differences: Vec<(String, Option<V>)>) {
    for (id, value) in differences {
        match value {
            Some(value) => entries.insert(id, value),
            None => entries.remove(&id),
        };
    }
}
