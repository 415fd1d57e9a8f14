//! The keys of etcd's API, with their revisions, leases and history: one replicated object. Pure.
//!
//! Every change takes place at one record of the log. All front ends replay the same records, so
//! they agree on every revision and every outcome.
//!
//! - ETCD-1 Revisions count from 1; each record that changes keys adds 1, whatever its position.
//!   They jump only on an operator's request.
//! - ETCD-2 A transaction takes place as a whole or not at all.
//! - ETCD-3 At a revision that is not compacted, a range always gives the same keys.
//! - ETCD-4 A lease ends by a record, never by a clock; all its keys are removed at one revision.
//!
//! Source: the documentation of etcd's API, and its servers' answers.

mod copy;
mod history;
mod import;
mod lease_table;
mod range;
#[cfg(test)]
mod tests;
mod transaction;
mod usage;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object};
use milonga_wire::Position;
use prost::Message;
use serde::{Deserialize, Serialize};

use crate::protocol::error::EtcdError;
use crate::protocol::{KeyValue, Member, TxnRequest, TxnResponse};

pub(crate) use self::copy::{KeyspaceCopy, StoredKeyspace};
pub(crate) use self::history::{HistoryCursor, SortedKeys};
pub(crate) use self::import::ImportStep;
pub(crate) use self::lease_table::Lease;
pub(crate) use self::range::{KeyRange, shared_prefix_len};
pub(crate) use self::usage::CompactedBytes;

/// First halves that are kept. One stays only if its front end failed before the second.
const HALVES_MAX: usize = 8;

/// The state at one revision, and the changes before it that clients may need.
#[derive(Debug)]
pub(crate) struct Keyspace {
    revision: i64,
    /// Lowest revision that can be read; -1 at first.
    pub(crate) compacted: i64,
    /// History below this revision was removed: that of the last `Compact` record but one, or less
    /// if `retained` needs more. The history up to `compacted` is for watchers that lack it.
    pub(crate) dropped: i64,
    /// Objects that get all changes, and the first revision that each may not have.
    pub(crate) retained: BTreeMap<String, i64>,
    keys: BTreeMap<Bytes, Vec<KeyVersion>>,
    /// Revision and key of each change, in order.
    changes: VecDeque<(i64, Bytes)>,
    leases: BTreeMap<i64, Lease>,
    /// Bytes of all versions.
    pub(crate) bytes: usize,
    /// The import that has begun and not ended.
    import: Option<u64>,
    /// First halves of large updates that wait for their second ones, oldest first.
    halves: VecDeque<(u64, Bytes)>,
}

/// A key's value from one revision on; `None` if it was deleted.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct KeyVersion {
    pub(crate) revision: i64,
    pub(crate) created: i64,
    /// Number of puts since the key was created.
    pub(crate) version: i64,
    pub(crate) lease: i64,
    pub(crate) value: Option<Bytes>,
}

/// A change of the keyspace, as stored in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum KeyspaceUpdate {
    /// A checked transaction; single puts and deletes are transactions of one operation.
    Txn(#[serde(with = "protobuf")] TxnRequest),
    /// Grants a lease with an id that the caller chose.
    Grant { lease: i64, ttl: i64 },
    /// Renews a lease.
    Renew { lease: i64 },
    /// Ends a lease with its keys.
    Revoke { lease: i64 },
    /// Ends a lease that was not renewed since its renewal at `renewed`.
    Expire { lease: i64, renewed: Position },
    /// Removes the history below a revision.
    Compact { revision: i64 },
    /// Grants or renews the lease of a front end, which is in the list of members until it ends.
    Join {
        lease: i64,
        ttl: i64,
        #[serde(with = "protobuf")]
        member: Member,
    },
    /// A step of the import `id`.
    Import { id: u64, step: ImportStep },
    /// Keeps the history from a revision on for an object that gets the changes; `None` ends that.
    Retain { object: String, from: Option<i64> },
    /// The beginning of an update that is too large for one record. It has no effect yet.
    FirstHalf { id: u64, bytes: Bytes },
    /// The rest of that update, which takes place here.
    SecondHalf { id: u64, bytes: Bytes },
    /// Jumps to a revision and compacts all below it, unless it has been reached.
    RaiseRevision { revision: i64 },
}

impl KeyspaceUpdate {
    /// Cuts this update in two. `id` must be unique.
    pub(crate) fn halves(&self, id: u64) -> [Self; 2] {
        let mut bytes = Bytes::from(postcard::to_stdvec(self).expect("plain data"));
        let first = bytes.split_to(bytes.len() / 2);
        [
            Self::FirstHalf { id, bytes: first },
            Self::SecondHalf { id, bytes },
        ]
    }
}

/// The result of an update, and the revision after it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct UpdateResult {
    pub(crate) revision: i64,
    pub(crate) result: Result<UpdateAnswer, EtcdError>,
}

/// Answer to an update that took place.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum UpdateAnswer {
    Txn(#[serde(with = "protobuf")] TxnResponse),
    /// Lifetime of the lease, in seconds.
    Lease {
        ttl: i64,
    },
    Done,
}

impl Default for Keyspace {
    fn default() -> Self {
        Self {
            revision: 1,
            compacted: -1,
            dropped: -1,
            retained: BTreeMap::new(),
            keys: BTreeMap::new(),
            changes: VecDeque::new(),
            leases: BTreeMap::new(),
            bytes: 0,
            import: None,
            halves: VecDeque::new(),
        }
    }
}

impl Keyspace {
    /// False while an import runs, or after one that was given up.
    pub(crate) fn is_ready(&self) -> bool {
        self.import.is_none()
    }

    pub(crate) fn revision(&self) -> i64 {
        self.revision
    }

    /// The revision at which `key` was created, if it exists.
    pub(crate) fn created(&self, key: &[u8]) -> Option<i64> {
        self.newest(key).map(|newest| newest.created)
    }

    /// The next value of a key, if it was put again before it was deleted.
    pub(crate) fn next_value(&self, known: &KeyValue) -> Option<KeyValue> {
        let versions = self.keys.get(&known.key)?;
        let index = versions.partition_point(|version| version.revision <= known.mod_revision);
        let next = versions.get(index)?;
        (next.created == known.create_revision).then(|| next.to_kv(&known.key))
    }

    /// The existing keys of a range, each with the revision that created it.
    pub(crate) fn by_creation(&self, range: &KeyRange) -> impl Iterator<Item = (i64, &Bytes)> {
        let keys = self.at(range, self.revision);
        keys.map(|(key, version)| (version.created, key))
    }

    /// The newest version of `key`, if it exists.
    fn newest(&self, key: &[u8]) -> Option<&KeyVersion> {
        existing(self.keys.get(key)?)
    }

    /// Writes a version of `key` at the revision after the current one.
    fn change(&mut self, key: &Bytes, value: Option<Bytes>, lease: i64) {
        let revision = self.revision + 1;
        self.add(key, |newest| {
            let (created, version) = match (&value, newest) {
                (None, _) => (0, 0),
                (Some(_), None) => (revision, 1),
                (Some(_), Some(newest)) => (newest.created, newest.version + 1),
            };
            KeyVersion {
                revision,
                created,
                version,
                lease,
                value,
            }
        });
    }

    /// Adds the version that follows on the newest one of `key`, if it exists.
    fn add(&mut self, key: &Bytes, next: impl FnOnce(Option<&KeyVersion>) -> KeyVersion) {
        // A part of a record would keep all of it in memory.
        let entry = self.keys.entry(Bytes::copy_from_slice(key));
        let key = entry.key().clone();
        // Most keys are written once, and the first push would make room for four versions.
        let versions = entry.or_insert_with(|| Vec::with_capacity(1));
        let mut version = next(existing(versions));
        version.value = version.value.map(|value| Bytes::copy_from_slice(&value));
        let lease_before = existing(versions).map_or(0, |newest| newest.lease);
        let lease = version.lease;
        self.bytes += version.bytes(&key);
        self.changes.push_back((version.revision, key.clone()));
        versions.push(version);
        self.bind(&key, lease_before, lease);
    }

    /// Makes the changes since the last revision visible as one.
    fn finish_revision(&mut self) {
        if self.has_changes() {
            self.revision += 1;
        }
    }

    fn has_changes(&self) -> bool {
        self.changes
            .back()
            .is_some_and(|(revision, _)| *revision > self.revision)
    }

    fn compact(&mut self, revision: i64) -> Result<(), EtcdError> {
        if revision <= self.compacted {
            return Err(EtcdError::Compacted);
        }
        if revision > self.revision {
            return Err(EtcdError::FutureRevision);
        }
        self.drop_history(self.unneeded());
        self.compacted = revision;
        Ok(())
    }

    /// The revision below which the next compaction removes the history.
    fn unneeded(&self) -> i64 {
        let needed = self.retained.values().copied();
        needed.fold(self.compacted, i64::min).max(self.dropped)
    }

    /// The next revision to compact on the way to `revision`, so that each record removes about
    /// `step_changes`. `None` if the rest is one step, or if that compaction would be refused.
    pub(crate) fn compaction_step(&self, revision: i64, step_changes: usize) -> Option<i64> {
        let start = self
            .changes
            .partition_point(|(at, _)| *at <= self.compacted);
        let end = self.changes.partition_point(|(at, _)| *at < revision);
        // The last step is a whole one: its changes stay for watchers that have not got them.
        let is_long = revision <= self.revision && end >= start + 2 * step_changes;
        is_long.then(|| self.changes[start + step_changes].0)
    }

    /// Removes the changes below `revision`, and the versions that they replaced.
    fn drop_history(&mut self, revision: i64) {
        self.dropped = revision;
        let gone = self.changes.partition_point(|(at, _)| *at < revision);
        for (_, key) in self.changes.drain(..gone) {
            let Some(versions) = self.keys.get_mut(&key) else {
                continue;
            };
            // The last version up to `revision` stays, unless it deleted the key before.
            let above = versions.partition_point(|version| version.revision <= revision);
            let keeps = above.checked_sub(1).is_some_and(|last| {
                versions[last].value.is_some() || versions[last].revision == revision
            });
            let gone = versions.drain(..above - usize::from(keeps));
            self.bytes -= gone.map(|version| version.bytes(&key)).sum::<usize>();
            if versions.is_empty() {
                self.keys.remove(&key);
            } else {
                versions.shrink_to(2 * versions.len());
            }
        }
    }

    fn update(&mut self, at: Position, update: KeyspaceUpdate) -> Result<UpdateAnswer, EtcdError> {
        match update {
            KeyspaceUpdate::Import { id, step } => self.import(at, id, step),
            KeyspaceUpdate::Join { lease, ttl, member } => self.join(at, lease, ttl, member),
            KeyspaceUpdate::Retain { object, from } => {
                match from {
                    Some(from) => self.retained.insert(object, from),
                    None => self.retained.remove(&object),
                };
                Ok(UpdateAnswer::Done)
            }
            KeyspaceUpdate::FirstHalf { id, bytes } => {
                if self.halves.len() == HALVES_MAX {
                    self.halves.pop_front();
                }
                self.halves.push_back((id, bytes));
                Ok(UpdateAnswer::Done)
            }
            KeyspaceUpdate::SecondHalf { id, bytes } => {
                let index = self.halves.iter().position(|(first, _)| *first == id);
                let first = index.and_then(|index| self.halves.remove(index));
                let (_, first) = first.ok_or(EtcdError::TooManyLargeRequests)?;
                // Like any update of a newer version, it stops this object.
                let whole = postcard::from_bytes(&[first, bytes].concat());
                self.update(at, whole.expect("an update that this version knows"))
            }
            _ if self.import.is_some() => Err(EtcdError::Importing),
            KeyspaceUpdate::Txn(request) => self.commit(&request).map(UpdateAnswer::Txn),
            KeyspaceUpdate::Grant { lease, ttl } => self.grant(at, lease, ttl),
            KeyspaceUpdate::Renew { lease } => self.renew(at, lease),
            KeyspaceUpdate::Revoke { lease } => match self.lease(lease) {
                Some(_) => self.end_lease(lease),
                None => Err(EtcdError::LeaseNotFound),
            },
            KeyspaceUpdate::Expire { lease, renewed } => match self.leases.get(&lease) {
                Some(found) if found.renewed == renewed => self.end_lease(lease),
                Some(_) | None => Err(EtcdError::LeaseNotFound),
            },
            KeyspaceUpdate::Compact { revision } => {
                self.compact(revision).map(|()| UpdateAnswer::Done)
            }
            KeyspaceUpdate::RaiseRevision { revision } => {
                if revision > self.revision {
                    self.revision = revision;
                    self.compact(revision)?;
                }
                Ok(UpdateAnswer::Done)
            }
        }
    }
}

/// The newest of a key's versions, unless it deleted the key.
fn existing(versions: &[KeyVersion]) -> Option<&KeyVersion> {
    versions.last().filter(|newest| newest.value.is_some())
}

impl KeyVersion {
    fn bytes(&self, key: &Bytes) -> usize {
        let value = self.value.as_ref().map_or(0, Bytes::len);
        size_of::<Self>() + key.len() + value
    }

    pub(crate) fn to_kv(&self, key: &Bytes) -> KeyValue {
        KeyValue {
            key: key.clone(),
            create_revision: self.created,
            mod_revision: self.revision,
            version: self.version,
            value: self.value.clone().unwrap_or_default(),
            lease: if self.value.is_some() { self.lease } else { 0 },
        }
    }
}

impl Object for Keyspace {
    const KIND: &'static str = "etcd";
    type Update = KeyspaceUpdate;
    type Outcome = UpdateResult;

    fn apply(&mut self, position: Position, update: KeyspaceUpdate) -> UpdateResult {
        let result = self.update(position, update);
        if self.import.is_none() {
            self.finish_revision();
        }
        UpdateResult {
            revision: self.revision,
            result,
        }
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        let history = (self.compacted, self.dropped, &self.retained);
        to.write(&(self.revision, history, self.import));
        to.write(&(self.leases.len() as u64));
        for (id, lease) in &self.leases {
            let member = lease.member.as_ref().map(Message::encode_to_vec);
            to.write(&(id, lease.ttl, lease.renewed, member));
        }
        to.write(&(self.keys.len() as u64));
        for key in &self.keys {
            to.write(&key);
        }
        // Within a revision, the order of changes is that of the transaction.
        self.changes.iter().for_each(|change| to.write(change));
        // First halves follow as changes of revision -1, so that earlier snapshots have the same
        // form.
        for half in &self.halves {
            let half = postcard::to_stdvec(half).expect("plain data");
            to.write(&(-1_i64, Bytes::from(half)));
        }
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let Some((revision, history, import)) = from.read()? else {
            return Ok(Self::default());
        };
        let (compacted, dropped, retained) = history;
        let mut restored = Self {
            revision,
            compacted,
            dropped,
            retained,
            import,
            ..Self::default()
        };
        for _ in 0..from.read::<u64>()?.unwrap_or_default() {
            if let Some((id, ttl, renewed, member)) = from.read::<(_, _, _, Option<Bytes>)>()? {
                let member = member.and_then(|member| Member::decode(member).ok());
                let lease = Lease {
                    member,
                    ..Lease::new(ttl, renewed)
                };
                restored.leases.insert(id, lease);
            }
        }
        for _ in 0..from.read::<u64>()?.unwrap_or_default() {
            if let Some((key, versions)) = from.read::<(Bytes, Vec<KeyVersion>)>()? {
                restored.bind(
                    &key,
                    0,
                    existing(&versions).map_or(0, |newest| newest.lease),
                );
                let bytes = versions.iter().map(|version| version.bytes(&key));
                restored.bytes += bytes.sum::<usize>();
                restored.keys.insert(key, versions);
            }
        }
        restored.changes = from.read_rest()?;
        for (_, half) in restored.changes.iter().filter(|(at, _)| *at < 0) {
            let half = postcard::from_bytes(half).map_err(|why| ImageError {
                why: why.to_string(),
            })?;
            restored.halves.push_back(half);
        }
        restored.changes.retain(|(at, _)| *at >= 0);
        Ok(restored)
    }
}

/// Protobuf inside of records: clients' messages are stored as they came.
mod protobuf {
    use bytes::Bytes;
    use prost::Message;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer, M: Message>(
        message: &M,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        Bytes::from(message.encode_to_vec()).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, M: Message + Default>(
        from: D,
    ) -> Result<M, D::Error> {
        M::decode(Bytes::deserialize(from)?).map_err(D::Error::custom)
    }
}
