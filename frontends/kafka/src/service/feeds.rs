//! Change feeds: topics with the changes of a map, or of keys of etcd's API.
//!
//! The front end that owns such a topic copies the changes into it. Another one may do so at the
//! same time: the partitions take each change once.
//!
//! - KAFKA-7 A change feed has every change of its source once, in their order. Each partition
//!   knows the last one, and all learn of new ones by the same record. The source keeps changes
//!   until then.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Peekable;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::try_join_all;
use milonga_client::Unavailable;
use milonga_host::sync::Mutex;
use milonga_objects::cursors::CursorCondition;
use milonga_objects::retention::FullDisk;
use milonga_objects::{Cursors, Objects, UpdateError, Writes};
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{TopicEntry, object_of};
use milonga_store::topics::config::settings::CHANGES;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::partitions::partition::{ChangeId, Partition, PartitionUpdate};
use milonga_store::topics::partitions::partition_handle::PartitionHandle;
use milonga_store::topics::records::batch::{TopicRecord, of_records};
use milonga_store::topics::records::partitioner::partition_of;
use milonga_store::topics::traffic::{RecordVolume, TrafficDirection};
use milonga_wire::{Position, Refusal};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::service::membership::Membership;
use crate::service::partitions::Partitions;
use crate::state::feed_delay::FeedDelay;

/// Pause after a failure, and longest wait for the source of a new topic.
const PAUSE: Duration = Duration::from_secs(2);
/// A failure that repeats is logged as a warning, and again after this many.
const FAILURES_PER_WARNING: u64 = 30;
/// Bytes that are copied at a time.
const BYTES_MAX: usize = 512 << 10;
/// A feed writes into the reserve of a full disk until that has shrunk by this fraction.
const RESERVE_FRACTION: u64 = 8;

/// Records by the number of their partition.
type PartitionRecords = BTreeMap<usize, Vec<TopicRecord>>;

/// The change feeds that this front end runs. They end when this is dropped.
pub(crate) struct Feeds {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    partitions: Arc<Partitions>,
    /// The source maps. They are replayed separately from the users and the topics, since a writer
    /// of a map can delay its replay (AUTH-42).
    maps: Objects,
    /// The feeds, by the name of their topic and the position that created it.
    running: Mutex<BTreeMap<(String, Position), RunningFeed>>,
}

/// A feed, which ends when this is dropped.
struct RunningFeed {
    delay: Arc<Mutex<FeedDelay>>,
    _end: DropGuard,
}

impl Feeds {
    pub(crate) fn new(
        namespace: Arc<Namespace>,
        membership: Arc<Membership>,
        partitions: Arc<Partitions>,
        maps: Objects,
    ) -> Self {
        Self {
            namespace,
            membership,
            partitions,
            maps,
            running: Mutex::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn is_idle(&self) -> bool {
        self.running.lock().is_empty()
    }

    /// The topics whose feeds run here, each with the time by which it is behind its source.
    pub(crate) fn delays(&self) -> Vec<(String, Duration)> {
        let now_ms = self.namespace.clock().wall_ms();
        let delay_of =
            |feed: &RunningFeed| Duration::from_millis(feed.delay.lock().delay_ms(now_ms));
        self.running
            .lock()
            .iter()
            .map(|((topic, _), feed)| (topic.clone(), delay_of(feed)))
            .collect()
    }

    /// Runs the feeds of the topics that this front end owns.
    pub(crate) fn update(self: &Arc<Self>) {
        let fed: BTreeMap<(String, Position), (TopicEntry, String)> =
            self.namespace.read_stale(|catalog| {
                catalog
                    .topics
                    .iter()
                    .filter_map(|(name, topic)| {
                        let source = topic.settings.get(CHANGES)?.clone();
                        Some(((name.clone(), topic.created), (topic.clone(), source)))
                    })
                    .collect()
            });

        let mut running = self.running.lock();
        let is_own = |(name, _): &(String, Position)| self.membership.owns(&format!("feed/{name}"));
        running.retain(|name, _| fed.contains_key(name) && is_own(name));
        for (key, (topic, source)) in fed {
            if running.contains_key(&key) || !is_own(&key) {
                continue;
            }

            let ended = CancellationToken::new();
            let name = key.0.clone();
            let delay = Arc::new(Mutex::new(FeedDelay::new(self.namespace.clock().wall_ms())));
            let started = RunningFeed {
                delay: delay.clone(),
                _end: ended.clone().drop_guard(),
            };
            running.insert(key, started);

            let owner = Arc::downgrade(self);
            let host = self.namespace.log().host().clone();
            self.namespace
                .log()
                .host()
                .tasks
                .spawn_essential("change feed", async move {
                    let feeds = async {
                        let mut last = String::new();
                        let mut failures = 0;
                        while let Err(why) = feed(&owner, &name, &topic, &source, &delay).await {
                            delay.lock().note_behind(host.clock.wall_ms(), None);
                            failures = if why == last { failures + 1 } else { 1 };
                            if failures % FAILURES_PER_WARNING == 2 {
                                tracing::warn!(name, why, "a change feed keeps failing");
                            } else {
                                tracing::info!(name, why, "a change feed failed; retrying");
                            }
                            last = why;
                            host.clock.sleep(host.random.jittered(PAUSE)).await;
                        }
                    };
                    ended.run_until_cancelled(feeds).await;
                });
        }
    }

    /// Has the source of a new topic keep its changes (KAFKA-7): the feed starts a moment later.
    pub(crate) async fn keep_changes(&self, name: &str, topic: &TopicEntry) {
        let kept = self.namespace.keep_changes(name, topic, &self.maps);
        // A source retains changes before it loads, so a large one may time out here harmlessly.
        if let Ok(Err(why)) = self.namespace.clock().within(PAUSE, kept).await {
            tracing::info!(name, why, "changes may be kept only once the feed runs");
        }
    }

    /// Removes cursors that keep the log for deleted topics.
    pub(crate) async fn remove_cursors(&self) -> Result<(), KafkaError> {
        let cursors = Cursors::of(self.namespace.objects());
        let all = cursors.all().await?;
        let front_ends = &self.namespace.name;

        // Read after the cursors: a topic is older than its cursor.
        let in_use = self
            .namespace
            .read(|catalog| {
                let fed = catalog
                    .topics
                    .iter()
                    .filter(|(_, topic)| topic.settings.contains_key(CHANGES));
                fed.map(|(name, topic)| object_of(front_ends, name, 0, topic.created))
                    .collect::<BTreeSet<_>>()
            })
            .await?;

        for (name, cursor) in all {
            let own = name
                .strip_prefix(front_ends.as_str())
                .and_then(|own| own.strip_prefix('/')?.split_once('/'));
            if own.is_some_and(|(_, partition)| partition.starts_with("0@"))
                && !in_use.contains(&name)
            {
                let expect = CursorCondition::Version(cursor.version);
                cursors.remove(&name, expect).await?;
            }
        }
        Ok(())
    }
}

/// The last change that each partition has learnt of.
async fn last_changes(
    partitions: &[Arc<PartitionHandle>],
) -> Result<Vec<Option<ChangeId>>, KafkaError> {
    let all = partitions.iter().map(|it| it.view.read(Partition::fed));
    Ok(try_join_all(all).await?)
}

/// Returns the last change that a topic has got. A partition that was lost and started over skips
/// to there, or it would ignore all later ones.
async fn align(partitions: &[Arc<PartitionHandle>]) -> Result<Option<ChangeId>, KafkaError> {
    let all = last_changes(partitions).await?;
    let Some(upto) = all.iter().copied().max().flatten() else {
        return Ok(None);
    };
    for (partition, after) in partitions.iter().zip(all) {
        if after < Some(upto) {
            // No effect if it only seemed behind, since another front end feeds it.
            let batch = None;
            let skip = PartitionUpdate::Feed { after, upto, batch };
            partition.view.update(&skip).await?.1?;
        }
    }
    Ok(Some(upto))
}

/// Appends the records of a feed, which have about so many `bytes`. Waits for room instead of
/// failing, since each new start of a feed writes into the reserve.
async fn append_with_room(
    objects: &Objects,
    mut writes: Writes,
    bytes: u64,
) -> Result<Position, UpdateError> {
    loop {
        match objects.append(writes.clone()).await {
            Err(UpdateError::NotAppended(Unavailable::Refused(_, Refusal::DiskFull))) => {}
            written => return written,
        }

        if let Ok(Some(disk)) = FullDisk::find(objects.log()).await
            && may_use_reserve(disk, bytes)
        {
            writes.use_reserve();
            return objects.append(writes).await;
        }
        objects.log().host().clock.sleep(PAUSE).await;
    }
}

/// A source frees nothing until its feeds have passed the deletions, so they share a part of the
/// reserve.
fn may_use_reserve(disk: FullDisk, bytes: u64) -> bool {
    disk.reserve_used_after(bytes) <= disk.reserve_bytes / RESERVE_FRACTION
}

/// Copies changes into a topic until its front end stops.
async fn feed(
    owner: &Weak<Feeds>,
    name: &str,
    topic: &TopicEntry,
    source: &str,
    delay: &Mutex<FeedDelay>,
) -> Result<(), String> {
    let failed = |error: KafkaError| format!("{error:?}");
    let Some(opening) = owner.upgrade() else {
        return Ok(());
    };

    let mut partitions = vec![];
    for number in 0..topic.partitions {
        let partition = opening
            .partitions
            .open(name, number)
            .await
            .map_err(failed)?;
        if partition.created != topic.created {
            return Err("the topic was recreated".to_owned());
        }
        partitions.push(partition);
    }

    let first = partitions.first().ok_or("the topic has no partition")?;
    let objects = first.view.objects();
    let fed = first
        .view
        .read(Partition::fed)
        .await
        .map_err(|error| error.to_string())?;
    let known = fed.map(|last| last.at);
    let mut changes = opening
        .namespace
        .open_source((name, first.created), source, known, &opening.maps)
        .await?;
    drop(opening);

    let clock = &objects.log().host().clock;
    let mut fed = align(&partitions).await.map_err(failed)?;
    let mut last = None;
    delay.lock().note_open(clock.wall_ms());
    while let Some(next) = changes.try_next().await? {
        let numbered = next.into_iter().map(|(at, record)| {
            let id = ChangeId::after(last, at);
            last = Some(id);
            (id, record)
        });
        let new: Vec<_> = numbered.filter(|(id, _)| Some(*id) > fed).collect();

        let mut next = new.into_iter().peekable();
        let now_ms = clock.wall_ms();
        while let Some((_, oldest)) = next.peek() {
            let oldest_ms = u64::try_from(oldest.time_ms).ok().filter(|it| *it > 0);
            delay.lock().note_behind(now_ms, oldest_ms);

            let (upto, records) = take_changes(&mut next, partitions.len(), now_ms.cast_signed());
            let volume = write_changes(objects, &partitions, (fed, upto), &records).await?;

            let now = last_changes(&partitions).await;
            let Some(feeds) = owner.upgrade() else {
                return Ok(());
            };
            if now.map_err(failed)?.iter().any(|now| *now != Some(upto)) {
                return Err("another front end feeds it".to_owned());
            }
            fed = Some(upto);

            delay.lock().note_copied(clock.wall_ms());
            let namespace = &feeds.namespace;
            namespace.count_traffic(name, TrafficDirection::In, Ok(volume));
        }
    }
    Ok(())
}

/// Takes the changes for one record of the log, of which there must be one. Returns the id of the
/// last, and the records by partition.
fn take_changes(
    changes: &mut Peekable<impl Iterator<Item = (ChangeId, TopicRecord)>>,
    partitions: usize,
    now_ms: i64,
) -> (ChangeId, PartitionRecords) {
    let mut upto = changes.peek().expect("the caller has seen a change").0;
    let mut bytes = 0;
    let mut records = PartitionRecords::new();
    while let Some((id, record)) = changes.next_if(|(_, record)| {
        bytes += record.bytes();
        bytes <= BYTES_MAX || records.is_empty()
    }) {
        let partition = partition_of(&record, partitions);
        let record = TopicRecord {
            time_ms: Some(record.time_ms).filter(|it| *it > 0).unwrap_or(now_ms),
            ..record
        };
        records.entry(partition).or_default().push(record);
        upto = id;
    }
    (upto, records)
}

/// Appends one record that takes all partitions from the change `after` to the change `upto`.
async fn write_changes(
    objects: &Objects,
    partitions: &[Arc<PartitionHandle>],
    (after, upto): (Option<ChangeId>, ChangeId),
    records: &PartitionRecords,
) -> Result<RecordVolume, String> {
    let mut writes = Writes::new();
    let mut volumes = vec![];
    for (number, partition) in partitions.iter().enumerate() {
        let batch = records.get(&number).map(|records| of_records(records));
        volumes.extend(batch.as_deref().map(RecordVolume::of_batch));
        writes.update(
            &partition.view,
            &PartitionUpdate::Feed { after, upto, batch },
        );
    }

    if partitions.iter().any(|it| it.view.is_removed()) {
        return Err("a partition was removed".to_owned());
    }
    let bytes = records
        .values()
        .flatten()
        .map(|record| record.bytes() as u64)
        .sum();
    let written = append_with_room(objects, writes, bytes).await;
    written.map_err(|error| error.to_string())?;
    Ok(volumes.into_iter().sum())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The rest is needed for the snapshot of its source.
    #[test]
    fn feeds_take_an_eighth_of_the_reserve() {
        let disk = |free_bytes| FullDisk {
            free_bytes,
            reserve_bytes: 800,
            has_only_reserve: true,
        };

        let allowed = [(800, 100), (701, 1), (700, 1), (800, 101)]
            .map(|(free, bytes)| may_use_reserve(disk(free), bytes));

        assert_eq!(allowed, [true, true, false, false]);
    }
}
