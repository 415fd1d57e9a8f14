//! The whole keyspace as a list of versions, for the snapshots of etcd's tools.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::PoolShare;

use super::versions::walk::{StepBudget, VersionWalk};
use super::versions::{DiskLayer, HistoryPin, Version, VersionHead};
use super::{KeyVersion, Keyspace, LeaseGrant};
use crate::keys::error::EtcdError;

/// All that etcd stores of a keyspace.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct StoredKeyspace {
    /// The revision that the keyspace has reached.
    pub revision: i64,
    /// The revision of the last compaction, if there was one.
    pub compacted: Option<i64>,
    /// The leases of clients.
    pub leases: Vec<LeaseGrant>,
    /// Keys and their versions, by revision, and within one in the order of the changes.
    pub versions: Vec<(Bytes, KeyVersion)>,
}

/// A copy of the keyspace at one revision, made in steps while writes and compactions continue.
/// Values on the disk stay there until they are asked for.
pub struct KeyspaceCopy {
    /// All but the versions.
    stored: StoredKeyspace,
    /// Each version with its value, if that is in memory.
    versions: Vec<(Bytes, VersionHead, Option<Bytes>)>,
    key_bytes: usize,
    walk: VersionWalk,
    /// Keys or changes in one step.
    step_items: usize,
    disk: Option<Arc<DiskLayer>>,
    pin: HistoryPin,
    memory: Option<PoolShare>,
}

impl KeyspaceCopy {
    /// Begins a copy at the current revision, with `step_items` keys or changes in each step.
    pub fn begin(keyspace: &Keyspace, step_items: usize) -> Self {
        let leases = keyspace
            .leases()
            .filter(|(_, lease)| lease.member.is_none());
        Self {
            stored: StoredKeyspace {
                revision: keyspace.revision,
                compacted: keyspace.compacted,
                leases: leases
                    .map(|(id, lease)| LeaseGrant { id, ttl: lease.ttl })
                    .collect(),
                versions: vec![],
            },
            versions: vec![],
            key_bytes: 0,
            walk: keyspace.begin_walk(),
            step_items,
            disk: None,
            pin: keyspace.versions.pin(),
            memory: None,
        }
    }

    /// The revisions and the leases, without the versions.
    pub fn head(&self) -> &StoredKeyspace {
        &self.stored
    }

    /// Copies the next step. Returns true once the copy is complete.
    ///
    /// # Errors
    /// Those of [`RangeRead::advance`](super::RangeRead::advance).
    pub fn advance(&mut self, keyspace: &Keyspace) -> Result<bool, EtcdError> {
        keyspace.check_pin(Some(&self.pin))?;
        let (table, mut budget) = (&keyspace.versions, StepBudget(self.step_items));
        let mut add = |key: &Bytes, version: &Version<'_>| {
            self.key_bytes += key.len();
            (self.versions).push((key.clone(), version.head, version.value.cloned()));
        };
        self.walk.visit_old(table, &mut budget, &mut add);
        if !self.walk.has_old() {
            self.walk.visit_changes(table, &mut budget, &mut add);
        }

        self.disk = table.disk().cloned();
        let bytes = size_of_val(&self.versions[..]) + self.key_bytes;
        keyspace.reserve_read(&mut self.memory, bytes as u64)?;
        Ok(!self.walk.has_old() && !self.walk.has_changes())
    }

    /// Sorts the complete copy, which takes long. Leaves out what is compacted, but still kept for
    /// watchers: etcd would never delete that.
    pub fn finish(&mut self) {
        let (compacted, versions) = (self.stored.compacted, &mut self.versions);
        versions.sort_by_key(|(_, head, _)| head.id.revision);
        let mut seen = BTreeSet::new();
        versions.reverse();
        versions.retain(|(key, head, _)| {
            let revision = Some(head.id.revision);
            revision > compacted
                || seen.insert(key.clone()) && (head.content.is_some() || revision == compacted)
        });
        versions.reverse();
    }

    /// The version with this index in [`StoredKeyspace::versions`], once the copy is finished.
    pub fn version(&self, index: usize) -> Option<(Bytes, KeyVersion)> {
        let (key, head, value) = self.versions.get(index)?;
        let value = (value.clone()).or_else(|| Some(self.disk.as_ref()?.value(*head)))?;
        Some((key.clone(), head.with_value(value)))
    }
}
