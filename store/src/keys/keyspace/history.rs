//! The history of changes, as events for watchers.

use std::iter::repeat;

use bytes::Bytes;
use prost::Message;

use super::{KeyRange, Keyspace};
use crate::keys::messages::{Event, EventType};

/// The next change to read. One revision may have millions, so a reader can pause within it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct HistoryCursor {
    /// The revision at which reading goes on.
    pub revision: i64,
    /// Changes of that revision that were read.
    pub passed: usize,
}

impl HistoryCursor {
    /// The cursor before the first change of `revision`.
    pub fn at(revision: i64) -> Self {
        let passed = 0;
        Self { revision, passed }
    }
}

/// A list of keys, sorted so that each of many ranges finds its own without a scan.
pub struct SortedKeys<'a>(Vec<(&'a Bytes, usize)>);

impl<'a> SortedKeys<'a> {
    /// Sorts `keys`, and remembers the index of each.
    pub fn new(keys: impl Iterator<Item = &'a Bytes>) -> Self {
        let mut keys: Vec<_> = keys.zip(0..).collect();
        keys.sort_unstable();
        Self(keys)
    }

    /// The number of keys, with repetitions.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// True if there are no keys.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The keys in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.0.iter().map(|(key, _)| &key[..])
    }

    /// The indexes, in the original list, of the keys in `range`.
    pub fn within(&self, range: &KeyRange) -> impl Iterator<Item = usize> {
        let first = self.0.partition_point(|(key, _)| *key < range.start());
        let keys = self.0[first..]
            .iter()
            .take_while(|(key, _)| range.contains(key));
        keys.map(|(_, index)| *index)
    }

    /// True if any of the keys lies in `range`.
    pub fn overlaps(&self, range: &KeyRange) -> bool {
        self.within(range).next().is_some()
    }
}

impl Keyspace {
    /// The changes from revision `from` on, up to the first revision with which they have at least
    /// `bytes_enough`.
    pub fn events(&self, from: i64, bytes_enough: usize) -> Vec<Event> {
        let from = HistoryCursor::at(from);
        self.events_of(from, bytes_enough, repeat(true)).0
    }

    /// The puts from revision `from` on that are no longer in the history, but whose values were
    /// current where it begins. They are ordered by revision and key.
    pub(crate) fn puts_before_history(&self, prefix: &Bytes, from: i64) -> Vec<Event> {
        let revisions = from..self.dropped;
        if revisions.is_empty() {
            return vec![];
        }
        let rest = KeyRange::new(prefix, &Bytes::from_static(&[0]));
        let mut puts: Vec<_> = self
            .at(&rest, self.dropped)
            .take_while(|(key, ..)| key.starts_with(prefix))
            .map(|(key, version, _)| (version.revision, key))
            .filter(|(revision, _)| revisions.contains(revision))
            .collect();
        puts.sort_unstable();
        puts.into_iter()
            .filter_map(|(revision, key)| self.event(revision, key))
            .collect()
    }

    /// Like [`Keyspace::events`], for the changes that `wanted` selects, one by one. Also stops
    /// when `wanted` runs out, or at the end of a partly read revision. Returns the cursor for the
    /// next call.
    pub fn events_of(
        &self,
        from: HistoryCursor,
        bytes_enough: usize,
        mut wanted: impl Iterator<Item = bool>,
    ) -> (Vec<Event>, HistoryCursor) {
        let mut events = vec![];
        let mut bytes = 0;
        let mut next = from;
        for (revision, key) in self.changes_from(from) {
            if *revision != next.revision {
                next = HistoryCursor::at(*revision);
                if bytes >= bytes_enough || from.passed > 0 {
                    return (events, next);
                }
            }

            let Some(is_wanted) = wanted.next() else {
                return (events, next);
            };
            next.passed += 1;
            if is_wanted && let Some(event) = self.event(*revision, key) {
                bytes += event.encoded_len();
                events.push(event);
            }
        }

        (events, HistoryCursor::at(self.revision + 1))
    }

    /// The keys of the next changes, at most `count_max`.
    pub fn keys_changed(&self, from: HistoryCursor, count_max: usize) -> SortedKeys<'_> {
        let changes = self.changes_from(from).take(count_max);
        SortedKeys::new(changes.map(|(_, key)| key))
    }

    /// The revision and key of each change. An import shows none until it has ended.
    fn changes_from(&self, from: HistoryCursor) -> impl Iterator<Item = &(i64, Bytes)> {
        let start = if self.is_ready() {
            self.changes.partition_point(|(at, _)| *at < from.revision)
        } else {
            self.changes.len()
        };
        self.changes.range(start..).skip(from.passed)
    }

    fn event(&self, revision: i64, key: &Bytes) -> Option<Event> {
        let versions = self.keys.get(key)?;
        let index = versions
            .binary_search_by_key(&revision, |version| version.revision)
            .ok()?;

        let now = &versions[index];
        let before = index.checked_sub(1).map(|before| &versions[before]);
        let kind = if now.content.is_some() {
            EventType::Put
        } else {
            EventType::Delete
        };
        Some(Event {
            r#type: kind as i32,
            kv: Some(now.to_kv(key)),
            prev_kv: before
                .filter(|before| before.content.is_some())
                .map(|before| before.to_kv(key)),
        })
    }
}
