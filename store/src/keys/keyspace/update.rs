//! The records of a keyspace in the log, and their outcomes. Pure.
//!
//! All these types are stored. An enum may gain a variant at its end, and nothing else may change:
//! see `docs/design/formats.md`.

use std::collections::BTreeMap;

use bytes::Bytes;
use milonga_wire::{Position, Span};
use serde::{Deserialize, Serialize};

use super::receipts::TransactionReceipt;
use super::version::KeyVersion;
use crate::keys::error::EtcdError;
use crate::keys::messages::{Operation, TxnRequest, TxnResponse};
use crate::settings::SettingUpdate;

/// A change of the keyspace, as stored in the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum KeyspaceUpdate {
    /// A checked transaction; single puts and deletes are transactions of one operation.
    Txn(#[serde(with = "protobuf")] TxnRequest),
    /// Grants a lease with an id that the caller chose.
    Grant {
        /// The id of the lease.
        lease: i64,
        /// Lifetime without renewal, in seconds.
        ttl: i64,
    },
    /// Renews a lease.
    Renew {
        /// The id of the lease.
        lease: i64,
    },
    /// Ends a lease with its keys.
    Revoke {
        /// The id of the lease.
        lease: i64,
    },
    /// Ends a lease that was not renewed since its renewal at `renewed`.
    Expire {
        /// The id of the lease.
        lease: i64,
        /// Position of the last renewal or grant that the writer has seen.
        renewed: Position,
    },
    /// Removes the history below a revision.
    Compact {
        /// The oldest revision that stays readable.
        revision: i64,
    },
    /// Grants or renews the lease of a front end, which is in the list of members until it ends.
    Join {
        /// The id of the lease.
        lease: i64,
        /// Lifetime without renewal, in seconds.
        ttl: i64,
        /// The front end that holds the lease.
        member: MemberInfo,
    },
    /// A step of the import `id`.
    Import {
        /// Tells this import from one that it replaces.
        id: u64,
        /// The content of this record.
        step: ImportStep,
    },
    /// Keeps the history from a revision on for an object that gets the changes.
    Retain {
        /// The name of the object that gets the changes.
        object: String,
        /// The first revision that the object may lack.
        from: i64,
    },
    /// Keeps no more history for that object.
    Release {
        /// The name of the object that gets the changes.
        object: String,
    },
    /// Removes the compacted history below a revision, which watchers have had time to get.
    DropHistory {
        /// The revision from which on changes stay.
        revision: i64,
    },
    /// Jumps to a revision and compacts all below it, unless it has been reached.
    RaiseRevision {
        /// The new revision.
        revision: i64,
    },
    /// An update that is refused if one of its leases has a key outside of `writable` (AUTH-22).
    Guarded {
        /// Ranges that the client may write.
        writable: WritableKeys,
        /// The client's update.
        update: LeaseUpdate,
    },
    /// The operations on keys of a transaction across objects, whose record has the conditions.
    Planned {
        /// The operations of the chosen branches, as one branch without comparisons.
        #[serde(with = "protobuf")]
        request: TxnRequest,
        /// Present if the transaction has an idempotency key.
        receipt: Option<TransactionReceipt>,
    },
    /// Keeps the times of later changes, until the history of `object` is released.
    KeepTimes {
        /// The name of the object that gets the changes.
        object: String,
    },
    /// Stores a setting for all front ends, and for other writers of keys.
    Configure(SettingUpdate),
    /// Ends the alarm for these spans, which are all that the log has lost. Needs
    /// [`FeatureLevel::LOSS_ALARM`](milonga_wire::FeatureLevel::LOSS_ALARM).
    AcceptLosses(Vec<Span>),
}

/// The updates of a client that concern all keys of a lease.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum LeaseUpdate {
    /// A transaction that puts keys with leases.
    Txn(#[serde(with = "protobuf")] TxnRequest),
    /// Renews a lease.
    Renew {
        /// The id of the lease.
        lease: i64,
    },
    /// Ends a lease with its keys.
    Revoke {
        /// The id of the lease.
        lease: i64,
    },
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
    /// The member id that clients see.
    pub id: u64,
    /// The cluster that it serves. A restored or mirrored log has members of its source, too.
    pub cluster_id: u64,
    /// The member name that clients see.
    pub name: String,
    /// The addresses at which clients reach the front end.
    pub client_urls: Vec<String>,
}

/// One record of an import. The variants come in this order.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum ImportStep {
    /// Discards any unfinished import, and makes the keys unusable until the end.
    Begin,
    /// Adds leases of clients.
    Leases(Vec<LeaseGrant>),
    /// Keys and their versions, by revision.
    Versions(Vec<(Bytes, KeyVersion)>),
    /// Makes the imported keys usable.
    End {
        /// The revision of the imported keyspace.
        revision: i64,
        /// The revision of its last compaction, if there was one.
        compacted: Option<i64>,
    },
}

/// A client's lease, without its keys and renewals.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct LeaseGrant {
    /// The id of the lease.
    pub id: i64,
    /// Lifetime without renewal, in seconds.
    pub ttl: i64,
}

/// The result of an update, and the revision after it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct KeyspaceOutcome {
    /// The revision of the keyspace after the update.
    pub revision: i64,
    /// The effect of the update, or its refusal.
    pub result: Result<UpdateEffect, EtcdError>,
}

/// The effect of an update that took place.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum UpdateEffect {
    /// A transaction ran, with this response.
    Txn(#[serde(with = "protobuf")] TxnResponse),
    /// A lease was granted or renewed.
    Lease {
        /// Lifetime without renewal, in seconds.
        ttl: i64,
    },
    /// The update has no result.
    Done,
}

/// Protobuf inside of records: clients' messages are stored as they came.
pub(crate) mod protobuf {
    use bytes::Bytes;
    use prost::Message;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<S: Serializer, M: Message>(
        message: &M,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        Bytes::from(message.encode_to_vec()).serialize(to)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>, M: Message + Default>(
        from: D,
    ) -> Result<M, D::Error> {
        M::decode(Bytes::deserialize(from)?).map_err(D::Error::custom)
    }
}
