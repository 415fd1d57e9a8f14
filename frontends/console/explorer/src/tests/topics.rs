//! Topics, records and groups.

use milonga_objects::retention::RetentionTask;
use milonga_objects::users::{Operation, ResourceKind};
use milonga_store::{Store, StoreTransaction, TopicRecord};
use milonga_wire::Position;

use super::kafka_client::{GZIP, KafkaClient, NO_PRODUCER, TRANSACTIONAL};
use super::world::{World, allow, lines, texts};
use crate::{ExploreError, Outcome, RecordRow, TransactionState};

fn values(records: &[RecordRow]) -> String {
    texts(records, |it| it.value.as_ref())
}

async fn with_topic(partitions: i32) -> (World, KafkaClient) {
    let world = World::new();
    let kafka = KafkaClient::start(&world.log).await;
    kafka.create("t", partitions).await;
    (world, kafka)
}

/// Pages end within batches, and must neither skip nor repeat a record.
#[tokio::test(start_paused = true)]
async fn records_are_merged_and_paged_from_any_start() {
    let (world, mut kafka) = with_topic(3).await;
    let time_of_b = kafka.time_ms + 1;
    kafka.produce("t", 0, &["a", "b", "c"]).await;
    kafka.produce("t", 1, &["d"]).await;
    let at = world.last_position().await;
    kafka.produce("t", 0, &["e", "f"]).await;

    for (mut query, expected) in [
        (serde_json::json!({}), "f e d c b a"),
        (serde_json::json!({"order": "oldest"}), "a b c d e f"),
        (serde_json::json!({"at": at}), "d c b a"),
        (serde_json::json!({"partition": 0, "offset": 3}), "e c b a"),
        (serde_json::json!({"offset": 2, "order": "oldest"}), "c e f"),
        (serde_json::json!({"time_ms": time_of_b}), "b a"),
        (
            serde_json::json!({"time_ms": time_of_b, "order": "oldest"}),
            "b c d e f",
        ),
        (serde_json::json!({"search": "#d"}), "d"),
    ] {
        query["topic"] = "t".into();
        for limit in [1, 2, 50] {
            query["limit"] = limit.into();
            assert_eq!(values(&list!(world, records, query)), expected, "{query}");
        }
    }
}

/// The third partition has no object when the tail begins.
#[tokio::test(start_paused = true)]
async fn a_tail_gets_each_new_record_once() {
    let (world, mut kafka) = with_topic(3).await;
    kafka.produce("t", 0, &["a", "b"]).await;
    let first = ask!(world, records, {"topic": "t", "limit": 1});
    kafka.produce("t", 2, &["c"]).await;
    kafka.produce("t", 0, &["d"]).await;

    let second = ask!(world, records, {"topic": "t", "cursor": first.tail});
    let third = ask!(world, records, {"topic": "t", "cursor": second.tail});

    assert_eq!([values(&second.items), values(&third.items)], ["c d", ""]);
}

/// EXPLORE-2, EXPLORE-4.
#[tokio::test(start_paused = true)]
async fn ten_thousand_partitions_are_read_in_parts_and_none_is_created() {
    let (world, mut kafka) = with_topic(10_000).await;
    kafka.produce("t", 9_999, &["last"]).await;
    let objects = world.objects.all().await.unwrap();

    let page = ask!(world, topic, {"topic": "t", "limit": 10_000});
    let records = list!(world, records, {"topic": "t"});

    assert_eq!(
        (page.partitions.items.len(), &*values(&records)),
        (500, "last")
    );
    assert_eq!(world.objects.all().await.unwrap(), objects);
}

/// EXPLORE-3.
#[tokio::test(start_paused = true)]
async fn records_show_how_their_transactions_ended() {
    let (world, mut kafka) = with_topic(1).await;
    for (value, ending) in [("a", Some(false)), ("c", Some(true)), ("o", None)] {
        let producer = kafka.begin("t").await;
        let batch = kafka.batch(TRANSACTIONAL, (producer, 0), &[value]);
        kafka.send("t", 0, &batch).await;
        match ending {
            Some(commits) => kafka.end(producer, commits).await,
            None => kafka.send("t", 0, &batch).await,
        }
    }

    let records = list!(world, records, {"topic": "t", "limit": 1});
    let before_abort = list!(world, records, {"topic": "t", "at": records[2].position});
    let mut events = lines(&list!(world, timeline, {"order": "oldest"}));

    let states: Vec<_> = records
        .iter()
        .chain(&before_abort)
        .map(|it| it.transaction.unwrap())
        .collect();
    assert_eq!(
        states,
        [
            TransactionState::Open,
            TransactionState::Committed,
            TransactionState::Aborted,
            TransactionState::Open
        ]
    );
    events.retain(|it| it.contains("partition 0"));
    assert_eq!(
        events,
        [
            "aborted kafka: produce t a (partition 0, offset 0, in an aborted transaction)",
            "applied kafka: abort transaction t (partition 0, offsets 0 to 0)",
            "applied kafka: produce t c (partition 0, offset 2, in a committed transaction)",
            "applied kafka: commit transaction t (partition 0, offsets 2 to 2)",
            "applied kafka: produce t o (partition 0, offset 4, in an open transaction)",
            "duplicate kafka: produce t o (partition 0, in a transaction)",
        ]
    );
}

/// Another producer writes in between, and the same one has further transactions.
#[tokio::test(start_paused = true)]
async fn a_commit_shows_its_own_first_records_to_readers_of_the_topic() {
    let (world, mut kafka) = with_topic(1).await;
    for (first, rest, commits) in [
        ("a", &["b"][..], true),
        ("x", &["y"], false),
        ("1", &["2", "3", "4", "5", "6"], true),
    ] {
        let producer = kafka.begin("t").await;
        for (sequence, values) in [(0, &[first][..]), (1, rest)] {
            let batch = kafka.batch(TRANSACTIONAL, (producer, sequence), values);
            kafka.send("t", 0, &batch).await;
            kafka.produce("t", 0, &["other"]).await;
        }
        kafka.end(producer, commits).await;
    }

    for (operation, expected) in [
        (Operation::Describe, ["", "", ""]),
        (Operation::Read, ["a b", "", "1 2 3 4 5"]),
    ] {
        let grant = allow(operation, ResourceKind::Topic, "t");
        let ann = world.user("ann", &[grant]).await;
        let mut ends = list!(world, &ann, timeline, {"order": "oldest"});
        ends.retain(|it| it.changes[0].action.ends_with("transaction"));
        let opened = ask!(world, &ann, position, {"position": ends[0].position});

        let shown = ends.iter().map(|it| values(&it.changes[0].committed));
        assert_eq!(shown.collect::<Vec<_>>(), expected);
        assert_eq!(opened.unwrap(), ends[0]);
    }
}

/// Front ends store compressed batches without unpacking them.
#[tokio::test(start_paused = true)]
async fn a_batch_that_cannot_be_unpacked_is_counted_and_passed() {
    let (world, mut kafka) = with_topic(1).await;
    kafka.produce("t", 0, &["a"]).await;
    let batch = kafka.batch(GZIP, (NO_PRODUCER, -1), &["b"]);
    kafka.send("t", 0, &batch[..batch.len() - 12]).await;

    let page = ask!(world, records, {"topic": "t"});

    assert_eq!(
        (&*values(&page.items), page.unreadable, page.next),
        ("a", 1, None)
    );
    assert!(world.newest().await[0].contains("not unpacked"));
}

/// Records outlast the states of their partition, whose index is then in pages.
#[tokio::test(start_paused = true)]
async fn old_records_keep_their_offsets_in_the_timeline() {
    let (world, mut kafka) = with_topic(1).await;
    for number in 0..2_500 {
        kafka.produce("t", 0, &[&number.to_string()]).await;
    }
    world
        .log
        .host()
        .clock
        .sleep(std::time::Duration::from_secs(120))
        .await;
    let found = list!(world, records, {"topic": "t", "search": "#249"});
    let below = Position(found[10].position);
    milonga_store::topics::namespace_admin::delete_records_below(&world.objects, below)
        .await
        .unwrap();
    RetentionTask::new(&world.objects)
        .trim(below)
        .await
        .unwrap();
    let world = World {
        explorer: crate::Explorer::new(&world.log),
        ..world
    };

    let event = ask!(world, position, {"position": below});
    let past = ask!(world, &world.root, records, {"topic": "t", "at": below});

    assert_eq!(
        (event.outcome, event.changes[0].record.as_ref()),
        (Outcome::Applied, found.last())
    );
    assert!(
        matches!(past, Err(ExploreError::Trimmed { .. })),
        "{past:?}"
    );
    assert_eq!(
        list!(world, records, {"topic": "t", "order": "oldest", "limit": 500}).len(),
        2_500 - 249
    );
}

/// Regression: the whole transaction counted for each of its partitions.
#[tokio::test(start_paused = true)]
async fn a_transaction_over_all_partitions_counts_once_in_the_size_of_its_topic() {
    let (world, _kafka) = with_topic(24).await;
    let store = Store::new(&world.log);
    let send = |transaction: StoreTransaction, partition| {
        transaction.send_to("t", partition, TopicRecord::new("", vec![7; 1_000]))
    };
    for _ in 0..20 {
        let transaction = (0..24).fold(StoreTransaction::new(), send);
        store.transact(&transaction).await.unwrap();
    }

    let bytes = list!(world, topics, {})[0].bytes.unwrap();

    assert!((480_000..600_000).contains(&bytes), "{bytes}");
}

/// Regression: a consumer that had read one partition and closed looked caught up.
#[tokio::test(start_paused = true)]
async fn a_partition_in_which_a_group_has_committed_nothing_counts_as_unread() {
    let (world, mut kafka) = with_topic(2).await;
    kafka.produce("t", 0, &["a"]).await;
    kafka.produce("t", 1, &["b", "c"]).await;

    kafka.commit("g", "t", 1).await;

    assert_eq!(list!(world, groups, {})[0].lag, Some(2));
}

/// The three kinds are stored in three forms. Regression: a member without a commit had no lag.
#[tokio::test(start_paused = true)]
async fn groups_of_all_kinds_have_members_and_lag() {
    let (world, mut kafka) = with_topic(1).await;
    kafka.produce("t", 0, &["a", "b"]).await;
    kafka.commit("a", "t", 1).await;
    let at = world.last_position().await;
    kafka.produce("t", 0, &["c"]).await;
    kafka.join_classic("a", "t").await;
    kafka.join_share("b", "t").await;
    kafka.join_consumers("c", "t").await;

    let groups = list!(world, groups, {"limit": 1});
    let past = list!(world, groups, {"at": at});

    let rows: Vec<_> = groups
        .iter()
        .chain(&past)
        .map(|it| (it.kind, it.members, it.lag.unwrap()))
        .collect();
    assert_eq!(
        rows,
        [
            ("classic", 1, 2),
            ("share", 1, 0),
            ("consumer", 1, 3),
            ("classic", 0, 1)
        ]
    );
    for group in groups {
        let member = ask!(world, group, {"group": group.name})
            .members
            .items
            .remove(0);
        assert_eq!(
            (
                &*member.client,
                &*member.assignment[0].topic,
                member.assigned
            ),
            ("app", "t", 1)
        );
    }
    assert_eq!(list!(world, groups, {"topic": "t"}).len(), 3);
}

/// EXPLORE-1, EXPLORE-4. The source of a feed is one of its settings.
#[tokio::test(start_paused = true)]
async fn details_sum_up_few_partitions_and_need_the_right_to_settings() {
    let (world, mut kafka) = with_topic(2).await;
    kafka.create("many", 1_000).await;
    kafka.create_feed("feed", "etcd:/a/").await;
    kafka.produce("t", 0, &["a", "b"]).await;
    kafka.produce("t", 1, &["c"]).await;
    let limited = world
        .user(
            "ann",
            &[allow(Operation::Describe, ResourceKind::Topic, "feed")],
        )
        .await;

    let all = list!(world, topics, {"details": true});
    let partitions = ask!(world, topic, {"topic": "t"}).partitions.items;
    let hidden = list!(world, &limited, topics, {"details": true});

    let [feed, many, plain] = [0, 1, 2].map(|it| all[it].details.clone().unwrap());
    let totals = plain.totals.unwrap();
    assert_eq!(
        (totals.kept, totals.bytes),
        (3, partitions[0].bytes + partitions[1].bytes)
    );
    assert_eq!(
        (many.totals, feed.source.as_deref()),
        (None, Some("etcd:/a/"))
    );
    let hidden = hidden[0].details.clone().unwrap();
    assert_eq!((hidden.source, hidden.retention), (None, None));
}
