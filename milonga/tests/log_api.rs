//! The log over HTTP. Without `st` (schemathesis) in the path, the test of the description prints
//! `skipped` and passes.

use std::io::{BufRead, BufReader, Read};
use std::process::Command;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use milonga_wire::FeatureLevel;
use serde_json::{Value, json};

use crate::etcd::Frontend;
use crate::support::tools::skip;
use crate::support::{Cluster, SMALL};
use crate::verify::{filled, flip};

/// Returns the status and the answer.
fn ask(front: &Frontend, line: &str, body: &str) -> (u16, Value) {
    let mut answer = String::new();
    let mut stream = front.send(&format!("{line} HTTP/1.0"), body);
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, serde_json::from_str(body).unwrap_or_default())
}

fn texts(answer: &Value) -> Vec<String> {
    let data = answer["entries"]
        .as_array()
        .unwrap()
        .iter()
        .map(|entry| BASE64.decode(entry["data"].as_str().unwrap()).unwrap());
    data.map(|data| String::from_utf8(data).unwrap()).collect()
}

#[test]
fn records_are_appended_read_and_followed_over_http() {
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    let (status, appended) = ask(
        &front,
        "POST /v1/log?stream=orders&lines=true",
        "a\nb\n\nc\n",
    );
    assert_eq!((status, &appended["appended"]), (200, &json!(4)));
    let first = appended["first"].as_u64().unwrap();
    ask(&front, "POST /v1/log", "of no stream");
    assert_eq!(ask(&front, "POST /v1/log?stream=cursors", "x").0, 403);

    let (_, read) = ask(&front, &format!("GET /v1/log?from={first}&limit=2"), "");
    assert_eq!(texts(&read), ["a", "b"]);
    let next = &read["next"];
    let (_, read) = ask(
        &front,
        &format!("GET /v1/log?from={next}&stream=orders"),
        "",
    );
    assert_eq!(texts(&read), ["", "c"]);
    assert_eq!(read["entries"][0]["stream_names"], json!(["orders"]));
    let (_, streams) = ask(&front, "GET /v1/log/streams", "");
    assert_eq!(streams["streams"][0]["name"], "orders");

    // The client got `b`, and connects again.
    let last = first + 1;
    let head = format!("GET /v1/log/follow?stream=orders HTTP/1.0\r\nLast-Event-ID: {last}");
    let ids = BufReader::new(front.send(&head, ""))
        .lines()
        .filter_map(|line| line.unwrap().strip_prefix("id: ").map(str::to_owned));
    let expected = [last + 1, last + 2].map(|id| id.to_string());
    assert_eq!(ids.take(2).collect::<Vec<_>>(), expected);

    // Regression: a client without an id missed what came before it had connected again.
    let first_id = |head: &str| {
        BufReader::new(front.send(head, ""))
            .lines()
            .find_map(|line| line.unwrap().strip_prefix("id: ").map(str::to_owned))
    };
    let follow = "GET /v1/log/follow?stream=later HTTP/1.0";
    let id = first_id(follow).unwrap();
    let (_, missed) = ask(&front, "POST /v1/log?stream=later", "d");
    let resumed = first_id(&format!("{follow}\r\nLast-Event-ID: {id}"));
    assert_eq!(resumed, Some(missed["first"].to_string()));

    let put = "PUT /v1/log/cursors/mailer";
    for (body, status) in [
        (r#"{"position": 2, "version": 0}"#, 200),
        (r#"{"position": 3, "version": 0}"#, 409),
        (r#"{"position": 3}"#, 200),
        (r#"{"position": 1000000}"#, 409),
    ] {
        assert_eq!(ask(&front, put, body).0, status, "{body}");
    }
    let (_, cursor) = ask(&front, "GET /v1/log/cursors/mailer", "");
    assert_eq!(cursor["position"], 3);
    assert_eq!(ask(&front, "GET /v1/log/cursors/other", "").0, 404);
    for refused in [
        "GET /v1/log?form=1",
        "GET /v1/log?stream=a&stream=b",
        "DELETE /v1/log/cursors/mailer?version=1",
    ] {
        assert_eq!(ask(&front, refused, "").0, 400, "{refused}");
    }
    let to_two = "POST /v1/log?lines=true&stream=a&stream=b";
    assert_eq!(ask(&front, to_two, &"\n".repeat((1 << 19) + 1)).0, 413);
    assert_eq!(ask(&front, "GET /v1/log/appends/a/b", "").0, 404);
    for (line, status) in [("PATCH /v1/log", 405), ("GET /v1/log/cursors/%FF", 400)] {
        let (answered, refusal) = ask(&front, line, "");
        assert_eq!(answered, status, "{line}");
        assert!(refusal["error"].is_string(), "{line}: {refusal}");
    }
    // A website whose name leads to this machine.
    let mut answer = String::new();
    let mut stream = front.send("GET /v1/log HTTP/1.0\r\nHost: example.com", "");
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.0 403"), "{answer}");
}

/// No keyspace for etcd's clients is needed, and none is created.
#[test]
fn the_api_runs_alone_and_is_listed_in_the_status() {
    let dev = Cluster::separate(&[&SMALL[..], &["--http", "127.0.0.1:0"]].concat());
    let front = Frontend::start_command("http", &dev.file("milonga.toml"), &[]);

    assert_eq!(ask(&front, "POST /v1/log?stream=orders", "a").0, 200);
    assert_eq!(
        texts(&ask(&front, "GET /v1/log?stream=orders", "").1),
        ["a"]
    );
    let (status, refusal) = ask(&front, "POST /v3/kv/range", "{}");
    assert_eq!((status, refusal["error"].is_string()), (404, true));
    for website in ["Host: example.com", "Origin: https://example.com"] {
        let stream = front.send(&format!("GET /v1/log HTTP/1.0\r\n{website}"), "");
        let answer = std::io::read_to_string(stream).unwrap();
        assert!(answer.starts_with("HTTP/1.0 403"), "{answer}");
    }
    assert!(!dev.run(&["object", "list"]).done().out.contains("etcd"));

    let own = json!({
        "protocol": "http",
        "address": format!("http://{}", front.address),
        "listeners": [],
        "lag": {},
        "feature_level": FeatureLevel::NEWEST,
    });
    let lists_both = || {
        let status = dev.run(&["cluster", "status", "-o", "json"]).json();
        let listed = status["front_ends"].as_array().unwrap();
        listed.len() == 2 && listed.contains(&own)
    };
    assert!((0..100).any(|_| lists_both()));
}

/// Regression: their cursors blocked all trims, and after a trim they were told of a loss.
#[test]
fn readers_of_a_quiet_stream_pass_other_records() {
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    let (_, own) = ask(&front, "POST /v1/log?stream=quiet", "a");
    let from = own["last"].as_u64().unwrap() + 1;
    let next = || {
        let (_, read) = ask(&front, &format!("GET /v1/log?stream=quiet&from={from}"), "");
        read["next"].as_u64().unwrap()
    };
    ask(&front, "POST /v1/log", "other");
    assert_eq!(next(), from);

    ask(&front, "POST /v1/log?lines=true", &"other\n".repeat(1_000));

    assert!(next() >= from + 1_000);
    let head = format!("GET /v1/log/follow?stream=quiet&from={from} HTTP/1.0");
    let id = BufReader::new(front.send(&head, ""))
        .lines()
        .find_map(|line| line.unwrap().strip_prefix("id: ")?.parse().ok());
    assert!(id >= Some(from + 1_000), "{id:?}");
}

#[test]
fn the_description_fits_what_the_server_does() {
    if Command::new("st").arg("--version").output().is_err() {
        skip("there is no `st` here; install schemathesis");
        return;
    }
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    let url = format!("http://{}/v1/openapi.json", front.address);
    // No schema can say that a text must be base64 if another field says so.
    let settings = "[[operations]]\ninclude-path = '/v1/txn'\n\
                    checks.positive_data_acceptance.enabled = false\n";
    std::fs::write(cluster.file("schemathesis.toml"), settings).unwrap();

    // An answer of `follow` has no end.
    let output = Command::new("st")
        .args(["run", &url, "--exclude-operation-id", "follow"])
        .args(["--max-examples", "30", "--seed", "1"])
        .current_dir(cluster.file("."))
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{printed}");
}

/// Regression: `next` and the ids of events passed the record, so it was missed after a repair.
#[test]
fn readers_stop_before_a_record_that_no_unit_can_read() {
    let dev = filled();
    let front = Frontend::start(&dev);
    for unit in ["unit-1", "unit-2"] {
        flip(&dev, unit, "line 150 ");
    }

    let (_, read) = ask(&front, "GET /v1/log?from=149", "");
    assert_eq!((texts(&read).len(), &read["next"]), (1, &json!(150)));
    assert_eq!(ask(&front, "GET /v1/log?from=150", "").0, 503);

    let body = BufReader::new(front.send("GET /v1/log/follow?from=149 HTTP/1.0", ""))
        .lines()
        .map(Result::unwrap)
        .skip_while(|it| !it.is_empty());
    let fields = body
        .filter(|line| !line.is_empty())
        .map(|line| line.split(" {").next().unwrap().to_owned());
    // The id is last, since some clients resume after an event of which they got only the id.
    let expected = ["data:", "id: 149", "event: unreadable", "data:"];
    assert_eq!(fields.take(5).collect::<Vec<_>>(), expected);
}

/// Regression: behind nginx, no event arrived.
#[test]
fn proxies_are_asked_not_to_buffer_events() {
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);

    let lines = BufReader::new(front.send("GET /v1/log/follow HTTP/1.0", "")).lines();

    let mut head = lines.map(Result::unwrap).take_while(|it| !it.is_empty());
    assert!(head.any(|it| it == "x-accel-buffering: no"));
}

/// Regression: the list was empty meanwhile, and the name never came.
#[test]
fn a_stream_that_begins_without_layout_servers_gets_its_name_later() {
    let dev = Cluster::separate(&SMALL);
    let front = Frontend::start_with(&dev.file("milonga.toml"), &["--deadline", "4s"]);
    let list = || {
        ask(&front, "POST /v1/log?stream=orders", "a");
        ask(&front, "GET /v1/log/streams", "")
    };

    dev.tell("stop", "layout-1", &["--kill"]).done();
    assert_eq!(list().0, 503);

    dev.tell("restart", "layout-1", &[]).done();
    assert!((0..50).any(|_| list().1["streams"][0]["name"] == "orders"));
}

#[test]
fn each_line_of_a_body_is_appended_or_reported() {
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    let post = "POST /v1/log?lines=true";

    let blank = ask(&front, post, "\n").1;
    let refused = ask(&front, post, &("x".repeat(2 << 20) + "\nb")).1;
    let compressed = front.send(&format!("{post} HTTP/1.0\r\nContent-Encoding: gzip"), "");
    let compressed = BufReader::new(compressed).lines().next().unwrap().unwrap();

    assert_eq!(
        json!([blank["appended"], refused["positions"], compressed]),
        json!([1, [null, null], "HTTP/1.0 400 Bad Request"])
    );
}
