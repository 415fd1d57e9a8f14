//! The ways to records beside a plain request for a forbidden topic.

use super::super::interrupted::offset_of;
use super::super::malformed::targets::prepare;
use super::*;
use crate::protocol::messages::cluster::MetadataRequestTopic;
use crate::protocol::messages::consumer_groups::ConsumerGroupHeartbeatRequest;
use crate::protocol::messages::settings::{
    ConfigChange, ConfigValue, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResource,
    RESOURCE_GROUP, RESOURCE_TOPIC,
};
use crate::protocol::messages::share_groups::{
    AcknowledgedPartition, AcknowledgedTopic, AcknowledgementBatch, ShareFetchRequest,
};
use crate::protocol::messages::topics::{CreateTopicsRequest, NewTopic};
use crate::protocol::messages::transactions::{EndTxnRequest, InitProducerIdRequest};

const READER: Grants<'static> = &[(Read, Kind::Topic, "t")];
const LETTER_WRITER: Grants<'static> = &[(Write, Kind::Topic, "dlq.")];
const MEMBER: Grants<'static> = &[(Read, Kind::Topic, "t"), (Read, Kind::Group, "g")];

/// AUTH-12.
#[tokio::test(start_paused = true)]
async fn waiting_fetches_end_with_their_grant_and_get_no_later_record() {
    for (is_shared, writes) in [(false, false), (false, true), (true, false), (true, true)] {
        let bench = LoginBench::new().await;
        let mut client = bench.add("ann", MEMBER).await;
        prepare(&bench.front, ApiKey::ShareFetch, "g".into()).await;
        let fetch = async {
            if !is_shared {
                return fetch_code(&mut client, "t", 1).await;
            }
            send(&mut client, share_fetch(&bench, "g", vec![]))
                .await
                .topics[0]
                .partitions[0]
                .error_code
        };
        let revoke = async {
            bench.clock().sleep(SECOND).await;
            bench.regrant("ann", READER, &[]).await;
            if writes {
                write(&bench.front, "t", batch(PLAIN, 0, &["later"]))
                    .await
                    .unwrap();
            }
        };

        let (code, ()) = tokio::join!(bench.clock().within(SECOND * 6, fetch), revoke);

        assert_eq!(code.unwrap(), 29);
    }
}

/// AUTH-16.
#[tokio::test(start_paused = true)]
async fn a_fetch_session_belongs_to_its_user() {
    let bench = LoginBench::new().await;
    let (mut ann, mut bob) = (
        bench.add("ann", READER).await,
        bench.add("bob", READER).await,
    );
    let step = |session_id, session_epoch| FetchRequest {
        session_id,
        session_epoch,
        ..fetch_from("t", 0)
    };
    let id = send(&mut ann, step(0, 0)).await.session_id;

    assert_eq!(send(&mut bob, step(id, 1)).await.error_code, 70);
    send(&mut bob, step(id, -1)).await;
    assert_eq!(send(&mut ann, step(id, 1)).await.error_code, 0);
}

/// AUTH-13.
#[tokio::test(start_paused = true)]
async fn a_writer_cannot_use_the_producer_id_of_another() {
    let bench = LoginBench::new().await;
    let mut client = bench
        .add(
            "ann",
            &[
                (Write, Kind::Topic, "t"),
                (Write, Kind::TransactionalId, "own"),
            ],
        )
        .await;
    let other = prepare(&bench.front, ApiKey::Produce, "other".into())
        .await
        .producer;

    for (id, records) in [
        (
            Some("own"),
            transactional((other.id, other.epoch, 0), &["a"]),
        ),
        (None, batch((other.id, other.epoch + 1, 0), 0, &["a"])),
    ] {
        let response = send(&mut client, write_request(id, "t", 0, records)).await;
        assert_eq!(response.topics[0].partitions[0].error_code, 53);
    }
}

#[tokio::test(start_paused = true)]
async fn producer_ids_and_new_topics_need_grants_which_hold_at_once() {
    let bench = LoginBench::new().await;
    let mut client = bench.add("ann", READER).await;
    let topic = MetadataRequestTopic {
        name: Some("t2".into()),
        ..Default::default()
    };
    let first_use = MetadataRequest {
        topics: Some(vec![topic]),
        include_topic_authorized_operations: true,
        ..Default::default()
    };

    assert_eq!(
        send(&mut client, InitProducerIdRequest::default())
            .await
            .error_code,
        31
    );
    bench
        .regrant("ann", &[], &[(Write, Kind::Topic, "t")])
        .await;
    assert_eq!(
        send(&mut client, InitProducerIdRequest::default())
            .await
            .error_code,
        0
    );
    assert_eq!(
        send(&mut client, first_use.clone()).await.topics[0].error_code,
        29
    );
    bench
        .regrant("ann", &[], &[(Create, Kind::Topic, "t")])
        .await;
    assert_eq!(
        send(&mut client, first_use).await.topics[0].topic_authorized_operations,
        0b1_0011_1000
    );
}

#[tokio::test(start_paused = true)]
async fn a_pattern_matches_only_topics_that_its_user_may_describe() {
    let bench = LoginBench::new().await;
    let join = ConsumerGroupHeartbeatRequest {
        group_id: "g".into(),
        member_id: "m".into(),
        rebalance_timeout_ms: 10_000,
        subscribed_topic_regex: Some(".*".into()),
        topic_partitions: Some(vec![]),
        ..Default::default()
    };

    let joined = send(&mut bench.add("ann", MEMBER).await, join).await;

    assert_eq!(joined.assignment.unwrap().topic_partitions.len(), 1);
}

/// Regression: only the group of the offsets was checked again.
#[tokio::test(start_paused = true)]
async fn a_commit_needs_the_right_to_read_the_topics_of_its_offsets() {
    let bench = LoginBench::new().await;
    let grants = [
        (Write, Kind::TransactionalId, "p"),
        (Read, Kind::Group, "g"),
    ];
    let mut client = bench.add("ann", &grants).await;
    let transactions = bench.front.transactions();
    let begun = transactions.begin_producer(ANYONE, "p", 60_000, None);
    let producer = begun.await.unwrap();
    let arrival = transactions.arrival();
    transactions
        .add_offsets(arrival, "p", producer, "g".into(), vec![offset_of(0)], None)
        .await
        .unwrap();

    for (committed, code) in [(true, 29), (false, 0)] {
        let end = EndTxnRequest {
            transactional_id: "p".into(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            committed,
            ..Default::default()
        };
        let response = exchange_over(&mut client, 3, &end).await.unwrap();
        assert_eq!(response.error_code, code);
    }
}

/// AUTH-14.
#[tokio::test(start_paused = true)]
async fn a_change_feed_needs_the_right_to_all_of_its_source() {
    for (source, kind) in [("map:a", Kind::Object), ("etcd:a", Kind::Key)] {
        let bench = LoginBench::new().await;
        let mut partial = bench
            .add("ann", &[(All, Kind::Topic, "feed"), (Read, kind, "ab")])
            .await;
        let mut whole = bench
            .add("bob", &[(All, Kind::Topic, "feed"), (Read, kind, "a")])
            .await;
        let configs = vec![ConfigValue {
            name: "milonga.changes".into(),
            value: Some(source.into()),
        }];
        let feed = NewTopic {
            name: "feed".into(),
            num_partitions: 1,
            replication_factor: -1,
            assignments: vec![],
            configs,
        };
        let create = CreateTopicsRequest {
            topics: vec![feed],
            ..Default::default()
        };

        assert_eq!(
            send(&mut partial, create.clone()).await.topics[0].error_code,
            29
        );
        assert_eq!(send(&mut whole, create).await.topics[0].error_code, 0);
        for (client, code) in [(&mut partial, 29), (&mut whole, 0)] {
            assert_eq!(fetch_code(client, "feed", 0).await, code);
            assert_eq!(
                set(client, (RESOURCE_TOPIC, "feed"), "retention.ms", "-1").await,
                code
            );
        }
    }
}

/// AUTH-15.
#[tokio::test(start_paused = true)]
async fn dead_letters_copy_only_what_the_authors_of_their_settings_may_read() {
    let bench = LoginBench::new().await;
    for user in ["blind", "reader"] {
        bench
            .add(
                user,
                &[
                    (AlterConfigs, Kind::Group, "g"),
                    (Write, Kind::Topic, "dlq."),
                ],
            )
            .await;
    }
    bench.regrant("reader", &[], READER).await;
    for (group, names, copies) in [
        ("g1", "blind", "reader"),
        ("g2", "reader", "blind"),
        ("g3", "reader", "reader"),
    ] {
        prepare(&bench.front, ApiKey::ShareFetch, group.into()).await;
        for (user, name, value, code) in [
            (names, "topic.name", "t", 29),
            (names, "topic.name", "dlq.t", 0),
            (copies, "copy.record.enable", "true", 0),
        ] {
            let name = format!("errors.deadletterqueue.{name}");
            assert_eq!(
                set(
                    &mut bench.connect(user).await,
                    (RESOURCE_GROUP, group),
                    &name,
                    value
                )
                .await,
                code
            );
        }
        let rejection = AcknowledgementBatch {
            types: vec![3],
            ..Default::default()
        };
        ask(&bench.front, share_fetch(&bench, group, vec![rejection])).await;
    }

    let (letters, _) = read_all(&bench.front, "dlq.t", 0).await;
    let copied = letters
        .iter()
        .map(|(_, it)| String::from_utf8_lossy(it).contains("secret"));
    assert_eq!(copied.collect::<Vec<_>>(), [false, false, true]);
}

/// AUTH-15.
#[tokio::test(start_paused = true)]
async fn dead_letters_wait_while_their_author_may_not_write_them() {
    let bench = with_letters_by_ann().await;

    bench.regrant("ann", LETTER_WRITER, &[]).await;
    assert_eq!(
        reject(&bench, 1).await,
        (17, Some(KafkaError::InvalidTopic))
    );
    assert!(read_all(&bench.front, "dlq.t", 0).await.0.is_empty());

    bench.regrant("ann", &[], LETTER_WRITER).await;
    assert_eq!(reject(&bench, 2).await, (0, None));
    assert_eq!(read_all(&bench.front, "dlq.t", 0).await.0.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_is_noted_as_the_reason_why_dead_letters_wait() {
    let bench = with_letters_by_ann().await;

    bench.cluster.refuse_bulk("u-00");

    assert_eq!(reject(&bench, 1).await, (6, Some(KafkaError::DiskFull)));
}

/// The group `g` has locked a record, and `ann` has named its dead-letter topic.
async fn with_letters_by_ann() -> LoginBench {
    let bench = LoginBench::new().await;
    let mut ann = bench
        .add("ann", &[LETTER_WRITER[0], (AlterConfigs, Kind::Group, "g")])
        .await;
    prepare(&bench.front, ApiKey::ShareFetch, "g".into()).await;
    let name = "errors.deadletterqueue.topic.name";
    assert_eq!(set(&mut ann, (RESOURCE_GROUP, "g"), name, "dlq.t").await, 0);
    bench
}

/// Rejects that record. Returns the error code, and the obstacle that was last logged.
async fn reject(bench: &LoginBench, share_session_epoch: i32) -> (i16, Option<KafkaError>) {
    let rejection = AcknowledgementBatch {
        types: vec![3],
        ..Default::default()
    };
    let request = ShareFetchRequest {
        share_session_epoch,
        max_wait_ms: 0,
        ..share_fetch(bench, "g", vec![rejection])
    };
    let code = ask(&bench.front, request).await.topics[0].partitions[0].acknowledge_error_code;
    let obstacle = bench.front.services.shares.list()[0]
        .obstacle
        .lock()
        .clone();
    (code, obstacle.map(|it| it.error))
}

/// The next request in the session that [`prepare`] has opened.
fn share_fetch(
    bench: &LoginBench,
    group: &str,
    batches: Vec<AcknowledgementBatch>,
) -> ShareFetchRequest {
    let topic_id = bench.front.namespace().topic("t", |it| it.id("t")).unwrap();
    ShareFetchRequest {
        group_id: Some(group.into()),
        member_id: Some("m".into()),
        share_session_epoch: 1,
        max_wait_ms: 10_000,
        max_bytes: 1 << 20,
        max_records: 1,
        topics: vec![AcknowledgedTopic {
            topic_id,
            partitions: vec![AcknowledgedPartition {
                partition: 0,
                batches,
            }],
        }],
        ..Default::default()
    }
}

async fn set(
    client: &mut DuplexStream,
    (resource_type, resource): (i8, &str),
    name: &str,
    value: &str,
) -> i16 {
    let configs = vec![ConfigChange {
        name: name.into(),
        operation: 0,
        value: Some(value.into()),
    }];
    let resources = vec![IncrementalAlterConfigsResource {
        resource_type,
        resource_name: resource.into(),
        configs,
    }];
    send(
        client,
        IncrementalAlterConfigsRequest {
            resources,
            validate_only: false,
        },
    )
    .await
    .results[0]
        .error_code
}

#[tokio::test(start_paused = true)]
async fn a_record_for_a_writable_feed_needs_the_grant_for_its_key() {
    let bench = LoginBench::new().await;
    bench
        .front
        .topics()
        .create("f", None, writable_feeds::writable("etcd:/"))
        .await
        .unwrap();
    let grants = [
        (Operation::Write, Kind::Topic, "f"),
        (Operation::Write, Kind::Key, "/own"),
    ];
    let mut connection = bench.add("shop", &grants).await;

    for (key, code) in [("/own", 0), ("/other", 29)] {
        let request = write_request(None, "f", 0, of_records(&[TopicRecord::new(key, "")]));
        let answer = &send(&mut connection, request).await.topics[0].partitions[0];
        assert_eq!(answer.error_code, code);
        assert!(
            answer
                .error_message
                .as_ref()
                .map_or(code == 0, |it| it.contains(key))
        );
    }
}
