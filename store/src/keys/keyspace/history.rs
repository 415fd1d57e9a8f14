//! The history of changes, as events for watchers.

use std::cell::{Cell, OnceCell};
use std::collections::BTreeMap;
use std::iter::repeat;

use bytes::Bytes;
use prost::Message;

use super::versions::{Change, TableId, Version, VersionId};
use super::{KeyRange, Keyspace};
use crate::keys::messages::{Event, EventType};

/// Bytes of puts from before the history that a feed gets at a time. Each time takes a scan.
const OLD_PUTS_BYTES: u64 = 32 << 20;
/// Ranges that look at each key of a list, before that is sorted. Most streams have one watcher.
const SCANS_MAX: usize = 4;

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

/// Names a change of one copy among those of all copies in this process.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
pub struct ChangeId(TableId, u64);

/// A change whose values are not read yet.
pub struct HistoryChange<'a> {
    keyspace: &'a Keyspace,
    change: Change,
}

impl HistoryChange<'_> {
    /// Its id, which always stands for the same event.
    pub fn id(&self) -> ChangeId {
        ChangeId(self.keyspace.versions.id, self.change.id.serial)
    }

    /// Its revision.
    pub fn revision(&self) -> i64 {
        self.change.id.revision
    }

    /// Its key.
    pub fn into_key(self) -> Bytes {
        self.change.key
    }

    /// Reads its values.
    pub fn event(&self) -> Option<Event> {
        let version = self.keyspace.versions.version_of(&self.change)?;
        Some(self.keyspace.event(&self.change.key, &version))
    }
}

/// A list of keys, sorted so that each of many ranges finds its own without a scan.
pub struct SortedKeys {
    keys: Vec<Bytes>,
    /// The indexes in the order of their keys, once they are needed.
    order: OnceCell<Vec<usize>>,
    scans: Cell<usize>,
}

impl SortedKeys {
    /// Takes `keys`, and remembers the index of each.
    pub fn new(keys: impl Iterator<Item = Bytes>) -> Self {
        Self {
            keys: keys.collect(),
            order: OnceCell::new(),
            scans: Cell::new(0),
        }
    }

    /// The number of keys, with repetitions.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// True if there are no keys.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    fn order(&self) -> &[usize] {
        self.order.get_or_init(|| {
            let mut order: Vec<_> = (0..self.keys.len()).collect();
            order.sort_unstable_by_key(|index| &self.keys[*index]);
            order
        })
    }

    /// The keys in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        self.order().iter().map(|index| &self.keys[*index][..])
    }

    /// The indexes, in the original list, of the keys in `range`.
    pub fn within(&self, range: &KeyRange) -> impl Iterator<Item = usize> {
        let is_scan = self.scans.replace(self.scans.get() + 1) < SCANS_MAX;
        let (scanned, order) = if is_scan {
            (self.len(), &[][..])
        } else {
            (0, self.order())
        };

        let is_within = |index: &usize| range.contains(&self.keys[*index]);
        let first = order.partition_point(|index| self.keys[*index] < range.start());
        let sorted = order[first..].iter().copied().take_while(is_within);
        (0..scanned).filter(is_within).chain(sorted)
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
        let read =
            |change: HistoryChange<'_>| change.event().map(|event| (event.encoded_len(), event));
        self.events_of(from, bytes_enough, repeat(true), read).0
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
    /// when `wanted` runs out, or at the end of a partly read revision. `read` makes each event,
    /// and tells its size. Returns the cursor for the next call.
    pub fn events_of<E>(
        &self,
        from: HistoryCursor,
        bytes_enough: usize,
        mut wanted: impl Iterator<Item = bool>,
        mut read: impl FnMut(HistoryChange<'_>) -> Option<(usize, E)>,
    ) -> (Vec<E>, HistoryCursor) {
        let mut events = vec![];
        let mut bytes = 0;
        let mut next = from;
        for change in self.changes_from(from) {
            if change.id.revision != next.revision {
                next = HistoryCursor::at(change.id.revision);
                if bytes >= bytes_enough || from.passed > 0 {
                    return (events, next);
                }
            }

            let Some(is_wanted) = wanted.next() else {
                return (events, next);
            };
            next.passed += 1;
            let keyspace = self;
            if is_wanted && let Some((size, event)) = read(HistoryChange { keyspace, change }) {
                bytes += size;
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
