//! Exit codes, health checks and messages of success say what is true.

use std::process::Stdio;

use rustix::fs::{CWD, Mode, mkfifoat};

use crate::support::load::Wait;
use crate::support::{Cluster, Ran, SMALL, milonga};

/// Regression: a monitor that relied on the exit code missed the outage.
#[test]
fn the_status_of_an_unavailable_cluster_has_exit_code_3() {
    let dev = Cluster::separate(&SMALL);
    dev.tell("stop", "sequencer-1", &["--kill"]).done();

    let status = dev.run(&["cluster", "status", "-o", "json"]);

    assert_eq!(status.json()["health"], "unavailable");
    status.refused(3, &["health is unavailable"]);
}

/// Regression: the backup succeeded, into a local folder named `s3:`.
#[test]
fn a_url_is_not_taken_for_a_folder() {
    let cluster = Cluster::machines();
    let run_there = |line: &str| {
        let mut command = milonga();
        command.current_dir(cluster.dir()).args(line.split(' '));
        Ran::from(command.output().unwrap())
    };

    for line in [
        "cluster backup ftp://backups/milonga",
        "cluster backup ann@vault:/backups",
        "cluster restore ftp://backups",
        "dev --restore ftp://backups/milonga",
        "etcd --import s3://backups/etcd.db",
        "inspect file:///backups",
    ] {
        run_there(line).refused(2, &["not a URL"]);
    }

    assert!(!cluster.dir().join("ftp:").exists());
    run_there("cluster backup at-12:00/log").done();
}

/// Regression: each of these commands waited forever for a writer.
#[tokio::test]
async fn a_fifo_in_place_of_a_file_is_an_error() {
    let mut dev = Cluster::separate(&SMALL);
    dev.run(&["log", "append", "x"]).done();
    dev.run(&["cluster", "backup", &dev.file("saved")]).done();
    dev.interrupt();

    for (file, line) in [
        ("unit-1/identity", "inspect unit-1"),
        ("unit-2/00000000000000000001.data", "inspect unit-2"),
        ("layout-1/identity", "inspect layout-1"),
        ("unit-1/identity", "cluster verify --dirs unit-1"),
        ("unit-1/identity", "cluster backup new --dirs unit-1"),
        (
            "saved/manifests/00000000000000000001",
            "dev --restore saved",
        ),
        (
            "saved/manifests/00000000000000000001",
            "etcd --import saved/manifests/00000000000000000001",
        ),
        ("certs/ca.pem", "log end"),
    ] {
        std::fs::remove_file(dev.file(file)).unwrap();
        mkfifoat(CWD, dev.file(file), Mode::RWXU).unwrap();
        let mut command = milonga();
        command.current_dir(dev.dir()).args(line.split(' '));
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();

        Wait::until(line, || child.try_wait().unwrap().is_some()).await;

        let ran = Ran::from(child.wait_with_output().unwrap());
        assert_ne!(ran.code, 0, "{line}");
        assert!(ran.err.contains("not a regular file"), "{line}: {ran:?}");
    }
}
