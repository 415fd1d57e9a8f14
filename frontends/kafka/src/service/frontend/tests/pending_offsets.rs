//! KAFKA-70: requests that overtake the offsets of a transaction, with the results of Kafka 4.4.0.

use milonga_store::topics::transaction_table::ProducerName;

use super::group_requests::{commit_as, delete_offsets, list_groups, named};
use super::transactions::{begin, offset_for};
use super::*;

/// A front end with the topic `t`.
pub(super) async fn with_topic() -> Frontend {
    let front = front_end(&Cluster::new(1, 2, 8, 1), 1).await;
    create(&front, "t").await;
    front
}

/// Begins a transaction with an offset of the group `g`.
async fn open(front: &Frontend, id: &str, offset: i64) -> ProducerName {
    let producer = begin(front, id).await;
    let mut request = offset_for(producer, named("t"));
    request.transactional_id = id.into();
    request.topics[0].partitions[0].offset = offset;
    assert_eq!(
        exchange(front, 5, request).await.topics[0].partitions[0].error_code,
        0
    );
    producer
}

/// Returns the group's offset after the commit.
async fn commit(front: &Frontend, id: &str, producer: ProducerName) -> Option<i64> {
    front
        .transactions()
        .end(ANYONE, id, producer, true)
        .await
        .unwrap();
    let offsets = front.groups().offsets("g").await.unwrap();
    offsets.values().next().map(|it| it.offset)
}

#[tokio::test(start_paused = true)]
async fn the_offset_that_was_sent_last_wins() {
    let front = &with_topic().await;
    let first = open(front, "p", 5).await;
    assert_eq!(commit_as(front, 9, ("", -1), named("t")).await, 0);
    let second = open(front, "q", 3).await;
    let third = open(front, "r", 4).await;

    assert_eq!(commit(front, "p", first).await, Some(7));
    assert_eq!(commit(front, "r", third).await, Some(4));
    assert_eq!(commit(front, "q", second).await, Some(4));
}

#[tokio::test(start_paused = true)]
async fn a_commit_does_not_bring_back_a_deleted_group() {
    let front = &with_topic().await;
    let producer = open(front, "p", 5).await;
    assert_eq!(list_groups(front, &[], &[]).await, ["classic Empty"]);

    front.groups().delete(ANYONE, "g").await.unwrap();

    assert_eq!(commit(front, "p", producer).await, None);
    assert!(list_groups(front, &[], &[]).await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_deletion_takes_the_pending_offsets_before_it_and_no_later_one() {
    let front = &with_topic().await;
    let earlier = open(front, "p", 5).await;

    assert_eq!(delete_offsets(front, &["t"]).await, [0, 0]);

    assert!(
        front
            .transactions()
            .pending_offsets("g")
            .await
            .unwrap()
            .is_empty()
    );
    let later = open(front, "q", 3).await;
    assert_eq!(commit(front, "p", earlier).await, None);
    assert_eq!(commit(front, "q", later).await, Some(3));
}
