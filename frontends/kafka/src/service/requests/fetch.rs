//! Reads of batches, and of offsets.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::{Answer, ClientRequest, answer_each, names_in};
use crate::protocol::batch;
use crate::protocol::codec::{ByTopic, Malformed, Reader, Writer};
use crate::protocol::error::KafkaError;
use crate::service::frontend::Frontend;
use crate::service::partition_handle::PartitionHandle;
use crate::state::catalog::PartitionName;
use crate::state::partition::{BatchEntry, Partition, PartitionUpdate};
use crate::state::settings::is_only_compacted;

/// One response takes this fraction of the free budget, or the minimum. It never waits for the
/// budget, since a client that has stopped reading holds its share for a minute.
const RESPONSE_SHARE_DIVISOR: usize = 8;
const RESPONSE_BYTES_MIN: usize = 256 << 10;
/// Longest time that a fetch waits for records.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// Interval at which a waiting fetch checks that its partitions are still served here.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Age of the catalogue above which a fetch syncs first: a topic may have been created again.
const STALE_MAX: Duration = Duration::from_millis(10);
/// Special timestamps of `ListOffsets`.
const LATEST: i64 = -1;
const EARLIEST: i64 = -2;

/// High watermark, last stable offset and log start offset.
type FetchOffsets = [i64; 3];

/// A partition that a consumer reads.
#[derive(Clone, Copy, Debug)]
struct FetchPartition {
    offset: i64,
    bytes_max: usize,
}

/// Batches of a partition that a consumer can get.
struct FoundPartition {
    handle: Option<Arc<PartitionHandle>>,
    batches: Result<Vec<(BatchEntry, Option<Bytes>)>, KafkaError>,
    /// -1 if unknown.
    bounds: FetchOffsets,
    /// Producers and first offsets of aborted transactions.
    aborted: Vec<(i64, u64)>,
    /// True if the response has no room for its other batches.
    has_more: bool,
}

impl FoundPartition {
    fn failed(error: KafkaError) -> Self {
        Self {
            handle: None,
            batches: Err(error),
            bounds: [-1; 3],
            aborted: vec![],
            has_more: false,
        }
    }

    fn bytes(&self) -> usize {
        let batches = self.batches.as_ref().map(Vec::as_slice);
        let sizes = batches.unwrap_or_default().iter();
        sizes.map(|(batch, _)| batch.bytes as usize).sum()
    }
}

fn wanted(version: i16) -> impl Fn(&mut Reader) -> Result<FetchPartition, Malformed> {
    move |body| {
        if version >= 9 {
            let _leader_epoch = body.i32()?;
        }
        let offset = body.i64()?;
        if version >= 5 {
            let _log_start = body.i64()?;
        }
        Ok(FetchPartition {
            offset,
            bytes_max: usize::try_from(body.i32()?).unwrap_or_default(),
        })
    }
}

fn offsets_of(partition: &Partition) -> FetchOffsets {
    let (start, next) = partition.bounds();
    [next, partition.last_stable_offset(), start].map(u64::cast_signed)
}

/// Looks up the batches to fetch in this front end's copy of a partition.
fn find(
    partition: &Partition,
    wanted: FetchPartition,
    bytes_max: usize,
    read_committed: bool,
) -> FoundPartition {
    let bounds @ [next, committed, _] = offsets_of(partition);
    let end = if read_committed { committed } else { next }.cast_unsigned();
    let offset = u64::try_from(wanted.offset).map_err(|_| KafkaError::OffsetOutOfRange);
    let mut batches = offset.and_then(|offset| partition.batches_from(offset, end, bytes_max));
    if let Ok(found) = &mut batches
        && bytes_max == 0
    {
        // Earlier partitions have filled the response.
        found.clear();
    }
    let mut aborted = vec![];
    if let (Ok(found), true) = (&batches, read_committed)
        && let (Some((first, _)), Some((last, _))) = (found.first(), found.last())
    {
        aborted = partition.aborted(first.offset, last.offset + u64::from(last.records));
    }
    let last = batches.as_ref().ok().and_then(|found| found.last());
    let has_more = last.is_some_and(|(last, _)| last.offset + u64::from(last.records) < end);
    FoundPartition {
        handle: None,
        has_more,
        batches,
        bounds,
        aborted,
    }
}

/// Waits until the offsets of one of these partitions change. Looking up each of them after each
/// append would let a few hundred idle consumers saturate the processor.
async fn await_change(found: &ByTopic<FoundPartition>) {
    let partitions = found.iter().flat_map(|(_, partitions)| partitions);
    let changes = partitions.filter_map(|(_, found)| {
        let view = &found.handle.as_ref()?.view;
        Some(view.wait_local(|partition| offsets_of(partition) != found.bounds))
    });
    let mut changes: FuturesUnordered<_> = changes.collect();
    if changes.next().await.is_none() {
        std::future::pending::<()>().await;
    }
}

impl Frontend {
    /// Reads batches of partitions. Waits for some if there are none.
    pub(super) async fn fetch(&self, request: &mut ClientRequest<'_>) -> Answer {
        let (version, body) = (request.version, &mut request.body);
        let _replica = body.i32()?;
        let wait = Duration::from_millis(u64::try_from(body.i32()?).unwrap_or_default());
        let bytes_min = usize::try_from(body.i32()?).unwrap_or_default();
        let bytes_max = usize::try_from(body.i32()?).unwrap_or_default();
        let read_committed = body.i8()? == 1;
        if version >= 7 {
            let _session = (body.i32()?, body.i32()?);
        }
        let topics = body.topics(wanted(version))?;

        let (clock, catalog) = (&self.log().host().clock, &self.shared.catalog);
        if !self.is_offline() && catalog.objects().age().is_none_or(|age| age > STALE_MAX) {
            let _ = clock.within(CHECK_INTERVAL, catalog.sync()).await;
        }
        self.open_partitions(names_in(&topics)).await;
        let until = clock.now().plus(wait.min(WAIT_MAX));
        let memory = &self.shared.response_budget;
        let _following = self.follow_closely();
        let found = loop {
            let share =
                (memory.available_permits() / RESPONSE_SHARE_DIVISOR).max(RESPONSE_BYTES_MIN);
            let found = self
                .find_batches(&topics, (bytes_max, share), read_committed)
                .await;
            let partitions = || found.iter().flat_map(|(_, partitions)| partitions);
            let bytes: usize = partitions().map(|(_, found)| found.bytes()).sum();
            let is_failed = self.is_offline() || partitions().any(|(_, it)| it.batches.is_err());
            let left = until.since(clock.now());
            let has_more = partitions().any(|(_, found)| found.has_more);
            if bytes >= bytes_min.min(share) || has_more || is_failed || left.is_zero() {
                let taken = bytes.min(memory.available_permits()) as u32;
                request.memory = memory.clone().try_acquire_many_owned(taken).ok();
                break found;
            }
            let changed = self
                .shared
                .shutdown
                .run_until_cancelled(await_change(&found));
            let _ = clock.within(left.min(CHECK_INTERVAL), changed).await;
        };

        let mut response = request.throttled(0);
        if version >= 7 {
            response.i16(0);
            // No session: every request names its partitions.
            response.i32(0);
        }
        response.count(found.len());
        for (topic, partitions) in found {
            response.string(&topic);
            response.count(partitions.len());
            for (number, found) in partitions {
                response.i32(number);
                self.put_batches(found, version, read_committed, &mut response)
                    .await;
            }
        }
        Ok(response)
    }

    /// Reads the batches that were found, and writes them into the response.
    async fn put_batches(
        &self,
        found: FoundPartition,
        version: i16,
        read_committed: bool,
        response: &mut Writer,
    ) {
        let read = match (found.batches, &found.handle) {
            (Ok(batches), Some(partition)) if !batches.is_empty() => {
                self.stored_batches(partition, batches).await
            }
            (batches, _) => batches.map(|_| vec![]),
        };
        let [next, committed, start] = found.bounds;
        response.i16(KafkaError::code_of(&read));
        response.i64(next);
        response.i64(committed);
        if version >= 5 {
            // Clients reset to it if their offset is out of range.
            response.i64(start);
        }
        if read_committed {
            response.array(&found.aborted, |response, (producer, first)| {
                response.i64(*producer);
                response.i64(first.cast_signed());
            });
        } else {
            response.i32(-1);
        }
        if version >= 11 {
            response.i32(-1);
        }
        let placed = read.unwrap_or_default().into_iter();
        let placed = placed.flat_map(|(place, batch)| batch::with_offset(&batch, place.offset));
        response.parts(&placed.collect::<Vec<_>>());
    }

    /// Only the first batch may exceed `client_max`: clients refuse larger responses. The last one
    /// may exceed `share`, or partitions with large batches would starve.
    async fn find_batches(
        &self,
        topics: &ByTopic<FetchPartition>,
        (client_max, share): (usize, usize),
        read_committed: bool,
    ) -> ByTopic<FoundPartition> {
        let (mut all, mut taken) = (vec![], 0);
        for (topic, partitions) in topics {
            let mut found = vec![];
            for (number, wanted) in partitions {
                let bytes_max = client_max.min(share).saturating_sub(taken);
                let some = self.find_in((topic, *number), *wanted, bytes_max, read_committed);
                let mut some = some.await.unwrap_or_else(|error| match error {
                    KafkaError::UnknownTopic => FoundPartition::failed(error),
                    // The client gets a code that makes it look for another front end.
                    _ => FoundPartition::failed(KafkaError::NotReadable),
                });
                if taken > 0 && some.bytes() > client_max.saturating_sub(taken) {
                    (some.batches, some.aborted, some.has_more) = (Ok(vec![]), vec![], true);
                }
                taken += some.bytes();
                tokio::task::coop::consume_budget().await;
                found.push((*number, some));
            }
            all.push((topic.clone(), found));
        }
        all
    }

    async fn find_in(
        &self,
        (topic, number): (&str, i32),
        wanted: FetchPartition,
        bytes_max: usize,
        read_committed: bool,
    ) -> Result<FoundPartition, KafkaError> {
        if self.is_offline() {
            return Err(KafkaError::NotReadable);
        }
        let partition = self.partition(topic, number).await?;
        let bytes_max = wanted.bytes_max.min(bytes_max);
        let look = |partition: &Partition| find(partition, wanted, bytes_max, read_committed);
        let found = match partition.view.read_local(look) {
            Ok(found) if found.batches.is_ok() => found,
            // The client may know more than this copy, from another front end.
            Ok(_) | Err(_) => partition.view.read(look).await?,
        };
        let handle = Some(partition);
        Ok(FoundPartition { handle, ..found })
    }

    /// Finds offsets by time.
    pub(super) async fn list_offsets(&self, request: &mut ClientRequest<'_>) -> Answer {
        let body = &mut request.body;
        let _replica = body.i32()?;
        let read_committed = request.version >= 2 && body.i8()? == 1;
        let has_leader_epochs = request.version >= 4;
        let topics = body.topics(|body| {
            if has_leader_epochs {
                let _leader_epoch = body.i32()?;
            }
            body.i64()
        })?;
        self.open_partitions(names_in(&topics)).await;
        // Every acknowledged record counts, whichever front end wrote it.
        let synced = self.shared.catalog.sync().await.map_err(KafkaError::from);
        let mut asked = BTreeSet::new();
        let find = |name: PartitionName, time_ms| {
            // Refused as in Kafka: each search may read a batch.
            let is_repeated = !asked.insert(name.clone());
            async move {
                synced?;
                if is_repeated {
                    return Err(KafkaError::InvalidRequest);
                }
                self.find_offset(name, time_ms, read_committed).await
            }
        };
        let found = answer_each(topics, find).await;
        let mut response = request.throttled(2);
        response.topics(&found, |response, found| {
            response.i16(KafkaError::code_of(found));
            let (time_ms, offset) = found.unwrap_or((-1, -1));
            response.i64(time_ms);
            response.i64(offset);
            if has_leader_epochs {
                response.i32(-1);
            }
        });
        Ok(response)
    }

    /// Time and offset of the first record at or after a time, in this front end's copy; -1 without
    /// one.
    async fn find_offset(
        &self,
        (topic, partition): PartitionName,
        time_ms: i64,
        read_committed: bool,
    ) -> Result<(i64, i64), KafkaError> {
        let partition = self.partition(&topic, partition).await?;
        let find = |partition: &Partition| {
            let (start, next) = partition.bounds();
            let end = if read_committed {
                partition.last_stable_offset()
            } else {
                next
            };
            (start, end)
        };
        let (start, end) = match partition.view.read_local(find) {
            Ok(found) => found,
            // The view may have to reload from a snapshot.
            Err(_) => partition.view.read(find).await?,
        };
        match time_ms {
            LATEST => return Ok((-1, end.cast_signed())),
            EARLIEST => return Ok((-1, start.cast_signed())),
            // Later versions ask for the newest time, and for more, with other negative numbers.
            ..0 => return Err(KafkaError::UnsupportedVersion),
            0.. => {}
        }
        let mut from = start;
        while let Some(found) = partition
            .view
            .read_stale(|it| it.first_since(time_ms, from))
        {
            let (place, batch) = self
                .stored_batches(&partition, vec![found])
                .await?
                .remove(0);
            let deleted = from.saturating_sub(place.offset) as u32;
            if let Some((number, time_ms)) = batch::first_since(&batch, time_ms, deleted) {
                let offset = place.offset + u64::from(number);
                let found = (offset < end).then_some((time_ms, offset.cast_signed()));
                return Ok(found.unwrap_or((-1, -1)));
            }
            from = place.offset + u64::from(place.records);
        }
        Ok((-1, -1))
    }

    /// Removes the records below an offset.
    pub(super) async fn delete_records(&self, request: &mut ClientRequest<'_>) -> Answer {
        let topics = request.body.topics(Reader::i64)?;
        let deleted = answer_each(topics, |name, below| self.delete_below(name, below)).await;
        let mut response = request.throttled(0);
        response.topics(&deleted, |response, deleted| {
            response.i64(deleted.map_or(-1, u64::cast_signed));
            response.i16(KafkaError::code_of(deleted));
        });
        Ok(response)
    }

    async fn delete_below(
        &self,
        (topic, partition): PartitionName,
        below: i64,
    ) -> Result<u64, KafkaError> {
        if !self.may_manage() {
            return Err(KafkaError::TopicForbidden);
        }
        let partition = self.partition(&topic, partition).await?;
        let (_, end) = partition.view.read(Partition::bounds).await?;
        if self.topic(&topic, |topic| is_only_compacted(&topic.settings)) == Some(true) {
            return Err(KafkaError::PolicyViolation);
        }
        // -1 stands for all. Clients use other negative numbers for offsets that they do not know.
        let below = if below == -1 {
            end
        } else {
            below.cast_unsigned()
        };
        if below > end {
            return Err(KafkaError::OffsetOutOfRange);
        }
        partition
            .view
            .update(&PartitionUpdate::Trim { below })
            .await?
            .1
    }
}
