//! The catalogue: topics, front ends, and consumer groups with their offsets. A replicated object.
//! Pure.

mod brokers;
mod condition;
mod consumers;
mod division;
mod expiry;
mod group_expiry;
mod group_settings;
mod groups;
mod image;
mod offsets;
mod saved_group;
mod shares;
#[cfg(test)]
mod tests;
mod topics;
mod usage;

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_objects::retention::Pauses;
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object, ObjectPart, PartVersion};
use milonga_wire::{ClusterId, Position, SpaceClass};
use serde::{Deserialize, Serialize};

pub use self::brokers::{
    BrokerAddress, BrokerDescription, BrokerEntry, BrokerListener, InvalidAddress, ListedBroker,
};
pub(crate) use self::condition::CatalogCondition;
pub use self::condition::GroupPartition;
pub use self::division::{TopicLeaders, WorkDivision};
pub use self::group_expiry::GroupExpiry;
pub use self::offsets::{METADATA_BYTES_MAX, PendingOffset, check_metadata};
pub use self::saved_group::{CommittedOffset, SavedGeneration, SavedGroup, SavedMember};
use self::shares::ShareGroupTable;
pub use self::shares::ShareName;
pub use self::topics::{
    PARTITIONS_MAX, TOPIC_BYTES_MAX, TOTAL_PARTITIONS_MAX, check_topic_name, folder_of, name_of,
    object_of,
};
pub use self::usage::ENTRY_BYTES;
pub(crate) use self::usage::offset_bytes;
use crate::settings::{Configurable, SettingTable, SettingUpdate};
use crate::topics::config::group_settings::GivenSettings;
use crate::topics::config::settings::is_retention;
use crate::topics::error::KafkaError;
use crate::topics::groups::consumer_group::GroupChange;
use crate::topics::groups::share::group::ShareGroupChange;
use crate::topics::names::TopicId;
use crate::topics::time_marks::{TimeMark, TimeMarks};
pub use crate::topics::topic_entry::{PartitionName, TopicEntry, topic_id};

/// Update of the catalogue, as encoded in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CatalogUpdate {
    /// Creates a topic, unless there is one of that name.
    CreateTopic {
        /// The name of the topic.
        name: String,
        /// The number of partitions.
        partitions: i32,
        /// The checked settings, by name.
        settings: BTreeMap<String, String>,
    },
    /// Deletes the topic that was `created` at a position, and its committed offsets (KAFKA-49).
    DeleteTopic {
        /// The name of the topic.
        name: String,
        /// Position at which the topic was created.
        created: Position,
    },
    /// Raises the number of partitions.
    AddPartitions {
        /// The name of the topic.
        name: String,
        /// The new total.
        partitions: i32,
    },
    /// Changes settings of a topic; `None` restores the default.
    Configure {
        /// The name of the topic.
        name: String,
        /// The new values, by name.
        settings: BTreeMap<String, Option<String>>,
    },
    /// Heartbeat of a front end. The first one replaces another front end at the same address.
    Join {
        /// The address that clients are told.
        address: BrokerAddress,
        /// Tells this process from others that have served at the address.
        incarnation: u64,
        /// True for the first heartbeat of the process.
        is_start: bool,
    },
    /// Marks a front end as stopped, if its last heartbeat is still `renewed`.
    Leave {
        /// The id of the front end.
        broker: i32,
        /// Position of the last heartbeat that the writer has seen.
        renewed: Position,
    },
    /// Saves a generation of a group, if it is the newest.
    SaveGeneration {
        /// The name of the group.
        group: String,
        /// The members and their assignments.
        generation: SavedGeneration,
    },
    /// Replaces the id of a static member that has restarted.
    RenameMember {
        /// The name of the group.
        group: String,
        /// [`SavedGeneration::origin`] at the coordinator.
        origin: Option<Position>,
        /// The member's id before its restart.
        from: String,
        /// The member's new id.
        to: String,
    },
    /// Deletes a group without members, unless it was changed at or after a position.
    DeleteGroup {
        /// The name of the group.
        group: String,
        /// The position from which on a change keeps the group; `None` if no change does.
        unchanged_since: Option<Position>,
    },
    /// Commits offsets that belong to a transaction of a producer.
    CommitTransaction {
        /// The name of the group.
        group: String,
        /// The offset for each partition.
        offsets: Vec<(PartitionName, PendingOffset)>,
    },
    /// Commits offsets of a group, unless the front end `broker` has stopped at or after
    /// `received`. `generation` is `None` for consumers with manual assignment. In a group of the
    /// `consumer` protocol it is the epoch of `member`.
    Commit {
        /// The id of the front end that received the request.
        broker: i32,
        /// A position that the log had reached when the request arrived.
        received: Position,
        /// The name of the group.
        group: String,
        /// The id of the member.
        member: String,
        /// The generation or epoch that the member has named.
        generation: Option<i32>,
        /// The offset for each partition.
        offsets: Vec<(PartitionName, CommittedOffset)>,
        /// [`Catalog::newest_topic`] for the offsets. Those of newer topics are dropped.
        newest_topic: Option<Position>,
    },
    /// Notes that the creation of a topic was refused, unless the topic exists.
    RefuseTopic {
        /// The name of the topic.
        name: String,
    },
    /// Creates a topic with the default settings, unless it exists or its creation was refused.
    CreateOnUse {
        /// The name of the topic.
        name: String,
        /// The number of partitions.
        partitions: i32,
    },
    /// Makes the namespace this cluster's, unless it is. That stops all front ends and empties all
    /// groups: in a restored backup or a promoted mirror they are those of another cluster, and
    /// clients would go on to write there, or commit its offsets here (KAFKA-9).
    Adopt {
        /// The cluster that takes the namespace over.
        cluster: ClusterId,
    },
    /// Notes the time, by which groups and transactional ids expire.
    MarkTime(TimeMark),
    /// Deletes offsets of a group, unless a member subscribes to one of their topics.
    DeleteOffsets {
        /// The name of the group.
        group: String,
        /// The partitions whose offsets are deleted.
        partitions: Vec<PartitionName>,
    },
    /// Changes a group of the `consumer` protocol, if the live front ends are still `brokers`.
    ChangeConsumers {
        /// The name of the group.
        group: String,
        /// [`Catalog::broker_ids`] when the change was decided.
        brokers: Vec<i32>,
        /// The coordinator's decision.
        change: GroupChange,
    },
    /// Changes settings of a group; `None` restores the default (KAFKA-60).
    ConfigureGroup {
        /// The name of the group.
        group: String,
        /// The new values, by name.
        settings: BTreeMap<String, Option<String>>,
    },
    /// Changes a share group. A member or an offset creates it.
    ChangeShareGroup {
        /// The name of the group.
        group: String,
        /// The change of members or offsets.
        change: ShareGroupChange,
    },
    /// Notes that the same record adds offsets to a transaction, and creates their group.
    AnnounceOffsets {
        /// The name of the group.
        group: String,
        /// The partitions whose offsets are added.
        partitions: Vec<PartitionName>,
    },
    /// Deletes all groups without members that were not changed at or after a position.
    ExpireGroups {
        /// The position from which on a change keeps a group.
        unchanged_since: Position,
        /// Also deletes all share groups without members. Their last use is not recorded.
        with_shares: bool,
    },
    /// Commits an offset within a transaction of the store, also while the group has members.
    SetOffset(GroupPartition, i64),
    /// Stores a setting for all front ends.
    ConfigureNamespace(SettingUpdate),
    /// Like [`CatalogUpdate::Join`], which only logs of feature level 1 have, with all listeners.
    JoinDescribed {
        /// The address of the listener `default`.
        address: BrokerAddress,
        /// Tells this process from others that have served at the address.
        incarnation: u64,
        /// True for the first heartbeat of the process.
        is_start: bool,
        /// The listeners and the rack.
        description: BrokerDescription,
    },
    /// Like [`CatalogUpdate::MarkTime`], and notes that no front end has served since the last mark
    /// (R17). Needs [`FeatureLevel::PAUSES`](milonga_wire::FeatureLevel::PAUSES).
    MarkTimeAfterPause(TimeMark),
    /// Like [`CatalogUpdate::ExpireGroups`], but can keep the groups with an offset that a
    /// transaction has committed (KAFKA-95). Needs
    /// [`FeatureLevel::OFFSET_RETENTION`](milonga_wire::FeatureLevel::OFFSET_RETENTION).
    ExpirePlainGroups(GroupExpiry),
}

impl CatalogUpdate {
    /// The classic or `consumer` group that this update may create (KAFKA-54).
    fn saved_group(&self) -> Option<&str> {
        match self {
            Self::SaveGeneration { group, .. }
            | Self::Commit { group, .. }
            | Self::AnnounceOffsets { group, .. }
            | Self::SetOffset(GroupPartition { group, .. }, _)
            | Self::ChangeConsumers { group, .. } => Some(group),
            _ => None,
        }
    }
}

/// Outcome of an update that was not refused.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum CatalogOutcome {
    /// The update took place, and has no result.
    Applied,
    /// The outcome of a heartbeat, with the id of the front end.
    Joined {
        /// The id of the front end.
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

/// The topics, front ends and groups of a namespace.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct Catalog {
    /// `None` until the first front end starts.
    owner: Option<OwningCluster>,
    /// The topics, by name.
    pub topics: BTreeMap<String, TopicEntry>,
    /// The names of all `topics`.
    names_by_id: BTreeMap<TopicId, String>,
    /// Topics whose creation was refused, with the position of the last refusal.
    refused: BTreeMap<String, Position>,
    /// All front ends ever registered: an address keeps its broker id.
    brokers: Vec<BrokerEntry>,
    /// Follows from `brokers`.
    division: Arc<WorkDivision>,
    /// The classic and `consumer` groups, by name.
    pub groups: BTreeMap<String, SavedGroup>,
    /// The share groups.
    pub shares: ShareGroupTable,
    /// The groups that were given settings.
    pub configured_groups: BTreeMap<String, GivenSettings>,
    /// The times at which the log had reached some positions.
    pub times: TimeMarks,
    pauses: Pauses,
    settings: SettingTable,
}

impl Catalog {
    /// The position since which the namespace is this cluster's; `None` if it is not.
    pub fn adopted_by(&self, cluster: ClusterId) -> Option<Position> {
        self.owner
            .filter(|owner| owner.cluster == cluster)
            .map(|owner| owner.since)
    }

    /// The bytes that the deletion of a group frees. One with members cannot be deleted.
    fn deletable_bytes(&self, name: &str) -> usize {
        if let Ok(group) = self.shares.find(name)
            && group.members.is_empty()
        {
            return group.bytes();
        }

        let empty = self.groups.get(name).filter(|group| !group.has_members());
        let offsets = empty.into_iter().flat_map(|group| &group.offsets);
        offsets
            .map(|((topic, _), offset)| topic.len() + size_of_val(offset) + offset.metadata.len())
            .sum()
    }

    fn grow(&mut self, name: &str, partitions: i32) -> Result<(), KafkaError> {
        let topic = self.topic(name)?;
        topic.check_growth(partitions)?;
        topic.partitions = partitions;
        Ok(())
    }

    fn delete_topic(&mut self, name: &str, created: Position) -> Result<(), KafkaError> {
        let known = self.names_by_id.remove(&topic_id(name, created));
        self.topics.remove(&known.ok_or(KafkaError::UnknownTopic)?);

        self.shares.remove_topic(name);
        for group in self.groups.values_mut() {
            group.offsets.retain(|(topic, _), _| topic != name);
            group.orders.retain(|(topic, _), _| topic != name);
        }
        Ok(())
    }

    fn adopt(&mut self, at: Position, cluster: ClusterId) {
        if self.adopted_by(cluster).is_some() {
            return;
        }

        self.owner = Some(OwningCluster { cluster, since: at });
        self.shares.remove_members();
        for broker in &mut self.brokers {
            if broker.renewed.take().is_some() {
                broker.ended = Some(at);
            }
        }
        self.divide_work();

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
                group.revision = Some(at);
            }
        }
    }
}

impl Configurable for Catalog {
    fn settings(&self) -> &SettingTable {
        &self.settings
    }

    fn update_for(update: SettingUpdate) -> CatalogUpdate {
        CatalogUpdate::ConfigureNamespace(update)
    }
}

impl Object for Catalog {
    const KIND: &'static str = "kafka";
    /// Groups and offsets stay in the memory of all front ends, and may use a nearly full disk.
    const UPDATE_BYTES_MAX: usize = 8 << 20;
    type Update = CatalogUpdate;
    type Outcome = CatalogResult;

    fn apply(&mut self, at: Position, update: CatalogUpdate) -> CatalogResult {
        if let Some(group) = update.saved_group() {
            self.shares.check_absent(group)?;
        }

        match update {
            CatalogUpdate::CreateTopic {
                name,
                partitions,
                settings,
            } => self.create(at, name, partitions, settings)?,
            CatalogUpdate::Adopt { cluster } => self.adopt(at, cluster),
            CatalogUpdate::MarkTime(mark) => self.mark_time(mark, false),
            CatalogUpdate::MarkTimeAfterPause(mark) => self.mark_time(mark, true),
            CatalogUpdate::RefuseTopic { name } => self.refuse(at, name),
            CatalogUpdate::CreateOnUse { name, partitions } => {
                self.check_not_refused(&name)?;
                self.create(at, name, partitions, BTreeMap::new())?;
            }
            CatalogUpdate::DeleteTopic { name, created } => self.delete_topic(&name, created)?,
            CatalogUpdate::AddPartitions { name, partitions } => self.grow(&name, partitions)?,
            CatalogUpdate::Configure { name, settings } => self.configure_topic(&name, settings)?,
            CatalogUpdate::Join {
                address,
                incarnation,
                is_start,
            } => return self.join(at, address, incarnation, is_start, None),
            CatalogUpdate::JoinDescribed {
                address,
                incarnation,
                is_start,
                description,
            } => return self.join(at, address, incarnation, is_start, Some(description)),
            CatalogUpdate::Leave { broker, renewed } => self.leave(at, broker, renewed),
            CatalogUpdate::SaveGeneration { group, generation } => {
                self.save(at, group, generation)?;
            }
            CatalogUpdate::RenameMember {
                group,
                origin,
                from,
                to,
            } => self.rename(at, &group, origin, (&from, &to))?,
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
            CatalogUpdate::ConfigureGroup { group, settings } => {
                self.configure_group(group, settings)?;
            }
            CatalogUpdate::ChangeShareGroup { group, change } => {
                self.change_share_group(at, &group, change)?;
            }
            CatalogUpdate::DeleteOffsets { group, partitions } => {
                self.delete_offsets(&group, &partitions)?;
            }
            CatalogUpdate::CommitTransaction { group, offsets } => {
                self.commit_transaction(at, &group, offsets);
            }
            CatalogUpdate::AnnounceOffsets { group, partitions } => {
                self.announce_offsets(at, group, partitions);
            }
            CatalogUpdate::ExpireGroups {
                unchanged_since,
                with_shares,
            } => self.expire_groups(GroupExpiry::of_all(unchanged_since, with_shares))?,
            CatalogUpdate::ExpirePlainGroups(expiry) => self.expire_groups(expiry)?,
            CatalogUpdate::SetOffset(name, offset) => self.set_offset(at, name, offset),
            CatalogUpdate::ConfigureNamespace(update) => self.settings.apply(update),
        }
        Ok(CatalogOutcome::Applied)
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        part.condition_version(|all: Vec<CatalogCondition>| all.iter().all(|it| self.meets(it)))
    }

    fn space(update: &CatalogUpdate) -> SpaceClass {
        let frees_space = match update {
            CatalogUpdate::DeleteTopic { .. }
            | CatalogUpdate::DeleteGroup { .. }
            | CatalogUpdate::ExpireGroups { .. }
            | CatalogUpdate::ExpirePlainGroups(_)
            // Without marks a full disk would pass for a pause, and no record would expire.
            | CatalogUpdate::MarkTime(_)
            | CatalogUpdate::MarkTimeAfterPause(_)
            | CatalogUpdate::DeleteOffsets { .. } => true,
            CatalogUpdate::Configure { settings, .. } => settings.keys().any(|it| is_retention(it)),
            // A group is deleted only after its members have left.
            CatalogUpdate::SaveGeneration { generation, .. } => generation.members.is_empty(),
            CatalogUpdate::ChangeConsumers { change, .. } => change.removes_member(),
            CatalogUpdate::ChangeShareGroup { change, .. } => change.removes_member(),
            CatalogUpdate::ConfigureGroup { settings, .. } => {
                settings.values().all(Option::is_none)
            }
            _ => false,
        };

        // Topics are deleted through a front end, so one must be able to start.
        let is_start = matches!(
            update,
            CatalogUpdate::Join { is_start: true, .. }
                | CatalogUpdate::JoinDescribed { is_start: true, .. }
                | CatalogUpdate::Adopt { .. }
        );

        if frees_space || is_start {
            SpaceClass::Reserve
        } else {
            SpaceClass::Essential
        }
    }

    fn freed_bytes(&self, update: &CatalogUpdate) -> Option<u64> {
        match update {
            CatalogUpdate::DeleteGroup { group, .. } => Some(self.deletable_bytes(group) as u64),
            CatalogUpdate::DeleteOffsets { .. } | CatalogUpdate::ConfigureGroup { .. } => Some(0),
            _ => None,
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        self.write_image(to);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        Self::read_image(from)
    }
}
