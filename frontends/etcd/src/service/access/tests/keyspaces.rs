//! Users with keyspaces of their own, at the port of the default one.

use super::*;
use crate::EtcdSnapshot;

/// `ann` and `bob` are the admins of keyspaces with their names. `ann` also has a grant for all
/// keys that names no keyspace.
async fn with_tenants() -> GuardedCluster {
    let mut guarded = GuardedCluster::new().await;
    for name in ["ann", "bob"] {
        let hash = PasswordHash::Scram(scram_hash(ScramMechanism::Sha256, b"right", vec![1], 1));
        let add = PolicyChange::AddUserIn(name.into(), vec![hash], name.into());
        change(&guarded.front, add).await;
        let all = Grant::allow(
            Operation::All,
            ResourceKind::Key,
            NamePattern::Prefix(vec![]),
        );
        let admin = PolicyChange::ChangeGrants {
            grantee: Grantee::User(name.into()),
            revoked: BTreeSet::new(),
            granted: [all.in_keyspace(name)].into(),
        };
        change(&guarded.front, admin).await;

        let login = json!({"name": name, "password": "right"});
        let answer = guarded
            .succeed("anonymous", "auth/authenticate", login)
            .await;
        guarded
            .tokens
            .insert(name, answer["token"].as_str().unwrap().to_owned());
    }
    change(
        &guarded.front,
        grant(Grantee::User("ann".into()), "", &[Read]),
    )
    .await;
    guarded
}

impl GuardedCluster {
    /// Puts the key `a` with the user's name. Returns the revision.
    async fn put_name(&self, user: &str) -> Value {
        let put = json!({"key": base64("a"), "value": base64(user)});
        self.succeed(user, "kv/put", put).await["header"]["revision"].clone()
    }

    async fn value_for(&self, user: &str) -> Value {
        let found = self
            .succeed(user, "kv/range", json!({"key": base64("a")}))
            .await;
        found["kvs"][0]["value"].clone()
    }

    async fn wait_minutes(&self, minutes: u64) {
        let clock = &self.front.replica.host().clock;
        clock.sleep(Duration::from_mins(minutes)).await;
    }
}

/// AUTH-45.
#[tokio::test(start_paused = true)]
async fn each_user_has_its_own_keys_revisions_leases_and_compaction() {
    let guarded = with_tenants().await;

    let mut revisions = vec![];
    for user in ["ann", "ann", "bob", "writer"] {
        revisions.push(guarded.put_name(user).await);
    }
    guarded
        .succeed("ann", "kv/compaction", json!({"revision": 3}))
        .await;

    assert_eq!(revisions, ["2", "3", "2", "3"]);
    for user in ["ann", "bob", "writer"] {
        assert_eq!(guarded.value_for(user).await, base64(user));
        let old = json!({"key": base64("a"), "revision": 2});
        let old = guarded.post(user, "kv/range", old).await;
        assert_eq!(error_of(&old).contains("compacted"), user == "ann");
    }
    guarded
        .succeed("ann", "lease/grant", json!({"ID": 7, "TTL": 9}))
        .await;
    let added = guarded
        .post("ann", "auth/user/add", json!({"name": "eve"}))
        .await;
    assert_eq!(error_of(&added), DENIED);
}

#[tokio::test(start_paused = true)]
async fn the_snapshot_of_a_keyspace_tells_its_admin_nothing_of_other_users() {
    let guarded = with_tenants().await;
    guarded.put_name("ann").await;

    let lines: Vec<_> = guarded
        .open("ann", "maintenance/snapshot", "{}")
        .await
        .collect()
        .await;

    let blobs = lines.into_iter().flat_map(|line| {
        let line: Value = serde_json::from_slice(&line.unwrap()).unwrap();
        BASE64_STANDARD
            .decode(line["result"]["blob"].as_str().unwrap())
            .unwrap()
    });
    let file: bytes::Bytes = blobs.collect();
    assert_eq!(EtcdSnapshot::read(&file).unwrap().keys.versions, 1);
    assert!(!file.windows(8).any(|name| name == b"stranger"));
}

#[tokio::test(start_paused = true)]
async fn a_keyspace_is_closed_once_it_has_no_calls_and_no_leases() {
    let guarded = with_tenants().await;
    let open = || guarded.front.own_keyspaces.as_ref().unwrap().count();
    guarded.put_name("ann").await;
    let create = json!({"create_request": {"key": base64("a")}});
    let watch = guarded.open("ann", "watch", create).await;
    guarded
        .succeed("bob", "lease/grant", json!({"TTL": 150}))
        .await;

    guarded.wait_minutes(2).await;
    assert_eq!(open(), 2);
    guarded.wait_minutes(2).await;
    assert_eq!(open(), 1);
    drop(watch);
    guarded.wait_minutes(2).await;

    assert_eq!(open(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_removed_keyspace_is_created_again_by_its_next_use() {
    let guarded = with_tenants().await;
    guarded.put_name("ann").await;

    guarded
        .front
        .replica
        .view()
        .objects()
        .remove("ann")
        .await
        .unwrap();
    guarded
        .front
        .replica
        .host()
        .clock
        .sleep(Duration::from_secs(5))
        .await;

    assert_eq!(guarded.value_for("ann").await, Value::Null);
}

/// AUTH-45. Otherwise its clients would go on as anonymous ones, with the keys of the port.
#[tokio::test(start_paused = true)]
async fn without_logins_a_user_with_a_keyspace_gets_no_other() {
    let guarded = with_tenants().await;
    change(&guarded.front, PolicyChange::RequireLogin(false)).await;
    let log_in = async |name: &str| {
        let login = json!({"name": name, "password": "right"});
        error_of(&guarded.post("anonymous", "auth/authenticate", login).await).to_owned()
    };

    let put = guarded
        .post("ann", "kv/put", json!({"key": base64("a")}))
        .await;

    assert_eq!(error_of(&put), BAD_TOKEN);
    assert!(log_in("ann").await.contains("require-login"));
    assert_eq!(
        log_in("writer").await,
        "etcdserver: authentication is not enabled"
    );
}
