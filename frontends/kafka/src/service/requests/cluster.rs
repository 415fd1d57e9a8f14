//! The request with which clients find coordinators.

use milonga_store::topics::catalog::ListedBroker;
use milonga_store::topics::error::KafkaError;

use crate::protocol::messages::cluster::{
    FindCoordinatorRequest, FindCoordinatorResponse, FoundCoordinator,
};
use crate::service::consumer_groups::coordinator_key;
use crate::service::requests::context::RequestContext;

/// Names the coordinator of a group. Any front end serves any transaction: this only spreads them.
pub(super) async fn find_coordinator(
    context: RequestContext<'_>,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let membership = &context.services.membership;
    membership.drop_ended().await;
    let (brokers, division) = context.services.namespace.read_stale(|catalog| {
        let brokers = membership.brokers_for(catalog, context.listener);
        (brokers, catalog.division().clone())
    });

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

        let owner = division.owner_of(&coordinator_key(&key));
        let owner = brokers.get_key_value(&owner.unwrap_or(membership.broker_id()));
        let any = brokers.first_key_value().filter(|_| request.key_type == 1);
        let Some((node_id, ListedBroker { address, .. })) = owner.or(any) else {
            let why = "the coordinator has other listeners; see `milonga cluster status`";
            return FoundCoordinator {
                key,
                error_code: KafkaError::group_code_of::<()>(&Err(KafkaError::NotReadable)),
                error_message: Some(why.to_owned()),
                ..Default::default()
            };
        };

        FoundCoordinator {
            key,
            node_id: *node_id,
            host: address.host.clone(),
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
