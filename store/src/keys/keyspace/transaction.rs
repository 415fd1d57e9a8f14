//! Transactions: conditions, then the operations of one branch.

use std::cmp::Ordering;
use std::num::NonZeroI64;

use super::range::counted;
use super::version::lease_number;
use super::{KeyRange, Keyspace};
use crate::keys::error::EtcdError;
use crate::keys::messages::{
    Compare, CompareResult, CompareTarget, DeleteRangeRequest, DeleteRangeResponse, Operand,
    Operation, OperationResult, PutRequest, PutResponse, RequestOp, ResponseHeader, ResponseOp,
    TxnRequest, TxnResponse,
};

/// A transaction that can change something is refused if the ranges it reads have so many keys.
const KEYS_READ_MAX: usize = 100_000;
/// Keys that a deletion looks up before it deletes them.
const DELETED_AT_ONCE: usize = 1_024;

impl Keyspace {
    /// Carries out a transaction, or refuses all of it (ETCD-2).
    pub(super) fn commit(&mut self, request: &TxnRequest) -> Result<TxnResponse, EtcdError> {
        let branches = self.choose(request);
        self.check(request, &branches, Some(KEYS_READ_MAX))?;
        let mut response = respond(request, &mut branches.iter(), &mut |operation| {
            Some(match operation {
                Operation::Put(put) => OperationResult::Put(self.put(put)),
                Operation::DeleteRange(delete) => OperationResult::DeleteRange(self.delete(delete)),
                other => return self.answer(other),
            })
        });
        response.header = Some(self.header());
        Ok(response)
    }

    /// Checks that a transaction would be carried out now.
    pub(super) fn check_commit(&self, request: &TxnRequest) -> Result<(), EtcdError> {
        self.check_revision(0)?;
        self.check(request, &self.choose(request), Some(KEYS_READ_MAX))
    }

    /// Answers a transaction that changes nothing.
    ///
    /// # Errors
    /// Those of [`Self::check_revision`], for a range in the chosen branches.
    pub fn read(&self, request: &TxnRequest) -> Result<TxnResponse, EtcdError> {
        let branches = self.choose(request);
        self.check(request, &branches, None)?;
        let mut answer = |operation: &_| self.answer(operation);
        let mut response = respond(request, &mut branches.iter(), &mut answer);
        response.header = Some(self.header());
        Ok(response)
    }

    /// The bytes of the keys and values that a transaction would delete.
    pub(super) fn deleted_bytes(&self, request: &TxnRequest) -> u64 {
        let mut operations = vec![];
        collect(request, &mut self.choose(request).iter(), &mut operations);

        let mut bytes = 0;
        for operation in operations {
            if let Operation::DeleteRange(delete) = operation {
                let range = KeyRange::new(&delete.key, &delete.range_end);
                let found = self.versions.existing_in(&range, self.revision);
                bytes += found
                    .map(|(key, version)| version.head.bytes(&key))
                    .sum::<u64>();
            }
        }
        bytes
    }

    /// Carries out an operation that changes nothing, after [`Self::check`].
    fn answer(&self, operation: &Operation) -> Option<OperationResult> {
        match operation {
            Operation::Range(range) => {
                let found = self.range(range).unwrap_or_default();
                Some(OperationResult::Range(found))
            }
            Operation::Put(_) | Operation::DeleteRange(_) | Operation::Txn(_) => None,
        }
    }

    fn header(&self) -> ResponseHeader {
        ResponseHeader {
            revision: self.current(),
            ..ResponseHeader::default()
        }
    }

    /// Decides all conditions on the state before the transaction; nested ones follow in order.
    fn choose(&self, request: &TxnRequest) -> Vec<bool> {
        let succeeds = request.compare.iter().all(|compare| self.holds(compare));
        let mut branches = vec![succeeds];
        for operation in branch(request, succeeds) {
            if let Some(Operation::Txn(nested)) = &operation.request {
                branches.extend(self.choose(nested));
            }
        }
        branches
    }

    pub(crate) fn holds(&self, compare: &Compare) -> bool {
        let range = KeyRange::new(&compare.key, &compare.range_end);
        let mut found = self.versions.existing_in(&range, self.current()).peekable();
        if found.peek().is_none() {
            // A key that does not exist has no value, and zeros for the rest.
            let is_value = compare.target() == CompareTarget::Value;
            return !is_value && is_met(compare.result(), 0.cmp(&number(compare)));
        }

        found.all(|(_, version)| {
            let (content, number) = (version.content(), number(compare));
            let ordering = match CompareTarget::try_from(compare.target) {
                Ok(CompareTarget::Version) => content.version.cmp(&number),
                Ok(CompareTarget::Create) => content.created.cmp(&number),
                Ok(CompareTarget::Mod) => version.revision().cmp(&number),
                Ok(CompareTarget::Lease) => lease_number(content.lease).cmp(&number),
                Ok(CompareTarget::Value) | Err(_) => {
                    self.versions.value(&version)[..].cmp(value(compare))
                }
            };
            is_met(compare.result(), ordering)
        })
    }

    /// Checks the operations of the chosen branches, in their order.
    fn check(
        &self,
        request: &TxnRequest,
        branches: &[bool],
        mut keys_left: Option<usize>,
    ) -> Result<(), EtcdError> {
        let mut operations = vec![];
        collect(request, &mut branches.iter(), &mut operations);

        for operation in operations {
            if let Operation::Put(put) = operation {
                if put.lease != 0 && self.lease(put.lease).is_none() {
                    return Err(EtcdError::LeaseNotFound);
                }
                if (put.ignore_value || put.ignore_lease) && self.newest(&put.key).is_none() {
                    return Err(EtcdError::KeyNotFound);
                }
            }

            if let Operation::Range(range) = operation {
                self.check_revision(range.revision)?;
                // Every front end carries out the reads of a transaction that is in the log.
                if let Some(left) = &mut keys_left {
                    let keys = KeyRange::new(&range.key, &range.range_end);
                    let found = self
                        .versions
                        .existing_in(&keys, self.revision)
                        .take(*left)
                        .count();
                    *left -= found;
                    if *left == 0 {
                        return Err(EtcdError::RequestTooLarge);
                    }
                }
            }
        }
        Ok(())
    }

    fn put(&mut self, request: &PutRequest) -> PutResponse {
        let needs_newest = request.prev_kv || request.ignore_value || request.ignore_lease;
        let newest = needs_newest.then(|| self.newest(&request.key));
        let before = newest
            .flatten()
            .map(|newest| self.kv(&request.key, &newest));

        let mut value = request.value.clone();
        let mut lease = request.lease;
        if let Some(before) = &before {
            if request.ignore_value {
                value = before.value.clone();
            }
            if request.ignore_lease {
                lease = before.lease;
            }
        }

        self.put_key(&request.key, value, NonZeroI64::new(lease));
        PutResponse {
            header: Some(self.header()),
            prev_kv: before.filter(|_| request.prev_kv),
        }
    }

    fn delete(&mut self, request: &DeleteRangeRequest) -> DeleteRangeResponse {
        let mut range = KeyRange::new(&request.key, &request.range_end);
        let (mut deleted, mut prev_kvs) = (0, vec![]);
        loop {
            let mut keys = vec![];
            let found = self.versions.existing_in(&range, self.revision + 1);
            for (key, version) in found.take(DELETED_AT_ONCE) {
                prev_kvs.extend(request.prev_kv.then(|| self.kv(&key, &version)));
                keys.push(key.into_owned());
            }

            keys.iter().for_each(|key| self.delete_key(key));
            deleted += counted(keys.len());
            match keys.get(DELETED_AT_ONCE - 1) {
                Some(last) => range.skip_to(last),
                None => break,
            }
        }

        DeleteRangeResponse {
            header: Some(self.header()),
            deleted,
            prev_kvs,
        }
    }
}

/// Answers a transaction, whose operations `answer` carries out.
fn respond(
    request: &TxnRequest,
    branches: &mut std::slice::Iter<'_, bool>,
    answer: &mut dyn FnMut(&Operation) -> Option<OperationResult>,
) -> TxnResponse {
    let succeeded = *branches.next().unwrap_or(&false);
    let operations = branch(request, succeeded);
    let mut responses = Vec::with_capacity(operations.len());
    for operation in operations {
        let response = match &operation.request {
            Some(Operation::Txn(nested)) => {
                Some(OperationResult::Txn(respond(nested, branches, answer)))
            }
            other => other.as_ref().and_then(&mut *answer),
        };
        if response.is_some() {
            responses.push(ResponseOp { response });
        }
    }

    TxnResponse {
        header: Some(ResponseHeader::default()),
        succeeded,
        responses,
    }
}

/// The operations of one branch.
pub(super) fn branch(request: &TxnRequest, succeeds: bool) -> &[RequestOp] {
    if succeeds {
        &request.success
    } else {
        &request.failure
    }
}

/// Lists the operations that will be carried out, those of nested transactions, too.
fn collect<'a>(
    request: &'a TxnRequest,
    branches: &mut std::slice::Iter<'_, bool>,
    into: &mut Vec<&'a Operation>,
) {
    let succeeds = *branches.next().unwrap_or(&false);
    for operation in branch(request, succeeds) {
        match &operation.request {
            Some(Operation::Txn(nested)) => collect(nested, branches, into),
            other => into.extend(other),
        }
    }
}

/// The number with which a condition compares: 0 unless its operand fits its target, as in etcd.
fn number(compare: &Compare) -> i64 {
    match (CompareTarget::try_from(compare.target), &compare.operand) {
        (Ok(CompareTarget::Version), Some(Operand::Version(number)))
        | (Ok(CompareTarget::Create), Some(Operand::CreateRevision(number)))
        | (Ok(CompareTarget::Mod), Some(Operand::ModRevision(number)))
        | (Ok(CompareTarget::Lease), Some(Operand::Lease(number))) => *number,
        _ => 0,
    }
}

/// The value with which a condition compares: empty unless its operand fits its target.
fn value(compare: &Compare) -> &[u8] {
    match (compare.target(), &compare.operand) {
        (CompareTarget::Value, Some(Operand::Value(value))) => value,
        _ => &[],
    }
}

pub(crate) fn is_met(result: CompareResult, ordering: Ordering) -> bool {
    match result {
        CompareResult::Equal => ordering.is_eq(),
        CompareResult::Greater => ordering.is_gt(),
        CompareResult::Less => ordering.is_lt(),
        CompareResult::NotEqual => ordering.is_ne(),
    }
}
