//! The catalogue's rules for share groups. Pure.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_wire::Position;

use super::Catalog;
use crate::topics::config::settings;
use crate::topics::error::{AdminError, KafkaError};
use crate::topics::groups::share::group::{ShareGroup, ShareGroupChange, ShareOrigin};
use crate::topics::names::TopicKey;

/// Limit of [`ShareGroup::bytes`] for all groups together, with their names.
const ALL_GROUPS_BYTES_MAX: usize = 128 << 20;
/// The part of that limit that only existing groups may use, so that they can still grow.
const GROWTH_BYTES: usize = 32 << 20;

/// A partition as one share group reads it, from one origin on.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ShareName {
    /// The name of the group.
    pub group: Arc<str>,
    /// The name of the topic.
    pub topic: String,
    /// Position at which the topic was created.
    pub created: Position,
    /// The number of the partition.
    pub number: i32,
    /// The subscription or reset with which this progress began.
    pub origin: ShareOrigin,
}

impl ShareName {
    /// Name of the object with the group's progress. A group's name may be too long for it, so the
    /// position of the origin identifies the group: each record of the log changes only one group.
    pub fn object(&self, namespace: &str) -> String {
        let Self {
            topic,
            number,
            origin,
            ..
        } = self;
        format!("{namespace}/{topic}/{number}+{}", origin.since.0)
    }
}

/// All share groups of a namespace.
#[derive(Debug, Default, Eq, PartialEq)]
pub struct ShareGroupTable {
    by_name: BTreeMap<Arc<str>, Arc<ShareGroup>>,
    bytes: usize,
}

impl ShareGroupTable {
    /// The groups, by name.
    pub fn all(&self) -> &BTreeMap<Arc<str>, Arc<ShareGroup>> {
        &self.by_name
    }

    /// Returns the share group `name`.
    ///
    /// # Errors
    /// [`KafkaError::GroupNotFound`] if there is none.
    pub fn find(&self, name: &str) -> Result<&Arc<ShareGroup>, KafkaError> {
        self.by_name.get(name).ok_or(KafkaError::GroupNotFound)
    }

    /// Checks that a group of another kind may have this name (KAFKA-54).
    ///
    /// # Errors
    /// [`KafkaError::GroupNotFound`] if a share group has it.
    pub fn check_absent(&self, name: &str) -> Result<(), KafkaError> {
        self.find(name)
            .map_or(Ok(()), |_| Err(KafkaError::GroupNotFound))
    }

    /// The partitions of all groups.
    pub fn partitions(&self) -> impl Iterator<Item = ShareName> {
        self.by_name.iter().flat_map(|(group, saved)| {
            saved.topics.iter().flat_map(move |(topic, shared)| {
                (0..)
                    .zip(&shared.partitions)
                    .map(move |(number, origin)| ShareName {
                        group: group.clone(),
                        topic: topic.clone(),
                        created: shared.created,
                        number,
                        origin: *origin,
                    })
            })
        })
    }

    pub(super) fn insert(&mut self, name: Arc<str>, group: ShareGroup) {
        self.bytes = self.bytes_without(&name) + name.len() + group.bytes();
        self.by_name.insert(name, Arc::new(group));
    }

    /// Deletes a group without members.
    pub(super) fn delete(&mut self, name: &str) -> Result<(), KafkaError> {
        self.find(name)?.check_empty()?;
        self.bytes = self.bytes_without(name);
        self.by_name.remove(name);
        Ok(())
    }

    pub(super) fn remove_topic(&mut self, topic: &str) {
        self.edit(
            |it| it.topics.contains_key(topic),
            |it| drop(it.topics.remove(topic)),
        );
    }

    pub(super) fn remove_members(&mut self) {
        self.edit(|it| !it.members.is_empty(), |it| it.members.clear());
    }

    fn edit(&mut self, is_affected: impl Fn(&ShareGroup) -> bool, edit: impl Fn(&mut ShareGroup)) {
        for group in self.by_name.values_mut().filter(|it| is_affected(it)) {
            let group = Arc::make_mut(group);
            self.bytes -= group.bytes();
            edit(group);
            group.raise_epoch();
            self.bytes += group.bytes();
        }
    }

    fn bytes_without(&self, name: &str) -> usize {
        self.bytes - self.find(name).map_or(0, |it| name.len() + it.bytes())
    }
}

impl Catalog {
    /// The share group of this name, or an empty one if the name is free (KAFKA-54).
    ///
    /// # Errors
    /// [`KafkaError::GroupNotFound`] if a group of another kind has the name.
    pub fn share_group_or_new(&self, name: &str) -> Result<Arc<ShareGroup>, KafkaError> {
        if self.groups.contains_key(name) {
            return Err(KafkaError::GroupNotFound);
        }
        Ok(self.shares.find(name).cloned().unwrap_or_default())
    }

    /// A partition as a group reads it now. It is unknown until a member has subscribed to it.
    ///
    /// # Errors
    /// [`KafkaError::UnknownTopic`] or [`KafkaError::UnknownTopicId`].
    pub fn find_share(
        &self,
        group: &str,
        topic: &TopicKey,
        number: i32,
    ) -> Result<ShareName, KafkaError> {
        let (topic, entry) = self.find_topic(topic)?;
        let find = || {
            let (group, saved) = self.shares.by_name.get_key_value(group)?;
            let origins = &saved.topics.get(topic)?.partitions;
            Some(ShareName {
                group: group.clone(),
                topic: topic.to_owned(),
                created: entry.created,
                number,
                origin: *origins.get(usize::try_from(number).ok()?)?,
            })
        };
        find().ok_or(KafkaError::UnknownTopic)
    }

    /// False once the group or the topic was deleted, or the offset was reset.
    pub fn has_share(&self, name: &ShareName) -> bool {
        let topic = name.topic.clone().into();
        self.find_share(&name.group, &topic, name.number).as_ref() == Ok(name)
    }

    /// The position that created `topic`, and its partition for the dead letters of `source`.
    ///
    /// # Errors
    /// [`KafkaError::InvalidTopic`] if `topic` is missing, or may not take these letters.
    pub fn find_letterbox(
        &self,
        topic: &str,
        source: &ShareName,
    ) -> Result<(Position, i32), AdminError> {
        let refuse =
            |why| KafkaError::InvalidTopic.because(format!("the dead-letter topic {topic} {why}"));
        let entry = self
            .topics
            .get(topic)
            .ok_or_else(|| refuse("does not exist; create it"))?;
        if topic == source.topic {
            return Err(refuse(
                "would get letters about its own; read it with another group",
            ));
        }
        settings::check_takes_dead_letters(&entry.settings).map_err(refuse)?;

        Ok((entry.created, source.number % entry.partitions.max(1)))
    }

    pub(super) fn change_share_group(
        &mut self,
        at: Position,
        name: &str,
        change: ShareGroupChange,
    ) -> Result<(), KafkaError> {
        if matches!(
            change,
            ShareGroupChange::Expire(_) | ShareGroupChange::Forget(_)
        ) {
            self.shares.find(name)?;
        }

        let next = self
            .share_group_or_new(name)?
            .changed(at, change, &self.topics)?;
        let kept_free = self.shares.find(name).map_or(GROWTH_BYTES, |_| 0);
        if self.shares.bytes_without(name) + name.len() + next.bytes() + kept_free
            > ALL_GROUPS_BYTES_MAX
        {
            return Err(KafkaError::GroupTooLarge);
        }

        self.shares.insert(name.into(), next);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::topics::groups::share::group::ShareHeartbeat;

    #[test]
    fn a_group_takes_members_after_new_groups_are_refused() {
        let join = |catalog: &mut Catalog, group, member: &str| {
            let beat = ShareHeartbeat {
                member: member.to_owned(),
                ..ShareHeartbeat::default()
            };
            catalog.change_share_group(Position(1), group, ShareGroupChange::Heartbeat(beat))
        };
        let catalog = &mut Catalog::default();
        join(catalog, "old", "a").unwrap();
        catalog.shares.bytes += ALL_GROUPS_BYTES_MAX - GROWTH_BYTES;

        assert_eq!(join(catalog, "new", "a"), Err(KafkaError::GroupTooLarge));
        assert_eq!(join(catalog, "old", "b"), Ok(()));
    }
}
