//! Reads single records and streams from the newest version of a backup, while writers go on.
//!
//! - TIER-5 A reader reads the newest manifest if its own lacks a position, or names a chunk that
//!   cannot be read. A chunk is lost only if that manifest names it, and it then fails again.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use milonga_client::control::transfer::SavedEntries;
use milonga_client::{Position, Span, StreamId};
use milonga_host::sync::Mutex;
use milonga_host::{Host, Moment};
use milonga_objects::retention::ArchivedRecords;
use milonga_wire::{BatchSlice, Identity};
use tokio::sync::Semaphore;

use super::chunk::ChunkRef;
use super::holds::{StoredHold, has_hold};
use super::index::BackupIndex;
use super::outcome::StoreError;
use super::range_cache::{Pending, RangeCache};
use super::read_ahead::{FinishedRead, ReadAhead};
use super::selection::{ChunkSource, FetchRoute, Selection};
use super::shared_store::SharedStore;
use super::verify::DamageReport;
use super::version::{ATTEMPTS, BackupVersion, KnownVersion};

/// The most chunks that are fetched ahead of a read. Each takes two round trips, often for a few
/// kilobytes.
const CHUNKS_AHEAD_MAX: usize = 64;
/// The chunks that are fetched ahead of a reader that goes along a stream, however large they are.
const CHUNKS_AHEAD_MIN: usize = 4;
/// The reads for which chunks are fetched ahead at one time.
const WALKS_MAX: usize = 512;
/// The chunks that one verification reads, and those that it reads at once.
const VERIFIED_CHUNKS_MAX: usize = 128;
const VERIFIED_AT_ONCE: usize = 8;

/// The time for which readers are told of a loss without another attempt.
const LOSS_KNOWN_FOR: Duration = Duration::from_secs(3);

/// The reason why a backup's records cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("its place has no backup, or another one; check that it is mounted, and unchanged")]
    NotTheArchive,
    #[error(
        "its place lacks `holds/{0}`; check that it is mounted, or bring that object back from a second copy"
    )]
    NoHold(Identity),
    #[error(
        "it ends at position {0}, below records that only it had; bring its newest objects back"
    )]
    Short(Position),
}

/// A step of a read.
#[derive(Debug)]
pub(crate) enum ReadStep {
    /// The records of one chunk, perhaps none, and the position up to which there are no others.
    Records(Vec<(BatchSlice, Bytes)>, Position),
    /// The chunk of this name, which has these of the wanted positions, is missing or damaged.
    Lost(String, Span),
    /// The backup has pruned the wanted records below this position, since they were trimmed.
    Pruned(Position),
}

/// The result of [`RecordReader::verify`].
#[derive(Debug, Default)]
pub(crate) struct Verification {
    pub(crate) streams: BTreeMap<StreamId, ArchivedRecords>,
    /// The name of the first missing or damaged chunk at which a stream has stopped.
    pub(crate) damaged: Option<String>,
    /// Those of these chunks that no writer has tried to repair yet.
    pub(crate) repairable: DamageReport,
    /// The first chunk in cold storage at which a stream has stopped.
    pub(crate) cold: Option<StoreError>,
    /// Set if it has left chunks to another call.
    pub(crate) is_partial: bool,
}

/// The entries that were read from a chunk; `None` if it is missing or damaged.
type ChunkEntries = Result<Option<Vec<SavedEntries>>, StoreError>;

/// A read of the index, with its number, from 1. It gives `None` if the place has another backup.
type IndexRead = (u64, Pending<Option<Arc<BackupIndex>>>);

/// The search for the reason why a read has failed. It gives the time at which it found a loss.
type LossCheck = Pending<Option<Moment>>;
/// By the name of the chunk, and the stream that was read.
type LossChecks = BTreeMap<(String, Option<StreamId>), LossCheck>;

/// A reader of one backup. Clones share its index and its cache.
#[derive(Clone)]
pub(crate) struct RecordReader {
    cache: Arc<RangeCache>,
    identity: Identity,
    /// The hold whose index it reads in place of the manifests.
    hold: Option<Identity>,
    newest: Arc<Mutex<Option<IndexRead>>>,
    /// The version that it has read last, whose layers the next one mostly shares.
    version: Arc<Mutex<Option<Arc<BackupVersion>>>>,
    loss_checks: Arc<Mutex<LossChecks>>,
    scans: Arc<Mutex<ReadAhead>>,
    /// Limits the tasks that fetch ahead, which pile up while the store hangs.
    walks: Arc<Semaphore>,
}

impl RecordReader {
    /// A reader of the backup with this `identity` in `store`. Sends nothing yet.
    pub(crate) fn new(store: &SharedStore, identity: Identity, host: &Host) -> Self {
        Self {
            cache: RangeCache::new(store, host),
            identity,
            hold: None,
            newest: Arc::default(),
            version: Arc::default(),
            loss_checks: Arc::default(),
            scans: Arc::default(),
            walks: Arc::new(Semaphore::new(WALKS_MAX)),
        }
    }

    /// A reader of the records that the `hold` keeps, whatever the writers have done since.
    pub(crate) fn with_hold(self, hold: Identity) -> Self {
        let hold = Some(hold);
        Self { hold, ..self }
    }

    /// Checks that its index can be read, and that its hold, if it has one, still exists.
    pub(crate) async fn check_hold(&self) -> Result<(), ReadError> {
        if let Some(hold) = self.hold
            && !self.cache.call(has_hold(&self.cache.store, hold)).await?
        {
            return Err(ReadError::NoHold(hold));
        }
        let mut nothing = Span::new(Position::FIRST, Position::FIRST);
        self.index_for(&mut nothing).await.map(drop)
    }

    pub(crate) fn identity(&self) -> Identity {
        self.identity
    }

    /// Fails if the store has failed last, or has long been silent.
    pub(crate) fn check_answers(&self) -> Result<(), StoreError> {
        self.cache.check_answers()
    }

    /// Passes the records of `stream`, or of all streams, to `receive`, chunk by chunk, until that
    /// returns false. They cover `spans`, which ascend, and may include others between them.
    ///
    /// It fetches about `bytes_wanted` at once. If the read continues an earlier one, it also
    /// fetches some of what follows, below `ahead_to`. If it is cancelled, all fetches go on.
    pub(crate) async fn read(
        &self,
        stream: Option<StreamId>,
        spans: &[Span],
        (bytes_wanted, ahead_to): (u64, Position),
        mut receive: impl FnMut(ReadStep) -> bool + Send,
    ) -> Result<(), ReadError> {
        let (Some(first), Some(last)) = (spans.first(), spans.last()) else {
            return Ok(());
        };
        let mut rest = Span::new(first.start, last.end);
        let mut index = self.index_for(&mut rest).await?;
        let (start, mut bytes) = (rest.start, 0);

        let mut attempts = 0;
        loop {
            let kept = kept_from(&index, stream);
            if kept > rest.start && !receive(ReadStep::Pruned(kept)) {
                return Ok(());
            }
            rest.start = rest.start.max(kept);

            let chunks = chunks_of(&index, stream, spans, rest);
            self.fetch_ahead(chunks.clone(), stream, (1, bytes_wanted));
            let mut failed = None;
            for chunk in chunks.iter().copied() {
                let span = chunk.span.intersect(rest);
                let records = match self.loss_check(chunk, stream) {
                    Some(_) => None,
                    None => self.read_chunk(self.source(chunk), stream, span).await?,
                };
                let Some(records) = records else {
                    failed = Some(chunk);
                    break;
                };

                (rest.start, attempts) = (span.end, 0);
                bytes += records.iter().map(|(_, it)| it.len() as u64).sum::<u64>();
                if !receive(ReadStep::Records(records, span.end)) {
                    let read = Span::new(start, rest.start);
                    self.continue_scan(&index, stream, (read, bytes), ahead_to);
                    return Ok(());
                }
            }

            let Some(failed) = failed else {
                if chunks.len() < CHUNKS_AHEAD_MAX {
                    receive(ReadStep::Records(vec![], rest.end));
                    let read = Span::new(start, rest.start);
                    self.continue_scan(&index, stream, (read, bytes), ahead_to);
                    return Ok(());
                }
                continue;
            };

            let span = failed.span.intersect(rest);
            let check = self.loss_check(failed, stream);
            let check = check.unwrap_or_else(|| self.begin_loss_check(failed, stream, span));
            if check.await?.is_some() {
                receive(ReadStep::Lost(failed.name(), span));
                return Ok(());
            }

            index = self.index_for(&mut rest).await?;
            attempts += 1;
            if attempts > ATTEMPTS {
                return Err(StoreError::Superseded.into());
            }
        }
    }

    /// The positions of `within` at which the backup may have `wanted` records, ascending. That
    /// includes all that it lacks.
    pub(crate) async fn find_candidates(
        &self,
        wanted: &Selection,
        within: Span,
    ) -> Result<Vec<Span>, ReadError> {
        let mut known = within;
        let index = self.index_for(&mut known).await?;
        let own = wanted
            .iter()
            .map(|(stream, span)| span.intersect(index.span_of(*stream)));
        let mut spans: Vec<_> = own.map(|it| it.intersect(known)).collect();
        spans.push(Span::new(known.end, within.end));
        spans.retain(|it| !it.is_empty());

        spans.sort_unstable();
        spans.dedup_by(|later, earlier| {
            let is_joined = later.start <= earlier.end;
            if is_joined {
                earlier.end = earlier.end.max(later.end);
            }
            is_joined
        });
        Ok(spans)
    }

    /// The check of `chunk` that is in progress, or has just found a loss.
    fn loss_check(&self, chunk: ChunkRef, stream: Option<StreamId>) -> Option<LossCheck> {
        let now = self.cache.clock.now();
        let mut checks = self.loss_checks.lock();
        checks.retain(|_, check| match check.peek() {
            None => true,
            Some(Ok(Some(found))) => now.since(*found) < LOSS_KNOWN_FOR,
            Some(Ok(None) | Err(_)) => false,
        });
        checks.get(&(chunk.name(), stream)).cloned()
    }

    /// TIER-5. It takes several requests, and so goes on if its reader has no time for those.
    fn begin_loss_check(&self, chunk: ChunkRef, stream: Option<StreamId>, span: Span) -> LossCheck {
        let reader = self.clone();
        let check = self.cache.in_background(async move {
            let index = reader.try_read_index().await?;
            reader.cache.forget(&chunk.name());
            if !index.is_some_and(|it| it.has_chunk(chunk)) {
                return Ok(None);
            }

            let source = reader.fresh_source(chunk);
            let records = reader.read_chunk(source, stream, span).await?;
            // A writer may have replaced it just now.
            let is_lost = records.is_none()
                && (reader.try_read_index().await?).is_some_and(|it| it.has_chunk(chunk));
            Ok(is_lost.then(|| reader.cache.clock.now()))
        });

        let mut checks = self.loss_checks.lock();
        checks.insert((chunk.name(), stream), check.clone());
        check
    }

    /// Downloads and checks the `wanted` records, past the cache (TIER-1). `wanted` is in the order
    /// of its streams. A stream that is missing in the result has no verified record.
    pub(crate) async fn verify(&self, wanted: &Selection) -> Result<Verification, ReadError> {
        let mut spans: Vec<Span> = wanted.iter().map(|(_, span)| *span).collect();
        spans.sort_unstable();
        let end = spans.iter().map(|it| it.end).max().unwrap_or_default();
        // A cached manifest would not show that the place has been emptied, or set back.
        let index = self.read_index().await?;
        if index.head.end < end {
            return Err(ReadError::Short(index.head.end));
        }

        let mut chunks = chunks_within(&index, spans);

        let mut verified = Verification::default();
        let mut open = wanted.to_vec();
        let (mut count, mut failed) = (0, vec![]);
        while let next @ [_, ..] = &Vec::from_iter(chunks.by_ref().take(VERIFIED_AT_ONCE))[..] {
            if count >= VERIFIED_CHUNKS_MAX {
                verified.is_partial = true;
                break;
            }

            let reads = next.iter().map(|&chunk| {
                let within = |(stream, span): &(StreamId, Span)| {
                    Some((*stream, span.intersect(chunk.span))).filter(|(_, it)| !it.is_empty())
                };
                self.verify_chunk(chunk, open.iter().filter_map(within).collect())
            });
            for read in join_all(reads).await {
                let (chunk, own, entries) = read;
                count += usize::from(!own.is_empty());
                let is_open =
                    |stream: &StreamId| open.binary_search_by_key(stream, |it| it.0).is_ok();
                let own: Vec<_> = own.into_iter().filter(|(it, _)| is_open(it)).collect();
                match entries {
                    Ok(Some(entries)) => {
                        verified.add(&own, &entries);
                        continue;
                    }
                    Ok(None) => failed.push(chunk),
                    Err(cold @ StoreError::Cold(_)) => _ = verified.cold.get_or_insert(cold),
                    Err(error) => return Err(error.into()),
                }
                open.retain(|(stream, _)| own.binary_search_by_key(stream, |own| own.0).is_err());
            }
        }

        let trims = index.trims.known();
        for (stream, found) in &mut verified.streams {
            found.trimmed = trims.point_of(*stream);
        }

        if !failed.is_empty() {
            // TIER-5.
            let newest = self.read_index().await?;
            let count = failed.len();
            failed.retain(|it| newest.has_chunk(*it));
            verified.is_partial |= failed.len() < count;
            verified.damaged = failed.first().map(ChunkRef::name);
            failed.retain(|it| !it.is_irreparable);
            verified.repairable = DamageReport(failed);
        }
        Ok(verified)
    }

    async fn verify_chunk(
        &self,
        chunk: ChunkRef,
        wanted: Vec<(StreamId, Span)>,
    ) -> (ChunkRef, Vec<(StreamId, Span)>, ChunkEntries) {
        if wanted.is_empty() {
            return (chunk, wanted, Ok(Some(vec![])));
        }
        let entries = self.fresh_source(chunk).read(&wanted).await;
        (chunk, wanted, entries)
    }

    /// The records of `stream` within `span`, which lies in one chunk; `None` if that is damaged.
    async fn read_chunk(
        &self,
        source: ChunkSource<'_>,
        stream: Option<StreamId>,
        span: Span,
    ) -> Result<Option<Vec<(BatchSlice, Bytes)>>, StoreError> {
        let entries = match stream {
            Some(stream) => source.read(&[(stream, span)]).await?,
            None => source.read_all().await?,
        };

        let select = |entries: SavedEntries| match entries.within(span)? {
            SavedEntries::Records(slice, bytes) => stream
                .is_none_or(|it| streams_of(&slice).any(|own| own == it))
                .then_some((slice, bytes)),
            SavedEntries::Junk(_) | SavedEntries::Tombstones(_) => None,
        };
        Ok(entries.map(|it| it.into_iter().filter_map(select).collect()))
    }

    /// Fetches ahead, below `to`, after a read of so many bytes.
    fn continue_scan(
        &self,
        index: &BackupIndex,
        stream: Option<StreamId>,
        (span, bytes): (Span, u64),
        to: Position,
    ) {
        let earliest = index.chunks.below(span.start).take(CHUNKS_AHEAD_MAX).last();
        let earliest = earliest.or(index.chunks.first());
        let read = FinishedRead {
            stream,
            span,
            bytes,
            follows_from: earliest.map_or(span.start, |it| it.span.start),
        };
        let window = self.scans.lock().note(&read, self.cache.clock.now());

        // A lone chunk is read for a search, for example.
        let passed = (index.chunks.overlapping(window.span).take(CHUNKS_AHEAD_MAX)).count();
        let rest = Span::new(span.end, to.min(index.head.end).max(span.end));
        if passed > 1 {
            let mut chunks = chunks_of(index, stream, &[rest], rest);
            chunks.truncate(CHUNKS_AHEAD_MIN.max(2 * passed));
            self.fetch_ahead(chunks, stream, (CHUNKS_AHEAD_MIN, window.bytes));
        }
    }

    /// Begins to fetch the blocks of `stream` in `chunks`: in at least so many of those, and then
    /// until they have so many bytes.
    fn fetch_ahead(&self, chunks: Vec<ChunkRef>, stream: Option<StreamId>, enough: (usize, u64)) {
        let (chunks_min, bytes_enough) = enough;
        let Ok(turn) = Arc::clone(&self.walks).try_acquire_owned() else {
            return;
        };

        let reader = self.clone();
        let fetches = async move {
            let _turn = turn;
            let ranges = stream::iter(chunks).map(|chunk| reader.find_ranges(chunk, stream));
            let mut ranges = ranges.buffered(CHUNKS_AHEAD_MAX);
            let (mut count, mut bytes) = (0, 0);
            while (count < chunks_min || bytes < bytes_enough)
                && reader.cache.has_room()
                && let Some((chunk, found)) = ranges.next().await
            {
                for range in found? {
                    bytes += range.end - range.start;
                    drop(reader.cache.fetch(&chunk.name(), range));
                }
                count += 1;
            }
            Ok(())
        };
        drop(self.cache.in_background(fetches));
    }

    /// The parts of `chunk` that a read of `stream` fetches after its front.
    async fn find_ranges(
        &self,
        chunk: ChunkRef,
        stream: Option<StreamId>,
    ) -> (ChunkRef, Result<Vec<Range<u64>>, StoreError>) {
        let source = self.source(chunk);
        let Some(stream) = stream.filter(|_| chunk.front_bytes.is_some()) else {
            return (chunk, Ok(Vec::from_iter(Some(0..chunk.object.bytes))));
        };
        let front = source.read_front().await;
        let wanted = [(stream, chunk.span)];
        let ranges = front.map(|it| it.map_or(vec![], |it| source.ranges_of(&it, &wanted)));
        (chunk, ranges)
    }

    fn source(&self, chunk: ChunkRef) -> ChunkSource<'_> {
        let route = FetchRoute::Cache(&self.cache);
        ChunkSource { route, chunk }
    }

    fn fresh_source(&self, chunk: ChunkRef) -> ChunkSource<'_> {
        let route = FetchRoute::PastCache(&self.cache);
        ChunkSource { route, chunk }
    }

    /// An index that has `span` (TIER-5). If the backup has come back older, it shortens `span`,
    /// and fails only if nothing is left.
    async fn index_for(&self, span: &mut Span) -> Result<Arc<BackupIndex>, ReadError> {
        let known = self.newest.lock().clone();
        if let Some((_, pending)) = known
            && let Ok(Some(index)) = pending.await
            && index.head.end >= span.end
        {
            return Ok(index);
        }

        let index = self.read_index().await?;
        if index.head.end < span.end.min(span.start.next()) {
            return Err(ReadError::Short(index.head.end));
        }
        span.end = span.end.min(index.head.end);
        Ok(index)
    }

    /// The index of a manifest that was the newest at some moment during this call.
    async fn read_index(&self) -> Result<Arc<BackupIndex>, ReadError> {
        let missing = self
            .hold
            .map_or(ReadError::NotTheArchive, ReadError::NoHold);
        self.try_read_index().await?.ok_or(missing)
    }

    /// The same; `None` if the place has no backup, or another one.
    async fn try_read_index(&self) -> Result<Option<Arc<BackupIndex>>, StoreError> {
        // Callers that wait for the same earlier read share the next one.
        let earlier = self.newest.lock().clone();
        let number = earlier.as_ref().map_or(0, |(number, _)| *number);
        if let Some((_, pending)) = earlier {
            let _ = pending.await;
        }

        let pending = {
            let mut newest = self.newest.lock();
            newest.take_if(|(own, _)| *own <= number);
            let begin = || {
                (
                    number + 1,
                    self.cache.in_background(self.clone().load_index()),
                )
            };
            newest.get_or_insert_with(begin).1.clone()
        };
        pending.await
    }

    async fn load_index(self) -> Result<Option<Arc<BackupIndex>>, StoreError> {
        let store = &self.cache.store;
        if let Some(hold) = self.hold {
            let hold = self.cache.call(StoredHold::read(store, hold)).await?;
            return Ok(hold.and_then(|it| it.index()).map(Arc::new));
        }

        let known = self.version.lock().clone();
        let known = known.as_deref().map(|version| KnownVersion {
            version,
            rereads: &|_| false,
        });
        let read = BackupVersion::read(store, None, known);
        let version = self.cache.call(read).await?;
        let Some(own) = version.filter(|version| version.manifest.head.identity == self.identity)
        else {
            return Ok(None);
        };

        let index = own.index(store)?;
        *self.version.lock() = Some(Arc::new(own));
        Ok(Some(Arc::new(index)))
    }
}

impl Verification {
    /// Counts the `wanted` records among the `entries` of one chunk.
    fn add(&mut self, wanted: &Selection, entries: &[SavedEntries]) {
        for (stream, span) in wanted {
            self.streams.entry(*stream).or_default().end = span.end;
        }

        for entries in entries {
            let SavedEntries::Records(slice, _) = entries else {
                continue;
            };
            for stream in streams_of(slice) {
                let Ok(at) = wanted.binary_search_by_key(&stream, |(it, _)| *it) else {
                    continue;
                };
                let counts = self.streams.entry(stream).or_default();
                for (position, bytes) in slice.span().positions().zip(&slice.lengths) {
                    if wanted[at].1.contains(position) {
                        counts.records += 1;
                        counts.bytes += u64::from(*bytes);
                    }
                }
            }
        }
    }
}

/// The first chunks that may have records of `stream` within both `spans` and `rest`.
fn chunks_of(
    index: &BackupIndex,
    stream: Option<StreamId>,
    spans: &[Span],
    rest: Span,
) -> Vec<ChunkRef> {
    let rest = stream.map_or(rest, |it| rest.intersect(index.span_of(it)));
    let spans = spans.iter().map(|span| span.intersect(rest));
    chunks_within(index, spans).take(CHUNKS_AHEAD_MAX).collect()
}

/// The chunks that have positions of `spans`, whose starts ascend. Each comes once.
fn chunks_within(
    index: &BackupIndex,
    spans: impl IntoIterator<Item = Span>,
) -> impl Iterator<Item = ChunkRef> {
    let (mut spans, mut passed) = (spans.into_iter().peekable(), Position::FIRST);
    std::iter::from_fn(move || {
        loop {
            let rest = spans
                .peek()?
                .intersect(Span::new(passed, Position(u64::MAX)));
            if let Some(chunk) = index.chunks.overlapping(rest).next() {
                passed = chunk.span.end;
                return Some(*chunk);
            }
            spans.next();
        }
    })
}

/// The position below which the backup may have pruned records of `stream`, or of all.
fn kept_from(index: &BackupIndex, stream: Option<StreamId>) -> Position {
    let expired = stream.map(|it| index.trims.expired.point_of(it));
    expired.unwrap_or_default().max(index.head.from)
}

/// The streams of the records in `slice`; [`StreamId::NONE`] if they have none.
pub(crate) fn streams_of(slice: &BatchSlice) -> impl Iterator<Item = StreamId> {
    let none = slice.streams.is_empty().then_some(StreamId::NONE);
    slice.streams.iter().map(|it| it.stream).chain(none)
}
