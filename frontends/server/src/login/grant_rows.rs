//! Grants in the form in which commands and the console list them. Pure.

use core::net::IpAddr;
use std::collections::BTreeMap;

use milonga_objects::users::{Effect, Grant, GrantSet, Operation, ResourceKind};
use serde::Serialize;

use super::audit::describe_pattern;

/// The grants that differ only in their operations.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct GrantRow {
    /// Tells if they allow or deny.
    pub effect: Effect,
    /// The kind of thing that they are about.
    pub kind: ResourceKind,
    /// The names that they cover: `name`, `prefix*` or `start..end`.
    pub pattern: String,
    /// The operation of each.
    pub operations: Vec<Operation>,
    /// The only address for which they count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<IpAddr>,
    /// The only keyspace in which they count.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keyspace: Option<String>,
}

/// Lists a set of grants, by kind and pattern.
pub fn merge_grants(grants: &GrantSet) -> Vec<GrantRow> {
    let mut merged: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (keyspace, grant) in grants.all().iter().map(Grant::split_keyspace) {
        merged
            .entry((
                grant.kind,
                keyspace,
                grant.pattern,
                grant.effect,
                grant.host,
            ))
            .or_default()
            .push(grant.operation);
    }
    merged
        .into_iter()
        .map(
            |((kind, keyspace, pattern, effect, host), operations)| GrantRow {
                effect,
                kind,
                pattern: describe_pattern(&pattern),
                operations,
                host,
                keyspace,
            },
        )
        .collect()
}
