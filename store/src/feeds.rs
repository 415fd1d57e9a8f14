//! The sources of change feeds, for the front ends that copy them into topics.

pub mod keys;
pub mod maps;

use milonga_objects::users::Operation::{self, All, Read};
use milonga_objects::users::{NamePattern, Resource, ResourceKind};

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
