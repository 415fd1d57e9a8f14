//! The history of changes, as events for watchers.

use std::collections::BTreeMap;
use std::iter::repeat;

use bytes::Bytes;
use prost::Message;

use super::versions::{Change, Version, VersionId};
use super::{KeyRange, Keyspace};
use crate::keys::messages::{Event, EventType};

/// Bytes of puts from before the history that a feed gets at a time. Each time takes a scan.
const OLD_PUTS_BYTES: u64 = 32 << 20;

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
pub struct SortedKeys(Vec<(Bytes, usize)>);

impl SortedKeys {
    /// Sorts `keys`, and remembers the index of each.
    pub fn new(keys: impl Iterator<Item = Bytes>) -> Self {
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
        let first = self.0.partition_point(|(key, _)| key < range.start());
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

    /// Like [`Keyspace::events`], for a feed of the keys with `prefix`. If `from` is no longer in
    /// the history, it begins with the puts since then whose values were current where that begins.
    /// They are ordered by revision and key.
    pub(crate) fn events_for_feed(
        &self,
        prefix: &Bytes,
        from: i64,
        bytes_enough: usize,
    ) -> Vec<Event> {
        let mut puts = BTreeMap::<i64, (u64, Vec<_>)>::new();
        let (mut bytes, mut end) = (0, self.dropped);
        let keys = (from < end)
            .then(|| (self.versions).existing_in(&KeyRange::ALL.starting_at(prefix), end));
        for (key, version) in keys.into_iter().flatten() {
            if !key.starts_with(prefix) {
                break;
            }
            if (from..end).contains(&version.revision()) {
                let (own_bytes, own) = puts.entry(version.revision()).or_default();
                *own_bytes += version.head.bytes(&key);
                bytes += version.head.bytes(&key);
                own.push((key, version));
            }
            while let Some(last) = puts
                .last_entry()
                .filter(|last| bytes - last.get().0 >= OLD_PUTS_BYTES)
            {
                end = *last.key();
                bytes -= last.remove().0;
            }
        }

        let puts = puts.into_values().flat_map(|(_, puts)| puts);
        let mut events: Vec<_> = puts.map(|(key, put)| self.event(&key, &put)).collect();
        if end == self.dropped {
            events.extend(self.events(from.max(end), bytes_enough));
        }
        events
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
        for Change { id, key, .. } in self.changes_from(from) {
            if id.revision != next.revision {
                next = HistoryCursor::at(id.revision);
                if bytes >= bytes_enough || from.passed > 0 {
                    return (events, next);
                }
            }

            let Some(is_wanted) = wanted.next() else {
                return (events, next);
            };
            next.passed += 1;
            if is_wanted && let Some(version) = self.versions.version_upto(&key, id) {
                let event = self.event(&key, &version);
                bytes += event.encoded_len();
                events.push(event);
            }
        }

        (events, HistoryCursor::at(self.revision + 1))
    }

    /// The keys of the next changes, at most `count_max`.
    pub fn keys_changed(&self, from: HistoryCursor, count_max: usize) -> SortedKeys {
        let changes = self.changes_from(from).take(count_max);
        SortedKeys::new(changes.map(|change| change.key))
    }

    /// The changes from a cursor on. An import shows none until it has ended.
    fn changes_from(&self, from: HistoryCursor) -> impl Iterator<Item = Change> {
        let mut id = VersionId::first_of(from.revision);
        if from.passed > 0
            && let Some(first) = self.versions.changes_from(id).next()
        {
            id = first.id.plus(from.passed);
        }
        self.versions
            .changes_from(if self.is_ready() { id } else { VersionId::LAST })
    }

    fn event(&self, key: &Bytes, version: &Version<'_>) -> Event {
        let before = self.versions.version_before(key, version.head.id);
        let before = before.filter(|before| before.head.content.is_some());
        let kind = match version.head.content {
            Some(_) => EventType::Put,
            None => EventType::Delete,
        };
        Event {
            r#type: kind as i32,
            kv: Some(self.kv(key, version)),
            prev_kv: before.map(|before| self.kv(key, &before)),
        }
    }
}
