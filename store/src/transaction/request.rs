//! A transaction as its client has asked for it, and the checks that need no state. Pure.

use bytes::Bytes;
use milonga_objects::users::Operation::{self as Action, Describe, Read, Write};
use milonga_objects::users::{Resource, ResourceKind};
use prost::Message;

use super::branches::{BranchCondition, BranchStep, SendStep, StoreTransaction};
use super::error::{StoreError, shown};
use super::steps::{decode_condition, decode_step};
use crate::keys::check;
use crate::keys::error::EtcdError;
use crate::keys::keyspace::{Keyspace, receipt_key};
use crate::keys::limits::REQUEST_BYTES_MAX;
use crate::keys::messages::{
    Compare, CompareResult, CompareTarget, Operand, Operation, RangeRequest, RequestOp,
};
use crate::limits::Demand;
use crate::topics::catalog::{GroupPartition, offset_bytes};
use crate::topics::partitions::compaction::digest;
use crate::topics::records::batch::TopicRecord;

/// Conditions, and steps of a branch, in a transaction from Rust or JSON. It is etcd's default.
pub(super) const STEPS_MAX: usize = 128;

/// Decides whether the user of a transaction may do something.
pub type AccessCheck<'a> = &'a (dyn Fn(Action, Resource<'_>) -> bool + Sync);

impl StoreTransaction {
    /// Creates a transaction without conditions and steps.
    pub fn new() -> Self {
        Self::default()
    }

    /// Requires that `key` was last changed at `revision`. With 0, the key must not exist.
    pub fn if_revision(self, key: impl Into<Bytes>, revision: i64) -> Self {
        self.if_key(Compare::of_revision(
            key.into(),
            CompareResult::Equal,
            revision,
        ))
    }

    /// Requires that `key` exists.
    pub fn if_exists(self, key: impl Into<Bytes>) -> Self {
        self.if_key(Compare::of_revision(key.into(), CompareResult::Greater, 0))
    }

    /// Requires that `key` exists, and has `value`.
    pub fn if_value(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.if_key(Compare {
            key: key.into(),
            target: CompareTarget::Value.into(),
            operand: Some(Operand::Value(value.into())),
            ..Compare::default()
        })
    }

    /// Requires that a group has committed `offset`, or with `None` that it has no offset. This
    /// stops a consumer whose partition another one has taken over.
    pub fn if_offset(mut self, name: &GroupPartition, offset: Option<i64>) -> Self {
        let target = offset.map_or(CompareTarget::Create, |_| CompareTarget::Value);
        self.conditions.push(BranchCondition::Offset(
            name.clone(),
            target,
            CompareResult::Equal,
            offset.unwrap_or(0),
        ));
        self
    }

    /// Sets `key` to `value`, without a lease.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.on_key(Operation::write(key.into(), Some(value.into())))
    }

    /// Deletes `key`, if it exists.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.on_key(Operation::write(key.into(), None))
    }

    /// Reads `key` after the steps so far, for [`StoreOutcome::keys`](crate::StoreOutcome::keys).
    pub fn get(self, key: impl Into<Bytes>) -> Self {
        self.on_key(Operation::Range(RangeRequest {
            key: key.into(),
            ..RangeRequest::default()
        }))
    }

    /// Sends a record to the partition that Java's producer would choose for its key. Without a
    /// key, its value decides. A record with the time 0 gets that of this machine.
    pub fn send(self, topic: impl Into<String>, record: TopicRecord) -> Self {
        self.with_step(BranchStep::Send(SendStep {
            topic: topic.into(),
            partition: None,
            record,
        }))
    }

    /// Like [`StoreTransaction::send`], to the given partition.
    pub fn send_to(self, topic: impl Into<String>, partition: i32, record: TopicRecord) -> Self {
        self.with_step(BranchStep::Send(SendStep {
            topic: topic.into(),
            partition: Some(partition),
            record,
        }))
    }

    /// Commits the offset of the next record that a group should read, also while it has members.
    pub fn commit_offset(self, name: &GroupPartition, offset: i64) -> Self {
        self.with_step(BranchStep::Commit {
            name: name.clone(),
            offset,
            prev_kv: false,
        })
    }

    /// Runs `other` if a condition does not hold. It may have conditions of its own. Its
    /// idempotency key counts for the whole transaction, unless that has one.
    pub fn otherwise(mut self, other: Self) -> Self {
        self.once = self.once.or(other.once);
        self.otherwise = if other.conditions.is_empty() {
            other.then
        } else {
            vec![BranchStep::Nested(other)]
        };
        self
    }

    /// Makes the transaction take place once, however often it is run with this key. Later runs
    /// return the outcome of the first, even if its conditions did not hold. A keyspace remembers
    /// its last 100,000 idempotency keys.
    pub fn idempotency_key(self, key: impl AsRef<[u8]>) -> Self {
        self.idempotency_key_of("", key.as_ref())
    }

    /// Each user has idempotency keys of its own.
    pub(super) fn idempotency_key_of(mut self, user: &str, key: &[u8]) -> Self {
        self.once = Some(receipt_key(user, key));
        self
    }

    fn if_key(mut self, compare: Compare) -> Self {
        // `check_limits` refuses a malformed one.
        let decoded = decode_condition(compare.clone());
        self.conditions
            .push(decoded.unwrap_or(BranchCondition::Key(compare)));
        self
    }

    pub(super) fn on_key(self, operation: Operation) -> Self {
        // Records and commits have steps of their own, so no key that is put turns into one.
        let decoded = match &operation {
            Operation::Range(_) => decode_step(operation.clone().into()).ok(),
            Operation::Put(_) | Operation::DeleteRange(_) | Operation::Txn(_) => None,
        };
        self.with_step(decoded.unwrap_or(BranchStep::Key(operation.into())))
    }

    fn with_step(mut self, step: BranchStep) -> Self {
        self.then.push(step);
        self
    }

    /// The bytes of the records in all branches, for quotas.
    pub fn record_bytes(&self) -> usize {
        self.steps()
            .map(|step| match step {
                BranchStep::Send(send) => send.record.bytes(),
                BranchStep::Nested(nested) => nested.record_bytes(),
                BranchStep::Key(_) | BranchStep::Commit { .. } | BranchStep::ReadOffset(..) => 0,
            })
            .sum()
    }

    /// The most that it adds, for the limits of its user.
    pub(super) fn demand(&self, keyspace: &Keyspace) -> Demand {
        let keys = self.key_request();
        let (mut record_count, mut group_bytes) = (0, 0);
        self.visit_steps(&mut |step| match step {
            BranchStep::Send(_) => record_count += 1,
            BranchStep::Commit { name, .. } => {
                group_bytes += offset_bytes(&name.topic, &name.group);
            }
            BranchStep::Key(_) | BranchStep::ReadOffset(..) | BranchStep::Nested(_) => {}
        });

        let changes = !check::is_read_only(&keys) || group_bytes > 0 || self.once.is_some();
        let update = Demand::of_update(keys.encoded_len() + group_bytes as usize);
        Demand {
            key_bytes: keyspace.bytes_added_by(&keys),
            group_bytes,
            update_bytes: if changes { update.update_bytes } else { 0 },
            ..Demand::of_records(record_count, self.record_bytes())
        }
    }

    fn visit_steps(&self, visit: &mut dyn FnMut(&BranchStep)) {
        for step in self.steps() {
            visit(step);
            if let BranchStep::Nested(nested) = step {
                nested.visit_steps(visit);
            }
        }
    }

    /// Checks the grants for all branches: etcd's for keys, and Kafka's for records and offsets.
    ///
    /// # Errors
    /// [`StoreError::Denied`], which names the first one that is missing.
    pub fn check_rights(&self, allows: AccessCheck<'_>) -> Result<(), StoreError> {
        let offset = |action, name: &GroupPartition| {
            require(
                allows,
                action,
                Resource::named(ResourceKind::Group, &name.group),
            )?;
            require(
                allows,
                action,
                Resource::named(ResourceKind::Topic, &name.topic),
            )
        };
        let change = |key, end, also_reads| {
            if also_reads {
                require_keys(allows, Read, key, end)?;
            }
            require_keys(allows, Write, key, end)
        };

        for condition in &self.conditions {
            match condition {
                BranchCondition::Key(it) => require_keys(allows, Read, &it.key, &it.range_end)?,
                BranchCondition::Offset(name, ..) => offset(Describe, name)?,
            }
        }
        self.steps().try_for_each(|step| match step {
            BranchStep::Key(operation) => match &operation.request {
                Some(Operation::Range(it)) => require_keys(allows, Read, &it.key, &it.range_end),
                Some(Operation::Put(it)) => change(&it.key, &[], it.prev_kv),
                Some(Operation::DeleteRange(it)) => change(&it.key, &it.range_end, it.prev_kv),
                Some(Operation::Txn(_)) | None => Err(EtcdError::EmptyKey.into()),
            },
            BranchStep::Send(send) => require(
                allows,
                Write,
                Resource::named(ResourceKind::Topic, &send.topic),
            ),
            BranchStep::Commit { name, .. } => offset(Read, name),
            BranchStep::ReadOffset(name, _) => offset(Describe, name),
            BranchStep::Nested(nested) => nested.check_rights(allows),
        })
    }

    /// Checks the limits of a transaction from Rust or JSON. etcd's front ends have their own.
    pub(super) fn check_limits(&self) -> Result<(), StoreError> {
        self.check_branches(STEPS_MAX)?;
        let keys = self.key_request();
        check::txn(&keys, STEPS_MAX)?;

        if keys.encoded_len() + self.record_bytes() > REQUEST_BYTES_MAX {
            return Err(EtcdError::RequestTooLarge.into());
        }
        Ok(())
    }

    fn check_branches(&self, steps_max: usize) -> Result<(), StoreError> {
        let count = self
            .conditions
            .len()
            .max(self.then.len())
            .max(self.otherwise.len());
        let left = steps_max
            .checked_sub(count)
            .ok_or(EtcdError::TooManyOperations)?;

        for condition in &self.conditions {
            if let BranchCondition::Key(compare) = condition {
                decode_condition(compare.clone())?;
            }
        }
        for step in self.steps() {
            match step {
                BranchStep::Nested(nested) => nested.check_branches(left)?,
                BranchStep::Key(RequestOp {
                    request: Some(Operation::Put(put)),
                }) => check::storable(&put.key)?,
                BranchStep::Key(operation) => drop(decode_step(operation.clone())?),
                BranchStep::Send(_) | BranchStep::Commit { .. } | BranchStep::ReadOffset(..) => {}
            }
        }
        Ok(())
    }

    /// The digest of the idempotency key, if any branch writes. So a receipt needs some grant.
    pub(super) fn receipt_key(&self) -> Option<[u8; 16]> {
        self.once.filter(|_| self.may_write())
    }

    fn may_write(&self) -> bool {
        self.steps().any(|step| match step {
            BranchStep::Key(operation) => !matches!(operation.request, Some(Operation::Range(_))),
            BranchStep::Nested(nested) => nested.may_write(),
            BranchStep::Send(_) | BranchStep::Commit { .. } => true,
            BranchStep::ReadOffset(..) => false,
        })
    }

    /// True if any branch names a topic.
    pub(super) fn has_topics(&self) -> bool {
        self.conditions
            .iter()
            .any(|it| matches!(it, BranchCondition::Offset(..)))
            || self.steps().any(|step| match step {
                BranchStep::Key(_) => false,
                BranchStep::Nested(nested) => nested.has_topics(),
                BranchStep::Send(_) | BranchStep::Commit { .. } | BranchStep::ReadOffset(..) => {
                    true
                }
            })
    }

    pub(super) fn digest(&self) -> [u8; 16] {
        digest(&postcard::to_vec(self).expect("it is plain data"))
    }

    pub(super) fn branch(&self, succeeds: bool) -> &[BranchStep] {
        if succeeds {
            &self.then
        } else {
            &self.otherwise
        }
    }

    /// The steps of both branches, without those of nested transactions.
    pub(super) fn steps(&self) -> impl Iterator<Item = &BranchStep> {
        self.then.iter().chain(&self.otherwise)
    }
}

/// `end` is as in etcd's API.
fn require_keys(
    allows: AccessCheck<'_>,
    action: Action,
    key: &[u8],
    end: &[u8],
) -> Result<(), StoreError> {
    let keys = match end {
        [] => Resource::Named(ResourceKind::Key, key),
        [0] => Resource::Range(ResourceKind::Key, key, None),
        end => Resource::Range(ResourceKind::Key, key, Some(end)),
    };
    require(allows, action, keys)
}

pub(super) fn require(
    allows: AccessCheck<'_>,
    action: Action,
    resource: Resource<'_>,
) -> Result<(), StoreError> {
    if allows(action, resource) {
        return Ok(());
    }

    let what = format!("{action:?} the {:?}", resource.kind()).to_lowercase();
    Err(StoreError::Denied(match resource {
        Resource::Named(_, name) => format!("{what} `{}`", shown(name)),
        Resource::Range(_, first, _) => format!("{what}s from `{}` on", shown(first)),
        Resource::Any(_) => what,
    }))
}
