//! Requests with which clients find front ends, topics and the leaders of partitions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use milonga_objects::users::Operation;
use milonga_store::limits::Demand;
use milonga_store::topics::catalog::{
    Catalog, ListedBroker, TopicEntry, TopicLeaders, WorkDivision,
};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::{TopicId, TopicKey};
use milonga_store::topics::partitions::leader_epoch::LEADER_EPOCH;
use milonga_store::topics::replicas::ReplicaCounts;

use crate::protocol::messages::cluster::{
    DescribeClusterRequest, DescribeClusterResponse, DescribeTopicPartitionsRequest,
    DescribeTopicPartitionsResponse, DescribedBroker, DescribedPartition, DescribedTopic,
    ENDPOINT_BROKERS, MetadataBroker, MetadataPartition, MetadataRequest, MetadataRequestTopic,
    MetadataResponse, MetadataTopic, PartitionCursor,
};
use crate::service::access::{Access, topic_named};
use crate::service::membership::Membership;
use crate::service::requests::context::RequestContext;
use crate::service::services::Services;
use crate::state::topic_rules::missing_topic;

/// Partitions in one answer to `DescribeTopicPartitions`, as in Kafka.
pub(super) const PAGE_PARTITIONS_MAX: i32 = 2_000;

/// The facts about a topic that responses have.
struct TopicOutline {
    name: String,
    id: TopicId,
    partitions: i32,
}

impl TopicOutline {
    fn new(name: &str, topic: &TopicEntry) -> Self {
        Self {
            name: name.to_owned(),
            id: topic.id(name),
            partitions: topic.partitions,
        }
    }
}

/// A topic, or else the key that was asked for and the reason.
type TopicLookup = Result<TopicOutline, (TopicKey, KafkaError)>;

/// Lists front ends and topics. Creates topics that are asked for by name and do not exist.
pub(super) async fn list(
    context: RequestContext<'_>,
    request: MetadataRequest,
) -> MetadataResponse {
    let services = context.services;
    let keys: Option<BTreeSet<_>> = request
        .topics
        .filter(|asked| !(asked.is_empty() && request.empty_means_all.holds()))
        .map(|asked| asked.into_iter().map(key_of).collect());
    let find = |catalog: &Catalog| (look_up(catalog, keys.as_ref()), catalog.division().clone());
    services.membership.drop_ended().await;
    let (brokers, (mut found, division)) = services
        .membership
        .list_brokers(context.listener, find)
        .await;

    let access = &context.latest_access();
    let context = RequestContext { access, ..context };
    hide_topics(access, keys.as_ref(), &mut found);
    if request.allow_auto_topic_creation && services.topics.creates_on_use() {
        for lookup in &mut found {
            if let Err((TopicKey::Name(name), KafkaError::UnknownTopic)) = lookup {
                *lookup = create_on_use(context, name.clone()).await;
            }
        }
    }

    let placement = PartitionPlacement::new(services, &brokers, division).await;
    let mut response = MetadataResponse {
        cluster_id: Some(services.namespace.log().caller().cluster.to_string()),
        controller_id: controller_of(&services.membership, &brokers),
        brokers: list_brokers(context, brokers),
        ..Default::default()
    };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = context.access.cluster_operations();
    }

    for lookup in found {
        let mut listed = MetadataTopic::default();
        match lookup {
            Ok(topic) => {
                let leaders = placement.division.leaders_of(&topic.name);
                let describe = |number| placement.describe(&leaders, number);
                listed.partitions = (0..topic.partitions).map(describe).collect();
                if request.include_topic_authorized_operations {
                    listed.topic_authorized_operations = access.topic_operations(&topic.name);
                }
                listed.topic_id = topic.id;
                listed.name = Some(topic.name);
            }
            Err((TopicKey::Name(name), error)) => {
                listed.error_code = error.code();
                listed.name = Some(name);
            }
            Err((TopicKey::Id(id), error)) => {
                listed.error_code = error.code();
                listed.topic_id = id;
                listed.name = (!request.accepts_null_names.holds()).then(String::new);
            }
        }
        response.topics.push(listed);
    }
    response
}

/// An id counts before a name, as in Kafka: clients send an empty name beside it.
fn key_of(topic: MetadataRequestTopic) -> TopicKey {
    match topic.name {
        Some(name) if topic.topic_id == TopicId::default() => TopicKey::Name(name),
        Some(_) | None => TopicKey::Id(topic.topic_id),
    }
}

/// Finds the topics with these keys, or else all, in the order of their keys.
fn look_up(catalog: &Catalog, keys: Option<&BTreeSet<TopicKey>>) -> Vec<TopicLookup> {
    let find = |key: &TopicKey| match (catalog.find_topic(key), key) {
        (Ok((name, topic)), _) => Ok(TopicOutline::new(name, topic)),
        (Err(_), TopicKey::Name(name)) => Err((key.clone(), missing_topic(name))),
        (Err(error), TopicKey::Id(_)) => Err((key.clone(), error)),
    };
    let all = catalog.topics.iter();
    match keys {
        Some(keys) => keys.iter().map(find).collect(),
        None => all
            .map(|(name, it)| Ok(TopicOutline::new(name, it)))
            .collect(),
    }
}

async fn create_on_use(context: RequestContext<'_>, name: String) -> TopicLookup {
    let created = if context.access.may_create_on_use(&name) {
        let topics = &context.services.topics;
        let demand = Demand::of_new_topic(topics.default_partitions().into());
        match context.admit(demand).await {
            Ok(_admitted) => topics.create_on_use(&name).await,
            Err(_) => Err(KafkaError::PolicyViolation),
        }
    } else {
        context.access.deny(Operation::Create, topic_named(&name));
        Err(KafkaError::TopicForbidden)
    };
    match created {
        Ok(topic) => Ok(TopicOutline::new(&name, &topic)),
        Err(error) => Err((TopicKey::Name(name), error)),
    }
}

fn list_brokers(
    context: RequestContext<'_>,
    brokers: BTreeMap<i32, ListedBroker>,
) -> Vec<MetadataBroker> {
    // A new address makes librdkafka close its connection to a machine without power, and send the
    // requests in flight again. It may hang if the id disappears instead.
    let membership = &context.services.membership;
    let mut listed = vec![];
    if context.is_librdkafka
        && let Some(running) = brokers.get(&controller_of(membership, &brokers))
    {
        let mut stopped = membership.stopped_brokers();
        stopped.retain(|id| !brokers.contains_key(id));
        listed.extend(stopped.into_iter().map(|id| (id, running.clone())));
    }

    // These come last: before 2.10, librdkafka gives an address the last id that it reads with it,
    // and then finds no leader for the partitions of any other.
    listed.extend(brokers);

    let describe = |(node_id, ListedBroker { address, rack })| MetadataBroker {
        node_id,
        host: address.host,
        port: address.port.into(),
        rack,
    };
    listed.into_iter().map(describe).collect()
}

/// Describes topics in the order of their names, up to a number of partitions (KIP-966).
pub(super) async fn describe_page(
    context: RequestContext<'_>,
    request: DescribeTopicPartitionsRequest,
) -> DescribeTopicPartitionsResponse {
    let start = request.cursor.unwrap_or_default();
    let keys: Option<BTreeSet<_>> = (!request.topics.is_empty()).then(|| {
        let names = request.topics.into_iter().map(|topic| topic.name);
        names.map(TopicKey::Name).collect()
    });
    let find = |catalog: &Catalog| (look_up(catalog, keys.as_ref()), catalog.division().clone());
    let (brokers, (mut found, division)) = context
        .services
        .membership
        .list_brokers(context.listener, find)
        .await;

    let access = &context.latest_access();
    let context = RequestContext { access, ..context };
    hide_topics(access, keys.as_ref(), &mut found);

    let placement = PartitionPlacement::new(context.services, &brokers, division).await;
    let mut room = request
        .response_partition_limit
        .clamp(1, PAGE_PARTITIONS_MAX);
    let mut response = DescribeTopicPartitionsResponse::default();
    let refuse = |name, error: KafkaError| DescribedTopic {
        error_code: error.code(),
        name: Some(name),
        ..Default::default()
    };

    for lookup in found {
        let topic = match lookup {
            Ok(topic) if topic.name >= start.topic_name => topic,
            Err((TopicKey::Name(name), error)) if name >= start.topic_name => {
                response.topics.push(refuse(name, error));
                continue;
            }
            Ok(_) | Err(_) => continue,
        };
        if start.partition < 0 {
            let refused = refuse(topic.name, KafkaError::InvalidRequest);
            response.topics.push(refused);
            continue;
        }

        let is_continued = topic.name == start.topic_name;
        let first = topic
            .partitions
            .min(if is_continued { start.partition } else { 0 });
        let end = topic.partitions.min(first + room);
        if room > 0 {
            let leaders = placement.division.leaders_of(&topic.name);
            let describe = |number| placement.describe_in_page(&leaders, number);
            response.topics.push(DescribedTopic {
                name: Some(topic.name.clone()),
                topic_id: topic.id,
                partitions: (first..end).map(describe).collect(),
                topic_authorized_operations: access.topic_operations(&topic.name),
                ..Default::default()
            });
        }

        room -= end - first;
        if end < topic.partitions {
            response.next_cursor = Some(PartitionCursor {
                topic_name: topic.name,
                partition: end,
            });
            break;
        }
    }
    response
}

/// The leaders and replicas of partitions, for the clients of one listener.
struct PartitionPlacement {
    division: Arc<WorkDivision>,
    /// The front ends that those clients can use. Never empty.
    brokers: Vec<i32>,
    counts: ReplicaCounts,
}

impl PartitionPlacement {
    async fn new(
        services: &Services,
        brokers: &BTreeMap<i32, ListedBroker>,
        division: Arc<WorkDivision>,
    ) -> Self {
        Self {
            division,
            brokers: brokers.keys().copied().collect(),
            counts: services.namespace.replica_counts().await,
        }
    }

    /// Every front end serves every partition. So another stands in for a leader that the client
    /// cannot use.
    fn describe(&self, leaders: &TopicLeaders<'_>, partition: i32) -> MetadataPartition {
        let leader = leaders.leader(partition);
        let stand_in = self.brokers[partition.unsigned_abs() as usize % self.brokers.len()];
        let leader_id = leader
            .filter(|it| self.brokers.contains(it))
            .unwrap_or(stand_in);

        let (replica_nodes, isr_nodes) = self.counts.list(leader_id, &self.brokers);
        MetadataPartition {
            partition,
            leader_id,
            // A new leader has all records of the old one, so no client needs to look for a gap.
            leader_epoch: LEADER_EPOCH,
            replica_nodes,
            isr_nodes,
            ..Default::default()
        }
    }

    fn describe_in_page(&self, leaders: &TopicLeaders<'_>, partition: i32) -> DescribedPartition {
        let described = self.describe(leaders, partition);
        DescribedPartition {
            partition,
            leader_id: described.leader_id,
            leader_epoch: described.leader_epoch,
            replica_nodes: described.replica_nodes,
            isr_nodes: described.isr_nodes,
            ..Default::default()
        }
    }
}

/// Lists the live front ends. None is fenced: one that has stopped holds nothing.
pub(super) async fn describe_cluster(
    context: RequestContext<'_>,
    request: DescribeClusterRequest,
) -> DescribeClusterResponse {
    if request.endpoint_type != ENDPOINT_BROKERS {
        return DescribeClusterResponse {
            error_code: KafkaError::MismatchedEndpointType.code(),
            error_message: Some("a front end is a broker; use `bootstrap.servers`".to_owned()),
            controller_id: -1,
            ..Default::default()
        };
    }

    let services = context.services;
    let (brokers, ()) = services
        .membership
        .list_brokers(context.listener, |_| ())
        .await;
    let describe = |(broker_id, ListedBroker { address, rack })| DescribedBroker {
        broker_id,
        host: address.host,
        port: address.port.into(),
        rack,
        ..Default::default()
    };
    let mut response = DescribeClusterResponse {
        cluster_id: services.namespace.log().caller().cluster.to_string(),
        controller_id: controller_of(&services.membership, &brokers),
        brokers: brokers.into_iter().map(describe).collect(),
        ..Default::default()
    };
    if request.include_cluster_authorized_operations {
        response.cluster_authorized_operations = context.access.cluster_operations();
    }
    response
}

/// The front end that admin tools are sent to. Any would do, but only this one is known to run:
/// one that has failed stays listed until its heartbeat is overdue.
fn controller_of(membership: &Membership, brokers: &BTreeMap<i32, ListedBroker>) -> i32 {
    let own = Some(membership.broker_id()).filter(|own| brokers.contains_key(own));
    own.or(brokers.keys().next().copied()).unwrap_or_default()
}

/// Leaves forbidden topics out of a listing, and refuses those that were asked for (AUTH-10).
fn hide_topics(access: &Access, keys: Option<&BTreeSet<TopicKey>>, found: &mut Vec<TopicLookup>) {
    let Some(keys) = keys else {
        return found.retain(|it| name_in(it).is_none_or(|name| access.may_describe(name)));
    };
    for (key, lookup) in keys.iter().zip(found) {
        if let Some(name) = name_in(lookup)
            && let Err(error) = access.check_topic(Operation::Describe, name)
        {
            *lookup = Err((key.clone(), error));
        }
    }
}

fn name_in(lookup: &TopicLookup) -> Option<&str> {
    match lookup {
        Ok(TopicOutline { name, .. }) | Err((TopicKey::Name(name), _)) => Some(name),
        Err((TopicKey::Id(_), _)) => None,
    }
}
