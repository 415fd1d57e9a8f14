//! `/readyz` of servers, and of the processes that are clients of a cluster.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::time::Duration;

use milonga_host::Clock;
use serde_json::Value;

use crate::support::{Cluster, SMALL, milonga, run};

/// Turns an endless wait into a failure.
const LIMIT: Duration = Duration::from_secs(120);

/// A process with an admin endpoint, which ends with the test.
struct ProbedProcess {
    child: Child,
    admin: String,
}

impl ProbedProcess {
    fn start(dev: &Cluster, arguments: &[&str]) -> Self {
        let mut child = milonga()
            .args(["--cluster", &dev.file("milonga.toml"), "-o", "json"])
            .args(arguments)
            .args(["--admin", "127.0.0.1:0"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let printed: Value = serde_json::from_str(&lines.next().unwrap().unwrap()).unwrap();
        let admin = printed["admin"].as_str().unwrap().to_owned();
        Self { child, admin }
    }

    /// Waits until `milonga ready` succeeds, or fails with `reason`.
    fn reports(&self, reason: Option<&str>) {
        let clock = Clock::real();
        let until = clock.now().plus(LIMIT);
        loop {
            let ran = run(&["ready", &self.admin]);
            if reason.map_or(ran.code == 0, |reason| ran.err.contains(reason)) {
                return;
            }
            assert!(clock.now() < until, "{reason:?}: {}", ran.err);
        }
    }
}

impl Drop for ProbedProcess {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Regression: both stayed ready, so a load balancer went on sending clients, and no alert was
/// raised.
#[test]
fn a_kafka_front_end_and_a_mirror_are_not_ready_without_their_clusters() {
    let mut source = Cluster::separate(&SMALL);
    let mut far = Cluster::separate(&SMALL);
    let to = far.file("milonga.toml");
    let mirror = ["--deadline", "2s", "cluster", "mirror", "--to", &to];
    let mirror = ProbedProcess::start(&source, &mirror);
    let kafka = ProbedProcess::start(&source, &["kafka", "--listen", "127.0.0.1:0"]);
    mirror.reports(None);
    kafka.reports(None);

    source.kill_all(true);
    mirror.reports(Some("the source is unreachable"));
    kafka.reports(Some("the log is unreachable"));

    source.start_again();
    mirror.reports(None);
    kafka.reports(None);

    far.kill_all(true);
    mirror.reports(Some("the mirror is unreachable"));
}

/// Regression: the end of the log could be read, so both were ready while every write failed.
#[test]
fn front_ends_are_not_ready_while_a_chain_cannot_take_records() {
    let dev = Cluster::separate(&[&SMALL[..], &["--no-caretaker"]].concat());
    dev.run(&["cluster", "set", "min-replicas=2"]).done();
    let front_ends = ["etcd", "kafka", "http"]
        .map(|kind| ProbedProcess::start(&dev, &[kind, "--listen", "127.0.0.1:0"]));
    for front_end in &front_ends {
        front_end.reports(None);
    }

    dev.tell("stop", "unit-2", &["--kill"]).done();

    for front_end in &front_ends {
        run(&["ready", &front_end.admin]).refused(3, &["not ready"]);
    }
}

/// Regression: they were never ready, which blocked rolling updates.
#[test]
fn spares_and_standbys_are_ready_while_they_are_listed() {
    let dev = Cluster::separate(&["--chains", "1", "--replicas", "1"]);

    for (role, name) in [("spare", "unit-2"), ("standby", "sequencer-2")] {
        run(&["ready", &dev.address(name)]).done();
        dev.run(&["cluster", "remove", role, name]).done();
        run(&["ready", &dev.address(name)]).refused(3, &["does not list"]);
    }
}

/// Regression: it was ready as soon as it took appends, and a rolling restart left one copy.
#[test]
fn a_unit_that_joins_a_chain_is_ready_once_it_has_the_older_records() {
    let dev = Cluster::separate(&["--chains", "1", "--spares", "2", "--no-caretaker"]);
    let ready = |name| run(&["ready", &dev.address(name)]);
    dev.run(&["log", "append", "old"]).done();

    dev.run(&["cluster", "remove", "unit", "unit-2", "--now"])
        .done();

    ready("unit-4").refused(3, &["lacks records"]);
    ready("unit-5").refused(3, &["missing copies"]);
    ready("unit-2").refused(3, &["does not list"]);
    dev.run(&["cluster", "heal", "--wait"]).done();
    for name in ["unit-1", "unit-4", "unit-5"] {
        ready(name).done();
    }
}
