//! The batches of a partition that only the archive has.
//!
//! They stay in the index like all others. A read that finds a tombstone at the units asks the
//! archive for that position.

use std::time::Duration;

use futures_util::FutureExt;
use milonga_client::{Entry, EntryKind, Unavailable};
use milonga_host::BoxFuture;
use milonga_objects::PlayError;
use milonga_wire::Position;

use super::PartitionHandle;
use crate::topics::error::KafkaError;
use crate::topics::partitions::index::MissingPage;
use crate::topics::partitions::partition::{Partition, PartitionUpdate};

/// The time for which a read waits for the archive, unless its caller has another. What comes later
/// is kept for the next attempt.
pub const ARCHIVE_WAIT: Duration = Duration::from_secs(2);

impl PartitionHandle {
    /// Puts this partition's offloaded records in the place of the tombstones with which `entries`
    /// begin, and drops the entries behind those, or from a later tombstone on. At least one stays.
    ///
    /// # Errors
    /// [`KafkaError::ArchiveLate`] after `wait`, [`KafkaError::ArchiveFailed`], or
    /// [`KafkaError::CorruptBatch`] if the archive has lost the first record.
    pub(super) async fn replace_tombstones(
        &self,
        entries: &mut Vec<Entry>,
        wait: Duration,
    ) -> Result<(), KafkaError> {
        let is_tombstone = |entry: &&Entry| entry.kind == EntryKind::Collected;
        let tombstones = entries.iter().take_while(is_tombstone);
        let positions: Vec<_> = tombstones.map(|it| it.position).collect();
        if positions.is_empty() {
            entries.truncate(entries.iter().take_while(|it| !is_tombstone(it)).count());
            return Ok(());
        }

        // Its first record would compete with the others for the link, once for each attempt.
        if let Some((first, _)) = self.large_reads.find(positions[0]) {
            *entries = vec![first];
            return Ok(());
        }

        let log = self.view.log().with_deadline(wait);
        let read = log.read_offloaded(self.view.stream(), &positions).await;
        *entries = read.map_err(|error| match error {
            Unavailable::Deadline(..) => KafkaError::ArchiveLate,
            error => PlayError::from(error).into(),
        })?;

        let is_intact = |entry: &&Entry| entry.kind != EntryKind::Unknown;
        entries.truncate(entries.iter().take_while(is_intact).count());
        if entries.is_empty() {
            let (topic, position) = (&self.topic, positions[0]);
            tracing::warn!(topic, %position, "the archive has lost records that a client asks for");
            return Err(KafkaError::CorruptBatch);
        }
        Ok(())
    }

    /// The updates at the position of an `entry` from the archive. A large one has further records
    /// there, for which it waits as long as `wait`. Their read goes on for the next call.
    pub(super) async fn offloaded_updates(
        &self,
        entry: &Entry,
        wait: Duration,
    ) -> Result<Vec<PartitionUpdate>, KafkaError> {
        let (view, first) = (self.view.clone(), entry.clone());
        let mut read: BoxFuture<'static, _> = Box::pin(async move {
            match view.updates_at(&first).await {
                Ok(updates) => Ok(updates.unwrap_or_default()),
                Err(PlayError::Lost(_)) => Err(KafkaError::CorruptBatch),
                Err(error) => Err(error.into()),
            }
        });
        // An ordinary record takes no request.
        if self.large_reads.find(entry.position).is_none()
            && let Some(updates) = (&mut read).now_or_never()
        {
            return updates;
        }

        let host = self.view.log().host();
        let Some(pending) = self.large_reads.join(host, entry, read) else {
            host.clock.sleep(wait).await;
            return Err(KafkaError::ArchiveLate);
        };
        let updates = host.clock.within(wait, pending).await;
        let updates = updates.or(Err(KafkaError::ArchiveLate))?;
        self.large_reads.forget(entry.position);
        updates
    }

    /// Deletes the batches below an offload `point`, which only the archive has.
    ///
    /// # Errors
    /// As [`PartitionHandle::look_up`] and [`PartitionHandle::update`].
    pub async fn delete_offloaded(&self, point: Position) -> Result<(), KafkaError> {
        let below = self.offset_from(point).await?;
        if below > self.view.read_stale(Partition::bounds).0 {
            self.update(&PartitionUpdate::Trim { below }).await?;
        }
        if let Some(narrow) = self.due_narrowing().await? {
            self.update(&narrow).await?;
        }
        Ok(())
    }

    /// The position below which only the archive has the partition's batches.
    ///
    /// # Errors
    /// [`KafkaError`] if no archiver tells it.
    pub async fn offload_point(&self) -> Result<Position, KafkaError> {
        let log = self.view.log();
        let decided = log.layout().await.map_err(PlayError::from)?;
        if decided.layout.archive.is_none() && decided.layout.tier().is_none() {
            return Ok(Position::FIRST);
        }

        let offloaded = log.offloaded(self.view.stream()).await;
        let offloaded = offloaded.map_err(PlayError::from)?;
        Ok(if offloaded.is_empty() {
            Position::FIRST
        } else {
            offloaded.end
        })
    }

    /// The offset of the first batch at or above a position, but at least the log start offset.
    ///
    /// # Errors
    /// As [`PartitionHandle::look_up`].
    pub async fn offset_from(&self, position: Position) -> Result<u64, KafkaError> {
        self.look_up(|it, loaded| {
            let end = it.index().end_below(position, loaded)?;
            Ok(end.unwrap_or_default().max(it.bounds().0))
        })
        .await
    }

    /// The bytes of the batches that the units have.
    ///
    /// # Errors
    /// As [`PartitionHandle::offload_point`] and [`PartitionHandle::look_up`].
    pub async fn local_bytes(&self) -> Result<u64, KafkaError> {
        let point = self.offload_point().await?;
        self.look_up(|it, loaded| {
            let first = it.index().end_below(point, loaded)?.unwrap_or_default();
            let local = it.index().summarize(first..u64::MAX, loaded)?;
            Ok::<_, MissingPage>(local.map_or(0, |it| it.bytes))
        })
        .await
    }
}
