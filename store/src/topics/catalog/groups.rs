//! The groups in the catalogue, with their classic generations and their offsets. Pure.
//!
//! - KAFKA-4 The generations of a group only rise. Its members and offsets are those that the
//!   coordinator of the newest generation has written. A commit does not count if its front end
//!   timed out after receiving it: the client may have committed later offsets elsewhere.

use milonga_wire::Position;

use super::{Catalog, CommittedOffset, PartitionName, SavedGeneration};
use crate::topics::error::KafkaError;

impl Catalog {
    /// Number of the last saved generation of a group.
    pub fn generation_of(&self, group: &str) -> Option<i32> {
        self.groups.get(group).map(|group| group.generation.number)
    }

    /// The names of the classic groups with members.
    pub fn used_groups(&self) -> Vec<String> {
        let used = self
            .groups
            .iter()
            .filter(|(_, group)| !group.generation.members.is_empty());
        used.map(|(name, _)| name.clone()).collect()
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
