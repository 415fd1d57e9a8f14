//! The first records of the Kafka transactions that a page's entries commit.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use milonga_objects::users::Operation::Read;
use milonga_objects::users::ResourceKind;
use milonga_store::topics::browse::{
    BatchList, PartitionReader, UnpackedBatch, committing_producer, read_batches,
};
use milonga_wire::StreamId;

use super::replay::ScannedEntry;
use crate::api::error::Answer;
use crate::api::kafka::RecordRow;
use crate::decode::outcomes::{ObjectOutcome, ObjectOutcomes};
use crate::inquiry::Inquiry;
use crate::kafka::rows::BatchFacts;
use crate::names::{NamedObject, ObjectScope};
use crate::paging::{SCAN_BYTES_MAX, VALUE_BYTES_MAX};

/// Records that are shown of a commit in one partition, and batches that are searched for them.
const RECORDS_MAX: usize = 5;
const BATCHES_MAX: usize = 32;
/// Least bytes that a read is charged, so that a page makes at most 512 reads.
const READ_BYTES_MIN: usize = SCAN_BYTES_MAX / 512;

/// A committed transaction in one partition.
struct PartitionCommit<'a> {
    object: &'a NamedObject,
    topic: &'a str,
    partition: i32,
    producer: i64,
    /// Other producers' records may lie among its own.
    offsets: Range<u64>,
}

impl Inquiry {
    /// Adds the records to `outcomes`. `readable` has the partitions that AUTH-14 allows.
    pub(super) async fn find_committed(
        &self,
        entries: &[ScannedEntry],
        readable: &BTreeSet<StreamId>,
        outcomes: &mut ObjectOutcomes,
    ) {
        let mut bytes = 0;
        for (entry, content) in entries {
            let Some(content) = content else { continue };
            let mut parts = BTreeMap::new();
            for write in &content.writes {
                let part = *parts
                    .entry(write.stream)
                    .and_modify(|it| *it += 1)
                    .or_insert(0);
                if bytes < SCAN_BYTES_MAX
                    && (self.viewer.sees_all() || readable.contains(&write.stream))
                    && let Some(update) = &write.update
                    && let Some(Ok(known)) = outcomes.get_mut(&(entry.position, write.stream))
                    && let Some(commit) = self.readable_commit(write.stream, update, part, known)
                    // After an error, the commit is shown without its records.
                    && let Ok(rows) = self.read_committed(&commit, &mut bytes).await
                {
                    known.committed.insert(part, rows);
                }
            }
        }
    }

    /// `None` unless the update has committed records that the viewer may read (EXPLORE-1).
    fn readable_commit(
        &self,
        stream: StreamId,
        update: &[u8],
        part: usize,
        known: &ObjectOutcome,
    ) -> Option<PartitionCommit<'_>> {
        let object = self.names.fed_by(stream)?;
        let ObjectScope::Topic {
            topic, partition, ..
        } = &object.scope
        else {
            return None;
        };
        if !self
            .viewer
            .within(object)?
            .may(Read, ResourceKind::Topic, topic)
        {
            return None;
        }

        let marker = known.batches.iter().find(|it| it.place().1 == part)?;
        Some(PartitionCommit {
            object,
            topic,
            partition: (*partition)?,
            producer: committing_producer(update)?,
            offsets: known.observations.get(part)?.number?..marker.offsets().start,
        })
    }

    /// The first offset that the partition keeps, and the first batches of a commit from there on.
    async fn list_committed(&self, commit: &PartitionCommit<'_>) -> Answer<(u64, BatchList)> {
        let copy = self.open_present(commit.object).await?;
        let mut reader = PartitionReader::new(&copy);
        let start = reader.info().offsets.start;
        let offsets = commit.offsets.start.max(start)..commit.offsets.end;
        Ok((start, reader.batches(offsets, true, BATCHES_MAX).await?))
    }

    /// Adds its cost to `bytes` (EXPLORE-4).
    async fn read_committed(
        &self,
        commit: &PartitionCommit<'_>,
        bytes: &mut usize,
    ) -> Answer<Vec<RecordRow>> {
        *bytes += READ_BYTES_MIN;
        let (start, batches) = self.list_committed(commit).await?;
        let mut rows = vec![];
        for indexed in &batches {
            if rows.len() == RECORDS_MAX || *bytes >= SCAN_BYTES_MAX {
                break;
            }

            let stored = read_batches(self.log(), &[indexed]).await?.pop().flatten();
            let Some(batch) = stored.as_deref().and_then(UnpackedBatch::new) else {
                *bytes += SCAN_BYTES_MAX / 4;
                continue;
            };
            *bytes += batch.bytes().max(indexed.bytes()).max(READ_BYTES_MIN);
            if batch.transactional_producer() != Some(commit.producer) {
                continue;
            }

            let offset = indexed.offsets().start;
            let facts = BatchFacts {
                batch: &batch,
                topic: commit.topic,
                partition: commit.partition,
                position: indexed.place().0,
                offset: Some(offset),
                indexed: Some(indexed),
            };
            let mut records = batch.records().unwrap_or_default();
            records.retain(|it| offset.saturating_add(it.offset_delta()) >= start);
            records.truncate(RECORDS_MAX - rows.len());
            rows.extend(records.iter().map(|it| facts.row(it, VALUE_BYTES_MAX)));
        }
        Ok(rows)
    }
}
