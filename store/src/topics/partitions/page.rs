//! Pages of a partition's index, and their encoding in the log. Pure.

use bytes::Bytes;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use crate::topics::records::batch::{self, BatchHeader};

/// The place of an update in its partition's stream.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct UpdatePlace {
    /// The position of the record with the update.
    pub position: Position,
    /// Number among the updates of this partition in the record.
    pub part: u16,
}

impl UpdatePlace {
    /// The place of an update that shares its record with no other.
    pub fn at(position: Position) -> Self {
        Self { position, part: 0 }
    }
}

/// A batch, and its place in the log.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BatchEntry {
    /// Offset of its first record.
    pub offset: u64,
    /// The place of the update that holds the batch.
    pub place: UpdatePlace,
    /// The stored size of the batch.
    pub bytes: u32,
    /// The number of offsets that the batch covers.
    pub records: u32,
    /// The time of the newest record, in milliseconds since 1970.
    pub latest_ms: i64,
}

impl BatchEntry {
    /// Creates the entry of a batch whose first record has `offset`.
    pub fn new(offset: u64, place: UpdatePlace, header: &BatchHeader, bytes: usize) -> Self {
        Self {
            offset,
            place,
            bytes: bytes as u32,
            records: header.records,
            latest_ms: header.latest_ms,
        }
    }

    /// The offset after its last record.
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.records.into())
    }

    /// The summary of this batch alone.
    pub fn summary(&self) -> BatchSummary {
        BatchSummary {
            first: self.offset,
            last: self.offset,
            end: self.end(),
            count: 1,
            bytes: self.bytes.into(),
            lowest: self.place.position,
            highest: self.place.position,
            earliest_ms: self.latest_ms,
            latest_ms: self.latest_ms,
        }
    }
}

/// Totals and extremes of one or more consecutive batches.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct BatchSummary {
    /// Offset at which the first batch begins.
    pub first: u64,
    /// Offset at which the last batch begins.
    pub last: u64,
    /// The offset after the last record.
    pub end: u64,
    /// The number of batches.
    pub count: u64,
    /// The stored size of all batches.
    pub bytes: u64,
    /// The lowest position of a batch in the log.
    pub lowest: Position,
    /// The highest position of a batch in the log.
    pub highest: Position,
    /// The earliest time of a batch, where each batch has the time of its newest record.
    pub(crate) earliest_ms: i64,
    /// The time of the newest record, in milliseconds since 1970.
    pub latest_ms: i64,
}

impl BatchSummary {
    /// Summarizes consecutive batches; `None` if there are none.
    pub fn of<'a>(batches: impl IntoIterator<Item = &'a BatchEntry>) -> Option<Self> {
        batches
            .into_iter()
            .map(BatchEntry::summary)
            .reduce(Self::join)
    }

    /// Adds the batches that follow these.
    pub fn join(self, next: Self) -> Self {
        Self {
            first: self.first,
            last: next.last,
            end: next.end,
            count: self.count + next.count,
            bytes: self.bytes + next.bytes,
            lowest: self.lowest.min(next.lowest),
            highest: self.highest.max(next.highest),
            earliest_ms: self.earliest_ms.min(next.earliest_ms),
            latest_ms: self.latest_ms.max(next.latest_ms),
        }
    }

    /// False if no batch has a time in `from_ms..to_ms`. Exact for a single batch.
    pub(crate) fn may_have_time(&self, from_ms: i64, to_ms: i64) -> bool {
        from_ms < to_ms && self.latest_ms >= from_ms && self.earliest_ms < to_ms
    }
}

/// A transaction that was aborted: its records, and the marker at its end.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct AbortedTransaction {
    /// The offset of the abort marker.
    pub marker: u64,
    /// The offset of the transaction's first record.
    pub first: u64,
    /// The id of the producer.
    pub producer: i64,
}

impl AbortedTransaction {
    /// True if a batch belongs to it, or is its marker.
    pub fn has(&self, offset: u64, batch: &[u8]) -> bool {
        (self.first..=self.marker).contains(&offset)
            && BatchHeader::parse(batch)
                .is_some_and(|it| it.is_transactional() && it.producer == self.producer)
    }
}

/// Consecutive batches of a partition, and the aborted transactions among them.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct IndexPage {
    /// The batches, in the order of their offsets.
    pub batches: Vec<BatchEntry>,
    /// In the order of their markers. Each may begin in an earlier page, and end in a later one.
    pub aborted: Vec<AbortedTransaction>,
}

/// An entry as its difference from the one before, which usually takes about ten bytes.
#[derive(Serialize, Deserialize)]
struct PackedEntry {
    gap: u64,
    position_step: i64,
    part: u16,
    bytes: u32,
    records: u32,
    time_step_ms: i64,
}

impl IndexPage {
    /// A page of these batches, with those of the `aborted` transactions that span any of them.
    pub fn new(batches: Vec<BatchEntry>, aborted: &[AbortedTransaction]) -> Self {
        let first = batches.first().map_or(u64::MAX, |it| it.offset);
        let spans_batch = |aborted: &AbortedTransaction| {
            let next = batches.partition_point(|it| it.offset < aborted.first);
            batches
                .get(next)
                .is_some_and(|it| it.offset <= aborted.marker)
        };
        let later = &aborted[aborted.partition_point(|it| it.marker < first)..];
        let aborted = later.iter().copied().filter(spans_batch).collect();
        Self { batches, aborted }
    }

    /// Adds the page that follows this one.
    pub fn extend(&mut self, next: &Self) {
        self.batches.extend(&next.batches);
        self.aborted.extend(&next.aborted);
        self.aborted.sort_unstable();
        self.aborted.dedup();
    }

    /// Forgets the aborts of which only the marker is left, so that a compaction removes that, too.
    /// Earlier pages end at the offset `start`.
    pub fn forget_empty_aborts(&mut self, start: u64) {
        self.aborted.retain(|aborted| {
            let next = self.batches.partition_point(|it| it.offset < aborted.first);
            aborted.first < start
                || self
                    .batches
                    .get(next)
                    .is_some_and(|it| it.offset < aborted.marker)
        });
    }

    /// The batches that end above an offset.
    pub fn batches_from(&self, offset: u64) -> &[BatchEntry] {
        &self.batches[self.batches.partition_point(|it| it.end() <= offset)..]
    }

    /// The batches that begin below an offset.
    pub fn batches_below(&self, offset: u64) -> &[BatchEntry] {
        &self.batches[..self.batches.partition_point(|it| it.offset < offset)]
    }

    /// The batch that takes the place of a lost one. Its offsets stay, so that consumers get to the
    /// end. The marker of an abort is written again: without it, they would discard the producer's
    /// later transactions, too.
    pub fn substitute(&self, lost: &BatchEntry) -> Bytes {
        match self.aborted.iter().find(|it| it.marker == lost.offset) {
            Some(aborted) => batch::marker(aborted.producer, 0, false, lost.latest_ms),
            None => batch::placeholder(lost.records, lost.latest_ms),
        }
    }

    /// Encodes the page for the log or a snapshot.
    pub fn encode(&self) -> Bytes {
        let mut before = (0, 0, 0);
        let pack = |batch: &BatchEntry| {
            let place = batch.place;
            let own = (batch.end(), place.position.0, batch.latest_ms);
            let (end, position, time_ms) = std::mem::replace(&mut before, own);
            PackedEntry {
                gap: batch.offset.wrapping_sub(end),
                position_step: place.position.0.wrapping_sub(position).cast_signed(),
                part: place.part,
                bytes: batch.bytes,
                records: batch.records,
                time_step_ms: batch.latest_ms.wrapping_sub(time_ms),
            }
        };

        let packed: Vec<_> = self.batches.iter().map(pack).collect();
        let encoded = postcard::to_vec(&(packed, &self.aborted));
        encoded.expect("lists of numbers can be encoded").into()
    }

    /// Reads the result of [`IndexPage::encode`]; `None` for other bytes.
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (packed, aborted): (Vec<PackedEntry>, _) = postcard::from_bytes(bytes).ok()?;
        let mut batches: Vec<BatchEntry> = Vec::with_capacity(packed.len());
        for entry in packed {
            let (end, position, time_ms) = batches.last().map_or((0, 0, 0), |it| {
                (it.end(), it.place.position.0, it.latest_ms)
            });
            let position = position.wrapping_add_signed(entry.position_step);
            batches.push(BatchEntry {
                offset: end.checked_add(entry.gap)?,
                place: UpdatePlace {
                    position: Position(position),
                    part: entry.part,
                },
                bytes: entry.bytes,
                records: entry.records,
                latest_ms: time_ms.wrapping_add(entry.time_step_ms),
            });
        }
        Some(Self { batches, aborted })
    }
}
