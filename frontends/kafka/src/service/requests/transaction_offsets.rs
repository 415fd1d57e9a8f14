//! The request that adds the offsets of a group to a transaction.

use milonga_store::topics::catalog::{Catalog, CommittedOffset, PartitionName, check_metadata};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::TopicKey;
use milonga_store::topics::transaction_table::ProducerName;
use milonga_wire::Position;

use crate::protocol::messages::offsets::PartitionResult;
use crate::protocol::messages::transactions::{TxnOffsetCommitRequest, TxnOffsetCommitResponse};
use crate::protocol::topic_id::KeyedPartitions;
use crate::service::groups::MemberName;
use crate::service::requests::context::RequestContext;
use crate::service::transactions::RequestArrival;

type FoundPartitions = Vec<Vec<Result<PartitionName, KafkaError>>>;

/// Adds the offsets of partitions that exist, and refuses the others.
pub(super) async fn commit(
    context: RequestContext<'_>,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let arrival = context.services.transactions.arrival();
    let namespace = &context.services.namespace;
    let find = |catalog: &Catalog| {
        let keys = request.topics.iter().map(|it| &it.topic);
        (
            find_partitions(catalog, &request),
            catalog.newest_topic(keys),
        )
    };
    let (mut found, mut newest_topic) = namespace.read_stale(find);

    let added = async {
        let has_ids = request
            .topics
            .iter()
            .any(|it| matches!(it.topic, TopicKey::Id(_)));
        if has_ids || found.iter().flatten().any(Result::is_err) {
            // Another front end may have just created the topics, or created them again.
            (found, newest_topic) = namespace.read(find).await?;
        }
        Ok(add(context, arrival, &request, &found, newest_topic).await)
    };
    // The outer error concerns all partitions, the inner one those that exist.
    let added: Result<_, KafkaError> = added.await;

    let topics = request.topics.into_iter().zip(found).map(|(asked, found)| {
        let partitions = asked.partitions.iter().zip(found);
        let results = partitions.map(|(asked, found)| {
            let fits = check_metadata(asked.metadata.as_deref().unwrap_or_default());
            let outcome = added.and_then(|added| found.and(added).and(fits));
            PartitionResult {
                partition: asked.partition,
                error_code: KafkaError::group_code_of(&outcome),
            }
        });
        KeyedPartitions {
            partitions: results.collect(),
            topic: asked.topic,
        }
    });
    TxnOffsetCommitResponse {
        topics: topics.collect(),
        ..Default::default()
    }
}

/// The names of the partitions of a request, in its order.
fn find_partitions(catalog: &Catalog, request: &TxnOffsetCommitRequest) -> FoundPartitions {
    let find = |key: &TopicKey, number: i32| {
        let (name, topic) = catalog.find_topic(key)?;
        (0..topic.partitions)
            .contains(&number)
            .then(|| (name.to_owned(), number))
            .ok_or(KafkaError::UnknownTopic)
    };
    let topics = request.topics.iter().map(|asked| {
        let partitions = asked.partitions.iter();
        partitions
            .map(|it| find(&asked.topic, it.partition))
            .collect()
    });
    topics.collect()
}

async fn add(
    context: RequestContext<'_>,
    arrival: RequestArrival,
    request: &TxnOffsetCommitRequest,
    found: &FoundPartitions,
    newest_topic: Option<Position>,
) -> Result<(), KafkaError> {
    let producer = ProducerName {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let member = MemberName {
        group: request.group_id.clone(),
        member: request.member_id.clone(),
        generation: request.generation_id,
        instance: request.group_instance_id.clone(),
    };

    let asked = request.topics.iter().flat_map(|topic| &topic.partitions);
    let offsets = asked.zip(found.iter().flatten()).filter_map(|(it, name)| {
        let offset = CommittedOffset {
            offset: it.offset,
            leader_epoch: it.leader_epoch,
            metadata: it.metadata.clone().unwrap_or_default(),
        };
        Some((name.clone().ok()?, offset))
    });
    let offsets: Vec<_> = offsets.collect();
    if offsets.is_empty() {
        return Ok(());
    }

    let id = &request.transactional_id;
    let transactions = &context.services.transactions;
    let added = async {
        if !request.implies_add_group.holds() {
            transactions
                .check_group(id, producer, &member.group)
                .await?;
        }
        transactions
            .add_member_offsets(arrival, id, producer, member, offsets, newest_topic)
            .await
    };
    added.await.map_err(|error| match error {
        KafkaError::InvalidTransactionState if request.knows_transaction_abortable.holds() => {
            KafkaError::TransactionAbortable
        }
        KafkaError::GroupNotFound | KafkaError::StaleMemberEpoch
            if !request.knows_group_errors.holds() =>
        {
            KafkaError::IllegalGeneration
        }
        other => other,
    })
}
