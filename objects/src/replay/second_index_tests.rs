//! Tests of several objects fed by one stream, on a cluster in memory.

use std::marker::PhantomData;
use std::time::Duration;

use bytes::Bytes;
use milonga_wire::{Position, StreamId};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::testing::Cluster;
use crate::transaction::commit::tests::{append_untold, number, process, text, value};
use crate::{
    IdempotencyKey, ImageError, ImageReader, ImageWriter, Map, Object, PlayError, RollBackError,
    Transaction, codec, map,
};

/// Counts updates of any type: a second index over a history.
pub(crate) struct Count<U>(u64, PhantomData<fn() -> U>);

impl<U> Count<U> {
    pub(crate) fn value(&self) -> u64 {
        self.0
    }
}

impl<U> Default for Count<U> {
    fn default() -> Self {
        Self(0, PhantomData)
    }
}

impl<U: Serialize + DeserializeOwned + 'static> Object for Count<U> {
    const KIND: &'static str = "count";
    type Update = U;
    type Outcome = ();

    fn apply(&mut self, _: Position, _: U) {
        self.0 += 1;
    }

    fn snapshot(&self, to: &mut ImageWriter) {
        to.write(&self.0);
    }

    fn restore(from: &mut ImageReader) -> Result<Self, ImageError> {
        Ok(Self(from.read()?.unwrap_or_default(), PhantomData))
    }
}

/// All objects of a stream ignore the same repeated updates.
#[tokio::test(start_paused = true)]
async fn a_second_index_knows_the_idempotency_keys_of_transactions() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, [map]) = process(&cluster, ["a"]);
    let changes = objects.host::<Count<map::MapUpdate>>(map.stream());
    let once = IdempotencyKey {
        key: Bytes::from("once"),
        lifetime: 1_000,
    };
    let transact = objects.transaction().once(once.clone());
    let body = |txn: &mut Transaction<'_>| {
        txn.put(&map, "k", "1");
        Ok::<_, PlayError>(())
    };
    transact.run(body).await.unwrap();
    let put = map::MapUpdate::Put {
        key: Bytes::from("k"),
        value: Bytes::from("2"),
    };
    map.update_once(once, &put).await.unwrap();
    assert_eq!(value(&map, "k").await, 1);
    assert_eq!(changes.read(Count::value).await.unwrap(), 1);
}

/// To decide in a dead writer's place, a replica must know the checked objects, not the written
/// ones.
#[tokio::test(start_paused = true)]
async fn a_decision_needs_no_object_that_is_only_written() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, [map]) = process(&cluster, ["a"]);
    let (_, [half]) = process(&cluster, ["b"]);
    let changes = objects.host::<Count<map::MapUpdate>>(StreamId::of_name("c"));
    let other: Map = objects.host(half.stream());
    map.put("k", "1").await.unwrap();
    append_untold(&objects, |txn| {
        txn.get(&map, b"k").unwrap();
        txn.put(&other, "k", "2");
        let put = map::MapUpdate::Put {
            key: Bytes::from("k"),
            value: Bytes::from("2"),
        };
        txn.update(&changes, &put);
    })
    .await;
    assert_eq!(value(&half, "k").await, 2);
}

/// X4: replicas that can decide a dead writer's transaction publish the outcome for those that
/// cannot.
#[tokio::test(start_paused = true)]
async fn replicas_publish_the_outcome_for_a_dead_writer() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, [map]) = process(&cluster, ["a"]);
    let count = objects.host::<Count<u8>>(StreamId::of_name("c"));
    append_untold(&objects, |txn| {
        txn.read(&count, Count::value).unwrap();
        txn.put(&map, "k", "1");
    })
    .await;
    assert_eq!(value(&map, "k").await, 1);
    objects
        .log()
        .host()
        .clock
        .sleep(Duration::from_secs(5))
        .await;
    // This process does not know the kind `count`.
    let (_, [other]) = process(&cluster, ["a"]);
    assert_eq!(value(&other, "k").await, 1);
}

/// A map and its second index, opened together, wait neither for each other nor for decisions on
/// records that the other's snapshot covers.
#[tokio::test(start_paused = true)]
async fn a_map_and_its_second_index_catch_up_together() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map]) = process(&cluster, ["a"]);
    let increment = |txn: &mut Transaction<'_>| {
        let found = txn.get(&map, b"k")?;
        txn.put(&map, "k", text(number(found.as_ref()) + 1));
        Ok::<_, PlayError>(())
    };
    for _ in 0..10 {
        objects.transact(increment).await.unwrap();
    }
    let snapshot = map.snapshot().await.unwrap();
    for is_trimmed in [false, true] {
        let (late, [same]) = process(&cluster, ["a"]);
        let count = late.host::<Count<map::MapUpdate>>(map.stream());
        let clock = late.log().host().clock.clone();
        let began = clock.now();
        let read = late.transact(|txn| txn.get(&same, b"k")).await.unwrap();
        assert_eq!(number(read.value.as_ref()), 10);
        assert!(clock.now().since(began) < Duration::from_millis(500));
        match count.read(Count::value).await {
            Ok(count) => assert!(count == 10 && !is_trimmed),
            Err(why) => assert!(is_trimmed && matches!(why, PlayError::Trimmed(_)), "{why}"),
        }
        let control = cluster.client(milonga_wire::Role::Control);
        control.trim(snapshot.needs).await.unwrap();
    }
}

/// A process with only the second index does not wait: the deciding object is replayed along, from
/// the start or a snapshot.
#[tokio::test(start_paused = true)]
async fn a_second_index_alone_waits_for_no_decision() {
    let cluster = Cluster::new(2, 2, 3);
    let (objects, [map]) = process(&cluster, ["a"]);
    let clock = objects.log().host().clock.clone();
    let increment = async |key: &'static str| {
        let body = |txn: &mut Transaction<'_>| {
            let found = txn.get(&map, key.as_bytes())?;
            txn.put(&map, key, text(number(found.as_ref()) + 1));
            Ok::<_, PlayError>(())
        };
        objects.transact(body).await.unwrap();
    };
    for _ in 0..10 {
        increment("x").await;
    }
    let (other, []) = process(&cluster, []);
    let changes = other.host::<Count<map::MapUpdate>>(map.stream());
    let began = clock.now();
    assert_eq!(changes.read(Count::value).await.unwrap(), 10);
    for round in 0..10 {
        increment("y").await;
        let seen = changes.read(Count::value).await.unwrap();
        assert_eq!(seen, 11 + round);
    }
    assert!(clock.now().since(began) < Duration::from_millis(500));
    map.snapshot().await.unwrap();
    increment("x").await;
    let (late, []) = process(&cluster, []);
    let changes = late.host::<Count<map::MapUpdate>>(map.stream());
    assert_eq!(changes.read(Count::value).await.unwrap(), 21);
}

/// A second index cannot follow a roll-back of its history, and stops with an error.
#[tokio::test(start_paused = true)]
async fn a_second_index_stops_at_a_roll_back() {
    let cluster = Cluster::new(1, 2, 3);
    let (objects, _) = process(&cluster, ["a"]);
    let map = Map::open(&objects, "m").await.unwrap();
    let before = map.put("k", "1").await.unwrap();
    let changes = objects.host::<Count<map::MapUpdate>>(map.stream());
    assert_eq!(changes.read(Count::value).await.unwrap(), 1);
    map.put("k", "2").await.unwrap();

    let nothing: [&str; 0] = [];
    let refused = objects.roll_back(&nothing, before).await;
    assert!(matches!(refused, Err(RollBackError::Nothing)));
    let position = objects.roll_back(&["m"], before).await.unwrap();
    let stopped = changes.read(Count::value).await.unwrap_err();
    assert!(
        matches!(&stopped, PlayError::Operation { position: at, .. } if *at == position),
        "{stopped:?}"
    );
    assert!(stopped.to_string().contains("rolled back"), "{stopped}");
    assert!(changes.snapshot().await.is_err(), "it is no state of now");
    assert_eq!(value(&map, "k").await, 1);
}

/// O3: a record that is no update of the map stops every copy at the same position.
#[tokio::test(start_paused = true)]
async fn a_record_that_is_no_update_stops_every_copy_alike() {
    let cluster = Cluster::new(1, 2, 3);
    let copies = [process(&cluster, ["a"]), process(&cluster, ["a"])];
    let (objects, [map]) = &copies[0];
    map.put("k", "1").await.unwrap();
    let stray = codec::chunk(b"a stray part").unwrap();
    let streams = [map.stream()];
    let position = objects.log().append_to(stray, &streams).await.unwrap();
    for (_, [map]) in &copies {
        let stopped = map.get(b"k").await.unwrap_err();
        assert!(
            matches!(&stopped, PlayError::Operation { position: at, .. } if *at == position),
            "{stopped:?}"
        );
    }
}
