//! Users in the snapshots that are sent and imported.

use bytes::Bytes;
use milonga_store::keys::keyspace::Keyspace;

use super::*;
use crate::EtcdSnapshot;

/// Also has `ann`, with a hash of bcrypt and a grant of her own.
async fn source() -> GuardedCluster {
    let it = GuardedCluster::new().await;
    it.succeed(
        "root",
        "auth/user/add",
        json!({"name": "ann", "password": "hers"}),
    )
    .await;
    change(&it.front, grant(Grantee::User("ann".into()), "a", &[Read])).await;
    it
}

async fn save(it: &GuardedCluster, sender: &str) -> Bytes {
    let lines = it.open(sender, "maintenance/snapshot", "{}").await;
    let blobs = lines.map(|line| {
        let line: Value = serde_json::from_slice(&line.unwrap()).unwrap();
        BASE64_STANDARD
            .decode(line["result"]["blob"].as_str().unwrap())
            .unwrap()
    });
    blobs.concat().await.into()
}

/// AUTH-23.
#[tokio::test(start_paused = true)]
async fn only_an_admin_gets_hashes() {
    let it = source().await;
    for (sender, expected) in [("root", true), ("trusted member", false)] {
        let file = save(&it, sender).await;
        assert_eq!(file.windows(7).any(|it| it == b"$2a$10$"), expected);
    }
}

/// AUTH-24. The first attempt is given up once its users are in the log.
#[tokio::test(start_paused = true)]
async fn imported_users_protect_the_keys_from_the_start_at_every_front_end() {
    let file = save(&source().await, "root").await;
    let mut it = GuardedCluster::without_users().await;
    let importer = frontend(&it.cluster).await;
    let import = || importer.import(EtcdSnapshot::read(&file).unwrap());

    importer
        .replica
        .host()
        .clock
        .within(Duration::from_secs(1), import())
        .await
        .unwrap_err();
    assert!(importer.logins.policy().await.unwrap().requires_login());
    assert_eq!(
        importer
            .replica
            .read(milonga_store::keys::keyspace::Keyspace::bytes)
            .await,
        Ok(0)
    );
    import().await.unwrap();

    let key = json!({"key": base64("a/7")});
    assert_eq!(
        error_of(&it.post("anonymous", "kv/deleterange", key.clone()).await),
        NO_LOGIN
    );
    let login = it
        .succeed(
            "anonymous",
            "auth/authenticate",
            json!({"name": "ann", "password": "hers"}),
        )
        .await;
    it.tokens
        .insert("ann", login["token"].as_str().unwrap().to_owned());
    assert_eq!(
        it.succeed("ann", "kv/range", key.clone()).await["count"],
        "1"
    );
    assert_eq!(error_of(&it.post("ann", "kv/put", key).await), DENIED);
}

/// AUTH-25.
#[tokio::test(start_paused = true)]
async fn an_import_that_meets_other_users_or_keys_changes_nothing() {
    let file = save(&source().await, "root").await;
    let with_user = GuardedCluster::without_users().await;
    change(&with_user.front, PolicyChange::EnsureUser("ann".into())).await;
    let with_key = GuardedCluster::without_users().await;
    with_key
        .succeed("anonymous", "kv/put", json!({"key": base64("a")}))
        .await;

    for (front, reason) in [
        (&with_user.front, "another user `ann`"),
        (&with_key.front, "keys already"),
    ] {
        let before = front.logins.policy().await.unwrap();
        let refused = front
            .import(EtcdSnapshot::read(&file).unwrap())
            .await
            .unwrap_err();

        assert!(refused.to_string().contains(reason), "{refused}");
        assert_eq!(front.logins.policy().await.unwrap(), before);
        assert_eq!(front.replica.read(Keyspace::is_ready).await, Ok(true));
    }
    let mut keys = EtcdSnapshot::read(&file).unwrap();
    keys.remove_users();
    with_user.front.import(keys).await.unwrap();
}

/// AUTH-25. An admin adds users for further applications while it prepares the move.
#[tokio::test(start_paused = true)]
async fn an_import_adds_its_users_to_those_with_other_names() {
    let file = save(&source().await, "root").await;
    let target = GuardedCluster::without_users().await;
    change(&target.front, PolicyChange::EnsureUser("shop".into())).await;

    let snapshot = EtcdSnapshot::read(&file).unwrap();
    target.front.import(snapshot).await.unwrap();

    let policy = target.front.logins.policy().await.unwrap();
    for name in ["ann", "root", "shop"] {
        assert!(policy.users().contains_key(name), "{name}");
    }
}
