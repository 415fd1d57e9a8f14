//! Exit codes, health checks and messages of success say what is true.

use crate::support::{Dev, Ran, SMALL, milonga};

/// Regression: a monitor that relied on the exit code missed the outage.
#[test]
fn the_status_of_an_unavailable_cluster_has_exit_code_3() {
    let dev = Dev::start(&SMALL);
    dev.tell("stop", "sequencer-1", &["--kill"]).done();

    let status = dev.run(&["cluster", "status", "-o", "json"]);

    assert_eq!(status.json()["health"], "unavailable");
    status.refused(3, &["health is unavailable"]);
}

/// Regression: the backup succeeded, into a local folder named `s3:`.
#[test]
fn a_url_is_not_taken_for_a_folder() {
    let dev = Dev::start(&SMALL);
    let run_there = |line: &str| {
        let mut command = milonga();
        command.current_dir(dev.dir()).args(line.split(' '));
        Ran::from(command.output().unwrap())
    };

    for line in [
        "cluster backup s3://backups/milonga",
        "cluster backup ann@vault:/backups",
        "cluster restore gs://backups",
        "dev --restore s3://backups/milonga",
        "etcd --import s3://backups/etcd.db",
        "inspect file:///backups",
    ] {
        run_there(line).refused(2, &["not a URL"]);
    }

    assert!(!dev.dir().join("s3:").exists());
    run_there("cluster backup at-12:00/log").done();
}
