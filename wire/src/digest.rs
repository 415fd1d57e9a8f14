//! Digests of records and layouts.

use ring::digest;
use serde::{Deserialize, Serialize};

use crate::Payload;

/// The SHA-256 of a record or a layout, or of the digests of several records.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ContentDigest(pub [u8; 32]);

impl ContentDigest {
    /// The digest of one record.
    pub fn of_record(record: &[u8]) -> Self {
        Self::of_parts([record])
    }

    /// The digest of a slice whose records have these digests.
    pub fn of_slice(records: &[Self]) -> Self {
        Self::of_parts(records.iter().map(|record| record.0))
    }

    /// The digest of a slice whose records have `lengths`, and lie in `payload`.
    pub fn of_payload(lengths: &[u32], payload: &Payload) -> Self {
        let mut rest = payload.clone();
        let records = lengths.iter().map(|length| rest.split_to(*length as usize));
        Self::of_parts(records.map(|record| Self::of_parts(record.chunks()).0))
    }

    fn of_parts(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Self {
        let mut context = digest::Context::new(&digest::SHA256);
        for part in parts {
            context.update(part.as_ref());
        }
        Self(sha256_bytes(context.finish().as_ref()))
    }
}

pub(crate) fn sha256_bytes(bytes: &[u8]) -> [u8; 32] {
    bytes.try_into().expect("SHA-256 has 32 bytes")
}
