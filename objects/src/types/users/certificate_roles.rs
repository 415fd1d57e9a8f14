//! The roles of certificates, as fixed sets of grants. Pure.

use std::sync::LazyLock;

use milonga_wire::{Caller, Role};

use super::grants::Operation::{
    All, Create, Delete, DescribeConfigs, IdempotentWrite, Read, Write,
};
use super::grants::ResourceKind::{Cluster, Group, Key, Object, Stream, Topic, TransactionalId};
use super::grants::{Grant, GrantSet, NamePattern, Operation, Resource};
use super::policy::grants_allow;

static READER: LazyLock<GrantSet> =
    LazyLock::new(|| grant(&[Read, DescribeConfigs], &[Read, DescribeConfigs]));
static WRITER: LazyLock<GrantSet> =
    LazyLock::new(|| grant(&[Write, IdempotentWrite], &[Write, IdempotentWrite]));
static WRITER_OF_ALL: LazyLock<GrantSet> = LazyLock::new(|| grant(&[All], &[Create, Delete]));
static CONTROL: LazyLock<GrantSet> = LazyLock::new(|| grant(&[], &[All]));

/// Decides whether the role of a certificate allows something. The certificate may still be limited
/// to streams that do not hold the resource, which only a front end can tell.
pub fn role_allows(caller: &Caller, operation: Operation, resource: Resource<'_>) -> bool {
    let sets = [
        caller.may(Role::Reader).then_some(&*READER),
        caller.may(Role::Writer).then_some(&*WRITER),
        caller.may_write_all().then_some(&*WRITER_OF_ALL),
        caller.may(Role::Control).then_some(&*CONTROL),
    ];
    grants_allow(sets.into_iter().flatten(), None, operation, resource)
}

/// Allows some operations on all data, and some on the cluster.
fn grant(on_data: &[Operation], on_cluster: &[Operation]) -> GrantSet {
    let mut set = GrantSet::default();
    for kind in [Topic, Group, TransactionalId, Key, Object, Stream, Cluster] {
        let operations = if kind == Cluster { on_cluster } else { on_data };
        for operation in operations {
            set.edit()
                .insert(Grant::allow(*operation, kind, NamePattern::Prefix(vec![])));
        }
    }
    set
}
