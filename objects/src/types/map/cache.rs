//! Cache of values read from the log, with a limit in bytes and LRU eviction. Pure.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::value::ValueId;

/// Default limit, in bytes.
pub(crate) const DEFAULT_BYTES: u64 = 64 << 20;

/// Approximate overhead of an entry, in bytes.
const OVERHEAD: u64 = 200;

fn cost(value: &Bytes) -> u64 {
    value.len() as u64 + OVERHEAD
}

/// Cached values, by id.
pub(crate) struct Cache {
    bytes_max: u64,
    bytes: u64,
    values: BTreeMap<ValueId, (Bytes, u64)>,
    /// Ids in the order of their last use.
    used: BTreeMap<u64, ValueId>,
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

    pub(crate) fn get(&mut self, id: &ValueId) -> Option<Bytes> {
        let (value, used) = self.values.get_mut(id)?;
        self.clock += 1;
        self.used.remove(used);
        *used = self.clock;
        self.used.insert(self.clock, *id);
        Some(value.clone())
    }

    pub(crate) fn put(&mut self, id: ValueId, value: Bytes) {
        if self.get(&id).is_some() {
            return;
        }
        self.clock += 1;
        self.bytes += cost(&value);
        self.used.insert(self.clock, id);
        self.values.insert(id, (value, self.clock));
        self.shrink();
    }

    fn shrink(&mut self) {
        while self.bytes > self.bytes_max
            && let Some((_, id)) = self.used.pop_first()
            && let Some((value, _)) = self.values.remove(&id)
        {
            self.bytes -= cost(&value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(number: u8) -> ValueId {
        (milonga_wire::StreamId::NONE, [number; 32])
    }

    #[test]
    fn the_least_recently_used_value_is_evicted_and_the_limit_holds() {
        let mut cache = Cache::default();
        cache.limit(3 * (10 + OVERHEAD));
        let value = Bytes::from_static(&[0; 10]);
        for number in 0..3 {
            cache.put(id(number), value.clone());
        }
        assert!(cache.get(&id(0)).is_some());
        cache.put(id(3), value.clone());
        cache.put(id(3), value.clone());
        let held = |cache: &Cache| cache.values.keys().map(|id| id.1[0]).collect::<Vec<_>>();
        assert_eq!(
            (held(&cache), cache.bytes),
            (vec![0, 2, 3], cache.bytes_max)
        );
        cache.put(id(4), Bytes::from_static(&[0; 1_000]));
        assert_eq!((held(&cache), cache.bytes), (vec![], 0));
        cache.put(id(5), value);
        cache.limit(0);
        assert_eq!(
            (held(&cache), cache.bytes, cache.used.len()),
            (vec![], 0, 0)
        );
    }
}
