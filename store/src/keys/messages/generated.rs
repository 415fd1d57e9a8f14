//! Generated from `frontends/etcd/proto/etcd.proto`, which says how to change these messages.

#![allow(dead_code, unreachable_pub, clippy::pedantic, reason = "generated")]

use super::json_fields as json;

/// The fields with which responses begin.
#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct ResponseHeader {
    /// The id of the cluster.
    #[prost(uint64, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub cluster_id: u64,
    /// The id of the front end that answers.
    #[prost(uint64, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub member_id: u64,
    /// The revision of the keyspace when the request was carried out.
    #[prost(int64, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub revision: i64,
    /// The number that clients take for etcd's Raft term.
    #[prost(uint64, tag = "4")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub raft_term: u64,
}
/// A key with its value and revisions.
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct KeyValue {
    /// The key, which is never empty.
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64")]
    pub key: ::prost::bytes::Bytes,
    /// The revision that created the key.
    #[prost(int64, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub create_revision: i64,
    /// The revision that last changed the key.
    #[prost(int64, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub mod_revision: i64,
    /// The number of puts since the key was created.
    #[prost(int64, tag = "4")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub version: i64,
    /// The value that was put.
    #[prost(bytes = "bytes", tag = "5")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64")]
    pub value: ::prost::bytes::Bytes,
    /// The id of the lease with which the key ends, or 0.
    #[prost(int64, tag = "6")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub lease: i64,
}
/// A change of one key, for watchers.
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct Event {
    /// Tells a put from a deletion.
    #[prost(enumeration = "event::EventType", tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_enum::<event::EventType, _>")]
    pub r#type: i32,
    /// The new version; for a deletion only the key and the revision.
    #[prost(message, optional, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub kv: ::core::option::Option<KeyValue>,
    /// The version before the change, if it is known and wanted.
    #[prost(message, optional, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub prev_kv: ::core::option::Option<KeyValue>,
}
/// Nested message and enum types in `Event`.
pub mod event {
    /// The kind of a change.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum EventType {
        /// The key was created or overwritten.
        Put = 0,
        /// The key was deleted.
        Delete = 1,
    }
    impl EventType {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::Put => "PUT",
                Self::Delete => "DELETE",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "PUT" => Some(Self::Put),
                "DELETE" => Some(Self::Delete),
                _ => None,
            }
        }
    }
}
// --- KV ---

/// Reads a key, or a range of keys.
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct RangeRequest {
    /// The key, or the first key of the range.
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(deserialize_with = "json::read_base64")]
    pub key: ::prost::bytes::Bytes,
    /// The exclusive end: empty for one key, a zero byte for no end.
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(deserialize_with = "json::read_base64")]
    pub range_end: ::prost::bytes::Bytes,
    /// The most keys to return; 0 for no limit.
    #[prost(int64, tag = "3")]
    #[serde(deserialize_with = "json::read_integer")]
    pub limit: i64,
    /// The revision to read; 0 for the newest.
    #[prost(int64, tag = "4")]
    #[serde(deserialize_with = "json::read_integer")]
    pub revision: i64,
    /// The direction in which the keys are sorted.
    #[prost(enumeration = "range_request::SortOrder", tag = "5")]
    #[serde(deserialize_with = "json::read_enum::<range_request::SortOrder, _>")]
    pub sort_order: i32,
    /// The field by which the keys are sorted.
    #[prost(enumeration = "range_request::SortTarget", tag = "6")]
    #[serde(deserialize_with = "json::read_enum::<range_request::SortTarget, _>")]
    pub sort_target: i32,
    /// Allows an answer from a copy that may be stale.
    #[prost(bool, tag = "7")]
    pub serializable: bool,
    /// Leaves the values out.
    #[prost(bool, tag = "8")]
    pub keys_only: bool,
    /// Returns only the number of keys.
    #[prost(bool, tag = "9")]
    pub count_only: bool,
    /// Leaves out keys that last changed before this revision.
    #[prost(int64, tag = "10")]
    #[serde(deserialize_with = "json::read_integer")]
    pub min_mod_revision: i64,
    /// Leaves out keys that last changed after this revision, unless it is 0.
    #[prost(int64, tag = "11")]
    #[serde(deserialize_with = "json::read_integer")]
    pub max_mod_revision: i64,
    /// Leaves out keys that were created before this revision.
    #[prost(int64, tag = "12")]
    #[serde(deserialize_with = "json::read_integer")]
    pub min_create_revision: i64,
    /// Leaves out keys that were created after this revision, unless it is 0.
    #[prost(int64, tag = "13")]
    #[serde(deserialize_with = "json::read_integer")]
    pub max_create_revision: i64,
}
/// Nested message and enum types in `RangeRequest`.
pub mod range_request {
    /// The direction in which keys are sorted.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum SortOrder {
        /// Ascending, but a limit may apply before the keys are sorted.
        None = 0,
        /// The lowest comes first.
        Ascend = 1,
        /// The highest comes first.
        Descend = 2,
    }
    impl SortOrder {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::None => "NONE",
                Self::Ascend => "ASCEND",
                Self::Descend => "DESCEND",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "NONE" => Some(Self::None),
                "ASCEND" => Some(Self::Ascend),
                "DESCEND" => Some(Self::Descend),
                _ => None,
            }
        }
    }
    /// The field by which keys are sorted.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum SortTarget {
        /// The key itself.
        Key = 0,
        /// The number of puts.
        Version = 1,
        /// The revision that created the key.
        Create = 2,
        /// The revision that last changed the key.
        Mod = 3,
        /// The bytes of the value.
        Value = 4,
    }
    impl SortTarget {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::Key => "KEY",
                Self::Version => "VERSION",
                Self::Create => "CREATE",
                Self::Mod => "MOD",
                Self::Value => "VALUE",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "KEY" => Some(Self::Key),
                "VERSION" => Some(Self::Version),
                "CREATE" => Some(Self::Create),
                "MOD" => Some(Self::Mod),
                "VALUE" => Some(Self::Value),
                _ => None,
            }
        }
    }
}
/// The keys that were read.
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct RangeResponse {
    /// The revision of the keyspace, and the origin of the response.
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    /// The keys that pass the filters, up to the limit.
    #[prost(message, repeated, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub kvs: ::prost::alloc::vec::Vec<KeyValue>,
    /// True if the limit has left keys out.
    #[prost(bool, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub more: bool,
    /// The number of keys in the range, regardless of the limit and the filters.
    #[prost(int64, tag = "4")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub count: i64,
}
/// Creates or overwrites a key.
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct PutRequest {
    /// The key, which must not be empty.
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(deserialize_with = "json::read_base64")]
    pub key: ::prost::bytes::Bytes,
    /// The new value.
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(deserialize_with = "json::read_base64")]
    pub value: ::prost::bytes::Bytes,
    /// The id of the lease with which the key ends, or 0.
    #[prost(int64, tag = "3")]
    #[serde(deserialize_with = "json::read_integer")]
    pub lease: i64,
    /// Asks for the version that is replaced.
    #[prost(bool, tag = "4")]
    pub prev_kv: bool,
    /// Keeps the value of the key, which must exist.
    #[prost(bool, tag = "5")]
    pub ignore_value: bool,
    /// Keeps the lease of the key, which must exist.
    #[prost(bool, tag = "6")]
    pub ignore_lease: bool,
}
/// The result of a put.
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct PutResponse {
    /// The revision of the keyspace, and the origin of the response.
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    /// The replaced version, if there was one and the request asked for it.
    #[prost(message, optional, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub prev_kv: ::core::option::Option<KeyValue>,
}
/// Deletes a key, or a range of keys.
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct DeleteRangeRequest {
    /// The key, or the first key of the range.
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(deserialize_with = "json::read_base64")]
    pub key: ::prost::bytes::Bytes,
    /// The exclusive end: empty for one key, a zero byte for no end.
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(deserialize_with = "json::read_base64")]
    pub range_end: ::prost::bytes::Bytes,
    /// Asks for the versions that are deleted.
    #[prost(bool, tag = "3")]
    pub prev_kv: bool,
}
/// The result of a deletion.
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct DeleteRangeResponse {
    /// The revision of the keyspace, and the origin of the response.
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    /// The number of deleted keys.
    #[prost(int64, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub deleted: i64,
    /// The deleted versions, if the request asked for them.
    #[prost(message, repeated, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub prev_kvs: ::prost::alloc::vec::Vec<KeyValue>,
}
/// A condition on a key, or on all keys of a range.
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct Compare {
    /// The relation that must hold between the field and the operand.
    #[prost(enumeration = "compare::CompareResult", tag = "1")]
    pub result: i32,
    /// The field that is compared.
    #[prost(enumeration = "compare::CompareTarget", tag = "2")]
    pub target: i32,
    /// The key, or the first key of the range.
    #[prost(bytes = "bytes", tag = "3")]
    pub key: ::prost::bytes::Bytes,
    /// The exclusive end: empty for one key, a zero byte for no end.
    #[prost(bytes = "bytes", tag = "64")]
    pub range_end: ::prost::bytes::Bytes,
    /// An operand for another target counts as zero, or as empty.
    #[prost(oneof = "compare::Operand", tags = "4, 5, 6, 7, 8")]
    pub operand: ::core::option::Option<compare::Operand>,
}
/// Nested message and enum types in `Compare`.
pub mod compare {
    /// The relation between a field and an operand.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum CompareResult {
        /// The field equals the operand.
        Equal = 0,
        /// The field is greater than the operand.
        Greater = 1,
        /// The field is less than the operand.
        Less = 2,
        /// The field differs from the operand.
        NotEqual = 3,
    }
    impl CompareResult {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::Equal => "EQUAL",
                Self::Greater => "GREATER",
                Self::Less => "LESS",
                Self::NotEqual => "NOT_EQUAL",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "EQUAL" => Some(Self::Equal),
                "GREATER" => Some(Self::Greater),
                "LESS" => Some(Self::Less),
                "NOT_EQUAL" => Some(Self::NotEqual),
                _ => None,
            }
        }
    }
    /// The field of a key that a condition compares.
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum CompareTarget {
        /// The number of puts.
        Version = 0,
        /// The revision that created the key.
        Create = 1,
        /// The revision that last changed the key.
        Mod = 2,
        /// The bytes of the value.
        Value = 3,
        /// The id of the lease.
        Lease = 4,
    }
    impl CompareTarget {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::Version => "VERSION",
                Self::Create => "CREATE",
                Self::Mod => "MOD",
                Self::Value => "VALUE",
                Self::Lease => "LEASE",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "VERSION" => Some(Self::Version),
                "CREATE" => Some(Self::Create),
                "MOD" => Some(Self::Mod),
                "VALUE" => Some(Self::Value),
                "LEASE" => Some(Self::Lease),
                _ => None,
            }
        }
    }
    /// An operand for another target counts as zero, or as empty.
    #[derive(Clone, PartialEq, Eq, Hash, ::prost::Oneof)]
    pub enum Operand {
        /// A number of puts.
        #[prost(int64, tag = "4")]
        Version(i64),
        /// A revision of creation.
        #[prost(int64, tag = "5")]
        CreateRevision(i64),
        /// A revision of the last change.
        #[prost(int64, tag = "6")]
        ModRevision(i64),
        /// The bytes of a value.
        #[prost(bytes, tag = "7")]
        Value(::prost::bytes::Bytes),
        /// The id of a lease, or 0 for none.
        #[prost(int64, tag = "8")]
        Lease(i64),
    }
}
/// An operation in a branch of a transaction.
#[derive(Clone, PartialEq, ::prost::Message)]
pub struct RequestOp {
    /// The kind of an operation, with its arguments.
    #[prost(oneof = "request_op::Request", tags = "1, 2, 3, 4")]
    pub request: ::core::option::Option<request_op::Request>,
}
/// Nested message and enum types in `RequestOp`.
pub mod request_op {
    /// The kind of an operation, with its arguments.
    #[derive(Clone, PartialEq, ::prost::Oneof)]
    pub enum Request {
        /// Reads keys.
        #[prost(message, tag = "1")]
        Range(super::RangeRequest),
        /// Puts a key.
        #[prost(message, tag = "2")]
        Put(super::PutRequest),
        /// Deletes keys.
        #[prost(message, tag = "3")]
        DeleteRange(super::DeleteRangeRequest),
        /// Runs a nested transaction.
        #[prost(message, tag = "4")]
        Txn(super::TxnRequest),
    }
}
/// The result of an operation in a transaction.
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct ResponseOp {
    /// The kind of an operation, with its result.
    #[prost(oneof = "response_op::Response", tags = "1, 2, 3, 4")]
    #[serde(flatten)]
    pub response: ::core::option::Option<response_op::Response>,
}
/// Nested message and enum types in `ResponseOp`.
pub mod response_op {
    /// The kind of an operation, with its result.
    #[derive(serde::Serialize, Clone, PartialEq, ::prost::Oneof)]
    pub enum Response {
        /// The keys that were read.
        #[prost(message, tag = "1")]
        #[serde(rename(serialize = "response_range"))]
        Range(super::RangeResponse),
        /// The result of a put.
        #[prost(message, tag = "2")]
        #[serde(rename(serialize = "response_put"))]
        Put(super::PutResponse),
        /// The result of a deletion.
        #[prost(message, tag = "3")]
        #[serde(rename(serialize = "response_delete_range"))]
        DeleteRange(super::DeleteRangeResponse),
        /// The result of a nested transaction.
        #[prost(message, tag = "4")]
        #[serde(rename(serialize = "response_txn"))]
        Txn(super::TxnResponse),
    }
}
/// The log stores this message. A front end skips fields that it does not know, so a new field
/// that changes the effect of a transaction needs a new variant of `KeyspaceUpdate`.
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, ::prost::Message)]
pub struct TxnRequest {
    /// The conditions, which see the keys as they were before the transaction.
    #[prost(message, repeated, tag = "1")]
    pub compare: ::prost::alloc::vec::Vec<Compare>,
    /// The operations that run if all conditions hold.
    #[prost(message, repeated, tag = "2")]
    pub success: ::prost::alloc::vec::Vec<RequestOp>,
    /// The operations that run otherwise.
    #[prost(message, repeated, tag = "3")]
    pub failure: ::prost::alloc::vec::Vec<RequestOp>,
}
/// The result of a transaction.
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct TxnResponse {
    /// The revision of the keyspace, and the origin of the response.
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    /// True if all conditions held.
    #[prost(bool, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub succeeded: bool,
    /// The result of each operation that ran, in order.
    #[prost(message, repeated, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub responses: ::prost::alloc::vec::Vec<ResponseOp>,
}
