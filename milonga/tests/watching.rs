//! Observability for operators: the console, traces, explanations, health checks.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use crate::support::{Cluster, SMALL, milonga, run};

/// Read timeout, so that a missing event does not hang the test.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of reads until an event must have come.
const LOOKS_MAX: u32 = 200;

/// A script that follows the console's events sees a failure when it occurs, with its fix.
#[test]
fn the_console_goes_on_by_itself() {
    let dev = Cluster::separate(&SMALL);
    let mut console = milonga()
        .args(["--cluster", &dev.file("milonga.toml"), "-o", "json"])
        .args(["console", "--listen", "127.0.0.1:0"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    let mut out = BufReader::new(console.stdout.take().unwrap());
    out.read_line(&mut line).unwrap();
    let page: serde_json::Value = serde_json::from_str(&line).unwrap();
    let address = page["url"].as_str().unwrap().trim_start_matches("http://");
    let address = address.trim_end_matches('/');

    let mut events = TcpStream::connect(address).unwrap();
    events.set_read_timeout(Some(TIMEOUT)).unwrap();
    write!(events, "GET /events HTTP/1.1\r\nHost: {address}\r\n\r\n").unwrap();
    let mut until = |words: &[&str]| {
        let mut seen = String::new();
        let mut some = vec![0; 65_536];
        for _ in 0..LOOKS_MAX {
            let count = events.read(&mut some).unwrap();
            assert!(count > 0, "ended before {words:?}");
            seen.push_str(&String::from_utf8_lossy(&some[..count]));
            if words.iter().all(|word| seen.contains(word)) {
                return;
            }
        }
        panic!("no {words:?} in {seen}");
    };
    until(&["\"health\":\"ok\"", "\"change\":\"the first layout\""]);
    dev.run(&["log", "append", "x"]).done();
    until(&["\"end\":1", "\"watermark\":", "\"mean_us\":"]);
    dev.tell("stop", "unit-2", &["--kill"]).done();
    // A caretaker removes the unit at once, which leaves the chain short.
    until(&["\"health\":\"degraded\"", "unit-2", "milonga cluster"]);

    console.kill().unwrap();
    console.wait().unwrap();
}

/// The client and the servers log the time that one append takes, under one trace id.
#[test]
fn a_traced_operation_is_logged_by_client_and_servers() {
    let dev = Cluster::separate(&SMALL);
    let ran = dev.run(&["--trace", "log", "append", "x"]).done();
    let trace = ran
        .err
        .split_whitespace()
        .nth(1)
        .unwrap()
        .trim_end_matches(':');
    assert_eq!(trace.len(), 32, "{ran:?}");
    for word in ["take tokens", "write", "unit-1", "unit-2", "close"] {
        assert!(ran.err.contains(word), "no `{word}` in {ran:?}");
    }
    for server in ["sequencer-1", "unit-1", "unit-2"] {
        let log = std::fs::read_to_string(dev.dir().join(format!("logs/{server}.log"))).unwrap();
        let followed = log.lines().find(|line| line.contains(trace));
        assert!(
            followed.is_some_and(|line| line.contains("from=admin")),
            "{server}: {log}"
        );
    }
    assert!(
        !dev.run(&["log", "append", "y"])
            .done()
            .err
            .contains("trace")
    );
}

#[test]
fn positions_terms_and_servers_are_explained() {
    let dev = Cluster::separate(&SMALL);
    dev.run(&["log", "append", "hello", "--stream", "s"]).done();
    let dir = dev.file("");
    // Takes positions that are never written.
    let burnt = "bench token --rounds 1 --records 20 --warm-up 1ms --baseline false --dir";
    let burnt: Vec<&str> = burnt.split(' ').chain([dir.as_str()]).collect();
    dev.run(&burnt).done();
    dev.run(&["log", "append", "behind"]).done();

    let record = dev.run(&["explain", "position", "0"]).done().out;
    for word in ["a record of 5 bytes", "admin", "unit-1 > unit-2", "term 0"] {
        assert!(record.contains(word), "no `{word}` in {record}");
    }
    let junk = dev
        .run(&["explain", "position", "2", "-o", "json"])
        .done()
        .json();
    let facts = junk["facts"].as_array().unwrap();
    let of =
        |name: &str| facts.iter().find(|fact| fact["name"] == name).unwrap()["text"].to_string();
    assert!(of("holds").contains("junk"), "{junk}");
    assert!(of("taken by").contains("admin"), "{junk}");
    let term = dev.run(&["explain", "term", "0"]).done().out;
    assert!(
        term.contains("cluster init") && term.contains("unit-1 > unit-2"),
        "{term}"
    );
    let unit = dev.run(&["explain", "server", "unit-2"]).done().out;
    assert!(
        unit.contains("a log unit at") && unit.contains("serving"),
        "{unit}"
    );

    dev.run(&["explain", "position", "999999"])
        .refused(5, &["999999", "ends at"]);
    dev.run(&["explain", "term", "9"])
        .refused(5, &["has not begun"]);
    dev.run(&["explain", "server", "unit-9"])
        .refused(5, &["unit-9", "cluster status"]);
}

/// Only `explain` replays the map, so only it knows the outcome and the value before.
#[test]
fn the_records_of_objects_are_decoded() {
    let cluster = Cluster::machines();
    cluster.run(&["kv", "put", "k", "old"]).done();
    cluster.run(&["kv", "put", "k", "\x1b[2J"]).done();
    let change = r#"default: put "k" = "\u{1b}[2J""#;

    let all = cluster.run(&["log", "read", "0.."]).done().out;
    let line = all
        .lines()
        .find(|it| it.ends_with(&format!("(update request) {change}")));
    let position = line.expect(&all).split_whitespace().next().unwrap();
    let json = cluster
        .run(&["log", "read", position, "-o", "json"])
        .done()
        .json();
    let explained = cluster.run(&["explain", "position", position]).done().out;

    assert_eq!(json["kind"], "data");
    assert_eq!(json["decoded"]["changes"][0]["outcome"], "unknown");
    assert!(
        explained.contains(&format!("change     {change}, was \"old\"")),
        "{explained}"
    );
}

#[test]
fn health_checks_and_manual_pages_need_nothing_but_the_program() {
    let dev = Cluster::separate(&SMALL);
    assert_eq!(
        run(&["ready", &dev.address("unit-1")]).done().out,
        "ready\n"
    );
    run(&["ready", "127.0.0.1:1"]).refused(3, &["127.0.0.1:1"]);
    run(&["ready", "somewhere"]).refused(2, &["ip:port"]);

    let pages = tempfile::tempdir().unwrap();
    let dir = pages.path().to_str().unwrap();
    run(&["man", dir]).done();
    let page = std::fs::read_to_string(pages.path().join("milonga-cluster-status.1")).unwrap();
    assert!(page.contains("Example"), "{page}");
    run(&["man", "/nowhere"]).refused(1, &["/nowhere"]);
}
