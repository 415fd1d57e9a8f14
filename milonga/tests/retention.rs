//! Retention and roll-backs, between real processes.

use milonga_client::{ClusterConfig, Position};
use milonga_objects::{ImageError, ImageReader, ImageWriter, Object, Objects};

use crate::support::Cluster;

/// Only a forced trim deletes records that an object needs, and the object is named. Objects can be
/// rolled back to earlier states.
#[test]
fn a_log_is_trimmed_no_further_than_it_is_needed() {
    let cluster = Cluster::machines();
    cluster.run(&["log", "append", "no object"]).done();
    cluster.run(&["kv", "put", "stock", "1"]).done();
    let put = cluster
        .run(&["kv", "put", "stock", "2", "-o", "json"])
        .done()
        .json();
    cluster.run(&["kv", "put", "stock", "3"]).done();
    let retention = cluster.run(&["log", "retention"]).done().out;
    let needed = "needed      from 1 on by object default";
    assert!(retention.contains(needed), "{retention}");
    let end = cluster.run(&["log", "end"]).done().out.trim().to_owned();
    let trimmed = cluster.run(&["log", "trim", &end, "-o", "json"]).done();
    assert!(trimmed.err.contains("only: object d"), "{}", trimmed.err);
    let trimmed = trimmed.json();
    assert_eq!(trimmed["trimmed"], 1);
    assert_eq!(trimmed["held_by"]["from"], 1);

    let to = put["position"].to_string();
    let back = cluster
        .run(&["object", "roll-back", "default", "--to", &to, "-o", "json"])
        .done()
        .json();
    let found = cluster
        .run(&["kv", "get", "stock", "-o", "json"])
        .done()
        .json();
    assert_eq!(
        (&found["value"], &found["version"]),
        (&"2".into(), &back["position"])
    );
    // Regression: it was emptied, also in place of an earlier map of its name.
    cluster.run(&["kv", "put", "a", "1", "--map", "new"]).done();
    cluster
        .run(&["object", "roll-back", "default", "new", "--to", &to])
        .refused(1, &["`new` was created at position"]);
    cluster.run(&["object", "remove", "new"]).done();
    cluster
        .run(&["object", "roll-back", "nothing", "--to", "1"])
        .refused(5, &["there is no object `nothing`"]);
    let listed = cluster.run(&["object", "list", "-o", "json"]).done().json();
    assert_eq!(
        (&listed["name"], &listed["kind"]),
        (&"default".into(), &"map".into())
    );

    let kept = cluster
        .run(&[
            "log",
            "retention",
            "--size",
            "1B",
            "--snapshot-updates",
            "3",
            "-o",
            "json",
        ])
        .done()
        .json();
    assert_eq!(
        (
            &kept["bytes"],
            &kept["age_ms"],
            &kept["snapshots"]["updates"]
        ),
        (&1.into(), &serde_json::Value::Null, &3.into())
    );
    cluster.run(&["kv", "put", "stock", "4"]).done();
    let kept = cluster
        .run(&["retain", "--once", "-o", "json"])
        .done()
        .json();
    // Growth of the log is measured from now on only, so nothing is trimmed yet.
    assert_eq!(kept.get("trimmed"), Some(&serde_json::Value::Null));
    let manifest = cluster.run(&["kv", "snapshot", "-o", "json"]).done();
    assert!(!manifest.out.is_empty());
    cluster.run(&["log", "retention", "--keep-all"]).done();

    let end = cluster.run(&["log", "end"]).done().out.trim().to_owned();
    let forced = cluster
        .run(&["log", "trim", &end, "--force", "-o", "json"])
        .done()
        .json();
    assert_eq!(forced["trimmed"].to_string(), end);
    cluster
        .run(&["log", "trim", "99999"])
        .refused(4, &["beyond the end"]);
}

/// Large values stay in the log: reads return them, trims keep them while they are needed, and
/// snapshots stay small.
#[test]
fn large_values_stay_in_the_log() {
    let dev = Cluster::machines();
    let file = dev.file("image");
    let image: String = ('a'..='z').cycle().take(300_000).collect();
    std::fs::write(&file, &image).unwrap();
    let set = ["kv", "values", "--in-log-from", "1KiB", "-o", "json"];
    assert_eq!(dev.run(&set).done().json()["in_log_from"], 1_024);
    dev.run(&["kv", "put", "image", "--file", &file]).done();
    dev.run(&["kv", "put", "small", "s"]).done();
    let read = |dev: &Cluster| dev.run(&["kv", "get", "image", "--raw"]).done().out;
    assert!(read(&dev) == image);
    let shown = dev.run(&["kv", "values", "-o", "json"]).done().json();
    assert_eq!(
        [
            &shown["keys"],
            &shown["in_log"],
            &shown["in_log_bytes"],
            &shown["in_memory_bytes"]
        ],
        [2, 1, 300_000, 1]
    );
    let snapshot = dev.run(&["kv", "snapshot", "-o", "json"]).done().json();
    assert!(snapshot["bytes"].as_u64() < Some(1_000), "{snapshot}");
    let end = dev.run(&["log", "end"]).done().out.trim().to_owned();
    let trimmed = dev.run(&["log", "trim", &end, "-o", "json"]).done().json();
    assert!(
        trimmed["trimmed"].as_u64() <= shown["lowest"].as_u64(),
        "{trimmed}"
    );
    assert!(read(&dev) == image);
    dev.run(&["kv", "put", "k", "--file", "no such file"])
        .refused(1, &["no such file"]);
    let large = dev.file("too large");
    std::fs::write(&large, vec![0; (1 << 20) + 1]).unwrap();
    dev.run(&["kv", "put", "k", "--file", &large])
        .refused(1, &["split it"]);
    dev.run(&["kv", "values", "--in-memory"]).done();
    assert!(read(&dev) == image);

    // A forced trim deletes the map. The next client to open it gets a new one, and the log can be
    // trimmed further.
    let end = dev.run(&["log", "end"]).done().out.trim().to_owned();
    let forced = dev.run(&["log", "trim", &end, "--force"]).done();
    assert!(
        forced.err.contains("object default needed"),
        "{}",
        forced.err
    );
    assert!(
        forced.err.contains("object default is lost"),
        "{}",
        forced.err
    );
    dev.run(&["kv", "get", "small"])
        .refused(5, &["no map `default`"]);
    dev.run(&["kv", "put", "small", "again"]).done();
    assert_eq!(dev.run(&["kv", "get", "small"]).done().out, "again\n");
    let end = dev.run(&["log", "end"]).done().out.trim().to_owned();
    let trimmed = ["log", "trim", &end, "--snapshots", "-o", "json"];
    let trimmed = dev.run(&trimmed).done().json();
    assert_eq!(trimmed["trimmed"].to_string(), end);
    // Many trimmed positions are reported as one range.
    let many = "x\n".repeat(100);
    std::fs::write(&file, many).unwrap();
    dev.run(&["log", "append", "--lines", &file]).done();
    let end = dev.run(&["log", "end"]).done().out.trim().to_owned();
    let trimmed = ["log", "trim", &end, "--snapshots"];
    dev.run(&trimmed).done();
    let read = dev.run(&["log", "read", "0..", "-o", "json"]).done();
    let lines = read.lines();
    assert_eq!(lines[15]["position"], 15);
    assert_eq!(lines[16]["until"].to_string(), end);
    assert_ne!(lines[17]["kind"], "trimmed");
}

/// Regression: an object that got no snapshot was lost: a large one, or one of a program's own
/// kind.
#[test]
fn a_forced_trim_with_snapshots_loses_no_object() {
    #[derive(Default)]
    struct OwnKind;
    impl Object for OwnKind {
        const KIND: &'static str = "own";
        type Update = ();
        type Outcome = ();
        fn apply(&mut self, _: Position, (): ()) {}
        fn snapshot(&self, _: &mut ImageWriter) {}
        fn restore(_: &mut ImageReader) -> Result<Self, ImageError> {
            Ok(Self)
        }
    }
    let cluster = Cluster::machines();
    let config = ClusterConfig::load(cluster.file("milonga.toml").as_ref()).unwrap();
    milonga_host::Runtime::new().unwrap().block_on(async {
        let objects = Objects::new(&config.connect().unwrap());
        let own = objects.open::<OwnKind>("mine").await.unwrap();
        own.update(&()).await.unwrap();
    });
    let end = cluster.run(&["log", "end"]).done().out;

    let refused = cluster.run(&["log", "trim", end.trim(), "--snapshots", "--force"]);

    assert!(refused.err.contains("object mine needs"), "{}", refused.err);
    assert!(cluster.run(&["object", "list"]).done().out.contains("mine"));
}

/// A value deleted by a forced trim is reported by its key, and blocks no other read or trim.
#[test]
fn a_trimmed_value_is_reported_and_blocks_nothing() {
    let cluster = Cluster::machines();
    cluster
        .run(&["kv", "values", "--in-log-from", "100B"])
        .done();
    let long = "v".repeat(200);
    let put = |key: &str| {
        let put = cluster
            .run(&["kv", "put", key, &long, "-o", "json"])
            .done()
            .json();
        put["position"].as_u64().unwrap()
    };
    put("gone");
    let to = put("there").to_string();
    cluster.run(&["kv", "snapshot"]).done();
    cluster.run(&["log", "trim", &to, "--force"]).done();
    cluster
        .run(&["kv", "get", "gone"])
        .refused(1, &["put the key again"]);
    let export = cluster.run(&["kv", "export"]);
    export.refused(1, &["1 key,", "`gone`"]);
    assert_eq!(export.json()["key"], "there");
    let txn = cluster.file("txn.json");
    let text = r#"{"if": [{"key": "gone", "exists": true}], "then": [{"put": {"key": "saw", "value": "it"}}]}"#;
    std::fs::write(&txn, text).unwrap();
    cluster.run(&["kv", "txn", "-f", &txn]).done();
    let end = cluster.run(&["log", "end"]).done().out.trim().to_owned();
    let trimmed = cluster.run(&["log", "trim", &end, "--snapshots", "-o", "json"]);
    assert_eq!(trimmed.done().json()["trimmed"].to_string(), end);
    assert_eq!(cluster.run(&["kv", "get", "there"]).done().out.trim(), long);
    cluster
        .run(&["kv", "get", "gone"])
        .refused(1, &["put the key again"]);
    cluster.run(&["kv", "put", "gone", "back"]).done();
    assert_eq!(cluster.run(&["kv", "get", "gone"]).done().out, "back\n");
}

/// Regression: the remedy for a full disk was refused for a million positions.
#[test]
fn a_forced_trim_with_snapshots_passes_a_roll_back() {
    let cluster = Cluster::machines();
    let first = cluster.run(&["kv", "put", "colour", "red"]).done().out;
    let red = first.trim().strip_prefix("colour at ").unwrap();
    for (map, value) in [("other", "green"), ("default", "blue")] {
        cluster
            .run(&["kv", "put", "colour", value, "--map", map])
            .done();
    }
    cluster
        .run(&["object", "roll-back", "default", "--to", red])
        .done();
    let end = cluster.run(&["log", "end"]).done().out;
    let trim = ["log", "trim", end.trim(), "--snapshots"];
    let kept = cluster.run(&trim).done().err;
    assert!(kept.contains("for a roll-back"), "{kept}");

    let trimmed = cluster.run(&[&trim[..], &["--force"]].concat()).done().out;

    assert_eq!(trimmed, format!("trimmed to {end}"));
    for (map, value) in [("default", "red\n"), ("other", "green\n")] {
        let found = cluster.run(&["kv", "get", "colour", "--map", map]);
        assert_eq!(found.done().out, value);
    }
}

#[test]
fn a_held_lock_is_not_removed_and_a_watch_ends_with_its_map() {
    let dev = Cluster::machines();
    let cluster = dev.file("milonga.toml");
    let program = env!("CARGO_BIN_EXE_milonga");
    let remove = [program, "--cluster", &cluster, "object", "remove", "l"];
    let held = dev.run(&[&["lock", "run", "l", "--"], &remove[..]].concat());
    assert!(held.code == 4 && held.err.contains("is held"), "{held:?}");
    dev.run(&remove[3..]).done();

    dev.run(&["kv", "put", "k", "v"]).done();
    let mut watch = crate::support::milonga();
    watch.args(["--cluster", &cluster, "kv", "watch", "--from", "0"]);
    let mut watch = watch.stdout(std::process::Stdio::piped()).spawn().unwrap();
    let mut printed = watch.stdout.take().unwrap();
    std::io::Read::read_exact(&mut printed, &mut [0]).unwrap();
    dev.run(&["object", "remove", "default"]).done();
    assert_eq!(watch.wait().unwrap().code(), Some(5));
}

/// Regression: a forgotten cursor filled the disks, and nothing said so.
#[test]
fn a_blocked_retention_is_reported() {
    let cluster = Cluster::machines();
    let is_reported = || {
        cluster
            .run(&["cluster", "status"])
            .done()
            .out
            .contains("trim-blocked")
    };
    cluster.run(&["cursor", "set", "forgotten", "0"]).done();
    let append = ["log", "append", "--lines", "-"];
    cluster.feed(&append, "x\n".repeat(2_000).as_bytes()).done();
    assert!(!is_reported());
    cluster.run(&["log", "retention", "--age", "1ms"]).done();

    cluster.run(&["retain", "--once"]).done();
    let retained = cluster.run(&["retain", "--once"]).done();

    assert!(retained.err.contains("cannot trim"), "{}", retained.err);
    assert!(is_reported());
    cluster.run(&["cursor", "delete", "forgotten"]).done();
    cluster.run(&["retain", "--once"]).done();
    assert!(!is_reported());
}

#[test]
fn a_stream_is_limited_trimmed_and_deleted_by_its_name() {
    let cluster = Cluster::machines();
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let append = ["log", "append", "--stream", "orders", "--lines", "-"];
    cluster
        .feed(&append, "0123456789\n".repeat(10).as_bytes())
        .done();
    run("kv put k v").done();
    run("cursor set billing 4 --stream orders").done();

    let largest = run("stream list -o json").done().lines().remove(0);
    assert_eq!(largest["name"], "orders");
    assert_eq!(largest["bytes"], 100);
    assert_eq!(largest["held_by"][0]["what"], "cursor billing");
    run("stream delete orders").refused(4, &["cursor billing", "cursor delete"]);
    run("stream delete default").refused(4, &["object default", "object remove"]);
    assert_eq!(
        run("stream trim orders 4 -o json").done().json()["trimmed"],
        4
    );

    run("cursor delete billing").done();
    run("stream retention orders --size 20B").done();
    run("retain --once").done();
    assert_eq!(
        run("stream show orders -o json").done().json()["records"],
        2
    );

    run("stream delete orders").done();
    run("stream show orders").refused(5, &["no stream `orders`"]);
    assert_eq!(run("kv get k").done().out, "v\n");
}

/// Regression: the cursor went over to the other stream, and its consumer skipped records.
#[test]
fn a_follower_does_not_take_the_cursor_of_another_stream() {
    let cluster = Cluster::machines();
    for stream in ["b", "a"] {
        cluster
            .run(&["log", "append", "--stream", stream, "x"])
            .done();
    }
    cluster
        .run(&["cursor", "set", "c", "0", "--stream", "a"])
        .done();
    let follow = ["log", "follow", "--cursor", "c", "--count", "1"];
    let follow = |flags: &[&str]| cluster.run(&[&follow[..], flags].concat());

    follow(&["--stream", "b"]).refused(4, &["belongs to the stream"]);
    follow(&[]).refused(4, &["belongs to the stream a;"]);

    cluster
        .run(&["stream", "delete", "a"])
        .refused(4, &["cursor c"]);
    follow(&["--stream", "a"]).done();
    cluster.run(&["stream", "delete", "a"]).done();
    cluster
        .run(&["stream", "show", "a"])
        .refused(5, &["no stream"]);

    cluster.run(&["cursor", "delete", "c"]).done();
    cluster.run(&["cursor", "set", "c", "0"]).done();
    follow(&["--stream", "b"]).refused(4, &["belongs to the whole log"]);
}
