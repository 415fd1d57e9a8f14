//! The requests of transactions in their versions, and transactions with an epoch each.

use milonga_store::topics::names::TopicPartitions;
use milonga_store::topics::names::{TopicId, TopicKey};
use milonga_store::topics::transaction_table::ProducerName;

use super::*;
use crate::protocol::messages::records::{ProducePartition, ProduceRequest};
use crate::protocol::messages::transactions::{
    AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, InitProducerIdRequest,
    TxnOffsetCommitPartition, TxnOffsetCommitRequest,
};
use crate::protocol::schema::SharedBytes;
use crate::protocol::topic_id::KeyedPartitions;

pub(super) async fn begin(front: &Frontend, id: &str) -> ProducerName {
    let begun = front.transactions().begin_producer(ANYONE, id, 5_000, None);
    begun.await.unwrap()
}

/// Writes a record to the topic `t` as a producer that adds no partitions.
pub(super) async fn send(
    front: &Frontend,
    id: &str,
    producer: ProducerName,
    sequence: i32,
) -> Result<u64, KafkaError> {
    let sent = transactional((producer.id, producer.epoch, sequence), &["a"]);
    let batches = vec![(("t".to_owned(), 0), BatchHeader::parse(&sent).unwrap())];
    let added = front.transactions().add_partitions_of(ANYONE, id, batches);
    added.await?;
    write(front, "t", sent).await
}

/// Returns the producer's next name, or the error code.
pub(super) async fn end(
    front: &Frontend,
    version: i16,
    producer: ProducerName,
    committed: bool,
) -> Result<ProducerName, i16> {
    let request = EndTxnRequest {
        transactional_id: "p".into(),
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        committed,
        ..Default::default()
    };
    let response = exchange(front, version, request).await;
    let next = ProducerName {
        id: response.producer_id,
        epoch: response.producer_epoch,
    };
    let code = response.error_code;
    (code == 0).then_some(next).ok_or(code)
}

/// Returns the error code and the epoch.
async fn renew(front: &Frontend, version: i16, producer: ProducerName) -> (i16, i16) {
    let request = InitProducerIdRequest {
        transactional_id: Some("p".into()),
        transaction_timeout_ms: 5_000,
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        ..Default::default()
    };
    let response = exchange(front, version, request).await;
    (response.error_code, response.producer_epoch)
}

/// A request for offset 5 of the group `g`.
pub(super) fn offset_for(producer: ProducerName, topic: TopicKey) -> TxnOffsetCommitRequest {
    let partitions = vec![TxnOffsetCommitPartition {
        offset: 5,
        ..Default::default()
    }];
    TxnOffsetCommitRequest {
        transactional_id: "p".into(),
        group_id: "g".into(),
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        topics: vec![KeyedPartitions { topic, partitions }],
        ..Default::default()
    }
}

pub(super) async fn add_offset(
    front: &Frontend,
    version: i16,
    request: TxnOffsetCommitRequest,
) -> i16 {
    exchange(front, version, request).await.topics[0].partitions[0].error_code
}

async fn stable_offset(front: &Frontend) -> u64 {
    let partition = front.partitions().open("t", 0).await.unwrap();
    let stable = partition.view.read(Partition::last_stable_offset);
    stable.await.unwrap()
}

/// A coordinator, and the leader of the topic `t`.
pub(super) async fn two_front_ends() -> (Frontend, Frontend) {
    let cluster = Cluster::new(1, 2, 8, 1);
    let coordinator = front_end(&cluster, 1).await;
    create(&coordinator, "t").await;
    (coordinator, front_end(&cluster, 2).await)
}

/// As in Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn a_write_adds_its_partition_only_from_version_12() {
    let (coordinator, leader) = two_front_ends().await;
    let producer = begin(&coordinator, "p").await;
    let produce = async |version| {
        let partitions = vec![ProducePartition {
            partition: 0,
            records: SharedBytes(transactional((producer.id, producer.epoch, 0), &["a"])),
        }];
        let topic = TopicKey::Name("t".into());
        let request = ProduceRequest {
            transactional_id: Some("p".into()),
            acks: -1,
            topics: vec![KeyedPartitions { topic, partitions }],
            ..Default::default()
        };
        exchange(&leader, version, request).await.topics[0].partitions[0].error_code
    };

    assert_eq!((produce(10).await, produce(11).await), (48, 120));
    assert_eq!(produce(12).await, 0);

    assert_eq!(stable_offset(&leader).await, 0);
    end(&coordinator, 5, producer, true).await.unwrap();
    assert_eq!(produce(12).await, 47);
    assert_eq!(stable_offset(&leader).await, 2);
}

/// KAFKA-40, with the codes of Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn an_end_raises_the_epoch_once_and_its_marker_has_the_new_one() {
    let (coordinator, leader) = two_front_ends().await;
    let first = begin(&coordinator, "p").await;
    let second = first.next(0);
    assert_eq!(send(&leader, "p", first, 0).await, Ok(0));

    assert_eq!(end(&coordinator, 5, first, true).await, Ok(second));
    assert_eq!(end(&leader, 5, first, true).await, Ok(second));
    assert_eq!(end(&leader, 5, first, false).await, Err(48));

    let (stored, aborted) = read_all(&leader, "t", 0).await;
    let marker = BatchHeader::parse(&stored[1].1).unwrap();
    assert_eq!((stored.len(), marker.epoch, aborted.len()), (2, 1, 0));
    // With nothing written.
    assert_eq!(end(&leader, 5, second, true).await, Err(48));
    assert_eq!(end(&leader, 5, second, false).await, Ok(second.next(0)));
}

/// KAFKA-40. With one epoch for all transactions, the late end would tear the second one.
#[tokio::test(start_paused = true)]
async fn late_requests_of_a_transaction_do_not_change_the_next_one() {
    let (coordinator, leader) = two_front_ends().await;
    let first = begin(&coordinator, "p").await;
    send(&leader, "p", first, 0).await.unwrap();
    let second = end(&coordinator, 5, first, false).await.unwrap();
    let fenced = Err(KafkaError::InvalidProducerEpoch);
    assert_eq!(send(&leader, "p", first, 1).await, fenced);
    assert_eq!(send(&leader, "p", second, 0).await, Ok(2));

    assert_eq!(end(&coordinator, 5, first, false).await, Err(90));
    assert_eq!(send(&leader, "p", first, 1).await, fenced);
    let late = offset_for(first, TopicKey::Name("t".into()));
    assert_eq!(add_offset(&leader, 5, late).await, 47);

    assert_eq!(stable_offset(&leader).await, 2);
    end(&coordinator, 5, second, true).await.unwrap();
    assert_eq!(stable_offset(&leader).await, 4);
    assert!(leader.groups().offsets("g").await.unwrap().is_empty());
}

/// As in Kafka 4.4.0. Regression: Java's producer had to be replaced.
#[tokio::test(start_paused = true)]
async fn a_producer_goes_on_after_a_timeout_unless_another_has_replaced_it() {
    let (coordinator, leader) = two_front_ends().await;
    let first = begin(&coordinator, "p").await;
    send(&leader, "p", first, 0).await.unwrap();

    leader.namespace().clock().sleep(SECOND * 15).await;

    assert_eq!(stable_offset(&leader).await, 2);
    assert_eq!(end(&coordinator, 5, first, true).await, Err(90));
    assert_eq!(end(&coordinator, 4, first, true).await, Err(90));
    assert_eq!(end(&coordinator, 5, first, false).await, Ok(first.next(0)));
    assert_eq!(renew(&coordinator, 4, first).await, (0, 1));

    begin(&coordinator, "p").await;
    for replaced in [first, first.next(0)] {
        assert_eq!(end(&coordinator, 5, replaced, false).await, Err(90));
        assert_eq!(end(&coordinator, 1, replaced, false).await, Err(47));
        assert_eq!(renew(&coordinator, 4, replaced).await, (90, -1));
        assert_eq!(renew(&coordinator, 3, replaced).await, (47, -1));
    }
}

/// As in Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn offsets_need_their_group_added_first_only_before_version_5() {
    let (front, _other) = two_front_ends().await;
    let producer = begin(&front, "p").await;
    let by_name = || offset_for(producer, TopicKey::Name("t".into()));
    assert_eq!(add_offset(&front, 3, by_name()).await, 48);
    assert_eq!(add_offset(&front, 4, by_name()).await, 120);
    let add_group = AddOffsetsToTxnRequest {
        transactional_id: "p".into(),
        producer_id: producer.id,
        group_id: "other".into(),
        ..Default::default()
    };
    assert_eq!(exchange(&front, 4, add_group).await.error_code, 0);
    assert_eq!(add_offset(&front, 4, by_name()).await, 120);

    assert_eq!(add_offset(&front, 5, by_name()).await, 0);

    end(&front, 5, producer, true).await.unwrap();
    let offsets = front.groups().offsets("g").await.unwrap();
    assert_eq!(offsets[&("t".to_owned(), 0)].offset, 5);
}

/// As in Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn an_offset_belongs_to_the_topic_with_its_id_and_not_to_a_later_one() {
    let (front, _other) = two_front_ends().await;
    let producer = begin(&front, "p").await;
    let id: TopicId = front.namespace().topic("t", |it| it.id("t")).unwrap();
    let by_id = || offset_for(producer, TopicKey::Id(id));
    assert_eq!(add_offset(&front, 6, by_id()).await, 0);
    let pending = || front.transactions().pending_offsets("g");
    assert_eq!(pending().await.unwrap().len(), 1);

    front.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    create(&front, "t").await;

    assert_eq!(add_offset(&front, 6, by_id()).await, 100);
    assert_eq!(pending().await.unwrap().len(), 0);
    // Regression: a later change of the transaction hid the deletion.
    send(&front, "p", producer, 0).await.unwrap();
    end(&front, 5, producer, true).await.unwrap();
    assert!(front.groups().offsets("g").await.unwrap().is_empty());
}

/// As in Kafka 4.4.0.
#[tokio::test(start_paused = true)]
async fn a_known_partition_is_not_added_together_with_an_unknown_one() {
    let (front, _other) = two_front_ends().await;
    let producer = begin(&front, "p").await;
    let request = AddPartitionsToTxnRequest {
        transactional_id: "p".into(),
        producer_id: producer.id,
        topics: vec![TopicPartitions {
            name: "t".into(),
            partitions: vec![0, 1],
        }],
        ..Default::default()
    };

    let response = exchange(&front, 3, request).await;

    let codes = response.topics[0].partitions.iter().map(|it| it.error_code);
    assert!(codes.eq([55, 3]));
    assert_eq!(end(&front, 1, producer, true).await, Err(48));
}

/// The batch would find no transaction, which its producer must not take for a reason to abort.
#[tokio::test(start_paused = true)]
async fn a_begin_that_is_not_written_is_reported_and_made_up_by_the_retry() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    let producer = begin(&front, "p").await;
    let sent = transactional((producer.id, producer.epoch, 0), &["a"]);
    let batches = vec![(("t".to_owned(), 0), BatchHeader::parse(&sent).unwrap())];
    let queued = front
        .transactions()
        .add_partitions_of(ANYONE, "p", batches)
        .await
        .unwrap();

    cluster.rule(|_, request| {
        (request.verb() == "take tokens").then_some(Fault::Refuse(milonga_wire::Refusal::DiskFull))
    });
    assert!(!queued.are_written().await);
    cluster.heal();

    assert_eq!(send(&front, "p", producer, 0).await, Ok(0));
    end(&front, 5, producer, true).await.unwrap();
    assert_eq!(stable_offset(&front).await, 2);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_does_not_begin_in_a_topic_that_is_newer_than_its_entry() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = front_end(&cluster, 1).await;
    create(&front, "t").await;
    front.partitions().open("t", 0).await.unwrap();
    let producer = begin(&front, "p").await;
    let gate = miniature::Gate::new();
    cluster.rule(miniature::once(
        "u-01",
        "write",
        Fault::HoldReply(gate.clone()),
    ));
    let recreate = async {
        gate.arrived().await;
        front.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
        create(&front, "t").await;
        gate.open();
    };

    let (sent, ()) = tokio::join!(biased; send(&front, "p", producer, 0), recreate);

    assert_eq!(sent, Err(KafkaError::NotWritten));
    assert_eq!(send(&front, "p", producer, 0).await, Ok(0));
}
