//! Bit rot on the disk of a real process: it is detected, located, and repaired from the other
//! replica.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::support::{Cluster, Ran, SMALL, run};
use serde_json::Value;

pub(crate) fn filled() -> Cluster {
    let dev = Cluster::separate(&SMALL);
    let append = ["log", "append", "--stream", "s", "--lines", "-"];
    // More than one batch, since the last one of a file is accepted whole or not at all.
    for batch in [0..200, 200..300] {
        let lines = batch.fold(String::new(), |text, number| {
            text + &format!("line {number} {}\n", "x".repeat(number % 90))
        });
        dev.feed(&append, lines.as_bytes()).done();
    }
    dev
}

fn dir_of(dev: &Cluster, name: &str) -> PathBuf {
    let listed = dev.processes();
    let entry = listed.iter().find(|entry| entry["name"] == name).unwrap();
    PathBuf::from(entry["dir"].as_str().unwrap())
}

/// Flips one bit of the record that begins with `text`, in the files of a unit.
pub(crate) fn flip(dev: &Cluster, unit: &str, text: &str) {
    flip_before(&dir_of(dev, unit), text, 0);
}

/// Like [`flip`], `back` bytes before `text`: in the record's head.
pub(crate) fn flip_before(unit: &Path, text: &str, back: usize) {
    use std::os::unix::fs::FileExt;
    for entry in fs::read_dir(unit).unwrap() {
        let path = entry.unwrap().path();
        let bytes = fs::read(&path).unwrap();
        let found = bytes
            .windows(text.len())
            .position(|window| window == text.as_bytes());
        if let Some(at) = found.map(|at| at - back) {
            let file = fs::OpenOptions::new().write(true).open(&path).unwrap();
            file.write_at(&[bytes[at] ^ 4], at as u64).unwrap();
            file.sync_all().unwrap();
            return;
        }
    }
    panic!("{} does not hold `{text}`", unit.display());
}

/// Directories of the log units and layout servers.
fn dirs(dev: &Cluster) -> Vec<String> {
    let listed = dev.processes();
    let stores = listed.iter().filter(|entry| entry["role"] != "sequencer");
    stores
        .filter_map(|entry| Some(entry["dir"].as_str()?.to_owned()))
        .collect()
}

fn offline(dirs: &[String]) -> Ran {
    let mut args = vec!["cluster", "verify", "-o", "json", "--dirs"];
    args.extend(dirs.iter().map(String::as_str));
    run(&args)
}

fn contents(dirs: &[String]) -> BTreeMap<PathBuf, Vec<u8>> {
    let files = dirs
        .iter()
        .flat_map(|dir| fs::read_dir(dir).unwrap())
        .map(|entry| entry.unwrap().path());
    files
        .filter(|path| path.is_file())
        .map(|path| {
            let bytes = fs::read(&path).unwrap();
            (path, bytes)
        })
        .collect()
}

fn damaged(found: &Value) -> Vec<(&str, u64)> {
    let units = found["damaged"].as_array().unwrap().iter();
    let each = |unit: &'_ Value| unit["positions"].as_u64().unwrap();
    units
        .map(|unit| (unit["unit"].as_str().unwrap(), each(unit)))
        .collect()
}

/// K1: `cluster verify` finds damage under a running unit and exits with 10. After a repair it
/// finds none.
#[test]
fn damage_under_a_running_unit_is_found_and_repaired() {
    let dev = filled();
    flip(&dev, "unit-1", "line 150 ");
    let verify = ["cluster", "verify", "-o", "json"];
    let found = dev.run(&verify);
    assert_eq!(found.code, 10, "{found:?}");
    let json: Value = serde_json::from_str(found.out.lines().next().unwrap()).unwrap();
    assert_eq!(json["checked"], 300);
    assert_eq!(json["violations"], Value::Array(vec![]));
    assert_eq!(damaged(&json), [("unit-1", 1)]);
    assert_eq!(json["damaged"][0]["spans"][0]["start"], 150);

    let repaired = dev.run(&["cluster", "repair", "-o", "json"]).done().json();
    assert_eq!(repaired["lost"], Value::Array(vec![]));
    let found = dev.run(&verify).done().json();
    assert_eq!(found["damaged"], Value::Array(vec![]));
    assert_eq!(
        (&found["checked"], &found["streams"]),
        (&300.into(), &1.into())
    );
}

/// RECOVERY-4. Regression: the record became junk, and the cluster's health was ok.
#[test]
fn a_record_whose_head_is_damaged_on_all_units_is_reported_as_lost() {
    let mut dev = filled();
    assert_eq!(dev.interrupt(), 0);
    for unit in ["unit-1", "unit-2"] {
        flip_before(&dir_of(&dev, unit), "line 150 ", 8);
    }
    dev.start_again();

    let status = dev.run(&["cluster", "status", "-o", "json"]).json();
    let issues = status["issues"].as_array().unwrap();
    let lost = issues
        .iter()
        .find(|issue| issue["code"] == "lost")
        .unwrap_or_else(|| panic!("{status}"))
        .to_string();
    assert!(lost.contains("lost records in 150.."), "{lost}");
    let read = dev.run(&["log", "read", "151..152", "--raw"]).done();
    assert!(read.out.starts_with("line 151 "), "{read:?}");
}

/// K2: the directories of a stopped cluster are compared without changing a byte; those of a
/// running one are refused. The damage found is repaired from the other replica after the next
/// start.
#[test]
fn a_stopped_cluster_is_verified_and_repaired_after_its_next_start() {
    let mut dev = filled();
    let dirs = dirs(&dev);
    assert_eq!(dirs.len(), 3);
    offline(&dirs).refused(1, &["in use"]);
    assert_eq!(dev.interrupt(), 0);

    let before = contents(&dirs);
    let found = offline(&dirs).done().json();
    assert_eq!(
        (&found["checked"], &found["streams"]),
        (&300.into(), &1.into())
    );
    assert_eq!(found["violations"], Value::Array(vec![]));
    let units: Vec<String> = dirs
        .iter()
        .filter(|dir| dir.contains("unit"))
        .cloned()
        .collect();
    assert_eq!(offline(&units).done().json()["checked"], 300);
    offline(&[dev.file("layout-1")]).refused(2, &["no directory is a log unit's"]);
    assert!(contents(&dirs) == before, "something was written");

    for text in ["line 40 ", "line 199 "] {
        flip(&dev, "unit-2", text);
    }
    let before = contents(&dirs);
    let found = offline(&dirs);
    assert_eq!(found.code, 10, "{found:?}");
    assert!(contents(&dirs) == before, "something was written");

    dev.start_again();
    dev.run(&["cluster", "repair"]).done();
    let found = dev.run(&["cluster", "verify", "-o", "json"]).done().json();
    assert_eq!(found["checked"], 300);
    let read = dev.run(&["log", "read", "40", "--raw"]).done();
    assert!(read.out.starts_with("line 40 "), "{read:?}");
    assert_eq!(dev.interrupt(), 0);
    offline(&dirs).done();
}

/// Replaces the directory `to` of a cluster by a copy of `from`.
fn copy_over(dev: &Cluster, from: &str, to: &str) {
    let _ = fs::remove_dir_all(dev.file(to));
    let paths = [dev.file(from), dev.file(to)];
    let copied = Command::new("cp").arg("-r").args(paths).status();
    assert!(copied.unwrap().success());
}

/// A stopped cluster with 301 records. `old-1` and `old-2` are its units before the last one.
fn with_old_copies() -> Cluster {
    with_copies_before(filled(), &[&["log", "append", "the last"]])
}

/// Stops `dev` after `commands`. `old-1` and `old-2` are its units before those.
fn with_copies_before(mut dev: Cluster, commands: &[&[&str]]) -> Cluster {
    assert_eq!(dev.interrupt(), 0);
    copy_over(&dev, "unit-1", "old-1");
    copy_over(&dev, "unit-2", "old-2");
    dev.start_again();
    for command in commands {
        dev.run(command).done();
    }
    assert_eq!(dev.interrupt(), 0);
    dev
}

/// U13. Regression: an old first unit was a violation, with the advice to replace the other one;
/// and if all were old, nothing was reported.
#[test]
fn old_directories_of_a_stopped_cluster_are_reported_as_damaged() {
    let dev = with_old_copies();
    for (number, lost) in [(1, 0), (2, 1)] {
        copy_over(&dev, &format!("old-{number}"), &format!("unit-{number}"));

        let ran = offline(&dirs(&dev));

        assert_eq!(ran.code, 10, "{ran:?}");
        let found: Value = serde_json::from_str(ran.out.lines().next().unwrap()).unwrap();
        assert_eq!(found["violations"], Value::Array(vec![]));
        assert_eq!(damaged(&found).len(), number);
        assert_eq!(found["damaged"][0]["spans"][0]["start"], 300);
        assert_eq!(found["lost"].as_array().unwrap().len(), lost);
    }
}

/// Starts `dev` on its old directories, and then the removed `unit-2` on its new one. Returns its
/// address.
fn lose_and_find(dev: &mut Cluster) -> String {
    copy_over(dev, "unit-2", "new-2");
    copy_over(dev, "old-1", "unit-1");
    copy_over(dev, "old-2", "unit-2");
    dev.start_again();
    dev.run(&["cluster", "repair"]).done();

    let remove = ["cluster", "remove", "unit", "unit-2", "--now"];
    dev.run(&remove).done();
    dev.tell("stop", "unit-2", &[]).done();
    copy_over(dev, "new-2", "unit-2");
    dev.tell("restart", "unit-2", &[]).done();
    dev.address("unit-2")
}

/// Regression: the roll-back left its map unreadable, and the removal hit a map that was in use
/// again.
#[test]
fn lost_roll_backs_and_removals_are_not_appended_again() {
    let dev = filled();
    dev.run(&["kv", "put", "a", "1"]).done();
    dev.run(&["kv", "put", "b", "2", "--map", "old"]).done();
    let lost: [&[&str]; 4] = [
        // It begins like a record of an object.
        &["log", "append", "--stream", "s", "\x01\x06abc"],
        &["object", "roll-back", "default", "--to", "300"],
        &["object", "remove", "old"],
        &["kv", "put", "c", "3"],
    ];
    let mut dev = with_copies_before(dev, &lost);
    let reset = [
        "cluster",
        "reset-unit",
        &lose_and_find(&mut dev),
        "--append",
    ];

    dev.run(&reset).refused(4, &["not emptied: 5 others"]);

    for (key, map, value) in [
        ("a", "default", "1\n"),
        ("b", "old", "2\n"),
        ("c", "default", "3\n"),
    ] {
        assert_eq!(dev.run(&["kv", "get", key, "--map", map]).done().out, value);
    }
    dev.run(&[&reset[..3], &["--force-lose-data"]].concat())
        .done();
}

/// The advice for `lost`: a newer directory that turns up later has its records appended again.
#[test]
fn lost_records_are_appended_again_from_a_newer_directory() {
    let mut dev = with_old_copies();
    let address = lose_and_find(&mut dev);
    let plan = |flag| {
        dev.run(&["cluster", "reset-unit", &address, "--plan", flag])
            .done()
            .out
    };
    assert!(plan("--force-lose-data").contains("the log lacks, at 300..301"));
    dev.run(&["cluster", "reset-unit", &address, "--append"])
        .done();

    assert!(plan("--append").contains("without a loss"));
    let read = dev.run(&["log", "read", "301..", "--raw"]).done();
    assert_eq!(read.out, "the last\n");
}

/// Regression: records that a new unit had copied, before it was listed for them, were a violation.
#[test]
fn a_cluster_that_was_stopped_while_it_healed_has_no_violation() {
    let mut dev = Cluster::separate(&[&SMALL[..9], &["1"]].concat());
    dev.run(&["log", "append", "--stream", "s", "one"]).done();
    dev.run(&["cluster", "replace", "unit-1", "unit-3", "--wait"])
        .done();
    assert_eq!(dev.interrupt(), 0);
    let files = contents(&[dev.file("layout-1")]).into_keys();
    let is_layout = |path: &PathBuf| path.to_string_lossy().contains("/decided-");
    // Back to term 1, in which the unit joined.
    for later in files.filter(is_layout).skip(2) {
        fs::remove_file(later).unwrap();
    }

    offline(&dirs(&dev)).done();
}

/// Regression: the cursor passed the record, and the command succeeded.
#[test]
fn a_follower_stops_before_a_record_that_no_unit_can_read() {
    let dev = filled();
    for unit in ["unit-1", "unit-2"] {
        flip(&dev, unit, "line 150 ");
    }
    let follow = ["log", "follow", "--from", "149", "--count", "2", "--raw"];

    let ran = dev.run(&[&follow[..], &["--cursor", "c"]].concat());

    assert_eq!((ran.code, ran.out.lines().count()), (10, 1), "{ran:?}");
    assert!(ran.err.contains("position 150"), "{ran:?}");
    let cursors = dev.run(&["cursor", "list", "-o", "json"]).done().json();
    assert_eq!(cursors["position"], 150, "{cursors}");
}
