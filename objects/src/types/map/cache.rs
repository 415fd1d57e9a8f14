//! Cache of values read from the log, with a limit in bytes and LRU eviction. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::value::ValueDigest;

/// Default limit, in bytes.
pub(crate) const DEFAULT_BYTES: u64 = 64 << 20;

/// Approximate overhead of an entry, in bytes.
const OVERHEAD: u64 = 200;

fn cost(value: &Bytes) -> u64 {
    value.len() as u64 + OVERHEAD
}

/// Cached values, by digest.
pub(crate) struct Cache {
    bytes_max: u64,
    bytes: u64,
    values: BTreeMap<ValueDigest, (Bytes, u64)>,
    /// Digests in the order of their last use.
    used: BTreeMap<u64, ValueDigest>,
    clock: u64,
}

impl Default for Cache {
    fn default() -> Self {
        Self {
            bytes_max: DEFAULT_BYTES,
            bytes: 0,
            values: BTreeMap::new(),
            used: BTreeMap::new(),
            clock: 0,
        }
    }
}

impl Cache {
    pub(crate) fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    #[cfg(test)]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Sets the limit, in bytes.
    pub(crate) fn limit(&mut self, bytes_max: u64) {
        self.bytes_max = bytes_max;
        self.shrink();
    }

    pub(crate) fn get(&mut self, digest: &ValueDigest) -> Option<Bytes> {
        let (value, used) = self.values.get_mut(digest)?;
        self.clock += 1;
        self.used.remove(used);
        *used = self.clock;
        self.used.insert(self.clock, *digest);
        Some(value.clone())
    }

    pub(crate) fn put(&mut self, digest: ValueDigest, value: Bytes) {
        if self.get(&digest).is_some() {
            return;
        }
        self.clock += 1;
        self.bytes += cost(&value);
        self.used.insert(self.clock, digest);
        self.values.insert(digest, (value, self.clock));
        self.shrink();
    }

    fn shrink(&mut self) {
        while self.bytes > self.bytes_max
            && let Some((_, digest)) = self.used.pop_first()
            && let Some((value, _)) = self.values.remove(&digest)
        {
            self.bytes -= cost(&value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_value_is_evicted_and_the_limit_holds() {
        let mut cache = Cache::default();
        cache.limit(3 * (10 + OVERHEAD));
        let value = Bytes::from_static(&[0; 10]);
        for number in 0..3 {
            cache.put([number; 32], value.clone());
        }
        assert!(cache.get(&[0; 32]).is_some());
        cache.put([3; 32], value.clone());
        cache.put([3; 32], value.clone());
        let held = |cache: &Cache| {
            cache
                .values
                .keys()
                .map(|digest| digest[0])
                .collect::<Vec<_>>()
        };
        assert_eq!(
            (held(&cache), cache.bytes),
            (vec![0, 2, 3], cache.bytes_max)
        );
        cache.put([4; 32], Bytes::from_static(&[0; 1_000]));
        assert_eq!((held(&cache), cache.bytes), (vec![], 0));
        cache.put([5; 32], value);
        cache.limit(0);
        assert_eq!(
            (held(&cache), cache.bytes, cache.used.len()),
            (vec![], 0, 0)
        );
    }
}
