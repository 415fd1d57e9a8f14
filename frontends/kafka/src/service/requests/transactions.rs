//! Requests of idempotent producers, and of their transactions.

use std::collections::BTreeSet;

use milonga_store::topics::error::KafkaError;
use milonga_store::topics::transaction_table::ProducerName;

use crate::protocol::messages::offsets::PartitionResult;
use crate::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddOffsetsToTxnResponse, AddPartitionsToTxnRequest,
    AddPartitionsToTxnResponse, EndTxnRequest, EndTxnResponse, InitProducerIdRequest,
    InitProducerIdResponse,
};
use crate::protocol::schema::Implied;
use crate::service::requests::by_topic::{entries_in, map_each};
use crate::service::requests::context::RequestContext;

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
        error_code: code_of(producer, request.knows_producer_fenced),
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
    let services = context.services;
    let names = || entries_in(&request.topics).map(|(topic, number)| (topic.to_owned(), *number));
    let id = &request.transactional_id;
    let added = async {
        if entries_in(&request.topics).next().is_none() {
            return Ok(());
        }
        services
            .transactions
            .add_partitions(context.access, id, producer, names().collect())
            .await
    };
    let added = added.await;

    let unknown = if added == Err(KafkaError::UnknownTopic) {
        services.topics.find_unknown(names().collect()).await
    } else {
        BTreeSet::new()
    };

    let describe = |topic: &str, partition| {
        let is_known = !unknown.is_empty() && !unknown.contains(&(topic.to_owned(), partition));
        let error_code = if is_known {
            KafkaError::NotAttempted.code()
        } else {
            code_of(added, request.knows_producer_fenced)
        };
        PartitionResult {
            partition,
            error_code,
        }
    };
    AddPartitionsToTxnResponse {
        topics: map_each(request.topics, describe),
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
    let added = transactions.add_offsets(arrival, id, producer, request.group_id, vec![], None);
    AddOffsetsToTxnResponse {
        error_code: code_of(added.await, request.knows_producer_fenced),
        ..Default::default()
    }
}

pub(super) async fn end(context: RequestContext<'_>, request: EndTxnRequest) -> EndTxnResponse {
    let producer = ProducerName {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let id = &request.transactional_id;
    let transactions = &context.services.transactions;
    let next = async {
        if request.raises_epoch.holds() {
            transactions
                .end_epoch(context.access, id, producer, request.committed)
                .await
        } else {
            let ended = transactions.end(context.access, id, producer, request.committed);
            ended.await.map(|()| producer)
        }
    };
    let abortable = if request.knows_transaction_abortable.holds() {
        KafkaError::TransactionAbortable
    } else {
        KafkaError::ProducerStateLost
    };
    let next = next.await.map_err(|error| match error {
        KafkaError::TransactionAbortable => abortable,
        KafkaError::InvalidTransactionState if request.committed && transactions.is_refused(id) => {
            abortable
        }
        other => other,
    });

    EndTxnResponse {
        error_code: code_of(next, request.knows_producer_fenced),
        producer_id: next.map_or(-1, |it| it.id),
        producer_epoch: next.map_or(-1, |it| it.epoch),
        ..Default::default()
    }
}

/// The code of a result for a producer, which may be too old to know the one for being fenced.
fn code_of<T: Copy>(result: Result<T, KafkaError>, knows_producer_fenced: Implied) -> i16 {
    match result {
        Err(KafkaError::InvalidProducerEpoch) if knows_producer_fenced.holds() => {
            KafkaError::ProducerFenced.code()
        }
        other => KafkaError::group_code_of(&other),
    }
}
