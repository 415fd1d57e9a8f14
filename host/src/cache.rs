//! A cache of immutable bytes, with a limit on their sum. Pure.

use std::hash::Hash;

use bytes::Bytes;
use foldhash::fast::FixedState;
use lru::LruCache;

/// Approximate memory of an entry beside its value.
pub const ENTRY_BYTES: u64 = 200;

/// Evicts the least recently used values. The value of a key never changes.
///
/// The hash is fast and not secret, so keys must be such that clients cannot choose them freely.
pub struct ByteCache<K> {
    bytes_max: u64,
    bytes: u64,
    values: LruCache<K, Bytes, FixedState>,
}

impl<K: Eq + Hash> ByteCache<K> {
    /// Creates an empty cache of at most `bytes_max`.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            bytes: 0,
            values: LruCache::unbounded_with_hasher(FixedState::default()),
        }
    }

    /// The memory in use.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The limit on its memory.
    pub fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// Changes the limit, and evicts what exceeds it.
    pub fn limit(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
        self.evict();
    }

    /// Returns a value, and marks it as recently used.
    pub fn get(&mut self, key: &K) -> Option<Bytes> {
        self.values.get(key).cloned()
    }

    /// Adds a value, unless it exceeds the limit. It must not be a slice of a much larger buffer.
    pub fn put(&mut self, key: K, value: Bytes) {
        if cost(&value) > self.bytes_max || self.values.get(&key).is_some() {
            return;
        }

        self.bytes += cost(&value);
        self.values.put(key, value);
        self.evict();
    }

    /// Removes the values whose keys are not `kept`. It looks at each key.
    pub fn retain(&mut self, kept: impl Fn(&K) -> bool)
    where
        K: Clone,
    {
        let keys = self.values.iter().map(|(key, _)| key);
        let removed: Vec<K> = keys.filter(|key| !kept(key)).cloned().collect();
        for key in removed {
            self.bytes -= self.values.pop(&key).as_ref().map_or(0, cost);
        }
    }

    fn evict(&mut self) {
        while self.bytes > self.bytes_max
            && let Some((_, value)) = self.values.pop_lru()
        {
            self.bytes -= cost(&value);
        }
    }
}

fn cost(value: &Bytes) -> u64 {
    value.len() as u64 + ENTRY_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_value_is_evicted_and_the_limit_holds() {
        let mut cache = ByteCache::new(3 * (10 + ENTRY_BYTES));
        let value = Bytes::from_static(&[0; 10]);
        for key in 0..3 {
            cache.put(key, value.clone());
        }

        cache.get(&0);
        cache.put(3, value.clone());
        cache.put(3, value);
        cache.put(4, Bytes::from_static(&[0; 1_000]));

        let held: Vec<_> = (0..5).filter(|key| cache.get(key).is_some()).collect();
        assert_eq!((held, cache.bytes), (vec![0, 2, 3], cache.bytes_max));
        cache.limit(0);
        assert_eq!((cache.values.len(), cache.bytes), (0, 0));
    }
}
