//! The records of a keyspace in the log, and their outcomes. Pure.
//!
//! All these types are stored. An enum may gain a variant at its end, and nothing else may change:
//! see `docs/formats.md`.

use std::collections::BTreeMap;

use bytes::Bytes;
use milonga_wire::Position;
use serde::{Deserialize, Serialize};

use super::version::KeyVersion;
use crate::keys::error::EtcdError;
use crate::keys::messages::{Operation, TxnRequest, TxnResponse};

/// A change of the keyspace, as stored in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum KeyspaceUpdate {
    /// A checked transaction; single puts and deletes are transactions of one operation.
    Txn(#[serde(with = "protobuf")] TxnRequest),
    /// Grants a lease with an id that the caller chose.
    Grant { lease: i64, ttl: i64 },
    /// Renews a lease.
    Renew { lease: i64 },
    /// Ends a lease with its keys.
    Revoke { lease: i64 },
    /// Ends a lease that was not renewed since its renewal at `renewed`.
    Expire { lease: i64, renewed: Position },
    /// Removes the history below a revision.
    Compact { revision: i64 },
    /// Grants or renews the lease of a front end, which is in the list of members until it ends.
    Join {
        lease: i64,
        ttl: i64,
        member: MemberInfo,
    },
    /// A step of the import `id`.
    Import { id: u64, step: ImportStep },
    /// Keeps the history from a revision on for an object that gets the changes.
    Retain { object: String, from: i64 },
    /// Keeps no more history for that object.
    Release { object: String },
    /// Removes the compacted history below a revision, which watchers have had time to get.
    DropHistory { revision: i64 },
    /// Jumps to a revision and compacts all below it, unless it has been reached.
    RaiseRevision { revision: i64 },
    /// An update that is refused if one of its leases has a key outside of `writable` (AUTH-22).
    Guarded {
        writable: WritableKeys,
        update: LeaseUpdate,
    },
}

/// The updates of a client that concern all keys of a lease.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LeaseUpdate {
    Txn(#[serde(with = "protobuf")] TxnRequest),
    Renew { lease: i64 },
    Revoke { lease: i64 },
}

/// Disjoint ranges that a client may write: the first key of each, and its end if it has one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct WritableKeys(pub(super) BTreeMap<Bytes, Option<Bytes>>);

/// True if a branch of the transaction puts a key.
pub fn has_put(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    operations.any(|operation| match &operation.request {
        Some(Operation::Put(_)) => true,
        Some(Operation::Txn(nested)) => has_put(nested),
        Some(Operation::Range(_) | Operation::DeleteRange(_)) | None => false,
    })
}

/// A front end in the list of members.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MemberInfo {
    pub id: u64,
    /// The cluster that it serves. A restored or mirrored log has members of its source, too.
    pub cluster_id: u64,
    pub name: String,
    pub client_urls: Vec<String>,
}

/// One record of an import. The variants come in this order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ImportStep {
    Begin,
    Leases(Vec<LeaseGrant>),
    /// Keys and their versions, by revision.
    Versions(Vec<(Bytes, KeyVersion)>),
    End {
        revision: i64,
        compacted: Option<i64>,
    },
}

/// A client's lease, without its keys and renewals.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct LeaseGrant {
    pub id: i64,
    /// Lifetime without renewal, in seconds.
    pub ttl: i64,
}

/// The result of an update, and the revision after it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyspaceOutcome {
    pub revision: i64,
    pub result: Result<UpdateEffect, EtcdError>,
}

/// The effect of an update that took place.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum UpdateEffect {
    Txn(#[serde(with = "protobuf")] TxnResponse),
    /// A lease was granted or renewed.
    Lease {
        ttl: i64,
    },
    Done,
}

/// Protobuf inside of records: clients' messages are stored as they came.
mod protobuf {
    use bytes::Bytes;
    use prost::Message;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<S: Serializer, M: Message>(
        message: &M,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        Bytes::from(message.encode_to_vec()).serialize(to)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>, M: Message + Default>(
        from: D,
    ) -> Result<M, D::Error> {
        M::decode(Bytes::deserialize(from)?).map_err(D::Error::custom)
    }
}
