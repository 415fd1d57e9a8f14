//! Background work of a front end: heartbeats, snapshots, retention and compaction.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use milonga_client::{EntryKind, agreed_time};
use milonga_host::Moment;
use milonga_objects::cursors::CursorCondition;
use milonga_objects::register::RegisterState;
use milonga_objects::retention::RetentionState;
use milonga_objects::{
    Cursors, Object, Objects, OpenError, PlayError, RetentionPolicy, UpdateVolume, View,
};
use milonga_wire::Position;
use milonga_wire::limits::{ENTRY_BYTES_MAX, SLICE_BYTES_MAX};

use crate::protocol::error::KafkaError;
use crate::service::frontend::{Frontend, HEARTBEAT};
use crate::service::partition_handle::PartitionHandle;
use crate::service::topics::CONCURRENT_PARTITIONS_MAX;
use crate::state::catalog::{Catalog, CatalogUpdate, Topic, name_of, object_of};
use crate::state::compaction::{CompactedBatch, Compaction};
use crate::state::partition::{BatchEntry, CompactionRules, Partition, PartitionUpdate};
use crate::state::settings;
use crate::state::transaction_table::{TransactionUpdate, Transactions};

/// Time without a heartbeat after which a front end counts as stopped.
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);
/// Batches in this fraction of the retained log are copied forward early, with those that are due.
const FORWARD: u64 = 4;
/// Time for which some clients cache a group's coordinator: 15 minutes, plus a margin.
const STOPPED_LISTED_MS: u64 = 20 * 60 * 1_000;
/// Updates of a partition, and their bytes, after which it gets a snapshot, unless that is large.
const UNSAVED_MAX: UpdateVolume = UpdateVolume {
    updates: 1_000,
    bytes: 8 << 20,
};
/// Bytes of a batch in a snapshot, and those that a log unit adds to each record.
const SAVED_BATCH_BYTES: u64 = 20;
const RECORD_HEAD_BYTES: u64 = 64;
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

/// True if a partition with so many batches should get a snapshot. Pure.
///
/// A front end that takes over replays each partition from its last snapshot. Snapshots add at most
/// half to the bytes written.
fn is_snapshot_due(unsaved: UpdateVolume, batches: usize) -> bool {
    let written_bytes = unsaved.bytes + unsaved.updates * RECORD_HEAD_BYTES;
    (unsaved.updates >= UNSAVED_MAX.updates || unsaved.bytes >= UNSAVED_MAX.bytes)
        && written_bytes >= 2 * batches as u64 * SAVED_BATCH_BYTES
}

/// Compares the heartbeats in the catalogue with earlier ones. Returns true if this front end's is
/// due, and the front ends that timed out, with their last heartbeats.
fn find_due(
    seen: &mut BTreeMap<i32, (Position, Moment)>,
    listed: &[(i32, Position)],
    own: i32,
    now: Moment,
) -> (bool, Vec<(i32, Position)>) {
    let (mut is_due, mut ended) = (true, vec![]);
    let mut known = std::mem::take(seen);
    for (broker, renewed) in listed {
        let before = known.remove(broker).filter(|(before, _)| before == renewed);
        let since = before.map_or(now, |(_, since)| since);
        seen.insert(*broker, (*renewed, since));
        let silence = now.since(since);
        if *broker == own {
            is_due = silence >= HEARTBEAT;
        }
        // Its own entry, too: a process that took its address over may have died.
        if silence >= BROKER_TIMEOUT {
            ended.push((*broker, *renewed));
        }
    }
    (is_due, ended)
}

/// Raises the log start offset of a partition above all batches below `position`. Returns that
/// offset if there were any.
async fn delete_below(
    partition: &View<Partition>,
    position: Position,
) -> Result<Option<u64>, OpenError> {
    let below = partition.read(|partition| partition.offset_above(position));
    let below = below.await?;
    if let Some(below) = below {
        let _ = partition.update(&PartitionUpdate::Trim { below }).await?;
    }
    Ok(below)
}

impl Frontend {
    /// Makes the types of catalogues and transactions known to `objects`, for snapshots without a
    /// front end, and to decide a commit whose front end has died. Snapshots of partitions would
    /// release nothing.
    pub fn register(objects: &Objects) {
        objects.register::<Catalog>();
        objects.register::<Transactions>();
    }

    /// The names of the objects with partitions, transactions or the owning cluster, each with its
    /// namespace. That is absent if its removal was interrupted.
    ///
    /// # Errors
    /// [`PlayError`]: the directory could not be read.
    pub async fn parts(objects: &Objects) -> Result<BTreeMap<String, String>, PlayError> {
        let all: BTreeMap<_, _> = objects.all().await?.into_iter().collect();
        let parts = all.iter().filter_map(|(name, listed)| {
            // A namespace may have slashes: `NAME/transactions`, `NAME/TOPIC/NUMBER@POSITION`.
            let namespace = match listed.kind.as_str() {
                Transactions::KIND => name.strip_suffix("/transactions")?,
                Partition::KIND => name.rsplitn(3, '/').nth(2)?,
                // Without a catalogue, it may be a user's.
                RegisterState::KIND => name
                    .strip_suffix("/cluster")
                    .filter(|it| all.contains_key(*it))?,
                _ => return None,
            };
            let is_own = all.get(namespace).is_none_or(|it| it.kind == Catalog::KIND);
            is_own.then(|| (name.clone(), namespace.to_owned()))
        });
        Ok(parts.collect())
    }

    /// The topics of all namespaces that are change feeds of `source`, such as `map:stock`. A
    /// catalogue that has stopped runs no feeds, and is left out.
    ///
    /// # Errors
    /// [`PlayError`]: the log could not be read.
    pub async fn feeds_of(objects: &Objects, source: &str) -> Result<Vec<String>, PlayError> {
        Self::register(objects);
        let (all, mut feeds) = (objects.all().await?.into_iter(), vec![]);
        for (_, listed) in all.filter(|(_, it)| it.kind == Catalog::KIND) {
            let catalog: View<Catalog> = objects.host(listed.stream);
            let is_fed = |topic: &Topic| {
                topic
                    .settings
                    .get(settings::CHANGES)
                    .is_some_and(|it| it == source)
            };
            let found = catalog.read(|it| {
                let fed = it.topics.iter().filter(|(_, topic)| is_fed(topic));
                fed.map(|(name, _)| name.clone()).collect::<Vec<_>>()
            });
            match found.await {
                Err(error @ PlayError::Unavailable(_)) => return Err(error),
                found => feeds.extend(found.unwrap_or_default()),
            }
        }
        Ok(feeds)
    }

    /// Removes parts of a namespace whose catalogue was removed, with the cursors of their change
    /// feeds. Without a front end they would block all trims.
    ///
    /// # Errors
    /// [`OpenError`]. Some of them may have been removed.
    pub async fn remove_parts(objects: &Objects, names: &[String]) -> Result<(), OpenError> {
        let cursors = Cursors::of(objects);
        for (name, _) in cursors.all().await? {
            if names.contains(&name) {
                cursors.remove(&name, CursorCondition::Always).await?;
            }
        }
        for some in names.chunks(CONCURRENT_PARTITIONS_MAX) {
            try_join_all(some.iter().map(|name| objects.remove(name))).await?;
        }
        Ok(())
    }

    /// The namespaces that a front end has served in this cluster, not only in one that it was
    /// copied from.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn served_namespaces(objects: &Objects) -> Result<Vec<String>, OpenError> {
        let (own, mut served) = (objects.log().caller().cluster.to_string(), vec![]);
        for (name, listed) in objects.all().await? {
            if listed.kind == Catalog::KIND
                && let Some(owner) = objects
                    .find::<RegisterState>(&format!("{name}/cluster"))
                    .await?
                && owner.get().await?.is_some_and(|it| it.value == own)
            {
                served.push(name);
            }
        }
        Ok(served)
    }

    /// Sets `retention.ms` of all topics to no limit, without a front end: the first one on a
    /// restored backup would delete its old records. Leaves the namespaces in `except` unchanged.
    ///
    /// # Errors
    /// [`OpenError`]. Some topics may have been changed; call it again.
    pub async fn keep_old_records(objects: &Objects, except: &[String]) -> Result<(), OpenError> {
        Self::register(objects);
        let all = objects.all().await?.into_iter();
        for (_, listed) in
            all.filter(|(name, it)| it.kind == Catalog::KIND && !except.contains(name))
        {
            let catalog: View<Catalog> = objects.host(listed.stream);
            let topics = catalog.read(|it| it.topics.keys().cloned().collect::<Vec<_>>());
            let unlimited = async |name: &String| {
                let settings = [("retention.ms".to_owned(), Some("-1".to_owned()))].into();
                let name = name.clone();
                catalog
                    .update(&CatalogUpdate::Configure { name, settings })
                    .await
            };
            for some in topics.await?.chunks(CONCURRENT_PARTITIONS_MAX) {
                try_join_all(some.iter().map(unlimited)).await?;
            }
        }
        Ok(())
    }

    /// Prepares a forced trim up to `position`, without a front end: deletes the records of all
    /// partitions up to the last one below it, and makes the types of all objects known to
    /// `objects`, for snapshots. Topics, groups and offsets stay. Returns the partitions that lost
    /// records, with their new start offsets.
    ///
    /// # Errors
    /// [`OpenError`]. Some partitions may have lost their records; call it again.
    pub async fn delete_records_below(
        objects: &Objects,
        position: Position,
    ) -> Result<Vec<(String, u64)>, OpenError> {
        Self::register(objects);
        let mut all = objects.all().await?;
        all.retain(|(_, listed)| listed.kind == Partition::KIND);
        let mut shortened = vec![];
        for some in all.chunks(CONCURRENT_PARTITIONS_MAX) {
            let views: Vec<_> = some.iter().map(|(_, it)| objects.host(it.stream)).collect();
            let deleted = join_all(views.iter().map(|view| delete_below(view, position))).await;
            for ((name, _), deleted) in some.iter().zip(deleted) {
                match deleted {
                    Ok(start) => shortened.extend(start.map(|start| (name.clone(), start))),
                    // An earlier forced trim has lost it.
                    Err(OpenError::Play(PlayError::Trimmed(_))) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(shortened)
    }

    /// Writes a heartbeat if it is due, and marks front ends that timed out as stopped.
    pub(crate) async fn check_heartbeats(&self) {
        let now = self.log().host().clock.now();
        let listed = self.read_stale(|catalog| {
            let running = catalog.brokers();
            running.map(|(id, _, at)| (id, at)).collect::<Vec<_>>()
        });
        let (heartbeats, own) = (&self.shared.heartbeats, self.broker_id());
        let (is_due, expired) = find_due(&mut heartbeats.lock(), &listed, own, now);
        if is_due {
            self.renew().await;
        }
        // Its own entry may be silent because of an outage.
        let is_another = |(broker, _): &(i32, _)| *broker != own || self.is_replaced();
        for (broker, renewed) in expired.into_iter().filter(is_another) {
            let ended = self.change(&CatalogUpdate::Leave { broker, renewed }).await;
            tracing::info!(broker, ?ended, "a front end timed out");
        }
    }

    /// Writes snapshots of the partitions that this front end serves, for the one that takes over.
    pub(crate) async fn save_partitions(&self) {
        let open: Vec<_> = {
            let partitions = self.shared.partitions.lock();
            let open = partitions.iter();
            open.map(|((_, number), partition)| (*number, partition.clone()))
                .collect()
        };
        for (number, partition) in open {
            let batches = partition.view.read_stale(Partition::count);
            if !is_snapshot_due(partition.view.unsaved(), batches) {
                continue;
            }
            // The partition's leader has it open.
            let topic = &partition.topic;
            if self.leads(topic, number)
                && let Err(error) = partition.view.snapshot().await
            {
                tracing::info!(%error, topic, number, "a snapshot failed; retrying later");
            }
        }
    }

    /// Applies retention and compaction, and removes unused objects, groups and ids.
    pub(crate) async fn clean_up(&self) {
        // Deleted records do not come back, so no single clock decides.
        let Some(now_ms) = agreed_time(self.log()).await else {
            return;
        };
        if let Err(error) = self.clean_up_at(now_ms).await {
            tracing::debug!(?error, "cleanup failed; retrying later");
        }
    }

    pub(crate) async fn clean_up_at(&self, now_ms: u64) -> Result<(), KafkaError> {
        if let Ok(since) = self
            .log()
            .position_at(now_ms.saturating_sub(STOPPED_LISTED_MS))
            .await
        {
            let mut known = self.shared.stopped_since.lock();
            *known = since.max(*known);
        }
        let objects = self.shared.catalog.objects();
        let listed = objects.all().await?;
        // Read after the objects: a topic is older than its partitions.
        let topics = self.read(|catalog| catalog.topics.clone()).await?;
        self.forget_partitions(&topics.values().map(|topic| topic.created).collect());
        let front_ends = &self.shared.options.name;
        let in_use = topics.iter().flat_map(|(name, topic)| {
            let object = |number| object_of(front_ends, name, number, topic.created);
            (0..topic.partitions).map(move |number| (object(number), (name, topic, number)))
        });
        let in_use: BTreeMap<String, (&String, &Topic, i32)> = in_use.collect();
        let retention = RetentionPolicy::of(objects);
        let kept = retention.read(|kept| kept.retained_from(Some(now_ms)));
        let kept = kept.await?;
        // Copies somewhat more than is due, or every snapshot would come too late.
        let end = self.shared.catalog.played();
        let copied_below = if kept == Position::FIRST {
            kept
        } else {
            kept.plus(end.since(kept.min(end)) / FORWARD)
        };
        let round = CleanupRound {
            now_ms: now_ms.cast_signed(),
            trimmed: self.log().trimmed().await.map_err(PlayError::from)?,
            copied_below,
        };
        for (object, entry) in listed {
            // Other front ends may have a longer name with the same beginning.
            let own = object.strip_prefix(front_ends.as_str());
            let own = own.and_then(|own| own.strip_prefix('/'));
            let is_own = own.is_some_and(|own| own.split('/').count() == 2);
            let found = in_use.get(&object);
            // The front end that clients use has it open, and reports the lag of groups.
            let part = found.map(|(name, _, number)| name_of(name, *number));
            let part = part.as_ref().unwrap_or(&object);
            if !is_own || entry.kind != Partition::KIND || self.owner_of(part).0 != self.broker_id()
            {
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
        if self.owner_of("unused").0 == self.broker_id() {
            self.remove_cursors().await?;
            self.forget_unused(now_ms).await?;
        }
        Ok(())
    }

    /// Warns if the copies of this front end's batches would fill the log's size limit by
    /// themselves.
    fn check_size_limit(&self, limit_bytes: Option<u64>) {
        let open = self.shared.partitions.lock().clone();
        let bytes = open.values().map(|it| it.view.read_stale(Partition::bytes));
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

    fn forget_partitions(&self, created: &BTreeSet<Position>) {
        let mut partitions = self.shared.partitions.lock();
        let all = std::mem::take(&mut *partitions).into_iter();
        let (kept, removed): (BTreeMap<_, _>, BTreeMap<_, _>) =
            all.partition(|((topic, _), _)| created.contains(topic));
        *partitions = kept;
        drop(partitions);
        // Closing a view takes the lock of all objects.
        drop(removed);
    }

    /// Removes old records of a partition. Copies forward those that outlive the log's retention.
    async fn clean_partition(
        &self,
        topic: &str,
        created: Position,
        number: i32,
        round: CleanupRound,
    ) -> Result<(), KafkaError> {
        let partition = self.partition(topic, number).await?;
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
        self.abort_orphans(&partition.view).await?;
        // The defaults must not stand in for the settings of a topic that this copy lacks.
        let found = self.topic(topic, Topic::clone);
        let Some(Topic { settings, .. }) = found.filter(|found| found.created == created) else {
            return Ok(());
        };
        let limits = settings::retention_limits(&settings);
        let old = |partition: &Partition| partition.old_below(limits, round.now_ms);
        if let Some(below) = partition.view.read_stale(old) {
            let trim = PartitionUpdate::Trim { below };
            partition.view.update(&trim).await?.1?;
        }
        if let Some(rules) = settings::compaction_rules(&settings) {
            let compacted = self.compact(&partition, rules, round.now_ms);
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
            let stored = self.stored_batches(&partition, found).await?;
            let copies = stored.into_iter();
            let copies = copies.map(|(place, batch)| place.replaced_by(batch));
            write_all(&partition, copies.collect()).await?;
        }
    }

    /// Replaces the batches that were declared lost after a snapshot had listed them. Consumers and
    /// compactions would stop at them.
    async fn give_up_lost(&self, partition: &PartitionHandle) -> Result<(), KafkaError> {
        let decided = self.log().layout().await.map_err(PlayError::from)?;
        let spans = &decided.layout.lost;
        if *partition.checked_losses.lock() == *spans {
            return Ok(());
        }
        let suspects = partition.view.read(|it| it.stored_in(spans)).await?;
        for some in suspects.chunks(CHECKED_MAX) {
            // A lost range may have records that survived.
            let positions: BTreeSet<_> = some.iter().map(|it| it.position).collect();
            let positions: Vec<_> = positions.into_iter().collect();
            let read = self.log().read_each(&positions).await;
            let mut lost: Vec<BatchEntry> = vec![];
            for entry in read.map_err(PlayError::from)? {
                match entry.kind {
                    EntryKind::Junk { .. } => {
                        lost.extend(some.iter().filter(|it| it.position == entry.position));
                    }
                    EntryKind::Data { .. } | EntryKind::Trimmed => {}
                    EntryKind::Unknown | EntryKind::Unwritten => {
                        return Err(KafkaError::NotReadable);
                    }
                }
            }
            if let Some(first) = lost.first() {
                let updates = |it: &Partition| lost.iter().map(|lost| it.giving_up(lost)).collect();
                write_all(partition, partition.view.read_stale(updates)).await?;
                let (topic, from, batches) = (&partition.topic, first.offset, lost.len());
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

    /// Removes records with newer ones of the same key, if that is due.
    async fn compact(
        &self,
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
        let (mut below, mut removed) = (due.end, vec![]);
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
            let stored = self.stored_batches(partition, found).await?;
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

    /// Forgets groups and transactional ids that were not used for a week, as Kafka does.
    async fn forget_unused(&self, now_ms: u64) -> Result<(), KafkaError> {
        let objects = self.shared.catalog.objects();
        let since = older_than(objects, UNUSED_MS, now_ms).await?;
        // Time spent in a backup does not count.
        if self.shared.adopted.lock().is_none_or(|it| since <= it) {
            return Ok(());
        }
        let groups = self.read_stale(|catalog| catalog.unused_groups(since));
        for group in groups {
            let unchanged_since = Some(since);
            let delete = CatalogUpdate::DeleteGroup {
                group,
                unchanged_since,
            };
            // It may have been used again.
            let _ = self.change(&delete).await;
        }
        let transactions = &self.shared.transactions;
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
    let records = updates.iter().map(|update| partition.view.record(update));
    let records: Result<Vec<_>, _> = records.collect();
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
    use milonga_host::Clock;
    use milonga_wire::Role;

    use super::*;

    /// Regression: after a trim without a retention, no group expired. Here a record's time is its
    /// position.
    #[tokio::test(start_paused = true)]
    async fn old_records_are_found_after_a_trim() {
        let cluster = miniature::Cluster::new(1, 1, 1, 1);
        let (host, caller) = cluster.connect(Role::Control);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        for _ in 0..20 {
            log.append("x").await.unwrap();
        }
        log.trim(Position(10)).await.unwrap();

        for (time_ms, position) in [(15, 15), (5, 0)] {
            let found = older_than(&Objects::new(&log), 0, time_ms).await;
            assert_eq!(found.unwrap(), Position(position));
        }
    }

    #[test]
    fn snapshots_are_frequent_and_a_small_part_of_what_is_written() {
        let after = |updates, bytes| UpdateVolume { updates, bytes };
        assert!(!is_snapshot_due(after(999, 8 << 10), 0));
        assert!(is_snapshot_due(after(1_000, 70_000), 1_000));
        assert!(is_snapshot_due(after(8, 8 << 20), 8));
        assert!(!is_snapshot_due(after(1_000, 200 << 10), 1_000_000));
        assert!(is_snapshot_due(after(300_000, 300_000 * 70), 1_000_000));
    }

    #[tokio::test(start_paused = true)]
    async fn a_front_end_without_a_new_heartbeat_times_out() {
        let began = Clock::simulated(0, 0).now();
        let after = |seconds| began.plus(Duration::from_secs(seconds));
        let mut seen = BTreeMap::new();
        let mut find = |heartbeats: &[(i32, u64)], seconds| {
            let listed = heartbeats
                .iter()
                .map(|(id, renewed)| (*id, Position(*renewed)));
            let listed: Vec<_> = listed.collect();
            find_due(&mut seen, &listed, 0, after(seconds))
        };
        assert_eq!(find(&[(1, 5)], 0), (true, vec![]));
        assert_eq!(find(&[(0, 6), (1, 5)], 0), (false, vec![]));
        assert_eq!(find(&[(0, 6), (1, 5)], 3), (true, vec![]));
        assert_eq!(find(&[(0, 7), (1, 5)], 10), (false, vec![(1, Position(5))]));
        assert_eq!(find(&[(0, 7), (1, 8)], 30), (true, vec![(0, Position(7))]));
    }
}
