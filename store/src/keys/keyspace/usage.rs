//! The size of a keyspace without its compacted history.

use std::ops::Range;

use super::{Keyspace, existing};

/// The bytes of compacted history that the keyspace still holds. Counting them takes a pass over
/// those changes, so the result is kept.
#[derive(Debug, Default)]
pub struct CompactedBytes {
    /// The keyspace's dropped and compacted revisions when they were counted.
    history: (i64, i64),
    /// The first revision that was not counted.
    next: i64,
    bytes: usize,
}

impl CompactedBytes {
    /// True if the keyspace exceeds `quota_bytes`.
    pub fn exceeds(&mut self, keyspace: &Keyspace, quota_bytes: u64) -> bool {
        keyspace.bytes as u64 > quota_bytes && self.bytes_in_use(keyspace) > quota_bytes
    }

    /// Bytes that count for the quota. The keyspace holds compacted history until the next
    /// compaction, which needs a new revision: if that counted, a full keyspace would stay full.
    pub fn bytes_in_use(&mut self, keyspace: &Keyspace) -> u64 {
        let history = (keyspace.dropped, keyspace.readable_from());
        let next = keyspace.unneeded() + 1;
        if self.history != history || self.next > next {
            *self = Self {
                history,
                ..Self::default()
            };
        }
        self.bytes += keyspace.replaced_bytes(self.next..next);
        self.next = next;
        keyspace.bytes.saturating_sub(self.bytes) as u64
    }
}

impl Keyspace {
    /// Bytes of the deletions at these revisions, and of the versions that they replaced.
    fn replaced_bytes(&self, revisions: Range<i64>) -> usize {
        let index = |revision| self.changes.partition_point(|(at, _)| *at < revision);
        let changes = self
            .changes
            .range(index(revisions.start)..index(revisions.end));
        let bytes = changes.filter_map(|(revision, key)| {
            let versions = self.keys.get(key)?;
            let found = versions.binary_search_by_key(revision, |version| version.revision);
            let (earlier, [version, ..]) = versions.split_at(found.ok()?) else {
                return None;
            };
            let deletion = Some(version).filter(|it| it.content.is_none());
            let replaced = existing(earlier).into_iter().chain(deletion);
            Some(replaced.map(|it| it.bytes(key)).sum::<usize>())
        });
        bytes.sum()
    }
}
