//! The topics and groups of a catalogue, with the three kinds of groups in one form. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};
use std::ops::Range;

use milonga_objects::inspect::ObjectCopy;
use milonga_objects::users::{Operation, Resource};
use milonga_wire::Position;

use crate::feeds::may_read_source;
use crate::topics::catalog::{Catalog, SavedGeneration, ShareName, folder_of, object_of};
use crate::topics::config::settings::CHANGES;
use crate::topics::config::shown_settings::show_topic;
use crate::topics::groups::consumer_group::ConsumerMember;
use crate::topics::groups::consumer_protocol::ConsumerAssignment;
use crate::topics::groups::group_state::GroupState;
use crate::topics::groups::share::group::ShareGroup;
use crate::topics::names::TopicKey;

/// Reads the copy of the catalogue of a namespace.
pub fn read_catalog<T>(copy: &ObjectCopy, read: impl FnOnce(CatalogReader<'_>) -> T) -> T {
    copy.read(|it| read(CatalogReader(it)))
}

/// A topic.
#[derive(Clone, Debug)]
pub struct TopicInfo {
    /// Its name.
    pub name: String,
    /// The position that created it.
    pub created: Position,
    /// The number of its partitions.
    pub partitions: i32,
    /// The source of a change feed.
    source: Option<String>,
}

impl TopicInfo {
    /// False for a change feed whose source a client may not read. It then gets none of the
    /// records, whatever its right to the topic is (AUTH-14).
    pub fn may_read_source(&self, allows: impl Fn(Operation, Resource<'_>) -> bool) -> bool {
        self.source
            .as_ref()
            .is_none_or(|it| may_read_source(it, allows))
    }

    /// The name of the parent of its partitions.
    pub fn folder(&self, namespace: &str) -> String {
        folder_of(namespace, &self.name, self.created)
    }

    /// The name of the object of a partition, which exists from its first use on.
    pub fn object(&self, namespace: &str, partition: i32) -> String {
        object_of(namespace, &self.name, partition, self.created)
    }
}

/// A group of any kind.
#[derive(Clone, Copy, Debug)]
pub struct GroupInfo {
    /// `classic`, `consumer` or `share`.
    pub kind: &'static str,
    /// Kafka's name for its state.
    pub state: &'static str,
    /// Its epoch or generation.
    pub epoch: i32,
    /// The number of its members.
    pub members: usize,
}

/// A member of a group.
#[derive(Clone, Debug)]
pub struct MemberInfo<'a> {
    /// Its id.
    pub id: &'a str,
    /// The id of a static member.
    pub instance: Option<&'a str>,
    /// The id of its client.
    pub client: &'a str,
    /// The address of its client.
    pub host: &'a str,
    /// Its partitions, by topic.
    pub assignment: BTreeMap<String, Vec<i32>>,
}

/// The offset of a group in a partition.
#[derive(Clone, Debug)]
pub struct OffsetInfo {
    /// The topic.
    pub topic: TopicInfo,
    /// The partition.
    pub partition: i32,
    /// The committed offset, or the one at which a share group began.
    pub offset: Option<i64>,
    share: Option<ShareName>,
}

impl OffsetInfo {
    /// The records among the `kept` offsets of its partition that lie at or above this offset.
    /// Without an offset, or with a negative one, that is all of them.
    pub fn lag(&self, kept: &Range<u64>) -> u64 {
        let offset = self.offset.and_then(|offset| u64::try_from(offset).ok());
        kept.end.saturating_sub(offset.unwrap_or(0).max(kept.start))
    }

    /// The name of the object with a share group's progress, which exists from its first fetch on.
    pub fn share_object(&self, namespace: &str) -> Option<String> {
        self.share.as_ref().map(|it| it.object(namespace))
    }
}

/// A catalogue at one position.
#[derive(Clone, Copy)]
pub struct CatalogReader<'a>(pub(crate) &'a Catalog);

impl<'a> CatalogReader<'a> {
    /// Reads a catalogue that is loaded already.
    pub fn new(catalog: &'a Catalog) -> Self {
        Self(catalog)
    }

    /// The names of the topics from `first` on.
    pub fn topics_from(self, first: &str) -> impl Iterator<Item = &'a str> {
        self.0
            .topics
            .range::<str, _>((Included(first), Unbounded))
            .map(|(name, _)| name.as_str())
    }

    /// A topic.
    pub fn topic(self, name: &str) -> Option<TopicInfo> {
        self.0.topics.get(name).map(|it| TopicInfo {
            name: name.to_owned(),
            created: it.created,
            partitions: it.partitions,
            source: it.settings.get(CHANGES).cloned(),
        })
    }

    /// The name and the value of each setting of a topic, and true if that is the default.
    pub fn settings(self, topic: &str) -> impl Iterator<Item = (&'static str, String, bool)> {
        self.0.topics.get(topic).into_iter().flat_map(|topic| {
            let all = show_topic(&topic.settings).into_iter();
            all.map(|it| (it.name, it.value, !topic.settings.contains_key(it.name)))
        })
    }

    /// The names of the groups from `first` on.
    pub fn groups_from(self, first: &str) -> impl Iterator<Item = &'a str> {
        let range = (Included(first), Unbounded);
        let mut saved = self
            .0
            .groups
            .range::<str, _>(range)
            .map(|(name, _)| &**name)
            .peekable();
        let mut shares = self
            .0
            .shares
            .all()
            .range::<str, _>(range)
            .map(|(name, _)| &**name)
            .peekable();

        std::iter::from_fn(move || {
            let lower = saved.next_if(|name| shares.peek().is_none_or(|share| name < share));
            lower.or_else(|| shares.next())
        })
    }

    /// A group.
    pub fn group(self, name: &str) -> Option<GroupInfo> {
        let (kind, state, epoch, members) = if let Ok(it) = self.0.shares.find(name) {
            ("share", it.state(), it.epoch, it.members.len())
        } else if let Some(it) = self.0.consumer_group(name) {
            ("consumer", it.state(), it.epoch, it.members.len())
        } else {
            let it = &self.0.groups.get(name)?.generation;
            let state = if it.members.is_empty() {
                GroupState::Empty
            } else {
                GroupState::Stable
            };
            ("classic", state, it.number, it.members.len())
        };

        Some(GroupInfo {
            kind,
            state: state.name(),
            epoch,
            members,
        })
    }

    /// Up to `count` members of a group, from the id `first` on.
    pub fn members(self, group: &str, first: &str, count: usize) -> Vec<MemberInfo<'a>> {
        if let Ok(group) = self.0.shares.find(group) {
            share_members(group, first, count)
        } else if let Some(group) = self.0.consumer_group(group) {
            let members = group.members.range::<str, _>((Included(first), Unbounded));
            members
                .take(count)
                .map(|(id, it)| self.consumer(id, it))
                .collect()
        } else {
            let generation = self.0.used_generation(group);
            generation.map_or_else(Vec::new, |it| classic_members(it, first, count))
        }
    }

    /// The offsets of a group in all partitions of its topics, from a topic and a partition on. A
    /// partition without a commit has none, and is listed so that its records count as unread.
    pub fn offsets(self, group: &'a str, first: (String, i32)) -> impl Iterator<Item = OffsetInfo> {
        let committed = self.0.groups.get(group).map(|saved| &saved.offsets);
        let (first_topic, first_partition) = first.clone();
        let topics = self.topics_of(group).split_off(&first_topic).into_iter();
        let saved = topics
            .filter_map(move |name| self.topic(&name))
            .flat_map(move |topic| {
                let start = if topic.name == first_topic {
                    first_partition.max(0)
                } else {
                    0
                };
                (start..topic.partitions).map(move |partition| {
                    let name = (topic.name.clone(), partition);
                    OffsetInfo {
                        topic: topic.clone(),
                        partition,
                        offset: committed.and_then(|all| Some(all.get(&name)?.offset)),
                        share: None,
                    }
                })
            });

        let topics = self
            .0
            .shares
            .find(group)
            .map(|it| it.topics.range(first.0.clone()..));
        let shared = topics.into_iter().flatten().flat_map(move |(topic, _)| {
            let start = if *topic == first.0 { first.1 } else { 0 };
            (start..i32::MAX).map_while(move |partition| {
                let share = self
                    .0
                    .find_share(group, &topic.clone().into(), partition)
                    .ok()?;
                Some(OffsetInfo {
                    topic: self.topic(topic)?,
                    partition,
                    offset: share.origin.offset.map(u64::cast_signed),
                    share: Some(share),
                })
            })
        });

        saved.chain(shared)
    }

    /// The topics in which a classic or `consumer` group has an offset, or an assigned partition.
    fn topics_of(self, group: &str) -> BTreeSet<String> {
        let Some(saved) = self.0.groups.get(group) else {
            return BTreeSet::new();
        };

        let members = self.members(group, "", usize::MAX).into_iter();
        let assigned = members.flat_map(|member| member.assignment);
        let mut topics: BTreeSet<_> = assigned
            .filter_map(|(topic, numbers)| (!numbers.is_empty()).then_some(topic))
            .collect();
        for (topic, _) in saved.offsets.keys() {
            if !topics.contains(topic) {
                topics.insert(topic.clone());
            }
        }
        topics
    }

    fn consumer(self, id: &'a str, member: &'a ConsumerMember) -> MemberInfo<'a> {
        let mut assignment: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (topic, number) in member.assigned.keys() {
            if let Ok((name, _)) = self.0.find_topic(&TopicKey::Id(*topic)) {
                assignment.entry(name.to_owned()).or_default().push(*number);
            }
        }
        MemberInfo {
            id,
            instance: member.instance.as_deref(),
            client: &member.client,
            host: &member.host,
            assignment,
        }
    }
}

fn share_members<'a>(group: &'a ShareGroup, first: &str, count: usize) -> Vec<MemberInfo<'a>> {
    let members = group.members.range::<str, _>((Included(first), Unbounded));
    let members: BTreeMap<_, _> = members
        .take(count)
        .map(|(id, it)| (id.as_str(), it))
        .collect();
    let mut assigned = group.assign(|id| members.contains_key(id));

    let members = members.iter().map(|(id, it)| {
        let topics = assigned.remove(id).into_iter().flatten();
        let assignment = topics
            .map(|(name, numbers)| (name.to_owned(), numbers))
            .collect();
        MemberInfo {
            id,
            instance: None,
            client: &it.client,
            host: &it.host,
            assignment,
        }
    });
    members.collect()
}

fn classic_members<'a>(
    generation: &'a SavedGeneration,
    first: &str,
    count: usize,
) -> Vec<MemberInfo<'a>> {
    let mut members: Vec<_> = generation
        .members
        .iter()
        .filter(|it| *it.id >= *first)
        .collect();
    members.sort_by_key(|it| &it.id);

    let members = members.into_iter().take(count).map(|it| {
        let parsed = ConsumerAssignment::parse(it.assignment.clone()).ok();
        let topics = parsed
            .filter(|_| generation.protocol_type == "consumer")
            .unwrap_or_default()
            .partitions;
        let assignment = topics
            .into_iter()
            .map(|it| (it.name, it.partitions))
            .collect();
        MemberInfo {
            id: &it.id,
            instance: it.instance.as_deref(),
            client: &it.client,
            host: &it.host,
            assignment,
        }
    });
    members.collect()
}
