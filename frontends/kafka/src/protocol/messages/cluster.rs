//! Messages with which clients find versions, front ends and topics. Pure.

use milonga_store::topics::names::TopicId;
use milonga_store::topics::records::codec::{Malformed, Reader, Writer};

use super::OPERATIONS_OMITTED;
use crate::protocol::schema::{Field, Implied, messages};

/// The endpoint type of brokers. The other one is that of Kafka's controllers.
pub(crate) const ENDPOINT_BROKERS: i8 = 1;

messages! {
    struct ApiVersionsRequest {
        #[versions(3..)]
        client_software_name: String,
        #[versions(3..)]
        client_software_version: String,
        /// The cluster and the front end that the client expects at this address.
        #[versions(5..)]
        cluster_id: Option<String>,
        #[versions(5..)]
        node_id: i32 = -1,
    }

    struct ApiVersionsResponse {
        error_code: i16,
        api_keys: Vec<ApiVersionRange>,
        #[versions(1..)]
        throttle_time_ms: i32,
        #[versions(3.., tag = 0)]
        supported_features: Vec<SupportedFeature>,
        #[versions(3.., tag = 1)]
        finalized_features_epoch: i64 = -1,
        #[versions(3.., tag = 2)]
        finalized_features: Vec<FinalizedFeature>,
        #[versions(3.., tag = 3)]
        zk_migration_ready: bool,
    }

    struct SupportedFeature {
        name: String,
        min_version: i16,
        max_version: i16,
    }

    struct FinalizedFeature {
        name: String,
        max_version_level: i16,
        min_version_level: i16,
    }

    struct ApiVersionRange {
        api_key: i16,
        min_version: i16,
        max_version: i16,
    }

    struct MetadataRequest {
        #[versions(0)]
        empty_means_all: Implied,
        #[versions(12..)]
        accepts_null_names: Implied,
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
        #[versions(10..)]
        topic_id: TopicId,
        name: Option<String>,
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
        #[versions(13..)]
        error_code: i16,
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
        name: Option<String>,
        #[versions(10..)]
        topic_id: TopicId,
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

    struct DescribeTopicPartitionsRequest {
        /// An empty list asks for all topics.
        topics: Vec<NamedTopic>,
        response_partition_limit: i32,
        cursor: Option<PartitionCursor>,
    }

    struct NamedTopic {
        name: String,
    }

    /// The first partition of a page.
    struct PartitionCursor {
        topic_name: String,
        partition: i32,
    }

    struct DescribeTopicPartitionsResponse {
        throttle_time_ms: i32,
        topics: Vec<DescribedTopic>,
        next_cursor: Option<PartitionCursor>,
    }

    struct DescribedTopic {
        error_code: i16,
        name: Option<String>,
        topic_id: TopicId,
        is_internal: bool,
        partitions: Vec<DescribedPartition>,
        topic_authorized_operations: i32 = OPERATIONS_OMITTED,
    }

    struct DescribedPartition {
        error_code: i16,
        partition: i32,
        leader_id: i32,
        leader_epoch: i32,
        replica_nodes: Vec<i32>,
        isr_nodes: Vec<i32>,
        eligible_leader_replicas: Vec<i32>,
        last_known_elr: Vec<i32>,
        offline_replicas: Vec<i32>,
    }

    struct DescribeClusterRequest {
        include_cluster_authorized_operations: bool,
        #[versions(1..)]
        endpoint_type: i8 = ENDPOINT_BROKERS,
        #[versions(2..)]
        include_fenced_brokers: bool,
    }

    struct DescribeClusterResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        #[versions(1..)]
        endpoint_type: i8 = ENDPOINT_BROKERS,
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
        #[versions(2..)]
        is_fenced: bool,
    }

    struct FindCoordinatorRequest {
        /// A group or a transactional id.
        #[versions(0..=3)]
        key: String,
        #[versions(1..)]
        key_type: i8,
        #[versions(4..)]
        keys: Vec<String>,
    }

    struct FindCoordinatorResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        #[versions(0..=3)]
        error_code: i16,
        #[versions(1..=3)]
        error_message: Option<String>,
        #[versions(0..=3)]
        node_id: i32,
        #[versions(0..=3)]
        host: String,
        #[versions(0..=3)]
        port: i32,
        #[versions(4..)]
        coordinators: Vec<FoundCoordinator>,
    }

    struct FoundCoordinator {
        key: String,
        node_id: i32 = -1,
        host: String,
        port: i32 = -1,
        error_code: i16,
        error_message: Option<String>,
    }
}

/// A structure that may be null follows a byte, which is negative for null.
impl Field for Option<PartitionCursor> {
    fn read(from: &mut Reader, version: i16) -> Result<Self, Malformed> {
        let is_present = from.i8()? >= 0;
        let cursor = is_present.then(|| PartitionCursor::read(from, version));
        cursor.transpose()
    }

    fn write(&self, to: &mut Writer, version: i16) {
        to.i8(if self.is_some() { 1 } else { -1 });
        if let Some(cursor) = self {
            cursor.write(to, version);
        }
    }
}

/// A client library whose reactions to a failed broker are known.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum ClientLibrary {
    Librdkafka,
    FranzGo,
}

impl ApiVersionsRequest {
    /// Clients that embed librdkafka have a name of their own, and a version such as
    /// `2.16.2-rdkafka-2.16.0`.
    pub(crate) fn library(&self) -> Option<ClientLibrary> {
        if self.client_software_name.contains("rdkafka")
            || self.client_software_version.contains("rdkafka")
        {
            return Some(ClientLibrary::Librdkafka);
        }
        (self.client_software_name == "kgo").then_some(ClientLibrary::FranzGo)
    }
}
