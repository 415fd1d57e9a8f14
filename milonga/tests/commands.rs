//! Output and exit codes of commands, against a real cluster.

use std::fs::Permissions;
use std::io::{BufRead, BufReader};
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use crate::support::{Cluster, Ran, SMALL, milonga, run};
use milonga_certs::{CertificatePair, ClusterMember, Validity};
use milonga_host::Clock;
use milonga_wire::Role;

fn keys(value: &serde_json::Value) -> Vec<&str> {
    value
        .as_object()
        .unwrap()
        .keys()
        .map(String::as_str)
        .collect()
}

/// Records are found by the time of their append, without any preparation.
#[test]
fn the_log_is_read_by_time() {
    let cluster = Cluster::machines();
    cluster.run(&["log", "append", "a"]).done();
    cluster.run(&["log", "append", "b"]).done();
    let read = cluster.run(&["log", "read", "0..", "-o", "json"]);
    let read = read.done().lines();
    let times = [0, 1].map(|number| read[number]["time"].as_str().unwrap());
    assert!(times[0] <= times[1], "{times:?}");
    for (time, found) in [
        (times[0], "a\nb\n"),
        ("1h ago", "a\nb\n"),
        ("2126-01-01", ""),
    ] {
        let read = cluster
            .run(&["log", "read", "--since", time, "--raw"])
            .done();
        assert_eq!(read.out, found, "{time}");
        let since = ["log", "follow", "--since", time, "--raw", "--count"];
        let count = found.lines().count().to_string();
        let followed = cluster.run(&[&since[..], &[&count]].concat()).done();
        assert_eq!(followed.out, found, "{time}");
    }
    let until = cluster.run(&["log", "read", "0..", "--until", times[0], "--raw"]);
    assert_eq!(until.done().out, "");
    assert_eq!(cluster.run(&["log", "at", "1h"]).done().out, "0\n");
    cluster.run(&["log", "read"]).refused(2, &["FROM"]);
}

/// Scripts rely on these names and numbers.
#[test]
fn commands_print_the_json_that_scripts_rely_on() {
    let dev = Cluster::separate(&SMALL);
    for listed in dev.processes() {
        for key in ["name", "role", "pid", "address", "dir"] {
            assert!(listed.get(key).is_some(), "{key} in {listed}");
        }
    }

    let appended = dev
        .run(&["log", "append", "a", "--stream", "s", "-o", "json"])
        .done()
        .json();
    assert_eq!(
        (&appended["appended"], &appended["first"], &appended["last"]),
        (&1.into(), &0.into(), &0.into())
    );
    dev.run(&["log", "append", "b"]).done();
    let read = dev
        .run(&["log", "read", "0..10", "-o", "json"])
        .done()
        .lines();
    assert_eq!(read.len(), 2);
    assert_eq!(read[0]["data"], "YQ==");
    for key in ["position", "kind", "term", "streams", "stamp", "data"] {
        assert!(read[0].get(key).is_some(), "{key} in {}", read[0]);
    }
    assert_eq!(read[0]["stream_names"], serde_json::json!(["s"]));
    let streams = dev.run(&["log", "streams", "-o", "json"]).done().lines();
    assert_eq!(
        (&streams[0]["stream"], &streams[0]["name"]),
        (&read[0]["streams"][0], &"s".into())
    );
    let stream = dev
        .run(&["log", "read", "0..", "--stream", "s", "--raw"])
        .done();
    assert_eq!(stream.out, "a\n");
    dev.run(&["log", "read", "0", "--stream", "other"])
        .refused(5, &["not in this stream"]);
    let beyond = dev.run(&["log", "read", "7", "-o", "json"]).done().json();
    assert_eq!(beyond["kind"], "unwritten");
    dev.run(&["log", "read", "7", "--raw"])
        .refused(5, &["unwritten"]);

    let status = dev.run(&["cluster", "status", "-o", "json"]).done().json();
    for key in [
        "term",
        "end",
        "watermark",
        "removed",
        "trimmed",
        "layout_servers",
        "sequencer",
        "segments",
        "units",
        "health",
        "issues",
    ] {
        assert!(status.get(key).is_some(), "{key} in {status}");
    }
    assert_eq!(status["health"], "ok", "{status}");
    for key in ["name", "address", "state", "term", "highest", "bytes"] {
        assert!(
            keys(&status["units"][0]).contains(&key),
            "{key} in {status}"
        );
    }
    assert_eq!(
        status["segments"][0]["chains"][0].as_array().unwrap().len(),
        2
    );

    let rebuilt = dev
        .run(&["cluster", "rebuild-sequencer", "-o", "json"])
        .done()
        .json();
    assert!(rebuilt["term"].as_u64().unwrap() > status["term"].as_u64().unwrap());
    let layouts = dev
        .run(&["cluster", "layouts", "-o", "json"])
        .done()
        .lines();
    assert_eq!(layouts[0]["change"], "the first layout");

    dev.run(&["log", "append", "c"]).done();
    let filled = dev.run(&["log", "fill", "0", "-o", "json"]).done().json();
    assert_eq!(filled["outcome"], "data");
    dev.run(&["log", "fill", "1000"])
        .refused(4, &["beyond the end"]);
    let trimmed = dev.run(&["log", "trim", "1", "-o", "json"]).done().json();
    assert_eq!(trimmed["trimmed"], 1);
    let read = dev
        .run(&["log", "read", "0..", "-o", "json"])
        .done()
        .lines();
    assert_eq!(read[0]["kind"], "trimmed");
    let stat = dev
        .run(&["log", "stat", "--interval", "10ms", "-o", "json"])
        .done()
        .json();
    assert_eq!(stat["trimmed"], 1);
}

#[test]
fn keys_are_put_compared_scanned_and_carried_to_another_map() {
    let cluster = Cluster::machines();
    cluster
        .run(&["kv", "get", "k"])
        .refused(5, &["no map `default`"]);
    // Reads create no map.
    assert_eq!(cluster.run(&["log", "end"]).done().out, "0\n");
    let put = cluster
        .run(&["kv", "put", "k", "v", "-o", "json"])
        .done()
        .json();
    let got = cluster.run(&["kv", "get", "k", "-o", "json"]).done().json();
    assert_eq!(
        (&got["value"], &got["version"]),
        (&"v".into(), &put["position"])
    );
    cluster
        .run(&["kv", "get", "nothing"])
        .refused(5, &["nothing"]);

    cluster
        .run(&["kv", "cas", "k", "--expect", "v", "--new", "w"])
        .done();
    let lost = cluster.run(&["kv", "cas", "k", "--absent", "--new", "x", "-o", "json"]);
    lost.refused(4, &["not expected"]);
    assert_eq!(lost.json()["conflict"]["key"], "k");
    let first = put["position"].to_string();
    let before = cluster.run(&["kv", "get", "k", "--at", &first]).done();
    assert_eq!(before.out, "v\n");

    cluster.run(&["kv", "put", "l", ""]).done();
    let scanned = cluster
        .run(&["kv", "scan", "--prefix", "k", "-o", "json"])
        .done()
        .lines();
    assert_eq!(scanned.len(), 1);
    let exported = cluster.run(&["kv", "export"]).done().out;
    let file = cluster.file("export.jsonl");
    std::fs::write(&file, &exported).unwrap();
    let imported = cluster
        .run(&["kv", "import", &file, "--map", "copy", "-o", "json"])
        .done();
    assert_eq!(imported.json()["imported"], 2);
    let misspelt = br#"{"key": "k", "value": "aGk=", "encodng": "base64"}"#;
    cluster
        .feed(&["kv", "import", "-", "--map", "copy"], misspelt)
        .refused(1, &["encodng"]);
    let copied = cluster.run(&["kv", "get", "k", "--map", "copy"]).done();
    assert_eq!(copied.out, "w\n");
    cluster.run(&["kv", "delete", "k"]).done();
    cluster.run(&["kv", "get", "k"]).refused(5, &[]);
}

/// The `then` branch runs if all conditions hold, else the `else` branch, atomically in all maps. A
/// condition that does not hold is no conflict.
#[test]
fn a_transaction_does_one_branch_in_all_maps() {
    let cluster = Cluster::machines();
    cluster.run(&["kv", "put", "stock", "1"]).done();
    let file = cluster.file("order.json");
    let order = serde_json::json!({
        "if": [{"key": "stock", "value": "1"}, {"key": "closed", "absent": true}],
        "then": [
            {"put": {"key": "stock", "value": "0"}},
            {"get": {"key": "stock"}},
            {"put": {"key": "7", "value": "/w==", "encoding": "base64", "map": "orders"}},
            {"get": {"key": "7"}},
        ],
        "else": [{"get": {"key": "stock"}}, {"get": {"key": "closed"}}],
    });
    std::fs::write(&file, order.to_string()).unwrap();
    let txn = ["kv", "txn", "-f", &file, "-o", "json"];
    let done = cluster
        .run(&[&txn[..], &["--idempotency-key", "order 7"]].concat())
        .done()
        .json();
    assert_eq!(
        (&done["succeeded"], &done["attempts"]),
        (&true.into(), &1.into())
    );
    // The transaction reads its own writes, at its own position.
    let own = &done["results"][1];
    assert_eq!(
        (&own["value"], &own["position"]),
        (&"0".into(), &done["position"])
    );
    let ordered = cluster
        .run(&["kv", "get", "7", "--map", "orders", "-o", "json"])
        .done()
        .json();
    assert_eq!(
        (&ordered["value"], &ordered["encoding"]),
        (&"/w==".into(), &"base64".into())
    );
    assert_eq!(ordered["version"], done["position"]);

    let other = cluster.run(&txn).done().json();
    assert_eq!(
        (&other["succeeded"], &other["position"]),
        (&false.into(), &serde_json::Value::Null)
    );
    assert_eq!(other["results"][0]["value"], "0");
    assert_eq!(other["results"][1]["value"], serde_json::Value::Null);
    // The same order from another process, with the same idempotency key, changes nothing.
    cluster.run(&["kv", "put", "stock", "1"]).done();
    let again = cluster
        .run(&[&txn[..], &["--idempotency-key", "order 7"]].concat())
        .done()
        .json();
    assert_eq!(
        (&again["repeated"], &again["position"]),
        (&true.into(), &done["position"])
    );
    // The answer has the outcome of the first try, whatever holds now.
    assert_eq!(
        (&again["succeeded"], &again["results"]),
        (&true.into(), &done["results"])
    );
    assert_eq!(cluster.run(&["kv", "get", "stock"]).done().out, "1\n");
    cluster.run(&["kv", "put", "closed", "yes"]).done();
    let late = [&txn[..], &["--idempotency-key", "order 8"]].concat();
    let declined = cluster.run(&late).done().json();
    cluster.run(&["kv", "delete", "closed"]).done();
    let again = cluster.run(&late).done().json();
    for answer in [&declined, &again] {
        assert_eq!(answer["succeeded"], false, "{answer}");
        assert_eq!(answer["results"][1]["value"], "yes");
    }
    cluster
        .run(&[&txn[..], &["--idempotency-key", ""]].concat())
        .refused(2, &["value is required"]);

    for (text, why) in [
        ("{\"iff\": []}", "unknown field `iff`"),
        (
            "{\"if\": [{\"key\": \"k\"}]}",
            "expected one of `value`, `version`, `absent` and `exists`",
        ),
        (
            "{\"then\": [{\"put\": {\"key\": \"k\", \"value\": \"?\", \"encoding\": \"base64\"}}]}",
            "`?` is not base64",
        ),
        ("then", "expected"),
    ] {
        std::fs::write(&file, text).unwrap();
        cluster.run(&txn).refused(2, &[why]);
    }
    cluster
        .run(&["kv", "txn", "-f", "no such file"])
        .refused(1, &["no such file"]);
}

/// A script that has lost the first answer needs the value that its transaction removed.
#[test]
fn a_repeated_transaction_returns_what_it_read_before_its_write() {
    let cluster = Cluster::machines();
    cluster.run(&["kv", "put", "job", "7"]).done();
    let file = cluster.file("take.json");
    let take = r#"{"then": [{"get": {"key": "job"}}, {"delete": {"key": "job"}}]}"#;
    std::fs::write(&file, take).unwrap();
    let txn = [
        "kv",
        "txn",
        "-f",
        &file,
        "--idempotency-key=a",
        "-o",
        "json",
    ];

    let first = cluster.run(&txn).done().json();
    let again = cluster.run(&txn).done().json();

    assert_eq!(first["results"][0]["value"], "7");
    assert_eq!(again["results"], first["results"]);
}

/// Regression: a second of `bench append` left 48 MB in the cluster.
#[test]
fn a_bench_leaves_no_records_unless_it_is_asked_to() {
    let dev = Cluster::separate(&SMALL);
    dev.run(&["log", "append", "own"]).done();
    let run = |bench: &str| {
        let line = format!("bench {bench} --rounds 1");
        dev.run(&line.split(' ').collect::<Vec<_>>()).done();
    };
    // The caretakers free removed maps.
    let records = || -> u64 {
        let streams = dev.run(&["stream", "list", "-o", "json"]).done().lines();
        let kept = streams.iter().filter(|stream| {
            (stream["kind"].is_null() || stream["kind"] == "map") && stream["removed"] == false
        });
        kept.map(|stream| stream["records"].as_u64().unwrap()).sum()
    };

    let short = "--records 200 --warm-up 0s --clients 2";
    for bench in [
        "append --baseline=false",
        "read --among 200",
        "follow --live",
        "kv --keys 200",
    ] {
        run(&format!("{bench} {short}"));
    }
    run("playback --updates 200 --from-snapshot");

    assert_eq!(records(), 1);
    run(&format!("append --baseline=false --keep {short}"));
    assert!(records() > 200);
}

/// A user may have meant months.
#[test]
fn minutes_are_echoed_in_words() {
    let dev = Cluster::separate(&SMALL);

    let backup = dev.run(&["cluster", "backup", &dev.file("backup"), "--keep", "6m"]);
    let retention = dev.run(&["log", "retention", "--age", "6m"]);

    assert!(backup.done().err.contains("stay for 6 minutes"));
    assert!(retention.done().out.contains("older than 6 minutes"));
}

/// A lock has one owner. Writes with an earlier owner's fence are refused.
#[test]
fn a_lock_is_held_by_one_and_its_fence_keeps_others_from_writing() {
    let dev = Cluster::machines();
    dev.run(&["lock", "show", "l"]).refused(5, &["no lock `l`"]);
    let acquire = |owner: &str, lease: &str| {
        let asked = ["lock", "acquire", "l", "--owner", owner, "--lease", lease];
        dev.run(&[&asked[..], &["-o", "json"]].concat())
    };
    acquire("a", "10ms").refused(1, &["minimum is 1s"]);
    let held = acquire("a", "120s").done().json();
    let fence = format!("l@{}", held["fence"]);
    let refused = acquire("b", "30s");
    refused.refused(4, &["held by a (fence"]);
    assert_eq!(refused.json()["conflict"]["owner"], "a");
    dev.run(&["kv", "put", "k", "by a", "--fence", &fence])
        .done();

    // The waiting command gets the lock when this shorter lease ends.
    acquire("a", "4s").done();
    let run = ["lock", "run", "l", "--owner", "b", "--lease", "30s", "--"];
    let shown = dev.run(&[&run[..], &["sh", "-c", "echo $MILONGA_FENCE"]].concat());
    let newer = shown.done().out.trim().to_owned();
    assert_ne!(newer, fence);
    dev.run(&["kv", "put", "k", "late", "--fence", &fence])
        .refused(4, &["fence no longer holds the lock"]);
    let read = dev.file("read.json");
    std::fs::write(&read, r#"{"then": [{"get": {"key": "k"}}]}"#).unwrap();
    dev.run(&["kv", "txn", "-f", &read, "--fence", &fence])
        .refused(4, &["fence no longer holds the lock"]);
    let program = env!("CARGO_BIN_EXE_milonga");
    let cluster = dev.file("milonga.toml");
    let release = format!("'{program}' --cluster '{cluster}' lock release l $MILONGA_FENCE");
    dev.run(&[&run[..], &["sh", "-c", &release]].concat())
        .refused(4, &["may have been lost"]);
    let again = acquire("c", "30s").done().json();
    let again = format!("l@{}", again["fence"]);
    let late = ["kv", "put", "k", "late", "--fence", &newer];
    dev.run(&late)
        .refused(4, &["fence no longer holds the lock"]);
    dev.run(&["kv", "put", "k", "by c", "--fence", &again])
        .done();
    assert_eq!(dev.run(&["kv", "get", "k"]).done().out, "by c\n");
    assert_eq!(
        dev.run(&["lock", "show", "l", "-o", "json"]).done().json()["owner"],
        "c"
    );
    // Regression: at its timeout, it released the lock that it was to renew.
    dev.run(&["lock", "acquire", "l", "--owner", "c", "--wait=0s"])
        .done();
    let number = again.trim_start_matches("l@");
    dev.run(&["lock", "renew", "l", number]).done();
    dev.run(&["lock", "release", "l", number]).done();
    dev.run(&["lock", "renew", "l", number])
        .refused(4, &["is free"]);
    dev.run(&["lock", "show", "l"]).refused(5, &["is free"]);
    dev.run(&["kv", "put", "k", "v", "--fence", "l"])
        .refused(2, &["LOCK@POSITION"]);
    let fails = dev.run(&[&run[..], &["sh", "-c", "exit 3"]].concat());
    fails.refused(3, &["ended with"]);
    dev.run(&["lock", "release", "l", number])
        .refused(4, &["is free"]);
    dev.run(&["object", "roll-back", "l", "--to", "1"])
        .refused(1, &["cannot be rolled back"]);
}

/// Regression: each thousand keys were of another state, so a backup could have half a transaction.
#[test]
fn an_export_is_of_one_state() {
    let cluster = Cluster::machines();
    let pair = |number| {
        format!(
            "{{\"key\": \"{number:04}\", \"value\": \"{:500}\"}}\n",
            "old"
        )
    };
    let pairs: String = (0..1_500).map(pair).collect();
    cluster
        .feed(&["kv", "import", "-"], pairs.as_bytes())
        .done();
    let mut export = milonga();
    export.args(["--cluster", &cluster.file("milonga.toml"), "kv", "export"]);
    let mut export = export.stdout(Stdio::piped()).spawn().unwrap();
    // The pipe holds less than a page.
    let mut lines = BufReader::new(export.stdout.take().unwrap()).lines();
    lines.next().unwrap().unwrap();

    cluster.run(&["kv", "put", "1499", "new"]).done();

    let last = lines.last().unwrap().unwrap();
    assert!(last.contains("1499") && last.contains("old"), "{last}");
    assert!(export.wait().unwrap().success());
}

/// Regression: they went on with the removed object, and reported success or waited in silence.
#[test]
fn long_commands_end_when_their_object_is_removed() {
    let cluster = Cluster::machines();
    for (args, object) in [
        (&["queue", "push", "p", "--lines", "-"][..], "p"),
        (&["queue", "pop", "q", "--wait=1m"], "q"),
        (&["queue", "push", "ending", "--lines", "-"], "ending"),
        (&["kv", "import", "-", "--map", "ending"], "ending"),
    ] {
        let mut command = milonga();
        command
            .args(["--cluster", &cluster.file("milonga.toml")])
            .args(args);
        let mut child = command
            .stdin(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let input = child.stdin.take();
        while cluster.run(&["object", "remove", object]).code != 0 {
            assert!(child.try_wait().unwrap().is_none(), "{args:?}");
        }
        let _open = input.filter(|_| object != "ending");
        let ended = Ran::from(child.wait_with_output().unwrap());
        ended.refused(5, &["was removed"]);
    }
}

/// Regression: it ended without a word.
#[test]
fn a_wait_for_copies_warns_if_no_unit_can_take_them() {
    let dev = Cluster::separate(&SMALL);
    dev.run(&["log", "append", "a"]).done();
    dev.run(&["cluster", "set", "min-replicas=1"]).done();
    let removed = dev.run(&["cluster", "remove", "unit", "unit-2", "--now", "--wait"]);
    let said = removed.done().err;
    assert!(said.contains("still under-replicated"), "{said}");
}

/// A snapshot changes neither the map nor its history.
#[test]
fn a_map_outlives_the_trim_of_what_its_snapshot_holds() {
    let cluster = Cluster::machines();
    let [first, _, last] = [("k", "v"), ("l", "v"), ("l", "w")].map(|(key, value)| {
        let put = cluster.run(&["kv", "put", key, value]).done().out;
        put.split_whitespace().next_back().unwrap().to_owned()
    });
    let snapshot = cluster.run(&["kv", "snapshot", "-o", "json"]).done().json();
    let export = cluster.run(&["kv", "export"]).done().out;
    cluster
        .run(&["kv", "snapshot", "--map", "none"])
        .refused(5, &["no map `none`"]);
    assert_eq!(snapshot["as_of"], last.parse::<u64>().unwrap() + 1);
    let at = ["kv", "export", "--at", &last];
    assert_eq!(cluster.run(&at).done().out, export);
    cluster.run(&["kv", "get", "k", "--at", &first]).done();
}

/// Operators begin a diagnosis with these endpoints.
#[test]
fn every_server_serves_metrics_and_says_whether_it_is_ready() {
    use std::io::{Read, Write};
    let dev = Cluster::separate(&SMALL);
    dev.run(&["log", "append", "x"]).done();
    let ask = |name: &str, path: &str| {
        let mut stream = std::net::TcpStream::connect(dev.address(name)).unwrap();
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        )
        .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    };
    for (name, metric) in [
        ("layout-1", "milonga_term"),
        ("sequencer-1", "milonga_sequencer_tokens_total"),
        ("unit-1", "milonga_logunit_writes_total"),
    ] {
        assert!(ask(name, "/livez").starts_with("HTTP/1.1 200"), "{name}");
        assert!(ask(name, "/readyz").starts_with("HTTP/1.1 200"), "{name}");
        let metrics = ask(name, "/metrics");
        assert!(metrics.contains(metric), "{name}: {metrics}");
    }
}

/// Each result has its ratio to a baseline.
#[test]
fn a_bench_prints_results_with_their_ratio_to_bare_servers() {
    let dev = Cluster::separate(&SMALL);
    let dir = dev.file("");
    let short = [
        "--rounds",
        "1",
        "--records",
        "200",
        "--warm-up",
        "10ms",
        "--dir",
        &dir,
        "-o",
        "json",
    ];
    for bench in ["append", "token"] {
        let report = dev
            .run(&[&["bench", bench], &short[..]].concat())
            .done()
            .json();
        for key in [
            "ops",
            "seconds",
            "ops_per_s",
            "mb_per_s",
            "latency_us",
            "errors",
            "ratio",
            "concurrency",
        ] {
            assert!(report.get(key).is_some(), "{key} in {report}");
        }
        for key in ["p50", "p90", "p99", "p999", "max"] {
            assert!(report["latency_us"].get(key).is_some(), "{key} in {report}");
        }
        assert_eq!(report["errors"], 0, "{report}");
    }
    let all = "--rounds 1 --records 200 --warm-up 10ms --clients 3 -c 6 -o json";
    let dir = ["--dir", &dir];
    for bench in [
        "append --rate 5000",
        "read --among 1000",
        "follow --among 1000",
        "follow --live --rate 1000",
        "token --rate 5000",
        "kv --keys 100 --writes 50",
        "txn --keys 100",
    ] {
        let asked = format!("bench {bench} {all}");
        let asked: Vec<&str> = asked.split(' ').chain(dir).collect();
        let report = dev.run(&asked).done().json();
        let catches_up = bench == "follow --among 1000"; // With one reader, from what is there.
        let clients = if catches_up { 1 } else { 3 };
        assert_eq!(report["errors"], 0, "{report}");
        assert_eq!(report["clients"], clients, "{report}");
        assert!(report["ops"].as_u64().unwrap() > 100, "{report}");
        assert_eq!(report["server_cpu_us"].is_null(), catches_up, "{report}");
    }
}

/// A follower prints each record as it is appended.
#[test]
fn a_follower_prints_a_record_that_is_appended_while_it_waits() {
    let cluster = Cluster::machines();
    let mut follower = milonga()
        .args([
            "--cluster",
            &cluster.file("milonga.toml"),
            "log",
            "follow",
            "--from",
            "0",
            "--raw",
        ])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    for text in ["first", "second"] {
        cluster.run(&["log", "append", text]).done();
        assert_eq!(lines.next().unwrap().unwrap(), text);
    }
    follower.kill().unwrap();
    follower.wait().unwrap();
}

/// Runs a follower with the cursor `c` until it has printed `wanted` and moved the cursor to
/// `behind`.
fn followed(dev: &Cluster, wanted: &[&str], behind: u64) {
    let mut follower = milonga()
        .args(["--cluster", &dev.file("milonga.toml"), "log", "follow"])
        .args(["--cursor", "c", "--from", "0", "--raw"])
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
    for text in wanted {
        assert_eq!(lines.next().unwrap().unwrap(), *text);
    }
    let place = || dev.run(&["cursor", "get", "c", "-o", "json"]);
    while place().json()["position"].as_u64() < Some(behind) {}
    follower.kill().unwrap();
    follower.wait().unwrap();
}

/// A follower with a cursor continues where the last one stopped. Moves of the cursor are not
/// followed, or each would cause another.
#[test]
fn a_follower_with_a_cursor_goes_on_where_the_last_one_stopped() {
    let cluster = Cluster::machines();
    cluster
        .feed(&["log", "append", "--lines", "-"], b"a\nb\n")
        .done();
    cluster.run(&["cursor", "set", "c", "0", "--absent"]).done();
    followed(&cluster, &["a", "b"], 2);
    cluster
        .feed(&["log", "append", "--lines", "-"], b"c\nd\n")
        .done();
    followed(&cluster, &["c", "d"], 6);

    let mut first = milonga();
    let first = first
        .args(["--cluster", &cluster.file("milonga.toml"), "log", "follow"])
        .args(["--cursor", "c", "--raw"])
        .stdout(std::process::Stdio::piped());
    let mut first = first.spawn().unwrap();
    cluster.run(&["log", "append", "e"]).done();
    let mut lines = BufReader::new(first.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "e");
    let second = ["log", "follow", "--cursor", "c", "--raw", "--count", "1"];
    cluster
        .run(&second)
        .refused(4, &["another consumer uses the cursor `c`"]);
    cluster.run(&["log", "append", "f"]).done();
    assert_eq!(lines.next().unwrap().unwrap(), "f", "it goes on");
    drop(lines);
    assert_eq!(first.wait().unwrap().code(), Some(1), "its reader has died");
    cluster.run(&["log", "append", "g"]).done();
    let end = cluster.run(&["log", "end", "-o", "json"]).done().json();
    assert!(end["end"].as_u64() < Some(40), "moves lead to moves: {end}");
    let after = cluster.run(&second).done().out;
    assert!(["f\n", "g\n"].contains(&after.as_str()), "{after}");

    let at = cluster
        .run(&["cursor", "get", "c", "-o", "json"])
        .done()
        .json();
    let version = at["version"].to_string();
    cluster
        .run(&["cursor", "set", "c", "7", "--absent"])
        .refused(4, &["cursor `c` is at"]);
    cluster
        .run(&["cursor", "set", "c", "1", "--expect-version", &version])
        .done();
    let late = ["cursor", "delete", "c", "--expect-version", &version];
    cluster.run(&late).refused(4, &["nothing was changed"]);
    assert_eq!(cluster.run(&["cursor", "list"]).done().out, "c 1\n");
    cluster.run(&["cursor", "delete", "c"]).done();
    for verb in ["get", "delete"] {
        cluster
            .run(&["cursor", verb, "c"])
            .refused(5, &["no cursor `c`"]);
    }
}

/// Every refusal is typed and says what was wrong. Acknowledged records are unaffected.
#[test]
fn wrong_certificates_are_refused_and_random_bytes_do_no_harm() {
    let dev = Cluster::separate(&SMALL);
    dev.run(&["log", "append", "kept"]).done();

    dev.run_as("reader.toml", &["log", "append", "x"])
        .refused(1, &["a reader certificate may not"]);
    assert_eq!(
        dev.run_as("reader.toml", &["log", "read", "0", "--raw"])
            .done()
            .out,
        "kept\n"
    );
    dev.run_as("writer.toml", &["log", "trim", "1"])
        .refused(1, &["a writer certificate may not"]);
    foreign_cluster_file(&dev);
    dev.run_as("foreign.toml", &["log", "append", "x"])
        .refused(1, &["not appended: ", "authority", "need the ca.pem"]);
    dev.run_as("foreign.toml", &["cluster", "status"])
        .refused(1, &["need the ca.pem"]);
    expired_cluster_file(&dev);
    dev.run_as("expired.toml", &["log", "end"])
        .refused(1, &["expired", "certs issue"]);

    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for name in ["unit-1", "sequencer-1", "layout-1"] {
        for seed in 0..200_u32 {
            let noise: Vec<u8> = (0..1_200_u32)
                .map(|n| (n.wrapping_mul(2_654_435_761) ^ seed) as u8)
                .collect();
            socket.send_to(&noise, dev.address(name)).unwrap();
        }
    }
    dev.run(&["log", "append", "after the noise"]).done();
    assert_eq!(
        dev.run(&["log", "read", "0..", "--raw"]).done().out,
        "kept\nafter the noise\n"
    );
}

/// Writes a cluster file like the admin's, with a certificate of another authority.
fn foreign_cluster_file(dev: &Cluster) {
    let certs = dev.file("foreign");
    run(&["certs", "init", "--dir", &certs]).done();
    run(&[
        "certs", "issue", "--dir", &certs, "--role", "admin", "--name", "admin",
    ])
    .done();
    let text = std::fs::read_to_string(dev.file("milonga.toml")).unwrap();
    std::fs::write(dev.file("foreign.toml"), text.replace("certs/", "foreign/")).unwrap();
}

/// The same, with an expired certificate of the right authority.
fn expired_cluster_file(dev: &Cluster) {
    let ca = dev.dir().join("certs");
    let leaf = expired(&ca, Role::Admin, "late");
    write_pair(&ca, "late", &leaf);
    let text = std::fs::read_to_string(dev.file("milonga.toml")).unwrap();
    std::fs::write(
        dev.file("expired.toml"),
        text.replace("certs/admin", "certs/late"),
    )
    .unwrap();
}

fn expired(ca: &Path, role: Role, name: &str) -> CertificatePair {
    let authority = CertificatePair {
        certificate: std::fs::read_to_string(ca.join("ca.pem")).unwrap(),
        key: std::fs::read_to_string(ca.join("ca.key")).unwrap(),
    };
    let valid = Validity {
        from_ms: Clock::real().wall_ms() - 3 * 86_400_000,
        days: 1,
    };
    milonga_certs::new_leaf(
        &authority,
        &ClusterMember::new(role, name.parse().unwrap()),
        valid,
    )
    .unwrap()
}

fn write_pair(dir: &Path, name: &str, pair: &CertificatePair) {
    std::fs::write(dir.join(format!("{name}.pem")), &pair.certificate).unwrap();
    let key = dir.join(format!("{name}.key"));
    std::fs::write(&key, &pair.key).unwrap();
    std::fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
}

/// A server that cannot start exits with an error code and one clear sentence.
#[test]
fn servers_that_cannot_start_say_why_in_one_sentence() {
    let home = tempfile::tempdir().unwrap();
    let path = |name: &str| home.path().join(name).to_str().unwrap().to_owned();
    let certs = path("certs");
    run(&["certs", "init", "--dir", &certs]).done();
    for (name, role) in [
        ("unit-1", "server"),
        ("unit-2", "logunit"),
        ("app", "writer"),
    ] {
        run(&[
            "certs", "issue", "--dir", &certs, "--role", role, "--name", name,
        ])
        .done();
    }
    let busy = UdpSocket::bind("127.0.0.1:0").unwrap();
    let taken = busy.local_addr().unwrap().to_string();
    let unit = |name: &str, dir: &str, listen: &str, more: &[&str]| {
        let args = [
            "logunit", "--name", name, "--dir", dir, "--listen", listen, "--certs", &certs,
        ];
        run(&[&args, more].concat())
    };
    let dir = path("data");

    run(&["logunit", "--colour", "red"]).refused(2, &["--colour"]);
    run(&["log", "append"]).refused(2, &["nothing to append"]);
    run(&["logunit", "--name", "unit-1"]).refused(1, &["is missing"]);
    let config = path("bad.toml");
    std::fs::write(&config, "name = \"unit-1\"\ncolour = \"red\"\n").unwrap();
    run(&["logunit", "--config", &config]).refused(1, &["colour", "bad.toml"]);
    run(&["logunit", "--config", &path("none.toml")]).refused(1, &["none.toml"]);
    unit("unit-1", &dir, &taken, &[]).refused(1, &["in use by another program"]);
    unit("unit-2", &dir, "127.0.0.1:0", &[]).refused(1, &["unit-1"]);
    unit("unit-3", &dir, "127.0.0.1:0", &[]).refused(1, &["unit-3.pem"]);
    unit("app", &path("other"), "127.0.0.1:0", &[]).refused(1, &["writer", "--role server"]);
    unit("unit-1", &dir, "127.0.0.1:0", &["--file-bytes", "7"]).refused(2, &["file-bytes"]);
    let stranger = format!("{certs}/unit-2.pem");
    let key = format!("{certs}/unit-2.key");
    unit(
        "unit-1",
        &dir,
        "127.0.0.1:0",
        &["--cert", &stranger, "--key", &key],
    )
    .refused(1, &["unit-2", "expected `unit-1`"]);
    let late = expired(Path::new(&certs), Role::LogUnit, "late");
    write_pair(Path::new(&certs), "late", &late);
    unit("late", &path("other"), "127.0.0.1:0", &[]).refused(1, &["expired"]);
    std::fs::create_dir(path("photos")).unwrap();
    std::fs::write(home.path().join("photos/a.jpg"), "x").unwrap();
    unit("unit-1", &path("photos"), "127.0.0.1:0", &[]).refused(1, &["photos"]);
}

#[test]
fn a_second_dev_cluster_on_the_same_directory_is_refused() {
    let mut dev = Cluster::separate(&SMALL);
    let dir = dev.file("");
    run(&["dev", "--dir", &dir]).refused(1, &["another `milonga dev` runs"]);
    dev.tell("restart", "unit-9", &[])
        .refused(5, &["unit-9", "unit-1"]);
    let unit = dev.run(&["inspect", &dev.file("unit-1")]);
    unit.refused(1, &["in use"]);
    assert_eq!(dev.interrupt(), 0);
    run(&["dev", "--dir", &dir, "--chains", "3"]).refused(
        1,
        &["holds a cluster of 1 chain of 2, 1 layout server, 0 standbys"],
    );
    let inspected = run(&["inspect", &dev.file("unit-1"), "-o", "json"])
        .done()
        .json();
    assert_eq!(inspected["violations"], serde_json::json!([]));
    run(&["dev", "--dir", &dir, "stop", "unit-1"]).refused(1, &["no `milonga dev` runs"]);
}

/// Regression: a thousand lines were one append whatever their size, and none had a limit.
#[test]
fn long_lines_are_pushed_to_a_queue_up_to_one_that_is_too_long() {
    let cluster = Cluster::machines();
    let lines = ("x".repeat(900_000) + "\n").repeat(10) + &"x".repeat(2 << 20);
    std::fs::write(cluster.file("lines"), lines).unwrap();
    cluster
        .run(&["queue", "push", "jobs", "--lines", &cluster.file("lines")])
        .refused(1, &["stopped after 10 elements", "line 11 "]);
}

/// One worker at a time claims an element. When its lease ends, another worker gets the element.
#[test]
fn a_queue_gives_each_element_to_one_worker() {
    let cluster = Cluster::machines();
    cluster
        .run(&["queue", "pop", "jobs"])
        .refused(5, &["no queue `jobs`", "queue push"]);
    cluster.run(&["queue", "push", "jobs", "a"]).done();
    cluster
        .feed(&["queue", "push", "jobs", "--lines", "-"], b"b\nc\n")
        .done();
    let popped = cluster
        .run(&["queue", "pop", "jobs", "--owner", "x"])
        .done();
    assert_eq!(popped.out, "a\n");
    let (_, claim) = popped.err.trim().rsplit_once(' ').unwrap();
    let listed = cluster.run(&["queue", "list", "jobs", "-o", "json"]).done();
    let listed = listed.lines();
    assert_eq!(
        (&listed[0]["value"], &listed[0]["owner"]),
        (&"a".into(), &"x".into())
    );
    assert_eq!(listed.len(), 3);
    cluster.run(&["queue", "done", "jobs", claim]).done();
    cluster
        .run(&["queue", "done", "jobs", claim])
        .refused(4, &["has ended"]);

    // This lease is not renewed, and no other process has the queue open.
    let pop = [
        "queue",
        "pop",
        "jobs",
        "--lease",
        "4s",
        "-o",
        "json",
        "--wait=0s",
    ];
    assert_eq!(cluster.run(&pop).done().json()["value"], "b");
    let take = ["queue", "pop", "jobs", "--take", "--wait"];
    let rest = [cluster.run(&take).done().out, cluster.run(&take).done().out];
    assert_eq!(rest, ["c\n", "b\n"]);
    cluster
        .run(&["queue", "pop", "jobs", "--wait=10ms"])
        .refused(5, &["no ready element"]);
    let counts = cluster.run(&["queue", "list"]).done().out;
    assert!(counts.contains("jobs  0      0"), "{counts}");

    // Regression: it exited with 0, so a loop that fed a dead worker emptied the queue.
    cluster.run(&["queue", "push", "jobs", "d"]).done();
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let mut popped = milonga();
    let popped = popped
        .args(["--cluster", &cluster.file("milonga.toml")])
        .args(take);
    let popped = popped.stdout(closed).output().unwrap();
    assert_eq!(popped.status.code(), Some(1), "{popped:?}");
}
