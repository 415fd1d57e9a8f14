//! Snapshots that etcd's tools read and write: a database of etcd, and its SHA-256. Pure.
//!
//! Source: the buckets of etcd 3.5, and files that it has written.

use std::iter::from_fn;
use std::sync::Arc;

use bytes::Bytes;
use milonga_store::keys::keyspace::{KeyVersion, KeyspaceCopy, LeaseGrant, StoredKeyspace};
use milonga_store::keys::limits::REQUEST_BYTES_MAX;
use milonga_store::keys::revision_jump::revision_after_restore;
use prost::Message;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN, digest};

use crate::STORAGE_VERSION;
use crate::protocol::bolt::{self, BoltError, CUT_SHORT, Pair, Pairs};
use crate::protocol::{KeyValue, LeaseRecord, SnapshotResponse};
use crate::state::snapshot_keys::{COMPACTED, DELETED, SnapshotKeys};
use crate::state::stored_users::StoredUsers;

/// Bytes of a file in one message, about.
const BLOB_BYTES: usize = 64 << 10;
/// Largest key with its value: that of the largest request which a cluster can allow.
pub(crate) const PAIR_BYTES_MAX: usize = 10 << 20;
/// The size of a database is a multiple of this.
const SECTOR: usize = 512;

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
    pub(crate) stored: SnapshotKeys,
    pub(crate) users: StoredUsers,
    /// The revision to compact after the import, if that jumps.
    pub(crate) jumps_to: Option<i64>,
    warnings: Vec<String>,
}

impl EtcdSnapshot {
    /// Checks a file that `etcdctl snapshot save` has written. The import reads `file` again, and
    /// fails if that has changed, as one from [`milonga_host::fs::map_closed_file`] may.
    ///
    /// # Errors
    /// [`ImportError::Snapshot`] or [`ImportError::TooLarge`].
    pub fn read(file: &Bytes) -> Result<Self, ImportError> {
        let has_checksum = check_hash(file)?;
        let stored = SnapshotKeys::read(file)?;
        if !has_checksum && !file.len().is_multiple_of(SECTOR) {
            return Err(CUT_SHORT.into());
        }

        let (key, bytes) = (
            stored.largest.0.escape_ascii().to_string(),
            stored.largest.1,
        );
        if bytes > PAIR_BYTES_MAX {
            return Err(ImportError::TooLarge { key, bytes });
        }
        // An etcd with `--max-request-bytes` may hold values above the default limit.
        let large_value = format!(
            "a version of the key {key} has over {REQUEST_BYTES_MAX} bytes; puts of that size need `milonga cluster set max-request-bytes=SIZE`"
        );
        let warnings = [
            (!has_checksum).then(|| NO_CHECKSUM.to_owned()),
            (bytes > REQUEST_BYTES_MAX).then_some(large_value),
        ];

        Ok(Self {
            keys: ImportedKeys {
                revision: stored.head.revision,
                versions: stored.version_count,
                leases: stored.head.leases.len(),
            },
            stored,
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
        let head = &mut self.stored.head;
        head.revision = revision_after_restore(head.revision, wall_ms);
        // The end of an import removes no history. A compaction of the last revision does.
        head.compacted = Some(head.revision - 1);
        self.jumps_to = Some(head.revision);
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
    use std::num::NonZeroI64;

    use milonga_objects::Object;
    use milonga_store::keys::error::EtcdError;
    use milonga_store::keys::keyspace::{ImportStep, KeyContent, Keyspace, KeyspaceUpdate};
    use milonga_wire::Position;

    use super::*;
    use crate::protocol::{Operation, PutRequest, RequestOp, TxnRequest};
    use crate::state::snapshot_keys::tests::imported;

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
        assert_eq!(imported(&file), stored);

        let mut keyspace = Keyspace::default();
        let keys = SnapshotKeys::read(&file).unwrap();
        let steps: Vec<_> = keys.steps().unwrap().map(Result::unwrap).collect();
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
