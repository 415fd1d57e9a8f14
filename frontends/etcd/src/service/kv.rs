//! Reads and writes of keys.

use std::sync::Arc;

use milonga_host::BoxFuture;
use milonga_store::keys::check;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{
    Keyspace, KeyspaceUpdate, LeaseUpdate, RangeRead, UpdateEffect, has_put, leased_puts,
};
use milonga_store::limits::{Demand, StoreLimits};
use milonga_store::transaction::steps::{names_offset, names_send_or_offset, names_step};
use prost::Message;

use super::access::Access;
use super::quota::Quota;
use super::replica::{Answer, Replica};
use super::steps::StepRunner;
use crate::protocol::{
    Compare, DeleteRangeRequest, DeleteRangeResponse, Operation, OperationResult, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseHeader, TxnRequest, TxnResponse,
};
use crate::state::rules;

/// Serves ranges, puts, deletions and transactions.
pub(super) struct Keys {
    pub(super) replica: Arc<Replica>,
    pub(super) steps: StepRunner,
    quota: Arc<Quota>,
}

impl Keys {
    pub(super) fn new(replica: &Arc<Replica>, quota: &Arc<Quota>, keyspace: &str) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            steps: StepRunner::new(replica, keyspace),
            quota: Arc::clone(quota),
        })
    }

    /// The limits of users, which transactions over HTTP share.
    pub(super) fn limits(&self) -> &StoreLimits {
        self.steps.transactor.limits()
    }

    pub(super) async fn range(
        self: Arc<Self>,
        access: Access,
        request: RangeRequest,
    ) -> Answer<RangeResponse> {
        check::range(&request)?;
        if names_offset(&request.key, &request.range_end) {
            return Box::pin(self.read_offset(access, request)).await;
        }

        let begin = |keyspace: &Keyspace| {
            let mut read = RangeRead::begin(keyspace, &request)?;
            Ok(read.advance(keyspace)?.ok_or_else(|| Box::new(read)))
        };
        let begun = if request.serializable {
            self.read_serializable(begin).await?
        } else {
            self.replica.read(begin).await??
        };
        let mut response = match begun {
            Ok(response) => response,
            Err(mut read) => {
                self.replica
                    .read_in_steps(|keys| read.advance(keys))
                    .await?
            }
        };
        response.header = Some(self.complete(response.header));
        Ok(response)
    }

    async fn read_offset(&self, access: Access, request: RangeRequest) -> Answer<RangeResponse> {
        let read = self.change_if(access, vec![], Operation::Range(request));
        let Some(OperationResult::Range(mut response)) = only_result(read.await?) else {
            unreachable!("a range is answered by one");
        };

        response.header = Some(self.complete(response.header));
        Ok(response)
    }

    /// Reads the local copy, unless that lacks the wanted revision: clients learn one at another
    /// front end, and do not retry that error.
    pub(super) async fn read_serializable<T>(
        &self,
        read: impl Fn(&Keyspace) -> Answer<T>,
    ) -> Answer<T> {
        match self.replica.read_copy(&read).await? {
            Err(EtcdError::FutureRevision) if !self.replica.is_cut_off() => {
                Box::pin(self.replica.read(read)).await?
            }
            answer => answer,
        }
    }

    pub(super) async fn put(
        self: Arc<Self>,
        access: Access,
        request: PutRequest,
    ) -> Answer<PutResponse> {
        check::put(&request)?;
        let applied = self.change_if(access, vec![], Operation::Put(request));
        match only_result(applied.await?) {
            Some(OperationResult::Put(mut response)) => {
                response.header = Some(self.complete(response.header));
                Ok(response)
            }
            _ => Ok(PutResponse::default()),
        }
    }

    pub(super) async fn delete_range(
        self: Arc<Self>,
        access: Access,
        request: DeleteRangeRequest,
    ) -> Answer<DeleteRangeResponse> {
        check::delete(&request)?;
        if request.prev_kv && !request.range_end.is_empty() {
            let whole = TxnRequest {
                success: vec![Operation::DeleteRange(request.clone()).into()],
                ..TxnRequest::default()
            };
            (self.replica.view()).read_stale(|keyspace| keyspace.check_answer_size(&whole))?;
        }

        let applied = self.change_if(access, vec![], Operation::DeleteRange(request));
        match only_result(applied.await?) {
            Some(OperationResult::DeleteRange(mut response)) => {
                response.header = Some(self.complete(response.header));
                Ok(response)
            }
            _ => Ok(DeleteRangeResponse::default()),
        }
    }

    /// Carries out one operation as a transaction, if the conditions hold.
    pub(super) fn change_if(
        &self,
        access: Access,
        compare: Vec<Compare>,
        operation: Operation,
    ) -> impl Future<Output = Answer<TxnResponse>> {
        let request = Some(operation);
        let request = TxnRequest {
            compare,
            success: vec![RequestOp { request }],
            failure: vec![],
        };
        self.commit(access, request)
    }

    pub(super) async fn txn(
        self: Arc<Self>,
        access: Access,
        request: TxnRequest,
    ) -> Answer<TxnResponse> {
        let mut response = if names_step(&request) {
            self.run_steps(access, request).await?
        } else {
            self.run_on_keys(access, request).await?
        };
        response.header = Some(self.complete(response.header));
        Ok(response)
    }

    /// Runs a transaction that names keys below `milonga:`, and checks its rights (AUTH-27).
    fn run_steps(&self, access: Access, request: TxnRequest) -> BoxFuture<'_, Answer<TxnResponse>> {
        Box::pin(async move {
            let has_steps = |keyspace: &Keyspace| {
                check::has_steps(keyspace) || names_send_or_offset(&request, keyspace)
            };
            if self.replica.read_local(has_steps) == Ok(true)
                || self.replica.read(has_steps).await?
            {
                return self
                    .steps
                    .run(&access, request, self.replica.request_limits())
                    .await;
            }

            let needed = rules::txn(&request);
            let mut admission = access.admit(&needed).await?;
            let response = Box::pin(self.run_on_keys(access, request)).await?;
            admission.confirm_answer(&needed).await?;
            Ok(response)
        })
    }

    async fn run_on_keys(&self, access: Access, request: TxnRequest) -> Answer<TxnResponse> {
        let limits = self.replica.request_limits();
        check::size(&request, limits.bytes_max)?;
        check::txn(&request, limits.operations_max)?;

        let mut ranges = vec![];
        check::collect_ranges(&request, &mut ranges);
        self.replica.view().read_stale(|keyspace| {
            keyspace.check_overlap(&ranges)?;
            keyspace.check_answer_size(&request)
        })?;

        if check::is_serializable(&request) {
            self.read_serializable(|keyspace| keyspace.read(&request))
                .await
        } else if check::is_read_only(&request) {
            self.replica
                .read(|keyspace| keyspace.read(&request))
                .await?
        } else {
            self.append(access, request).await
        }
    }

    /// Carries out a checked transaction.
    pub(super) async fn commit(&self, access: Access, request: TxnRequest) -> Answer<TxnResponse> {
        if names_step(&request) {
            self.run_steps(access, request).await
        } else {
            self.append(access, request).await
        }
    }

    async fn append(&self, access: Access, request: TxnRequest) -> Answer<TxnResponse> {
        check::size(&request, self.replica.request_limits().bytes_max)?;
        if has_put(&request) {
            self.quota.check().await?;
        }
        let demand = || Demand {
            key_bytes: self
                .replica
                .view()
                .read_stale(|it| it.bytes_added_by(&request)),
            ..Demand::of_update(request.encoded_len())
        };
        let _admitted = self.limits().admit(access.account(), demand).await?;

        let (_, effect) = if leased_puts(&request).is_empty() {
            self.replica.update(&KeyspaceUpdate::Txn(request)).await?
        } else {
            Box::pin(access.update_leases(&self.replica, LeaseUpdate::Txn(request))).await?
        };
        match effect {
            UpdateEffect::Txn(response) => Ok(response),
            UpdateEffect::Lease { .. } | UpdateEffect::Done => {
                unreachable!("a transaction is answered by one")
            }
        }
    }

    /// Adds to a header what the keyspace does not know.
    fn complete(&self, header: Option<ResponseHeader>) -> ResponseHeader {
        self.replica.header(revision_of(header))
    }
}

/// The result of a transaction with one operation.
fn only_result(mut response: TxnResponse) -> Option<OperationResult> {
    response.responses.pop()?.response
}

pub(super) fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::stream::{StreamExt, pending};
    use miniature::{Cluster, Fault};

    use super::*;
    use crate::service::access::Access::Full;
    use crate::service::streams::while_synced;
    use crate::service::testing::{frontend, put_key};

    fn request_of(operations: impl Iterator<Item = Operation>) -> TxnRequest {
        let success = operations.map(Some).map(|request| RequestOp { request });
        TxnRequest {
            success: success.collect(),
            ..TxnRequest::default()
        }
    }

    /// Regression: either held up a front end for seconds, and the first all of them.
    #[tokio::test(start_paused = true)]
    async fn transactions_with_too_many_scans_or_nested_operations_are_refused() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let put = |key: u16| {
            Operation::Put(PutRequest {
                key: key.to_be_bytes().to_vec().into(),
                ..PutRequest::default()
            })
        };
        let filled = front
            .keys
            .commit(Full, request_of((0..1_000).map(put)))
            .await;
        filled.unwrap();
        let scan = |count| {
            let all = Compare {
                key: vec![0].into(),
                range_end: vec![0].into(),
                ..Compare::default()
            };
            let mut request = request_of([put(0)].into_iter());
            request.compare = vec![all; count];
            front.keys.clone().txn(Full, request)
        };
        let nested = |from: u16| Operation::Txn(request_of((32 * from..32 * from + 32).map(put)));
        let nest = |count| {
            front
                .keys
                .clone()
                .txn(Full, request_of((0..count).map(nested)))
        };

        assert_eq!(scan(101).await, Err(EtcdError::RequestTooLarge));
        assert_eq!(nest(32).await, Err(EtcdError::TooManyOperations));
        assert!(scan(100).await.is_ok() && nest(31).await.is_ok());
    }

    /// Regression: most transactions of Go's `concurrency.NewSTM` could fail with several
    /// endpoints.
    #[tokio::test(start_paused = true)]
    async fn a_serializable_read_finds_the_revision_that_another_front_end_has_named() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let other = frontend(&cluster).await;
        let at = |revision| RangeRequest {
            key: "a".into(),
            revision,
            serializable: true,
            ..RangeRequest::default()
        };

        let range = front
            .keys
            .clone()
            .range(Full, at(put_key(&other).await))
            .await;
        let txn = request_of([Operation::Range(at(put_key(&other).await))].into_iter());
        let txn = front.keys.clone().txn(Full, txn).await;

        assert_eq!((range.err(), txn.err()), (None, None));
        assert_eq!(
            front.keys.clone().range(Full, at(99)).await,
            Err(EtcdError::FutureRevision)
        );
    }

    /// Regression: for half a second, clients missed their own writes at other front ends.
    #[tokio::test(start_paused = true)]
    async fn serializable_reads_follow_closely_and_do_without_the_log() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let other = frontend(&cluster).await;
        let clock = front.replica.host().clock.clone();
        let written = put_key(&other).await;
        let read_soon = async || {
            clock.sleep(Duration::from_millis(5)).await;
            let began = clock.now();
            let revision = front.replica.read_copy(Keyspace::revision).await.unwrap();
            (revision, clock.now().since(began).as_millis())
        };

        assert_eq!(read_soon().await.0, written);
        cluster.rule(|_, _| Some(Fault::Down));
        assert_eq!(read_soon().await, (written, 100));
        assert_eq!(read_soon().await, (written, 0));
    }

    /// Regression: it served a frozen or empty copy, and its watchers waited in silence.
    #[tokio::test(start_paused = true)]
    async fn a_front_end_whose_copy_has_stopped_sends_its_clients_away() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let mut guarded = while_synced::<()>(front.replica.clone(), pending().boxed());
        let view = front.replica.view();
        let of_a_newer_version = vec![milonga_objects::FORMAT_VERSION, 0, 99];
        let streams = [view.stream()];
        view.log()
            .append_to(of_a_newer_version, &streams)
            .await
            .unwrap();
        view.sync().await.unwrap_err();

        front
            .replica
            .read_copy(Keyspace::revision)
            .await
            .unwrap_err();
        let ended = front
            .replica
            .host()
            .clock
            .within(Duration::from_secs(60), guarded.next());
        ended.await.unwrap().unwrap().unwrap_err();
    }
}
