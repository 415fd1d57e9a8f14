//! The chunks of an index, in the order of their positions. Pure.
//!
//! A backup may have millions. So no routine question passes over all of them, and copies of a
//! table share their memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

use milonga_client::{Position, Span};
use rpds::{RedBlackTreeMapSync, RedBlackTreeSetSync};

use super::chunk::ChunkRef;
use super::key_id::KeyId;

/// Chunks that do not overlap, each under the end of its span.
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkTable {
    chunks: RedBlackTreeMapSync<Position, ChunkRef>,
    to_prune: RedBlackTreeSetSync<Position>,
    irreparable: RedBlackTreeSetSync<Position>,
    /// The number of chunks with each key.
    keys: BTreeMap<KeyId, usize>,
    positions: u64,
    bytes: u64,
    /// The entries that have come or gone since the last [`Self::take_changes`].
    changes: BTreeSet<ChunkRef>,
    /// No chunks that end at or below this position are worth merging with each other.
    pub(super) merged_to: Position,
}

impl ChunkTable {
    pub(super) fn len(&self) -> usize {
        self.chunks.size()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks.is_empty()
    }

    /// The size of all objects.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = KeyId> {
        self.keys.keys().copied()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &ChunkRef> {
        self.chunks.values()
    }

    pub(super) fn first(&self) -> Option<&ChunkRef> {
        Some(self.chunks.first()?.1)
    }

    pub(super) fn last(&self) -> Option<&ChunkRef> {
        Some(self.chunks.last()?.1)
    }

    /// Those that end at or below `position`, the last one first.
    pub(super) fn below(&self, position: Position) -> impl Iterator<Item = &ChunkRef> {
        self.chunks.range(..=position).rev().map(|(_, chunk)| chunk)
    }

    /// Those that end above `position`.
    pub(super) fn above(&self, position: Position) -> impl Iterator<Item = &ChunkRef> {
        let later = self.chunks.range((Excluded(position), Unbounded));
        later.map(|(_, chunk)| chunk)
    }

    /// Those that have positions of `span`.
    pub(super) fn overlapping(&self, span: Span) -> impl Iterator<Item = &ChunkRef> {
        (self.above(span.start)).take_while(move |chunk| !chunk.span.intersect(span).is_empty())
    }

    /// The present entry of the object of `chunk`.
    pub(super) fn find(&self, chunk: ChunkRef) -> Option<ChunkRef> {
        let mut overlapping = self.overlapping(chunk.span).copied();
        overlapping.find(|own| own.object == chunk.object)
    }

    /// True if it has exactly this entry.
    pub(super) fn contains(&self, chunk: &ChunkRef) -> bool {
        self.chunks.get(&chunk.span.end) == Some(chunk)
    }

    pub(super) fn to_prune(&self) -> impl Iterator<Item = &ChunkRef> {
        self.to_prune.iter().map(|end| &self.chunks[end])
    }

    pub(super) fn irreparable(&self) -> impl ExactSizeIterator<Item = &ChunkRef> {
        self.irreparable.iter().map(|end| &self.chunks[end])
    }

    /// True if no position between the first and the last chunk is missing.
    pub(super) fn is_gapless(&self) -> bool {
        let bounds = self.first().zip(self.last());
        bounds.is_none_or(|(first, last)| last.span.end.since(first.span.start) == self.positions)
    }

    /// Adds `chunk`, which must have positions, in place of those that it overlaps.
    pub(super) fn insert(&mut self, chunk: ChunkRef) {
        self.remove(chunk.span);
        self.chunks.insert_mut(chunk.span.end, chunk);
        if chunk.needs_pruning {
            self.to_prune.insert_mut(chunk.span.end);
        }
        if chunk.is_irreparable {
            self.irreparable.insert_mut(chunk.span.end);
        }
        if let Some(key) = chunk.key {
            *self.keys.entry(key).or_default() += 1;
        }
        self.positions += chunk.span.len();
        self.bytes = self.bytes.wrapping_add(chunk.object.bytes);
        self.note_change(chunk);
    }

    /// Removes the chunks that have positions of `span`.
    pub(super) fn remove(&mut self, span: Span) {
        for chunk in self.overlapping(span).copied().collect::<Vec<_>>() {
            self.chunks.remove_mut(&chunk.span.end);
            self.to_prune.remove_mut(&chunk.span.end);
            self.irreparable.remove_mut(&chunk.span.end);
            if let Some(key) = chunk.key {
                *self.keys.entry(key).or_default() -= 1;
                self.keys.retain(|_, count| *count > 0);
            }
            self.positions -= chunk.span.len();
            self.bytes = self.bytes.wrapping_sub(chunk.object.bytes);
            self.note_change(chunk);
        }
    }

    fn note_change(&mut self, chunk: ChunkRef) {
        self.merged_to = self.merged_to.min(chunk.span.start);
        if !self.changes.remove(&chunk) {
            self.changes.insert(chunk);
        }
    }

    pub(super) fn has_changes(&self) -> bool {
        !self.changes.is_empty()
    }

    /// The entries that have come or gone since the last call.
    pub(super) fn take_changes(&mut self) -> BTreeSet<ChunkRef> {
        std::mem::take(&mut self.changes)
    }
}
