//! Updates of a map, and their outcomes.

use bytes::Bytes;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::value::{MovedValue, StoredEntry};

/// Bytes of the longest key.
pub const KEY_BYTES_MAX: usize = 64 << 10;

/// Update of a map, as encoded in the log. Only grows at its end.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum MapUpdate {
    /// Sets a key.
    Put {
        /// The key.
        key: Bytes,
        /// Its value.
        value: Bytes,
    },
    /// Removes a key.
    Delete(Bytes),
    /// Sets or removes a key if the expectation holds.
    Cas {
        /// The key.
        key: Bytes,
        /// Expected content.
        expect: ExpectedValue,
        /// New value; `None` removes the key.
        value: Option<Bytes>,
    },
    /// Grants a lease, named by the position of this update.
    Grant {
        /// Lifetime without renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// Renews a lease, if it is alive.
    Renew(Position),
    /// Ends a lease and removes all keys bound to it.
    Revoke(Position),
    /// Ends a lease like `Revoke`, if `renewed` was its last renewal. Appended by a client that saw
    /// no renewal for its whole lifetime.
    Expire {
        /// The lease.
        lease: Position,
        /// Position of the last renewal that was seen, or of the grant.
        renewed: Position,
    },
    /// Sets a key and binds it to a lease, if that is alive and the expectation holds.
    PutLeased {
        /// The key.
        key: Bytes,
        /// Its value.
        value: Bytes,
        /// The lease.
        lease: Position,
        /// Expected content; `None` accepts any.
        expect: Option<ExpectedValue>,
    },
    /// From here on, leaves values of at least this size in the log; `None` keeps all in memory.
    KeepInLog {
        /// Minimum size in bytes.
        from_bytes: Option<u64>,
    },
    /// Notes copies of stored values further on in the log.
    Moved(Vec<MovedValue>),
    /// Changes nothing. Carries a remark of a transaction about itself.
    Remark(Bytes),
}

impl MapUpdate {
    /// The written key with its new value, if it gets one; `None` for other updates.
    pub fn written(&self) -> Option<(&Bytes, Option<&Bytes>)> {
        match self {
            Self::Put { key, value } | Self::PutLeased { key, value, .. } => {
                Some((key, Some(value)))
            }
            Self::Cas { key, value, .. } => Some((key, value.as_ref())),
            Self::Delete(key) => Some((key, None)),
            Self::Grant { .. }
            | Self::Renew(_)
            | Self::Revoke(_)
            | Self::Expire { .. }
            | Self::KeepInLog { .. }
            | Self::Moved(_)
            | Self::Remark(_) => None,
        }
    }
}

/// Expectation of a conditional write.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ExpectedValue {
    /// The key is absent.
    Absent,
    /// The key has this value.
    Value(Bytes),
    /// The key's last write is at this position.
    Version(Position),
}

impl ExpectedValue {
    /// Expects this value.
    pub fn value(value: impl Into<Bytes>) -> Self {
        Self::Value(value.into())
    }

    pub(super) fn holds(&self, found: Option<&StoredEntry>) -> bool {
        match (self, found) {
            (Self::Absent, found) => found.is_none(),
            (Self::Value(expected), Some(found)) => found.value.is(expected),
            (Self::Version(expected), Some(found)) => *expected == found.version,
            (Self::Value(_) | Self::Version(_), None) => false,
        }
    }
}

/// Outcome of an update.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum MapOutcome {
    /// The key has the new value.
    Put,
    /// The key is absent now.
    Deleted {
        /// True if it was present.
        existed: bool,
    },
    /// The expectation did not hold for the current content of the key. Nothing changed.
    Conflict(Option<StoredEntry>),
    /// The lease is alive: it was granted or renewed, or an expiry came too late.
    LeaseAlive {
        /// The lease.
        lease: Position,
        /// Lifetime without renewal, in milliseconds.
        ttl_ms: u64,
    },
    /// The lease has ended here.
    Ended {
        /// Number of keys that were removed with it.
        keys: u64,
    },
    /// There is no such live lease. Nothing changed.
    NoLease(Position),
    /// The update was applied. No key changed.
    Kept,
}
