//! Finds, reads and locks the records of a share partition for a fetch.

use std::ops::Range;
use std::sync::Arc;

use milonga_store::topics::config::group_settings::{OffsetReset, ShareSettings};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::share::partition::{SharePartition, ShareUpdate};
use milonga_store::topics::partitions::partition::Partition;

use super::handle::ShareHandle;
use crate::state::share::locks::{Acquisition, FetchRoom, OfferedBatches};

/// Reads of one fetch in a partition. Released records may lie far apart.
const READS_MAX: usize = 16;

impl ShareHandle {
    /// Locks records for a member, as far as they are available and its response has room.
    pub(crate) async fn acquire(
        &self,
        member: &Arc<str>,
        room: &mut FetchRoom,
    ) -> Result<Acquisition, KafkaError> {
        let _reading = self.reading.lock().await;
        let mut taken = Acquisition::default();
        let mut outcome = self.lock_records(member, room, &mut taken).await;
        if !taken.skipped.is_empty() {
            let skip = ShareUpdate::Skip(std::mem::take(&mut taken.skipped));
            outcome = outcome.and(self.update(&skip).await);
        }

        // Records that are locked must reach their member, whatever has failed since.
        if taken.batches.is_empty() {
            outcome?;
        }
        Ok(taken)
    }

    /// Fixes the group's first offset in this partition, unless that is done.
    pub(crate) async fn start(&self) -> Result<(), KafkaError> {
        if matches!(self.view.read_local(SharePartition::start), Ok(Some(_)))
            || self.view.read(SharePartition::start).await?.is_some()
        {
            return Ok(());
        }

        let (start, end) = self.source.view.read(Partition::bounds).await?;
        let offset = match (self.name.origin.offset, self.settings().offset_reset) {
            (Some(offset), _) => offset,
            (None, OffsetReset::Earliest) => start,
            (None, OffsetReset::Latest) => end,
            (None, OffsetReset::ByDuration(age)) => {
                let age_ms = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
                let time_ms = self.namespace.clock().wall_ms().saturating_sub(age_ms);
                let found = self
                    .source
                    .first_since(time_ms.cast_signed(), start..end)
                    .await?;
                found.map_or(end, |(offset, _)| offset)
            }
        };
        self.update(&ShareUpdate::Start(offset)).await
    }

    /// The bytes of the batches from the first available record on.
    pub(crate) async fn available_bytes(&self) -> Result<u64, KafkaError> {
        let settings = self.settings();
        let readable = self
            .source
            .readable_offsets(settings.is_read_committed)
            .await?;
        let available = self.decide(&settings, |it| it.available(readable.clone()))?;
        let Some(first) = available.first().map(|it| it.offsets.start) else {
            return Ok(0);
        };

        let summary = self.source.look_up(|it, loaded| {
            let from = it
                .batch_at(first, loaded)?
                .map_or(first, |batch| batch.offset);
            it.index().summarize(from..readable.end, loaded)
        });
        Ok(summary.await?.map_or(0, |it| it.bytes))
    }

    /// Waits for new records, or for the end of a delivery, from this call on.
    pub(crate) fn next_change(&self) -> impl Future<Output = ()> + use<> {
        let mut records = self.source.view.changes();
        let mut progress = self.view.changes();
        async move {
            let followed = tokio::select! {
                biased;
                followed = records.wait() => followed,
                followed = progress.wait() => followed,
            };
            if followed.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    async fn lock_records(
        &self,
        member: &Arc<str>,
        room: &mut FetchRoom,
        taken: &mut Acquisition,
    ) -> Result<(), KafkaError> {
        let settings = self.settings();
        let mut rest = self
            .source
            .readable_offsets(settings.is_read_committed)
            .await?;
        let deleted = self.decide(&settings, |it| it.available(0..rest.start))?;
        taken
            .skipped
            .extend(deleted.into_iter().map(|it| it.offsets));

        for _ in 0..READS_MAX {
            let Some(offered) = self.read_available(&settings, rest.clone(), room).await? else {
                break;
            };
            match self.decide(&settings, |it| it.acquire(member, offered, room, taken))? {
                Some(next) => rest.start = next,
                None => break,
            }
        }
        Ok(())
    }

    /// Reads the batches with the first available records among `offsets`.
    async fn read_available(
        &self,
        settings: &ShareSettings,
        offsets: Range<u64>,
        room: &FetchRoom,
    ) -> Result<Option<OfferedBatches>, KafkaError> {
        let end = offsets.end;
        let Some(wanted) = self.decide(settings, |it| it.next_wanted(offsets, room))? else {
            return Ok(None);
        };

        let from = wanted.start;
        let page = self.source.look_up(|it, loaded| {
            it.attach_cache(&self.source.cache);
            it.batches_from(from, end, room.bytes, loaded)
        });
        // Retention may have deleted them meanwhile.
        let mut page = page.await?.unwrap_or_default();
        let count = page.batches.partition_point(|it| it.offset < wanted.end);
        page.batches.truncate(count.max(1));
        if page.batches.is_empty() {
            return Ok(None);
        }

        let batches = self.source.stored_batches(page.batches).await?;
        Ok(Some(OfferedBatches {
            from,
            batches,
            aborted: page.aborted,
        }))
    }
}
