//! Answers are those of etcd, field by field, for random sequences of requests.
//!
//! `answers.jsonl` holds what etcd 3.7.4 answered. With `MILONGA_ETCD=127.0.0.1:2379`, the address
//! of an etcd without keys, both are asked instead; `MILONGA_ETCD_RECORD=1` writes the file again.
//! `tests/clients/answers.sh` starts such an etcd.

#![allow(clippy::unwrap_used, reason = "these are tests")]

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use axum::Router;
use axum::body::{Body, BodyDataStream, to_bytes};
use axum::http::Request;
use axum::response::Response;
use futures_util::StreamExt;
use milonga_client::{Log, Options};
use milonga_etcd::{EtcdRoutes, Frontend, FrontendInfo};
use milonga_host::Random;
use milonga_wire::Role;
use miniature::{Cluster, Fault};
use serde_json::{Value, json};
use tower::ServiceExt;

const RECORDED: &str = include_str!("answers.jsonl");
/// Requests of a recording; a comparison with a running etcd makes `MILONGA_ETCD_REQUESTS`.
const REQUESTS: u64 = 300;

/// Draws requests whose keys and revisions meet often.
struct Requests {
    random: Random,
    revision: i64,
    compacted: i64,
    /// Requests to send before others are drawn.
    planned: VecDeque<(&'static str, Value)>,
}

impl Requests {
    fn pick<T: Clone>(&self, from: &[T]) -> T {
        from[self.random.below(from.len() as u64) as usize].clone()
    }

    fn percent(&self, percent: u64) -> bool {
        self.random.below(100) < percent
    }

    fn key(&self, prefix: &str) -> String {
        format!("{prefix}{}", self.pick(&["a", "b", "c", "d", "aa", "b/"]))
    }

    fn end(&self, prefix: &str) -> Value {
        let end = match self.random.below(8) {
            0..=3 => String::new(),
            4 => "\0".to_owned(),
            5 => prefix.to_owned(),
            6 => "n".to_owned(),
            _ => self.key(prefix) + "z",
        };
        base64(&end)
    }

    fn near(&self, back: u64) -> i64 {
        (self.revision + 2 - self.random.below(back).cast_signed()).max(0)
    }

    fn next(&mut self) -> (&'static str, Value) {
        if self.planned.is_empty() && self.percent(4) {
            self.plan_watch();
        }
        match self.planned.pop_front() {
            Some(("watch/events", last)) => {
                let last = self.revision - last.as_i64().unwrap();
                ("watch/events", json!({"until": last}))
            }
            Some(planned) => planned,
            None => self.draw(),
        }
    }

    /// Plans a watch of old and new events. Twice it must see two of them, and only then is history
    /// compacted: how far etcd has got with the events before is a matter of chance.
    fn plan_watch(&mut self) {
        let key = base64(&self.key("k"));
        let filter = self.pick(&[None, None, Some("NOPUT"), Some("NODELETE")]);
        let mut start = self.pick(&[0, 0, self.near(20).min(self.revision + 1)]);
        if start == self.compacted {
            // `etcd_differential.py` compares watches from there.
            start += 1;
        }
        let create = json!({
            "key": key,
            "range_end": self.end("k"),
            "start_revision": start,
            "prev_kv": self.percent(50),
            "filters": Vec::from_iter(filter),
        });
        let mut planned = VecDeque::from([("watch", json!({"create_request": create}))]);
        for _ in 0..2 {
            let meanwhile = (0..self.random.below(12)).map(|_| self.draw());
            planned.extend(meanwhile.filter(|(path, _)| *path != "kv/compaction"));
            planned.push_back(("kv/put", json!({"key": key})));
            planned.push_back(("kv/deleterange", json!({"key": key})));
            planned.push_back(("watch/events", json!(i64::from(filter == Some("NODELETE")))));
            planned.push_back(("kv/compaction", json!({"revision": self.near(30)})));
        }
        self.planned = planned;
    }

    fn draw(&self) -> (&'static str, Value) {
        let lease = self.pick(&[11, 12, 13]);
        match self.random.below(100) {
            0..=29 => ("kv/put", self.put("k")),
            30..=39 => ("kv/deleterange", self.delete("k")),
            40..=64 => ("kv/range", self.range("k")),
            65..=89 => ("kv/txn", self.txn("k", 0)),
            90..=92 => ("lease/grant", json!({"ID": lease, "TTL": 1_000_000})),
            93..=94 => ("lease/revoke", json!({"ID": self.pick(&[11, 12, 99])})),
            95 => ("lease/keepalive", json!({"ID": self.pick(&[11, 99])})),
            96 => ("lease/leases", json!({})),
            97 => ("kv/compaction", json!({"revision": self.near(30)})),
            _ => (
                "lease/timetolive",
                json!({"ID": self.pick(&[11, 99]), "keys": true}),
            ),
        }
    }

    fn range(&self, prefix: &str) -> Value {
        let mut request = json!({"key": base64(&self.key(prefix)), "range_end": self.end(prefix)});
        if self.percent(2) {
            request["key"] = json!("");
        }
        if self.percent(30) {
            request["limit"] = json!(1 + self.random.below(3));
        }
        if self.percent(25) {
            request["revision"] = json!(self.near(12));
        }
        if self.percent(40) {
            request["sort_order"] = json!(self.pick(&["NONE", "ASCEND", "DESCEND"]));
            request["sort_target"] =
                json!(self.pick(&["KEY", "VERSION", "CREATE", "MOD", "VALUE"]));
            // Among more than six keys, etcd leaves the order of equal ones to chance.
            request["range_end"] = base64(&format!("{prefix}~"));
        }
        for flag in ["keys_only", "count_only", "serializable"] {
            if self.percent(12) {
                request[flag] = json!(true);
            }
        }
        for bound in ["min_mod", "max_mod", "min_create", "max_create"] {
            if self.percent(10) {
                request[format!("{bound}_revision")] = json!(self.near(9));
            }
        }
        request
    }

    fn put(&self, prefix: &str) -> Value {
        let mut request = json!({"key": base64(&self.key(prefix))});
        if self.percent(95) {
            request["value"] = base64(&self.random.below(5).to_string());
        }
        if self.percent(20) {
            request["lease"] = json!(self.pick(&[11, 12, 13, 99]));
        }
        for (flag, percent) in [("prev_kv", 20), ("ignore_value", 10), ("ignore_lease", 10)] {
            if self.percent(percent) {
                request[flag] = json!(true);
            }
        }
        request
    }

    fn delete(&self, prefix: &str) -> Value {
        // An end behind all keys would take those of others, and etcd does not compare it with
        // puts.
        let end = match self.end(prefix) {
            end if end == base64("\0") => base64(&format!("{prefix}~")),
            end => end,
        };
        let key = base64(&self.key(prefix));
        json!({"key": key, "range_end": end, "prev_kv": self.percent(40)})
    }

    fn compare(&self, prefix: &str) -> Value {
        let result = self.pick(&["EQUAL", "GREATER", "LESS", "NOT_EQUAL"]);
        let mut compare = json!({"key": base64(&self.key(prefix)), "result": result});
        let number = self.pick(&[0, 1, 2, 11, self.revision, self.revision - 3]);
        let fields = [
            ("VERSION", "version"),
            ("CREATE", "create_revision"),
            ("MOD", "mod_revision"),
            ("LEASE", "lease"),
            ("VALUE", "value"),
        ];
        let (target, field) = self.pick(&fields);
        compare["target"] = json!(target);
        compare[field] = match target {
            "VALUE" => base64(&self.random.below(5).to_string()),
            _ => json!(number.to_string()),
        };
        if self.percent(20) {
            compare["range_end"] = self.end(prefix);
        }
        compare
    }

    fn txn(&self, prefix: &str, depth: u64) -> Value {
        let compares = (0..self.random.below(3)).map(|_| self.compare(prefix));
        let operations = |most| -> Vec<Value> {
            let count = self.random.below(most);
            (0..count)
                .map(|index| self.operation(prefix, index, depth))
                .collect()
        };
        json!({
            "compare": compares.collect::<Vec<_>>(),
            "success": operations(4),
            "failure": operations(3),
        })
    }

    fn operation(&self, prefix: &str, index: u64, depth: u64) -> Value {
        match self.random.below(100) {
            0..=34 => json!({"request_put": self.put(prefix)}),
            35..=49 => json!({"request_delete_range": self.delete(prefix)}),
            // With keys of its own: etcd compares what two of them write only in one direction.
            90..=99 if depth < 3 => {
                json!({"request_txn": self.txn(&format!("{prefix}{index}"), depth + 1)})
            }
            _ => json!({"request_range": self.range(prefix)}),
        }
    }
}

fn base64(text: &str) -> Value {
    use ::base64::Engine;
    json!(::base64::engine::general_purpose::STANDARD.encode(text))
}

/// Removes what names the server and its term, the length of a lease's lifetime, and what only a
/// front end sends: a second copy of an error's message, and the lease of a key without its value.
fn comparable(value: Value) -> Value {
    match value {
        Value::Object(fields) => {
            let mut of_server = vec!["cluster_id", "member_id", "raft_term", "error"];
            if !fields.contains_key("value") {
                of_server.push("lease");
            }
            let kept = fields
                .into_iter()
                .filter(|(name, _)| !of_server.contains(&name.as_str()))
                .map(|(name, value)| match name.as_str() {
                    "TTL" if value != json!("-1") => (name, json!("some")),
                    _ => (name, comparable(value)),
                });
            Value::Object(kept.collect())
        }
        Value::Array(items) => {
            let mut items: Vec<Value> = items.into_iter().map(comparable).collect();
            // The keys of a lease, and leases, which etcd lists in any order.
            let is_unordered = |item: &Value| item.is_string() || item["ID"].is_string();
            if items.iter().all(is_unordered) {
                items.sort_by_key(Value::to_string);
            }
            Value::Array(items)
        }
        other => other,
    }
}

/// An answer of etcd with an intended difference: a new watch's header lies below its start
/// (ETCD-11).
fn with_own_header(request: &Value, answer: &Value) -> Value {
    let mut answer = answer.clone();
    let start = request["create_request"]["start_revision"].as_i64();
    if let Some(start) = start.filter(|start| *start != 0 && answer["canceled"].is_null()) {
        let header = &mut answer["header"]["revision"];
        let newest: i64 = header.as_str().unwrap().parse().unwrap();
        *header = json!((start - 1).clamp(1, newest).to_string());
    }
    answer
}

/// One of the two that are compared, and its open watch.
struct Server {
    routes: Option<EtcdRoutes>,
    address: String,
    watch: Option<WatchLines>,
}

/// The answers of a watch.
enum WatchLines {
    Frontend(BodyDataStream, Vec<u8>),
    Etcd(BufReader<TcpStream>),
}

impl WatchLines {
    async fn next(&mut self) -> Value {
        let line = match self {
            Self::Etcd(stream) => {
                let mut line = String::new();
                stream.read_line(&mut line).unwrap();
                line.into_bytes()
            }
            Self::Frontend(body, read) => loop {
                if let Some(end) = read.iter().position(|byte| *byte == b'\n') {
                    break read.drain(..=end).collect();
                }
                read.extend(body.next().await.unwrap().unwrap());
            },
        };
        let mut answer: Value = serde_json::from_slice(&line).unwrap();
        answer["result"].take()
    }
}

impl Server {
    fn etcd(address: String) -> Self {
        let routes = None;
        let watch = None;
        Self {
            routes,
            address,
            watch,
        }
    }

    fn frontend(routes: EtcdRoutes) -> Self {
        Self {
            routes: Some(routes),
            ..Self::etcd(String::new())
        }
    }

    async fn ask(&mut self, path: &str, request: &Value) -> Value {
        match path {
            "watch" => {
                let mut watch = match &self.routes {
                    Some(routes) => {
                        let response = send_to_frontend(routes, path, request).await;
                        WatchLines::Frontend(response.into_body().into_data_stream(), vec![])
                    }
                    None => WatchLines::Etcd(send_to_etcd(&self.address, path, request).1),
                };
                let created = watch.next().await;
                self.watch = (created["canceled"] != json!(true)).then_some(watch);
                comparable(created)
            }
            "watch/events" => self.events(request["until"].as_i64().unwrap()).await,
            _ => match &self.routes {
                Some(routes) => ask_frontend(routes, path, request).await,
                None => ask_etcd(&self.address, path, request),
            },
        }
    }

    /// Reads the watch up to its event of that revision. Servers divide events between answers as
    /// they like.
    async fn events(&mut self, until: i64) -> Value {
        let Some(watch) = &mut self.watch else {
            return Value::Null;
        };
        let mut all = vec![];
        loop {
            let answer = watch.next().await;
            if answer["canceled"] == json!(true) {
                self.watch = None;
                return json!({"events": all, "compacted": answer["compact_revision"]});
            }
            all.extend(answer["events"].as_array().unwrap().iter().cloned());
            let last = all.last().map(|event| &event["kv"]["mod_revision"]);
            if last == Some(&json!(until.to_string())) {
                return json!({"events": all});
            }
        }
    }
}

async fn send_to_frontend(routes: &EtcdRoutes, path: &str, request: &Value) -> Response {
    let request = Request::post(format!("/v3/{path}"))
        .body(Body::from(request.to_string()))
        .unwrap();
    routes.clone().oneshot(request).await.unwrap()
}

async fn ask_frontend(routes: &EtcdRoutes, path: &str, request: &Value) -> Value {
    let response = send_to_frontend(routes, path, request).await;
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    let body = serde_json::from_slice(&body).unwrap();
    json!({"status": status, "body": comparable(body)})
}

/// Returns the status, and the stream before the body.
fn send_to_etcd(address: &str, path: &str, request: &Value) -> (u16, BufReader<TcpStream>) {
    let mut stream = TcpStream::connect(address).unwrap();
    let body = request.to_string();
    let length = body.len();
    write!(
        stream,
        "POST /v3/{path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}"
    )
    .unwrap();
    let mut stream = BufReader::new(stream);
    let mut status = String::new();
    let mut line = String::new();
    stream.read_line(&mut status).unwrap();
    while line != "\r\n" {
        line.clear();
        stream.read_line(&mut line).unwrap();
    }
    let status = status.split(' ').nth(1).unwrap();
    (status.parse().unwrap(), stream)
}

fn ask_etcd(address: &str, path: &str, request: &Value) -> Value {
    let (status, mut stream) = send_to_etcd(address, path, request);
    let mut body = String::new();
    stream.read_to_string(&mut body).unwrap();
    let body = serde_json::from_str(&body).unwrap();
    json!({"status": status, "body": comparable(body)})
}

fn revision_of(answer: &Value) -> Option<i64> {
    answer["body"]["header"]["revision"].as_str()?.parse().ok()
}

fn cluster() -> Cluster {
    Cluster::new(2, 2, 8, 1)
}

async fn frontend(cluster: &Cluster) -> EtcdRoutes {
    let (host, caller) = cluster.connect(Role::Trusted);
    let log = Log::new(host, caller, vec![cluster.address()], Options::default());
    let info = FrontendInfo {
        name: "test".to_owned(),
        listeners: vec![],
        stale_max: None,
        history_max: None,
        settings: [].into(),
    };
    Frontend::open(&log, "etcd", info)
        .await
        .unwrap()
        .routes(Router::new())
}

/// A browser sends such a request for any page, without asking first.
#[tokio::test(start_paused = true)]
async fn a_page_in_a_browser_writes_nothing() {
    let routes = frontend(&cluster()).await;
    let put = json!({"key": "Zm9v", "value": "YmFy"}).to_string();
    let request = Request::post("/v3/kv/put").header("Origin", "http://example.org");
    let response = routes
        .clone()
        .oneshot(request.body(Body::from(put)).unwrap());
    assert_eq!(response.await.unwrap().status(), 403);
    let read = ask_frontend(&routes, "kv/range", &json!({"key": "Zm9v"})).await;
    assert_eq!(read["body"]["kvs"], Value::Null);
}

/// Refusals that no recording has. Clients match on their texts, which are etcd's.
#[tokio::test(start_paused = true)]
async fn requests_above_a_limit_and_changes_without_an_order_are_refused() {
    let routes = frontend(&cluster()).await;
    let put = |key: &str| json!({"request_put": {"key": base64(key)}});
    let puts: Vec<Value> = (0..129).map(|key| put(&key.to_string())).collect();
    let many = json!({"success": puts});
    let delete = json!({"key": base64("a"), "range_end": base64("\0")});
    let both = json!({"success": [{"request_delete_range": delete}, put("b")]});
    let sized = |bytes| json!({"key": base64("a"), "value": base64(&"x".repeat(bytes))});
    let largest = sized((3 << 19) - 100);
    let large = sized(3 << 19);
    assert_eq!(
        ask_frontend(&routes, "kv/put", &largest).await["status"],
        200
    );
    let read = ask_frontend(&routes, "kv/range", &json!({"key": base64("a")})).await;
    assert!(read["body"]["kvs"][0]["value"] == largest["value"]);
    for (path, request, why) in [
        ("kv/txn", many, "too many operations in txn request"),
        ("kv/txn", both, "duplicate key given in txn request"),
        ("kv/put", large, "request is too large"),
    ] {
        let answer = ask_frontend(&routes, path, &request).await;
        assert_eq!(answer["body"]["message"], format!("etcdserver: {why}"));
    }
}

/// A balancer asks for the health, and clients then go to another front end.
#[tokio::test(start_paused = true)]
async fn without_the_log_a_front_end_is_unhealthy_and_refuses_puts() {
    let cluster = cluster();
    let routes = frontend(&cluster).await;
    let statuses = async || {
        let mut checks = [0; 3];
        for (path, status) in ["/livez", "/health", "/readyz"].iter().zip(&mut checks) {
            let check = Request::get(*path).body(Body::empty()).unwrap();
            *status = routes
                .clone()
                .oneshot(check)
                .await
                .unwrap()
                .status()
                .as_u16();
        }
        let put = ask_frontend(&routes, "kv/put", &json!({"key": "Zm9v"})).await;
        (checks, put["status"].clone())
    };
    assert_eq!(statuses().await, ([200; 3], json!(200)));
    cluster.rule(|_, _| Some(Fault::Down));
    assert_eq!(statuses().await, ([200, 503, 503], json!(503)));
    cluster.heal();
    assert_eq!(statuses().await, ([200; 3], json!(200)));
}

#[tokio::test(start_paused = true)]
async fn answers_are_those_of_etcd() {
    let mut frontend = Server::frontend(frontend(&cluster()).await);
    let Ok(address) = std::env::var("MILONGA_ETCD") else {
        for line in RECORDED.lines() {
            let recorded: Value = serde_json::from_str(line).unwrap();
            let path = recorded["path"].as_str().unwrap();
            let request = &recorded["request"];
            let answer = frontend.ask(path, request).await;
            let expected = with_own_header(request, &recorded["answer"]);
            assert_eq!(answer, expected, "{path} {request}");
        }
        return;
    };
    let mut lines = String::new();
    let seed = Random::real().next();
    let count =
        std::env::var("MILONGA_ETCD_REQUESTS").map_or(REQUESTS, |count| count.parse().unwrap());
    let mut requests = Requests {
        random: Random::seeded(seed),
        revision: 1,
        compacted: 0,
        planned: VecDeque::new(),
    };
    let mut etcd = Server::etcd(address);
    for number in 0..count {
        let (path, request) = requests.next();
        let expected = etcd.ask(path, &request).await;
        let answer = frontend.ask(path, &request).await;
        assert_eq!(
            answer,
            with_own_header(&request, &expected),
            "request {number} of seed {seed}: {path} {request}"
        );
        if path == "kv/compaction" && expected["status"] == json!(200) {
            requests.compacted = request["revision"].as_i64().unwrap();
        }
        requests.revision = revision_of(&expected).unwrap_or(requests.revision);
        let line = json!({"path": path, "request": request, "answer": expected});
        lines.push_str(&format!("{line}\n"));
    }
    if std::env::var_os("MILONGA_ETCD_RECORD").is_some() {
        std::fs::write(
            concat!(env!("CARGO_MANIFEST_DIR"), "/tests/answers.jsonl"),
            lines,
        )
        .unwrap();
    }
}
