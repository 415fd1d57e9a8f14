//! Reads of batches.
//!
//! - AUTH-12 No fetch returns a record that was written after its client lost the right to it. One
//!   that waits ends with that right.
//! - KAFKA-94 No partition waits for the archive's records of another. Those that come late are
//!   left out without an error, and the archiver keeps them for the next fetch.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use milonga_host::Moment;
use milonga_objects::limits::Hold;
use milonga_objects::users::Operation;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::{ByTopic, TopicKey, TopicPartitions};
use milonga_store::topics::partitions::index::{LoadedPages, Lookup};
use milonga_store::topics::partitions::leader_epoch::{LEADER_EPOCH, check_leader_epoch};
use milonga_store::topics::partitions::page::{BatchEntry, IndexPage};
use milonga_store::topics::partitions::partition::Partition;
use milonga_store::topics::partitions::partition_handle::PartitionHandle;
use milonga_store::topics::partitions::partition_handle::batches::BatchRead;
use milonga_store::topics::records::batch;
use milonga_store::topics::traffic::{RecordVolume, TrafficDirection};

use crate::protocol::messages::records::{
    EpochEnd, FetchPartition, FetchRequest, FetchResponse, FetchTopics, FetchedAbort,
    FetchedPartition, READ_COMMITTED,
};
use crate::protocol::schema::ByteParts;
use crate::service::guard::AccessGuard;
use crate::service::requests::by_topic::{CONCURRENT_ANSWERS_MAX, entries_in, map_each};
use crate::service::requests::context::RequestContext;
use crate::service::requests::topic_keys::{
    TopicTarget, mark_forbidden, named_entries, with_keys, with_names,
};
use crate::service::services::Services;
use crate::service::user_quotas::limit_fetch;

/// Longest time that a fetch waits for records.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);
/// Interval at which a waiting fetch checks that its partitions are still served here.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Age of the catalogue above which a fetch syncs first: a topic may have been created again.
const STALE_MAX: Duration = Duration::from_millis(10);

/// Time after which each partition reads its own batches: the records of one may be unavailable.
const COMMON_READ_MAX: Duration = Duration::from_secs(1);

/// The first wait for late records of the archive. Each further one is twice as long.
const LATE_WAIT_MIN: Duration = Duration::from_millis(10);

/// High watermark, last stable offset and log start offset.
type FetchOffsets = [i64; 3];
type StoredBatches = Result<Vec<(BatchEntry, Bytes)>, KafkaError>;

/// Batches of a partition that a consumer can get.
#[expect(clippy::struct_excessive_bools, reason = "each is independent")]
struct FoundPartition {
    handle: Option<Arc<PartitionHandle>>,
    batches: Result<Vec<BatchEntry>, KafkaError>,
    /// -1 if unknown.
    bounds: FetchOffsets,
    /// Producers and first offsets of aborted transactions.
    aborted: Vec<(i64, u64)>,
    /// True if the response has no room for its other batches.
    has_more: bool,
    /// True if the client claims to have read records beyond the end.
    is_diverged: bool,
    /// True if it has no batches yet, since the page that lists them is still on its way from the
    /// archive.
    is_late: bool,
    /// True if it has records, and others have taken all the room of the response.
    is_passed_over: bool,
}

impl FoundPartition {
    fn failed(error: KafkaError) -> Self {
        Self {
            handle: None,
            batches: Err(error),
            bounds: [-1; 3],
            aborted: vec![],
            has_more: false,
            is_diverged: false,
            is_late: false,
            is_passed_over: false,
        }
    }

    fn bytes(&self) -> usize {
        let batches = self.batches.as_ref().map(Vec::as_slice);
        batches
            .unwrap_or_default()
            .iter()
            .map(|batch| batch.bytes as usize)
            .sum()
    }
}

/// Reads batches of partitions, and waits for some if there are none. Puts the response's share of
/// the budget into `memory`.
pub(super) async fn fetch(
    context: RequestContext<'_>,
    mut request: FetchRequest,
    memory: &mut Option<Hold>,
) -> FetchResponse {
    let services = context.services;
    let host = services.namespace.log().host();
    let sessions = &services.fetch_sessions;
    request.max_bytes = limit_fetch(context.access, request.max_bytes);
    let owner = context.client.principal.name();

    let serve = async {
        let turn =
            sessions
                .lock()
                .begin(&mut request, owner, host.clock.now(), host.random.next())?;
        let mut topics = read_partitions(context, request, memory).await;
        if let Some(turn) = turn {
            sessions.lock().finish(turn, &mut topics)?;
        }
        Ok((turn.map_or(0, |it| it.id), topics))
    };
    let served = serve.await;

    let error_code = KafkaError::code_of(&served);
    let (session_id, topics) = served.unwrap_or_default();
    let parts = topics
        .iter()
        .flat_map(|it| &it.partitions)
        .flat_map(|it| &it.records.0);
    let bytes = parts.map(Bytes::len).sum();
    FetchResponse {
        throttle_time_ms: services.user_quotas.charge_fetch(context.access, bytes),
        error_code,
        session_id,
        topics,
    }
}

/// Answers for all partitions of a request.
async fn read_partitions(
    context: RequestContext<'_>,
    mut request: FetchRequest,
    memory: &mut Option<Hold>,
) -> FetchTopics<FetchedPartition> {
    // A consumer that closes its session waits for this answer.
    if request.topics.is_empty() {
        return vec![];
    }

    let services = context.services;
    let membership = &services.membership;
    let clock = services.namespace.clock();
    // An id never names another topic, and a consumer that is behind needs no newer records.
    // It may then get records whose deletion another front end has just acknowledged.
    let mut owes_sync = request
        .topics
        .iter()
        .all(|it| matches!(it.topic, TopicKey::Id(_)));
    sync_if_older(services, if owes_sync { CHECK_INTERVAL } else { STALE_MAX }).await;

    let (keys, mut topics) = with_names(services, std::mem::take(&mut request.topics)).await;
    mark_forbidden(context, &mut topics, |guard, it| {
        guard.topic(Operation::Read, &it.name)
    })
    .await;
    let names = named_entries(&topics).map(|(topic, it)| (topic, it.partition));
    services.partitions.open_all(names).await;

    let wait = Duration::from_millis(u64::try_from(request.max_wait_ms).unwrap_or_default());
    let until = clock.now().plus(wait.min(WAIT_MAX));
    let bytes_min = usize::try_from(request.min_bytes).unwrap_or_default();
    let _following = services.follower.follow_closely();
    let account = context.access.account();
    let mut late_wait = LATE_WAIT_MIN;
    let found = loop {
        let share = services.response_budget.share(account.as_ref());
        let mut found = find_batches(services, &request, &topics, share).await;
        withhold_forbidden(context, &mut found);

        let partitions = || entries_in(&found).map(|(_, (_, found))| found);
        let bytes: usize = partitions().map(FoundPartition::bytes).sum();
        let is_failed =
            membership.is_offline() || partitions().any(|it| it.batches.is_err() || it.is_diverged);
        let left = until.since(clock.now());
        let has_more = partitions().any(|it| it.has_more);
        if std::mem::take(&mut owes_sync) && !has_more && sync_if_older(services, STALE_MAX).await {
            continue;
        }
        if bytes >= bytes_min.min(share) || has_more || is_failed || left.is_zero() {
            // A user whose other responses are unread gets no records until it has room again.
            *memory = services.response_budget.take(account.as_ref(), bytes).ok();
            if memory.is_some() {
                break found;
            }
            if is_failed || left.is_zero() {
                *memory = Some(services.response_budget.force(account.as_ref(), 0));
                break without_batches(found);
            }
        }

        let changed = membership
            .shutdown()
            .run_until_cancelled(await_change(&found));
        let mut pause = CHECK_INTERVAL;
        if partitions().any(|it| it.is_late) {
            pause = pause.min(late_wait);
            late_wait = 2 * pause;
        }
        let _ = clock.within(left.min(pause), changed).await;
    };

    let read_committed = request.isolation_level == READ_COMMITTED;
    let answers = read_found(services, found, read_committed, until).await;
    with_keys(keys, answers)
}

fn without_batches(mut found: ByTopic<(i32, FoundPartition)>) -> ByTopic<(i32, FoundPartition)> {
    for (_, partition) in found.iter_mut().flat_map(|it| &mut it.partitions) {
        partition.batches.iter_mut().for_each(Vec::clear);
        partition.aborted.clear();
    }
    found
}

/// Tries to sync the copies, unless the last sync is at most `age_max` old. True if it has tried.
async fn sync_if_older(services: &Services, age_max: Duration) -> bool {
    let namespace = &services.namespace;
    let is_due = !services.membership.is_offline()
        && namespace.objects().age().is_none_or(|age| age > age_max);
    if is_due {
        let _ = namespace
            .clock()
            .within(CHECK_INTERVAL, namespace.catalog.sync())
            .await;
    }
    is_due
}

/// Checks the client's rights again, now that the batches are known (AUTH-12, AUTH-14).
fn withhold_forbidden(context: RequestContext<'_>, found: &mut ByTopic<(i32, FoundPartition)>) {
    if context.access.rights().is_none() {
        return;
    }
    let access = context.known_access();
    for TopicPartitions { name, partitions } in found {
        // If the oldest handle is of the current topic, all are.
        let handles = partitions.iter().filter_map(|(_, it)| it.handle.as_ref());
        let Some(created) = handles.map(|it| it.created).min() else {
            continue;
        };
        let check =
            |access| AccessGuard::new(access, &context.services.namespace).records(name, created);
        if let Err(error) = access.as_ref().map_err(|it| *it).and_then(check) {
            for (_, partition) in partitions {
                *partition = FoundPartition::failed(error);
            }
        }
    }
}

/// Reads the batches that were found. If all are late in the archive, it waits `until` some come.
async fn read_found(
    services: &Services,
    mut found: ByTopic<(i32, FoundPartition)>,
    read_committed: bool,
    mut until: Moment,
) -> ByTopic<FetchedPartition> {
    let namespace = &services.namespace;
    if entries_in(&found).any(|(_, (_, it))| it.is_passed_over) {
        // The next fetch gives them the room of those that are late.
        until = namespace.clock().now();
    }

    let (mut reads, mut offsets) = (vec![], vec![]);
    for (_, partition) in found.iter_mut().flat_map(|it| &mut it.partitions) {
        let first = partition.batches.iter().flatten().next();
        offsets.push(first.map_or(0, |it| it.end() - 1).cast_signed());
        reads.push(match (&mut partition.batches, &partition.handle) {
            (Ok(batches), Some(handle)) if !batches.is_empty() => {
                Some(BatchRead::begin(handle, std::mem::take(batches)).caching())
            }
            _ => None,
        });
    }

    let together = BatchRead::read_together(reads.iter_mut().flatten().collect());
    let _ = namespace.clock().within(COMMON_READ_MAX, together).await;

    let mut wait = Duration::ZERO;
    let stored = loop {
        let finishes: Vec<_> = reads.iter_mut().map(|it| finish_read(it, wait)).collect();
        let stored = futures_util::stream::iter(finishes)
            .buffered(CONCURRENT_ANSWERS_MAX)
            .collect::<Vec<_>>()
            .boxed()
            .await;

        let is_late = |it: &StoredBatches| matches!(it, Err(KafkaError::ArchiveLate));
        let has_news = |it: &StoredBatches| !is_late(it) && !it.as_ref().is_ok_and(Vec::is_empty);
        let left = until.since(namespace.clock().now());
        if !stored.iter().any(is_late) || stored.iter().any(has_news) || left.is_zero() {
            break stored;
        }
        wait = (2 * wait).clamp(LATE_WAIT_MIN, CHECK_INTERVAL).min(left);
    };
    drop(reads);

    let mut stored = stored.into_iter().zip(offsets);
    map_each(found, |topic, (number, mut found)| {
        let (mut read, offset) = stored.next().expect("each partition has a result");
        if matches!(
            read,
            Err(KafkaError::ArchiveLate | KafkaError::ArchiveFailed | KafkaError::CorruptBatch)
        ) {
            let now = namespace.clock().now();
            (services.stalled_reads.lock()).note(topic, number, offset, now);
        }
        if matches!(read, Err(KafkaError::ArchiveLate)) {
            found.aborted.clear();
            read = Ok(vec![]);
        }
        let read = found.batches.as_ref().map_err(|it| *it).and(read);
        namespace.count_traffic(topic, TrafficDirection::Out, volume_of(&read));
        answer_with(number, found, read, read_committed)
    })
}

async fn finish_read(read: &mut Option<BatchRead<'_>>, wait: Duration) -> StoredBatches {
    match read {
        Some(read) => Box::pin(read.finish(wait)).await,
        None => Ok(vec![]),
    }
}

fn volume_of(read: &StoredBatches) -> Result<RecordVolume, KafkaError> {
    let batches = read.as_ref().map_err(|it| *it)?.iter();
    Ok(batches.map(|(_, it)| RecordVolume::of_batch(it)).sum())
}

fn answer_with(
    partition: i32,
    found: FoundPartition,
    read: StoredBatches,
    read_committed: bool,
) -> FetchedPartition {
    let [high_watermark, last_stable_offset, log_start_offset] =
        if read.is_ok() { found.bounds } else { [-1; 3] };
    let diverging_epoch = found.is_diverged.then_some(EpochEnd {
        epoch: LEADER_EPOCH,
        end_offset: high_watermark,
    });
    let aborted = found
        .aborted
        .iter()
        .map(|&(producer_id, first)| FetchedAbort {
            producer_id,
            first_offset: first.cast_signed(),
        });
    let batches = read
        .iter()
        .flatten()
        .map(|(place, batch)| (place.offset, batch));
    FetchedPartition {
        partition,
        error_code: KafkaError::code_of(&read),
        high_watermark,
        last_stable_offset,
        log_start_offset,
        aborted_transactions: read_committed.then(|| aborted.collect()),
        records: ByteParts(batch::with_offsets(batches)),
        diverging_epoch: diverging_epoch.unwrap_or_default(),
        ..Default::default()
    }
}

/// Only the first batch may exceed the client's limits: clients refuse larger responses. The last
/// one may exceed `share`, or partitions with large batches would starve.
async fn find_batches(
    services: &Services,
    request: &FetchRequest,
    topics: &ByTopic<(TopicTarget, FetchPartition)>,
    share: usize,
) -> ByTopic<(i32, FoundPartition)> {
    let client_max = usize::try_from(request.max_bytes).unwrap_or_default();
    let read_committed = request.isolation_level == READ_COMMITTED;
    let mut all: ByTopic<_> = (topics.iter())
        .map(|topic| TopicPartitions {
            name: topic.name.clone(),
            partitions: Vec::with_capacity(topic.partitions.len()),
        })
        .collect();

    let mut taken = 0;
    for (topic_at, at, is_stalled) in serving_order(services, topics) {
        let (topic, (target, wanted)) = (&topics[topic_at], &topics[topic_at].partitions[at]);
        let partition_max = usize::try_from(wanted.partition_max_bytes).unwrap_or_default();
        let allowed = partition_max.min(client_max.saturating_sub(taken));
        // The first batch is sent even if a limit is 0.
        let bytes_max = allowed
            .min(share.saturating_sub(taken))
            .max(usize::from(taken == 0));

        let found = find_in(
            services,
            (&topic.name, *target),
            wanted,
            bytes_max,
            read_committed,
        );
        let mut found = found.await.unwrap_or_else(|error| match error {
            KafkaError::UnknownTopic
            | KafkaError::UnknownTopicId
            | KafkaError::TopicForbidden
            | KafkaError::UnknownLeaderEpoch
            | KafkaError::FencedLeaderEpoch
            | KafkaError::ArchiveFailed
            | KafkaError::CorruptBatch => FoundPartition::failed(error),
            // The client gets a code that makes it look for another front end.
            _ => FoundPartition::failed(KafkaError::NotReadable),
        });

        if taken > 0 && found.bytes() > allowed {
            found.batches = Ok(vec![]);
            found.aborted.clear();
            found.has_more = true;
        }
        let end = found.bounds[usize::from(read_committed)];
        let is_empty = found.batches.as_ref().is_ok_and(Vec::is_empty);
        found.is_passed_over =
            is_empty && !is_stalled && !found.is_late && wanted.fetch_offset < end;
        taken += found.bytes();
        tokio::task::coop::consume_budget().await;

        // The response keeps the order of the request.
        let served = &mut all[topic_at].partitions;
        served.insert(at.min(served.len()), (wanted.partition, found));
    }
    all
}

/// The indexes of the topics and partitions of a request, each with true if its reads have just
/// stalled in the archive. Those come last.
fn serving_order(
    services: &Services,
    topics: &ByTopic<(TopicTarget, FetchPartition)>,
) -> Vec<(usize, usize, bool)> {
    let mut stalled = services.stalled_reads.lock();
    let has_any = stalled.expire(services.namespace.clock().now());

    let mut order = vec![];
    for (topic_at, topic) in topics.iter().enumerate() {
        for (at, (_, it)) in topic.partitions.iter().enumerate() {
            let is_stalled = has_any && stalled.has(&topic.name, it.partition, it.fetch_offset);
            order.push((topic_at, at, is_stalled));
        }
    }
    order.sort_by_key(|(.., is_stalled)| *is_stalled);
    order
}

async fn find_in(
    services: &Services,
    (topic, target): (&str, TopicTarget),
    wanted: &FetchPartition,
    bytes_max: usize,
    read_committed: bool,
) -> Result<FoundPartition, KafkaError> {
    if services.membership.is_offline() {
        return Err(KafkaError::NotReadable);
    }
    let partition = target.open(services, topic, wanted.partition).await?;
    check_leader_epoch(wanted.current_leader_epoch)?;

    let look = |state: &Partition, loaded: &LoadedPages| {
        state.attach_cache(&partition.cache);
        find(state, wanted, bytes_max, read_committed, loaded)
    };
    let look_up = async || match partition.look_up_within(Duration::ZERO, look).await {
        Err(KafkaError::ArchiveLate) => Ok(FoundPartition {
            batches: Ok(vec![]),
            bounds: partition.view.read_stale(offsets_of),
            is_late: true,
            ..FoundPartition::failed(KafkaError::ArchiveLate)
        }),
        found => found,
    };

    let mut found = look_up().await?;
    if found.batches.is_err() || found.is_diverged {
        // The client may know more than this copy, from another front end.
        partition.view.sync().await?;
        found = look_up().await?;
    }
    let handle = Some(partition);
    Ok(FoundPartition { handle, ..found })
}

/// Looks up the batches to fetch in this front end's copy of a partition.
fn find(
    partition: &Partition,
    wanted: &FetchPartition,
    bytes_max: usize,
    read_committed: bool,
    loaded: &LoadedPages,
) -> Lookup<FoundPartition> {
    let bounds @ [next, committed, _] = offsets_of(partition);
    let end = if read_committed { committed } else { next }.cast_unsigned();
    // Earlier partitions may have filled the response.
    let wanted_end = if bytes_max == 0 { 0 } else { end };
    let is_diverged = wanted.last_fetched_epoch == LEADER_EPOCH && wanted.fetch_offset > next;
    let page = match u64::try_from(wanted.fetch_offset) {
        Ok(_) if is_diverged => Ok(IndexPage::default()),
        Ok(_) if wanted.last_fetched_epoch > LEADER_EPOCH => Err(KafkaError::OffsetOutOfRange),
        Ok(offset) => partition.batches_from(offset, wanted_end, bytes_max, loaded)?,
        Err(_) => Err(KafkaError::OffsetOutOfRange),
    };

    let aborted = page.iter().flat_map(|it| &it.aborted);
    let last = page.as_ref().ok().and_then(|it| it.batches.last());
    Ok(FoundPartition {
        handle: None,
        has_more: last.is_some_and(|last| last.end() < end),
        aborted: aborted.map(|it| (it.producer, it.first)).collect(),
        batches: page.map(|it| it.batches),
        bounds,
        is_diverged,
        is_late: false,
        is_passed_over: false,
    })
}

fn offsets_of(partition: &Partition) -> FetchOffsets {
    let (start, next) = partition.bounds();
    [next, partition.last_stable_offset(), start].map(u64::cast_signed)
}

/// Waits until the offsets of one of these partitions change. Looking up each of them after each
/// append would let a few hundred idle consumers saturate the processor.
async fn await_change(found: &ByTopic<(i32, FoundPartition)>) {
    let mut changes: FuturesUnordered<_> = entries_in(found)
        .filter_map(|(_, (_, found))| {
            let view = &found.handle.as_ref()?.view;
            Some(view.wait_local(|partition| offsets_of(partition) != found.bounds))
        })
        .collect();
    if changes.next().await.is_none() {
        std::future::pending::<()>().await;
    }
}
