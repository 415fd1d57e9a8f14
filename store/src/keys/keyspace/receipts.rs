//! The results of the newest transactions that had an idempotency key. Pure.
//!
//! They are counted, not timed, so all replicas forget one at the same position, and other traffic
//! does not shorten its life.

use std::collections::{BTreeMap, VecDeque};

use milonga_wire::Position;
use serde::{Deserialize, Serialize};

/// Receipts that a keyspace keeps. Replay depends on it, so it must never change.
pub(super) const RECEIPTS_MAX: usize = 100_000;

/// The facts from which a repeated transaction gets the answer of its first run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct TransactionReceipt {
    /// A digest of the idempotency key and its user.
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
    /// Oldest first, and so in the order of their positions.
    pub(super) all: VecDeque<StoredReceipt>,
    positions: BTreeMap<[u8; 16], Position>,
}

impl ReceiptTable {
    pub(super) fn get(&self, key: &[u8; 16]) -> Option<&StoredReceipt> {
        let position = self.positions.get(key)?;
        self.all
            .get(self.all.partition_point(|it| it.position < *position))
    }

    pub(super) fn add(&mut self, stored: StoredReceipt) {
        if self.all.len() == RECEIPTS_MAX
            && let Some(oldest) = self.all.pop_front()
        {
            self.positions.remove(&oldest.receipt.key);
        }

        self.positions.insert(stored.receipt.key, stored.position);
        self.all.push_back(stored);
    }
}
