//! The request that reads the committed offsets of groups.

use std::collections::{BTreeMap, BTreeSet};

use milonga_store::topics::catalog::{Catalog, PartitionName};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::TopicKey;
use milonga_store::topics::partitions::leader_epoch::usable_leader_epoch;

use crate::protocol::messages::offsets::{
    ByTopicKey, FetchedGroup, FetchedOffset, OffsetFetchGroup, OffsetFetchRequest,
    OffsetFetchResponse, no_offset,
};
use crate::protocol::topic_id::KeyedPartitions;
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;

pub(super) async fn fetch(
    context: RequestContext<'_>,
    request: OffsetFetchRequest,
) -> OffsetFetchResponse {
    if request.names_one_group.holds() {
        let asked = OffsetFetchGroup {
            group_id: request.group_id,
            topics: request.topics,
            ..Default::default()
        };
        let fetched = fetch_group(context.services, asked, request.require_stable).await;
        return OffsetFetchResponse {
            topics: fetched.topics,
            error_code: fetched.error_code,
            ..Default::default()
        };
    }

    let mut response = OffsetFetchResponse::default();
    // Each group once: a short request could otherwise ask for any number of copies.
    let mut answered = BTreeSet::new();
    for asked in request.groups {
        if answered.insert(asked.group_id.clone()) {
            let fetched = fetch_group(context.services, asked, request.require_stable).await;
            response.groups.push(fetched);
        }
    }
    response
}

async fn fetch_group(
    services: &Services,
    asked: OffsetFetchGroup,
    require_stable: bool,
) -> FetchedGroup {
    let found = async {
        // Read before the offsets, or a commit in between would make an old offset look stable.
        let unstable = if require_stable {
            services
                .transactions
                .pending_offsets(&asked.group_id)
                .await?
        } else {
            BTreeSet::new()
        };

        let find = |catalog: &Catalog| {
            // Admin tools name no member.
            let member = asked.member_id.as_deref().unwrap_or_default();
            if let Some(group) = catalog.consumer_group(&asked.group_id)
                && (!member.is_empty() || asked.member_epoch >= 0)
            {
                group.check_fetch(member, asked.member_epoch)?;
            }
            Ok(find_offsets(catalog, &asked, &unstable))
        };
        services.namespace.read(find).await?
    };
    let found = found.await;

    let error_code = KafkaError::offsets_code_of(&found);
    // The oldest version has no error for the group.
    let refuse = |it: KeyedPartitions<i32, 10>| KeyedPartitions {
        topic: it.topic,
        partitions: it
            .partitions
            .into_iter()
            .map(|it| no_offset(it, error_code))
            .collect(),
    };
    FetchedGroup {
        group_id: asked.group_id,
        topics: found.unwrap_or_else(|_| asked.topics.into_iter().flatten().map(refuse).collect()),
        error_code,
    }
}

/// The offsets that were asked for. A transaction is about to change the `unstable` ones.
fn find_offsets(
    catalog: &Catalog,
    asked: &OffsetFetchGroup,
    unstable: &BTreeSet<PartitionName>,
) -> ByTopicKey<FetchedOffset> {
    let group = catalog.groups.get(&asked.group_id);
    let describe = |topic: &TopicKey, partition| {
        let name = match (topic, catalog.find_topic(topic)) {
            (TopicKey::Name(name), _) => (name.clone(), partition),
            (TopicKey::Id(_), Ok((name, _))) => (name.to_owned(), partition),
            (TopicKey::Id(_), Err(error)) => return no_offset(partition, error.code()),
        };
        if unstable.contains(&name) {
            return no_offset(partition, KafkaError::UnstableOffset.code());
        }
        match group.and_then(|group| group.offsets.get(&name)) {
            Some(found) => FetchedOffset {
                partition,
                offset: found.offset,
                leader_epoch: usable_leader_epoch(found.leader_epoch),
                metadata: Some(found.metadata.clone()),
                error_code: 0,
            },
            None => no_offset(partition, 0),
        }
    };

    let describe_topic = |(topic, numbers): (TopicKey, BTreeSet<i32>)| KeyedPartitions {
        partitions: numbers.into_iter().map(|it| describe(&topic, it)).collect(),
        topic,
    };
    list_partitions(catalog, asked)
        .into_iter()
        .map(describe_topic)
        .collect()
}

/// The partitions that were asked for, each once: sarama keeps only the last entry of a topic.
fn list_partitions(
    catalog: &Catalog,
    asked: &OffsetFetchGroup,
) -> BTreeMap<TopicKey, BTreeSet<i32>> {
    let mut distinct: BTreeMap<TopicKey, BTreeSet<i32>> = BTreeMap::new();
    if let Some(topics) = &asked.topics {
        for it in topics {
            distinct
                .entry(it.topic.clone())
                .or_default()
                .extend(&it.partitions);
        }
    } else if let Some(group) = catalog.groups.get(&asked.group_id) {
        for (name, number) in group.offsets.keys() {
            let key = if asked.has_topic_ids.holds() {
                catalog.topics.get(name).map(|it| TopicKey::Id(it.id(name)))
            } else {
                Some(TopicKey::Name(name.clone()))
            };
            if let Some(key) = key {
                distinct.entry(key).or_default().insert(*number);
            }
        }
    }
    distinct
}
