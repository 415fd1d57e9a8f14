//! etcd's clients on a Milonga cluster, over real sockets. Without `etcdctl` in the path, its test
//! prints `skipped` and passes.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use crate::support::load::Wait;
use crate::support::tools::skip;
use crate::support::{Cluster, SMALL, milonga, run, tls};

/// A running `milonga etcd`.
pub(crate) struct Frontend {
    process: Child,
    pub(crate) address: String,
    admin: Option<String>,
}

impl Frontend {
    pub(crate) fn start(dev: &Cluster) -> Self {
        Self::start_with(&dev.file("milonga.toml"), &[])
    }

    pub(crate) fn start_with(cluster_file: &str, options: &[&str]) -> Self {
        Self::start_command("etcd", cluster_file, options)
    }

    /// Starts `milonga etcd` or `milonga http`.
    pub(crate) fn start_command(command: &str, cluster_file: &str, options: &[&str]) -> Self {
        let mut process = milonga()
            .args(["--cluster", cluster_file, "-o", "json"])
            .args([command, "--listen", "127.0.0.1:0"])
            .args(options)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        let stdout = process.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let printed: Value = serde_json::from_str(&line).unwrap();
        let url = printed["url"].as_str().unwrap();
        Self {
            process,
            admin: printed["admin"].as_str().map(str::to_owned),
            address: url.split_once("://").unwrap().1.to_owned(),
        }
    }

    /// Sends a request. The answer ends when the server closes the connection.
    fn begin(&self, path: &str, request: &Value) -> TcpStream {
        self.send(&format!("POST {path} HTTP/1.0"), &request.to_string())
    }

    /// Sends a head without its length, and a body.
    pub(crate) fn send(&self, head: &str, body: &str) -> TcpStream {
        send(&self.address, head, body)
    }

    /// The whole answer to a request such as `GET /health`, with its head.
    pub(crate) fn answer(&self, request: &str, body: &str) -> String {
        std::io::read_to_string(self.send(&format!("{request} HTTP/1.0"), body)).unwrap()
    }

    fn ask(&self, path: &str, request: &Value) -> Value {
        ask(&self.address, path, request)
    }

    fn value_of(&self, key: &str) -> Value {
        // The path of older clients.
        self.ask("/v3beta/kv/range", &json!({"key": key}))["kvs"][0]["value"].clone()
    }
}

impl Drop for Frontend {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

pub(crate) fn send(address: &str, head: &str, body: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    let limit = Some(Duration::from_secs(60));
    stream.set_read_timeout(limit).unwrap();
    let length = body.len();
    write!(stream, "{head}\r\nContent-Length: {length}\r\n\r\n{body}").unwrap();
    stream
}

/// Calls a method of the JSON gateway at `address`.
pub(crate) fn ask(address: &str, path: &str, request: &Value) -> Value {
    let stream = send(
        address,
        &format!("POST {path} HTTP/1.0"),
        &request.to_string(),
    );
    let answer = std::io::read_to_string(stream).unwrap();
    let (_, body) = answer.split_once("\r\n\r\n").unwrap();
    serde_json::from_str(body).unwrap()
}

/// Saves a snapshot of the keys at `address`, as `etcdctl snapshot save` does.
pub(crate) fn save_snapshot(address: &str, file: &str) {
    let parts = send(address, "POST /v3/maintenance/snapshot HTTP/1.0", "{}");
    let answer = std::io::read_to_string(parts).unwrap();
    let (_, lines) = answer.split_once("\r\n\r\n").unwrap();
    let blobs = lines.lines().flat_map(|line| {
        let part: Value = serde_json::from_str(line).unwrap();
        BASE64
            .decode(part["result"]["blob"].as_str().unwrap())
            .unwrap()
    });
    std::fs::write(file, blobs.collect::<Vec<u8>>()).unwrap();
}

/// Types of frames of HTTP/2.
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// `GET /version`, with an encoded `:authority`.
fn version_request(stream: u32, authority: &[u8]) -> Vec<u8> {
    let fields = [b"\x82\x86\x04\x08/version", authority].concat();
    frame(HEADERS, 5, stream, &fields)
}

/// Opens a connection with HTTP/2 and sends `frames` at once. Returns the type, stream and payload
/// of each frame of the server.
fn http2(address: &str, frames: &[Vec<u8>]) -> impl Iterator<Item = (u8, u32, Vec<u8>)> + use<> {
    let mut stream = TcpStream::connect(address).unwrap();
    let limit = Some(Duration::from_secs(60));
    stream.set_read_timeout(limit).unwrap();
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    let all = [preface, frame(SETTINGS, 0, 0, b""), frames.concat()].concat();
    stream.write_all(&all).unwrap();
    std::iter::repeat_with(move || {
        let mut head = [0; 9];
        stream.read_exact(&mut head).unwrap();
        let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
        stream.read_exact(&mut payload).unwrap();
        let number = u32::from_be_bytes(*head.last_chunk().unwrap());
        (head[3], number, payload)
    })
}

/// Checks that the request for the version on `stream` is answered, not refused.
#[track_caller]
fn assert_version(address: &str, frames: &[Vec<u8>], stream: u32) {
    let is_last = |(kind, of, _): &(u8, u32, _)| {
        *kind == GOAWAY || *of == stream && [DATA, RST_STREAM].contains(kind)
    };
    let (kind, _, payload) = http2(address, frames).find(is_last).unwrap();
    let payload = String::from_utf8_lossy(&payload);
    assert!(payload.contains("etcdserver"), "{kind}: {payload:?}");
}

/// The number of streams that a connection may have, from the first frame of the server.
fn streams_max(address: &str) -> u32 {
    const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
    let (_, _, settings) = http2(address, &[]).next().unwrap();
    let mut settings = settings.chunks(6);
    let limit = settings.find(|setting| setting.starts_with(&MAX_CONCURRENT_STREAMS));
    limit.map_or(u32::MAX, |setting| {
        u32::from_be_bytes(*setting.last_chunk().unwrap())
    })
}

/// gRPC for C++ and Python names all addresses of a channel, and etcd's client for Go 3.5.0 sends
/// `#initially=[127.0.0.1:2379]`, in Huffman's code.
#[test]
fn clients_that_name_no_host_are_served() {
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    let list = b"\x40\x0a:authority\x0ba:2379,b:23".as_slice();
    let go = b"\x41\x96\xff\xa3\x54\x64\x98\x74\x51\xea\x0f\xfd\x84\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f\xff\xe7";
    // Each makes the table of headers just large enough for its entry.
    for (size, authority) in [(&b"\x3f\x16"[..], list), (b"\x3f\x26", go)] {
        let fields = [size, b"\x82\x86\x04\x08/version", authority].concat();
        let frames = [frame(HEADERS, 5, 1, &fields), version_request(3, b"\xbe")];
        assert_version(&front.address, &frames, 1);
        assert_version(&front.address, &frames, 3);
    }
}

/// Regression: the connection was closed, and the outcomes of its writes were unknown.
#[test]
fn a_connection_outlives_many_requests_that_time_out_together() {
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    let cancel = |stream| frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]);
    let streams = (1..400).step_by(2);
    let cancelled = streams.flat_map(|stream| [version_request(stream, b""), cancel(stream)]);
    let frames: Vec<_> = cancelled.chain([version_request(401, b"")]).collect();

    assert_version(&front.address, &frames, 401);
}

/// Regression: clients went on to send writes, which ended with unknown outcomes. A stream that
/// never ends does not keep it running.
#[test]
fn a_front_end_that_is_stopped_sends_its_clients_away_first() {
    let cluster = Cluster::machines();
    let mut front = Frontend::start(&cluster);
    let watch = frame(HEADERS, 4, 1, b"\x83\x86\x04\x19/etcdserverpb.Watch/Watch");
    let mut frames = http2(&front.address, &[watch]).map(|(kind, stream, _)| (kind, stream));
    frames.find(|frame| *frame == (HEADERS, 1));

    kill_process(Pid::from_child(&front.process), Signal::TERM).unwrap();

    // Without its trailers, etcd's client for Go gives up the watch.
    let mut awaited = vec![(GOAWAY, 0), (HEADERS, 1)];
    while !awaited.is_empty() {
        let frame = frames.next();
        awaited.retain(|it| Some(*it) != frame);
    }
    assert_eq!(front.process.wait().unwrap().code(), Some(0));
}

/// Regression: a client with thousands of leases lost its connection whenever it renewed them.
#[test]
fn a_connection_outlives_many_renewals_at_once() {
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    let fields = b"\x83\x86\x04\x22/etcdserverpb.Lease/LeaseKeepAlive";
    let mut frames = vec![frame(HEADERS, 4, 1, fields)];
    frames.extend(vec![frame(DATA, 0, 1, b"\0\0\0\0\x02\x08\x07"); 8_000]);
    frames.push(version_request(3, b""));

    assert_version(&front.address, &frames, 3);
}

/// `Zm9v` is `foo` in base64.
#[test]
fn front_ends_serve_the_same_keys_and_any_may_die() {
    let cluster = Cluster::machines();
    let one = Frontend::start(&cluster);
    let other = Frontend::start(&cluster);
    let watch = json!({"create_request": {"key": "Zm9v"}});
    let mut events = BufReader::new(other.begin("/v3/watch", &watch)).lines();
    let mut await_line = |text: &str| {
        let mut lines = events.by_ref().map(Result::unwrap);
        assert!(lines.any(|line| line.contains(text)), "no {text}");
    };
    await_line(r#""created":true"#);

    let put = one.ask("/v3/kv/put", &json!({"key": "Zm9v", "value": "b25l"}));
    assert_eq!(put["header"]["revision"], "2");
    assert_eq!(other.value_of("Zm9v"), "b25l");
    await_line(r#""value":"b25l""#);

    let mut metrics = String::new();
    let mut stream = one.send("GET /metrics HTTP/1.0", "");
    stream.read_to_string(&mut metrics).unwrap();
    let counted = r#"milonga_etcd_request_duration_seconds_count{method="KV/Put",code="Ok"} 1"#;
    assert!(metrics.contains(counted), "{metrics}");

    // Each watch and each waiting lock may be a stream of its own.
    assert!(streams_max(&one.address) > 10_000);

    drop(one);
    let lease = other.ask("/v3/lease/grant", &json!({"TTL": 2}));
    let leased = json!({"key": "Zm9v", "value": "dHdv", "lease": lease["ID"]});
    assert_eq!(other.ask("/v3/kv/put", &leased)["header"]["revision"], "3");
    // The lease is not renewed.
    await_line(r#""type":"DELETE""#);
    assert_eq!(other.value_of("Zm9v"), Value::Null);
}

/// `MilongaClientFails` relies on both metrics.
#[test]
fn a_front_end_counts_the_writes_that_the_log_does_not_take() {
    let dev = Cluster::separate(&SMALL);
    let front = Frontend::start_with(&dev.file("milonga.toml"), &["--deadline", "2s"]);
    dev.tell("stop", "sequencer-1", &["--kill"]).done();

    front.ask("/v3/kv/put", &json!({"key": "Zm9v"}));

    let mut metrics = String::new();
    let mut stream = front.send("GET /metrics HTTP/1.0", "");
    stream.read_to_string(&mut metrics).unwrap();
    assert!(metrics.contains(r#"code="Unavailable""#), "{metrics}");
    let failed = metrics
        .lines()
        .find_map(|it| it.strip_prefix("milonga_client_failed_appends_total "));
    assert_ne!(failed.unwrap(), "0");
}

/// After a restore, clients know revisions that the log has lost.
#[test]
fn a_raised_revision_keeps_the_keys_and_ends_resumed_watches() {
    let cluster = Cluster::machines();
    let file = cluster.file("milonga.toml");
    let raise = ["--min-revision", "1000"];
    let put = json!({"key": "YQ==", "value": "MQ=="});
    let running = Frontend::start(&cluster);
    running.ask("/v3/kv/put", &put);

    let raised = Frontend::start_with(&file, &raise);

    assert_eq!(running.value_of("YQ=="), "MQ==");
    let resume = json!({"create_request": {"key": "YQ==", "start_revision": 7}});
    let ended = BufReader::new(raised.begin("/v3/watch", &resume))
        .lines()
        .find(|line| line.as_ref().unwrap().contains("canceled"));
    let ended: Value = serde_json::from_str(&ended.unwrap().unwrap()).unwrap();
    assert_eq!(ended["result"]["compact_revision"], "1000");
    assert_eq!(raised.ask("/v3/kv/put", &put)["header"]["revision"], "1001");
    let restarted = Frontend::start_with(&file, &raise);
    assert_eq!(
        restarted.ask("/v3/kv/put", &put)["header"]["revision"],
        "1002"
    );
}

#[test]
fn a_front_end_refuses_what_it_cannot_protect_or_serve() {
    let cluster = Cluster::machines();
    let file = cluster.file("milonga.toml");
    let run = |listen: &[&str]| {
        let args = [&["--cluster", &file, "etcd", "--listen"], listen].concat();
        let output = milonga().args(args).output().unwrap();
        (
            output.status.code(),
            String::from_utf8(output.stderr).unwrap(),
        )
    };
    let (code, why) = run(&["0.0.0.0:0", "--advertise", "https://10.0.0.7:1"]);
    assert_eq!(code, Some(2), "{why}");
    assert!(why.contains("--host HOST"), "{why}");
    let (code, why) = run(&["127.0.0.1:0", "--import", &file]);
    assert_eq!(code, Some(1), "{why}");
    assert!(why.contains("not an etcd database"), "{why}");
    let (code, why) = run(&["0.0.0.0:0", "--plaintext"]);
    assert_eq!(code, Some(2), "{why}");
    assert!(why.contains("--advertise"), "{why}");
    for url in ["db-1:2379", "http://0.0.0.0:2379"] {
        let (code, why) = run(&["127.0.0.1:0", "--advertise", url, "--import", &file]);
        assert_eq!(code, Some(2), "{why}");
        assert!(why.contains("expected a URL"), "{why}");
    }
}

/// Sends a request over TLS, as `who`. None if the front end refuses the connection.
fn ask_as(
    dev: &Cluster,
    front: &Frontend,
    who: Option<&str>,
    path: &str,
    body: &str,
) -> Option<String> {
    let mut stream = tls::connect(&dev.dir().join("certs"), who, "localhost", &front.address);
    let length = body.len();
    let request = format!("POST {path} HTTP/1.0\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).ok()?;
    let mut answer = vec![];
    // The server may close without a farewell.
    let _ = stream.read_to_end(&mut answer);
    (!answer.is_empty()).then(|| String::from_utf8(answer).unwrap())
}

/// TLS-1, and the roles of certificates.
#[test]
fn over_tls_a_client_may_do_what_its_certificate_says() {
    let dev = Cluster::machines();
    let certs = dev.file("certs");
    for line in [
        "--role trusted --name front --host localhost",
        "--role writer --name shop --stream orders",
        "--role server --name other",
    ] {
        let issue = ["certs", "issue", "--dir", &certs].into_iter();
        let issued = milonga()
            .args(issue.chain(line.split(' ')))
            .output()
            .unwrap();
        assert!(issued.status.success(), "{issued:?}");
    }
    let cluster = std::fs::read_to_string(dev.file("milonga.toml")).unwrap();
    let file = dev.file("front.toml");
    std::fs::write(&file, cluster.replace("admin.", "front.")).unwrap();
    let front = Frontend::start_with(&file, &["--tls"]);

    let put = r#"{"key": "Zm9v", "value": "b25l"}"#;
    let range = r#"{"key": "Zm9v"}"#;
    // `shop` may use its stream only.
    for (who, statuses) in [
        ("writer", ["200", "200", "200", "200"]),
        ("reader", ["403", "200", "403", "403"]),
        ("shop", ["403", "403", "200", "403"]),
        ("other", ["403", "403", "403", "403"]),
    ] {
        let requests = [
            ("/v3/kv/put", put),
            ("/v3/kv/range", range),
            ("/v1/log?stream=orders", "a record"),
            ("/v1/log", "a record"),
        ];
        for ((path, body), status) in requests.into_iter().zip(statuses) {
            let answer = ask_as(&dev, &front, Some(who), path, body).unwrap();
            let found = answer.split(' ').nth(1);
            assert_eq!(found, Some(status), "{who} {path}: {answer}");
        }
    }
    // Regression: the error was only in the body, and clients took it for a renewal.
    let renewed = ask_as(&dev, &front, Some("reader"), "/v3/lease/keepalive", "{}");
    assert_eq!(renewed.unwrap().split(' ').nth(1), Some("403"));
    assert_eq!(ask_as(&dev, &front, None, "/v3/kv/range", range), None);
}

/// TLS-4. Regression: the signal that makes servers reload their certificates ended front ends.
#[tokio::test]
async fn a_front_end_serves_its_new_certificate_after_a_hangup() {
    let dev = Cluster::machines();
    let certs = dev.file("certs");
    let issue = |host| {
        let line = "certs issue --force --role trusted --name front --host".split(' ');
        run(&line.chain([host, "--dir", &certs]).collect::<Vec<_>>()).done();
    };
    issue("elsewhere");
    let cluster = std::fs::read_to_string(dev.file("milonga.toml")).unwrap();
    let file = dev.file("front.toml");
    std::fs::write(&file, cluster.replace("admin.", "front.")).unwrap();
    let front = Frontend::start_with(&file, &["--tls"]);
    let is_served = || ask_as(&dev, &front, Some("writer"), "/v1/log", "a record").is_some();
    assert!(!is_served());

    issue("localhost");
    kill_process(Pid::from_child(&front.process), Signal::HUP).unwrap();

    Wait::until("the new certificate", is_served).await;
}

/// Regression: the command for a full disk skipped the keyspace, and so freed nothing.
#[test]
fn a_trim_with_snapshots_passes_the_keys() {
    let cluster = Cluster::machines();
    Frontend::start(&cluster).ask("/v3/kv/put", &json!({"key": "Zm9v", "value": "YmFy"}));
    let end = cluster.run(&["log", "end"]).done().out;

    let trim = cluster
        .run(&["log", "trim", end.trim(), "--snapshots"])
        .done();

    assert_eq!(trim.out, format!("trimmed to {end}"));
    assert_eq!(Frontend::start(&cluster).value_of("Zm9v"), "YmFy");
}

/// Regression: it went on to acknowledge writes that no later front end had.
#[test]
fn a_front_end_stops_when_its_keyspace_is_removed() {
    let cluster = Cluster::machines();
    let mut front = Frontend::start(&cluster);
    let mut watch = front.begin("/v3/watch", &json!({"create_request": {"key": "Zm9v"}}));

    cluster
        .run(&["kv", "put", "k", "v", "--map", "etcd"])
        .refused(4, &["is an etcd keyspace, not a map", "etcdctl"]);
    cluster
        .run(&["object", "remove", "etcd"])
        .refused(4, &["--force"]);
    cluster.run(&["object", "remove", "etcd", "--force"]).done();

    let ended = watch.read_to_end(&mut vec![]).map_err(|why| why.kind());
    assert_ne!(ended, Err(std::io::ErrorKind::WouldBlock), "it goes on");
    assert_eq!(front.process.wait().unwrap().code(), Some(1));
}

/// A snapshot in etcd's form, and the way back.
#[test]
fn a_snapshot_fills_another_keyspace() {
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    for value in ["b25l", "dHdv"] {
        front.ask("/v3/kv/put", &json!({"key": "Zm9v", "value": value}));
    }
    let file = cluster.file("snapshot.db");
    save_snapshot(&front.address, &file);

    let options = ["--keyspace", "moved"];
    let import = ["etcd", "--import", &file, "--keep-revisions"];
    let imported = cluster.run(&[&import[..], &options].concat()).done();
    assert_eq!(
        imported.out,
        "imported 2 versions of keys, up to revision 3\n"
    );
    let moved = Frontend::start_with(&cluster.file("milonga.toml"), &options);
    let old = json!({"key": "Zm9v", "revision": 2});
    assert_eq!(moved.ask("/v3/kv/range", &old)["kvs"][0]["value"], "b25l");
    let put = moved.ask("/v3/kv/put", &json!({"key": "Zm9v"}));
    assert_eq!(put["header"]["revision"], "4");
}

/// The programs' own words, as etcd's users know them.
#[test]
fn etcdctl_works_unchanged() {
    if Command::new("etcdctl").arg("version").output().is_err() {
        skip("there is no etcdctl here");
        return;
    }
    let cluster = Cluster::machines();
    let front = Frontend::start(&cluster);
    let etcdctl = |line: &str| {
        let output = Command::new("sh")
            .args(["-c", &format!("etcdctl {line}")])
            // Newer versions warn of this variable, and 3.4 no longer needs it.
            .env_remove("ETCDCTL_API")
            .env("ETCDCTL_ENDPOINTS", &front.address)
            .output()
            .unwrap();
        let all = [output.stdout, output.stderr].concat();
        String::from_utf8(all).unwrap()
    };
    for (line, expected) in [
        ("put foo bar", "OK\n"),
        ("put foo baz --prev-kv", "OK\nfoo\nbar\n"),
        ("get foo --rev 2", "foo\nbar\n"),
        ("get '' --prefix --keys-only", "foo\n\n"),
        ("lock mutex echo held", "held\n"),
        ("del foo", "1\n"),
        ("compaction 3", "compacted revision 3\n"),
        ("get foo --rev 2", "required revision has been compacted"),
        ("lease revoke 77", "requested lease not found"),
        ("endpoint health", "is healthy"),
        ("member list", "started"),
        ("role add r", "Role r created\n"),
        ("member remove 1", "is not offered by Milonga"),
    ] {
        let printed = etcdctl(line);
        let is_whole = expected.ends_with('\n');
        let fits = if is_whole {
            printed == expected
        } else {
            printed.contains(expected)
        };
        assert!(fits, "{line}: {printed}");
    }

    etcdctl("put foo again");
    let mut watch = Command::new("etcdctl")
        .args(["--endpoints", &front.address, "watch", "foo", "--rev", "3"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let events = BufReader::new(watch.stdout.take().unwrap())
        .lines()
        .map(Result::unwrap)
        .step_by(3)
        .take(3);
    assert_eq!(events.collect::<Vec<_>>(), ["PUT", "DELETE", "PUT"]);
    watch.kill().unwrap();
    watch.wait().unwrap();
}

/// Probes of Kubernetes have no client certificate.
#[tokio::test]
async fn the_admin_address_tells_a_front_end_without_its_log_from_a_dead_one() {
    let dev = Cluster::separate(&SMALL);
    let front = Frontend::start_with(&dev.file("milonga.toml"), &["--admin", "127.0.0.1:0"]);
    let answers = |path: &str, status: &str| {
        let mut stream = TcpStream::connect(front.admin.as_ref().unwrap()).unwrap();
        write!(stream, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        std::io::read_to_string(stream).unwrap().split(' ').nth(1) == Some(status)
    };
    Wait::until("it is ready", || answers("/readyz", "200")).await;

    dev.tell("stop", "sequencer-1", &["--kill"]).done();

    Wait::until("it is not ready", || answers("/readyz", "503")).await;
    assert!(answers("/livez", "200") && answers("/metrics", "200"));
}
