//! A front end for tests.

use std::sync::Arc;

use futures_util::TryStreamExt;
use milonga_client::{Log, Options};
use milonga_wire::Role;
use miniature::Cluster;

use super::access::Access::{self, Full};
use super::kv::revision_of;
use super::replica::Replica;
use super::streams::Messages;
use crate::protocol::{PutRequest, WatchRequest, WatchResponse};
use crate::state::events::WatchAnswer;
use crate::{Frontend, FrontendInfo};

pub(super) fn info() -> FrontendInfo {
    FrontendInfo {
        name: "test".to_owned(),
        listeners: vec![],
        stale_max: None,
        history_max: None,
        settings: [].into(),
    }
}

pub(super) async fn frontend(cluster: &Cluster) -> Frontend {
    let (host, caller) = cluster.connect(Role::Trusted);
    let log = Log::new(host, caller, vec![cluster.address()], Options::default());
    Frontend::open(&log, "etcd", info()).await.unwrap()
}

/// Puts the key `a`, and returns the revision.
pub(super) async fn put_key(front: &Frontend) -> i64 {
    let request = PutRequest {
        key: "a".into(),
        ..PutRequest::default()
    };
    revision_of(front.keys.clone().put(Full, request).await.unwrap().header)
}

/// Serves a stream of `Watch`, and decodes its events.
pub(super) fn serve_watches(
    replica: Arc<Replica>,
    access: Access,
    requests: Messages<WatchRequest>,
) -> Messages<WatchResponse> {
    let answers = super::watch::serve_watches(replica, access, requests);
    Box::pin(answers.map_ok(WatchAnswer::decode))
}
