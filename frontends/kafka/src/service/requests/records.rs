//! The request that deletes records by their offset.

use milonga_store::topics::catalog::PartitionName;
use milonga_store::topics::config::settings::is_only_compacted;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::partitions::partition::{Partition, PartitionUpdate};

use crate::protocol::messages::records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsResponse, DeletedRecords,
};
use crate::service::requests::by_topic::answer_each;
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;

/// Removes the records below an offset.
pub(super) async fn delete(
    context: RequestContext<'_>,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let delete = |topic: &str, asked: DeleteRecordsPartition| {
        let name = (topic.to_owned(), asked.partition);
        async move {
            let deleted = delete_below(context.services, name, asked.offset).await;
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
    (topic, partition): PartitionName,
    below: i64,
) -> Result<u64, KafkaError> {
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
