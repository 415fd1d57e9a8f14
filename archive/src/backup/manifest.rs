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

/// Encoded rows. As a change, it adds those that are absent, and removes those that are present.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub(super) struct RowSet(BTreeSet<Bytes>);

impl RowSet {
    pub(super) fn of(index: &BackupIndex) -> Self {
        let BackupIndex {
            head: _,
            chunks,
            trims,
            offloads,
            streams,
            earlier_streams,
            forgotten,
            names,
            skipped_to,
            protections,
        } = index;
        let rows = chunks
            .iter()
            .map(|chunk| match chunk.front_bytes {
                None => IndexRow::Chunk(*chunk),
                Some(bytes) => IndexRow::PackedChunk(*chunk, bytes, chunk.key),
            })
            .chain(
                streams
                    .iter()
                    .map(|(id, it)| IndexRow::Stream(*id, it.clone())),
            )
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

        let encode = |row| {
            postcard::to_vec(&row)
                .expect("all lengths are known")
                .into()
        };
        Self(rows.map(encode).collect())
    }

    /// The index of these rows; `None` if one is invalid, or positions of `head` have no chunk.
    pub(super) fn to_index(&self, head: IndexHead) -> Option<BackupIndex> {
        let mut index = BackupIndex::with_head(head);
        for row in &self.0 {
            match postcard::from_bytes(row).ok()? {
                IndexRow::Chunk(chunk) => index.chunks.push(chunk),
                IndexRow::PackedChunk(chunk, bytes, key) => index.chunks.push(ChunkRef {
                    front_bytes: Some(bytes),
                    key,
                    ..chunk
                }),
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

        index.chunks.sort_by_key(|it| it.span);
        index.trims.rounds.sort_by_key(|it| it.number);
        index.trims.gaps.sort_by_key(|it| it.number);
        index.offloads.0.sort_by_key(|it| it.end);
        is_whole(&index).then_some(index)
    }

    /// Applies a change, or combines two.
    pub(super) fn toggled(&self, change: &Self) -> Self {
        Self(&self.0 ^ &change.0)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.iter().map(|row| row.len() as u64).sum()
    }
}

/// True if each position of the backup is in exactly one chunk.
pub(super) fn is_whole(index: &BackupIndex) -> bool {
    index
        .chunks
        .first()
        .is_none_or(|it| it.span.contains(index.head.from))
        && index
            .chunks
            .windows(2)
            .all(|it| it[0].span.end == it[1].span.start && !it[1].span.is_empty())
        && (index.head.from..=index.copied().end).contains(&index.head.end)
}
