//! Clients that outlive a restore, and return with numbers from the lost part of the log.

use std::io::{BufRead, BufReader};

use serde_json::{Value, json};

use crate::etcd::{self, Frontend};
use crate::kafka::Connection;
use crate::mirror::Copier;
use crate::support::Cluster;
use crate::support::fleet::Fleet;
use crate::support::load::Wait;

const ETCD_PORT: u16 = 7001;
const KAFKA_PORT: u16 = 7002;

/// ETCD-16. Regression: a watcher got 5 of 25 changes, and no error.
#[test]
fn a_watcher_notices_each_restore_of_the_same_backup() {
    let mut fleet = Fleet::new();
    let address = start(&mut fleet, &["--new-cluster"]);
    let saved = put(&address, 5);
    back_up(&fleet);
    let mut seen = put(&address, 20);

    for _ in 0..2 {
        restore(&mut fleet);
        let found = etcd::ask(&address, "/v3/kv/range", &json!({"key": "Zm9v"}));
        let newest = put(&address, 25);

        assert_eq!(found["kvs"][0]["mod_revision"], saved.to_string());
        assert!(is_compacted(&address, seen + 1));
        seen = newest - 1;
    }

    // A repetition of the last steps spares the history of a keyspace that is in use.
    let repeat = ["cluster", "restore", &fleet.path("backup")];
    let servers = ["--layout", "a:1", "--sequencer", "a:2", "--chain", "a:3"];
    fleet
        .run(1, &[&repeat[..], &servers].concat())
        .refused(4, &["last steps"]);
    assert!(!is_compacted(&address, seen + 1));
}

/// ETCD-16.
#[test]
fn a_watcher_notices_the_import_of_a_snapshot() {
    let mut fleet = Fleet::new();
    let address = start(&mut fleet, &["--new-cluster"]);
    let file = fleet.path("snapshot.db");
    put(&address, 5);
    etcd::save_snapshot(&address, &file);
    let seen = put(&address, 20);

    fleet.wipe(1);
    start(&mut fleet, &["--new-cluster"]);
    fleet
        .run(1, &["etcd", "--import", &file, "--min-revision=2"])
        .done();
    put(&address, 25);

    assert!(is_compacted(&address, seen + 1));
    let found = etcd::ask(&address, "/v3/kv/range", &json!({"key": "Zm9v"}));
    assert_eq!(found["kvs"][0]["version"], "30");
}

/// ETCD-16.
#[tokio::test]
async fn a_watcher_notices_the_promotion_of_a_mirror_that_lags() {
    let [source, mirror] = [(); 2].map(|()| Cluster::machines());
    let original = Frontend::start(&source);
    put(&original.address, 5);
    let copier = Copier::start(&source, &mirror);
    let has_keyspace = || mirror.run(&["object", "list"]).out.contains("etcd");
    Wait::until("the mirror has the keyspace", has_keyspace).await;
    drop(copier);
    let seen = put(&original.address, 20);
    let promoted = Frontend::start(&mirror);
    let is_early_watch_compacted = watch(&promoted.address, seen + 1);

    mirror
        .run(&["cluster", "promote", "--force-lose-data"])
        .done();
    put(&promoted.address, 30);

    assert!(is_compacted(&promoted.address, seen + 1));
    assert!(is_early_watch_compacted());
}

/// Regression: the follower waited for its position, and missed all new records below it.
#[test]
fn lost_leases_offsets_and_positions_are_refused() {
    let mut fleet = Fleet::new();
    let address = start(&mut fleet, &["--new-cluster"]);
    let kafka = fleet.port(1, KAFKA_PORT);
    Connection::open(&kafka).create_topic();
    back_up(&fleet);
    Connection::open(&kafka).produce_at(0);
    let lease = etcd::ask(&address, "/v3/lease/grant", &json!({"TTL": 3_600}));

    restore(&mut fleet);

    let found = etcd::ask(
        &address,
        "/v3/lease/timetolive",
        &json!({"ID": lease["ID"]}),
    );
    assert_eq!(found["TTL"], "-1");
    let out_of_range = [0, 1];
    assert_eq!(Connection::open(&kafka).fetch(1)[19..21], out_of_range);
    let follow = "GET /v1/log/follow HTTP/1.0\r\nLast-Event-ID: 100000";
    let status = BufReader::new(etcd::send(&address, follow, ""))
        .lines()
        .next();
    assert_eq!(status.unwrap().unwrap(), "HTTP/1.0 409 Conflict");
}

/// Starts the machine, and returns the address for etcd's clients.
fn start(fleet: &mut Fleet, flags: &[&str]) -> String {
    let [etcd, kafka] = [ETCD_PORT, KAFKA_PORT].map(|port| fleet.port(1, port));
    fleet.start(1, &[&["--etcd", &etcd, "--kafka", &kafka], flags].concat());
    etcd
}

fn back_up(fleet: &Fleet) {
    fleet
        .run(1, &["cluster", "backup", &fleet.path("backup")])
        .done();
}

fn restore(fleet: &mut Fleet) {
    fleet.wipe(1);
    let backup = fleet.path("backup");
    start(fleet, &["--restore", &backup]);
}

/// Changes the key `count` times, and returns the last revision.
fn put(address: &str, count: usize) -> i64 {
    let revisions = (0..count).map(|_| {
        let answer = etcd::ask(address, "/v3/kv/put", &json!({"key": "Zm9v"}));
        answer["header"]["revision"]
            .as_str()
            .unwrap()
            .parse()
            .unwrap()
    });
    revisions.max().unwrap()
}

fn is_compacted(address: &str, revision: i64) -> bool {
    watch(address, revision)()
}

/// Creates a watch of the key from `revision`. The result waits for its next answer, and returns
/// true if that is a compaction, not an event.
fn watch(address: &str, revision: i64) -> impl FnOnce() -> bool + use<> {
    let request = json!({"create_request": {"key": "Zm9v", "start_revision": revision}});
    let stream = etcd::send(address, "POST /v3/watch HTTP/1.0", &request.to_string());
    let mut answers = BufReader::new(stream)
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(&line.unwrap()).ok());
    assert_eq!(answers.next().unwrap()["result"]["created"], true);
    move || answers.next().unwrap()["result"]["compact_revision"].is_string()
}
