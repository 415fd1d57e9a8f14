//! Messages that create, enlarge and delete topics. Pure.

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
        error_code: i16,
        #[versions(1..)]
        error_message: Option<String>,
    }

    struct DeleteTopicsRequest {
        topic_names: Vec<String>,
        timeout_ms: i32,
    }

    struct DeleteTopicsResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        topics: Vec<DeletedTopic>,
    }

    struct DeletedTopic {
        name: String,
        error_code: i16,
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
