//! Chunks: the entries of consecutive positions, in one object. Pure.

use bytes::Bytes;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Span, Term};
use milonga_wire::limits::BATCH_RECORDS_MAX;
use milonga_wire::{BatchSlice, EntryHead};
use serde::{Deserialize, Serialize};

use super::blocks::{self, ChunkFront};
use super::key_id::KeyId;
use super::keys::BackupKeys;
use super::object::{self, CHUNKS, ObjectEncoder, ObjectFormat, ObjectRef, object_name};
use super::outcome::StoreError;
use super::part::{ChunkPart, PART_BYTES};

/// The default size of a full chunk, as estimated bytes in memory (its *weight*).
pub(super) const CHUNK_BYTES: u64 = 4 << 20;

/// The entry of a chunk in the index.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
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
    /// The size of its front, unless it has format 1. Its row in the index stores that.
    #[serde(skip)]
    pub(super) front_bytes: Option<u32>,
    /// The key with which it is encrypted, which that row stores, too.
    #[serde(skip)]
    pub(super) key: Option<KeyId>,
}

impl ChunkRef {
    pub(super) fn name(&self) -> String {
        self.object.name(CHUNKS)
    }

    /// The entries in `object`; `None` unless that is this chunk, and intact.
    pub(super) fn decode(
        &self,
        object: &Bytes,
        keys: Option<&BackupKeys>,
    ) -> Result<Option<Vec<SavedEntries>>, StoreError> {
        if !self.object.matches(object) {
            return Ok(None);
        }

        let name = self.name();
        let entries = match object::check_frame(object)? {
            None => None,
            Some(ObjectFormat::Plain) => object::decode_plain(&name, object, keys)?
                .and_then(|(parts, payloads)| split_payloads(parts, payloads)),
            Some(ObjectFormat::Packed) => ChunkFront::decode(&name, object, keys)?
                .and_then(|front| blocks::unpack(&front, object)),
        };
        Ok(entries.and_then(|it| self.cut_to_span(it)))
    }

    /// The `entries` within its span, if they cover that. A repair may have shortened it.
    fn cut_to_span(&self, entries: Vec<SavedEntries>) -> Option<Vec<SavedEntries>> {
        let mut end = self.span.start;
        for next in &entries {
            if next.span().start != end || next.span().is_empty() {
                return None;
            }
            end = next.span().end;
        }

        let within = entries.into_iter().filter_map(|it| it.within(self.span));
        (end >= self.span.end).then(|| within.collect())
    }
}

/// The entries of a chunk of format 1, in which the bytes of all records follow the parts.
fn split_payloads(parts: Vec<ChunkPart>, mut payloads: Bytes) -> Option<Vec<SavedEntries>> {
    let entries = parts.into_iter().map(|it| it.with_bytes(&mut payloads));
    let entries = entries.collect::<Option<_>>()?;
    payloads.is_empty().then_some(entries)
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
    pub(super) fn encode(
        &self,
        encoder: ObjectEncoder<'_>,
        number: u64,
        nonce: u64,
    ) -> Option<(ChunkRef, Bytes)> {
        let span = Span::new(
            self.parts.first()?.span().start,
            self.parts.last()?.span().end,
        );
        let times = self.parts.iter().filter_map(ChunkPart::time_ms);

        let name = object_name(CHUNKS, number, nonce);
        let key = encoder.keys.map(BackupKeys::first_id);
        let mut packer = encoder.packer(&name);
        let table = blocks::pack(&self.parts, &self.payloads, &mut packer);
        let (bytes, front_bytes) = packer.finish(&table);

        let chunk = ChunkRef {
            object: ObjectRef::to(&bytes, number, nonce),
            front_bytes: Some(front_bytes),
            key,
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
