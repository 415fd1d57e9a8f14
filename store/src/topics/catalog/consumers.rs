//! The catalogue's rules for groups of the `consumer` protocol. Pure.
//!
//! - KAFKA-39 All members of a group are in its classic generation, or all are in its
//!   [`ConsumerGroup`]. It keeps its offsets when that changes.
//! - KAFKA-63 A coordinator's copy of a classic group changes nothing once the group has had the
//!   `consumer` protocol, even if it is classic again.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_wire::Position;

use super::{Catalog, PartitionName, SavedGeneration};
use crate::topics::error::KafkaError;
use crate::topics::groups::consumer_group::{ConsumerGroup, GroupChange};
use crate::topics::names::TopicId;

/// Limit of [`ConsumerGroup::bytes`] for all groups together. Only growth is refused.
const ALL_GROUPS_BYTES_MAX: usize = 256 << 20;

impl Catalog {
    /// The group, if it exists and has the `consumer` protocol.
    pub fn consumer_group(&self, name: &str) -> Option<&Arc<ConsumerGroup>> {
        self.groups.get(name)?.consumers.as_ref()
    }

    /// The groups with members of the `consumer` protocol.
    pub fn used_consumer_groups(&self) -> BTreeMap<String, Arc<ConsumerGroup>> {
        let groups = self.groups.iter();
        let groups = groups.filter_map(|(name, group)| Some((name, group.consumers.as_ref()?)));
        let used = groups.filter(|(_, group)| !group.members.is_empty());
        used.map(|(name, group)| (name.clone(), group.clone()))
            .collect()
    }

    /// The ids of the front ends that take work, which determine the coordinator of each group.
    pub fn broker_ids(&self) -> Vec<i32> {
        self.division.workers().to_vec()
    }

    /// The state to which the next [`GroupChange`] applies. For a classic group it has no members.
    pub fn consumer_base(&self, name: &str) -> Arc<ConsumerGroup> {
        let Some(group) = self.groups.get(name) else {
            return Arc::default();
        };
        let succeed = || {
            Arc::new(ConsumerGroup::succeeding(
                group.generation.number,
                group.revision,
            ))
        };
        group.consumers.clone().unwrap_or_else(succeed)
    }

    /// The saved generation of a classic group with members.
    pub fn used_generation(&self, name: &str) -> Option<&SavedGeneration> {
        Some(&self.groups.get(name)?.generation).filter(|it| !it.members.is_empty())
    }

    /// True if the group has the `consumer` protocol and members, which may be classic ones.
    pub fn has_consumer_members(&self, name: &str) -> bool {
        self.consumer_group(name)
            .is_some_and(|it| !it.members.is_empty())
    }

    /// True if a classic group with this [`SavedGeneration::origin`] is still valid (KAFKA-63).
    pub fn is_classic_since(&self, name: &str, origin: Option<Position>) -> bool {
        let saved = self.groups.get(name).and_then(|it| it.generation.origin);
        saved == origin && !self.has_consumer_members(name)
    }

    /// Checks the commit of a member with its epoch (KAFKA-38). `None` if the group is classic.
    pub fn check_consumer_commit<'a>(
        &self,
        name: &str,
        member: (&str, i32),
        partitions: impl Iterator<Item = &'a PartitionName>,
    ) -> Option<Result<(), KafkaError>> {
        let identify = |(topic, number): &PartitionName| {
            let id = self
                .topics
                .get(topic)
                .map_or_else(TopicId::default, |it| it.id(topic));
            (id, *number)
        };
        Some(
            self.consumer_group(name)?
                .check_commit(member, partitions.map(identify)),
        )
    }

    pub(super) fn change_consumers(
        &mut self,
        at: Position,
        name: String,
        brokers: &[i32],
        change: GroupChange,
    ) -> Result<(), KafkaError> {
        // KAFKA-36.
        if self.broker_ids() != brokers {
            return Err(KafkaError::NotCoordinator);
        }

        let mut consumers = Arc::unwrap_or_clone(self.consumer_base(&name));
        consumers.apply(at, change)?;
        let bytes = consumers.bytes();
        let before = self.groups.get(&name).map_or(0, |it| it.consumer_bytes);
        if bytes > before {
            let total: usize = self.groups.values().map(|it| it.consumer_bytes).sum();
            if total - before + bytes > ALL_GROUPS_BYTES_MAX {
                return Err(KafkaError::GroupTooLarge);
            }
        }

        let group = self.groups.entry(name).or_default();
        if let Some(generation) = consumers.downgraded(group.generation.number) {
            group.generation = generation;
            (group.consumers, group.consumer_bytes) = (None, 0);
        } else {
            group.generation = SavedGeneration {
                // No later classic generation may have the number of an epoch.
                number: group.generation.number.max(consumers.epoch),
                protocol_type: "consumer".to_owned(),
                origin: Some(at),
                ..SavedGeneration::default()
            };
            (group.consumers, group.consumer_bytes) = (Some(Arc::new(consumers)), bytes);
        }
        group.revision = Some(at);
        group.changed = at;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::groups::consumer_group::heartbeat::{Heartbeat, KnownTopics};
    use crate::topics::groups::consumer_group::{JOINING, LEAVING};

    fn send(catalog: &mut Catalog, name: &str, id: &str, epoch: i32) -> Result<(), KafkaError> {
        let beat = Heartbeat {
            member: id.to_owned(),
            epoch,
            ..Heartbeat::default()
        };
        let known = KnownTopics {
            find: &|_| None,
            matches: &BTreeMap::new(),
        };
        let group = catalog.consumer_group(name).cloned().unwrap_or_default();
        let change = group.heartbeat(&beat, &known)?.1.unwrap();
        catalog.change_consumers(Position(1), name.to_owned(), &[], change)
    }

    #[test]
    fn groups_only_shrink_while_all_together_are_too_large() {
        let catalog = &mut Catalog::default();
        for (name, id) in [("g", "a"), ("g", "b"), ("large", "a")] {
            send(catalog, name, id, JOINING).unwrap();
        }
        catalog.groups.get_mut("large").unwrap().consumer_bytes = ALL_GROUPS_BYTES_MAX;

        for name in ["g", "new"] {
            assert_eq!(
                send(catalog, name, "c", JOINING),
                Err(KafkaError::GroupTooLarge)
            );
        }
        assert_eq!(catalog.groups.len(), 2);
        assert_eq!(send(catalog, "g", "b", LEAVING), Ok(()));
        assert_eq!(send(catalog, "large", "a", LEAVING), Ok(()));
        assert_eq!(send(catalog, "new", "c", JOINING), Ok(()));
    }
}
