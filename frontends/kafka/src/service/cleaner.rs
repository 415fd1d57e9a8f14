//! Retention and compaction of partitions, and the removal of unused objects, groups and ids.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, stream};
use milonga_client::agreed_time;
use milonga_objects::directory::{DirectoryEntry, Folder};
use milonga_objects::retention::Pauses;
use milonga_objects::{Object, PlayError};
use milonga_store::namespace::Namespace;
use milonga_store::settings::{Configurable, StoreSetting};
use milonga_store::topics::catalog::{CatalogUpdate, PartitionName, folder_of, object_of};
use milonga_store::topics::config::cleanup_rules::CompactionRules;
use milonga_store::topics::config::settings::{self, TopicSettings};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::open::CONCURRENT_PARTITIONS_MAX;
use milonga_store::topics::partitions::partition::PartitionUpdate;
use milonga_store::topics::partitions::partition_handle::PartitionHandle;
use milonga_store::topics::time_marks::TimeMark;
use milonga_store::topics::transaction_table::TransactionUpdate;
use milonga_wire::{FeatureLevel, Position};

use crate::service::compactor::{Compactor, CopyRound, PlannedCopies, give_up_lost};
use crate::service::feeds::Feeds;
use crate::service::membership::Membership;
use crate::service::partitions::Partitions;
use crate::service::shares::Shares;
use crate::service::tiering::Tiering;
use crate::service::transactions::Transactions;

/// Time after which an unused transactional id is forgotten: seven days.
pub(crate) const UNUSED_ID_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// The moment at which a round of cleanup measures all ages.
pub(crate) struct RoundTime {
    now_ms: u64,
    /// Taken once, so that they always reach up to `now_ms`.
    pauses: Pauses,
}

/// Cleans up this front end's share of the namespace. All its progress is in the log.
pub(crate) struct Cleaner {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    partitions: Arc<Partitions>,
    transactions: Arc<Transactions>,
    feeds: Arc<Feeds>,
    shares: Arc<Shares>,
    compactor: Compactor,
    tiering: Tiering,
}

impl Cleaner {
    pub(crate) fn new(
        namespace: Arc<Namespace>,
        membership: Arc<Membership>,
        partitions: Arc<Partitions>,
        transactions: Arc<Transactions>,
        feeds: Arc<Feeds>,
        shares: Arc<Shares>,
    ) -> Self {
        Self {
            tiering: Tiering::new(Arc::clone(&namespace)),
            namespace,
            membership,
            partitions,
            transactions,
            feeds,
            shares,
            compactor: Compactor::default(),
        }
    }

    /// Applies retention, and removes unused objects, groups and ids.
    pub(crate) async fn expire(&self) {
        if let Some(time) = self.mark_time().await
            && let Err(error) = self.expire_at(&time).await
        {
            tracing::debug!(?error, "cleanup failed; retrying later");
        }
    }

    /// Compacts the partitions that [`Cleaner::expire`] has opened, one at a time. That may take
    /// long, so both run side by side.
    pub(crate) async fn compact(&self) {
        if let Some(time) = self.mark_time().await {
            self.compact_at(&time).await;
        }
    }

    /// Runs retention and compaction as if front ends had served until `now_ms`.
    #[cfg(test)]
    pub(crate) async fn clean_up_at(&self, now_ms: u64) -> Result<(), KafkaError> {
        let time = RoundTime {
            now_ms,
            pauses: Pauses::default(),
        };
        self.expire_at(&time).await?;
        self.compact_at(&time).await;
        Ok(())
    }

    /// Takes the time for a round, and notes in the catalogue that a front end serves. Any round of
    /// any front end does that, since a gap in the marks is a pause (R17).
    pub(crate) async fn mark_time(&self) -> Option<RoundTime> {
        let namespace = &self.namespace;
        // The end comes first: after a stall between the two, new records must not look old.
        let end = namespace.catalog.played();
        // Deleted records do not come back, so no single clock decides.
        let now_ms = agreed_time(namespace.log()).await?;
        let level = namespace.log().layout().await.ok()?.layout.level;

        let mark = TimeMark {
            time_ms: now_ms,
            end,
        };
        let (due, pauses) = namespace.read_stale(|catalog| {
            let update = if catalog.is_paused(now_ms) && level >= FeatureLevel::PAUSES {
                CatalogUpdate::MarkTimeAfterPause(mark)
            } else {
                CatalogUpdate::MarkTime(mark)
            };
            let due = catalog.times.is_due(now_ms).then_some(update);
            (due, catalog.pauses_at(now_ms))
        });
        if let Some(update) = due.filter(|_| !namespace.log().is_mirror())
            && let Err(error) = namespace.change(&update).await
        {
            tracing::debug!(?error, "cannot mark the time");
        }
        Some(RoundTime { now_ms, pauses })
    }

    async fn expire_at(&self, time: &RoundTime) -> Result<(), KafkaError> {
        self.membership.forget_stopped(time.now_ms);
        let trimmed = self
            .namespace
            .log()
            .trimmed()
            .await
            .map_err(PlayError::from)?;

        let listed = BTreeMap::from_iter(self.namespace.objects().all().await?);
        self.shares.clean_up(&listed).await?;
        if self.membership.owns("tiering")
            && let Err(error) = Box::pin(self.tiering.apply_settings(&listed)).await
        {
            tracing::warn!(?error, "tiered topics get their local retention later");
        }
        let (led, deleted) = self.list_own_work(listed).await?;
        for folder in deleted {
            let _ = self.namespace.objects().remove(&folder).await;
        }

        let clean = |(topic, number): PartitionName| async move {
            tokio::task::coop::consume_budget().await;
            // Its topic may have been deleted meanwhile.
            if let Err(error) = self.expire_partition(&topic, number, trimmed, time).await
                && error != KafkaError::UnknownTopic
            {
                tracing::warn!(
                    ?error,
                    topic,
                    number,
                    "partition cleanup failed; retrying later"
                );
            }
        };
        stream::iter(led)
            .for_each_concurrent(CONCURRENT_PARTITIONS_MAX, clean)
            .await;

        if self.membership.owns("unused") {
            self.feeds.remove_cursors().await?;
            self.forget_unused(time).await?;
        }
        Ok(())
    }

    /// The partitions that were ever used and that this front end leads, and its share of the
    /// folders that deleted topics have left behind.
    async fn list_own_work(
        &self,
        mut listed: BTreeMap<String, DirectoryEntry>,
    ) -> Result<(Vec<PartitionName>, Vec<String>), KafkaError> {
        let namespace = &self.namespace;
        // Read after the objects: a topic is older than its folder.
        let topics = namespace.read(|catalog| catalog.topics.clone()).await?;

        let mut led = vec![];
        for (name, topic) in topics {
            listed.remove(&folder_of(&namespace.name, &name, topic.created));
            for number in 0..topic.partitions {
                let object = object_of(&namespace.name, &name, number, topic.created);
                if listed.contains_key(&object) && self.membership.leads(&name, number) {
                    led.push((name.clone(), number));
                }
                tokio::task::coop::consume_budget().await;
            }
        }

        listed.retain(|name, entry| {
            let is_own = entry.parent == Some(namespace.catalog.stream());
            is_own && entry.kind == Folder::KIND && self.membership.owns(name)
        });
        Ok((led, listed.into_keys().collect()))
    }

    /// Removes the old records of a partition, and those below the trim point of the log.
    async fn expire_partition(
        &self,
        topic: &str,
        number: i32,
        trimmed: Position,
        time: &RoundTime,
    ) -> Result<(), KafkaError> {
        let partition = self.partitions.open(topic, number).await?;
        let Ok(_cleanup) = partition.cleanup.try_lock() else {
            return Ok(());
        };

        // After a forced trim, consumers would wait for batches that cannot be read. This copy was
        // synced after the trim point was read.
        let lost = partition.look_up(|it, loaded| it.index().end_below(trimmed, loaded));
        if let Some(below) = lost.await? {
            partition.update(&PartitionUpdate::Trim { below }).await?;
            tracing::warn!(
                topic,
                number,
                start = below,
                "a forced trim deleted records"
            );
        }

        // These two may need the archive, and no transaction should wait for that.
        let retained = self.apply_retention(&partition, time).await;
        let tiered = Box::pin(self.tiering.clean_up(&partition, time.now_ms)).await;
        self.transactions.abort_orphans(&partition.view).await?;
        retained.and(tiered)
    }

    async fn apply_retention(
        &self,
        partition: &PartitionHandle,
        time: &RoundTime,
    ) -> Result<(), KafkaError> {
        let now_ms = time.now_ms;
        let limits = self.read_settings(partition, settings::retention_limits)?;
        let limits = limits.with_pauses(&time.pauses, now_ms);
        let old =
            partition.look_up(|it, loaded| it.old_below(limits, now_ms.cast_signed(), loaded));
        let mut old = old.await?;
        if let Some(age_ms) = limits.age_ms.map(i64::cast_unsigned) {
            let end = self
                .namespace
                .read_stale(|it| it.times.older_than(age_ms, now_ms));
            old = old.max(
                partition
                    .look_up(|it, loaded| it.undated_below(end, loaded))
                    .await?,
            );
        }

        if let Some(below) = old {
            partition.update(&PartitionUpdate::Trim { below }).await?;
        }
        if let Some(narrow) = partition.due_narrowing().await? {
            partition.update(&narrow).await?;
        }
        Ok(())
    }

    async fn compact_at(&self, time: &RoundTime) {
        // Old settings may allow more than the present ones.
        if self.namespace.read(|_| ()).await.is_err() {
            return;
        }

        let mut round = CopyRound::default();
        let mut joined = vec![];
        for (number, partition) in self.partitions.list() {
            tokio::task::coop::consume_budget().await;
            if !self.partitions.leads(number, &partition) {
                continue;
            }
            match self.compact_partition(&partition, time, &mut round).await {
                Ok(planned) => joined.extend(planned.map(|it| (number, partition, it))),
                Err(error) => report_failed_compaction(&partition, number, error),
            }
        }

        for (number, partition, planned) in joined {
            let copied = async {
                let _cleanup = partition.cleanup.lock().await;
                let rules = self.compaction_rules(&partition, time)?;
                let now_ms = time.now_ms.cast_signed();
                round.copy(&partition, &planned, rules, now_ms).await
            };
            if let Err(error) = Box::pin(copied).await {
                report_failed_compaction(&partition, number, error);
            }
        }
    }

    async fn compact_partition(
        &self,
        partition: &PartitionHandle,
        time: &RoundTime,
        round: &mut CopyRound,
    ) -> Result<Option<PlannedCopies>, KafkaError> {
        let _cleanup = partition.cleanup.lock().await;
        give_up_lost(partition).await?;
        let rules = self.compaction_rules(partition, time)?;
        let front_ends = self.namespace.read_stale(|it| it.brokers().count());
        let planned = self
            .compactor
            .compact(
                partition,
                rules,
                time.now_ms.cast_signed(),
                front_ends,
                round,
            )
            .await?;

        while let Some(page) = partition
            .look_up(|it, loaded| it.index().merged_page(loaded))
            .await?
            && let Some(merge) = PartitionUpdate::unchanged(&page)
        {
            partition.update(&merge).await?;
        }
        Ok(planned)
    }

    fn compaction_rules(
        &self,
        partition: &PartitionHandle,
        time: &RoundTime,
    ) -> Result<Option<CompactionRules>, KafkaError> {
        let rules = self.read_settings(partition, settings::compaction_rules)?;
        Ok(rules.map(|rules| rules.with_pauses(&time.pauses, time.now_ms)))
    }

    /// The defaults must not stand in for the settings of a topic that this copy lacks.
    fn read_settings<T>(
        &self,
        partition: &PartitionHandle,
        read: fn(&TopicSettings) -> T,
    ) -> Result<T, KafkaError> {
        let found = self.namespace.topic(&partition.topic, |topic| {
            (topic.created == partition.created).then(|| read(&topic.settings))
        });
        found.flatten().ok_or(KafkaError::UnknownTopic)
    }

    /// The position below which all records have been served for `age_ms`.
    fn older_than(&self, age_ms: u64, time: &RoundTime) -> Position {
        let wall_age_ms = time.pauses.wall_age_ms(age_ms, time.now_ms);
        self.namespace
            .read_stale(|catalog| catalog.times.older_than(wall_age_ms, time.now_ms))
    }

    /// Forgets groups and transactional ids that were not used for long, as Kafka does.
    async fn forget_unused(&self, time: &RoundTime) -> Result<(), KafkaError> {
        if self.membership.adopted().is_none() {
            return Ok(());
        }

        let setting = StoreSetting::OffsetsRetentionMinutes;
        let minutes = self
            .namespace
            .read_stale(|catalog| catalog.settings().value(setting));
        let since = self.older_than(minutes * 60_000, time);
        let groups = self
            .namespace
            .read_stale(|catalog| catalog.unused_groups(since));
        for group in groups {
            if !matches!(self.namespace.has_needed_offset(&group).await, Ok(false)) {
                continue;
            }
            let unchanged_since = Some(since);
            let delete = CatalogUpdate::DeleteGroup {
                group,
                unchanged_since,
            };
            // It may have been used again.
            let _ = self.namespace.change(&delete).await;
        }

        let transactions = &self.namespace.transactions;
        let unchanged_since = self.older_than(UNUSED_ID_MS, time);
        for id in transactions.read_stale(|all| all.unused_ids(unchanged_since)) {
            let forget = TransactionUpdate::Forget {
                id,
                unchanged_since,
            };
            transactions.update(&forget).await?.1?;
        }
        Ok(())
    }
}

fn report_failed_compaction(partition: &PartitionHandle, number: i32, error: KafkaError) {
    // Its topic may have been deleted meanwhile.
    if error != KafkaError::UnknownTopic {
        let topic = &partition.topic;
        tracing::warn!(?error, topic, number, "compaction failed; retrying later");
    }
}
