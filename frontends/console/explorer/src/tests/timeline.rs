//! The timeline and its outcomes (EXPLORE-3).

use bytes::Bytes;
use milonga_objects::map::{ExpectedValue, MapUpdate};
use milonga_objects::users::{Operation, ResourceKind};
use milonga_objects::{IdempotencyKey, Map, PlayError, RetentionPolicy};
use milonga_store::{GroupPartition, Store, StoreTransaction, Topic, TopicRecord};
use milonga_wire::{Position, Span, StreamId};
use serde_json::json;

use super::kafka_client::KafkaClient;
use super::world::{World, allow, base64, lines};
use crate::{ExploreError, Outcome, RequestDecoder};

/// Appends a record again. A transaction then conflicts with itself, and has no decision.
async fn repeat(world: &World, position: Position) {
    let entry = world.log.read(position).await.unwrap();
    let streams: Vec<_> = milonga_frontend_server::entries::streams_of(&entry).collect();
    world
        .log
        .append_to(entry.payload().unwrap().clone(), &streams)
        .await
        .unwrap();
}

/// The same bytes commit once, and abort the second time.
#[tokio::test(start_paused = true)]
async fn a_transaction_shows_its_keys_and_records_with_its_outcome() {
    let world = World::new();
    let kafka = KafkaClient::start(&world.log).await;
    kafka.create("sales", 1).await;
    let stock = Map::open(&world.objects, "stock").await.unwrap();
    stock.put("shoes", "7").await.unwrap();
    let sales = Topic::open(&world.objects, "kafka", "sales")
        .await
        .unwrap()
        .unwrap();
    let sold = world.objects.transact(|txn| {
        txn.get(&stock, b"shoes")?;
        txn.put(&stock, "shoes", "6");
        sales.send(txn, &TopicRecord::new("shoes", "sold"))
    });
    let position = sold.await.unwrap().position.unwrap();

    assert_eq!(
        world.newest().await,
        [
            "applied stock: put shoes = 6, was 7",
            "applied kafka: produce sales shoes = sold (partition 0, offset 0)"
        ]
    );
    repeat(&world, position).await;
    assert_eq!(
        world.newest().await,
        [
            "aborted stock: put shoes = 6",
            "aborted kafka: produce sales shoes = sold (partition 0)"
        ]
    );
}

/// EXPLORE-2: any other replica would publish the missing decision.
#[tokio::test(start_paused = true)]
async fn queries_append_nothing_and_work_on_a_full_disk() {
    let world = World::new();
    let a = Map::open(&world.objects, "a").await.unwrap();
    let b = Map::open(&world.objects, "b").await.unwrap();
    let copied = world.objects.transact(|txn| {
        txn.put(&b, "k", "v");
        txn.get(&a, b"k")
    });
    repeat(&world, copied.await.unwrap().position.unwrap()).await;
    let last = world.last_position().await;

    assert_eq!(world.newest().await, ["applied b: put k = v, was v"]);
    world
        .cluster
        .full(world.cluster.layout().units[0].name.as_str(), true);
    assert_eq!(
        list!(world, keys, {"keyspace": "b", "at": last - 1}).len(),
        1
    );
    assert_eq!(list!(world, streams, {"filter": "b"}).len(), 1);
    assert_eq!(world.last_position().await, last);
}

/// The record has both branches, and names no key of a range or a lease.
#[tokio::test(start_paused = true)]
async fn etcd_shows_the_changes_that_took_place() {
    let world = World::new();
    let etcd = world.etcd().await;
    let put = |value| json!([{"request_put": {"key": base64("k"), "value": base64(value)}}]);
    let is_new = json!([{"key": base64("k"), "target": "CREATE", "create_revision": 0}]);
    for failure in [put("else"), put("else"), json!([])] {
        etcd.call(
            "kv/txn",
            json!({"compare": is_new, "success": put("then"), "failure": failure}),
        )
        .await;
    }
    etcd.delete("a", "z").await;
    etcd.grant(1).await;
    etcd.put("l", "v", 1).await;
    etcd.call("lease/revoke", json!({"ID": 1})).await;
    etcd.put("l", "late", 1).await;
    etcd.delete("nothing", "").await;

    assert_eq!(
        lines(&list!(world, timeline, {"order": "oldest", "limit": 2}))[1..],
        [
            "applied etcd: put k = then (revision 2)",
            "applied etcd: put k = else, was then (revision 3, else branch)",
            "rejected etcd: put k = then (then branch)",
            "applied etcd: delete k, was else (revision 4)",
            "applied etcd: grant lease 0000000000000001 (1000 s)",
            "applied etcd: put l = v (revision 5, lease 0000000000000001)",
            "applied etcd: revoke lease 0000000000000001",
            "applied etcd: delete l, was v (revision 6)",
            "rejected etcd: put l = late",
            "unchanged etcd: delete nothing",
        ]
    );
}

/// Both are in the log like any other write.
#[tokio::test(start_paused = true)]
async fn repeated_and_failed_writes_are_not_applied() {
    let world = World::new();
    let map = Map::open(&world.objects, "m").await.unwrap();
    let once = IdempotencyKey {
        key: "once".into(),
        lifetime: 1_000,
    };
    let put = MapUpdate::Put {
        key: "k".into(),
        value: "1".into(),
    };
    repeat(&world, map.update_once(once, &put).await.unwrap().0).await;
    map.cas("k", ExpectedValue::Absent, "2").await.unwrap();

    let outcomes: Vec<_> = list!(world, timeline, {})
        .iter()
        .map(|it| it.outcome)
        .collect();

    assert_eq!(
        outcomes[..3],
        [Outcome::Rejected, Outcome::Duplicate, Outcome::Applied]
    );
}

/// Its place holds only an announcement, or a first part.
#[tokio::test(start_paused = true)]
async fn a_transaction_of_several_records_is_one_event() {
    for (count, bytes) in [(70, 1), (3, 500_000)] {
        let world = World::new();
        let mut maps = vec![];
        for number in 0..count {
            maps.push(
                Map::open(&world.objects, &number.to_string())
                    .await
                    .unwrap(),
            );
        }
        let from = world.last_position().await + 1;
        let written = world.objects.transact(|txn| {
            maps.iter()
                .for_each(|map| txn.put(map, "k", "v".repeat(bytes)));
            Ok::<_, PlayError>(())
        });
        let position = written.await.unwrap().position.unwrap().0;

        let events = list!(world, timeline, {"from": from, "order": "oldest"});
        let rest = ask!(world, position, {"position": position, "skip": 1}).changes;

        assert_eq!(
            (events.len(), events[0].position, events[0].has_more),
            (1, position, count > 20)
        );
        assert_eq!(
            rest.iter()
                .filter(|it| it.outcome == Outcome::Applied)
                .count(),
            count - 1
        );
    }
}

/// Trimmed streams leave long gaps between the records of others.
#[tokio::test(start_paused = true)]
async fn pages_cross_gaps_in_both_directions_and_a_tail_follows() {
    let world = World::new();
    let stream = StreamId::of_name("bulk");
    let mut kept = vec![];
    for count in [1, 700, 70] {
        world
            .log
            .append_batch(&vec![Bytes::from("x"); count], &[stream])
            .await
            .unwrap();
        world
            .log
            .host()
            .clock
            .sleep(std::time::Duration::from_secs(5))
            .await;
        kept.push(world.log.append("kept").await.unwrap().0);
    }
    RetentionPolicy::of(&world.objects)
        .delete_stream(stream)
        .await
        .unwrap();
    let positions =
        |events: &[crate::Event]| events.iter().map(|it| it.position).collect::<Vec<_>>();

    let backward = list!(world, timeline, {"limit": 1});
    assert_eq!(positions(&backward), [kept[2], kept[1], kept[0]]);
    assert_eq!(
        positions(&list!(world, timeline, {"order": "oldest"})),
        kept
    );
    assert_eq!(
        positions(&list!(world, timeline, {"time_ms": backward[1].time_ms})),
        [kept[1], kept[0]]
    );
    let tail = ask!(world, timeline, {}).tail;
    let new = world.log.append("new").await.unwrap().0;
    assert_eq!(positions(&list!(world, timeline, {"cursor": tail})), [new]);
}

/// A short gap lies within one read, and a long one is skipped.
#[tokio::test(start_paused = true)]
async fn a_page_tells_only_unlimited_viewers_of_trimmed_positions() {
    for count in [2, 700] {
        let world = World::new();
        let grant = allow(Operation::Read, ResourceKind::Stream, "own");
        let ann = world.user("ann", &[grant]).await;
        let stream = StreamId::of_name("bulk");
        let before = world.log.append("kept").await.unwrap().0;
        let records = vec![Bytes::from("x"); count];
        world.log.append_batch(&records, &[stream]).await.unwrap();
        let after = world.log.append("kept").await.unwrap().0;
        RetentionPolicy::of(&world.objects)
            .delete_stream(stream)
            .await
            .unwrap();

        for order in ["oldest", "newest"] {
            let whole = ask!(world, timeline, {"order": order});
            let first = ask!(world, timeline, {"order": order, "limit": 1});
            let limited = ask!(world, &ann, timeline, {"order": order}).unwrap();
            assert_eq!(
                [whole, first, limited].map(|it| it.has_trimmed),
                [Some(true), Some(false), None]
            );
        }
        assert_eq!(
            ask!(world, &world.root, position, {"position": before + 1}),
            Err(ExploreError::RecordTrimmed { last: after - 1 })
        );
    }
}

/// Any writer can put any bytes into the stream of an object.
#[tokio::test(start_paused = true)]
async fn damaged_records_are_shown_without_a_panic_or_a_control_character() {
    let world = World::new();
    world
        .etcd()
        .await
        .put("\x1b[2J\n", "\u{202e}\u{9b}", 0)
        .await;
    let mut kafka = KafkaClient::start(&world.log).await;
    kafka.create("t", 1).await;
    kafka.produce("t", 0, &["\x07"]).await;
    let all = Span::new(Position::FIRST, Position(u64::MAX));
    for entry in world.log.read_range(all).await.unwrap() {
        let streams: Vec<_> = milonga_frontend_server::entries::streams_of(&entry).collect();
        let payload = entry.payload().unwrap();
        let damage = |at| {
            [
                payload.slice(..at),
                [&payload[..at], &[0x7f], &payload[at + 1..]]
                    .concat()
                    .into(),
            ]
        };
        if !streams[0].is_common() {
            let damaged: Vec<_> = (0..payload.len()).flat_map(damage).collect();
            world.log.append_batch(&damaged, &streams).await.unwrap();
        }
    }
    let entries = world.log.read_range(all).await.unwrap();
    let mut decoder = RequestDecoder::new(&world.log);
    decoder.prepare(&entries).await;

    let requests = lines(
        &entries
            .iter()
            .filter_map(|it| decoder.decode(it))
            .collect::<Vec<_>>(),
    );
    let events = list!(world, timeline, {"housekeeping": true, "limit": 500});

    assert!(events.len() >= entries.len());
    assert!(requests.contains(&r"unknown etcd: put \u{1b}[2J\n = \u{202e}\u{9b}".to_owned()));
    assert!(
        ![requests, lines(&events)]
            .concat()
            .concat()
            .contains(char::is_control)
    );
}

/// A record of a large update or a wide transaction, as a hostile writer can make it.
fn wide_record(variant: u8, fields: impl serde::Serialize, rest: &[u8]) -> Vec<u8> {
    [
        &[1, 7, variant],
        &postcard::to_vec(&fields).unwrap()[..],
        rest,
    ]
    .concat()
}

/// AUTH-42: the forger writes only to a stream of its own.
#[tokio::test(start_paused = true)]
async fn a_forged_wide_transaction_shows_no_write_to_another_stream() {
    let world = World::new();
    let own = [Map::open(&world.objects, "own").await.unwrap().stream()];
    let victim = Map::open(&world.objects, "victim").await.unwrap();
    let real = world.objects.transact(|txn| {
        txn.put(&victim, "k", "v");
        Ok::<_, PlayError>(())
    });
    let real = world
        .log
        .read(real.await.unwrap().position.unwrap())
        .await
        .unwrap();
    let append = async |record| world.log.append_to(record, &own).await.unwrap();
    let begin = append(wide_record(2, (), real.payload().unwrap())).await;
    let hold = append(wide_record(3, (begin, own[0]), &[])).await;
    append(wide_record(5, (begin, Some((hold, 0_u64)), 0_u8), &[])).await;

    let event = ask!(world, position, {"position": hold});

    assert_eq!(
        (event.kind, &*event.changes[0].object),
        ("part of a transaction", "own")
    );
}

/// EXPLORE-4: the search for the other parts has a limit.
#[tokio::test(start_paused = true)]
async fn a_large_write_without_its_end_is_aborted_or_unknown() {
    let world = World::new();
    let own = [Map::open(&world.objects, "own").await.unwrap().stream()];
    for (id, batches, expected) in [(1_u8, 0, Outcome::Aborted), (2, 21, Outcome::Unknown)] {
        let first = wide_record(0, ([id; 16], 0_u32, 2_u32), &[1, 0]);
        let first = world.log.append_to(first, &own).await.unwrap();
        for _ in 0..batches {
            world
                .log
                .append_batch(&vec![Bytes::from("x"); 1_000], &own)
                .await
                .unwrap();
        }
        world
            .log
            .append_to(wide_record(1, [id; 16], &[]), &own)
            .await
            .unwrap();

        assert_eq!(ask!(world, position, {"position": first}).outcome, expected);
    }
}

/// A page that passed an open position would lose its record.
#[tokio::test(start_paused = true)]
async fn a_hole_is_resolved_before_the_timeline_passes_it() {
    let world = World::new();
    world.log.append("a").await.unwrap();
    world.cluster.burn(1, &[]);
    world.log.append("b").await.unwrap();

    let events = list!(world, timeline, {"housekeeping": true});

    assert_eq!(
        events.iter().map(|it| it.kind).collect::<Vec<_>>(),
        ["record", "junk", "record"]
    );
}

#[tokio::test(start_paused = true)]
async fn a_key_its_record_its_offset_and_its_change_feed_are_one_event() {
    let world = World::new();
    let kafka = KafkaClient::start(&world.log).await;
    kafka.create("sales", 1).await;
    kafka.create_wide_feed("changes", "etcd:", 3).await;
    let sale = StoreTransaction::new()
        .put("shoes", "6")
        .send("sales", TopicRecord::new("shoes", "sold"))
        .commit_offset(&GroupPartition::new("g", "sales", 0), 1);

    Store::new(&world.log).transact(&sale).await.unwrap();
    world
        .log
        .host()
        .clock
        .sleep(std::time::Duration::from_secs(5))
        .await;

    let page = ask!(world, timeline, {"limit": 10}).items;
    assert_eq!(
        lines(&page[..1]),
        [
            "applied etcd: put shoes = 6 (revision 2)",
            "applied kafka: produce sales shoes = sold (partition 0, offset 0)",
            "applied kafka: commit offset g = 1 (sales/0)",
            "applied kafka: produce changes shoes = 6 (partition 0, offset 0) (change feed, for revision 2)"
        ]
    );
    assert_eq!(
        world.newest().await.len(),
        1,
        "the idle partitions of the feed are left out"
    );
}

/// The end of a lease names no key, and a range only its first. EXPLORE-1: a filter on a hidden
/// key must not tell which transactions have changed it.
#[tokio::test(start_paused = true)]
async fn a_filter_lists_the_events_with_a_visible_change_of_its_subjects() {
    let world = World::new();
    let (etcd, mut kafka) = (world.etcd().await, KafkaClient::start(&world.log).await);
    for topic in ["t", "u"] {
        kafka.create(topic, 1).await;
        kafka.produce(topic, 0, &["x"]).await;
        kafka.commit(&format!("{topic}-readers"), topic, 1).await;
    }
    etcd.grant(7).await;
    etcd.put("k/leased", "1", 7).await;
    etcd.call("lease/revoke", json!({"ID": 7})).await;
    etcd.put("other", "2", 0).await;
    let both = StoreTransaction::new().put("k/a", "3").put("other", "4");
    Store::new(&world.log).transact(&both).await.unwrap();
    etcd.delete("a", "l").await;
    let limited = world
        .user("ann", &[allow(Operation::Read, ResourceKind::Key, "other")])
        .await;

    for (rights, mut query, expected) in [
        (&world.root, json!({"prefix": "k/"}), 4),
        (&world.root, json!({"topic": "t"}), 3),
        (&world.root, json!({"group": "u-readers"}), 1),
        (
            &world.root,
            json!({"prefix": "other", "group": "u-readers"}),
            3,
        ),
        (&limited, json!({"prefix": "k/"}), 0),
    ] {
        query["limit"] = 1.into();
        let events = list!(world, rights, timeline, query);
        assert_eq!(events.len(), expected, "{query}: {:?}", lines(&events));
    }
}
