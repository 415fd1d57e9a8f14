//! Idempotency keys of updates that took place. Part of every object's state.
//!
//! - O9 Of the writes with one living key, one takes effect, and all return its position.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::codec::IdempotencyKey;

/// Bytes of the longest key.
pub const ONCE_BYTES_MAX: usize = 1 << 10;
/// Default lifetime of a key, in positions.
pub const KEY_LIFETIME: u64 = 1 << 20;
/// Bytes of the longest outcome that is remembered with a key.
const OUTCOME_BYTES_MAX: usize = 1 << 10;

/// The CRC-32 of the first two updates of a write, by which another write with its key is told from
/// a repetition after its record is trimmed. A snapshot below feature level 3 has none.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct UpdateChecksums([Option<u32>; 2]);

impl UpdateChecksums {
    /// Those of a write with these encoded `updates`.
    pub(crate) fn of(updates: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        let mut checksums = (updates.into_iter()).map(|update| crc32fast::hash(update.as_ref()));
        Self([checksums.next(), checksums.next()])
    }

    /// True if the write began with the updates of `start`; `None` if it has no checksums.
    pub(crate) fn begins_with(self, start: Self) -> Option<bool> {
        let mut pairs = self.0.into_iter().zip(start.0);
        self.0[0].map(|_| pairs.all(|(own, other)| other.is_none() || own == other))
    }
}

/// The live keys. Positions alone decide when a key expires, so all replicas forget it at the same
/// place.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct KeyTable {
    keys: BTreeMap<Bytes, KeyedUpdate>,
    ends: BTreeSet<(Position, Bytes)>,
}

/// An update that took place.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct KeyedUpdate {
    pub(crate) position: Position,
    until: Position,
    /// Its outcome, unless that was too long.
    pub(crate) outcome: Option<Bytes>,
    /// A snapshot has them as a separate item.
    #[serde(skip)]
    pub(crate) checksums: UpdateChecksums,
}

impl KeyTable {
    /// Finds the update that took place with this key, if the key is still alive at `position`.
    pub(crate) fn find(&self, position: Position, key: &[u8]) -> Option<&KeyedUpdate> {
        let entry = self.keys.get(key);
        entry.filter(|entry| entry.until > position)
    }

    /// Remembers that an update with this key took place at `position`, and removes expired keys.
    pub(crate) fn remember(
        &mut self,
        position: Position,
        once: &IdempotencyKey,
        outcome: Option<Vec<u8>>,
        checksums: UpdateChecksums,
    ) {
        while let Some((end, _)) = self.ends.first()
            && *end <= position
        {
            if let Some((_, key)) = self.ends.pop_first() {
                self.keys.remove(&key);
            }
        }

        let until = position.plus(once.lifetime);
        let outcome = outcome.filter(|outcome| outcome.len() <= OUTCOME_BYTES_MAX);
        let entry = KeyedUpdate {
            position,
            until,
            outcome: outcome.map(Bytes::from),
            checksums,
        };
        self.insert(once.key.clone(), entry);
    }

    /// All keys, for a snapshot.
    pub(crate) fn all(&self) -> impl Iterator<Item = (&Bytes, &KeyedUpdate)> {
        self.keys.iter()
    }

    /// Restores a key from a snapshot.
    pub(crate) fn insert(&mut self, key: Bytes, entry: KeyedUpdate) {
        self.ends.insert((entry.until, key.clone()));
        self.keys.insert(key, entry);
    }

    pub(crate) fn len(&self) -> usize {
        self.keys.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn once(key: &'static str, lifetime: u64) -> IdempotencyKey {
        let key = Bytes::from(key);
        IdempotencyKey { key, lifetime }
    }

    /// A key expires only as the log grows, and its memory is freed then.
    #[test]
    fn a_key_is_remembered_for_as_many_positions_as_it_asked_for() {
        let mut table = KeyTable::default();
        let none = UpdateChecksums::default();
        table.remember(Position(10), &once("a", 5), Some(vec![1]), none);
        let first =
            |table: &KeyTable, at| table.find(Position(at), b"a").map(|entry| entry.position.0);
        assert_eq!(first(&table, 14), Some(10));
        assert_eq!(first(&table, 15), None);

        table.remember(Position(20), &once("b", u64::MAX), None, none);
        assert_eq!(table.len(), 1);
        table.remember(
            Position(21),
            &once("a", 5),
            Some(vec![0; OUTCOME_BYTES_MAX + 1]),
            none,
        );
        assert_eq!(first(&table, 25), Some(21));
        assert_eq!(table.find(Position(22), b"a").unwrap().outcome, None);
        assert_eq!(
            table.find(Position(u64::MAX - 1), b"b").unwrap().position,
            Position(20)
        );
    }
}
