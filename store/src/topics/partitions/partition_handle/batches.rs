//! Reads the batches that the index of a partition has listed, from the cache, the log units or the
//! archive.
//!
//! The small batches of many partitions lie side by side in the log. Read together, they take few
//! requests, and their log units few system calls.

use std::time::Duration;

use bytes::Bytes;
use milonga_client::{Entry, EntryKind};

use super::PartitionHandle;
use super::offloaded::ARCHIVE_WAIT;
use crate::topics::error::KafkaError;
use crate::topics::partitions::page::BatchEntry;
use crate::topics::partitions::partition::PartitionUpdate;

/// The record of a transaction may be far larger than its batch. A read holds about this much
/// beyond its batches at a time, and ends early once it has passed over the second amount.
const EXCESS_HELD_BYTES: usize = 1 << 20;
const EXCESS_READ_BYTES: usize = 8 << 20;
/// Most bytes of records that one step takes, and that a cancellation can waste.
const STEP_BYTES_MAX: usize = 4 << 20;
/// Larger batches gain more from reads at the same time than from a common one.
const SMALL_BATCH_BYTES: usize = 16 << 10;

/// Batches of one partition, and the bytes of those that were read so far.
pub struct BatchRead<'a> {
    partition: &'a PartitionHandle,
    batches: Vec<(BatchEntry, Option<Bytes>)>,
    is_caching: bool,
}

/// A batch that has yet to be read.
struct MissingBatch<'a> {
    partition: &'a PartitionHandle,
    listed: &'a BatchEntry,
    bytes: &'a mut Option<Bytes>,
    is_caching: bool,
}

impl PartitionHandle {
    /// The bytes of batches, as their producers sent them. Ends early where one cannot be read now,
    /// or if their records have much other content.
    ///
    /// # Errors
    /// [`KafkaError::NotReadable`] if there is no first batch, or it cannot be read. For one in the
    /// archive, those of [`PartitionHandle::look_up`].
    pub async fn stored_batches(
        &self,
        found: Vec<BatchEntry>,
    ) -> Result<Vec<(BatchEntry, Bytes)>, KafkaError> {
        BatchRead::begin(self, found).finish(ARCHIVE_WAIT).await
    }
}

impl<'a> BatchRead<'a> {
    /// Takes from the cache what that has of the batches.
    pub fn begin(partition: &'a PartitionHandle, found: Vec<BatchEntry>) -> Self {
        let batches = found
            .into_iter()
            .map(|it| (it, partition.cache.get(it.place)))
            .collect();
        Self {
            partition,
            batches,
            is_caching: false,
        }
    }

    /// Puts the small batches that it reads into the cache, for other consumers. A large one costs
    /// little more from the page cache of a log unit.
    #[must_use]
    pub fn caching(mut self) -> Self {
        self.is_caching = true;
        self
    }

    /// Reads for all partitions with small batches at once. What an error or a cancellation leaves
    /// out is left to [`BatchRead::finish`], so one partition cannot fail the others.
    pub async fn read_together(mut reads: Vec<&mut Self>) {
        reads.retain(|read| {
            let bytes: usize = read.batches.iter().map(|(it, _)| it.bytes as usize).sum();
            bytes < read.batches.len() * SMALL_BATCH_BYTES
        });
        if reads.len() > 1 {
            let mut missing: Vec<_> = reads.into_iter().flat_map(Self::missing).collect();
            // All up to the first one is read at any cost.
            missing.sort_by_key(|it| it.listed.place.position);
            let _ = read_missing(missing, None).await;
        }
    }

    /// Returns what [`PartitionHandle::stored_batches`] does, and waits this long for the archive.
    ///
    /// # Errors
    /// The same. After [`KafkaError::ArchiveLate`], it can be called again.
    pub async fn finish(&mut self, wait: Duration) -> Result<Vec<(BatchEntry, Bytes)>, KafkaError> {
        let read = read_missing(self.missing(), Some(wait)).await;

        let batches = self.batches.iter_mut();
        let stored = batches.map_while(|(listed, bytes)| Some((*listed, bytes.take()?)));
        let stored: Vec<_> = stored.collect();
        if stored.is_empty() {
            return read.and(Err(KafkaError::NotReadable));
        }
        Ok(stored)
    }

    fn missing(&mut self) -> Vec<MissingBatch<'_>> {
        let partition = self.partition;
        let missing = self.batches.iter_mut().filter(|(_, bytes)| bytes.is_none());
        missing
            .map(|(listed, bytes)| MissingBatch {
                partition,
                listed,
                bytes,
                is_caching: self.is_caching,
            })
            .collect()
    }
}

/// Fills in the batches that can be read. If their records have much other content, any but the
/// first may be left out. With a time to `wait` for the archive, all must be of one partition;
/// without, it leaves out those that the units have dropped.
async fn read_missing(
    mut missing: Vec<MissingBatch<'_>>,
    wait: Option<Duration>,
) -> Result<(), KafkaError> {
    let Some(&MissingBatch {
        partition,
        listed: first,
        ..
    }) = missing.first()
    else {
        return Ok(());
    };
    let bytes_wanted: usize = missing.iter().map(|it| it.listed.bytes as usize).sum();
    missing.sort_by_key(|it| it.listed.place.position);
    let mut positions: Vec<_> = missing.iter().map(|it| it.listed.place.position).collect();
    positions.dedup();

    let step_bytes = (bytes_wanted + EXCESS_HELD_BYTES).min(STEP_BYTES_MAX);
    let mut rest = &positions[..];
    let mut missing = &mut missing[..];
    let mut bytes = 0;
    while let Some(&next) = rest.first()
        && (next <= first.place.position || bytes < bytes_wanted + EXCESS_READ_BYTES)
    {
        let read = partition.view.log().read_first_of(rest, step_bytes);
        let mut entries = read.await.map_err(|_| KafkaError::NotReadable)?;

        // Once it has a batch, it takes only what the archiver has at hand.
        let wait = wait.map(|it| {
            if next <= first.place.position {
                it
            } else {
                Duration::ZERO
            }
        });
        let mut archive_wait = None;
        if let Some(wait) = wait {
            archive_wait = (entries[0].kind == EntryKind::Collected).then_some(wait);
            Box::pin(partition.replace_tombstones(&mut entries, wait)).await?;
        }
        rest = &rest[entries.len()..];

        for entry in entries {
            bytes += entry.payload().map_or(0, Bytes::len);
            let count = missing
                .iter()
                .take_while(|it| it.listed.place.position == entry.position)
                .count();
            let (here, later) = missing.split_at_mut(count);
            missing = later;
            if let [only] = here
                && let Some(batch) = only.appended_in(&entry)
            {
                only.fill(batch);
            } else if wait.is_some() || entry.kind != EntryKind::Collected {
                Box::pin(decode_batches(here, &entry, archive_wait)).await?;
            }
        }
    }
    Ok(())
}

/// Fills in batches from a record of any kind. Those of one partition must be adjacent. A record
/// from the archive comes with the time to wait for that.
async fn decode_batches(
    missing: &mut [MissingBatch<'_>],
    entry: &Entry,
    archive_wait: Option<Duration>,
) -> Result<(), KafkaError> {
    let mut decoded_for = None;
    let mut updates = vec![];
    for wanted in missing {
        let MissingBatch {
            partition, listed, ..
        } = *wanted;
        let stream = partition.view.stream();
        if decoded_for.replace(stream) != Some(stream) {
            updates = match archive_wait {
                Some(wait) => partition.offloaded_updates(entry, wait).await?,
                None => partition.readable_updates(entry).await?,
            };
        }
        let update = updates.get(usize::from(listed.place.part));
        if let Some(batch) = update.and_then(|it| it.batch(listed.latest_ms)) {
            wanted.fill(batch);
        }
    }
    Ok(())
}

impl MissingBatch<'_> {
    fn fill(&mut self, batch: Bytes) {
        if self.is_caching && batch.len() < SMALL_BATCH_BYTES {
            self.partition
                .cache
                .insert(self.listed.place, batch.clone());
        }
        *self.bytes = Some(batch);
    }

    /// The batch, if `entry` has nothing else, as from a producer.
    fn appended_in(&self, entry: &Entry) -> Option<Bytes> {
        let update: PartitionUpdate<&[u8]> = self.partition.view.plain_update_at(entry)?;
        let (PartitionUpdate::Append { batch, .. }, 0) = (update, self.listed.place.part) else {
            return None;
        };

        // A small batch would keep all the other records of its reply in memory.
        Some(if batch.len() < SMALL_BATCH_BYTES {
            Bytes::copy_from_slice(batch)
        } else {
            entry.payload()?.slice_ref(batch)
        })
    }
}
