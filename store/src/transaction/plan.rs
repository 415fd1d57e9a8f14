//! Plans a transaction on one state of the keys and topics: its writes, and the conditions under
//! which a later state would give the same ones. Pure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_objects::users::Operation::Write;
use milonga_objects::users::Resource;
use milonga_wire::Position;

use super::branches::{BranchCondition, BranchStep, SendStep, StoreTransaction};
use super::error::{StoreError, shown};
use super::outcome::{SentRecord, StoreOutcome};
use super::records::{check_takes_records, pack, refused_by};
use super::request::AccessCheck;
use super::steps::offset_as_key;
use crate::keys::check;
use crate::keys::keyspace::{KeyCondition, Keyspace, StoredReceipt, TransactionReceipt, is_met};
use crate::keys::messages::{
    CompareTarget, KeyValue, OperationResult, PutResponse, RangeRequest, RangeResponse,
    ResponseHeader, ResponseOp, TxnRequest, TxnResponse,
};
use crate::topics::catalog::{Catalog, CatalogCondition, GroupPartition, TopicEntry};
use crate::topics::records::batch::TopicRecord;
use crate::topics::records::partitioner::partition_of;
use crate::topics::replicas::AssuredCopies;

/// Bytes of the longest name of a group that Kafka's protocol can carry.
pub(crate) const GROUP_BYTES_MAX: usize = i16::MAX as usize;

/// All that a plan depends on.
pub(super) struct PlanInputs<'a> {
    pub(super) keyspace: &'a Keyspace,
    pub(super) catalog: &'a Catalog,
    pub(super) allows: AccessCheck<'a>,
    pub(super) now_ms: i64,
    pub(super) copies: AssuredCopies,
}

#[derive(Default)]
pub(super) struct TransactionPlan {
    pub(super) key_conditions: Vec<KeyCondition>,
    pub(super) topic_conditions: BTreeSet<CatalogCondition>,
    /// The operations on keys, as one branch.
    pub(super) keys: TxnRequest,
    pub(super) receipt: Option<TransactionReceipt>,
    /// One for each partition.
    pub(super) batches: Vec<PlannedBatch>,
    pub(super) offsets: BTreeMap<GroupPartition, i64>,
    /// Its response lacks the results of `keys` until [`complete`] adds them.
    pub(super) outcome: StoreOutcome,
    branches: Vec<bool>,
    records: BTreeMap<(String, i32), Vec<TopicRecord>>,
}

pub(super) struct PlannedBatch {
    pub(super) topic: String,
    pub(super) created: Position,
    pub(super) partition: i32,
    pub(super) batch: Bytes,
}

impl TransactionPlan {
    pub(super) fn new(
        transaction: &StoreTransaction,
        inputs: &PlanInputs<'_>,
    ) -> Result<Self, StoreError> {
        let mut ranges = vec![];
        let on_keys = transaction.key_request();
        check::collect_ranges(&on_keys, &mut ranges);
        inputs.keyspace.check_overlap(&ranges)?;
        inputs.keyspace.check_answer_size(&on_keys)?;
        inputs.check_names(transaction)?;

        let mut plan = Self::default();
        plan.outcome.response = plan.add_branch(transaction, inputs)?;
        plan.outcome.succeeded = plan.outcome.response.succeeded;
        for ((topic, partition), records) in std::mem::take(&mut plan.records) {
            plan.batches
                .push(inputs.make_batch(topic, partition, &records)?);
        }

        plan.key_conditions
            .extend(transaction.receipt_key().map(KeyCondition::NoReceipt));
        plan.receipt = transaction.receipt_key().map(|key| TransactionReceipt {
            key,
            request: transaction.digest(),
            branches: plan.branches.clone(),
            partitions: plan.outcome.records.iter().map(|it| it.partition).collect(),
        });
        if plan.updates_keyspace() {
            let may_write = |keys: Resource<'_>| (inputs.allows)(Write, keys);
            plan.key_conditions
                .push(inputs.keyspace.accept(&plan.keys.success, &may_write)?);
        }
        Ok(plan)
    }

    /// True if nothing has to be appended.
    pub(super) fn is_read_only(&self) -> bool {
        self.batches.is_empty()
            && self.offsets.is_empty()
            && self.receipt.is_none()
            && check::is_read_only(&self.keys)
    }

    /// True if the record needs an update of the keyspace. That also carries out the reads, and
    /// tells the revision at which the conditions held.
    pub(super) fn updates_keyspace(&self) -> bool {
        !self.keys.success.is_empty() || !self.key_conditions.is_empty()
    }

    /// Chooses a branch, and adds its steps. All conditions see the state before the transaction.
    fn add_branch(
        &mut self,
        transaction: &StoreTransaction,
        inputs: &PlanInputs<'_>,
    ) -> Result<TxnResponse, StoreError> {
        // TXN-2: one condition that fails is enough to keep the other branch.
        let failed = transaction.conditions.iter().find(|it| !inputs.holds(it));
        let succeeded = failed.is_none();
        for condition in failed.map_or(&transaction.conditions[..], std::slice::from_ref) {
            match condition {
                BranchCondition::Key(compare) => self
                    .key_conditions
                    .push(KeyCondition::Compare(compare.clone(), succeeded)),
                BranchCondition::Offset(name, target, _, number) => {
                    self.topic_conditions
                        .insert(inputs.keep_order(name, *target, *number));
                }
            }
        }
        self.branches.push(succeeded);

        let mut responses = vec![];
        for step in transaction.branch(succeeded) {
            let response = self.add_step(step, inputs)?;
            responses.push(ResponseOp { response });
        }
        Ok(TxnResponse {
            header: Some(ResponseHeader::default()),
            succeeded,
            responses,
        })
    }

    /// Returns the result of a step, unless that comes from the keyspace.
    fn add_step(
        &mut self,
        step: &BranchStep,
        inputs: &PlanInputs<'_>,
    ) -> Result<Option<OperationResult>, StoreError> {
        Ok(Some(match step {
            BranchStep::Key(operation) => {
                self.keys.success.push(operation.clone());
                return Ok(None);
            }
            BranchStep::Nested(nested) => OperationResult::Txn(self.add_branch(nested, inputs)?),
            BranchStep::Send(send) => {
                self.add_record(send, inputs)?;
                OperationResult::Put(PutResponse::default())
            }
            BranchStep::Commit {
                name,
                offset,
                prev_kv,
            } => {
                let prev_kv = prev_kv.then(|| self.read_offset(name, inputs)).flatten();
                self.topic_conditions.extend([
                    CatalogCondition::unchanged(&name.topic, inputs.topic(&name.topic, None)?),
                    CatalogCondition::TakesOffsets(name.group.clone()),
                ]);
                self.offsets.insert(name.clone(), *offset);
                OperationResult::Put(PutResponse {
                    header: None,
                    prev_kv,
                })
            }
            BranchStep::ReadOffset(name, request) => {
                OperationResult::Range(answer_get(request, self.read_offset(name, inputs)))
            }
        }))
    }

    fn add_record(&mut self, send: &SendStep, inputs: &PlanInputs<'_>) -> Result<(), StoreError> {
        let topic = inputs.topic(&send.topic, send.partition)?;
        self.topic_conditions
            .insert(CatalogCondition::unchanged(&send.topic, topic));

        let mut record = send.record.clone();
        if record.time_ms == 0 {
            record.time_ms = inputs.now_ms;
        }
        let count = topic.partitions.unsigned_abs() as usize;
        let partition = send
            .partition
            .unwrap_or_else(|| (partition_of(&record, count) as u32).cast_signed());

        self.records
            .entry((send.topic.clone(), partition))
            .or_default()
            .push(record);
        self.outcome.records.push(SentRecord {
            topic: send.topic.clone(),
            partition,
            offset: None,
        });
        Ok(())
    }

    /// Makes the plan depend on an offset. Returns that as a key, after the steps so far.
    fn read_offset(&mut self, name: &GroupPartition, inputs: &PlanInputs<'_>) -> Option<KeyValue> {
        let committed = inputs.catalog.offset_of(name);
        self.topic_conditions
            .insert(CatalogCondition::Offset(name.clone(), committed));

        let offset = self.offsets.get(name).copied().or(committed)?;
        Some(offset_as_key(name, offset))
    }
}

impl PlanInputs<'_> {
    /// Checks the topics and groups of all branches, so that a mistake shows at the first run.
    fn check_names(&self, transaction: &StoreTransaction) -> Result<(), StoreError> {
        for condition in &transaction.conditions {
            if let BranchCondition::Offset(name, ..) = condition {
                self.check_offset(name)?;
            }
        }

        transaction.steps().try_for_each(|step| match step {
            BranchStep::Key(_) => Ok(()),
            BranchStep::Nested(nested) => self.check_names(nested),
            BranchStep::Send(send) => self.check_send(send),
            BranchStep::Commit {
                name, offset: ..0, ..
            } => Err(StoreError::Invalid(format!(
                "the offset of the group `{}` must not be negative",
                shown(&name.group)
            ))),
            BranchStep::Commit { name, .. } | BranchStep::ReadOffset(name, _) => {
                self.check_offset(name)
            }
        })
    }

    fn check_send(&self, send: &SendStep) -> Result<(), StoreError> {
        check_takes_records(&send.topic, self.topic(&send.topic, send.partition)?)?;
        if send.record.time_ms < 0 {
            return Err(refused_by(&send.topic, "its time is negative"));
        }
        Ok(())
    }

    fn check_offset(&self, name: &GroupPartition) -> Result<(), StoreError> {
        self.topic(&name.topic, Some(name.partition))?;

        let why = if !(1..=GROUP_BYTES_MAX).contains(&name.group.len()) {
            "needs a name of 1 to 32,767 bytes"
        } else if self.catalog.shares.check_absent(&name.group).is_err() {
            "is a share group, which commits no offsets"
        } else {
            return Ok(());
        };
        Err(StoreError::Invalid(format!(
            "the group `{}` {why}",
            shown(&name.group)
        )))
    }

    fn topic(&self, name: &str, partition: Option<i32>) -> Result<&TopicEntry, StoreError> {
        find_topic(self.catalog, name, partition)
    }

    fn holds(&self, condition: &BranchCondition) -> bool {
        let (name, target, result, number) = match condition {
            BranchCondition::Key(compare) => return self.keyspace.holds(compare),
            BranchCondition::Offset(name, target, result, number) => (name, target, result, number),
        };

        // As for any key: one that does not exist has no value, and zeros for the rest.
        let offset = self.catalog.offset_of(name);
        let key = offset.map_or_default(|it| offset_as_key(name, it));
        let found = match target {
            CompareTarget::Value => offset,
            CompareTarget::Version => Some(key.version),
            CompareTarget::Create => Some(key.create_revision),
            CompareTarget::Mod => Some(key.mod_revision),
            CompareTarget::Lease => Some(key.lease),
        };
        found.is_some_and(|found| is_met(*result, found.cmp(number)))
    }

    /// The condition that an offset compares with `number` as it does now. A busy group's further
    /// commits do not break it (TXN-2).
    fn keep_order(
        &self,
        name: &GroupPartition,
        target: CompareTarget,
        number: i64,
    ) -> CatalogCondition {
        // The version and the revision of an offset are one above it.
        let bound = number.saturating_sub((target != CompareTarget::Value).into());
        match self.catalog.offset_of(name) {
            Some(offset) if offset < bound => CatalogCondition::OffsetBelow(name.clone(), bound),
            Some(offset) if offset > bound => CatalogCondition::OffsetAbove(name.clone(), bound),
            offset => CatalogCondition::Offset(name.clone(), offset),
        }
    }

    fn make_batch(
        &self,
        topic: String,
        partition: i32,
        records: &[TopicRecord],
    ) -> Result<PlannedBatch, StoreError> {
        let entry = self.topic(&topic, None)?;
        let batch = pack(&topic, entry, records, self.copies, self.now_ms)?;
        Ok(PlannedBatch {
            created: entry.created,
            topic,
            partition,
            batch,
        })
    }
}

/// Finds a topic, and checks that it has `partition`.
pub(crate) fn find_topic<'a>(
    catalog: &'a Catalog,
    name: &str,
    partition: Option<i32>,
) -> Result<&'a TopicEntry, StoreError> {
    let topic = catalog
        .topics
        .get(name)
        .ok_or_else(|| StoreError::UnknownTopic(shown(name)))?;
    match partition {
        Some(number) if !(0..topic.partitions).contains(&number) => {
            Err(StoreError::Invalid(format!(
                "the topic `{name}` has no partition {number}; its last is {}",
                topic.partitions - 1
            )))
        }
        Some(_) | None => Ok(topic),
    }
}

/// Adds the results of the operations on keys to the outcome of their plan.
pub(super) fn complete(outcome: &mut StoreOutcome, revision: i64, results: Vec<ResponseOp>) {
    let header = ResponseHeader {
        revision,
        ..ResponseHeader::default()
    };
    fill_in(&mut outcome.response, header, &mut results.into_iter());
    outcome.response.header = Some(header);
    outcome.revision = revision;
}

fn fill_in(
    response: &mut TxnResponse,
    header: ResponseHeader,
    results: &mut impl Iterator<Item = ResponseOp>,
) {
    for step in &mut response.responses {
        match &mut step.response {
            None => *step = results.next().unwrap_or_default(),
            Some(OperationResult::Txn(nested)) => fill_in(nested, header, results),
            Some(OperationResult::Put(put)) => put.header = Some(header),
            Some(OperationResult::Range(range)) => range.header = Some(header),
            Some(OperationResult::DeleteRange(delete)) => delete.header = Some(header),
        }
    }
}

/// The outcome of the first run of a transaction.
pub(super) fn recall(
    transaction: &StoreTransaction,
    stored: &StoredReceipt,
) -> Result<StoreOutcome, StoreError> {
    let receipt = &stored.receipt;
    if receipt.request != transaction.digest() {
        return Err(StoreError::ReusedKey);
    }

    let sends = sends_of(transaction, &mut receipt.branches.iter());
    let records = sends
        .into_iter()
        .zip(&receipt.partitions)
        .map(|(send, partition)| SentRecord {
            topic: send.topic.clone(),
            partition: *partition,
            offset: None,
        });
    Ok(StoreOutcome {
        succeeded: receipt.branches.first() == Some(&true),
        revision: stored.revision,
        position: Some(stored.position),
        is_repeated: true,
        records: records.collect(),
        response: TxnResponse::default(),
    })
}

fn sends_of<'a>(
    transaction: &'a StoreTransaction,
    branches: &mut std::slice::Iter<'_, bool>,
) -> Vec<&'a SendStep> {
    let steps = transaction.branch(branches.next() == Some(&true)).iter();
    steps
        .flat_map(|step| match step {
            BranchStep::Send(send) => vec![send],
            BranchStep::Nested(nested) => sends_of(nested, branches),
            BranchStep::Key(_) | BranchStep::Commit { .. } | BranchStep::ReadOffset(..) => vec![],
        })
        .collect()
}

fn answer_get(request: &RangeRequest, mut found: Option<KeyValue>) -> RangeResponse {
    if let Some(found) = found.as_mut().filter(|_| request.keys_only) {
        found.value.clear();
    }
    RangeResponse {
        count: found.is_some().into(),
        kvs: found.filter(|_| !request.count_only).into_iter().collect(),
        ..RangeResponse::default()
    }
}
