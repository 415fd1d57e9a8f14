//! Snapshots that etcd's tools read and write: a database of etcd, and its SHA-256. Pure.
//!
//! Source: the buckets of etcd 3.5, and files that it has written.

use std::collections::BTreeSet;
use std::iter::from_fn;
use std::num::NonZeroI64;
use std::sync::Arc;

use bytes::Bytes;
use milonga_store::keys::keyspace::{
    ImportStep, KeyContent, KeyVersion, KeyspaceCopy, LeaseGrant, StoredKeyspace,
};
use milonga_store::keys::limits::REQUEST_BYTES_MAX;
use milonga_store::keys::revision_jump::revision_after_restore;
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};

use crate::STORAGE_VERSION;
use crate::protocol::bolt::{self, BoltError, BoltReader, CUT_SHORT, Pair, Pairs};
use crate::protocol::{KeyValue, LeaseRecord, SnapshotResponse};
use crate::state::stored_users::StoredUsers;

/// Bytes of a file in one message, about.
const BLOB_BYTES: usize = 64 << 10;
/// Bytes of keys and values in one record of an import, about.
const RECORD_BYTES: usize = 256 << 10;
/// Largest key with its value: that of the largest request which a cluster can allow.
pub(crate) const PAIR_BYTES_MAX: usize = 10 << 20;
/// The size of a database is a multiple of this.
const SECTOR: usize = 512;

/// Bytes of a revision with the number of a change.
const REVISION_BYTES: usize = 17;
/// Marks the key of a deletion.
const DELETED: u8 = b't';
/// Revisions of the last compaction, when it began and when it had ended.
const COMPACTED: [&[u8]; 2] = [b"finishedCompactRev", b"scheduledCompactRev"];

/// Lists the pairs of a bucket, each time that it is called.
type BucketSource = Box<dyn Fn() -> Pairs + Send>;

/// The keys that go into a file.
pub(crate) trait ExportedKeys: Send + Sync + 'static {
    /// The revisions and the leases.
    fn head(&self) -> &StoredKeyspace;
    /// A version by its index in [`StoredKeyspace::versions`].
    fn version(&self, index: usize) -> Option<(Bytes, KeyVersion)>;
}

impl ExportedKeys for KeyspaceCopy {
    fn head(&self) -> &StoredKeyspace {
        self.head()
    }

    fn version(&self, index: usize) -> Option<(Bytes, KeyVersion)> {
        self.version(index)
    }
}

/// Error of an import. The keys stay unusable until another import has ended.
#[derive(Debug, thiserror::Error)]
pub enum ImportError {
    /// The snapshot cannot be read. Nothing was changed.
    #[error("the snapshot cannot be used: {0}")]
    Snapshot(#[from] BoltError),
    /// A key that etcd stores, and the log cannot. Nothing was changed.
    #[error(
        "a version of the key {key} has {bytes} bytes, and at most {PAIR_BYTES_MAX} are stored; if its present value is that large, move it elsewhere; then drop the history with `etcdctl compaction --physical REVISION`, and save again"
    )]
    TooLarge {
        /// The key, with escapes.
        key: String,
        /// Its size.
        bytes: usize,
    },
    /// The log or the keyspace refused.
    #[error("not imported: {0}")]
    Refused(String),
}

/// Numbers of what was imported.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ImportedKeys {
    /// The revision of the snapshot.
    pub revision: i64,
    /// Versions of keys, deletions as well.
    pub versions: usize,
    /// Leases; each gets its whole lifetime again.
    pub leases: usize,
}

/// A checked snapshot of etcd: the input of [`Frontend::import`](crate::Frontend::import).
pub struct EtcdSnapshot {
    pub(crate) keys: ImportedKeys,
    pub(crate) steps: Vec<ImportStep>,
    pub(crate) users: StoredUsers,
    /// The revision to compact after the import, if that jumps.
    pub(crate) jumps_to: Option<i64>,
    warnings: Vec<String>,
}

impl EtcdSnapshot {
    /// Reads a file that `etcdctl snapshot save` has written. Keys and values are copied, since
    /// `file` may come from [`milonga_host::fs::map_closed_file`], and change after the checks.
    ///
    /// # Errors
    /// [`ImportError::Snapshot`] or [`ImportError::TooLarge`].
    pub fn read(file: &Bytes) -> Result<Self, ImportError> {
        let has_checksum = check_hash(file)?;
        let stored = read_database(file)?;
        if !has_checksum && !file.len().is_multiple_of(SECTOR) {
            return Err(CUT_SHORT.into());
        }

        let keys = ImportedKeys {
            revision: stored.revision,
            versions: stored.versions.len(),
            leases: stored.leases.len(),
        };
        let warnings = [
            (!has_checksum).then(|| NO_CHECKSUM.to_owned()),
            warn_of_large_value(&stored),
        ];

        Ok(Self {
            keys,
            steps: import_steps(stored)?,
            users: StoredUsers::read(file)?,
            jumps_to: None,
            warnings: warnings.into_iter().flatten().collect(),
        })
    }

    /// Ways in which the imported keyspace may differ from etcd's, as sentences for the operator.
    pub fn warnings(&self) -> Vec<String> {
        self.warnings
            .iter()
            .cloned()
            .chain(self.users.warnings())
            .collect()
    }

    /// Makes the last record of the import jump over the revisions that clients may have seen
    /// since the snapshot, and compact them (ETCD-16).
    pub fn skip_lost_revisions(&mut self, wall_ms: u64) {
        if let Some(ImportStep::End {
            revision,
            compacted,
        }) = self.steps.last_mut()
        {
            *revision = revision_after_restore(*revision, wall_ms);
            // The end of an import removes no history. A compaction of the last revision does.
            *compacted = Some(*revision - 1);
            self.jumps_to = Some(*revision);
        }
    }

    /// Leaves out the users and roles, and the demand for logins. Only the cluster's own settings
    /// then protect the keys.
    pub fn remove_users(&mut self) {
        self.users = StoredUsers::default();
    }
}

const NO_CHECKSUM: &str = "the file has no checksum; a copy of etcd's database lacks its last writes unless etcd was shut down first; prefer `etcdctl snapshot save`";

/// The buckets of a database of etcd.
fn database_pages(
    stored: impl ExportedKeys,
    users: StoredUsers,
) -> (u64, impl Iterator<Item = Vec<u8>> + Send) {
    let stored: Arc<dyn ExportedKeys> = Arc::new(stored);
    let bucket = |pairs: fn(Arc<dyn ExportedKeys>) -> Pairs| {
        let stored = stored.clone();
        Box::new(move || pairs(stored.clone())) as BucketSource
    };
    let [auth, roles, users] = users.into_buckets().map(|pairs| {
        Box::new(move || Box::new(pairs.clone().into_iter()) as Pairs) as BucketSource
    });
    let none = |_| Box::new(std::iter::empty()) as Pairs;
    bolt::file(vec![
        ("alarm", bucket(none)),
        ("auth", auth),
        ("authRoles", roles),
        ("authUsers", users),
        ("cluster", bucket(none)),
        ("key", bucket(keys)),
        ("lease", bucket(leases)),
        ("members", bucket(none)),
        ("members_removed", bucket(none)),
        ("meta", bucket(meta)),
    ])
}

/// Reads a database of etcd.
fn read_database(file: &[u8]) -> Result<StoredKeyspace, BoltError> {
    let reader = BoltReader::open(file)?;
    let mut stored = StoredKeyspace {
        revision: 1,
        ..StoredKeyspace::default()
    };

    reader.visit("meta", &mut |key, value| {
        if COMPACTED.contains(&key) {
            stored.compacted = stored.compacted.max(Some(revision(value)?));
        }
        Ok(())
    })?;

    reader.visit("lease", &mut |_, value| {
        let lease = LeaseRecord::decode(value).or(Err(UNREADABLE))?;
        if lease.id == 0 || lease.ttl < 1 {
            return Err(UNREADABLE);
        }
        stored.leases.push(LeaseGrant {
            id: lease.id,
            ttl: lease.ttl,
        });
        Ok(())
    })?;

    reader.visit("key", &mut |key, value| {
        let before = stored.versions.last();
        let revision = revision(key)?;
        if before.is_some_and(|(_, before)| before.revision > revision) {
            return Err(UNREADABLE);
        }
        let kv = KeyValue::decode(value).or(Err(UNREADABLE))?;
        // Behind the revision and the number of the change, which may end in the same byte.
        let is_deleted = key.get(REVISION_BYTES) == Some(&DELETED);
        let version = KeyVersion {
            revision,
            content: (!is_deleted).then_some(KeyContent {
                created: kv.create_revision,
                version: kv.version,
                lease: NonZeroI64::new(kv.lease),
                value: kv.value,
            }),
        };
        stored.versions.push((kv.key, version));
        Ok(())
    })?;

    keep_last_changes(&mut stored.versions);
    detach_missing_leases(&mut stored);
    let last = stored.versions.last().map_or(1, |(_, last)| last.revision);
    stored.revision = last.max(stored.compacted.unwrap_or(last)).max(1);
    Ok(stored)
}

/// Takes keys off leases that the database lacks; etcd keeps such keys, too. If a client
/// granted that id again, only replicas that start from a later snapshot would attach them.
fn detach_missing_leases(stored: &mut StoredKeyspace) {
    let leases: BTreeSet<_> = stored.leases.iter().map(|lease| lease.id).collect();
    let mut seen = BTreeSet::new();
    for (key, version) in stored.versions.iter_mut().rev() {
        if seen.insert(&*key)
            && let Some(content) = &mut version.content
        {
            content.lease = content.lease.filter(|id| leases.contains(&id.get()));
        }
    }
}

/// An etcd with `--max-request-bytes` may hold values above the default limit.
fn warn_of_large_value(stored: &StoredKeyspace) -> Option<String> {
    let (key, _) = stored
        .versions
        .iter()
        .rfind(|(key, version)| key.len() + version.value_len() > REQUEST_BYTES_MAX)?;
    let key = key.escape_ascii();
    Some(format!(
        "a version of the key {key} has over {REQUEST_BYTES_MAX} bytes; puts of that size need `milonga cluster set max-request-bytes=SIZE`"
    ))
}

/// The steps of an import, each small enough for an update.
fn import_steps(stored: StoredKeyspace) -> Result<Vec<ImportStep>, ImportError> {
    let mut steps = vec![ImportStep::Begin];
    let leases = stored.leases.chunks(RECORD_BYTES / 16);
    steps.extend(leases.map(|part| ImportStep::Leases(part.to_vec())));

    let mut part = vec![];
    let mut bytes = 0;
    for (key, version) in stored.versions {
        let size = key.len() + version.value_len();
        if size > PAIR_BYTES_MAX {
            let key = key.escape_ascii().to_string();
            return Err(ImportError::TooLarge { key, bytes: size });
        }

        if bytes + size > RECORD_BYTES && !part.is_empty() {
            steps.push(ImportStep::Versions(std::mem::take(&mut part)));
            bytes = 0;
        }
        bytes += size + size_of::<KeyVersion>();
        part.push((key, version));
    }

    steps.push(ImportStep::Versions(part));
    steps.push(ImportStep::End {
        revision: stored.revision,
        compacted: stored.compacted,
    });
    Ok(steps)
}

/// Keeps the last change of each key in each revision. etcd accepts transactions that change a key
/// twice; here a key has one version in a revision.
fn keep_last_changes(versions: &mut Vec<(Bytes, KeyVersion)>) {
    let mut revision = 0;
    let mut changed = BTreeSet::new();
    versions.reverse();
    versions.retain(|(key, version)| {
        if version.revision != revision {
            revision = version.revision;
            changed.clear();
        }
        changed.insert(key.clone())
    });
    versions.reverse();
}

const UNREADABLE: BoltError = BoltError::Damaged("an entry is of another form");

/// The revision that a key of the database begins with.
fn revision(key: &[u8]) -> Result<i64, BoltError> {
    let first = key.first_chunk().ok_or(UNREADABLE)?;
    let revision = i64::from_be_bytes(*first);
    let is_possible = (0..i64::MAX / 2).contains(&revision);
    is_possible.then_some(revision).ok_or(UNREADABLE)
}

/// The key of the change `index` of a revision.
fn stored_key(revision: i64, index: i64) -> Vec<u8> {
    let revision = revision.to_be_bytes();
    let index = index.to_be_bytes();
    [&revision, b"_".as_slice(), &index].concat()
}

fn keys(stored: Arc<dyn ExportedKeys>) -> Pairs {
    let mut next = 0;
    let mut last = (0, 0);
    Box::new(from_fn(move || {
        let (key, version) = stored.version(next)?;
        next += 1;
        last = match last {
            (revision, index) if revision == version.revision => (revision, index + 1),
            _ => (version.revision, 0),
        };

        let mut stored_key = stored_key(last.0, last.1);
        let kv = if version.content.is_some() {
            version.into_kv(&key)
        } else {
            stored_key.push(DELETED);
            KeyValue {
                key,
                ..KeyValue::default()
            }
        };
        Some((stored_key, kv.encode_to_vec()))
    }))
}

fn leases(stored: Arc<dyn ExportedKeys>) -> Pairs {
    let mut records: Vec<Pair> = (stored.head())
        .leases
        .iter()
        .map(|&LeaseGrant { id, ttl }| {
            let record = LeaseRecord { id, ttl };
            (id.to_be_bytes().to_vec(), record.encode_to_vec())
        })
        .collect();
    // Negative ids come last in the order of bytes.
    records.sort_unstable();
    Box::new(records.into_iter())
}

fn meta(stored: Arc<dyn ExportedKeys>) -> Pairs {
    let one = 1_u64.to_be_bytes().to_vec();
    let mut pairs = vec![(b"consistent_index".to_vec(), one.clone())];
    if let Some(compacted @ 1..) = stored.head().compacted {
        let revision = stored_key(compacted, 0);
        pairs.extend(COMPACTED.map(|key| (key.to_vec(), revision.clone())));
    }
    pairs.push((b"term".to_vec(), one));
    Box::new(pairs.into_iter())
}

/// The messages of a snapshot: the file, then its checksum.
pub(crate) fn blobs(
    stored: impl ExportedKeys,
    users: StoredUsers,
) -> impl Iterator<Item = SnapshotResponse> + Send {
    let (bytes, mut pages) = database_pages(stored, users);
    let mut left = bytes + SHA256_OUTPUT_LEN as u64;
    let mut hash = Some(Context::new(&SHA256));
    from_fn(move || {
        let mut blob = vec![];
        while blob.len() < BLOB_BYTES
            && let Some(page) = pages.next()
        {
            blob.extend(page);
        }

        match &mut hash {
            Some(hash) if !blob.is_empty() => hash.update(&blob),
            _ => blob = hash.take()?.finish().as_ref().to_vec(),
        }
        left -= blob.len() as u64;
        Some(SnapshotResponse {
            header: None,
            remaining_bytes: left,
            blob: blob.into(),
            version: STORAGE_VERSION.to_owned(),
        })
    })
}

/// Checks the SHA-256 at the end. Returns false if there is none, as in a copy of a database.
fn check_hash(file: &[u8]) -> Result<bool, BoltError> {
    if file.len() % SECTOR != SHA256_OUTPUT_LEN {
        return Ok(false);
    }
    let (database, expected) = file.split_at(file.len() - SHA256_OUTPUT_LEN);
    if digest(&SHA256, database).as_ref() == expected {
        Ok(true)
    } else {
        Err(BoltError::Damaged("its checksum is another"))
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::collections::BTreeMap;

    use milonga_objects::Object;
    use milonga_store::keys::error::EtcdError;
    use milonga_store::keys::keyspace::{Keyspace, KeyspaceUpdate};
    use milonga_wire::Position;

    use super::*;
    use crate::protocol::{Operation, PutRequest, RequestOp, TxnRequest};

    fn put(key: usize, lease: i64) -> RequestOp {
        let put = PutRequest {
            key: format!("key {key}").into(),
            value: vec![1; 2_000].into(),
            lease,
            ..PutRequest::default()
        };
        RequestOp {
            request: Some(Operation::Put(put)),
        }
    }

    pub(crate) fn content(value: Bytes, lease: i64) -> KeyContent {
        KeyContent {
            created: 2,
            version: 1,
            lease: NonZeroI64::new(lease),
            value,
        }
    }

    pub(crate) fn filled() -> Keyspace {
        let mut keyspace = Keyspace::default();
        let mut apply = |update| drop(keyspace.apply(Position(1), update));
        apply(KeyspaceUpdate::Grant { lease: 7, ttl: 60 });
        // The most operations that a transaction may have.
        let batch = (1_000..1_128).map(|key| put(key, 0)).collect();
        let two = |first| vec![put(first, 7), put(first + 1, 0)];
        for success in (0..400).map(two).chain([batch]) {
            apply(KeyspaceUpdate::Txn(TxnRequest {
                success,
                ..TxnRequest::default()
            }));
        }
        for revision in [100, 200] {
            apply(KeyspaceUpdate::Compact { revision });
        }
        apply(KeyspaceUpdate::Revoke { lease: 7 });
        keyspace
    }

    /// Reported by a user: a key that was deleted and put in one transaction of etcd could be lost.
    #[test]
    fn of_two_changes_in_a_revision_the_last_one_counts() {
        let change = |revision, value: Option<&'static str>| {
            let version = KeyVersion {
                revision,
                content: value.map(|value| content(value.into(), 0)),
            };
            (Bytes::from("k"), version)
        };
        let mut versions = vec![
            change(2, Some("old")),
            change(3, None),
            change(3, Some("new")),
            change(4, Some("short")),
            change(4, None),
        ];
        keep_last_changes(&mut versions);
        let expected = [
            change(2, Some("old")),
            change(3, Some("new")),
            change(4, None),
        ];
        assert_eq!(versions, expected);
    }

    pub(crate) fn copied(keyspace: &Keyspace) -> StoredKeyspace {
        let mut copy = KeyspaceCopy::begin(keyspace, usize::MAX);
        while !copy.advance(keyspace).unwrap() {}
        finished(copy)
    }

    fn finished(mut copy: KeyspaceCopy) -> StoredKeyspace {
        copy.finish();
        StoredKeyspace {
            versions: (0..).map_while(|index| copy.version(index)).collect(),
            ..copy.head().clone()
        }
    }

    impl ExportedKeys for StoredKeyspace {
        fn head(&self) -> &StoredKeyspace {
            self
        }

        fn version(&self, index: usize) -> Option<(Bytes, KeyVersion)> {
            self.versions.get(index).cloned()
        }
    }

    /// Regression: deleted values stayed in backups, and the restored etcd exceeded its quota.
    #[test]
    fn a_snapshot_has_no_compacted_versions() {
        let mut keyspace = filled();
        let revision = keyspace.revision();
        let before = copied(&keyspace);
        let compact = KeyspaceUpdate::Compact { revision };
        keyspace.apply(Position(0), compact).result.unwrap();

        let after = copied(&keyspace);

        let newest: BTreeMap<_, _> = before.versions.iter().cloned().collect();
        let stays = |(key, it): &&(Bytes, KeyVersion)| {
            newest[key] == *it && (it.content.is_some() || it.revision == revision)
        };
        assert!(
            after
                .versions
                .iter()
                .eq(before.versions.iter().filter(stays))
        );
        assert!(after.versions.len() < before.versions.len());
    }

    /// Regression: a copy in one step held up all requests, a second for a million keys.
    #[test]
    fn a_copy_in_steps_is_of_one_revision_whatever_happens_meanwhile() {
        for compacts in [false, true] {
            let mut keyspace = filled();
            let mut states = vec![copied(&keyspace)];
            let mut copy = KeyspaceCopy::begin(&keyspace, 50);
            while !copy.advance(&keyspace).unwrap() {
                let mut txn = TxnRequest::default();
                txn.success.push(put(states.len() * 31, 0));
                keyspace.apply(Position(0), KeyspaceUpdate::Txn(txn));
                if compacts {
                    let revision = keyspace.revision();
                    keyspace.apply(Position(0), KeyspaceUpdate::Compact { revision });
                }
                states.push(copied(&keyspace));
                assert!(states.len() < 100, "the copy never ends");
            }

            assert!(states.len() > 2);
            assert!(finished(copy) == states[0]);
        }
    }

    /// A mapped file that changed after the checks would be imported as garbage.
    #[test]
    fn a_checked_snapshot_does_not_refer_to_its_file() {
        let file: Bytes = blobs(copied(&filled()), StoredUsers::default())
            .flat_map(|it| it.blob)
            .collect();

        let snapshot = EtcdSnapshot::read(&file).unwrap();

        assert!(file.is_unique());
        assert!(snapshot.keys.versions > 0);
    }

    /// etcd forgets leases with negative ids at a restart, and keeps their keys.
    #[test]
    fn a_key_is_imported_without_its_missing_lease() {
        let versions = [("a", -5), ("a", 7), ("b", -5)].into_iter().zip(2..).map(
            |((key, lease), revision)| {
                let version = KeyVersion {
                    revision,
                    content: Some(content(Bytes::new(), lease)),
                };
                (key.into(), version)
            },
        );
        let stored = StoredKeyspace {
            revision: 4,
            compacted: None,
            versions: versions.collect(),
            leases: vec![LeaseGrant { id: 7, ttl: 60 }],
        };
        let file: Bytes = blobs(stored, StoredUsers::default())
            .flat_map(|blob| blob.blob)
            .collect();

        let read = read_database(&file).unwrap();

        let leases: Vec<_> = read
            .versions
            .iter()
            .map(|(key, version)| version.clone().into_kv(key).lease)
            .collect();
        assert_eq!(leases, [-5, 7, 0], "history stays as it was");
    }

    #[test]
    fn a_snapshot_holds_all_and_goes_into_an_empty_keyspace_once() {
        let stored = copied(&filled());
        assert!(
            stored
                .versions
                .iter()
                .any(|(_, version)| version.content.is_none())
        );
        let blobs: Vec<SnapshotResponse> = blobs(stored.clone(), StoredUsers::default()).collect();
        assert_eq!(blobs.last().unwrap().remaining_bytes, 0);
        let file: Bytes = blobs.iter().flat_map(|blob| blob.blob.clone()).collect();
        check_hash(&file).unwrap();
        assert_eq!(read_database(&file).unwrap(), stored);

        let mut keyspace = Keyspace::default();
        let steps = import_steps(stored.clone()).unwrap();
        // The first import is given up before its end.
        for (id, count) in [(1, steps.len() - 1), (2, steps.len())] {
            for step in steps.iter().take(count).cloned() {
                let update = KeyspaceUpdate::Import { id, step };
                keyspace.apply(Position(id), update).result.unwrap();
            }
            // Half an import does not show.
            let is_whole = count == steps.len();
            assert_eq!(keyspace.check_revision(0).is_ok(), is_whole);
            assert_eq!(!keyspace.events(0, 1).is_empty(), is_whole);
        }
        assert_eq!(copied(&keyspace), stored);
        let again = KeyspaceUpdate::Import {
            id: 3,
            step: ImportStep::Begin,
        };
        let refused = keyspace.apply(Position(4), again).result;
        assert_eq!(refused.unwrap_err(), EtcdError::NotEmpty);

        let cut = EtcdSnapshot::read(&file.slice(..file.len() / 2));
        let why = cut.err().unwrap().to_string();
        assert!(why.contains("its end is missing"), "{why}");

        // Regression: with another length, the checksum was ignored.
        let without = |bytes| EtcdSnapshot::read(&file.slice(..file.len() - bytes));
        assert!(without(1).is_err());
        assert_eq!(
            without(SHA256_OUTPUT_LEN).unwrap().warnings(),
            [NO_CHECKSUM]
        );

        let mut file = file.to_vec();
        file[5_000] ^= 1;
        assert!(check_hash(&file).is_err());
    }

    #[test]
    fn an_import_warns_of_authentication_and_of_values_that_cannot_be_put() {
        let warnings = |enabled: u8, bytes| {
            let key = "k".into();
            let value = vec![0; bytes].into();
            let kv = KeyValue {
                key,
                value,
                ..KeyValue::default()
            };
            let bucket = |pair: Pair| move || Box::new([pair.clone()].into_iter()) as Pairs;
            let (_, pages) = bolt::file(vec![
                ("auth", bucket((b"authEnabled".to_vec(), vec![enabled]))),
                ("key", bucket((stored_key(2, 0), kv.encode_to_vec()))),
            ]);
            let file = Bytes::from(pages.collect::<Vec<_>>().concat());
            EtcdSnapshot::read(&file).unwrap().warnings()
        };

        assert_eq!(warnings(0, 1), [NO_CHECKSUM]);
        assert!(warnings(1, 1)[1].contains("will require logins"));
        assert!(warnings(0, REQUEST_BYTES_MAX)[1].contains("key k has over"));
    }
}
