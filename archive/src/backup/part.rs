//! The parts of a chunk, as both of its formats store them. Pure.

use bytes::Bytes;
use milonga_client::Span;
use milonga_client::control::transfer::SavedEntries;
use milonga_wire::BatchSlice;
use milonga_wire::limits::ENTRY_BYTES_MAX;
use serde::{Deserialize, Serialize};

/// The weight of a part, and of each of its streams.
pub(super) const PART_BYTES: u64 = 48;

/// Consecutive entries of one kind, without the bytes of their records.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ChunkPart {
    Records(BatchSlice),
    Junk(Span),
    Tombstones(Span),
}

impl ChunkPart {
    pub(super) fn span(&self) -> Span {
        match self {
            Self::Records(slice) => slice.span(),
            Self::Junk(span) | Self::Tombstones(span) => *span,
        }
    }

    pub(super) fn time_ms(&self) -> Option<u64> {
        match self {
            Self::Records(slice) => Some(slice.time_ms),
            Self::Junk(_) | Self::Tombstones(_) => None,
        }
    }

    /// Its entries, with their bytes from the start of `payloads`; `None` if they are invalid.
    pub(super) fn with_bytes(self, payloads: &mut Bytes) -> Option<SavedEntries> {
        Some(match self {
            Self::Junk(span) => SavedEntries::Junk(span),
            Self::Tombstones(span) => SavedEntries::Tombstones(span),
            Self::Records(slice) => {
                slice.check(ENTRY_BYTES_MAX as u32).ok()?;
                let len = payloads.get(..slice.payload_bytes() as usize)?.len();
                SavedEntries::Records(slice, payloads.split_to(len))
            }
        })
    }
}
