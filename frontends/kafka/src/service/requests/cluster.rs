//! Requests with which clients find versions, front ends and topics.

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::error::KafkaError;
use crate::protocol::messages::cluster::{
    ApiVersionRange, ApiVersionsResponse, DescribeClusterRequest, DescribeClusterResponse,
    DescribedBroker, FindCoordinatorRequest, FindCoordinatorResponse, MetadataBroker,
    MetadataPartition, MetadataRequest, MetadataResponse, MetadataTopic,
};
use crate::protocol::request::ApiKey;
use crate::service::membership::Membership;
use crate::service::requests::context::RequestContext;
use crate::state::catalog::{BrokerAddress, name_of};

/// Lists the versions that are served, also if that of this request is not among them.
pub(super) fn list_versions(is_served: bool) -> ApiVersionsResponse {
    let range = |api: &ApiKey| ApiVersionRange {
        api_key: *api as i16,
        min_version: *api.versions().start(),
        max_version: *api.versions().end(),
    };
    let served = is_served
        .then_some(())
        .ok_or(KafkaError::UnsupportedVersion);
    ApiVersionsResponse {
        error_code: KafkaError::code_of(&served),
        api_keys: ApiKey::ALL.iter().map(range).collect(),
        ..Default::default()
    }
}

/// Lists front ends and topics. Creates topics that are asked for by name and do not exist.
pub(super) async fn metadata(
    context: RequestContext<'_>,
    request: MetadataRequest,
) -> MetadataResponse {
    let services = context.services;
    let (mut brokers, known) = services
        .membership
        .list_brokers(|it| it.topics.clone())
        .await;
    let controller_id = controller_of(&services.membership, &brokers);
    if context.is_librdkafka {
        // A new address makes librdkafka close its connection to a machine without power, and send
        // the requests in flight again. It may hang if the id disappears instead.
        let running = brokers.get(&controller_id).cloned();
        for (id, address) in services.membership.stopped_brokers() {
            brokers
                .entry(id)
                .or_insert(running.clone().unwrap_or(address));
        }
    }
    let names: BTreeSet<String> = match request.topics {
        Some(asked) if !(asked.is_empty() && request.empty_means_all.holds()) => {
            asked.into_iter().map(|topic| topic.name).collect()
        }
        Some(_) | None => known.keys().cloned().collect(),
    };
    let mut found = vec![];
    for name in names {
        let partitions = match known.get(&name) {
            Some(topic) => Ok(topic.partitions),
            None if !request.allow_auto_topic_creation => Err(KafkaError::UnknownTopic),
            None if context.access.may_write(&name) => services.topics.create_on_use(&name).await,
            None => Err(KafkaError::TopicForbidden),
        };
        found.push((name, partitions));
    }
    let brokers = brokers
        .into_iter()
        .map(|(node_id, address)| MetadataBroker {
            node_id,
            host: address.host,
            port: address.port.into(),
            rack: None,
        });
    let topics = found
        .into_iter()
        .map(|(name, count)| describe_topic(&services.membership, name, count));
    MetadataResponse {
        brokers: brokers.collect(),
        cluster_id: Some(services.namespace.log().caller().cluster.to_string()),
        controller_id,
        topics: topics.collect(),
        ..Default::default()
    }
}

/// Every front end serves every partition. Clients are spread over them.
fn describe_topic(
    membership: &Membership,
    name: String,
    count: Result<i32, KafkaError>,
) -> MetadataTopic {
    let describe = |partition| {
        let (leader_id, _) = membership.owner_of(&name_of(&name, partition));
        MetadataPartition {
            partition,
            leader_id,
            replica_nodes: vec![leader_id],
            isr_nodes: vec![leader_id],
            ..Default::default()
        }
    };
    MetadataTopic {
        error_code: KafkaError::code_of(&count),
        partitions: (0..count.unwrap_or_default()).map(describe).collect(),
        name,
        ..Default::default()
    }
}

/// The front end that admin tools are sent to. Any would do, but only this one is known to run:
/// one that has failed stays listed until its heartbeat is overdue.
fn controller_of(membership: &Membership, brokers: &BTreeMap<i32, BrokerAddress>) -> i32 {
    let own = Some(membership.broker_id()).filter(|own| brokers.contains_key(own));
    own.or(brokers.keys().next().copied()).unwrap_or_default()
}

/// Lists the front ends. Sarama asks so even if the request is not offered.
pub(super) async fn describe(
    context: RequestContext<'_>,
    _: DescribeClusterRequest,
) -> DescribeClusterResponse {
    let (brokers, ()) = context.services.membership.list_brokers(|_| ()).await;
    let describe = |(broker_id, address): (i32, BrokerAddress)| DescribedBroker {
        broker_id,
        host: address.host,
        port: address.port.into(),
        rack: None,
    };
    DescribeClusterResponse {
        cluster_id: context
            .services
            .namespace
            .log()
            .caller()
            .cluster
            .to_string(),
        controller_id: controller_of(&context.services.membership, &brokers),
        brokers: brokers.into_iter().map(describe).collect(),
        ..Default::default()
    }
}

/// Names the coordinator of a group. Any front end serves any transaction: this only spreads them.
pub(super) async fn find_coordinator(
    context: RequestContext<'_>,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let (node_id, address) = context.services.groups.coordinator(&request.key);
    FindCoordinatorResponse {
        node_id,
        host: address.host,
        port: address.port.into(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::messages::cluster::ApiVersionsRequest;
    use crate::protocol::request::RequestFrame;

    /// The length in bytes follows from the form of each version.
    #[test]
    fn versions_are_listed_in_the_form_that_was_asked_for() {
        let bytes = |version| {
            let request = vec![
                0,
                ApiKey::ApiVersions as u8,
                0,
                version,
                0,
                0,
                0,
                7,
                0,
                0,
                0,
            ];
            let header = RequestFrame::parse(request.into(), "h").unwrap().header;
            header
                .respond::<ApiVersionsRequest>(&list_versions(header.is_served()))
                .join_rest()
        };
        let count = ApiKey::ALL.len();
        assert_eq!(bytes(0).len(), 2 + 4 + 6 * count);
        assert_eq!(bytes(2).len(), 2 + 4 + 6 * count + 4);
        assert_eq!(bytes(3).len(), 2 + 1 + 7 * count + 5);
        assert_eq!(bytes(4).len(), bytes(0).len());
        assert_eq!(bytes(4)[..2], [0, 35]);
    }
}
