//! Mirrors on real processes: two clusters, and a process that copies.

use std::io::{BufRead, BufReader, Read};
use std::process::{Child, Stdio};

use rustix::process::Signal;

use crate::etcd::{Frontend, send};
use crate::support::load::Wait;
use crate::support::{Cluster, milonga};

const SHAPE: [&str; 8] = [
    "--layout-servers",
    "1",
    "--chains",
    "2",
    "--replicas",
    "2",
    "--spares",
    "1",
];
const SMALL: [&str; 6] = ["--layout-servers", "1", "--chains", "1", "--replicas", "1"];

/// `milonga cluster mirror`, which ends with the test.
pub(crate) struct Copier(Child);

impl Copier {
    pub(crate) fn start(source: &Cluster, mirror: &Cluster) -> Self {
        Self::start_with(source, mirror, &[])
    }

    fn start_with(source: &Cluster, mirror: &Cluster, flags: &[&str]) -> Self {
        let mut command = milonga();
        command.args(["--cluster", &source.file("milonga.toml")]);
        command.args(["cluster", "mirror", "--to", &mirror.file("milonga.toml")]);
        command.args(flags);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut line = String::new();
        let stdout = child.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        assert!(line.contains("copies the log"), "{line}");
        Self(child)
    }
}

impl Drop for Copier {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn lines(range: std::ops::Range<u32>) -> String {
    range.map(|number| format!("line {number}\n")).collect()
}

/// Waits until the log is as long as that of `source`.
fn catches_up(mirror: &Cluster, source: &Cluster) {
    let end = || source.run(&["log", "end"]).done().out;
    while mirror.run(&["log", "end"]).out != end() {}
}

/// A mirror survives what it is for: its copier, its servers and its source are killed. Nothing is
/// missing after a planned change, and its former source follows it.
#[test]
fn a_mirror_takes_over_and_its_source_follows_it() {
    let source = Cluster::separate(&SHAPE);
    let mirror = Cluster::separate(&SHAPE);
    let append = ["log", "append", "--lines", "-", "--stream", "s"];
    source.feed(&append, lines(0..700).as_bytes()).done();
    source.run(&["kv", "put", "colour", "red"]).done();
    source.run(&["log", "trim", "300"]).done();
    let copier = Copier::start(&source, &mirror);
    catches_up(&mirror, &source);
    let colour = mirror.run(&["kv", "get", "colour"]).done().out;
    assert_eq!(colour, "red\n");
    let refused = mirror.run(&["kv", "put", "colour", "blue"]);
    refused.refused(4, &["this cluster is a mirror", "cluster promote"]);
    let status = mirror.run(&["cluster", "status"]).done().out;
    assert!(status.contains("a mirror of another cluster"), "{status}");

    drop(copier);
    source.feed(&append, lines(700..1_400).as_bytes()).done();
    for server in ["unit-1", "sequencer-1"] {
        mirror.signal(server, Signal::KILL);
    }
    let copier = Copier::start(&source, &mirror);
    catches_up(&mirror, &source);
    drop(copier);

    source.feed(&append, b"last\n").done();
    let from = source.file("milonga.toml");
    let promoted = mirror.run(&["cluster", "promote", "--source", &from, "-o", "json"]);
    assert_eq!(promoted.done().json()["may_lack_records"], false);
    let read = ["log", "read", "0..", "--stream", "s", "--raw"];
    let all = lines(300..1_400) + "last\n";
    assert_eq!(mirror.run(&read).done().out, all);
    source.feed(&append, b"late\n").refused(4, &["is a mirror"]);

    mirror.feed(&append, b"new\n").done();
    let _copier = Copier::start(&mirror, &source);
    catches_up(&source, &mirror);
    assert_eq!(source.run(&read).done().out, all + "new\n");
    source.run(&["cluster", "verify"]).done();
}

/// After a promotion, a leaked certificate would work again.
#[tokio::test]
async fn a_mirror_gets_the_revocations_of_its_source() {
    let (source, mirror) = (Cluster::separate(&SMALL), Cluster::separate(&SMALL));
    let certs = source.file("certs");
    let issue = ["certs", "issue", "--dir", &certs, "--role", "writer"];
    source
        .run(&[&issue[..], &["--name", "app"]].concat())
        .done();
    source
        .run(&["certs", "revoke", &format!("{certs}/app.pem")])
        .done();

    let _copier = Copier::start(&source, &mirror);

    let is_revoked = || mirror.run(&["certs", "list"]).out.contains("writer app");
    Wait::until("the mirror has the revocation", is_revoked).await;
}

/// A live cluster does not become a mirror by mistake, and records that were never copied stay
/// where they are.
#[test]
fn a_cluster_that_takes_appends_is_made_a_mirror_on_demand_only() {
    let source = Cluster::machines();
    let mirror = Cluster::machines();
    let start = |from: &Cluster, to: &Cluster, more: &[&str]| {
        let to = to.file("milonga.toml");
        from.run(&[&["cluster", "mirror", "--to", &to], more].concat())
    };
    source.run(&["log", "append", "both"]).done();
    let copier = Copier::start(&source, &mirror);
    catches_up(&mirror, &source);
    drop(copier);
    start(&source, &source, &["--demote"]).refused(4, &["its own mirror"]);
    start(&mirror, &source, &["--demote"]).refused(4, &["takes appends"]);

    source.run(&["log", "append", "never copied"]).done();
    mirror
        .run(&["cluster", "promote"])
        .refused(2, &["--source"]);
    let promote = ["cluster", "promote", "--force-lose-data", "-o", "json"];
    let promoted = mirror.run(&promote).done().json();
    assert_eq!(promoted["may_lack_records"], true);
    mirror.run(&["log", "append", "new"]).done();
    mirror.run(&["log", "append", "new"]).done();
    start(&mirror, &source, &[]).refused(4, &["--demote"]);
    start(&mirror, &source, &["--demote"]).refused(10, &["different records from position"]);
    source.run(&["log", "append", "still takes appends"]).done();
}

/// Regression: a backup and the promotion were silent, and no object could be read or created
/// afterwards.
#[test]
fn a_mirror_that_lacks_the_snapshots_names_its_losses_and_takes_new_objects() {
    let source = Cluster::machines();
    let mirror = Cluster::machines();
    source.run(&["kv", "put", "colour", "red"]).done();
    // The copier pauses for hours after a few of these.
    let large = format!("{}\n", "x".repeat(500_000)).repeat(100);
    let append = ["log", "append", "--lines", "-"];
    source.feed(&append, large.as_bytes()).done();
    source.run(&["log", "trim", "3", "--snapshots"]).done();
    let copier = Copier::start_with(&source, &mirror, &["--bytes-per-second", "1"]);
    drop(copier);

    let backup = mirror.run(&["cluster", "backup", &mirror.file("backup")]);
    let promoted = mirror.run(&["cluster", "promote", "--force-lose-data"]);

    backup.refused(3, &["once it has caught up"]);
    let said = promoted.done().err;
    assert!(said.contains("all objects are lost"), "{said}");
    mirror.run(&["kv", "put", "size", "large"]).done();
    assert_eq!(mirror.run(&["kv", "get", "size"]).done().out, "large\n");
    mirror.run(&["log", "retention"]).done();
}

/// Regression: its source had become a mirror, so the cursor never moved, and silently blocked
/// trims.
#[test]
fn a_promotion_names_the_cursors_of_other_mirrors() {
    let source = Cluster::machines();
    let mirror = Cluster::machines();
    source.run(&["kv", "put", "colour", "red"]).done();
    source.run(&["log", "trim", "2", "--snapshots"]).done();
    let other = ["cursor", "set", "milonga/mirror-0123abcd", "2"];
    source.run(&other).done();
    let copier = Copier::start(&source, &mirror);
    catches_up(&mirror, &source);
    drop(copier);
    let backup = ["cluster", "backup", &mirror.file("backup")];
    mirror.run(&backup).done();

    let promote = [
        "cluster",
        "promote",
        "--source",
        &source.file("milonga.toml"),
    ];
    let said = mirror.run(&promote).done().err;

    assert!(
        said.contains("cursor delete milonga/mirror-0123abcd"),
        "{said}"
    );
    assert_eq!(said.matches("cursor delete").count(), 1, "{said}");
}

/// Regression: the cursor never moved there, so the restored log was never trimmed.
#[test]
fn a_restored_log_has_no_cursors_of_mirrors() {
    let source = Cluster::machines();
    let mirror = Cluster::machines();
    source
        .run(&["cursor", "set", "mirror-20261230", "0"])
        .done();
    let cursors = |dev: &Cluster| dev.run(&["cursor", "list"]).done().out;
    let _copier = Copier::start(&source, &mirror);
    while cursors(&source).matches("mirror-").count() < 2 {}
    let home = tempfile::tempdir().unwrap();
    let backup = home.path().to_str().unwrap();
    source.run(&["cluster", "backup", backup]).done();

    let left = cursors(&Cluster::separate(
        &[&SMALL[..], &["--restore", backup]].concat(),
    ));

    assert!(left.contains("mirror-20261230"), "{left}");
    assert_eq!(left.matches("mirror-").count(), 1, "{left}");
}

/// MIRROR-5. Regression: the former source answered with old values, and passed all health checks.
#[tokio::test]
async fn a_former_source_serves_nothing_as_current_until_it_follows() {
    const KEY: &str = r#"{"key": "YQ=="}"#;
    let source = Cluster::machines();
    let mirror = Cluster::machines();
    source.run(&["kv", "put", "colour", "old"]).done();
    let front = Frontend::start(&source);
    front.answer("POST /v3/lease/grant", r#"{"ID": 7, "TTL": 600}"#);
    front.answer("POST /v3/lock/lock", r#"{"name": "bA==", "lease": 7}"#);
    let lock = front.send("POST /v3/lock/lock HTTP/1.0", r#"{"name": "bA=="}"#);
    let create = format!(r#"{{"create_request": {KEY}}}"#);
    let mut watch = front.send("POST /v3/watch HTTP/1.0", &create);
    watch.read_exact(&mut [0]).unwrap();
    let mut follower = front.send("GET /v1/log/follow HTTP/1.0", "");
    follower.read_exact(&mut [0]).unwrap();
    drop(Copier::start(&source, &mirror));

    let from = source.file("milonga.toml");
    mirror
        .run(&["cluster", "promote", "--source", &from])
        .done();
    mirror.run(&["kv", "put", "colour", "new"]).done();

    for (request, body) in [
        ("POST /v3/kv/range", KEY),
        (
            "POST /v3/kv/range",
            r#"{"key": "YQ==", "serializable": true}"#,
        ),
        ("POST /v3/kv/txn", "{}"),
        ("POST /v3/watch", &create),
        ("POST /v3/lease/keepalive", r#"{"ID": 7}"#),
        ("POST /v3/lease/timetolive", r#"{"ID": 7}"#),
        ("POST /v3/cluster/member/list", "{}"),
        ("POST /v3/maintenance/snapshot", "{}"),
        ("GET /health", ""),
        ("GET /readyz", ""),
        ("GET /readyz/serializable_read", ""),
        ("GET /v1/log?from=0", ""),
        ("GET /v1/log/end", ""),
        ("GET /v1/log/streams", ""),
        ("GET /v1/log/cursors/c", ""),
    ] {
        let answer = front.answer(request, body);
        assert!(answer.contains(" 503 "), "{request}: {answer}");
        assert!(answer.contains("handed over"), "{request}: {answer}");
    }
    let status = front.answer("POST /v3/maintenance/status", "{}");
    assert!(status.contains("no leader"), "{status}");
    std::io::read_to_string(follower).expect("the stream of events ends");
    for open in [watch, lock] {
        let rest = std::io::read_to_string(open).unwrap();
        assert!(rest.contains("milonga cluster"), "{rest}");
    }
    for line in [
        "kv get colour",
        "kv get colour --stale",
        "object list",
        "log end",
        "log read 0..",
        "log follow --from 0",
        "log streams",
    ] {
        let words: Vec<&str> = line.split(' ').collect();
        source.run(&words).refused(3, &["handed over"]);
    }
    let backup = source.run(&["cluster", "backup", &source.file("backup")]);
    backup.refused(3, &["handed over"]);
    let status = source.run(&["cluster", "status", "-o", "json"]);
    assert_eq!(status.json()["health"], "unavailable");
    source.run(&["cluster", "verify"]).done();

    let _copier = Copier::start(&mirror, &source);
    Wait::until("it is read again", || {
        front.answer("GET /health", "").contains(" 200 ")
    })
    .await;
    assert_eq!(source.run(&["kv", "get", "colour"]).done().out, "new\n");
}

/// Regression: it went on waiting, and missed the new records below its position.
#[test]
fn a_follower_ahead_of_a_mirror_waits_and_is_sent_back_by_a_forced_promotion() {
    let source = Cluster::machines();
    let mirror = Cluster::machines();
    let copier = Copier::start(&source, &mirror);
    let front = Frontend::start_command("http", &mirror.file("milonga.toml"), &[]);
    let [mut near, mut far] = [50, 1_000].map(|from| {
        let request = format!("GET /v1/log/follow?from={from} HTTP/1.0");
        let mut answer = BufReader::new(send(&front.address, &request, ""))
            .lines()
            .map(Result::unwrap);
        assert!(answer.next().unwrap().contains("200"));
        answer.filter(|line| line.starts_with("id: ") || line.starts_with("event: "))
    });
    let append = ["log", "append", "--lines", "-", "-o", "json"];

    // A new term may void the first attempt, and with it the first hundred positions.
    let appended = source.feed(&append, lines(0..100).as_bytes()).done();
    let first = appended.json()["first"].as_u64().unwrap();
    assert_eq!(near.next().unwrap(), format!("id: {}", first.max(50)));

    catches_up(&mirror, &source);
    drop(copier);
    let promoted = mirror.run(&["cluster", "promote", "--force-lose-data", "-o", "json"]);
    let end = promoted.done().json()["end"].as_u64().unwrap();
    mirror.feed(&append, lines(0..1_000).as_bytes()).done();

    assert_eq!(far.next().unwrap(), "event: rewound");
    assert_eq!(far.collect::<Vec<_>>(), [format!("id: {}", end - 1)]);
}
