//! Data of many kinds, and the questions whose answers show that a cluster still has it.
//!
//! Nothing here expires within a century, since the files of a release are read by all later ones.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::support::fleet::Fleet;
use crate::support::{Ran, command_of};
use crate::{etcd, kafka};

pub(super) const ETCD_PORT: u16 = 7001;
pub(super) const KAFKA_PORT: u16 = 7002;

const TRANSACTION: &str = r#"{"if": [{"key": "colour", "value": "blue"}],
    "then": [{"put": {"key": "colour", "value": "sold"}}, {"put": {"key": "8", "value": "sold", "map": "orders"}}]}"#;

/// Commands, each with its standard input.
const WRITES: &[(&str, &str)] = &[
    ("log append first", ""),
    ("log append --stream events --lines -", "one\ntwo\nthree\n"),
    ("log append --stream scratch --lines -", "1\n2\n"),
    ("stream delete scratch", ""),
    ("cursor set billing 1 --stream events", ""),
    ("kv put colour red", ""),
    ("kv put size 7 --idempotency-key first", ""),
    ("kv cas colour --expect red --new blue", ""),
    ("kv put 7 blue --map orders", ""),
    ("kv txn -f - --idempotency-key order-7", TRANSACTION),
    ("kv snapshot", ""),
    ("kv put after snapshot", ""),
    ("kv delete size", ""),
    ("kv values --in-log-from 1KiB --map images", ""),
    ("lock acquire backup --owner host-1", ""),
    ("user add shop --password-stdin", "not a secret"),
    ("user grant shop write --topic shop-* --key /shop/*", ""),
];

const READS: &[&str] = &[
    "log read 0.. --stream events",
    "kv export",
    "kv export --map orders",
    "kv export --map images",
    "cursor get billing",
    "user list",
];

const SALE: &str = r#"{"idempotency_key": "sale-1", "then": [
    {"put": {"key": "stock", "value": "6"}},
    {"send": {"topic": "sales", "key": "shoes", "value": "sold"}},
    {"commit": {"group": "billing", "topic": "sales", "partition": 0, "offset": 1}}]}"#;

/// As [`WRITES`], for what needs feature level 2.
const LEVEL_2_WRITES: &[(&str, &str)] = &[
    ("topic create sales --set retention.ms=-1", ""),
    ("txn -f -", SALE),
    ("cluster set max-txn-ops=200", ""),
    ("user limit shop stored-bytes=1GiB", ""),
];

const LEVEL_2_READS: &[&str] = &[
    "topic consume sales",
    "group show billing",
    "cluster settings",
    "user usage shop",
];

/// A request that changes nothing.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Question {
    Command(String),
    EtcdRange(Value),
    /// A range of large values. The answer has a checksum in the place of each.
    EtcdChecksums(Value),
}

pub(super) type Answers = Vec<(Question, Value)>;

/// A client of one machine. Its commands are those of the fleet's present program.
pub(super) struct SampleClient<'a> {
    pub(super) fleet: &'a Fleet,
    pub(super) machine: usize,
}

impl SampleClient<'_> {
    /// Gives an empty cluster keys that only a snapshot of several parts has, and returns the
    /// answers that it then gives.
    pub(super) fn write_snapshot(&self) -> Answers {
        for number in 100..130 {
            let numbers: Vec<u32> = (0..800).map(|index| number * 1_000 + index).collect();
            let [key, value] = [format!("large/{number}"), format!("{numbers:?}")]
                .map(|text| BASE64_STANDARD.encode(text));
            self.etcd("kv/put", &json!({"key": key, "value": value}));
        }
        let end = self.run("log end", "").out;
        self.run(&format!("log trim {} --snapshots", end.trim()), "");

        let [key, range_end] = ["large/", "large0"].map(|text| BASE64_STANDARD.encode(text));
        let large = Question::EtcdChecksums(json!({"key": key, "range_end": range_end}));
        self.answer([large].into_iter())
    }

    /// Adds data of many kinds, and returns the answers that the cluster then gives.
    pub(super) fn write(&self) -> Answers {
        for (command, input) in WRITES {
            self.run(command, input);
        }
        self.run(&format!("kv put large {:x<2000} --map images", ""), "");
        let lease = self.run("kv lease grant --ttl 36500d", "").out;
        self.run(&format!("kv put worker here --lease {}", lease.trim()), "");
        self.etcd("lease/grant", &json!({"ID": 7, "TTL": 3_200_000_000_u64}));
        let first = self.etcd("kv/put", &json!({"key": "a2V5", "value": "b2xk"}));
        self.etcd(
            "kv/put",
            &json!({"key": "a2V5", "value": "bmV3", "lease": 7}),
        );
        self.kafka().create_topic();
        self.kafka().produce_at(0);

        let commands = READS.iter().map(|it| Question::Command((*it).to_owned()));
        let ranges = [&json!(0), &first["header"]["revision"]]
            .map(|revision| Question::EtcdRange(json!({"key": "a2V5", "revision": revision})));
        self.answer(commands.chain(ranges))
    }

    /// Adds to [`Self::write`] what only a cluster of the newest feature level stores.
    pub(super) fn write_newest(&self) -> Answers {
        for (command, input) in LEVEL_2_WRITES {
            self.run(command, input);
        }

        let commands = LEVEL_2_READS.iter();
        let commands = commands.map(|it| Question::Command((*it).to_owned()));
        let stock = Question::EtcdRange(json!({"key": "c3RvY2s="}));
        self.answer(commands.chain([stock]))
    }

    fn answer(&self, questions: impl Iterator<Item = Question>) -> Answers {
        let answered = questions.map(|question| {
            let answer = self.ask(&question);
            assert!(answer.get(0).is_some(), "{question:?} finds nothing");
            (question, answer)
        });
        answered.collect()
    }

    /// Checks that the cluster has all that [`Self::write`] gave it.
    pub(super) fn check(&self, answers: &Answers) {
        for (question, before) in answers {
            let mut now = self.ask(question);
            // A new setting is a new line at the end.
            if matches!(question, Question::Command(command) if command == "cluster settings") {
                let known = before.as_array().unwrap().len();
                now.as_array_mut().unwrap().truncate(known);
            }
            assert!(extends(&now, before), "{question:?}: {now}, not {before}");
        }
        self.kafka().check_batch_at(0);
    }

    /// Runs a command that must succeed.
    pub(super) fn run(&self, command: &str, input: &str) -> Ran {
        let file = self.fleet.path("input");
        std::fs::write(&file, input).unwrap();
        let output = command_of(&self.fleet.program)
            .arg("--cluster")
            .arg(self.fleet.dir(self.machine).join("milonga.toml"))
            .args(["--deadline", "60s"])
            .args(command.split(' '))
            .stdin(std::fs::File::open(file).unwrap())
            .output();
        Ran::from(output.unwrap()).done()
    }

    /// Calls a method of etcd's API that must succeed.
    pub(super) fn etcd(&self, method: &str, request: &Value) -> Value {
        let address = self.fleet.port(self.machine, ETCD_PORT);
        let answer = etcd::ask(&address, &format!("/v3/{method}"), request);
        assert!(answer["header"].is_object(), "{method}: {answer}");
        answer
    }

    pub(super) fn kafka(&self) -> kafka::Connection {
        kafka::Connection::open(&self.fleet.port(self.machine, KAFKA_PORT))
    }

    fn ask(&self, question: &Question) -> Value {
        match question {
            Question::Command(command) => {
                let mut lines = self.run(&format!("{command} -o json"), "").lines();
                for line in lines.iter_mut().filter_map(Value::as_object_mut) {
                    // A restored cluster has terms of its own.
                    line.remove("term");
                    // A fair share depends on the size of the disk.
                    if line.get("rule") == Some(&json!("fair")) {
                        line.remove("allowed");
                    }
                }
                lines.into()
            }
            Question::EtcdRange(request) => self.etcd("kv/range", request)["kvs"].take(),
            Question::EtcdChecksums(request) => {
                let mut keys = self.etcd("kv/range", request)["kvs"].take();
                for key in keys.as_array_mut().into_iter().flatten() {
                    let value = key["value"].as_str().unwrap_or_default();
                    key["value"] = crc32fast::hash(value.as_bytes()).into();
                }
                keys
            }
        }
    }
}

/// True if `now` differs from `before` at most by additional keys, as the promise allows.
fn extends(now: &Value, before: &Value) -> bool {
    match (now, before) {
        (Value::Object(now), Value::Object(before)) => before
            .iter()
            .all(|(key, before)| now.get(key).is_some_and(|now| extends(now, before))),
        (Value::Array(now), Value::Array(before)) => {
            now.len() == before.len() && now.iter().zip(before).all(|it| extends(it.0, it.1))
        }
        _ => now == before,
    }
}

#[test]
fn an_answer_may_gain_keys_and_change_in_no_other_way() {
    let before = json!([{"key": 1}]);
    assert!(extends(&json!([{"key": 1, "new": 2}]), &before));
    for now in [json!([]), json!([{}]), json!([{"key": "1"}])] {
        assert!(!extends(&now, &before), "{now}");
    }
}
