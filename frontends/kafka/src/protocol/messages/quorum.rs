//! Messages about the quorum of Kafka's controllers. Pure.

use milonga_store::topics::names::{ByTopic, TopicId};

use crate::protocol::schema::messages;

/// The topic in which Kafka's controllers keep the metadata. It has one partition.
pub(crate) const METADATA_TOPIC: &str = "__cluster_metadata";

messages! {
    struct DescribeQuorumRequest {
        topics: ByTopic<QuorumPartition>,
    }

    struct QuorumPartition {
        partition: i32,
    }

    struct DescribeQuorumResponse {
        error_code: i16,
        #[versions(2..)]
        error_message: Option<String>,
        topics: ByTopic<DescribedQuorum>,
        #[versions(2..)]
        nodes: Vec<QuorumNode>,
    }

    struct DescribedQuorum {
        partition: i32,
        error_code: i16,
        #[versions(2..)]
        error_message: Option<String>,
        leader_id: i32,
        leader_epoch: i32,
        high_watermark: i64,
        current_voters: Vec<QuorumReplica>,
        observers: Vec<QuorumReplica>,
    }

    struct QuorumReplica {
        replica_id: i32,
        /// A UUID, like the id of a topic.
        #[versions(2..)]
        replica_directory_id: TopicId,
        log_end_offset: i64,
        #[versions(1..)]
        last_fetch_timestamp_ms: i64 = -1,
        #[versions(1..)]
        last_caught_up_timestamp_ms: i64 = -1,
    }

    struct QuorumNode {
        node_id: i32,
        listeners: Vec<QuorumListener>,
    }

    struct QuorumListener {
        name: String,
        host: String,
        /// The bits of an unsigned number.
        port: i16,
    }
}
