//! The limit on the size of a transaction's answer.
//!
//! - ETCD-18 A transaction cannot multiply the keys: its answer is no larger than the keyspace,
//!   unless it is small anyway. Nor does it read more from the disk than one range may (ETCD-21).

use super::{KeyRange, Keyspace};
use crate::keys::error::EtcdError;
use crate::keys::messages::{Operation, PutRequest, RangeRequest, RequestOp, TxnRequest};

/// The bytes that the ranges of a transaction may return, however small the keyspace is.
const ALLOWED_BYTES: u64 = 16 << 20;

impl Keyspace {
    /// Checks that the ranges of neither branch return too many bytes (ETCD-18). It decides before
    /// the transaction is in the log, so replay does not depend on it.
    ///
    /// # Errors
    /// [`EtcdError::AnswerTooLarge`].
    pub fn check_answer_size(&self, request: &TxnRequest) -> Result<(), EtcdError> {
        let read_max = self.read_bytes_max().unwrap_or(u64::MAX);
        let bytes_max = ALLOWED_BYTES.max(self.bytes()).min(read_max);
        for branch in [&request.success, &request.failure] {
            let (mut ranges, mut puts) = (vec![], vec![]);
            collect(branch, &mut ranges, &mut puts);
            let is_small =
                |range: &RangeRequest| range.range_end.is_empty() || self.bytes() <= read_max;
            if ranges.len() < 2 && ranges.iter().all(is_small) {
                continue;
            }

            let mut bytes = 0;
            for range in ranges {
                bytes += self.answer_bytes(&range, &puts);
                if bytes > bytes_max {
                    return Err(EtcdError::AnswerTooLarge { bytes_max });
                }
            }
        }
        Ok(())
    }

    /// The keys and values that `request` returns, at most, after some of the `puts`.
    fn answer_bytes(&self, request: &RangeRequest, puts: &[&PutRequest]) -> u64 {
        if request.count_only {
            return 0;
        }
        let range = KeyRange::new(&request.key, &request.range_end);
        let revision = Some(request.revision).filter(|revision| *revision > 0);

        let stored = (self.versions).existing_in(&range, revision.unwrap_or(self.revision));
        let stored = stored.map(|(key, version)| (key.len(), version.head.value_len()));
        let written = puts.iter().filter(|put| range.contains(&put.key));
        let pairs = stored.chain(written.map(|put| (put.key.len(), put.value.len())));
        let sizes =
            pairs.map(|(key, value)| (key + if request.keys_only { 0 } else { value }) as u64);

        // With a limit, the order decides which keys it returns.
        let (all, largest) = sizes.fold((0, 0), |(all, largest), size| {
            (all + size, size.max(largest))
        });
        match u64::try_from(request.limit) {
            Ok(limit @ 1..) => all.min(largest.saturating_mul(limit)),
            Ok(0) | Err(_) => all,
        }
    }
}

/// Lists the ranges and puts of `branch`, with both branches of nested transactions. A deletion
/// that returns its keys counts as a range.
fn collect<'a>(
    branch: &'a [RequestOp],
    ranges: &mut Vec<RangeRequest>,
    puts: &mut Vec<&'a PutRequest>,
) {
    for operation in branch.iter().filter_map(|one| one.request.as_ref()) {
        match operation {
            Operation::Range(range) => ranges.push(range.clone()),
            Operation::Put(put) => puts.push(put),
            Operation::Txn(nested) => {
                collect(&nested.success, ranges, puts);
                collect(&nested.failure, ranges, puts);
            }
            Operation::DeleteRange(delete) if delete.prev_kv => ranges.push(RangeRequest {
                key: delete.key.clone(),
                range_end: delete.range_end.clone(),
                ..RangeRequest::default()
            }),
            Operation::DeleteRange(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use milonga_objects::Object;
    use milonga_wire::Position;

    use super::*;
    use crate::keys::keyspace::KeyspaceUpdate;

    fn put(key: u8) -> Operation {
        Operation::Put(PutRequest {
            key: vec![key].into(),
            value: vec![0; 1 << 20].into(),
            ..PutRequest::default()
        })
    }

    fn transaction(operations: Vec<Operation>) -> TxnRequest {
        let operations = operations
            .into_iter()
            .map(|one| RequestOp { request: Some(one) });
        TxnRequest {
            success: operations.collect(),
            ..TxnRequest::default()
        }
    }

    /// ETCD-18. The keyspace has 20 values of 1 MiB.
    #[test]
    fn a_transaction_may_read_all_keys_but_not_many_times() {
        let mut keyspace = Keyspace::default();
        for key in 1..=20 {
            let update = KeyspaceUpdate::Txn(transaction(vec![put(key)]));
            keyspace.apply(Position(key.into()), update);
        }
        let range = |start: u8, end: u8| RangeRequest {
            key: vec![start].into(),
            range_end: vec![end].into(),
            ..RangeRequest::default()
        };
        let is_allowed = |mut operations: Vec<_>, ranges: Vec<RangeRequest>| {
            operations.extend(ranges.into_iter().map(Operation::Range));
            keyspace.check_answer_size(&transaction(operations)).is_ok()
        };
        let keys_only = RangeRequest {
            keys_only: true,
            ..range(1, 21)
        };
        let first = RangeRequest {
            limit: 1,
            ..range(1, 21)
        };

        assert!(is_allowed(vec![], vec![range(1, 11), range(11, 21)]));
        assert!(is_allowed(vec![], vec![keys_only; 100]));
        assert!(is_allowed(vec![], vec![first; 10]));
        assert!(!is_allowed(vec![], vec![range(1, 21); 2]));
        assert!(!is_allowed(vec![], vec![range(1, 2); 100]));
        assert!(!is_allowed(vec![put(50)], vec![range(50, 51); 100]));
    }
}
