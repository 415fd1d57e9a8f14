//! Answers that were seen at etcd 3.7.4, and in which its earlier versions may differ.

use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::Request;
use futures_util::stream::{StreamExt, iter};
use miniature::{Cluster, Fault};
use serde_json::{Value, json};
use tower::Service;

use super::access::Access::Full;
use super::testing::serve_watches;
use super::testing::{frontend, put_key};
use crate::Frontend;
use crate::protocol::{
    EmptyRequest, WatchCancelRequest, WatchCommand, WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::state::watchers::tests::watch;

async fn send(front: &Frontend, request: Request) -> (u16, String) {
    let response = front.routes(Router::new()).call(request).await.unwrap();
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    (status, String::from_utf8(body.into()).unwrap())
}

async fn get(front: &Frontend, path: &str) -> (u16, String) {
    send(front, Request::get(path).body(Body::empty()).unwrap()).await
}

async fn post(front: &Frontend, path: &str, body: Value) -> Value {
    let request = Request::post(format!("/v3/{path}")).body(Body::from(body.to_string()));
    serde_json::from_str(&send(front, request.unwrap()).await.1).unwrap()
}

/// The first `N` responses to these requests on one stream.
async fn watch_responses<const N: usize>(
    front: &Frontend,
    requests: Vec<WatchCommand>,
) -> [WatchResponse; N] {
    let requests = iter(requests).map(|it| Ok(WatchRequest { request: Some(it) }));
    let answers = serve_watches(front.replica.clone(), Full, requests.boxed());
    let answers = answers.take(N).map(Result::unwrap).collect::<Vec<_>>();
    let clock = &front.replica.host().clock;
    let answers = clock.within(Duration::from_secs(60), answers).await;
    answers.unwrap().try_into().unwrap()
}

/// With `RejectOldCluster`, the client for Go 3.7 refuses versions before 3.6.
#[tokio::test(start_paused = true)]
async fn versions_and_the_quota_are_reported_as_by_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;

    let status = post(&front, "maintenance/status", json!({})).await;
    let version: Value = serde_json::from_str(&get(&front, "/version").await.1).unwrap();
    let mut snapshot = front.snapshots.clone().snapshot(Full, iter([]).boxed());

    assert_eq!(status["version"], "3.7.4");
    assert_eq!(status["storageVersion"], "3.7.0");
    assert_eq!(status["dbSizeQuota"], "2147483648");
    assert_eq!(status["downgradeInfo"], json!({}));
    let expected = json!({"etcdserver": "3.7.4", "etcdcluster": "3.7.0", "storage": "3.7.0"});
    assert_eq!(version, expected);
    assert_eq!(snapshot.next().await.unwrap().unwrap().version, "3.7.0");
}

#[tokio::test(start_paused = true)]
async fn a_hash_names_its_revision_as_in_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
    put_key(&front).await;
    put_key(&front).await;
    for (asked, expected) in [(2, "2"), (0, "3")] {
        let hash = post(&front, "maintenance/hashkv", json!({"revision": asked})).await;
        assert_eq!(hash["hash_revision"], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn authentication_is_off_at_revision_1_as_in_a_new_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
    let status = post(&front, "auth/status", json!({})).await;
    assert_eq!(status["authRevision"], "1");
    assert_eq!(status.get("enabled"), None);
}

#[tokio::test(start_paused = true)]
async fn of_several_errors_the_same_is_named_as_by_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
    let put = json!({"request_put": {"key": "YQ==", "lease": 9, "ignore_value": true}});
    let range = json!({"request_range": {"key": "YQ==", "revision": 9}});
    for (operations, expected) in [
        (json!([put, range]), "requested lease not found"),
        (json!([range, put]), "is a future revision"),
    ] {
        let answer = post(&front, "kv/txn", json!({"success": operations})).await;
        let message = answer["message"].as_str().unwrap();
        assert!(message.ends_with(expected), "{message}");
    }
}

/// Kubernetes' storage test `WatchFromZero` depends on it.
#[tokio::test(start_paused = true)]
async fn a_new_watch_gets_no_previous_value_at_the_compacted_revision_as_in_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
    for _ in 2..=4 {
        put_key(&front).await;
    }
    post(&front, "kv/compaction", json!({"revision": 3})).await;
    let request = WatchCommand::Create(WatchCreateRequest {
        prev_kv: true,
        ..watch("a", 3)
    });

    let [_, at, after] = watch_responses(&front, vec![request]).await;

    assert_eq!(at.events[0].prev_kv, None);
    assert_eq!(after.events[0].prev_kv, at.events[0].kv);
}

/// Regression: it got the whole history.
#[tokio::test(start_paused = true)]
async fn a_watch_from_a_negative_revision_is_refused_as_by_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
    put_key(&front).await;
    let named = WatchCreateRequest {
        watch_id: 7,
        ..watch("a", -1)
    };
    let requests = [named, watch("a", -1), watch("a", 0)].map(WatchCommand::Create);

    let [named, unnamed, next] = watch_responses(&front, requests.into()).await;

    let expected = WatchResponse {
        header: Some(front.replica.header(2)),
        watch_id: -1,
        created: true,
        canceled: true,
        cancel_reason: "etcdserver: mvcc: required revision has been compacted".to_owned(),
        ..WatchResponse::default()
    };
    assert_eq!([&named, &unnamed], [&expected; 2]);
    assert_eq!((next.watch_id, next.canceled), (0, false));
}

#[tokio::test(start_paused = true)]
async fn an_empty_range_takes_no_watch_id_and_is_named_first_as_in_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
    let create = |range_end: &'static str, watch_id| {
        WatchCommand::Create(WatchCreateRequest {
            range_end: range_end.into(),
            watch_id,
            ..watch("b", 0)
        })
    };
    let requests = vec![
        create("a", 0),
        create("c", 0),
        create("c", 7),
        create("a", 7),
    ];

    let answers: [_; 4] = watch_responses(&front, requests).await;

    assert_eq!(answers[3].cancel_reason, "mvcc: watcher range is empty");
    assert_eq!(answers.map(|it| it.watch_id), [-1, 0, 7, -1]);
}

#[tokio::test(start_paused = true)]
async fn the_cancellation_of_a_compacted_watcher_is_answered_once_as_by_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
    let revision = put_key(&front).await;
    post(&front, "kv/compaction", json!({"revision": revision})).await;
    let cancel = || WatchCommand::Cancel(WatchCancelRequest { watch_id: 0 });
    let progress = WatchCommand::Progress(EmptyRequest {});
    let requests = vec![
        WatchCommand::Create(watch("a", 1)),
        cancel(),
        cancel(),
        progress,
    ];

    let answers = watch_responses(&front, requests).await;

    assert_eq!(
        answers.map(|it| (it.watch_id, it.canceled, it.compact_revision)),
        [(0, false, 0), (0, true, 2), (0, true, 0), (-1, false, 0)]
    );
}

#[tokio::test(start_paused = true)]
async fn probes_answer_in_lines_as_those_of_etcd_3_7_4() {
    let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
    let reads = "[+]serializable_read ok\n[+]linearizable_read ok\n";
    for (path, expected) in [
        ("/readyz", "ok\n"),
        ("/readyz?verbose", &format!("{reads}[+]write ok\nok\n")),
        ("/readyz?exclude=write&verbose=1", &format!("{reads}ok\n")),
        ("/readyz/linearizable_read", "ok\n"),
        ("/livez", "ok\n"),
        ("/livez?verbose", "[+]serializable_read ok\nok\n"),
    ] {
        assert_eq!(
            get(&front, path).await,
            (200, expected.to_owned()),
            "{path}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_probe_names_its_checks_as_in_etcd_3_7_4() {
    let cluster = Cluster::new(1, 1, 8, 1);
    let front = frontend(&cluster).await;
    cluster.rule(|_, _| Some(Fault::LoseRequest));

    let (status, lines) = get(&front, "/readyz").await;

    let expected = "[+]serializable_read ok\n[-]linearizable_read failed: etcdserver: no leader\n";
    assert!(status == 503 && lines.starts_with(expected), "{lines}");
    assert_eq!(get(&front, "/livez").await.0, 200);
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_fails_only_the_check_of_writes() {
    let cluster = Cluster::new(1, 2, 8, 1);
    let front = frontend(&cluster).await;
    cluster.in_reserve("u-01");

    let (status, lines) = get(&front, "/readyz").await;

    assert!(status == 503 && lines.contains("u-01 is full"), "{lines}");
    for path in ["/readyz?exclude=write", "/readyz/linearizable_read"] {
        assert_eq!(get(&front, path).await.0, 200, "{path}");
    }
}
