//! Chunks: the entries of consecutive positions, in one object. Pure.

use bytes::Bytes;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Span, Term};
use milonga_wire::limits::{BATCH_RECORDS_MAX, ENTRY_BYTES_MAX};
use milonga_wire::{BatchSlice, EntryHead};
use serde::{Deserialize, Serialize};

use super::object::{CHUNKS, ObjectRef};

/// The default size of a full chunk, as estimated bytes in memory (its *weight*).
pub(super) const CHUNK_BYTES: u64 = 4 << 20;
/// The weight of a part, and of each of its streams.
const PART_BYTES: u64 = 48;

/// An item in the head of a chunk. The bytes of all records follow the head.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ChunkPart {
    Records(BatchSlice),
    Junk(Span),
    Tombstones(Span),
}

impl ChunkPart {
    fn span(&self) -> Span {
        match self {
            Self::Records(slice) => slice.span(),
            Self::Junk(span) | Self::Tombstones(span) => *span,
        }
    }

    fn time_ms(&self) -> Option<u64> {
        match self {
            Self::Records(slice) => Some(slice.time_ms),
            Self::Junk(_) | Self::Tombstones(_) => None,
        }
    }
}

/// The entry of a chunk in the index.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct ChunkRef {
    pub(super) object: ObjectRef,
    pub(super) span: Span,
    /// The lowest and the highest time of its records, if it has any.
    pub(super) times_ms: Option<(u64, u64)>,
    /// About the bytes that it takes in memory.
    pub(super) weight: u64,
    /// The number of its records, by which a repair knows that it has lost none.
    pub(super) records: u64,
    /// Set if it may have records that no restore needs.
    pub(super) needs_pruning: bool,
    /// Set if it is damaged, and the log has trimmed its span. It stays until that trim expires.
    pub(super) is_irreparable: bool,
}

impl ChunkRef {
    pub(super) fn name(&self) -> String {
        self.object.name(CHUNKS)
    }

    /// The entries of the chunk; `None` unless they are valid, and cover its span. A repair may
    /// have shortened that.
    pub(super) fn entries(
        &self,
        parts: Vec<ChunkPart>,
        mut payloads: Bytes,
    ) -> Option<Vec<SavedEntries>> {
        let mut entries = Vec::with_capacity(parts.len());
        let mut end = self.span.start;
        for part in parts {
            let next = match part {
                ChunkPart::Junk(span) => SavedEntries::Junk(span),
                ChunkPart::Tombstones(span) => SavedEntries::Tombstones(span),
                ChunkPart::Records(slice) => {
                    slice.check(ENTRY_BYTES_MAX as u32).ok()?;
                    let len = payloads.get(..slice.payload_bytes() as usize)?.len();
                    SavedEntries::Records(slice, payloads.split_to(len))
                }
            };
            if next.span().start != end || next.span().is_empty() {
                return None;
            }
            end = next.span().end;
            entries.extend(next.within(self.span));
        }
        (end >= self.span.end && payloads.is_empty()).then_some(entries)
    }
}

/// A chunk that is being filled, in the order of positions.
#[derive(Default)]
pub(super) struct ChunkBuilder {
    pub(super) parts: Vec<ChunkPart>,
    payloads: Vec<u8>,
    records: u64,
    pub(super) weight: u64,
}

impl ChunkBuilder {
    /// Adds a record, to the slice before it if that implies exactly its head.
    pub(super) fn push_record(&mut self, mut head: EntryHead, payload: Bytes) {
        // Terms belong to one cluster: a restored log starts in the first one.
        head.term = Term::GENESIS;
        if let Some(ChunkPart::Records(slice)) = self.parts.last_mut()
            && slice.stamp.request == head.stamp.request
            && head.position.since(slice.run) < u64::from(BATCH_RECORDS_MAX)
        {
            slice.lengths.push(head.len);
            if slice.head(slice.lengths.len() as u32 - 1) == head {
                return self.push_payloads(1, &payload);
            }
            slice.lengths.pop();
        }
        self.push(SavedEntries::Records(BatchSlice::one(head), payload));
    }

    pub(super) fn push(&mut self, entries: SavedEntries) {
        if entries.span().is_empty() {
            return;
        }

        let follows = |last: &ChunkPart| last.span().end == entries.span().start;
        assert!(self.parts.last().is_none_or(follows), "a chunk has no gap");
        let part = match (self.parts.last_mut(), entries) {
            (Some(ChunkPart::Junk(last)), SavedEntries::Junk(span))
            | (Some(ChunkPart::Tombstones(last)), SavedEntries::Tombstones(span)) => {
                last.end = span.end;
                return;
            }
            (_, SavedEntries::Junk(span)) => ChunkPart::Junk(span),
            (_, SavedEntries::Tombstones(span)) => ChunkPart::Tombstones(span),
            (_, SavedEntries::Records(slice, bytes)) => {
                self.weight += PART_BYTES * slice.streams.len() as u64;
                self.push_payloads(slice.lengths.len(), &bytes);
                ChunkPart::Records(slice)
            }
        };
        self.weight += PART_BYTES;
        self.parts.push(part);
    }

    fn push_payloads(&mut self, records: usize, bytes: &[u8]) {
        self.weight += (records * size_of::<u32>() + bytes.len()) as u64;
        self.records += records as u64;
        self.payloads.extend_from_slice(bytes);
    }

    /// Encodes the chunk for the manifest `number`; `None` if it is empty.
    pub(super) fn encode(&self, number: u64, nonce: u64) -> Option<(ChunkRef, Bytes)> {
        let span = Span::new(
            self.parts.first()?.span().start,
            self.parts.last()?.span().end,
        );
        let times = self.parts.iter().filter_map(ChunkPart::time_ms);

        let (object, bytes) = ObjectRef::encode(CHUNKS, number, nonce, &self.parts, &self.payloads);
        let chunk = ChunkRef {
            object,
            span,
            times_ms: times.clone().min().zip(times.max()),
            weight: self.weight,
            records: self.records,
            needs_pruning: false,
            is_irreparable: false,
        };
        Some((chunk, bytes))
    }
}
