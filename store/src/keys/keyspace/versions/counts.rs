//! The numbers of existing keys, by sections of the keyspace.
//!
//! Each page of a list has the count of its whole range. With these, that takes a scan of two
//! sections at most.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::VersionTable;
use crate::keys::keyspace::KeyRange;

/// The keys at which a section is halved.
const SECTION_KEYS_MAX: usize = 512;

/// The first key of each section, and the number of its keys. One begins below every existing key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct KeyCounts(BTreeMap<Bytes, usize>);

impl VersionTable {
    /// The number of keys in `range` that exist now.
    pub(crate) fn count(&self, range: &KeyRange) -> usize {
        let scanned = |range: &KeyRange| self.existing_in(range, i64::MAX).count();
        let mut sections = self.counts.0.range::<[u8], _>(range.bounds());
        let Some((last, _)) = sections.next_back() else {
            return scanned(range);
        };

        let first = sections.clone().next().map_or(last, |(first, _)| first);
        let whole: usize = sections.map(|(_, count)| count).sum();
        scanned(&range.ending_at(first)) + whole + scanned(&range.starting_at(last))
    }

    /// Counts a key that was just created, or else deleted.
    pub(super) fn count_key(&mut self, key: &[u8], is_created: bool) {
        let sections = &mut self.counts.0;
        let below = (Bound::Unbounded, Bound::Included(key));
        let Some((first, count)) = sections.range_mut::<[u8], _>(below).next_back() else {
            sections.insert(Bytes::new(), 1);
            return;
        };

        *count = if is_created { *count + 1 } else { *count - 1 };
        if *count == 0 {
            let first = first.clone();
            sections.remove(&first);
        } else if *count == SECTION_KEYS_MAX {
            let (first, half) = (first.clone(), SECTION_KEYS_MAX / 2);
            let mut keys = self.existing_in(&KeyRange::ALL.starting_at(&first), i64::MAX);
            let middle = keys.nth(half).map(|(key, _)| key.into_owned());
            drop(keys);
            let starts = [first].into_iter().chain(middle);
            self.counts.0.extend(starts.map(|start| (start, half)));
        }
    }
}
