//! Options that several `milonga kv` commands take.

use bytes::Bytes;
use milonga_objects::{IdempotencyKey, KEY_LIFETIME};

use crate::cli::lock::{LockFence, parse_fence};

/// A fence that the write depends on.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct FenceOption {
    /// Writes only if the lock is still held with this fence, which `lock acquire` has printed.
    #[arg(long, value_name = "LOCK@POSITION", value_parser = parse_fence)]
    pub(super) fence: Option<LockFence>,
}

/// A lease that the key is bound to.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct LeaseOption {
    /// Binds the key to this lease: the key is removed when the lease ends. Exits 4 if it has
    /// ended.
    #[arg(long, value_name = "LEASE")]
    pub(super) lease: Option<u64>,
}

/// An idempotency key, and how long it is remembered.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct IdempotencyOptions {
    /// Applies the write once, however often it is sent with this key. Retries return the first
    /// outcome, even a conflict. The first map that is written remembers the key.
    #[arg(long, value_name = "K", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    idempotency_key: Option<String>,
    /// Forgets the idempotency key once the log has grown by this many positions.
    #[arg(long, value_name = "N", default_value_t = KEY_LIFETIME, requires = "idempotency_key")]
    idempotency_positions: u64,
}

impl IdempotencyOptions {
    pub(super) fn once(&self) -> Option<IdempotencyKey> {
        let key = self.idempotency_key.as_ref()?;
        Some(IdempotencyKey {
            key: Bytes::from(key.clone()),
            lifetime: self.idempotency_positions,
        })
    }
}
