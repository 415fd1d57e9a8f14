//! Queries about keys, leases and locks, and their pages.

use serde::{Deserialize, Serialize};

use super::page::{Blob, Page};

/// The keys with a prefix, in order.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct KeysQuery {
    /// A keyspace of etcd, or a map; `etcd` by default.
    pub keyspace: Option<String>,
    /// The prefix, as text.
    pub prefix: String,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// A version of a key.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct KeyRow {
    /// The key.
    pub key: Blob,
    /// Its value; `None` if this version deleted it.
    pub value: Option<Blob>,
    /// The revision of this version. In a map, that is its position.
    pub revision: String,
    /// Its position, in a map. For etcd, see
    /// [`TimelineQuery::revision`](crate::TimelineQuery::revision).
    pub position: Option<u64>,
    /// The revision that created a key of etcd.
    pub created: Option<String>,
    /// The number of puts since then.
    pub version: Option<i64>,
    /// The id of its lease.
    pub lease: Option<String>,
}

/// One key, with a page of its history.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct KeyQuery {
    /// A keyspace of etcd, or a map; `etcd` by default.
    pub keyspace: Option<String>,
    /// The key, as text.
    pub key: String,
    /// The key as in [`Blob::base64`], instead of `key`.
    pub key_base64: Option<String>,
    /// The newest revision to show.
    pub revision: Option<u64>,
    /// Returns one version, and does not cut it.
    pub whole: bool,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// The answer to a [`KeyQuery`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct KeyPage {
    /// True if the key exists at the position that was asked for.
    pub exists: bool,
    /// Its versions, the newest first.
    pub history: Page<KeyRow>,
    /// The revision below which versions were compacted or trimmed, if any were.
    pub compacted: Option<String>,
}

/// The leases of a keyspace. As in etcd, a lease needs the right to read all its keys.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct LeasesQuery {
    /// A keyspace of etcd, or a map; `etcd` by default.
    pub keyspace: Option<String>,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// The keys of one lease.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct LeaseQuery {
    /// A keyspace of etcd, or a map; `etcd` by default.
    pub keyspace: Option<String>,
    /// Its id, as in [`LeaseRow::id`].
    pub lease: String,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// A lease.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct LeaseRow {
    /// Its id: hexadecimal for etcd, as `etcdctl` shows it, and decimal for a map.
    pub id: String,
    /// Its lifetime without a renewal.
    pub ttl_ms: u64,
    /// The position of its last renewal, or of its grant.
    pub renewed: u64,
    /// Its first keys.
    pub keys: Vec<Blob>,
    /// The number of all its keys.
    pub key_count: usize,
}

/// Locks, by name.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct LocksQuery {
    /// The keyspace of etcd whose locks and elections are meant; `None` for native locks.
    pub keyspace: Option<String>,
    /// Shows the state just after this position, instead of the present.
    pub at: Option<u64>,
    /// The cursor from the previous page.
    pub cursor: Option<String>,
    /// The most items to return: 50 by default, and at most 500.
    pub limit: Option<usize>,
}

/// A lock, or an election.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct LockRow {
    /// Its name.
    pub name: Blob,
    /// Its holder or leader.
    pub holder: Option<LockClaim>,
    /// The first of its waiters, in the order of their turns.
    pub waiters: Vec<LockClaim>,
    /// The number of all its waiters.
    pub waiter_count: usize,
}

/// A holder of a lock, or a waiter.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct LockClaim {
    /// The name of the owner. For etcd it is the key's value, which only elections have.
    pub owner: Blob,
    /// Its fencing token, or the revision that created its key.
    pub token: Option<String>,
    /// The id of its lease, for etcd.
    pub lease: Option<String>,
    /// Its lifetime without a renewal.
    pub ttl_ms: u64,
}
