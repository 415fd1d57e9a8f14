//! A Rust program beside the front ends of a machine.

use milonga_store::{EtcdError, KeyError, Store, TopicRecord};
use serde_json::json;

use crate::etcd::ask;
use crate::kafka::Connection;
use crate::support::fleet::Fleet;
use crate::support::load::connect;

#[tokio::test]
async fn a_program_shares_keys_and_topics_with_the_clients_of_front_ends() {
    let mut fleet = Fleet::new();
    let (etcd, kafka) = (fleet.port(1, 2379), fleet.port(1, 9092));
    fleet.start(1, &["--new-cluster", "--etcd", &etcd, "--kafka", &kafka]);
    let store = Store::new(&connect(&fleet.dir(1).join("milonga.toml")));
    let keys = store.keys().await.unwrap();
    let served = || ask(&etcd, "/v3/kv/range", &json!({"key": "YQ=="}))["kvs"][0]["value"].clone();

    assert_eq!(keys.put("a", "1").await.unwrap(), 2);
    assert_eq!(served(), "MQ==");
    ask(
        &etcd,
        "/v3/kv/put",
        &json!({"key": "YQ==", "value": "Mg=="}),
    );
    assert_eq!(keys.get("a").await.unwrap().unwrap().value, "2");
    assert_eq!(keys.delete("a").await.unwrap(), 4);
    assert!(served().is_null());
    assert!(matches!(
        keys.put("", "1").await,
        Err(KeyError::Refused(EtcdError::EmptyKey))
    ));

    let mut producer = Connection::open(&kafka);
    producer.create_topic();
    let topic = store.topic("t").await.unwrap().unwrap();
    let record = TopicRecord::new("a", "sold");
    store
        .objects()
        .transact(|txn| topic.send(txn, &record))
        .await
        .unwrap();
    producer.produce_at(1);
}
