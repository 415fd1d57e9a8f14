//! A partition: offsets, and the batches that hold them. A replicated object. Pure.
//!
//! The batches stay in the log; the state only knows where. All front ends replay the same records,
//! so they agree on every offset.
//!
//! - KAFKA-2 Offsets are dense: a batch starts where the previous one ends. Only a compaction
//!   leaves gaps.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object};
use milonga_wire::limits::ENTRY_BYTES_MAX;
use milonga_wire::{Position, Span};
use serde::{Deserialize, Serialize};

use crate::protocol::batch;
use crate::protocol::batch::BatchHeader;
use crate::protocol::error::KafkaError;
use crate::state::producers::{ProducerTable, SendOrder};

/// Bytes of the largest batch. A copy of it needs 32 more, and one that cannot be copied forward
/// would block all trims.
pub(crate) const BATCH_BYTES_MAX: usize = ENTRY_BYTES_MAX - 32;
/// Bytes of the newest batches that stay in memory, for readers at the end.
const RECENT_BYTES: usize = 256 << 10;
/// Batches, and their bytes, that are copied forward at a time.
const COPIED_MAX: usize = 256;
const COPIED_BYTES_MAX: usize = 6 << 20;
/// Batches in one item of a snapshot.
const BATCHES_PER_ITEM: usize = 4_096;

/// Id of a change, in the order of its source: its position or revision, and its number there,
/// from 1.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub(crate) struct ChangeId {
    /// A position of the log, or a revision.
    pub(crate) at: u64,
    /// Number among the changes there.
    number: u32,
}

impl ChangeId {
    /// The id of the change behind `last`, which took place at `at`.
    pub(crate) fn after(last: Option<Self>, at: u64) -> Self {
        let number = last
            .filter(|last| last.at == at)
            .map_or(1, |last| last.number + 1);
        Self { at, number }
    }
}

/// Update of a partition, as encoded in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum PartitionUpdate {
    /// Appends a checked batch, as its producer sent it.
    Append { batch: Bytes, order: SendOrder },
    /// Removes batches that lie wholly below an offset.
    Trim { below: u64 },
    /// Adds this partition to a producer's transaction.
    Begin { producer: i64, epoch: i16 },
    /// Ends the transaction of a producer. A higher epoch also fences the producer.
    End {
        producer: i64,
        epoch: i16,
        committed: bool,
    },
    /// Appends changes of a source, if this partition has those up to `after`.
    Feed {
        after: Option<ChangeId>,
        upto: ChangeId,
        batch: Option<Bytes>,
    },
    /// Replaces the batch at this offset, if it is still at `from`: by a copy, so that the log can
    /// be trimmed, or by its compacted form.
    Replace {
        offset: u64,
        from: Position,
        batch: Bytes,
    },
    /// Removes batches, with their positions.
    Remove { batches: Vec<(u64, Position)> },
    /// A compaction has ended.
    Compacted(CompactionProgress),
}

impl PartitionUpdate {
    /// The batch that it stores, if any. `time_ms` is for the marker of a transaction.
    pub(crate) fn batch(&self, time_ms: i64) -> Option<Bytes> {
        match self {
            Self::Append { batch, .. } | Self::Replace { batch, .. } => Some(batch.clone()),
            Self::Feed { batch, .. } => batch.clone(),
            Self::End {
                producer,
                epoch,
                committed,
            } => Some(batch::marker(*producer, *epoch, *committed, time_ms)),
            Self::Trim { .. } | Self::Begin { .. } | Self::Remove { .. } | Self::Compacted(_) => {
                None
            }
        }
    }
}

/// A batch, and its place in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub(crate) struct BatchEntry {
    /// Offset of its first record.
    pub(crate) offset: u64,
    pub(crate) position: Position,
    /// Number among the updates of this partition in the record.
    pub(crate) part: u16,
    pub(crate) bytes: u32,
    pub(crate) records: u32,
    pub(crate) latest_ms: i64,
}

impl BatchEntry {
    /// The offset after its last record.
    fn end(&self) -> u64 {
        self.offset + u64::from(self.records)
    }

    /// The update that replaces this batch.
    pub(crate) fn replaced_by(&self, batch: Bytes) -> PartitionUpdate {
        PartitionUpdate::Replace {
            offset: self.offset,
            from: self.position,
            batch,
        }
    }
}

/// Retention of a topic. Without limits, it keeps everything.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct RetentionLimits {
    pub(crate) age_ms: Option<i64>,
    pub(crate) bytes: Option<u64>,
}

/// A transaction that was aborted: its records, and the marker at its end.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct AbortedTransaction {
    producer: i64,
    first: u64,
    marker: u64,
}

impl AbortedTransaction {
    /// True if a batch belongs to it, or is its marker.
    pub(crate) fn has(&self, offset: u64, batch: &[u8]) -> bool {
        let header = BatchHeader::parse(batch).filter(BatchHeader::is_transactional);
        (self.first..=self.marker).contains(&offset)
            && header.is_some_and(|header| header.producer == self.producer)
    }
}

/// The settings of a compacted topic. Ages are counted from the times of records.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CompactionRules {
    /// Younger records are not compacted.
    pub(crate) lag_min_ms: i64,
    /// A dirty batch, one that no compaction has seen, makes a compaction due at this age.
    pub(crate) lag_max_ms: i64,
    /// So does this share of dirty bytes.
    pub(crate) dirty_ratio_min: f64,
    /// Time for which a tombstone stays after all older records of its key were removed.
    pub(crate) tombstones_kept_ms: i64,
}

/// The state in which the last compaction left a partition.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CompactionProgress {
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
pub(crate) struct DueCompaction {
    /// The compaction reads batches below this offset.
    pub(crate) end: u64,
    /// Offset of the last stable batch. Its last record stays, so that consumers get to the end.
    pub(crate) last_batch: u64,
    /// Tombstones below this offset are removed.
    pub(crate) tombstones_below: u64,
    /// [`CompactionProgress::unique`] before this compaction, and after it if it is complete.
    unique_before: Option<(u64, i64)>,
    unique_after: (u64, i64),
}

impl DueCompaction {
    /// The update that ends this compaction. It is complete if it left no key with two records.
    pub(crate) fn finish(
        &self,
        is_complete: bool,
        first_tombstone: Option<u64>,
    ) -> PartitionUpdate {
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

/// Batches, with their bytes if they are in memory, and aborted transactions.
pub(crate) type BatchesBelow = (Vec<(BatchEntry, Option<Bytes>)>, Vec<AbortedTransaction>);

/// The first item of a snapshot.
#[derive(Serialize, Deserialize)]
enum PartitionSnapshot {
    /// Followed by one item with the producers and the open and aborted transactions, then by lists
    /// of batches. The fields are those of [`Partition`].
    V1 {
        start: u64,
        next: u64,
        last: Option<(Position, u16)>,
        fed: Option<ChangeId>,
        compacted: CompactionProgress,
    },
}

#[derive(Debug, Default)]
pub(crate) struct Partition {
    /// The log start offset.
    start: u64,
    /// The offset of the next record.
    next: u64,
    batches: VecDeque<BatchEntry>,
    producers: ProducerTable,
    /// Producers with a transaction, and the offset of its first record.
    open: BTreeMap<i64, Option<u64>>,
    /// In the order of their markers.
    aborted: VecDeque<AbortedTransaction>,
    /// The last change of its source, if it has one.
    fed: Option<ChangeId>,
    compacted: CompactionProgress,
    /// The last update: its position, and its number there.
    last: Option<(Position, u16)>,
    /// Bytes of the last batches. Not in snapshots.
    recent: VecDeque<Bytes>,
    recent_bytes: usize,
}

impl Partition {
    /// Offsets of the first record that is kept, and of the next one.
    pub(crate) fn bounds(&self) -> (u64, u64) {
        (self.start, self.next)
    }

    pub(crate) fn count(&self) -> usize {
        self.batches.len()
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.batches.iter().map(|it| u64::from(it.bytes)).sum()
    }

    pub(crate) fn fed(&self) -> Option<ChangeId> {
        self.fed
    }

    /// The offset of a batch that an idempotent producer has stored lately.
    pub(crate) fn offset_of(&self, header: &BatchHeader) -> Option<u64> {
        self.producers.offset_of(header)
    }

    /// The position in the log of the batch with `offset`, unless that was deleted.
    pub(crate) fn position_of(&self, offset: u64) -> Option<Position> {
        let index = self.batches.partition_point(|it| it.end() <= offset);
        let batch = self.batches.get(index).filter(|it| it.offset <= offset)?;
        Some(batch.position)
    }

    /// Producers whose transactions include this partition, and have not ended.
    pub(crate) fn open_producers(&self) -> BTreeSet<i64> {
        self.open.keys().copied().collect()
    }

    /// The offset below which every transaction has ended.
    pub(crate) fn last_stable_offset(&self) -> u64 {
        let open = self.open.values().flatten().min();
        // The first record of a transaction may be trimmed.
        open.copied().unwrap_or(self.next).max(self.start)
    }

    /// Producers and first offsets of the aborted transactions with records in a range.
    pub(crate) fn aborted(&self, from: u64, to: u64) -> Vec<(i64, u64)> {
        let above = self.aborted.partition_point(|txn| txn.marker < from);
        let ended = self
            .aborted
            .range(above..)
            .filter(|aborted| aborted.first < to);
        ended
            .map(|aborted| (aborted.producer, aborted.first))
            .collect()
    }

    /// Batches from the one with `offset` on and below `end`, with their bytes if they are in
    /// memory: at least one if there is any, then as many as have at most `bytes_max` together.
    pub(crate) fn batches_from(
        &self,
        offset: u64,
        end: u64,
        bytes_max: usize,
    ) -> Result<Vec<(BatchEntry, Option<Bytes>)>, KafkaError> {
        if offset < self.start || offset > self.next {
            return Err(KafkaError::OffsetOutOfRange);
        }
        if offset >= end.min(self.next) {
            return Ok(vec![]);
        }
        let first = self.batches.partition_point(|batch| batch.end() <= offset);
        let mut found = vec![];
        let mut bytes = 0;
        for (index, batch) in self.batches.iter().enumerate().skip(first) {
            bytes += batch.bytes as usize;
            if batch.offset >= end || bytes > bytes_max && !found.is_empty() {
                break;
            }
            found.push((*batch, self.recent(index)));
        }
        Ok(found)
    }

    /// The first batch that ends above the offset `from`, and has a record at or after a time.
    pub(crate) fn first_since(
        &self,
        time_ms: i64,
        from: u64,
    ) -> Option<(BatchEntry, Option<Bytes>)> {
        let is_found = |batch: &BatchEntry| batch.latest_ms >= time_ms && batch.end() > from;
        let found = self.batches.iter().position(is_found)?;
        Some((self.batches[found], self.recent(found)))
    }

    /// The offset below which all records exceed the retention time or size; `None` if none do.
    pub(crate) fn old_below(&self, limits: RetentionLimits, now_ms: i64) -> Option<u64> {
        /// Times further ahead are mistakes, such as microseconds.
        const AHEAD_MAX_MS: i64 = 365 * 24 * 60 * 60 * 1_000;
        let mut kept = self.bytes();
        let mut below = self.start;
        for (index, batch) in self.batches.iter().enumerate() {
            kept -= u64::from(batch.bytes);
            let is_old = limits
                .age_ms
                .is_some_and(|age| batch.latest_ms < now_ms - age);
            let is_surplus = limits.bytes.is_some_and(|bytes| kept >= bytes);
            // A batch without a valid time goes with the next one that is old.
            if !(0..=now_ms + AHEAD_MAX_MS).contains(&batch.latest_ms) && !is_surplus {
                continue;
            }
            if !is_old && !is_surplus {
                break;
            }
            let next = self.batches.get(index + 1);
            below = next.map_or(self.next, |next| next.offset);
        }
        (below > self.start).then_some(below)
    }

    /// The lowest offset from which all batches lie at or above a position of the log; `None` if no
    /// batch lies below it.
    pub(crate) fn offset_above(&self, position: Position) -> Option<u64> {
        let last = self
            .batches
            .iter()
            .rposition(|batch| batch.position < position)?;
        let next = self.batches.get(last + 1);
        Some(next.map_or(self.next, |next| next.offset))
    }

    /// Some of the batches that lie below a position of the log.
    pub(crate) fn stored_below(&self, position: Position) -> Vec<(BatchEntry, Option<Bytes>)> {
        let mut fits = is_copied_together();
        let all = (0..).zip(&self.batches);
        let below = all
            .filter(|(_, batch)| batch.position < position)
            .take_while(|(_, batch)| fits(batch));
        below
            .map(|(index, batch)| (*batch, self.recent(index)))
            .collect()
    }

    /// The batches at these positions of the log.
    pub(crate) fn stored_in(&self, spans: &[Span]) -> Vec<BatchEntry> {
        let is_within = |it: &BatchEntry| spans.iter().any(|span| span.contains(it.position));
        self.batches.iter().copied().filter(is_within).collect()
    }

    /// The update that gives up a batch. Its offsets stay, so that consumers get to the end. The
    /// marker of an abort is written again: without it, they would discard the producer's later
    /// transactions, too.
    pub(crate) fn giving_up(&self, lost: &BatchEntry) -> PartitionUpdate {
        let aborted = self.aborted.iter().find(|it| it.marker == lost.offset);
        lost.replaced_by(match aborted {
            Some(aborted) => batch::marker(aborted.producer, 0, false, lost.latest_ms),
            None => batch::placeholder(lost.records, lost.latest_ms),
        })
    }

    /// The next compaction, if enough bytes are dirty, a dirty batch is overdue, or the time of
    /// tombstones is over.
    pub(crate) fn due_compaction(
        &self,
        rules: CompactionRules,
        now_ms: i64,
    ) -> Option<DueCompaction> {
        let stable_end = self.last_stable_offset();
        let stable = self.batches.partition_point(|it| it.end() <= stable_end);
        let last_batch = self.batches.range(..stable).next_back()?.offset;
        let has_age = |batch: &BatchEntry, age_ms| now_ms.saturating_sub(batch.latest_ms) >= age_ms;
        let end = if rules.lag_min_ms == 0 {
            stable_end
        } else {
            // A batch without a time goes with the next one that is old enough.
            let timed = self.batches.range(..stable).filter(|it| it.latest_ms >= 0);
            timed
                .take_while(|it| has_age(it, rules.lag_min_ms))
                .last()?
                .end()
        };

        let cleanable = || self.batches.iter().take_while(|it| it.offset < end);
        let dirty = || cleanable().filter(|it| it.offset >= self.compacted.upto);
        let all_bytes: f64 = cleanable().map(|it| f64::from(it.bytes)).sum();
        let dirty_bytes: f64 = dirty().map(|it| f64::from(it.bytes)).sum();
        let is_dirty = dirty_bytes > 0.0 && dirty_bytes >= all_bytes * rules.dirty_ratio_min;
        let is_overdue = dirty().any(|it| has_age(it, rules.lag_max_ms));

        let CompactionProgress {
            unique,
            first_tombstone,
            ..
        } = self.compacted;
        let expired = unique
            .filter(|(_, since_ms)| now_ms.saturating_sub(*since_ms) >= rules.tombstones_kept_ms);
        let has_tombstones = first_tombstone.is_some_and(|first| first < end.min(last_batch));
        let is_due = is_dirty || is_overdue || expired.is_some() && has_tombstones;
        is_due.then_some(DueCompaction {
            end,
            last_batch,
            tombstones_below: expired.map_or(0, |(offset, _)| offset.min(last_batch)),
            unique_before: unique,
            unique_after: unique
                .filter(|_| expired.is_none())
                .unwrap_or((end, now_ms)),
        })
    }

    /// The last batches below an offset, and the aborted transactions among them.
    pub(crate) fn batches_below(&self, offset: u64) -> BatchesBelow {
        let end = self.batches.partition_point(|batch| batch.offset < offset);
        let count = self
            .batches
            .range(..end)
            .rev()
            .take_while(is_copied_together())
            .count();
        let some = end - count..end;
        let first = self.batches.get(some.start).map_or(0, |first| first.offset);
        let aborted = self
            .aborted
            .iter()
            .filter(|it| it.marker >= first)
            .copied()
            .collect();
        let some = some.map(|index| (self.batches[index], self.recent(index)));
        (some.collect(), aborted)
    }

    /// Fails if the batch was moved meanwhile, since the new one may be outdated.
    fn replace(
        &mut self,
        (at, part): (Position, u16),
        (offset, from): (u64, Position),
        batch: Bytes,
    ) -> Result<(), KafkaError> {
        let found = self
            .batches
            .binary_search_by_key(&offset, |batch| batch.offset);
        let Ok(index) = found else {
            return Ok(());
        };
        if self.batches[index].position != from {
            return Err(KafkaError::NotWritten);
        }
        let header = BatchHeader::parse(&batch).ok_or(KafkaError::CorruptBatch)?;
        let known = &mut self.batches[index];
        (known.position, known.part) = (at, part);
        (known.bytes, known.records) = (batch.len() as u32, header.records);
        known.latest_ms = header.latest_ms;
        let recent = (index + self.recent.len()).checked_sub(self.batches.len());
        if let Some(recent) = recent {
            self.recent_bytes += batch.len();
            let before = std::mem::replace(&mut self.recent[recent], batch);
            self.recent_bytes -= before.len();
        }
        Ok(())
    }

    fn remove(&mut self, removed: &BTreeMap<u64, Position>) -> Result<(), KafkaError> {
        let is_moved = |batch: &BatchEntry| {
            let from = removed.get(&batch.offset);
            from.is_some_and(|from| *from != batch.position)
        };
        if self.batches.iter().any(is_moved) {
            return Err(KafkaError::NotWritten);
        }
        let first = self.batches.len() - self.recent.len();
        let recent = std::mem::take(&mut self.recent)
            .into_iter()
            .zip(self.batches.range(first..))
            .filter(|(_, batch)| !removed.contains_key(&batch.offset));
        self.recent = recent.map(|(bytes, _)| bytes).collect();
        self.recent_bytes = self.recent.iter().map(Bytes::len).sum();
        self.batches
            .retain(|batch| !removed.contains_key(&batch.offset));
        Ok(())
    }

    fn recent(&self, index: usize) -> Option<Bytes> {
        let first = self.batches.len() - self.recent.len();
        self.recent.get(index.checked_sub(first)?).cloned()
    }

    fn append(
        &mut self,
        (at, part): (Position, u16),
        batch: Bytes,
        order: SendOrder,
    ) -> Result<u64, KafkaError> {
        let header = BatchHeader::parse(&batch).ok_or(KafkaError::CorruptBatch)?;
        // A batch after the end of its transaction would wait forever for another marker.
        let is_open = self.open.contains_key(&header.producer);
        if header.is_transactional() && !is_open && !self.producers.is_fenced(&header) {
            return Err(KafkaError::InvalidTransactionState);
        }
        if header.producer >= 0
            && let Some(offset) = self.producers.check_batch(at, &header, order, self.next)?
        {
            return Ok(offset);
        }
        if header.is_transactional()
            && let Some(first) = self.open.get_mut(&header.producer)
        {
            first.get_or_insert(self.next);
        }
        Ok(self.push((at, part), &header, batch))
    }

    fn push(&mut self, (at, part): (Position, u16), header: &BatchHeader, batch: Bytes) -> u64 {
        let offset = self.next;
        self.next += u64::from(header.records);
        self.batches.push_back(BatchEntry {
            offset,
            position: at,
            part,
            bytes: batch.len() as u32,
            records: header.records,
            latest_ms: header.latest_ms,
        });
        self.recent_bytes += batch.len();
        self.recent.push_back(batch);
        while self.recent_bytes > RECENT_BYTES
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_bytes -= oldest.len();
        }
        offset
    }

    fn end(
        &mut self,
        place: (Position, u16),
        (producer, epoch): (i64, i16),
        committed: bool,
    ) -> u64 {
        self.producers.touch(place.0, producer, epoch);
        let Some(Some(first)) = self.open.remove(&producer) else {
            return self.next;
        };
        let latest_ms = self.batches.back().map_or(0, |last| last.latest_ms);
        let marker = batch::marker(producer, epoch, committed, latest_ms);
        let header = BatchHeader::parse(&marker).expect("it was just encoded");
        let offset = self.push(place, &header, marker);
        if !committed {
            self.aborted.push_back(AbortedTransaction {
                producer,
                first,
                marker: offset,
            });
        }
        offset
    }

    fn trim(&mut self, below: u64) -> u64 {
        self.start = self.start.max(below.min(self.next));
        while !self.batches.is_empty() {
            let end = self.batches.get(1).map_or(self.next, |next| next.offset);
            if end > self.start {
                break;
            }
            self.batches.pop_front();
            if self.recent.len() > self.batches.len()
                && let Some(oldest) = self.recent.pop_front()
            {
                self.recent_bytes -= oldest.len();
            }
        }
        let start = self.start;
        let removed = self.aborted.partition_point(|txn| txn.marker < start);
        self.aborted.drain(..removed);
        start
    }
}

/// True for batches, one after the other, as long as they may be copied together.
fn is_copied_together() -> impl FnMut(&&BatchEntry) -> bool {
    let mut count = 0;
    let mut bytes = 0;
    move |batch| {
        count += 1;
        bytes += batch.bytes as usize;
        count <= COPIED_MAX && bytes <= COPIED_BYTES_MAX
    }
}

impl Object for Partition {
    const KIND: &'static str = "kafka-partition";
    type Update = PartitionUpdate;
    /// The offset of the first record appended, or the first offset kept after a trim.
    type Outcome = Result<u64, KafkaError>;

    fn apply(&mut self, at: Position, update: PartitionUpdate) -> Result<u64, KafkaError> {
        let part = match self.last {
            Some((last, part)) if last == at => part.saturating_add(1),
            Some(_) | None => 0,
        };
        self.last = Some((at, part));
        match update {
            PartitionUpdate::Append { batch, order } => {
                return self.append((at, part), batch, order);
            }
            PartitionUpdate::Trim { below } => return Ok(self.trim(below)),
            PartitionUpdate::Begin { producer, epoch } => {
                self.producers.touch(at, producer, epoch);
                self.open.entry(producer).or_default();
            }
            PartitionUpdate::End {
                producer,
                epoch,
                committed,
            } => return Ok(self.end((at, part), (producer, epoch), committed)),
            // Unless another front end was first.
            PartitionUpdate::Feed { after, upto, batch } if after == self.fed => {
                self.fed = Some(upto);
                if let Some(batch) = batch {
                    return self.append((at, part), batch, SendOrder::Unknown);
                }
            }
            PartitionUpdate::Feed { .. } => {}
            PartitionUpdate::Replace {
                offset,
                from,
                batch,
            } => self.replace((at, part), (offset, from), batch)?,
            PartitionUpdate::Remove { batches } => self.remove(&batches.into_iter().collect())?,
            PartitionUpdate::Compacted(progress) => {
                self.compacted = progress;
                let batches = &self.batches;
                self.aborted.retain(|aborted| {
                    let next = batches.partition_point(|batch| batch.offset < aborted.first);
                    // Consumers need no entry once its records are removed.
                    batches
                        .get(next)
                        .is_some_and(|next| next.offset < aborted.marker)
                });
            }
        }
        Ok(self.next)
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&PartitionSnapshot::V1 {
            start: self.start,
            next: self.next,
            last: self.last,
            fed: self.fed,
            compacted: self.compacted,
        });
        to.write(&(self.producers.states(), &self.open, &self.aborted));
        let batches: Vec<BatchEntry> = self.batches.iter().copied().collect();
        batches
            .chunks(BATCHES_PER_ITEM)
            .for_each(|some| to.write(&some));
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        let PartitionSnapshot::V1 {
            start,
            next,
            last,
            fed,
            compacted,
        } = from.read_required()?;
        let (producers, open, aborted) = from.read_required()?;
        let mut restored = Self {
            start,
            next,
            open,
            aborted,
            fed,
            compacted,
            last,
            ..Self::default()
        };
        restored.producers.restore_states(producers);
        while let Some(some) = from.read::<Vec<BatchEntry>>()? {
            restored.batches.extend(some);
        }
        Ok(restored)
    }

    fn refers_to(&self) -> Option<Position> {
        self.batches.iter().map(|batch| batch.position).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::batch::tests::{batch, transactional};
    use crate::protocol::batch::{TopicRecord, of_records};
    use crate::state::compaction::{CompactedBatch, Compaction};
    use crate::state::producers::PRODUCERS_MAX;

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

    fn offsets(partition: &Partition, from: u64, bytes_max: usize) -> Vec<u64> {
        let found = partition.batches_from(from, u64::MAX, bytes_max).unwrap();
        found.iter().map(|(batch, _)| batch.offset).collect()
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
        assert!(partition.batches_from(5, 5, 1).is_err());
        let (last, bytes) = partition.first_since(6_000, 0).unwrap();
        assert_eq!(
            (last.position, last.part, last.offset),
            (Position(90), 1, 3)
        );
        assert!(bytes.is_some());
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
        assert_eq!(
            partition.batches_from(2, 5, 1),
            Err(KafkaError::OffsetOutOfRange)
        );
        partition
            .apply(Position(9), PartitionUpdate::Trim { below: 100 })
            .unwrap();
        assert_eq!((partition.bounds(), partition.refers_to()), ((6, 6), None));
        assert_eq!(partition.recent_bytes, 0);
    }

    /// KAFKA-5: records count once their transaction is committed, and never if it was aborted.
    #[test]
    fn transactions_hold_back_readers_until_they_end() {
        let mut partition = Partition::default();
        let sent = |epoch, sequence| transactional((7, epoch, sequence), &["a"]);
        let late = Err(KafkaError::InvalidTransactionState);
        assert_eq!(append(&mut partition, 0, sent(0, 0)), late);
        let begin = |epoch| PartitionUpdate::Begin { producer: 7, epoch };
        let end = |epoch, committed| PartitionUpdate::End {
            producer: 7,
            epoch,
            committed,
        };
        let mut apply = |update| partition.apply(Position(1), update).unwrap();
        apply(begin(0));
        assert_eq!(apply(appending(sent(0, 0))), 0);
        assert_eq!(apply(appending(batch(PLAIN, 0, &["b"]))), 1);
        assert_eq!(
            (partition.last_stable_offset(), partition.bounds().1),
            (0, 2)
        );

        assert_eq!(partition.apply(Position(2), end(1, false)), Ok(2));
        assert_eq!(partition.last_stable_offset(), 3);
        assert_eq!(partition.aborted(1, 3), [(7, 0)]);
        assert_eq!(partition.aborted(3, 9), []);
        let fenced = Err(KafkaError::InvalidProducerEpoch);
        assert_eq!(append(&mut partition, 3, sent(0, 1)), fenced);
        assert_eq!(append(&mut partition, 3, sent(1, 0)), late);
        // An end without records leaves no mark.
        partition.apply(Position(4), begin(1)).unwrap();
        assert_eq!(
            append(&mut partition, 5, sent(0, 1)),
            Err(KafkaError::InvalidProducerEpoch)
        );
        assert_eq!(partition.apply(Position(6), end(1, true)), Ok(3));
        assert_eq!(partition.bounds(), (0, 3));
    }

    /// A consumer that begins there would get an error until the transaction ends.
    #[test]
    fn the_last_stable_offset_is_not_below_the_first_record() {
        let mut partition = Partition::default();
        let producer = 7;
        let epoch = 0;
        let mut apply = |update| partition.apply(Position(1), update).unwrap();
        apply(PartitionUpdate::Begin { producer, epoch });
        apply(appending(transactional((7, 0, 0), &["a"])));
        apply(appending(batch(PLAIN, 0, &["b"])));
        apply(PartitionUpdate::Trim { below: 1 });
        assert_eq!(
            (partition.last_stable_offset(), partition.bounds()),
            (1, (1, 2))
        );
    }

    /// A quiet topic must not keep the log of all others.
    #[test]
    fn a_copied_batch_keeps_its_offset_and_frees_the_log() {
        let mut partition = Partition::default();
        for at in 1..4 {
            append(&mut partition, at, batch(PLAIN, 0, &["a"])).unwrap();
        }
        let old = partition.stored_below(Position(3));
        assert_eq!(old.len(), 2);
        // Another front end copies the same ones, and is later.
        for at in [9, 10] {
            for (old, bytes) in &old {
                let copy = old.replaced_by(bytes.clone().unwrap());
                let copied = partition.apply(Position(at), copy);
                assert_eq!(copied.is_ok(), at == 9);
            }
        }
        assert_eq!(partition.refers_to(), Some(Position(3)));
        assert_eq!(offsets(&partition, 0, 1_000), [0, 1, 2]);
        assert_eq!(
            (partition.batches[1].position, partition.batches[1].part),
            (Position(9), 1)
        );
    }

    /// Appends records with these keys and values.
    fn put(partition: &mut Partition, at: u64, all: &[(&str, Option<&str>)]) {
        let bytes = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let records = all.iter().map(|(key, value)| TopicRecord {
            key: Some(bytes(key)),
            value: value.map(bytes),
            time_ms: 100,
            ..TopicRecord::default()
        });
        let batch = of_records(&records.collect::<Vec<_>>());
        append(partition, at, batch).unwrap();
    }

    /// Compacts at a time. Returns the offsets, and their numbers, of the batches that are left.
    fn compact(partition: &mut Partition, now_ms: i64) -> Option<Vec<(u64, u32)>> {
        let rules = CompactionRules {
            lag_min_ms: 0,
            lag_max_ms: i64::MAX,
            dirty_ratio_min: 0.5,
            tombstones_kept_ms: 1_000,
        };
        let due = partition.due_compaction(rules, now_ms)?;
        let mut compaction = Compaction::new(due.tombstones_below, due.last_batch);
        for (place, batch) in partition.batches_below(due.end).0.into_iter().rev() {
            let update = match compaction.compact(place.offset, &batch?, false) {
                CompactedBatch::Same => continue,
                CompactedBatch::Smaller(batch) => place.replaced_by(batch),
                CompactedBatch::Empty => PartitionUpdate::Remove {
                    batches: vec![(place.offset, place.position)],
                },
            };
            partition.apply(Position(9), update).unwrap();
        }
        assert!(compaction.is_complete());
        let done = due.finish(compaction.is_complete(), compaction.first_tombstone());
        partition.apply(Position(9), done).unwrap();
        let kept = partition.batches.iter();
        Some(kept.map(|batch| (batch.offset, batch.records)).collect())
    }

    /// KAFKA-8.
    #[test]
    fn a_compacted_partition_has_the_newest_record_of_each_key() {
        let mut partition = Partition::default();
        let one = Some("1");
        let two = Some("2");
        put(&mut partition, 1, &[("a", one), ("a", two), ("b", one)]);
        put(&mut partition, 2, &[("a", one), ("c", None)]);
        put(&mut partition, 3, &[("b", two)]);
        put(&mut partition, 4, &[("d", None)]);
        // Deletions stay for a while, so that consumers learn of them.
        let kept = Some(vec![(3, 2), (5, 1), (6, 1)]);
        assert_eq!(compact(&mut partition, 5_000), kept);
        assert_eq!(compact(&mut partition, 5_999), None);
        assert_eq!(offsets(&partition, 0, 1_000), [3, 5, 6]);

        put(
            &mut partition,
            10,
            &[("a", two), ("e", Some(&"x".repeat(500)))],
        );
        let kept = Some(vec![(3, 2), (5, 1), (6, 1), (7, 2)]);
        assert_eq!(compact(&mut partition, 5_999), kept);
        put(&mut partition, 11, &[("e", None)]);
        let kept = Some(vec![(5, 1), (7, 1), (9, 1)]);
        assert_eq!(compact(&mut partition, 6_000), kept);
        // The last record stays, even if it is a tombstone.
        assert_eq!(compact(&mut partition, 9_000), None);
        put(&mut partition, 12, &[("f", one)]);
        let kept = Some(vec![(5, 1), (7, 1), (10, 1)]);
        assert_eq!(compact(&mut partition, 9_000), kept);
        assert_eq!(compact(&mut partition, 90_000), None);
        assert_eq!(partition.bounds(), (0, 11));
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
        let below = |age_ms, bytes| partition.old_below(RetentionLimits { age_ms, bytes }, 100);
        assert_eq!(below(None, None), None);
        assert_eq!(below(Some(100), None), None);
        assert_eq!(below(Some(85), None), Some(2));
        assert_eq!(below(Some(0), None), Some(4));
        let one = u64::from(partition.batches[0].bytes);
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
        let below = partition.old_below(RetentionLimits { age_ms, bytes }, 5_000);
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
