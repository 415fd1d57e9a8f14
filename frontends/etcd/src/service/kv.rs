//! Reads and writes of keys, and compaction.

use std::collections::VecDeque;

use crate::protocol::error::EtcdError;
use crate::protocol::{
    CompactionRequest, Compare, DeleteRangeRequest, DeleteRangeResponse, HeaderResponse, Operation,
    OperationResult, PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse,
};
use crate::service::frontend::{Answer, COMPACTIONS_PER_AGE, Frontend};
use crate::state::check;
use crate::state::keyspace::{Keyspace, KeyspaceUpdate, UpdateEffect};

/// Changes that one record of a compaction removes. Every front end stops for about a microsecond
/// for each.
const COMPACTION_STEP_CHANGES: usize = 16 << 10;

impl Frontend {
    pub(crate) async fn range(self, request: RangeRequest) -> Answer<RangeResponse> {
        check::range(&request)?;
        let mut response = if request.serializable {
            self.read_serializable(|keyspace| keyspace.range(&request))
                .await?
        } else {
            self.read(|keyspace| keyspace.range(&request)).await??
        };
        response.header = Some(self.complete(response.header));
        Ok(response)
    }

    /// Reads the local copy, unless that lacks the wanted revision: clients learn one at another
    /// front end, and do not retry that error.
    async fn read_serializable<T>(&self, read: impl Fn(&Keyspace) -> Answer<T>) -> Answer<T> {
        match self.read_copy(&read).await? {
            Err(EtcdError::FutureRevision) if !self.is_cut_off() => {
                Box::pin(self.read(read)).await?
            }
            answer => answer,
        }
    }

    pub(crate) async fn put(self, request: PutRequest) -> Answer<PutResponse> {
        check::put(&request)?;
        let applied = self.change_if(vec![], Operation::Put(request));
        match only_result(applied.await?) {
            Some(OperationResult::Put(mut response)) => {
                response.header = Some(self.complete(response.header));
                Ok(response)
            }
            _ => Ok(PutResponse::default()),
        }
    }

    pub(crate) async fn delete_range(
        self,
        request: DeleteRangeRequest,
    ) -> Answer<DeleteRangeResponse> {
        check::delete(&request)?;
        let applied = self.change_if(vec![], Operation::DeleteRange(request));
        match only_result(applied.await?) {
            Some(OperationResult::DeleteRange(mut response)) => {
                response.header = Some(self.complete(response.header));
                Ok(response)
            }
            _ => Ok(DeleteRangeResponse::default()),
        }
    }

    /// Carries out one operation as a transaction, if the conditions hold.
    pub(crate) fn change_if(
        &self,
        compare: Vec<Compare>,
        operation: Operation,
    ) -> impl Future<Output = Answer<TxnResponse>> {
        let request = Some(operation);
        let request = TxnRequest {
            compare,
            success: vec![RequestOp { request }],
            failure: vec![],
        };
        self.commit(request)
    }

    pub(crate) async fn txn(self, request: TxnRequest) -> Answer<TxnResponse> {
        check::size(&request)?;
        check::txn(&request, self.shared.info.limits.operations_max)?;
        let mut ranges = vec![];
        check::collect_ranges(&request, &mut ranges);
        if !ranges.is_empty() {
            let view = &self.shared.view;
            view.read_stale(|keyspace| keyspace.check_overlap(&ranges))?;
        }
        let mut response = if check::is_serializable(&request) {
            self.read_serializable(|keyspace| keyspace.read(&request))
                .await?
        } else if check::is_read_only(&request) {
            self.read(|keyspace| keyspace.read(&request)).await??
        } else {
            self.commit(request).await?
        };
        response.header = Some(self.complete(response.header));
        Ok(response)
    }

    /// Appends a checked transaction.
    pub(crate) async fn commit(&self, request: TxnRequest) -> Answer<TxnResponse> {
        check::size(&request)?;
        if check::has_put(&request) {
            self.check_quota().await?;
        }
        match self.update(&KeyspaceUpdate::Txn(request)).await?.1 {
            UpdateEffect::Txn(response) => Ok(response),
            UpdateEffect::Lease { .. } | UpdateEffect::Done => {
                unreachable!("a transaction is answered by one")
            }
        }
    }

    /// Compacts in steps, between which other requests are served. After an error, some steps may
    /// have taken place.
    pub(crate) async fn compact(self, request: CompactionRequest) -> Answer<HeaderResponse> {
        let revision = request.revision;
        let next_step = |keys: &Keyspace| keys.compaction_step(revision, COMPACTION_STEP_CHANGES);
        while let Some(revision) = self.read(next_step).await? {
            match self.update(&KeyspaceUpdate::Compact { revision }).await {
                // Another client may compact at the same time.
                Ok(_) | Err(EtcdError::Compacted) => {}
                Err(error) => return Err(error),
            }
        }
        let (revision, _) = self.update(&KeyspaceUpdate::Compact { revision }).await?;
        self.release_history().await;
        Ok(self.done(revision))
    }

    /// Raises the revision to `revision`, and compacts all below it. For a log that has lost its
    /// last records, as after a restore: clients that know their revisions then read all keys
    /// again. Returns false, and writes nothing, if that revision has been reached.
    ///
    /// # Errors
    /// The reason why the log could not be read or written. Call it again.
    pub async fn raise_revision(&self, revision: i64) -> Result<bool, String> {
        let raise = async {
            let is_lower = self.read(Keyspace::revision).await? < revision;
            if is_lower {
                self.update(&KeyspaceUpdate::RaiseRevision { revision })
                    .await?;
            }
            Ok(is_lower)
        };
        raise.await.map_err(|error: EtcdError| error.to_string())
    }

    /// One round of automatic compaction: notes the present revision among the `revisions` of
    /// earlier rounds, and compacts up to that of [`COMPACTIONS_PER_AGE`] rounds ago.
    pub(crate) async fn compact_oldest(self, revisions: &mut VecDeque<i64>) {
        let known = |keys: &Keyspace| (keys.revision(), keys.readable_from());
        let (present, compacted) = self.shared.view.read_stale(known);
        revisions.push_back(present);
        let is_due = revisions.len() > COMPACTIONS_PER_AGE as usize;
        let oldest = is_due.then(|| revisions.pop_front()).flatten();
        let Some(revision) = oldest.filter(|oldest| *oldest > compacted.max(1)) else {
            return;
        };
        let physical = false;
        match self.compact(CompactionRequest { revision, physical }).await {
            // Another front end was first.
            Ok(_) | Err(EtcdError::Compacted) => {}
            Err(error) => tracing::warn!(?error, revision, "automatic compaction failed"),
        }
    }

    /// Adds to a header what the keyspace does not know.
    fn complete(&self, header: Option<ResponseHeader>) -> ResponseHeader {
        self.header(revision_of(header))
    }
}

/// The result of a transaction with one operation.
fn only_result(mut response: TxnResponse) -> Option<OperationResult> {
    response.responses.pop()?.response
}

pub(crate) fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::stream::{StreamExt, pending};
    use miniature::{Cluster, Fault};

    use super::*;
    use crate::service::leases::tests::frontend;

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
        let filled = front.commit(request_of((0..1_000).map(put))).await;
        filled.unwrap();
        let scan = |count| {
            let all = Compare {
                key: vec![0].into(),
                range_end: vec![0].into(),
                ..Compare::default()
            };
            let mut request = request_of([put(0)].into_iter());
            request.compare = vec![all; count];
            front.clone().txn(request)
        };
        let nested = |from: u16| Operation::Txn(request_of((32 * from..32 * from + 32).map(put)));
        let nest = |count| front.clone().txn(request_of((0..count).map(nested)));

        assert_eq!(scan(101).await, Err(EtcdError::RequestTooLarge));
        assert_eq!(nest(32).await, Err(EtcdError::TooManyOperations));
        assert!(scan(100).await.is_ok() && nest(31).await.is_ok());
    }

    /// Regression: a compaction of a million changes held up all requests for seconds.
    #[tokio::test(start_paused = true)]
    async fn a_long_compaction_takes_place_in_steps() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let (front, other) = (frontend(&cluster).await, frontend(&cluster).await);
        let put = |key: u8| RequestOp {
            request: Some(Operation::Put(PutRequest {
                key: vec![key].into(),
                ..PutRequest::default()
            })),
        };
        let request = TxnRequest {
            success: (0..128).map(put).collect(),
            ..TxnRequest::default()
        };
        let step = i64::try_from(COMPACTION_STEP_CHANGES / 128).unwrap();
        let mut last = 0;
        for _ in 0..4 * step {
            last = revision_of(front.commit(request.clone()).await.unwrap().header);
        }
        let compact = |front: &Frontend, revision| {
            front.clone().compact(CompactionRequest {
                revision,
                physical: false,
            })
        };
        let history = async || {
            front
                .read(|keys| (keys.compacted, keys.dropped))
                .await
                .unwrap()
        };

        assert_eq!(
            compact(&front, last + 1).await,
            Err(EtcdError::FutureRevision)
        );
        assert_eq!(history().await, (None, 0));

        let both = tokio::join!(compact(&other, 3 * step / 2), compact(&front, last));
        assert!(both.1.is_ok(), "{both:?}");
        let (compacted, dropped) = history().await;
        assert_eq!(compacted, Some(last));
        let kept = last - dropped;
        assert!((step - 1..=2 * step).contains(&kept), "{kept}");
    }

    async fn put_key(front: &Frontend) -> i64 {
        let request = PutRequest {
            key: "a".into(),
            ..PutRequest::default()
        };
        revision_of(front.clone().put(request).await.unwrap().header)
    }

    /// Regression: most transactions of Go's `concurrency.NewSTM` could fail with several
    /// endpoints.
    #[tokio::test(start_paused = true)]
    async fn a_serializable_read_finds_the_revision_that_another_front_end_has_named() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let (front, other) = (frontend(&cluster).await, frontend(&cluster).await);
        let at = |revision| RangeRequest {
            key: "a".into(),
            revision,
            serializable: true,
            ..RangeRequest::default()
        };

        let range = front.clone().range(at(put_key(&other).await)).await;
        let txn = request_of([Operation::Range(at(put_key(&other).await))].into_iter());
        let txn = front.clone().txn(txn).await;

        assert_eq!((range.err(), txn.err()), (None, None));
        assert_eq!(front.range(at(99)).await, Err(EtcdError::FutureRevision));
    }

    /// Regression: for half a second, clients missed their own writes at other front ends.
    #[tokio::test(start_paused = true)]
    async fn serializable_reads_follow_closely_and_do_without_the_log() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let (front, other) = (frontend(&cluster).await, frontend(&cluster).await);
        let clock = front.host().clock.clone();
        let written = put_key(&other).await;
        let read_soon = async || {
            clock.sleep(Duration::from_millis(5)).await;
            let began = clock.now();
            let revision = front.read_copy(Keyspace::revision).await.unwrap();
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
        let mut guarded = front.clone().while_synced::<()>(pending().boxed());
        let bytes = || Bytes::from_static(&[99]);
        let first = KeyspaceUpdate::FirstHalf {
            id: 1,
            bytes: bytes(),
        };
        front.update(&first).await.unwrap();

        let of_a_newer_version = KeyspaceUpdate::SecondHalf {
            id: 1,
            bytes: bytes(),
        };
        front.update(&of_a_newer_version).await.unwrap_err();

        front.read_copy(Keyspace::revision).await.unwrap_err();
        let ended = front
            .host()
            .clock
            .within(Duration::from_secs(60), guarded.next());
        ended.await.unwrap().unwrap().unwrap_err();
    }

    #[tokio::test(start_paused = true)]
    async fn revisions_are_compacted_at_the_configured_age() {
        const MINUTE: Duration = Duration::from_secs(60);
        let cluster = Cluster::new(1, 1, 8, 1);
        let plain = frontend(&cluster).await;
        let mut info = plain.shared.info.clone();
        info.history_max = Some(10 * MINUTE);
        let log = plain.shared.view.log().clone();
        let front = Frontend::open(&log, "etcd", info).await.unwrap();
        let compacted_after = async |time| {
            log.host().clock.sleep(time).await;
            front.read(|keys| keys.compacted).await.unwrap()
        };
        assert_eq!(compacted_after(30 * MINUTE).await, None);
        let old = put_key(&front).await;
        assert_eq!(compacted_after(5 * MINUTE).await, None);
        put_key(&front).await;

        assert_eq!(compacted_after(5 * MINUTE).await, None);
        assert_eq!(compacted_after(2 * MINUTE).await, Some(old));
    }
}
