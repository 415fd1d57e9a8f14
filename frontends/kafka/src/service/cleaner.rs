//! Retention and compaction of partitions, and the removal of unused objects, groups and ids.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_client::{EntryKind, agreed_time};
use milonga_objects::retention::RetentionState;
use milonga_objects::{Object, Objects, OpenError, PlayError, RetentionPolicy, View};
use milonga_wire::Position;
use milonga_wire::limits::{ENTRY_BYTES_MAX, SLICE_BYTES_MAX};

use crate::protocol::error::KafkaError;
use crate::service::feeds::Feeds;
use crate::service::membership::Membership;
use crate::service::namespace::Namespace;
use crate::service::partition_handle::PartitionHandle;
use crate::service::partitions::Partitions;
use crate::service::transactions::Transactions;
use crate::state::catalog::{CatalogUpdate, TopicEntry, name_of, object_of};
use crate::state::compaction::{CompactedBatch, Compaction};
use crate::state::partition::{BatchEntry, CompactionRules, Partition, PartitionUpdate};
use crate::state::settings;
use crate::state::transaction_table::TransactionUpdate;

/// Batches in this fraction of the retained log are copied forward early, with those that are due.
const FORWARD: u64 = 4;
/// Batches that one update of a compaction removes.
const REMOVED_MAX: usize = 20_000;
/// Batches of a lost range that are read at a time; each may have a megabyte.
const CHECKED_MAX: usize = 64;
/// Time after which groups without members, and transactional ids, are forgotten: seven days.
const UNUSED_MS: u64 = 7 * 24 * 60 * 60 * 1_000;

/// Facts that one cleanup looks up once for all partitions.
#[derive(Clone, Copy)]
struct CleanupRound {
    now_ms: i64,
    /// The log is trimmed below this position.
    trimmed: Position,
    /// Batches below this position are copied forward.
    copied_below: Position,
}

/// Cleans up this front end's share of the namespace. All its progress is in the log.
pub(crate) struct Cleaner {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    partitions: Arc<Partitions>,
    transactions: Arc<Transactions>,
    feeds: Arc<Feeds>,
}

impl Cleaner {
    pub(crate) fn new(
        namespace: Arc<Namespace>,
        membership: Arc<Membership>,
        partitions: Arc<Partitions>,
        transactions: Arc<Transactions>,
        feeds: Arc<Feeds>,
    ) -> Self {
        Self {
            namespace,
            membership,
            partitions,
            transactions,
            feeds,
        }
    }

    /// Applies retention and compaction, and removes unused objects, groups and ids.
    pub(crate) async fn clean_up(&self) {
        // Deleted records do not come back, so no single clock decides.
        let Some(now_ms) = agreed_time(self.namespace.log()).await else {
            return;
        };
        if let Err(error) = self.clean_up_at(now_ms).await {
            tracing::debug!(?error, "cleanup failed; retrying later");
        }
    }

    pub(crate) async fn clean_up_at(&self, now_ms: u64) -> Result<(), KafkaError> {
        self.membership.forget_stopped(now_ms).await;
        let objects = self.namespace.objects();
        let listed = objects.all().await?;
        // Read after the objects: a topic is older than its partitions.
        let topics = self
            .namespace
            .read(|catalog| catalog.topics.clone())
            .await?;
        self.partitions
            .close_deleted(&topics.values().map(|topic| topic.created).collect());
        let front_ends = &self.namespace.name;
        let in_use: BTreeMap<String, (&String, &TopicEntry, i32)> = topics
            .iter()
            .flat_map(|(name, topic)| {
                let object = |number| object_of(front_ends, name, number, topic.created);
                (0..topic.partitions).map(move |number| (object(number), (name, topic, number)))
            })
            .collect();
        let retention = RetentionPolicy::of(objects);
        let kept = retention
            .read(|kept| kept.retained_from(Some(now_ms)))
            .await?;
        // Copies somewhat more than is due, or every snapshot would come too late.
        let end = self.namespace.catalog.played();
        let copied_below = if kept == Position::FIRST {
            kept
        } else {
            kept.plus(end.since(kept.min(end)) / FORWARD)
        };
        let round = CleanupRound {
            now_ms: now_ms.cast_signed(),
            trimmed: self
                .namespace
                .log()
                .trimmed()
                .await
                .map_err(PlayError::from)?,
            copied_below,
        };
        for (object, entry) in listed {
            // Other front ends may have a longer name with the same beginning.
            let own = object
                .strip_prefix(front_ends.as_str())
                .and_then(|own| own.strip_prefix('/'));
            let is_own = own.is_some_and(|own| own.split('/').count() == 2);
            let found = in_use.get(&object);
            // The front end that clients use has it open, and reports the lag of groups.
            let part = found.map(|(name, _, number)| name_of(name, *number));
            let part = part.as_ref().unwrap_or(&object);
            if !is_own || entry.kind != Partition::KIND || !self.membership.owns(part) {
                continue;
            }
            match found {
                Some((name, topic, number)) => {
                    let done = self.clean_partition(name, topic.created, *number, round);
                    // Its topic may have been deleted meanwhile.
                    if let Err(error) = done.await
                        && error != KafkaError::UnknownTopic
                    {
                        tracing::warn!(?error, object, "partition cleanup failed; retrying later");
                    }
                }
                // Its topic was deleted, and then something failed.
                None => {
                    let _ = objects.remove(&object).await;
                }
            }
        }
        self.check_size_limit(retention.read_stale(RetentionState::retention).bytes);
        if self.membership.owns("unused") {
            self.feeds.remove_cursors().await?;
            self.forget_unused(now_ms).await?;
        }
        Ok(())
    }

    /// Warns if the copies of this front end's batches would fill the log's size limit by
    /// themselves.
    fn check_size_limit(&self, limit_bytes: Option<u64>) {
        let open = self.partitions.list();
        let bytes = open
            .iter()
            .map(|(_, it)| it.view.read_stale(Partition::bytes));
        let topic_bytes: u64 = bytes.sum();
        if let Some(limit_bytes) = limit_bytes.filter(|limit| topic_bytes > limit - limit / FORWARD)
        {
            tracing::warn!(
                topic_bytes,
                limit_bytes,
                "the topics fill the log's size limit, and are copied repeatedly; \
                 raise it with `milonga log retention --size`"
            );
        }
    }

    /// Removes old records of a partition. Copies forward those that outlive the log's retention.
    async fn clean_partition(
        &self,
        topic: &str,
        created: Position,
        number: i32,
        round: CleanupRound,
    ) -> Result<(), KafkaError> {
        let partition = self.partitions.open(topic, number).await?;
        if partition.created != created {
            return Ok(());
        }
        // After a forced trim, consumers would wait for batches that cannot be read.
        let lost_below = partition
            .view
            .read_local(|it| it.offset_above(round.trimmed));
        if !matches!(lost_below, Ok(None)) {
            let deleted = delete_below(&partition.view, round.trimmed).await;
            if let Some(start) = deleted.map_err(|_| KafkaError::NotWritten)? {
                tracing::warn!(topic, number, start, "a forced trim deleted records");
            }
        }
        self.give_up_lost(&partition).await?;
        self.transactions.abort_orphans(&partition.view).await?;
        // The defaults must not stand in for the settings of a topic that this copy lacks.
        let found = self.namespace.topic(topic, TopicEntry::clone);
        let Some(TopicEntry { settings, .. }) = found.filter(|found| found.created == created)
        else {
            return Ok(());
        };
        let limits = settings::retention_limits(&settings);
        let old = |partition: &Partition| partition.old_below(limits, round.now_ms);
        if let Some(below) = partition.view.read_stale(old) {
            let trim = PartitionUpdate::Trim { below };
            partition.view.update(&trim).await?.1?;
        }
        if let Some(rules) = settings::compaction_rules(&settings) {
            let compacted = compact(&partition, rules, round.now_ms);
            if let Err(error) = compacted.await {
                tracing::warn!(?error, topic, number, "compaction failed; retrying later");
            }
        }
        loop {
            let found = |partition: &Partition| partition.stored_below(round.copied_below);
            let found = partition.view.read_stale(found);
            if found.is_empty() {
                return Ok(());
            }
            let stored = partition.stored_batches(found).await?;
            let copies = stored
                .into_iter()
                .map(|(place, batch)| place.replaced_by(batch));
            write_all(&partition, copies.collect()).await?;
        }
    }

    /// Replaces the batches that were declared lost after a snapshot had listed them. Consumers and
    /// compactions would stop at them.
    async fn give_up_lost(&self, partition: &PartitionHandle) -> Result<(), KafkaError> {
        let decided = self
            .namespace
            .log()
            .layout()
            .await
            .map_err(PlayError::from)?;
        let spans = &decided.layout.lost;
        if *partition.checked_losses.lock() == *spans {
            return Ok(());
        }
        let suspects = partition.view.read(|it| it.stored_in(spans)).await?;
        for some in suspects.chunks(CHECKED_MAX) {
            // A lost range may have records that survived.
            let positions: BTreeSet<_> = some.iter().map(|it| it.position).collect();
            let positions: Vec<_> = positions.into_iter().collect();
            let read = self.namespace.log().read_each(&positions).await;
            let mut lost: Vec<BatchEntry> = vec![];
            for entry in read.map_err(PlayError::from)? {
                match entry.kind {
                    EntryKind::Junk { .. } => {
                        lost.extend(some.iter().filter(|it| it.position == entry.position));
                    }
                    EntryKind::Data { .. } | EntryKind::Trimmed | EntryKind::Collected => {}
                    EntryKind::Unknown | EntryKind::Unwritten => {
                        return Err(KafkaError::NotReadable);
                    }
                }
            }
            if let Some(first) = lost.first() {
                let updates = |it: &Partition| lost.iter().map(|lost| it.giving_up(lost)).collect();
                write_all(partition, partition.view.read_stale(updates)).await?;
                let topic = &partition.topic;
                let from = first.offset;
                let batches = lost.len();
                tracing::warn!(
                    topic,
                    from,
                    batches,
                    "consumers skip records that were declared lost"
                );
            }
        }
        partition.checked_losses.lock().clone_from(spans);
        Ok(())
    }

    /// Forgets groups and transactional ids that were not used for a week, as Kafka does.
    async fn forget_unused(&self, now_ms: u64) -> Result<(), KafkaError> {
        let objects = self.namespace.objects();
        let since = older_than(objects, UNUSED_MS, now_ms).await?;
        // Time spent in a backup does not count.
        if self.membership.adopted().is_none_or(|it| since <= it) {
            return Ok(());
        }
        let groups = self
            .namespace
            .read_stale(|catalog| catalog.unused_groups(since));
        for group in groups {
            let unchanged_since = Some(since);
            let delete = CatalogUpdate::DeleteGroup {
                group,
                unchanged_since,
            };
            // It may have been used again.
            let _ = self.namespace.change(&delete).await;
        }
        let transactions = &self.namespace.transactions;
        let unused: Vec<String> = transactions.read_stale(|all| {
            let unused = all.all().filter(|(_, entry)| entry.is_idle(since));
            unused.map(|(id, _)| id.clone()).collect()
        });
        for id in unused {
            let unchanged_since = since;
            let forget = TransactionUpdate::Forget {
                id,
                unchanged_since,
            };
            transactions.update(&forget).await?.1?;
        }
        Ok(())
    }
}

/// Removes records with newer ones of the same key, if that is due.
async fn compact(
    partition: &PartitionHandle,
    rules: CompactionRules,
    now_ms: i64,
) -> Result<(), KafkaError> {
    let due = partition
        .view
        .read_stale(|partition| partition.due_compaction(rules, now_ms));
    let Some(due) = due else {
        return Ok(());
    };
    let mut compaction = Compaction::new(due.tombstones_below, due.last_batch);
    let mut below = due.end;
    let mut removed = vec![];
    loop {
        let (found, aborted) = partition
            .view
            .read_stale(|partition| partition.batches_below(below));
        if !removed.is_empty() && (found.is_empty() || removed.len() >= REMOVED_MAX) {
            let batches = std::mem::take(&mut removed);
            write_all(partition, vec![PartitionUpdate::Remove { batches }]).await?;
        }
        let Some((first, _)) = found.first() else {
            match compaction.go_back() {
                Some(again) => below = again,
                None => break,
            }
            continue;
        };
        below = first.offset;
        let count = found.len();
        let stored = partition.stored_batches(found).await?;
        if stored.len() < count {
            return Err(KafkaError::NotReadable);
        }
        let mut smaller = vec![];
        for (place, batch) in stored.into_iter().rev() {
            let is_aborted = aborted.iter().any(|it| it.has(place.offset, &batch));
            match compaction.compact(place.offset, &batch, is_aborted) {
                CompactedBatch::Same => {}
                CompactedBatch::Smaller(batch) => smaller.push(place.replaced_by(batch)),
                CompactedBatch::Empty => removed.push((place.offset, place.position)),
            }
            // Recompressing many batches can take seconds.
            tokio::task::yield_now().await;
        }
        write_all(partition, smaller).await?;
    }
    let done = due.finish(compaction.is_complete(), compaction.first_tombstone());
    write_all(partition, vec![done]).await
}

/// Raises the log start offset of a partition above all batches below `position`. Returns that
/// offset if there were any.
pub(super) async fn delete_below(
    partition: &View<Partition>,
    position: Position,
) -> Result<Option<u64>, OpenError> {
    let below = partition
        .read(|partition| partition.offset_above(position))
        .await?;
    if let Some(below) = below {
        let _ = partition.update(&PartitionUpdate::Trim { below }).await?;
    }
    Ok(below)
}

/// A position below which all records are older than `age_ms`, also trimmed ones.
async fn older_than(objects: &Objects, age_ms: u64, now_ms: u64) -> Result<Position, PlayError> {
    let log = objects.log();
    // In this order, since a trim may come between.
    let found = log.position_at(now_ms.saturating_sub(age_ms)).await?;
    if log.position_at(0).await? < found {
        return Ok(found);
    }
    // Trimmed records may be younger. Retention has noted times.
    let retention = RetentionPolicy::of(objects);
    retention.read(|kept| kept.older_than(age_ms, now_ms)).await
}

/// Writes updates, up to the first one that fails.
async fn write_all(
    partition: &PartitionHandle,
    updates: Vec<PartitionUpdate>,
) -> Result<(), KafkaError> {
    let records: Result<Vec<_>, _> = updates
        .iter()
        .map(|update| partition.view.record(update))
        .collect();
    let records = records.map_err(|_| KafkaError::BatchTooLarge)?;
    let mut bytes = 0;
    // Each chunk fits into one append.
    for some in records.chunk_by(|_, next| {
        bytes += next.len();
        let fits = bytes + ENTRY_BYTES_MAX <= SLICE_BYTES_MAX;
        if !fits {
            bytes = 0;
        }
        fits
    }) {
        for written in partition.view.update_batch(some).await {
            written?.1?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use milonga_client::{Log, Options};
    use milonga_wire::Role;

    use super::*;

    /// Regression: after a trim without a retention, no group expired.
    #[tokio::test(start_paused = true)]
    async fn old_records_are_found_after_a_trim() {
        let cluster = miniature::Cluster::new(1, 1, 1, 1);
        let (host, caller) = cluster.connect(Role::Control);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        for _ in 0..20 {
            log.append("x").await.unwrap();
        }
        let [kept, trimmed] = [15, 5].map(|position| cluster.time_ms("u-00", position));
        log.trim(Position(10)).await.unwrap();

        for (time_ms, position) in [(kept, 15), (trimmed, 0)] {
            let found = older_than(&Objects::new(&log), 0, time_ms).await;
            assert_eq!(found.unwrap(), Position(position));
        }
    }
}
