//! State of a map. Pure (O1).

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use milonga_wire::{Position, SpaceClass};
use serde::{Deserialize, Serialize};

use super::leases::{LeaseState, Leases};
use super::update::{ExpectedValue, MapOutcome, MapUpdate};
use super::value::{MapValue, MovedValue, StoredEntry, StoredValue, ValueRef, VersionedValue};
use crate::state_machine::estimate_image;
use crate::{ImageError, ImageReader, ImageWriter, Keys, Object, ObjectPart, PartVersion};

/// Leased keys register live processes, so puts of values up to this size go on when disks fill.
const ESSENTIAL_BYTES_MAX: usize = 16 << 10;

/// Part of a map, ordered by key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Page<T = VersionedValue> {
    /// Keys and their content.
    pub entries: Vec<(Bytes, T)>,
    /// True if more of the requested keys follow.
    pub more: bool,
}

impl<T> Default for Page<T> {
    fn default() -> Self {
        Self {
            entries: vec![],
            more: false,
        }
    }
}

impl<T> Page<T> {
    /// Page with the content of one key.
    pub(super) fn one(key: &[u8], held: Option<T>) -> Self {
        let entry = |held| (Bytes::copy_from_slice(key), held);
        Self {
            entries: held.map(entry).into_iter().collect(),
            more: false,
        }
    }

    pub(super) fn into_one(mut self) -> Option<T> {
        self.entries.pop().map(|(_, held)| held)
    }
}

/// State of a map.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct MapState {
    entries: BTreeMap<Bytes, StoredEntry>,
    leases: Leases,
    /// Values of at least this size stay in the log.
    in_log_from: Option<u64>,
}

/// Item of a snapshot: first the leases, then the keys in order. Only grows at its end.
#[derive(Serialize, Deserialize)]
enum SnapshotItem {
    Lease {
        lease: Position,
        ttl_ms: u64,
        renewed: Position,
    },
    Key {
        key: Bytes,
        value: Bytes,
        version: Position,
        lease: Option<Position>,
    },
    KeepInLog {
        from_bytes: u64,
    },
    InLog {
        key: Bytes,
        stored: StoredValue,
        version: Position,
        lease: Option<Position>,
    },
}

impl MapState {
    /// Content of `key`. [`Map::get`](super::Map::get) also fetches values that are stored in the
    /// log.
    pub fn get(&self, key: &[u8]) -> Option<StoredEntry> {
        self.entries.get(key).cloned()
    }

    /// Newly written values of at least this size stay in the log; `None` keeps all in memory.
    pub fn in_log_from(&self) -> Option<u64> {
        self.in_log_from
    }

    /// All keys, in order, with their values or references to them.
    pub fn values(&self) -> impl Iterator<Item = (&Bytes, &MapValue)> {
        self.entries.iter().map(|(key, held)| (key, &held.value))
    }

    /// References to values stored below `to`, for keys behind `after`.
    pub(super) fn stored_below(
        &self,
        to: Position,
        after: Option<&Bytes>,
    ) -> impl Iterator<Item = (Bytes, StoredValue)> {
        let start = after.map_or(Bound::Unbounded, Bound::Excluded);
        let behind = self.entries.range::<Bytes, _>((start, Bound::Unbounded));
        let stored = behind.filter_map(|(key, held)| Some((key.clone(), *held.value.stored()?)));
        stored.filter(move |(_, stored)| stored.at < to && !stored.is_lost)
    }

    /// Points references at their copies, or marks them lost (Z3).
    pub(super) fn apply_moves(&mut self, values: Vec<MovedValue>) {
        for MovedValue { key, from, to } in values {
            if let Some(held) = self.entries.get_mut(&key)
                && let MapValue::InLog(stored) = &mut held.value
                && stored.at == from
            {
                stored.is_lost = to.is_none();
                stored.at = to.unwrap_or(from);
            }
        }
    }

    /// Replaces references by the map's own, as far as it holds the same values.
    pub(super) fn current_refs(&self, values: &[ValueRef]) -> Vec<ValueRef> {
        let place = |(key, value): &ValueRef| {
            let own = self.entries.get(key).and_then(|own| own.value.stored());
            let same = own.filter(|own| !own.is_lost && own.is_same(value));
            (key.clone(), *same.unwrap_or(value))
        };
        values.iter().map(place).collect()
    }

    /// True if `key` holds that value, wherever it is stored.
    pub(super) fn has(&self, key: &Bytes, value: &StoredValue) -> bool {
        let own = self.entries.get(key);
        own.is_some_and(|own| own.value.is_same(&MapValue::InLog(Box::new(*value))))
    }

    /// References to lost values.
    pub(super) fn lost_values(&self) -> impl Iterator<Item = ValueRef> {
        let stored = self
            .values()
            .filter_map(|(key, value)| Some((key.clone(), *value.stored()?)));
        stored.filter(|(_, stored)| stored.is_lost)
    }

    /// Number of keys.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// True if there are no keys.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// The lease that `key` is bound to.
    pub fn lease_of(&self, key: &[u8]) -> Option<Position> {
        self.leases.of(key)
    }

    /// The lease of that name, if it is alive.
    pub fn lease(&self, lease: Position) -> Option<&LeaseState> {
        self.leases.get(lease)
    }

    /// All live leases, oldest first.
    pub fn leases(&self) -> impl Iterator<Item = (Position, &LeaseState)> {
        self.leases.all()
    }

    pub(crate) fn has_leases(&self) -> bool {
        self.leases.all().next().is_some()
    }

    /// The first `limit` of `keys`, in order.
    pub fn scan(&self, keys: &Keys, limit: usize) -> Page<StoredEntry> {
        let Some(bounds) = keys.bounds() else {
            return Page::default();
        };
        let mut rest = self.entries.range::<Bytes, _>(bounds);
        let entries = rest
            .by_ref()
            .take(limit)
            .map(|(key, held)| (key.clone(), held.clone()))
            .collect();
        Page {
            entries,
            more: rest.next().is_some(),
        }
    }

    /// Keys whose content in `new` differs in version, with their new values; `None` for missing
    /// keys.
    pub(super) fn changed_in(&self, new: &Self) -> Vec<(Bytes, Option<MapValue>)> {
        let removed = self
            .entries
            .keys()
            .filter(|key| !new.entries.contains_key(*key))
            .map(|key| (key.clone(), None));
        let old = |key| self.entries.get(key).map(|held| held.version);
        let others = new
            .entries
            .iter()
            .filter(|(key, held)| old(*key) != Some(held.version))
            .map(|(key, held)| (key.clone(), Some(held.value.clone())));
        let mut changed: Vec<_> = removed.chain(others).collect();
        changed.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        changed
    }

    /// The entries that were written at or above a position, in the order of their keys.
    pub(super) fn written_from(
        &self,
        from: Position,
    ) -> impl Iterator<Item = (&Bytes, &StoredEntry)> {
        self.entries
            .iter()
            .filter(move |(_, held)| held.version >= from)
    }

    /// Applies an update. Keys removed with a lease are added to `removed`, in order.
    pub(super) fn change(
        &mut self,
        position: Position,
        update: MapUpdate,
        removed: &mut Vec<Bytes>,
    ) -> MapOutcome {
        match update {
            MapUpdate::Put { key, value } => self.put(position, key, value, None),
            MapUpdate::Delete(key) => self.delete(&key),
            MapUpdate::Cas { key, expect, value } => match self.conflict(&key, &expect) {
                Some(conflict) => conflict,
                None => match value {
                    Some(value) => self.put(position, key, value, None),
                    None => self.delete(&key),
                },
            },
            MapUpdate::Grant { ttl_ms } => self.leases.grant(position, ttl_ms),
            MapUpdate::Renew(lease) => self.leases.renew(position, lease),
            MapUpdate::Revoke(lease) => self.end(lease, removed),
            MapUpdate::Expire { lease, renewed } => match self.leases.get(lease) {
                // Y3.
                Some(found) if found.renewed != renewed => found.lives(lease),
                Some(_) | None => self.end(lease, removed),
            },
            MapUpdate::PutLeased {
                key,
                value,
                lease,
                expect,
            } => {
                if self.leases.get(lease).is_none() {
                    return MapOutcome::NoLease(lease);
                }
                let conflict = expect.and_then(|expect| self.conflict(&key, &expect));
                conflict.unwrap_or_else(|| self.put(position, key, value, Some(lease)))
            }
            MapUpdate::KeepInLog { from_bytes } => {
                self.in_log_from = from_bytes;
                MapOutcome::Kept
            }
            MapUpdate::Moved(values) => {
                self.apply_moves(values);
                MapOutcome::Kept
            }
            MapUpdate::Remark(_) => MapOutcome::Kept,
        }
    }

    fn put(
        &mut self,
        position: Position,
        key: Bytes,
        value: Bytes,
        lease: Option<Position>,
    ) -> MapOutcome {
        self.leases.bind(&key, lease);
        let value = MapValue::put(position, value, self.in_log_from);
        let version = position;
        self.entries.insert(key, StoredEntry { value, version });
        MapOutcome::Put
    }

    fn delete(&mut self, key: &Bytes) -> MapOutcome {
        self.leases.bind(key, None);
        let existed = self.entries.remove(key).is_some();
        MapOutcome::Deleted { existed }
    }

    fn conflict(&self, key: &Bytes, expect: &ExpectedValue) -> Option<MapOutcome> {
        let found = self.entries.get(key);
        (!expect.holds(found)).then(|| MapOutcome::Conflict(found.cloned()))
    }

    /// Ends a lease and removes its keys (Y4).
    fn end(&mut self, lease: Position, removed: &mut Vec<Bytes>) -> MapOutcome {
        let Some(keys) = self.leases.end(lease) else {
            return MapOutcome::NoLease(lease);
        };
        let before = removed.len();
        for key in keys {
            self.entries.remove(&key);
            removed.push(key);
        }
        MapOutcome::Ended {
            keys: (removed.len() - before) as u64,
        }
    }
}

impl Object for MapState {
    const KIND: &'static str = "map";
    /// A copy of a value must fit one record.
    const UPDATE_BYTES_MAX: usize = milonga_wire::limits::ENTRY_BYTES_MAX;
    type Update = MapUpdate;
    type Outcome = MapOutcome;

    fn apply(&mut self, position: Position, update: MapUpdate) -> MapOutcome {
        self.change(position, update, &mut vec![])
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        for (lease, found) in self.leases.all() {
            to.write(&SnapshotItem::Lease {
                lease,
                ttl_ms: found.ttl_ms,
                renewed: found.renewed,
            });
        }

        if let Some(from_bytes) = self.in_log_from {
            to.write(&SnapshotItem::KeepInLog { from_bytes });
        }

        for (key, StoredEntry { value, version }) in &self.entries {
            let (key, version, lease) = (key.clone(), *version, self.leases.of(key));
            match value {
                MapValue::Here(value) => {
                    let item = SnapshotItem::Key {
                        key,
                        value: value.clone(),
                        version,
                        lease,
                    };
                    to.write_sharing(&item, value);
                }
                MapValue::InLog(stored) => to.write(&SnapshotItem::InLog {
                    key,
                    stored: **stored,
                    version,
                    lease,
                }),
            }
        }
    }

    fn refers_to(&self) -> Option<Position> {
        let stored = self.values().filter_map(|(_, value)| value.stored());
        let present = stored.filter(|stored| !stored.is_lost);
        present.map(|stored| stored.at).min()
    }

    fn space(update: &MapUpdate) -> SpaceClass {
        match update {
            MapUpdate::Put { .. } | MapUpdate::Cas { value: Some(_), .. } => SpaceClass::Bulk,
            MapUpdate::PutLeased { value, .. } if value.len() > ESSENTIAL_BYTES_MAX => {
                SpaceClass::Bulk
            }
            MapUpdate::PutLeased { .. }
            | MapUpdate::Delete(_)
            | MapUpdate::Cas { value: None, .. }
            | MapUpdate::Grant { .. }
            | MapUpdate::Renew(_)
            | MapUpdate::Revoke(_)
            | MapUpdate::Expire { .. }
            | MapUpdate::KeepInLog { .. }
            | MapUpdate::Moved(_)
            | MapUpdate::Remark(_) => SpaceClass::Essential,
        }
    }

    fn snapshot_bytes(&self) -> Option<u64> {
        let sizes = self.entries.iter().map(|(key, held)| match &held.value {
            MapValue::Here(value) => key.len() + value.len(),
            MapValue::InLog(_) => key.len() + size_of::<StoredValue>(),
        });
        Some(estimate_image(sizes))
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let mut items = vec![];
        let mut leases = Leases::default();
        let mut in_log_from = None;

        while let Some(item) = from.read()? {
            let (key, value, version, lease) = match item {
                SnapshotItem::Lease {
                    lease,
                    ttl_ms,
                    renewed,
                } => {
                    if leases.get(lease).is_some() {
                        return Err(ImageError {
                            why: "a lease is listed twice".to_owned(),
                        });
                    }
                    leases.restore(lease, ttl_ms, renewed);
                    continue;
                }
                SnapshotItem::KeepInLog { from_bytes } => {
                    in_log_from = Some(from_bytes);
                    continue;
                }
                SnapshotItem::Key {
                    key,
                    value,
                    version,
                    lease,
                } => (key, MapValue::Here(value), version, lease),
                SnapshotItem::InLog {
                    key,
                    stored,
                    version,
                    lease,
                } => (key, MapValue::InLog(Box::new(stored)), version, lease),
            };

            if lease.is_some_and(|lease| leases.get(lease).is_none()) {
                return Err(ImageError {
                    why: "a key is bound to a lease that is not listed".to_owned(),
                });
            }
            leases.bind(&key, lease);
            items.push((key, StoredEntry { value, version }));
        }

        // The items are in order, which makes building the tree fast.
        let entries = items.into_iter().collect();
        Ok(Self {
            entries,
            leases,
            in_log_from,
        })
    }

    fn part(update: &MapUpdate) -> ObjectPart {
        match update {
            MapUpdate::Put { key, .. }
            | MapUpdate::Delete(key)
            | MapUpdate::Cas { key, .. }
            | MapUpdate::PutLeased { key, .. } => ObjectPart::Key(key.clone()),
            // A new lease has no keys, and no other client knows it yet. Where values are stored
            // cannot be observed.
            MapUpdate::Grant { .. }
            | MapUpdate::KeepInLog { .. }
            | MapUpdate::Moved(_)
            | MapUpdate::Remark(_) => ObjectPart::Keys(Keys::none()),
            MapUpdate::Renew(lease)
            | MapUpdate::Revoke(lease)
            | MapUpdate::Expire { lease, .. } => ObjectPart::Lease(*lease),
        }
    }

    fn seen(&self, part: &ObjectPart) -> Option<PartVersion> {
        match part {
            ObjectPart::Whole | ObjectPart::Condition(_) => None,
            ObjectPart::Key(key) => Some(PartVersion::one(
                self.entries.get(key).map(|held| held.version),
            )),
            ObjectPart::Keys(keys) => {
                let range = keys
                    .bounds()
                    .map(|bounds| self.entries.range::<Bytes, _>(bounds));
                let versions = range.into_iter().flatten().map(|(_, held)| held.version);
                Some(PartVersion::all(versions))
            }
            // Existence of the lease. Renewals don't change it.
            ObjectPart::Lease(lease) => {
                Some(PartVersion::one(self.leases.get(*lease).map(|_| *lease)))
            }
        }
    }

    /// Leases stay as they are (Y2). Restored keys are removed if their lease has ended since, and
    /// bound again if it is alive. The threshold for storing values in the log stays, too.
    fn reset(&mut self, position: Position, to: Self) {
        let mut entries = to.entries;
        let bound = to.leases;
        entries.retain(|key, _| {
            let lease = bound.of(key);
            lease.is_none_or(|lease| self.leases.get(lease).is_some())
        });

        for (key, StoredEntry { value, version }) in &mut entries {
            let same = self.entries.get(key).filter(|own| own.value.is_same(value));
            *version = match same {
                Some(own) if self.leases.of(key) == bound.of(key) => own.version,
                Some(_) | None => position,
            };
            if let Some(own) = same.filter(|_| value.is_lost()) {
                *value = own.value.clone();
            }
        }

        self.leases.unbind_all();
        for key in entries.keys() {
            self.leases.bind(key, bound.of(key));
        }
        self.entries = entries;
    }
}

#[cfg(test)]
pub(super) mod tests;
