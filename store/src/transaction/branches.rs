//! The conditions and steps of a transaction, as data. Pure.

use serde::Serialize;

use crate::keys::keyspace::protobuf;
use crate::keys::messages::{
    Compare, CompareResult, CompareTarget, Operation, RangeRequest, RequestOp, TxnRequest,
};
use crate::topics::catalog::GroupPartition;
use crate::topics::records::batch::TopicRecord;

/// Conditions on keys and offsets, and the steps that take place together if all of them hold.
/// [`Store::transact`](crate::Store::transact) runs it.
///
/// ```
/// use milonga_store::{StoreTransaction, TopicRecord};
///
/// let sale = StoreTransaction::new()
///     .if_revision("/stock/shoes", 41)
///     .put("/stock/shoes", "6")
///     .send("sales", TopicRecord::new("shoes", "sold one"))
///     .otherwise(StoreTransaction::new().get("/stock/shoes"));
/// ```
/// It may have 128 conditions, 128 steps in each branch, and 1.5 MiB in all. A branch may write a
/// key only once, as in etcd.
#[derive(Clone, Debug, Default, Serialize)]
#[must_use]
pub struct StoreTransaction {
    pub(super) conditions: Vec<BranchCondition>,
    pub(super) then: Vec<BranchStep>,
    pub(super) otherwise: Vec<BranchStep>,
    /// A digest of the idempotency key and its user.
    pub(super) once: Option<[u8; 16]>,
}

/// Receipts have digests of this enum and the next, so both may only grow at their ends.
#[derive(Clone, Debug, Serialize)]
pub(super) enum BranchCondition {
    Key(#[serde(with = "protobuf")] Compare),
    /// Compares a field of the key that stands for an offset with a number.
    Offset(GroupPartition, CompareTarget, CompareResult, i64),
}

#[derive(Clone, Debug, Serialize)]
pub(super) enum BranchStep {
    /// A range, a put or a deletion.
    Key(#[serde(with = "protobuf")] RequestOp),
    Send(SendStep),
    Commit {
        name: GroupPartition,
        offset: i64,
        prev_kv: bool,
    },
    ReadOffset(GroupPartition, #[serde(with = "protobuf")] RangeRequest),
    Nested(StoreTransaction),
}

#[derive(Clone, Debug, Serialize)]
pub(super) struct SendStep {
    pub(super) topic: String,
    pub(super) partition: Option<i32>,
    pub(super) record: TopicRecord,
}

impl StoreTransaction {
    /// The same transaction without records and offsets.
    pub(super) fn key_request(&self) -> TxnRequest {
        let operation = |step: &BranchStep| match step {
            BranchStep::Key(operation) => Some(operation.clone()),
            BranchStep::Nested(nested) => Some(Operation::Txn(nested.key_request()).into()),
            BranchStep::Send(_) | BranchStep::Commit { .. } | BranchStep::ReadOffset(..) => None,
        };
        let compare = |condition: &BranchCondition| match condition {
            BranchCondition::Key(compare) => Some(compare.clone()),
            BranchCondition::Offset(..) => None,
        };

        TxnRequest {
            compare: self.conditions.iter().filter_map(compare).collect(),
            success: self.then.iter().filter_map(operation).collect(),
            failure: self.otherwise.iter().filter_map(operation).collect(),
        }
    }
}
