//! Offsets and batches that must not count, and clients that may not change a transaction.

use super::transactions::{ask, begin, two_front_ends};
use super::*;
use crate::protocol::messages::consumer_groups::ConsumerGroupHeartbeatRequest;
use crate::protocol::topic_id::TopicKey;

/// The topic is replaced between the look-up of its id and the append.
#[tokio::test(start_paused = true)]
async fn an_offset_for_a_topic_id_is_dropped_if_the_topic_is_replaced_before_the_append() {
    let (front, _other) = two_front_ends().await;
    create(&front, "u").await;
    let producer = begin(&front, "p").await;
    let id = |name| TopicKey::Id(front.namespace().topic(name, |it| it.id(name)).unwrap());
    let keys = ["t", "u"].map(id);
    let newest = front
        .namespace()
        .read_stale(|it| it.newest_topic(keys.iter()));
    front.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    create(&front, "t").await;
    let offset = CommittedOffset {
        offset: 5,
        leader_epoch: -1,
        metadata: String::new(),
    };
    let offsets = || Vec::from(["t", "u"].map(|it| ((it.to_owned(), 0), offset.clone())));

    let (groups, transactions) = (front.groups(), front.transactions());
    groups
        .commit_offsets(member("", -1), offsets(), newest)
        .await
        .unwrap();
    let arrival = transactions.arrival();
    let added = transactions.add_offsets(arrival, "p", producer, "h".into(), offsets(), newest);
    added.await.unwrap();
    transactions.end(ANYONE, "p", producer, true).await.unwrap();

    for group in ["g", "h"] {
        let stored = groups.offsets(group).await.unwrap();
        assert!(stored.into_keys().eq([("u".to_owned(), 0)]), "{group}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_stale_epoch_forces_an_abort_once_the_offsets_are_in_the_transaction() {
    let (front, other) = two_front_ends().await;
    other.hand_over().await;
    front.namespace().read(|_| ()).await.unwrap();
    let join = ConsumerGroupHeartbeatRequest {
        group_id: "g".to_owned(),
        member_id: "a".to_owned(),
        rebalance_timeout_ms: 60_000,
        subscribed_topic_names: Some(vec!["t".to_owned()]),
        topic_partitions: Some(vec![]),
        ..Default::default()
    };
    assert_eq!(ask(&front, 1, join).await.member_epoch, 2);
    let (stale, partitions) = (member("a", 1), [("t".to_owned(), 0)]);

    let rechecked = front.groups().recheck_offsets(&stale, Some(1), &partitions);

    assert_eq!(rechecked.await, Err(KafkaError::IllegalGeneration));
}
