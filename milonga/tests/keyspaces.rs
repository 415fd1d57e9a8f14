//! Keyspaces that exceed their memory, and those of users, on real machines.

use base64::prelude::{BASE64_STANDARD, Engine};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::etcd::{Frontend, ask};
use crate::support::Cluster;
use crate::support::fleet::Fleet;

/// Together they fill more than a layer in memory.
const VALUES: u8 = 36;

fn large_put(number: u8) -> Value {
    let value = BASE64_STANDARD.encode([number; 3]).repeat(350_000);
    json!({"key": BASE64_STANDARD.encode([b'k', number]), "value": value})
}

#[test]
fn keys_outlast_a_kill_and_the_loss_of_the_cache() {
    let mut fleet = Fleet::new();
    let etcd = fleet.port(1, 2379);
    fleet.start(1, &["--new-cluster", "--etcd", &etcd]);
    for number in 0..VALUES {
        assert!(ask(&etcd, "/v3/kv/put", &large_put(number))["header"].is_object());
    }
    let cache = fleet.dir(1).join("cache");
    assert_eq!(std::fs::read_dir(&cache).unwrap().count(), 1);

    for loses_cache in [false, true] {
        fleet.stop(1, Signal::KILL);
        if loses_cache {
            std::fs::remove_dir_all(&cache).unwrap();
        }
        fleet.start(1, &["--etcd", &etcd]);

        for put in [0, VALUES - 1].map(large_put) {
            let found = ask(&etcd, "/v3/kv/range", &json!({"key": put["key"]}));
            assert!(found["kvs"][0]["value"] == put["value"]);
        }
    }
}

/// AUTH-44, AUTH-45.
#[test]
fn users_with_keyspaces_share_a_port_and_no_key() {
    let cluster = Cluster::machines();
    let command = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    let front = Frontend::start_with(&cluster.file("milonga.toml"), &["--require-login"]);
    command("kv --map taken put a b").done();
    command("user add eve --no-password --keyspace taken").refused(4, &["map"]);
    for name in ["ann", "bob"] {
        let add = ["user", "add", name, "--keyspace", name, "--password-stdin"];
        cluster.feed(&add, b"right").done();
    }
    command("user grant ann admin --keyspace ann").done();
    command("user grant bob write --key *").done();
    let call = |name: &str, path: &str, request: Value| {
        let login = json!({"name": name, "password": "right"});
        let token = ask(&front.address, "/v3/auth/authenticate", &login)["token"].clone();
        let head = format!(
            "POST /v3/{path} HTTP/1.0\r\nAuthorization: {}",
            token.as_str().unwrap()
        );
        std::io::read_to_string(front.send(&head, &request.to_string())).unwrap()
    };

    call("ann", "kv/put", json!({"key": "YQ==", "value": "YW5u"}));

    let found = ["ann", "bob"].map(|name| call(name, "kv/range", json!({"key": "YQ=="})));
    assert_eq!(
        found.each_ref().map(|answer| answer.contains("YW5u")),
        [true, false]
    );
    assert!(found[1].contains("200 OK"), "{}", found[1]);
    let compacted = ["ann", "bob"].map(|name| call(name, "kv/compaction", json!({"revision": 1})));
    assert_eq!(
        compacted.map(|answer| answer.contains("denied")),
        [false, true]
    );
    let listed = &command("user list -o json").lines()[0];
    assert_eq!(
        [&listed["keyspace"], &listed["grants"][0]["keyspace"]],
        ["ann"; 2]
    );
    command("user revoke ann admin --keyspace ann").done();
}
