//! Requests about the members of consumer groups.

use std::collections::BTreeSet;

use bytes::Bytes;
use milonga_store::topics::catalog::{SavedGeneration, SavedMember};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::group_state::GroupState;

use crate::protocol::messages::groups::{
    DeleteGroupsRequest, DeleteGroupsResponse, DeletedGroup, DescribeGroupsRequest,
    DescribeGroupsResponse, DescribedGroup, DescribedMember, HeartbeatRequest, HeartbeatResponse,
    JoinGroupRequest, JoinGroupResponse, JoinedMember, LeaveGroupRequest, LeaveGroupResponse,
    LeaveResult, ListGroupsRequest, ListGroupsResponse, ListedGroup, SyncGroupRequest,
    SyncGroupResponse,
};
use crate::service::groups::{GroupSummary, MemberName};
use crate::service::requests::context::RequestContext;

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
            request.protocol_type.clone(),
            requires_id,
        )
        .await;
    let Ok(mut joined) = joined else {
        return JoinGroupResponse {
            error_code: KafkaError::group_code_of(&joined),
            member_id,
            ..Default::default()
        };
    };

    // New assignments of a restarted leader would be ignored (KIP-814).
    let skip_assignment = joined.is_assigned && joined.leader == member_id;
    if skip_assignment && !request.can_skip_assignment.holds() {
        joined.leader.clear();
        joined.members.clear();
    }

    let describe = |(member_id, group_instance_id, metadata)| JoinedMember {
        member_id,
        group_instance_id,
        metadata,
    };
    JoinGroupResponse {
        generation_id: joined.generation,
        protocol_type: Some(request.protocol_type),
        skip_assignment,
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

    let groups = &context.services.groups;
    let assigned = async {
        let ((protocol_type, protocol_name), ready) =
            match groups.consumers.sync_classic(&member).await? {
                Some((protocol, assignment)) => {
                    (("consumer".to_owned(), protocol), Some(assignment))
                }
                None => (groups.protocol(&member).await?, None),
            };
        if request.protocol_type.is_some_and(|it| it != protocol_type)
            || request.protocol_name.is_some_and(|it| it != protocol_name)
        {
            return Err(KafkaError::InconsistentProtocol);
        }

        Ok(SyncGroupResponse {
            assignment: match ready {
                Some(assignment) => assignment,
                None => groups.sync(member, assignments).await?,
            },
            protocol_type: Some(protocol_type),
            protocol_name: Some(protocol_name),
            ..Default::default()
        })
    };
    let assigned = assigned.await;
    SyncGroupResponse {
        error_code: KafkaError::group_code_of(&assigned),
        ..assigned.unwrap_or_default()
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
        let found = match context.services.groups.describe(&group_id).await {
            Ok((_, GroupState::Dead)) if request.knows_missing_groups.holds() => {
                Err(KafkaError::GroupNotFound)
            }
            other => other,
        };

        let error_code = KafkaError::group_code_of(&found);
        let error_message = matches!(found, Err(KafkaError::GroupNotFound))
            .then(|| format!("there is no classic group {group_id}"));
        let (mut group, state) = found.unwrap_or((SavedGeneration::default(), GroupState::Dead));
        if state != GroupState::Stable {
            // The protocol is about to change, and with it the metadata of the members.
            group.protocol.clear();
        }

        let members = group.members.into_iter().map(|member| DescribedMember {
            metadata: member.metadata(&group.protocol),
            member_id: member.id,
            group_instance_id: member.instance,
            client_id: member.client,
            client_host: format!("/{}", member.host),
            assignment: member.assignment,
        });
        let mut described = DescribedGroup {
            error_code,
            error_message,
            group_id,
            group_state: state.name().to_owned(),
            members: members.collect(),
            protocol_type: group.protocol_type,
            protocol_name: group.protocol,
            ..Default::default()
        };
        if request.include_authorized_operations {
            described.authorized_operations = context.access.group_operations(&described.group_id);
        }
        response.groups.push(described);
    }
    response
}

/// Lists the groups that this front end coordinates: tools ask all of them.
pub(super) async fn list(
    context: RequestContext<'_>,
    request: ListGroupsRequest,
) -> ListGroupsResponse {
    let groups = context.services.groups.list().await;
    let [states, kinds] = [request.states_filter, request.types_filter].map(|filter| {
        let names = filter.iter().map(|it| it.trim().to_ascii_lowercase());
        names.collect::<BTreeSet<_>>()
    });
    let passes = |filter: &BTreeSet<String>, name: &str| {
        filter.is_empty() || filter.contains(&name.to_ascii_lowercase())
    };
    let is_asked = |it: &GroupSummary| passes(&states, it.state.name()) && passes(&kinds, it.kind);

    let describe = |it: GroupSummary| ListedGroup {
        group_id: it.name,
        protocol_type: it.protocol_type,
        group_state: it.state.name().to_owned(),
        group_type: it.kind.to_owned(),
    };
    ListGroupsResponse {
        error_code: KafkaError::group_code_of(&groups),
        groups: groups
            .into_iter()
            .flatten()
            .filter(is_asked)
            .map(describe)
            .collect(),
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
            error_message: None,
        });
    }
    response
}
