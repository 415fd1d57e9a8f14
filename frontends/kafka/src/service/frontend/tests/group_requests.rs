//! The current versions of requests about classic groups and their offsets.

use milonga_store::topics::names::TopicKey;
use milonga_store::topics::names::TopicPartitions;

use super::*;
use crate::protocol::messages::cluster::FindCoordinatorRequest;
use crate::protocol::messages::groups::{
    DescribeGroupsRequest, JoinGroupProtocol, JoinGroupRequest, ListGroupsRequest, SyncGroupRequest,
};
use crate::protocol::messages::offsets::{
    OffsetCommitPartition, OffsetCommitRequest, OffsetDeleteRequest, OffsetFetchGroup,
    OffsetFetchRequest,
};
use crate::protocol::topic_id::KeyedPartitions;

pub(super) fn named(topic: &str) -> TopicKey {
    TopicKey::Name(topic.to_owned())
}

/// Commits offset 7 with leader epoch 0 for partition 0 in the group `g`. Returns the error code.
pub(super) async fn commit_as(
    front: &Frontend,
    version: i16,
    (member, generation_id): (&str, i32),
    topic: TopicKey,
) -> i16 {
    let partitions = vec![OffsetCommitPartition {
        offset: 7,
        leader_epoch: 0,
        ..Default::default()
    }];
    let request = OffsetCommitRequest {
        group_id: "g".to_owned(),
        member_id: member.to_owned(),
        generation_id,
        topics: vec![KeyedPartitions { topic, partitions }],
        ..Default::default()
    };
    exchange(front, version, request).await.topics[0].partitions[0].error_code
}

/// Deletes the offsets of partition 0 in `g`. Returns the request's code, then each topic's.
pub(super) async fn delete_offsets(front: &Frontend, topics: &[&str]) -> Vec<i16> {
    let first_of = |name: &&str| TopicPartitions {
        name: (*name).to_owned(),
        partitions: vec![0],
    };
    let request = OffsetDeleteRequest {
        group_id: "g".to_owned(),
        topics: topics.iter().map(first_of).collect(),
    };
    let response = exchange(front, 0, request).await;
    let codes = response.topics.iter().map(|it| it.partitions[0].error_code);
    [response.error_code].into_iter().chain(codes).collect()
}

/// The type and state of each group that passes the filters.
pub(super) async fn list_groups(front: &Frontend, states: &[&str], types: &[&str]) -> Vec<String> {
    let request = ListGroupsRequest {
        states_filter: states.iter().map(|it| (*it).to_owned()).collect(),
        types_filter: types.iter().map(|it| (*it).to_owned()).collect(),
    };
    let groups = exchange(front, 5, request).await.groups;
    groups
        .iter()
        .map(|it| format!("{} {}", it.group_type, it.group_state))
        .collect()
}

pub(super) fn static_join() -> JoinGroupRequest {
    JoinGroupRequest {
        group_id: "g".to_owned(),
        session_timeout_ms: 20_000,
        group_instance_id: Some("i".to_owned()),
        protocol_type: "consumer".to_owned(),
        protocols: vec![JoinGroupProtocol {
            name: "range".to_owned(),
            metadata: Bytes::new(),
        }],
        ..Default::default()
    }
}

/// As Kafka 4.4.0: the id of a deleted topic stays unknown when its name is used again.
#[tokio::test(start_paused = true)]
async fn offsets_are_committed_and_fetched_by_topic_id_with_their_leader_epochs() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let id = || TopicKey::Id(front.namespace().topic("t", |it| it.id("t")).unwrap());
    create(&front, "t").await;
    let deleted = id();
    front.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    create(&front, "t").await;

    assert_eq!(commit_as(&front, 10, ("", -1), deleted).await, 100);
    assert!(front.groups().offsets("g").await.unwrap().is_empty());
    assert_eq!(commit_as(&front, 10, ("", -1), id()).await, 0);

    for (version, key) in [(8, named("t")), (10, id())] {
        let all_of = |group: &str| OffsetFetchGroup {
            group_id: group.to_owned(),
            ..Default::default()
        };
        let request = OffsetFetchRequest {
            groups: vec![all_of("g"), all_of("other")],
            ..Default::default()
        };
        let groups = exchange(&front, version, request).await.groups;
        let (topic, found) = (
            &groups[0].topics[0].topic,
            &groups[0].topics[0].partitions[0],
        );
        assert_eq!((topic, found.offset, found.leader_epoch), (&key, 7, 0));
        assert_eq!((groups[1].error_code, groups[1].topics.len()), (0, 0));
    }
}

/// As Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn a_missing_group_is_an_error_of_its_own_in_versions_that_know_it() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    for (version, code) in [(5, 0), (6, 69)] {
        let request = DescribeGroupsRequest {
            groups: vec!["g".to_owned()],
            ..Default::default()
        };
        let group = exchange(&front, version, request).await.groups.remove(0);
        assert_eq!(
            (group.error_code, group.group_state.as_str()),
            (code, "Dead")
        );
    }
    assert_eq!(commit_as(&front, 8, ("m", 3), named("t")).await, 22);
    assert_eq!(commit_as(&front, 9, ("m", 3), named("t")).await, 69);
    assert_eq!(delete_offsets(&front, &["t"]).await, [69]);
}

/// As Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn tools_cannot_reset_or_delete_the_offsets_that_members_use() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    for topic in ["t", "u"] {
        create(&front, topic).await;
        assert_eq!(commit_as(&front, 9, ("", -1), named(topic)).await, 0);
    }
    assert_eq!(
        list_groups(&front, &["EMPTY"], &[]).await,
        ["classic Empty"]
    );

    join_with(&front, Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t")).await;

    assert_eq!(commit_as(&front, 9, ("", -1), named("t")).await, 25);
    assert_eq!(
        delete_offsets(&front, &["t", "u", "v"]).await,
        [0, 86, 0, 3]
    );
    let left = front.groups().offsets("g").await.unwrap();
    assert!(left.keys().eq([&("t".to_owned(), 0)]));
    assert!(list_groups(&front, &["Empty"], &[]).await.is_empty());
    assert!(list_groups(&front, &[], &["consumer"]).await.is_empty());
    assert_eq!(
        list_groups(&front, &[], &["Classic"]).await,
        ["classic Stable"]
    );
}

/// KIP-814.
#[tokio::test(start_paused = true)]
async fn a_restarted_static_leader_is_not_asked_for_assignments() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let first = exchange(&front, 9, static_join()).await;
    assert!(!first.skip_assignment && first.member_id.starts_with("i-"));
    for (protocol, code) in [("other", 23), ("range", 0)] {
        let sync = SyncGroupRequest {
            group_id: "g".to_owned(),
            generation_id: first.generation_id,
            member_id: first.member_id.clone(),
            protocol_name: Some(protocol.to_owned()),
            ..Default::default()
        };
        assert_eq!(exchange(&front, 5, sync).await.error_code, code);
    }

    let old = exchange(&front, 5, static_join()).await;
    let new = exchange(&front, 9, static_join()).await;

    assert!(old.leader != old.member_id && old.members.is_empty());
    assert!(new.leader == new.member_id && new.skip_assignment && new.members.len() == 1);
    assert_eq!(new.generation_id, first.generation_id);
}

#[tokio::test(start_paused = true)]
async fn each_key_of_a_batch_gets_a_coordinator_unless_it_is_of_a_share_group() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    for (key_type, code, port) in [(0, 0, 1), (1, 0, 1), (2, 42, -1)] {
        let request = FindCoordinatorRequest {
            key_type,
            keys: vec!["a".to_owned(), "b".to_owned()],
            ..Default::default()
        };
        let found = exchange(&front, 6, request).await.coordinators;
        let found = found
            .iter()
            .map(|it| (it.key.as_str(), it.error_code, it.port));
        assert!(found.eq([("a", code, port), ("b", code, port)]));
    }
}

/// Regression: the response cut the id, so the group did not know the member afterwards.
#[tokio::test(start_paused = true)]
async fn a_member_with_the_longest_client_id_gets_an_id_that_fits_a_string() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let joins = SavedMember {
        client: "é".repeat(16_383),
        ..joining("")
    };

    let groups = front.groups();
    let (id, joined) = groups.join("g", joins, "consumer".to_owned(), false).await;

    joined.unwrap();
    assert!(i16::try_from(id.len()).is_ok(), "{}", id.len());
}
