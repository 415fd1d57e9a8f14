//! Responses that differed from those of Kafka 4.4.0 in `tests/clients/kafka_differential.py`.

use super::group_requests::{commit_as, delete_offsets, list_groups, named, static_join};
use super::pending_offsets::with_topic;
use super::transactions::{begin, offset_for};
use super::*;
use crate::protocol::messages::consumer_groups::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest,
};
use crate::protocol::messages::groups::DescribeGroupsRequest;
use crate::protocol::messages::offsets::{OffsetCommitPartition, OffsetCommitRequest};
use crate::protocol::messages::share_groups::ShareGroupHeartbeatRequest;
use crate::protocol::messages::topics::{
    CreatePartitionsRequest, NewPartitionReplicas, NewPartitions,
};
use crate::protocol::topic_id::KeyedPartitions;

/// Regression: all partitions of the request were refused.
#[tokio::test(start_paused = true)]
async fn too_much_metadata_fails_only_its_own_partition() {
    let front = &with_topic().await;
    create(front, "u").await;
    let metadata = |bytes| Some("m".repeat(bytes));
    let entry = |topic, bytes| KeyedPartitions {
        topic: named(topic),
        partitions: vec![OffsetCommitPartition {
            metadata: metadata(bytes),
            ..Default::default()
        }],
    };
    let plain = OffsetCommitRequest {
        group_id: "g".into(),
        generation_id: -1,
        topics: vec![entry("t", 4_097), entry("u", 4_096)],
        ..Default::default()
    };
    let producer = begin(front, "p").await;
    let mut pending = offset_for(producer, named("t"));
    pending.topics[0].partitions[0].metadata = metadata(4_097);
    pending
        .topics
        .extend(offset_for(producer, named("u")).topics);

    let plain = exchange(front, 9, plain).await.topics;
    let pending = exchange(front, 5, pending).await.topics;

    assert_eq!([0, 1].map(|it| plain[it].partitions[0].error_code), [12, 0]);
    assert_eq!(
        [0, 1].map(|it| pending[it].partitions[0].error_code),
        [12, 0]
    );
    front
        .transactions()
        .end(ANYONE, "p", producer, true)
        .await
        .unwrap();
    assert_eq!(front.groups().offsets("g").await.unwrap().len(), 1);
}

/// Regression: it got `REBALANCE_IN_PROGRESS`, which ends Java's producer.
#[tokio::test(start_paused = true)]
async fn a_transaction_takes_offsets_while_the_group_waits_for_its_assignments() {
    let front = &with_topic().await;
    let joined = ask(front, static_join()).await;
    let mut request = offset_for(begin(front, "p").await, named("t"));
    request.member_id.clone_from(&joined.member_id);
    request.generation_id = joined.generation_id;

    assert_eq!(
        exchange(front, 5, request).await.topics[0].partitions[0].error_code,
        0
    );
    assert_eq!(
        commit_as(front, 9, (&joined.member_id, 1), named("t")).await,
        27
    );
}

/// Regression: only saved members counted, so tools reset or deleted the offsets of a live group.
#[tokio::test(start_paused = true)]
async fn a_group_is_in_use_from_its_first_join() {
    let front = &with_topic().await;

    ask(front, static_join()).await;

    assert_eq!(
        list_groups(front, &[], &[]).await,
        ["classic CompletingRebalance"]
    );
    assert_eq!(commit_as(front, 9, ("", -1), named("t")).await, 25);
    assert_eq!(delete_offsets(front, &["t"]).await, [0, 86]);
    assert_eq!(
        front.groups().delete(ANYONE, "g").await,
        Err(KafkaError::NonEmptyGroup)
    );
}

#[tokio::test(start_paused = true)]
async fn refused_requests_create_no_group() {
    let front = &with_topic().await;

    assert_eq!(commit_as(front, 9, ("", -1), named("missing")).await, 3);
    assert_eq!(commit_as(front, 9, ("stranger", 1), named("t")).await, 69);

    assert_eq!(
        front.groups().describe("g").await.unwrap().1,
        GroupState::Dead
    );
}

#[tokio::test(start_paused = true)]
async fn tools_see_the_last_assignment_during_a_rebalance() {
    let front = &with_topic().await;
    let (id, _) = join(front).await;
    front
        .groups()
        .join("g", joining(&id), "consumer".into(), false)
        .await
        .1
        .unwrap();

    let request = DescribeGroupsRequest {
        groups: vec!["g".into()],
        ..Default::default()
    };
    let group = &ask(front, request).await.groups[0];

    assert_eq!(group.group_state, "CompletingRebalance");
    assert_eq!(group.members[0].assignment, "all");
}

#[tokio::test(start_paused = true)]
async fn tools_see_a_partition_at_its_consumer_until_that_has_given_it_up() {
    let front = &with_topic().await;
    for (member_epoch, topic) in [(0, "t"), (2, "other")] {
        let beat = ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: "m".into(),
            member_epoch,
            rebalance_timeout_ms: 60_000,
            subscribed_topic_names: Some(vec![topic.into()]),
            topic_partitions: (member_epoch == 0).then(Vec::new),
            ..Default::default()
        };
        assert_eq!(ask(front, beat).await.error_code, 0);
    }

    let request = ConsumerGroupDescribeRequest {
        group_ids: vec!["g".into()],
        ..Default::default()
    };
    let member = &ask(front, request).await.groups[0].members[0];

    assert_eq!(member.assignment.topic_partitions[0].topic_name, "t");
    assert!(member.target_assignment.topic_partitions.is_empty());
    assert_eq!(member.subscribed_topic_regex.as_deref(), Some(""));
}

#[tokio::test(start_paused = true)]
async fn a_consumer_loses_a_topic_that_it_drops_while_it_gives_up_another() {
    let front = &with_topic().await;
    create(front, "u").await;
    for (member_epoch, topics) in [(0, &["t", "u"][..]), (2, &["t"]), (2, &[])] {
        let beat = ConsumerGroupHeartbeatRequest {
            group_id: "g".into(),
            member_id: "m".into(),
            member_epoch,
            rebalance_timeout_ms: 60_000,
            subscribed_topic_names: Some(topics.iter().map(|it| (*it).to_owned()).collect()),
            topic_partitions: (member_epoch == 0).then(Vec::new),
            ..Default::default()
        };
        let assigned = ask(front, beat).await.assignment;
        assert_eq!(
            assigned.map(|it| it.topic_partitions.len()),
            Some(topics.len())
        );
    }
}

#[tokio::test(start_paused = true)]
async fn too_few_partitions_are_refused_before_their_assignments() {
    let front = &with_topic().await;
    let topics = vec![NewPartitions {
        name: "t".into(),
        count: 1,
        assignments: Some(vec![NewPartitionReplicas {
            broker_ids: vec![7],
        }]),
    }];
    let request = CreatePartitionsRequest {
        topics,
        ..Default::default()
    };

    assert_eq!(ask(front, request).await.topics[0].error_code, 37);
}

#[tokio::test(start_paused = true)]
async fn a_commit_for_a_share_group_finds_no_group_in_any_version() {
    let front = &with_topic().await;
    let beat = ShareGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "m".into(),
        subscribed_topic_names: Some(vec!["t".into()]),
        ..Default::default()
    };
    assert_eq!(ask(front, beat).await.error_code, 0);

    assert_eq!(commit_as(front, 8, ("", -1), named("t")).await, 69);
}
