//! Messages of share groups. Pure.

use milonga_store::topics::names::{ByTopic, TopicId};

use super::OPERATIONS_OMITTED;
use super::consumer_groups::{DescribedAssignment, PartitionsById};
use super::records::{LeaderEndpoint, LeaderHint};
use crate::protocol::schema::{ByteParts, messages};

/// The `share_acquire_mode` in which `max_records` is exact.
pub(crate) const RECORD_LIMIT: i8 = 1;

messages! {
    /// A field that is null has not changed since the member's last heartbeat.
    struct ShareGroupHeartbeatRequest {
        group_id: String,
        member_id: String,
        member_epoch: i32,
        rack_id: Option<String>,
        subscribed_topic_names: Option<Vec<String>>,
    }

    struct ShareGroupDescribeRequest {
        group_ids: Vec<String>,
        include_authorized_operations: bool,
    }

    struct ShareGroupDescribeResponse {
        throttle_time_ms: i32,
        groups: Vec<DescribedShareGroup>,
    }

    struct DescribedShareGroup {
        error_code: i16,
        error_message: Option<String>,
        group_id: String,
        group_state: String,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: String,
        members: Vec<DescribedShareMember>,
        authorized_operations: i32 = OPERATIONS_OMITTED,
    }

    struct DescribedShareMember {
        member_id: String,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        assignment: DescribedAssignment,
    }

    struct ShareFetchRequest {
        group_id: Option<String>,
        member_id: Option<String>,
        share_session_epoch: i32,
        max_wait_ms: i32,
        min_bytes: i32,
        max_bytes: i32,
        max_records: i32,
        /// A hint for the sizes of Kafka's own entries. Clients do not depend on it.
        batch_size: i32,
        #[versions(2..)]
        share_acquire_mode: i8,
        #[versions(2..)]
        is_renew_ack: bool,
        /// The partitions that join the session, or have acknowledgements.
        topics: Vec<AcknowledgedTopic>,
        forgotten_topics: Vec<PartitionsById>,
    }

    struct AcknowledgedTopic {
        topic_id: TopicId,
        partitions: Vec<AcknowledgedPartition>,
    }

    struct AcknowledgedPartition {
        partition: i32,
        batches: Vec<AcknowledgementBatch>,
    }

    struct AcknowledgementBatch {
        first_offset: i64,
        last_offset: i64,
        /// One for all offsets, or one for each.
        types: Vec<i8>,
    }

    struct ShareFetchResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        acquisition_lock_timeout_ms: i32,
        topics: Vec<ShareFetchedTopic>,
        node_endpoints: Vec<LeaderEndpoint>,
    }

    struct ShareFetchedTopic {
        topic_id: TopicId,
        partitions: Vec<ShareFetchedPartition>,
    }

    struct ShareFetchedPartition {
        partition: i32,
        error_code: i16,
        error_message: Option<String>,
        acknowledge_error_code: i16,
        acknowledge_error_message: Option<String>,
        current_leader: LeaderHint,
        records: ByteParts,
        acquired_records: Vec<AcquiredRecords>,
    }

    struct AcquiredRecords {
        first_offset: i64,
        last_offset: i64,
        delivery_count: i16,
    }

    struct ShareAcknowledgeRequest {
        group_id: Option<String>,
        member_id: Option<String>,
        share_session_epoch: i32,
        #[versions(2..)]
        is_renew_ack: bool,
        topics: Vec<AcknowledgedTopic>,
    }

    struct ShareAcknowledgeResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        #[versions(2..)]
        acquisition_lock_timeout_ms: i32,
        topics: Vec<TopicReceipts>,
        node_endpoints: Vec<LeaderEndpoint>,
    }

    struct TopicReceipts {
        topic_id: TopicId,
        partitions: Vec<PartitionReceipt>,
    }

    struct PartitionReceipt {
        partition: i32,
        error_code: i16,
        error_message: Option<String>,
        current_leader: LeaderHint,
    }

    struct DescribeShareOffsetsRequest {
        groups: Vec<AskedShareOffsets>,
    }

    struct AskedShareOffsets {
        group_id: String,
        /// Null for all that the group has.
        topics: Option<ByTopic<i32>>,
    }

    struct DescribeShareOffsetsResponse {
        throttle_time_ms: i32,
        groups: Vec<GroupShareOffsets>,
    }

    struct GroupShareOffsets {
        group_id: String,
        topics: Vec<TopicShareOffsets>,
        error_code: i16,
        error_message: Option<String>,
    }

    struct TopicShareOffsets {
        topic_name: String,
        topic_id: TopicId,
        partitions: Vec<ShareOffset>,
    }

    struct ShareOffset {
        partition: i32,
        start_offset: i64,
        leader_epoch: i32,
        #[versions(1..)]
        lag: i64 = -1,
        error_code: i16,
        error_message: Option<String>,
    }

    struct AlterShareOffsetsRequest {
        group_id: String,
        topics: ByTopic<NewShareOffset>,
    }

    struct NewShareOffset {
        partition: i32,
        start_offset: i64,
    }

    struct AlterShareOffsetsResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        topics: Vec<AlteredShareTopic>,
    }

    struct AlteredShareTopic {
        topic_name: String,
        topic_id: TopicId,
        partitions: Vec<AlteredShareOffset>,
    }

    struct AlteredShareOffset {
        partition: i32,
        error_code: i16,
        error_message: Option<String>,
    }

    struct DeleteShareOffsetsRequest {
        group_id: String,
        topics: Vec<SharedTopicName>,
    }

    struct SharedTopicName {
        topic_name: String,
    }

    struct DeleteShareOffsetsResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        topics: Vec<DeletedShareTopic>,
    }

    struct DeletedShareTopic {
        topic_name: String,
        topic_id: TopicId,
        error_code: i16,
        error_message: Option<String>,
    }
}
