//! etcd's messages and errors, and their encodings: protobuf, JSON, and the pages of a database.
//!
//! The messages are generated from `proto/etcd.proto`. Nothing here knows the keyspace or the log.
//!
//! - ETCD-13 Decoding takes memory in proportion to the input, plus a fixed amount: items are
//!   counted before they are decoded.

pub(crate) mod bolt;
pub(crate) mod error;
pub(crate) mod json;
mod json_watch;
pub(crate) mod large_range;
mod messages;
pub(crate) mod protobuf;

pub(crate) use milonga_store::keys::messages::*;

pub(crate) use self::messages::alarm_request::AlarmAction;
pub(crate) use self::messages::health_check_response::ServingStatus;
pub(crate) use self::messages::permission::PermissionType;
pub(crate) use self::messages::watch_create_request::FilterType;
pub(crate) use self::messages::watch_request::Request as WatchCommand;
pub(crate) use self::messages::*;
