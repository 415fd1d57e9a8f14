//! Messages that create, enlarge and delete topics. Pure.

use milonga_store::topics::names::TopicId;

use crate::protocol::messages::settings::ConfigValue;
use crate::protocol::schema::messages;

messages! {
    struct CreateTopicsRequest {
        topics: Vec<NewTopic>,
        timeout_ms: i32,
        #[versions(1..)]
        validate_only: bool,
    }

    struct NewTopic {
        name: String,
        /// With -1 the assignments decide, or else the default.
        num_partitions: i32,
        replication_factor: i16,
        assignments: Vec<ReplicaAssignment>,
        configs: Vec<ConfigValue>,
    }

    struct ReplicaAssignment {
        partition: i32,
        broker_ids: Vec<i32>,
    }

    struct CreateTopicsResponse {
        #[versions(2..)]
        throttle_time_ms: i32,
        topics: Vec<CreatedTopic>,
    }

    struct CreatedTopic {
        name: String,
        #[versions(7..)]
        topic_id: TopicId,
        error_code: i16,
        #[versions(1..)]
        error_message: Option<String>,
        #[versions(5..)]
        num_partitions: i32 = -1,
        #[versions(5..)]
        replication_factor: i16 = -1,
        #[versions(5..)]
        configs: Option<Vec<CreatedConfig>>,
        /// The reason why a topic that was created has no `configs`.
        #[versions(5.., tag = 0)]
        topic_config_error_code: i16,
    }

    struct CreatedConfig {
        name: String,
        value: Option<String>,
        read_only: bool,
        config_source: i8,
        is_sensitive: bool,
    }

    struct DeleteTopicsRequest {
        #[versions(6..)]
        topics: Vec<TopicToDelete>,
        #[versions(0..=5)]
        topic_names: Vec<String>,
        timeout_ms: i32,
    }

    /// It has either a name or an id.
    struct TopicToDelete {
        name: Option<String>,
        topic_id: TopicId,
    }

    struct DeleteTopicsResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        topics: Vec<DeletedTopic>,
    }

    struct DeletedTopic {
        name: Option<String>,
        #[versions(6..)]
        topic_id: TopicId,
        error_code: i16,
        #[versions(5..)]
        error_message: Option<String>,
    }

    struct CreatePartitionsRequest {
        topics: Vec<NewPartitions>,
        timeout_ms: i32,
        validate_only: bool,
    }

    struct NewPartitions {
        name: String,
        /// The number of partitions that the topic is to have in all.
        count: i32,
        assignments: Option<Vec<NewPartitionReplicas>>,
    }

    struct NewPartitionReplicas {
        broker_ids: Vec<i32>,
    }

    struct CreatePartitionsResponse {
        throttle_time_ms: i32,
        topics: Vec<CreatedPartitions>,
    }

    struct CreatedPartitions {
        name: String,
        error_code: i16,
        error_message: Option<String>,
    }
}
