//! Upgrades: servers are restarted one after another with another build, while records are
//! appended.
//!
//! `MILONGA_OTHER_BUILD` names the program of the other build. Without it the test uses this build,
//! and only shows that restarts cost no append. `deploy/upgrade.sh` builds another revision and
//! runs this with it.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

use crate::support::golden::{self, contents, unpack};
use crate::support::load::{Load, Wait};
use crate::support::{Cluster, Ran, SMALL, THIS_BUILD, other_build};
use milonga_client::ClusterConfig;
use serde_json::json;

const SHAPE: [&str; 11] = [
    "--chains",
    "1",
    "--replicas",
    "3",
    "--layout-servers",
    "3",
    "--standbys",
    "1",
    "--spares",
    "0",
    "--writes=chain",
];

/// Runs a command of the other build.
fn other(dev: &Cluster, args: &[&str]) -> Ran {
    let mut command = Command::new(other_build());
    command.env("MILONGA_CLUSTER", dev.file("milonga.toml"));
    let ran = command.args(args).stdin(Stdio::null()).output();
    ran.unwrap().into()
}

/// Restarts every server, and waits until the cluster is healthy before the next one, as
/// docs/releases.md recommends.
async fn restart_all(dev: &Cluster, load: &Load, program: &str) {
    let servers = dev.processes();
    for server in servers
        .iter()
        .map(|server| server["name"].as_str().unwrap())
    {
        dev.tell("restart", server, &["--program", program]).done();
        dev.run(&["cluster", "status", "--wait", "--deadline", "60s"])
            .done();
        load.goes_on(20).await;
    }
}

/// Files of an old format are not damage. The program that wrote them must find them as they were.
#[test]
fn directories_of_another_format_are_refused_in_one_line_and_left_untouched() {
    let old = tempfile::tempdir().unwrap();
    unpack(&golden::folder().join("refused"), old.path());
    std::fs::write(old.path().join("dev.json"), r#"{"initialised":true}"#).unwrap();
    let before = contents(old.path());
    let dev = Cluster::separate(&SMALL);
    let server = "--listen 127.0.0.1:0 --layout 127.0.0.1:9 --certs NEW/certs";

    for command in [
        &format!("logunit --name unit-1 --dir OLD/unit-1 {server}"),
        &format!("layout --name layout-1 --dir OLD/layout-1 {server}"),
        "inspect OLD/unit-1",
        "inspect --repair OLD/unit-1",
        "inspect OLD/layout-1",
        "cluster backup OLD/backup",
        "cluster backup NEW/saved --dirs OLD/unit-1",
        "dev --dir NEW/restored --restore OLD/backup",
        "dev --dir OLD",
    ] {
        let args: Vec<String> = command
            .split(' ')
            .map(|word| match word.split_at_checked(3) {
                Some(("OLD", rest)) => format!("{}{rest}", old.path().display()),
                Some(("NEW", rest)) => format!("{}{rest}", dev.dir().display()),
                _ => word.to_owned(),
            })
            .collect();
        let ran = dev.run(&args.iter().map(String::as_str).collect::<Vec<_>>());

        let format = if command.contains("OLD/backup") {
            "has format 0"
        } else {
            "has format 1"
        };
        ran.refused(1, &[format, "nothing was changed"]);
        assert_eq!(ran.err.lines().count(), 1, "{ran:?}");
        assert!(contents(old.path()) == before, "`{command}` changed files");
    }
    assert!(!dev.dir().join("restored").exists());
}

/// A unit with much data takes seconds to restart. If it announced the restart, it keeps its place
/// in the chain, and its data need not be copied again.
#[tokio::test]
async fn a_unit_that_takes_seconds_to_restart_keeps_its_place() {
    let dev = Cluster::separate(&SMALL);
    let load = Load::start(&dev.dir().join("milonga.toml"), 2);
    load.goes_on(20).await;
    let slow = dev.dir().join("slow.sh");
    let program = env!("CARGO_BIN_EXE_milonga");
    std::fs::write(
        &slow,
        format!("#!/bin/sh\nsleep 2.5\nexec {program} \"$@\"\n"),
    )
    .unwrap();
    std::fs::set_permissions(&slow, Permissions::from_mode(0o755)).unwrap();
    dev.tell("restart", "unit-1", &["--program", slow.to_str().unwrap()])
        .done();
    load.goes_on(20).await;
    load.stop().all_acknowledged();
    let status = dev.run(&["cluster", "status", "-o", "json"]).done().json();
    assert_eq!(
        status["segments"][0]["chains"][0],
        json!(["unit-1", "unit-2"]),
        "{status}"
    );
    assert_eq!(status["removed"], json!([]));
}

/// PAR-13.
#[tokio::test]
async fn the_kind_of_writes_changes_while_clients_append() {
    let cluster = Cluster::machines();
    let load = Load::start(&cluster.dir().join("milonga.toml"), 2);
    for writes in ["writes=chain", "writes=parallel"] {
        load.goes_on(20).await;
        cluster.run(&["cluster", "set", writes]).done();
        let layouts = cluster.run(&["cluster", "layouts"]).done().out;
        assert!(layouts.contains(&writes.replace('=', " ")), "{layouts}");
    }
    load.goes_on(20).await;
    load.stop().all_acknowledged();
    cluster.run(&["cluster", "verify"]).done();
}

/// W3: builds of two versions serve one cluster, as servers and as clients, on each other's files.
#[tokio::test]
#[ignore = "slow: `.ci/nightly` runs it"]
async fn a_cluster_is_upgraded_and_taken_back_without_a_failed_append() {
    let dev = Cluster::separate_with(&other_build(), &SHAPE, &[]);
    let load = Load::start(&dev.dir().join("milonga.toml"), 2);
    let all_read = |key: &str, value: &str| {
        for said in [
            dev.run(&["kv", "get", key]),
            other(&dev, &["kv", "get", key]),
        ] {
            assert_eq!(said.done().out.trim(), value);
        }
    };
    restart_all(&dev, &load, THIS_BUILD).await;
    dev.run(&["kv", "put", "new", "1"]).done();
    restart_all(&dev, &load, &other_build()).await;
    other(&dev, &["kv", "put", "old", "2"]).done();
    all_read("new", "1");
    restart_all(&dev, &load, THIS_BUILD).await;
    all_read("old", "2");

    let outcomes = load.stop();
    outcomes.all_acknowledged();
    let config = ClusterConfig::load(&dev.dir().join("milonga.toml")).unwrap();
    let log = config.connect().unwrap();
    let wait = Wait::new();
    while log.watermark().await.unwrap() < outcomes.end() {
        wait.again("the watermark reaches the end").await;
    }
    for verified in [
        dev.run(&["cluster", "verify"]),
        other(&dev, &["cluster", "verify"]),
    ] {
        verified.done();
    }

    dev.run(&["cluster", "upgrade"]).done();
    dev.run(&["kv", "put", "raised", "3"]).done();
}
