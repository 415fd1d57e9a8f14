//! The rules of routes and the life of sessions, on a cluster in memory.

mod changes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::http::{Request, header};
use axum::response::Response;
use futures_util::StreamExt;
use milonga_client::{Log, Options};
use milonga_frontend_server::login::audit::AuditEvent;
use milonga_frontend_server::login::passwords::scram_hash;
use milonga_frontend_server::login::{CertifiedName, LoginOptions, Peer};
use milonga_objects::cursors::CursorCondition;
use milonga_objects::users::{
    Grant, Grantee, NamePattern, Operation, PasswordHash, PolicyChange, ROOT, ResourceKind,
    ScramMechanism, Users, UsersUpdate,
};
use milonga_objects::{Cursors, Map, Objects};
use milonga_wire::{Position, Role};
use miniature::{Cluster, Fault};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tower::ServiceExt;

use crate::assets::FILES;
use crate::browser::SessionCookie;
use crate::changes::ChangePolicy;
use crate::context::{Console, ConsoleState};
use crate::permits::ADDRESS_PERMITS_MAX;
use crate::routes::{route_table, router};
use crate::sessions::USER_SESSIONS_MAX;
use crate::settings::ConsoleSettings;
use crate::watcher::Watcher;

/// A console that requires logins. `root` may do everything, `operator` may describe the cluster,
/// and `idle` has no grant. Each password is `right`.
struct Fixture {
    cluster: Cluster,
    objects: Objects,
    console: Console,
    peer: Peer,
    audited: UnboundedReceiver<AuditEvent>,
}

fn password(text: &str) -> Vec<PasswordHash> {
    vec![PasswordHash::Scram(scram_hash(
        ScramMechanism::Sha256,
        text.as_bytes(),
        vec![1],
        1,
    ))]
}

async fn text_of(response: Response) -> String {
    let body = to_bytes(response.into_body(), usize::MAX).await.unwrap();
    String::from_utf8(body.into()).unwrap()
}

impl Fixture {
    async fn new() -> Self {
        Self::with(ChangePolicy::default(), true).await
    }

    async fn with(changes: ChangePolicy, requires_login: bool) -> Self {
        let cluster = Cluster::new(1, 1, 64, 1);
        let (host, caller) = cluster.connect(Role::Trusted);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        let (audit, audited) = unbounded_channel();
        let logins = LoginOptions {
            requires_login,
            audit: Some(Arc::new(move |event| drop(audit.send(event)))),
            ..LoginOptions::default()
        };
        let first = Box::pin(Watcher::new(log.clone()).observe()).await;
        let settings = ConsoleSettings {
            changes,
            ..ConsoleSettings::default()
        };
        let cookie = SessionCookie::new(1, true);
        let console = ConsoleState::new(&log, settings, logins, cookie, first, 128 << 20);
        let fixture = Self {
            cluster,
            objects: Objects::new(&log),
            console: Arc::new(console),
            peer: Peer::LOCAL,
            audited,
        };
        for name in ["root", "operator", "idle"] {
            fixture
                .change(PolicyChange::AddUser(name.into(), password("right")))
                .await;
        }
        fixture
            .change(PolicyChange::AssignRole("root".into(), ROOT.into()))
            .await;
        let describe = Grant::allow(
            Operation::Describe,
            ResourceKind::Cluster,
            NamePattern::Prefix("".into()),
        );
        fixture
            .change(PolicyChange::ChangeGrants {
                grantee: Grantee::User("operator".into()),
                revoked: BTreeSet::new(),
                granted: [describe].into(),
            })
            .await;
        fixture
    }

    async fn change(&self, change: PolicyChange) {
        let changed = Users::of(&self.objects)
            .update(&UsersUpdate::Change(change))
            .await;
        changed.unwrap().1.unwrap();
    }

    fn show_certificate(&mut self, role: Role) {
        let (_, caller) = self.cluster.connect(role);
        self.peer.certificate = Some(CertifiedName::Member(Arc::new(caller)));
    }

    async fn observe(&self) {
        let mut watcher = Watcher::new(self.objects.log().clone());
        self.console.publish(Box::pin(watcher.observe()).await);
    }

    async fn send(&self, method: &str, path: &str, header: (&str, &str), body: String) -> Response {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("host", "localhost:1")
            .header(header.0, header.1)
            .body(Body::from(body));
        self.call(request.unwrap()).await
    }

    async fn call(&self, mut request: Request<Body>) -> Response {
        request.extensions_mut().insert(Arc::new(self.peer.clone()));
        router(&self.console).oneshot(request).await.unwrap()
    }

    async fn ask(&self, cookie: &str, path: &str) -> Response {
        self.send("GET", path, ("cookie", cookie), String::new())
            .await
    }

    async fn try_login(&self, name: &str, password: &str) -> Response {
        let form = serde_json::json!({"name": name, "password": password});
        self.send(
            "POST",
            "/api/login",
            ("origin", "https://localhost:1"),
            form.to_string(),
        )
        .await
    }

    /// Returns the cookie.
    async fn log_in(&self, name: &str) -> String {
        let answer = self.try_login(name, "right").await;
        let cookie = answer.headers()[header::SET_COOKIE].to_str().unwrap();
        cookie
            .strip_suffix("; Path=/; HttpOnly; SameSite=Strict; Secure")
            .unwrap()
            .to_owned()
    }
}

/// CONSOLE-2, CONSOLE-3. A new route counts as one for data until it is named here.
#[tokio::test(start_paused = true)]
async fn every_route_refuses_those_whom_it_does_not_serve() {
    let it = Fixture::new().await;
    let idle = it.log_in("idle").await;
    let root = it.log_in("root").await;

    for (path, ..) in route_table() {
        let stranger = it.ask("__Host-milonga-1=guess", path).await;
        assert!(
            stranger
                .headers()
                .contains_key(header::CONTENT_SECURITY_POLICY)
        );
        if path == "/livez" || FILES.iter().any(|(file, _)| *file == path) {
            assert_eq!(stranger.status(), 200, "{path}");
            continue;
        }
        for foreign in [
            ("origin", "https://localhost:2"),
            ("origin", "null"),
            ("sec-fetch-site", "same-site"),
        ] {
            for method in ["GET", "POST"] {
                assert_eq!(
                    it.send(method, path, foreign, String::new()).await.status(),
                    403,
                    "{path}"
                );
            }
        }
        if ["/api/session", "/api/login", "/api/logout"].contains(&path) {
            continue;
        }
        assert_eq!(stranger.status(), 401, "{path}");
        if path == "/api/change" {
            assert_eq!(it.ask(&root, path).await.status(), 405);
            continue;
        }
        let status = it.ask(&root, path).await.status().as_u16();
        assert!([200, 400, 404].contains(&status), "{path}: {status}");
        assert_eq!(
            it.send("POST", path, ("cookie", &root), String::new())
                .await
                .status(),
            405,
            "{path}"
        );
        if ["/status.json", "/events", "/api/samples", "/api/backup"].contains(&path) {
            assert_eq!(it.ask(&idle, path).await.status(), 403, "{path}");
        }
    }
}

/// AUTH-2, AUTH-3. A copy of the cookie is worthless afterwards.
#[tokio::test(start_paused = true)]
async fn a_session_ends_with_a_logout_its_password_or_its_user() {
    let it = Fixture::new().await;
    let cookies = [
        it.log_in("root").await,
        it.log_in("operator").await,
        it.log_in("idle").await,
    ];

    it.send(
        "POST",
        "/api/logout",
        ("cookie", &cookies[0]),
        String::new(),
    )
    .await;
    it.change(PolicyChange::SetPassword(
        "operator".into(),
        password("new"),
    ))
    .await;
    it.change(PolicyChange::RemoveUser("idle".into())).await;
    it.change(PolicyChange::AddUser("idle".into(), password("right")))
        .await;

    for cookie in cookies {
        assert_eq!(it.ask(&cookie, "/api/timeline").await.status(), 401);
    }
}

/// Others could read both on the way.
#[tokio::test(start_paused = true)]
async fn passwords_and_cookies_count_only_on_a_safe_connection() {
    let mut it = Fixture::new().await;
    let root = it.log_in("root").await;
    assert_eq!(it.try_login("root", "wrong").await.status(), 401);

    it.peer.may_send_secrets = false;

    assert_eq!(it.try_login("root", "right").await.status(), 403);
    assert_eq!(it.ask(&root, "/status.json").await.status(), 401);
}

/// A stream is admitted once, but lasts.
#[tokio::test(start_paused = true)]
async fn events_end_with_the_right_to_them() {
    let it = Fixture::new().await;
    let answer = it.ask(&it.log_in("operator").await, "/events").await;
    let mut events = answer.into_body().into_data_stream();
    assert!(
        events
            .next()
            .await
            .unwrap()
            .unwrap()
            .starts_with(b"data: {")
    );

    it.change(PolicyChange::RemoveUser("operator".into())).await;
    it.observe().await;

    assert!(events.next().await.is_none());
}

/// The right to the cluster includes none to groups.
#[tokio::test(start_paused = true)]
async fn the_status_names_only_granted_cursors() {
    let it = Fixture::new().await;
    Cursors::of(&it.objects)
        .move_to("payroll", Position::FIRST, CursorCondition::Always)
        .await
        .unwrap();
    it.observe().await;

    for (name, sees) in [("root", true), ("operator", false)] {
        let status = text_of(it.ask(&it.log_in(name).await, "/status.json").await).await;
        assert!(status.contains("\"units\""));
        assert_eq!(status.contains("payroll"), sees);
    }
}

/// AUTH-37. A reader's certificate may describe the cluster.
#[tokio::test(start_paused = true)]
async fn other_users_are_listed_only_with_the_right_to_them() {
    let mut it = Fixture::new().await;
    let operator = it.log_in("operator").await;
    let idle = it.log_in("idle").await;

    let all = text_of(it.ask(&operator, "/api/users").await).await;
    let own = text_of(it.ask(&idle, "/api/users").await).await;
    it.show_certificate(Role::Reader);

    assert!(all.contains("idle") && all.contains("root"), "{all}");
    assert!(
        own.contains("idle") && !own.contains("root") && !own.contains("operator"),
        "{own}"
    );
    assert_eq!(it.ask("", "/api/users").await.status(), 403);
}

/// CONSOLE-4.
#[tokio::test(start_paused = true)]
async fn an_outage_shows_its_cause_to_known_operators_and_no_data() {
    let it = Fixture::new().await;
    let root = it.log_in("root").await;
    let idle = it.log_in("idle").await;

    it.cluster.rule(|_, _| Some(Fault::Down));
    it.observe().await;

    assert!(
        text_of(it.ask(&root, "/status.json").await)
            .await
            .contains("no-majority")
    );
    assert_eq!(it.ask(&root, "/api/keys").await.status(), 503);
    assert_eq!(it.ask(&idle, "/status.json").await.status(), 403);
    assert_eq!(it.ask("", "/status.json").await.status(), 401);
}

/// A user must not be able to log others out.
#[tokio::test(start_paused = true)]
async fn many_logins_end_only_the_same_users_sessions() {
    let it = Fixture::new().await;
    let root = it.log_in("root").await;
    let first = it.log_in("operator").await;
    it.console.clock.sleep(Duration::from_secs(1)).await;

    for _ in 0..USER_SESSIONS_MAX {
        it.log_in("operator").await;
    }

    assert_eq!(it.ask(&root, "/status.json").await.status(), 200);
    assert_eq!(it.ask(&first, "/status.json").await.status(), 401);
}

/// Each unread answer takes memory.
#[tokio::test(start_paused = true)]
async fn unread_answers_hold_up_only_their_own_address() {
    let mut it = Fixture::new().await;
    let root = it.log_in("root").await;
    let mut unread = vec![];
    for _ in 0..ADDRESS_PERMITS_MAX {
        unread.push(it.ask(&root, "/api/keyspaces").await);
    }

    assert_eq!(it.ask(&root, "/api/keyspaces").await.status(), 503);
    it.log_in("idle").await;
    it.peer.address = [10, 0, 0, 1].into();
    assert_eq!(it.ask(&root, "/api/keyspaces").await.status(), 200);
    it.peer = Peer::LOCAL;
    unread.pop();
    assert_eq!(it.ask(&root, "/api/keyspaces").await.status(), 200);
}

/// CONSOLE-1, also in browsers without Trusted Types.
#[test]
fn no_script_parses_markup() {
    for (path, text) in FILES {
        for word in [
            "HTML",
            "DOMParser",
            "createContextualFragment",
            "document.write",
            "eval(",
        ] {
            assert!(!text.contains(word), "{path} has {word}");
        }
    }
}

/// Regression: only `milonga cluster status` named them.
#[tokio::test(start_paused = true)]
async fn a_full_disk_names_the_largest_streams_to_those_who_may_see_them() {
    let it = Fixture::new().await;
    let map = Map::open(&it.objects, "payroll").await.unwrap();
    map.put("key", vec![1_u8; 20_000]).await.unwrap();
    it.cluster.refuse_bulk("u-00");

    it.observe().await;

    for (user, may_see) in [("root", true), ("operator", false)] {
        let status = text_of(it.ask(&it.log_in(user).await, "/status.json").await).await;
        assert!(status.contains("disk-full"), "{status}");
        for word in ["large-stream", "payroll"] {
            assert_eq!(status.contains(word), may_see, "{status}");
        }
    }
}

/// AUTH-38.
#[tokio::test(start_paused = true)]
async fn refused_pages_are_audited_but_filtered_ones_are_not() {
    let mut fixture = Fixture::new().await;
    Map::open(&fixture.objects, "stock").await.unwrap();
    let cookie = fixture.log_in("idle").await;

    for (path, status) in [
        ("/api/keyspaces", 200),
        ("/api/keys?keyspace=stock", 403),
        ("/api/samples", 403),
    ] {
        assert_eq!(fixture.ask(&cookie, path).await.status(), status, "{path}");
    }

    let events = std::iter::from_fn(|| fixture.audited.try_recv().ok());
    let denials: Vec<_> = events
        .filter_map(|it| Some(format!("{} {}", it.does, it.resource?)))
        .collect();
    assert_eq!(denials, ["read object stock", "describe cluster"]);
}
