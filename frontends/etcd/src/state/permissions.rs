//! etcd's permissions as grants on keys, and back. Pure.

use std::collections::{BTreeMap, BTreeSet};

use milonga_objects::users::Operation::{All, Read, Write};
use milonga_objects::users::{Effect, Grant, GrantSet, NamePattern, Operation, ResourceKind};

use super::rules::FIRST_KEY;
use crate::protocol::{Permission, PermissionType};

/// The end of a range that has none.
pub(crate) const OPEN_END: &[u8] = &[0];

/// The grants for a permission; `None` if its kind is unknown, or its range is empty.
pub(crate) fn grants_of(permission: &Permission) -> Option<BTreeSet<Grant>> {
    let operations: &[_] = match PermissionType::try_from(permission.perm_type).ok()? {
        PermissionType::Read => &[Read],
        PermissionType::Write => &[Write],
        PermissionType::Readwrite => &[Read, Write],
    };
    let Permission { key, range_end, .. } = permission;
    let has_keys = range_end.is_empty() || range_end[..] == *OPEN_END || key < range_end;
    has_keys.then(|| grants(key, range_end, operations))
}

/// Each grant that is shown as a permission for exactly this range.
pub(crate) fn all_grants(key: &[u8], end: &[u8]) -> BTreeSet<Grant> {
    grants(key, end, &[Read, Write, All])
}

fn grants(key: &[u8], end: &[u8], operations: &[Operation]) -> BTreeSet<Grant> {
    let pattern = match (key, end) {
        (_, []) => NamePattern::Name(key.to_vec()),
        (FIRST_KEY, OPEN_END) => NamePattern::Prefix(vec![]),
        (_, OPEN_END) => NamePattern::of_range(key.to_vec(), None),
        _ => NamePattern::of_range(key.to_vec(), Some(end.to_vec())),
    };
    operations
        .iter()
        .map(|it| Grant::allow(*it, ResourceKind::Key, pattern.clone()))
        .collect()
}

/// The grants that etcd can express, by key: those that allow keys to clients at any address.
pub(crate) fn permissions_of(grants: &GrantSet) -> Vec<Permission> {
    let mut kinds = BTreeMap::new();
    for grant in grants.all() {
        let kind = match (grant.kind, grant.effect, grant.host, grant.operation) {
            (ResourceKind::Key, Effect::Allow, None, Read) => PermissionType::Read,
            (ResourceKind::Key, Effect::Allow, None, Write) => PermissionType::Write,
            (ResourceKind::Key, Effect::Allow, None, All) => PermissionType::Readwrite,
            _ => continue,
        };
        let known = kinds.entry(range_of(&grant.pattern)).or_insert(kind);
        if *known != kind {
            *known = PermissionType::Readwrite;
        }
    }

    let permissions = kinds.into_iter().map(|((key, end), kind)| Permission {
        perm_type: kind as i32,
        key: key.into(),
        range_end: end.into(),
    });
    permissions.collect()
}

fn range_of(pattern: &NamePattern) -> (Vec<u8>, Vec<u8>) {
    if let NamePattern::Name(key) = pattern {
        return (key.clone(), vec![]);
    }
    let (start, end) = pattern.bounds();
    (
        start.max(FIRST_KEY).to_vec(),
        end.unwrap_or_else(|| OPEN_END.to_vec()),
    )
}
