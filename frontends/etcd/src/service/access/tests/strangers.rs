//! AUTH-26: the cost of clients without a login.

use std::convert::Infallible;

use axum::http::Version;
use futures_util::stream::pending;
use http_body_util::BodyExt;
use milonga_frontend_server::unauthenticated::{CALLS_MAX, UnauthenticatedCalls};
use miniature::Fault;
use tonic::Status;

use super::*;

const WATCH: &str = "/etcdserverpb.Watch/Watch";
const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";

fn silence() -> Body {
    Body::from_stream(pending::<Result<Vec<u8>, Infallible>>())
}

/// The error of a call whose body never comes, if it ends within so many seconds.
async fn end_of(
    it: &GuardedCluster,
    request: axum::http::request::Builder,
    seconds: u64,
) -> Option<String> {
    let ended = async {
        let (head, body) = it
            .send(request.version(Version::HTTP_2), silence())
            .await
            .into_parts();
        let body = body.collect().await.unwrap();
        match Status::from_header_map(body.trailers().unwrap_or(&head.headers)) {
            Some(status) => status.message().to_owned(),
            None => error_of(&serde_json::from_slice(&body.to_bytes()).unwrap()).to_owned(),
        }
    };
    let clock = &it.front.replica.host().clock;
    clock.within(Duration::from_secs(seconds), ended).await.ok()
}

#[tokio::test(start_paused = true)]
async fn a_stranger_is_refused_by_its_headers() {
    let it = GuardedCluster::new().await;
    for path in [
        "/etcdserverpb.KV/Put",
        "/etcdserverpb.KV/RangeStream",
        "/v3/kv/put",
        "/v3/election/observe",
    ] {
        for (sender, expected) in [("anonymous", NO_LOGIN), ("forger", BAD_TOKEN)] {
            let error = end_of(&it, it.request(sender, path), 2).await;
            assert_eq!(error.as_deref(), Some(expected), "{path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_call_of_a_stranger_lasts() {
    let it = GuardedCluster::new().await;
    for (name, json_paths) in it.front.methods().json_paths {
        for path in json_paths.into_iter().take(1).chain([format!("/{name}")]) {
            assert!(
                end_of(&it, it.request("anonymous", &path), 15)
                    .await
                    .is_some(),
                "{path}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_stranger_sends_only_small_requests() {
    let it = GuardedCluster::new().await;
    for path in ["auth/authenticate", "watch"] {
        let answer = it
            .post("anonymous", path, json!({"name": "a".repeat(20_000)}))
            .await;
        assert!(error_of(&answer).contains("send less"), "{answer}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_has_few_calls_without_a_login() {
    let it = GuardedCluster::new().await;
    let calls = UnauthenticatedCalls::default();
    let request = |sender, path| {
        it.request(sender, path)
            .version(Version::HTTP_2)
            .extension(calls.clone())
    };
    let mut held = vec![];
    for _ in 0..CALLS_MAX {
        held.push(it.send(request("anonymous", WATCH), silence()).await);
    }

    for (sender, path, expected) in [
        ("forger", WATCH, Some(BAD_TOKEN)),
        (
            "anonymous",
            AUTHENTICATE,
            Some("etcdserver: too many requests"),
        ),
        ("reader", WATCH, None),
    ] {
        assert_eq!(
            end_of(&it, request(sender, path), 1).await.as_deref(),
            expected
        );
    }
    held.pop();
    assert_eq!(
        end_of(&it, request("anonymous", AUTHENTICATE), 1).await,
        None
    );
}

#[tokio::test(start_paused = true)]
async fn a_watch_tells_a_stranger_no_revision() {
    let it = GuardedCluster::new().await;
    let progress = json!({"progress_request": {}});
    it.succeed("reader", "watch", progress.clone()).await;

    assert_eq!(
        error_of(&it.post("anonymous", "watch", progress).await),
        NO_LOGIN
    );
    let refused = it
        .post(
            "forger",
            "watch",
            json!({"create_request": {"key": base64("a")}}),
        )
        .await;
    assert!(error_of(&refused).ends_with(BAD_TOKEN));
    assert_eq!(refused["result"]["header"].get("revision"), None);
}

#[tokio::test(start_paused = true)]
async fn a_token_needs_no_log_while_logins_are_off() {
    let it = GuardedCluster::without_users().await;
    let range = json!({"key": base64("a"), "serializable": true});
    it.succeed("forger", "kv/range", range.clone()).await;

    it.cluster.rule(|_, _| Some(Fault::LoseRequest));

    it.succeed("forger", "kv/range", range).await;
}

/// The front end learns only by the read that logins are required.
#[tokio::test(start_paused = true)]
async fn a_token_counts_as_soon_as_logins_are_on() {
    for (key, expected) in [("a", ""), ("z", DENIED)] {
        let mut it = GuardedCluster::new().await;
        change(&it.front, PolicyChange::RequireLogin(false)).await;
        let other = frontend(&it.cluster).await;
        change(&other, PolicyChange::RequireLogin(true)).await;
        let user = other
            .logins
            .check_password("reader", b"right", Peer::LOCAL.address)
            .await
            .unwrap();
        it.tokens
            .insert("reader", other.logins.issue_token(&user).await.unwrap());

        let answer = it
            .post("reader", "kv/range", json!({"key": base64(key)}))
            .await;

        assert_eq!(error_of(&answer), expected);
    }
}
