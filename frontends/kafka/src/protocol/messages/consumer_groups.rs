//! Messages of the `consumer` group protocol. Pure.

use milonga_store::topics::names::TopicId;
use milonga_store::topics::records::codec::{Malformed, Reader, Writer};

use super::OPERATIONS_OMITTED;
use crate::protocol::schema::{Field, Implied, messages};

messages! {
    /// A field that is null, or -1, has not changed since the member's last heartbeat.
    struct ConsumerGroupHeartbeatRequest {
        /// The coordinator gives an id to a member that joins without one.
        #[versions(0)]
        may_lack_member_id: Implied,
        group_id: String,
        member_id: String,
        member_epoch: i32,
        instance_id: Option<String>,
        rack_id: Option<String>,
        rebalance_timeout_ms: i32 = -1,
        subscribed_topic_names: Option<Vec<String>>,
        #[versions(1..)]
        subscribed_topic_regex: Option<String>,
        server_assignor: Option<String>,
        topic_partitions: Option<Vec<PartitionsById>>,
    }

    struct PartitionsById {
        topic_id: TopicId,
        partitions: Vec<i32>,
    }

    struct ConsumerGroupHeartbeatResponse {
        throttle_time_ms: i32,
        error_code: i16,
        error_message: Option<String>,
        member_id: Option<String>,
        member_epoch: i32,
        heartbeat_interval_ms: i32,
        assignment: Option<HeartbeatAssignment>,
    }

    struct HeartbeatAssignment {
        topic_partitions: Vec<PartitionsById>,
    }

    struct ConsumerGroupDescribeRequest {
        group_ids: Vec<String>,
        include_authorized_operations: bool,
    }

    struct ConsumerGroupDescribeResponse {
        throttle_time_ms: i32,
        groups: Vec<DescribedConsumerGroup>,
    }

    struct DescribedConsumerGroup {
        error_code: i16,
        error_message: Option<String>,
        group_id: String,
        group_state: String,
        group_epoch: i32,
        assignment_epoch: i32,
        assignor_name: String,
        members: Vec<DescribedConsumer>,
        authorized_operations: i32 = OPERATIONS_OMITTED,
    }

    struct DescribedConsumer {
        member_id: String,
        instance_id: Option<String>,
        rack_id: Option<String>,
        member_epoch: i32,
        client_id: String,
        client_host: String,
        subscribed_topic_names: Vec<String>,
        subscribed_topic_regex: Option<String>,
        assignment: DescribedAssignment,
        target_assignment: DescribedAssignment,
        /// 1 for a member that uses the `consumer` protocol.
        #[versions(1..)]
        member_type: i8 = -1,
    }

    struct DescribedAssignment {
        topic_partitions: Vec<AssignedTopic>,
    }

    struct AssignedTopic {
        topic_id: TopicId,
        topic_name: String,
        partitions: Vec<i32>,
    }
}

/// A structure that may be null has a byte before it, which is negative for null.
impl Field for Option<HeartbeatAssignment> {
    fn read(from: &mut Reader, version: i16) -> Result<Self, Malformed> {
        let is_present = from.i8()? >= 0;
        is_present
            .then(|| HeartbeatAssignment::read(from, version))
            .transpose()
    }

    fn write(&self, to: &mut Writer, version: i16) {
        to.i8(if self.is_some() { 1 } else { -1 });
        if let Some(assignment) = self {
            assignment.write(to, version);
        }
    }
}
