//! etcd's v3 API on a Milonga log: programs that talk to etcd work unchanged.
//!
//! ```text
//! etcdctl, Patroni, … ──gRPC or JSON──▶ front end ──records──▶ the log ──▶ every front end
//! ```
//! A [`Frontend`] stores nothing itself. All front ends replay one object that holds the keys with
//! their revisions, history and leases; any number of them serve the same keys, each linearizable.
//!
//! `protocol/` has the messages, `state/` decides, and `service/` connects both to the log. The
//! keyspace itself is in [`milonga_store::keys`].

mod listener;
mod protocol;
mod service;
mod state;

pub use listener::{EtcdServer, KeyspaceRemoved};
pub use protocol::bolt::BoltError;
pub use service::config::FrontendInfo;
pub use service::frontend::Frontend;
pub use service::routes::EtcdRoutes;
pub use state::snapshot_file::{EtcdSnapshot, ImportError, ImportedKeys};

/// The version of etcd whose API this is. Kubernetes trusts progress responses from 3.5.13 on, and
/// the client for Go can be told to refuse all but the last two minor versions.
pub const API_VERSION: &str = "3.7.4";
/// The version that etcd reports for its cluster and its snapshots: without the patch level.
const STORAGE_VERSION: &str = "3.7.0";
