//! Grants, and the index that finds those for a resource. Pure.
//!
//! A name, a prefix and a range of keys are all intervals of byte strings. The index has the merged
//! intervals for each kind of grant, so a decision takes a few binary searches.

use core::net::IpAddr;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// A kind of thing that grants are about.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum ResourceKind {
    /// A topic of Kafka, in any namespace.
    Topic,
    /// A group of Kafka's consumers.
    Group,
    /// The id of a transactional producer.
    TransactionalId,
    /// A key of etcd. A grant holds in the keyspace of its user (AUTH-44).
    Key,
    /// An object with a name, such as a map.
    Object,
    /// A stream with a name.
    Stream,
    /// The cluster as a whole. Its name is [`Resource::CLUSTER_NAME`].
    Cluster,
    /// Only in grants: a key in one keyspace. See [`Grant::in_keyspace`].
    KeyOfKeyspace,
}

/// An action on a resource. These are Kafka's. Keys, objects and streams are read or written.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum Operation {
    /// In a grant: each of the others.
    All,
    /// Reads the content, or is a member of a group.
    Read,
    /// Changes the content.
    Write,
    /// Creates the resource.
    Create,
    /// Deletes the resource, or its records.
    Delete,
    /// Changes the resource itself. For the cluster, that includes its users and grants.
    Alter,
    /// Learns that the resource exists, and its size.
    Describe,
    /// Acts as a broker of Kafka.
    ClusterAction,
    /// Reads settings.
    DescribeConfigs,
    /// Changes settings.
    AlterConfigs,
    /// Gets a producer id, which any writer of a topic may, too.
    IdempotentWrite,
}

/// The sign of a grant.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum Effect {
    /// Permits the operation, and those that it implies.
    Allow,
    /// Forbids exactly this operation, in spite of other grants.
    Deny,
}

/// The names that a grant covers.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub enum NamePattern {
    /// Exactly this name.
    Name(Vec<u8>),
    /// All names that begin with these bytes. The empty prefix covers everything.
    Prefix(Vec<u8>),
    /// The names from the first on, and below the second, if there is one.
    Range(Vec<u8>, Option<Vec<u8>>),
}

impl NamePattern {
    /// The pattern for a range: a prefix if there is one with the same names.
    pub fn of_range(start: Vec<u8>, end: Option<Vec<u8>>) -> Self {
        if end == end_of_prefix(&start) {
            Self::Prefix(start)
        } else {
            Self::Range(start, end)
        }
    }

    /// The first name, and the first one above all of them, if there is one.
    pub fn bounds(&self) -> (&[u8], Option<Vec<u8>>) {
        match self {
            Self::Name(name) => (name, Some([name, &[0][..]].concat())),
            Self::Prefix(prefix) => (prefix, end_of_prefix(prefix)),
            Self::Range(start, end) => (start, end.clone()),
        }
    }
}

fn end_of_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte < u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

/// A right, or its denial.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct Grant {
    /// The kind of the resources.
    pub kind: ResourceKind,
    /// Their names.
    pub pattern: NamePattern,
    /// The action.
    pub operation: Operation,
    /// Allows or denies.
    pub effect: Effect,
    /// The only address of clients for which it counts; `None` for all.
    pub host: Option<IpAddr>,
}

impl Grant {
    /// A permission for clients at any address.
    pub fn allow(operation: Operation, kind: ResourceKind, pattern: NamePattern) -> Self {
        Self {
            kind,
            pattern,
            operation,
            effect: Effect::Allow,
            host: None,
        }
    }
}

/// The thing, or the things, that a request is about.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Resource<'a> {
    /// The one with this name.
    Named(ResourceKind, &'a [u8]),
    /// All whose names lie in a half-open range, whether they exist or not. `None` is no end. An
    /// empty range counts as its first name.
    Range(ResourceKind, &'a [u8], Option<&'a [u8]>),
    /// At least one of this kind, whichever.
    Any(ResourceKind),
}

impl<'a> Resource<'a> {
    /// The name of the cluster in grants. Kafka's tools know no other.
    pub const CLUSTER_NAME: &'static str = "kafka-cluster";
    /// The cluster as a whole.
    pub const CLUSTER: Resource<'static> =
        Resource::named(ResourceKind::Cluster, Self::CLUSTER_NAME);

    /// The resource with a name that is text.
    pub const fn named(kind: ResourceKind, name: &'a str) -> Self {
        Self::Named(kind, name.as_bytes())
    }

    /// Its kind.
    pub fn kind(self) -> ResourceKind {
        match self {
            Self::Named(kind, _) | Self::Range(kind, ..) | Self::Any(kind) => kind,
        }
    }
}

/// The grants of one user or role.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct GrantSet {
    grants: BTreeSet<Grant>,
    /// Built by the first decision after a change.
    #[serde(skip)]
    index: OnceLock<BTreeMap<IndexKey, Vec<MergedGrants>>>,
}

type IndexKey = (ResourceKind, Option<IpAddr>);

/// Grants that differ only in their names.
#[derive(Clone, Debug)]
pub(super) struct MergedGrants {
    pub(super) operation: Operation,
    pub(super) effect: Effect,
    pub(super) names: NameIntervals,
}

impl PartialEq for GrantSet {
    fn eq(&self, other: &Self) -> bool {
        self.grants == other.grants
    }
}

impl GrantSet {
    /// The grants, ordered by kind and pattern.
    pub fn all(&self) -> &BTreeSet<Grant> {
        &self.grants
    }

    pub(super) fn edit(&mut self) -> &mut BTreeSet<Grant> {
        self.index.take();
        &mut self.grants
    }

    /// Visits the grants of a kind that count for a client at `host`. If that is not known, the
    /// denials for all addresses count.
    pub(super) fn visit<'a>(
        &'a self,
        kind: ResourceKind,
        host: Option<IpAddr>,
        mut visitor: impl FnMut(&'a MergedGrants),
    ) {
        let index = self.index.get_or_init(|| self.build_index());
        let of_host = |host| index.get(&(kind, host)).into_iter().flatten();
        of_host(None).for_each(&mut visitor);
        match host {
            Some(host) => of_host(Some(host.to_canonical())).for_each(visitor),
            None => index
                .range((kind, Some([0; 4].into()))..=(kind, Some([u8::MAX; 16].into())))
                .flat_map(|(_, grants)| grants)
                .filter(|it| it.effect == Effect::Deny)
                .for_each(visitor),
        }
    }

    fn build_index(&self) -> BTreeMap<IndexKey, Vec<MergedGrants>> {
        let mut sorted: Vec<_> = self
            .grants
            .iter()
            .map(|it| (it.pattern.bounds(), it))
            .collect();
        sorted.sort_by_key(|((start, _), _)| *start);

        let mut merged: BTreeMap<_, NameIntervals> = BTreeMap::new();
        for ((start, end), grant) in sorted {
            let key = (grant.kind, grant.host.map(|it| it.to_canonical()));
            merged
                .entry((key, grant.operation, grant.effect))
                .or_default()
                .push(start, end.as_deref());
        }

        let mut index: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for ((key, operation, effect), names) in merged {
            index.entry(key).or_default().push(MergedGrants {
                operation,
                effect,
                names,
            });
        }
        index
    }
}

/// The end of an interval of names.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum NameLimit<'a> {
    Below(&'a [u8]),
    Unlimited,
}

impl<'a> NameLimit<'a> {
    pub(super) fn of(end: Option<&'a [u8]>) -> Self {
        end.map_or(Self::Unlimited, Self::Below)
    }
}

/// Ascending intervals that do not touch. Short names are inline, so a search follows no pointers.
#[derive(Clone, Debug, Default)]
pub(super) struct NameIntervals(Vec<(InlineName, Option<InlineName>)>);

type InlineName = SmallVec<u8, 24>;

impl NameIntervals {
    /// The intervals that end above `name`.
    pub(super) fn above(
        &self,
        name: &[u8],
    ) -> impl Iterator<Item = (&[u8], NameLimit<'_>)> + use<'_> {
        let passed = self
            .0
            .partition_point(|(_, end)| end.as_deref().is_some_and(|it| it <= name));
        self.0[passed..]
            .iter()
            .map(|(start, end)| (&start[..], NameLimit::of(end.as_deref())))
    }

    /// Adds an interval that begins below no other.
    fn push(&mut self, start: &[u8], end: Option<&[u8]>) {
        match self.0.last_mut() {
            Some((_, last)) if last.as_deref().is_none_or(|it| it >= start) => {
                if NameLimit::of(end) > NameLimit::of(last.as_deref()) {
                    *last = end.map(Into::into);
                }
            }
            Some(_) | None => self.0.push((start.into(), end.map(Into::into))),
        }
    }
}
