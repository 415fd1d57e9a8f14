//! The name by which objects and messages refer to a key of a backup. Pure.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Tells keys apart, and reveals nothing about them. It is displayed in hexadecimal.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct KeyId([u8; 8]);

impl KeyId {
    /// The first bytes of the key's SHA-256, so that a user can compute it.
    pub(super) fn of(key: &[u8]) -> Self {
        let digest = ring::digest::digest(&ring::digest::SHA256, key);
        Self(*digest.as_ref().first_chunk().expect("it has 32 bytes"))
    }
}

impl fmt::Display for KeyId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", u64::from_be_bytes(self.0))
    }
}
