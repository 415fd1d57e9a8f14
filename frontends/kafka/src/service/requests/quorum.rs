//! The request by which tools learn that the cluster's metadata has a leader and a quorum.
//!
//! The metadata lies in the log, and every front end can change it. So the live front ends stand
//! for Kafka's controllers, the term of the layout for their epoch, and the end of the log for
//! their high watermark. Tools compare the ids with those of the brokers.
//!
//! Source: KIP-595, KIP-836 and KIP-853.

use milonga_store::topics::catalog::ListedBroker;
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::names::TopicPartitions;

use crate::protocol::messages::quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, DescribedQuorum, METADATA_TOPIC, QuorumListener,
    QuorumNode, QuorumReplica,
};
use crate::service::requests::context::RequestContext;

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    let described = describe_known(context, &request).await;
    described.unwrap_or_else(|error| DescribeQuorumResponse {
        error_code: error.code(),
        ..Default::default()
    })
}

async fn describe_known(
    context: RequestContext<'_>,
    request: &DescribeQuorumRequest,
) -> Result<DescribeQuorumResponse, KafkaError> {
    let [TopicPartitions { name, partitions }] = &request.topics[..] else {
        return Err(KafkaError::UnknownTopic);
    };
    if name != METADATA_TOPIC || !partitions.iter().map(|it| it.partition).eq([0]) {
        return Err(KafkaError::UnknownTopic);
    }

    let (membership, log) = (
        &context.services.membership,
        context.services.namespace.log(),
    );
    let end = log.end().await.or(Err(KafkaError::NotReadable))?;
    let (brokers, ()) = membership.list_brokers(context.listener, |_| ()).await;

    // A front end reads up to the end before it answers, so none lags.
    let (offset, now_ms) = (end.position.0, log.host().clock.wall_ms());
    let voter = |id: &i32| QuorumReplica {
        replica_id: *id,
        log_end_offset: offset.cast_signed(),
        last_fetch_timestamp_ms: now_ms.cast_signed(),
        last_caught_up_timestamp_ms: now_ms.cast_signed(),
        ..Default::default()
    };
    let quorum = DescribedQuorum {
        leader_id: brokers.keys().next().copied().unwrap_or(-1),
        leader_epoch: end.term.0.try_into().unwrap_or(i32::MAX),
        high_watermark: offset.cast_signed(),
        current_voters: brokers.keys().map(voter).collect(),
        ..Default::default()
    };

    let node = |(node_id, ListedBroker { address, .. })| QuorumNode {
        node_id,
        listeners: vec![QuorumListener {
            // The admin client of Kafka 4.4.0 fails at a name with small letters.
            name: context.listener.name.to_uppercase(),
            host: address.host,
            port: address.port.cast_signed(),
        }],
    };
    Ok(DescribeQuorumResponse {
        topics: vec![TopicPartitions {
            name: name.clone(),
            partitions: vec![quorum],
        }],
        nodes: brokers.into_iter().map(node).collect(),
        ..Default::default()
    })
}
