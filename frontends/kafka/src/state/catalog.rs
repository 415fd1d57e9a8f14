//! The catalogue: topics, front ends, and consumer groups with their offsets. A replicated object.
//! Pure.
//!
//! - KAFKA-4 The generations of a group only rise. Its members and offsets are those that the
//!   coordinator of the newest generation has written. A commit does not count if its front end
//!   timed out after receiving it: the client may have committed later offsets elsewhere.
//! - KAFKA-12 After a request to create a topic was refused, only another such request creates it.
//!   On first use it would get the defaults, which may delete what its owner meant to keep.
//! - KAFKA-49 A deletion, however late, never hits a later topic of the same name.

mod consumers;
mod offsets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object};
use milonga_wire::{ClusterId, Position, SpaceClass};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(crate) use self::offsets::PendingOffset;
use crate::protocol::error::KafkaError;
use crate::protocol::messages::groups::ConsumerSubscription;
use crate::protocol::topic_id::{TopicId, TopicKey};
use crate::state::consumer_group::{ConsumerGroup, GroupChange};
use crate::state::partitioner::murmur2;
use crate::state::settings::{CHANGES, is_retention};
use crate::state::time_marks::{TimeMark, TimeMarks};

/// Partitions of one topic.
pub(crate) const PARTITIONS_MAX: i32 = 10_000;
/// Partitions of all topics. Each cleanup lists them, and so do responses with metadata.
pub(crate) const TOTAL_PARTITIONS_MAX: i64 = 200_000;
/// Bytes of the longest name of a topic. Kafka allows 249; names of objects are limited, too.
pub(crate) const TOPIC_BYTES_MAX: usize = 200;

/// Refused topics that are remembered.
const REFUSED_MAX: usize = 100_000;

/// Stopped front ends that are listed for clients that still wait for them. Such a client has a
/// thread for each.
const STOPPED_LISTED_MAX: usize = 8;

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

/// Address under which clients reach a front end.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct BrokerAddress {
    /// Its host name or IP address.
    pub host: String,
    /// The port there.
    pub port: u16,
}

#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct BrokerEntry {
    pub(crate) address: BrokerAddress,
    /// The process that serves there.
    incarnation: u64,
    /// Position of its last heartbeat; `None` once it has stopped.
    pub(crate) renewed: Option<Position>,
    /// Position at which it last stopped, if it ever did.
    ended: Option<Position>,
}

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
    /// `None` without members.
    pub(crate) leader: Option<String>,
    pub(crate) members: Vec<SavedMember>,
    /// True if the subscriptions and assignments of the members were left out.
    pub(crate) is_abridged: bool,
}

impl SavedGeneration {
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

/// An offset that a group has committed.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct CommittedOffset {
    /// May be negative: some clients commit numbers with a special meaning.
    pub(crate) offset: i64,
    /// The leader epoch of the last record that was consumed, or -1, as the client has sent it.
    pub(crate) leader_epoch: i32,
    pub(crate) metadata: String,
}

/// Topic and number of a partition.
pub(crate) type PartitionName = (String, i32);

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct SavedGroup {
    /// Position of the last change.
    changed: Position,
    pub(crate) generation: SavedGeneration,
    /// `None` for a classic group. Shared, so that the coordinator decides without the lock.
    pub(crate) consumers: Option<Arc<ConsumerGroup>>,
    /// [`ConsumerGroup::bytes`] of `consumers`. Not stored.
    consumer_bytes: usize,
    pub(crate) offsets: BTreeMap<PartitionName, CommittedOffset>,
}

impl SavedGroup {
    /// True if it has members, of either protocol.
    fn has_members(&self) -> bool {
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
        let generation = &self.generation;
        if !generation.members.is_empty() && generation.protocol_type != "consumer" {
            return Err(KafkaError::NonEmptyGroup);
        }
        let mut subscribed = BTreeSet::new();
        if let Some(consumers) = &self.consumers {
            subscribed.extend(consumers.topics.by_name.keys().cloned());
        }
        for member in &generation.members {
            match ConsumerSubscription::parse(member.metadata(&generation.protocol)) {
                Ok(subscription) => subscribed.extend(subscription.topics),
                Err(_) => return Ok(asked),
            }
        }
        asked.retain(|topic| subscribed.contains(topic));
        Ok(asked)
    }
}

/// Update of the catalogue, as encoded in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum CatalogUpdate {
    /// Creates a topic, unless there is one of that name.
    CreateTopic {
        name: String,
        partitions: i32,
        settings: BTreeMap<String, String>,
    },
    /// Deletes the topic that was `created` at a position, and its committed offsets (KAFKA-49).
    DeleteTopic { name: String, created: Position },
    /// Raises the number of partitions.
    AddPartitions { name: String, partitions: i32 },
    /// Changes settings of a topic; `None` restores the default.
    Configure {
        name: String,
        settings: BTreeMap<String, Option<String>>,
    },
    /// Heartbeat of a front end. The first one replaces another front end at the same address.
    Join {
        address: BrokerAddress,
        incarnation: u64,
        is_start: bool,
    },
    /// Marks a front end as stopped, if its last heartbeat is still `renewed`.
    Leave { broker: i32, renewed: Position },
    /// Saves a generation of a group, if it is the newest.
    SaveGeneration {
        group: String,
        generation: SavedGeneration,
    },
    /// Replaces the id of a static member that has restarted.
    RenameMember {
        group: String,
        generation: i32,
        from: String,
        to: String,
    },
    /// Deletes a group without members, unless it was changed at or after a position.
    DeleteGroup {
        group: String,
        unchanged_since: Option<Position>,
    },
    /// Commits offsets that belong to a transaction of a producer.
    CommitTransaction {
        group: String,
        offsets: Vec<(PartitionName, PendingOffset)>,
    },
    /// Commits offsets of a group, unless the front end `broker` has stopped at or after
    /// `received`. `generation` is `None` for consumers with manual assignment. In a group of the
    /// `consumer` protocol it is the epoch of `member`.
    Commit {
        broker: i32,
        received: Position,
        group: String,
        member: String,
        generation: Option<i32>,
        offsets: Vec<(PartitionName, CommittedOffset)>,
        /// [`Catalog::newest_topic`] for the offsets. Those of newer topics are dropped.
        newest_topic: Option<Position>,
    },
    /// Notes that the creation of a topic was refused, unless the topic exists.
    RefuseTopic { name: String },
    /// Creates a topic with the default settings, unless it exists or its creation was refused.
    CreateOnUse { name: String, partitions: i32 },
    /// Makes the namespace this cluster's, unless it is. That stops all front ends and empties all
    /// groups: in a restored backup or a promoted mirror they are those of another cluster, and
    /// clients would go on to write there, or commit its offsets here (KAFKA-9).
    Adopt { cluster: ClusterId },
    /// Notes the time, by which groups and transactional ids expire.
    MarkTime(TimeMark),
    /// Deletes offsets of a group, unless a member subscribes to one of their topics.
    DeleteOffsets {
        group: String,
        partitions: Vec<PartitionName>,
    },
    /// Changes a group of the `consumer` protocol, if the live front ends are still `brokers`.
    ChangeConsumers {
        group: String,
        brokers: Vec<i32>,
        change: GroupChange,
    },
}

/// Outcome of an update that was not refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) enum CatalogOutcome {
    Applied,
    /// The outcome of [`CatalogUpdate::Join`], with the id of the front end.
    Joined {
        broker: i32,
    },
}

type CatalogResult = Result<CatalogOutcome, KafkaError>;

/// The cluster whose front ends serve a namespace.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
struct OwningCluster {
    cluster: ClusterId,
    since: Position,
}

/// The first item of a snapshot.
#[derive(Serialize, Deserialize)]
enum CatalogSnapshot {
    /// Followed by so many topics and refused topics, then by each group with its offsets.
    V1 {
        owner: Option<OwningCluster>,
        brokers: Vec<BrokerEntry>,
        topics: u64,
        refused: u64,
        times: TimeMarks,
    },
}

#[derive(Debug, Default, Eq, PartialEq)]
pub(crate) struct Catalog {
    /// `None` until the first front end starts.
    owner: Option<OwningCluster>,
    pub(crate) topics: BTreeMap<String, TopicEntry>,
    /// The names of all `topics`.
    names_by_id: BTreeMap<TopicId, String>,
    /// Topics whose creation was refused, with the position of the last refusal.
    refused: BTreeMap<String, Position>,
    /// All front ends ever registered: an address keeps its broker id.
    brokers: Vec<BrokerEntry>,
    pub(crate) groups: BTreeMap<String, SavedGroup>,
    pub(crate) times: TimeMarks,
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

    /// Live front ends, by broker id.
    pub(crate) fn brokers(&self) -> impl Iterator<Item = (i32, &BrokerAddress, Position)> {
        let all = (0..).zip(&self.brokers);
        all.filter_map(|(id, broker)| Some((id, &broker.address, broker.renewed?)))
    }

    /// Front ends that stopped since a position, the latest first.
    pub(crate) fn stopped_brokers(&self, since: Position) -> Vec<(i32, &BrokerAddress)> {
        let all = (0..).zip(&self.brokers);
        let mut ended: Vec<_> = all
            .filter(|(_, broker)| broker.renewed.is_none() && broker.ended >= Some(since))
            .collect();
        ended.sort_unstable_by_key(|(_, broker)| std::cmp::Reverse(broker.ended));
        ended.truncate(STOPPED_LISTED_MAX);
        ended
            .into_iter()
            .map(|(id, broker)| (id, &broker.address))
            .collect()
    }

    /// Number of the last saved generation of a group.
    pub(crate) fn generation_of(&self, group: &str) -> Option<i32> {
        self.groups.get(group).map(|group| group.generation.number)
    }

    /// The position since which the namespace is this cluster's; `None` if it is not.
    pub(crate) fn adopted_by(&self, cluster: ClusterId) -> Option<Position> {
        self.owner
            .filter(|owner| owner.cluster == cluster)
            .map(|owner| owner.since)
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

    /// Checks that a topic may be created on first use (KAFKA-12). Clients wait for an unknown one.
    pub(crate) fn check_not_refused(&self, name: &str) -> Result<(), KafkaError> {
        if self.refused.contains_key(name) {
            return Err(KafkaError::UnknownTopic);
        }
        Ok(())
    }

    fn adopt(&mut self, at: Position, cluster: ClusterId) {
        if self.adopted_by(cluster).is_some() {
            return;
        }
        self.owner = Some(OwningCluster { cluster, since: at });
        for broker in &mut self.brokers {
            if broker.renewed.take().is_some() {
                broker.ended = Some(at);
            }
        }
        for group in self.groups.values_mut() {
            if group.has_members() {
                group.consumers = group.consumers.take().map(|it| Arc::new(it.emptied(at)));
                group.consumer_bytes = 0;
                group.generation = SavedGeneration {
                    number: group.generation.number.saturating_add(1),
                    protocol_type: group.generation.protocol_type.clone(),
                    ..SavedGeneration::default()
                };
                group.changed = at;
            }
        }
    }

    fn create(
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

    fn refuse(&mut self, at: Position, name: String) {
        if !self.topics.contains_key(&name) {
            self.refused.insert(name, at);
        }
        if self.refused.len() > REFUSED_MAX {
            let oldest = self.refused.values().min().copied();
            self.refused.retain(|_, refused| Some(*refused) != oldest);
        }
    }

    fn topic(&mut self, name: &str) -> Result<&mut TopicEntry, KafkaError> {
        self.topics.get_mut(name).ok_or(KafkaError::UnknownTopic)
    }

    fn join(
        &mut self,
        at: Position,
        address: BrokerAddress,
        incarnation: u64,
        is_start: bool,
    ) -> CatalogResult {
        let known = self
            .brokers
            .iter()
            .position(|known| known.address == address);
        let number = known.unwrap_or(self.brokers.len());
        if let Some(known) = self.brokers.get(number)
            && known.incarnation != incarnation
            && known.renewed.is_some()
            && !is_start
        {
            return Err(KafkaError::NotCoordinator);
        }
        let broker = BrokerEntry {
            address,
            incarnation,
            renewed: Some(at),
            ended: None,
        };
        match self.brokers.get_mut(number) {
            Some(known) => {
                let ended = known.ended;
                *known = BrokerEntry { ended, ..broker };
            }
            None => self.brokers.push(broker),
        }
        Ok(CatalogOutcome::Joined {
            broker: i32::try_from(number).unwrap_or(i32::MAX),
        })
    }

    fn leave(&mut self, at: Position, broker: i32, renewed: Position) {
        let broker = usize::try_from(broker)
            .ok()
            .and_then(|number| self.brokers.get_mut(number));
        if let Some(broker) = broker.filter(|broker| broker.renewed == Some(renewed)) {
            broker.renewed = None;
            broker.ended = Some(at);
        }
    }

    fn save(
        &mut self,
        at: Position,
        group: String,
        generation: SavedGeneration,
    ) -> Result<(), KafkaError> {
        self.check_no_consumer_members(&group)?;
        let saved = self.groups.entry(group).or_default();
        // A repeated request changes nothing.
        if generation.number <= saved.generation.number && generation != saved.generation {
            return Err(KafkaError::NotCoordinator);
        }
        saved.generation = generation;
        saved.consumers = None;
        saved.consumer_bytes = 0;
        saved.changed = at;
        Ok(())
    }

    fn rename(&mut self, group: &str, generation: i32, from: &str, to: &str) {
        let saved = self
            .groups
            .get_mut(group)
            .map(|group| &mut group.generation);
        let Some(saved) = saved.filter(|saved| saved.number == generation) else {
            return;
        };
        for member in saved.members.iter_mut().filter(|member| member.id == from) {
            to.clone_into(&mut member.id);
        }
        if saved.leader.as_deref() == Some(from) {
            saved.leader = Some(to.to_owned());
        }
    }

    fn commit(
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
        saved.offsets.extend(offsets);
        saved.changed = at;
        Ok(())
    }

    fn commit_transaction(
        &mut self,
        at: Position,
        group: String,
        mut offsets: Vec<(PartitionName, PendingOffset)>,
    ) {
        offsets.retain(|((topic, _), it)| self.has_topic_as_of(topic, it.as_of));
        let saved = self.groups.entry(group).or_default();
        saved
            .offsets
            .extend(offsets.into_iter().map(|(name, it)| (name, it.offset)));
        saved.changed = at;
    }

    fn delete_offsets(&mut self, group: &str, names: &[PartitionName]) -> Result<(), KafkaError> {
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
        }
        Ok(())
    }

    fn delete_group(&mut self, group: &str, since: Option<Position>) -> Result<(), KafkaError> {
        let saved = self.groups.get(group).ok_or(KafkaError::GroupNotFound)?;
        let is_changed = since.is_some_and(|since| saved.changed >= since);
        if is_changed || saved.has_members() {
            return Err(KafkaError::NonEmptyGroup);
        }
        self.groups.remove(group);
        Ok(())
    }
}

impl Object for Catalog {
    const KIND: &'static str = "kafka";
    /// Groups and offsets stay in the memory of all front ends, and may use a nearly full disk.
    const UPDATE_BYTES_MAX: usize = 8 << 20;
    type Update = CatalogUpdate;
    type Outcome = CatalogResult;

    fn apply(&mut self, at: Position, update: CatalogUpdate) -> CatalogResult {
        match update {
            CatalogUpdate::CreateTopic {
                name,
                partitions,
                settings,
            } => self.create(at, name, partitions, settings)?,
            CatalogUpdate::Adopt { cluster } => self.adopt(at, cluster),
            CatalogUpdate::MarkTime(mark) => self.times.add(mark),
            CatalogUpdate::RefuseTopic { name } => self.refuse(at, name),
            CatalogUpdate::CreateOnUse { name, partitions } => {
                self.check_not_refused(&name)?;
                self.create(at, name, partitions, BTreeMap::new())?;
            }
            CatalogUpdate::DeleteTopic { name, created } => {
                let known = self.names_by_id.remove(&topic_id(&name, created));
                self.topics.remove(&known.ok_or(KafkaError::UnknownTopic)?);
                for group in self.groups.values_mut() {
                    group.offsets.retain(|(topic, _), _| *topic != name);
                }
            }
            CatalogUpdate::AddPartitions { name, partitions } => {
                let topic = self.topic(&name)?;
                topic.check_growth(partitions)?;
                topic.partitions = partitions;
            }
            CatalogUpdate::Configure { name, settings } => {
                let topic = self.topic(&name)?;
                for (setting, value) in settings {
                    match value {
                        Some(value) => topic.settings.insert(setting, value),
                        None => topic.settings.remove(&setting),
                    };
                }
            }
            CatalogUpdate::Join {
                address,
                incarnation,
                is_start,
            } => return self.join(at, address, incarnation, is_start),
            CatalogUpdate::Leave { broker, renewed } => self.leave(at, broker, renewed),
            CatalogUpdate::SaveGeneration { group, generation } => {
                self.save(at, group, generation)?;
            }
            CatalogUpdate::RenameMember {
                group,
                generation,
                from,
                to,
            } => self.rename(&group, generation, &from, &to),
            CatalogUpdate::Commit {
                broker,
                received,
                group,
                member,
                generation,
                mut offsets,
                newest_topic,
            } => {
                let mut all = (0..).zip(&self.brokers);
                if all.any(|(id, it)| id == broker && it.ended >= Some(received)) {
                    return Err(KafkaError::NotCoordinator);
                }
                // The group would skip the first records of the next topic with that name.
                let as_of = newest_topic.unwrap_or(at);
                offsets.retain(|((topic, _), _)| self.has_topic_as_of(topic, as_of));
                self.commit(at, group, (&member, generation), offsets)?;
            }
            CatalogUpdate::DeleteGroup {
                group,
                unchanged_since,
            } => self.delete_group(&group, unchanged_since)?,
            CatalogUpdate::ChangeConsumers {
                group,
                brokers,
                change,
            } => self.change_consumers(at, group, &brokers, change)?,
            CatalogUpdate::DeleteOffsets { group, partitions } => {
                self.delete_offsets(&group, &partitions)?;
            }
            CatalogUpdate::CommitTransaction { group, offsets } => {
                self.commit_transaction(at, group, offsets);
            }
        }
        Ok(CatalogOutcome::Applied)
    }

    fn space(update: &CatalogUpdate) -> SpaceClass {
        let frees_space = matches!(update, CatalogUpdate::DeleteTopic { .. })
            || matches!(update, CatalogUpdate::Configure { settings, .. } if settings.keys().any(|it| is_retention(it)));
        if frees_space {
            SpaceClass::Reserve
        } else {
            SpaceClass::Essential
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&CatalogSnapshot::V1 {
            owner: self.owner,
            times: self.times.clone(),
            brokers: self.brokers.clone(),
            topics: self.topics.len() as u64,
            refused: self.refused.len() as u64,
        });
        self.topics.iter().for_each(|topic| to.write(&topic));
        self.refused.iter().for_each(|topic| to.write(&topic));
        for (name, group) in &self.groups {
            to.write(&(
                name,
                group.changed,
                &group.generation,
                group.consumers.as_deref(),
                group.offsets.len() as u64,
            ));
            group.offsets.iter().for_each(|offset| to.write(&offset));
        }
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let CatalogSnapshot::V1 {
            owner,
            times,
            brokers,
            topics,
            refused,
        } = from.read_required()?;
        let topics: BTreeMap<String, TopicEntry> = read_entries(from, topics)?;
        let ids = topics.iter().map(|(name, it)| (it.id(name), name.clone()));
        let mut restored = Self {
            owner,
            times,
            brokers,
            names_by_id: ids.collect(),
            topics,
            refused: read_entries(from, refused)?,
            groups: BTreeMap::new(),
        };
        while let Some((name, changed, generation, consumers, offsets)) =
            from.read::<(String, _, _, Option<ConsumerGroup>, u64)>()?
        {
            let group = SavedGroup {
                changed,
                generation,
                consumer_bytes: consumers.as_ref().map_or(0, ConsumerGroup::bytes),
                consumers: consumers.map(Arc::new),
                offsets: read_entries(from, offsets)?,
            };
            restored.groups.insert(name, group);
        }
        Ok(restored)
    }
}

/// Reads so many items of a snapshot, each a key and its value.
fn read_entries<K: DeserializeOwned + Ord, V: DeserializeOwned>(
    from: &mut ImageReader,
    count: u64,
) -> Result<BTreeMap<K, V>, ImageError> {
    (0..count).map(|_| from.read_required()).collect()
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

#[cfg(test)]
mod tests {
    use super::CatalogOutcome::{Applied, Joined};
    use super::*;

    fn generation(number: i32, members: &[&str]) -> SavedGeneration {
        let member = |id: &&str| SavedMember {
            id: (*id).to_owned(),
            instance: None,
            client: String::new(),
            host: String::new(),
            session_ms: 0,
            rebalance_ms: 0,
            protocols: vec![],
            assignment: Bytes::new(),
        };
        SavedGeneration {
            number,
            members: members.iter().map(member).collect(),
            ..SavedGeneration::default()
        }
    }

    fn save(catalog: &mut Catalog, generation: SavedGeneration) -> CatalogResult {
        let group = "g".to_owned();
        catalog.apply(
            Position(1),
            CatalogUpdate::SaveGeneration { group, generation },
        )
    }

    fn commit(catalog: &mut Catalog, generation: Option<i32>, offset: i64) -> CatalogResult {
        let committed = CommittedOffset {
            offset,
            leader_epoch: -1,
            metadata: String::new(),
        };
        let _ = catalog.create(Position(0), "t".to_owned(), 1, BTreeMap::new());
        let update = CatalogUpdate::Commit {
            broker: 0,
            received: Position(1),
            group: "g".to_owned(),
            member: String::new(),
            generation,
            offsets: vec![(("t".to_owned(), 0), committed)],
            newest_topic: None,
        };
        catalog.apply(Position(1), update)
    }

    /// KAFKA-4: a coordinator that was replaced can change nothing.
    #[test]
    fn only_the_newest_generation_counts() {
        let mut catalog = Catalog::default();
        assert_eq!(commit(&mut catalog, None, 3), Ok(Applied));
        assert_eq!(save(&mut catalog, generation(2, &["a"])), Ok(Applied));
        assert_eq!(save(&mut catalog, generation(2, &["a"])), Ok(Applied));
        assert_eq!(
            save(&mut catalog, generation(2, &["b"])),
            Err(KafkaError::NotCoordinator)
        );
        assert_eq!(
            save(&mut catalog, generation(1, &[])),
            Err(KafkaError::NotCoordinator)
        );
        assert_eq!(
            commit(&mut catalog, Some(1), 4),
            Err(KafkaError::IllegalGeneration)
        );
        assert_eq!(
            commit(&mut catalog, None, 4),
            Err(KafkaError::UnknownMember)
        );
        assert_eq!(commit(&mut catalog, Some(2), -2), Ok(Applied));
        assert_eq!(catalog.groups["g"].offsets[&("t".to_owned(), 0)].offset, -2);
        let delete = |since| CatalogUpdate::DeleteGroup {
            group: "g".to_owned(),
            unchanged_since: since,
        };
        assert_eq!(
            catalog.apply(Position(2), delete(None)),
            Err(KafkaError::NonEmptyGroup)
        );
        save(&mut catalog, generation(3, &[])).unwrap();
        let unchanged = Some(Position(1));
        assert_eq!(
            catalog.apply(Position(3), delete(unchanged)),
            Err(KafkaError::NonEmptyGroup)
        );
        assert_eq!(
            catalog.apply(Position(4), delete(Some(Position(2)))),
            Ok(Applied)
        );
    }

    #[test]
    fn a_front_end_keeps_its_number_and_ends_only_if_it_is_silent() {
        let mut catalog = Catalog::default();
        let join = |catalog: &mut Catalog, at, port| {
            let host = "h".to_owned();
            let join = CatalogUpdate::Join {
                address: BrokerAddress { host, port },
                incarnation: port.into(),
                is_start: at == 1,
            };
            catalog.apply(Position(at), join)
        };
        assert_eq!(join(&mut catalog, 1, 1), Ok(Joined { broker: 0 }));
        assert_eq!(join(&mut catalog, 2, 2), Ok(Joined { broker: 1 }));
        assert_eq!(join(&mut catalog, 3, 1), Ok(Joined { broker: 0 }));
        let leave = |broker, renewed| CatalogUpdate::Leave {
            broker,
            renewed: Position(renewed),
        };
        catalog.apply(Position(4), leave(0, 1)).unwrap();
        catalog.apply(Position(5), leave(1, 2)).unwrap();
        let running: Vec<i32> = catalog.brokers().map(|(id, ..)| id).collect();
        assert_eq!(running, [0]);
        let ended = |since| catalog.stopped_brokers(Position(since)).len();
        assert_eq!((ended(5), ended(6)), (1, 0));
        assert_eq!(join(&mut catalog, 6, 2), Ok(Joined { broker: 1 }));

        // Another process at the same address takes the place of the one before.
        let other = |is_start| CatalogUpdate::Join {
            address: BrokerAddress {
                host: "h".to_owned(),
                port: 2,
            },
            incarnation: 9,
            is_start,
        };
        assert!(catalog.apply(Position(7), other(false)).is_err());
        assert_eq!(
            catalog.apply(Position(8), other(true)),
            Ok(Joined { broker: 1 })
        );
        assert_eq!(join(&mut catalog, 9, 2), Err(KafkaError::NotCoordinator));
        catalog.apply(Position(10), leave(1, 8)).unwrap();
        assert_eq!(join(&mut catalog, 11, 2), Ok(Joined { broker: 1 }));
    }

    /// KAFKA-9: front ends that start together each append an adoption.
    #[test]
    fn only_an_adoption_by_another_cluster_removes_front_ends_and_members() {
        let mut catalog = Catalog::default();
        let [original, copy] = [1, 2].map(|byte| ClusterId([byte; 16]));
        catalog.adopt(Position(0), original);
        let address = BrokerAddress {
            host: "h".to_owned(),
            port: 1,
        };
        catalog.join(Position(1), address, 5, true).unwrap();
        save(&mut catalog, generation(2, &["a"])).unwrap();

        for (cluster, at, since, left) in [(original, 2, 0, 1), (copy, 3, 3, 0)] {
            catalog.adopt(Position(at), cluster);
            assert_eq!(catalog.adopted_by(cluster), Some(Position(since)));
            assert_eq!(catalog.brokers().count(), left);
            assert_eq!(catalog.used_groups().len(), left);
        }
        assert_eq!(catalog.generation_of("g"), Some(3));
    }

    /// O2.
    #[test]
    fn a_snapshot_holds_everything() {
        let mut catalog = Catalog::default();
        let address = BrokerAddress {
            host: "h".to_owned(),
            port: 1,
        };
        let join = CatalogUpdate::Join {
            address,
            incarnation: 5,
            is_start: true,
        };
        catalog.adopt(Position(0), ClusterId([1; 16]));
        catalog.apply(Position(1), join).unwrap();
        for name in ["t", "u"] {
            let create = CatalogUpdate::CreateTopic {
                name: name.to_owned(),
                partitions: 3,
                settings: BTreeMap::from([("retention.ms".to_owned(), "1".to_owned())]),
            };
            catalog.apply(Position(2), create).unwrap();
        }
        commit(&mut catalog, None, 3).unwrap();
        save(&mut catalog, generation(2, &["a"])).unwrap();
        let mut image = ImageWriter::default();
        catalog.snapshot(&mut image);
        let restored = Catalog::restore(&mut ImageReader::new(image.finish().0)).unwrap();
        assert_eq!(restored, catalog);
    }

    #[test]
    fn names_of_topics_are_those_of_kafka() {
        for valid in ["a", "orders.v2", "A_b-9"] {
            assert_eq!(check_topic_name(valid), Ok(()));
        }
        for invalid in ["", ".", "..", "a/b", "ü", &"a".repeat(201)] {
            assert_eq!(check_topic_name(invalid), Err(KafkaError::InvalidTopic));
        }
    }
}
