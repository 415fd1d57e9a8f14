//! Head-to-tail and parallel writes: chosen at the start, switched later, and shown by the demo.

use milonga::{DevCluster, WriteMode};
use serde_json::json;

use crate::support::{Cluster, SMALL, run};

#[track_caller]
fn assert_writes(dev: &Cluster, mode: &str) {
    let status = dev.run(&["cluster", "status", "-o", "json"]).json();
    assert_eq!(status["writes"], mode);
    let text = dev.run(&["cluster", "status"]).out;
    assert!(text.contains(&format!("   writes {mode}\n")), "{text}");
}

/// The flag is compared with the cluster's present mode, not with the one that it began with.
#[test]
fn a_dev_cluster_keeps_its_write_mode_until_a_command_or_a_flag_switches_it() {
    let mut dev = Cluster::separate(&[&SMALL[..], &["--writes", "chain"]].concat());
    assert_writes(&dev, "chain");
    dev.run(&["log", "append", "a"]).done();

    dev.interrupt();
    dev.start_again();
    assert_writes(&dev, "chain");

    dev.run(&["cluster", "set", "writes=paralel"])
        .refused(2, &["`chain` or `parallel`"]);
    let segments = dev.run(&["cluster", "set", "writes=parallel"]).done().out;
    assert!(segments.contains("(parallel writes)"), "{segments}");
    assert_writes(&dev, "parallel");
    dev.run(&["log", "append", "b"]).done();

    dev.interrupt();
    dev.start_again_with(&["--writes", "chain"]);
    assert_writes(&dev, "chain");
    assert_eq!(
        dev.run(&["log", "read", "0..", "--raw"]).done().out,
        "a\nb\n"
    );
}

#[test]
fn a_backup_is_restored_in_the_other_write_mode() {
    let dev = Cluster::separate(&SMALL);
    assert_writes(&dev, "parallel");
    dev.run(&["log", "append", "a"]).done();
    let backup = dev.file("backup");
    dev.run(&["cluster", "backup", &backup]).done();

    let restored =
        Cluster::separate(&[&SMALL[..], &["--restore", &backup, "--writes", "chain"]].concat());

    assert_writes(&restored, "chain");
    assert_eq!(
        restored.run(&["log", "read", "0", "--raw"]).done().out,
        "a\n"
    );
}

#[tokio::test]
async fn an_embedded_cluster_has_the_chosen_write_mode_from_its_first_term() {
    let cluster = DevCluster::builder()
        .writes(WriteMode::Chain)
        .start()
        .await
        .unwrap();

    let first = cluster
        .log()
        .layout_of(milonga_wire::Term::GENESIS)
        .await
        .unwrap();

    assert_eq!(first.layout.writes(), WriteMode::Chain);
}

/// CORFU (NSDI '12), "Completing writes" and "Filling holes".
#[test]
fn the_demo_completes_a_write_fills_a_hole_switches_and_survives_two_kills() {
    let ran = run(&["demo", "-o", "json"]).done();

    let summary = ran.json();
    let half_written = &summary["half_written"];
    assert_eq!(
        half_written["before"],
        json!(["record", "unwritten", "unwritten"])
    );
    assert_eq!(half_written["after"], json!(vec!["record"; 3]));
    assert_eq!(summary["hole"]["before"], json!(vec!["unwritten"; 3]));
    assert_eq!(summary["hole"]["after"], json!(vec!["junk"; 3]));
    assert_eq!(summary["writes"], json!(["chain", "parallel"]));
    assert_eq!(summary["verified"], true);
    assert_eq!(ran.err.matches("SIGKILL").count(), 2, "{ran:?}");
    assert!(ran.err.contains("(tail)   unwritten   record"), "{ran:?}");
}
