//! Acknowledged records survive kill -9 of every process, and appends with an unknown outcome can
//! be resumed.

use std::io::{Read, Write};
use std::process::Stdio;

use crate::support::{Cluster, SMALL, THIS_BUILD, milonga};

fn lines(count: usize) -> String {
    (0..count).fold(String::new(), |text, number| {
        text + &format!("line {number} {}\n", "x".repeat(number % 90))
    })
}

/// 4.5: an acknowledged entry stays readable at its position until it is trimmed.
#[test]
fn two_thousand_lines_survive_kill_9_of_every_process() {
    let mut dev = Cluster::separate(&[
        "--chains",
        "2",
        "--replicas",
        "2",
        "--standbys",
        "0",
        "--spares",
        "0",
    ]);
    let text = lines(2_000);
    let done = dev
        .feed(
            &["log", "append", "--lines", "-", "-o", "json"],
            text.as_bytes(),
        )
        .done();
    assert_eq!(done.json()["appended"], 2_000);
    assert_eq!(done.json()["first"], 0);

    for parent_first in [true, false] {
        dev.kill_all(parent_first);
        dev.start_again();
        let read = dev.run(&["log", "read", "0..", "--raw"]).done();
        assert!(read.out == text, "what was read is not what was appended");
    }
    let end = dev.run(&["log", "end", "-o", "json"]).done().json();
    assert_eq!(end["end"], 2_000);
    assert_eq!(dev.interrupt(), 0);
}

/// H54: after a full stop, a unit without its data files started first and vouched for its chain.
/// The log started over, and the units that held the records were emptied.
#[test]
fn a_unit_that_lost_its_data_and_starts_first_takes_nothing_from_the_others() {
    let shape = ["--chains", "1", "--standbys", "0", "--spares", "0"];
    let dev = Cluster::separate(&shape);
    let text = lines(30);
    dev.feed(&["log", "append", "--lines", "-"], text.as_bytes())
        .done();
    let servers = [
        "unit-1",
        "unit-2",
        "unit-3",
        "sequencer-1",
        "layout-1",
        "layout-2",
        "layout-3",
    ];
    for server in servers {
        dev.tell("stop", server, &[]).done();
    }
    for file in std::fs::read_dir(dev.dir().join("unit-1")).unwrap() {
        let file = file.unwrap().path();
        if file.extension().is_some_and(|kind| kind == "data") {
            std::fs::remove_file(file).unwrap();
        }
    }
    for server in ["layout-1", "layout-2", "layout-3", "sequencer-1", "unit-1"] {
        dev.tell("restart", server, &[]).done();
    }
    let alone = dev.run(&["cluster", "rebuild-sequencer"]);
    alone.refused(3, &["bring back unit-2, unit-3"]);
    let status = dev.run(&["cluster", "status", "-o", "json"]).json();
    assert_eq!(status["term"], 0, "{status}");
    let issues = status["issues"].as_array().unwrap();
    assert!(
        issues.iter().any(|issue| issue["code"] == "waits"),
        "{status}"
    );

    dev.tell("restart", "unit-2", &[]).done();
    dev.tell("restart", "unit-3", &[]).done();
    dev.run(&["cluster", "status", "--wait", "--deadline", "60s"])
        .done();
    let read = dev.run(&["log", "read", "0..", "--raw"]).done();
    assert!(read.out == text, "what was read is not what was appended");
}

/// A follower copies the log byte for byte, also while all servers restart.
#[test]
fn a_follower_goes_on_byte_for_byte_across_kill_9_of_every_process() {
    let mut dev = Cluster::separate(&SMALL);
    let file = dev.file("milonga.toml");
    let mut follower = milonga()
        .args(["--cluster", &file, "--deadline", "120s"])
        .args(["log", "follow", "--from", "0", "--raw"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut followed = follower.stdout.take().unwrap();
    let text = lines(600);
    let cut = text[..text.len() / 2].rfind('\n').unwrap() + 1;
    let mut append = |dev: &Cluster, part: &str| {
        dev.feed(&["log", "append", "--lines", "-"], part.as_bytes())
            .done();
        let mut seen = vec![0; part.len()];
        followed.read_exact(&mut seen).unwrap();
        assert!(seen == part.as_bytes(), "what was followed is another text");
    };

    append(&dev, &text[..cut]);
    dev.kill_all(true);
    dev.start_again();
    append(&dev, &text[cut..]);
    follower.kill().unwrap();
    follower.wait().unwrap();
}

/// 4.4: the third outcome. The head has the record, the tail does not, and the writer exits before
/// it knows more.
#[test]
fn an_append_whose_outcome_is_unknown_prints_a_stamp_that_any_process_resumes() {
    let dev = Cluster::separate(&[
        "--chains",
        "1",
        "--replicas",
        "2",
        "--layout-servers",
        "1",
        "--standbys",
        "0",
        "--spares",
        "0",
        "--no-caretaker",
    ]);
    dev.run(&["log", "append", "before"]).done();
    dev.tell("stop", "unit-2", &["--kill"]).done();

    // A writer certificate cannot remove the unit, and there is no caretaker.
    let lonely = [
        "--deadline",
        "4s",
        "-o",
        "json",
        "log",
        "append",
        "in between",
    ];
    let unknown = dev.run_as("writer.toml", &lonely);
    unknown.refused(6, &["try `milonga log append --resume"]);
    let stamp = unknown.json()["stamp"].as_str().unwrap().to_owned();

    dev.tell("restart", "unit-2", &[]).done();
    let resumed = dev
        .run(&[
            "log",
            "append",
            "--resume",
            &stamp,
            "-o",
            "json",
            "in between",
        ])
        .done();
    let again = dev
        .run(&[
            "log",
            "append",
            "--resume",
            &stamp,
            "-o",
            "json",
            "in between",
        ])
        .done();

    let position = resumed.json()["first"].clone();
    let held = dev.run(&["log", "read", "0..", "--raw"]).done().out;
    assert_eq!(
        held.matches("in between").count(),
        1,
        "once and only once: {held}"
    );
    let at = dev
        .run(&["log", "read", &position.to_string(), "--raw"])
        .done()
        .out;
    assert_eq!(at, "in between\n");
    if resumed.json()["outcome"].is_null() {
        assert_eq!(again.json()["first"], position);
    }

    // A stamp of records that are provably not in the log: the first resume appends them, later
    // ones find them.
    let (session, _) = stamp.split_once('-').unwrap();
    // The position was issued in an earlier term, far above the start of the next one.
    let lost = format!("{session}-77@0:5000+1/0");
    let args = [
        "-o", "json", "log", "append", "--lines", "-", "--resume", &lost,
    ];
    let first = dev.feed(&args, b"one\ntwo\n").done().json();
    assert_eq!(first["appended"], 2);
    for _ in 0..2 {
        let again = dev.feed(&args, b"one\ntwo\n").done().json();
        assert_eq!(
            (&again["first"], &again["last"]),
            (&first["first"], &first["last"])
        );
    }
    // Regression: without input it advised appending them again.
    dev.run(&["log", "append", "--resume", &lost]).done();
    let held = dev.run(&["log", "read", "0..", "--raw"]).done().out;
    assert_eq!(
        (held.matches("one").count(), held.matches("two").count()),
        (1, 1),
        "{held}"
    );

    // Regression: once they were trimmed, it advised the same.
    let end = dev.run(&["log", "end"]).done().out;
    dev.run(&["log", "trim", end.trim(), "--force"]).done();
    dev.run(&["log", "append", "--resume", &lost])
        .refused(6, &["trimmed"]);
    dev.feed(&args, b"one\ntwo\n").refused(6, &["trimmed"]);
}

/// 6.9: a caretaker makes the next term, so that clients without a control certificate continue.
#[test]
fn a_caretaker_makes_the_next_term_when_only_writers_are_left_to_notice() {
    let dev = Cluster::separate(&[
        "--chains",
        "1",
        "--replicas",
        "2",
        "--standbys",
        "1",
        "--spares",
        "0",
    ]);
    let writer = ["--deadline", "60s", "log", "append", "-o", "json"];
    dev.run_as("writer.toml", &[&writer[..], &["before"]].concat())
        .done();
    dev.tell("stop", "sequencer-1", &["--kill"]).done();

    let after = dev
        .run_as("writer.toml", &[&writer[..], &["after"]].concat())
        .done();

    assert!(after.json()["first"].as_u64() >= Some(1));
    let layouts = dev
        .run(&["cluster", "layouts", "-o", "json"])
        .done()
        .lines();
    assert!(layouts.len() >= 2, "{layouts:?}");
    assert!(
        layouts[1..]
            .iter()
            .all(|layout| layout["by"] == "caretaker"),
        "{layouts:?}"
    );
}

/// Regression: a log shipper that hung stopped the server at its next line.
#[test]
fn a_server_whose_stderr_is_full_keeps_serving() {
    let dev = Cluster::separate(&SMALL);
    dev.tell("stop", "layout-1", &[]).done();
    let (_unread, mut stderr) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&stderr, true).unwrap();
    while stderr.write(&[0]).is_ok() {}
    rustix::io::ioctl_fionbio(&stderr, false).unwrap();
    let mut server = milonga();
    server.args(["layout", "--config", &dev.file("config/layout-1.toml")]);
    let mut server = server.stdout(Stdio::null()).stderr(stderr).spawn().unwrap();

    let changed = dev.run(&["--deadline", "60s", "cluster", "set", "stripe-width=16"]);

    server.kill().unwrap();
    server.wait().unwrap();
    changed.done();
}

/// `cargo test` replaces the program of a `cargo run -- dev` in another terminal.
#[test]
fn a_server_restarts_after_the_file_of_the_program_was_replaced() {
    let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let program = folder.path().join("milonga");
    std::fs::hard_link(THIS_BUILD, &program).unwrap();
    let dev = Cluster::separate_with(program.to_str().unwrap(), &SMALL, &[]);

    std::fs::remove_file(&program).unwrap();
    std::fs::hard_link(THIS_BUILD, &program).unwrap();

    dev.tell("restart", "unit-1", &[]).done();
}
