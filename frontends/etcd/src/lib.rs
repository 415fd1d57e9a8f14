//! etcd's v3 API on a Milonga log: programs that talk to etcd work unchanged.
//!
//! ```text
//! etcdctl, Patroni, … ──gRPC or JSON──▶ front end ──records──▶ the log ──▶ every front end
//! ```
//! A [`Frontend`] has no state of its own. All front ends replay one object (`keyspace.rs`) that
//! holds the keys with their revisions, history and leases; any number of them serve the same keys,
//! each linearizable.

mod bolt;
mod changes;
mod check;
mod error;
mod frontend;
mod health;
mod json;
mod keyspace;
mod kv;
mod large_range;
mod leases;
mod locks;
mod members;
mod proto;
mod quota;
mod request_memory;
mod routes;
mod snapshot;
mod unary;
mod waiters;
mod watch;

pub use bolt::BoltError;
pub use changes::{EtcdChange, KeyChanges, KeyChangesError};
pub use frontend::{Frontend, FrontendInfo, FrontendLimits};
pub use request_memory::{BodyError, MemoryShare, RequestMemory};
pub use routes::EtcdRoutes;
pub use snapshot::{EtcdSnapshot, ImportError, ImportedKeys};

/// The version of etcd whose API this is. Kubernetes trusts progress responses from 3.5.13 on, and
/// kubeadm 1.34 refuses versions before this one.
pub const API_VERSION: &str = "3.5.24";
