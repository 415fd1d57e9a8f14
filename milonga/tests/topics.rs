//! `milonga topic` and `milonga group`. `tests/clients/topic_commands.py` has them beside a real
//! client.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use axum::Router;
use axum::http::{StatusCode, Uri};
use axum::routing::get;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use crate::kafka::Connection;
use crate::support::fleet::Fleet;
use crate::support::{Cluster, Ran, SMALL, milonga};

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn column(ran: Ran, key: &str) -> Vec<Value> {
    ran.done()
        .lines()
        .iter()
        .map(|it| it[key].clone())
        .collect()
}

#[test]
fn each_refusal_of_a_topic_command_has_its_exit_code_and_changes_nothing() {
    let cluster = Cluster::machines();
    let run = |line| cluster.run(&words(line));
    assert_eq!(run("topic list -o json").done().out, "");
    run("topic consume t").refused(5, &["no topic `t`"]);
    run("topic create t -p 2 --set cleanup.policy=compact").done();
    run("topic create feed --changes etcd:/").done();
    let before = run("topic show t -o json").json();

    for (line, code, word) in [
        ("topic create t", 4, "exists"),
        ("topic create a/b", 1, "ASCII"),
        ("topic create u -p 0", 1, "1 to"),
        (
            "topic create u -c retention.ms=1 -c retention.ms=2",
            2,
            "twice",
        ),
        ("topic set t retention.ms=5 colour=red", 1, "colour"),
        ("topic set t -p 1", 1, "only get more"),
        ("topic delete t@1", 5, "no topic"),
        ("topic delete t --namespace other", 5, "no topic"),
        ("topic consume t -p 2", 1, "no partition 2"),
        ("topic produce feed", 1, "change feed"),
        ("group reset g --to end", 5, "--topic"),
        ("group reset g --to end -t t,u", 5, "no topic `u`"),
        ("group delete g", 5, "no group"),
    ] {
        run(line).refused(code, &[word]);
    }
    cluster
        .feed(&words("topic produce t -K :"), b"a:1\nb\n")
        .refused(1, &["after 0 lines", "needs a key"]);

    assert_eq!(run("topic show t -o json").json(), before);
    assert_eq!(column(run("topic list -o json"), "name"), ["feed", "t"]);
}

/// The lines take many batches of the size that the topic allows.
#[test]
fn lines_come_back_in_order_with_any_bytes() {
    let cluster = Cluster::machines();
    let run = |line| cluster.run(&words(line)).done();
    run("topic create t -p 3 --set max.message.bytes=500");
    let lines = (0..300).map(|it| it.to_string() + "\n").collect::<String>();

    cluster
        .feed(&words("topic produce t"), lines.as_bytes())
        .done();
    assert_eq!(run("topic consume t").out, lines);
    assert_eq!(run("topic consume t --offset -2").out, "298\n299\n");
    assert_eq!(run("topic consume t --offset 7 -n 2").out, "7\n8\n");
    assert_eq!(run("topic consume t --offset 2999-01-01T00:00:00Z").out, "");

    cluster
        .feed(&words("topic produce t -p 1 -K :: -Z"), b"a::\xff\nb::\n")
        .done();
    let last = |key| column(run("topic consume t -p 1 --offset -2 -o json"), key);
    assert_eq!(last("key"), ["a", "b"]);
    assert_eq!(last("value"), [json!("/w=="), Value::Null]);
}

#[test]
fn a_follower_reads_new_partitions_and_ends_with_its_topic() {
    let cluster = Cluster::machines();
    let run = |line, input: &str| cluster.feed(&words(line), input.as_bytes()).done();
    run("topic create t", "");
    let mut follower = milonga()
        .args(["--cluster", &cluster.file("milonga.toml")])
        .args(words("topic consume t --follow"))
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(follower.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap);

    for value in ["first", "second"] {
        run("topic produce t", value);
        assert_eq!(lines.next().unwrap(), value);
    }
    run("topic set t --partitions 2", "");
    run("topic produce t --partition 1", "third");
    assert_eq!(lines.next().unwrap(), "third");
    run("topic delete t", "");

    assert_eq!(lines.next(), None);
    assert!(!follower.wait().unwrap().success());
}

/// The topic has more partitions than a page of the console.
#[test]
fn groups_of_a_front_end_are_listed_reset_and_deleted() {
    let mut fleet = Fleet::new();
    let kafka = fleet.port(1, 9092);
    fleet.start(1, &["--new-cluster", "--kafka", &kafka]);
    let run = |line| fleet.run(1, &words(line)).done();
    let lags = || column(run("group list -o json"), "lag");
    let mut client = Connection::open(&kafka);
    // KAFKA-12: the first use of a refused topic does not create it.
    fleet
        .run(1, &words("topic create t -c colour=red"))
        .refused(1, &["colour"]);
    client.create_topic();
    run("topic create t -p 501");
    (0..3).for_each(|offset| client.produce_at(offset));
    assert!(client.commit("classic", 1, "") && client.create_share_group("share"));

    run("group reset classic --to end --plan");
    assert_eq!(lags(), [3, 3]);
    run("group reset classic --to -1");
    run("group reset share --to 1");
    assert_eq!(lags(), [1, 2]);
    assert_eq!(
        run("group show classic -o json").json()["offsets"][500]["offset"],
        0
    );
    assert_eq!(
        column(
            run("group reset classic --to 99 -t t -p 0 -o json"),
            "offset"
        ),
        [3]
    );

    run("group delete share");
    assert_eq!(lags(), [0]);
    run("group reset new --to start --topic t --share");
    assert_eq!(
        column(run("group list -o json"), "kind"),
        ["classic", "share"]
    );
}

/// Serves one schema, which only a request with the subject of its topic finds, as in a context.
async fn serve_registry() -> String {
    let find = async |uri: Uri| match uri.query() {
        Some("subject=t-value") => Ok(json!({"schema": "\"int\""}).to_string()),
        Some(_) | None => Err(StatusCode::NOT_FOUND),
    };
    let routes = Router::new().route("/schemas/ids/1", get(find));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(axum::serve(listener, routes).into_future());
    url
}

/// Regression: the proxy for `https` got the requests for `http`, too.
#[tokio::test(flavor = "multi_thread")]
async fn a_registry_is_asked_with_the_subject_and_through_the_proxy_of_its_scheme() {
    let cluster = Cluster::separate(&SMALL);
    cluster.run(&words("topic create t")).done();
    cluster
        .feed(&words("topic produce t"), &[0, 0, 0, 0, 1, 14])
        .done();
    let (registry, closed) = (serve_registry().await, "http://127.0.0.1:1");

    // As a proxy, the registry answers for any host.
    for (url, variable, proxy) in [
        (&*registry, "HTTPS_PROXY", closed),
        (closed, "http_proxy", &registry),
    ] {
        let mut consume = milonga();
        consume.env_clear().env(variable, proxy);
        consume.args(["--cluster", &cluster.file("milonga.toml")]);
        consume.args(["topic", "consume", "t", "--schema-registry", url]);

        let consumed = Ran::from(consume.output().unwrap()).done();

        assert_eq!(consumed.out, "7\n", "{variable}: {}", consumed.err);
    }
}
