//! etcd's messages and errors, and their encodings: protobuf, JSON, and the pages of a database.

pub(crate) mod bolt;
pub(crate) mod error;
pub(crate) mod json;
pub(crate) mod large_range;
mod messages;

pub(crate) use self::messages::*;
