//! AUTH-27, TXN-4: the keys below `milonga:`.

use milonga_objects::users::ByteRates;
use milonga_store::keys::keyspace::KeyspaceUpdate;
use milonga_store::topics::catalog::{Catalog, CatalogUpdate};

use super::*;
use crate::protocol::{Operation as KeyOperation, TxnRequest};

const OFFSET: &str = "milonga:offset/t/0/g";

impl GuardedCluster {
    /// Has the topic `t`, to which `stranger` may write.
    pub(super) async fn with_topic() -> Self {
        let it = Self::new().await;
        let catalog = it
            .front
            .replica
            .view()
            .objects()
            .open::<Catalog>("kafka")
            .await
            .unwrap();
        let create = CatalogUpdate::CreateTopic {
            name: "t".into(),
            partitions: 1,
            settings: BTreeMap::new(),
        };
        catalog.update(&create).await.unwrap().1.unwrap();
        it.allow(Write, ResourceKind::Topic, "t").await;
        it
    }

    async fn allow(&self, operation: Operation, kind: ResourceKind, name: &str) {
        let grant = PolicyChange::ChangeGrants {
            grantee: Grantee::User("stranger".into()),
            revoked: BTreeSet::new(),
            granted: [Grant::allow(
                operation,
                kind,
                NamePattern::Name(name.into()),
            )]
            .into(),
        };
        change(&self.front, grant).await;
    }

    pub(super) async fn error(&self, sender: &str, path: &str, body: Value) -> String {
        error_of(&self.post(sender, path, body).await).to_owned()
    }
}

fn pair(key: &str, value: &str) -> Value {
    json!({"key": base64(key), "value": base64(value)})
}

fn put(key: &str, value: &str) -> Value {
    json!({"request_put": pair(key, value)})
}

#[tokio::test(start_paused = true)]
async fn each_part_needs_its_grant_in_any_branch_and_the_refusal_names_it() {
    let it = GuardedCluster::with_topic().await;
    let request = json!({
        "compare": [{"key": base64("c")}],
        "success": [put("milonga:send/t", ""), put("p", "")],
        "failure": [{"request_txn": {"success": [put(OFFSET, "1")]}}],
    });

    for (operation, kind, name, missing) in [
        (Read, ResourceKind::Key, "c", "read the key `c`"),
        (Write, ResourceKind::Key, "p", "write the key `p`"),
        (Read, ResourceKind::Group, "g", "read the group `g`"),
        (Read, ResourceKind::Topic, "t", "read the topic `t`"),
    ] {
        let error = it.error("stranger", "kv/txn", request.clone()).await;
        assert!(
            error.starts_with(DENIED) && error.contains(missing),
            "{error}"
        );
        it.allow(operation, kind, name).await;
    }
    it.succeed("stranger", "kv/txn", request).await;

    let foreign_lease = json!({"request_put": {"key": base64("z"), "lease": 7}});
    let leased = json!({"success": [put("milonga:send/t", ""), foreign_lease]});
    assert_eq!(it.error("stranger", "kv/txn", leased).await, DENIED);
    assert!(
        it.error("writer", "kv/put", pair("milonga:send/t", ""))
            .await
            .contains("write the topic `t`")
    );
    assert!(
        it.error("writer", "kv/range", json!({"key": base64(OFFSET)}))
            .await
            .starts_with(DENIED)
    );
}

#[tokio::test(start_paused = true)]
async fn an_offset_reads_and_compares_like_a_key_and_is_in_no_listing() {
    let it = GuardedCluster::with_topic().await;
    let get = async |end: &str| {
        it.succeed(
            "root",
            "kv/range",
            json!({"key": base64(OFFSET), "range_end": base64(end)}),
        )
        .await["kvs"][0]
            .clone()
    };
    let commit_if = async |mut compare: Value, offset| {
        compare["key"] = base64(OFFSET).into();
        let request = json!({"compare": [compare], "success": [put(OFFSET, offset)]});
        it.succeed("root", "kv/txn", request).await["succeeded"] == true
    };
    assert_eq!(get("").await, Value::Null);

    for (compare, offset) in [
        (json!({"target": "CREATE", "create_revision": 0}), "0"),
        (json!({"target": "MOD", "mod_revision": 1}), "9"),
        (
            json!({"target": "VALUE", "result": "LESS", "value": base64("10")}),
            "10",
        ),
    ] {
        assert!(commit_if(compare.clone(), offset).await, "{compare}");
        assert!(!commit_if(compare, "99").await);
    }

    assert_eq!(get("").await["value"], base64("10"));
    assert_eq!(get("\0").await, Value::Null);
}

#[tokio::test(start_paused = true)]
async fn stored_keys_below_the_prefix_keep_their_meaning_and_their_protection() {
    let it = GuardedCluster::with_topic().await;
    let old = KeyOperation::write(OFFSET.into(), Some("old".into()));
    let old = TxnRequest {
        success: vec![old.into()],
        ..TxnRequest::default()
    };
    it.front
        .replica
        .update(&KeyspaceUpdate::Txn(old))
        .await
        .unwrap();
    let (stored, send) = (json!({"key": base64(OFFSET)}), pair("milonga:send/t", ""));

    assert_eq!(
        it.succeed("root", "kv/range", stored.clone()).await["kvs"][0]["value"],
        base64("old")
    );
    assert_eq!(
        it.error("stranger", "kv/range", stored.clone()).await,
        DENIED
    );

    // The stranger may write the topic, and no key.
    it.succeed("stranger", "kv/put", send.clone()).await;
    let sent = json!({"key": base64("milonga:send/t")});
    assert_eq!(
        it.succeed("root", "kv/range", sent).await["kvs"],
        json!(null)
    );
    it.succeed("root", "kv/deleterange", stored).await;
    it.succeed("stranger", "kv/put", send).await;
}

#[tokio::test(start_paused = true)]
async fn records_count_for_the_write_rate_of_their_user() {
    let it = GuardedCluster::with_topic().await;
    let rates = ByteRates {
        write: Some(100),
        read: None,
    };
    change(
        &it.front,
        PolicyChange::SetRates(Some("stranger".into()), rates),
    )
    .await;
    let send = pair("milonga:send/t", &"x".repeat(1_000));

    it.succeed("stranger", "kv/put", send.clone()).await;

    assert_eq!(
        it.error("stranger", "kv/put", send.clone()).await,
        "etcdserver: too many requests"
    );
    it.succeed("root", "kv/put", send).await;
}
