//! Maps and etcd's keyspaces in one form. Pure.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_host::clock::millis;
use milonga_objects::Keys;
use milonga_objects::map::{MapState, MapValue};
use milonga_wire::Position;

/// A version of a key. The fields are those of a [`KeyRow`](crate::KeyRow).
#[derive(Default)]
pub(super) struct StoredVersion {
    pub(super) key: Bytes,
    pub(super) value: Option<MapValue>,
    pub(super) revision: u64,
    pub(super) created: Option<i64>,
    pub(super) version: Option<i64>,
    pub(super) lease: Option<i64>,
}

pub(super) struct StoredLease<'a> {
    pub(super) id: i64,
    pub(super) ttl_ms: u64,
    pub(super) renewed: Position,
    pub(super) keys: &'a BTreeSet<Bytes>,
}

pub(super) trait KeyStore {
    /// The newest version of the first key from `first` on. It may be a deletion.
    fn first_key(&self, first: &[u8]) -> Option<StoredVersion>;

    /// The leases from an id on.
    fn stored_leases(&self, first: i64) -> Box<dyn Iterator<Item = StoredLease<'_>> + '_>;

    /// The newest version of a key that exists.
    fn existing(&self, key: &[u8]) -> Option<StoredVersion> {
        self.first_key(key)
            .filter(|it| it.key == key && it.value.is_some())
    }
}

impl KeyStore for MapState {
    fn first_key(&self, first: &[u8]) -> Option<StoredVersion> {
        let (key, held) = self
            .scan(&Keys::range(Bytes::copy_from_slice(first)..), 1)
            .entries
            .pop()?;
        Some(StoredVersion {
            lease: self.lease_of(&key).map(|it| it.0.cast_signed()),
            key,
            value: Some(held.value),
            revision: held.version.0,
            ..StoredVersion::default()
        })
    }

    fn stored_leases(&self, first: i64) -> Box<dyn Iterator<Item = StoredLease<'_>> + '_> {
        let all = self.leases().map(|(id, it)| StoredLease {
            id: id.0.cast_signed(),
            ttl_ms: millis(it.ttl()),
            renewed: it.renewed,
            keys: &it.keys,
        });
        Box::new(all.skip_while(move |it| it.id < first))
    }
}
