//! The keys of etcd's API, with their revisions, leases and history: one replicated object. Pure.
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
mod effects;
mod history;
mod image;
mod import;
mod lease_guard;
mod lease_table;
mod range;
mod range_cursor;
mod receipts;
#[cfg(test)]
mod tests;
mod transaction;
mod update;
mod usage;
mod version;

use std::collections::{BTreeMap, VecDeque};
use std::num::NonZeroI64;
use std::sync::Arc;

use bytes::Bytes;
use milonga_client::SpaceClass;
use milonga_objects::{
    ImageError, ImageReader, ImageWriter, Object, ObjectPart, PartVersion, SnapshotSteps,
};
use milonga_wire::{Position, Span};

use self::change_times::ChangeTimes;
use self::receipts::ReceiptTable;
use self::version::{existing, newest_content};
use crate::keys::error::EtcdError;
use crate::keys::messages::KeyValue;
use crate::settings::{Configurable, SettingTable, SettingUpdate};

pub(crate) use self::change_times::LATER_FEEDS;
pub(crate) use self::condition::KeyCondition;
pub use self::copy::{KeyspaceCopy, StoredKeyspace};
pub use self::history::{HistoryCursor, SortedKeys};
pub use self::lease_guard::leased_puts;
pub use self::lease_table::Lease;
pub use self::range::{KeyRange, shared_prefix_len};
pub use self::range_cursor::{RangeCursor, RangeProgress};
pub(crate) use self::receipts::receipt_key;
pub use self::receipts::{StoredReceipt, TransactionReceipt};
pub(crate) use self::transaction::is_met;
pub(crate) use self::update::protobuf;
pub use self::update::{
    ImportStep, KeyspaceOutcome, KeyspaceUpdate, LeaseGrant, LeaseUpdate, MemberInfo, UpdateEffect,
    has_put,
};
pub use self::usage::CompactedBytes;
pub use self::version::{KeyContent, KeyVersion};

/// Keys or changes that a snapshot encodes between two requests, in about a millisecond.
const SNAPSHOT_STEP_ITEMS: usize = 2 << 10;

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
    keys: BTreeMap<Bytes, Vec<KeyVersion>>,
    /// Revision and key of each change, in order.
    changes: VecDeque<(i64, Bytes)>,
    leases: BTreeMap<i64, Lease>,
    /// Bytes of all versions.
    pub bytes: usize,
    /// The import that has begun and not ended.
    import: Option<u64>,
    settings: SettingTable,
    receipts: ReceiptTable,
    times: ChangeTimes,
    /// The lost positions of the log when an admin last ended the alarm (ETCD-17).
    pub(super) accepted_losses: Vec<Span>,
    /// Replaced whenever versions are removed, so that a snapshot in steps notices that.
    generation: Arc<()>,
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
            keys: BTreeMap::new(),
            changes: VecDeque::new(),
            leases: BTreeMap::new(),
            bytes: 0,
            import: None,
            settings: SettingTable::EMPTY,
            receipts: ReceiptTable::default(),
            times: ChangeTimes::default(),
            accepted_losses: vec![],
            generation: Arc::default(),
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
    /// not dropped yet, but pass no jump (ETCD-16). Only a jump makes a revision without a change.
    pub fn watchable_from(&self) -> i64 {
        let compacted = self.readable_from();
        let change = self.changes.binary_search_by_key(&compacted, |(at, _)| *at);
        change.map_or(compacted, |_| self.dropped)
    }

    /// The revision at which `key` was created, if it exists.
    pub fn created(&self, key: &[u8]) -> Option<i64> {
        newest_content(self.keys.get(key)?).map(|newest| newest.created)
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
        let versions = self.keys.get(&known.key)?;
        let index = versions.partition_point(|version| version.revision <= known.mod_revision);
        let next = versions.get(index)?;
        (next.content.as_ref()?.created == known.create_revision).then(|| next.to_kv(&known.key))
    }

    /// The existing keys of a range, each with the revision that created it.
    pub fn by_creation(&self, range: &KeyRange) -> impl Iterator<Item = (i64, &Bytes)> {
        let keys = self.at(range, self.revision);
        keys.map(|(key, _, content)| (content.created, key))
    }

    /// The newest version of `key`, if it exists.
    fn newest(&self, key: &[u8]) -> Option<&KeyVersion> {
        existing(self.keys.get(key)?)
    }

    /// Puts `key` at the revision after the current one.
    fn put_key(&mut self, key: &Bytes, value: Bytes, lease: Option<NonZeroI64>) {
        let revision = self.revision + 1;
        self.add(key, |newest| KeyVersion {
            revision,
            content: Some(KeyContent {
                created: newest.map_or(revision, |it| it.created),
                version: newest.map_or(1, |it| it.version.saturating_add(1)),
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
        self.add(key, |_| deletion);
    }

    /// Adds the version that follows on the newest one of `key`, if it exists.
    fn add(&mut self, key: &Bytes, next: impl FnOnce(Option<&KeyContent>) -> KeyVersion) {
        // A part of a record would keep all of it in memory.
        let entry = self.keys.entry(Bytes::copy_from_slice(key));
        let key = entry.key().clone();
        // Most keys are written once, and the first push would make room for four versions.
        let versions = entry.or_insert_with(|| Vec::with_capacity(1));
        let mut version = next(newest_content(versions));
        if let Some(content) = &mut version.content {
            content.value = Bytes::copy_from_slice(&content.value);
        }

        let lease_before = newest_content(versions).and_then(|it| it.lease);
        let lease = version.content.as_ref().and_then(|it| it.lease);
        self.bytes += version.bytes(&key);
        self.changes.push_back((version.revision, key.clone()));
        versions.push(version);
        self.bind(&key, lease_before, lease);
    }

    /// Makes the changes since the last revision visible as one.
    fn finish_revision(&mut self) {
        if self.has_changes() {
            self.revision += 1;
            self.times.add(self.revision);
        }
    }

    fn has_changes(&self) -> bool {
        self.changes
            .back()
            .is_some_and(|(revision, _)| *revision > self.revision)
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
        self.compacted = Some(revision);
        Ok(())
    }

    /// The revision below which the next compaction removes the history.
    pub fn unneeded(&self) -> i64 {
        self.retained
            .values()
            .copied()
            .fold(self.readable_from(), i64::min)
            .max(self.dropped)
    }

    /// The next revision to compact on the way to `revision`, so that each record removes about
    /// `step_changes`. `None` if the rest is one step, or if that compaction would be refused.
    pub fn compaction_step(&self, revision: i64, step_changes: usize) -> Option<i64> {
        let start = self
            .changes
            .partition_point(|(at, _)| *at <= self.readable_from());
        let end = self.changes.partition_point(|(at, _)| *at < revision);
        // The last step is a whole one: its changes stay for watchers that have not got them.
        let is_long = revision <= self.revision && end >= start + 2 * step_changes;
        is_long.then(|| self.changes[start + step_changes].0)
    }

    /// Removes the changes below `revision`, and the versions that were replaced up to it.
    fn drop_history(&mut self, revision: i64) {
        if std::mem::replace(&mut self.dropped, revision) == revision {
            return;
        }

        self.generation = Arc::default();
        self.times.drop_below(revision);
        let changes = self.changes.iter().take_while(|(at, _)| *at <= revision);
        for (_, key) in changes {
            let Some(versions) = self.keys.get_mut(key) else {
                continue;
            };
            // The last version up to `revision` stays, unless it deleted the key before.
            let below = versions.partition_point(|version| version.revision < revision);
            let is_replaced = versions
                .get(below)
                .is_some_and(|it| it.revision == revision);
            let keeps = !is_replaced && existing(&versions[..below]).is_some();
            let gone = versions.drain(..below - usize::from(keeps));
            self.bytes -= gone.map(|version| version.bytes(key)).sum::<usize>();
            if versions.is_empty() {
                self.keys.remove(key);
            } else {
                versions.shrink_to(2 * versions.len());
            }
        }

        let gone = self.changes.partition_point(|(at, _)| *at < revision);
        self.changes.drain(..gone);
        if self.changes.capacity() > 4 * self.changes.len() {
            self.changes.shrink_to(2 * self.changes.len());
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
                        revision: self.revision + i64::from(self.has_changes()),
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
                    keys.filter_map(|key| Some(self.newest(key)?.bytes(key) as u64))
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
