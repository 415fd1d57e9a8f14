//! One suite of transactions, which has the same outcomes through every interface.

use base64::Engine;
use base64::prelude::BASE64_STANDARD as BASE64;
use milonga_store::{GroupPartition, Store, StoreTransaction, TopicRecord};
use serde_json::{Value, json};

use crate::etcd::ask;
use crate::support::fleet::Fleet;
use crate::support::load::connect;

#[derive(Clone, Copy)]
enum Step {
    Put(&'static str),
    Delete,
    Send,
    Commit(i64),
}

/// If `key` has `value`, or is absent without one, it runs the `steps`. Otherwise it gets the key.
/// Its key, its topic and its group are all called `name`.
struct Case<'a> {
    name: &'a str,
    key: &'a str,
    value: Option<&'static str>,
    steps: &'a [Step],
}

/// Nothing if the steps have run, or else the values that the `get` has found.
type Found = Option<Vec<String>>;

fn offset_key(name: &str) -> String {
    format!("milonga:offset/{name}/0/{name}")
}

impl Case<'_> {
    fn to_json(&self) -> Value {
        let (name, key) = (self.name, self.key);
        let condition = match self.value {
            Some(value) => json!({"key": key, "value": value}),
            None => json!({"key": key, "absent": true}),
        };
        let steps = self.steps.iter().map(|step| match step {
            Step::Put(value) => json!({"put": {"key": name, "value": value}}),
            Step::Delete => json!({"delete": {"key": name}}),
            Step::Send => json!({"send": {"topic": name, "key": "k", "value": "v"}}),
            Step::Commit(offset) => {
                json!({"commit": {"group": name, "topic": name, "partition": 0, "offset": offset}})
            }
        });
        let steps: Vec<_> = steps.collect();
        json!({"if": [condition], "then": steps, "else": [{"get": {"key": key}}]})
    }

    fn run_in_etcd(&self, address: &str) -> Found {
        let (name, key) = (self.name, BASE64.encode(self.key));
        let compare = match self.value {
            Some(value) => json!({"key": key, "target": "VALUE", "value": BASE64.encode(value)}),
            None => json!({"key": key, "target": "CREATE", "create_revision": 0}),
        };
        let put = |key: &str, value: &str| {
            let (key, value) = (BASE64.encode(key), BASE64.encode(value));
            json!({"request_put": {"key": key, "value": value}})
        };
        let steps = self.steps.iter().map(|step| match step {
            Step::Put(value) => put(name, value),
            Step::Delete => json!({"request_delete_range": {"key": BASE64.encode(name)}}),
            Step::Send => put(&format!("milonga:send/{name}/k"), "v"),
            Step::Commit(offset) => put(&offset_key(name), &offset.to_string()),
        });
        let (steps, get): (Vec<_>, _) = (steps.collect(), json!({"request_range": {"key": key}}));
        let request = json!({"compare": [compare], "success": steps, "failure": [get]});

        let answer = ask(address, "/v3/kv/txn", &request);
        assert!(answer["header"].is_object(), "{answer}");
        let found = answer["responses"][0]["response_range"]["kvs"].as_array();
        let values = found.into_iter().flatten().map(|pair| {
            let value = BASE64.decode(pair["value"].as_str().unwrap());
            String::from_utf8(value.unwrap()).unwrap()
        });
        (answer["succeeded"] != true).then(|| values.collect())
    }

    async fn run_in_rust(&self, store: &Store) -> Found {
        let (name, key) = (self.name.to_owned(), self.key.to_owned());
        let guarded = match self.value {
            Some(value) => StoreTransaction::new().if_value(key.clone(), value),
            None => StoreTransaction::new().if_revision(key.clone(), 0),
        };
        let whole = self.steps.iter().fold(guarded, |all, step| match *step {
            Step::Put(value) => all.put(name.clone(), value),
            Step::Delete => all.delete(name.clone()),
            Step::Send => all.send(&name, TopicRecord::new("k", "v")),
            Step::Commit(offset) => {
                all.commit_offset(&GroupPartition::new(&name, &name, 0), offset)
            }
        });

        let whole = whole.otherwise(StoreTransaction::new().get(key));
        let outcome = store.transact(&whole).await.unwrap();
        let values = outcome.keys().unwrap().into_iter();
        let values = values.map(|pair| String::from_utf8(pair.value.to_vec()).unwrap());
        (!outcome.succeeded).then(|| values.collect())
    }
}

fn found_in_json(answer: &Value) -> Found {
    let keys = answer["keys"].as_array().unwrap().iter();
    let values = keys.map(|pair| pair["value"].as_str().unwrap().to_owned());
    (answer["succeeded"] == false).then(|| values.collect())
}

/// Regression: only etcd's clients saw the key of an offset, so no other's fence held.
#[tokio::test]
async fn a_step_means_the_same_through_every_interface() {
    use Step::{Commit, Delete, Put, Send};
    let mut fleet = Fleet::new();
    let (etcd, file) = (fleet.port(1, 2379), fleet.path("transaction.json"));
    fleet.start(1, &["--new-cluster", "--etcd", &etcd]);
    let store = Store::new(&connect(&fleet.dir(1).join("milonga.toml")));

    for name in ["etcd", "http", "command", "rust"] {
        fleet.run(1, &["topic", "create", name]).done();
        let offset = &*offset_key(name);
        let suite: [(_, _, &[Step], Option<&[&str]>); _] = [
            (offset, Some("5"), &[Send], Some(&[])),
            (offset, None, &[Put("a"), Send, Commit(5)], None),
            (offset, None, &[Put("b"), Send, Commit(5)], Some(&["5"])),
            (offset, Some("5"), &[Send, Commit(6)], None),
            (offset, Some("5"), &[Send, Commit(6)], Some(&["6"])),
            (name, None, &[Send], Some(&["a"])),
            (name, Some("a"), &[Delete], None),
            (name, Some("a"), &[Send], Some(&[])),
        ];

        for (number, (key, value, steps, expected)) in suite.into_iter().enumerate() {
            let case = Case {
                name,
                key,
                value,
                steps,
            };
            let found = match name {
                "etcd" => case.run_in_etcd(&etcd),
                "http" => found_in_json(&ask(&etcd, "/v1/txn", &case.to_json())),
                "command" => {
                    std::fs::write(&file, case.to_json().to_string()).unwrap();
                    found_in_json(&fleet.run(1, &["txn", "-f", &file, "-o", "json"]).json())
                }
                _ => case.run_in_rust(&store).await,
            };
            assert_eq!(json!(found), json!(expected), "{name}, {number}");
        }
        assert_eq!(store.read(name, 0, 0).await.unwrap().len(), 2, "{name}");
    }
}
