//! The sources of change feeds, for the front ends that copy them into topics.
//!
//! [`keys::open_keys`] and [`maps::open_map`] take the name of the object that gets the changes,
//! and the last revision or position that it has, perhaps only in part. The next group of changes
//! must be requested only once that object has all earlier ones.

pub mod keys;
pub mod maps;

use futures_util::stream::BoxStream;
use milonga_objects::users::Operation::{self, All, Read};
use milonga_objects::users::{NamePattern, Resource, ResourceKind};

use crate::topics::records::batch::TopicRecord;

/// Partitions of a change feed: a record of the log belongs to 64 streams at most.
pub const PARTITIONS_MAX: i32 = 60;

/// Changes in order, grouped as they become available: each with its position or revision, and its
/// record. A change that is older than its feed has the time 0: by its own time, retention might
/// delete it at once.
pub type ChangeStream = BoxStream<'static, Result<Vec<(u64, TopicRecord)>, String>>;

/// Decides about a value of `milonga.changes` (AUTH-14). Sources of other kinds are for admins.
pub fn may_read_source(source: &str, allows: impl Fn(Operation, Resource<'_>) -> bool) -> bool {
    match source.split_once(':') {
        Some(("map", name)) => allows(Read, Resource::named(ResourceKind::Object, name)),
        Some(("etcd", prefix)) => {
            let keys = NamePattern::Prefix(prefix.into());
            let (start, end) = keys.bounds();
            allows(
                Read,
                Resource::Range(ResourceKind::Key, start, end.as_deref()),
            )
        }
        Some(_) | None => allows(All, Resource::CLUSTER),
    }
}
