//! The cache of a front end: batches and index pages of all partitions, under one limit.
//!
//! An update never changes at its place, so nothing is ever invalidated.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::sync::Mutex;
use milonga_wire::{Position, StreamId};

use crate::topics::page::UpdatePlace;

/// Approximate memory of an entry beside its content.
const ENTRY_BYTES: u64 = 256;

type CacheKey = (Position, u16, StreamId);

/// Evicts the least recently used entries. Clones share it.
#[derive(Clone)]
pub struct SharedCache(Arc<Mutex<CacheEntries>>);

#[derive(Default)]
struct CacheEntries {
    bytes_max: u64,
    bytes: u64,
    /// Each with the number of its last use.
    contents: BTreeMap<CacheKey, (Bytes, u64)>,
    by_use: BTreeMap<u64, CacheKey>,
    uses: u64,
}

impl SharedCache {
    /// Creates an empty cache of at most `bytes_max`.
    pub fn new(bytes_max: u64) -> Self {
        Self(Arc::new(Mutex::new(CacheEntries {
            bytes_max,
            ..CacheEntries::default()
        })))
    }

    /// Returns the access for the partition with this stream.
    pub fn of(&self, stream: StreamId) -> PartitionCache {
        PartitionCache {
            shared: self.clone(),
            stream,
        }
    }
}

/// One partition's access to the cache.
#[derive(Clone)]
pub struct PartitionCache {
    shared: SharedCache,
    stream: StreamId,
}

impl PartitionCache {
    /// Returns the batch or page at `place`, and marks it as recently used.
    pub fn get(&self, place: UpdatePlace) -> Option<Bytes> {
        let key = (place.position, place.part, self.stream);
        let entries = &mut *self.shared.0.lock();
        let (content, used) = entries.contents.get_mut(&key)?;
        entries.uses += 1;
        entries
            .by_use
            .remove(&std::mem::replace(used, entries.uses));
        entries.by_use.insert(entries.uses, key);
        Some(content.clone())
    }

    /// Adds a batch or a page. It must not be a slice of a much larger buffer.
    pub fn insert(&self, place: UpdatePlace, content: Bytes) {
        let cost = |content: &Bytes| content.len() as u64 + ENTRY_BYTES;
        let key = (place.position, place.part, self.stream);
        let entries = &mut *self.shared.0.lock();
        if cost(&content) > entries.bytes_max || entries.contents.contains_key(&key) {
            return;
        }
        entries.uses += 1;
        entries.bytes += cost(&content);
        entries.by_use.insert(entries.uses, key);
        entries.contents.insert(key, (content, entries.uses));
        while entries.bytes > entries.bytes_max
            && let Some((_, oldest)) = entries.by_use.pop_first()
            && let Some((content, _)) = entries.contents.remove(&oldest)
        {
            entries.bytes -= cost(&content);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One record of a change feed has a batch for each partition, all at the same place.
    #[test]
    fn partitions_share_the_limit_and_not_the_entries() {
        let shared = SharedCache::new(2 * (ENTRY_BYTES + 1));
        let all = [1, 2, 3, 4].map(|id| shared.of(StreamId([id; 16])));
        let place = UpdatePlace::at(Position(7));

        all[0].insert(place, "a".into());
        all[1].insert(place, "b".into());
        all[0].get(place);
        all[2].insert(place, "c".into());
        all[3].insert(place, vec![0; 1_000].into());

        assert_eq!(
            all.map(|it| it.get(place)),
            [Some("a".into()), None, Some("c".into()), None]
        );
    }
}
