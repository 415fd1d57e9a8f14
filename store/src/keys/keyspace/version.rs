//! The versions of a key. Imports and snapshots store them as they are. Pure.

use std::num::NonZeroI64;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::keys::messages::KeyValue;

/// A key from one revision on.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct KeyVersion {
    /// The revision that put or deleted the key.
    pub revision: i64,
    /// `None` if the revision deleted the key.
    pub content: Option<KeyContent>,
}

/// The value of an existing key, and what etcd reports with it.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct KeyContent {
    /// The revision that created the key.
    pub created: i64,
    /// Number of puts since the key was created.
    pub version: i64,
    /// The lease with which the key ends.
    pub lease: Option<NonZeroI64>,
    /// The value that was put.
    pub value: Bytes,
}

impl KeyVersion {
    /// The bytes of the value; 0 for a deletion.
    pub fn value_len(&self) -> usize {
        self.content.as_ref().map_or(0, |it| it.value.len())
    }

    /// Bytes that count for the quota.
    pub(super) fn bytes(&self, key: &Bytes) -> usize {
        size_of::<Self>() + key.len() + self.value_len()
    }

    /// This version as clients get it. A deletion has only its key and revision.
    pub fn to_kv(&self, key: &Bytes) -> KeyValue {
        let content = self.content.clone().unwrap_or_default();
        KeyValue {
            key: key.clone(),
            create_revision: content.created,
            mod_revision: self.revision,
            version: content.version,
            lease: content.lease_number(),
            value: content.value,
        }
    }
}

impl KeyContent {
    /// The lease as in etcd's API, where 0 stands for none.
    pub(crate) fn lease_number(&self) -> i64 {
        self.lease.map_or(0, NonZeroI64::get)
    }
}

/// The newest of a key's versions, unless it deleted the key.
pub(super) fn existing(versions: &[KeyVersion]) -> Option<&KeyVersion> {
    versions.last().filter(|newest| newest.content.is_some())
}

/// The content of a key with these versions, if it exists.
pub(super) fn newest_content(versions: &[KeyVersion]) -> Option<&KeyContent> {
    versions.last()?.content.as_ref()
}
