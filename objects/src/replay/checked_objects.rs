//! The objects that a process loads only to decide the transactions of others. Pure.
//!
//! A replica that lacks a checked object waits for each published outcome, and all its other
//! objects wait with it. With a copy of its own it waits for no writer, living or dead. That copy
//! costs memory and replay, so it is kept only while such transactions are frequent.

use std::collections::{BTreeMap, BTreeSet};

use crate::codec::ObjectId;

/// An object is loaded after so many transactions, if each came soon after the one before.
const WAITS_MIN: u32 = 3;
const GAP_MAX_MS: u64 = 10_000;

#[derive(Default)]
pub(crate) struct CheckedObjects {
    /// The kinds that may be loaded for this purpose.
    pub(crate) kinds: BTreeSet<&'static str>,
    /// For each object, the recent waits for an outcome, and the time of the last one.
    waits: BTreeMap<ObjectId, (u32, u64)>,
    /// The objects that are kept. The flag is set if one was checked since its last renewal.
    kept: BTreeMap<ObjectId, bool>,
    due: Vec<ObjectId>,
}

impl CheckedObjects {
    /// Notes that replay has needed the published outcome of a transaction that checks `object`.
    pub(crate) fn note_wait(&mut self, object: &ObjectId, time_ms: u64) {
        if !self.kinds.contains(object.kind.as_str()) || self.kept.contains_key(object) {
            return;
        }

        self.waits
            .retain(|_, (_, last_ms)| time_ms.saturating_sub(*last_ms) <= GAP_MAX_MS);
        let count = self.waits.remove(object).map_or(1, |(count, _)| count + 1);
        if count < WAITS_MIN {
            self.waits.insert(object.clone(), (count, time_ms));
        } else {
            self.kept.insert(object.clone(), false);
            self.due.push(object.clone());
        }
    }

    /// Notes that a transaction across objects has checked `object`.
    pub(crate) fn note_check(&mut self, object: &ObjectId) {
        if let Some(is_used) = self.kept.get_mut(object) {
            *is_used = true;
        }
    }

    /// The objects that must be loaded now.
    pub(crate) fn take_due(&mut self) -> Vec<ObjectId> {
        std::mem::take(&mut self.due)
    }

    /// Returns true if `object` was checked since the last call. Otherwise it must be unloaded.
    pub(crate) fn renew(&mut self, object: &ObjectId) -> bool {
        let is_used = self.kept.get_mut(object).is_some_and(std::mem::take);
        if !is_used {
            self.kept.remove(object);
        }
        is_used
    }
}
