//! Requests about the members of share groups.

use std::collections::BTreeSet;

use milonga_store::topics::catalog::topic_id;
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::groups::consumer_group::{JOINING, LEAVING};
use milonga_store::topics::groups::share::group::{ShareAssignment, ShareGroup, ShareHeartbeat};

use crate::protocol::messages::consumer_groups::{
    AssignedTopic, ConsumerGroupHeartbeatResponse, DescribedAssignment, HeartbeatAssignment,
    PartitionsById,
};
use crate::protocol::messages::share_groups::{
    DescribedShareGroup, DescribedShareMember, ShareGroupDescribeRequest,
    ShareGroupDescribeResponse, ShareGroupHeartbeatRequest,
};
use crate::service::requests::consumer_groups::is_valid_id;
use crate::service::requests::context::RequestContext;

pub(super) async fn heartbeat(
    context: RequestContext<'_>,
    request: ShareGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    answer_heartbeat(context, request)
        .await
        .unwrap_or_else(|refusal| ConsumerGroupHeartbeatResponse {
            error_code: KafkaError::group_code_of::<()>(&Err(refusal.error)),
            error_message: refusal.message.or_else(|| explain(refusal.error)),
            ..Default::default()
        })
}

/// A message for the errors that clients pass on to the application.
pub(super) fn explain(error: KafkaError) -> Option<String> {
    let message = match error {
        KafkaError::GroupNotFound => "no share group has this name; a group of another kind may",
        KafkaError::GroupTooLarge => "the group has too many members, subscriptions or partitions",
        KafkaError::NonEmptyGroup => "the group has members; stop them all first",
        _ => return None,
    };
    Some(message.to_owned())
}

async fn answer_heartbeat(
    context: RequestContext<'_>,
    request: ShareGroupHeartbeatRequest,
) -> Result<ConsumerGroupHeartbeatResponse, AdminError> {
    check_heartbeat(&request)?;
    let services = context.services;
    let name = request.group_id;
    let beat = if request.member_epoch == LEAVING {
        // Its record may use the reserve of a full disk, so it has only what a removal needs.
        ShareHeartbeat {
            member: request.member_id,
            epoch: LEAVING,
            ..Default::default()
        }
    } else {
        ShareHeartbeat {
            member: request.member_id,
            epoch: request.member_epoch,
            rack: request.rack_id,
            client: context.client_id.to_owned(),
            host: context.host.to_owned(),
            topics: request.subscribed_topic_names.map(BTreeSet::from_iter),
        }
    };
    let group = services.groups.shares.heartbeat(&name, &beat).await?;

    let mut response = ConsumerGroupHeartbeatResponse {
        member_id: Some(beat.member.clone()),
        member_epoch: LEAVING,
        ..Default::default()
    };
    if beat.epoch == LEAVING {
        return Ok(response);
    }

    let interval = services
        .namespace
        .read_stale(|it| it.group_settings(&name).share.heartbeat_interval);
    response.heartbeat_interval_ms = i32::try_from(interval.as_millis()).unwrap_or(i32::MAX);
    response.member_epoch = group.epoch;
    // A client sends its topics after an error, since it may have missed a response.
    if beat.epoch != group.epoch || beat.topics.is_some() {
        let assigned = group.assign(|id| id == beat.member).into_values().next();
        let topics = identify_topics(&group, assigned).map(|it| PartitionsById {
            topic_id: it.topic_id,
            partitions: it.partitions,
        });
        response.assignment = Some(HeartbeatAssignment {
            topic_partitions: topics.collect(),
        });
    }
    Ok(response)
}

fn check_heartbeat(request: &ShareGroupHeartbeatRequest) -> Result<(), AdminError> {
    let mut ids = [&request.group_id, &request.member_id]
        .into_iter()
        .chain(&request.rack_id);
    let topics = request
        .subscribed_topic_names
        .as_deref()
        .unwrap_or_default();
    let fault = if !ids.all(|it| is_valid_id(it)) {
        "the id of a group, member or rack is empty or too long"
    } else if request.member_epoch < LEAVING {
        "the member epoch is below -1"
    } else if request.member_epoch == JOINING && topics.is_empty() {
        "a join needs a subscription"
    } else {
        return Ok(());
    };
    Err(KafkaError::InvalidRequest.because(fault.to_owned()))
}

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: ShareGroupDescribeRequest,
) -> ShareGroupDescribeResponse {
    let namespace = &context.services.namespace;
    let synced = namespace.read(|_| ()).await;

    let mut response = ShareGroupDescribeResponse::default();
    for group_id in BTreeSet::from_iter(request.group_ids) {
        let found =
            synced.and_then(|()| namespace.read_stale(|it| it.shares.find(&group_id).cloned()));
        let mut described = found.as_deref().map_or_default(describe_group);
        if request.include_authorized_operations && found.is_ok() {
            described.authorized_operations = context.access.group_operations(&group_id);
        }
        described.error_code = KafkaError::group_code_of(&found);
        described.error_message = found.err().and_then(explain);
        described.group_id = group_id;
        response.groups.push(described);
    }
    response
}

fn describe_group(group: &ShareGroup) -> DescribedShareGroup {
    let mut assignments = group.assign(|_| true);
    let members = group
        .members
        .iter()
        .map(|(id, member)| DescribedShareMember {
            member_id: id.clone(),
            rack_id: member.rack.clone(),
            member_epoch: group.epoch,
            client_id: member.client.clone(),
            client_host: format!("/{}", member.host),
            subscribed_topic_names: member.topics.iter().cloned().collect(),
            assignment: DescribedAssignment {
                topic_partitions: identify_topics(group, assignments.remove(id.as_str())).collect(),
            },
        });
    DescribedShareGroup {
        group_state: group.state().name().to_owned(),
        group_epoch: group.epoch,
        assignment_epoch: group.epoch,
        assignor_name: "simple".to_owned(),
        members: members.collect(),
        ..Default::default()
    }
}

fn identify_topics(
    group: &ShareGroup,
    assigned: Option<ShareAssignment<'_>>,
) -> impl Iterator<Item = AssignedTopic> {
    assigned
        .into_iter()
        .flatten()
        .map(|(name, partitions)| AssignedTopic {
            topic_id: topic_id(name, group.topics[name].created),
            topic_name: name.to_owned(),
            partitions,
        })
}
