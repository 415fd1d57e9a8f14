//! The hashes of passwords, as they are stored. Pure.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Bytes that would help to guess a password. They are never printed (AUTH-4).
#[derive(Clone, Eq, PartialEq, Serialize, Deserialize)]
pub struct HashBytes(pub Vec<u8>);

impl fmt::Debug for HashBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// The hash function of SCRAM.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ScramMechanism {
    /// `SCRAM-SHA-256`.
    Sha256,
    /// `SCRAM-SHA-512`.
    Sha512,
}

/// All that a server of SCRAM knows of a password. Source: RFC 5802, section 3.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ScramHash {
    /// The hash function.
    pub mechanism: ScramMechanism,
    /// Rounds of PBKDF2.
    pub iterations: u32,
    /// The salt of PBKDF2.
    pub salt: HashBytes,
    /// Checks the proof of a client.
    pub stored_key: HashBytes,
    /// Proves the server to a client.
    pub server_key: HashBytes,
}

/// One form of a password. Any of them can check a password that arrives in plain text.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum PasswordHash {
    /// The form that Kafka keeps.
    Scram(ScramHash),
    /// The form that etcd keeps: a text that begins with `$2`.
    Bcrypt(HashBytes),
}

impl PasswordHash {
    /// This hash, if it is one of that mechanism.
    pub fn as_scram(&self, mechanism: ScramMechanism) -> Option<&ScramHash> {
        match self {
            Self::Scram(hash) => Some(hash).filter(|it| it.mechanism == mechanism),
            Self::Bcrypt(_) => None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Scram(it) => it.salt.0.len() + it.stored_key.0.len() + it.server_key.0.len(),
            Self::Bcrypt(text) => text.0.len(),
        }
    }
}
