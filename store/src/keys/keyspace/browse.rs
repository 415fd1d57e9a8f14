//! Keyspaces for tools that show them. It changes nothing, and checks no grants.

use std::collections::BTreeSet;
use std::iter::successors;

use bytes::Bytes;
use milonga_objects::inspect::{Inspector, ObjectCopy};
use milonga_wire::Position;

use super::versions::{Version, VersionId};
use super::{KeyRange, Keyspace};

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
#[derive(Clone, Debug)]
pub struct VersionInfo {
    /// The key.
    pub key: Bytes,
    /// The revision of this version.
    pub revision: i64,
    /// The value.
    pub value: Option<Bytes>,
    /// The revision that created the key.
    pub created: Option<i64>,
    /// The number of puts since then.
    pub version: Option<i64>,
    /// The id of its lease.
    pub lease: Option<i64>,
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
    pub fn keys_from(self, first: &[u8]) -> impl Iterator<Item = VersionInfo> + use<'a> {
        let table = &self.keyspace.versions;
        let range = KeyRange::ALL.starting_at(&Bytes::copy_from_slice(first));
        table
            .scan(&range, i64::MAX)
            .filter_map(move |(key, newest)| {
                let newest = newest.filter(|newest| !table.is_dropped_deletion(newest))?;
                Some(self.describe(key.into_owned(), &newest))
            })
    }

    /// The versions of a key up to a revision that clients can still read, the newest first.
    pub fn history(self, key: &[u8], newest: i64) -> impl Iterator<Item = VersionInfo> + use<'a> {
        let (table, key) = (&self.keyspace.versions, Bytes::copy_from_slice(key));
        // Only the version that the oldest revision shows may lie below it.
        let last = table.version_upto(&key, VersionId::last_of(newest.max(self.oldest)));
        let last =
            last.filter(|last| last.revision() <= newest && !table.is_dropped_deletion(last));

        let own = key.clone();
        let versions = successors(last, move |later| {
            (later.revision() > self.oldest).then(|| table.version_before(&own, later.head.id))?
        });
        versions.map(move |version| self.describe(key.clone(), &version))
    }

    fn describe(self, key: Bytes, version: &Version<'_>) -> VersionInfo {
        let content = version.head.content;
        VersionInfo {
            key,
            revision: version.revision(),
            value: content.map(|_| self.keyspace.versions.value(version)),
            created: content.map(|content| content.created),
            version: content.map(|content| content.version),
            lease: content.and_then(|content| Some(content.lease?.get())),
        }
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
