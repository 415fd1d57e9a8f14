//! Groups of the `consumer` protocol at running front ends.

use std::pin::pin;

use futures_util::FutureExt;
use milonga_store::topics::catalog::Catalog;

use super::group_requests::{commit_as, delete_offsets, list_groups, named, static_join};
use super::*;
use crate::protocol::messages::consumer_groups::{
    ConsumerGroupDescribeRequest, ConsumerGroupHeartbeatRequest,
};
use crate::protocol::messages::offsets::{OffsetFetchGroup, OffsetFetchRequest};

/// A heartbeat for the group `g`. A join subscribes to the topics that begin with `t`.
pub(super) fn beat(id: &str, member_epoch: i32) -> ConsumerGroupHeartbeatRequest {
    let is_join = member_epoch == 0;
    ConsumerGroupHeartbeatRequest {
        group_id: "g".to_owned(),
        member_id: id.to_owned(),
        member_epoch,
        rebalance_timeout_ms: if is_join { 60_000 } else { -1 },
        subscribed_topic_regex: is_join.then(|| "t.*".to_owned()),
        topic_partitions: is_join.then(Vec::new),
        ..Default::default()
    }
}

/// Returns the error code, or the member's epoch and the number of topics that it is told.
pub(super) async fn send(
    front: &Frontend,
    id: &str,
    epoch: i32,
) -> Result<(i32, Option<usize>), i16> {
    let response = exchange(front, 1, beat(id, epoch)).await;
    let topics = response.assignment.map(|it| it.topic_partitions.len());
    match response.error_code {
        0 => Ok((response.member_epoch, topics)),
        code => Err(code),
    }
}

/// KAFKA-36, KAFKA-37.
#[tokio::test(start_paused = true)]
async fn members_keep_their_partitions_at_the_next_coordinator_until_they_fall_silent() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let first = front_end(&cluster, 1).await;
    let clock = first.log().host().clock.clone();
    create(&first, "t").await;
    assert_eq!(send(&first, "a", 0).await, Ok((2, Some(1))));
    assert_eq!(send(&first, "b", 0).await, Ok((3, Some(0))));
    let read = |it: &Catalog| (it.consumer_group("g").cloned().unwrap(), it.broker_ids());
    let (before, brokers) = first.namespace().read_stale(read);

    first.hand_over().await;
    let second = front_end(&cluster, 2).await;

    assert_eq!(send(&first, "b", 3).await, Err(16));
    let late = CatalogUpdate::ChangeConsumers {
        group: "g".to_owned(),
        brokers,
        change: before.remove(&["a".to_owned()]).unwrap(),
    };
    assert_eq!(
        first.namespace().change(&late).await,
        Err(KafkaError::NotCoordinator)
    );
    for _ in 0..4 {
        clock.sleep(SECOND * 10).await;
        assert_eq!(send(&second, "b", 3).await, Ok((3, None)));
    }
    assert_eq!(second.namespace().read_stale(read).0, before);
    clock.sleep(SECOND * 10).await;
    assert_eq!(send(&second, "b", 3).await, Ok((4, Some(1))));
    assert_eq!(send(&second, "a", 2).await, Err(25));
}

/// As Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn a_new_topic_begins_an_epoch_which_its_offsets_need() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    send(&front, "a", 0).await.unwrap();

    create(&front, "t2").await;
    front.log().host().clock.sleep(SECOND * 5).await;

    assert_eq!(send(&front, "a", 2).await, Ok((3, Some(2))));
    for (version, member, topic, code) in [
        (9, ("a", 2), "t", 0),
        (9, ("a", 2), "t2", 113),
        (9, ("a", 3), "t2", 0),
        (8, ("a", 3), "t", 35),
        (9, ("b", 3), "t", 25),
        (9, ("", -1), "t", 25),
    ] {
        assert_eq!(commit_as(&front, version, member, named(topic)).await, code);
    }
    for (member_epoch, code) in [(2, 113), (3, 0)] {
        let groups = vec![OffsetFetchGroup {
            group_id: "g".to_owned(),
            member_id: Some("a".to_owned()),
            member_epoch,
            ..Default::default()
        }];
        let request = OffsetFetchRequest {
            groups,
            ..Default::default()
        };
        assert_eq!(
            exchange(&front, 9, request).await.groups[0].error_code,
            code
        );
    }
    assert_eq!(delete_offsets(&front, &["t2"]).await, [0, 86]);
    let request = ConsumerGroupDescribeRequest {
        group_ids: vec!["g".to_owned(), "h".to_owned()],
        ..Default::default()
    };
    let groups = exchange(&front, 1, request).await.groups;
    assert_eq!(groups[0].members[0].assignment.topic_partitions.len(), 2);
    assert_eq!(
        (groups[0].group_state.as_str(), groups[1].error_code),
        ("Stable", 69)
    );
}

/// KAFKA-38: the member may be removed between the first check and the append.
#[tokio::test(start_paused = true)]
async fn the_offsets_of_a_transaction_are_checked_again_once_they_are_added() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    send(&front, "a", 0).await.unwrap();
    let (name, partitions) = (member("a", 2), [("t".to_owned(), 0)]);
    let checked = front.groups().check_offsets(&name, &[]).await.unwrap();
    let recheck = || front.groups().recheck_offsets(&name, checked, &partitions);
    assert_eq!(recheck().await, Ok(()));

    let left = front.groups().leave("g", &[("a".to_owned(), None)]).await;

    assert_eq!(left, Ok(vec![Ok(())]));
    assert_eq!(recheck().await, Err(KafkaError::UnknownMember));
}

/// KAFKA-39.
#[tokio::test(start_paused = true)]
async fn a_group_with_opaque_assignments_changes_its_protocol_only_when_empty() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let (id, generation) = join(&front).await;
    assert_eq!(commit_as(&front, 9, (&id, generation), named("t")).await, 0);
    assert_eq!(send(&front, "a", 0).await, Err(69));

    front.groups().leave("g", &[(id, None)]).await.unwrap();
    assert_eq!(send(&front, "a", 0).await, Ok((2, Some(1))));
    assert_eq!(exchange(&front, 9, static_join()).await.error_code, 23);
    assert_eq!(
        front.groups().delete(ANYONE, "g").await,
        Err(KafkaError::NonEmptyGroup)
    );

    assert_eq!(send(&front, "a", -1).await, Ok((-1, None)));
    assert_eq!(list_groups(&front, &[], &[]).await, ["consumer Empty"]);
    join(&front).await;
    assert_eq!(list_groups(&front, &[], &[]).await, ["classic Stable"]);
    assert_eq!(front.groups().offsets("g").await.unwrap().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_malformed_join_is_refused_and_creates_no_group() {
    type Spoil = fn(&mut ConsumerGroupHeartbeatRequest);
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let faults: [(Spoil, i16); 6] = [
        (|it| it.member_id.clear(), 42),
        (|it| it.member_epoch = -2, 42),
        (|it| it.topic_partitions = None, 42),
        (|it| it.member_epoch = 4, 25),
        (|it| it.server_assignor = Some("other".to_owned()), 112),
        (
            |it| it.subscribed_topic_regex = Some("(?=t)t".to_owned()),
            128,
        ),
    ];
    for (spoil, code) in faults {
        let mut request = beat("a", 0);
        spoil(&mut request);
        assert_eq!(exchange(&front, 1, request).await.error_code, code);
    }
    assert!(list_groups(&front, &[], &[]).await.is_empty());

    let without_id = ConsumerGroupHeartbeatRequest {
        subscribed_topic_names: Some(vec![]),
        ..beat("", 0)
    };
    assert_eq!(
        exchange(&front, 0, without_id)
            .await
            .member_id
            .unwrap()
            .len(),
        32
    );
}

/// Regression: a coordinator counted its own pause as the silence of the members.
#[tokio::test(start_paused = true)]
async fn a_coordinator_that_was_paused_starts_the_timeouts_again() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    send(&front, "a", 0).await.unwrap();
    // A request in progress keeps the coordinator's part of the group in memory.
    let mut waiting = Box::pin(send(&front, "b", 7));
    assert!(waiting.as_mut().now_or_never().is_none());

    tokio::time::advance(SECOND * 60).await;
    front.log().host().clock.sleep(SECOND * 2).await;
    drop(waiting);
    front.log().host().clock.sleep(SECOND * 5).await;

    assert_eq!(send(&front, "a", 2).await, Ok((2, None)));
}

/// Regression: it was carried out, though its member had gone on at another front end.
#[tokio::test(start_paused = true)]
async fn a_heartbeat_from_before_an_outage_changes_nothing() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    let clock = &front.log().host().clock;
    create(&front, "t").await;
    send(&front, "a", 0).await.unwrap();
    let mut ahead = Box::pin(send(&front, "b", 7));
    let mut late = pin!(send(&front, "a", -1));
    assert!(ahead.as_mut().now_or_never().is_none());
    assert!(late.as_mut().now_or_never().is_none());
    drop(ahead);

    tokio::time::advance(OFFLINE_AFTER + SECOND).await;
    clock.sleep(SECOND * 10).await;

    assert!(!front.is_offline());
    assert_eq!(late.await, Err(16));
    assert_eq!(send(&front, "a", 2).await, Ok((2, None)));
}

#[tokio::test(start_paused = true)]
async fn the_pattern_of_an_unknown_member_is_not_compiled() {
    let front = front_end(&Cluster::new(1, 2, 8, 1), 1).await;
    for (epoch, code) in [(4, 25), (0, 128)] {
        let request = ConsumerGroupHeartbeatRequest {
            subscribed_topic_regex: Some("t".repeat(4_000)),
            ..beat("a", epoch)
        };
        assert_eq!(exchange(&front, 1, request).await.error_code, code);
    }
}

/// KAFKA-39. Regression: each was refused because of the other.
#[tokio::test(start_paused = true)]
async fn of_simultaneous_joins_with_both_protocols_the_saved_one_stays() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let groups = front.groups();
    let classic = || groups.join("g", joining(""), "consumer".to_owned(), false);
    let mut consumer = pin!(send(&front, "a", 0));
    assert!(consumer.as_mut().now_or_never().is_none());

    let (_, joined) = tokio::join!(biased; classic(), consumer);

    assert_eq!(joined, Ok((2, Some(1))));
    assert_eq!(commit_as(&front, 9, ("a", 2), named("t")).await, 0);
    assert_eq!(send(&front, "a", 2).await, Ok((2, None)));
    assert_eq!(
        classic().await.1.err(),
        Some(KafkaError::InconsistentProtocol)
    );
}
