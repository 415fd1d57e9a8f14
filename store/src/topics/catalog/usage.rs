//! The sizes of topics and groups that count for the limits of users. Pure.

use std::collections::BTreeSet;

use super::{Catalog, SavedGroup, SavedMember};

/// Bytes that count for a group, a member or a transactional id, besides its texts.
pub const ENTRY_BYTES: u64 = 256;
/// The same for an offset.
const OFFSET_BYTES: u64 = 64;

/// The bytes that count for an offset in `topic`.
pub(crate) fn offset_bytes(topic: &str, metadata: &str) -> u64 {
    OFFSET_BYTES + (topic.len() + metadata.len()) as u64
}

impl Catalog {
    /// Counts the chosen topics with their partitions, and the partitions of the chosen share
    /// groups.
    pub(crate) fn count_partitions(
        &self,
        has_topic: impl Fn(&str) -> bool,
        has_group: impl Fn(&str) -> bool,
    ) -> u64 {
        let topics = self.topics.iter().filter(|(name, _)| has_topic(name));
        let in_topics = topics.map(|(_, it)| 1 + u64::from(it.partitions.cast_unsigned()));

        let groups = self.shares.all().iter().filter(|(name, _)| has_group(name));
        let shared = groups.flat_map(|(_, group)| group.topics.values());
        in_topics
            .chain(shared.map(|it| it.partitions.len() as u64))
            .sum()
    }

    /// The bytes of the chosen groups, of all kinds.
    pub(crate) fn count_group_bytes(&self, has_group: impl Fn(&str) -> bool) -> u64 {
        let saved = self.groups.iter().filter(|(name, _)| has_group(name));
        let shares = self.shares.all().iter().filter(|(name, _)| has_group(name));
        saved
            .map(|(name, group)| name.len() as u64 + bytes_of(group))
            .chain(shares.map(|(name, group)| (name.len() + group.bytes()) as u64))
            .sum()
    }

    /// The bytes that a commit adds to a group. Each offset is a topic, a partition and metadata.
    /// One that replaces another of the same size adds nothing.
    pub fn bytes_added_by<'a>(
        &self,
        group: &str,
        offsets: impl Iterator<Item = (&'a str, i32, &'a str)>,
    ) -> u64 {
        let saved = self.groups.get(group);
        let added = offsets.map(|(topic, number, metadata)| {
            let before = saved.and_then(|it| it.offsets.get(&(topic.to_owned(), number)));
            let bytes_before = before.map_or(0, |it| offset_bytes(topic, &it.metadata));
            offset_bytes(topic, metadata).saturating_sub(bytes_before)
        });
        added.sum::<u64>() + saved.map_or(ENTRY_BYTES + group.len() as u64, |_| 0)
    }

    /// The bytes that count for a member, and which its next request to join or subscribe
    /// replaces; `None` if the group has no such member. Only for a classic one are they exact.
    pub fn member_bytes(&self, group: &str, member: &str) -> Option<u64> {
        if let Ok(shared) = self.shares.find(group) {
            let count = shared.members.len() as u64;
            return shared
                .members
                .contains_key(member)
                .then(|| ENTRY_BYTES.max(shared.bytes() as u64 / count));
        }

        let saved = self.groups.get(group)?;
        if let Some(members) = saved.consumers.as_ref().map(|it| &it.members) {
            let average = || saved.consumer_bytes as u64 / members.len() as u64;
            return members
                .contains_key(member)
                .then(|| ENTRY_BYTES + average());
        }
        let mut members = saved.generation.members.iter();
        members.find(|it| it.id == member).map(bytes_of_member)
    }

    /// The bytes that count for the assignments of a classic group, which the next ones replace.
    pub fn assignment_bytes(&self, group: &str) -> u64 {
        let members = self
            .groups
            .get(group)
            .into_iter()
            .flat_map(|it| &it.generation.members);
        members
            .map(|it| ENTRY_BYTES + it.assignment.len() as u64)
            .sum()
    }

    /// The partitions that a share group gets if it begins to read these topics.
    pub fn partitions_added_by<'a>(
        &self,
        group: &str,
        topics: impl Iterator<Item = &'a str>,
    ) -> u64 {
        let saved = self.shares.find(group).ok();
        let added = topics.collect::<BTreeSet<_>>().into_iter().map(|name| {
            let all = self.topics.get(name).map_or(0, |it| it.partitions);
            let known = saved.and_then(|it| it.topics.get(name));
            let known_count = known.map_or(0, |it| it.partitions.len() as u64);
            u64::from(all.cast_unsigned()).saturating_sub(known_count)
        });
        added.sum()
    }
}

fn bytes_of(group: &SavedGroup) -> u64 {
    let members = group.generation.members.iter().map(bytes_of_member);
    let offsets = group.offsets.iter();
    let offsets = offsets.map(|((topic, _), it)| offset_bytes(topic, &it.metadata));
    let orders = group
        .orders
        .keys()
        .map(|(topic, _)| offset_bytes(topic, ""));
    ENTRY_BYTES + group.consumer_bytes as u64 + members.chain(offsets).chain(orders).sum::<u64>()
}

fn bytes_of_member(member: &SavedMember) -> u64 {
    let protocols = member.protocols.iter();
    let protocols: usize = protocols.map(|(name, it)| name.len() + it.len()).sum();
    let instance = member.instance.as_ref().map_or(0, String::len);
    let texts = member.id.len() + instance + member.client.len();
    ENTRY_BYTES + (texts + protocols + member.assignment.len()) as u64
}
