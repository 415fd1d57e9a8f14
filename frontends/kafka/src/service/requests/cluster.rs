//! The request with which clients find coordinators.

use milonga_store::topics::error::KafkaError;

use crate::protocol::messages::cluster::{
    FindCoordinatorRequest, FindCoordinatorResponse, FoundCoordinator,
};
use crate::service::requests::context::RequestContext;

/// Names the coordinator of a group. Any front end serves any transaction: this only spreads them.
pub(super) async fn find_coordinator(
    context: RequestContext<'_>,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    context.services.membership.drop_ended().await;

    let find = |key: String| {
        // The other types are for requests between Kafka's brokers.
        if !matches!(request.key_type, 0 | 1) {
            return FoundCoordinator {
                key,
                error_code: KafkaError::InvalidRequest.code(),
                error_message: Some("only groups and transactions have coordinators".to_owned()),
                ..Default::default()
            };
        }
        let (node_id, address) = context.services.groups.coordinator(&key);
        FoundCoordinator {
            key,
            node_id,
            host: address.host,
            port: address.port.into(),
            ..Default::default()
        }
    };

    let single = find(request.key);
    FindCoordinatorResponse {
        error_code: single.error_code,
        error_message: single.error_message,
        node_id: single.node_id,
        host: single.host,
        port: single.port,
        coordinators: request.keys.into_iter().map(find).collect(),
        ..Default::default()
    }
}
