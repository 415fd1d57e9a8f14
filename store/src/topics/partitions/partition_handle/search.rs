//! Finds the ends of a partition, and records by their time.

use std::ops::Range;

use super::PartitionHandle;
use crate::topics::error::KafkaError;
use crate::topics::partitions::page::BatchEntry;
use crate::topics::records::batch;

/// The offset of a record, and its time.
pub type TimedOffset = (u64, i64);

impl PartitionHandle {
    /// The offsets that a consumer with this isolation level may read, by this front end's copy.
    ///
    /// # Errors
    /// [`KafkaError::NotReadable`].
    pub async fn readable_offsets(&self, read_committed: bool) -> Result<Range<u64>, KafkaError> {
        let (start, next, stable) = self
            .look_up(|it, _| {
                let (start, next) = it.bounds();
                Ok((start, next, it.last_stable_offset()))
            })
            .await?;
        Ok(start..if read_committed { stable } else { next })
    }

    /// The first record at or after a time.
    ///
    /// # Errors
    /// [`KafkaError::NotReadable`] if the index or a batch cannot be read.
    pub async fn first_since(
        &self,
        time_ms: i64,
        readable: Range<u64>,
    ) -> Result<Option<TimedOffset>, KafkaError> {
        let search = |batch: &[u8], from| batch::first_since(batch, time_ms, from);
        let mut from = readable.start;
        while let Some(entry) = self
            .look_up(|it, loaded| it.first_since(time_ms, from, loaded))
            .await?
        {
            if let Some(found) = self.search_batch(entry, from, search).await? {
                return Ok(Some(found).filter(|(offset, _)| readable.contains(offset)));
            }
            from = entry.end();
        }
        Ok(None)
    }

    /// The first of the records with the greatest time.
    ///
    /// # Errors
    /// [`KafkaError::NotReadable`] if the index or a batch cannot be read.
    pub async fn newest(&self, readable: Range<u64>) -> Result<Option<TimedOffset>, KafkaError> {
        let candidates = self
            .look_up(|it, loaded| it.index().newest_batches(readable.clone(), loaded))
            .await?;
        let mut newest: Option<TimedOffset> = None;
        for entry in candidates {
            let found = self
                .search_batch(entry, readable.start, batch::newest)
                .await?;
            let known_ms = newest.map_or(-1, |(_, time_ms)| time_ms);
            newest = found.filter(|(_, time_ms)| *time_ms > known_ms).or(newest);
        }
        Ok(newest)
    }

    /// Reads a batch, and searches its records from the offset `from` on.
    async fn search_batch(
        &self,
        entry: BatchEntry,
        from: u64,
        search: impl Fn(&[u8], u32) -> Option<(u32, i64)>,
    ) -> Result<Option<TimedOffset>, KafkaError> {
        let (_, batch) = self.stored_batches(vec![entry]).await?.remove(0);
        // Decompression may take milliseconds, and a request may name many partitions.
        tokio::task::yield_now().await;
        let deleted = u32::try_from(from.saturating_sub(entry.offset)).unwrap_or(u32::MAX);
        let found = search(&batch, deleted);
        Ok(found.map(|(number, time_ms)| (entry.offset + u64::from(number), time_ms)))
    }
}
