//! The whole keyspace as a list of versions, for the snapshots of etcd's tools.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{KeyVersion, Keyspace, LeaseGrant};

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

/// A copy of the keyspace at one revision, made in steps while writes continue.
pub struct KeyspaceCopy {
    stored: StoredKeyspace,
    /// The revision of the oldest change. Of older versions, only the revision is known.
    known: i64,
    /// The next key whose older versions are copied; `None` after the last one.
    next_key: Option<Bytes>,
    next_change: usize,
    /// Keys or changes in one step.
    step_items: usize,
}

impl KeyspaceCopy {
    /// Begins a copy at the current revision, with `step_items` keys or changes in each step.
    pub fn begin(keyspace: &Keyspace, step_items: usize) -> Self {
        let leases = keyspace.leases().filter(|(_, it)| it.member.is_none());
        Self {
            stored: StoredKeyspace {
                revision: keyspace.revision,
                compacted: keyspace.compacted,
                leases: leases
                    .map(|(id, lease)| LeaseGrant { id, ttl: lease.ttl })
                    .collect(),
                versions: vec![],
            },
            known: keyspace.oldest_change(),
            next_key: Some(Bytes::new()),
            next_change: 0,
            step_items,
        }
    }

    /// The revision that is copied, which changes if the copy has to begin again.
    pub fn revision(&self) -> i64 {
        self.stored.revision
    }

    /// Copies the next step. Returns true once the copy is complete.
    pub fn advance(&mut self, keyspace: &Keyspace) -> bool {
        if keyspace.oldest_change() != self.known || keyspace.revision < self.stored.revision {
            // Versions were removed. Longer steps let the copy finish between two compactions.
            *self = Self::begin(keyspace, self.step_items.saturating_mul(2));
        }

        let revision = self.stored.revision;
        let copied = &mut self.stored.versions;
        if let Some(from) = self.next_key.take() {
            let mut keys = keyspace.keys.range(from..);
            for (key, versions) in keys.by_ref().take(self.step_items) {
                let old = versions.iter().take_while(|old| old.revision < self.known);
                copied.extend(old.map(|old| (key.clone(), old.clone())));
            }
            self.next_key = keys.next().map(|(key, _)| key.clone());
            if self.next_key.is_some() {
                return false;
            }
        }

        let end = keyspace.changes.partition_point(|(at, _)| *at <= revision);
        let start = self.next_change;
        self.next_change = end.min(start.saturating_add(self.step_items));
        let changes = keyspace.changes.range(start..self.next_change);
        copied.extend(changes.filter_map(|(revision, key)| {
            let versions = keyspace.keys.get(key)?;
            let at = versions.binary_search_by_key(revision, |version| version.revision);
            Some((key.clone(), versions[at.ok()?].clone()))
        }));
        self.next_change == end
    }

    /// Sorts the whole copy, which takes long. Leaves out what is compacted, but still kept for
    /// watchers: etcd would never delete that.
    pub fn finish(mut self) -> StoredKeyspace {
        let compacted = self.stored.compacted;
        let versions = &mut self.stored.versions;
        versions.sort_by_key(|(_, it)| it.revision);
        let mut seen = BTreeSet::new();
        versions.reverse();
        versions.retain(|(key, it)| {
            Some(it.revision) > compacted
                || seen.insert(key.clone())
                    && (it.content.is_some() || Some(it.revision) == compacted)
        });
        versions.reverse();
        self.stored
    }
}

impl Keyspace {
    pub(super) fn oldest_change(&self) -> i64 {
        let oldest = self.changes.front();
        oldest.map_or(self.revision + 1, |(revision, _)| *revision)
    }
}
