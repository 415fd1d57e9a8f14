//! The catalogue's rules for groups of the `consumer` protocol. Pure.
//!
//! - KAFKA-39 A group has members of one protocol at most. Without members it takes the protocol of
//!   the next one, and keeps its offsets.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_wire::Position;

use super::{Catalog, PartitionName};
use crate::protocol::error::KafkaError;
use crate::protocol::topic_id::TopicId;
use crate::state::consumer_group::{ConsumerGroup, GroupChange};

impl Catalog {
    /// The group, if it exists and has the `consumer` protocol.
    pub(crate) fn consumer_group(&self, name: &str) -> Option<&Arc<ConsumerGroup>> {
        self.groups.get(name)?.consumers.as_ref()
    }

    /// The groups with members of the `consumer` protocol.
    pub(crate) fn used_consumer_groups(&self) -> BTreeMap<String, Arc<ConsumerGroup>> {
        let groups = self.groups.iter();
        let groups = groups.filter_map(|(name, group)| Some((name, group.consumers.as_ref()?)));
        let used = groups.filter(|(_, group)| !group.members.is_empty());
        used.map(|(name, group)| (name.clone(), group.clone()))
            .collect()
    }

    /// The ids of the live front ends, which determine the coordinator of each group.
    pub(crate) fn broker_ids(&self) -> Vec<i32> {
        self.brokers().map(|(id, ..)| id).collect()
    }

    /// Checks that a member of the `consumer` protocol may join (KAFKA-39).
    pub(crate) fn check_no_classic_members(&self, name: &str) -> Result<(), KafkaError> {
        let is_free = self
            .groups
            .get(name)
            .is_none_or(|it| it.generation.members.is_empty());
        is_free.then_some(()).ok_or(KafkaError::GroupNotFound)
    }

    /// Checks that a classic member may join (KAFKA-39).
    pub(crate) fn check_no_consumer_members(&self, name: &str) -> Result<(), KafkaError> {
        let is_free = self
            .consumer_group(name)
            .is_none_or(|it| it.members.is_empty());
        is_free
            .then_some(())
            .ok_or(KafkaError::InconsistentProtocol)
    }

    /// Checks the commit of a member with its epoch (KAFKA-38). `None` if the group is classic.
    pub(crate) fn check_consumer_commit<'a>(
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
        self.check_no_classic_members(&name)?;
        let saved = self
            .groups
            .get_mut(&name)
            .and_then(|it| it.consumers.as_mut());
        let consumers = if let Some(saved) = saved {
            Arc::make_mut(saved).apply(at, change)?;
            saved.clone()
        } else {
            let mut first = ConsumerGroup::default();
            first.apply(at, change)?;
            Arc::new(first)
        };
        let group = self.groups.entry(name).or_default();
        // No later classic generation may have the number of an epoch.
        group.generation.number = group.generation.number.max(consumers.epoch);
        "consumer".clone_into(&mut group.generation.protocol_type);
        group.consumers = Some(consumers);
        group.changed = at;
        Ok(())
    }
}
