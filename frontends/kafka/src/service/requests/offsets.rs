//! Requests that commit and read the offsets of consumer groups.

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::error::KafkaError;
use crate::protocol::messages::offsets::{
    FetchedOffset, OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest,
    OffsetFetchResponse, PartitionResult, TxnOffsetCommitRequest, TxnOffsetCommitResponse,
};
use crate::protocol::schema::{ByTopic, TopicPartitions};
use crate::service::groups::MemberName;
use crate::service::requests::by_topic::{entries_in, map_each};
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;
use crate::state::catalog::{CommittedOffset, PartitionName};
use crate::state::transaction_table::ProducerName;

pub(super) async fn commit(
    context: RequestContext<'_>,
    request: OffsetCommitRequest,
) -> OffsetCommitResponse {
    let member = MemberName {
        group: request.group_id,
        member: request.member_id,
        generation: request.generation_id,
        instance: request.group_instance_id,
    };
    let topics = map_each(request.topics, |_, it| {
        (it.partition, committed_offset(it.offset, it.metadata))
    });
    let commit = |offsets| context.services.groups.commit_offsets(member, offsets);
    OffsetCommitResponse {
        topics: commit_known(context, topics, commit).await,
        ..Default::default()
    }
}

pub(super) async fn commit_in_transaction(
    context: RequestContext<'_>,
    request: TxnOffsetCommitRequest,
) -> TxnOffsetCommitResponse {
    let transactions = &context.services.transactions;
    let arrival = transactions.arrival();
    let producer = ProducerName {
        id: request.producer_id,
        epoch: request.producer_epoch,
    };
    let member = MemberName {
        group: request.group_id,
        member: request.member_id,
        generation: request.generation_id,
        instance: request.group_instance_id,
    };
    let topics = map_each(request.topics, |_, it| {
        (it.partition, committed_offset(it.offset, it.metadata))
    });
    let id = &request.transactional_id;
    let add = |offsets| transactions.add_member_offsets(arrival, id, producer, member, offsets);
    TxnOffsetCommitResponse {
        topics: commit_known(context, topics, add).await,
        ..Default::default()
    }
}

fn committed_offset(offset: i64, metadata: Option<String>) -> CommittedOffset {
    CommittedOffset {
        offset,
        metadata: metadata.unwrap_or_default(),
    }
}

/// Passes the offsets of partitions that exist to `commit`, and refuses the others.
async fn commit_known<F: Future<Output = Result<(), KafkaError>>>(
    context: RequestContext<'_>,
    topics: ByTopic<(i32, CommittedOffset)>,
    commit: impl FnOnce(Vec<(PartitionName, CommittedOffset)>) -> F,
) -> ByTopic<PartitionResult> {
    let mut offsets: Vec<_> = entries_in(&topics)
        .map(|(topic, (number, offset))| ((topic.to_owned(), *number), offset.clone()))
        .collect();
    let names = offsets.iter().map(|(name, _)| name.clone()).collect();
    let unknown = context.services.topics.find_unknown(names).await;
    offsets.retain(|(name, _)| !unknown.contains(name));
    let committed = commit(offsets).await;
    map_each(topics, |topic, (partition, _)| PartitionResult {
        partition,
        error_code: if unknown.contains(&(topic.to_owned(), partition)) {
            KafkaError::UnknownTopic.code()
        } else {
            KafkaError::group_code_of(&committed)
        },
    })
}

pub(super) async fn fetch(
    context: RequestContext<'_>,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    let found = read_offsets(context.services, &request).await;
    let error_code = KafkaError::offsets_code_of(&found);
    let (offsets, unstable) = found.unwrap_or_default();
    let asked: Vec<_> = match &request.topics {
        Some(topics) => entries_in(topics).collect(),
        None => offsets
            .keys()
            .map(|(topic, number)| (topic.as_str(), number))
            .collect(),
    };
    // Each topic and partition once: sarama keeps only the last entry of a topic.
    let mut distinct: BTreeMap<&str, BTreeSet<i32>> = BTreeMap::new();
    for (topic, number) in asked {
        distinct.entry(topic).or_default().insert(*number);
    }
    let describe = |topic: &str, partition| {
        let name = (topic.to_owned(), partition);
        let found = offsets.get(&name);
        FetchedOffset {
            partition,
            offset: found.map_or(-1, |it| it.offset),
            metadata: Some(found.map(|it| it.metadata.clone()).unwrap_or_default()),
            error_code: if unstable.contains(&name) {
                KafkaError::UnstableOffset.code()
            } else {
                error_code
            },
            ..Default::default()
        }
    };
    let topics = distinct
        .into_iter()
        .map(|(topic, numbers)| TopicPartitions {
            name: topic.to_owned(),
            partitions: numbers.into_iter().map(|it| describe(topic, it)).collect(),
        });
    OffsetFetchResponse {
        topics: topics.collect(),
        error_code,
        ..Default::default()
    }
}

/// The offsets of a group and, on request, those that a transaction is about to change.
async fn read_offsets(
    services: &Services,
    request: &OffsetFetchRequest,
) -> Result<
    (
        BTreeMap<PartitionName, CommittedOffset>,
        BTreeSet<PartitionName>,
    ),
    KafkaError,
> {
    let group = &request.group_id;
    // First: otherwise a commit between both reads would make the old offset look stable.
    let unstable = if request.require_stable {
        services.transactions.pending_offsets(group).await?
    } else {
        BTreeSet::new()
    };
    Ok((services.groups.offsets(group).await?, unstable))
}
