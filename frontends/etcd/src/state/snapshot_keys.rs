//! The keys in a snapshot of etcd. They are read twice, so that they need not fit into memory:
//! once for the checks, and once for the import. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::{Peekable, from_fn, once};
use std::num::NonZeroI64;

use bytes::Bytes;
use milonga_store::keys::keyspace::{
    ImportStep, KeyContent, KeyVersion, LeaseGrant, StoredKeyspace,
};
use prost::Message;

use crate::protocol::bolt::{BoltError, BoltReader, BucketPairs};
use crate::protocol::{KeyValue, LeaseRecord};

/// Bytes of keys and values in one record of an import, about.
const RECORD_BYTES: usize = 256 << 10;
/// Bytes of a revision with the number of a change.
const REVISION_BYTES: usize = 17;
/// Marks the key of a deletion.
pub(super) const DELETED: u8 = b't';
/// Revisions of the last compaction, when it began and when it had ended.
pub(super) const COMPACTED: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];

const UNREADABLE: BoltError = BoltError::Damaged("an entry is of another form");
const CHANGED: BoltError = BoltError::Damaged("it has changed since it was checked");

type StoredVersion = (Bytes, KeyVersion);

/// The checked keys of a database.
pub(crate) struct SnapshotKeys {
    file: Bytes,
    /// The revisions and the leases, without versions.
    pub(super) head: StoredKeyspace,
    pub(super) version_count: usize,
    /// The key of the largest version, and the bytes of both.
    pub(super) largest: (Bytes, usize),
    /// The keys whose lease the database lacks, with their revisions. etcd keeps such keys, too.
    /// If a client granted that id again, only replicas from a later snapshot would attach them.
    detached: BTreeMap<Bytes, i64>,
    checksum: u32,
}

impl SnapshotKeys {
    pub(super) fn read(file: &Bytes) -> Result<Self, BoltError> {
        let mut head = read_head(&BoltReader::open(file)?)?;
        let leases: BTreeSet<_> = head.leases.iter().map(|lease| lease.id).collect();
        let (mut version_count, mut largest) = (0, (Bytes::new(), 0));
        let mut detached = BTreeMap::new();

        let mut versions = StoredVersions::open(file, None)?;
        for stored in &mut versions {
            let (key, version) = stored?;
            version_count += 1;
            head.revision = head.revision.max(version.revision);
            let bytes = key.len() + version.value_len();
            if bytes > largest.1 {
                largest = (key.clone(), bytes);
            }

            let lease = version.content.and_then(|content| content.lease);
            if lease.is_some_and(|id| !leases.contains(&id.get())) {
                // The key shares its memory with the value.
                detached.insert(Bytes::copy_from_slice(&key), version.revision);
            } else {
                detached.remove(&key);
            }
        }

        Ok(Self {
            file: file.clone(),
            head,
            version_count,
            largest,
            detached,
            checksum: versions.checksum.finalize(),
        })
    }

    /// The steps of an import, each small enough for an update. If the file has changed, an error
    /// comes before the last one.
    pub(crate) fn steps(
        &self,
    ) -> Result<impl Iterator<Item = Result<ImportStep, BoltError>>, BoltError> {
        let leases = self.head.leases.chunks(RECORD_BYTES / 16);
        let leases = leases.map(|part| ImportStep::Leases(part.to_vec()));

        let versions = StoredVersions::open(&self.file, Some(self.checksum))?;
        let mut versions = (versions.map(|stored| stored.map(|own| self.detach(own)))).peekable();
        let parts = from_fn(move || {
            versions.peek()?;
            Some(next_part(&mut versions).map(ImportStep::Versions))
        });

        let end = ImportStep::End {
            revision: self.head.revision,
            compacted: self.head.compacted,
        };
        let first = once(ImportStep::Begin).chain(leases).map(Ok);
        Ok(first.chain(parts).chain(once(Ok(end))))
    }

    fn detach(&self, (key, mut version): StoredVersion) -> StoredVersion {
        if let Some(content) = &mut version.content
            && self.detached.get(&key) == Some(&version.revision)
        {
            content.lease = None;
        }
        (key, version)
    }
}

fn read_head(reader: &BoltReader<'_>) -> Result<StoredKeyspace, BoltError> {
    let mut head = StoredKeyspace::default();
    for pair in reader.pairs("meta")? {
        let (key, value) = pair?;
        if COMPACTED.contains(&key) {
            head.compacted = head.compacted.max(Some(revision_in(value)?));
        }
    }
    head.revision = head.compacted.unwrap_or(1).max(1);

    for pair in reader.pairs("lease")? {
        let LeaseRecord { id, ttl } = LeaseRecord::decode(pair?.1).or(Err(UNREADABLE))?;
        if id == 0 || ttl < 1 {
            return Err(UNREADABLE);
        }
        head.leases.push(LeaseGrant { id, ttl });
    }
    Ok(head)
}

/// Takes the versions that fit into a record, and at least one.
fn next_part(
    versions: &mut Peekable<impl Iterator<Item = Result<StoredVersion, BoltError>>>,
) -> Result<Vec<StoredVersion>, BoltError> {
    let mut bytes = 0;
    let mut fits = |next: &Result<StoredVersion, BoltError>| {
        let is_first = bytes == 0;
        let own = next.as_ref().map(|(key, own)| key.len() + own.value_len());
        bytes += size_of::<KeyVersion>() + own.unwrap_or(0);
        is_first || bytes <= RECORD_BYTES
    };
    from_fn(|| versions.next_if(&mut fits)).collect()
}

/// The versions of a database in order. It holds those of one revision at a time.
struct StoredVersions<'a> {
    pairs: BucketPairs<'a>,
    /// The rest of the present revision, the last change first.
    pending: Vec<StoredVersion>,
    /// The first change of the next revision.
    next: Option<StoredVersion>,
    checksum: crc32fast::Hasher,
    expected: Option<u32>,
}

impl<'a> StoredVersions<'a> {
    fn open(file: &'a [u8], expected: Option<u32>) -> Result<Self, BoltError> {
        let mut versions = Self {
            pairs: BoltReader::open(file)?.pairs("key")?,
            pending: vec![],
            next: None,
            checksum: crc32fast::Hasher::new(),
            expected,
        };
        versions.next = versions.read_change()?;
        Ok(versions)
    }

    fn read_change(&mut self) -> Result<Option<StoredVersion>, BoltError> {
        let Some((id, value)) = self.pairs.next().transpose()? else {
            let checksum = self.checksum.clone().finalize();
            let is_same = self.expected.is_none_or(|expected| expected == checksum);
            return is_same.then_some(None).ok_or(CHANGED);
        };
        // Copies, so that the checksum is of what is decoded.
        let (id, value) = (id.to_vec(), Bytes::copy_from_slice(value));
        self.checksum.update(&id);
        self.checksum.update(&value);

        let kv = KeyValue::decode(value).or(Err(UNREADABLE))?;
        // Behind the revision and the number of the change, which may end in the same byte.
        let is_deleted = id.get(REVISION_BYTES) == Some(&DELETED);
        let version = KeyVersion {
            revision: revision_in(&id)?,
            content: (!is_deleted).then_some(KeyContent {
                created: kv.create_revision,
                version: kv.version,
                lease: NonZeroI64::new(kv.lease),
                value: kv.value,
            }),
        };
        Ok(Some((kv.key, version)))
    }

    /// Keeps the last change of each key in the next revision. etcd accepts transactions that
    /// change a key twice; here a key has one version in a revision.
    fn read_revision(&mut self) -> Result<(), BoltError> {
        while let Some(change) = self.next.take() {
            let revision = change.1.revision;
            self.pending.push(change);
            self.next = self.read_change()?;
            match &self.next {
                Some((_, next)) if next.revision < revision => return Err(UNREADABLE),
                Some((_, next)) if next.revision > revision => break,
                _ => {}
            }
        }

        let mut changed = BTreeSet::new();
        self.pending.reverse();
        self.pending.retain(|(key, _)| changed.insert(key.clone()));
        Ok(())
    }
}

impl Iterator for StoredVersions<'_> {
    type Item = Result<StoredVersion, BoltError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.pending.is_empty()
            && let Err(error) = self.read_revision()
        {
            return Some(Err(error));
        }
        self.pending.pop().map(Ok)
    }
}

/// The revision that a key of the database begins with.
fn revision_in(key: &[u8]) -> Result<i64, BoltError> {
    let first = key.first_chunk().ok_or(UNREADABLE)?;
    let revision = i64::from_be_bytes(*first);
    let is_possible = (0..i64::MAX / 2).contains(&revision);
    is_possible.then_some(revision).ok_or(UNREADABLE)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::state::snapshot_file::blobs;
    use crate::state::snapshot_file::tests::{content, copied, filled};
    use crate::state::stored_users::StoredUsers;

    fn file_of(stored: StoredKeyspace) -> Bytes {
        let blobs = blobs(stored, StoredUsers::default());
        blobs.flat_map(|blob| blob.blob).collect()
    }

    /// All that an import of `file` appends.
    pub(crate) fn imported(file: &Bytes) -> StoredKeyspace {
        let keys = SnapshotKeys::read(file).unwrap();
        let mut stored = keys.head.clone();
        for step in keys.steps().unwrap() {
            if let ImportStep::Versions(part) = step.unwrap() {
                stored.versions.extend(part);
            }
        }
        assert_eq!(stored.versions.len(), keys.version_count);
        stored
    }

    fn version(key: &'static str, revision: i64, content: Option<KeyContent>) -> StoredVersion {
        (key.into(), KeyVersion { revision, content })
    }

    /// Reported by a user: a key that was deleted and put in one transaction of etcd could be lost.
    #[test]
    fn of_two_changes_in_a_revision_the_last_one_counts() {
        let change = |revision, value: Option<&'static str>| {
            version("k", revision, value.map(|value| content(value.into(), 0)))
        };
        let versions = vec![
            change(2, Some("old")),
            change(3, None),
            change(3, Some("new")),
            change(4, Some("short")),
            change(4, None),
        ];
        let expected = [0, 2, 4].map(|index| versions[index].clone());

        let file = file_of(StoredKeyspace {
            versions,
            ..StoredKeyspace::default()
        });

        assert_eq!(imported(&file).versions, expected);
    }

    /// etcd forgets leases with negative ids at a restart, and keeps their keys.
    #[test]
    fn a_key_is_imported_without_its_missing_lease() {
        let versions = [("a", 2, -5), ("a", 3, 7), ("b", 4, -5), ("b", 5, -5)].map(
            |(key, revision, lease)| version(key, revision, Some(content(Bytes::new(), lease))),
        );
        let file = file_of(StoredKeyspace {
            versions: versions.into(),
            leases: vec![LeaseGrant { id: 7, ttl: 60 }],
            ..StoredKeyspace::default()
        });

        let versions = imported(&file).versions.into_iter();

        let leases = versions.map(|(key, version)| version.into_kv(&key).lease);
        assert!(leases.eq([-5, 7, -5, 0]), "history stays as it was");
    }

    /// A mapped file that changed after the checks would be imported as garbage.
    #[test]
    fn the_import_of_a_file_that_has_changed_does_not_end() {
        let file = file_of(copied(&filled()));
        let mut keys = SnapshotKeys::read(&file).unwrap();
        let mut changed = file.to_vec();
        let value = changed.windows(99).position(|bytes| bytes == [1; 99]);
        changed[value.unwrap()] = 2;
        keys.file = changed.into();

        let steps: Vec<_> = keys.steps().unwrap().map_while(Result::ok).collect();

        assert!(matches!(steps.last(), Some(ImportStep::Versions(_))));
    }
}
