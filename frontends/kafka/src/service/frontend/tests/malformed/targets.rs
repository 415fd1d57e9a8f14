//! The topics, groups and producers that generated requests name.

use milonga_store::topics::groups::consumer_group::{JOINING, LEAVING};
use milonga_store::topics::names::TopicId;
use milonga_store::topics::transaction_table::ProducerName;

use super::super::client::only;
use super::super::*;
use super::requests::Targets;
use crate::protocol::messages::consumer_groups::ConsumerGroupHeartbeatRequest;
use crate::protocol::messages::offsets::{OffsetCommitPartition, OffsetCommitRequest};
use crate::protocol::messages::share_groups::{
    AcknowledgedPartition, AcknowledgedTopic, RECORD_LIMIT, ShareFetchRequest,
    ShareGroupHeartbeatRequest,
};
use crate::protocol::messages::transactions::AddOffsetsToTxnRequest;

/// Creates what a request needs under a new name, since the last request may have spoilt its own.
pub(crate) async fn prepare(front: &Frontend, api: ApiKey, name: String) -> Targets {
    use ApiKey as Api;
    let needs_topic = matches!(
        api,
        Api::DeleteTopics | Api::CreatePartitions | Api::DeleteRecords
    );
    let topic = if needs_topic { &name } else { "t" };
    if needs_topic {
        create(front, topic).await;
        write(front, topic, batch(PLAIN, i64::MAX, &["a"]))
            .await
            .unwrap();
    }
    let id = front.namespace().topic(topic, |it| it.id(topic)).unwrap();
    let member = match api {
        Api::JoinGroup
        | Api::SyncGroup
        | Api::Heartbeat
        | Api::LeaveGroup
        | Api::DescribeGroups => join_classic(front, &name).await,
        Api::ConsumerGroupHeartbeat | Api::ConsumerGroupDescribe | Api::TxnOffsetCommit => {
            ("m".to_owned(), join_consumers(front, &name, "t").await)
        }
        Api::ShareGroupHeartbeat
        | Api::ShareGroupDescribe
        | Api::ShareFetch
        | Api::ShareAcknowledge
        | Api::DescribeShareGroupOffsets => ("m".to_owned(), lock_record(front, &name, id).await),
        Api::AlterShareGroupOffsets | Api::DeleteShareGroupOffsets => {
            lock_record(front, &name, id).await;
            (
                String::new(),
                send_share_heartbeat(front, &name, LEAVING).await,
            )
        }
        _ => (String::new(), -1),
    };
    if matches!(
        api,
        Api::OffsetFetch | Api::OffsetDelete | Api::DeleteGroups
    ) {
        commit_offset(front, &name).await;
    }
    let producer = match api {
        Api::Produce
        | Api::InitProducerId
        | Api::AddPartitionsToTxn
        | Api::AddOffsetsToTxn
        | Api::EndTxn
        | Api::TxnOffsetCommit
        | Api::DescribeTransactions
        | Api::ListTransactions => begin_transaction(front, &name).await,
        _ => ProducerName { id: -1, epoch: -1 },
    };
    Targets {
        topic: (topic.to_owned(), id),
        name,
        member,
        producer,
    }
}

/// Joins as the member `m`. Returns its epoch.
pub(super) async fn join_consumers(front: &Frontend, group: &str, topic: &str) -> i32 {
    let request = ConsumerGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: "m".to_owned(),
        rebalance_timeout_ms: 10_000,
        subscribed_topic_names: Some(vec![topic.to_owned()]),
        topic_partitions: Some(vec![]),
        ..Default::default()
    };
    ask(front, request).await.member_epoch
}

async fn join_classic(front: &Frontend, group: &str) -> (String, i32) {
    let groups = front.groups();
    let joined = groups.join(group, joining(""), "consumer".to_owned(), false);
    let (id, joined) = joined.await;
    (id, joined.unwrap().generation)
}

/// Joins a share group as `m`, and opens a session with the first record. Returns the epoch.
async fn lock_record(front: &Frontend, group: &str, topic_id: TopicId) -> i32 {
    let settings = [
        ("share.auto.offset.reset", "earliest"),
        ("errors.deadletterqueue.topic.name", "dlq.t"),
    ];
    let configure = CatalogUpdate::ConfigureGroup {
        group: group.to_owned(),
        settings: settings.map(|it| (it.0.into(), Some(it.1.into()))).into(),
    };
    front.namespace().change(&configure).await.unwrap();
    let epoch = send_share_heartbeat(front, group, JOINING).await;
    let partitions = vec![AcknowledgedPartition::default()];
    let request = ShareFetchRequest {
        group_id: Some(group.to_owned()),
        member_id: Some("m".to_owned()),
        max_bytes: 1,
        max_records: 1,
        share_acquire_mode: RECORD_LIMIT,
        topics: vec![AcknowledgedTopic {
            topic_id,
            partitions,
        }],
        ..Default::default()
    };
    ask(front, request).await;
    epoch
}

async fn send_share_heartbeat(front: &Frontend, group: &str, member_epoch: i32) -> i32 {
    let request = ShareGroupHeartbeatRequest {
        group_id: group.to_owned(),
        member_id: "m".to_owned(),
        member_epoch,
        subscribed_topic_names: Some(vec!["t".to_owned()]),
        ..Default::default()
    };
    ask(front, request).await.member_epoch
}

async fn commit_offset(front: &Frontend, group: &str) {
    let offset = OffsetCommitPartition {
        metadata: Some("m".repeat(4_096)),
        ..Default::default()
    };
    let request = OffsetCommitRequest {
        group_id: group.to_owned(),
        generation_id: -1,
        topics: only("t", offset),
        ..Default::default()
    };
    exchange(front, 9, request).await;
}

async fn begin_transaction(front: &Frontend, name: &str) -> ProducerName {
    let producer = transactions::begin(front, name).await;
    let partitions = [("t".to_owned(), 0)].into();
    let added = front
        .transactions()
        .add_partitions(ANYONE, name, producer, partitions);
    added.await.unwrap();
    let request = AddOffsetsToTxnRequest {
        transactional_id: name.to_owned(),
        producer_id: producer.id,
        producer_epoch: producer.epoch,
        group_id: name.to_owned(),
        ..Default::default()
    };
    ask(front, request).await;
    producer
}
