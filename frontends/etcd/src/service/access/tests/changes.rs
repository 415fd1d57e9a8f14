//! Rights and keys that change at another front end, while a client is served.

use milonga_frontend_server::login::LoginOptions;
use milonga_frontend_server::login::audit::AuditEvent;
use milonga_host::sync::Mutex;

use super::*;
use crate::protocol::PutRequest;
use crate::service::access::Access::Full;
use crate::service::testing::{info, put_key};

fn watch(key: &str) -> String {
    json!({"create_request": {"key": base64(key)}}).to_string()
}

async fn put(front: &Frontend, key: &'static str, lease: i64) {
    let put = PutRequest {
        key: key.into(),
        lease,
        ..PutRequest::default()
    };
    front.keys.clone().put(Full, put).await.unwrap();
}

/// AUTH-21.
#[tokio::test(start_paused = true)]
async fn idle_streams_end_with_their_grant_or_user() {
    for (revocation, expected) in [
        (PolicyChange::RemoveRole("reader".into()), DENIED),
        (PolicyChange::RemoveUser("reader".into()), BAD_TOKEN),
    ] {
        for (path, body) in [
            ("watch", watch("a")),
            ("election/observe", json!({"name": base64("a")}).to_string()),
        ] {
            let it = GuardedCluster::new().await;
            let mut answers = it.open("reader", path, body).await;
            assert_eq!(error_of(&it.next(&mut answers).await), "");

            change(&frontend(&it.cluster).await, revocation.clone()).await;

            assert_eq!(error_of(&it.next(&mut answers).await), expected, "{path}");
            assert!(answers.next().await.is_none());
        }
    }
}

/// AUTH-21. The stream is behind, so it finds the revocation and the later event together.
#[tokio::test(start_paused = true)]
async fn a_watcher_gets_no_event_after_its_revocation_and_others_go_on() {
    let it = GuardedCluster::new().await;
    change(
        &it.front,
        grant(Grantee::User("reader".into()), "b", &[Read]),
    )
    .await;
    let mut answers = it.open("reader", "watch", watch("a") + &watch("b")).await;
    for _ in 0..2 {
        assert_eq!(it.next(&mut answers).await["result"]["created"], true);
    }
    for _ in 0..40 {
        put(&it.front, "b", 0).await;
    }

    change(&it.front, PolicyChange::RemoveRole("reader".into())).await;
    put_key(&it.front).await;
    put(&it.front, "b", 0).await;

    let mut events = 0;
    let mut reasons = String::new();
    while events < 41 {
        let answer = it.next(&mut answers).await;
        reasons += error_of(&answer);
        for event in answer["result"]["events"].as_array().into_iter().flatten() {
            assert_eq!(event["kv"]["key"], base64("b"));
            events += 1;
        }
    }
    assert!(reasons.ends_with(DENIED));
}

/// AUTH-21. The front end learns of the revocation only by serving the request.
#[tokio::test(start_paused = true)]
async fn no_answer_has_keys_from_after_a_revocation() {
    for (path, expected) in [
        ("kv/range", DENIED),
        ("kv/put", "etcdserver: request timed out"),
    ] {
        let it = GuardedCluster::new().await;
        change(
            &frontend(&it.cluster).await,
            PolicyChange::RemoveRole("writer".into()),
        )
        .await;

        let answer = it
            .post(
                "writer",
                path,
                json!({"key": base64("a/7"), "prev_kv": true}),
            )
            .await;

        assert_eq!(error_of(&answer), expected);
    }
}

/// AUTH-21.
#[tokio::test(start_paused = true)]
async fn a_waiter_that_loses_its_right_leaves_the_queue() {
    let it = GuardedCluster::new().await;
    let clock = &it.front.replica.host().clock;
    let limit = Duration::from_secs(5);
    let mut waiter = Box::pin(it.post("writer", "lock/lock", json!({"name": base64("a")})));
    clock.within(limit, &mut waiter).await.unwrap_err();

    change(
        &frontend(&it.cluster).await,
        PolicyChange::RemoveRole("writer".into()),
    )
    .await;

    assert_eq!(
        error_of(&clock.within(limit, waiter).await.unwrap()),
        DENIED
    );
    clock.sleep(limit).await;
    let queue = json!({"key": base64("a"), "range_end": base64("b")});
    assert_eq!(it.succeed("root", "kv/range", queue).await["count"], "1");
}

/// AUTH-22. The front end's copy lacks the new key when it checks the request.
#[tokio::test(start_paused = true)]
async fn a_key_that_has_just_joined_a_lease_counts() {
    for (key, expected) in [("z", DENIED), ("b", "")] {
        for path in ["lease/revoke", "lease/keepalive", "kv/put"] {
            let it = GuardedCluster::new().await;
            change(
                &it.front,
                grant(Grantee::User("writer".into()), "b", &[Write]),
            )
            .await;
            put(&frontend(&it.cluster).await, key, 7).await;
            assert_eq!(
                it.front
                    .replica
                    .view()
                    .read_stale(|it| it.created(key.as_bytes())),
                None
            );

            let answer = it
                .post(
                    "writer",
                    path,
                    json!({"ID": 7, "lease": 7, "key": base64("a")}),
                )
                .await;

            assert_eq!(error_of(&answer), expected, "{path} {key}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_token_and_a_new_grant_hold_at_once_at_another_front_end() {
    let mut it = GuardedCluster::new().await;
    let other = frontend(&it.cluster).await;
    let login = it
        .succeed(
            "anonymous",
            "auth/authenticate",
            json!({"name": "reader", "password": "right"}),
        )
        .await;
    it.tokens.insert(
        "new",
        format!("Bearer {}", login["token"].as_str().unwrap()),
    );
    let first = std::mem::replace(&mut it.front, other);

    it.succeed("new", "kv/range", json!({"key": base64("a")}))
        .await;
    change(&first, grant(Grantee::User("reader".into()), "b", &[Write])).await;
    it.succeed("new", "kv/put", json!({"key": base64("b")}))
        .await;

    for path in ["kv/put", "kv/deleterange"] {
        let answer = it
            .post("new", path, json!({"key": base64("b"), "prev_kv": true}))
            .await;
        assert_eq!(error_of(&answer), DENIED);
    }
}

#[tokio::test(start_paused = true)]
async fn a_port_that_requires_logins_counts_as_enabled_and_others_ignore_tokens() {
    let mut it = GuardedCluster::without_users().await;
    let key = json!({"key": base64("a")});
    it.succeed("forger", "kv/put", key.clone()).await;

    let options = LoginOptions {
        requires_login: true,
        ..LoginOptions::default()
    };
    let log = it.front.replica.view().log().clone();
    it.front = Frontend::open_for_port(&log, "etcd", info(), options, 1 << 20)
        .await
        .unwrap();

    assert_eq!(
        it.succeed("anonymous", "auth/status", json!({})).await["enabled"],
        true
    );
    assert_eq!(
        error_of(&it.post("anonymous", "kv/put", key).await),
        NO_LOGIN
    );
}

#[tokio::test(start_paused = true)]
async fn passwords_and_tokens_are_refused_where_others_could_read_them() {
    let it = GuardedCluster::new().await;
    let peer = Arc::new(Peer {
        may_send_secrets: false,
        ..Peer::LOCAL
    });
    for (sender, path) in [
        ("anonymous", "/v3/auth/authenticate"),
        ("root", "/v3/auth/user/get"),
    ] {
        let request = it.request(sender, path).extension(peer.clone());
        let response = it
            .send(request, r#"{"name":"root","password":"right"}"#)
            .await;

        let answer = it.next(&mut response.into_body().into_data_stream()).await;
        assert!(error_of(&answer).contains("plain text"), "{answer}");
    }
}

/// AUTH-38.
#[tokio::test(start_paused = true)]
async fn denials_are_audited_with_the_key_or_the_topic_that_lacks_a_grant() {
    let mut it = GuardedCluster::new().await;
    let events = Arc::new(Mutex::new(vec![]));
    let sink = events.clone();
    let options = LoginOptions {
        requires_login: true,
        audit: Some(Arc::new(move |event| sink.lock().push(event))),
        ..LoginOptions::default()
    };
    let log = it.front.replica.view().log().clone();
    it.front = Frontend::open_for_port(&log, "etcd", info(), options, 1 << 20)
        .await
        .unwrap();
    let put = |key| json!({"requestPut": {"key": base64(key)}});

    let range = json!({"key": base64("a"), "range_end": base64("c")});
    it.post("reader", "kv/range", range).await;
    it.post("writer", "kv/txn", json!({"success": [put("a"), put("b")]}))
        .await;
    it.post(
        "writer",
        "kv/txn",
        json!({"success": [put("milonga:send/t")]}),
    )
    .await;
    it.post("stranger", "lease/revoke", json!({"ID": 7})).await;
    it.post("stranger", "auth/user/delete", json!({"name": "root"}))
        .await;
    it.post("anonymous", "kv/put", json!({"key": base64("a")}))
        .await;
    it.succeed("writer", "lease/revoke", json!({"ID": 7})).await;

    let line = |it: &AuditEvent| {
        let [name, resource] = [&it.name, &it.resource].map(|it| it.clone().unwrap());
        format!("{name} {} {resource}", it.does)
    };
    assert_eq!(
        events.lock().iter().map(line).collect::<Vec<_>>(),
        [
            "reader read keys a..c",
            "writer write key b",
            "writer write topic t",
            "stranger write key a/7",
            "stranger alter cluster",
        ]
    );
}
