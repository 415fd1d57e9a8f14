//! Requests that find offsets: the ends of a partition, and records by their time.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::try_join_all;
use milonga_client::control::archive::ask_archivers;
use milonga_objects::PlayError;
use milonga_store::topics::catalog::PartitionName;
use milonga_store::topics::config::settings::is_tiered;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::partitions::leader_epoch::{
    LEADER_EPOCH, NO_LEADER_EPOCH, check_leader_epoch,
};
use milonga_store::topics::partitions::partition_handle::PartitionHandle;
use milonga_store::topics::partitions::partition_handle::search::TimedOffset;
use milonga_wire::{ArchiverRequest, Position};
use tokio::sync::OnceCell;

use crate::protocol::messages::records::{
    EpochEndPartition, EpochEndsRequest, EpochEndsResponse, FoundEpochEnd, ListOffsetsPartition,
    ListOffsetsRequest, ListOffsetsResponse, ListedOffset, OffsetQuery, READ_COMMITTED,
};
use crate::service::requests::by_topic::{answer_each, entries_in};
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;

pub(super) async fn list_offsets(
    context: RequestContext<'_>,
    mut request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let services = context.services;
    let read_committed = request.isolation_level == READ_COMMITTED;
    let topics = std::mem::take(&mut request.topics);
    let names = entries_in(&topics).map(|(topic, it)| (topic, it.partition));
    let synced = open_and_sync(services, names.collect()).await;

    let mut searched = BTreeSet::new();
    let archived = OnceCell::new();
    let tiers = TierBounds {
        services,
        archived: &archived,
    };
    let find = |topic: &str, asked: ListOffsetsPartition| {
        let name = (topic.to_owned(), asked.partition);
        // Refused as in Kafka: each search may read a batch.
        let is_repeated = !searched.insert(name.clone());
        let query = request.query_of(asked.timestamp);
        async move {
            let search = async {
                synced?;
                if is_repeated {
                    return Err(KafkaError::InvalidRequest);
                }
                let query = query.ok_or(KafkaError::UnsupportedVersion)?;
                let partition = open(services, name, asked.current_leader_epoch).await?;
                find_offset(&partition, query, read_committed, tiers).await
            };
            let outcome = search.await;
            let found = outcome.unwrap_or_default();
            ListedOffset {
                partition: asked.partition,
                error_code: KafkaError::code_of(&outcome),
                timestamp: found.map_or(-1, |(_, time_ms)| time_ms),
                offset: found.map_or(-1, |(offset, _)| offset.cast_signed()),
                leader_epoch: found.map_or(NO_LEADER_EPOCH, |_| LEADER_EPOCH),
            }
        }
    };

    ListOffsetsResponse {
        topics: answer_each(topics, find).await,
        ..Default::default()
    }
}

/// Tells where a leader epoch ends. Consumers take an end below their position for a truncation.
pub(super) async fn find_epoch_ends(
    context: RequestContext<'_>,
    request: EpochEndsRequest,
) -> EpochEndsResponse {
    let services = context.services;
    let names = entries_in(&request.topics).map(|(topic, it)| (topic, it.partition));
    let synced = open_and_sync(services, names.collect()).await;

    let find = |topic: &str, asked: EpochEndPartition| {
        let name = (topic.to_owned(), asked.partition);
        async move {
            let search = async {
                synced?;
                let partition = open(services, name, asked.current_leader_epoch).await?;
                partition.readable_offsets(false).await
            };
            let outcome = search.await;
            let error_code = KafkaError::code_of(&outcome);
            let found = outcome.ok().filter(|_| asked.leader_epoch == LEADER_EPOCH);
            let end = found.map(|offsets| offsets.end);
            FoundEpochEnd {
                error_code,
                partition: asked.partition,
                leader_epoch: end.map_or(NO_LEADER_EPOCH, |_| LEADER_EPOCH),
                end_offset: end.map_or(-1, u64::cast_signed),
            }
        }
    };

    EpochEndsResponse {
        topics: answer_each(request.topics, find).await,
        ..Default::default()
    }
}

/// Makes every acknowledged record count, whichever front end wrote it.
async fn open_and_sync(
    services: &Services,
    names: BTreeSet<(&str, i32)>,
) -> Result<(), KafkaError> {
    services.partitions.open_all(names.iter().copied()).await;
    services.namespace.catalog.sync().await?;

    // LAG-3. One after the other, each busy partition would have begun a newer write.
    let opened: Vec<_> = names
        .into_iter()
        .filter_map(|(topic, number)| services.partitions.opened(topic, number))
        .collect();
    let waits: Vec<_> = opened.iter().map(|it| it.view.catch_up()).collect();
    try_join_all(waits).await?;
    Ok(())
}

async fn open(
    services: &Services,
    (topic, number): PartitionName,
    leader_epoch: i32,
) -> Result<Arc<PartitionHandle>, KafkaError> {
    let partition = services.partitions.open(&topic, number).await?;
    check_leader_epoch(leader_epoch).map(|()| partition)
}

/// Answers a query from this front end's copy. The ends of a partition have the time -1.
async fn find_offset(
    partition: &PartitionHandle,
    query: OffsetQuery,
    read_committed: bool,
    tiers: TierBounds<'_>,
) -> Result<Option<TimedOffset>, KafkaError> {
    let readable = partition.readable_offsets(read_committed).await?;
    match query {
        OffsetQuery::Start => Ok(Some((readable.start, -1))),
        OffsetQuery::End => Ok(Some((readable.end, -1))),
        OffsetQuery::LocalStart | OffsetQuery::LastArchived | OffsetQuery::FirstUnarchived => {
            let found = Box::pin(tiers.find(partition, query)).await?;
            Ok(found.map(|offset| (offset, -1)))
        }
        OffsetQuery::Since(time_ms) => partition.first_since(time_ms, readable).await,
        OffsetQuery::Newest => partition.newest(readable).await,
    }
}

/// Answers the queries about the places of a partition's records, within one request.
#[derive(Clone, Copy)]
struct TierBounds<'a> {
    services: &'a Services,
    /// The end of the archive, once a partition has needed it.
    archived: &'a OnceCell<Result<Position, KafkaError>>,
}

impl TierBounds<'_> {
    async fn find(
        self,
        partition: &PartitionHandle,
        query: OffsetQuery,
    ) -> Result<Option<u64>, KafkaError> {
        let all = partition.readable_offsets(false).await?;
        let namespace = &self.services.namespace;
        if namespace.topic(&partition.topic, |it| is_tiered(&it.settings)) != Some(true) {
            return Ok(matches!(query, OffsetQuery::LocalStart).then_some(all.start));
        }

        let offloaded = partition.offload_point().await?;
        let local = partition.offset_from(offloaded).await?;
        if matches!(query, OffsetQuery::LocalStart) {
            return Ok(Some(local));
        }

        let archived = (*self.archived.get_or_init(|| self.archive_end()).await)?;
        let end = partition.offset_from(archived.max(offloaded)).await?;
        Ok(match query {
            OffsetQuery::LastArchived => (end > all.start).then(|| end - 1),
            // As in Kafka, there is none while the units have no record.
            _ => (local < all.end).then_some(end),
        })
    }

    async fn archive_end(self) -> Result<Position, KafkaError> {
        let log = self.services.namespace.log();
        let decided = log.layout().await.map_err(PlayError::from)?;
        if decided.layout.archive.is_none() {
            return Ok(Position::FIRST);
        }

        let all = ask_archivers(log, &decided.layout, ArchiverRequest::Status).await;
        let ends = all
            .iter()
            .flatten()
            .map(|it| it.progress.end.unwrap_or_default());
        ends.max().ok_or(KafkaError::ArchiveFailed)
    }
}
