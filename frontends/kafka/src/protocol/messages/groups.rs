//! Messages about the members of consumer groups. Pure.

use bytes::Bytes;

use super::OPERATIONS_OMITTED;
use crate::protocol::codec::{Malformed, Reader, Writer};
use crate::protocol::schema::{ByTopic, Field, Implied, messages};

messages! {
    struct JoinGroupRequest {
        /// A new member can take its id from a refusal, and join again with it.
        #[versions(4..)]
        requires_member_id: Implied,
        /// A leader can be told to leave the assignments as they are.
        #[versions(9..)]
        can_skip_assignment: Implied,
        group_id: String,
        session_timeout_ms: i32,
        #[versions(1..)]
        rebalance_timeout_ms: i32 = -1,
        member_id: String,
        #[versions(5..)]
        group_instance_id: Option<String>,
        protocol_type: String,
        protocols: Vec<JoinGroupProtocol>,
        #[versions(8..)]
        reason: Option<String>,
    }

    struct JoinGroupProtocol {
        name: String,
        /// Consumers send a [`ConsumerSubscription`].
        metadata: Bytes,
    }

    struct JoinGroupResponse {
        #[versions(2..)]
        throttle_time_ms: i32,
        error_code: i16,
        generation_id: i32 = -1,
        #[versions(7..)]
        protocol_type: Option<String>,
        protocol_name: String,
        leader: String,
        #[versions(9..)]
        skip_assignment: bool,
        member_id: String,
        members: Vec<JoinedMember>,
    }

    struct JoinedMember {
        member_id: String,
        #[versions(5..)]
        group_instance_id: Option<String>,
        metadata: Bytes,
    }

    struct SyncGroupRequest {
        group_id: String,
        generation_id: i32,
        member_id: String,
        #[versions(3..)]
        group_instance_id: Option<String>,
        #[versions(5..)]
        protocol_type: Option<String>,
        #[versions(5..)]
        protocol_name: Option<String>,
        assignments: Vec<MemberAssignment>,
    }

    struct MemberAssignment {
        member_id: String,
        assignment: Bytes,
    }

    struct SyncGroupResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        error_code: i16,
        #[versions(5..)]
        protocol_type: Option<String>,
        #[versions(5..)]
        protocol_name: Option<String>,
        assignment: Bytes,
    }

    struct HeartbeatRequest {
        group_id: String,
        generation_id: i32,
        member_id: String,
        #[versions(3..)]
        group_instance_id: Option<String>,
    }

    struct HeartbeatResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        error_code: i16,
    }

    struct LeaveGroupRequest {
        #[versions(0..=2)]
        names_one_member: Implied,
        group_id: String,
        #[versions(0..=2)]
        member_id: String,
        #[versions(3..)]
        members: Vec<LeavingMember>,
    }

    struct LeavingMember {
        member_id: String,
        group_instance_id: Option<String>,
        #[versions(5..)]
        reason: Option<String>,
    }

    struct LeaveGroupResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        error_code: i16,
        #[versions(3..)]
        members: Vec<LeaveResult>,
    }

    struct LeaveResult {
        member_id: String,
        group_instance_id: Option<String>,
        error_code: i16,
    }

    struct DescribeGroupsRequest {
        /// A group that does not exist gets an error, and not only the state `Dead`.
        #[versions(6..)]
        knows_missing_groups: Implied,
        groups: Vec<String>,
        #[versions(3..)]
        include_authorized_operations: bool,
    }

    struct DescribeGroupsResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        groups: Vec<DescribedGroup>,
    }

    struct DescribedGroup {
        error_code: i16,
        #[versions(6..)]
        error_message: Option<String>,
        group_id: String,
        group_state: String,
        protocol_type: String,
        protocol_name: String,
        members: Vec<DescribedMember>,
        #[versions(3..)]
        authorized_operations: i32 = OPERATIONS_OMITTED,
    }

    struct DescribedMember {
        member_id: String,
        #[versions(4..)]
        group_instance_id: Option<String>,
        client_id: String,
        client_host: String,
        metadata: Bytes,
        assignment: Bytes,
    }

    struct ListGroupsRequest {
        #[versions(4..)]
        states_filter: Vec<String>,
        #[versions(5..)]
        types_filter: Vec<String>,
    }

    struct ListGroupsResponse {
        #[versions(1..)]
        throttle_time_ms: i32,
        error_code: i16,
        groups: Vec<ListedGroup>,
    }

    struct ListedGroup {
        group_id: String,
        protocol_type: String,
        #[versions(4..)]
        group_state: String,
        #[versions(5..)]
        group_type: String,
    }

    struct DeleteGroupsRequest {
        groups: Vec<String>,
    }

    struct DeleteGroupsResponse {
        throttle_time_ms: i32,
        results: Vec<DeletedGroup>,
    }

    struct DeletedGroup {
        group_id: String,
        error_code: i16,
        #[versions(3..)]
        error_message: Option<String>,
    }

    struct ConsumerSubscription {
        version: i16,
        topics: Vec<String>,
    }

    /// All of a consumer's metadata, of which [`ConsumerSubscription`] is the beginning.
    struct ConsumerMetadata {
        version: i16,
        topics: Vec<String>,
        user_data: Bytes,
        /// The partitions that a cooperative consumer keeps during the rebalance.
        #[versions(1..)]
        owned: ByTopic<i32>,
        #[versions(2..)]
        generation: i32 = -1,
        #[versions(3..)]
        rack: Option<String>,
    }

    /// The assignment of a consumer, which is alike in all versions.
    struct ConsumerAssignment {
        version: i16,
        partitions: ByTopic<i32>,
        user_data: Bytes,
    }
}

impl ConsumerSubscription {
    /// Reads the fields with which every version of a consumer's metadata begins.
    pub(crate) fn parse(metadata: Bytes) -> Result<Self, Malformed> {
        Self::read(&mut Reader::new(metadata), 0)
    }
}

impl ConsumerMetadata {
    /// Reads the known fields: later versions only add some at the end.
    pub(crate) fn parse(metadata: Bytes) -> Result<Self, Malformed> {
        let version = Reader::new(metadata.clone()).i16()?;
        Self::read(&mut Reader::new(metadata), version)
    }
}

impl ConsumerAssignment {
    /// A member that its leader has left out has no bytes, and no partitions.
    pub(crate) fn parse(assignment: Bytes) -> Result<Self, Malformed> {
        if assignment.is_empty() {
            return Ok(Self::default());
        }
        Self::read(&mut Reader::new(assignment), 0)
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut to = Writer::default();
        self.write(&mut to, self.version);
        to.finish()
    }
}
