//! The members of a share group and the topics that it reads, as the catalogue keeps them. Pure.
//!
//! Several members may read one partition, so none has to wait for another to give it up. The
//! assignments are therefore not stored: they follow from the members and topics of each epoch.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::topics::error::KafkaError;
use crate::topics::groups::consumer_group::{JOINING, LEAVING};
use crate::topics::groups::group_state::GroupState;
use crate::topics::records::partitioner::murmur2;
use crate::topics::topic_entry::{PartitionName, TopicEntry};

const MEMBERS_MAX: usize = 1_000;
/// Limit of [`ShareGroup::bytes`].
const GROUP_BYTES_MAX: usize = 32 << 20;
/// Bytes that count for a group, for a member, and for a partition, which has an object.
const ENTRY_BYTES: usize = 512;
/// Bytes that count for a text besides its length.
const TEXT_BYTES: usize = 32;

/// The topics that exist, by name.
type Topics = BTreeMap<String, TopicEntry>;
/// The numbers of a member's partitions, by topic.
pub type ShareAssignment<'a> = BTreeMap<&'a str, Vec<i32>>;

/// A member of a share group.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ShareMember {
    /// The member's `client.rack`.
    pub rack: Option<String>,
    /// The client id of the member.
    pub client: String,
    /// The address from which the member has connected.
    pub host: String,
    /// The topics that the member subscribes to, which need not exist.
    pub topics: BTreeSet<String>,
}

/// The heartbeat of a member. `None` stands for a value that has not changed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ShareHeartbeat {
    /// The id of the member.
    pub member: String,
    /// The last epoch that the member was told, or [`JOINING`] or [`LEAVING`].
    pub epoch: i32,
    /// The member's `client.rack`.
    pub rack: Option<String>,
    /// The client id of the member.
    pub client: String,
    /// The address from which the member has connected.
    pub host: String,
    /// The topics that the member subscribes to.
    pub topics: Option<BTreeSet<String>>,
}

/// The beginning of a group's progress in a partition. Each has an object of its own (KAFKA-53).
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ShareOrigin {
    /// Position of the subscription or the reset.
    pub since: Position,
    /// `None` leaves it to `share.auto.offset.reset`, at the first fetch.
    pub offset: Option<u64>,
}

impl ShareOrigin {
    /// The number of `offsets` that a group has to read before its first fetch; `None` if that
    /// fetch decides.
    pub fn lag(&self, offsets: Range<u64>) -> Option<u64> {
        Some(offsets.end.saturating_sub(self.offset?.max(offsets.start)))
    }
}

/// A topic in which a group has offsets.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct SharedTopic {
    /// Position at which the topic was created.
    pub created: Position,
    /// The origin in each partition, by its number.
    pub partitions: Vec<ShareOrigin>,
}

/// Change of a share group, as encoded in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ShareGroupChange {
    /// Adds, changes or removes a member, and adds the new partitions of its topics to the group.
    Heartbeat(ShareHeartbeat),
    /// Removes members that have become silent.
    Expire(Vec<String>),
    /// Resets start offsets, except in topics that were created after `newest_topic`.
    Reset {
        /// The new start offsets; `None` leaves one to `share.auto.offset.reset`.
        offsets: Vec<(PartitionName, Option<u64>)>,
        /// Position at which the newest of the named topics was created.
        newest_topic: Position,
    },
    /// Forgets the progress in these topics.
    Forget(Vec<String>),
}

impl ShareGroupChange {
    pub(crate) fn removes_member(&self) -> bool {
        match self {
            Self::Heartbeat(heartbeat) => heartbeat.epoch == LEAVING,
            Self::Expire(_) => true,
            Self::Reset { .. } | Self::Forget(_) => false,
        }
    }
}

/// The members of a share group, and its origins in the topics that it reads.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct ShareGroup {
    /// Rises whenever the assignments may change.
    pub epoch: i32,
    /// The members, by id.
    pub members: BTreeMap<String, ShareMember>,
    /// The topics in which the group has offsets, by name.
    pub topics: BTreeMap<String, SharedTopic>,
}

impl ShareGroup {
    /// The state that tools show: empty or stable.
    pub fn state(&self) -> GroupState {
        if self.members.is_empty() {
            GroupState::Empty
        } else {
            GroupState::Stable
        }
    }

    pub(crate) fn check_empty(&self) -> Result<(), KafkaError> {
        self.members
            .is_empty()
            .then_some(())
            .ok_or(KafkaError::NonEmptyGroup)
    }

    /// Checks a heartbeat, and returns true if it has to go into the log.
    ///
    /// # Errors
    /// [`KafkaError::UnknownMember`] or [`KafkaError::FencedMemberEpoch`].
    pub fn is_changed_by(
        &self,
        beat: &ShareHeartbeat,
        topics: &Topics,
    ) -> Result<bool, KafkaError> {
        let member = self.member_after(beat)?;
        let is_current = |name: &String| {
            let known = self.topics.get(name).map(|it| it.partitions.len());
            known == topics.get(name).map(count_partitions)
        };
        Ok(beat.epoch == LEAVING
            || self.members.get(&beat.member) != Some(&member)
            || !member.topics.iter().all(is_current))
    }

    /// This group after the change at a position.
    ///
    /// # Errors
    /// Those of [`Self::is_changed_by`]; [`KafkaError::GroupTooLarge`];
    /// [`KafkaError::NonEmptyGroup`] for a change of offsets while the group has members.
    pub fn changed(
        &self,
        at: Position,
        change: ShareGroupChange,
        topics: &Topics,
    ) -> Result<Self, KafkaError> {
        let mut next = self.clone();
        match change {
            ShareGroupChange::Heartbeat(beat) => {
                let member = self.member_after(&beat)?;
                if beat.epoch == LEAVING {
                    next.members.remove(&beat.member);
                } else {
                    for topic in member
                        .topics
                        .iter()
                        .filter_map(|it| topics.get_key_value(it))
                    {
                        next.add_partitions(at, topic);
                    }
                    next.members.insert(beat.member, member);
                }
            }
            ShareGroupChange::Expire(silent) => next.members.retain(|id, _| !silent.contains(id)),
            ShareGroupChange::Reset {
                offsets,
                newest_topic,
            } => {
                self.check_empty()?;
                for ((name, number), offset) in offsets {
                    if let Some(topic) = topics.get_key_value(&name)
                        && topic.1.created <= newest_topic
                        && let Ok(number) = usize::try_from(number)
                        && let Some(origin) = next.add_partitions(at, topic).get_mut(number)
                    {
                        *origin = ShareOrigin { since: at, offset };
                    }
                }
            }
            ShareGroupChange::Forget(names) => {
                self.check_empty()?;
                for name in &names {
                    next.topics.remove(name);
                }
            }
        }

        if next != *self {
            next.raise_epoch();
        }

        let fits = next.members.len() <= MEMBERS_MAX && next.bytes() <= GROUP_BYTES_MAX;
        fits.then_some(next).ok_or(KafkaError::GroupTooLarge)
    }

    pub(crate) fn raise_epoch(&mut self) {
        // Kafka counts the empty group as epoch 1.
        self.epoch = self.epoch.max(1).saturating_add(1);
    }

    /// The partitions of the members that `is_wanted` selects by id. The subscribers of a topic get
    /// its partitions in turn, until each has one and each partition has a member.
    pub fn assign(&self, is_wanted: impl Fn(&str) -> bool) -> BTreeMap<&str, ShareAssignment<'_>> {
        let mut subscribers: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (id, member) in &self.members {
            for name in &member.topics {
                subscribers.entry(name).or_default().push(id);
            }
        }

        let mut all: BTreeMap<_, ShareAssignment<'_>> = BTreeMap::new();
        for (name, mut ids) in subscribers {
            let Some(count) = self.topics.get(name).map(|it| it.partitions.len()) else {
                continue;
            };

            // The partitions that are left over go to other members in each topic.
            let shift = murmur2(name.as_bytes()) as usize % ids.len();
            ids.rotate_left(shift);
            let turns = (0..).take(count).cycle().zip(ids.iter().cycle());
            for (number, id) in turns
                .take(count.max(ids.len()))
                .filter(|(_, id)| is_wanted(id))
            {
                all.entry(*id)
                    .or_default()
                    .entry(name)
                    .or_default()
                    .push(number);
            }
        }
        all
    }

    /// An estimate of its memory that is the same on every machine.
    pub fn bytes(&self) -> usize {
        let texts = self.members.iter().flat_map(|(id, it)| {
            [id, &it.client, &it.host]
                .into_iter()
                .chain(&it.rack)
                .chain(&it.topics)
        });
        let partitions: usize = self.topics.values().map(|it| it.partitions.len()).sum();
        let entries = 1 + self.members.len() + partitions;
        entries * ENTRY_BYTES + texts.map(|it| TEXT_BYTES + it.len()).sum::<usize>()
    }

    fn member_after(&self, beat: &ShareHeartbeat) -> Result<ShareMember, KafkaError> {
        let mut member = if beat.epoch == JOINING {
            ShareMember {
                client: beat.client.clone(),
                host: beat.host.clone(),
                ..ShareMember::default()
            }
        } else {
            let known = self.members.get(&beat.member);
            known.ok_or(KafkaError::UnknownMember)?.clone()
        };
        if beat.epoch > self.epoch {
            return Err(KafkaError::FencedMemberEpoch);
        }

        if beat.rack.is_some() {
            member.rack.clone_from(&beat.rack);
        }
        if let Some(topics) = &beat.topics {
            member.topics.clone_from(topics);
        }
        Ok(member)
    }

    /// Enters all partitions of a topic. Those that were added while the group knew the topic begin
    /// at offset 0, so that it misses none of their records.
    fn add_partitions(
        &mut self,
        since: Position,
        (name, topic): (&String, &TopicEntry),
    ) -> &mut [ShareOrigin] {
        let offset = self.topics.contains_key(name).then_some(0);
        let shared = self.topics.entry(name.clone()).or_insert(SharedTopic {
            created: topic.created,
            partitions: vec![],
        });
        shared
            .partitions
            .resize(count_partitions(topic), ShareOrigin { since, offset });
        &mut shared.partitions
    }
}

fn count_partitions(topic: &TopicEntry) -> usize {
    usize::try_from(topic.partitions).unwrap_or_default()
}
