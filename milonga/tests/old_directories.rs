//! Machines that come back with less than the cluster has: after a reboot, or from an old copy of
//! their directory (6.8b, 6.11).

use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::etcd;
use crate::releases::unpack_machine;
use crate::support::fleet::Fleet;
use crate::support::load::Wait;
use crate::support::{golden, run};

/// HISTORY-1, HISTORY-3. Regression: its records replaced those of the cluster on all machines.
#[tokio::test]
async fn a_machine_that_went_on_from_an_old_copy_is_set_aside() {
    let mut fleet = Fleet::new();
    start(&mut fleet, 1, &["--new-cluster"]);
    fleet.run(1, &["log", "append", "first"]).done();
    fork(&mut fleet, 0);

    fleet.signal(2, Signal::CONT);
    Wait::until("it is named even without a majority", || {
        let status = fleet.run(2, &["cluster", "status", "--deadline=2s"]);
        status
            .out
            .contains(&format!("other-history: {}", fleet.address(1)))
    })
    .await;
    check_set_aside(&mut fleet).await;
    let saved = fleet.path("saved");
    start(&mut fleet, 4, &["--restore", &saved]);
    assert_eq!(count_keys(&fleet, 4), [0, 60]);
    fleet.stop(4, Signal::KILL);

    for machine in [2, 3] {
        fleet.wipe(machine);
        let token = fleet.token(1);
        start(&mut fleet, machine, &["--join", &token]);
        fleet.check(machine);
        assert_eq!(count_keys(&fleet, machine), [100, 0]);
    }
}

/// The same from a first layout without a digest, and with a higher term than the cluster has.
/// LEVEL-1: the start raises the level to 2, and only an admin raises it further.
#[tokio::test]
async fn a_cluster_of_the_first_release_is_raised_at_its_start_and_protected() {
    let mut fleet = Fleet::new();
    unpack_machine(&fleet, &golden::folder().join("0.3.0"));
    start(&mut fleet, 1, &[]);
    let started = fleet.run(1, &["cluster", "status", "-o", "json"]).json();
    assert_eq!(started["feature_level"], 2);
    fleet.run(1, &["cluster", "set", "writes=chain"]).done();
    fork(&mut fleet, 20);

    check_set_aside(&mut fleet).await;

    Wait::until("no old front end is listed", || {
        subjects(&fleet, "advice", "upgrade-ready").len() == 1
    })
    .await;
    fleet.stop(3, Signal::TERM);
    fleet
        .run(2, &["cluster", "upgrade"])
        .refused(4, &["start or remove node-3"]);
    assert_eq!(status(&fleet)["feature_level"], 2);
    start(&mut fleet, 3, &[]);
    fleet.run(2, &["cluster", "upgrade"]).done();
    assert_eq!(status(&fleet)["feature_level"], 3);
    assert_eq!(count_keys(&fleet, 3), [100, 0]);
}

/// HISTORY-2: nothing but its records shows what the unit has served.
#[tokio::test]
async fn a_unit_of_another_history_stays_out_of_a_machine_with_the_right_layouts() {
    let mut fleet = Fleet::new();
    start(&mut fleet, 1, &["--new-cluster"]);
    fork(&mut fleet, 0);
    fleet.stop(1, Signal::KILL);
    let unit = fleet.dir(1).join("unit-1");
    replace(&unit, Path::new(&fleet.path("newest/unit-1")));
    replace(Path::new(&fleet.path("newest")), &fleet.dir(1));

    fleet.spawn(1, 1, &[]);
    signal_others(&mut fleet, Signal::CONT);

    Wait::until("the unit is named", || {
        subjects(&fleet, "issues", "set-aside") == ["node-1.unit-1"]
    })
    .await;
    fleet.run(2, &["cluster", "verify"]).done();
    let address = format!("{}/unit-1", fleet.address(1));
    fleet
        .run(2, &["cluster", "reset-unit", &address, "--force-lose-data"])
        .done();
    fleet.await_ready(1);
    assert_eq!(count_keys(&fleet, 2), [100, 0]);
}

/// PLACE-6: its unit has had another identity since the copy.
#[test]
fn an_old_copy_of_the_same_history_catches_up_without_a_second_unit() {
    let mut fleet = Fleet::of(3);
    let copy = fleet.path("copy");
    fleet.stop(3, Signal::TERM);
    replace(&fleet.dir(3), Path::new(&copy));
    fleet.start(3, &[]);
    fleet.run(3, &["log", "append", "second"]).done();
    fleet.stop(3, Signal::KILL);

    replace(Path::new(&copy), &fleet.dir(3));
    fleet.start(3, &[]);

    fleet.check(3);
    assert!(!fleet.dir(3).join("unit-2").exists());
}

/// PLACE-6. Regression: it got an empty unit beside its own copy, and filled its disk.
#[test]
fn a_machine_returns_with_its_records_while_another_one_is_dead() {
    let mut fleet = Fleet::of(3);
    fleet.check(1);
    fleet.stop(3, Signal::KILL);
    fleet.run(1, &["log", "append", "second"]).done();
    fleet.stop(1, Signal::KILL);

    fleet.start(3, &[]);

    fleet.run(3, &["log", "append", "third"]).done();
    let terms = fleet.run(3, &["cluster", "layouts", "-o", "json"]).done();
    assert!(
        terms
            .out
            .contains("node-3.unit-1 answers again, and keeps its records"),
        "{terms:?}"
    );
    assert!(!fleet.dir(3).join("unit-2").exists());
}

/// Copies the only machine, and makes a cluster of three with 100 keys. Then the others are frozen,
/// and the first starts from the copy, takes 60 keys and makes so many further `terms`.
fn fork(fleet: &mut Fleet, terms: usize) {
    let copy = fleet.path("copy");
    fleet.stop(1, Signal::TERM);
    replace(&fleet.dir(1), Path::new(&copy));
    start(fleet, 1, &[]);
    for machine in [2, 3] {
        let token = fleet.token(1);
        start(fleet, machine, &["--join", &token]);
    }
    put_keys(fleet, "good", 100);
    fleet.run(2, &["cluster", "status", "--wait"]).done();

    fleet.stop(1, Signal::KILL);
    fleet.run(2, &["log", "append", "meanwhile"]).done();
    signal_others(fleet, Signal::STOP);
    replace(&fleet.dir(1), Path::new(&fleet.path("newest")));
    replace(Path::new(&copy), &fleet.dir(1));
    start(fleet, 1, &[]);
    put_keys(fleet, "fork", 60);
    for _ in 0..terms {
        fleet.run(1, &["cluster", "rebuild-sequencer"]).done();
    }
}

/// Ends the freeze of [`fork`], and follows the advice of the status.
async fn check_set_aside(fleet: &mut Fleet) {
    let folder = fleet.dir(1).join("set-aside");
    signal_others(fleet, Signal::CONT);
    Wait::until("the data is set aside", || folder.join("1/layout").exists()).await;
    Wait::until("the machine is named", || {
        subjects(fleet, "issues", "other-history") == ["node-1"]
    })
    .await;

    let [layout, unit] =
        ["layout", "unit-1"].map(|name| fleet.path(&format!("1/set-aside/1/{name}")));
    run(&[
        "cluster",
        "backup",
        &fleet.path("saved"),
        "--dirs",
        &layout,
        &unit,
    ])
    .done();
    std::fs::remove_dir_all(folder).unwrap();

    fleet.check(2);
    Wait::until("its front end listens", || {
        std::net::TcpStream::connect(fleet.port(1, 2379)).is_ok()
    })
    .await;
    for machine in 1..=3 {
        assert_eq!(count_keys(fleet, machine), [100, 0]);
    }
}

fn start(fleet: &mut Fleet, machine: usize, flags: &[&str]) {
    let etcd = fleet.port(machine, 2379);
    fleet.start(machine, &[&["--etcd", &etcd], flags].concat());
}

fn signal_others(fleet: &mut Fleet, signal: Signal) {
    fleet.signal(2, signal);
    fleet.signal(3, signal);
}

/// Makes the directory `to` a copy of `from`.
pub(crate) fn replace(from: &Path, to: &Path) {
    let _ = std::fs::remove_dir_all(to);
    let copied = Command::new("cp").arg("-a").args([from, to]).status();
    assert!(copied.unwrap().success());
}

/// Any four letters or digits are base64.
fn put_keys(fleet: &Fleet, prefix: &str, count: usize) {
    for number in 0..count {
        let key = json!({"key": format!("{prefix}{number:04}")});
        let answer = etcd::ask(&fleet.port(1, 2379), "/v3/kv/put", &key);
        assert!(answer["header"].is_object(), "{answer}");
    }
}

/// The numbers of the cluster's keys, and of those of the other history.
fn count_keys(fleet: &Fleet, machine: usize) -> [usize; 2] {
    ["good", "fork"].map(|prefix| {
        let range = json!({"key": prefix, "range_end": format!("{prefix}////")});
        let mut answers =
            (0..100).map(|_| etcd::ask(&fleet.port(machine, 2379), "/v3/kv/range", &range));
        let answer = answers.find(|answer| answer["header"].is_object()).unwrap();
        answer["kvs"].as_array().map_or(0, Vec::len)
    })
}

fn status(fleet: &Fleet) -> Value {
    fleet.run(2, &["cluster", "status", "-o", "json"]).json()
}

/// The subjects of the entries with `code` in a `list` of the status.
fn subjects(fleet: &Fleet, list: &str, code: &str) -> Vec<Value> {
    let status = status(fleet);
    let entries = status[list].as_array().unwrap().iter();
    entries
        .filter(|it| it["code"] == code)
        .map(|it| it["subject"].clone())
        .collect()
}
