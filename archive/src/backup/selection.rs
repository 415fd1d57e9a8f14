//! Reads the records of some streams from one chunk, and fetches only the blocks that have them.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::try_join_all;
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Span, StreamId};

use super::blocks::{BlockContents, ChunkFront, blocks_of};
use super::chunk::ChunkRef;
use super::keys::BackupKeys;
use super::outcome::StoreError;
use super::range_cache::RangeCache;
use super::shared_store::SharedStore;

/// Blocks share a request if less than this lies between them. So a chunk takes few requests,
/// however many streams are read.
const GAP_BYTES_MAX: u64 = 256 << 10;

/// Streams in the order of their ids, each with the positions at which its records are wanted.
pub(super) type Selection = [(StreamId, Span)];

/// A chunk, and the way in which its bytes are fetched.
#[derive(Clone, Copy)]
pub(super) struct ChunkSource<'a> {
    pub(super) route: FetchRoute<'a>,
    pub(super) chunk: ChunkRef,
}

/// The way to the bytes of a chunk.
#[derive(Clone, Copy)]
pub(super) enum FetchRoute<'a> {
    Cache(&'a Arc<RangeCache>),
    /// Within the limits of the cache, but only the store counts, as it is now (TIER-1).
    PastCache(&'a RangeCache),
    Store(&'a SharedStore),
}

impl ChunkSource<'_> {
    /// The part that has to be fetched first: the front, or all of a chunk of format 1.
    fn first_range(&self) -> Range<u64> {
        0..(self.chunk.front_bytes).map_or(self.chunk.object.bytes, u64::from)
    }

    /// All entries; `None` if the chunk is missing or damaged.
    pub(super) async fn read_all(&self) -> Result<Option<Vec<SavedEntries>>, StoreError> {
        match self.fetch(0..self.chunk.object.bytes).await? {
            Some(object) => self.chunk.decode(&object, self.keys()),
            None => Ok(None),
        }
    }

    /// Entries that include the `wanted` records, in order; `None` if those cannot be read.
    pub(super) async fn read(
        &self,
        wanted: &Selection,
    ) -> Result<Option<Vec<SavedEntries>>, StoreError> {
        if self.chunk.front_bytes.is_none() {
            return self.read_all().await;
        }
        let Some(front) = self.read_front().await? else {
            return Ok(None);
        };

        let mut blocks = UnpackedBlocks::default();
        if !self.unpack(&front, wanted, &mut blocks).await? {
            return Ok(None);
        }

        // A record of several streams is stored under the first.
        let wanted_part = |(stream, span, home): &(StreamId, Span, StreamId)| {
            let at = wanted.binary_search_by_key(stream, |(it, _)| *it).ok()?;
            Some((*home, span.intersect(wanted[at].1)))
        };
        let mut linked: Vec<_> = blocks
            .contents
            .links
            .iter()
            .filter_map(wanted_part)
            .collect();
        linked.retain(|(home, span)| {
            blocks_of(&front, *home, *span).any(|at| !blocks.numbers.contains(&at))
        });
        if !self.unpack(&front, &linked, &mut blocks).await? {
            return Ok(None);
        }

        let mut entries = blocks.contents.entries;
        entries.sort_by_key(|it| it.span().start);
        Ok(Some(entries))
    }

    /// `None` if it is damaged, or the chunk has format 1.
    pub(super) async fn read_front(&self) -> Result<Option<ChunkFront>, StoreError> {
        match self.fetch(self.first_range()).await? {
            Some(bytes) => ChunkFront::decode(&self.chunk.name(), &bytes, self.keys()),
            None => Ok(None),
        }
    }

    /// The parts to fetch for `wanted`. Through the cache they have all blocks of its streams, so
    /// that the next read of a stream finds them there.
    pub(super) fn ranges_of(&self, front: &ChunkFront, wanted: &Selection) -> Vec<Range<u64>> {
        let blocks = |(stream, span): &(StreamId, Span)| match self.route {
            FetchRoute::Cache(_) => blocks_of(front, *stream, self.chunk.span),
            FetchRoute::PastCache(_) | FetchRoute::Store(_) => blocks_of(front, *stream, *span),
        };
        let numbers: BTreeSet<usize> = wanted.iter().flat_map(blocks).collect();

        let mut ranges: Vec<Range<u64>> = vec![];
        for next in numbers
            .iter()
            .map(|at| front.range_of(&front.head[*at].place))
        {
            match ranges.last_mut() {
                Some(last) if next.start < last.end + GAP_BYTES_MAX => {
                    last.end = last.end.max(next.end);
                }
                Some(_) | None => ranges.push(next),
            }
        }
        ranges
    }

    /// Adds the blocks with `wanted` records to `blocks`. Returns false if one is damaged.
    async fn unpack(
        &self,
        front: &ChunkFront,
        wanted: &Selection,
        blocks: &mut UnpackedBlocks,
    ) -> Result<bool, StoreError> {
        let ranges = self.ranges_of(front, wanted);
        let fetched = try_join_all(ranges.iter().map(|it| self.fetch(it.clone()))).await?;

        let numbers = wanted
            .iter()
            .flat_map(|(stream, span)| blocks_of(front, *stream, span.intersect(self.chunk.span)));
        for at in numbers {
            if !blocks.numbers.insert(at) {
                continue;
            }
            let block = &front.head[at];
            let start = front.range_of(&block.place).start;
            let part = ranges
                .iter()
                .zip(&fetched)
                .find(|(it, _)| it.contains(&start));
            let added = part.and_then(|(range, bytes)| {
                let bytes = bytes.as_deref()?;
                blocks.contents.add(front, block, (range.start, bytes))
            });
            if added.is_none() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn fetch(&self, range: Range<u64>) -> Result<Option<Bytes>, StoreError> {
        let name = self.chunk.name();
        match self.route {
            FetchRoute::Cache(cache) => cache.fetch(&name, range).await,
            FetchRoute::PastCache(cache) => cache.fetch_uncached(&name, range).await,
            FetchRoute::Store(store) => store.read_range(&name, range).await,
        }
    }

    fn keys(&self) -> Option<&BackupKeys> {
        match self.route {
            FetchRoute::Cache(cache) => cache.store.keys(),
            FetchRoute::PastCache(cache) => cache.store.keys(),
            FetchRoute::Store(store) => store.keys(),
        }
    }
}

#[derive(Default)]
struct UnpackedBlocks {
    numbers: BTreeSet<usize>,
    contents: BlockContents,
}
