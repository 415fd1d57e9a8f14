//! Keys, leases and locks, now and in the past.

use std::time::Duration;

use milonga_objects::users::{Operation, ResourceKind};
use milonga_objects::{Lock, Map, RetentionPolicy};
use serde_json::json;

use super::world::{World, allow, lines, texts};
use crate::{ExploreError, KeyRow, Outcome};

fn values(rows: &[KeyRow]) -> String {
    texts(rows, |it| it.value.as_ref())
}

/// A copy moves only forward, so the order of the queries must not matter.
#[tokio::test(start_paused = true)]
async fn each_position_opens_as_the_keys_of_its_moment() {
    let world = World::new();
    let etcd = world.etcd().await;
    let mut moments = vec![];
    for (key, value, expected) in [
        ("k/a", "1", "1"),
        ("k/b", "2", "1 2"),
        ("l", "x", "1 2"),
        ("k/a", "3", "3 2"),
    ] {
        etcd.put(key, value, 0).await;
        moments.push((Some(world.last_position().await), expected));
    }
    etcd.delete("k/a", "").await;
    moments.push((None, "2"));

    for number in [1, 0, 4, 3, 0, 2, 4] {
        let (at, expected) = moments[number];
        assert_eq!(
            values(&list!(world, keys, {"prefix": "k/", "limit": 1, "at": at})),
            expected
        );
    }
    assert_eq!(
        values(&list!(world, key.history, {"key": "k/a", "limit": 1})),
        "- 3 1"
    );
    etcd.call("kv/compaction", json!({"revision": 5})).await;
    assert_eq!(values(&list!(world, key.history, {"key": "k/a"})), "- 3");
    for query in [
        json!({"at": u64::MAX}),
        json!({"cursor": "!"}),
        json!({"cursor": "_w"}),
    ] {
        assert!(matches!(
            ask!(world, &world.root, keys, query),
            Err(ExploreError::BadQuery(_))
        ));
    }
}

/// The values are so large that a journal has only the last few.
#[tokio::test(start_paused = true)]
async fn each_revision_is_found_in_the_timeline() {
    let world = World::new();
    let etcd = world.etcd().await;
    for _ in 2..12 {
        etcd.put("k", &"x".repeat(600_000), 0).await;
    }

    for revision in [11, 2, 6] {
        let events = ask!(world, timeline, {"revision": revision, "limit": 1}).items;
        assert!(lines(&events)[0].ends_with(&format!("(revision {revision})")));
    }
    let all = list!(world, timeline, {"limit": 3});
    assert_eq!(
        all.iter()
            .filter(|it| it.outcome == Outcome::Applied)
            .count(),
        11
    );
    assert_eq!(
        ask!(world, &world.root, timeline, {"revision": 12}),
        Err(ExploreError::NotFound("revision"))
    );
}

/// The cut falls into a character.
#[tokio::test(start_paused = true)]
async fn a_long_value_is_cut_unless_the_whole_is_asked_for() {
    let world = World::new();
    let map = Map::open(&world.objects, "m").await.unwrap();
    map.keep_in_log(Some(100)).await.unwrap();
    let long = "€".repeat(1_000);
    map.put(vec![0xff], long.clone()).await.unwrap();

    let rows = list!(world, keys, {"keyspace": "m"});
    let whole =
        ask!(world, key, {"keyspace": "m", "key_base64": rows[0].key.base64, "whole": true});

    assert_eq!(
        [values(&rows), values(&whole.history.items)],
        ["€".repeat(341), long]
    );
}

/// A map has its history only in its stream.
#[tokio::test(start_paused = true)]
async fn the_past_of_a_map_reaches_back_to_its_oldest_snapshot() {
    let world = World::new();
    let map = Map::open(&world.objects, "m").await.unwrap();
    let first = map.put("k", "1").await.unwrap();
    map.put("k", "2").await.unwrap();
    let snapshot = map.snapshot().await.unwrap();
    map.delete("k").await.unwrap();
    map.put("k", "3").await.unwrap();
    for limit in [1, 50] {
        assert_eq!(
            values(&list!(world, key.history, {"keyspace": "m", "key": "k", "limit": limit})),
            "3 - 2 1"
        );
    }

    RetentionPolicy::of(&world.objects)
        .trim_stream(map.stream(), snapshot.as_of)
        .await
        .unwrap();
    let world = World {
        explorer: crate::Explorer::new(&world.log),
        ..world
    };

    let oldest = snapshot.as_of.0 - 1;
    assert_eq!(
        ask!(world, &world.root, keys, {"keyspace": "m", "at": first}),
        Err(ExploreError::Trimmed { oldest })
    );
    assert_eq!(
        values(&list!(world, keys, {"keyspace": "m", "at": oldest})),
        "2"
    );
    assert_eq!(
        values(&list!(world, key.history, {"keyspace": "m", "key": "k"})),
        "3 - 2"
    );
}

/// The holder of an etcd lock has the oldest key, not the lowest.
#[tokio::test(start_paused = true)]
async fn locks_have_holders_and_waiters_and_leases_have_keys() {
    let world = World::new();
    let etcd = world.etcd().await;
    let lock = Lock::open(&world.objects, "native").await.unwrap();
    for (lease, owner) in [(0x2b, "first"), (0x1a, "second")] {
        etcd.grant(lease).await;
        etcd.put(&format!("leader/{lease:x}"), owner, lease).await;
    }
    let at = world.last_position().await - 1;
    let _held = lock.acquire("me", Duration::from_secs(60)).await.unwrap();

    let locks = [
        list!(world, locks, {"keyspace": "etcd"}),
        list!(world, locks, {}),
        list!(world, locks, {"at": at}),
    ]
    .concat();
    let leases = list!(world, leases, {"limit": 1});

    assert_eq!(
        texts(&locks, |it| Some(&it.holder.as_ref()?.owner)),
        "first me -"
    );
    assert_eq!(texts(&locks[0].waiters, |it| Some(&it.owner)), "second");
    assert_eq!(texts(&leases, |it| it.keys.first()), "leader/1a leader/2b");
    assert_eq!(
        values(&list!(world, lease, {"lease": leases[0].id})),
        "second"
    );
    assert_eq!(list!(world, lease, {"lease": leases[0].id, "at": at}), []);
}

/// EXPLORE-4.
#[tokio::test(start_paused = true)]
async fn copies_are_few_and_dropped_when_idle() {
    let world = World::new();
    for number in 0..20 {
        let name = number.to_string();
        let map = Map::open(&world.objects, &name).await.unwrap();
        let at = map.put("k", "1").await.unwrap();
        map.put("k", "2").await.unwrap();
        ask!(world, keys, {"keyspace": name});
        ask!(world, keys, {"keyspace": name, "at": at});
    }
    let copies = &world.explorer.state.copies;

    assert_eq!(copies.count(), 1 + 8 + 3);
    world.log.host().clock.sleep(Duration::from_secs(121)).await;
    assert_eq!(copies.count(), 0);
}

/// As text, JSON would have six times the size.
#[test]
fn text_full_of_control_characters_is_sent_as_base64() {
    assert!(crate::Blob::new(&[0; 100], usize::MAX).text.is_none());
    assert!(crate::Blob::new(&[b'\n'; 100], usize::MAX).text.is_some());
}

/// The lost record shows that the positions in between are not replayed.
#[tokio::test(start_paused = true)]
async fn a_copy_that_is_far_behind_starts_from_a_newer_snapshot() {
    let world = World::new();
    let map = Map::open(&world.objects, "m").await.unwrap();
    ask!(world, keys, {"keyspace": "m"});
    let skipped = map.put("k", "1").await.unwrap();
    for _ in 0..21 {
        world
            .log
            .append_batch(&vec!["x".into(); 1_000], &[])
            .await
            .unwrap();
    }
    map.put("k", "2").await.unwrap();
    map.snapshot().await.unwrap();
    world
        .cluster
        .damage(world.cluster.layout().units[0].name.as_str(), skipped.0);

    assert_eq!(values(&list!(world, keys, {"keyspace": "m"})), "2");
}

/// EXPLORE-1. `/a0` is the first key after the folder `/a/`.
#[tokio::test(start_paused = true)]
async fn a_folder_is_listed_once_if_it_has_a_visible_key() {
    let world = World::new();
    let etcd = world.etcd().await;
    for key in [
        "/a/1",
        "/a/x/2",
        "/a/y/3",
        "/a0/4",
        "/b",
        "/deleted/5",
        "c/6",
    ] {
        etcd.put(key, "", 0).await;
    }
    etcd.delete("/deleted/5", "").await;
    let limited = world
        .user("ann", &[allow(Operation::Read, ResourceKind::Key, "/a/y")])
        .await;

    for (rights, prefix, expected) in [
        (&world.root, "", "/a/ /a0/ c/"),
        (&world.root, "/a/", "/a/x/ /a/y/"),
        (&limited, "", "/a/"),
        (&limited, "/a/", "/a/y/"),
    ] {
        let folders = list!(world, rights, folders, {"prefix": prefix, "limit": 1});
        assert_eq!(texts(&folders, |it| Some(it)), expected);
    }
}
