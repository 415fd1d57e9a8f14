//! Writes, reads and searches in the newest versions. The expected answers are those of Kafka 4.4.

use milonga_store::topics::names::TopicKey;
use milonga_store::topics::names::{ByTopic, TopicPartitions};
use milonga_store::topics::records::batch::testing::gzipped;
use milonga_store::topics::records::batch::{keyed_records, retain, unpack};
use miniature::{Gate, once};

use super::*;
use crate::protocol::messages::offsets::{OffsetFetchGroup, OffsetFetchRequest};
use crate::protocol::messages::records::{
    DeleteRecordsPartition, DeleteRecordsRequest, EpochEndPartition, EpochEndsRequest,
    FetchPartition, FetchRequest, FetchResponse, FetchedPartition, ListOffsetsPartition,
    ListOffsetsRequest, ProducePartition, ProduceRequest, ProducedPartition,
};
use crate::protocol::schema::SharedBytes;
use crate::protocol::topic_id::KeyedPartitions;
use crate::service::partitions::WRITING_PARTITIONS_MAX;
use crate::service::requests::topic_keys::TopicTarget;

fn id_of(front: &Frontend, topic: &str) -> TopicKey {
    TopicKey::Id(front.namespace().topic(topic, |it| it.id(topic)).unwrap())
}

fn in_topic<P>(entry: P) -> ByTopic<P> {
    vec![TopicPartitions {
        name: "t".to_owned(),
        partitions: vec![entry],
    }]
}

fn keyed<P>(topic: &TopicKey, entry: P) -> KeyedPartitions<P, 13> {
    KeyedPartitions {
        topic: topic.clone(),
        partitions: vec![entry],
    }
}

pub(super) fn timed(times_ms: &[i64]) -> Bytes {
    let record = |time_ms: &i64| TopicRecord {
        time_ms: *time_ms,
        ..TopicRecord::new("k", "v")
    };
    of_records(&times_ms.iter().map(record).collect::<Vec<_>>())
}

async fn produce_to(front: &Frontend, topic: &TopicKey, records: Bytes) -> ProducedPartition {
    let request = ProduceRequest {
        acks: -1,
        topics: vec![keyed(
            topic,
            ProducePartition {
                partition: 0,
                records: SharedBytes(records),
            },
        )],
        ..Default::default()
    };
    let mut answered = exchange(front, 13, request).await.topics.remove(0);
    assert_eq!(answered.topic, *topic);
    answered.partitions.remove(0)
}

pub(super) fn wanted(fetch_offset: i64) -> FetchPartition {
    FetchPartition {
        fetch_offset,
        partition_max_bytes: i32::MAX,
        ..Default::default()
    }
}

fn fetch_request(
    (session_id, session_epoch): (i32, i32),
    topics: &[(&TopicKey, i64)],
) -> FetchRequest {
    FetchRequest {
        max_bytes: i32::MAX,
        session_id,
        session_epoch,
        topics: topics
            .iter()
            .map(|(key, offset)| keyed(key, wanted(*offset)))
            .collect(),
        ..Default::default()
    }
}

async fn fetch_one(front: &Frontend, topic: &TopicKey, entry: FetchPartition) -> FetchedPartition {
    let mut request = fetch_request((0, -1), &[]);
    request.topics.push(keyed(topic, entry));
    exchange(front, 18, request)
        .await
        .topics
        .remove(0)
        .partitions
        .remove(0)
}

/// The topics of a response, each with its error code and true if it has records.
fn listed(response: &FetchResponse) -> Vec<(&TopicKey, i16, bool)> {
    assert_eq!(response.error_code, 0);
    let all = response
        .topics
        .iter()
        .map(|it| (&it.topic, &it.partitions[0]));
    all.map(|(key, it)| (key, it.error_code, !it.records.0[0].is_empty()))
        .collect()
}

/// Error code, offset, time and leader epoch.
pub(super) async fn list_offset(
    front: &Frontend,
    version: i16,
    timestamp: i64,
) -> (i16, i64, i64, i32) {
    let request = ListOffsetsRequest {
        topics: in_topic(ListOffsetsPartition {
            timestamp,
            ..Default::default()
        }),
        ..Default::default()
    };
    let response = exchange(front, version, request).await;
    let found = &response.topics[0].partitions[0];
    (
        found.error_code,
        found.offset,
        found.timestamp,
        found.leader_epoch,
    )
}

pub(super) async fn delete_below(front: &Frontend, offset: i64) {
    let topics = in_topic(DeleteRecordsPartition {
        partition: 0,
        offset,
    });
    let response = exchange(
        front,
        2,
        DeleteRecordsRequest {
            topics,
            timeout_ms: 0,
        },
    )
    .await;
    assert_eq!(response.topics[0].partitions[0].low_watermark, offset);
}

/// A front end with the topics `t` and `u`, of one record each, and their ids.
async fn two_topics(cluster: &Cluster) -> (Frontend, TopicKey, TopicKey) {
    let front = front_end(cluster, 1).await;
    for topic in ["t", "u"] {
        create(&front, topic).await;
        write(&front, topic, timed(&[0])).await.unwrap();
    }
    let ids = (id_of(&front, "t"), id_of(&front, "u"));
    (front, ids.0, ids.1)
}

#[tokio::test(start_paused = true)]
async fn the_small_batches_of_a_fetch_share_one_read_and_reach_their_own_partitions() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let (front, t, u) = two_topics(&cluster).await;
    let sent = [timed(&[1]), timed(&[2, 3])];
    write(&front, "u", sent[1].clone()).await.unwrap();
    write(&front, "t", sent[0].clone()).await.unwrap();
    cluster.forget();

    let response = exchange(&front, 18, fetch_request((0, -1), &[(&t, 1), (&u, 1)])).await;

    assert_eq!(cluster.seen("u-", "read"), 1);
    for (index, sent) in sent.iter().enumerate() {
        let got = response.topics[index].partitions[0].records.0.concat();
        assert_eq!(
            (&got[..8], &got[16..]),
            (&1_u64.to_be_bytes()[..], &sent[16..])
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_second_consumer_gets_small_batches_from_the_cache() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let (front, t, _) = two_topics(&cluster).await;
    let first = fetch_one(&front, &t, wanted(0)).await;
    cluster.forget();

    let second = fetch_one(&front, &t, wanted(0)).await;

    assert_eq!(cluster.seen("u-", "read"), 0);
    assert_eq!(second.records.0.concat(), first.records.0.concat());
}

#[tokio::test(start_paused = true)]
async fn only_a_fetch_that_reaches_the_end_asks_for_the_records_of_other_front_ends() {
    for (partition_max_bytes, high_watermark) in [(1, 2), (i32::MAX, 3)] {
        let cluster = Cluster::new(1, 1, 8, 1);
        let other = front_end(&cluster, 2).await;
        let (front, t, _) = two_topics(&cluster).await;
        write(&other, "t", timed(&[1])).await.unwrap();
        bounds(&front, "t").await;
        front.namespace().clock().sleep(SECOND / 50).await;
        write(&other, "t", timed(&[2])).await.unwrap();

        let found = fetch_one(
            &front,
            &t,
            FetchPartition {
                partition_max_bytes,
                ..wanted(0)
            },
        )
        .await;

        assert_eq!(found.high_watermark, high_watermark);
    }
}

/// LAG-1, LAG-3. Regression: all requests waited for the bulk writes of their front end.
#[tokio::test(start_paused = true)]
async fn a_slow_write_delays_only_the_requests_for_its_own_partition() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let (front, t, u) = two_topics(&cluster).await;
    let clock = front.namespace().clock();
    let gate = Gate::new();
    cluster.rule(once("u-00", "write", Fault::HoldReply(gate.clone())));

    let others = async {
        gate.arrived().await;
        let produced = clock
            .within(SECOND / 10, produce_to(&front, &u, timed(&[1])))
            .await;
        let end = clock.within(SECOND / 10, list_offset(&front, 10, -1)).await;
        gate.open();
        (produced.unwrap().base_offset, end.ok())
    };
    let (slow, others) =
        futures_util::future::join(produce_to(&front, &t, timed(&[1])), others).await;

    assert_eq!((slow.base_offset, others), (1, (1, None)));
}

/// Regression: it waited for one partition after the other, and met a newer write at each.
#[tokio::test(start_paused = true)]
async fn a_list_of_offsets_waits_for_no_write_that_began_after_it() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let (front, ..) = two_topics(&cluster).await;
    let clock = front.namespace().clock();
    let hold_write = async |topic| {
        let gate = Gate::new();
        cluster.rule(once("u-00", "write", Fault::HoldReply(gate.clone())));
        let written = clock.within(SECOND / 20, write(&front, topic, timed(&[1])));
        assert!(written.await.is_err());
        front.namespace().catalog.sync().await.unwrap();
        gate
    };
    let topics = ["t", "u"].map(|name| TopicPartitions {
        name: name.to_owned(),
        partitions: vec![ListOffsetsPartition {
            timestamp: -1,
            ..Default::default()
        }],
    });
    let request = ListOffsetsRequest {
        topics: topics.into(),
        ..Default::default()
    };

    let earlier = hold_write("t").await;
    let mut listed = Box::pin(exchange(&front, 10, request));
    assert!(clock.within(SECOND / 20, &mut listed).await.is_err());
    let _later = hold_write("u").await;
    earlier.open();

    let topics = listed.await.topics;
    assert_eq!([0, 1].map(|it| topics[it].partitions[0].offset), [2, 1]);
}

/// Regression: a producer for 100,000 partitions overloaded the front ends until they gave up.
#[tokio::test(start_paused = true)]
async fn only_so_many_partitions_append_at_the_same_time() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = front_end(&cluster, 1).await;
    let topics: Vec<_> = (0..WRITING_PARTITIONS_MAX + 20)
        .map(|it| format!("t{it}"))
        .collect();
    for topic in &topics {
        create(&front, topic).await;
        bounds(&front, topic).await;
    }
    let gate = Gate::new();
    let held = gate.clone();
    cluster.rule(move |_, request| (request.verb() == "write").then(|| Fault::Hold(held.clone())));
    cluster.forget();

    let writes = topics.iter().map(|it| write(&front, it, timed(&[0])));
    let count = async {
        front.namespace().clock().sleep(SECOND / 10).await;
        cluster.heal();
        gate.open();
        cluster.seen("q", "take tokens")
    };
    let (written, tokens) =
        futures_util::future::join(futures_util::future::join_all(writes), count).await;

    // A heartbeat may take one, too.
    assert!(tokens.abs_diff(WRITING_PARTITIONS_MAX) <= 1, "{tokens}");
    assert!(written.iter().all(|it| *it == Ok(0)));
}

/// KAFKA-32.
#[tokio::test(start_paused = true)]
async fn an_id_names_its_topic_at_once_at_all_front_ends_and_no_later_one() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let one = front_end(&cluster, 1).await;
    let other = front_end(&cluster, 2).await;
    create(&one, "t").await;
    let old = id_of(&one, "t");
    let created = one.namespace().topic("t", |it| it.created).unwrap();
    assert_eq!(produce_to(&other, &old, timed(&[0])).await.error_code, 0);

    one.topics().delete(ANYONE, "t".to_owned()).await.unwrap();
    create(&one, "t").await;

    assert_eq!(fetch_one(&other, &old, wanted(0)).await.error_code, 100);
    assert_eq!(produce_to(&other, &old, timed(&[0])).await.error_code, 100);
    let late = TopicTarget::CreatedAt(created).open(&one.services, "t", 0);
    assert_eq!(late.await.err(), Some(KafkaError::UnknownTopicId));
    assert_eq!(bounds(&one, "t").await, (0, 0));
}

/// KAFKA-31. A consumer checks its committed offset in this way, at any front end.
#[tokio::test(start_paused = true)]
async fn the_only_leader_epoch_ends_behind_the_last_acknowledged_record() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let (front, id, _) = two_topics(&cluster).await;
    let other = front_end(&cluster, 2).await;
    for (current_leader_epoch, leader_epoch, expected) in [
        (0, 0, (0, 0, 2)),
        (-1, 0, (0, 0, 3)),
        (0, 3, (0, -1, -1)),
        (5, 0, (75, -1, -1)),
        (-2, 0, (74, -1, -1)),
    ] {
        write(&front, "t", timed(&[0])).await.unwrap();
        let topics = in_topic(EpochEndPartition {
            partition: 0,
            current_leader_epoch,
            leader_epoch,
        });
        let response = exchange(
            &other,
            4,
            EpochEndsRequest {
                replica_id: -1,
                topics,
            },
        )
        .await;
        let found = &response.topics[0].partitions[0];
        assert_eq!(
            (found.error_code, found.leader_epoch, found.end_offset),
            expected
        );
    }

    let fetched = fetch_one(&other, &id, wanted(0)).await;
    assert_eq!(fetched.records.0[0][12..16], [0; 4]);
    let ahead = FetchPartition {
        current_leader_epoch: 5,
        ..wanted(0)
    };
    assert_eq!(fetch_one(&other, &id, ahead).await.error_code, 75);
    let beyond = FetchPartition {
        last_fetched_epoch: 0,
        ..wanted(9)
    };
    assert_eq!(
        fetch_one(&other, &id, beyond)
            .await
            .diverging_epoch
            .end_offset,
        6
    );
}

/// Kafka 4.4 returns the epoch, and its Java consumer then reads nothing, without an error.
#[tokio::test(start_paused = true)]
async fn an_offset_that_was_copied_from_another_cluster_loses_its_leader_epoch() {
    let (front, ..) = two_topics(&Cluster::new(1, 1, 8, 1)).await;
    let copied = CommittedOffset {
        offset: 1,
        leader_epoch: 3,
        metadata: String::new(),
    };
    let offsets = vec![(("t".to_owned(), 0), copied)];
    front
        .groups()
        .commit_offsets(member("", -1), offsets, None)
        .await
        .unwrap();
    let groups = vec![OffsetFetchGroup {
        group_id: "g".to_owned(),
        ..Default::default()
    }];

    let response = exchange(
        &front,
        9,
        OffsetFetchRequest {
            groups,
            ..Default::default()
        },
    )
    .await;

    let found = &response.groups[0].topics[0].partitions[0];
    assert_eq!((found.offset, found.leader_epoch), (1, -1));
}

/// KAFKA-30.
#[tokio::test(start_paused = true)]
async fn a_session_reports_only_records_errors_and_changed_offsets() {
    let (front, t, u) = two_topics(&Cluster::new(1, 1, 8, 1)).await;
    let full = exchange(&front, 18, fetch_request((0, 0), &[(&t, 0), (&u, 1)])).await;
    assert_eq!(listed(&full), [(&t, 0, true), (&u, 0, false)]);
    let id = full.session_id;
    let next = async |epoch, changed: &[_]| {
        exchange(&front, 18, fetch_request((id, epoch), changed)).await
    };

    assert_eq!(listed(&next(1, &[(&t, 1)]).await), []);
    write(&front, "u", timed(&[0])).await.unwrap();
    assert_eq!(listed(&next(2, &[]).await), [(&u, 0, true)]);
    delete_below(&front, 1).await;
    assert_eq!(listed(&next(3, &[(&u, 2)]).await), [(&t, 0, false)]);
    assert_eq!(listed(&next(4, &[(&t, 0)]).await), [(&t, 1, false)]);
    assert_eq!(listed(&next(5, &[]).await), [(&t, 1, false)]);
    assert_eq!(listed(&next(6, &[(&t, 1)]).await), [(&t, 0, false)]);

    write(&front, "t", timed(&[0])).await.unwrap();
    let mut forgetting = fetch_request((id, 7), &[]);
    forgetting.forgotten_topics.push(keyed(&t, 0));
    assert_eq!(listed(&exchange(&front, 18, forgetting).await), []);
}

/// Within a session the client cannot change the order itself.
#[tokio::test(start_paused = true)]
async fn partitions_of_a_session_take_turns_in_full_responses() {
    let (front, t, u) = two_topics(&Cluster::new(1, 1, 8, 1)).await;
    let small = |request| FetchRequest {
        max_bytes: 1,
        ..request
    };
    let full = exchange(
        &front,
        18,
        small(fetch_request((0, 0), &[(&t, 0), (&u, 0)])),
    )
    .await;
    assert_eq!(listed(&full), [(&t, 0, true), (&u, 0, false)]);

    for (epoch, topic) in [(1, &u), (2, &t)] {
        let request = small(fetch_request((full.session_id, epoch), &[]));
        assert_eq!(
            listed(&exchange(&front, 18, request).await),
            [(topic, 0, true)]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_does_not_continue_its_session_is_refused() {
    let (front, t, _) = two_topics(&Cluster::new(1, 1, 8, 1)).await;
    let id = exchange(&front, 18, fetch_request((0, 0), &[(&t, 0)]))
        .await
        .session_id;

    for (version, session, expected) in [
        (18, (id ^ 1, 1), (70, 0)),
        (18, (id, 2), (71, 0)),
        (12, (id, 1), (106, 0)),
        (18, (id, 1), (0, id)),
        (18, (id, 1), (71, 0)),
        (18, (id, -1), (0, 0)),
        (18, (id, 2), (70, 0)),
    ] {
        let response = exchange(&front, version, fetch_request(session, &[])).await;
        assert_eq!((response.error_code, response.session_id), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_fetch_has_one_batch_however_low_its_limits_are() {
    let (front, t, u) = two_topics(&Cluster::new(1, 1, 8, 1)).await;
    for (max_bytes, partition_max_bytes) in [(0, i32::MAX), (i32::MAX, 0), (i32::MAX, 1)] {
        let entry = FetchPartition {
            partition_max_bytes,
            ..wanted(0)
        };
        let request = FetchRequest {
            max_bytes,
            topics: vec![keyed(&t, entry.clone()), keyed(&u, entry)],
            ..Default::default()
        };
        let response = exchange(&front, 18, request).await;
        assert_eq!(listed(&response), [(&t, 0, true), (&u, 0, false)]);
    }
}

#[tokio::test(start_paused = true)]
async fn the_log_start_is_told_to_producers_but_not_with_an_error() {
    let (front, t, _) = two_topics(&Cluster::new(1, 1, 8, 1)).await;
    delete_below(&front, 1).await;

    let stored = produce_to(&front, &t, timed(&[0])).await;
    let refused = fetch_one(&front, &t, wanted(0)).await;

    assert_eq!(
        (stored.log_start_offset, stored.log_append_time_ms),
        (1, -1)
    );
    assert_eq!(
        (
            refused.error_code,
            refused.log_start_offset,
            refused.high_watermark
        ),
        (1, -1, -1)
    );
}

/// Kafka 4.4 differs in one case: its greatest time can be that of a deleted record.
#[tokio::test(start_paused = true)]
async fn searches_find_single_records_of_compressed_batches() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    create(&front, "t").await;
    assert_eq!(list_offset(&front, 11, -3).await, (0, -1, -1, -1));
    for times_ms in [&[30, 20, 10, 50, 50, 40][..], &[5, 45, 45], &[45]] {
        write(&front, "t", gzipped(&timed(times_ms))).await.unwrap();
    }
    assert_eq!(list_offset(&front, 11, 35).await, (0, 3, 50, 0));
    assert_eq!(list_offset(&front, 11, 51).await, (0, -1, -1, -1));

    for (start, offset, time_ms) in [(0, 3, 50), (4, 4, 50), (5, 7, 45), (8, 8, 45)] {
        delete_below(&front, start).await;
        assert_eq!(list_offset(&front, 11, -3).await, (0, offset, time_ms, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn each_special_timestamp_has_a_meaning_from_its_version_on() {
    let (front, ..) = two_topics(&Cluster::new(1, 1, 8, 1)).await;
    for (timestamp, since, expected) in [
        (-3, 7, (0, 0, 0, 0)),
        (-4, 8, (0, 0, -1, 0)),
        (-5, 9, (0, -1, -1, -1)),
        (-6, 11, (0, -1, -1, -1)),
        (-7, 11, (35, -1, -1, -1)),
    ] {
        assert_eq!(list_offset(&front, since, timestamp).await, expected);
        assert_eq!(list_offset(&front, since - 1, timestamp).await.0, 35);
    }
}

#[tokio::test(start_paused = true)]
async fn the_time_of_the_first_append_replaces_those_of_the_producer() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    let settings = [(
        "message.timestamp.type".to_owned(),
        "LogAppendTime".to_owned(),
    )];
    front
        .topics()
        .create("t", None, settings.into())
        .await
        .unwrap();
    let id = id_of(&front, "t");
    let clock = &front.log().host().clock;
    let before_ms = clock.wall_ms().cast_signed();
    let sent = gzipped(&batch((7, 0, 0), before_ms + 86_400_000, &["a", "b"]));

    let first = produce_to(&front, &id, sent.clone()).await;
    let time_ms = first.log_append_time_ms;
    assert!((before_ms..=clock.wall_ms().cast_signed()).contains(&time_ms));
    clock.sleep(SECOND).await;

    assert_eq!(produce_to(&front, &id, sent).await, first);
    assert_eq!(list_offset(&front, 11, 0).await, (0, 0, time_ms, 0));
    assert_eq!(list_offset(&front, 11, time_ms + 1).await.1, -1);
    let fetched = fetch_one(&front, &id, wanted(0)).await.records.0.remove(0);
    let header = BatchHeader::parse(&fetched).unwrap();
    let unpacked = unpack(&fetched).unwrap();
    let compacted = retain(&fetched, &keyed_records(&header, &unpacked).unwrap()[1..]);
    for stored in [fetched, compacted] {
        assert_eq!(stored[22] & 8, 8);
        assert_eq!(BatchHeader::parse(&stored).unwrap().latest_ms, time_ms);
    }
}

/// Regression: a partition that had only such records kept them all.
#[tokio::test(start_paused = true)]
async fn records_without_a_time_expire_by_their_age_in_the_log() {
    let front = front_end(&Cluster::new(1, 1, 8, 1), 1).await;
    let settings = [("retention.ms".to_owned(), "120000".to_owned())];
    front
        .topics()
        .create("t", None, settings.into())
        .await
        .unwrap();
    let clock = &front.log().host().clock;
    write(&front, "t", timed(&[-1])).await.unwrap();
    clock.sleep(SECOND * 115).await;
    write(&front, "t", timed(&[-1])).await.unwrap();
    assert_eq!(bounds(&front, "t").await, (0, 2));

    clock.sleep(SECOND * 115).await;

    assert_eq!(bounds(&front, "t").await, (1, 2));
}
