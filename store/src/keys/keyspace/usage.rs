//! The size of a keyspace without its compacted history, as a whole and for some of its keys.

use std::ops::Range;

use bytes::Bytes;

use super::{KeyVersion, Keyspace, existing};
use crate::keys::messages::{Operation, TxnRequest};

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
    /// The bytes that the puts of a transaction add, in the branch that adds more. A put that keeps
    /// the value of its key stores that once more.
    pub fn bytes_added_by(&self, request: &TxnRequest) -> u64 {
        let branches = [&request.success, &request.failure].map(|branch| {
            let added = branch.iter().map(|operation| match &operation.request {
                Some(Operation::Put(put)) => {
                    let kept = put.ignore_value.then(|| self.newest(&put.key)).flatten();
                    let value_bytes = kept.map_or(put.value.len(), KeyVersion::value_len);
                    (size_of::<KeyVersion>() + put.key.len() + value_bytes) as u64
                }
                Some(Operation::Txn(nested)) => self.bytes_added_by(nested),
                Some(Operation::Range(_) | Operation::DeleteRange(_)) | None => 0,
            });
            added.sum::<u64>()
        });
        branches[0].max(branches[1])
    }

    /// Looks at `count` keys from `start` on, and sums the bytes of the chosen ones. Also returns
    /// the next key, if there is one.
    pub(crate) fn count_bytes(
        &self,
        start: &Bytes,
        count: usize,
        is_chosen: impl Fn(&[u8]) -> bool,
    ) -> (u64, Option<Bytes>) {
        let compacted = self.unneeded();
        let mut keys = self.keys.range::<Bytes, _>(start..);
        let chosen = keys.by_ref().take(count).filter(|(key, _)| is_chosen(key));
        let bytes = chosen.map(|(key, versions)| {
            let (old, new) =
                versions.split_at(versions.partition_point(|it| it.revision <= compacted));
            let kept = existing(old).into_iter().chain(new);
            kept.map(|it| it.bytes(key) as u64).sum::<u64>()
        });

        (bytes.sum(), keys.next().map(|(key, _)| key.clone()))
    }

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
