//! Messages with which clients find versions, front ends and topics. Pure.

use super::OPERATIONS_OMITTED;
use crate::protocol::schema::{Implied, messages};

messages! {
    struct ApiVersionsRequest {
        #[versions(3..)]
        client_software_name: String,
        #[versions(3..)]
        client_software_version: String,
    }

    struct ApiVersionsResponse {
        error_code: i16,
        api_keys: Vec<ApiVersionRange>,
        #[versions(1..)]
        throttle_time_ms: i32,
    }

    struct ApiVersionRange {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }

    struct MetadataRequest {
        #[versions(0)]
        empty_means_all: Implied,
        /// Null asks for all topics.
        topics: Option<Vec<MetadataRequestTopic>>,
        #[versions(4..)]
        allow_auto_topic_creation: bool = true,
        #[versions(8..=10)]
        include_cluster_authorized_operations: bool,
        #[versions(8..)]
        include_topic_authorized_operations: bool,
    }

    struct MetadataRequestTopic {
        name: String,
    }

    struct MetadataResponse {
        #[versions(3..)]
        throttle_time_ms: i32,
        brokers: Vec<MetadataBroker>,
        #[versions(2..)]
        cluster_id: Option<String>,
        #[versions(1..)]
        controller_id: i32 = -1,
        topics: Vec<MetadataTopic>,
        #[versions(8..=10)]
        cluster_authorized_operations: i32 = OPERATIONS_OMITTED,
    }

    struct MetadataBroker {
        node_id: i32,
        host: String,
        port: i32,
        #[versions(1..)]
        rack: Option<String>,
    }

    struct MetadataTopic {
        error_code: i16,
        name: String,
        #[versions(1..)]
        is_internal: bool,
        partitions: Vec<MetadataPartition>,
        #[versions(8..)]
        topic_authorized_operations: i32 = OPERATIONS_OMITTED,
    }

    struct MetadataPartition {
        error_code: i16,
        partition: i32,
        leader_id: i32,
        #[versions(7..)]
        leader_epoch: i32 = -1,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        #[versions(5..)]
        offline_replicas: Vec<i32>,
    }

    struct DescribeClusterRequest {
        include_cluster_authorized_operations: bool,
    }

    struct DescribeClusterResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        cluster_id: String,
        controller_id: i32,
        brokers: Vec<DescribedBroker>,
        cluster_authorized_operations: i32 = OPERATIONS_OMITTED,
    }

    struct DescribedBroker {
        broker_id: i32,
        host: String,
        port: i32,
        rack: Option<String>,
    }

    struct FindCoordinatorRequest {
        /// A group or a transactional id.
        key: String,
        #[versions(1..)]
        key_type: i8,
    }

    struct FindCoordinatorResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        error_code: i16,
        #[versions(1..)]
        error_message: Option<String>,
        node_id: i32,
        host: String,
        port: i32,
    }
}

impl ApiVersionsRequest {
    /// True if the client is built on librdkafka. Clients that embed it have a name of their own,
    /// and a version such as `2.16.2-rdkafka-2.16.0`.
    pub(crate) fn names_librdkafka(&self) -> bool {
        self.client_software_name.contains("rdkafka")
            || self.client_software_version.contains("rdkafka")
    }
}
