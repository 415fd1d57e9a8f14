//! Generated from `frontends/etcd/proto/etcd.proto`, which says how to change these messages.

#![allow(dead_code, unreachable_pub, clippy::pedantic, reason = "generated")]

use milonga_store::keys::messages::{json_fields as json, *};

/// The request of a method without arguments.
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct EmptyRequest {}
/// The answer of a method that says only that it is done.
#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct HeaderResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
}
/// A part of the answer to `RangeStream`. Only the last has the header, `more` and `count`.
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct RangeStreamResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub range_response: ::core::option::Option<RangeResponse>,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct CompactionRequest {
    #[prost(int64, tag = "1")]
    #[serde(deserialize_with = "json::read_integer")]
    pub revision: i64,
    #[prost(bool, tag = "2")]
    pub physical: bool,
}
// --- Watch ---

#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct WatchRequest {
    #[prost(oneof = "watch_request::Request", tags = "1, 2, 3")]
    pub request: ::core::option::Option<watch_request::Request>,
}
/// Nested message and enum types in `WatchRequest`.
pub mod watch_request {
    #[derive(Clone, PartialEq, Eq, Hash, ::prost::Oneof)]
    pub enum Request {
        #[prost(message, tag = "1")]
        Create(super::WatchCreateRequest),
        #[prost(message, tag = "2")]
        Cancel(super::WatchCancelRequest),
        #[prost(message, tag = "3")]
        Progress(super::EmptyRequest),
    }
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct WatchCreateRequest {
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(deserialize_with = "json::read_base64")]
    pub key: ::prost::bytes::Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(deserialize_with = "json::read_base64")]
    pub range_end: ::prost::bytes::Bytes,
    #[prost(int64, tag = "3")]
    #[serde(deserialize_with = "json::read_integer")]
    pub start_revision: i64,
    #[prost(bool, tag = "4")]
    pub progress_notify: bool,
    #[prost(enumeration = "watch_create_request::FilterType", repeated, tag = "5")]
    #[serde(deserialize_with = "json::read_enum_list::<watch_create_request::FilterType, _>")]
    pub filters: ::prost::alloc::vec::Vec<i32>,
    #[prost(bool, tag = "6")]
    pub prev_kv: bool,
    #[prost(int64, tag = "7")]
    #[serde(deserialize_with = "json::read_integer")]
    pub watch_id: i64,
    #[prost(bool, tag = "8")]
    pub fragment: bool,
}
/// Nested message and enum types in `WatchCreateRequest`.
pub mod watch_create_request {
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum FilterType {
        Noput = 0,
        Nodelete = 1,
    }
    impl FilterType {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::Noput => "NOPUT",
                Self::Nodelete => "NODELETE",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "NOPUT" => Some(Self::Noput),
                "NODELETE" => Some(Self::Nodelete),
                _ => None,
            }
        }
    }
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct WatchCancelRequest {
    #[prost(int64, tag = "1")]
    #[serde(deserialize_with = "json::read_integer")]
    pub watch_id: i64,
}
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct WatchResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(int64, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub watch_id: i64,
    #[prost(bool, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub created: bool,
    #[prost(bool, tag = "4")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub canceled: bool,
    #[prost(int64, tag = "5")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub compact_revision: i64,
    #[prost(string, tag = "6")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub cancel_reason: ::prost::alloc::string::String,
    #[prost(bool, tag = "7")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub fragment: bool,
    #[prost(message, repeated, tag = "11")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub events: ::prost::alloc::vec::Vec<Event>,
}
// --- Lease ---

/// The request of `LeaseRevoke` and `LeaseKeepAlive`.
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaseRequest {
    #[prost(int64, tag = "1")]
    #[serde(rename(deserialize = "ID"))]
    #[serde(deserialize_with = "json::read_integer")]
    pub id: i64,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaseGrantRequest {
    #[prost(int64, tag = "1")]
    #[serde(rename(deserialize = "TTL"))]
    #[serde(deserialize_with = "json::read_integer")]
    pub ttl: i64,
    #[prost(int64, tag = "2")]
    #[serde(rename(deserialize = "ID"))]
    #[serde(deserialize_with = "json::read_integer")]
    pub id: i64,
}
/// The answer of `LeaseGrant` and `LeaseKeepAlive`.
#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaseResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(int64, tag = "2")]
    #[serde(rename(serialize = "ID"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub id: i64,
    #[prost(int64, tag = "3")]
    #[serde(rename(serialize = "TTL"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub ttl: i64,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaseTimeToLiveRequest {
    #[prost(int64, tag = "1")]
    #[serde(rename(deserialize = "ID"))]
    #[serde(deserialize_with = "json::read_integer")]
    pub id: i64,
    #[prost(bool, tag = "2")]
    pub keys: bool,
}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaseTimeToLiveResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(int64, tag = "2")]
    #[serde(rename(serialize = "ID"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub id: i64,
    #[prost(int64, tag = "3")]
    #[serde(rename(serialize = "TTL"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub ttl: i64,
    #[prost(int64, tag = "4")]
    #[serde(rename(serialize = "grantedTTL"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub granted_ttl: i64,
    #[prost(bytes = "bytes", repeated, tag = "5")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64_list")]
    pub keys: ::prost::alloc::vec::Vec<::prost::bytes::Bytes>,
}
#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaseStatus {
    #[prost(int64, tag = "1")]
    #[serde(rename(serialize = "ID"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub id: i64,
}
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct LeaseLeasesResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub leases: ::prost::alloc::vec::Vec<LeaseStatus>,
}
// --- Cluster ---

#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct MemberListRequest {
    #[prost(bool, tag = "1")]
    pub linearizable: bool,
}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct Member {
    #[prost(uint64, tag = "1")]
    #[serde(rename(serialize = "ID"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub id: u64,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub name: ::prost::alloc::string::String,
    #[prost(string, repeated, tag = "3")]
    #[serde(rename(serialize = "peerURLs"))]
    #[serde(skip_serializing_if = "json::is_default")]
    pub peer_urls: ::prost::alloc::vec::Vec<::prost::alloc::string::String>,
    #[prost(string, repeated, tag = "4")]
    #[serde(rename(serialize = "clientURLs"))]
    #[serde(skip_serializing_if = "json::is_default")]
    pub client_urls: ::prost::alloc::vec::Vec<::prost::alloc::string::String>,
}
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct MemberListResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub members: ::prost::alloc::vec::Vec<Member>,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct AlarmRequest {
    #[prost(enumeration = "alarm_request::AlarmAction", tag = "1")]
    #[serde(deserialize_with = "json::read_enum::<alarm_request::AlarmAction, _>")]
    pub action: i32,
    #[prost(uint64, tag = "2")]
    #[serde(deserialize_with = "json::read_integer")]
    pub member_id: u64,
    #[prost(enumeration = "AlarmType", tag = "3")]
    #[serde(deserialize_with = "json::read_enum::<AlarmType, _>")]
    pub alarm: i32,
}
/// Nested message and enum types in `AlarmRequest`.
pub mod alarm_request {
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum AlarmAction {
        Get = 0,
        Activate = 1,
        Deactivate = 2,
    }
    impl AlarmAction {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::Get => "GET",
                Self::Activate => "ACTIVATE",
                Self::Deactivate => "DEACTIVATE",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "GET" => Some(Self::Get),
                "ACTIVATE" => Some(Self::Activate),
                "DEACTIVATE" => Some(Self::Deactivate),
                _ => None,
            }
        }
    }
}
#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct AlarmMember {
    #[prost(uint64, tag = "1")]
    #[serde(rename(serialize = "memberID"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub member_id: u64,
    #[prost(enumeration = "AlarmType", tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_enum::<AlarmType, _>")]
    pub alarm: i32,
}
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct AlarmResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub alarms: ::prost::alloc::vec::Vec<AlarmMember>,
}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub version: ::prost::alloc::string::String,
    #[prost(int64, tag = "3")]
    #[serde(rename(serialize = "dbSize"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub db_size: i64,
    #[prost(uint64, tag = "4")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub leader: u64,
    #[prost(uint64, tag = "5")]
    #[serde(rename(serialize = "raftIndex"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub raft_index: u64,
    #[prost(uint64, tag = "6")]
    #[serde(rename(serialize = "raftTerm"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub raft_term: u64,
    #[prost(uint64, tag = "7")]
    #[serde(rename(serialize = "raftAppliedIndex"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub raft_applied_index: u64,
    #[prost(string, repeated, tag = "8")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub errors: ::prost::alloc::vec::Vec<::prost::alloc::string::String>,
    #[prost(int64, tag = "9")]
    #[serde(rename(serialize = "dbSizeInUse"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub db_size_in_use: i64,
    #[prost(string, tag = "11")]
    #[serde(rename(serialize = "storageVersion"))]
    #[serde(skip_serializing_if = "json::is_default")]
    pub storage_version: ::prost::alloc::string::String,
    #[prost(int64, tag = "12")]
    #[serde(rename(serialize = "dbSizeQuota"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub db_size_quota: i64,
    #[prost(message, optional, tag = "13")]
    #[serde(rename(serialize = "downgradeInfo"))]
    #[serde(skip_serializing_if = "json::is_default")]
    pub downgrade_info: ::core::option::Option<DowngradeInfo>,
}
/// Without fields, it says that no downgrade is in progress.
#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct DowngradeInfo {}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct SnapshotResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(uint64, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub remaining_bytes: u64,
    #[prost(bytes = "bytes", tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64")]
    pub blob: ::prost::bytes::Bytes,
    #[prost(string, tag = "4")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub version: ::prost::alloc::string::String,
}
/// A lease in a snapshot file.
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaseRecord {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl: i64,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct HashKvRequest {
    #[prost(int64, tag = "1")]
    #[serde(deserialize_with = "json::read_integer")]
    pub revision: i64,
}
#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct HashKvResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(uint32, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub hash: u32,
    #[prost(int64, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub compact_revision: i64,
    #[prost(int64, tag = "4")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub hash_revision: i64,
}
// --- Auth ---

#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct AuthStatusResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(bool, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub enabled: bool,
    #[prost(uint64, tag = "3")]
    #[serde(rename(serialize = "authRevision"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    pub auth_revision: u64,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct AuthenticateRequest {
    #[prost(string, tag = "1")]
    pub name: ::prost::alloc::string::String,
    #[prost(string, tag = "2")]
    pub password: ::prost::alloc::string::String,
}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct AuthenticateResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(string, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub token: ::prost::alloc::string::String,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct UserAddOptions {
    #[prost(bool, tag = "1")]
    pub no_password: bool,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct UserAddRequest {
    #[prost(string, tag = "1")]
    pub name: ::prost::alloc::string::String,
    #[prost(string, tag = "2")]
    pub password: ::prost::alloc::string::String,
    #[prost(message, optional, tag = "3")]
    pub options: ::core::option::Option<UserAddOptions>,
    /// A hash of bcrypt in base64.
    #[prost(string, tag = "4")]
    pub hashed_password: ::prost::alloc::string::String,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct UserChangePasswordRequest {
    #[prost(string, tag = "1")]
    pub name: ::prost::alloc::string::String,
    #[prost(string, tag = "2")]
    pub password: ::prost::alloc::string::String,
    #[prost(string, tag = "3")]
    pub hashed_password: ::prost::alloc::string::String,
}
/// The request of `UserGet`, `UserDelete` and `RoleAdd`.
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct NameRequest {
    #[prost(string, tag = "1")]
    pub name: ::prost::alloc::string::String,
}
/// The request of `RoleGet` and `RoleDelete`.
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct RoleRequest {
    #[prost(string, tag = "1")]
    pub role: ::prost::alloc::string::String,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct UserGrantRoleRequest {
    #[prost(string, tag = "1")]
    pub user: ::prost::alloc::string::String,
    #[prost(string, tag = "2")]
    pub role: ::prost::alloc::string::String,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct UserRevokeRoleRequest {
    #[prost(string, tag = "1")]
    pub name: ::prost::alloc::string::String,
    #[prost(string, tag = "2")]
    pub role: ::prost::alloc::string::String,
}
/// The answer of `UserGet` and `RoleList`.
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct RolesResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(string, repeated, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub roles: ::prost::alloc::vec::Vec<::prost::alloc::string::String>,
}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct UserListResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(string, repeated, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub users: ::prost::alloc::vec::Vec<::prost::alloc::string::String>,
}
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct Permission {
    #[prost(enumeration = "permission::PermissionType", tag = "1")]
    #[serde(rename(serialize = "permType"))]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_enum::<permission::PermissionType, _>")]
    #[serde(deserialize_with = "json::read_enum::<permission::PermissionType, _>")]
    pub perm_type: i32,
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64")]
    #[serde(deserialize_with = "json::read_base64")]
    pub key: ::prost::bytes::Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64")]
    #[serde(deserialize_with = "json::read_base64")]
    pub range_end: ::prost::bytes::Bytes,
}
/// Nested message and enum types in `Permission`.
pub mod permission {
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum PermissionType {
        Read = 0,
        Write = 1,
        Readwrite = 2,
    }
    impl PermissionType {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::Read => "READ",
                Self::Write => "WRITE",
                Self::Readwrite => "READWRITE",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "READ" => Some(Self::Read),
                "WRITE" => Some(Self::Write),
                "READWRITE" => Some(Self::Readwrite),
                _ => None,
            }
        }
    }
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct RoleGrantPermissionRequest {
    #[prost(string, tag = "1")]
    pub name: ::prost::alloc::string::String,
    #[prost(message, optional, tag = "2")]
    pub perm: ::core::option::Option<Permission>,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct RoleRevokePermissionRequest {
    #[prost(string, tag = "1")]
    pub role: ::prost::alloc::string::String,
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(deserialize_with = "json::read_base64")]
    pub key: ::prost::bytes::Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    #[serde(deserialize_with = "json::read_base64")]
    pub range_end: ::prost::bytes::Bytes,
}
#[derive(serde::Serialize, Clone, PartialEq, ::prost::Message)]
pub struct RoleGetResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(message, repeated, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub perm: ::prost::alloc::vec::Vec<Permission>,
}
/// A user in a snapshot file.
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct UserRecord {
    #[prost(string, tag = "1")]
    pub name: ::prost::alloc::string::String,
    #[prost(bytes = "bytes", tag = "2")]
    pub password: ::prost::bytes::Bytes,
    #[prost(string, repeated, tag = "3")]
    pub roles: ::prost::alloc::vec::Vec<::prost::alloc::string::String>,
    #[prost(message, optional, tag = "4")]
    pub options: ::core::option::Option<UserAddOptions>,
}
/// A role in a snapshot file.
#[derive(Clone, PartialEq, ::prost::Message)]
pub struct RoleRecord {
    #[prost(string, tag = "1")]
    pub name: ::prost::alloc::string::String,
    #[prost(message, repeated, tag = "2")]
    pub permissions: ::prost::alloc::vec::Vec<Permission>,
}
// --- Lock and Election ---

#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(deserialize_with = "json::read_base64")]
    pub name: ::prost::bytes::Bytes,
    #[prost(int64, tag = "2")]
    #[serde(deserialize_with = "json::read_integer")]
    pub lease: i64,
}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LockResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64")]
    pub key: ::prost::bytes::Bytes,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct UnlockRequest {
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(deserialize_with = "json::read_base64")]
    pub key: ::prost::bytes::Bytes,
}
#[derive(serde::Serialize, serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaderKey {
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64")]
    #[serde(deserialize_with = "json::read_base64")]
    pub name: ::prost::bytes::Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_base64")]
    #[serde(deserialize_with = "json::read_base64")]
    pub key: ::prost::bytes::Bytes,
    #[prost(int64, tag = "3")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    #[serde(deserialize_with = "json::read_integer")]
    pub rev: i64,
    #[prost(int64, tag = "4")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_integer")]
    #[serde(deserialize_with = "json::read_integer")]
    pub lease: i64,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct CampaignRequest {
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(deserialize_with = "json::read_base64")]
    pub name: ::prost::bytes::Bytes,
    #[prost(int64, tag = "2")]
    #[serde(deserialize_with = "json::read_integer")]
    pub lease: i64,
    #[prost(bytes = "bytes", tag = "3")]
    #[serde(deserialize_with = "json::read_base64")]
    pub value: ::prost::bytes::Bytes,
}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct CampaignResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(message, optional, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub leader: ::core::option::Option<LeaderKey>,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct ProclaimRequest {
    #[prost(message, optional, tag = "1")]
    pub leader: ::core::option::Option<LeaderKey>,
    #[prost(bytes = "bytes", tag = "2")]
    #[serde(deserialize_with = "json::read_base64")]
    pub value: ::prost::bytes::Bytes,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaderRequest {
    #[prost(bytes = "bytes", tag = "1")]
    #[serde(deserialize_with = "json::read_base64")]
    pub name: ::prost::bytes::Bytes,
}
#[derive(serde::Serialize, Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct LeaderResponse {
    #[prost(message, optional, tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub header: ::core::option::Option<ResponseHeader>,
    #[prost(message, optional, tag = "2")]
    #[serde(skip_serializing_if = "json::is_default")]
    pub kv: ::core::option::Option<KeyValue>,
}
#[derive(serde::Deserialize)]
#[serde(default)]
#[derive(Clone, PartialEq, Eq, Hash, ::prost::Message)]
pub struct ResignRequest {
    #[prost(message, optional, tag = "1")]
    pub leader: ::core::option::Option<LeaderKey>,
}
// --- gRPC's health check ---

#[derive(serde::Serialize, Clone, Copy, PartialEq, Eq, Hash, ::prost::Message)]
pub struct HealthCheckResponse {
    #[prost(enumeration = "health_check_response::ServingStatus", tag = "1")]
    #[serde(skip_serializing_if = "json::is_default")]
    #[serde(serialize_with = "json::write_enum::<health_check_response::ServingStatus, _>")]
    pub status: i32,
}
/// Nested message and enum types in `HealthCheckResponse`.
pub mod health_check_response {
    #[derive(serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "SCREAMING_SNAKE_CASE")]
    #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
    #[repr(i32)]
    pub enum ServingStatus {
        Unknown = 0,
        Serving = 1,
    }
    impl ServingStatus {
        /// String value of the enum field names used in the ProtoBuf definition.
        ///
        /// The values are not transformed in any way and thus are considered stable
        /// (if the ProtoBuf definition does not change) and safe for programmatic use.
        pub fn as_str_name(&self) -> &'static str {
            match self {
                Self::Unknown => "UNKNOWN",
                Self::Serving => "SERVING",
            }
        }
        /// Creates an enum from field names used in the ProtoBuf definition.
        pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
            match value {
                "UNKNOWN" => Some(Self::Unknown),
                "SERVING" => Some(Self::Serving),
                _ => None,
            }
        }
    }
}
// --- Maintenance ---

#[derive(serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, ::prost::Enumeration)]
#[repr(i32)]
pub enum AlarmType {
    None = 0,
    Nospace = 1,
    Corrupt = 2,
}
impl AlarmType {
    /// String value of the enum field names used in the ProtoBuf definition.
    ///
    /// The values are not transformed in any way and thus are considered stable
    /// (if the ProtoBuf definition does not change) and safe for programmatic use.
    pub fn as_str_name(&self) -> &'static str {
        match self {
            Self::None => "NONE",
            Self::Nospace => "NOSPACE",
            Self::Corrupt => "CORRUPT",
        }
    }
    /// Creates an enum from field names used in the ProtoBuf definition.
    pub fn from_str_name(value: &str) -> ::core::option::Option<Self> {
        match value {
            "NONE" => Some(Self::None),
            "NOSPACE" => Some(Self::Nospace),
            "CORRUPT" => Some(Self::Corrupt),
            _ => None,
        }
    }
}
