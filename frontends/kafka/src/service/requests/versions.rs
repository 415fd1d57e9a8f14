//! The first request of a connection: the versions and the features that are offered.
//!
//! Source: KIP-511 for unknown versions, KIP-584 for features, KIP-1242 for the check of ids.

use milonga_store::topics::error::KafkaError;

use crate::protocol::messages::cluster::{
    ApiVersionRange, ApiVersionsRequest, ApiVersionsResponse, FinalizedFeature, SupportedFeature,
};
use crate::protocol::request::ApiKey;
use crate::service::requests::context::RequestContext;

/// Kafka's features that are offered, each with its only level.
const FEATURES: &[(&str, i16)] = &[
    ("group.version", 1),
    // 4.4-IV2. Consoles tell from it which requests they may send.
    ("metadata.version", 33),
    ("share.version", 2),
    ("transaction.version", 2),
];
/// Raise it with each release that changes [`FEATURES`]: clients keep those of the highest epoch.
const FEATURES_EPOCH: i64 = 2;

/// Lists versions and features, unless the client expects another cluster or front end.
pub(super) fn list(
    context: RequestContext<'_>,
    request: ApiVersionsRequest,
) -> impl Future<Output = ApiVersionsResponse> {
    let services = context.services;
    let cluster = services.namespace.log().caller().cluster.to_string();
    let expected = (request.cluster_id, request.node_id);
    let own = (cluster, services.membership.broker_id());
    std::future::ready(match check_ids(expected, own) {
        Ok(()) => offer(),
        Err(refusal) => ApiVersionsResponse {
            error_code: refusal.code(),
            ..Default::default()
        },
    })
}

/// The answer to a request in an unknown version. The client picks another one from it.
pub(super) fn refuse_version() -> ApiVersionsResponse {
    ApiVersionsResponse {
        error_code: KafkaError::UnsupportedVersion.code(),
        ..offer()
    }
}

/// A client names both the cluster and the front end, or neither.
fn check_ids(expected: (Option<String>, i32), own: (String, i32)) -> Result<(), KafkaError> {
    match expected {
        (None, -1) => Ok(()),
        (None, _) | (Some(_), -1) => Err(KafkaError::InvalidRequest),
        (Some(cluster), node) => ((cluster, node) == own)
            .then_some(())
            .ok_or(KafkaError::RebootstrapRequired),
    }
}

fn offer() -> ApiVersionsResponse {
    let range = |api: &ApiKey| ApiVersionRange {
        api_key: *api as i16,
        // librdkafka before 2.11.1 compresses only if version 0 is offered, but never uses it.
        // Kafka 4 offers it for the same reason (KAFKA-18659).
        min_version: if *api == ApiKey::Produce {
            0
        } else {
            *api.versions().start()
        },
        max_version: *api.versions().end(),
    };
    let supported = |&(name, level): &(&str, i16)| SupportedFeature {
        name: name.to_owned(),
        min_version: level,
        max_version: level,
    };
    let finalized = |&(name, level): &(&str, i16)| FinalizedFeature {
        name: name.to_owned(),
        max_version_level: level,
        min_version_level: level,
    };

    ApiVersionsResponse {
        api_keys: ApiKey::ALL.iter().map(range).collect(),
        supported_features: FEATURES.iter().map(supported).collect(),
        finalized_features_epoch: FEATURES_EPOCH,
        finalized_features: FEATURES.iter().map(finalized).collect(),
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::request::RequestFrame;

    /// KIP-511.
    #[test]
    fn an_unknown_version_is_answered_in_the_first_one() {
        let request = vec![0, ApiKey::ApiVersions as u8, 0, 99, 0, 0, 0, 7, 0, 0, 0];
        let header = RequestFrame::parse(request.into(), "h").unwrap().header;

        let response = header.respond::<ApiVersionsRequest>(&refuse_version());

        let bytes = response.join_rest();
        assert_eq!(bytes.len(), 2 + 4 + 6 * ApiKey::ALL.len());
        assert_eq!(bytes[..2], [0, 35]);
    }

    #[test]
    fn produce_is_offered_from_the_version_that_old_clients_need_to_compress() {
        let offered = offer().api_keys;

        let produce = offered
            .iter()
            .find(|api| api.api_key == ApiKey::Produce as i16);

        assert_eq!(produce.unwrap().min_version, 0);
    }

    /// As in Kafka 4.4.0.
    #[test]
    fn a_client_that_expects_another_cluster_or_front_end_is_told_to_start_over() {
        for (cluster, node, code) in [
            (None, -1, 0),
            (Some("own"), 3, 0),
            (Some("own"), 4, 129),
            (Some("other"), 3, 129),
            (Some("own"), -1, 42),
            (None, 3, 42),
        ] {
            let checked = check_ids((cluster.map(str::to_owned), node), ("own".to_owned(), 3));
            assert_eq!(KafkaError::code_of(&checked), code, "{cluster:?} {node}");
        }
    }
}
