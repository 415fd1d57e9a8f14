//! Feeds any bytes to the decoders of the etcd front end, and checks their memory (ETCD-13).
//!
//! Requests go through the public routes, so that the handlers see them, too. libFuzzer's
//! target in `tests/fuzz` includes this file.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Request, Version};
use bytes::Bytes;
use http_body_util::BodyExt;
use milonga_client::{Log, Options};
use milonga_etcd::{EtcdRoutes, EtcdSnapshot, Frontend, FrontendInfo};
use milonga_frontend_server::login::{CertifiedName, Peer};
use milonga_host::Clock;
use milonga_wire::{Caller, Role};
use miniature::Cluster;
use tokio::runtime::{Builder, Runtime};
use tower::ServiceExt;

/// A method for each type of request: its path for JSON, and its name in gRPC.
pub(crate) const METHODS: [(&str, &str); 30] = [
    ("kv/range", "etcdserverpb.KV/Range"),
    ("kv/put", "etcdserverpb.KV/Put"),
    ("kv/deleterange", "etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "etcdserverpb.KV/Txn"),
    ("kv/compaction", "etcdserverpb.KV/Compact"),
    ("watch", "etcdserverpb.Watch/Watch"),
    ("lease/grant", "etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/list", "etcdserverpb.Cluster/MemberList"),
    ("maintenance/alarm", "etcdserverpb.Maintenance/Alarm"),
    ("maintenance/hashkv", "etcdserverpb.Maintenance/HashKV"),
    ("lock/lock", "v3lockpb.Lock/Lock"),
    ("lock/unlock", "v3lockpb.Lock/Unlock"),
    ("election/campaign", "v3electionpb.Election/Campaign"),
    ("election/proclaim", "v3electionpb.Election/Proclaim"),
    ("election/resign", "v3electionpb.Election/Resign"),
    ("election/observe", "v3electionpb.Election/Observe"),
    // It has no path for JSON, so this one only names it.
    ("kv/rangestream", "etcdserverpb.KV/RangeStream"),
    ("auth/authenticate", "etcdserverpb.Auth/Authenticate"),
    ("auth/user/add", "etcdserverpb.Auth/UserAdd"),
    ("auth/user/changepw", "etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/get", "etcdserverpb.Auth/UserGet"),
    ("auth/user/grant", "etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/get", "etcdserverpb.Auth/RoleGet"),
    ("auth/role/grant", "etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "etcdserverpb.Auth/RoleRevokePermission"),
];

/// Virtual time after which a stream counts as quiet.
const QUIET: Duration = Duration::from_millis(20);
/// Parts of an answer that are read.
const PARTS_MAX: usize = 4;

/// The meaning of an input.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Decoder {
    /// The whole body of a gRPC call.
    Frames,
    /// A message in a valid frame.
    Protobuf,
    /// A compressed message in a valid frame.
    Gzip,
    Json,
    /// A file for an import.
    Snapshot,
}

impl Decoder {
    pub(crate) const ALL: [Self; 5] = [
        Self::Frames,
        Self::Protobuf,
        Self::Gzip,
        Self::Json,
        Self::Snapshot,
    ];

    /// The memory that an input of this length may take, with the work of its handler.
    fn memory_max(self, length: usize) -> usize {
        let fixed = match self {
            Self::Protobuf | Self::Snapshot => 0,
            // A short input can announce the largest message, or unpack to it.
            Self::Frames | Self::Gzip => 16 << 20,
            // The tree of values, of which there are 32,768 at most.
            Self::Json => (256 * length).min(24 << 20),
        };
        (1 << 20) + fixed + 16 * length
    }
}

/// A front end with keys and users, a client that may only read, and one that may change both.
pub(crate) struct Harness {
    pub(crate) routes: EtcdRoutes,
    reader: Arc<Caller>,
    pub(crate) writer: Arc<Caller>,
    clock: Clock,
    _cluster: Cluster,
    pub(crate) runtime: Runtime,
}

impl Harness {
    pub(crate) fn new() -> Self {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .expect("a runtime");
        let _entered = runtime.enter();
        let cluster = Cluster::new(1, 1, 8, 1);
        let (host, caller) = cluster.connect(Role::Trusted);
        let log = Log::new(host, caller, vec![cluster.address()], Options::default());
        let info = FrontendInfo {
            name: "test".to_owned(),
            listeners: vec![],
            stale_max: None,
            history_max: None,
            settings: [].into(),
        };
        let routes = runtime
            .block_on(Frontend::open(&log, "etcd", info))
            .expect("a new keyspace")
            .routes(Router::new());
        for (path, body) in [
            ("lease/grant", r#"{"ID":11,"TTL":1000000000}"#),
            ("kv/put", r#"{"key":"a2E=","value":"MQ==","lease":11}"#),
            ("kv/put", r#"{"key":"a2I="}"#),
            ("kv/compaction", r#"{"revision":2}"#),
            ("kv/deleterange", r#"{"key":"a2I="}"#),
            ("auth/user/add", r#"{"name":"root"}"#),
            ("auth/user/grant", r#"{"user":"root","role":"root"}"#),
            ("auth/user/add", r#"{"name":"ann"}"#),
            ("auth/role/add", r#"{"name":"team"}"#),
            (
                "auth/role/grant",
                r#"{"name":"team","perm":{"key":"a2E="}}"#,
            ),
            ("auth/enable", "{}"),
        ] {
            let Ok(response) =
                runtime.block_on(routes.clone().oneshot(json_request(path, body.into())));
            assert!(response.status().is_success(), "{path}");
        }
        Self {
            routes,
            reader: Arc::new(cluster.connect(Role::Reader).1),
            writer: Arc::new(cluster.connect(Role::Control).1),
            clock: log.host().clock.clone(),
            _cluster: cluster,
            runtime,
        }
    }

    /// Decodes `input`, as a request of the method with this index unless it is a file. Returns
    /// true if it was accepted, or refused only since the client may not write.
    pub(crate) fn feed(&self, decoder: Decoder, method: usize, input: &[u8]) -> bool {
        let (path, _) = METHODS[method % METHODS.len()];
        let mut is_accepted = false;
        let memory = allocation_counter::measure(|| {
            is_accepted = self.send(&self.reader, decoder, method, input);
        });
        assert!(
            memory.bytes_max <= decoder.memory_max(input.len()) as u64,
            "ETCD-13: {decoder:?} of {path} took {} bytes for {}",
            memory.bytes_max,
            input.len()
        );
        is_accepted
    }

    /// Sends `input` as a writer, and checks that the keyspace still answers: an update that
    /// panics would stop it at every front end. Memory is not checked, since the log grows.
    pub(crate) fn feed_as_writer(&self, decoder: Decoder, method: usize, input: &[u8]) {
        self.send(&self.writer, decoder, method, input);
        let all = json_request("kv/range", r#"{"key":"AA==","range_end":"AA=="}"#.into());
        let Ok(response) = self
            .runtime
            .block_on(self.routes.clone().oneshot(sent_by(&self.writer, all)));
        let (path, _) = METHODS[method % METHODS.len()];
        assert!(
            response.status().is_success(),
            "a range fails after {decoder:?} of {path}"
        );
    }

    fn send(&self, caller: &Arc<Caller>, decoder: Decoder, method: usize, input: &[u8]) -> bool {
        let (path, name) = METHODS[method % METHODS.len()];
        let request = match decoder {
            Decoder::Frames => grpc_request(name, input.to_vec()),
            Decoder::Protobuf => grpc_request(name, framed(false, input)),
            Decoder::Gzip => grpc_request(name, framed(true, input)),
            Decoder::Json => json_request(path, input.to_vec()),
            Decoder::Snapshot => return EtcdSnapshot::read(&Bytes::copy_from_slice(input)).is_ok(),
        };
        self.call(sent_by(caller, request))
    }

    fn call(&self, request: Request<Body>) -> bool {
        // In both protocols: success, or "permission denied".
        let accepts = |headers: &HeaderMap| {
            headers
                .get("grpc-status")
                .is_none_or(|code| code == "0" || code == "7")
        };
        let call = async {
            let Ok(mut response) = self.routes.clone().oneshot(request).await;
            if !matches!(response.status().as_u16(), 200 | 403) || !accepts(response.headers()) {
                return false;
            }
            for _ in 0..PARTS_MAX {
                if let Some(Ok(part)) = response.frame().await
                    && let Some(trailers) = part.trailers_ref()
                {
                    return accepts(trailers);
                }
            }
            true
        };
        self.runtime
            .block_on(async { self.clock.within(QUIET, call).await.unwrap_or(true) })
    }
}

pub(crate) fn sent_by(caller: &Arc<Caller>, mut request: Request<Body>) -> Request<Body> {
    request.extensions_mut().insert(Arc::new(Peer {
        certificate: Some(CertifiedName::Member(Arc::clone(caller))),
        ..Peer::LOCAL
    }));
    request
}

/// A message behind gRPC's prefix.
pub(crate) fn framed(is_compressed: bool, message: &[u8]) -> Vec<u8> {
    let length = (message.len() as u32).to_be_bytes();
    [&[u8::from(is_compressed)], &length[..], message].concat()
}

pub(crate) fn json_request(path: &str, body: Vec<u8>) -> Request<Body> {
    Request::post(format!("/v3/{path}"))
        .body(body.into())
        .expect("a valid path")
}

fn grpc_request(name: &str, body: Vec<u8>) -> Request<Body> {
    Request::post(format!("/{name}"))
        .version(Version::HTTP_2)
        .header("grpc-encoding", "gzip")
        .body(body.into())
        .expect("a valid path")
}
