//! Updates of leases by clients that may write only some keys. Pure.
//!
//! - AUTH-22 A client renews or revokes a lease, or adds a key to it, only if it may write all keys
//!   that the lease has at the position of that update.
//!
//! The keyspace does not know the users, so the record names ranges that its client may write. They
//! are as wide as possible: then the client's own concurrent puts do not make it fail.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_objects::users::{NamePattern, Resource, ResourceKind};

use super::Keyspace;
use super::update::{KeyspaceUpdate, LeaseUpdate, WritableKeys};
use crate::keys::messages::{Operation, PutRequest, TxnRequest};

impl LeaseUpdate {
    /// The leases that it names, in any branch.
    pub fn leases(&self) -> BTreeSet<i64> {
        match self {
            Self::Txn(request) => leased_puts(request).iter().map(|it| it.lease).collect(),
            Self::Renew { lease } | Self::Revoke { lease } => [*lease].into(),
        }
    }

    /// The same update, without a check of the keys of its leases.
    pub fn unguarded(self) -> KeyspaceUpdate {
        match self {
            Self::Txn(request) => KeyspaceUpdate::Txn(request),
            Self::Renew { lease } => KeyspaceUpdate::Renew { lease },
            Self::Revoke { lease } => KeyspaceUpdate::Revoke { lease },
        }
    }
}

impl Keyspace {
    /// Ranges around the keys of an update's leases; `None` if one of those is not writable.
    pub fn find_writable(
        &self,
        update: &LeaseUpdate,
        may_write: &dyn Fn(Resource<'_>) -> bool,
    ) -> Option<WritableKeys> {
        let added = match update {
            LeaseUpdate::Txn(request) => leased_puts(request)
                .iter()
                .map(|it| it.key.clone())
                .collect(),
            LeaseUpdate::Renew { .. } | LeaseUpdate::Revoke { .. } => BTreeSet::new(),
        };

        let mut writable = WritableKeys::default();
        for keys in self.leased_keys(update).chain([&added]) {
            let mut from: &[u8] = &[];
            while let Some(key) = writable.first_outside(keys, from) {
                writable.add_around(key, may_write)?;
                from = key;
            }
        }
        Some(writable)
    }

    /// True if the leases of an update have no other keys than `writable`.
    pub(super) fn has_only(&self, writable: &WritableKeys, update: &LeaseUpdate) -> bool {
        self.leased_keys(update)
            .all(|keys| writable.first_outside(keys, &[]).is_none())
    }

    fn leased_keys(&self, update: &LeaseUpdate) -> impl Iterator<Item = &BTreeSet<Bytes>> {
        update
            .leases()
            .into_iter()
            .filter_map(|id| Some(&self.lease(id)?.keys))
    }
}

impl WritableKeys {
    /// The first of `keys`, at or above `from`, that is in no range. Skips each range as a whole.
    fn first_outside<'a>(&self, keys: &'a BTreeSet<Bytes>, from: &[u8]) -> Option<&'a Bytes> {
        let mut key = keys.range(Bytes::copy_from_slice(from)..).next()?;
        while let Some((_, end)) = self.0.range::<Bytes, _>(..=key).next_back() {
            let end = end.as_ref()?;
            if end <= key {
                break;
            }
            key = keys.range::<Bytes, _>(end..).next()?;
        }
        Some(key)
    }

    /// Adds the shortest writable prefix of `key`, or else the key alone. No two of these overlap.
    fn add_around(&mut self, key: &[u8], may_write: &dyn Fn(Resource<'_>) -> bool) -> Option<()> {
        may_write(Resource::Named(ResourceKind::Key, key)).then_some(())?;

        let mut widest = NamePattern::Name(key.to_vec());
        let mut last_bytes = 0..key.len();
        while !last_bytes.is_empty() {
            let last = last_bytes.start.midpoint(last_bytes.end);
            let prefix = NamePattern::Prefix(key[..=last].to_vec());
            let (start, end) = prefix.bounds();
            if may_write(Resource::Range(ResourceKind::Key, start, end.as_deref())) {
                widest = prefix;
                last_bytes.end = last;
            } else {
                last_bytes.start = last + 1;
            }
        }

        let (start, end) = widest.bounds();
        self.0
            .insert(Bytes::copy_from_slice(start), end.map(Bytes::from));
        Some(())
    }
}

/// The puts with a lease, in any branch.
pub fn leased_puts(request: &TxnRequest) -> Vec<&PutRequest> {
    let mut puts = vec![];
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(Operation::Put(put)) if put.lease != 0 => puts.push(put),
            Some(Operation::Txn(nested)) => puts.extend(leased_puts(nested)),
            Some(Operation::Put(_) | Operation::Range(_) | Operation::DeleteRange(_)) | None => {}
        }
    }
    puts
}
