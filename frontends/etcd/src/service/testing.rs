//! A front end for tests.

use milonga_client::{Log, Options};
use milonga_wire::Role;
use miniature::Cluster;

use super::access::Access::Full;
use super::kv::revision_of;
use crate::protocol::PutRequest;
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
