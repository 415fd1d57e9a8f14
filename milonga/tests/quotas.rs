//! Quotas of clients, on real processes: appends are delayed or refused with the reason, and
//! refused ones leave nothing behind.

use std::fs::OpenOptions;
use std::io::Write;

use crate::support::{Cluster, SMALL, run};
use milonga_client::{ClusterConfig, StreamId};

/// Adds settings to the configuration of a server, and restarts it.
fn set(dev: &Cluster, server: &str, lines: &str) {
    let path = dev.dir().join("config").join(format!("{server}.toml"));
    let mut file = OpenOptions::new().append(true).open(path).unwrap();
    file.write_all(lines.as_bytes()).unwrap();
    dev.tell("restart", server, &[]).done();
}

/// Q7: an append over the quota waits for its time, or fails with the reason. A refused one takes
/// no position.
#[test]
fn quotas_hold_clients_back_and_say_so() {
    let dev = Cluster::separate(&SMALL);
    let quotas = "client-bytes-per-second = 10000\nclient-streams = 2\n";
    set(&dev, "sequencer-1", quotas);
    let append = |stream: &str, bytes: usize, deadline: &str| {
        let record = "x".repeat(bytes);
        let flags = ["--stream", stream, "--deadline", deadline];
        dev.run(&[&["log", "append"], &flags[..], &[&record]].concat())
    };
    // Six seconds' worth over the quota.
    append("a", 70_000, "60s").done();
    append("a", 1, "1s").refused(3, &["may write 10000 bytes a second", "try again in"]);
    append("a", 1, "60s").done();
    append("b", 1, "60s").done();
    append("c", 1, "60s").refused(1, &["writes to 2 streams", "client-streams"]);
    let end = dev.run(&["log", "end", "-o", "json"]).done().json();
    assert_eq!(end["end"], 3);

    let config = dev.dir().join("config/unit-1.toml");
    let none = [
        "logunit",
        "--config",
        config.to_str().unwrap(),
        "--client-connections",
        "0",
    ];
    dev.run(&none)
        .refused(2, &["client-connections", "expected at least 1"]);
}

/// A client learns with its first appends that requests must state their bytes, however many of
/// them run at once.
#[tokio::test]
async fn first_appends_that_meet_all_learn_of_quotas() {
    let dev = Cluster::separate(&SMALL);
    set(
        &dev,
        "sequencer-1",
        "client-bytes-per-second = 1000000000\n",
    );
    let config = ClusterConfig::load(&dev.dir().join("milonga.toml")).unwrap();
    let log = config.connect().unwrap();
    log.end().await.unwrap();
    let appends = (0..8).map(|number| {
        let log = log.clone();
        let stream = [StreamId::of_name(&number.to_string())];
        async move { log.append_to("x", &stream).await }
    });
    let appended = futures_util::future::join_all(appends).await;
    assert!(appended.iter().all(Result::is_ok), "{appended:?}");
}

/// A certificate that names streams permits writes to these, including maps, and to no others.
#[test]
fn a_writer_writes_to_the_streams_that_its_certificate_names() {
    let cluster = Cluster::machines();
    cluster
        .run(&["kv", "put", "shoes", "2", "--map", "stock"])
        .done();
    let listed = cluster
        .run(&["object", "list", "-o", "json"])
        .done()
        .lines();
    let stock = listed
        .iter()
        .find(|object| object["name"] == "stock")
        .unwrap();
    let stream = format!("map/stock/{}", stock["since"]);
    let certs = cluster.file("certs");
    let issue = [
        "certs", "issue", "--dir", &certs, "--role", "writer", "--name", "shop",
    ];
    run(&[&issue[..], &["--stream", "orders", "--stream", &stream]].concat()).done();
    let admin = std::fs::read_to_string(cluster.file("milonga.toml")).unwrap();
    std::fs::write(
        cluster.file("shop.toml"),
        admin.replace("certs/admin", "certs/shop"),
    )
    .unwrap();

    let shop = |args: &[&str]| cluster.run_as("shop.toml", args);
    shop(&["log", "append", "x", "--stream", "orders"]).done();
    shop(&["kv", "put", "shoes", "1", "--map", "stock"]).done();
    cluster
        .run(&["log", "append", "confidential", "--stream", "returns"])
        .done();
    let read = shop(&["log", "read", "0..", "-o", "json"]).done().lines();
    assert_eq!(read.last().unwrap()["kind"], "withheld");
    assert!(read.iter().any(|entry| entry["data"] == "eA=="));
    let why = format!("shop may use orders, {stream} only");
    for refused in [
        &["log", "append", "x"][..],
        &[
            "log", "append", "x", "--stream", "orders", "--stream", "returns",
        ],
        &["kv", "put", "shoes", "1"],
        &["kv", "put", "shoes", "1", "--map", "another"],
    ] {
        shop(refused).refused(1, &[&why]);
    }
}
