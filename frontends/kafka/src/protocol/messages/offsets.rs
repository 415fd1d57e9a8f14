//! Messages that commit and read the offsets of consumer groups. Pure.

use crate::protocol::schema::{ByTopic, messages};

messages! {
    struct OffsetCommitRequest {
        group_id: String,
        generation_id: i32,
        member_id: String,
        #[versions(7..)]
        group_instance_id: Option<String>,
        #[versions(2..=4)]
        retention_time_ms: i64 = -1,
        topics: ByTopic<OffsetCommitPartition>,
    }

    struct OffsetCommitPartition {
        partition: i32,
        offset: i64,
        #[versions(6..)]
        leader_epoch: i32 = -1,
        /// Sarama sends this version by default.
        #[versions(1)]
        commit_timestamp: i64 = -1,
        metadata: Option<String>,
    }

    struct OffsetCommitResponse {
        #[versions(3..)]
        throttle_time_ms: i32,
        topics: ByTopic<PartitionResult>,
    }

    struct PartitionResult {
        partition: i32,
        error_code: i16,
    }

    struct TxnOffsetCommitRequest {
        transactional_id: String,
        group_id: String,
        producer_id: i64,
        producer_epoch: i16,
        #[versions(3..)]
        generation_id: i32 = -1,
        #[versions(3..)]
        member_id: String,
        #[versions(3..)]
        group_instance_id: Option<String>,
        topics: ByTopic<TxnOffsetCommitPartition>,
    }

    struct TxnOffsetCommitPartition {
        partition: i32,
        offset: i64,
        #[versions(2..)]
        leader_epoch: i32 = -1,
        metadata: Option<String>,
    }

    struct TxnOffsetCommitResponse {
        throttle_time_ms: i32,
        topics: ByTopic<PartitionResult>,
    }

    struct OffsetFetchRequest {
        group_id: String,
        /// Null asks for all offsets of the group.
        topics: Option<ByTopic<i32>>,
        #[versions(7..)]
        require_stable: bool,
    }

    struct OffsetFetchResponse {
        #[versions(3..)]
        throttle_time_ms: i32,
        topics: ByTopic<FetchedOffset>,
        #[versions(2..)]
        error_code: i16,
    }

    struct FetchedOffset {
        partition: i32,
        offset: i64,
        #[versions(5..)]
        leader_epoch: i32 = -1,
        metadata: Option<String>,
        error_code: i16,
    }
}
