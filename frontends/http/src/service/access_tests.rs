//! Users at the API, on a cluster in memory.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine};
use milonga_client::{Log, Options};
use milonga_frontend_server::login::audit::AuditEvent;
use milonga_frontend_server::login::passwords::scram_hash;
use milonga_frontend_server::login::{CertifiedName, LoginOptions, Peer};
use milonga_frontend_server::request_memory::RequestMemory;
use milonga_frontend_server::unauthenticated::UnauthenticatedCalls;
use milonga_host::sync::Mutex;
use milonga_objects::limits::{Limit, LimitValue};
use milonga_objects::streams_of_object;
use milonga_objects::users::Operation::{All, Read};
use milonga_objects::users::{
    Grant, Grantee, NamePattern, Operation, PasswordHash, PolicyChange, ROOT, ResourceKind,
    ScramMechanism, Users, UsersState, UsersUpdate,
};
use milonga_objects::{ImageError, ImageReader, ImageWriter, Map, Object};
use milonga_store::{Store, StoreTransaction};
use milonga_wire::{Position, Role, StreamId};
use miniature::Cluster;
use serde_json::Value;
use tower::ServiceExt;

use super::context::{ApiState, LogApi};
use super::routes::{route_table, router};
use crate::protocol::DESCRIPTION;

/// A front end that requires logins. Each password is `right`.
struct Fixture {
    /// The user, operation and resource of each audited denial.
    denials: Arc<Mutex<Vec<String>>>,
    cluster: Cluster,
    log: Log,
    users: Users,
    api: LogApi,
    routes: Router,
}

fn grants(operation: Operation, prefix: &str) -> BTreeSet<Grant> {
    [ResourceKind::Stream, ResourceKind::Group, ResourceKind::Key]
        .map(|kind| Grant::allow(operation, kind, NamePattern::Prefix(prefix.into())))
        .into()
}

fn basic(name: &str, password: &str) -> String {
    format!(
        "Basic {}",
        BASE64_STANDARD.encode(format!("{name}:{password}"))
    )
}

async fn json_of(response: Response) -> Value {
    assert_eq!(response.status(), 200);
    serde_json::from_slice(&to_bytes(response.into_body(), usize::MAX).await.unwrap()).unwrap()
}

impl Fixture {
    async fn new() -> Self {
        let cluster = Cluster::new(1, 1, 64, 1);
        let (host, caller) = cluster.connect(Role::Control);
        let memory = RequestMemory::new(256 << 20, &host.clock);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        let denials = Arc::new(Mutex::new(vec![]));
        let sink = denials.clone();
        let note = move |it: AuditEvent| {
            let named = it.name.zip(it.resource);
            let line = named.map(|(name, resource)| format!("{name} {} {resource}", it.does));
            sink.lock().extend(line);
        };
        let options = LoginOptions {
            requires_login: true,
            audit: Some(Arc::new(note)),
            ..LoginOptions::default()
        };
        let api = Arc::new(ApiState::new(&log, &memory, options));
        let users = Users::of(&milonga_objects::Objects::new(&log));
        let fixture = Self {
            cluster,
            routes: router(api.clone()),
            log,
            users,
            api,
            denials,
        };
        let hash = PasswordHash::Scram(scram_hash(ScramMechanism::Sha256, b"right", vec![1], 1));
        for name in ["idle", "other", "reader", "writer", "wide", "root"] {
            fixture
                .change(PolicyChange::AddUser(name.into(), vec![hash.clone()]))
                .await;
        }
        for (name, operation, prefix) in [
            ("other", All, "b"),
            ("reader", Read, "a"),
            ("writer", All, "a"),
            ("wide", All, ""),
        ] {
            fixture
                .regrant(name, BTreeSet::new(), grants(operation, prefix))
                .await;
        }
        fixture
            .change(PolicyChange::AssignRole("root".into(), ROOT.into()))
            .await;
        fixture
    }

    async fn change(&self, change: PolicyChange) {
        self.users
            .update(&UsersUpdate::Change(change))
            .await
            .unwrap()
            .1
            .unwrap();
    }

    async fn regrant(&self, name: &str, revoked: BTreeSet<Grant>, granted: BTreeSet<Grant>) {
        let grantee = Grantee::User(name.into());
        self.change(PolicyChange::ChangeGrants {
            grantee,
            revoked,
            granted,
        })
        .await;
    }

    /// Appends as a command does, not through the front end.
    async fn append(&self, text: &'static str, names: &[&str]) {
        let streams: Vec<_> = names.iter().map(|it| StreamId::of_name(it)).collect();
        let names: Vec<_> = names.iter().map(ToString::to_string).collect();
        self.log.name_streams(&names).await;
        self.log.append_to(text, &streams).await.unwrap();
    }

    /// Sends `METHOD PATH [BODY]`.
    async fn send(&self, peer: Peer, proof: Option<String>, line: &str) -> Response {
        let mut words = line.split(' ');
        let mut request = Request::builder()
            .method(words.next().unwrap())
            .uri(words.next().unwrap())
            .extension(Arc::new(peer));
        if let Some(proof) = proof {
            request = request.header(header::AUTHORIZATION, proof);
        }
        let request = request.body(Body::from(words.collect::<String>())).unwrap();
        self.routes.clone().oneshot(request).await.unwrap()
    }

    async fn ask(&self, user: &str, line: &str) -> Response {
        self.send(Peer::LOCAL, Some(basic(user, "right")), line)
            .await
    }

    async fn read(&self, user: &str, query: &str) -> Vec<String> {
        let page = json_of(self.ask(user, &format!("GET /v1/log?{query}")).await).await;
        page["entries"]
            .as_array()
            .unwrap()
            .iter()
            .map(|it| {
                BASE64_STANDARD
                    .decode(it["data"].as_str().unwrap())
                    .unwrap()
            })
            .map(|it| String::from_utf8_lossy(&it).into_owned())
            .collect()
    }
}

/// A request about `a`, and its statuses for `idle`, `other`, `reader` and `writer`.
fn case_of(route: &str) -> (&'static str, [u16; 4]) {
    match route {
        "GET /v1/openapi.json" | "POST /v1/login" | "GET /v1/usage" => ("", [200; 4]),
        "GET /v1/log" | "GET /v1/log/follow" => ("?stream=a", [403, 403, 200, 200]),
        "POST /v1/log" => ("?stream=a x", [403, 403, 403, 200]),
        "GET /v1/log/end" | "GET /v1/log/streams" => ("", [403, 200, 200, 200]),
        "POST /v1/txn" => (r#" {"then":[{"get":{"key":"a"}}]}"#, [403, 403, 200, 200]),
        "GET /v1/log/appends/{stamp}" => ("x", [403; 4]),
        "GET /v1/log/cursors/{name}" => ("a", [403, 403, 404, 404]),
        "PUT /v1/log/cursors/{name}" => (r#"a {"position":0,"stream":"a"}"#, [403, 403, 200, 200]),
        "DELETE /v1/log/cursors/{name}" => ("a", [403, 403, 403, 204]),
        _ => panic!("{route} has no expected statuses"),
    }
}

/// AUTH-35.
#[tokio::test(start_paused = true)]
async fn every_route_serves_only_the_users_that_its_rule_names() {
    let description: Value = serde_json::from_str(DESCRIPTION).unwrap();
    let mut described = BTreeSet::new();
    for (path, methods) in description["paths"].as_object().unwrap() {
        let methods = methods
            .as_object()
            .unwrap()
            .keys()
            .filter(|it| *it != "parameters");
        described.extend(methods.map(|it| format!("{} {path}", it.to_uppercase())));
    }
    let fixture = Fixture::new().await;
    for route in route_table() {
        let route = format!("{} {}", route.method, route.path.replace('*', ""));
        assert!(described.remove(&route), "{route}");
        let (rest, expected) = case_of(&route);
        let line = format!("{}{rest}", route.split('{').next().unwrap());
        let stranger = if route.contains("openapi") { 200 } else { 401 };
        for proof in [
            None,
            Some(basic("writer", "wrong")),
            Some("Bearer x".into()),
            Some("Basic".into()),
        ] {
            assert_eq!(
                fixture.send(Peer::LOCAL, proof, &line).await.status(),
                stranger,
                "{line}"
            );
        }
        for (user, status) in ["idle", "other", "reader", "writer"]
            .into_iter()
            .zip(expected)
        {
            assert_eq!(
                fixture.ask(user, &line).await.status(),
                status,
                "{user}: {line}"
            );
        }
    }
    assert_eq!(described, BTreeSet::new());
}

#[tokio::test(start_paused = true)]
async fn tokens_and_certificates_prove_users_and_secrets_need_a_safe_connection() {
    let fixture = Fixture::new().await;
    let answer = json_of(fixture.ask("reader", "POST /v1/login").await).await;
    let token = Some(format!("Bearer {}", answer["token"].as_str().unwrap()));
    let certified = Peer {
        certificate: Some(CertifiedName::User("reader".into())),
        ..Peer::LOCAL
    };
    let exposed = Peer {
        may_send_secrets: false,
        ..Peer::LOCAL
    };

    for (peer, proof, expected) in [
        (Peer::LOCAL, token.clone(), [200, 403, 401]),
        (certified, None, [200, 403, 401]),
        (exposed, token, [403; 3]),
    ] {
        for (line, status) in [
            "GET /v1/log?stream=a",
            "POST /v1/log?stream=a",
            "POST /v1/login",
        ]
        .into_iter()
        .zip(expected)
        {
            assert_eq!(
                fixture
                    .send(peer.clone(), proof.clone(), line)
                    .await
                    .status(),
                status,
                "{peer:?} {line}"
            );
        }
    }
}

/// AUTH-32, AUTH-33.
#[tokio::test(start_paused = true)]
async fn a_record_is_shown_only_with_a_right_to_all_its_streams() {
    let fixture = Fixture::new().await;
    fixture.users.snapshot().await.unwrap();
    for (text, streams) in [
        ("a", &["a"][..]),
        ("both", &["a", "b"]),
        ("b", &["b"]),
        ("none", &[]),
    ] {
        fixture.append(text, streams).await;
    }
    let [a, b] = ["a", "b"].map(StreamId::of_name);

    for query in ["", "stream=a", &format!("stream={a}")] {
        assert_eq!(fixture.read("reader", query).await, ["a"], "{query}");
    }
    assert_eq!(fixture.read("wide", "").await, ["a", "both", "b", "none"]);
    assert!(!fixture.read("root", "").await.concat().contains("reader"));
    let listed = json_of(fixture.ask("reader", "GET /v1/log/streams").await).await;
    assert_eq!(listed["streams"].as_array().unwrap().len(), 1);
    let of_b = r#"PUT /v1/log/cursors/a1 {"position":0,"stream":"b"}"#;
    json_of(fixture.ask("wide", of_b).await).await;
    for line in [
        &format!("GET /v1/log?stream={b}"),
        &format!("POST /v1/log?stream={b}"),
        "POST /v1/log?stream=a&stream=b",
        "POST /v1/log",
        "DELETE /v1/log/cursors/a1",
        &of_b.replace("a1", "a2"),
        r#"PUT /v1/log/cursors/a3 {"position":0}"#,
    ] {
        assert_eq!(fixture.ask("writer", line).await.status(), 403, "{line}");
    }
}

/// AUTH-32, AUTH-34.
#[tokio::test(start_paused = true)]
async fn no_grant_reaches_an_object_by_name_or_by_id() {
    let fixture = Fixture::new().await;
    let map = Map::open(fixture.users.objects(), "m").await.unwrap();
    let mut refused = vec![];
    for stream in streams_of_object("map", map.stream()) {
        refused.push(("wide", stream.to_string()));
    }
    refused.extend(["directory", "cursors", "map/removed/7"].map(|it| ("wide", it.to_owned())));
    refused.extend(
        streams_of_object(UsersState::KIND, UsersState::stream())
            .map(|it| ("root", it.to_string())),
    );

    for (user, stream) in refused {
        for route in ["GET /v1/log", "POST /v1/log", "GET /v1/log/follow"] {
            let line = format!("{route}?stream={stream}");
            assert_eq!(
                fixture.ask(user, &line).await.status(),
                403,
                "{user}: {line}"
            );
        }
    }
}

/// AUTH-34. The first cursor stops all trims, and the second holds a change feed's source.
#[tokio::test(start_paused = true)]
async fn no_grant_changes_a_cursor_that_the_cluster_manages() {
    let fixture = Fixture::new().await;
    for name in ["milonga%2Fdiverged", "kafka%2Ffeed%2F0%407"] {
        let put = format!(r#"PUT /v1/log/cursors/{name} {{"position":0,"stream":"a"}}"#);
        let delete = format!("DELETE /v1/log/cursors/{name}");

        assert_eq!(fixture.ask("wide", &put).await.status(), 403, "{name}");
        assert_eq!(fixture.ask("root", &put).await.status(), 200, "{name}");
        assert_eq!(fixture.ask("wide", &delete).await.status(), 403, "{name}");
    }
}

/// An object of an application's own kind.
#[derive(Default)]
struct Ledger;

impl Object for Ledger {
    const KIND: &'static str = "ledger";
    type Update = ();
    type Outcome = ();

    fn apply(&mut self, _: Position, (): ()) {}

    fn snapshot(&self, _: &mut ImageWriter) {}

    fn restore(_: &mut ImageReader) -> Result<Self, ImageError> {
        Ok(Self)
    }
}

/// AUTH-34.
#[tokio::test(start_paused = true)]
async fn no_grant_reaches_a_removed_object() {
    let fixture = Fixture::new().await;
    let objects = fixture.users.objects();
    let stream = objects.open::<Ledger>("l").await.unwrap().stream();
    objects.remove("l").await.unwrap();
    let mut names = (0..1_000).map(|position| format!("ledger/l/{position}"));
    let name = names.find(|it| StreamId::of_name(it) == stream).unwrap();

    let line = format!("GET /v1/log?stream={name}");

    assert_eq!(fixture.ask("wide", &line).await.status(), 403);
}

/// AUTH-33. The clock is simulated.
#[tokio::test(start_paused = true)]
async fn a_follower_gets_only_its_records_and_ends_within_five_seconds_of_a_revocation() {
    for line in ["GET /v1/log/follow", "GET /v1/log/follow?stream=a"] {
        let fixture = Fixture::new().await;
        let clock = &fixture.log.host().clock;
        let body = fixture.ask("reader", line).await.into_body();
        let mut events = Box::pin(to_bytes(body, usize::MAX));
        fixture.append("both", &["a", "b"]).await;
        fixture.append("own", &["a", "a-new"]).await;
        clock
            .within(Duration::from_secs(9), &mut events)
            .await
            .unwrap_err();

        fixture
            .regrant("reader", grants(Read, "a"), BTreeSet::new())
            .await;

        let events = clock
            .within(Duration::from_secs(5), events)
            .await
            .unwrap()
            .unwrap();
        let events = String::from_utf8_lossy(&events);
        assert_eq!(events.matches("data: ").count(), 1, "{events}");
        assert!(events.contains("a-new"), "{events}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_reader_keeps_a_cursor_without_registering_a_name() {
    let fixture = Fixture::new().await;
    let put = r#"PUT /v1/log/cursors/a {"position":0,"stream":"a-new"}"#;
    for line in [put, put, "GET /v1/log/cursors/a"] {
        json_of(fixture.ask("reader", line).await).await;
    }

    let names = fixture.log.stream_names().await;
    assert!(!names.contains_key(&StreamId::of_name("a-new")));
    assert_eq!(
        fixture
            .ask("reader", &put.replace("new", "other"))
            .await
            .status(),
        403
    );
}

#[tokio::test(start_paused = true)]
async fn the_cache_of_names_is_bounded() {
    let fixture = Fixture::new().await;
    let id = |number: u128| StreamId(number.to_be_bytes());

    fixture
        .api
        .names
        .insert((0..=100_000).map(|it| (id(it), String::new())));
    json_of(fixture.ask("wide", "POST /v1/log?stream=a x").await).await;

    assert!(!fixture.api.names.has(id(100_000)));
    assert!(!fixture.api.names.has(StreamId::of_name("a")));
    assert_eq!(fixture.read("reader", "stream=a").await, ["x"]);
}

#[tokio::test(start_paused = true)]
async fn a_limited_certificate_sees_only_the_cursors_of_its_streams() {
    let fixture = Fixture::new().await;
    let (_, mut caller) = fixture.cluster.connect(Role::Writer);
    caller.streams = vec!["a".to_owned()];
    let peer = Peer {
        certificate: Some(CertifiedName::Member(caller.into())),
        ..Peer::LOCAL
    };
    for (name, body, expected) in [
        ("own", r#"{"position":0,"stream":"a"}"#, 200),
        ("other", r#"{"position":0,"stream":"b"}"#, 403),
        ("all", r#"{"position":0}"#, 403),
    ] {
        let path = format!("/v1/log/cursors/{name}");
        json_of(fixture.ask("root", &format!("PUT {path} {body}")).await).await;

        let response = fixture
            .send(peer.clone(), None, &format!("GET {path}"))
            .await;

        assert_eq!(response.status(), expected, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_connection_has_few_passwords_checked_at_a_time() {
    let mut fixture = Fixture::new().await;
    let calls = UnauthenticatedCalls::default();
    let mut held: Vec<_> = std::iter::from_fn(|| calls.clone().enter()).collect();
    fixture.routes = fixture.routes.layer(axum::Extension(calls));

    assert_eq!(fixture.ask("reader", "POST /v1/login").await.status(), 429);
    held.pop();
    assert_eq!(fixture.ask("reader", "POST /v1/login").await.status(), 200);
}

/// Regression: only the first records of a stream made the front end ask for its name.
#[tokio::test(start_paused = true)]
async fn a_record_from_the_middle_of_a_stream_has_its_name() {
    let fixture = Fixture::new().await;
    for name in ["before-the-first-read", "later"] {
        for _ in 0..8 {
            fixture.append("early", &[name]).await;
        }
        let streams = [StreamId::of_name(name)];
        let position = fixture.log.append_to("late", &streams).await.unwrap();
        let entry = fixture.log.read(position).await.unwrap();

        let printed = fixture.api.names.printed(&[entry]).await;

        let printed = serde_json::to_value(printed).unwrap();
        assert_eq!(printed[0]["stream_names"][0], name);
        let clock = &fixture.log.host().clock;
        clock.sleep(Duration::from_secs(11)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn each_user_has_idempotency_keys_of_its_own() {
    let fixture = Fixture::new().await;
    let put = async |user, value| {
        let body = serde_json::json!({"then": [{"put": {"key": "a", "value": value}}], "idempotency_key": "k"});
        fixture.ask(user, &format!("POST /v1/txn {body}")).await
    };

    let mut revisions = vec![];
    for user in ["writer", "wide", "writer"] {
        revisions.push(json_of(put(user, "1").await).await["revision"].clone());
    }

    assert_eq!(revisions, [2, 3, 2]);
    assert_eq!(put("writer", "2").await.status(), 409);
    assert_eq!(put("reader", "1").await.status(), 403);
}

/// After an unknown outcome, its holder may repeat the transaction with `milonga txn`.
#[tokio::test(start_paused = true)]
async fn a_certificate_of_the_cluster_has_the_same_idempotency_keys_without_a_front_end() {
    let fixture = Fixture::new().await;
    let peer = Peer {
        certificate: Some(CertifiedName::Member(fixture.log.caller().clone().into())),
        ..Peer::LOCAL
    };
    let line = r#"POST /v1/txn {"then":[{"put":{"key":"a","value":"1"}}],"idempotency_key":"k"}"#;
    json_of(fixture.send(peer, None, line).await).await;

    let same = StoreTransaction::new().put("a", "1").idempotency_key("k");
    let again = Store::new(&fixture.log).transact(&same).await.unwrap();

    assert!(again.is_repeated);
}

/// AUTH-38.
#[tokio::test(start_paused = true)]
async fn denials_are_audited_but_filtered_records_are_not() {
    let fixture = Fixture::new().await;
    fixture.append("hidden", &["b"]).await;

    for (user, line, status) in [
        ("reader", "GET /v1/log", 200),
        ("reader", "GET /v1/log/streams", 200),
        ("reader", "POST /v1/log?stream=a x", 403),
        ("writer", "POST /v1/log?stream=a&stream=b x", 403),
        ("writer", "DELETE /v1/log/cursors/b", 403),
        (
            "idle",
            r#"POST /v1/txn {"then":[{"put":{"key":"k","value":"v"}}]}"#,
            403,
        ),
    ] {
        assert_eq!(fixture.ask(user, line).await.status(), status, "{line}");
    }

    assert_eq!(
        *fixture.denials.lock(),
        [
            "reader write stream a",
            "writer write stream b",
            "writer delete group b",
            "idle write key k",
        ]
    );
}

/// LIMIT-2.
#[tokio::test(start_paused = true)]
async fn a_user_stops_at_each_limit_and_sees_why_while_another_goes_on() {
    let record = "x".repeat(1_000);
    let cursor = r#"PUT /v1/log/cursors/@ {"position":0,"stream":"@"}"#;
    for (limit, amount, used, request) in [
        (
            Limit::StoredBytes,
            3_000,
            2_128,
            format!("POST /v1/log?stream=@ {record}"),
        ),
        (Limit::Streams, 2, 2, "POST /v1/log?stream=@ x".to_owned()),
        (Limit::Cursors, 2, 2, cursor.to_owned()),
    ] {
        let it = Fixture::new().await;
        let values = [(limit, Some(LimitValue::Amount(amount)))];
        it.change(PolicyChange::SetLimits(None, values.into()))
            .await;
        let status = async |user, name| it.ask(user, &request.replace('@', name)).await.status();

        let mut statuses = vec![];
        for (user, name) in [
            ("writer", "a1"),
            ("writer", "a2"),
            ("writer", "a3"),
            ("other", "b"),
        ] {
            statuses.push(status(user, name).await);
        }

        assert_eq!(statuses, [200, 200, 507, 200], "{limit}");
        let usage = json_of(it.ask("writer", "GET /v1/usage").await).await;
        let expected = serde_json::json!({"limit": limit.name(), "used": used, "allowed": amount});
        assert!(
            usage["limits"].as_array().unwrap().contains(&expected),
            "{usage}"
        );
    }
}

/// Regression: the bytes of a stream whose name the layout servers refuse counted for no user.
#[tokio::test(start_paused = true)]
async fn a_user_with_limits_appends_only_where_that_is_counted() {
    let it = Fixture::new().await;
    let append = format!("POST /v1/log?stream=a{} x", "%C3%A9".repeat(128));

    assert_eq!(it.ask("writer", &append).await.status(), 409);
    assert_eq!(it.ask("wide", &append).await.status(), 200);
}

/// A refusal would tell the client that its first attempt has not taken place.
#[tokio::test(start_paused = true)]
async fn a_repeated_transaction_gets_its_answer_at_the_limit() {
    let it = Fixture::new().await;
    let values = [(Limit::KeyBytes, Some(LimitValue::Amount(1_500)))];
    it.change(PolicyChange::SetLimits(None, values.into()))
        .await;
    let put = serde_json::json!({"then": [{"put": {"key": "a", "value": "v".repeat(1_000)}}]});

    let mut statuses = vec![];
    for key in ["first", "first", "second"] {
        let request = Request::post("/v1/txn")
            .extension(Arc::new(Peer::LOCAL))
            .header(header::AUTHORIZATION, basic("writer", "right"))
            .header("idempotency-key", key);
        let request = request.body(Body::from(put.to_string())).unwrap();
        statuses.push(it.routes.clone().oneshot(request).await.unwrap().status());
    }

    assert_eq!(statuses, [200, 200, 507]);
}
