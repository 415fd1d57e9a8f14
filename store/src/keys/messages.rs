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
