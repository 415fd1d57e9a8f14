//! An index from keys to the watchers whose ranges may contain them. Pure.
//!
//! Each range is filed under a prefix of all its keys. Clients mostly watch a key or a prefix, so
//! few candidates are false.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Included, Unbounded};

use bytes::Bytes;
use milonga_store::keys::keyspace::{KeyRange, shared_prefix_len};

/// Ids of watchers, by the prefix of their range.
#[derive(Clone, Debug, Default)]
pub(super) struct PrefixIndex(BTreeMap<Bytes, BTreeSet<i64>>);

impl PrefixIndex {
    pub(super) fn insert(&mut self, range: &KeyRange, id: i64) {
        self.0.entry(range.prefix()).or_default().insert(id);
    }

    pub(super) fn remove(&mut self, range: &KeyRange, id: i64) {
        let ids = self.0.entry(range.prefix()).or_default();
        ids.remove(&id);
        if ids.is_empty() {
            self.0.remove(&range.prefix());
        }
    }

    /// The watchers that are filed under a prefix of one of `keys`, each once.
    pub(super) fn candidates<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = &i64> {
        let mut found = BTreeMap::new();
        for mut rest in keys {
            let upto = |key| self.0.range::<[u8], _>((Unbounded, Included(key)));
            while let Some((prefix, ids)) = upto(rest).next_back() {
                let shared = shared_prefix_len(prefix, rest);
                if shared < prefix.len() {
                    // A longer prefix of `rest` would sort between the two.
                    rest = &rest[..shared];
                } else if found.insert(prefix, ids).is_none() && shared > 0 {
                    rest = &rest[..shared - 1];
                } else {
                    // All shorter prefixes are found.
                    break;
                }
            }
        }
        found.into_values().flatten()
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        vec(prop_oneof![0_u8..3, Just(255)], 0..4).prop_map(Bytes::from)
    }

    proptest! {
        /// ETCD-11.
        #[test]
        fn each_range_with_a_key_is_a_candidate_once(
            ranges in vec((key(), key()), 0..40),
            keys in vec(key(), 1..4),
        ) {
            let ranges = ranges.iter().map(|(key, end)| KeyRange::new(key, end)).zip(0..);
            let mut index = PrefixIndex::default();
            ranges.clone().for_each(|(range, id)| index.insert(&range, id));

            for (range, id) in ranges {
                let found = index.candidates(keys.iter().map(|key| &key[..]));
                let times = found.filter(|found| **found == id).count();
                let has_key = keys.iter().any(|key| range.contains(key));
                prop_assert!((usize::from(has_key)..=1).contains(&times), "{range:?}");
                index.remove(&range, id);
            }
            prop_assert!(index.0.is_empty());
        }
    }

    /// Regression: each event was compared with all watchers of its stream.
    #[test]
    fn watchers_of_other_keys_and_prefixes_are_no_candidates() {
        let mut index = PrefixIndex::default();
        let ranges = [("a", "b"), ("b", "c"), ("b1", ""), ("b2", ""), ("c", "d")];
        for ((key, end), id) in ranges.into_iter().zip(0..) {
            index.insert(&KeyRange::new(&key.into(), &end.into()), id);
        }

        let found: Vec<_> = index.candidates([&b"b2"[..]].into_iter()).collect();

        assert_eq!(found, [&1, &3]);
    }
}
