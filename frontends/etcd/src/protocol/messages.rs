//! The messages of etcd's API, version 3.5, as protobuf and as JSON.
//!
//! Each field has its number, name and type as in etcd's schema; `[T]` is a list. Messages of the
//! same form are one.

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

use crate::protocol::json::{is_default, read_name, write_name};

/// Declares messages. Every field becomes a field for prost and serde; one of a rare kind brings
/// its attributes.
macro_rules! messages {
    ($($name:ident { $($fields:tt)* })*) => { $( messages! { @field $name [] $($fields)* } )* };
    (@field $name:ident [$($done:tt)*]) => {
        #[derive(Clone, PartialEq, prost::Message, Serialize, Deserialize)]
        #[serde(default)]
        pub(crate) struct $name { $($done)* }
    };
    (@field $name:ident [$($done:tt)*] $(#[$attribute:meta])+ $field:ident: $of:ty, $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            $(#[$attribute])+
            pub(crate) $field: $of,
        ] $($rest)* }
    };
    (@field $name:ident [$($done:tt)*] $tag:tt $field:ident: bytes, $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            #[prost(bytes = "bytes", tag = $tag)]
            #[serde(with = "crate::protocol::json::base64", skip_serializing_if = "Bytes::is_empty")]
            pub(crate) $field: Bytes,
        ] $($rest)* }
    };
    (@field $name:ident [$($done:tt)*] $tag:tt $field:ident $(as $json:literal)?: int64, $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            #[prost(int64, tag = $tag)]
            #[serde($(rename = $json,)? with = "crate::protocol::json::integer", skip_serializing_if = "is_default")]
            pub(crate) $field: i64,
        ] $($rest)* }
    };
    (@field $name:ident [$($done:tt)*] $tag:tt $field:ident $(as $json:literal)?: uint64, $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            #[prost(uint64, tag = $tag)]
            #[serde($(rename = $json,)? with = "crate::protocol::json::integer", skip_serializing_if = "is_default")]
            pub(crate) $field: u64,
        ] $($rest)* }
    };
    (@field $name:ident [$($done:tt)*] $tag:tt $field:ident: enum $of:literal, $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            #[prost(int32, tag = $tag)]
            #[serde(with = $of, skip_serializing_if = "is_default")]
            pub(crate) $field: i32,
        ] $($rest)* }
    };
    (@field $name:ident [$($done:tt)*] $tag:tt $field:ident: string, $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            #[prost(string, tag = $tag)]
            #[serde(skip_serializing_if = "String::is_empty")]
            pub(crate) $field: String,
        ] $($rest)* }
    };
    (@field $name:ident [$($done:tt)*] $tag:tt $field:ident: bool, $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            #[prost(bool, tag = $tag)]
            #[serde(skip_serializing_if = "is_default")]
            pub(crate) $field: bool,
        ] $($rest)* }
    };
    (@field $name:ident [$($done:tt)*] $tag:tt $field:ident: [$of:ident], $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            #[prost(message, repeated, tag = $tag)]
            #[serde(skip_serializing_if = "Vec::is_empty")]
            pub(crate) $field: Vec<$of>,
        ] $($rest)* }
    };
    (@field $name:ident [$($done:tt)*] $tag:tt $field:ident: $of:ident, $($rest:tt)*) => {
        messages! { @field $name [$($done)*
            #[prost(message, optional, tag = $tag)]
            #[serde(skip_serializing_if = "Option::is_none")]
            pub(crate) $field: Option<$of>,
        ] $($rest)* }
    };
}

/// Declares choices between messages, each with its number and its name in JSON.
macro_rules! choices {
    ($($name:ident { $($tag:literal $json:literal $choice:ident: $of:ident,)* })*) => { $(
        #[derive(Clone, PartialEq, prost::Oneof, Serialize)]
        pub(crate) enum $name { $(
            #[prost(message, tag = $tag)]
            #[serde(rename = $json)]
            $choice($of),
        )* }

        impl $name {
            /// Reads it from the fields of its message. Derived code takes a malformed choice for
            /// none.
            fn read<'de, D: serde::Deserializer<'de>>(from: D) -> Result<Option<Self>, D::Error> {
                let mut fields = serde_json::Map::deserialize(from)?;
                $( if let Some(value) = fields.remove($json) {
                    let choice = serde_json::from_value(value).map_err(serde::de::Error::custom)?;
                    return Ok(Some(Self::$choice(choice)));
                } )*
                Ok(None)
            }
        }
    )* };
}

/// Declares enumerations, whose values count from 0. Messages hold them as numbers, since a newer
/// client may send others.
macro_rules! enumerations {
    ($($name:ident { $($value:ident),* })*) => { $(
        #[allow(dead_code, non_camel_case_types, clippy::upper_case_acronyms, reason = "names of the protocol")]
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        pub(crate) enum $name { $($value),* }

        #[allow(dead_code, reason = "each enumeration needs some")]
        impl $name {
            const NAMES: &[&str] = &[$(stringify!($value)),*];

            pub(crate) fn of(value: i32) -> Option<Self> {
                let all = [$(Self::$value),*];
                all.get(usize::try_from(value).ok()?).copied()
            }

            fn serialize<S: Serializer>(value: &i32, to: S) -> Result<S::Ok, S::Error> {
                write_name(*value, Self::NAMES, to)
            }

            fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<i32, D::Error> {
                read_name(&Value::deserialize(from)?, Self::NAMES)
            }

            fn deserialize_list<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<i32>, D::Error> {
                let values = Vec::<Value>::deserialize(from)?;
                values.iter().map(|value| read_name(value, Self::NAMES)).collect()
            }
        }
    )* };
}

enumerations! {
    SortOrder { NONE, ASCEND, DESCEND }
    SortTarget { KEY, VERSION, CREATE, MOD, VALUE }
    CompareResult { EQUAL, GREATER, LESS, NOT_EQUAL }
    ComparedField { VERSION, CREATE, MOD, VALUE, LEASE }
    EventType { PUT, DELETE }
    FilterType { NOPUT, NODELETE }
    AlarmAction { GET, ACTIVATE, DEACTIVATE }
    AlarmType { NONE, NOSPACE, CORRUPT }
}

messages! {
    Empty {}
    HealthCheckResponse {
        1 status: int64,
    }
    Done {
        1 header: ResponseHeader,
    }
    LeaseId {
        1 id as "ID": int64,
    }

    ResponseHeader {
        1 cluster_id: uint64,
        2 member_id: uint64,
        3 revision: int64,
        4 raft_term: uint64,
    }
    KeyValue {
        1 key: bytes,
        2 create_revision: int64,
        3 mod_revision: int64,
        4 version: int64,
        5 value: bytes,
        6 lease: int64,
    }
    Event {
        1 r#type: enum "EventType",
        2 kv: KeyValue,
        3 prev_kv: KeyValue,
    }

    RangeRequest {
        1 key: bytes,
        2 range_end: bytes,
        3 limit: int64,
        4 revision: int64,
        5 sort_order: enum "SortOrder",
        6 sort_target: enum "SortTarget",
        7 serializable: bool,
        8 keys_only: bool,
        9 count_only: bool,
        10 min_mod_revision: int64,
        11 max_mod_revision: int64,
        12 min_create_revision: int64,
        13 max_create_revision: int64,
    }
    RangeResponse {
        1 header: ResponseHeader,
        2 kvs: [KeyValue],
        3 more: bool,
        4 count: int64,
    }
    PutRequest {
        1 key: bytes,
        2 value: bytes,
        3 lease: int64,
        4 prev_kv: bool,
        5 ignore_value: bool,
        6 ignore_lease: bool,
    }
    PutResponse {
        1 header: ResponseHeader,
        2 prev_kv: KeyValue,
    }
    DeleteRangeRequest {
        1 key: bytes,
        2 range_end: bytes,
        3 prev_kv: bool,
    }
    DeleteRangeResponse {
        1 header: ResponseHeader,
        2 deleted: int64,
        3 prev_kvs: [KeyValue],
    }
    Compare {
        1 result: enum "CompareResult",
        2 target: enum "ComparedField",
        3 key: bytes,
        4 version: int64,
        5 create_revision: int64,
        6 mod_revision: int64,
        7 value: bytes,
        8 lease: int64,
        64 range_end: bytes,
    }
    RequestOp {
        #[prost(oneof = "Operation", tags = "1, 2, 3, 4")]
        #[serde(flatten, deserialize_with = "Operation::read")]
        request: Option<Operation>,
    }
    ResponseOp {
        #[prost(oneof = "OperationResult", tags = "1, 2, 3, 4")]
        #[serde(flatten, deserialize_with = "OperationResult::read")]
        response: Option<OperationResult>,
    }
    TxnRequest {
        1 compare: [Compare],
        2 success: [RequestOp],
        3 failure: [RequestOp],
    }
    TxnResponse {
        1 header: ResponseHeader,
        2 succeeded: bool,
        3 responses: [ResponseOp],
    }
    CompactionRequest {
        1 revision: int64,
        2 physical: bool,
    }

    WatchRequest {
        #[prost(oneof = "WatchCommand", tags = "1, 2, 3")]
        #[serde(flatten, deserialize_with = "WatchCommand::read")]
        request: Option<WatchCommand>,
    }
    WatchCreateRequest {
        1 key: bytes,
        2 range_end: bytes,
        3 start_revision: int64,
        4 progress_notify: bool,
        #[prost(int32, repeated, tag = 5)]
        #[serde(deserialize_with = "FilterType::deserialize_list")]
        filters: Vec<i32>,
        6 prev_kv: bool,
        7 watch_id: int64,
        8 fragment: bool,
    }
    WatchCancelRequest {
        1 watch_id: int64,
    }
    WatchResponse {
        1 header: ResponseHeader,
        2 watch_id: int64,
        3 created: bool,
        4 canceled: bool,
        5 compact_revision: int64,
        6 cancel_reason: string,
        7 fragment: bool,
        11 events: [Event],
    }

    LeaseGrantRequest {
        1 ttl as "TTL": int64,
        2 id as "ID": int64,
    }
    LeaseResponse {
        1 header: ResponseHeader,
        2 id as "ID": int64,
        3 ttl as "TTL": int64,
    }
    LeaseTimeToLiveRequest {
        1 id as "ID": int64,
        2 keys: bool,
    }
    LeaseTimeToLiveResponse {
        1 header: ResponseHeader,
        2 id as "ID": int64,
        3 ttl as "TTL": int64,
        4 granted_ttl as "grantedTTL": int64,
        #[prost(bytes = "bytes", repeated, tag = 5)]
        #[serde(serialize_with = "crate::protocol::json::base64_list", skip_serializing_if = "Vec::is_empty")]
        keys: Vec<Bytes>,
    }
    LeaseLeasesResponse {
        1 header: ResponseHeader,
        2 leases: [LeaseId],
    }

    MemberListRequest {
        1 linearizable: bool,
    }
    Member {
        1 id as "ID": uint64,
        2 name: string,
        #[prost(string, repeated, tag = 3)]
        #[serde(rename = "peerURLs", skip_serializing_if = "Vec::is_empty")]
        peer_urls: Vec<String>,
        #[prost(string, repeated, tag = 4)]
        #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
        client_urls: Vec<String>,
    }
    MemberListResponse {
        1 header: ResponseHeader,
        2 members: [Member],
    }

    AlarmRequest {
        1 action: enum "AlarmAction",
        2 member_id: uint64,
        3 alarm: enum "AlarmType",
    }
    AlarmMember {
        1 member_id as "memberID": uint64,
        2 alarm: enum "AlarmType",
    }
    AlarmResponse {
        1 header: ResponseHeader,
        2 alarms: [AlarmMember],
    }
    StatusResponse {
        1 header: ResponseHeader,
        2 version: string,
        3 db_size as "dbSize": int64,
        4 leader: uint64,
        5 raft_index as "raftIndex": uint64,
        6 raft_term as "raftTerm": uint64,
        7 raft_applied_index as "raftAppliedIndex": uint64,
        #[prost(string, repeated, tag = 8)]
        #[serde(skip_serializing_if = "Vec::is_empty")]
        errors: Vec<String>,
        9 db_size_in_use as "dbSizeInUse": int64,
    }
    SnapshotResponse {
        1 header: ResponseHeader,
        2 remaining_bytes: uint64,
        3 blob: bytes,
        4 version: string,
    }
    LeaseRecord {
        1 id: int64,
        2 ttl: int64,
    }
    HashKvRequest {
        1 revision: int64,
    }
    HashKvResponse {
        1 header: ResponseHeader,
        #[prost(uint32, tag = 2)]
        #[serde(skip_serializing_if = "is_default")]
        hash: u32,
        3 compact_revision: int64,
    }

    LockRequest {
        1 name: bytes,
        2 lease: int64,
    }
    LockResponse {
        1 header: ResponseHeader,
        2 key: bytes,
    }
    UnlockRequest {
        1 key: bytes,
    }
    LeaderKey {
        1 name: bytes,
        2 key: bytes,
        3 rev: int64,
        4 lease: int64,
    }
    CampaignRequest {
        1 name: bytes,
        2 lease: int64,
        3 value: bytes,
    }
    CampaignResponse {
        1 header: ResponseHeader,
        2 leader: LeaderKey,
    }
    ProclaimRequest {
        1 leader: LeaderKey,
        2 value: bytes,
    }
    LeaderRequest {
        1 name: bytes,
    }
    LeaderResponse {
        1 header: ResponseHeader,
        2 kv: KeyValue,
    }
    ResignRequest {
        1 leader: LeaderKey,
    }
}

choices! {
    Operation {
        1 "request_range" Range: RangeRequest,
        2 "request_put" Put: PutRequest,
        3 "request_delete_range" DeleteRange: DeleteRangeRequest,
        4 "request_txn" Txn: TxnRequest,
    }
    OperationResult {
        1 "response_range" Range: RangeResponse,
        2 "response_put" Put: PutResponse,
        3 "response_delete_range" DeleteRange: DeleteRangeResponse,
        4 "response_txn" Txn: TxnResponse,
    }
    WatchCommand {
        1 "create_request" Create: WatchCreateRequest,
        2 "cancel_request" Cancel: WatchCancelRequest,
        3 "progress_request" Progress: Empty,
    }
}
