//! Offsets and batches that must not count, and clients that may not change a transaction.

use milonga_store::topics::names::TopicKey;
use milonga_store::topics::partitions::producers::ProducerTable;

use super::transactions::{add_offset, begin, offset_for, two_front_ends};
use super::*;
use crate::protocol::messages::consumer_groups::ConsumerGroupHeartbeatRequest;
use crate::protocol::messages::transactions::{AddOffsetsToTxnRequest, EndTxnRequest};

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
    assert_eq!(exchange(&front, 1, join).await.member_epoch, 2);
    let (stale, partitions) = (member("a", 1), [("t".to_owned(), 0)]);

    let rechecked = front.groups().recheck_offsets(&stale, Some(1), &partitions);

    assert_eq!(rechecked.await, Err(KafkaError::IllegalGeneration));
}

/// KAFKA-3. A producer that keeps its epoch may have written to a deleted topic of that name.
#[test]
fn a_first_batch_after_a_marker_must_begin_with_0_only_if_the_marker_raised_the_epoch() {
    for (epoch, expected) in [(4, Err(KafkaError::OutOfOrderSequence)), (3, Ok(None))] {
        let mut producers: ProducerTable = ProducerTable::default();
        producers.touch(Position(1), 7, 3);
        producers.touch(Position(2), 7, epoch).ended = Some(Position(0));
        let header = BatchHeader::parse(&transactional((7, epoch, 5), &["a"])).unwrap();
        let mut check = |order| producers.check_batch(Position(3), &header, order, 0);

        assert_eq!(check(SendOrder::Unknown), Err(KafkaError::NotWritten));
        assert_eq!(check(SendOrder::Oldest), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_cannot_extend_or_end_a_transaction() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let mut front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let producer = begin(&front, "p").await;
    let reader = connect_as(&cluster, Role::Reader);
    front = front.certified(Caller::clone(reader.caller()));
    let add_group = AddOffsetsToTxnRequest {
        transactional_id: "p".into(),
        producer_id: producer.id,
        group_id: "g".into(),
        ..Default::default()
    };
    let offset = offset_for(producer, TopicKey::Name("t".into()));
    let abort = EndTxnRequest {
        transactional_id: "p".into(),
        producer_id: producer.id,
        ..Default::default()
    };

    assert_eq!(exchange(&front, 4, add_group).await.error_code, 53);
    assert_eq!(add_offset(&front, 5, offset).await, 53);
    assert_eq!(exchange(&front, 5, abort).await.error_code, 53);
}
