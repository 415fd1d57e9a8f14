//! The batches of a partition, found by offset, time or position, and their records.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use milonga_client::Log;
use milonga_objects::PlayError;
use milonga_objects::inspect::{ObjectCopy, read_updates};
use milonga_wire::{Position, StreamId};

use crate::topics::groups::share::partition::SharePartition;
use crate::topics::partitions::index::{LoadedPages, Lookup, MissingPage};
use crate::topics::partitions::page::{AbortedTransaction, BatchEntry, IndexPage, UpdatePlace};
use crate::topics::partitions::partition::{Partition, PartitionUpdate};
use crate::topics::records::batch::{self, BatchHeader, KeyedRecord};

/// Pages of the index that a search for positions reads.
const SEARCHED_PAGES_MAX: usize = 8;

/// The offsets and the size of a partition.
#[derive(Clone, Debug, Default)]
pub struct PartitionInfo {
    /// The offsets that are kept.
    pub offsets: Range<u64>,
    /// The offset below which all transactions have ended.
    pub stable: u64,
    /// The bytes of its batches.
    pub bytes: u64,
}

/// The state of the transaction of a batch.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum BatchState {
    /// It has no marker yet.
    Open,
    /// It was committed.
    Committed,
    /// It was aborted.
    Aborted,
}

/// A batch in the index of a partition.
#[derive(Clone, Debug)]
pub struct BatchRef {
    stream: StreamId,
    entry: BatchEntry,
    /// The first offset that its partition keeps.
    start: u64,
    transactions: Arc<UncommittedOffsets>,
}

#[derive(Debug)]
struct UncommittedOffsets {
    aborted: Vec<AbortedTransaction>,
    open: BTreeMap<i64, u64>,
}

impl BatchRef {
    /// The offsets that it covers.
    pub fn offsets(&self) -> Range<u64> {
        self.entry.offset..self.entry.end()
    }

    /// True if the record with this distance from the batch's first offset is not deleted.
    pub fn keeps(&self, offset_delta: u64) -> bool {
        self.entry.offset.saturating_add(offset_delta) >= self.start
    }

    /// Its position, and its number among the partition's updates there.
    pub fn place(&self) -> (Position, usize) {
        (self.entry.place.position, self.entry.place.part.into())
    }

    /// The time of its newest record.
    pub fn time_ms(&self) -> i64 {
        self.entry.latest_ms
    }

    /// Its stored size.
    pub fn bytes(&self) -> usize {
        self.entry.bytes as usize
    }

    /// The state of its transaction, given the [`UnpackedBatch::transactional_producer`].
    pub fn state(&self, producer: i64) -> BatchState {
        let UncommittedOffsets { aborted, open } = &*self.transactions;
        let offset = self.entry.offset;
        if open.get(&producer).is_some_and(|first| *first <= offset) {
            BatchState::Open
        } else if aborted
            .iter()
            .any(|it| it.producer == producer && (it.first..it.marker).contains(&offset))
        {
            BatchState::Aborted
        } else {
            BatchState::Committed
        }
    }
}

/// Batches in the order of reading.
pub type BatchList = Vec<BatchRef>;

/// Reads the copy of a partition, and the pages of its index.
pub struct PartitionReader<'a> {
    copy: &'a ObjectCopy,
    pages: LoadedPages,
}

impl<'a> PartitionReader<'a> {
    /// `copy` must be that of a partition.
    pub fn new(copy: &'a ObjectCopy) -> Self {
        Self {
            copy,
            pages: LoadedPages::default(),
        }
    }

    /// Its offsets and size.
    pub fn info(&self) -> PartitionInfo {
        self.copy.read(|it: &Partition| PartitionInfo {
            offsets: it.bounds().0..it.bounds().1,
            stable: it.last_stable_offset(),
            bytes: it.index().bytes(),
        })
    }

    /// The offsets of the first batch with a record at or after a time.
    ///
    /// # Errors
    /// [`PlayError`] if a page of the index cannot be read.
    pub async fn first_since(&mut self, time_ms: i64) -> Result<Option<Range<u64>>, PlayError> {
        let found = self.look_up(|it, pages| it.first_since(time_ms, it.bounds().0, pages));
        Ok(found.await?.map(|it| it.offset..it.end()))
    }

    /// The first or the last `count` batches with some of `offsets`; the last ones in reverse.
    ///
    /// # Errors
    /// [`PlayError`] if a page of the index cannot be read.
    pub async fn batches(
        &mut self,
        mut offsets: Range<u64>,
        is_forward: bool,
        count: usize,
    ) -> Result<BatchList, PlayError> {
        let stream = self.copy.stream();
        let mut all = vec![];
        while all.len() < count && !offsets.is_empty() {
            let next = self.look_up(|it, pages| {
                let last = if is_forward {
                    None
                } else {
                    it.index().find_last(offsets.end, |_| true, pages)?
                };
                let page = it
                    .index()
                    .page_from(last.map_or(offsets.start, |it| it.offset), pages)?;
                let wanted = list(stream, it, page, |it| {
                    it.offset < offsets.end && it.end() > offsets.start
                });
                let left = count - all.len();
                Ok::<BatchList, _>(if is_forward {
                    wanted.take(left).collect()
                } else {
                    wanted.rev().take(left).collect()
                })
            });

            let next = next.await?;
            match next.last() {
                Some(last) if is_forward => offsets.start = last.offsets().end,
                Some(last) => offsets.end = last.offsets().start,
                None => break,
            }
            all.extend(next);
        }

        Ok(all)
    }

    /// The batches at these positions that the index still has, as far as a few pages tell.
    ///
    /// # Errors
    /// [`PlayError`] if a page of the index cannot be read.
    pub async fn batches_at(
        &mut self,
        positions: &BTreeSet<Position>,
    ) -> Result<BatchList, PlayError> {
        let stream = self.copy.stream();
        let found = self.look_up(|it, pages| {
            let is_wanted = |it: &BatchEntry| positions.contains(&it.place.position);
            let tail = it.index().page_from(u64::MAX, pages)?;
            let mut found: BatchList = list(stream, it, tail, is_wanted).collect();

            let near = it.index().pages().iter().filter(|page| {
                positions
                    .range(page.batches.lowest..)
                    .next()
                    .is_some_and(|it| *it <= page.batches.highest)
            });
            for page in near.take(SEARCHED_PAGES_MAX) {
                found.extend(list(stream, it, pages.get(page)?, is_wanted));
            }
            Ok(found)
        });
        found.await
    }

    async fn look_up<T>(
        &mut self,
        lookup: impl Fn(&Partition, &LoadedPages) -> Lookup<T>,
    ) -> Result<T, PlayError> {
        loop {
            let name = match self.copy.read(|it| lookup(it, &self.pages)) {
                Ok(found) => return Ok(found),
                Err(MissingPage(name)) => name,
            };

            let log = &self.copy.log().with_archive_reads(true);
            let entry = log.read(name.place.position).await?;
            let page = match update_at(
                &read_updates(log, self.copy.stream(), &entry).await?,
                name.place,
            ) {
                Some(PartitionUpdate::Page { page, .. }) => IndexPage::decode(&page),
                Some(_) | None => None,
            };
            self.pages
                .insert(&name, page.ok_or(PlayError::Trimmed(entry.position))?);
        }
    }
}

fn list(
    stream: StreamId,
    partition: &Partition,
    page: &IndexPage,
    is_wanted: impl Fn(&BatchEntry) -> bool,
) -> impl DoubleEndedIterator<Item = BatchRef> {
    let transactions = Arc::new(UncommittedOffsets {
        aborted: page.aborted.clone(),
        open: partition.open_offsets(),
    });
    let start = partition.bounds().0;
    let wanted = page.batches.iter().copied().filter(is_wanted);
    wanted.map(move |entry| BatchRef {
        stream,
        entry,
        start,
        transactions: transactions.clone(),
    })
}

fn update_at(updates: &[Bytes], place: UpdatePlace) -> Option<PartitionUpdate> {
    postcard::from_bytes(updates.get(usize::from(place.part))?).ok()
}

/// Reads batches of any partitions; `None` for one that was trimmed or declared lost.
///
/// # Errors
/// [`PlayError`].
pub async fn read_batches(
    log: &Log,
    batches: &[&BatchRef],
) -> Result<Vec<Option<Bytes>>, PlayError> {
    /// Bytes that are read at a time. The record of a transaction may be far larger than its batch.
    const HELD_BYTES: usize = 8 << 20;

    let positions: BTreeSet<_> = batches.iter().map(|it| it.place().0).collect();
    let mut found = vec![None; batches.len()];

    let log = &log.with_archive_reads(true);
    let positions = Vec::from_iter(positions);
    let mut rest = &positions[..];
    while !rest.is_empty() {
        let entries = log.read_first_of(rest, HELD_BYTES).await?;
        rest = &rest[entries.len()..];

        for entry in entries {
            for (batch, found) in batches.iter().zip(&mut found) {
                if batch.place().0 == entry.position {
                    let updates = read_updates(log, batch.stream, &entry).await?;
                    *found = update_at(&updates, batch.entry.place)
                        .and_then(|it| it.batch(batch.time_ms()));
                }
            }
        }
    }
    Ok(found)
}

/// The start offset of a share group, and its lag among `offsets`, from a copy of its progress.
pub fn share_progress(copy: &ObjectCopy, offsets: Range<u64>) -> Option<(u64, u64)> {
    copy.read(|it: &SharePartition| Some((it.start()?, it.lag(offsets))))
}

/// A batch, decompressed.
pub struct UnpackedBatch {
    header: BatchHeader,
    records: Vec<u8>,
}

impl UnpackedBatch {
    /// `None` if the batch is malformed, or has more than 16 MiB when decompressed.
    pub fn new(batch: &[u8]) -> Option<Self> {
        Some(Self {
            header: BatchHeader::parse(batch)?,
            records: batch::unpack(batch)?,
        })
    }

    /// Its decompressed size.
    pub fn bytes(&self) -> usize {
        self.records.len()
    }

    /// Kafka's name for its compression.
    pub fn compression(&self) -> &'static str {
        self.header.compression_name()
    }

    /// The id of its producer, if it belongs to a transaction.
    pub fn transactional_producer(&self) -> Option<i64> {
        self.header
            .is_transactional()
            .then_some(self.header.producer)
    }

    /// Its records; `None` if they are malformed. The marker of a transaction has none.
    pub fn records(&self) -> Option<Vec<RecordRef<'_>>> {
        if self.header.is_control() {
            return Some(vec![]);
        }
        let records = batch::keyed_records(&self.header, &self.records)?;
        Some(records.into_iter().map(RecordRef).collect())
    }
}

/// A record of an [`UnpackedBatch`].
#[derive(Clone, Copy)]
pub struct RecordRef<'a>(KeyedRecord<'a>);

impl<'a> RecordRef<'a> {
    /// The distance of its offset from that of its batch.
    pub fn offset_delta(&self) -> u64 {
        self.0.number.into()
    }

    /// Its time, in milliseconds since 1970.
    pub fn time_ms(&self) -> i64 {
        self.0.time_ms
    }

    /// Its key.
    pub fn key(&self) -> Option<&'a [u8]> {
        self.0.key
    }

    /// Its value.
    pub fn value(&self) -> Option<&'a [u8]> {
        self.0.value
    }

    /// The names and values of its headers.
    pub fn headers(&self) -> impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)> {
        self.0.headers()
    }
}
