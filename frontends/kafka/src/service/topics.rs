//! Topics and their partitions at a front end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use milonga_host::BoxFuture;
use milonga_objects::map::MapState;
use milonga_objects::{Object, OpenError, PlayError};
use milonga_wire::Position;
use milonga_wire::limits::STREAMS_PER_ENTRY_MAX;
use tokio::sync::oneshot;

use crate::protocol::error::{AdminError, KafkaError};
use crate::service::change_sources;
use crate::service::frontend::Frontend;
use crate::service::partition_handle::{AppendResult, PartitionHandle};
use crate::state::catalog::{
    Catalog, CatalogUpdate, PARTITIONS_MAX, TOTAL_PARTITIONS_MAX, Topic, check_topic_name, name_of,
    object_of,
};
use crate::state::partition::{BatchEntry, Partition};
use crate::state::producers::SendOrder;
use crate::state::settings::{CHANGES, SettingChange, TopicSettings, apply_changes, refuse};

/// Partitions that are opened, or removed, at the same time.
pub(crate) const CONCURRENT_PARTITIONS_MAX: usize = 100;
/// Number of neighbouring partitions that a write opens together.
const BLOCK_PARTITIONS: i32 = 100;

impl Frontend {
    /// Creates a topic. `None` gives it the default number of partitions.
    pub(crate) async fn create_topic(
        &self,
        name: &str,
        partitions: Option<i32>,
        settings: TopicSettings,
    ) -> Result<(), AdminError> {
        let (partitions, settings) = self.check_topic(name, partitions, settings).await?;
        let source = settings.get(CHANGES).cloned();
        let create = CatalogUpdate::CreateTopic {
            name: name.to_owned(),
            partitions,
            settings,
        };
        self.change(&create).await?;
        if let Some(source) = source {
            self.keep_changes(name, &source).await;
        }
        Ok(())
    }

    /// Checks the name and settings of a new topic. Returns its number of partitions, and its
    /// settings as they are stored.
    pub(crate) async fn check_topic(
        &self,
        name: &str,
        partitions: Option<i32>,
        settings: TopicSettings,
    ) -> Result<(i32, TopicSettings), AdminError> {
        check_topic_name(name)?;
        let partitions = partitions.unwrap_or(self.shared.options.partitions.into());
        if !(1..=PARTITIONS_MAX).contains(&partitions)
            || settings.contains_key(CHANGES) && partitions > change_sources::PARTITIONS_MAX
        {
            return Err(KafkaError::InvalidPartitions.into());
        }
        self.check_total(name, partitions)?;
        let changes = settings
            .into_iter()
            .map(|(name, value)| (name, SettingChange::Set(value)));
        let settings = apply_changes(TopicSettings::new(), changes, self.log_replicas().await?)?;
        if let Some(map) = settings.get(CHANGES).and_then(|it| it.strip_prefix("map:"))
            && let Some(listed) = self
                .objects()
                .look_up(map)
                .await
                .map_err(KafkaError::from)?
            && listed.kind != MapState::KIND
        {
            return Err(refuse(CHANGES, "names an object that is not a map"));
        }
        Ok((partitions, settings))
    }

    /// The number of copies that the log guarantees for each acknowledged record.
    pub(crate) async fn log_replicas(&self) -> Result<u16, KafkaError> {
        let decided = self.log().layout().await.map_err(PlayError::from)?;
        Ok(decided.layout.settings.needed())
    }

    /// Checks that there is room for a topic to have so many partitions. Concurrent requests may
    /// exceed the limit together: in the catalogue, it would drop topics that were created without
    /// it.
    pub(crate) fn check_total(&self, name: &str, partitions: i32) -> Result<(), AdminError> {
        let is_over = |catalog: &Catalog| {
            let total: i64 = catalog
                .topics
                .values()
                .map(|it| i64::from(it.partitions))
                .sum();
            let added = partitions - catalog.topics.get(name).map_or(0, |it| it.partitions);
            added > 0 && total + i64::from(added) > TOTAL_PARTITIONS_MAX
        };
        if self.read_stale(is_over) {
            return Err(KafkaError::PolicyViolation.because(format!(
                "all topics together may have {TOTAL_PARTITIONS_MAX} partitions; \
                 delete some, or use a front end with another --name"
            )));
        }
        Ok(())
    }

    /// A topic, with every change that was acknowledged before this call.
    pub(crate) async fn current_topic(&self, name: &str) -> Result<Topic, KafkaError> {
        let found = self.read(|catalog| catalog.topics.get(name).cloned());
        found.await?.ok_or(KafkaError::UnknownTopic)
    }

    pub(crate) async fn delete_topic(&self, name: String) -> Result<(), KafkaError> {
        if !self.may_manage() {
            return Err(KafkaError::TopicForbidden);
        }
        let topic = self.current_topic(&name).await?;
        self.change(&CatalogUpdate::DeleteTopic { name: name.clone() })
            .await?;
        let objects = self.shared.catalog.objects();
        let removals = (0..topic.partitions).map(|partition| {
            let object = object_of(&self.shared.options.name, &name, partition, topic.created);
            async move {
                if objects.look_up(&object).await?.is_some()
                    && let Err(error) = objects.remove(&object).await
                {
                    tracing::warn!(%error, object, "the records of a deleted topic are kept");
                }
                Ok::<(), KafkaError>(())
            }
        });
        let removals = stream::iter(removals).buffered(CONCURRENT_PARTITIONS_MAX);
        removals.try_collect::<()>().await?;
        if topic.settings.contains_key(CHANGES)
            && let Err(error) = self.remove_cursors().await
        {
            tracing::info!(
                ?error,
                name,
                "the cursor of a deleted topic is removed later"
            );
        }
        Ok(())
    }

    /// A partition that is in use at this front end. One that was removed starts over, as it does
    /// at the other front ends.
    fn opened(&self, topic: &str, number: i32) -> Option<Arc<PartitionHandle>> {
        let created = self.topic(topic, |topic| topic.created)?;
        let open = self
            .shared
            .partitions
            .lock()
            .get(&(created, number))
            .cloned();
        open.filter(|open| !open.view.is_removed())
    }

    /// Opens a partition, unless it is in use already.
    pub(crate) async fn partition(
        &self,
        topic: &str,
        number: i32,
    ) -> Result<Arc<PartitionHandle>, KafkaError> {
        if let Some(open) = self.opened(topic, number) {
            return Ok(open);
        }
        let find = |catalog: &Catalog| {
            let found = catalog.topics.get(topic)?;
            (0..found.partitions)
                .contains(&number)
                .then_some(found.created)
        };
        let created = match self.read_stale(find) {
            Some(created) => created,
            None => self.read(find).await?.ok_or(KafkaError::UnknownTopic)?,
        };
        let name = object_of(&self.shared.options.name, topic, number, created);
        let objects = self.shared.catalog.objects();
        let view = objects
            .open::<Partition>(&name)
            .await
            .map_err(|error| match error {
                OpenError::Decide(error) => error.into(),
                OpenError::Play(error) => error.into(),
                OpenError::OtherKind { .. } | OpenError::EmptyName | OpenError::TooLong { .. } => {
                    KafkaError::InvalidTopic
                }
            })?;
        view.sync().await?;
        let opened = Arc::new(PartitionHandle::new(view, topic, created));
        let mut partitions = self.shared.partitions.lock();
        let known = partitions.entry((created, number));
        let known = known.or_insert_with(|| opened.clone());
        if known.view.stream() != opened.view.stream() {
            *known = opened;
        }
        Ok(known.clone())
    }

    /// Opens partitions that a request names, together: each takes a few round trips. Errors show
    /// later, when a partition is used.
    pub(crate) fn open_partitions<'a>(
        &self,
        names: impl Iterator<Item = (&'a str, i32)>,
    ) -> BoxFuture<'_, ()> {
        let closed = names.filter(|(topic, number)| self.opened(topic, *number).is_none());
        let closed: Vec<_> = closed
            .map(|(name, number)| (name.to_owned(), number))
            .collect();
        Box::pin(async move {
            let opening = closed.into_iter().map(|(topic, number)| async move {
                let _ = self.partition(&topic, number).await;
            });
            let opening = stream::iter(opening).buffered(CONCURRENT_PARTITIONS_MAX);
            opening.collect::<()>().await;
        })
    }

    /// The closed partitions among `names`; once many are open, also their neighbours that this
    /// front end leads. librdkafka names one partition in each request, and opening thousands in
    /// turn would take half a minute.
    pub(crate) fn list_partitions_to_open<'a>(
        &self,
        names: impl Iterator<Item = (&'a str, i32)>,
    ) -> BTreeSet<(&'a str, i32)> {
        let closed = names.filter(|(topic, number)| self.opened(topic, *number).is_none());
        let mut all: BTreeSet<_> = closed.collect();
        // A replay of few streams reads only their records.
        if all.is_empty() || self.shared.partitions.lock().len() < STREAMS_PER_ENTRY_MAX {
            return all;
        }
        let blocks = all
            .iter()
            .map(|(topic, number)| (*topic, number / BLOCK_PARTITIONS));
        for (topic, block) in blocks.collect::<BTreeSet<_>>() {
            let count = self.topic(topic, |topic| topic.partitions);
            let numbers = (block * BLOCK_PARTITIONS..count.unwrap_or_default())
                .take(BLOCK_PARTITIONS as usize);
            let led = numbers.filter(|number| *number >= 0 && self.leads(topic, *number));
            all.extend(led.map(|number| (topic, number)));
        }
        all
    }

    /// True if clients are sent to this front end for the partition.
    pub(crate) fn leads(&self, topic: &str, number: i32) -> bool {
        self.owner_of(&name_of(topic, number)).0 == self.broker_id()
    }

    /// Appends a checked batch after this front end's earlier batches for the partition, unless the
    /// client's timeout passes first. The answer comes once it is on all replicas.
    pub(crate) fn append(
        &self,
        partition: &Arc<PartitionHandle>,
        batch: Bytes,
        order: SendOrder,
        timeout: Duration,
    ) -> Result<oneshot::Receiver<AppendResult>, KafkaError> {
        let host = self.log().host();
        let (answered, begins) = partition.enqueue(batch, order, host.clock.now(), timeout)?;
        if begins {
            let (front, partition) = (self.clone(), partition.clone());
            host.tasks
                .spawn(async move { front.write_waiting(&partition).await });
        }
        Ok(answered)
    }

    /// Writes the queued batches, one append to the log at a time.
    async fn write_waiting(&self, partition: &PartitionHandle) {
        loop {
            let now = self.log().host().clock.now();
            let Some((records, answers)) = partition.take_waiting(now) else {
                return;
            };
            let results = partition.view.update_batch(&records).await;
            // Another front end may have deleted and recreated the topic. This copy of the
            // catalogue is as new as the partition's.
            let created = self.topic(&partition.topic, |topic| topic.created);
            let is_removed = self.is_removed() || partition.view.is_removed();
            for (answer, result) in answers.into_iter().zip(results) {
                let result = match result {
                    Ok(_) if created != Some(partition.created) => Err(KafkaError::UnknownTopic),
                    Ok(_) if is_removed => Err(KafkaError::NotWritten),
                    Ok((_, offset)) => offset,
                    Err(error) => Err(error.into()),
                };
                // The client may have disconnected.
                let _ = answer.send(result);
            }
        }
    }

    /// The bytes of batches, as their producers sent them. Ends early where one cannot be read now.
    pub(crate) async fn stored_batches(
        &self,
        partition: &PartitionHandle,
        found: Vec<(BatchEntry, Option<Bytes>)>,
    ) -> Result<Vec<(BatchEntry, Bytes)>, KafkaError> {
        let missing = found.iter().filter(|(_, recent)| recent.is_none());
        let positions: BTreeSet<Position> = missing.map(|(batch, _)| batch.position).collect();
        let positions: Vec<Position> = positions.into_iter().collect();
        let mut records = BTreeMap::new();
        if !positions.is_empty() {
            let read = self.log().read_each(&positions).await;
            for entry in read.map_err(|_| KafkaError::NotReadable)? {
                let Some(payload) = entry.payload() else {
                    break;
                };
                let updates = partition.view.updates_in(payload);
                let updates = updates.map_err(|_| KafkaError::NotReadable)?;
                records.insert(entry.position, updates);
            }
        }
        let stored = found.into_iter().map_while(|(place, recent)| {
            let update = || {
                let updates = records.get(&place.position)?;
                updates.get(usize::from(place.part))
            };
            let bytes = recent.or_else(|| update()?.batch(place.latest_ms))?;
            Some((place, bytes))
        });
        let stored: Vec<_> = stored.collect();
        if stored.is_empty() {
            return Err(KafkaError::NotReadable);
        }
        Ok(stored)
    }
}
