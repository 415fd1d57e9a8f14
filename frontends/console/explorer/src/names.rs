//! The objects of the directory, by name and by stream. Pure.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use milonga_objects::directory::{DirectoryEntry, DirectoryState, INTERNAL_PREFIX};
use milonga_objects::inspect::{Inspector, builtin_inspectors};
use milonga_wire::{COMMON_STREAMS, Position, StreamFamily, StreamId};

/// Kinds of objects. The first two are also the default names of a keyspace and a namespace.
pub(crate) const ETCD: &str = "etcd";
pub(crate) const KAFKA: &str = "kafka";
pub(crate) const PARTITION: &str = "kafka-partition";
pub(crate) const MAP: &str = "map";

static INSPECTORS: LazyLock<Vec<Inspector>> = LazyLock::new(|| {
    let all = builtin_inspectors().into_iter();
    let all = all.chain([milonga_store::keys::keyspace::browse::inspector()]);
    let all = all.chain(milonga_store::topics::browse::inspectors());
    all.collect()
});

/// The grants that apply to an object.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum ObjectScope {
    /// Those on its name.
    Native,
    /// Those on keys.
    Keyspace,
    /// Those on the topics, groups and transactional ids of this namespace.
    Namespace(String),
    /// Those on one topic: it is that topic's folder, or a partition.
    Topic {
        namespace: String,
        topic: String,
        partition: Option<i32>,
    },
    /// None.
    Internal,
}

#[derive(Debug)]
pub(crate) struct NamedObject {
    pub(crate) name: String,
    pub(crate) entry: DirectoryEntry,
    pub(crate) scope: ObjectScope,
}

impl NamedObject {
    /// An object that every log has, such as the directory.
    pub(crate) fn builtin(kind: &str) -> Self {
        let entry = DirectoryEntry {
            kind: kind.to_owned(),
            stream: StreamId::of_name(kind),
            since: Position::FIRST,
            parent: None,
        };
        Self {
            name: kind.to_owned(),
            entry,
            scope: ObjectScope::Internal,
        }
    }

    /// True for Milonga's own named objects, whose changes are all housekeeping.
    pub(crate) fn has_reserved_name(&self) -> bool {
        self.name.starts_with(INTERNAL_PREFIX)
    }

    /// `None` if this program does not know its type.
    pub(crate) fn inspector(&self) -> Option<Inspector> {
        INSPECTORS
            .iter()
            .find(|it| it.kind() == self.entry.kind)
            .copied()
    }
}

#[derive(Default)]
pub(crate) struct ObjectNames {
    by_name: BTreeMap<String, Arc<NamedObject>>,
    /// Also has the built-in objects, and removed ones.
    by_family: BTreeMap<StreamFamily, Arc<NamedObject>>,
}

type Listing<'a> = (&'a str, &'a DirectoryEntry);

impl ObjectNames {
    pub(crate) fn of(directory: &DirectoryState) -> Self {
        let all = directory.former().chain(directory.all());
        let all: BTreeMap<_, _> = all.map(|it| (it.1.stream, it)).collect();
        let mut names = Self::default();
        for &(name, entry) in all.values() {
            let scope = scope_of((name, entry), &all);
            let object = Arc::new(NamedObject {
                name: name.to_owned(),
                entry: entry.clone(),
                scope,
            });
            if directory.get(name) == Some(entry) {
                names.by_name.insert(name.to_owned(), object.clone());
            }
            names.by_family.insert(entry.stream.family(), object);
        }

        for object in COMMON_STREAMS.map(NamedObject::builtin) {
            names
                .by_family
                .insert(object.entry.stream.family(), object.into());
        }
        names
    }

    pub(crate) fn find(&self, name: &str) -> Option<&NamedObject> {
        self.by_name.get(name).map(Arc::as_ref)
    }

    pub(crate) fn starting_at(&self, first: String) -> impl Iterator<Item = &NamedObject> {
        self.by_name.range(first..).map(|(_, it)| &**it)
    }

    /// The object whose updates or snapshots are in a stream.
    pub(crate) fn owner_of(&self, stream: StreamId) -> Option<&NamedObject> {
        self.by_family.get(&stream.family()).map(Arc::as_ref)
    }

    /// The object whose updates are in a stream. That of leases only repeats the updates of others.
    pub(crate) fn fed_by(&self, stream: StreamId) -> Option<&NamedObject> {
        self.owner_of(stream)
            .filter(|it| it.entry.stream == stream && !it.entry.kind.starts_with(INTERNAL_PREFIX))
    }
}

fn scope_of((name, entry): Listing<'_>, all: &BTreeMap<StreamId, Listing<'_>>) -> ObjectScope {
    let line = std::iter::successors(Some((name, entry)), |(_, it)| all.get(&it.parent?).copied());
    let namespace = line
        .take(3)
        .find(|(_, it)| it.kind == KAFKA)
        .map(|(name, _)| name);
    match (entry.kind.as_str(), namespace) {
        (ETCD, _) => ObjectScope::Keyspace,
        (KAFKA | "kafka-transactions", Some(namespace)) => {
            ObjectScope::Namespace(namespace.to_owned())
        }
        (PARTITION | "folder", Some(namespace)) => {
            topic_of(name, namespace).unwrap_or(ObjectScope::Internal)
        }
        (kind, _) if kind.starts_with("kafka-") || name.starts_with(INTERNAL_PREFIX) => {
            ObjectScope::Internal
        }
        _ => ObjectScope::Native,
    }
}

/// Parses `NAMESPACE/TOPIC@POSITION` and `NAMESPACE/TOPIC/PARTITION@POSITION`.
fn topic_of(name: &str, namespace: &str) -> Option<ObjectScope> {
    let (path, _) = name
        .strip_prefix(namespace)?
        .strip_prefix('/')?
        .rsplit_once('@')?;
    let (topic, partition) = path.split_once('/').unwrap_or((path, ""));
    Some(ObjectScope::Topic {
        namespace: namespace.to_owned(),
        topic: topic.to_owned(),
        partition: partition.parse().ok(),
    })
}
