//! The cleaner's work for tiered topics. The archivers offload their records; this makes them due.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_objects::directory::DirectoryEntry;
use milonga_objects::retention::Retention;
use milonga_objects::{PlayError, RetentionPolicy};
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{Catalog, folder_of};
use milonga_store::topics::config::settings::TopicSettings;
use milonga_store::topics::config::tiering::{deletes_offloaded, local_retention};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::partitions::partition::Partition;
use milonga_store::topics::partitions::partition_handle::PartitionHandle;
use milonga_wire::Position;

pub(crate) struct Tiering {
    namespace: Arc<Namespace>,
    /// Loaded only once the cluster has an archive.
    policy: RetentionPolicy,
}

impl Tiering {
    pub(crate) fn new(namespace: Arc<Namespace>) -> Self {
        Self {
            policy: RetentionPolicy::of(namespace.objects()),
            namespace,
        }
    }

    /// Corrects the local retention of the topics whose folders are `listed`. A topic gets its
    /// folder at its first use, and a change of settings may have been interrupted.
    pub(crate) async fn apply_settings(
        &self,
        listed: &BTreeMap<String, DirectoryEntry>,
    ) -> Result<(), KafkaError> {
        let namespace = &self.namespace;
        let decided = namespace.log().layout().await.map_err(PlayError::from)?;
        if decided.layout.archive.is_none() {
            return Ok(());
        }

        let present = self.policy.read(|it| it.local_retention().clone()).await?;
        let differing = |catalog: &Catalog| {
            let topics = catalog.topics.iter().filter(|(name, topic)| {
                let folder = listed.get(&folder_of(&namespace.name, name, topic.created));
                let wanted = local_retention(&topic.settings);
                folder.is_some_and(|it| present.get(&it.stream).copied() != wanted)
            });
            topics.map(|(name, _)| name.clone()).collect::<Vec<_>>()
        };
        for topic in namespace.read(differing).await? {
            namespace
                .apply_local_retention(&self.policy, &topic)
                .await?;
        }
        Ok(())
    }

    /// Takes the steps that the settings of its topic demand of a partition.
    pub(crate) async fn clean_up(
        &self,
        partition: &PartitionHandle,
        now_ms: u64,
    ) -> Result<(), KafkaError> {
        let read = |it: &TopicSettings| (local_retention(it), deletes_offloaded(it));
        let needs_snapshot = match self.read_settings(partition, read) {
            Some((Some(limits), _)) => is_unsaved_beyond(partition, limits, now_ms),
            Some((None, true)) => self.delete_offloaded(partition).await?,
            Some((None, false)) | None => false,
        };

        // Neither an offload nor a trim passes the newest snapshot.
        if needs_snapshot && partition.view.unsaved().updates > 0 {
            let written = Box::pin(partition.view.snapshot_to_free()).await;
            written.or(Err(KafkaError::NotWritten))?;
        }
        Ok(())
    }

    /// Deletes the batches that only the archive has. Returns false if it has nothing of them.
    async fn delete_offloaded(&self, partition: &PartitionHandle) -> Result<bool, KafkaError> {
        let point = partition.offload_point().await?;
        if point == Position::FIRST {
            return Ok(false);
        }
        // The point may be of a time at which tiering was on again.
        self.namespace.read(|_| ()).await?;
        if self.read_settings(partition, deletes_offloaded) != Some(true) {
            return Ok(false);
        }

        partition.delete_offloaded(point).await?;
        Ok(true)
    }

    fn read_settings<T>(
        &self,
        partition: &PartitionHandle,
        read: impl Fn(&TopicSettings) -> T,
    ) -> Option<T> {
        let found = self.namespace.topic(&partition.topic, |topic| {
            (topic.created == partition.created).then(|| read(&topic.settings))
        });
        found.flatten()
    }
}

/// True if updates behind the newest snapshot exceed the local `limits`. They may be too few to be
/// worth a snapshot otherwise.
fn is_unsaved_beyond(partition: &PartitionHandle, limits: Retention, now_ms: u64) -> bool {
    let latest_ms = partition.view.read_stale(Partition::latest_ms);
    let idle_ms = now_ms.saturating_sub(latest_ms.max(0).cast_unsigned());
    limits.age_ms.is_some_and(|it| idle_ms >= it)
        || limits
            .bytes
            .is_some_and(|it| partition.view.unsaved().bytes > it)
}
