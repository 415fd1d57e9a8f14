//! Backups of real processes' logs, and new clusters that start from them.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use serde_json::json;

use crate::etcd::ask;
use crate::support::fleet::Fleet;
use crate::support::{Cluster, Ran, SMALL, milonga, run};

const SHAPE: [&str; 10] = [
    "--chains",
    "2",
    "--replicas",
    "2",
    "--layout-servers",
    "1",
    "--standbys",
    "0",
    "--spares",
    "0",
];

fn lines(range: std::ops::Range<u32>) -> String {
    range.map(|number| format!("line {number}\n")).collect()
}

fn restored(backup: &str, more: &[&str]) -> Cluster {
    Cluster::separate(&[&SHAPE[..], &["--restore", backup], more].concat())
}

/// Contents of a log: its records from `from` on, a stream, a map and the end.
fn seen(dev: &Cluster, from: &str) -> Vec<String> {
    [
        &["log", "read", from][..],
        &["log", "read", from, "--stream", "s", "--raw"],
        &["kv", "export"],
        &["log", "end"],
    ]
    .into_iter()
    .map(|args| dev.run(args).done().out)
    .collect()
}

/// Truncates the files in `folder`, as an interrupted copy would.
fn cut_short(folder: &Path) {
    for entry in fs::read_dir(folder).unwrap() {
        let file = fs::File::options().write(true).open(entry.unwrap().path());
        file.unwrap().set_len(100).unwrap();
    }
}

/// Flips one bit of the chunk that has `position`. Chunks are compressed, so it tries each.
fn spoil(backup: &Path, position: u64) {
    for entry in fs::read_dir(backup.join("chunks")).unwrap() {
        let path = entry.unwrap().path();
        let intact = fs::read(&path).unwrap();
        let mut changed = intact.clone();
        changed[intact.len() / 2] ^= 1;
        fs::write(&path, changed).unwrap();

        let report = run(&["inspect", backup.to_str().unwrap(), "-o", "json"]).json();
        let bound = |name: &str| report["damaged"][0]["span"][name].as_u64().unwrap();
        if (bound("start")..bound("end")).contains(&position) {
            return;
        }
        fs::write(&path, intact).unwrap();
    }
    panic!("no chunk has position {position}");
}

/// A damaged backup can be restored up to the damage; taking it again repairs it.
#[test]
fn a_damaged_backup_is_repaired_when_it_is_taken_again() {
    let dev = Cluster::separate(&SHAPE);
    let append = ["log", "append", "--lines", "-"];
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("backup");
    let backup = path.to_str().unwrap();
    for at in [0, 300, 600] {
        dev.feed(&append, lines(at..at + 300).as_bytes()).done();
        dev.run(&["cluster", "backup", backup]).done();
    }
    let whole = dev.run(&["log", "read", "0..900"]).done().out;
    spoil(&path, 400);

    let new = home.path().join("new");
    let restore = ["dev", "--restore", backup, "--dir", new.to_str().unwrap()];
    run(&restore).refused(10, &["position 300 is missing", "`--to 300` restores"]);
    let past = restored(backup, &["--to", "300"]);
    let read = past.run(&["log", "read", "0..300"]).done().out;
    assert!(whole.starts_with(&read), "{read}");
    drop(past);

    dev.run(&["cluster", "backup", backup, "--verify"]).done();
    let read = restored(backup, &[]).run(&["log", "read", "0..900"]);
    assert_eq!(read.done().out, whole);

    // Records that the log has trimmed since exist only in the damaged backup.
    spoil(&path, 400);
    dev.run(&["log", "trim", "500"]).done();
    dev.run(&["cluster", "backup", backup, "--verify"])
        .refused(10, &["300..", "trimmed", "up to date"]);
    dev.run(&["cluster", "backup", backup, "--verify", "--drop-trimmed"])
        .done();
    assert_eq!(
        run(&["inspect", backup, "-o", "json"]).done().json()["from"],
        500
    );
}

/// Regression: only the newest file was read, and the restore failed after it had taken the
/// servers.
#[test]
fn damage_in_an_older_file_of_a_backup_is_found_before_a_restore() {
    let dev = Cluster::separate(&SMALL);
    let backup = dev.file("backup");
    let append = ["log", "append", "--lines", "-"];
    dev.feed(&append, lines(0..10).as_bytes()).done();
    let filler = format!("{}\n", "x".repeat(100_000)).repeat(120);
    dev.feed(&append, filler.as_bytes()).done();
    for _ in 0..3 {
        dev.run(&["cluster", "backup", &backup]).done();
    }
    spoil(Path::new(&backup), 4);
    dev.run(&["cluster", "backup", &backup]).done();

    let new = dev.file("new");
    run(&["dev", "--restore", &backup, "--dir", &new])
        .refused(10, &["position 0 is missing", "--verify"]);
    run(&["inspect", &backup, "--quick"]).done();
    assert_eq!(run(&["inspect", &backup]).code, 10);

    dev.run(&["cluster", "backup", &backup, "--verify"]).done();
    let read = restored(&backup, &[]).run(&["log", "read", "0..10", "--raw"]);
    assert_eq!(read.done().out, lines(0..10));
}

/// BACKUP-3. Regression: without a backup nothing led back, though the units had all records.
#[test]
fn a_cluster_that_lost_its_layout_servers_is_restored_from_one_unit_of_each_chain() {
    let mut dev = Cluster::separate(&SHAPE);
    dev.run(&["log", "append", "x", "--stream", "old"]).done();
    let append = ["log", "append", "--lines", "-", "--stream", "s"];
    dev.feed(&append, lines(0..3_000).as_bytes()).done();
    dev.run(&["kv", "put", "colour", "red"]).done();
    dev.run(&["log", "trim", "50", "--snapshots"]).done();
    let others = |dev: &Cluster| {
        let old = dev.run(&["log", "read", "0..", "--stream", "old"]);
        (old.out, old.err, dev.run(&["log", "streams"]).done().out)
    };
    let then = seen(&dev, "50..");
    let others_then = others(&dev);
    let backup = dev.file("backup");
    let without = dev.file("without");
    let [one, other, layout] = ["unit-1", "unit-4", "layout-1"].map(|name| dev.file(name));
    let take =
        |to: &str, dirs: &[&str]| run(&[&["cluster", "backup", to, "--dirs"], dirs].concat());
    take(&backup, &[&one]).refused(1, &["in use"]);
    dev.interrupt();

    take(&backup, &[&one, &layout]).refused(10, &["newest records of unit-3, unit-4"]);
    assert_eq!(take(&without, &[&one]).code, 10);
    take(&backup, &[&one, &other, &layout]).done();
    take(&backup, &[&one, &other, &layout]).refused(4, &["not empty"]);
    take(&without, &[&one, &other]).done();

    assert_eq!(seen(&restored(&without, &[]), "50.."), then);
    let new = restored(&backup, &[]);
    assert_eq!((seen(&new, "50.."), others(&new)), (then, others_then));
    new.run(&["kv", "put", "colour", "blue"]).done();
}

/// BACKUP-2. Regression: the backup got the beginning of one history and the end of another.
#[test]
fn a_backup_is_not_continued_by_another_history_of_its_cluster() {
    let mut dev = Cluster::separate(&SMALL);
    let home = tempfile::tempdir().unwrap();
    let backup = home.path().join("backup");
    let earlier = home.path().join("earlier");
    let take = ["cluster", "backup", backup.to_str().unwrap()];
    dev.run(&["log", "append", "shared"]).done();
    dev.interrupt();
    let mut copy = std::process::Command::new("cp");
    let copied = copy.arg("-a").arg(dev.dir()).arg(&earlier).status();
    assert!(copied.unwrap().success());
    dev.start_again();
    dev.run(&["log", "append", "a mistake"]).done();
    dev.run(&take).done();

    dev.interrupt();
    fs::remove_dir_all(dev.dir()).unwrap();
    fs::rename(earlier, dev.dir()).unwrap();
    dev.start_again();
    dev.feed(&["log", "append", "--lines", "-"], lines(0..3).as_bytes())
        .done();

    dev.run(&take)
        .refused(4, &["differs from the log at position 1"]);
}

/// A restored cluster has the same records at the same positions, in the same streams and objects,
/// and continues from there.
#[test]
fn a_new_cluster_goes_on_with_the_log_of_a_backup() {
    let dev = Cluster::separate(&SHAPE);
    let append = ["log", "append", "--lines", "-", "--stream", "s"];
    dev.feed(&append, lines(0..700).as_bytes()).done();
    dev.run(&["kv", "put", "colour", "red"]).done();
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("backup");
    let backup = path.to_str().unwrap();
    let take = ["cluster", "backup", backup, "-o", "json"];
    let first = dev.run(&take).done().json();
    let end = first["end"].as_u64().unwrap();
    let then = seen(&dev, "0..");

    // The second backup reads only newer records, and keeps those that the log has trimmed since.
    dev.feed(&append, lines(700..900).as_bytes()).done();
    dev.run(&["kv", "put", "colour", "blue"]).done();
    dev.run(&["log", "trim", "300", "--snapshots"]).done();
    let second = dev.run(&take).done().json();
    assert_eq!(second["from"], 0);
    assert_eq!(second["restorable_from"], 0);

    let past = restored(backup, &["--to", &end.to_string()]);
    assert_eq!(seen(&past, "0.."), then);
    drop(past);

    let new = restored(backup, &[]);
    assert_eq!(seen(&new, "300.."), seen(&dev, "300.."));
    let stream = ["log", "read", "300..", "--stream", "s", "--raw"];
    let kept = dev.run(&stream).out;
    assert!(kept.ends_with(&lines(700..900)));
    assert_eq!(new.run(&stream).out, kept);
    new.feed(&append, lines(900..910).as_bytes()).done();
    assert_eq!(new.run(&stream).out, kept + &lines(900..910));
    let verified = new.run(&["cluster", "verify", "-o", "json"]).done().json();
    assert_eq!(verified["violations"].as_array().unwrap().len(), 0);
    let layouts = new.run(&["cluster", "status", "-o", "json"]).done().json();
    assert_eq!(layouts["health"], "ok", "{layouts}");

    // Positions trimmed before the first backup are reported as trimmed by the restored log, too.
    let late = home.path().join("late");
    let late = late.to_str().unwrap();
    let taken = dev.run(&["cluster", "backup", late, "-o", "json"]).done();
    assert_eq!(taken.json()["from"], 300);
    let new = restored(late, &[]);
    assert_eq!(seen(&new, "300.."), seen(&dev, "300.."));
    assert!(
        new.run(&["log", "read", "0"])
            .done()
            .out
            .contains("(trimmed)")
    );
    let stream = ["log", "read", "0..", "--stream", "s", "--raw"];
    assert_eq!(new.run(&stream).out, dev.run(&stream).out);
    let before = ["dev", "--restore", late, "--to", "400", "--dir"];
    let other = home.path().join("other");
    let refused = run(&[&before[..], &[other.to_str().unwrap()]].concat());
    refused.refused(5, &["expected one from"]);
}

/// BACKUP-1. Regression: it deleted the earlier backup first, if the log had been trimmed beyond
/// that.
#[test]
fn a_backup_that_the_log_was_trimmed_beyond_is_replaced_only_on_request() {
    let dev = Cluster::separate(&SHAPE);
    let append = ["log", "append", "--lines", "-", "--stream", "s"];
    dev.feed(&append, lines(0..10).as_bytes()).done();
    dev.run(&["kv", "put", "colour", "red"]).done();
    let home = tempfile::tempdir().unwrap();
    let backup = home.path().to_str().unwrap();
    let take = ["cluster", "backup", backup, "-o", "json", "--drop-trimmed"];
    dev.run(&take).done();
    let then = seen(&dev, "0..");
    dev.run(&["log", "append", "x", "--stream", "old"]).done();
    dev.feed(&append, lines(10..100).as_bytes()).done();
    dev.run(&["kv", "put", "colour", "blue"]).done();
    dev.run(&["log", "trim", "50", "--snapshots"]).done();

    dev.run(&take[..5]).refused(4, &["was kept"]);

    assert_eq!(seen(&restored(backup, &[]), "0.."), then);

    let repeated = dev.run(&take).done().json();
    assert_eq!(repeated["from"], 50);
    assert_eq!(repeated["restorable_from"], repeated["end"]);
    // H39: a stream whose records were all trimmed is not new.
    let old = |dev: &Cluster| {
        let ran = dev.run(&["log", "read", "0..", "--stream", "old"]);
        (ran.code, ran.out, ran.err)
    };
    let new = restored(backup, &[]);
    assert_eq!(seen(&new, "50.."), seen(&dev, "50.."));
    assert_eq!(old(&new), old(&dev));
    run(&["inspect", backup]).done();
}

/// A truncated or missing backup and a directory in use are refused, with one clear message each.
#[test]
fn what_is_no_backup_is_refused_and_nothing_is_written_over() {
    let dev = Cluster::separate(&SHAPE);
    let append = ["log", "append", "--lines", "-"];
    dev.feed(&append, lines(0..5_000).as_bytes()).done();
    let home = tempfile::tempdir().unwrap();
    let path = home.path().join("backup");
    let backup = path.to_str().unwrap();

    let new = home.path().join("new");
    let new = new.to_str().unwrap();
    let restore = ["dev", "--restore", backup, "--dir", new];
    run(&restore).refused(5, &["no finished backup", "cluster backup"]);

    dev.run(&["cluster", "backup", backup]).done();
    // Regression: front ends of the old cluster went on with their old state.
    let servers = ["--layout", "a:1", "--sequencer", "a:2", "--chain", "a:3"];
    dev.run(&[&["cluster", "restore", backup], &servers[..]].concat())
        .refused(4, &["certs init"]);
    // Directories of clusters are refused as targets, both of a restore and of a backup.
    let there = dev.file("");
    let mut other = Cluster::separate(&SHAPE);
    assert_eq!(other.interrupt(), 0);
    let taken = ["dev", "--restore", backup, "--dir", &other.file("")];
    run(&taken).refused(4, &["holds a cluster with a log already"]);
    dev.run(&["cluster", "backup", &there])
        .refused(4, &["expected an empty directory"]);

    cut_short(&path.join("chunks"));
    run(&restore).refused(10, &["cut short or damaged"]);
    cut_short(&path.join("manifests"));
    run(&restore).refused(10, &["manifests/", "take a new backup"]);
}

/// Regression: a regular backup outgrew the cluster that it should be restored to.
#[test]
fn a_backup_drops_trimmed_records_on_request() {
    let cluster = Cluster::machines();
    let backup = cluster.file("backup");
    let take = |more: &[&str]| {
        let args = ["-o", "json", "cluster", "backup", &backup];
        cluster.run(&[&args, more].concat()).done().json()["from"].clone()
    };
    cluster.run(&["kv", "put", "k", "v"]).done();
    let append = ["log", "append", "--stream", "s", "--lines", "-"];
    cluster.feed(&append, lines(0..50).as_bytes()).done();
    take(&[]);
    cluster.run(&["log", "trim", "30", "--snapshots"]).done();

    assert_eq!(
        [take(&[]), take(&["--drop-trimmed"]), take(&[])],
        [0, 30, 30]
    );

    assert_eq!(
        seen(&restored(&backup, &[]), "30.."),
        seen(&cluster, "30..")
    );
}

/// Regression: the restored retention deleted old records before they could be read.
#[test]
fn a_restore_removes_the_limits_of_retention_on_request() {
    let cluster = Cluster::machines();
    let backup = cluster.file("backup");
    let limit = [
        "log",
        "retention",
        "--age",
        "7d",
        "--snapshot-updates",
        "77",
    ];
    cluster.run(&limit).done();
    cluster.run(&["cluster", "backup", &backup]).done();

    let policies = [&[][..], &["--keep-all"]].map(|flags| {
        let show = ["-o", "json", "log", "retention"];
        let policy = restored(&backup, flags).run(&show).done().json();
        let updates = policy["snapshots"]["updates"].as_u64();
        (policy["age_ms"].is_u64(), updates)
    });

    assert_eq!(policies, [(true, Some(77)), (false, Some(77))]);
}

/// Regression: the new policy seemed to follow on trimmed records, and could not be read.
#[test]
fn a_log_that_was_trimmed_without_objects_has_a_retention_after_a_restore() {
    let cluster = Cluster::machines();
    let backup = cluster.file("backup");
    for record in ["a", "b", "c"] {
        cluster.run(&["log", "append", record]).done();
    }
    cluster.run(&["log", "trim", "2"]).done();
    cluster.run(&["cluster", "backup", &backup]).done();

    let restored = restored(&backup, &["--keep-all"]);

    restored.run(&["log", "retention"]).done();
    restored
        .run(&["cursor", "set", "milonga/restore", "3"])
        .done();
    restored.run(&["log", "trim", "3"]).done();
}

/// Regression: with the usual limit of 1,024, a backup of 16 GiB reported a full disk.
#[test]
fn a_backup_raises_its_limit_of_open_files() {
    let cluster = Cluster::machines();
    let mut shell = std::process::Command::new("sh");
    shell.args([
        "-c",
        r#"ulimit -Sn 8 && exec "$0" "$@""#,
        env!("CARGO_BIN_EXE_milonga"),
    ]);
    shell.args([
        "--cluster",
        &cluster.file("milonga.toml"),
        "cluster",
        "backup",
        &cluster.file("backup"),
    ]);

    Ran::from(shell.output().unwrap()).done();
}

/// A start without the backup would serve a log that is partly restored.
#[tokio::test]
async fn a_dev_cluster_with_an_interrupted_restore_asks_for_its_backup() {
    let dev = Cluster::separate(&SMALL);
    let backup = dev.file("backup");
    dev.run(&["log", "append", "first"]).done();
    dev.run(&["cluster", "backup", &backup]).done();
    let mut new = Cluster::separate(&[&SMALL[..], &["--restore", &backup]].concat());
    assert_eq!(new.interrupt(), 0);
    let file = new.file("dev.json");
    let mut plan: serde_json::Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
    plan["initialised"] = false.into();
    fs::write(&file, plan.to_string()).unwrap();

    let started = milonga::DevCluster::builder().dir(new.dir()).start().await;

    let refusal = started.map(drop).unwrap_err().to_string();
    assert!(refusal.contains("pass `--restore` again"), "{refusal}");
}

/// Serves an empty bucket on loopback, which takes no object. Returns its URL.
fn serve_empty_bucket() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let (status, body) = match head.first() {
                Some(request) if request.contains("list-type=2") => (200, "<ListBucketResult/>"),
                Some(request) if request.starts_with("GET") => (404, ""),
                Some(_) | None => (403, "<Error><Code>AccessDenied</Code></Error>"),
            };
            let _ = write!(stream, "HTTP/1.0 {status} -\r\n\r\n{body}");
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let _ = std::io::copy(&mut stream, &mut std::io::sink());
        }
    });
    url
}

#[test]
fn the_hashes_of_passwords_go_to_a_bucket_only_with_a_key_or_on_request() {
    let cluster = Cluster::separate(&SMALL);
    let url = serve_empty_bucket();
    let back_up = |flags: &[&str]| {
        let mut command = milonga();
        command
            .args(["--cluster", &cluster.file("milonga.toml")])
            .args(["cluster", "backup", "s3://backups/a"])
            .args(flags)
            .env("AWS_ENDPOINT_URL", &url)
            .envs([("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")]);
        Ran::from(command.output().unwrap())
    };
    back_up(&[]).refused(1, &["AccessDenied"]);

    let added = cluster.feed(&["user", "add", "ann", "--password-stdin"], b"secret");
    added.done();

    back_up(&[]).refused(4, &["hashes", "--unencrypted"]);
    back_up(&["--unencrypted"]).refused(1, &["AccessDenied"]);
    cluster
        .run(&["cluster", "backup", &cluster.file("folder")])
        .done();
}

/// ETCD-17
#[test]
fn the_keys_of_a_restored_log_are_refused_until_its_losses_are_accepted() {
    let mut fleet = Fleet::new();
    let (backup, etcd) = (fleet.path("backup"), fleet.port(2, 2379));
    fleet.start(1, &["--new-cluster"]);
    for command in [
        &["log", "append", "first"][..],
        &["log", "append", "second"],
        &["cluster", "declare-lost", "1..2", "--yes-lose-data"],
        &["cluster", "backup", &backup],
    ] {
        fleet.run(1, command).done();
    }
    let read = || ask(&etcd, "/v3/kv/range", &json!({"key": "YQ=="})).to_string();

    fleet.start(2, &["--restore", &backup, "--etcd", &etcd]);

    assert!(read().contains("corrupt cluster"), "{}", read());
    let disarm = json!({"action": "DEACTIVATE", "alarm": "CORRUPT"});
    ask(&etcd, "/v3/maintenance/alarm", &disarm);
    assert!(read().contains("header"), "{}", read());
}
