//! The records of a topic: the batches of its partitions are merged by time, read, and searched.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use memchr::memmem::Finder;
use milonga_objects::PlayError;
use milonga_objects::users::Operation::Read;
use milonga_store::topics::browse::{
    BatchRef, PartitionReader, RecordRef, TopicInfo, UnpackedBatch, read_batches,
};
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::rows::BatchFacts;
use super::topics::OpenNamespace;
use crate::api::error::{Answer, ExploreError};
use crate::api::kafka::{RecordRow, RecordsPage, RecordsQuery};
use crate::api::page::Order;
use crate::inquiry::read_together;
use crate::paging::{SCAN_BYTES_MAX, decode_cursor, encode_cursor, sizes_of};

/// Partitions that are merged. The cursor has an offset for each.
const PARTITIONS_MAX: i32 = 100;
/// Batches that one page examines.
const BATCHES_MAX: usize = 2_000;
/// Batches that are read together, and the bytes after which no more are added.
const READ_BATCHES_MAX: usize = 64;
const READ_BYTES: usize = 1 << 20;

#[derive(Default, Serialize, Deserialize)]
struct RecordCursor {
    is_tail: bool,
    first_partition: u16,
    /// For each partition, the boundary between the offsets that were passed and the others.
    offsets: Vec<u64>,
}

/// The progress in one partition.
#[derive(Default)]
struct PartitionScan {
    number: i32,
    /// The offset of its next record.
    end: u64,
    unread: Range<u64>,
    batches: VecDeque<BatchRef>,
    /// True if `unread` may have further batches.
    has_more: bool,
    /// In a past moment, for a viewer with limits: those of `batches` that still exist (EXPLORE-1).
    kept: Option<BTreeMap<(Position, usize), BatchRef>>,
}

impl PartitionScan {
    async fn hide_deleted(&mut self, mut present: PartitionReader<'_>) -> Result<(), PlayError> {
        let positions = self.batches.iter().map(|batch| batch.place().0).collect();
        let kept = present.batches_at(&positions).await?.into_iter();
        self.kept = Some(kept.map(|batch| (batch.place(), batch)).collect());
        Ok(())
    }

    fn shows(&self, batch: &BatchRef, record: &RecordRef<'_>) -> bool {
        let delta = record.offset_delta();
        let is_kept = self.kept.as_ref().is_none_or(|kept| {
            let present = kept.get(&batch.place());
            present.is_some_and(|present| present.keeps(delta))
        });
        is_kept
            && self
                .unread
                .contains(&batch.offsets().start.saturating_add(delta))
    }
}

/// A page in the making.
struct RecordScan<'a> {
    query: &'a RecordsQuery,
    cursor: RecordCursor,
    search: Option<Finder<'a>>,
    limit: usize,
    bytes_max: usize,
    items: Vec<RecordRow>,
    scanned: u64,
    unreadable: u64,
    bytes: usize,
    batches: usize,
}

impl OpenNamespace<'_> {
    pub(crate) async fn records(&self, query: &RecordsQuery) -> Answer<RecordsPage> {
        let topic = self.find_topic(Read, &query.topic).await?;
        if !self.sees_source(&topic) {
            return Err(ExploreError::Forbidden);
        }

        let mut scan = RecordScan::new(query)?;
        let first = query
            .partition
            .unwrap_or(scan.cursor.first_partition.into());
        if !(0..topic.partitions).contains(&first) {
            return Err(ExploreError::NotFound("partition"));
        }
        let end = query.partition.map_or(topic.partitions, |it| it + 1);
        let numbers = first..end.min(first.saturating_add(PARTITIONS_MAX));

        let opened = numbers
            .clone()
            .enumerate()
            .map(|(rank, it)| self.begin_scan(&topic, it, rank, &scan))
            .collect();
        let mut partitions = read_together(opened).await?;

        while let next @ [_, ..] = &scan.next_batches(&mut partitions)[..] {
            let batches: Vec<_> = next.iter().map(|(_, it)| it).collect();
            for ((rank, batch), stored) in next
                .iter()
                .zip(read_batches(self.inquiry.log(), &batches).await?)
            {
                scan.examine(&mut partitions[*rank], batch, stored.as_deref());
            }
        }
        Ok(scan.finish(&partitions, numbers, end))
    }

    async fn begin_scan(
        &self,
        topic: &TopicInfo,
        number: i32,
        rank: usize,
        scan: &RecordScan<'_>,
    ) -> Answer<PartitionScan> {
        let Some(object) = self.partition(topic, number).await? else {
            return Ok(PartitionScan {
                number,
                ..PartitionScan::default()
            });
        };
        let copy = self.inquiry.open(object).await?;
        let listed = scan
            .list_batches(PartitionReader::new(&copy), number, rank)
            .await;
        drop(copy);
        let mut partition = self.inquiry.check(object, listed).await?;
        if self.inquiry.at.is_some() && !self.inquiry.viewer.sees_all() {
            let present = self.inquiry.open_present(object).await?;
            let hidden = partition.hide_deleted(PartitionReader::new(&present)).await;
            self.inquiry.check(object, hidden).await?;
        }
        Ok(partition)
    }
}

impl<'a> RecordScan<'a> {
    fn new(query: &'a RecordsQuery) -> Answer<Self> {
        let (limit, bytes_max) = sizes_of(query.limit, query.whole);
        Ok(Self {
            query,
            cursor: decode_cursor(query.cursor.as_deref())?.unwrap_or_default(),
            search: query
                .search
                .as_deref()
                .filter(|it| !it.is_empty())
                .map(Finder::new),
            limit,
            bytes_max,
            items: vec![],
            scanned: 0,
            unreadable: 0,
            bytes: 0,
            batches: 0,
        })
    }

    fn is_forward(&self) -> bool {
        self.cursor.is_tail || self.query.order == Order::Oldest
    }

    fn is_full(&self) -> bool {
        self.items.len() == self.limit
            || self.bytes >= SCAN_BYTES_MAX
            || self.batches >= BATCHES_MAX
    }

    async fn list_batches(
        &self,
        mut reader: PartitionReader<'_>,
        number: i32,
        rank: usize,
    ) -> Result<PartitionScan, PlayError> {
        let kept = reader.info().offsets;
        let is_forward = self.is_forward();
        let boundary = match (
            self.cursor.offsets.get(rank),
            self.query.offset,
            self.query.time_ms,
        ) {
            (Some(offset), ..) => *offset,
            // The partition is newer than the cursor.
            _ if self.cursor.is_tail => 0,
            (_, Some(offset), _) => offset.saturating_add((!is_forward).into()),
            (_, _, Some(time_ms)) if is_forward => reader
                .first_since(time_ms)
                .await?
                .map_or(kept.end, |it| it.start),
            (_, _, Some(time_ms)) => reader
                .first_since(time_ms.saturating_add(1))
                .await?
                .map_or(kept.end, |it| it.end),
            _ if is_forward => 0,
            _ => kept.end,
        };

        let boundary = boundary.max(kept.start).min(kept.end);
        let unread = if is_forward {
            boundary..kept.end
        } else {
            kept.start..boundary
        };

        // Every other batch may be the marker of a transaction.
        let count = self
            .search
            .as_ref()
            .map_or(2 * self.limit + 2, |_| BATCHES_MAX);
        let batches = reader.batches(unread.clone(), is_forward, count).await?;
        let mut scan = PartitionScan {
            number,
            end: kept.end,
            unread,
            has_more: batches.len() == count,
            batches: batches.into(),
            kept: None,
        };

        // A compaction leaves offsets without a batch.
        match scan.batches.back().map(BatchRef::offsets) {
            _ if scan.has_more => {}
            Some(last) if is_forward => scan.unread.end = last.end,
            Some(last) => scan.unread.start = last.start.max(kept.start),
            None => scan.unread = boundary..boundary,
        }
        Ok(scan)
    }

    /// Takes the batches for one read, each with the rank of its partition.
    fn next_batches(&self, partitions: &mut [PartitionScan]) -> Vec<(usize, BatchRef)> {
        let mut next = vec![];
        let mut bytes = 0;
        while !self.is_full() && next.len() < READ_BATCHES_MAX && bytes < READ_BYTES {
            // The next batch of such a partition may come before all that are listed.
            if partitions
                .iter()
                .any(|it| it.has_more && it.batches.is_empty())
            {
                break;
            }

            let heads = partitions.iter().enumerate().filter_map(|(rank, it)| {
                it.batches
                    .front()
                    .map(|head| (head.time_ms(), head.place(), rank))
            });
            let Some((.., rank)) = (if self.is_forward() {
                heads.min()
            } else {
                heads.max()
            }) else {
                break;
            };

            let batch = partitions[rank].batches.pop_front().expect("it has a head");
            bytes += batch.bytes();
            next.push((rank, batch));
        }
        next
    }

    /// Passes the records of a batch until the page is full.
    fn examine(
        &mut self,
        partition: &mut PartitionScan,
        indexed: &BatchRef,
        stored: Option<&[u8]>,
    ) {
        if self.is_full() {
            return;
        }

        let offsets = indexed.offsets();
        let batch = stored.and_then(UnpackedBatch::new);
        self.batches += 1;
        let Some((batch, mut records)) = batch.as_ref().and_then(|it| Some((it, it.records()?)))
        else {
            self.unreadable += 1;
            // The attempt may have decompressed as much as a batch can have.
            self.bytes += stored.map_or(0, |_| SCAN_BYTES_MAX / 4);
            return self.pass(partition, offsets);
        };

        self.bytes += batch.bytes().max(indexed.bytes());
        let facts = BatchFacts {
            batch,
            topic: &self.query.topic,
            partition: partition.number,
            position: indexed.place().0,
            offset: Some(offsets.start),
            indexed: Some(indexed),
        };

        let offset_of =
            |record: &RecordRef<'_>| offsets.start.saturating_add(record.offset_delta());
        records.retain(|record| partition.shows(indexed, record));
        if !self.is_forward() {
            records.reverse();
        }

        for record in &records {
            if self.items.len() == self.limit {
                return;
            }
            self.scanned += 1;
            if self.matches(record) {
                self.items.push(facts.row(record, self.bytes_max));
            }
            self.pass(partition, offset_of(record)..offset_of(record) + 1);
        }
        self.pass(partition, offsets);
    }

    fn pass(&self, partition: &mut PartitionScan, offsets: Range<u64>) {
        if self.is_forward() {
            partition.unread.start = offsets.end;
        } else {
            partition.unread.end = offsets.start;
        }
    }

    fn matches(&self, record: &RecordRef<'_>) -> bool {
        let is_in_time = self
            .query
            .time_ms
            .is_none_or(|time_ms| match self.query.order {
                Order::Oldest => record.time_ms() >= time_ms,
                Order::Newest => record.time_ms() <= time_ms || self.cursor.is_tail,
            });
        let headers = record
            .headers()
            .flat_map(|(name, value)| [Some(name), value]);
        let mut texts = [record.key(), record.value()]
            .into_iter()
            .chain(headers)
            .flatten();
        is_in_time
            && self
                .search
                .as_ref()
                .is_none_or(|search| texts.any(|it| search.find(it).is_some()))
    }

    /// The query's partitions end at `end`.
    fn finish(self, partitions: &[PartitionScan], numbers: Range<i32>, end: i32) -> RecordsPage {
        let is_forward = self.is_forward();
        let cursor = |is_tail, backward: fn(&PartitionScan) -> u64| {
            let offsets = partitions.iter().map(|it| {
                if is_forward {
                    it.unread.start
                } else {
                    backward(it)
                }
            });
            encode_cursor(&RecordCursor {
                is_tail,
                offsets: offsets.collect(),
                ..self.cursor
            })
        };

        let next = if partitions.iter().any(|it| !it.unread.is_empty()) {
            Some(cursor(self.cursor.is_tail, |it| it.unread.end))
        } else {
            let following = u16::try_from(numbers.end)
                .ok()
                .filter(|_| numbers.end < end && !self.cursor.is_tail);
            following.map(|first_partition| {
                encode_cursor(&RecordCursor {
                    first_partition,
                    ..RecordCursor::default()
                })
            })
        };

        RecordsPage {
            next,
            tail: cursor(true, |it| it.end),
            items: self.items,
            partitions: numbers,
            scanned: self.scanned,
            unreadable: self.unreadable,
        }
    }
}
