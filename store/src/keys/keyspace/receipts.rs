//! The results of the newest transactions that had an idempotency key. Pure.
//!
//! They are counted, not timed, so all replicas forget one at the same position, and other traffic
//! does not shorten its life. A full table forgets the oldest one of the user that has most.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::topics::partitions::compaction::digest;

/// Receipts that a keyspace keeps. Replay depends on it, so it must never change.
pub(super) const RECEIPTS_MAX: usize = 100_000;

/// The start of the digest of a user's name.
type UserTag = [u8; 4];

/// The facts from which a repeated transaction gets the answer of its first run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TransactionReceipt {
    /// A digest of the idempotency key and its user, behind the [`UserTag`].
    pub(crate) key: [u8; 16],
    /// A digest of the conditions and steps.
    pub(crate) request: [u8; 16],
    /// For the transaction and each nested one that ran, true if its conditions held.
    pub(crate) branches: Vec<bool>,
    /// The partition of each record.
    pub(crate) partitions: Vec<i32>,
}

/// A receipt, with the place at which its transaction was committed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct StoredReceipt {
    pub(crate) receipt: TransactionReceipt,
    pub(crate) position: Position,
    pub(crate) revision: i64,
}

#[derive(Debug, Default)]
pub(super) struct ReceiptTable {
    pub(super) all: BTreeMap<Position, StoredReceipt>,
    positions: BTreeMap<[u8; 16], Position>,
    /// The positions of each user's receipts, oldest first.
    by_user: BTreeMap<UserTag, VecDeque<Position>>,
    /// The number of each user's receipts.
    counts: BTreeSet<(usize, UserTag)>,
}

impl ReceiptTable {
    pub(super) fn get(&self, key: &[u8; 16]) -> Option<&StoredReceipt> {
        self.all.get(self.positions.get(key)?)
    }

    pub(super) fn add(&mut self, stored: StoredReceipt) {
        let (key, position) = (stored.receipt.key, stored.position);
        self.positions.insert(key, position);
        self.all.insert(position, stored);
        self.edit(user_of(key), |own| own.push_back(position));

        if self.all.len() > RECEIPTS_MAX
            && let Some(&(_, largest)) = self.counts.last()
            && let Some(oldest) = self.edit(largest, VecDeque::pop_front)
            && let Some(forgotten) = self.all.remove(&oldest)
        {
            self.positions.remove(&forgotten.receipt.key);
        }
    }

    fn edit<T>(&mut self, user: UserTag, edit: impl FnOnce(&mut VecDeque<Position>) -> T) -> T {
        let mut own = self.by_user.remove(&user).unwrap_or_default();
        self.counts.remove(&(own.len(), user));
        let result = edit(&mut own);

        if !own.is_empty() {
            self.counts.insert((own.len(), user));
            self.by_user.insert(user, own);
        }
        result
    }
}

/// The [`TransactionReceipt::key`] for an idempotency key of `user`.
pub(crate) fn receipt_key(user: &str, key: &[u8]) -> [u8; 16] {
    let user = digest(user.as_bytes());
    let mut whole = digest(&[&user, key].concat());
    whole[..size_of::<UserTag>()].copy_from_slice(&user_of(user));
    whole
}

fn user_of([a, b, c, d, ..]: [u8; 16]) -> UserTag {
    [a, b, c, d]
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise any user could make the retries of all others take place twice.
    #[test]
    fn a_flood_of_one_user_replaces_only_its_own_receipts() {
        let mut table = ReceiptTable::default();
        let flood = receipt_key("bob", b"");
        let key_of = |number: u64| {
            let mut key = flood;
            key[8..].copy_from_slice(&number.to_be_bytes());
            key
        };
        let keys = (1..=RECEIPTS_MAX as u64).map(key_of);

        for (position, key) in (0..).zip([receipt_key("ann", b"k")].into_iter().chain(keys)) {
            table.add(StoredReceipt {
                receipt: TransactionReceipt {
                    key,
                    request: [0; 16],
                    branches: vec![],
                    partitions: vec![],
                },
                position: Position(position),
                revision: 1,
            });
        }

        let kept = [receipt_key("ann", b"k"), key_of(1), key_of(2)];
        assert_eq!(kept.map(|it| table.get(&it).is_some()), [true, false, true]);
    }
}
