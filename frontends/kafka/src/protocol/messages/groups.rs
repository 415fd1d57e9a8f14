//! Messages about the members of consumer groups. Pure.

use bytes::Bytes;

use super::OPERATIONS_OMITTED;
use crate::protocol::schema::{Implied, messages};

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
        /// Consumers send a `ConsumerSubscription`.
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
}
