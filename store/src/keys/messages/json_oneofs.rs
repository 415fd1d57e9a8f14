//! Requests with a `oneof` in JSON, where each choice is a field of the message itself. Pure.
//!
//! serde's `flatten` is not used here: it would take a malformed choice for none.

use bytes::Bytes;
use serde::{Deserialize, Deserializer};

use super::json_fields::{read_base64, read_enum, read_integer};
use super::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, Operand, Operation, PutRequest,
    RangeRequest, RequestOp, TxnRequest,
};

#[derive(Deserialize)]
#[allow(clippy::struct_field_names, reason = "names of the protocol")]
struct OperationFields {
    request_range: Option<RangeRequest>,
    request_put: Option<PutRequest>,
    request_delete_range: Option<DeleteRangeRequest>,
    request_txn: Option<TxnRequest>,
}

impl<'de> Deserialize<'de> for RequestOp {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let fields = OperationFields::deserialize(from)?;
        let request = fields
            .request_range
            .map(Operation::Range)
            .or(fields.request_put.map(Operation::Put))
            .or(fields.request_delete_range.map(Operation::DeleteRange))
            .or(fields.request_txn.map(Operation::Txn));
        Ok(Self { request })
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct CompareFields {
    #[serde(deserialize_with = "read_enum::<CompareResult, _>")]
    result: i32,
    #[serde(deserialize_with = "read_enum::<CompareTarget, _>")]
    target: i32,
    #[serde(deserialize_with = "read_base64")]
    key: Bytes,
    #[serde(deserialize_with = "read_base64")]
    range_end: Bytes,
    #[serde(deserialize_with = "read_base64")]
    value: Bytes,
    #[serde(deserialize_with = "read_integer")]
    version: i64,
    #[serde(deserialize_with = "read_integer")]
    create_revision: i64,
    #[serde(deserialize_with = "read_integer")]
    mod_revision: i64,
    #[serde(deserialize_with = "read_integer")]
    lease: i64,
}

impl<'de> Deserialize<'de> for Compare {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let fields = CompareFields::deserialize(from)?;
        // A client may write all operands; the target says which one counts.
        let operand = CompareTarget::try_from(fields.target).map(|target| match target {
            CompareTarget::Version => Operand::Version(fields.version),
            CompareTarget::Create => Operand::CreateRevision(fields.create_revision),
            CompareTarget::Mod => Operand::ModRevision(fields.mod_revision),
            CompareTarget::Value => Operand::Value(fields.value),
            CompareTarget::Lease => Operand::Lease(fields.lease),
        });
        Ok(Self {
            result: fields.result,
            target: fields.target,
            key: fields.key,
            range_end: fields.range_end,
            operand: operand.ok(),
        })
    }
}
