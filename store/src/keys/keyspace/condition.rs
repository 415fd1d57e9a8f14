//! The conditions under which a transaction across objects changes keys. Pure.
//!
//! A refusal in `apply` would not stop the transaction's other writes. So its record has every
//! reason for one as a condition (TXN-1). Those are stored: the enum may only grow at its end.

use bytes::Bytes;
use milonga_objects::users::Resource;
use serde::{Deserialize, Serialize};

use super::update::{WritableKeys, protobuf};
use super::{Keyspace, LeaseUpdate, leased_puts};
use crate::keys::error::EtcdError;
use crate::keys::messages::{Compare, Operation, PutRequest, RequestOp, TxnRequest};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum KeyCondition {
    /// A comparison has this result.
    Compare(#[serde(with = "protobuf")] Compare, bool),
    /// No import runs, and none of these operations would be refused. If ranges are given, their
    /// leases have no other keys (AUTH-22).
    Accepts(#[serde(with = "protobuf")] TxnRequest, Option<WritableKeys>),
    /// No remembered transaction had the idempotency key with this digest.
    NoReceipt([u8; 16]),
}

impl Keyspace {
    /// Checks that `operations` would be carried out now. Returns the condition under which they
    /// still are at a later position.
    pub(crate) fn accept(
        &self,
        operations: &[RequestOp],
        may_write: &dyn Fn(Resource<'_>) -> bool,
    ) -> Result<KeyCondition, EtcdError> {
        let refusable = TxnRequest {
            success: operations.iter().filter_map(refusable_part).collect(),
            ..TxnRequest::default()
        };
        self.check_commit(&refusable)?;

        let mut writable = None;
        if !leased_puts(&refusable).is_empty() {
            let found = self.find_writable(&LeaseUpdate::Txn(refusable.clone()), may_write);
            writable = Some(found.ok_or(EtcdError::PermissionDenied)?);
        }
        Ok(KeyCondition::Accepts(refusable, writable))
    }

    pub(super) fn meets(&self, condition: KeyCondition) -> bool {
        match condition {
            KeyCondition::Compare(compare, result) => self.holds(&compare) == result,
            KeyCondition::Accepts(request, writable) => {
                self.check_commit(&request).is_ok()
                    && writable.is_none_or(|it| self.has_only(&it, &LeaseUpdate::Txn(request)))
            }
            KeyCondition::NoReceipt(key) => self.receipt(&key).is_none(),
        }
    }
}

/// An operation without its value; `None` if no state of the keys can make it fail.
fn refusable_part(operation: &RequestOp) -> Option<RequestOp> {
    match operation.request.as_ref()? {
        Operation::Put(put) if put.lease != 0 || put.ignore_value || put.ignore_lease => {
            let value = Bytes::new();
            Some(
                Operation::Put(PutRequest {
                    value,
                    ..put.clone()
                })
                .into(),
            )
        }
        Operation::Put(_) | Operation::DeleteRange(_) => None,
        Operation::Range(_) | Operation::Txn(_) => Some(operation.clone()),
    }
}
