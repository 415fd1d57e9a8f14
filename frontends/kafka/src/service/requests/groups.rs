//! Requests about the members of consumer groups.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::protocol::error::KafkaError;
use crate::protocol::messages::groups::{
    DeleteGroupsRequest, DeleteGroupsResponse, DeletedGroup, DescribeGroupsRequest,
    DescribeGroupsResponse, DescribedGroup, DescribedMember, HeartbeatRequest, HeartbeatResponse,
    JoinGroupRequest, JoinGroupResponse, JoinedMember, LeaveGroupRequest, LeaveGroupResponse,
    LeaveResult, ListGroupsRequest, ListGroupsResponse, ListedGroup, SyncGroupRequest,
    SyncGroupResponse,
};
use crate::service::groups::MemberName;
use crate::service::requests::context::RequestContext;
use crate::state::catalog::{SavedGeneration, SavedMember};
use crate::state::classic_group::GroupState;

pub(super) async fn join(
    context: RequestContext<'_>,
    request: JoinGroupRequest,
) -> JoinGroupResponse {
    let member = SavedMember {
        id: request.member_id,
        instance: request.group_instance_id,
        client: context.client_id.to_owned(),
        host: context.host.to_owned(),
        session_ms: u32::try_from(request.session_timeout_ms).unwrap_or_default(),
        rebalance_ms: u32::try_from(request.rebalance_timeout_ms).unwrap_or_default(),
        protocols: request
            .protocols
            .into_iter()
            .map(|it| (it.name, it.metadata))
            .collect(),
        assignment: Bytes::new(),
    };
    let requires_id = request.requires_member_id.holds();
    let (member_id, joined) = context
        .services
        .groups
        .join(
            &request.group_id,
            member,
            request.protocol_type,
            requires_id,
        )
        .await;
    let Ok(joined) = joined else {
        return JoinGroupResponse {
            error_code: KafkaError::group_code_of(&joined),
            member_id,
            ..Default::default()
        };
    };
    let describe = |(member_id, group_instance_id, metadata)| JoinedMember {
        member_id,
        group_instance_id,
        metadata,
    };
    JoinGroupResponse {
        generation_id: joined.generation,
        protocol_name: joined.protocol,
        leader: joined.leader,
        member_id,
        members: joined.members.into_iter().map(describe).collect(),
        ..Default::default()
    }
}

pub(super) async fn sync(
    context: RequestContext<'_>,
    request: SyncGroupRequest,
) -> SyncGroupResponse {
    let member = MemberName {
        group: request.group_id,
        member: request.member_id,
        generation: request.generation_id,
        instance: request.group_instance_id,
    };
    let assignments = request
        .assignments
        .into_iter()
        .map(|it| (it.member_id, it.assignment))
        .collect();
    let assigned = context.services.groups.sync(member, assignments).await;
    SyncGroupResponse {
        error_code: KafkaError::group_code_of(&assigned),
        assignment: assigned.unwrap_or_default(),
        ..Default::default()
    }
}

pub(super) async fn heartbeat(
    context: RequestContext<'_>,
    request: HeartbeatRequest,
) -> HeartbeatResponse {
    let member = MemberName {
        group: request.group_id,
        member: request.member_id,
        generation: request.generation_id,
        instance: request.group_instance_id,
    };
    let alive = context.services.groups.heartbeat(member).await;
    HeartbeatResponse {
        error_code: KafkaError::group_code_of(&alive),
        ..Default::default()
    }
}

pub(super) async fn leave(
    context: RequestContext<'_>,
    request: LeaveGroupRequest,
) -> LeaveGroupResponse {
    let groups = &context.services.groups;
    if request.names_one_member.holds() {
        let left = groups
            .leave(&request.group_id, &[(request.member_id, None)])
            .await;
        return LeaveGroupResponse {
            error_code: KafkaError::group_code_of(&left.and_then(|each| each[0])),
            ..Default::default()
        };
    }
    let members: Vec<_> = request
        .members
        .into_iter()
        .map(|it| (it.member_id, it.group_instance_id))
        .collect();
    let left = groups.leave(&request.group_id, &members).await;
    let result = |((member_id, group_instance_id), left)| LeaveResult {
        member_id,
        group_instance_id,
        error_code: KafkaError::code_of(&left),
    };
    LeaveGroupResponse {
        error_code: KafkaError::group_code_of(&left),
        members: members
            .into_iter()
            .zip(left.unwrap_or_default())
            .map(result)
            .collect(),
        ..Default::default()
    }
}

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: DescribeGroupsRequest,
) -> DescribeGroupsResponse {
    let mut response = DescribeGroupsResponse::default();
    for group_id in BTreeSet::from_iter(request.groups) {
        let found = context.services.groups.describe(&group_id).await;
        let error_code = KafkaError::group_code_of(&found);
        let (group, state) = found.unwrap_or((SavedGeneration::default(), GroupState::Dead));
        let members = group.members.into_iter().map(|member| DescribedMember {
            metadata: member.metadata(&group.protocol),
            member_id: member.id,
            group_instance_id: member.instance,
            client_id: member.client,
            client_host: member.host,
            assignment: member.assignment,
        });
        response.groups.push(DescribedGroup {
            error_code,
            group_id,
            group_state: state.name().to_owned(),
            members: members.collect(),
            protocol_type: group.protocol_type,
            protocol_name: group.protocol,
            ..Default::default()
        });
    }
    response
}

/// Lists the groups that this front end coordinates: tools ask all of them.
pub(super) async fn list(context: RequestContext<'_>, _: ListGroupsRequest) -> ListGroupsResponse {
    let groups = context.services.groups.list().await;
    let describe = |(group_id, protocol_type)| ListedGroup {
        group_id,
        protocol_type,
    };
    ListGroupsResponse {
        error_code: KafkaError::group_code_of(&groups),
        groups: groups.into_iter().flatten().map(describe).collect(),
        ..Default::default()
    }
}

pub(super) async fn delete(
    context: RequestContext<'_>,
    request: DeleteGroupsRequest,
) -> DeleteGroupsResponse {
    let mut response = DeleteGroupsResponse::default();
    for group_id in request.groups {
        let deleted = context
            .services
            .groups
            .delete(context.access, &group_id)
            .await;
        response.results.push(DeletedGroup {
            group_id,
            error_code: KafkaError::group_code_of(&deleted),
        });
    }
    response
}
