//! A layer of versions in memory. Pure.

use std::collections::{BTreeMap, VecDeque, btree_map};

use bytes::Bytes;

use super::rows::{Change, Version, VersionHead, VersionId};
use crate::keys::keyspace::KeyRange;

/// The memory of a key without its bytes and its versions, about.
const KEY_BYTES: usize = 128;

/// The versions of one key with their values, oldest first.
pub(super) type KeyVersions = VecDeque<(VersionHead, Bytes)>;

#[derive(Debug, Default)]
pub(super) struct MemoryLayer {
    keys: BTreeMap<Bytes, KeyVersions>,
    changes: VecDeque<Change>,
    /// The number of changes whose earlier versions are collected.
    collected: usize,
    bytes: usize,
}

impl MemoryLayer {
    /// Its memory, about.
    pub(super) fn bytes(&self) -> u64 {
        (self.bytes + self.changes.len() * size_of::<Change>()) as u64
    }

    pub(super) fn change_count(&self) -> usize {
        self.changes.len()
    }

    pub(super) fn first_change(&self) -> Option<VersionId> {
        Some(self.changes.front()?.id)
    }

    pub(super) fn changes_from(&self, id: VersionId) -> impl Iterator<Item = &Change> {
        let first = self.changes.partition_point(|change| change.id < id);
        self.changes.range(first..)
    }

    pub(super) fn keys(&self) -> &BTreeMap<Bytes, KeyVersions> {
        &self.keys
    }

    pub(super) fn range(&self, range: &KeyRange) -> btree_map::Range<'_, Bytes, KeyVersions> {
        self.keys.range::<[u8], _>(range.bounds())
    }

    pub(super) fn version_upto(&self, key: &[u8], id: VersionId) -> Option<Version<'_>> {
        last_upto(self.keys.get(key)?, id)
    }

    pub(super) fn version_above(&self, key: &[u8], id: VersionId) -> Option<Version<'_>> {
        let versions = self.keys.get(key)?;
        let above = versions.partition_point(|(head, _)| head.id <= id);
        versions.get(above).map(in_memory)
    }

    /// Adds the version that `next` makes from the newest one of `key` in this layer. Returns the
    /// stored key, and that version.
    pub(super) fn add(
        &mut self,
        key: &[u8],
        next: impl FnOnce(Option<VersionHead>) -> (VersionHead, Bytes),
    ) -> (Bytes, VersionHead) {
        // A part of a record would keep all of it in memory.
        let entry = self.keys.entry(Bytes::copy_from_slice(key));
        let key = entry.key().clone();
        let (head, value) = next(match &entry {
            btree_map::Entry::Occupied(versions) => versions.get().back().map(|(head, _)| *head),
            btree_map::Entry::Vacant(_) => None,
        });

        let versions = entry.or_insert_with(|| {
            self.bytes += KEY_BYTES + key.len();
            // Most keys are written once, and the first push would make room for four versions.
            VecDeque::with_capacity(1)
        });
        self.bytes += version_bytes(&value);
        versions.push_back((head, Bytes::copy_from_slice(&value)));
        (key, head)
    }

    pub(super) fn add_change(&mut self, change: Change) {
        self.changes.push_back(change);
    }

    /// Removes about `count` of the changes below `revision`, and of the versions that were
    /// replaced up to it. No older layer may exist: it would lack the deletions.
    pub(super) fn collect(&mut self, revision: i64, count: usize) {
        for _ in 0..count {
            let is_dropped =
                |change: &mut Change| self.collected > 0 && change.id.revision < revision;
            if let Some(change) = self.changes.pop_front_if(is_dropped) {
                self.collected -= 1;
                let is_own = |head: &VersionHead| head.id == change.id && head.content.is_none();
                self.remove_while(&change.key, is_own);
            } else if let Some(change) = self.changes.get(self.collected).cloned()
                && change.id.revision <= revision
            {
                self.collected += 1;
                self.remove_while(&change.key, |head| head.id < change.id);
            } else {
                break;
            }
        }

        if self.changes.capacity() > 4 * self.changes.len().max(16) {
            self.changes.shrink_to(2 * self.changes.len());
        }
    }

    /// Removes the oldest versions of `key`, as far as they are garbage.
    fn remove_while(&mut self, key: &[u8], is_garbage: impl Fn(&VersionHead) -> bool) {
        let Some(versions) = self.keys.get_mut(key) else {
            return;
        };
        while let Some((_, value)) = versions.pop_front_if(|(head, _)| is_garbage(head)) {
            self.bytes -= version_bytes(&value);
        }

        if versions.is_empty() {
            self.keys.remove(key);
            self.bytes -= KEY_BYTES + key.len();
        } else if versions.capacity() > 4 * versions.len() {
            versions.shrink_to(2 * versions.len());
        }
    }
}

/// The last of a key's versions up to `id`.
pub(super) fn last_upto(versions: &KeyVersions, id: VersionId) -> Option<Version<'_>> {
    // Most reads want the newest one, and a search would miss the processor's cache at each step.
    let newest = versions.back().filter(|(head, _)| head.id <= id);
    let found = newest.or_else(|| {
        let above = versions.partition_point(|(head, _)| head.id <= id);
        versions.get(above.checked_sub(1)?)
    });
    found.map(in_memory)
}

fn in_memory((head, value): &(VersionHead, Bytes)) -> Version<'_> {
    Version {
        head: *head,
        value: Some(value),
    }
}

fn version_bytes(value: &[u8]) -> usize {
    size_of::<(VersionHead, Bytes)>() + value.len()
}
