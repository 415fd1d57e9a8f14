//! Every full disk has a way out. Each test fills the disks of three machines with one kind of
//! data, follows the advice of the status, and sees writes return. They need root.

use std::fmt::Display;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use futures_util::future::join_all;
use milonga_client::{Log, SpaceClass};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::retention::FullDisk;
use milonga_objects::users::{PolicyChange, Users};
use milonga_objects::{Cursors, Map, Objects, Queue, Register, Set};
use milonga_store::{Topic, TopicRecord};
use milonga_wire::{Position, StreamId};
use serde_json::{Value, json};

use crate::etcd::ask;
use crate::kafka::Connection;
use crate::support::fleet::Fleet;
use crate::support::load::{Wait, connect};
use crate::support::volume::Volume;

const DISK_MEBIBYTES: u64 = 64;
const VALUES_PER_MEBIBYTE: usize = 4;
/// The prefix of the names of small things, and the number of those that are written at a time.
const FLOOD: &str = "flood-";
const WRITERS: usize = 64;

struct SmallCluster {
    objects: Objects,
    fleet: Fleet,
    volumes: Vec<Volume>,
}

impl SmallCluster {
    /// `None` if this user cannot have disks.
    fn start() -> Option<Self> {
        let mut fleet = Fleet::new();
        let mut volumes = vec![];
        for number in 1..=3 {
            let volume = Volume::new(DISK_MEBIBYTES)?;
            std::os::unix::fs::symlink(volume.dir(), fleet.dir(number)).unwrap();
            volumes.push(volume);
            let etcd = format!("--etcd={}", fleet.port(number, 2379));
            let kafka = format!("--kafka={}", fleet.port(number, 9092));
            let cluster = match number {
                1 => "--new-cluster".to_owned(),
                _ => format!("--join={}", fleet.token(1)),
            };
            fleet.start(number, &[&cluster, &etcd, &kafka]);
        }
        fleet.run(1, &["cluster", "status", "--wait"]).done();
        Some(Self {
            objects: Objects::new(&connect(&fleet.dir(1).join("milonga.toml"))),
            fleet,
            volumes,
        })
    }

    fn kafka(&self, machine: usize) -> Connection {
        Connection::open(&self.fleet.port(machine, 9092))
    }

    /// Calls etcd's API, and returns the revision.
    fn etcd(&self, path: &str, request: &Value) -> Result<Value, Value> {
        let answer = ask(&self.fleet.port(1, 2379), &format!("/v3/{path}"), request);
        answer.pointer("/header/revision").cloned().ok_or(answer)
    }

    fn put(&self, number: usize, lease: u64) -> Result<Value, Value> {
        let value = BASE64.encode(value(number));
        self.etcd(
            "kv/put",
            &json!({"key": key(number), "value": value, "lease": lease}),
        )
    }

    /// Deletes the first `count` keys, and compacts.
    fn delete_keys(&self, count: usize) {
        let range = json!({"key": key(0), "range_end": key(count)});
        let revision = self.etcd("kv/deleterange", &range).unwrap();
        self.etcd("kv/compaction", &json!({"revision": revision}))
            .unwrap();
    }

    async fn fill_topic(&self, setting: (&str, &str)) {
        self.kafka(1).create_topic_with("flood", 1, setting);
        let topic = Topic::open(&self.objects, "kafka", "flood").await;
        let topic = topic.unwrap().unwrap();
        fill(async |number| {
            let record = TopicRecord::new(key(number), value(number));
            self.objects.transact(|txn| topic.send(txn, &record)).await
        })
        .await;
    }

    /// Stores long names until puts are refused, too. One of the machines coordinates each name.
    fn fill_with_names(&self, store: impl Fn(&mut Connection, &str) -> bool) {
        let mut connections = [1, 2, 3].map(|machine| self.kafka(machine));
        let is_full = (0..10_000).any(|number| {
            let name = &value(number)[..32_000];
            !connections.iter_mut().any(|kafka| store(kafka, name)) && self.put(0, 0).is_err()
        });
        assert!(is_full);
    }

    /// The advice of the status for the stream whose name begins with `name`.
    async fn advice(&self, name: &str) -> String {
        let is_meant = |it: &&Value| {
            it["code"] != "trim-blocked" && it["subject"].as_str().unwrap().starts_with(name)
        };
        let wait = Wait::new();
        loop {
            let status = self.fleet.run(1, &["cluster", "status", "-o", "json"]);
            let advice = &status.json()["advice"];
            if let Some(found) = advice.as_array().unwrap().iter().find(is_meant) {
                return found["fix"].as_str().unwrap().to_owned();
            }
            // The status omits its advice while the units are slow.
            wait.again(&format!("{name} in {advice}")).await;
        }
    }

    /// The number of values that may remain by that advice.
    async fn advised_values(&self, name: &str) -> usize {
        let advice = self.advice(name).await;
        let (_, size) = advice.split_once("at most ").expect(&advice);
        let (mebibytes, _) = size.split_once('.').unwrap();
        mebibytes.parse::<usize>().unwrap() * VALUES_PER_MEBIBYTE
    }

    /// Runs the first command of each step of that advice.
    async fn run_advice(&self, name: &str) {
        for step in self
            .advice(name)
            .await
            .replace("SIZE", "10MiB")
            .replace("--age AGE", "--age 1s")
            .replace("AGE", "0s")
            .replace("PREFIX", FLOOD)
            .split("; then ")
        {
            let command = step.split('`').nth(1).unwrap();
            let arguments: Vec<_> = command.split(' ').skip(1).collect();
            self.fleet.run(1, &arguments).done();
        }
    }

    /// Waits until the disks have taken a tenth of their size in bulk, and a put.
    async fn await_writes(&self) {
        let wait = Wait::new();
        for number in 0..6 * VALUES_PER_MEBIBYTE {
            while let Err(error) = self.objects.log().append(value(number)).await {
                wait.again(&error.to_string()).await;
            }
        }
        Wait::until("a put", || self.put(0, 0).is_ok()).await;
    }
}

fn key(number: usize) -> String {
    BASE64.encode(format!("{number:04}"))
}

fn value(number: usize) -> String {
    format!("{number:04}").repeat((1 << 18) / VALUES_PER_MEBIBYTE)
}

/// Writes until the disks refuse it, and returns the number of writes.
async fn fill<T, E: Display>(write: impl AsyncFn(usize) -> Result<T, E>) -> usize {
    let mut number = 0;
    loop {
        let wait = Wait::new();
        while let Err(error) = write(number).await {
            let error = error.to_string();
            if ["is full", "space exceeded", "disk allows"]
                .iter()
                .any(|words| error.contains(words))
            {
                return number;
            }
            wait.again(&error).await;
        }
        number += 1;
    }
}

/// Like [`fill`] with many writers, which get long names.
async fn flood<T, E: Display>(write: impl AsyncFn(String) -> Result<T, E>) {
    let write = &write;
    let writers = (0..WRITERS)
        .map(|writer| fill(async move |number| write(flood_name(number * WRITERS + writer)).await));
    let count: usize = join_all(writers).await.iter().sum();
    assert!(count > 800, "{count}");
}

fn flood_name(number: usize) -> String {
    format!("{FLOOD}{number:0200}")
}

/// Regression: the feed was refused like a producer, so the keyspace kept all later history.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn puts_go_on_beside_a_change_feed_after_a_topic_has_filled_the_disks() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster
        .kafka(1)
        .create_topic_with("feed", 1, ("milonga.changes", "etcd:0001"));
    cluster.fill_topic(("retention.ms", "-1")).await;
    cluster.put(1, 0).unwrap();

    // More than the room for essential records. Puts at this rate may have to wait for a trim.
    for _ in 0..8 * VALUES_PER_MEBIBYTE {
        Wait::until("a put", || cluster.put(0, 0).is_ok()).await;
        cluster.delete_keys(0);
    }

    cluster.run_advice("kafka/flood").await;
    cluster.await_writes().await;
}

/// Regression: the snapshot of the other keys did not fit into the reserve.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn deleting_four_fifths_of_the_keys_frees_the_disks() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    let count = fill(async |number| cluster.put(number, 0)).await;

    cluster.delete_keys(count - count / 5);

    cluster.await_writes().await;
}

/// Regression: the deleted keys stayed in the snapshot, and useless deletions took the reserve.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn keys_without_values_are_freed_after_deletions_that_free_nothing() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    let long_key = |number| json!({"key": BASE64.encode(value(number))});
    let count = fill(async |number| cluster.etcd("kv/put", &long_key(number))).await;
    fill(async |_| cluster.etcd("kv/deleterange", &long_key(9_999))).await;

    cluster.delete_keys(count - cluster.advised_values("etcd").await);

    cluster.await_writes().await;
}

/// The keyspace keeps deleted values until the feed has their deletions.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn keys_with_a_change_feed_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster
        .kafka(1)
        .create_topic_with("feed", 1, ("milonga.changes", "etcd:000"));
    let count = fill(async |number| cluster.put(number, 0)).await;
    let kept = cluster.advised_values("etcd").await;

    cluster.delete_keys(1);
    cluster.delete_keys(count - kept);

    cluster.await_writes().await;
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_change_feed_of_all_keys_is_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster
        .kafka(1)
        .create_topic_with("feed", 1, ("milonga.changes", "etcd:"));
    let count = fill(async |number| cluster.put(number, 0)).await;
    let kept = cluster.advised_values("etcd").await;

    cluster.run_advice("kafka/feed").await;
    cluster.delete_keys(count - kept);

    cluster.await_writes().await;
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn the_history_of_a_leased_key_is_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster
        .etcd("lease/grant", &json!({"ID": 7, "TTL": 3_600}))
        .unwrap();
    fill(async |_| cluster.put(0, 7)).await;
    assert!(cluster.advice("etcd").await.contains("compact"));

    cluster.etcd("lease/revoke", &json!({"ID": 7})).unwrap();
    cluster.delete_keys(0);

    cluster.await_writes().await;
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_compacted_topic_is_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster.fill_topic(("cleanup.policy", "compact")).await;

    cluster.run_advice("kafka/flood").await;

    cluster.await_writes().await;
}

/// Regression: the deletion of a group was refused.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn committed_offsets_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster
        .kafka(1)
        .create_topic_with("t", 64, ("retention.ms", "-1"));
    let metadata = &value(0)[..4_000];
    // One of the machines is the coordinator.
    let commit = |group: &str| (1..=3).any(|at| cluster.kafka(at).commit(group, 64, metadata));
    let count = (0..10_000).take_while(|it| commit(&key(*it))).count();

    for number in cluster.advised_values("kafka").await..count {
        assert!((1..=3).any(|at| cluster.kafka(at).delete_group(&key(number))));
    }

    cluster.await_writes().await;
}

/// Regression: deleting such a group took as much space as it freed.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn groups_that_are_little_more_than_names_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster.kafka(1).create_topic();
    cluster.fill_with_names(|kafka, name| kafka.commit(name, 1, ""));

    cluster.run_advice("kafka").await;

    cluster.await_writes().await;
}

/// Regression: only the removal of all topics deleted them.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn transactional_ids_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster.fill_with_names(Connection::begin_producer);

    cluster.run_advice("kafka/transactions").await;

    cluster.await_writes().await;
}

/// Regression: the status did not name the cursor.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_stream_with_a_cursor_is_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster
        .fleet
        .run(1, &["log", "append", "--stream=clicks", "first"])
        .done();
    cluster
        .fleet
        .run(1, &["cursor", "set", "reader", "0", "--stream=clicks"])
        .done();
    let log = cluster.objects.log();
    let streams = [StreamId::of_name("clicks")];
    fill(async |number| log.append_to(value(number), &streams).await).await;

    cluster.run_advice("clicks").await;

    cluster.await_writes().await;
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn records_without_a_stream_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    fill(async |number| cluster.objects.log().append(value(number)).await).await;

    cluster.run_advice("milonga/no-stream").await;

    cluster.await_writes().await;
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_map_is_freed_wherever_it_keeps_its_values() {
    for from in ["1MiB", "4KiB"] {
        let Some(cluster) = SmallCluster::start() else {
            return;
        };
        let map = Map::open(&cluster.objects, "default").await.unwrap();
        cluster
            .fleet
            .run(1, &["kv", "values", "--in-log-from", from])
            .done();
        let count = fill(async |number| map.put(key(number), value(number)).await).await;

        for number in cluster.advised_values("default").await..count {
            map.delete(key(number)).await.unwrap();
        }

        cluster.await_writes().await;
    }
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_queue_is_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    let queue = Queue::open(&cluster.objects, "jobs").await.unwrap();
    let count = fill(async |number| queue.push(value(number)).await).await;

    for _ in cluster.advised_values("jobs").await..count {
        queue.pop().await.unwrap();
    }

    cluster.await_writes().await;
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_set_is_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    let set = Set::open(&cluster.objects, "seen").await.unwrap();
    flood(async |name| set.add(name.repeat(16)).await).await;

    cluster.run_advice("seen").await;

    cluster.await_writes().await;
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn share_groups_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    cluster.kafka(1).create_topic();
    cluster.fill_with_names(Connection::create_share_group);

    cluster.run_advice("kafka").await;

    cluster.await_writes().await;
}

/// Regression: the advice named three of them.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn many_small_objects_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    flood(async |name| {
        let register = Register::open(&cluster.objects, &name).await?;
        Ok::<_, Box<dyn std::error::Error>>(register.set(vec![1; 8 << 10]).await?)
    })
    .await;

    cluster.run_advice("objects").await;

    cluster.await_writes().await;
}

#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn many_small_streams_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    let log = cluster.objects.log();
    flood(async |name| {
        log.append_to(vec![1; 1 << 10], &[StreamId::of_name(&name)])
            .await
    })
    .await;

    cluster.run_advice("streams").await;

    cluster.await_writes().await;
}

/// R15.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn many_empty_objects_and_users_are_refused_before_they_fill_the_disks() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    let users = Users::of(&cluster.objects);
    flood(async |name| Register::open(&cluster.objects, &name).await).await;
    flood(async |name| users.change(PolicyChange::EnsureUser(name)).await).await;

    cluster.await_writes().await;

    let run = |line: &[&str]| cluster.fleet.run(1, line);
    run(&["kv", "put", "a", "1"]).refused(1, &["as many objects"]);
    run(&["object", "remove", "--prefix", FLOOD]).done();
    run(&["kv", "put", "a", "1"]).done();

    run(&["user", "add", "ann", "--no-password"]).refused(1, &["as many users"]);
    // The writers may have passed the limit together.
    for number in 0..2 * WRITERS {
        run(&["user", "remove", &flood_name(number)]).done();
    }
    run(&["user", "add", "ann", "--no-password"]).done();
}

/// R15.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn many_cursors_and_the_records_that_they_hold_are_freed() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    let cursors = Cursors::of(&cluster.objects);
    flood(async |name| {
        cursors
            .move_to(&name, Position::FIRST, CursorCondition::Always)
            .await
    })
    .await;
    cluster.await_writes().await;
    fill(async |number| cluster.objects.log().append(value(number)).await).await;

    cluster.run_advice("milonga/no-stream").await;

    cluster.await_writes().await;
}

/// R15. The snapshot that frees the keys has the leases, too.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn many_leases_without_keys_leave_room_to_free_the_keys() {
    let Some(cluster) = SmallCluster::start() else {
        return;
    };
    let address = cluster.fleet.port(1, 2379);
    let grant = || ask(&address, "/v3/lease/grant", &json!({"TTL": 86_400})).to_string();
    std::thread::scope(|scope| {
        for _ in 0..WRITERS {
            scope.spawn(|| assert!((0..5_000).any(|_| grant().contains("space exceeded"))));
        }
    });
    cluster.put(0, 0).unwrap();
    let count = fill(async |number| cluster.put(number, 0)).await;

    cluster.delete_keys(count - cluster.advised_values("etcd").await);

    cluster.await_writes().await;
}

/// Regression: units removed their spare files to make room for survivors, and lost the room.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_deletion_frees_disks_on_which_another_program_takes_all_free_space() {
    let Some(mut cluster) = SmallCluster::start() else {
        return;
    };
    let log = cluster.objects.log().clone();
    let write = async |log: &Log, number: usize| {
        let name = if number.is_multiple_of(10) {
            "kept"
        } else {
            "flood"
        };
        log.append_to(value(number), &[StreamId::of_name(name)])
            .await
    };
    fill(async |number| write(&log, number).await).await;

    let volumes = std::mem::take(&mut cluster.volumes);
    volumes.iter().for_each(Volume::take_all);
    let (stop, stopped) = mpsc::channel::<()>();
    let other_program = std::thread::spawn(move || {
        while stopped.recv_timeout(Duration::from_millis(1)) == Err(RecvTimeoutError::Timeout) {
            volumes.iter().for_each(Volume::take_all);
        }
        volumes
    });

    // As retention does, this leaves room for the deletion. A record that only some units have room
    // for could not be completed, and nothing behind it trimmed.
    let reserve = log.with_space(SpaceClass::Reserve);
    let room = async || FullDisk::find(&log).await.unwrap().unwrap().free_bytes;
    while room().await > 3 * value(1).len() as u64 {
        write(&reserve, 1).await.unwrap();
    }

    cluster.fleet.run(1, &["stream", "delete", "flood"]).done();

    cluster.await_writes().await;
    cluster.fleet.run(1, &["cluster", "verify"]).done();
    drop(stop);
    cluster.volumes = other_program.join().unwrap();
}
