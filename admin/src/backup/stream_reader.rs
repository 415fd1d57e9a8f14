//! Reads the records of one stream from a backup, and fetches only the blocks that have them.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use futures_util::stream::{self, Stream, StreamExt};
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Span, StreamId};

use super::blocks::{BlockContents, BlockEntry, ChunkFront};
use super::chunk::ChunkRef;
use super::index::BackupIndex;
use super::outcome::{OpenBackupError, StoreError};
use super::store::SharedStore;
use super::version::{ATTEMPTS, BackupVersion, read_chunk};

/// Chunks that are read at once. Each costs two round trips, often for a few kilobytes.
const CHUNKS_AHEAD: usize = 16;

/// Reads single streams from the newest version of a backup, while writers go on (BACKUP-7).
pub struct StreamReader {
    store: SharedStore,
    index: BackupIndex,
}

impl StreamReader {
    /// Reads the index of the backup in `store`.
    ///
    /// # Errors
    /// [`OpenBackupError::Unfinished`] if there is none, or [`OpenBackupError::Store`].
    pub async fn open(store: &SharedStore) -> Result<Self, OpenBackupError> {
        let version = BackupVersion::read(store, &[].into()).await?;
        Ok(Self {
            store: store.clone(),
            index: version.ok_or(OpenBackupError::Unfinished)?.index(store)?,
        })
    }

    /// The positions that the backup had when its index was last read.
    pub fn span(&self) -> Span {
        Span::new(self.index.head.from, self.index.head.end)
    }

    /// Passes the records of `stream` within `span` to `receive`, in order and a chunk at a time,
    /// until that returns false. They include trimmed ones that the backup has not yet pruned.
    /// Positions outside [`StreamReader::span`] are left out without an error, so a caller that
    /// needs later ones opens a new reader first.
    ///
    /// # Errors
    /// [`OpenBackupError::Incomplete`] names a chunk that is missing or damaged. All records below
    /// it have been passed on. After [`OpenBackupError::Store`], the call can be repeated.
    pub async fn read(
        &mut self,
        stream: StreamId,
        span: Span,
        mut receive: impl FnMut(Vec<SavedEntries>) -> bool + Send,
    ) -> Result<(), OpenBackupError> {
        let mut rest = span.intersect(self.span());
        let mut attempts = 0;
        loop {
            let before = rest.start;
            let Some(failed) = self.read_listed(stream, &mut rest, &mut receive).await? else {
                return Ok(());
            };

            attempts = if rest.start > before { 1 } else { attempts + 1 };
            if attempts > ATTEMPTS {
                return Err(StoreError::Superseded.into());
            }

            // TIER-5: a writer may have replaced the chunk.
            let newest = Self::open(&self.store).await?.index;
            let is_replaced = newest.head.identity == self.index.head.identity
                && newest.chunks.iter().all(|it| it.object != failed.object);
            if !is_replaced {
                return Err(OpenBackupError::Incomplete {
                    object: failed.name(),
                    position: rest.start.max(failed.span.start),
                    wanted: span,
                    is_restorable_below: false,
                });
            }
            self.index = newest;
            rest = rest.intersect(self.span());
        }
    }

    /// Reads by the present index, and shortens `rest`. Returns the chunk that has failed, if any.
    async fn read_listed(
        &self,
        stream: StreamId,
        rest: &mut Span,
        receive: &mut (impl FnMut(Vec<SavedEntries>) -> bool + Send),
    ) -> Result<Option<ChunkRef>, StoreError> {
        let mut reads = std::pin::pin!(self.read_ahead(stream, *rest));
        while let Some((chunk, records)) = reads.next().await {
            let Some(records) = records? else {
                return Ok(Some(chunk));
            };
            rest.start = chunk.span.end.min(rest.end);
            if !records.is_empty() && !receive(records) {
                break;
            }
        }
        Ok(None)
    }

    fn read_ahead(
        &self,
        stream: StreamId,
        span: Span,
    ) -> impl Stream<Item = (ChunkRef, Result<Option<Vec<SavedEntries>>, StoreError>)> {
        let span = span.intersect(self.index.span_of(stream));
        stream::iter(self.index.overlapping(span))
            .map(move |at| async move {
                let chunk = self.index.chunks[at];
                let wanted = span.intersect(chunk.span);
                (chunk, read_stream(&self.store, chunk, stream, wanted).await)
            })
            .buffered(CHUNKS_AHEAD)
    }
}

/// The records of `stream` within `span`, which lies in `chunk`; `None` if that is damaged.
async fn read_stream(
    store: &SharedStore,
    chunk: ChunkRef,
    stream: StreamId,
    span: Span,
) -> Result<Option<Vec<SavedEntries>>, StoreError> {
    let entries = match chunk.front_bytes {
        Some(bytes) => read_blocks(store, &chunk.name(), bytes, stream, span).await?,
        None => read_chunk(store, chunk).await?,
    };

    let is_of_stream = |entries: &SavedEntries| match entries {
        SavedEntries::Records(slice, _) if slice.streams.is_empty() => stream == StreamId::NONE,
        SavedEntries::Records(slice, _) => slice.streams.iter().any(|it| it.stream == stream),
        SavedEntries::Junk(_) | SavedEntries::Tombstones(_) => false,
    };
    Ok(entries.map(|entries| {
        let own = entries.into_iter().filter(is_of_stream);
        let mut records: Vec<_> = own.filter_map(|it| it.within(span)).collect();
        records.sort_by_key(|it| it.span().start);
        records
    }))
}

/// All entries of the blocks that have records of `stream` within `span`.
async fn read_blocks(
    store: &SharedStore,
    name: &str,
    front_bytes: u32,
    stream: StreamId,
    span: Span,
) -> Result<Option<Vec<SavedEntries>>, StoreError> {
    let Some(front) = store.read_range(name, 0..front_bytes.into()).await? else {
        return Ok(None);
    };
    let Some(front) = ChunkFront::decode(name, &front, store.keys())? else {
        return Ok(None);
    };
    let find = |stream, span| {
        let blocks = front.head.iter().enumerate();
        blocks.filter_map(move |(at, block)| block.may_have(stream, span).then_some(at))
    };

    let mut contents = BlockContents::default();
    let own: BTreeSet<usize> = find(stream, span).collect();
    if !fetch_blocks(store, name, &front, &own, &mut contents).await? {
        return Ok(None);
    }

    let links = contents.links.iter().filter(|(of, ..)| *of == stream);
    let linked = links.flat_map(|(_, records, home)| find(*home, records.intersect(span)));
    let linked = linked.filter(|at| !own.contains(at)).collect();
    let is_intact = fetch_blocks(store, name, &front, &linked, &mut contents).await?;
    Ok(is_intact.then_some(contents.entries))
}

/// Adds the blocks with these `numbers` to `contents`, with one request for those that are
/// adjacent. Returns false if one is damaged.
async fn fetch_blocks(
    store: &SharedStore,
    name: &str,
    front: &ChunkFront,
    numbers: &BTreeSet<usize>,
    contents: &mut BlockContents,
) -> Result<bool, StoreError> {
    let numbers: Vec<_> = numbers.iter().copied().collect();
    let groups = numbers.chunk_by(|one, next| one + 1 == *next);
    let groups: Vec<&[BlockEntry]> = groups
        .map(|it| &front.head[it[0]..=it[it.len() - 1]])
        .collect();
    let range_of = |blocks: &[BlockEntry]| {
        let last = front.range_of(&blocks[blocks.len() - 1].place);
        front.range_of(&blocks[0].place).start..last.end
    };

    let fetches = groups.iter().map(|it| store.read_range(name, range_of(it)));
    let fetched = try_join_all(fetches).await?;
    let mut add_group = |blocks: &[BlockEntry], bytes: &[u8]| {
        let fetched = (range_of(blocks).start, bytes);
        blocks
            .iter()
            .all(|block| contents.add(front, block, fetched).is_some())
    };
    let mut all = groups.iter().zip(&fetched);
    Ok(all.all(|(blocks, bytes)| bytes.as_ref().is_some_and(|it| add_group(blocks, it))))
}
