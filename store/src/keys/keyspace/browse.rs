//! Keyspaces for tools that show them. It changes nothing, and checks no grants. Pure.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use milonga_objects::inspect::{Inspector, ObjectCopy};
use milonga_wire::Position;

use super::{KeyVersion, Keyspace};

/// The reason in the verdict on a request that succeeded, but had nothing to change.
pub const NO_KEY_CHANGED: &str = "it changed no key";

/// The inspector of keyspaces.
pub fn inspector() -> Inspector {
    Inspector::of::<Keyspace>()
}

/// Reads the copy of a keyspace; `None` while an import is unfinished.
pub fn read<T>(copy: &ObjectCopy, read: impl FnOnce(KeyspaceReader<'_>) -> T) -> Option<T> {
    copy.read(|it: &Keyspace| it.is_ready().then(|| read(KeyspaceReader::new(it))))
}

/// A version of a key. A deletion has only its key and revision.
#[derive(Clone, Copy, Debug)]
pub struct VersionInfo<'a> {
    /// The key.
    pub key: &'a Bytes,
    /// The revision of this version.
    pub revision: i64,
    /// The value.
    pub value: Option<&'a Bytes>,
    /// The revision that created the key.
    pub created: Option<i64>,
    /// The number of puts since then.
    pub version: Option<i64>,
    /// The id of its lease.
    pub lease: Option<i64>,
}

impl<'a> VersionInfo<'a> {
    fn of(key: &'a Bytes, version: &'a KeyVersion) -> Self {
        let content = version.content.as_ref();
        Self {
            key,
            revision: version.revision,
            value: content.map(|it| &it.value),
            created: content.map(|it| it.created),
            version: content.map(|it| it.version),
            lease: content.and_then(|it| Some(it.lease?.get())),
        }
    }
}

/// A client's lease.
#[derive(Clone, Copy, Debug)]
pub struct LeaseInfo<'a> {
    /// Its id.
    pub id: i64,
    /// Its lifetime without a renewal.
    pub ttl_ms: u64,
    /// The position of its last renewal, or of its grant.
    pub renewed: Position,
    /// Its keys.
    pub keys: &'a BTreeSet<Bytes>,
}

impl<'a> LeaseInfo<'a> {
    /// The names of the locks and elections in whose queues it has a key.
    pub fn queues(self) -> impl Iterator<Item = &'a [u8]> {
        let suffix = format!("/{:x}", self.id);
        self.keys
            .iter()
            .filter_map(move |key| key.strip_suffix(suffix.as_bytes()))
    }
}

/// A keyspace at one position.
#[derive(Clone, Copy)]
pub struct KeyspaceReader<'a> {
    keyspace: &'a Keyspace,
    /// The oldest revision that it shows.
    oldest: i64,
}

impl<'a> KeyspaceReader<'a> {
    fn new(keyspace: &'a Keyspace) -> Self {
        let oldest = keyspace.readable_from();
        Self { keyspace, oldest }
    }

    /// This state without the history that a later compaction to `revision` has taken; `None` if
    /// that has taken the state itself.
    pub fn compacted_to(self, revision: i64) -> Option<Self> {
        let oldest = self.oldest.max(revision);
        (revision <= self.revision()).then_some(Self { oldest, ..self })
    }

    /// Its revision.
    pub fn revision(self) -> i64 {
        self.keyspace.revision
    }

    /// The revision of its last compaction.
    pub fn compacted(self) -> Option<i64> {
        self.keyspace.compacted
    }

    /// The newest version of each key from `first` on, also if that is a deletion.
    pub fn keys_from(self, first: &[u8]) -> impl Iterator<Item = VersionInfo<'a>> + use<'a> {
        let keys = self
            .keyspace
            .keys
            .range::<[u8], _>((Bound::Included(first), Bound::Unbounded));
        keys.filter_map(|(key, versions)| Some(VersionInfo::of(key, versions.last()?)))
    }

    /// The versions of a key up to a revision that clients can still read, the newest first.
    pub fn history(
        self,
        key: &[u8],
        newest: i64,
    ) -> impl Iterator<Item = VersionInfo<'a>> + use<'a> {
        self.keyspace
            .keys
            .get_key_value(key)
            .into_iter()
            .flat_map(move |(key, versions)| {
                let up_to = |revision| versions.partition_point(|it| it.revision <= revision);
                let first = up_to(self.oldest).saturating_sub(1);
                let readable = &versions[first..up_to(newest).max(first)];
                readable
                    .iter()
                    .rev()
                    .map(move |it| VersionInfo::of(key, it))
            })
    }

    /// The leases of clients from an id on.
    pub fn leases_from(self, first: i64) -> impl Iterator<Item = LeaseInfo<'a>> {
        let leases = self
            .keyspace
            .leases
            .range(first..)
            .filter(|(_, it)| it.member.is_none());
        leases.map(|(id, it)| LeaseInfo {
            id: *id,
            ttl_ms: it.ttl.unsigned_abs().saturating_mul(1_000),
            renewed: it.renewed,
            keys: &it.keys,
        })
    }

    /// A client's lease.
    pub fn lease(self, id: i64) -> Option<LeaseInfo<'a>> {
        self.leases_from(id).next().filter(|it| it.id == id)
    }
}
