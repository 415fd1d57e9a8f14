//! Leases of a map and their bindings to keys. Pure (O1).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use milonga_wire::Position;

use super::update::MapOutcome;

/// State of a lease.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct LeaseState {
    pub(super) ttl_ms: u64,
    /// Position of the last renewal, or of the grant.
    pub renewed: Position,
    /// Keys bound to the lease.
    pub keys: BTreeSet<Bytes>,
}

impl LeaseState {
    /// Lifetime without renewal.
    pub fn ttl(&self) -> Duration {
        Duration::from_millis(self.ttl_ms)
    }

    pub(super) fn lives(&self, lease: Position) -> MapOutcome {
        let ttl_ms = self.ttl_ms;
        MapOutcome::LeaseAlive { lease, ttl_ms }
    }
}

/// All live leases of a map.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Leases {
    alive: BTreeMap<Position, LeaseState>,
    /// Index by key. It ensures Y1, since a key has one entry.
    bound: BTreeMap<Bytes, Position>,
}

impl Leases {
    pub(super) fn get(&self, lease: Position) -> Option<&LeaseState> {
        self.alive.get(&lease)
    }

    pub(super) fn all(&self) -> impl Iterator<Item = (Position, &LeaseState)> {
        self.alive.iter().map(|(lease, found)| (*lease, found))
    }

    pub(super) fn of(&self, key: &[u8]) -> Option<Position> {
        self.bound.get(key).copied()
    }

    /// Two grants in one transaction make one lease, with the longer lifetime.
    pub(super) fn grant(&mut self, position: Position, ttl_ms: u64) -> MapOutcome {
        let found = self.alive.entry(position).or_insert_with(|| LeaseState {
            ttl_ms,
            renewed: position,
            keys: BTreeSet::new(),
        });
        found.ttl_ms = found.ttl_ms.max(ttl_ms);
        found.lives(position)
    }

    pub(super) fn renew(&mut self, position: Position, lease: Position) -> MapOutcome {
        let Some(found) = self.alive.get_mut(&lease) else {
            return MapOutcome::NoLease(lease);
        };
        found.renewed = position;
        found.lives(lease)
    }

    /// Ends a lease. Returns the keys that were bound to it; `None` if there was no such lease.
    pub(super) fn end(&mut self, lease: Position) -> Option<BTreeSet<Bytes>> {
        let keys = self.alive.remove(&lease)?.keys;
        for key in &keys {
            self.bound.remove(key);
        }
        Some(keys)
    }

    /// Binds `key` to `lease`, which must be alive, or to none. Replaces an earlier binding.
    pub(super) fn bind(&mut self, key: &Bytes, lease: Option<Position>) {
        if let Some(before) = self.bound.remove(key)
            && let Some(found) = self.alive.get_mut(&before)
        {
            found.keys.remove(key);
        }
        if let Some(lease) = lease
            && let Some(found) = self.alive.get_mut(&lease)
        {
            found.keys.insert(key.clone());
            self.bound.insert(key.clone(), lease);
        }
    }

    /// Removes all bindings. The leases stay.
    pub(super) fn unbind_all(&mut self) {
        self.bound.clear();
        self.alive.values_mut().for_each(|found| found.keys.clear());
    }

    /// Restores a lease from a snapshot.
    pub(super) fn restore(&mut self, lease: Position, ttl_ms: u64, renewed: Position) {
        let found = LeaseState {
            ttl_ms,
            renewed,
            keys: BTreeSet::new(),
        };
        self.alive.insert(lease, found);
    }
}
