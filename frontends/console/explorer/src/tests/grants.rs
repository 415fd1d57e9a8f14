//! EXPLORE-1. All that a viewer must not see has `hidden` in its name or its value.

use std::time::Duration;

use milonga_frontend_server::login::{Principal, Rights};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::users::Operation::{Describe, Read};
use milonga_objects::users::ResourceKind::{Group, Key, Object, Stream};
use milonga_objects::users::{Effect, Grant, ResourceKind};
use milonga_objects::{Cursors, Lock, Map};
use milonga_store::{Topic, TopicRecord};
use milonga_wire::{Position, Role, StreamId};
use serde_json::json;

use super::kafka_client::KafkaClient;
use super::world::{World, allow, lines, rights_of, texts};
use crate::ExploreError::{Forbidden, NotFound};
use crate::paging::decode_cursor;

const NAMES: [&str; 2] = ["hidden", "open"];

async fn filled_world() -> World {
    let world = World::new();
    let (etcd, mut kafka) = (world.etcd().await, KafkaClient::start(&world.log).await);
    let mut written = vec![];
    for (lease, name) in (1..).zip(NAMES) {
        etcd.grant(lease).await;
        etcd.put(&format!("{name}/{lease}"), name, lease).await;
        etcd.put(&format!("open/z/{name}"), name, 0).await;
        kafka.create(name, 1).await;
        kafka.produce(name, 0, &[name]).await;
        kafka.commit(name, "open", 0).await;
        kafka.commit("open", name, 0).await;
        let lock = Lock::open(&world.objects, &format!("{name}-lock"))
            .await
            .unwrap();
        let _held = lock.acquire(name, Duration::from_secs(600)).await.unwrap();
        let topic = Topic::open(&world.objects, "kafka", name)
            .await
            .unwrap()
            .unwrap();
        written.push((name, Map::open(&world.objects, name).await.unwrap(), topic));
        world.log.name_streams(&[name.to_owned()]).await;
        world
            .log
            .append_to(name, &[StreamId::of_name(name)])
            .await
            .unwrap();
        Cursors::of(&world.objects)
            .move_to(name, Position::FIRST, CursorCondition::Always)
            .await
            .unwrap();
    }
    kafka.join_consumers("open", "hidden").await;
    world
        .log
        .append_to("hidden", &NAMES.map(StreamId::of_name))
        .await
        .unwrap();
    world.log.append("hidden").await.unwrap();
    let both = world.objects.transact(|txn| {
        written.iter().try_for_each(|(name, map, topic)| {
            txn.put(map, "k", *name);
            topic.send(txn, &TopicRecord::new("k", *name))
        })
    });
    both.await.unwrap();
    etcd.delete("a", "z").await;
    world
}

/// The answers to all queries that name nothing hidden, now and at every position.
async fn everything(world: &World, rights: &Rights) -> String {
    let mut all = vec![
        json!(list!(world, rights, timeline, {"housekeeping": true})),
        json!(list!(world, rights, streams, {"all": true})),
    ];
    for at in (0..=world.last_position().await).map(Some).chain([None]) {
        let query = json!({"at": at, "position": at.unwrap_or(0), "group": "open", "lease": "1"});
        all.extend([
            json!(ask!(world, rights, position, query).ok()),
            json!(ask!(world, rights, keyspaces, query).ok()),
            json!(ask!(world, rights, keys, query).ok()),
            json!(ask!(world, rights, leases, query).ok()),
            json!(ask!(world, rights, lease, query).ok()),
            json!(ask!(world, rights, locks, query).ok()),
            json!(ask!(world, rights, locks, {"at": at, "keyspace": "etcd"}).ok()),
            json!(ask!(world, rights, topics, query).ok()),
            json!(ask!(world, rights, groups, query).ok()),
            json!(ask!(world, rights, group, query).ok()),
        ]);
    }
    json!(all).to_string()
}

/// The grants are newer than all the data.
#[tokio::test(start_paused = true)]
async fn a_user_sees_only_what_was_granted_at_any_position() {
    let world = filled_world().await;
    let at = ask!(world, timeline, {}).items[1].position;
    world
        .user(
            "u",
            &[Key, ResourceKind::Topic, Group, Object, Stream].map(|it| allow(Read, it, "open")),
        )
        .await;
    let user = &world
        .user(
            "u",
            &[Grant {
                effect: Effect::Deny,
                ..allow(Read, Key, "open/z/h")
            }],
        )
        .await;

    assert!(!everything(&world, user).await.contains("hidden"));
    assert_eq!(
        lines(&list!(world, user, timeline, {}))[..5],
        [
            "applied etcd: delete open/2, was open (revision 6)",
            "applied etcd: delete open/z/open, was open (revision 6)",
            "applied open: put k = open",
            "applied kafka: produce open k = open (partition 0, offset 1)",
            "applied kafka: change members open",
        ]
    );
    let first = ask!(world, user, keys, {"at": at, "limit": 1}).unwrap();
    assert_eq!(
        decode_cursor(first.next.as_deref()),
        Ok(Some("open/z/open".to_owned()))
    );
    assert_eq!(
        texts(&list!(world, user, leases, {"at": at}), |it| it
            .keys
            .first()),
        "open/2"
    );
    assert_eq!(list!(world, user, groups, {})[0].lag, Some(2));
    assert_eq!(list!(world, user, streams, {}).len(), 4);
    assert_eq!(
        ask!(world, user, topic, {"topic": "open"})
            .unwrap()
            .settings,
        None
    );
    assert_eq!(
        ask!(world, user, lease, {"lease": "1", "at": at}),
        Err(NotFound("lease"))
    );
    for name in ["hidden", "missing"] {
        assert_eq!(ask!(world, user, topic, {"topic": name}), Err(Forbidden));
        assert_eq!(ask!(world, user, records, {"topic": name}), Err(Forbidden));
        assert_eq!(ask!(world, user, groups, {"topic": name}), Err(Forbidden));
        assert_eq!(ask!(world, user, group, {"group": name}), Err(Forbidden));
        assert_eq!(ask!(world, user, keys, {"keyspace": name}), Err(Forbidden));
        assert_eq!(
            ask!(world, user, key, {"key": format!("{name}/1")}),
            Err(Forbidden)
        );
    }
}

/// AUTH-32, AUTH-34, and the limits of certificates.
#[tokio::test(start_paused = true)]
async fn no_right_gives_more_than_at_a_front_end() {
    let world = filled_world().await;
    let user = &world
        .user(
            "mallory",
            &[
                allow(Describe, ResourceKind::Topic, ""),
                allow(Read, Stream, ""),
            ],
        )
        .await;
    let (_, caller) = world
        .cluster
        .connect_limited(Role::Reader, vec!["kafka/open".to_owned()]);
    let member = &rights_of(Principal::Member(caller.into()), true);
    let stranger = &rights_of(Principal::Anonymous, true);

    let seen = lines(&list!(world, user, timeline, {}));
    assert_eq!(
        seen.iter()
            .filter(|it| !it.contains("create topic"))
            .count(),
        4,
        "{seen:?}"
    );
    assert_eq!(
        ask!(world, user, records, {"topic": "open"}),
        Err(Forbidden)
    );
    assert_eq!(list!(world, member, records, {"topic": "open"}).len(), 2);
    assert_eq!(
        ask!(world, member, records, {"topic": "hidden"}),
        Err(Forbidden)
    );
    assert_eq!(ask!(world, member, keys, {}), Err(Forbidden));
    assert_eq!(ask!(world, stranger, namespaces, {}), Err(Forbidden));
    let mut secrets = list!(world, timeline, {"housekeeping": true});
    secrets.retain(|it| it.kind == "secret");
    assert!(secrets.len() >= 2 && lines(&secrets).is_empty());
}

/// AUTH-14.
#[tokio::test(start_paused = true)]
async fn a_change_feed_needs_the_right_to_its_source() {
    let world = World::new();
    let map = Map::open(&world.objects, "m").await.unwrap();
    let kafka = KafkaClient::start(&world.log).await;
    kafka.create_feed("feed", "map:m").await;
    map.put("k", "hidden").await.unwrap();
    world.log.host().clock.sleep(Duration::from_secs(20)).await;
    let position = list!(world, records, {"topic": "feed"})[0].position;

    let user = &world
        .user("u", &[allow(Read, ResourceKind::Topic, "")])
        .await;
    assert!(!everything(&world, user).await.contains("hidden"));
    assert_eq!(
        ask!(world, user, records, {"topic": "feed"}),
        Err(Forbidden)
    );

    let user = &world.user("u", &[allow(Read, Object, "m")]).await;
    assert_eq!(list!(world, user, records, {"topic": "feed"}).len(), 1);
    assert!(ask!(world, user, position, {"position": position}).is_ok());
}

/// No call of etcd's API gives them a value that was never stored.
#[tokio::test(start_paused = true)]
async fn readers_of_some_keys_see_no_refused_value_and_no_empty_lease() {
    let world = World::new();
    let etcd = world.etcd().await;
    etcd.grant(1).await;
    etcd.put("open", "hidden", 2).await;
    let user = &world.user("u", &[allow(Read, Key, "open")]).await;

    assert_eq!(
        lines(&list!(world, user, timeline, {})),
        ["rejected etcd: put open"]
    );
    assert_eq!(
        (
            list!(world, user, leases, {}).len(),
            list!(world, leases, {}).len()
        ),
        (0, 1)
    );
}

/// A compaction is the way to be rid of a secret that was overwritten.
#[tokio::test(start_paused = true)]
async fn readers_of_keys_see_no_compacted_value_at_any_moment() {
    let world = World::new();
    let etcd = world.etcd().await;
    for value in ["hidden", "second", "third"] {
        etcd.put("open", value, 0).await;
    }
    etcd.call("kv/compaction", json!({"revision": 3})).await;
    let user = &world.user("u", &[allow(Read, Key, "open")]).await;

    let mut seen = everything(&world, user).await;
    for at in 0..=world.last_position().await {
        let history = ask!(world, user, key, {"at": at, "key": "open"});
        seen += &json!(history.ok()).to_string();
    }

    assert!(!seen.contains("hidden"));
    let timeline = json!(list!(world, user, timeline, {})).to_string();
    assert_eq!(timeline.matches("\"second\"").count(), 2, "{timeline}");
    assert!(
        json!(list!(world, timeline, {}))
            .to_string()
            .contains("hidden")
    );
}

/// Deleting records is the way to be rid of a secret that was sent by mistake.
#[tokio::test(start_paused = true)]
async fn readers_of_a_topic_see_no_deleted_record_at_any_moment() {
    let world = World::new();
    let mut kafka = KafkaClient::start(&world.log).await;
    kafka.create("open", 1).await;
    kafka.produce("open", 0, &["hidden"]).await;
    kafka.produce("open", 0, &["hidden", "third"]).await;
    kafka.delete_records("open", 2).await;
    let grant = allow(Read, ResourceKind::Topic, "open");
    let user = &world.user("u", &[grant]).await;

    let mut past = String::new();
    for at in 0..=world.last_position().await {
        let records = ask!(world, user, records, {"at": at, "topic": "open"});
        past += &json!(records.ok()).to_string();
    }

    for seen in [everything(&world, user).await, past] {
        assert!(seen.contains("third") && !seen.contains("hidden"), "{seen}");
    }
    let unlimited = json!(list!(world, timeline, {})).to_string();
    assert!(unlimited.contains("hidden"));
}
