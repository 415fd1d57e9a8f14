//! Requests that find records by their time, and delete them by their offset.

use std::collections::BTreeSet;

use crate::protocol::batch;
use crate::protocol::error::KafkaError;
use crate::protocol::messages::records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse, DeletedRecords, EARLIEST,
    LATEST, ListOffsetsPartition, ListOffsetsRequest, ListOffsetsResponse, ListedOffset,
    READ_COMMITTED,
};
use crate::service::access::Access;
use crate::service::requests::by_topic::{answer_each, entries_in};
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;
use crate::state::catalog::PartitionName;
use crate::state::partition::{Partition, PartitionUpdate};
use crate::state::settings::is_only_compacted;

pub(super) async fn list_offsets(
    context: RequestContext<'_>,
    request: ListOffsetsRequest,
) -> ListOffsetsResponse {
    let services = context.services;
    let read_committed = request.isolation_level == READ_COMMITTED;
    let names = entries_in(&request.topics).map(|(topic, it)| (topic, it.partition));
    services.partitions.open_all(names).await;
    // Every acknowledged record counts, whichever front end wrote it.
    let synced = services
        .namespace
        .catalog
        .sync()
        .await
        .map_err(KafkaError::from);
    let mut searched = BTreeSet::new();
    let find = |topic: &str, asked: ListOffsetsPartition| {
        let name = (topic.to_owned(), asked.partition);
        // Refused as in Kafka: each search may read a batch.
        let is_repeated = !searched.insert(name.clone());
        async move {
            let found = match synced {
                Err(error) => Err(error),
                Ok(()) if is_repeated => Err(KafkaError::InvalidRequest),
                Ok(()) => find_offset(services, name, asked.timestamp, read_committed).await,
            };
            let (timestamp, offset) = found.unwrap_or((-1, -1));
            ListedOffset {
                partition: asked.partition,
                error_code: KafkaError::code_of(&found),
                timestamp,
                offset,
                ..Default::default()
            }
        }
    };
    ListOffsetsResponse {
        topics: answer_each(request.topics, find).await,
        ..Default::default()
    }
}

/// Time and offset of the first record at or after a time, in this front end's copy; -1 without
/// one.
async fn find_offset(
    services: &Services,
    (topic, partition): PartitionName,
    time_ms: i64,
    read_committed: bool,
) -> Result<(i64, i64), KafkaError> {
    let partition = services.partitions.open(&topic, partition).await?;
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
        .look_up(|it, loaded| it.first_since(time_ms, from, loaded))
        .await?
    {
        let (place, batch) = partition.stored_batches(vec![found]).await?.remove(0);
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
pub(super) async fn delete(
    context: RequestContext<'_>,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let delete = |topic: &str, asked: DeleteRecordsPartition| {
        let name = (topic.to_owned(), asked.partition);
        async move {
            let deleted = delete_below(context.services, context.access, name, asked.offset).await;
            DeletedRecords {
                partition: asked.partition,
                low_watermark: deleted.map_or(-1, u64::cast_signed),
                error_code: KafkaError::code_of(&deleted),
            }
        }
    };
    DeleteRecordsResponse {
        topics: answer_each(request.topics, delete).await,
        ..Default::default()
    }
}

async fn delete_below(
    services: &Services,
    access: &Access,
    (topic, partition): PartitionName,
    below: i64,
) -> Result<u64, KafkaError> {
    if !access.may_manage() {
        return Err(KafkaError::TopicForbidden);
    }
    let partition = services.partitions.open(&topic, partition).await?;
    let (start, end) = partition.view.read(Partition::bounds).await?;
    if services
        .namespace
        .topic(&topic, |topic| is_only_compacted(&topic.settings))
        == Some(true)
    {
        return Err(KafkaError::PolicyViolation);
    }
    // -1 stands for all. Clients use other negative numbers for offsets that they do not know.
    let below = if below == -1 {
        end
    } else {
        below.cast_unsigned()
    };
    // Repeated requests must not use up the reserve of a full disk.
    if below <= start {
        return Ok(start);
    }
    if below > end {
        return Err(KafkaError::OffsetOutOfRange);
    }
    partition
        .view
        .update(&PartitionUpdate::Trim { below })
        .await?
        .1
}
