//! The committed offsets of groups, and the checks of the members that commit them.

use std::collections::BTreeSet;

use milonga_objects::users::Operation;
use milonga_store::topics::catalog::{
    Catalog, CatalogUpdate, CommittedOffset, PartitionName, check_metadata,
};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::group_state::GroupState;
use milonga_wire::Position;

use super::{Groups, MemberName};
use crate::service::access::Access;

impl Groups {
    /// Deletes offsets of a group. Returns the topics whose offsets stay, since members subscribe
    /// to them.
    pub(crate) async fn delete_offsets(
        &self,
        access: &Access,
        name: &str,
        mut partitions: Vec<PartitionName>,
    ) -> Result<BTreeSet<String>, KafkaError> {
        access.check_group(Operation::Delete, name)?;
        let topics: BTreeSet<_> = partitions.iter().map(|it| it.0.clone()).collect();
        let find =
            |catalog: &Catalog| Some(catalog.groups.get(name)?.subscribed_among(topics.clone()));
        let saved = self.namespace.read(find).await?.transpose()?;
        let is_saved = saved.is_some();
        let subscribed = match self.present_members(name) {
            Some(present) => &present.subscribed_among(topics)? | &saved.unwrap_or_default(),
            None => saved.ok_or(KafkaError::GroupNotFound)?,
        };

        partitions.retain(|(topic, _)| !subscribed.contains(topic));
        if is_saved && !partitions.is_empty() {
            let group = name.to_owned();
            let delete = CatalogUpdate::DeleteOffsets { group, partitions };
            self.namespace.change(&delete).await?;
        }
        Ok(subscribed)
    }

    /// The offsets that a group has committed.
    #[cfg(test)]
    pub(crate) async fn offsets(
        &self,
        name: &str,
    ) -> Result<std::collections::BTreeMap<PartitionName, CommittedOffset>, KafkaError> {
        let find = |catalog: &Catalog| catalog.groups.get(name).map(|it| it.offsets.clone());
        Ok(self.namespace.read(find).await?.unwrap_or_default())
    }

    /// Checks that a client may commit offsets. For a member, returns its epoch, or the saved
    /// generation whose assignment it has.
    pub(crate) async fn check_offsets(
        &self,
        name: &MemberName,
        offsets: &[(PartitionName, CommittedOffset)],
    ) -> Result<Option<i32>, KafkaError> {
        self.namespace
            .read_stale(|it| it.shares.check_absent(&name.group))?;
        if name.generation < 0 && name.member.is_empty() {
            return Ok(None);
        }

        if self.is_consumer_group(&name.group) {
            let partitions = offsets.iter().map(|(partition, _)| partition);
            let checked = self
                .namespace
                .read_stale(|it| name.check_epoch(it, partitions));
            if let Some(checked) = checked {
                return checked.map(|()| Some(name.generation));
            }
        }

        let group = self.group(&name.group).await?;
        let saved = || {
            self.namespace
                .read_stale(|catalog| catalog.generation_of(&name.group))
        };
        if saved().is_none() && group.change(|group, _| group.is_idle()) {
            return Err(KafkaError::GroupNotFound);
        }

        group.change(|group, now| {
            name.check(group)?;
            // Counts as a heartbeat, but only real heartbeats report a rebalance.
            let _ = group.heartbeat(now, (&name.member, name.generation));
            Ok::<_, KafkaError>(())
        })?;
        // A generation is not saved if the next rebalance begins before its assignments arrive.
        Ok(Some(name.generation.min(saved().unwrap_or_default())))
    }

    /// Checks that no other member can have read the offsets of `partitions` since
    /// [`Groups::check_offsets`] returned `checked`. The offsets are in a transaction by now, so a
    /// refusal is one after which clients abort it: they may retry after a stale epoch.
    pub(crate) async fn recheck_offsets(
        &self,
        name: &MemberName,
        checked: Option<i32>,
        partitions: &[PartitionName],
    ) -> Result<(), KafkaError> {
        // A share group may have taken the name just before the offsets were added (KAFKA-54).
        self.namespace
            .read_stale(|it| it.shares.check_absent(&name.group))?;
        if checked.is_none() {
            return Ok(());
        }

        let check = |catalog: &Catalog| match name.check_epoch(catalog, partitions.iter()) {
            Some(Err(KafkaError::StaleMemberEpoch)) => Err(KafkaError::IllegalGeneration),
            Some(checked) => checked,
            None if catalog.generation_of(&name.group) > checked => {
                Err(KafkaError::IllegalGeneration)
            }
            None => Ok(()),
        };
        self.namespace.read(check).await?
    }

    /// Commits offsets, except for topics newer than `newest_topic` ([`Catalog::newest_topic`]).
    pub(crate) async fn commit_offsets(
        &self,
        name: MemberName,
        mut offsets: Vec<(PartitionName, CommittedOffset)>,
        newest_topic: Option<Position>,
    ) -> Result<(), KafkaError> {
        let received = self.namespace.catalog.played();
        let generation = self.check_offsets(&name, &offsets).await?;
        // Transactions skip these checks: their producers take `RebalanceInProgress` as fatal.
        match (generation, self.classic_state(&name.group)) {
            (None, Some(_)) => return Err(KafkaError::UnknownMember),
            (Some(_), Some(GroupState::CompletingRebalance)) => {
                return Err(KafkaError::RebalanceInProgress);
            }
            (None | Some(_), _) => {}
        }

        offsets.retain(|(_, it)| check_metadata(&it.metadata).is_ok());
        let commit = CatalogUpdate::Commit {
            broker: self.membership.broker_id(),
            received,
            group: name.group,
            member: name.member,
            generation,
            offsets,
            newest_topic,
        };
        self.namespace.change(&commit).await.map(drop)
    }
}

impl MemberName {
    /// Checks its epoch for a commit. `None` if its group is classic.
    fn check_epoch<'a>(
        &self,
        catalog: &Catalog,
        partitions: impl Iterator<Item = &'a PartitionName>,
    ) -> Option<Result<(), KafkaError>> {
        let group = catalog.consumer_group(&self.group)?;
        // Told that it is unknown, a static member would join again and fence its successor.
        if self.find_in(group) == Err(KafkaError::FencedInstance) {
            return Some(Err(KafkaError::FencedInstance));
        }
        catalog.check_consumer_commit(&self.group, (&self.member, self.generation), partitions)
    }
}
