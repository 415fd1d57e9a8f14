//! The rights to changes, their defences, and their entries in the audit log.

use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use futures_util::{FutureExt, stream};
use milonga_frontend_server::login::Principal;
use milonga_objects::users::{Grant, Grantee, NamePattern, Operation, PolicyChange, ResourceKind};
use milonga_store::KeyClient;
use milonga_wire::Role;
use serde_json::{Value, json};
use tokio::sync::oneshot;

use super::{Fixture, text_of};
use crate::changes::{ChangeError, ChangePolicy};

const JSON: &str = "application/json";

fn of_topic(name: &str, change: Value) -> Value {
    json!({"topic": {"namespace": "kafka", "name": name, "change": change}})
}

fn create(name: &str, settings: Value) -> Value {
    of_topic(
        name,
        json!({"create-topic": {"partitions": 1, "settings": settings}}),
    )
}

fn set_retention(name: &str) -> Value {
    of_topic(
        name,
        json!({"set-setting": {"name": "retention.ms", "value": "5000"}}),
    )
}

fn send_record() -> Value {
    of_topic(
        "a",
        json!({"send-record": {"value": "secret", "headers": []}}),
    )
}

/// Writes the key `a`.
fn write_key(value: Option<&str>, revision: i64) -> Value {
    json!({"key": {"keyspace": "etcd", "key_base64": "YQ==", "value": value, "revision": revision.to_string()}})
}

fn request(cookie: &str, content_type: &str, body: Body) -> Request<Body> {
    let request = Request::post("/api/change").header("cookie", cookie);
    request
        .header("content-type", content_type)
        .body(body)
        .unwrap()
}

impl Fixture {
    async fn post(&self, cookie: &str, change: &Value) -> u16 {
        let request = request(cookie, JSON, change.to_string().into());
        self.call(request).await.status().as_u16()
    }

    /// Gives the user `idle` a right to the name `a`.
    async fn grant(&self, operation: Operation, kind: ResourceKind) {
        self.change(PolicyChange::ChangeGrants {
            grantee: Grantee::User("idle".into()),
            revoked: [].into(),
            granted: [Grant::allow(operation, kind, NamePattern::Name("a".into()))].into(),
        })
        .await;
    }

    async fn stored_key(&self) -> Option<(Vec<u8>, i64)> {
        let keys = KeyClient::open(&self.objects, "etcd").await.unwrap();
        let found = keys.get("a").await.unwrap()?;
        Some((found.value.into(), found.mod_revision))
    }
}

/// CONSOLE-5. The grants add up, so each change is also refused with those of the earlier ones.
#[tokio::test(start_paused = true)]
async fn each_change_needs_its_own_grants() {
    use Operation::{AlterConfigs, Create, Read, Write};
    use ResourceKind::{Group, Key, Topic};
    let it = Fixture::new().await;
    let idle = it.log_in("idle").await;
    let reset = of_topic("a", json!({"reset-group": {"group": "a", "to": "end"}}));

    for (change, grants) in [
        (create("a", json!({})), vec![(Create, Topic)]),
        (send_record(), vec![(Write, Topic)]),
        (set_retention("a"), vec![(AlterConfigs, Topic)]),
        (reset, vec![(Read, Group), (Read, Topic)]),
        (write_key(Some("1"), 0), vec![(Read, Key), (Write, Key)]),
    ] {
        for (operation, kind) in grants {
            assert_eq!(it.post(&idle, &change).await, 403, "{change}");
            it.grant(operation, kind).await;
        }
        assert_eq!(it.post(&idle, &change).await, 200, "{change}");
    }

    let other = of_topic("a", json!({"reset-group": {"group": "b", "to": "end"}}));
    assert_eq!(it.post(&idle, &other).await, 403);
}

/// AUTH-14.
#[tokio::test(start_paused = true)]
async fn a_change_feed_needs_the_right_to_its_source() {
    let it = Fixture::new().await;
    let (idle, root) = (it.log_in("idle").await, it.log_in("root").await);
    it.grant(Operation::All, ResourceKind::Topic).await;
    let feed = create("a", json!({"milonga.changes": "etcd:/payroll/"}));

    assert_eq!(it.post(&idle, &feed).await, 403);
    assert_eq!(it.post(&root, &feed).await, 200);
    assert_eq!(it.post(&idle, &set_retention("a")).await, 403);
}

/// CONSOLE-5. Behind a proxy, the visitors of a console on the loopback address are anonymous.
#[tokio::test(start_paused = true)]
async fn the_policy_decides_about_anonymous_viewers_and_certificates() {
    for (policy, expected) in [
        (ChangePolicy::default(), [403, 403, 200]),
        (ChangePolicy::None, [403, 403, 403]),
        (ChangePolicy::All, [200, 403, 200]),
    ] {
        let mut it = Fixture::with(policy, false).await;
        let anonymous = it.post("", &create("a", json!({}))).await;
        it.show_certificate(Role::Reader);
        let reader = it.post("", &create("b", json!({}))).await;
        it.show_certificate(Role::Writer);
        let writer = it.post("", &create("c", json!({}))).await;

        assert_eq!([anonymous, reader, writer], expected, "{policy:?}");
    }
}

/// Kafka's codes would report an outage.
#[test]
fn a_mirror_refers_to_its_source() {
    let checked = ChangePolicy::All.check(&Principal::Anonymous, true);

    assert!(matches!(checked, Err(ChangeError::Mirror)));
}

/// CONSOLE-2. A form on another site can send these types without the console's consent.
#[tokio::test(start_paused = true)]
async fn a_change_that_a_form_could_send_is_refused() {
    let it = Fixture::with(ChangePolicy::All, false).await;

    for content_type in ["text/plain", "text/plain; application/json", ""] {
        let body = write_key(Some("1"), 0).to_string().into();
        assert_eq!(it.call(request("", content_type, body)).await.status(), 400);
    }

    assert_eq!(it.stored_key().await, None);
}

/// Two viewers may have opened the same key.
#[tokio::test(start_paused = true)]
async fn a_key_is_changed_only_at_the_revision_that_was_shown() {
    let it = Fixture::with(ChangePolicy::All, false).await;
    it.post("", &write_key(Some("first"), 0)).await;
    let (_, shown) = it.stored_key().await.unwrap();

    assert_eq!(it.post("", &write_key(Some("new"), 0)).await, 409);
    assert_eq!(it.post("", &write_key(Some("second"), shown)).await, 200);
    assert_eq!(it.post("", &write_key(None, shown)).await, 409);
    assert_eq!(it.stored_key().await, Some((b"second".into(), shown + 1)));
}

/// No grant covers their names, and each new object takes room in the directory.
#[tokio::test(start_paused = true)]
async fn a_change_creates_no_keyspace_or_namespace_of_its_choice() {
    let it = Fixture::with(ChangePolicy::All, false).await;
    let (mut key, mut topic) = (write_key(Some("1"), 0), create("a", json!({})));
    key["key"]["keyspace"] = "new".into();
    topic["topic"]["namespace"] = "new".into();

    assert_eq!(
        [it.post("", &key).await, it.post("", &topic).await],
        [404, 404]
    );
    assert!(it.objects.look_up("new").await.unwrap().is_none());
}

/// CONSOLE-5.
#[tokio::test(start_paused = true)]
async fn a_revocation_holds_for_a_change_whose_body_is_late() {
    let it = Fixture::new().await;
    let root = it.log_in("root").await;
    let (began, reading) = oneshot::channel();
    let (revoked, revocation) = oneshot::channel();
    let body = Body::from_stream(stream::once(async {
        began.send(()).unwrap();
        revocation
            .await
            .map(|()| write_key(Some("1"), 0).to_string())
    }));

    let (answer, ()) = tokio::join!(it.call(request(&root, JSON, body)), async {
        reading.await.unwrap();
        it.change(PolicyChange::UnassignRole("root".into(), "root".into()))
            .await;
        revoked.send(()).unwrap();
    });

    assert!(text_of(answer).await.contains("you may not"));
    assert_eq!(it.stored_key().await, None);
}

/// CONSOLE-6.
#[tokio::test(start_paused = true)]
async fn changes_and_refusals_are_audited_without_values_also_after_the_viewer_has_left() {
    let mut it = Fixture::new().await;
    let (idle, root) = (it.log_in("idle").await, it.log_in("root").await);
    it.post(&idle, &send_record()).await;
    let (sent, arrival) = oneshot::channel();
    let body = Body::from_stream(stream::once(async {
        sent.send(())
            .map(|()| write_key(Some("secret"), 0).to_string())
            .or(Err("dropped"))
    }));

    tokio::select! {
        biased;
        _ = it.call(request(&root, JSON, body)).boxed_local() => panic!("it was answered at once"),
        _ = arrival => {}
    }

    let refused = it.audited.recv().await.unwrap();
    let made = it
        .console
        .clock
        .within(Duration::from_secs(60), it.audited.recv());
    let made = made.await.unwrap().unwrap();
    assert_eq!(
        (refused.name.unwrap(), refused.does),
        ("idle".into(), "send a record to topic kafka/a".into())
    );
    assert!(refused.refused.is_some());
    assert_eq!(
        (made.does.as_str(), made.refused),
        ("put key a in keyspace etcd", None)
    );
}
