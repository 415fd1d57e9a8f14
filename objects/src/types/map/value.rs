//! Values of a map: in memory, or stored in the log with their position and digest. Pure.
//!
//! ```text
//!  … put k (1 MB) … snapshot: k is at ▲ … put k again …      the map is an index over the log
//!        └──────────────────────┘
//! ```
//! - Z1 The map's own history decides whether a value stays in the log, when it is written: alike
//!   on all replicas.
//! - Z2 Stored values are not trimmed while the map refers to them: a snapshot needs the records
//!   that it refers to, and later writes lie behind it.
//! - Z3 A stored value that is copied forward keeps its bytes and its version.
//! - Z4 Reads return what was written: the map holds the SHA-256 of each stored value.

use bytes::Bytes;
use milonga_wire::{Position, StreamId};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

/// SHA-256 of a value.
pub(crate) type ValueDigest = [u8; 32];

/// A value within its map's stream. The digest alone would reach values of other maps (AUTH-42).
pub(crate) type ValueId = (StreamId, ValueDigest);

/// Reference to a value stored in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StoredValue {
    /// Position of the record that holds it: the original write, or a later copy.
    pub at: Position,
    /// Its size.
    pub bytes: u32,
    pub(crate) digest: ValueDigest,
    /// The record was found missing after a forced trim.
    pub is_lost: bool,
}

impl StoredValue {
    fn of(at: Position, value: &[u8]) -> Self {
        Self {
            at,
            bytes: u32::try_from(value.len()).expect("a record is far smaller"),
            digest: digest_of(value),
            is_lost: false,
        }
    }

    /// True if size and digest match `value` (Z4).
    pub(super) fn is(&self, value: &[u8]) -> bool {
        value.len() == self.bytes as usize && digest_of(value) == self.digest
    }

    /// True if both refer to the same bytes, wherever they are stored.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        (self.bytes, self.digest) == (other.bytes, other.digest)
    }
}

/// A key and the reference to its value.
pub(crate) type ValueRef = (Bytes, StoredValue);

fn digest_of(value: &[u8]) -> ValueDigest {
    let mut all = ValueDigest::default();
    all.copy_from_slice(digest(&SHA256, value).as_ref());
    all
}

/// A value, or a reference to it.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum MapValue {
    /// The value is in memory.
    Here(Bytes),
    /// The value is stored in the log.
    InLog(Box<StoredValue>),
}

impl MapValue {
    /// A value written by the record at `at`. It stays there if it has at least `from` bytes.
    pub(super) fn put(at: Position, value: Bytes, from: Option<u64>) -> Self {
        if from.is_some_and(|from| value.len() as u64 >= from) {
            Self::InLog(Box::new(StoredValue::of(at, &value)))
        } else {
            Self::Here(value)
        }
    }

    /// True if it equals `value`.
    pub fn is(&self, value: &[u8]) -> bool {
        match self {
            Self::Here(own) => own == value,
            Self::InLog(stored) => stored.is(value),
        }
    }

    /// True if both are equal, wherever they are stored.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Here(value), other) | (other, Self::Here(value)) => other.is(value),
            (Self::InLog(one), Self::InLog(other)) => one.is_same(other),
        }
    }

    /// True if its record was found missing.
    pub(super) fn is_lost(&self) -> bool {
        self.stored().is_some_and(|stored| stored.is_lost)
    }

    /// The reference, if the value is stored in the log.
    pub fn stored(&self) -> Option<&StoredValue> {
        match self {
            Self::Here(_) => None,
            Self::InLog(stored) => Some(stored),
        }
    }
}

/// A value and its version.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct VersionedValue {
    /// The value.
    pub value: Bytes,
    /// Position of the key's last write.
    pub version: Position,
}

/// Content of a key.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct StoredEntry {
    /// The value, or a reference to it.
    pub value: MapValue,
    /// Position of the key's last write.
    pub version: Position,
}

impl StoredEntry {
    /// The value with its version; `None` if it is stored in the log.
    pub fn here(self) -> Option<VersionedValue> {
        match self.value {
            MapValue::Here(value) => Some(VersionedValue {
                value,
                version: self.version,
            }),
            MapValue::InLog(_) => None,
        }
    }
}

impl From<VersionedValue> for StoredEntry {
    fn from(VersionedValue { value, version }: VersionedValue) -> Self {
        let value = MapValue::Here(value);
        Self { value, version }
    }
}

/// A copy of a stored value.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct MovedValue {
    /// Its key.
    pub key: Bytes,
    /// Position that the map refers to.
    pub from: Position,
    /// New position; `None` if the value is lost.
    pub to: Option<Position>,
}
