//! Requests of the `consumer` group protocol.

use std::collections::{BTreeMap, BTreeSet};

use milonga_store::topics::catalog::Catalog;
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::groups::consumer_group::assignors::Assignor;
use milonga_store::topics::groups::consumer_group::heartbeat::Heartbeat;
use milonga_store::topics::groups::consumer_group::patterns::escape_quoted;
use milonga_store::topics::groups::consumer_group::{AWAY, ConsumerGroup, ConsumerMember, JOINING};
use milonga_store::topics::names::{TopicId, TopicKey};

use crate::protocol::messages::consumer_groups::{
    AssignedTopic, ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse,
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse, DescribedAssignment,
    DescribedConsumer, DescribedConsumerGroup, HeartbeatAssignment, PartitionsById,
};
use crate::service::requests::by_topic::by_topic_id;
use crate::service::requests::context::RequestContext;

/// Bytes of the id of a group, a member, an instance or a rack: what a string in a response holds.
const ID_BYTES_MAX: usize = 32_767;

pub(super) async fn heartbeat(
    context: RequestContext<'_>,
    request: ConsumerGroupHeartbeatRequest,
) -> ConsumerGroupHeartbeatResponse {
    let refuse = |error, error_message| ConsumerGroupHeartbeatResponse {
        error_code: KafkaError::group_code_of::<()>(&Err(error)),
        error_message,
        ..Default::default()
    };
    let (group, beat) = match parse_heartbeat(context, request) {
        Ok(parsed) => parsed,
        Err(refusal) => return refuse(refusal.error, refusal.message),
    };

    let answer = match context
        .services
        .groups
        .consumer_heartbeat(context.access, &group, &beat)
        .await
    {
        Ok(answer) => answer,
        Err(error) => return refuse(error, explain(error).map(str::to_owned)),
    };

    let assignment = answer.assignment.map(|assigned| {
        let topics = by_topic_id(assigned.iter().copied()).into_iter();
        let topics = topics.map(|(topic_id, partitions)| PartitionsById {
            topic_id,
            partitions,
        });
        HeartbeatAssignment {
            topic_partitions: topics.collect(),
        }
    });
    let namespace = &context.services.namespace;
    let interval = namespace.read_stale(|it| it.group_settings(&group).heartbeat_interval);
    ConsumerGroupHeartbeatResponse {
        member_id: Some(beat.member),
        member_epoch: answer.epoch,
        heartbeat_interval_ms: interval.as_millis().try_into().unwrap_or(i32::MAX),
        assignment,
        ..Default::default()
    }
}

/// A message for the errors that clients pass on to the application.
fn explain(error: KafkaError) -> Option<&'static str> {
    Some(match error {
        KafkaError::GroupNotFound => {
            "the classic group cannot be converted: its members are no consumers, use an assignor \
             with data of its own, or have too large subscriptions; stop them all first"
        }
        KafkaError::GroupTooLarge => "the group has too many members, subscriptions or patterns",
        KafkaError::InvalidRegularExpression => "the regular expression is malformed or too large",
        KafkaError::UnreleasedInstance => "another member with this instance id has not left",
        KafkaError::InvalidRequest => "the member has joined with another instance id",
        _ => return None,
    })
}

/// Checks a heartbeat, and returns it with the name of its group.
fn parse_heartbeat(
    context: RequestContext<'_>,
    mut request: ConsumerGroupHeartbeatRequest,
) -> Result<(String, Heartbeat), AdminError> {
    let is_join = request.member_epoch == JOINING;
    if is_join && request.member_id.is_empty() && request.may_lack_member_id.holds() {
        let random = &context.services.namespace.log().host().random;
        request.member_id = format!("{:016x}{:016x}", random.next(), random.next());
    }

    let rebalance_ms = u32::try_from(request.rebalance_timeout_ms).ok();
    let has_invalid_id = [&request.group_id, &request.member_id]
        .into_iter()
        .chain(&request.instance_id)
        .chain(&request.rack_id)
        .any(|id| !is_valid_id(id));
    let subscribes =
        request.subscribed_topic_names.is_some() || request.subscribed_topic_regex.is_some();
    let owns_nothing = request.topic_partitions.as_ref().is_some_and(Vec::is_empty);
    let fault = if has_invalid_id {
        Some("the id of a group, member, instance or rack is empty or too long")
    } else if request.member_epoch < AWAY {
        Some("the member epoch is below -2")
    } else if request.member_epoch == AWAY && request.instance_id.is_none() {
        Some("only a static member can leave with epoch -2")
    } else if is_join && !(subscribes && owns_nothing && rebalance_ms.is_some()) {
        Some("a join needs a subscription, a rebalance timeout and an empty list of partitions")
    } else {
        None
    };
    if let Some(fault) = fault {
        return Err(KafkaError::InvalidRequest.because(fault.to_owned()));
    }

    let find_assignor = |name: String| {
        let message = "the assignors are uniform and range";
        Assignor::named(&name).ok_or(KafkaError::UnsupportedAssignor.because(message.to_owned()))
    };
    let partitions_of = |it: PartitionsById| std::iter::repeat(it.topic_id).zip(it.partitions);
    let beat = Heartbeat {
        member: request.member_id,
        epoch: request.member_epoch,
        instance: request.instance_id,
        rack: request.rack_id,
        client: context.client_id.to_owned(),
        host: context.host.to_owned(),
        rebalance_ms,
        names: request.subscribed_topic_names.map(BTreeSet::from_iter),
        // It is stored, and the next coordinator may be of a release without `\Q`.
        pattern: request.subscribed_topic_regex.as_deref().map(escape_quoted),
        assignor: request.server_assignor.map(find_assignor).transpose()?,
        owned: request
            .topic_partitions
            .map(|it| it.into_iter().flat_map(partitions_of).collect()),
        classic: None,
    };
    Ok((request.group_id, beat))
}

pub(super) async fn describe(
    context: RequestContext<'_>,
    request: ConsumerGroupDescribeRequest,
) -> ConsumerGroupDescribeResponse {
    let mut response = ConsumerGroupDescribeResponse::default();
    let namespace = &context.services.namespace;
    let describe = |group: &ConsumerGroup| namespace.read_stale(|it| describe_group(group, it));
    for group_id in BTreeSet::from_iter(request.group_ids) {
        let found = context.services.groups.consumers.describe(&group_id).await;
        let mut described = found.as_deref().map_or_default(describe);
        described.error_code = KafkaError::group_code_of(&found);
        if matches!(found, Err(KafkaError::GroupNotFound)) {
            // Tools then ask for a classic group.
            described.error_message = Some(format!("there is no consumer group {group_id}"));
        }
        if request.include_authorized_operations {
            described.authorized_operations = context.access.group_operations(&group_id);
        }
        described.group_id = group_id;
        response.groups.push(described);
    }
    response
}

fn describe_group(group: &ConsumerGroup, catalog: &Catalog) -> DescribedConsumerGroup {
    // A topic that was deleted has no name, and is left out.
    let name_topics = |topics: BTreeMap<TopicId, Vec<i32>>| {
        let named = topics.into_iter().filter_map(|(topic_id, partitions)| {
            Some(AssignedTopic {
                topic_id,
                topic_name: catalog
                    .find_topic(&TopicKey::Id(topic_id))
                    .ok()?
                    .0
                    .to_owned(),
                partitions,
            })
        });
        DescribedAssignment {
            topic_partitions: named.collect(),
        }
    };

    let describe = |(id, member): (&String, &ConsumerMember)| DescribedConsumer {
        member_id: id.clone(),
        instance_id: member.instance.clone(),
        rack_id: member.rack.clone(),
        member_epoch: member.epoch,
        client_id: member.client.clone(),
        client_host: format!("/{}", member.host),
        subscribed_topic_names: member.subscription.names.iter().cloned().collect(),
        subscribed_topic_regex: Some(member.subscription.pattern.clone().unwrap_or_default()),
        assignment: name_topics(by_topic_id(
            member
                .assigned
                .keys()
                .chain(member.revoking.keys())
                .copied(),
        )),
        target_assignment: name_topics(by_topic_id(group.target_of(id).iter().copied())),
        member_type: member.classic.is_none().into(),
    };
    DescribedConsumerGroup {
        group_state: group.state().name().to_owned(),
        group_epoch: group.epoch,
        assignment_epoch: group.epoch,
        assignor_name: group.assignor().name().to_owned(),
        members: group.members.iter().map(describe).collect(),
        ..Default::default()
    }
}

pub(super) fn is_valid_id(id: &str) -> bool {
    (1..=ID_BYTES_MAX).contains(&id.len())
}
