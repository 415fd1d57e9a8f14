//! Outages of several log units on real processes. The simulator's scenario `outages` has the same
//! ones in many orders, and checks how long they last.

use std::process::Command;

use rustix::process::Signal;

use crate::support::field::Field;
use crate::support::{Cluster, Ran};

const ONE_CHAIN: [&str; 4] = ["--chains", "1", "--spares", "0"];

fn records(dev: &Cluster) -> Vec<String> {
    let read = dev.run(&["log", "read", "0..", "--raw"]).done();
    read.out.lines().map(str::to_owned).collect()
}

/// Appends as a writer, which changes no layout, and expects an unknown outcome.
fn stamp_of_append(dev: &Cluster, input: &[&str]) -> String {
    let append = ["-o", "json", "--deadline", "3s", "log", "append"];
    let unknown = dev.run_as("writer.toml", &[&append, input].concat());
    unknown.refused(6, &["--resume"]);
    unknown.json()["stamp"].as_str().unwrap().to_owned()
}

fn append_patiently(dev: &Cluster, record: &str) -> Ran {
    dev.run_as(
        "writer.toml",
        &["--deadline", "50s", "log", "append", record],
    )
    .done()
}

fn tell_all(dev: &Cluster, verb: &str, names: &[&str]) {
    for name in names {
        dev.tell(verb, name, &["--kill"]).done();
    }
}

/// H62: only the second of three lines survives. A paused unit completes no handshake, so the
/// writer reaches only the head.
#[tokio::test]
async fn a_resume_appends_exactly_the_lines_that_did_not_survive() {
    for writes in ["writes=parallel", "writes=chain"] {
        let field = Field::new(&[&ONE_CHAIN[..], &["--no-caretaker"]].concat());
        let dev = &field.dev;
        dev.run(&["cluster", "set", writes]).done();
        let input = dev.file("input");
        std::fs::write(&input, "a\nb\nc\n").unwrap();
        let signal = |signal| ["unit-2", "unit-3"].map(|unit| dev.signal(unit, signal));
        signal(Signal::STOP);
        let stamp = stamp_of_append(dev, &["--lines", &input]);
        signal(Signal::CONT);
        dev.run_as("trusted.toml", &["log", "read", "1"]).done();
        field.kill("unit-1");
        dev.run(&["log", "append", "other"]).done();

        let asked = dev.run(&["log", "append", "--resume", &stamp]);
        for _ in 0..2 {
            dev.run(&["log", "append", "--resume", &stamp, "--lines", &input])
                .done();
        }

        assert_eq!(records(dev), ["b", "other", "a", "c"], "{writes}");
        let each = "line 1: not appended\nline 2: appended at 1\nline 3: not appended";
        assert!(asked.code == 5 && asked.out.contains(each), "{}", asked.out);
    }
}

/// H63: the spare serves new positions at once, but the record has one copy until healing.
#[tokio::test]
async fn a_record_on_one_unit_is_acknowledged_only_after_healing() {
    let field = Field::new(&["--chains", "1", "--no-caretaker"]);
    let dev = &field.dev;
    tell_all(dev, "stop", &["unit-1", "unit-3"]);
    let stamp = stamp_of_append(dev, &["lonely"]);
    dev.run(&["cluster", "remove", "unit", "unit-1", "--now"])
        .done();
    let resume = ["--deadline", "3s", "log", "append", "--resume", &stamp];

    dev.run_as("writer.toml", &resume)
        .refused(3, &["1 of the 2 copies", "min-replicas"]);
    dev.run(&["cluster", "heal"]).refused(4, &["2 of 3 units"]);

    dev.run_as("writer.toml", &resume).done();
}

/// H64: machine 1 comes back with older disks, beside machine 3, which had missed the records.
#[tokio::test]
async fn a_restarted_cluster_waits_for_the_machine_with_the_newest_records() {
    let field = Field::new(&ONE_CHAIN);
    let dev = &field.dev;
    dev.run(&["cluster", "set", "trust-restarted=never"]).done();
    let machines = [
        ["unit-1", "layout-1"],
        ["unit-2", "layout-2"],
        ["unit-3", "layout-3"],
    ];
    let older = |name: &str| dev.file(&format!("older-{name}"));
    for name in machines[0] {
        let copied = Command::new("cp")
            .args(["-a", &dev.file(name), &older(name)])
            .status();
        assert!(copied.unwrap().success());
    }
    tell_all(dev, "stop", &machines[2]);
    append_patiently(dev, "acknowledged");
    tell_all(dev, "stop", &["layout-1", "layout-2", "unit-1", "unit-2"]);
    tell_all(dev, "restart", &["sequencer-1", "sequencer-2"]);
    for name in machines[0] {
        std::fs::remove_dir_all(dev.file(name)).unwrap();
        std::fs::rename(older(name), dev.file(name)).unwrap();
    }
    tell_all(dev, "restart", &[machines[0], machines[2]].concat());

    dev.run(&["cluster", "rebuild-sequencer"])
        .refused(3, &["unit-2"]);
    field
        .names("waits", "chain 0", "heal --trust-restarted`, at the risk")
        .await;
    let status = field.status();
    for issue in status["issues"].as_array().unwrap() {
        let fix = issue["fix"].as_str().unwrap();
        assert!(
            !fix.contains("rebuild-sequencer") && !fix.contains("remove unit"),
            "{issue}"
        );
    }
    tell_all(dev, "restart", &machines[1]);

    append_patiently(dev, "later");
    assert_eq!(records(dev), ["acknowledged", "later"]);
    field.verify();
}

/// H65: the units with the older records die right after a new one has joined them.
#[tokio::test]
async fn units_that_died_during_a_copy_serve_again() {
    let field = Field::new(&["--chains", "1"]);
    let dev = &field.dev;
    append_patiently(dev, "before");
    dev.run(&["cluster", "replace", "unit-2", "unit-4"]).done();
    tell_all(dev, "stop", &["unit-1", "unit-3"]);
    dev.run(&["cluster", "rebuild-sequencer"])
        .refused(4, &["min-replicas"]);
    tell_all(dev, "restart", &["unit-1", "unit-3"]);

    append_patiently(dev, "after");
    field.heals_without("unit-2").await;

    assert_eq!(records(dev), ["before", "after"]);
}

/// H66: the caretakers have had the whole deadline of an append to remove the two.
#[tokio::test]
async fn paused_units_stay_in_a_chain_that_needs_them() {
    let field = Field::new(&ONE_CHAIN);
    let dev = &field.dev;
    let signal = |signal| ["unit-2", "unit-3"].map(|unit| dev.signal(unit, signal));
    signal(Signal::STOP);
    stamp_of_append(dev, &["waits"]);

    field
        .names("too-few-units", "chain 0", "start unit-2 or unit-3")
        .await;
    assert_eq!(field.status()["health"], "unavailable");
    assert_eq!(field.makers(), [""; 0]);
    signal(Signal::CONT);

    append_patiently(dev, "goes on");
}

/// H66.
#[tokio::test]
async fn commands_that_would_stop_all_appends_are_refused() {
    let field = Field::new(&["--chains", "1"]);
    let dev = &field.dev;
    dev.run(&["cluster", "add", "chain", "unit-4"])
        .refused(4, &["min-replicas"]);
    dev.run(&["cluster", "remove", "spare", "unit-4"]).done();
    let remove = |unit| dev.run(&["cluster", "remove", "unit", unit, "--now"]);
    remove("unit-3").done();

    remove("unit-2").refused(4, &["min-replicas"]);

    append_patiently(dev, "goes on");
}

/// 6.8b: the unit is killed under load, and stays away until it has been removed.
#[tokio::test]
async fn a_unit_that_was_away_keeps_its_records() {
    for writes in ["writes=parallel", "writes=chain"] {
        let field = Field::new(&ONE_CHAIN);
        let dev = &field.dev;
        dev.run(&["cluster", "set", writes]).done();
        append_patiently(dev, "before");
        let _load = field.load("writer.toml", 4);
        field.kill("unit-1");
        append_patiently(dev, "meanwhile");

        tell_all(dev, "restart", &["unit-1"]);

        field.is_well();
        let layouts = dev.run(&["cluster", "layouts"]).done().out;
        let returned = "unit-1 answers again, and keeps its records";
        assert!(layouts.contains(returned), "{layouts}");
    }
}
