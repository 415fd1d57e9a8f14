//! A cluster with users, for tests of their rights.

mod changes;
mod keyspaces;
mod limits;
mod losses;
mod methods;
mod snapshots;
mod steps;
mod strangers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, BodyDataStream};
use axum::extract::Request;
use axum::response::Response;
use base64::prelude::{BASE64_STANDARD, Engine};
use futures_util::StreamExt;
use milonga_frontend_server::login::passwords::scram_hash;
use milonga_frontend_server::login::{CertifiedName, Peer};
use milonga_objects::users::Operation::{Read, Write};
use milonga_objects::users::{
    Grant, Grantee, NamePattern, Operation, PasswordHash, PolicyChange, ResourceKind,
    ScramMechanism, Users, UsersUpdate,
};
use milonga_wire::Role;
use miniature::Cluster;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::Frontend;
use crate::service::testing::frontend;

const DENIED: &str = "etcdserver: permission denied";
const NO_LOGIN: &str = "etcdserver: user name is empty";
const BAD_TOKEN: &str = "etcdserver: invalid auth token";

/// `reader` and `writer` have rights for `a*`, `stranger` for `z*`, each by a role of its name.
/// The key `a/7` has the lease 7.
struct GuardedCluster {
    cluster: Cluster,
    front: Frontend,
    tokens: BTreeMap<&'static str, String>,
}

impl GuardedCluster {
    async fn new() -> Self {
        let mut it = Self::without_users().await;
        it.succeed("anonymous", "lease/grant", json!({"ID": 7, "TTL": 1_000}))
            .await;
        it.succeed(
            "anonymous",
            "kv/put",
            json!({"key": base64("a/7"), "lease": 7}),
        )
        .await;
        for (name, prefix, operations) in [
            ("root", "r", &[Read][..]),
            ("reader", "a", &[Read]),
            ("writer", "a", &[Read, Write]),
            ("stranger", "z", &[Read, Write]),
        ] {
            let hash =
                PasswordHash::Scram(scram_hash(ScramMechanism::Sha256, b"right", vec![1], 1));
            change(&it.front, PolicyChange::AddUser(name.into(), vec![hash])).await;
            change(&it.front, PolicyChange::AddRole(name.into())).await;
            change(
                &it.front,
                PolicyChange::AssignRole(name.into(), name.into()),
            )
            .await;
            change(
                &it.front,
                grant(Grantee::Role(name.into()), prefix, operations),
            )
            .await;
            let logins = &it.front.logins;
            let user = logins
                .check_password(name, b"right", Peer::LOCAL.address)
                .await
                .unwrap();
            it.tokens
                .insert(name, logins.issue_token(&user).await.unwrap());
        }
        change(&it.front, PolicyChange::RequireLogin(true)).await;
        it
    }

    async fn without_users() -> Self {
        let cluster = Cluster::new(1, 1, 8, 1);
        Self {
            front: frontend(&cluster).await,
            cluster,
            tokens: [("forger", "no token".to_owned())].into(),
        }
    }

    /// The start of a request from a user, or from the holder of a certificate.
    fn request(&self, sender: &str, path: &str) -> axum::http::request::Builder {
        let member = |role| CertifiedName::Member(Arc::new(self.cluster.connect(role).1));
        let request = Request::post(path);
        let certificate = Some(match sender {
            "anonymous" => return request,
            "reading member" => member(Role::Reader),
            "writing member" => member(Role::Writer),
            "trusted member" => member(Role::Trusted),
            "certified reader" => CertifiedName::User("reader".to_owned()),
            user => return request.header("authorization", &self.tokens[user]),
        });
        request.extension(Arc::new(Peer {
            certificate,
            ..Peer::LOCAL
        }))
    }

    async fn send(&self, request: axum::http::request::Builder, body: impl Into<Body>) -> Response {
        self.front
            .routes(Router::new())
            .oneshot(request.body(body.into()).unwrap())
            .await
            .unwrap()
    }

    async fn open(&self, sender: &str, path: &str, body: impl ToString) -> BodyDataStream {
        let response = self.send(
            self.request(sender, &format!("/v3/{path}")),
            body.to_string(),
        );
        response.await.into_body().into_data_stream()
    }

    async fn post(&self, sender: &str, path: &str, body: Value) -> Value {
        self.next(&mut self.open(sender, path, body).await).await
    }

    async fn succeed(&self, sender: &str, path: &str, body: Value) -> Value {
        let answer = self.post(sender, path, body).await;
        assert_eq!(error_of(&answer), "", "{path}");
        answer
    }

    /// The next answer, which must come within five seconds.
    async fn next(&self, answers: &mut BodyDataStream) -> Value {
        let next = self
            .front
            .replica
            .host()
            .clock
            .within(Duration::from_secs(5), answers.next());
        serde_json::from_slice(&next.await.unwrap().unwrap().unwrap()).unwrap()
    }
}

async fn change(front: &Frontend, change: PolicyChange) {
    let users = Users::of(front.replica.view().objects());
    users
        .update(&UsersUpdate::Change(change))
        .await
        .unwrap()
        .1
        .unwrap();
}

fn grant(grantee: Grantee, prefix: &str, operations: &[Operation]) -> PolicyChange {
    let allow =
        |it: &Operation| Grant::allow(*it, ResourceKind::Key, NamePattern::Prefix(prefix.into()));
    PolicyChange::ChangeGrants {
        grantee,
        revoked: BTreeSet::new(),
        granted: operations.iter().map(allow).collect(),
    }
}

fn base64(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// The error of a call, a stream or a watcher; empty if there is none.
fn error_of(answer: &Value) -> &str {
    let places = ["/message", "/error/message", "/result/cancel_reason"];
    places
        .into_iter()
        .find_map(|it| answer.pointer(it)?.as_str())
        .unwrap_or_default()
}
