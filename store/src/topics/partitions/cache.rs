//! The cache of a front end: batches and index pages of all partitions, under one limit.
//!
//! An update never changes at its place, so nothing is ever invalidated.

use std::sync::Arc;

use bytes::Bytes;
use milonga_host::cache::ByteCache;
use milonga_host::sync::Mutex;
use milonga_wire::{Position, StreamId};

use crate::topics::partitions::page::UpdatePlace;

type CacheKey = (Position, u16, StreamId);

/// Evicts the least recently used entries. Clones share it.
#[derive(Clone)]
pub struct SharedCache(Arc<Mutex<ByteCache<CacheKey>>>);

impl SharedCache {
    /// Creates an empty cache of at most `bytes_max`.
    pub fn new(bytes_max: u64) -> Self {
        Self(Arc::new(Mutex::new(ByteCache::new(bytes_max))))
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
        self.shared.0.lock().get(&key)
    }

    /// Adds a batch or a page. It must not be a slice of a much larger buffer.
    pub fn insert(&self, place: UpdatePlace, content: Bytes) {
        let key = (place.position, place.part, self.stream);
        self.shared.0.lock().put(key, content);
    }
}

#[cfg(test)]
mod tests {
    use milonga_host::cache::ENTRY_BYTES;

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
