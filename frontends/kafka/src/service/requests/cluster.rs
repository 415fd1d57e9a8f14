//! Requests with which clients find versions and coordinators.

use crate::protocol::error::KafkaError;
use crate::protocol::messages::cluster::{
    ApiVersionRange, ApiVersionsResponse, FindCoordinatorRequest, FindCoordinatorResponse,
    FoundCoordinator,
};
use crate::protocol::request::ApiKey;
use crate::service::requests::context::RequestContext;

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

/// Names the coordinator of a group. Any front end serves any transaction: this only spreads them.
pub(super) async fn find_coordinator(
    context: RequestContext<'_>,
    request: FindCoordinatorRequest,
) -> FindCoordinatorResponse {
    let find = |key: String| {
        // The other types are for share groups.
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
