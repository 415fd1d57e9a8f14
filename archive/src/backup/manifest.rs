//! The stored form of the index: a set of rows, as a stack of changes. Pure.
//!
//! A manifest holds the newest changes itself. Once they outgrow it, they become a layer, which
//! absorbs the layers that are not much larger. So a commit writes about as much as it changes, and
//! the number of layers is logarithmic.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_client::{Backpointers, Position, StreamId, StreamTrim};
use milonga_wire::Protections;
use serde::{Deserialize, Serialize};

use super::chunk::ChunkRef;
use super::chunk_table::ChunkTable;
use super::index::{BackupIndex, CopiedStream, IndexHead};
use super::key_id::KeyId;
use super::object::ObjectRef;
use super::offload_history::RoundOffloads;
use super::trims::{OpenRound, RoundTrims, TrimGap};

/// One commit of a backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Manifest {
    /// Tells apart the manifests that two writers propose for one number.
    pub(super) nonce: u64,
    pub(super) head: IndexHead,
    /// Oldest first.
    pub(super) layers: Vec<ObjectRef>,
    pub(super) changes: RowSet,
}

#[derive(Serialize, Deserialize)]
enum IndexRow {
    Chunk(ChunkRef),
    Stream(StreamId, CopiedStream),
    EarlierStream(StreamId, Backpointers),
    ForgottenStream(StreamId, Position),
    Name(String),
    ExpiredTrim(StreamTrim, Backpointers),
    Round(RoundTrims),
    OpenRound(OpenRound),
    Gap(TrimGap),
    /// A chunk of format 2, the size of its front, and its key.
    PackedChunk(ChunkRef, u32, Option<KeyId>),
    /// Only in archives, which have format 2.
    SkippedTo(Position),
    /// Only in archives, too.
    Offloads(RoundOffloads),
    /// Only with a manifest of format 3.
    Protections(Protections),
}

impl IndexRow {
    fn of_chunk(chunk: &ChunkRef) -> Self {
        match chunk.front_bytes {
            None => Self::Chunk(*chunk),
            Some(bytes) => Self::PackedChunk(*chunk, bytes, chunk.key),
        }
    }

    fn into_chunk(self) -> Option<ChunkRef> {
        match self {
            Self::Chunk(chunk) => Some(chunk),
            Self::PackedChunk(chunk, bytes, key) => Some(ChunkRef {
                front_bytes: Some(bytes),
                key,
                ..chunk
            }),
            _ => None,
        }
    }
}

/// Encoded rows. As a change, it adds those that are absent, and removes those that are present.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct RowSet(BTreeSet<Bytes>);

impl RowSet {
    pub(super) fn of(index: &BackupIndex) -> Self {
        Self::of_chunks(index.chunks.iter()).toggled(&Self::beside_chunks(index))
    }

    pub(super) fn of_chunks<'a>(chunks: impl IntoIterator<Item = &'a ChunkRef>) -> Self {
        Self::encode(chunks.into_iter().map(IndexRow::of_chunk))
    }

    /// All other rows of `index`. Their number depends on its streams, and not on its size.
    pub(super) fn beside_chunks(index: &BackupIndex) -> Self {
        let BackupIndex {
            head: _,
            chunks: _,
            trims,
            offloads,
            streams,
            earlier_streams,
            forgotten,
            names,
            skipped_to,
            protections,
        } = index;
        let rows = streams
            .iter()
            .map(|(id, copied)| IndexRow::Stream(*id, copied.clone()))
            .chain(
                earlier_streams
                    .iter()
                    .map(|(id, it)| IndexRow::EarlierStream(*id, it.clone())),
            )
            .chain(
                forgotten
                    .iter()
                    .map(|(id, end)| IndexRow::ForgottenStream(*id, *end)),
            )
            .chain(protections.clone().map(IndexRow::Protections))
            .chain(names.iter().cloned().map(IndexRow::Name))
            .chain(skipped_to.iter().copied().map(IndexRow::SkippedTo))
            .chain(
                trims
                    .expired
                    .with_tails()
                    .map(|(trim, tail)| IndexRow::ExpiredTrim(trim, tail)),
            )
            .chain(trims.rounds.iter().cloned().map(IndexRow::Round))
            .chain(offloads.0.iter().cloned().map(IndexRow::Offloads))
            .chain(trims.gaps.iter().cloned().map(IndexRow::Gap))
            .chain([IndexRow::OpenRound(trims.open.clone())]);
        Self::encode(rows)
    }

    fn encode(rows: impl Iterator<Item = IndexRow>) -> Self {
        let encode = |row| {
            postcard::to_vec(&row)
                .expect("all lengths are known")
                .into()
        };
        Self(rows.map(encode).collect())
    }

    /// The index of these rows; `None` if one is invalid, or positions of `head` have no chunk.
    pub(super) fn to_index(&self, head: IndexHead) -> Option<BackupIndex> {
        IndexRows::default().toggled(self)?.to_index(head)
    }

    /// Applies a change, or combines two.
    pub(super) fn toggled(&self, change: &Self) -> Self {
        Self(&self.0 ^ &change.0)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.iter().map(|row| row.len() as u64).sum()
    }

    /// True if it has so many `bytes` at most. It counts no further.
    pub(super) fn fits(&self, bytes: u64) -> bool {
        let rest = |rest: u64, row: &Bytes| rest.checked_sub(row.len() as u64);
        self.0.iter().try_fold(bytes, rest).is_some()
    }
}

/// All rows of an index, in a form in which a change costs no more than its own size.
#[derive(Clone, Default)]
pub(super) struct IndexRows {
    pub(super) chunks: ChunkTable,
    pub(super) others: RowSet,
}

impl IndexRows {
    /// Applies `change`; `None` if a row is invalid, or chunks overlap.
    pub(super) fn toggled(mut self, change: &RowSet) -> Option<Self> {
        let (mut added, mut others) = (vec![], RowSet::default());
        for row in &change.0 {
            match postcard::from_bytes::<IndexRow>(row).ok()?.into_chunk() {
                Some(chunk) if self.chunks.contains(&chunk) => self.chunks.remove(chunk.span),
                Some(chunk) => added.push(chunk),
                None => _ = others.0.insert(row.clone()),
            }
        }

        added.sort_unstable_by_key(|chunk| chunk.span);
        for chunk in added {
            if chunk.span.is_empty() || self.chunks.overlapping(chunk.span).next().is_some() {
                return None;
            }
            self.chunks.insert(chunk);
            // Otherwise the first change would take its memory twice.
            self.chunks.take_changes();
        }
        self.chunks.take_changes();
        self.others = self.others.toggled(&others);
        Some(self)
    }

    /// Their index; `None` if positions of `head` have no chunk.
    pub(super) fn to_index(&self, head: IndexHead) -> Option<BackupIndex> {
        let mut index = BackupIndex::with_head(head);
        index.chunks = self.chunks.clone();
        for row in &self.others.0 {
            match postcard::from_bytes(row).ok()? {
                IndexRow::Chunk(_) | IndexRow::PackedChunk(..) => return None,
                IndexRow::Stream(id, copied) => _ = index.streams.insert(id, copied),
                IndexRow::EarlierStream(id, tail) => index.earlier_streams.push((id, tail)),
                IndexRow::ForgottenStream(id, end) => _ = index.forgotten.insert(id, end),
                IndexRow::SkippedTo(to) => _ = index.skipped_to.insert(to),
                IndexRow::Name(name) => _ = index.names.insert(name),
                IndexRow::ExpiredTrim(trim, tail) => index.trims.expired.extend([(trim, tail)]),
                IndexRow::Round(round) => index.trims.rounds.push(round),
                IndexRow::OpenRound(round) => index.trims.open = round,
                IndexRow::Offloads(round) => index.offloads.0.push(round),
                IndexRow::Protections(protections) => index.protections = Some(protections),
                IndexRow::Gap(gap) => index.trims.gaps.push(gap),
            }
        }

        index.trims.rounds.sort_by_key(|it| it.number);
        index.trims.gaps.sort_by_key(|it| it.number);
        index.offloads.0.sort_by_key(|it| it.end);
        is_whole(&index).then_some(index)
    }
}

/// True if each position of the backup is in exactly one chunk.
pub(super) fn is_whole(index: &BackupIndex) -> bool {
    index
        .chunks
        .first()
        .is_none_or(|it| it.span.contains(index.head.from))
        && index.chunks.is_gapless()
        && (index.head.from..=index.copied().end).contains(&index.head.end)
}
