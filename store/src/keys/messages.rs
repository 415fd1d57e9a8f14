//! The messages of etcd's API that the keyspace stores or returns: transactions with their
//! operations and results, and events. The front end has all others.

mod generated;
pub mod json_fields;
mod json_oneofs;

pub use self::generated::compare::{CompareResult, CompareTarget, Operand};
pub use self::generated::event::EventType;
pub use self::generated::range_request::{SortOrder, SortTarget};
pub use self::generated::request_op::Request as Operation;
pub use self::generated::response_op::Response as OperationResult;
pub use self::generated::*;

impl Operation {
    /// A put without a lease, or without a value a deletion.
    pub fn write(key: bytes::Bytes, value: Option<bytes::Bytes>) -> Self {
        match value {
            Some(value) => Self::Put(PutRequest {
                key,
                value,
                ..PutRequest::default()
            }),
            None => Self::DeleteRange(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        }
    }
}

impl From<Operation> for RequestOp {
    fn from(operation: Operation) -> Self {
        Self {
            request: Some(operation),
        }
    }
}

impl Compare {
    /// Compares the revision of a key's last change, which is 0 if the key does not exist.
    pub fn of_revision(key: bytes::Bytes, result: CompareResult, revision: i64) -> Self {
        Self {
            key,
            result: result.into(),
            target: CompareTarget::Mod.into(),
            operand: Some(Operand::ModRevision(revision)),
            ..Self::default()
        }
    }
}
