//! Messages that commit and read the offsets of consumer groups. Pure.

use milonga_store::topics::names::ByTopic;

use crate::protocol::schema::{Implied, messages};
use crate::protocol::topic_id::KeyedPartitions;

/// Entries for partitions, by the name of their topic or, from version 10, by its id.
pub(crate) type ByTopicKey<P> = Vec<KeyedPartitions<P, 10>>;

messages! {
    struct OffsetCommitRequest {
        /// The client knows the errors of the `consumer` protocol, and that of a missing group.
        #[versions(9..)]
        knows_member_epochs: Implied,
        group_id: String,
        generation_id: i32,
        member_id: String,
        #[versions(7..)]
        group_instance_id: Option<String>,
        #[versions(2..=4)]
        retention_time_ms: i64 = -1,
        topics: ByTopicKey<OffsetCommitPartition>,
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
        topics: ByTopicKey<PartitionResult>,
    }

    struct PartitionResult {
        partition: i32,
        error_code: i16,
    }

    struct OffsetDeleteRequest {
        group_id: String,
        topics: ByTopic<i32>,
    }

    struct OffsetDeleteResponse {
        error_code: i16,
        throttle_time_ms: i32,
        topics: ByTopic<PartitionResult>,
    }

    struct OffsetFetchRequest {
        #[versions(0..=7)]
        names_one_group: Implied,
        #[versions(2..)]
        knows_group_error: Implied,
        #[versions(0..=7)]
        group_id: String,
        #[versions(0..=7)]
        topics: Option<ByTopicKey<i32>>,
        #[versions(8..)]
        groups: Vec<OffsetFetchGroup>,
        #[versions(7..)]
        require_stable: bool,
    }

    struct OffsetFetchGroup {
        #[versions(10..)]
        has_topic_ids: Implied,
        group_id: String,
        #[versions(9..)]
        member_id: Option<String>,
        #[versions(9..)]
        member_epoch: i32 = -1,
        /// Null asks for all offsets of the group.
        topics: Option<ByTopicKey<i32>>,
    }

    struct OffsetFetchResponse {
        #[versions(3..)]
        throttle_time_ms: i32,
        #[versions(0..=7)]
        topics: ByTopicKey<FetchedOffset>,
        #[versions(2..=7)]
        error_code: i16,
        #[versions(8..)]
        groups: Vec<FetchedGroup>,
    }

    struct FetchedGroup {
        group_id: String,
        topics: ByTopicKey<FetchedOffset>,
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

/// The answer for a partition that has no committed offset, or an error.
pub(crate) fn no_offset(partition: i32, error_code: i16) -> FetchedOffset {
    FetchedOffset {
        partition,
        offset: -1,
        metadata: Some(String::new()),
        error_code,
        ..Default::default()
    }
}
