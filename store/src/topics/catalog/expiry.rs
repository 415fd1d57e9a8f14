//! The passing of time in a namespace, and the groups that expire. Pure.
//!
//! - KAFKA-95 An offset that a transaction has committed does not expire while its partition has a
//!   record at or below it. The consumer would repeat work whose results are still there.

use milonga_objects::retention::Pauses;
use milonga_wire::Position;

use super::{Catalog, GroupExpiry, PartitionName};
use crate::topics::error::KafkaError;
use crate::topics::time_marks::TimeMark;

impl Catalog {
    /// True if no front end has served the topics for a while before `now_ms`.
    pub fn is_paused(&self, now_ms: u64) -> bool {
        Pauses::is_pause(self.served_until_ms(), now_ms) && !self.topics.is_empty()
    }

    /// All pauses, also one that lasts at `now_ms`.
    pub fn pauses_at(&self, now_ms: u64) -> Pauses {
        let mut pauses = self.pauses.clone();
        if self.is_paused(now_ms) {
            pauses.add(self.served_until_ms(), now_ms);
        }
        pauses
    }

    /// Commands can fill topics before any front end has served them.
    fn served_until_ms(&self) -> u64 {
        self.times.newest_ms().unwrap_or_default()
    }

    pub(super) fn mark_time(&mut self, mark: TimeMark, ends_pause: bool) {
        self.pauses.cut_at(mark.time_ms);
        if ends_pause {
            self.pauses.add(self.served_until_ms(), mark.time_ms);
        }
        self.times.add(mark);
    }

    /// Groups without members that were not changed since a position.
    pub fn unused_groups(&self, since: Position) -> Vec<String> {
        let unused = self
            .groups
            .iter()
            .filter(|(_, group)| !group.has_members() && group.changed < since);
        unused.map(|(name, _)| name.clone()).collect()
    }

    /// The offsets of a group in the partitions for which a transaction has committed one.
    pub(crate) fn transactional_offsets(
        &self,
        group: &str,
    ) -> impl Iterator<Item = (&PartitionName, i64)> {
        self.groups.get(group).into_iter().flat_map(|saved| {
            let named = saved.orders.keys();
            named.filter_map(|name| Some((name, saved.offsets.get(name)?.offset)))
        })
    }

    /// The names of the groups that `expiry` deletes.
    pub(crate) fn expiring_groups(&self, expiry: GroupExpiry) -> Vec<String> {
        let mut groups = self.unused_groups(expiry.unchanged_since);
        if !expiry.with_transactional {
            groups.retain(|group| self.transactional_offsets(group).next().is_none());
        }
        if expiry.with_shares {
            let shares = self.shares.all().iter();
            let empty = shares.filter(|(_, group)| group.members.is_empty());
            groups.extend(empty.map(|(name, _)| name.to_string()));
        }
        groups
    }

    pub(super) fn expire_groups(&mut self, expiry: GroupExpiry) -> Result<(), KafkaError> {
        let groups = self.expiring_groups(expiry);
        groups
            .iter()
            .try_for_each(|group| self.delete_group(group, None))
    }
}
