//! The keys of etcd's API, with their revisions, leases and history: one replicated object.
//!
//! Every change takes place at one record of the log. All front ends replay the same records, so
//! they agree on every revision and every outcome.
//!
//! - ETCD-1 Revisions count from 1; each update that changes keys adds 1, whatever its position.
//!   They jump only at a restore, or on an operator's request.
//! - ETCD-2 A transaction takes place as a whole or not at all.
//! - ETCD-3 At a revision that is not compacted, a range always gives the same keys.
//! - ETCD-4 A lease ends by a record, never by a clock; all its keys are removed at one revision.
//!
//! Source: the documentation of etcd's API, and its servers' answers.

mod answer_size;
pub mod browse;
mod change_times;
mod condition;
mod copy;
#[cfg(test)]
mod disk_tests;
mod effects;
mod history;
mod image;
mod import;
mod lease_guard;
mod lease_table;
mod range;
mod range_checks;
mod range_cursor;
mod range_read;
mod receipts;
#[cfg(test)]
mod tests;
mod transaction;
mod update;
mod usage;
mod version;
mod versions;

use std::collections::BTreeMap;
use std::num::NonZeroI64;
use std::sync::Arc;

use bytes::Bytes;
use milonga_client::SpaceClass;
use milonga_host::sync::Mutex;
use milonga_objects::{
    CheckpointHold, ImageError, ImageReader, ImageWriter, Object, ObjectCache, ObjectPart,
    PartVersion, SnapshotSteps,
};
use milonga_wire::{Position, Span};

use self::change_times::ChangeTimes;
use self::range_read::ListCounts;
use self::receipts::ReceiptTable;
use self::versions::{ContentHead, HistoryPin, Version, VersionId, VersionTable};
use crate::keys::error::EtcdError;
use crate::keys::messages::KeyValue;
use crate::settings::{Configurable, SettingTable, SettingUpdate};

pub(crate) use self::change_times::LATER_FEEDS;
pub(crate) use self::condition::KeyCondition;
pub use self::copy::{KeyspaceCopy, StoredKeyspace};
pub use self::history::{ChangeId, HistoryChange, HistoryCursor, SortedKeys};
pub use self::lease_guard::leased_puts;
pub use self::lease_table::Lease;
pub use self::range::{KeyRange, shared_prefix_len};
pub use self::range_cursor::{RangeCursor, RangeProgress};
pub use self::range_read::RangeRead;
pub(crate) use self::receipts::receipt_key;
pub use self::receipts::{StoredReceipt, TransactionReceipt};
pub(crate) use self::transaction::is_met;
pub(crate) use self::update::protobuf;
pub use self::update::{
    ImportStep, KeyspaceOutcome, KeyspaceUpdate, LeaseGrant, LeaseUpdate, MemberInfo, UpdateEffect,
    has_put,
};
pub use self::version::{KeyContent, KeyVersion};

/// Keys or changes that a snapshot encodes between two requests, in about a millisecond.
const SNAPSHOT_STEP_ITEMS: usize = 512;
/// Dropped changes whose memory an update frees: beside each of its own, and if it has none.
const COLLECTED_PER_CHANGE: usize = 8;
const COLLECTED_WHILE_QUIET: usize = 2 << 10;

/// The state at one revision, and the changes before it that clients may need.
#[derive(Debug)]
pub struct Keyspace {
    revision: i64,
    /// The revision of the last compaction, if there was one.
    pub compacted: Option<i64>,
    /// History below this revision was removed. That up to `compacted` stays for watchers that lack
    /// it, until the next `Compact` or `DropHistory`, and for as long as `retained` needs it.
    pub dropped: i64,
    /// Objects that get all changes, and the first revision that each may not have.
    pub retained: BTreeMap<String, i64>,
    versions: VersionTable,
    /// True if the compacted revision has a change. Only a jump makes a revision without one.
    has_compacted_change: bool,
    lists: Mutex<ListCounts>,
    leases: BTreeMap<i64, Lease>,
    /// The import that has begun and not ended.
    import: Option<u64>,
    settings: SettingTable,
    receipts: ReceiptTable,
    times: ChangeTimes,
    /// The lost positions of the log when an admin last ended the alarm (ETCD-17).
    pub(super) accepted_losses: Vec<Span>,
}

impl Configurable for Keyspace {
    fn settings(&self) -> &SettingTable {
        &self.settings
    }

    fn update_for(update: SettingUpdate) -> KeyspaceUpdate {
        KeyspaceUpdate::Configure(update)
    }
}

impl Default for Keyspace {
    fn default() -> Self {
        Self {
            revision: 1,
            compacted: None,
            dropped: 0,
            retained: BTreeMap::new(),
            versions: VersionTable::default(),
            has_compacted_change: false,
            lists: Mutex::default(),
            leases: BTreeMap::new(),
            import: None,
            settings: SettingTable::EMPTY,
            receipts: ReceiptTable::default(),
            times: ChangeTimes::default(),
            accepted_losses: vec![],
        }
    }
}

impl Keyspace {
    /// False while an import runs, or after one that was given up.
    pub fn is_ready(&self) -> bool {
        self.import.is_none()
    }

    /// The current revision.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Revisions below this one cannot be read.
    pub fn readable_from(&self) -> i64 {
        self.compacted.unwrap_or(0)
    }

    /// Open watchers that need a revision below this one end. They get compacted changes that are
    /// not dropped yet, but pass no jump (ETCD-16).
    pub fn watchable_from(&self) -> i64 {
        if self.has_compacted_change {
            self.dropped
        } else {
            self.readable_from()
        }
    }

    /// The revision at which `key` was created, if it exists.
    pub fn created(&self, key: &[u8]) -> Option<i64> {
        Some(self.newest(key)?.content().created)
    }

    /// The result of the transaction that had the idempotency key with this digest.
    pub(crate) fn receipt(&self, key: &[u8; 16]) -> Option<&StoredReceipt> {
        self.receipts.get(key)
    }

    /// True if the times of changes are kept for `object`.
    pub(crate) fn keeps_times_for(&self, object: &str) -> bool {
        self.times.readers.contains_key(object)
    }

    /// The time of a revision, in milliseconds since 1970, if it was kept for `object`.
    pub(crate) fn time_of(&self, object: &str, revision: i64) -> Option<u64> {
        self.times.find(object, revision)
    }

    /// The next value of a key, if it was put again before it was deleted.
    pub fn next_value(&self, known: &KeyValue) -> Option<KeyValue> {
        let next = self
            .versions
            .version_above(&known.key, known.mod_revision)?;
        (next.head.content?.created == known.create_revision).then(|| self.kv(&known.key, &next))
    }

    /// The existing keys of a range, each with the revision that created it.
    pub fn by_creation(&self, range: &KeyRange) -> impl Iterator<Item = (i64, Bytes)> {
        let keys = self.versions.existing_in(range, self.revision);
        keys.map(|(key, version)| (version.content().created, key.into_owned()))
    }

    /// The newest version of `key`, if it exists.
    fn newest(&self, key: &[u8]) -> Option<Version<'_>> {
        self.versions.existing(key, i64::MAX)
    }

    /// A version as clients get it.
    fn kv(&self, key: &Bytes, version: &Version<'_>) -> KeyValue {
        self.versions.load(version).into_kv(key)
    }

    /// Refuses a read in steps that has begun at another copy.
    fn check_pin(&self, pin: Option<&HistoryPin>) -> Result<(), EtcdError> {
        if pin.is_some_and(|pin| !self.versions.holds(pin)) {
            let why = "etcdserver: the keys were loaded again during the read";
            return Err(EtcdError::Unavailable(why.to_owned()));
        }
        Ok(())
    }

    /// Puts `key` at the revision after the current one.
    fn put_key(&mut self, key: &Bytes, value: Bytes, lease: Option<NonZeroI64>) {
        let revision = self.revision + 1;
        self.add(key, true, |newest| KeyVersion {
            revision,
            content: Some(KeyContent {
                created: newest.map_or(revision, |before| before.created),
                version: newest.map_or(1, |before| before.version.saturating_add(1)),
                lease,
                value,
            }),
        });
    }

    /// Deletes `key` at the revision after the current one.
    fn delete_key(&mut self, key: &Bytes) {
        let deletion = KeyVersion {
            revision: self.revision + 1,
            content: None,
        };
        self.add(key, true, |_| deletion);
    }

    /// Adds the version that follows on the content of `key`, if it exists. Unless it `is_change`,
    /// it is from before the history.
    fn add(
        &mut self,
        key: &Bytes,
        is_change: bool,
        next: impl FnOnce(Option<ContentHead>) -> KeyVersion,
    ) {
        let (key, before, added) = self.versions.add(key, is_change, next);
        let lease = |content: Option<ContentHead>| content?.lease;
        self.bind(&key, lease(before), lease(added.content));
        self.versions.collect(COLLECTED_PER_CHANGE);
    }

    /// Makes the changes since the last revision visible as one.
    fn finish_revision(&mut self) {
        if self.has_changes() {
            self.revision += 1;
            self.times.add(self.revision);
        } else {
            self.versions.collect(COLLECTED_WHILE_QUIET);
        }
    }

    fn has_changes(&self) -> bool {
        self.versions.last_change().revision > self.revision
    }

    /// The revision that a transaction in progress sees.
    fn current(&self) -> i64 {
        self.revision + i64::from(self.has_changes())
    }

    fn check_compaction(&self, revision: i64) -> Result<(), EtcdError> {
        if revision < 0 || Some(revision) <= self.compacted {
            return Err(EtcdError::Compacted);
        }
        if revision > self.revision {
            return Err(EtcdError::FutureRevision);
        }
        Ok(())
    }

    fn compact(&mut self, revision: i64) -> Result<(), EtcdError> {
        self.check_compaction(revision)?;
        self.drop_history(self.unneeded());
        self.set_compacted(Some(revision));
        Ok(())
    }

    fn set_compacted(&mut self, revision: Option<i64>) {
        self.compacted = revision;
        let from = VersionId::first_of(self.readable_from());
        let first = self.versions.changes_from(from).next();
        self.has_compacted_change = first.is_some_and(|first| first.id.revision == from.revision);
    }

    /// The revision below which the next compaction removes the history.
    pub fn unneeded(&self) -> i64 {
        self.retained
            .values()
            .copied()
            .fold(self.readable_from(), i64::min)
            .max(self.dropped)
    }

    /// Drops the changes below `revision`, and the versions that were replaced up to it.
    fn drop_history(&mut self, revision: i64) {
        if std::mem::replace(&mut self.dropped, revision) != revision {
            self.times.drop_below(revision);
            self.versions.drop_below(revision);
        }
    }

    fn update(&mut self, at: Position, update: KeyspaceUpdate) -> Result<UpdateEffect, EtcdError> {
        match update {
            KeyspaceUpdate::Import { id, step } => self.import(at, id, step),
            KeyspaceUpdate::Join { lease, ttl, member } => self.join(at, lease, ttl, member),
            KeyspaceUpdate::Retain { object, from } => {
                self.retained.insert(object, from);
                Ok(UpdateEffect::Done)
            }
            KeyspaceUpdate::Release { object } => {
                self.times.release(&object);
                self.retained.remove(&object);
                Ok(UpdateEffect::Done)
            }
            KeyspaceUpdate::KeepTimes { object } => {
                self.times.keep_for(object, self.revision + 1);
                Ok(UpdateEffect::Done)
            }
            KeyspaceUpdate::Configure(update) => {
                self.settings.apply(update);
                Ok(UpdateEffect::Done)
            }
            KeyspaceUpdate::AcceptLosses(lost) => {
                self.accepted_losses = lost;
                Ok(UpdateEffect::Done)
            }
            _ if self.import.is_some() => Err(EtcdError::Importing),
            KeyspaceUpdate::Txn(request) => self.commit(&request).map(UpdateEffect::Txn),
            KeyspaceUpdate::Planned { request, receipt } => {
                let response = self.commit(&request)?;
                if let Some(receipt) = receipt {
                    self.receipts.add(StoredReceipt {
                        receipt,
                        position: at,
                        revision: self.current(),
                    });
                }
                Ok(UpdateEffect::Txn(response))
            }
            KeyspaceUpdate::Guarded { writable, update } => {
                if !self.has_only(&writable, &update) {
                    return Err(EtcdError::LeaseKeysChanged);
                }
                self.update(at, update.unguarded())
            }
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
                self.compact(revision).map(|()| UpdateEffect::Done)
            }
            KeyspaceUpdate::DropHistory { revision } => {
                self.drop_history(revision.clamp(self.dropped, self.unneeded()));
                Ok(UpdateEffect::Done)
            }
            KeyspaceUpdate::RaiseRevision { revision } => {
                if revision > self.revision {
                    self.revision = revision;
                    self.compact(revision)?;
                }
                Ok(UpdateEffect::Done)
            }
        }
    }
}

impl Object for Keyspace {
    const KIND: &'static str = "etcd";
    const USES_CACHE: bool = true;
    type Update = KeyspaceUpdate;
    type Outcome = KeyspaceOutcome;

    fn apply(&mut self, position: Position, update: KeyspaceUpdate) -> KeyspaceOutcome {
        let result = self.update(position, update);
        if self.import.is_none() {
            self.finish_revision();
        }
        KeyspaceOutcome {
            revision: self.revision,
            result,
        }
    }

    fn note_time(&mut self, time_ms: u64) {
        self.times.now_ms = time_ms;
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        part.condition_version(|all: Vec<KeyCondition>| all.into_iter().all(|it| self.meets(it)))
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        self.begin_image(to, usize::MAX)(self, to);
    }

    fn begin_snapshot(&self, to: &mut ImageWriter) -> Option<SnapshotSteps<Self>> {
        Some(self.begin_image(to, SNAPSHOT_STEP_ITEMS))
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        Some(self.image_bytes())
    }

    fn use_cache(&mut self, cache: ObjectCache) {
        self.versions = VersionTable::new(Some(cache));
    }

    fn cache(&self) -> Option<&ObjectCache> {
        self.versions.cache()
    }

    fn checkpoint(&mut self, to: &mut ImageWriter) -> Option<CheckpointHold> {
        let table = self.versions.checkpoint()?;
        self.write_checkpoint(&table, to);
        Some(Arc::new(self.versions.pin()))
    }

    fn space(update: &KeyspaceUpdate) -> SpaceClass {
        match update {
            KeyspaceUpdate::Import { .. } => SpaceClass::Bulk,
            KeyspaceUpdate::Txn(request) if has_put(request) => SpaceClass::Essential,
            // No lease may expire while its renewals are refused. A `Join` shows if they are.
            KeyspaceUpdate::Grant { .. }
            | KeyspaceUpdate::Renew { .. }
            | KeyspaceUpdate::Guarded {
                update: LeaseUpdate::Txn(_) | LeaseUpdate::Renew { .. },
                ..
            }
            | KeyspaceUpdate::Expire { .. }
            | KeyspaceUpdate::Planned { .. }
            | KeyspaceUpdate::KeepTimes { .. }
            | KeyspaceUpdate::Configure(_)
            | KeyspaceUpdate::Join { .. } => SpaceClass::Essential,
            KeyspaceUpdate::Txn(_)
            | KeyspaceUpdate::RaiseRevision { .. }
            | KeyspaceUpdate::Revoke { .. }
            | KeyspaceUpdate::Guarded {
                update: LeaseUpdate::Revoke { .. },
                ..
            }
            | KeyspaceUpdate::Compact { .. }
            | KeyspaceUpdate::DropHistory { .. }
            | KeyspaceUpdate::Retain { .. }
            | KeyspaceUpdate::AcceptLosses(_)
            | KeyspaceUpdate::Release { .. } => SpaceClass::Reserve,
        }
    }

    fn freed_bytes(&self, update: &KeyspaceUpdate) -> Option<u64> {
        match update {
            KeyspaceUpdate::Txn(request) => Some(self.deleted_bytes(request)),
            KeyspaceUpdate::Revoke { lease }
            | KeyspaceUpdate::Guarded {
                update: LeaseUpdate::Revoke { lease },
                ..
            } => {
                let keys = self.lease(*lease).into_iter().flat_map(|lease| &lease.keys);
                Some(
                    keys.filter_map(|key| Some(self.newest(key)?.head.bytes(key)))
                        .sum(),
                )
            }
            KeyspaceUpdate::Compact { revision } => {
                self.check_compaction(*revision).is_err().then_some(0)
            }
            _ => None,
        }
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        Self::read_image(from)
    }
}
