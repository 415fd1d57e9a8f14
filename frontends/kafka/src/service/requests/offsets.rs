//! Requests that commit and delete the offsets of consumer groups.

use milonga_store::topics::catalog::{Catalog, CommittedOffset, PartitionName, check_metadata};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::{ByTopic, TopicKey, TopicPartitions};
use milonga_wire::Position;

use crate::protocol::messages::offsets::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetDeleteRequest, OffsetDeleteResponse,
    PartitionResult,
};
use crate::protocol::topic_id::KeyedPartitions;
use crate::service::groups::MemberName;
use crate::service::requests::by_topic::{entries_in, map_each};
use crate::service::requests::context::RequestContext;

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
    let knows_member_epochs = request.knows_member_epochs.holds();
    let keys: Vec<_> = request.topics.iter().map(|it| it.topic.clone()).collect();
    let (names, newest_topic) = find_names(context, &keys).await;

    let commit = |offsets| async move {
        let namespace = &context.services.namespace;
        namespace.read_stale(|it| it.shares.check_absent(&member.group))?;
        let has_epoch = |catalog: &Catalog| {
            let found = catalog
                .consumer_group(&member.group)
                .and_then(|it| it.members.get(&member.member));
            found.is_some_and(|it| it.classic.is_none())
        };
        if !knows_member_epochs && namespace.read_stale(has_epoch) {
            return Err(KafkaError::UnsupportedVersion);
        }

        match context
            .services
            .groups
            .commit_offsets(member, offsets, newest_topic)
            .await
        {
            Err(KafkaError::GroupNotFound) if !knows_member_epochs => {
                Err(KafkaError::IllegalGeneration)
            }
            other => other,
        }
    };

    // No topic has the empty name, so nothing is committed for an id that was not found.
    let named = request
        .topics
        .into_iter()
        .zip(&names)
        .map(|(it, name)| TopicPartitions {
            name: name.clone().unwrap_or_default(),
            partitions: it.partitions,
        });
    let topics = map_each(named.collect(), |_, asked| {
        let offset = CommittedOffset {
            offset: asked.offset,
            leader_epoch: asked.leader_epoch,
            metadata: asked.metadata.unwrap_or_default(),
        };
        (asked.partition, offset)
    });
    let results = commit_known(context, topics, commit).await;

    let mut response = OffsetCommitResponse::default();
    for ((topic, name), result) in keys.into_iter().zip(names).zip(results) {
        let mut partitions = result.partitions;
        if name.is_err() {
            for partition in &mut partitions {
                partition.error_code = KafkaError::group_code_of(&name);
            }
        }
        response.topics.push(KeyedPartitions { topic, partitions });
    }
    response
}

/// The name for each key, and [`Catalog::newest_topic`]. An old copy of the catalogue could take
/// the id of a deleted topic for the next one of that name.
async fn find_names(
    context: RequestContext<'_>,
    keys: &[TopicKey],
) -> (Vec<Result<String, KafkaError>>, Option<Position>) {
    let find = |catalog: &Catalog| {
        let name_of = |key: &TopicKey| match key {
            TopicKey::Name(name) => Ok(name.clone()),
            TopicKey::Id(_) => catalog.find_topic(key).map(|(name, _)| name.to_owned()),
        };
        (
            keys.iter().map(name_of).collect(),
            catalog.newest_topic(keys.iter()),
        )
    };
    let namespace = &context.services.namespace;
    if keys.iter().all(|key| matches!(key, TopicKey::Name(_))) {
        return namespace.read_stale(find);
    }
    let found = namespace.read(find).await;
    found.unwrap_or_else(|error| (vec![Err(error); keys.len()], None))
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

    let committed = if offsets.is_empty() {
        Ok(())
    } else {
        commit(offsets).await
    };

    map_each(topics, |topic, (partition, offset)| PartitionResult {
        partition,
        error_code: if unknown.contains(&(topic.to_owned(), partition)) {
            KafkaError::UnknownTopic.code()
        } else {
            KafkaError::group_code_of(&committed.and(check_metadata(&offset.metadata)))
        },
    })
}

pub(super) async fn delete(
    context: RequestContext<'_>,
    request: OffsetDeleteRequest,
) -> OffsetDeleteResponse {
    let services = context.services;
    let names = || entries_in(&request.topics).map(|(topic, number)| (topic.to_owned(), *number));
    let unknown = services.topics.find_unknown(names().collect()).await;
    let known = names().filter(|name| !unknown.contains(name)).collect();

    let deleted = services
        .groups
        .delete_offsets(context.access, &request.group_id, known)
        .await;
    let Ok(subscribed) = deleted else {
        return OffsetDeleteResponse {
            error_code: KafkaError::group_code_of(&deleted),
            ..Default::default()
        };
    };

    let result = |topic: &str, partition| PartitionResult {
        partition,
        error_code: if unknown.contains(&(topic.to_owned(), partition)) {
            KafkaError::UnknownTopic.code()
        } else if subscribed.contains(topic) {
            KafkaError::SubscribedToTopic.code()
        } else {
            0
        },
    };
    OffsetDeleteResponse {
        topics: map_each(request.topics, result),
        ..Default::default()
    }
}
