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

    /// This version as clients get it. A deletion has only its key and revision.
    pub fn into_kv(self, key: &Bytes) -> KeyValue {
        let content = self.content.unwrap_or_default();
        KeyValue {
            key: key.clone(),
            create_revision: content.created,
            mod_revision: self.revision,
            version: content.version,
            lease: lease_number(content.lease),
            value: content.value,
        }
    }
}

/// A lease as in etcd's API, where 0 stands for none.
pub(super) fn lease_number(lease: Option<NonZeroI64>) -> i64 {
    lease.map_or(0, NonZeroI64::get)
}
