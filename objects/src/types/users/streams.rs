//! The grants of a user, applied to the ids of streams. Pure.
//!
//! Grants have names, and servers know only ids. The directory tells the object of an id. Other ids
//! get their names from the grants themselves, or from those that the layout servers keep.

use std::collections::BTreeMap;

use milonga_wire::{StreamAccess, StreamFamily, StreamId};

use super::grants::{NamePattern, Operation, Resource, ResourceKind};
use super::policy::{AccessPolicy, ROOT};
use crate::directory::{DirectoryState, INTERNAL_PREFIX};
use crate::snapshot::streams_of_object;

/// Milonga's kinds of named objects for applications.
const KINDS: [&str; 7] = [
    "counter", "folder", "lock", "map", "queue", "register", "set",
];

/// The objects and the plain streams that ids stand for.
#[derive(Debug, Default)]
pub struct StreamOwners {
    /// The name and the streams of each object; `None` for those that no grant reaches.
    objects: BTreeMap<StreamFamily, Option<(String, [StreamId; 3])>>,
    names: BTreeMap<StreamId, String>,
}

impl StreamOwners {
    /// Replaces the objects by those of `directory`.
    pub fn set_objects(&mut self, directory: &DirectoryState) {
        let objects = directory
            .former()
            .chain(directory.all())
            .map(|(name, entry)| {
                let is_own = is_frontend_kind(&entry.kind) || name.starts_with(INTERNAL_PREFIX);
                let granted = (!is_own).then(|| {
                    (
                        name.to_owned(),
                        streams_of_object(&entry.kind, entry.stream),
                    )
                });
                (entry.stream.family(), granted)
            });
        self.objects = objects.collect();
    }

    /// Adds names of plain streams.
    pub fn add_names(&mut self, names: BTreeMap<StreamId, String>) {
        self.names.extend(names);
    }

    /// Adds the streams that the grants of `user` name in full. Returns true if it also has
    /// patterns, which need registered names.
    pub fn add_granted_names(&mut self, policy: &AccessPolicy, user: &str) -> bool {
        let Some(user) = policy.users().get(user) else {
            return false;
        };
        let roles = user
            .roles
            .iter()
            .filter_map(|role| policy.roles().get(role));
        let grants = roles.chain([&user.grants]).flat_map(|it| it.all());

        let mut has_patterns = false;
        for grant in grants.filter(|it| it.kind == ResourceKind::Stream) {
            if let NamePattern::Name(name) = &grant.pattern {
                let name = String::from_utf8_lossy(name).into_owned();
                self.names.insert(StreamId::of_name(&name), name);
            } else {
                has_patterns = true;
            }
        }
        has_patterns
    }

    /// True if only a registered name could explain `stream`.
    pub fn lacks_name(&self, stream: StreamId) -> bool {
        !self.is_reserved(stream) && !self.names.contains_key(&stream)
    }

    /// True for Milonga's own streams, and for those of objects, also of removed ones.
    pub fn is_reserved(&self, stream: StreamId) -> bool {
        let is_fixed = stream == StreamId::NONE || stream.is_common() || stream.is_secret();
        is_fixed || self.objects.contains_key(&stream.family())
    }

    /// Decides whether `user` may use `stream` as a native client.
    pub fn allows(
        &self,
        policy: &AccessPolicy,
        user: &str,
        access: StreamAccess,
        stream: StreamId,
    ) -> bool {
        let Some(account) = policy.users().get(user).filter(|_| !stream.is_secret()) else {
            return false;
        };

        let operation = match access {
            StreamAccess::Read => Operation::Read,
            StreamAccess::Write => Operation::Write,
        };
        let allows = |resource| policy.allows((user, None), operation, resource);
        if account.roles.contains(ROOT) {
            true
        } else if stream.is_common() || stream.is_for_resume() {
            access == StreamAccess::Read
        } else if stream == StreamId::NONE {
            allows(Resource::Range(ResourceKind::Stream, &[], None))
        } else if let Some(object) = self.objects.get(&stream.family()) {
            object.as_ref().is_some_and(|(name, streams)| {
                streams.contains(&stream) && allows(Resource::named(ResourceKind::Object, name))
            })
        } else {
            let name = self
                .names
                .get(&stream)
                .filter(|it| !is_reserved_stream_name(it));
            name.is_some_and(|it| allows(Resource::named(ResourceKind::Stream, it)))
        }
    }
}

/// True for the names that the streams of forgotten and future objects have, `KIND/NAME/POSITION`,
/// and for Milonga's own. No grant on streams reaches them.
pub fn is_reserved_stream_name(name: &str) -> bool {
    let Some((kind, rest)) = name.split_once('/') else {
        return false;
    };
    let has_position = rest
        .rsplit_once('/')
        .is_some_and(|(_, last)| last.parse::<u64>().is_ok());
    name.starts_with(INTERNAL_PREFIX)
        || has_position && (KINDS.contains(&kind) || is_frontend_kind(kind))
}

/// Keys and topics have grants of their own, which only front ends can apply.
fn is_frontend_kind(kind: &str) -> bool {
    matches!(kind, "etcd" | "kafka") || kind.starts_with("kafka-")
}
