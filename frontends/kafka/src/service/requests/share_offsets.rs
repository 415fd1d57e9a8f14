//! Requests that show, reset and delete the offsets of share groups. Any front end serves them.

use std::collections::BTreeMap;

use milonga_store::topics::catalog::topic_id;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::share::group::ShareGroupChange;
use milonga_store::topics::names::{ByTopic, TopicId, TopicPartitions};
use milonga_store::topics::partitions::leader_epoch::LEADER_EPOCH;
use milonga_wire::Position;

use crate::protocol::messages::share_groups::{
    AlterShareOffsetsRequest, AlterShareOffsetsResponse, AlteredShareOffset, AlteredShareTopic,
    DeleteShareOffsetsRequest, DeleteShareOffsetsResponse, DeletedShareTopic,
    DescribeShareOffsetsRequest, DescribeShareOffsetsResponse, GroupShareOffsets, ShareOffset,
    TopicShareOffsets,
};
use crate::service::requests::by_topic::{answer_together, map_each};
use crate::service::requests::consumer_groups::is_valid_id;
use crate::service::requests::context::RequestContext;
use crate::service::requests::share_groups::explain;
use crate::service::services::Services;

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeShareOffsetsRequest,
) -> DescribeShareOffsetsResponse {
    let synced = context.services.namespace.read(|_| ()).await;
    // A group that is named twice is answered once, which bounds the size of the response.
    let asked: BTreeMap<_, _> = request
        .groups
        .into_iter()
        .map(|it| (it.group_id, it.topics))
        .collect();
    let mut response = DescribeShareOffsetsResponse::default();
    for (group_id, topics) in asked {
        let topics = match synced {
            Ok(()) => describe_group(context.services, &group_id, topics).await,
            Err(_) => vec![],
        };
        response.groups.push(GroupShareOffsets {
            group_id,
            topics,
            error_code: KafkaError::group_code_of(&synced),
            error_message: None,
        });
    }
    response
}

async fn describe_group(
    services: &Services,
    group: &str,
    asked: Option<ByTopic<i32>>,
) -> Vec<TopicShareOffsets> {
    let namespace = &services.namespace;
    let topics = asked.unwrap_or_else(|| {
        let saved = namespace
            .read_stale(|it| it.shares.find(group).cloned())
            .unwrap_or_default();
        let all = saved.topics.iter().map(|(name, it)| TopicPartitions {
            name: name.clone(),
            partitions: (0..).take(it.partitions.len()).collect(),
        });
        all.collect()
    });

    let describe = |topic: &str, partition| {
        let name =
            namespace.read_stale(|it| it.find_share(group, &topic.to_owned().into(), partition));
        async move {
            let found = match name {
                Ok(name) => services.shares.progress(&name).await,
                Err(_) => Ok(None),
            };
            let progress = found.unwrap_or_default();
            ShareOffset {
                partition,
                start_offset: progress.map_or(-1, |(start, _)| start.cast_signed()),
                leader_epoch: LEADER_EPOCH,
                lag: progress.map_or(-1, |(_, lag)| lag.cast_signed()),
                error_code: KafkaError::code_of(&found),
                error_message: None,
            }
        }
    };
    let described = answer_together(topics, describe).await.into_iter();
    described
        .map(|it| TopicShareOffsets {
            topic_id: id_of(services, &it.name),
            topic_name: it.name,
            partitions: it.partitions,
        })
        .collect()
}

/// Resets offsets, and creates the group if there is none. Like a commit, it needs only `Read`.
pub(super) async fn alter(
    context: RequestContext<'_>,
    request: AlterShareOffsetsRequest,
) -> AlterShareOffsetsResponse {
    let services = context.services;
    let altered = async {
        check_group_id(&request.group_id)?;
        services.namespace.read(|_| ()).await?;

        let mut offsets = vec![];
        let mut newest_topic = Position::FIRST;
        let results = map_each(request.topics, |topic, asked| {
            let partition = asked.partition;
            let found = services
                .namespace
                .topic(topic, |it| (it.created, 0..it.partitions));
            let mut result = AlteredShareOffset {
                partition,
                ..Default::default()
            };
            if let Some((created, _)) = found.filter(|(_, numbers)| numbers.contains(&partition)) {
                newest_topic = newest_topic.max(created);
                offsets.push((
                    (topic.to_owned(), partition),
                    asked.start_offset.try_into().ok(),
                ));
            } else {
                result.error_code = KafkaError::UnknownTopic.code();
            }
            result
        });

        let reset = ShareGroupChange::Reset {
            offsets,
            newest_topic,
        };
        services
            .groups
            .shares
            .change(&request.group_id, reset)
            .await
            .map(|()| results)
    };
    let altered = altered.await;

    let identify = |it: TopicPartitions<_>| AlteredShareTopic {
        topic_id: id_of(services, &it.name),
        topic_name: it.name,
        partitions: it.partitions,
    };
    AlterShareOffsetsResponse {
        error_code: KafkaError::group_code_of(&altered),
        error_message: altered.as_ref().err().copied().and_then(explain),
        topics: altered.into_iter().flatten().map(identify).collect(),
        ..Default::default()
    }
}

pub(super) async fn delete(
    context: RequestContext<'_>,
    request: DeleteShareOffsetsRequest,
) -> DeleteShareOffsetsResponse {
    let services = context.services;
    let name = &request.group_id;
    let deleted = async {
        check_group_id(name)?;
        let group = services
            .namespace
            .read(|it| it.shares.find(name).cloned())
            .await??;

        let mut known = vec![];
        let mut results = vec![];
        for topic_name in request.topics.into_iter().map(|it| it.topic_name) {
            let mut result = DeletedShareTopic::default();
            if let Some(topic) = group.topics.get(&topic_name) {
                result.topic_id = topic_id(&topic_name, topic.created);
                known.push(topic_name.clone());
            } else {
                result.error_code = KafkaError::UnknownTopic.code();
                result.error_message = Some("the group has no offsets in this topic".to_owned());
            }
            results.push(DeletedShareTopic {
                topic_name,
                ..result
            });
        }

        services
            .groups
            .shares
            .change(name, ShareGroupChange::Forget(known))
            .await
            .map(|()| results)
    };
    let deleted = deleted.await;

    DeleteShareOffsetsResponse {
        error_code: KafkaError::group_code_of(&deleted),
        error_message: deleted.as_ref().err().copied().and_then(explain),
        topics: deleted.unwrap_or_default(),
        ..Default::default()
    }
}

fn check_group_id(name: &str) -> Result<(), KafkaError> {
    is_valid_id(name)
        .then_some(())
        .ok_or(KafkaError::InvalidGroup)
}

fn id_of(services: &Services, topic: &str) -> TopicId {
    services
        .namespace
        .topic(topic, |it| it.id(topic))
        .unwrap_or_default()
}
