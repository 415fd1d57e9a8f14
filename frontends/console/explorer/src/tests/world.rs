//! A cluster with an explorer, users, and a client of etcd.

use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use milonga_client::{Log, Options};
use milonga_etcd::{Frontend, FrontendInfo};
use milonga_frontend_server::login::{LoginOptions, Logins, Peer, Principal, Rights, ServedData};
use milonga_objects::Objects;
use milonga_objects::users::{
    Grant, Grantee, NamePattern, Operation, PolicyChange, ResourceKind, Users, UsersUpdate,
};
use milonga_wire::Role;
use miniature::Cluster;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::{Blob, Event, Explorer};

pub(super) struct World {
    pub(super) cluster: Cluster,
    pub(super) log: Log,
    pub(super) objects: Objects,
    pub(super) explorer: Explorer,
    pub(super) root: Rights,
}

impl World {
    pub(super) fn new() -> Self {
        let cluster = Cluster::new(1, 1, 8, 1);
        let connect = || {
            let (host, caller) = cluster.connect(Role::Admin);
            // As in the console.
            let options = Options::default().with_resolve_holes(false);
            Log::new(host, caller, vec![cluster.address()], options)
        };
        let log = connect();
        Self {
            objects: Objects::new(&log),
            explorer: Explorer::new(&connect()),
            root: rights_of(Principal::Anonymous, false),
            log,
            cluster,
        }
    }

    pub(super) async fn last_position(&self) -> u64 {
        self.log.end().await.unwrap().position.0 - 1
    }

    /// Adds a user, or further grants.
    pub(super) async fn user(&self, name: &str, grants: &[Grant]) -> Rights {
        let users = Users::of(&self.objects);
        let grant = PolicyChange::ChangeGrants {
            grantee: Grantee::User(name.into()),
            revoked: [].into(),
            granted: grants.iter().cloned().collect(),
        };
        for change in [PolicyChange::EnsureUser(name.into()), grant] {
            users
                .update(&UsersUpdate::Change(change))
                .await
                .unwrap()
                .1
                .unwrap();
        }
        let logins = Logins::new(&self.objects, ServedData::Streams, LoginOptions::default());
        let client = Peer::LOCAL.client(logins.admit_name(name).await.unwrap());
        logins.current_rights(&client).await.unwrap()
    }

    pub(super) async fn etcd(&self) -> EtcdClient {
        let info = FrontendInfo {
            name: "test".to_owned(),
            listeners: vec![],
            stale_max: None,
            history_max: None,
            settings: [].into(),
        };
        EtcdClient(Frontend::open(&self.log, "etcd", info).await.unwrap())
    }

    /// The changes of the newest event.
    pub(super) async fn newest(&self) -> Vec<String> {
        lines(&ask!(self, timeline, {"limit": 1}).items)
    }
}

pub(super) fn rights_of(principal: Principal, requires_login: bool) -> Rights {
    let client = Peer::LOCAL.client(principal);
    Rights::new(
        Arc::default(),
        client,
        ServedData::Streams.into(),
        requires_login,
    )
}

pub(super) fn allow(operation: Operation, kind: ResourceKind, prefix: &str) -> Grant {
    Grant::allow(operation, kind, NamePattern::Prefix(prefix.into()))
}

pub(super) fn lines(events: &[Event]) -> Vec<String> {
    let changes = events.iter().flat_map(|it| &it.changes);
    changes
        .map(|it| format!("{} {it}", it.outcome).replace('"', ""))
        .collect()
}

/// The texts of one field of all items, with `-` for a missing one.
pub(super) fn texts<T>(items: &[T], field: impl Fn(&T) -> Option<&Blob>) -> String {
    let all = items
        .iter()
        .map(|it| field(it).map_or("-", |it| it.text.as_ref().unwrap()));
    all.collect::<Vec<_>>().join(" ")
}

pub(super) fn base64(text: &str) -> String {
    STANDARD.encode(text)
}

pub(super) struct EtcdClient(Frontend);

impl EtcdClient {
    pub(super) async fn call(&self, method: &str, body: Value) {
        let request = Request::post(format!("/v3/{method}")).body(Body::from(body.to_string()));
        self.0
            .routes(axum::Router::new())
            .oneshot(request.unwrap())
            .await
            .unwrap();
    }

    pub(super) async fn put(&self, key: &str, value: &str, lease: i64) {
        self.call(
            "kv/put",
            json!({"key": base64(key), "value": base64(value), "lease": lease}),
        )
        .await;
    }

    pub(super) async fn delete(&self, key: &str, end: &str) {
        self.call(
            "kv/deleterange",
            json!({"key": base64(key), "range_end": base64(end)}),
        )
        .await;
    }

    pub(super) async fn grant(&self, lease: i64) {
        self.call("lease/grant", json!({"ID": lease, "TTL": 1_000}))
            .await;
    }
}
