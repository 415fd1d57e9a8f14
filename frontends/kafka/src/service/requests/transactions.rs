//! Requests of idempotent producers, and of their transactions.

use crate::protocol::error::KafkaError;
use crate::protocol::messages::offsets::PartitionResult;
use crate::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, EndTxnRequest, EndTxnResponse, InitProducerIdRequest,
    InitProducerIdResponse,
};
use crate::service::requests::by_topic::{entries_in, map_each};
use crate::service::requests::context::RequestContext;
use crate::state::transaction_table::ProducerName;

/// Assigns a producer id and epoch.
pub(super) async fn init_producer(
    context: RequestContext<'_>,
    request: InitProducerIdRequest,
) -> InitProducerIdResponse {
    let transactions = &context.services.transactions;
    let before = (request.producer_id >= 0).then_some(ProducerName {
        id: request.producer_id,
        epoch: request.producer_epoch,
    });
    let timeout_ms = request.transaction_timeout_ms;
    let producer = match &request.transactional_id {
        Some(id) => {
            transactions
                .begin_producer(context.access, id, timeout_ms, before)
                .await
        }
        None => Ok(ProducerName::first(transactions.fresh_producer_id())),
    };
    InitProducerIdResponse {
        error_code: KafkaError::group_code_of(&producer),
        producer_id: producer.map_or(-1, |it| it.id),
        producer_epoch: producer.map_or(-1, |it| it.epoch),
        ..Default::default()
    }
}

pub(super) async fn add_partitions(
    context: RequestContext<'_>,
    request: AddPartitionsToTxnRequest,
) -> AddPartitionsToTxnResponse {
    let producer = ProducerName {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let names = entries_in(&request.topics)
        .map(|(topic, number)| (topic.to_owned(), *number))
        .collect();
    let added = context
        .services
        .transactions
        .add_partitions(context.access, &request.transactional_id, producer, names)
        .await;
    let error_code = KafkaError::group_code_of(&added);
    AddPartitionsToTxnResponse {
        topics: map_each(request.topics, |_, partition| PartitionResult {
            partition,
            error_code,
        }),
        ..Default::default()
    }
}

/// Adds a group to a transaction. Its offsets follow in a `TxnOffsetCommit`.
pub(super) async fn add_group(
    context: RequestContext<'_>,
    request: AddOffsetsToTxnRequest,
) -> AddOffsetsToTxnResponse {
    let transactions = &context.services.transactions;
    let arrival = transactions.arrival();
    let producer = ProducerName {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let id = &request.transactional_id;
    let added = transactions
        .add_offsets(arrival, id, producer, request.group_id, vec![])
        .await;
    AddOffsetsToTxnResponse {
        error_code: KafkaError::group_code_of(&added),
        ..Default::default()
    }
}

pub(super) async fn end(context: RequestContext<'_>, request: EndTxnRequest) -> EndTxnResponse {
    let producer = ProducerName {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let id = &request.transactional_id;
    let ended = context
        .services
        .transactions
        .end(context.access, id, producer, request.committed)
        .await;
    EndTxnResponse {
        error_code: KafkaError::group_code_of(&ended),
        ..Default::default()
    }
}
