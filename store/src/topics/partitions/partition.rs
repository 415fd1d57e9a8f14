//! A partition: offsets, and the batches that hold them. A replicated object. Pure.
//!
//! The batches stay in the log; the state only knows where. All front ends replay the same records,
//! so they agree on every offset.
//!
//! - KAFKA-2 Offsets are dense: a batch starts where the previous one ends. Only a compaction
//!   leaves gaps.
//! - KAFKA-13 The begin and the marker of a transaction may come late or twice. They never open a
//!   transaction that has ended here, and never end a later one.
//! - KAFKA-22 Unchanged batches are copied only to free at least as many bytes that compactions of
//!   the same partition have discarded, unless a disk is full.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use milonga_objects::{EncodedUpdate, ImageError, ImageReader, ImageWriter, Object};
use milonga_wire::{Position, SpaceClass};
use serde::{Deserialize, Serialize};

use crate::topics::config::cleanup_rules::{CompactionRules, RetentionLimits};
use crate::topics::error::KafkaError;
use crate::topics::partitions::cache::PartitionCache;
use crate::topics::partitions::index::{BatchIndex, LoadedPages, Lookup, MissingPage, PageRef};
use crate::topics::partitions::page::{
    AbortedTransaction, BatchEntry, BatchSummary, IndexPage, UpdatePlace,
};
use crate::topics::partitions::producers::{ProducerSummary, ProducerTable, SendOrder};
use crate::topics::records::batch::{self, BatchHeader};

/// Bytes of the largest batch.
pub const BATCH_BYTES_MAX: usize = 16 << 20;
/// Usual bytes of an empty partition's snapshot in the log, and of each producer in it.
const SNAPSHOT_BYTES_MIN: usize = 256;
const SAVED_PRODUCER_BYTES: usize = 48;
/// Pages that one search for expired batches reads.
const SEARCHED_PAGES_MAX: usize = 16;

/// Id of a change, in the order of its source: its position or revision, and its number there,
/// from 1.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct ChangeId {
    /// A position of the log, or a revision.
    pub at: u64,
    /// Number among the changes there.
    number: u32,
}

impl ChangeId {
    /// The id of the change behind `last`, which took place at `at`.
    pub fn after(last: Option<Self>, at: u64) -> Self {
        let number = last
            .filter(|last| last.at == at)
            .map_or(1, |last| last.number + 1);
        Self { at, number }
    }
}

/// Update of a partition, as encoded in the log. With `B = &[u8]`, it borrows an appended batch.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum PartitionUpdate<B = Bytes> {
    /// Appends a checked batch, as its producer sent it.
    Append {
        /// The encoded batch.
        batch: B,
        /// Decides if a gap in the producer's sequence numbers is final.
        order: SendOrder,
    },
    /// Removes batches that lie wholly below an offset.
    Trim {
        /// The new log start offset.
        below: u64,
    },
    /// Adds this partition to a producer's transaction, which is named by the position at which it
    /// began.
    Begin {
        /// The id of the producer.
        producer: i64,
        /// The epoch of the producer.
        epoch: i16,
        /// Position at which the transaction began.
        transaction: Position,
    },
    /// Ends the transaction of a producer. A higher epoch also fences the producer.
    End {
        /// The id of the producer.
        producer: i64,
        /// The epoch of the producer.
        epoch: i16,
        /// Position at which the transaction began.
        transaction: Position,
        /// True for a commit, false for an abort.
        committed: bool,
    },
    /// Appends changes of a source, if this partition has those up to `after`.
    Feed {
        /// The last change that the partition must have; `None` before the first.
        after: Option<ChangeId>,
        /// The last change that this update covers.
        upto: ChangeId,
        /// The changes for this partition, if there are any.
        batch: Option<Bytes>,
    },
    /// Holds a rewritten batch, which counts once a page lists it. An urgent one is written even
    /// if the disks refuse producers.
    Store {
        /// The encoded batch.
        batch: Bytes,
        /// True if the batch may use the essential space of a disk.
        is_urgent: bool,
    },
    /// Puts an encoded [`IndexPage`] in the place of the `old` batches, unless those have changed.
    Page {
        /// The summary of the batches from which the page was made.
        old: BatchSummary,
        /// The result of [`IndexPage::encode`].
        page: Bytes,
        /// The batches that a compaction has removed or rewritten.
        discarded: StreamGarbage,
    },
    /// Drops the batches of the first page that a trim has deleted.
    Narrow(PageRef),
    /// A compaction has ended.
    Compacted(CompactionProgress),
}

impl PartitionUpdate {
    /// The update that replaces the `old` batches, of which a compaction has `discarded` some.
    pub fn page(old: BatchSummary, page: &IndexPage, discarded: &[BatchEntry]) -> Self {
        let discarded = BatchSummary::of(discarded).map(|it| StreamGarbage {
            bytes: it.bytes,
            end: it.highest.next(),
        });
        Self::Page {
            old,
            page: page.encode(),
            discarded: discarded.unwrap_or_default(),
        }
    }

    /// The update that stores a page of unchanged batches; `None` if it is empty.
    pub fn unchanged(page: &IndexPage) -> Option<Self> {
        Some(Self::page(BatchSummary::of(&page.batches)?, page, &[]))
    }

    /// The batch that it stores, if any. `time_ms` is for the marker of a transaction.
    pub fn batch(&self, time_ms: i64) -> Option<Bytes> {
        match self {
            Self::Append { batch, .. } | Self::Store { batch, .. } => Some(batch.clone()),
            Self::Feed { batch, .. } => batch.clone(),
            Self::End {
                producer,
                epoch,
                committed,
                ..
            } => Some(batch::marker(*producer, *epoch, *committed, time_ms)),
            Self::Trim { .. }
            | Self::Begin { .. }
            | Self::Page { .. }
            | Self::Narrow(_)
            | Self::Compacted(_) => None,
        }
    }
}

/// Batches that compactions have discarded. A stream is trimmed only from its beginning, so they
/// take space as long as a live batch lies below them.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct StreamGarbage {
    bytes: u64,
    /// They all lie below this position.
    end: Position,
}

/// The state in which the last compaction left a partition.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub struct CompactionProgress {
    /// It has seen everything below this offset.
    upto: u64,
    /// An offset below which no key has two records, and since when, in milliseconds since 1970.
    /// The retention time of the tombstones below it runs from then.
    unique: Option<(u64, i64)>,
    /// Offset of the first batch with a tombstone that waits for its removal.
    first_tombstone: Option<u64>,
}

/// Range of a compaction, and the tombstones that it removes.
#[derive(Clone, Copy, Debug)]
pub struct DueCompaction {
    /// The compaction reads batches below this offset.
    pub end: u64,
    /// Offset of the last stable batch. Its last record stays, so that consumers get to the end.
    pub last_batch: u64,
    /// Tombstones below this offset are removed.
    pub tombstones_below: u64,
    /// [`CompactionProgress::unique`] before this compaction, and after it if it is complete.
    unique_before: Option<(u64, i64)>,
    unique_after: (u64, i64),
}

impl DueCompaction {
    /// The update that ends this compaction. It is complete if it left no key with two records.
    pub fn finish(&self, is_complete: bool, first_tombstone: Option<u64>) -> PartitionUpdate {
        let unique = if is_complete {
            first_tombstone.and(Some(self.unique_after))
        } else {
            self.unique_before
        };
        PartitionUpdate::Compacted(CompactionProgress {
            upto: self.end,
            unique,
            // Another attempt without new records would be incomplete, too.
            first_tombstone: first_tombstone.filter(|_| is_complete),
        })
    }
}

/// A transaction that includes a partition, and has no marker there yet.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
struct OpenTransaction {
    began: Position,
    /// The offset of its first record.
    first: Option<u64>,
}

/// The first item of a snapshot.
#[derive(Serialize, Deserialize)]
enum PartitionSnapshot {
    /// Followed by one item with the producers and the open transactions, then by the index. The
    /// fields are those of [`Partition`].
    V1 {
        start: u64,
        next: u64,
        last: Option<(Position, u16)>,
        fed: Option<ChangeId>,
        compacted: CompactionProgress,
        latest_ms: i64,
        garbage: StreamGarbage,
        released_bytes: u64,
    },
}

/// The offsets, index, producers and open transactions of a partition.
#[derive(Default)]
pub struct Partition {
    /// The log start offset.
    start: u64,
    /// The offset of the next record.
    next: u64,
    index: BatchIndex,
    producers: ProducerTable,
    /// Producers with a transaction.
    open: BTreeMap<i64, OpenTransaction>,
    /// The last change of its source, if it has one.
    fed: Option<ChangeId>,
    compacted: CompactionProgress,
    /// The last update: its position, and its number there.
    last: Option<(Position, u16)>,
    /// The time of the last batch, which a marker takes.
    latest_ms: i64,
    garbage: StreamGarbage,
    /// Rises by the bytes that the log may be able to free after the next snapshot.
    released_bytes: u64,
    /// `released_bytes` in the snapshot from which this copy began.
    restored_releases: u64,
    /// Gets the batches and pages that are applied. It is no part of the state.
    cache: OnceCell<PartitionCache>,
}

impl Partition {
    /// Offsets of the first record that is kept, and of the next one.
    pub fn bounds(&self) -> (u64, u64) {
        (self.start, self.next)
    }

    /// The places of the batches in the log.
    pub fn index(&self) -> &BatchIndex {
        &self.index
    }

    /// Puts later batches into the cache, before a waiting consumer can ask for them.
    pub fn attach_cache(&self, cache: &PartitionCache) {
        self.cache.get_or_init(|| cache.clone());
    }

    /// An estimate of the size of a snapshot.
    pub fn estimate_snapshot(&self) -> u64 {
        let producers = self.producers.states().len() * SAVED_PRODUCER_BYTES;
        (SNAPSHOT_BYTES_MIN + producers + self.index.snapshot_bytes()) as u64
    }

    /// A counter that rises by the bytes that the log may free after the next snapshot.
    pub fn released_bytes(&self) -> u64 {
        self.released_bytes
    }

    /// The bytes that a snapshot may free, if one was written at `saved` released bytes.
    pub fn released_since(&self, saved: u64) -> u64 {
        self.released_bytes
            .saturating_sub(saved.max(self.restored_releases))
    }

    /// The time of the newest record in the last batch, in milliseconds since 1970.
    pub fn latest_ms(&self) -> i64 {
        self.latest_ms
    }

    /// The last change of its source that a change feed has covered.
    pub fn fed(&self) -> Option<ChangeId> {
        self.fed
    }

    /// The offset of a batch that an idempotent producer has stored lately.
    pub fn offset_of(&self, header: &BatchHeader) -> Option<u64> {
        self.producers.offset_of(header)
    }

    /// The batch with `offset`, unless that was deleted.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn batch_at(&self, offset: u64, loaded: &LoadedPages) -> Lookup<Option<BatchEntry>> {
        let next = self.index.find(offset.max(self.start), |_| true, loaded)?;
        Ok(next.filter(|it| it.offset <= offset))
    }

    /// The transactions that include this partition and have not ended, with their producers.
    pub fn open_transactions(&self) -> BTreeMap<Position, i64> {
        self.open
            .iter()
            .map(|(producer, it)| (it.began, *producer))
            .collect()
    }

    /// The offset of the first record in the open transaction of each producer.
    pub(crate) fn open_offsets(&self) -> BTreeMap<i64, u64> {
        let open = self.open.iter();
        open.filter_map(|(producer, it)| Some((*producer, it.first?)))
            .collect()
    }

    /// The producers that the partition remembers, in the order of their ids.
    pub fn describe_producers(&self) -> Vec<ProducerSummary> {
        let first_open = |id| self.open.get(id).and_then(|it| it.first);
        let states = self.producers.states().iter();
        states
            .map(|(id, it)| it.describe(*id, first_open(id)))
            .collect()
    }

    /// True if the producer of a batch has a transaction here, in the epoch of that batch.
    pub fn is_in_transaction(&self, header: &BatchHeader) -> bool {
        let epoch = self.producers.epoch_of(header.producer);
        self.open.contains_key(&header.producer) && epoch.is_none_or(|it| it == header.epoch)
    }

    /// The offset below which every transaction has ended.
    pub fn last_stable_offset(&self) -> u64 {
        let open = self.open.values().filter_map(|it| it.first).min();
        // The first record of a transaction may be trimmed.
        open.unwrap_or(self.next).max(self.start)
    }

    /// Batches of one page from the one with `offset` on and below `end`: at least one if there is
    /// any, then as many as have at most `bytes_max` together.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn batches_from(
        &self,
        offset: u64,
        end: u64,
        bytes_max: usize,
        loaded: &LoadedPages,
    ) -> Lookup<Result<IndexPage, KafkaError>> {
        if offset < self.start || offset > self.next {
            return Ok(Err(KafkaError::OffsetOutOfRange));
        }
        if offset >= end.min(self.next) {
            return Ok(Ok(IndexPage::default()));
        }

        let page = self.index.page_from(offset, loaded)?;
        let mut found = vec![];
        let mut bytes = 0;
        for batch in page.batches_from(offset) {
            bytes += batch.bytes as usize;
            if batch.offset >= end || bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push(*batch);
        }
        Ok(Ok(IndexPage::new(found, &page.aborted)))
    }

    /// The first batch that ends above the offset `from`, and has a record at or after a time.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn first_since(
        &self,
        time_ms: i64,
        from: u64,
        loaded: &LoadedPages,
    ) -> Lookup<Option<BatchEntry>> {
        self.index.find(from, |it| it.latest_ms >= time_ms, loaded)
    }

    /// The offset below which all records exceed the retention time or size; `None` if none do.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn old_below(
        &self,
        limits: RetentionLimits,
        now_ms: i64,
        loaded: &LoadedPages,
    ) -> Lookup<Option<u64>> {
        /// Times further ahead are mistakes, such as microseconds.
        const AHEAD_MAX_MS: i64 = 365 * 24 * 60 * 60 * 1_000;
        let Some(all) = self.index.summary() else {
            return Ok(None);
        };

        let surplus = limits.bytes.map_or(0, |it| all.bytes.saturating_sub(it));
        let mut below = self.index.end_within(surplus, loaded)?.max(self.start);

        let young_ms = limits.age_ms.map_or(0, |age| now_ms.saturating_sub(age));
        // A batch without a valid time is neither old nor young, and goes with the next old one.
        let is_old = |it: &BatchSummary| it.may_have_time(0, young_ms);
        let is_young = |it: &BatchSummary| it.may_have_time(young_ms, now_ms + AHEAD_MAX_MS + 1);
        if is_old(&all) {
            let young = match self.index.find(below, is_young, loaded) {
                Err(MissingPage(page)) if loaded.len() >= SEARCHED_PAGES_MAX => page.batches.first,
                found => found?.map_or(self.next, |it| it.offset),
            };
            let old = self.index.find_last(young, is_old, loaded)?;
            below = below.max(old.map_or(0, |it| it.end()));
        }

        Ok((below > self.start).then_some(below))
    }

    /// The end of the first batches, if they have no time and lie below a position of the log.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn undated_below(&self, old: Position, loaded: &LoadedPages) -> Lookup<Option<u64>> {
        let all = self.index.summary();
        if all.is_none_or(|it| it.earliest_ms >= 0 || it.lowest >= old) {
            return Ok(None);
        }
        let stays = |it: &BatchSummary| it.latest_ms >= 0 || it.highest >= old;
        let first_kept = self.index.find(self.start, stays, loaded)?;
        let below = first_kept.map_or(self.next, |it| it.offset);
        Ok((below > self.start).then_some(below))
    }

    /// The update that moves at least so many batches below an offset into a page (KAFKA-21).
    pub(crate) fn next_page(&self, below: u64, batches_min: usize) -> Option<PartitionUpdate> {
        let stable = below.min(self.last_stable_offset());
        PartitionUpdate::unchanged(&self.index.next_page(stable, batches_min)?)
    }

    /// The position below which batches should be copied, to free the garbage there (KAFKA-22).
    /// Each byte of it is worth copying `cost_max` bytes.
    pub fn due_relocation(&self, cost_max: u64) -> Option<Position> {
        let StreamGarbage { bytes, end } = self.garbage;
        let pages = self.index.pages().iter().map(|it| it.batches);
        let below = pages
            .chain(self.index.tail_summary())
            .filter(|it| it.lowest < end);
        let copied: u64 = below.map(|it| it.bytes).sum();
        (1..=bytes * cost_max).contains(&copied).then_some(end)
    }

    /// The next compaction, if enough bytes are dirty, a dirty batch is overdue, or the time of
    /// tombstones is over.
    ///
    /// # Errors
    /// [`MissingPage`] names a page that must be loaded first.
    pub fn due_compaction(
        &self,
        rules: CompactionRules,
        now_ms: i64,
        loaded: &LoadedPages,
    ) -> Lookup<Option<DueCompaction>> {
        let index = &self.index;
        let mut end = self.last_stable_offset();
        let Some(last_batch) = index.summarize(0..end, loaded)?.map(|it| it.last) else {
            return Ok(None);
        };
        if rules.lag_min_ms > 0 {
            // A batch without a time goes with the next one that is old enough.
            let young_ms = (now_ms.saturating_sub(rules.lag_min_ms) + 1).max(0);
            let young = self.first_since(young_ms, self.start, loaded)?;
            let below = young.map_or(end, |it| it.offset.min(end));
            let Some(old) = index.find_last(below, |it| it.latest_ms >= 0, loaded)? else {
                return Ok(None);
            };
            end = old.end();
        }

        let all_bytes = index.summarize(0..end, loaded)?.map_or(0, |it| it.bytes);
        let dirty = index.summarize(self.compacted.upto..end, loaded)?;
        #[allow(clippy::cast_precision_loss, reason = "exact up to 2^53")]
        let is_dirty =
            dirty.is_some_and(|it| it.bytes as f64 >= all_bytes as f64 * rules.dirty_ratio_min);
        let is_overdue =
            dirty.is_some_and(|it| now_ms.saturating_sub(it.earliest_ms) >= rules.lag_max_ms);

        let CompactionProgress {
            unique,
            first_tombstone,
            ..
        } = self.compacted;
        let expired = unique
            .filter(|(_, since_ms)| now_ms.saturating_sub(*since_ms) >= rules.tombstones_kept_ms);
        let has_tombstones = first_tombstone.is_some_and(|first| first < end.min(last_batch));
        let is_due = is_dirty || is_overdue || expired.is_some() && has_tombstones;
        Ok(is_due.then_some(DueCompaction {
            end,
            last_batch,
            tombstones_below: expired.map_or(0, |(offset, _)| offset.min(last_batch)),
            unique_before: unique,
            unique_after: unique
                .filter(|_| expired.is_none())
                .unwrap_or((end, now_ms)),
        }))
    }

    /// Fails if a batch was changed meanwhile, since the page may bring it back.
    fn replace(
        &mut self,
        place: UpdatePlace,
        old: BatchSummary,
        page: Bytes,
        discarded: StreamGarbage,
    ) -> Result<(), KafkaError> {
        let decoded = IndexPage::decode(&page).ok_or(KafkaError::CorruptBatch)?;
        let new = BatchSummary::of(&decoded.batches).map(|batches| PageRef { place, batches });
        if !self.index.replace(old, new) {
            return Err(KafkaError::NotWritten);
        }

        self.garbage.bytes += discarded.bytes;
        self.garbage.end = self.garbage.end.max(discarded.end);
        // The page may have only batches that were deleted meanwhile.
        let deleted = self.index.trim(self.start);
        self.release(discarded.bytes + deleted);
        self.offer_to_cache(place, || page);
        Ok(())
    }

    /// Notes that batches have left the index.
    fn release(&mut self, bytes: u64) {
        self.released_bytes += bytes;
        if self.garbage.bytes > 0 && self.refers_to().is_none_or(|it| it >= self.garbage.end) {
            self.released_bytes += std::mem::take(&mut self.garbage).bytes;
        }
    }

    fn offer_to_cache(&self, place: UpdatePlace, content: impl FnOnce() -> Bytes) {
        if let Some(cache) = self.cache.get() {
            cache.insert(place, content());
        }
    }

    fn append(
        &mut self,
        place: UpdatePlace,
        batch: &[u8],
        order: SendOrder,
    ) -> Result<u64, KafkaError> {
        let header = BatchHeader::parse(batch).ok_or(KafkaError::CorruptBatch)?;
        // A batch after the end of its transaction would wait forever for another marker.
        let is_open = self.is_in_transaction(&header);
        if header.is_transactional() && !is_open && !self.producers.is_fenced(&header) {
            return Err(KafkaError::InvalidTransactionState);
        }

        if header.producer >= 0
            && let Some(offset) =
                self.producers
                    .check_batch(place.position, &header, order, self.next)?
        {
            return Ok(offset);
        }

        if header.is_transactional()
            && let Some(open) = self.open.get_mut(&header.producer)
        {
            open.first.get_or_insert(self.next);
        }
        Ok(self.push(place, &header, batch))
    }

    fn push(&mut self, place: UpdatePlace, header: &BatchHeader, batch: &[u8]) -> u64 {
        let offset = self.next;
        self.next += u64::from(header.records);
        self.latest_ms = header.latest_ms;
        self.index
            .push(BatchEntry::new(offset, place, header, batch.len()));
        self.offer_to_cache(place, || Bytes::copy_from_slice(batch));
        offset
    }

    fn begin(&mut self, at: Position, (producer, epoch): (i64, i16), transaction: Position) {
        if self.producers.touch(at, producer, epoch).ended < Some(transaction) {
            let open = self.open.entry(producer).or_default();
            open.began = open.began.max(transaction);
        }
    }

    fn end(
        &mut self,
        place: UpdatePlace,
        (producer, epoch): (i64, i16),
        transaction: Position,
        committed: bool,
    ) -> u64 {
        let known = self.producers.touch(place.position, producer, epoch);
        known.ended = known.ended.max(Some(transaction));

        let open = self.open.get(&producer);
        if open.is_some_and(|open| open.began > transaction) {
            return self.next;
        }
        let Some(first) = self.open.remove(&producer).and_then(|open| open.first) else {
            return self.next;
        };

        let marker = batch::marker(producer, epoch, committed, self.latest_ms);
        let header = BatchHeader::parse(&marker).expect("it was just encoded");
        let offset = self.push(place, &header, &marker);
        if !committed {
            self.index.push_abort(AbortedTransaction {
                producer,
                first,
                marker: offset,
            });
        }
        offset
    }

    /// Numbers the next update, which lies at this position.
    fn take_place(&mut self, position: Position) -> UpdatePlace {
        let part = match self.last {
            Some((last, part)) if last == position => part.saturating_add(1),
            Some(_) | None => 0,
        };
        self.last = Some((position, part));
        UpdatePlace { position, part }
    }

    fn trim(&mut self, below: u64) -> u64 {
        self.start = self.start.max(below.min(self.next));
        let bytes = self.index.trim(self.start);
        self.release(bytes);
        self.start
    }
}

impl Object for Partition {
    const KIND: &'static str = "kafka-partition";
    const MAY_LAG: bool = true;
    type Update = PartitionUpdate;
    /// The offset of the first record appended, or the first offset kept after a trim.
    type Outcome = Result<u64, KafkaError>;

    fn apply(&mut self, at: Position, update: PartitionUpdate) -> Result<u64, KafkaError> {
        let place = self.take_place(at);
        match update {
            PartitionUpdate::Append { batch, order } => {
                return self.append(place, &batch, order);
            }
            PartitionUpdate::Trim { below } => return Ok(self.trim(below)),
            PartitionUpdate::Begin {
                producer,
                epoch,
                transaction,
            } => self.begin(at, (producer, epoch), transaction),
            PartitionUpdate::End {
                producer,
                epoch,
                transaction,
                committed,
            } => return Ok(self.end(place, (producer, epoch), transaction, committed)),
            // If `after` differs, another front end has fed these changes first.
            PartitionUpdate::Feed { after, upto, batch } if after == self.fed => {
                self.fed = Some(upto);
                if let Some(batch) = batch {
                    return self.append(place, &batch, SendOrder::Unknown);
                }
            }
            PartitionUpdate::Feed { .. } | PartitionUpdate::Store { .. } => {}
            PartitionUpdate::Page {
                old,
                page,
                discarded,
            } => self.replace(place, old, page, discarded)?,
            PartitionUpdate::Narrow(rest) => {
                let bytes = self.index.narrow(rest);
                self.release(bytes);
            }
            PartitionUpdate::Compacted(progress) => self.compacted = progress,
        }
        Ok(self.next)
    }

    fn apply_encoded(&mut self, at: Position, update: EncodedUpdate<'_>) -> Option<Self::Outcome> {
        let PartitionUpdate::<&[u8]>::Append { batch, order } = update.decode()? else {
            return None;
        };
        let place = self.take_place(at);
        Some(self.append(place, batch, order))
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&PartitionSnapshot::V1 {
            start: self.start,
            next: self.next,
            last: self.last,
            fed: self.fed,
            compacted: self.compacted,
            latest_ms: self.latest_ms,
            garbage: self.garbage,
            released_bytes: self.released_bytes,
        });
        to.write(&(self.producers.states(), &self.open));
        self.index.snapshot(to);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let PartitionSnapshot::V1 {
            start,
            next,
            last,
            fed,
            compacted,
            latest_ms,
            garbage,
            released_bytes,
        } = from.read_required()?;
        let (producers, open) = from.read_required()?;

        let mut restored = Self {
            start,
            next,
            open,
            index: BatchIndex::restore(from)?,
            latest_ms,
            garbage,
            released_bytes,
            restored_releases: released_bytes,
            fed,
            compacted,
            last,
            ..Self::default()
        };
        restored.producers.restore_states(producers);
        Ok(restored)
    }

    fn space(update: &PartitionUpdate) -> SpaceClass {
        match update {
            PartitionUpdate::Append { .. }
            | PartitionUpdate::Store {
                is_urgent: false, ..
            } => SpaceClass::Bulk,
            // A feed that waits makes its source keep all later changes, also of other keys.
            PartitionUpdate::Feed { .. }
            | PartitionUpdate::Begin { .. }
            | PartitionUpdate::End { .. }
            | PartitionUpdate::Store {
                is_urgent: true, ..
            }
            | PartitionUpdate::Page { .. }
            | PartitionUpdate::Compacted(_) => SpaceClass::Essential,
            PartitionUpdate::Trim { .. } | PartitionUpdate::Narrow(_) => SpaceClass::Reserve,
        }
    }

    fn refers_to(&self) -> Option<Position> {
        self.index.summary().map(|it| it.lowest)
    }
}

#[cfg(test)]
mod tests {
    use milonga_host::Random;
    use milonga_wire::StreamId;

    use super::*;
    use crate::topics::partitions::cache::SharedCache;
    use crate::topics::partitions::producers::PRODUCERS_MAX;
    use crate::topics::records::batch::testing::{batch, transactional};

    const PLAIN: (i64, i16, i32) = (-1, -1, -1);

    fn appending(batch: Bytes) -> PartitionUpdate {
        PartitionUpdate::Append {
            batch,
            order: SendOrder::Unknown,
        }
    }

    fn append(partition: &mut Partition, at: u64, batch: Bytes) -> Result<u64, KafkaError> {
        partition.apply(Position(at), appending(batch))
    }

    fn fetch(partition: &Partition, from: u64, bytes_max: usize) -> Result<IndexPage, KafkaError> {
        partition
            .batches_from(from, u64::MAX, bytes_max, &LoadedPages::default())
            .unwrap()
    }

    fn offsets(partition: &Partition, from: u64, bytes_max: usize) -> Vec<u64> {
        let found = fetch(partition, from, bytes_max).unwrap();
        found.batches.iter().map(|batch| batch.offset).collect()
    }

    /// KAFKA-2.
    #[test]
    fn offsets_are_dense_wherever_the_log_has_other_records() {
        let mut partition = Partition::default();
        assert_eq!(
            append(&mut partition, 3, batch(PLAIN, 0, &["a", "b"])),
            Ok(0)
        );
        assert_eq!(
            append(&mut partition, 90, batch(PLAIN, 5_000, &["c"])),
            Ok(2)
        );
        assert_eq!(
            append(&mut partition, 90, batch(PLAIN, 9_000, &["d"])),
            Ok(3)
        );
        assert_eq!(partition.bounds(), (0, 4));
        assert_eq!(offsets(&partition, 1, 1), [0]);
        assert_eq!(offsets(&partition, 1, 1_000), [0, 2, 3]);
        assert_eq!(offsets(&partition, 4, 1_000), [0; 0]);
        assert!(fetch(&partition, 5, 1).is_err());
        let last = partition
            .first_since(6_000, 0, &LoadedPages::default())
            .unwrap()
            .unwrap();
        assert_eq!(
            (last.place.position, last.place.part, last.offset),
            (Position(90), 1, 3)
        );
    }

    /// KAFKA-3.
    #[test]
    fn a_batch_that_is_sent_again_is_there_once() {
        let mut partition = Partition::default();
        let sent = |epoch, sequence| batch((7, epoch, sequence), 0, &["a", "b"]);
        assert_eq!(
            append(&mut partition, 1, sent(0, 2)),
            Err(KafkaError::NotWritten)
        );
        assert_eq!(append(&mut partition, 2, sent(0, 0)), Ok(0));
        assert_eq!(append(&mut partition, 3, sent(0, 0)), Ok(0));
        assert_eq!(
            append(&mut partition, 4, sent(0, 4)),
            Err(KafkaError::NotWritten)
        );
        assert_eq!(append(&mut partition, 5, sent(0, 2)), Ok(2));
        assert_eq!(append(&mut partition, 6, sent(1, 0)), Ok(4));
        assert_eq!(
            append(&mut partition, 7, sent(0, 4)),
            Err(KafkaError::InvalidProducerEpoch)
        );
        assert_eq!(partition.bounds(), (0, 6));
    }

    #[test]
    fn producers_are_forgotten_from_the_one_that_is_silent_longest() {
        let mut partition = Partition::default();
        let sent = |producer, sequence| batch((producer, 0, sequence), 0, &["a"]);
        let all = 10_000_i64;
        for producer in 0..all {
            append(&mut partition, producer.cast_unsigned(), sent(producer, 0)).unwrap();
        }
        append(&mut partition, 1 << 20, sent(0, 1)).unwrap();
        append(&mut partition, 1 << 21, sent(all, 0)).unwrap();
        assert!(partition.producers.states().contains_key(&0));
        assert!(!partition.producers.states().contains_key(&1));
        // KAFKA-10: its batch before this one may have failed.
        let early = append(&mut partition, 1 << 22, sent(1, 2));
        assert_eq!(early, Err(KafkaError::NotWritten));
        let retry = PartitionUpdate::Append {
            batch: sent(1, 1),
            order: SendOrder::Oldest,
        };
        partition.apply(Position(1 << 22), retry).unwrap();
        let begin = PartitionUpdate::Begin {
            producer: 1 << 40,
            epoch: 0,
            transaction: Position(1),
        };
        partition.apply(Position(1 << 23), begin).unwrap();
        assert_eq!(partition.producers.sizes(), (PRODUCERS_MAX, PRODUCERS_MAX));
    }

    #[test]
    fn a_trim_keeps_the_batch_that_it_divides() {
        let mut partition = Partition::default();
        for at in 0..3 {
            append(&mut partition, at, batch(PLAIN, 0, &["a", "b"])).unwrap();
        }
        let mut trim = |below| partition.apply(Position(9), PartitionUpdate::Trim { below });
        assert_eq!(trim(3), Ok(3));
        assert_eq!(trim(1), Ok(3));
        assert_eq!(partition.refers_to(), Some(Position(1)));
        assert_eq!(offsets(&partition, 3, 1), [2]);
        assert_eq!(fetch(&partition, 2, 1), Err(KafkaError::OffsetOutOfRange));
        partition
            .apply(Position(9), PartitionUpdate::Trim { below: 100 })
            .unwrap();
        assert_eq!((partition.bounds(), partition.refers_to()), ((6, 6), None));
    }

    /// KAFKA-5: records count once their transaction is committed, and never if it was aborted.
    #[test]
    fn transactions_hold_back_readers_until_they_end() {
        let mut partition = Partition::default();
        let sent = |epoch, sequence| transactional((7, epoch, sequence), &["a"]);
        let late = Err(KafkaError::InvalidTransactionState);
        assert_eq!(append(&mut partition, 0, sent(0, 0)), late);
        let begin = |epoch, began| PartitionUpdate::Begin {
            producer: 7,
            epoch,
            transaction: Position(began),
        };
        let end = |epoch, began, committed| PartitionUpdate::End {
            producer: 7,
            epoch,
            transaction: Position(began),
            committed,
        };
        let mut apply = |update| partition.apply(Position(1), update).unwrap();
        apply(begin(0, 0));
        assert_eq!(apply(appending(sent(0, 0))), 0);
        assert_eq!(apply(appending(batch(PLAIN, 0, &["b"]))), 1);
        assert_eq!(
            (partition.last_stable_offset(), partition.bounds().1),
            (0, 2)
        );

        assert_eq!(partition.apply(Position(2), end(1, 0, false)), Ok(2));
        assert_eq!(partition.last_stable_offset(), 3);
        assert_eq!(
            fetch(&partition, 1, 1_000).unwrap().aborted,
            [AbortedTransaction {
                producer: 7,
                first: 0,
                marker: 2
            }]
        );
        assert_eq!(fetch(&partition, 3, 1_000).unwrap().aborted, []);
        let fenced = Err(KafkaError::InvalidProducerEpoch);
        assert_eq!(append(&mut partition, 3, sent(0, 1)), fenced);
        assert_eq!(append(&mut partition, 3, sent(1, 0)), late);
        // An end without records leaves no mark.
        partition.apply(Position(4), begin(1, 3)).unwrap();
        assert_eq!(
            append(&mut partition, 5, sent(0, 1)),
            Err(KafkaError::InvalidProducerEpoch)
        );
        assert_eq!(partition.apply(Position(6), end(1, 3, true)), Ok(3));
        assert_eq!(partition.bounds(), (0, 3));
    }

    /// A consumer that begins there would get an error until the transaction ends.
    #[test]
    fn the_last_stable_offset_is_not_below_the_first_record() {
        let mut partition = Partition::default();
        let producer = 7;
        let epoch = 0;
        let mut apply = |update| partition.apply(Position(1), update).unwrap();
        apply(PartitionUpdate::Begin {
            producer,
            epoch,
            transaction: Position(0),
        });
        apply(appending(transactional((7, 0, 0), &["a"])));
        apply(appending(batch(PLAIN, 0, &["b"])));
        apply(PartitionUpdate::Trim { below: 1 });
        assert_eq!(
            (partition.last_stable_offset(), partition.bounds()),
            (1, (1, 2))
        );
    }

    /// KAFKA-20: the later one would bring back a batch that the first has removed.
    #[test]
    fn a_page_of_batches_that_have_changed_is_refused() {
        let mut partition = Partition::default();
        for at in 1..5 {
            append(&mut partition, at, batch(PLAIN, 0, &["a"])).unwrap();
        }
        let all = fetch(&partition, 0, 1_000).unwrap();
        let without = |index| {
            let mut page = all.clone();
            page.batches.remove(index);
            PartitionUpdate::page(BatchSummary::of(&all.batches).unwrap(), &page, &[])
        };

        assert_eq!(partition.apply(Position(9), without(1)), Ok(4));
        assert_eq!(
            partition.apply(Position(10), without(2)),
            Err(KafkaError::NotWritten)
        );
    }

    /// Runs a lookup with the pages that it asks for.
    fn look_up<T>(cache: &PartitionCache, lookup: impl Fn(&LoadedPages) -> Lookup<T>) -> T {
        let mut loaded = LoadedPages::default();
        loop {
            match lookup(&loaded) {
                Ok(found) => return found,
                Err(MissingPage(name)) => {
                    loaded.insert(
                        &name,
                        IndexPage::decode(&cache.get(name.place).unwrap()).unwrap(),
                    );
                }
            }
        }
    }

    /// Both partitions get the same batches and trims, with times that are out of order or invalid.
    #[test]
    fn pages_change_no_answer() {
        let random = Random::seeded(1);
        let cache = SharedCache::new(u64::MAX).of(StreamId([1; 16]));
        let mut plain = Partition::default();
        let mut paged = Partition::default();
        paged.attach_cache(&cache);
        for step in 0..600_u64 {
            let at = Position(step);
            let time_ms = [-1, 1 << 50].get(random.below(20) as usize).copied();
            let time_ms = time_ms.unwrap_or((step + random.below(30)).cast_signed());
            let update = match random.below(10) {
                0 => PartitionUpdate::Trim {
                    below: plain.start + random.below(25),
                },
                _ => appending(batch(
                    PLAIN,
                    time_ms,
                    &["a", "b"][random.below(2) as usize..],
                )),
            };
            assert_eq!(plain.apply(at, update.clone()), paged.apply(at, update));
            if let Some(rest) = look_up(&cache, |it| paged.index.narrowed_page(paged.start, it)) {
                paged.apply(at, PartitionUpdate::Narrow(rest)).unwrap();
            }
            let merged = look_up(&cache, |it| paged.index.merged_page(it));
            let merge = merged.as_ref().and_then(PartitionUpdate::unchanged);
            for update in merge.into_iter().chain(paged.next_page(u64::MAX, 5)) {
                paged.apply(at, update).unwrap();
            }

            let offset = plain.start + random.below(plain.next - plain.start + 1);
            let now_ms = step.cast_signed();
            let age_ms = random.below(150).cast_signed();
            let limits = RetentionLimits {
                age_ms: Some(age_ms),
                bytes: Some(random.below(9_000)),
            };
            let rules = CompactionRules {
                lag_min_ms: age_ms,
                lag_max_ms: 0,
                dirty_ratio_min: 0.5,
                tombstones_kept_ms: 0,
            };
            let answers = |it: &Partition| {
                look_up(&cache, |loaded| {
                    Ok((
                        it.index.summary(),
                        it.index.summarize(offset..offset + 20, loaded)?,
                        it.index
                            .end_below(Position(step.saturating_sub(20)), loaded)?,
                        it.batches_from(offset, u64::MAX, 1, loaded)?,
                        it.first_since(now_ms - age_ms, offset, loaded)?,
                        it.old_below(limits, now_ms, loaded)?,
                        it.due_compaction(rules, now_ms, loaded)?
                            .map(|it| (it.end, it.last_batch)),
                    ))
                })
            };
            assert_eq!(answers(&plain), answers(&paged), "{step}");
        }
    }

    /// KAFKA-7.
    #[test]
    fn a_change_is_fed_once_even_by_two_front_ends() {
        let mut partition = Partition::default();
        let id = |at| ChangeId { at, number: 1 };
        let feed = |after, upto| PartitionUpdate::Feed {
            after,
            upto,
            batch: Some(batch(PLAIN, 0, &["a"])),
        };
        let mut apply = |update| partition.apply(Position(1), update).unwrap();
        apply(feed(None, id(5)));
        apply(feed(None, id(7)));
        assert_eq!(partition.bounds(), (0, 1));
        partition
            .apply(Position(2), feed(Some(id(5)), id(7)))
            .unwrap();
        assert_eq!((partition.bounds(), partition.fed()), ((0, 2), Some(id(7))));
    }

    #[test]
    fn old_and_surplus_batches_may_go() {
        let mut partition = Partition::default();
        for at in 0..4 {
            append(
                &mut partition,
                at,
                batch(PLAIN, 10 * at.cast_signed(), &["a"]),
            )
            .unwrap();
        }
        let below = |age_ms, bytes| {
            partition
                .old_below(
                    RetentionLimits { age_ms, bytes },
                    100,
                    &LoadedPages::default(),
                )
                .unwrap()
        };
        assert_eq!(below(None, None), None);
        assert_eq!(below(Some(100), None), None);
        assert_eq!(below(Some(85), None), Some(2));
        assert_eq!(below(Some(0), None), Some(4));
        let one = partition.index.bytes() / 4;
        assert_eq!(below(None, Some(2 * one)), Some(2));
        assert_eq!(below(None, Some(4 * one)), None);
    }

    /// Regression: one time in microseconds kept all later records.
    #[test]
    fn a_batch_from_the_far_future_goes_with_the_next_old_one() {
        let mut partition = Partition::default();
        for (at, time_ms) in (0..).zip([1_000, 1 << 50, 2_000, 1 << 50, 9_000]) {
            append(&mut partition, at, batch(PLAIN, time_ms, &["a"])).unwrap();
        }
        let age_ms = Some(1_000);
        let bytes = None;
        let below = partition
            .old_below(
                RetentionLimits { age_ms, bytes },
                5_000,
                &LoadedPages::default(),
            )
            .unwrap();
        assert_eq!(below, Some(3));
    }

    /// O2: a snapshot gives the same state, except for what is only cached.
    #[test]
    fn a_restored_partition_goes_on_alike() {
        let mut partition = Partition::default();
        for at in 0..3_u16 {
            let sent = batch((7, 0, 2 * i32::from(at)), 0, &["a", "b"]);
            append(&mut partition, at.into(), sent).unwrap();
        }
        let mut image = ImageWriter::default();
        partition.snapshot(&mut image);
        let mut restored = Partition::restore(&mut ImageReader::new(image.finish().0)).unwrap();
        for partition in [&mut partition, &mut restored] {
            assert_eq!(
                append(partition, 2, batch((7, 0, 4), 0, &["a", "b"])),
                Ok(4)
            );
            assert_eq!(append(partition, 3, batch((7, 0, 6), 0, &["c"])), Ok(6));
            assert_eq!(offsets(partition, 0, 1_000), [0, 2, 4, 6]);
        }
    }
}
