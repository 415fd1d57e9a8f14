//! Kafka's protocol on a Milonga cluster, over real sockets. `tests/clients/` has real clients.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::support::{Cluster, SMALL, milonga, run};

/// A batch with the record `hello`, as a producer sends it. It has no time, so it never expires.
const BATCH: &[u8] = b"\0\0\0\0\0\0\0\0\0\0\0\x3d\0\0\0\0\x02\x55\x50\x1c\x04\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\
\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\x01\x16\0\0\0\x01\x0ahello\0";

/// The topic `t` and its first partition, as requests list them.
const TOPIC: &[u8] = b"\0\0\0\x01\0\x01t";
const PARTITION: &[u8] = b"\0\0\0\x01\0\0\0\0";
/// The length of a list with one item.
const ONE: &[u8] = b"\0\0\0\x01";
const TIMEOUT_MS: [u8; 4] = 30_000_u32.to_be_bytes();

/// A running `milonga kafka`, and a connection to it.
struct Frontend {
    process: Child,
    client: Connection,
}

/// A connection to a front end.
pub(crate) struct Connection<S = TcpStream> {
    pub(crate) stream: S,
}

impl Frontend {
    fn start(dev: &Cluster) -> Self {
        let mut process = milonga()
            .args(["--cluster", &dev.file("milonga.toml"), "-o", "json"])
            .args(["kafka", "--listen", "127.0.0.1:0"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        let stdout = process.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let printed: Value = serde_json::from_str(&line).unwrap();
        Self::at(printed["address"].as_str().unwrap(), process)
    }

    /// Connects to the one that `process` serves at `address`.
    fn at(address: &str, process: Child) -> Self {
        let client = Connection::open(address);
        Self { process, client }
    }
}

impl Connection {
    pub(crate) fn open(address: &str) -> Self {
        let stream = TcpStream::connect(address).unwrap();
        let limit = Some(Duration::from_secs(60));
        stream.set_read_timeout(limit).unwrap();
        Self { stream }
    }
}

impl<S: Read + Write> Connection<S> {
    /// Creates the topic `t`, by asking for its metadata.
    pub(crate) fn create_topic(&mut self) {
        self.ask((3, 1), TOPIC);
    }

    /// Creates a topic with one setting.
    pub(crate) fn create_topic_with(&mut self, name: &str, partitions: u32, setting: (&str, &str)) {
        let topic = [ONE, &string(name), &partitions.to_be_bytes()].concat();
        let default_replicas = b"\xff\xff\0\0\0\0";
        let settings = [ONE, &string(setting.0), &string(setting.1)].concat();
        let request = [&topic[..], default_replicas, &settings, &TIMEOUT_MS, &[0]];
        let created = self.ask((19, 4), &request.concat());
        assert!(created.ends_with(&[0, 0, 0xff, 0xff]), "{created:?}");
    }

    /// Commits offset 0 for the first `partitions` of `t`. Returns false if that is refused.
    pub(crate) fn commit(&mut self, group: &str, partitions: u32, metadata: &str) -> bool {
        let no_member = b"\xff\xff\xff\xff\0\0";
        let mut request = [&string(group)[..], no_member, TOPIC].concat();
        request.extend(partitions.to_be_bytes());
        for partition in 0..partitions {
            request.extend([&partition.to_be_bytes()[..], &[0; 8], &string(metadata)].concat());
        }
        self.ask((8, 5), &request).ends_with(&[0, 0])
    }

    /// Starts a producer with a transactional id. Returns false if that is refused.
    pub(crate) fn begin_producer(&mut self, id: &str) -> bool {
        let timeout_ms = 60_000_u32.to_be_bytes();
        self.ask((22, 1), &[&string(id)[..], &timeout_ms].concat())[4..6] == [0, 0]
    }

    /// Creates a share group at offset 0 of `t`. Returns false if that is refused.
    pub(crate) fn create_share_group(&mut self, group: &str) -> bool {
        let length = group.len() + 1;
        let varint = [
            length as u8 | 0x80,
            (length >> 7) as u8 | 0x80,
            (length >> 14) as u8,
        ];
        let request = [
            &[0][..],
            &varint,
            group.as_bytes(),
            b"\x02\x02t\x02",
            &[0; 15],
        ];
        self.ask((91, 0), &request.concat())[5..7] == [0, 0]
    }

    /// Deletes a group. Returns false if that is refused.
    pub(crate) fn delete_group(&mut self, group: &str) -> bool {
        let request = [ONE, &string(group)].concat();
        self.ask((42, 1), &request).ends_with(&[0, 0])
    }

    /// Checks that the topic has [`BATCH`] at `offset`.
    pub(crate) fn check_batch_at(&mut self, offset: u64) {
        let fetched = self.fetch(offset);
        let head = [&offset.to_be_bytes(), &BATCH[8..12]].concat();
        assert!(contains(&fetched, &head), "{fetched:?}");
        assert!(contains(&fetched, &BATCH[16..]), "{fetched:?}");
    }

    /// Sends a request without a client's name. Returns the body of the answer.
    pub(crate) fn ask(&mut self, (kind, version): (u16, u16), body: &[u8]) -> Vec<u8> {
        let head = [kind.to_be_bytes(), version.to_be_bytes(), [0, 0], [0, 7]];
        let request = [&head.concat()[..], &[0xff, 0xff], body].concat();
        let length = u32::try_from(request.len()).unwrap().to_be_bytes();
        self.stream.write_all(&length).unwrap();
        self.stream.write_all(&request).unwrap();
        let mut length = [0; 4];
        self.stream.read_exact(&mut length).unwrap();
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        self.stream.read_exact(&mut answer).unwrap();
        assert_eq!(answer[..4], [0, 0, 0, 7]);
        answer.split_off(4)
    }

    /// Sends [`BATCH`], and checks its offset.
    pub(crate) fn produce_at(&mut self, offset: u64) {
        let produced = self.produce();
        let result = [PARTITION, &[0, 0], &offset.to_be_bytes()].concat();
        assert!(contains(&produced, &result), "{produced:?}");
    }

    pub(crate) fn produce(&mut self) -> Vec<u8> {
        let length = 73_u32.to_be_bytes();
        let request = [
            &[0xff; 4],
            &TIMEOUT_MS[..],
            TOPIC,
            PARTITION,
            &length,
            BATCH,
        ];
        self.ask((0, 3), &request.concat())
    }

    pub(crate) fn fetch(&mut self, offset: u64) -> Vec<u8> {
        let from = offset.to_be_bytes();
        let bytes = 1_000_u32.to_be_bytes();
        let limits = [&TIMEOUT_MS[..], &[0, 0, 0, 1], &bytes, &[0]].concat();
        let request = [&[0xff; 4], &limits[..], TOPIC, PARTITION, &from, &bytes];
        self.ask((1, 4), &request.concat())
    }
}

impl Drop for Frontend {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn string(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).unwrap().to_be_bytes();
    [&length, text.as_bytes()].concat()
}

fn contains(answer: &[u8], part: &[u8]) -> bool {
    answer.windows(part.len()).any(|window| window == part)
}

#[test]
fn kafka_front_ends_serve_the_same_topics_and_any_may_die() {
    let cluster = Cluster::machines();
    let mut one = Frontend::start(&cluster);
    let mut other = Frontend::start(&cluster);
    // Metadata creates the topic.
    let metadata = one.client.ask((3, 1), TOPIC);
    assert!(contains(&metadata, b"127.0.0.1"), "{metadata:?}");

    one.client.produce_at(0);
    one.client.produce_at(1);

    // A change and the record that tells of it are one.
    let steps = r#"{"then": [{"put": {"key": "shoes", "value": "6"}},
        {"send": {"topic": "t", "key": "shoes", "value": "sold one"}}]}"#;
    std::fs::write(cluster.file("sale.json"), steps).unwrap();
    let file = cluster.file("milonga.toml");
    let sale = [
        "--cluster",
        &file,
        "kv",
        "txn",
        "-f",
        &cluster.file("sale.json"),
    ];
    assert!(milonga().args(sale).status().unwrap().success());

    drop(one);
    let from = 1_u64.to_be_bytes();
    let fetched = other.client.fetch(1);
    assert!(contains(&fetched, &[&from[..], &BATCH[8..12]].concat()));
    assert!(contains(&fetched, &BATCH[16..]), "{fetched:?}");
    assert!(contains(&fetched, b"shoes\x10sold one"), "{fetched:?}");
}

/// The way out of a full disk, where no front end can delete records.
#[test]
fn a_forced_trim_with_snapshots_keeps_topics_and_offsets() {
    let cluster = Cluster::machines();
    let mut front = Frontend::start(&cluster);
    front.client.create_topic();
    front.client.produce_at(0);
    let between = cluster.run(&["log", "end"]).done().out;
    front.client.produce_at(1);
    drop(front);

    let trim = |to| cluster.run(&["log", "trim", to, "--snapshots", "--force"]);
    assert_ne!(trim("1000000").code, 0);
    let trimmed = trim(between.trim()).done();

    assert_eq!(trimmed.out, format!("trimmed to {between}"));
    let mut front = Frontend::start(&cluster);
    let out_of_range = [PARTITION, &[0, 1]].concat();
    assert!(contains(&front.client.fetch(0), &out_of_range));
    assert!(contains(&front.client.fetch(1), &BATCH[16..]));
    front.client.produce_at(2);
}

/// Regression: the first front end deleted the records of an old backup, despite `--keep-all`.
#[test]
fn a_restore_removes_the_age_limits_of_topics_on_request() {
    let cluster = Cluster::machines();
    Frontend::start(&cluster).client.ask((3, 1), TOPIC);
    let backup = cluster.file("backup");
    cluster.run(&["cluster", "backup", &backup]).done();

    let has_limits = [&[][..], &["--keep-all"]].map(|flags| {
        let restored = Cluster::separate(&[&SMALL[..], &["--restore", &backup], flags].concat());
        has_age_limit(&restored)
    });

    assert_eq!(has_limits, [true, false]);
}

/// Regression: after an interruption behind the copy, the repeated command was refused, and the
/// topics kept their limits. A restore without the flag leaves them in the same state.
#[test]
fn a_repeated_restore_carries_out_its_last_steps() {
    let cluster = Cluster::machines();
    Frontend::start(&cluster).client.ask((3, 1), TOPIC);
    let backup = cluster.file("backup");
    cluster.run(&["cluster", "backup", &backup]).done();
    let restored = Cluster::separate(&[&SMALL[..], &["--restore", &backup]].concat());
    restored
        .run(&["cursor", "set", "milonga/mirror-0123abcd", "0"])
        .done();
    let servers = ["--layout", "a:1", "--sequencer", "a:2", "--chain", "a:3"];
    let repeat =
        |flag| restored.run(&[&["cluster", "restore", &backup, flag], &servers[..]].concat());

    repeat("--to=1").refused(4, &["expected blank ones"]);
    repeat("--keep-all").refused(4, &["last steps"]);

    assert!(!has_age_limit(&restored));
    restored
        .run(&["cursor", "get", "milonga/mirror-0123abcd"])
        .done();

    // Regression: a later repetition removed the limits that were set since.
    let setting = b"\0\0\0\x01\0\x0cretention.ms\0\x09604800000\0";
    let alter = [&TOPIC[..4], &[2], &TOPIC[4..], setting].concat();
    Frontend::start(&restored).client.ask((33, 1), &alter);
    repeat("--keep-all").refused(4, &["last steps"]);
    assert!(has_age_limit(&restored));
}

fn has_age_limit(dev: &Cluster) -> bool {
    // `DescribeConfigs` for all settings of the topic.
    let request = [&TOPIC[..4], &[2], &TOPIC[4..], &[0xff; 4], &[0]].concat();
    let settings = Frontend::start(dev).client.ask((32, 1), &request);
    assert!(contains(&settings, b"retention.ms"));
    contains(&settings, b"\x0cretention.ms\0\x09604800000")
}

/// Clients print the message, and know nothing else about the refusal.
#[test]
fn a_refused_topic_setting_is_named() {
    let cluster = Cluster::machines();
    let mut front = Frontend::start(&cluster);
    let shape = b"\0\0\0\x01\0\x01\0\0\0\0";
    let setting = b"\0\0\0\x01\0\x06colour\0\x03red";

    let created = front.client.ask(
        (19, 1),
        &[TOPIC, shape, setting, &TIMEOUT_MS, &[0]].concat(),
    );
    let without_settings = [TOPIC, shape, &[0; 4], &TIMEOUT_MS, &[0]].concat();
    front.client.ask((19, 1), &without_settings);
    let altered = front.client.ask(
        (33, 0),
        &[&b"\0\0\0\x01\x02\0\x01t"[..], setting, &[0]].concat(),
    );

    for answer in [created, altered] {
        assert!(
            contains(&answer, b"`colour` is not a setting"),
            "{answer:?}"
        );
    }
}

/// Regression: the topic went on with the next map of that name, and had no deletions of the old
/// keys.
#[test]
fn a_map_is_removed_only_after_its_change_feed() {
    let cluster = Cluster::machines();
    for map in ["m", "other"] {
        cluster.run(&["kv", "put", "k", "v", "--map", map]).done();
    }
    let mut front = Frontend::start(&cluster);
    create_feed(&mut front);

    cluster
        .run(&["object", "remove", "m"])
        .refused(4, &["the Kafka topic `t`"]);

    cluster.run(&["object", "remove", "other"]).done();
    front.client.ask((20, 1), &[TOPIC, &TIMEOUT_MS].concat());
    cluster.run(&["object", "remove", "m"]).done();
}

/// Regression: the only command that deleted a topic deleted all, and without a question.
#[test]
fn a_topic_is_deleted_by_its_full_name_and_a_namespace_only_by_force() {
    let cluster = Cluster::machines();
    let mut front = Frontend::start(&cluster);
    let run = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    run("object remove kafka").refused(4, &["stream delete kafka/TOPIC", "--force"]);

    for has_position in [false, true] {
        create_feed(&mut front);
        let shown = run("stream show t -o json").done().json();
        let full = shown["name"].as_str().unwrap();
        assert!(run("stream list").done().out.contains(" topic "));
        run(&format!("object remove {full}")).refused(4, &["stream delete kafka/TOPIC"]);
        run("stream delete t").refused(4, &["stream delete kafka/t`"]);
        run("stream delete kafka/t@0").refused(5, &["there is no"]);

        let name = if has_position { full } else { "kafka/t" };
        run(&format!("stream delete {name}")).done();

        run("stream delete kafka/t").refused(5, &["there is no"]);
    }
}

/// Its front ends would stop, and its open transactions would be lost.
#[test]
fn a_part_of_a_namespace_is_removed_only_with_it() {
    let cluster = Cluster::machines();
    drop(Frontend::start(&cluster));

    for action in [&["remove"][..], &["roll-back", "--to=1"]] {
        let ran = cluster.run(&[&["object"], action, &["kafka/transactions"]].concat());
        ran.refused(4, &["part of the Kafka namespace"]);
    }

    cluster
        .run(&["object", "remove", "kafka", "--force"])
        .done();
    assert!(
        !cluster
            .run(&["object", "list"])
            .done()
            .out
            .contains("kafka")
    );
}

/// Creates the topic as a change feed of the map `m`.
fn create_feed(front: &mut Frontend) {
    let feed = b"\0\0\0\x01\0\x01\0\0\0\0\0\0\0\x01\0\x0fmilonga.changes\0\x05map:m";
    front
        .client
        .ask((19, 1), &[TOPIC, feed, &TIMEOUT_MS, &[0]].concat());
}

/// Regression: `log trim` advised to move the cursor, after which the feed skipped changes without
/// notice.
#[test]
fn a_trim_tells_the_cost_of_passing_a_change_feed_or_a_mirror() {
    let cluster = Cluster::machines();
    create_feed(&mut Frontend::start(&cluster));
    let listed = cluster.run(&["cursor", "list"]).done().out;
    let (cursor, _) = listed.split_once(' ').unwrap();
    let end = cluster.run(&["log", "end"]).done().out;
    let end = end.trim();
    let says = |flags: &[&str], words: &str| {
        let said = cluster.run(&[&["log", "trim", end, "--snapshots"], flags].concat());
        assert!(said.err.contains(words), "{said:?}");
    };

    says(&[], "until that change feed has caught up");
    cluster
        .run(&["cursor", "set", cursor, end])
        .refused(4, &["belongs to a change feed"]);
    cluster
        .run(&["cursor", "set", "milonga/mirror-0123abcd", "0"])
        .done();
    says(&["--force"], &format!("also those above {end}"));
    cluster.run(&["cursor", "delete", cursor]).done();
    says(&[], "give the mirror up");
}

/// Its servers outlast a front end: a forced trim ends front ends before it has finished.
#[test]
fn a_cluster_on_this_machine_serves_clients_of_kafka_and_etcd() {
    let home = tempfile::tempdir().unwrap();
    let mut process = milonga()
        .args(["dev", "--parent", &std::process::id().to_string(), "--dir"])
        .arg(home.path().join("d"))
        .args(SMALL)
        .args(["--etcd", "127.0.0.1:0", "--kafka", "127.0.0.1:0"])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut said = BufReader::new(process.stderr.take().unwrap()).lines();
    let mut address = |of: &str| {
        let line = said.find_map(|line| line.unwrap().strip_prefix(of).map(str::to_owned));
        line.unwrap()
    };
    let etcd = address("etcd's clients are served at http://");
    let mut kafka = Frontend::at(&address("Kafka's clients are served at "), process);

    let versions = kafka.client.ask((18, 0), b"");
    assert_eq!(versions[..2], [0, 0], "{versions:?}");
    let mut etcd = TcpStream::connect(etcd).unwrap();
    let request = b"GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    etcd.write_all(request).unwrap();
    let mut answer = String::new();
    etcd.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("etcdserver"), "{answer}");

    let file = home.path().join("d/milonga.toml");
    let run = |words: &[&str]| run(&[&["--cluster", file.to_str().unwrap()], words].concat());
    let end = run(&["log", "end"]).done().out;
    let trimmed = run(&["log", "trim", end.trim(), "--snapshots"]).done();
    assert_eq!(trimmed.out, format!("trimmed to {end}"), "{}", trimmed.err);

    run(&["object", "remove", "kafka/transactions"]).refused(4, &["Kafka namespace `kafka`"]);

    // Its front end would create a new namespace. The servers are other processes, and go on.
    let dev = Pid::from_child(&kafka.process);
    kill_process(dev, Signal::STOP).unwrap();
    run(&["object", "remove", "kafka", "--force"]).done();
    run(&["object", "remove", "kafka/transactions"]).refused(5, &["there is no object"]);
    kill_process(dev, Signal::CONT).unwrap();

    let restarted = address("Kafka's clients are served at ");
    assert_eq!(Connection::open(&restarted).ask((18, 0), b"")[..2], [0, 0]);
    assert_eq!(
        kafka.client.stream.read(&mut [0]).unwrap(),
        0,
        "it is closed"
    );
    run(&["log", "append", "x"]).done();
}
