//! The rules for requests about groups and their members.

use milonga_objects::users::Operation::{Delete, Describe, Read};

use super::{AccessRule, Verdict, all_or_nothing, amend, take};
use crate::protocol::messages::consumer_groups::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest, DescribedConsumerGroup,
};
use crate::protocol::messages::groups::{
    DeleteGroupsRequest, DeletedGroup, DescribeGroupsRequest, DescribedGroup, HeartbeatRequest,
    JoinGroupRequest, LeaveGroupRequest, ListGroupsRequest, SyncGroupRequest,
};
use crate::protocol::messages::share_groups::{
    DescribedShareGroup, ShareAcknowledgeRequest, ShareFetchRequest, ShareGroupDescribeRequest,
    ShareGroupHeartbeatRequest,
};
use crate::service::access::Permission;
use crate::service::guard::AccessGuard;

all_or_nothing! {
    JoinGroupRequest: |it, guard| guard.group(Read, &it.group_id);
    SyncGroupRequest: |it, guard| guard.group(Read, &it.group_id);
    HeartbeatRequest: |it, guard| guard.group(Read, &it.group_id);
    LeaveGroupRequest: |it, guard| guard.group(Read, &it.group_id);
    // The coordinator matches a pattern only against topics that the client may describe.
    ConsumerGroupHeartbeatRequest: |it, guard|
        check_member(guard, &it.group_id, it.subscribed_topic_names.as_deref()) => error_message;
    ShareGroupHeartbeatRequest: |it, guard|
        check_member(guard, &it.group_id, it.subscribed_topic_names.as_deref()) => error_message;
    // Their handlers check each topic of the session (AUTH-12).
    ShareFetchRequest: |it, guard| guard.group(Read, it.group_id.as_deref().unwrap_or(""));
    ShareAcknowledgeRequest: |it, guard| guard.group(Read, it.group_id.as_deref().unwrap_or(""));
}

fn check_member(guard: &AccessGuard<'_>, group: &str, topics: Option<&[String]>) -> Permission {
    guard.group(Read, group)?;
    topics
        .into_iter()
        .flatten()
        .try_for_each(|it| guard.topic(Describe, it))
}

impl AccessRule for ListGroupsRequest {
    fn screen(&mut self, _: &AccessGuard<'_>) -> Verdict<Self::Response> {
        amend(|response: &mut Self::Response, guard| {
            let guard = guard.silent();
            if guard.cluster(Describe).is_err() {
                response
                    .groups
                    .retain(|it| guard.group(Describe, &it.group_id).is_ok());
            }
        })
    }
}

impl AccessRule for DescribeGroupsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.groups,
            |it| guard.group(Describe, it),
            |group_id, error_code| DescribedGroup {
                error_code,
                group_id,
                ..Default::default()
            },
        );
        amend(|response: &mut Self::Response, _| response.groups.extend(refused))
    }
}

impl AccessRule for DeleteGroupsRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refused = take(
            &mut self.groups,
            |it| guard.group(Delete, it),
            |group_id, error_code| DeletedGroup {
                group_id,
                error_code,
                error_message: None,
            },
        );
        amend(|response: &mut Self::Response, _| response.results.extend(refused))
    }
}

/// A group is hidden if its members have a topic that the client may not describe.
impl AccessRule for ConsumerGroupDescribeRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refuse = |group_id, error_code| DescribedConsumerGroup {
            error_code,
            group_id,
            ..Default::default()
        };
        let refused = take(&mut self.group_ids, |it| guard.group(Describe, it), refuse);

        amend(move |response: &mut Self::Response, guard| {
            let check = |group: &DescribedConsumerGroup| {
                group
                    .members
                    .iter()
                    .flat_map(|it| [&it.assignment, &it.target_assignment])
                    .flat_map(|it| &it.topic_partitions)
                    .try_for_each(|it| guard.topic(Describe, &it.topic_name))
            };
            let hidden = take(&mut response.groups, check, |it, code| {
                refuse(it.group_id, code)
            });
            response.groups.extend(hidden.into_iter().chain(refused));
        })
    }
}

/// A group is hidden if its members have a topic that the client may not describe.
impl AccessRule for ShareGroupDescribeRequest {
    fn screen(&mut self, guard: &AccessGuard<'_>) -> Verdict<Self::Response> {
        let refuse = |group_id, error_code| DescribedShareGroup {
            error_code,
            group_id,
            ..Default::default()
        };
        let refused = take(&mut self.group_ids, |it| guard.group(Describe, it), refuse);

        amend(move |response: &mut Self::Response, guard| {
            let check = |group: &DescribedShareGroup| {
                group
                    .members
                    .iter()
                    .map(|it| &it.assignment)
                    .flat_map(|it| &it.topic_partitions)
                    .try_for_each(|it| guard.topic(Describe, &it.topic_name))
            };
            let hidden = take(&mut response.groups, check, |it, code| {
                refuse(it.group_id, code)
            });
            response.groups.extend(hidden.into_iter().chain(refused));
        })
    }
}
