//! Tests of values stored in the log: of the state alone, and on a cluster in memory.

use std::time::Duration;

use milonga_wire::Role;
use proptest::prelude::*;

use super::*;
use crate::directory::DirectoryState;
use crate::map::state::tests::written;
use crate::map::{CasResult, ExpectedValue, Lease, MapOutcome};
use crate::retention::RetentionTask;
use crate::testing::{Cluster, Fault, Gate, once};
use crate::transaction::commit::tests::process;
use crate::{
    AtError, ImageReader, ImageWriter, Isolation, Keys, Object, ObjectPart, RetentionPolicy,
    RollBackError, Transaction, Writes,
};

/// A value long enough to stay in the log.
fn long(fill: &str) -> Bytes {
    Bytes::from(fill.repeat(1_000))
}

fn update() -> impl Strategy<Value = MapUpdate> {
    let key = prop::collection::vec(0_u8..3, 0..2).prop_map(Bytes::from);
    prop_oneof![
        8 => written(),
        1 => prop::option::of(0_u64..3).prop_map(|from_bytes| MapUpdate::KeepInLog { from_bytes }),
        1 => (key, 0_u64..40, 40_u64..50).prop_map(|(key, from, to)| {
            let (from, to) = (Position(from), Position(to));
            MapUpdate::Moved(vec![MovedValue { key, from, to: Some(to) }])
        }),
    ]
}

fn restored(state: &MapState) -> MapState {
    let mut image = ImageWriter::default();
    state.snapshot(&mut image);
    MapState::restore(&mut ImageReader::new(image.finish().0)).unwrap()
}

proptest! {
    /// Z1, Z3, O1: the place of a value has no visible effect, and a snapshot preserves it.
    #[test]
    fn a_map_is_the_same_wherever_its_values_are(
        updates in prop::collection::vec(update(), 0..60),
        past in 0_usize..60,
    ) {
        let (mut state, mut plain) = (MapState::default(), MapState::default());
        let (mut before, mut plain_before) = (MapState::default(), MapState::default());
        for (number, update) in updates.iter().enumerate() {
            let position = Position(number as u64);
            let outcome = state.apply(position, update.clone());
            if number == past {
                before = restored(&state);
                plain_before = plain.clone();
                if !matches!(update, MapUpdate::KeepInLog { .. } | MapUpdate::Moved(_)) {
                    plain_before.apply(position, update.clone());
                }
            }
            if matches!(update, MapUpdate::KeepInLog { .. } | MapUpdate::Moved(_)) {
                prop_assert_eq!(outcome, MapOutcome::Kept);
                continue;
            }
            let expected = plain.apply(position, update.clone());
            match (outcome, expected) {
                (MapOutcome::Conflict(found), MapOutcome::Conflict(expected)) => {
                    prop_assert!(are_same(found.as_ref(), expected.as_ref()));
                }
                (outcome, expected) => prop_assert_eq!(outcome, expected),
            }
        }
        for _ in 0..2 {
            let (page, expected) = (state.scan(&Keys::all(), 99), plain.scan(&Keys::all(), 99));
            prop_assert_eq!(page.entries.len(), expected.entries.len());
            for ((key, held), (same, expected)) in page.entries.iter().zip(&expected.entries) {
                prop_assert!(key == same && are_same(Some(held), Some(expected)));
            }
            let all = ObjectPart::Keys(Keys::all());
            prop_assert_eq!(state.seen(&all), plain.seen(&all));
            prop_assert_eq!(&restored(&state), &state);
            let lowest = state.values().filter_map(|(_, value)| Some(value.stored()?.at)).min();
            prop_assert_eq!(state.refers_to(), lowest);
            state.reset(Position(99), before.clone());
            plain.reset(Position(99), plain_before.clone());
        }
    }

    /// Z4: only the referenced value is found in a record, whatever else that holds.
    #[test]
    fn a_record_gives_the_value_that_is_meant_or_none(
        values in prop::collection::vec("[ab]{0,3}", 1..5),
        wanted in "[ab]{0,3}",
    ) {
        let mut writes = Writes::new();
        let map = StreamId::of_name("m");
        for value in &values {
            let put = MapUpdate::Put { key: Bytes::from("k"), value: Bytes::from(value.clone()) };
            writes.push_for_test(map, MapState::KIND, &put);
        }
        let record = writes.encode(vec![], None).unwrap().record;
        let held = MapValue::put(Position(1), Bytes::from(wanted.clone()), Some(0));
        let found = held.stored().unwrap().find_in(&record, map, &Bytes::from("k"));
        let expected = values.contains(&wanted).then(|| Bytes::from(wanted));
        prop_assert_eq!(found, expected);
        prop_assert_eq!(held.stored().unwrap().find_in(&record, map, &Bytes::from("other")), None);
    }
}

/// Z3: a copy, or the loss, of an old value does not apply to a newer one.
#[test]
fn a_value_that_was_put_again_meanwhile_stays_where_it_is() {
    let mut state = MapState::default();
    state.apply(
        Position(0),
        MapUpdate::KeepInLog {
            from_bytes: Some(1),
        },
    );
    let key = Bytes::from("k");
    let value = Bytes::from("v");
    for position in [1, 2] {
        let key = key.clone();
        let value = value.clone();
        state.apply(Position(position), MapUpdate::Put { key, value });
    }
    let at = |state: &MapState| {
        let (_, value) = state.values().next().unwrap();
        let stored = value.stored().unwrap();
        (stored.at.0, stored.is_lost)
    };
    for (from, to, expected) in [
        (1, Some(3), (2, false)),
        (1, None, (2, false)),
        (2, Some(3), (3, false)),
        (2, None, (3, false)),
        (3, None, (3, true)),
    ] {
        let key = key.clone();
        let from = Position(from);
        let to = to.map(Position);
        let values = vec![MovedValue { key, from, to }];
        state.apply(Position(4), MapUpdate::Moved(values));
        assert_eq!(at(&state), expected);
    }
}

fn are_same(one: Option<&StoredEntry>, other: Option<&StoredEntry>) -> bool {
    match (one, other) {
        (Some(one), Some(other)) => one.version == other.version && one.value.is_same(&other.value),
        (one, other) => one.is_none() && other.is_none(),
    }
}

async fn value_of(map: &Map, key: &str) -> Option<Bytes> {
    let found = map.get(key.as_bytes()).await.unwrap();
    found.map(|found| found.value)
}

/// However a value was written, every client reads it back unchanged, and the cache stays within
/// its limit.
#[tokio::test(start_paused = true)]
async fn values_that_stay_in_the_log_are_read_as_they_were_put() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map, other]) = process(&cluster, ["m", "other"]);
    map.put("before", long("0")).await.unwrap();
    map.keep_in_log(Some(1_000)).await.unwrap();
    other.keep_in_log(Some(1_000)).await.unwrap();
    objects.hold(3_000);
    let from = objects.log().end().await.unwrap().counter;
    map.put("short", "s").await.unwrap();
    map.put("put", long("1")).await.unwrap();
    let cas = map
        .cas("cas", ExpectedValue::Absent, long("2"))
        .await
        .unwrap();
    assert!(matches!(cas, CasResult::Done(_)), "{cas:?}");
    let lease: Lease = map.grant(Duration::from_secs(60)).await.unwrap();
    map.put_leased("leased", long("3"), lease.id())
        .await
        .unwrap();
    let body = |txn: &mut Transaction<'_>| {
        txn.put(&map, "txn", long("4"));
        txn.put(&map, "txn", long("5"));
        txn.put(&other, "txn", long("6"));
        Ok::<_, PlayError>(())
    };
    objects.transact(body).await.unwrap();
    let expected = [
        ("before", long("0")),
        ("cas", long("2")),
        ("leased", long("3")),
        ("put", long("1")),
        ("short", Bytes::from("s")),
        ("txn", long("5")),
    ];
    let snapshot = map.snapshot().await.unwrap();
    assert!(snapshot.bytes < 2_000, "{snapshot:?}");
    assert!(snapshot.needs < snapshot.as_of, "{snapshot:?}");

    let (_, [late]) = process(&cluster, ["m"]);
    for map in [&map, &late] {
        for (key, value) in &expected {
            assert_eq!(value_of(map, key).await.as_ref(), Some(value), "{key}");
        }
        let page = map.scan(&Keys::all(), 9).await.unwrap();
        let all: Vec<_> = page
            .entries
            .into_iter()
            .map(|(key, found)| (String::from_utf8(key.to_vec()).unwrap(), found.value))
            .collect();
        let whole: Vec<_> = expected
            .iter()
            .map(|(key, value)| ((*key).to_owned(), value.clone()))
            .collect();
        assert_eq!(all, whole);
    }
    assert_eq!(value_of(&other, "txn").await, Some(long("6")));
    assert!(objects.cache().bytes() <= 3_000);

    // Comparison by content.
    let wrong = map
        .cas("put", ExpectedValue::value(long("9")), "x")
        .await
        .unwrap();
    let CasResult::Conflict { found, .. } = wrong else {
        panic!("{wrong:?}");
    };
    assert!(found.unwrap().value.is(&long("1")));
    let right = map
        .cas("put", ExpectedValue::value(long("1")), long("7"))
        .await
        .unwrap();
    assert!(matches!(right, CasResult::Done(_)), "{right:?}");

    let mut watch = late.watch(Keys::prefix("put"), from);
    let changes = [watch.next().await.unwrap(), watch.next().await.unwrap()];
    assert_eq!(
        changes.map(|change| change.value),
        [Some(long("1")), Some(long("7"))]
    );
}

/// A transaction runs again once its values are fetched, and reads one state.
#[tokio::test(start_paused = true)]
async fn transactions_read_values_that_stay_in_the_log() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map]) = process(&cluster, ["m"]);
    map.keep_in_log(Some(1_000)).await.unwrap();
    for (key, fill) in [("a", "1"), ("b", "2"), ("c", "3")] {
        map.put(key, long(fill)).await.unwrap();
    }
    for isolation in [
        Isolation::Serializable,
        Isolation::Snapshot,
        Isolation::WriteWrite,
    ] {
        let body = |txn: &mut Transaction<'_>| {
            let a = txn.get(&map, b"a")?;
            let page = txn.scan(&map, &Keys::all(), 9)?;
            txn.put(&map, "sum", a.clone().unwrap_or_default());
            Ok::<_, PlayError>((a, page.entries.len(), txn.get(&map, b"sum")?))
        };
        let (_, [other]) = process(&cluster, ["m"]);
        other.delete("sum").await.unwrap();
        map.sync().await.unwrap();
        let transact = objects.transaction().isolation(isolation);
        let done = transact.run(body).await.unwrap();
        assert_eq!(done.value, (Some(long("1")), 3, Some(long("1"))));
        assert_eq!(done.attempts, 1);
    }
    assert_eq!(value_of(&map, "sum").await, Some(long("1")));
    objects.hold(2_000);
    let body = |txn: &mut Transaction<'_>| txn.scan(&map, &Keys::all(), 9).map(drop);
    let too_much = objects.transact(body).await;
    assert!(
        matches!(
            too_much,
            Err(crate::TransactError::Play(PlayError::ValuesTooLarge {
                asked: 3_000,
                limit: 2_000
            }))
        ),
        "{too_much:?}"
    );
}

/// Z2: a reader with an outdated reference looks again when the record is trimmed.
#[tokio::test(start_paused = true)]
async fn a_value_that_is_brought_forward_while_it_is_looked_for_is_found() {
    for (is_in_transaction, is_put_again) in [(false, false), (false, true), (true, true)] {
        let cluster = Cluster::new(2, 2, 3);
        let objects = Objects::new(&cluster.client(Role::Control));
        let map = Map::open(&objects, "m").await.unwrap();
        map.keep_in_log(Some(1_000)).await.unwrap();
        let first = map.put("k", long("1")).await.unwrap();
        let reader = Objects::new(&cluster.client(Role::Trusted));
        let slow = Map::open(&reader, "m").await.unwrap();
        reader.sync().await.unwrap();
        let gate = Gate::new();
        cluster.rule(once("u", "read", Fault::Hold(gate.clone())));
        let reading = async {
            if is_in_transaction {
                reader
                    .transact(|txn| txn.get(&slow, b"k"))
                    .await
                    .unwrap()
                    .value
            } else {
                value_of(&slow, "k").await
            }
        };
        let moving = async {
            gate.arrived().await;
            let stream = map.stream();
            let to = first.next();
            if is_put_again {
                map.put("k", long("2")).await.unwrap();
            } else {
                move_values(&objects.host(stream), objects.log(), to)
                    .await
                    .unwrap();
            }
            objects.log().trim(to).await.unwrap();
            gate.open();
        };
        let (found, ()) = futures_util::future::join(reading, moving).await;
        assert_eq!(found, Some(long(if is_put_again { "2" } else { "1" })));
    }
}

/// Z2: an earlier state refers to records that were trimmed since. Its values are read from their
/// copies, whatever the present map holds. A roll-back to values without a copy is refused.
#[tokio::test(start_paused = true)]
async fn values_that_were_brought_forward_are_found_for_a_map_of_the_past() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let log = objects.log().clone();
    let map = Map::open(&objects, "m").await.unwrap();
    map.keep_in_log(Some(1_000)).await.unwrap();
    map.put("same", long("1")).await.unwrap();
    map.put("changed", long("2")).await.unwrap();
    for number in 0..20 {
        map.put("other", number.to_string()).await.unwrap();
    }
    let to = map.snapshot().await.unwrap().manifest;
    let early = log.end().await.unwrap().counter.0 - 1;
    map.put("changed", long("3")).await.unwrap();
    let late = log.end().await.unwrap().counter.0 - 1;
    let stream = map.stream();
    move_values(&objects.host(stream), objects.log(), to)
        .await
        .unwrap();
    map.snapshot().await.unwrap();
    log.trim(Position(to.0 - 2)).await.unwrap();

    let past = map.at(Position(late)).await.unwrap();
    let values = map.fetch(past.scan(&Keys::all(), 9)).await.unwrap();
    assert_eq!(values.entries.len(), 3);
    let lost = objects.roll_back(&["m"], Position(early)).await;
    assert!(
        matches!(
            lost,
            Err(RollBackError::At(AtError::Play(PlayError::ValueTrimmed(_))))
        ),
        "{lost:?}"
    );
    map.put("same", long("4")).await.unwrap();
    objects.roll_back(&["m"], Position(late)).await.unwrap();
    let fresh = Objects::new(&cluster.client(Role::Reader));
    let fresh: Map = fresh.host(stream);
    for map in [&map, &fresh] {
        assert_eq!(value_of(map, "same").await, Some(long("1")));
        assert_eq!(value_of(map, "changed").await, Some(long("3")));
    }
}

/// A lost value does not prevent a roll-back, unless a present value would be replaced by it.
#[tokio::test(start_paused = true)]
async fn a_roll_back_accepts_a_lost_value_only_if_it_is_lost_anyway() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let map = Map::open(&objects, "m").await.unwrap();
    map.keep_in_log(Some(1_000)).await.unwrap();
    map.put("lost", long("1")).await.unwrap();
    let directory = objects.host::<DirectoryState>(StreamId::of_name(DirectoryState::KIND));
    directory.snapshot().await.unwrap();
    let snapshot = map.snapshot().await.unwrap();
    objects.log().trim(snapshot.as_of).await.unwrap();
    let then = map.put("other", "1").await.unwrap();
    map.put("other", "2").await.unwrap();
    objects.roll_back(&["m"], then).await.unwrap();
    assert_eq!(value_of(&map, "other").await, Some(Bytes::from("1")));
    let gone = map.get(b"lost").await;
    assert!(matches!(gone, Err(PlayError::ValueTrimmed(_))), "{gone:?}");

    let still = map.put("other", "3").await.unwrap();
    map.put("lost", long("1")).await.unwrap();
    objects.roll_back(&["m"], still).await.unwrap();
    assert_eq!(value_of(&map, "lost").await, Some(long("1")));
    map.put("lost", "there again").await.unwrap();
    let refused = objects.roll_back(&["m"], still).await;
    assert!(
        matches!(
            refused,
            Err(RollBackError::At(AtError::Play(PlayError::ValueTrimmed(_))))
        ),
        "{refused:?}"
    );
}

/// Z2, Z3: records are trimmed once their values were copied forward. Replicas that missed that
/// read the new positions.
#[tokio::test(start_paused = true)]
async fn values_are_brought_forward_before_what_lies_around_them_is_trimmed() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let log = objects.log().clone();
    let map = Map::open(&objects, "m").await.unwrap();
    map.keep_in_log(Some(1_000)).await.unwrap();
    let first = map.put("k", long("1")).await.unwrap();
    map.put("gone", long("2")).await.unwrap();
    let slow = Objects::new(&cluster.client(Role::Trusted));
    let behind = Map::open(&slow, "m").await.unwrap();
    assert!(behind.get_stale(b"k").is_none());
    behind.sync().await.unwrap();
    let seen = behind.get_stale(b"k").unwrap();
    map.delete("gone").await.unwrap();

    let stream = StreamId::of_name(DirectoryState::KIND);
    let directory = objects.host::<DirectoryState>(stream);
    let policy = RetentionPolicy::of(&objects);
    objects.sync().await.unwrap();
    directory.snapshot().await.unwrap();
    map.snapshot().await.unwrap();
    let end = log.end().await.unwrap().counter;
    let kept = policy.trim(end).await.unwrap();
    assert_eq!(kept.held_by.as_ref().unwrap().from, first, "{kept:?}");
    assert_eq!(kept.trimmed, first);

    RetentionTask::new(&objects).trim(end).await.unwrap();
    assert!(log.read(first).await.unwrap().payload().is_none());
    let now = map.get_stale(b"k").unwrap();
    assert!(now.value.stored().unwrap().at > end);
    assert_eq!(now.version, first);
    assert_eq!(value_of(&behind, "k").await, Some(long("1")));
    // A value of an earlier state is found, too, while a copy exists.
    slow.hold(0);
    let old = Page::one(b"k", Some(seen));
    for _ in 0..2 {
        let found = behind.fetch(old.clone()).await.unwrap().into_one();
        assert_eq!(found.unwrap().value, long("1"));
        map.put("k", long("3")).await.unwrap();
    }
    let end = log.end().await.unwrap().counter;
    directory.snapshot().await.unwrap();
    map.snapshot().await.unwrap();
    log.trim(end).await.unwrap();
    let gone = behind.fetch(old).await;
    assert!(matches!(gone, Err(PlayError::ValueTrimmed(_))), "{gone:?}");
    map.put("k", long("1")).await.unwrap();
    let late = Objects::new(&cluster.client(Role::Reader));
    let again = Map::open(&late, "m").await.unwrap();
    assert_eq!(value_of(&again, "k").await, Some(long("1")));
}

/// With keys of any length, the update that names the copies fits a record.
#[tokio::test(start_paused = true)]
async fn values_of_long_keys_are_brought_forward_too() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map]) = process(&cluster, ["m"]);
    map.keep_in_log(Some(1_000)).await.unwrap();
    for number in 0..20_u8 {
        let key = vec![b'a' + number; 60 << 10];
        map.put(key, long("1")).await.unwrap();
    }
    map.sync().await.unwrap();
    let end = objects.log().end().await.unwrap().counter;
    move_values(&objects.host(map.stream()), objects.log(), end)
        .await
        .unwrap();
    let lowest = map.read(Object::refers_to).await.unwrap();
    assert!(lowest.unwrap() >= end);
    cluster.client(Role::Control).trim(end).await.unwrap();
    let page = map.scan(&Keys::all(), 99).await.unwrap();
    assert!(
        page.entries
            .iter()
            .all(|(_, found)| found.value == long("1"))
    );
}

/// A roll-back copies the values: the restored state needs nothing from before it.
#[tokio::test(start_paused = true)]
async fn a_roll_back_copies_the_values_of_a_map() {
    let cluster = Cluster::new(2, 2, 3);
    let objects = Objects::new(&cluster.client(Role::Control));
    let map = Map::open(&objects, "m").await.unwrap();
    map.keep_in_log(Some(1_000)).await.unwrap();
    let then = map.put("k", long("1")).await.unwrap();
    map.put("k", long("2")).await.unwrap();
    let mut watch = map.watch(Keys::all(), then.next());
    let end = objects.log().end().await.unwrap().counter;
    let back = objects.roll_back(&["m"], then).await.unwrap();
    let at = map.read(Object::refers_to).await.unwrap().unwrap();
    assert!(at >= end && at < back, "{at}");
    assert_eq!(value_of(&map, "k").await, Some(long("1")));
    let changes = [watch.next().await.unwrap(), watch.next().await.unwrap()];
    assert_eq!(
        changes.map(|change| change.value),
        [Some(long("2")), Some(long("1"))]
    );

    objects.log().trim(end).await.unwrap();
    let stream = StreamId::of_name(DirectoryState::KIND);
    let directory = objects.host::<DirectoryState>(stream);
    directory.snapshot().await.unwrap();
    let snapshot = map.snapshot().await.unwrap();
    assert_eq!(snapshot.needs, at);
    let late = Objects::new(&cluster.client(Role::Reader));
    let again = Map::open(&late, "m").await.unwrap();
    assert_eq!(value_of(&again, "k").await, Some(long("1")));
}

/// After a forced trim, a lost value is a typed error, and everything else is intact.
#[tokio::test(start_paused = true)]
async fn values_trimmed_by_force_are_reported() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map]) = process(&cluster, ["m"]);
    map.keep_in_log(Some(1_000)).await.unwrap();
    map.put("old", long("1")).await.unwrap();
    let mark = map.put("new", long("2")).await.unwrap();
    map.snapshot().await.unwrap();
    cluster.client(Role::Control).trim(mark).await.unwrap();
    let gone = map.get(b"old").await;
    assert!(matches!(gone, Err(PlayError::ValueTrimmed(_))), "{gone:?}");
    assert_eq!(value_of(&map, "new").await, Some(long("2")));
    let body = |txn: &mut Transaction<'_>| txn.get(&map, b"old").map(drop);
    let gone = objects.transact(body).await;
    assert!(
        matches!(
            gone,
            Err(crate::TransactError::Play(PlayError::ValueTrimmed(_)))
        ),
        "{gone:?}"
    );
    let (_, [late]) = process(&cluster, ["m"]);
    // The other values are intact, for new replicas too.
    assert_eq!(value_of(&late, "new").await, Some(long("2")));
    let gone = late.get(b"old").await;
    assert!(matches!(gone, Err(PlayError::ValueTrimmed(_))), "{gone:?}");
    late.put("old", "there").await.unwrap();
    assert_eq!(value_of(&map, "old").await, Some(Bytes::from("there")));
}
