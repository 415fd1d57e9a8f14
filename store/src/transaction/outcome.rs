//! The result of a transaction.

use milonga_wire::Position;
use serde::Serialize;

use crate::keys::messages::{KeyValue, OperationResult, TxnResponse};

/// The result of a transaction that has run, with either branch.
#[derive(Clone, Debug, Default)]
pub struct StoreOutcome {
    /// True if all conditions held, so that the steps ran. Otherwise those of
    /// [`otherwise`](crate::StoreTransaction::otherwise) did.
    pub succeeded: bool,
    /// The revision of the keyspace after the transaction. All keys that it has put have this one.
    pub revision: i64,
    /// Its position in the log; `None` if it wrote nothing.
    pub position: Option<Position>,
    /// True if an earlier run with the same idempotency key took place. This one changed nothing,
    /// and the other fields describe that run.
    pub is_repeated: bool,
    /// The records that were sent, in the order of their steps.
    pub records: Vec<SentRecord>,
    pub(super) response: TxnResponse,
}

/// The place of a record in its topic.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct SentRecord {
    /// The name of the topic.
    pub topic: String,
    /// The number of the partition.
    pub partition: i32,
    /// `None` if the partition could not be read after the commit, or if retention or a compaction
    /// has removed or moved the record since. It was sent in any case.
    pub offset: Option<u64>,
}

impl StoreOutcome {
    /// The keys that [`get`](crate::StoreTransaction::get) has found, in the order of their steps.
    /// `None` for a repeated transaction, since values are not remembered.
    pub fn keys(&self) -> Option<Vec<&KeyValue>> {
        (!self.is_repeated).then(|| found_keys(&self.response))
    }

    /// The answer for a client of etcd.
    pub fn into_response(self) -> TxnResponse {
        self.response
    }
}

fn found_keys(response: &TxnResponse) -> Vec<&KeyValue> {
    let results = response.responses.iter().flat_map(|it| &it.response);
    results
        .flat_map(|result| match result {
            OperationResult::Range(range) => range.kvs.iter().collect(),
            OperationResult::Txn(nested) => found_keys(nested),
            OperationResult::Put(_) | OperationResult::DeleteRange(_) => vec![],
        })
        .collect()
}
