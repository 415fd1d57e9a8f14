//! `RangeStream`: a range in several messages (ETCD-14).
//!
//! No task runs ahead: a message is made when the connection asks for one. A client that stops
//! reading therefore holds a cursor, and neither a lock nor any history.

use std::sync::Arc;

use futures_util::stream::{StreamExt, TryStreamExt, once, try_unfold};
use milonga_store::keys::check;
use milonga_store::keys::keyspace::{Keyspace, RangeCursor, RangeProgress};
use tonic::Status;

use super::access::Access;
use super::kv::Keys;
use super::replica::{Answer, Replica};
use super::streams::Messages;
use crate::protocol::error::GrpcError;
use crate::protocol::{RangeRequest, RangeResponse, RangeStreamResponse};

impl Keys {
    /// Serves one call of `RangeStream`.
    pub(super) fn range_stream(
        self: Arc<Self>,
        _: Access,
        mut requests: Messages<RangeRequest>,
    ) -> Messages<RangeStreamResponse> {
        let answers = async move {
            let missing = || Status::internal("the request has no message");
            let request = requests.next().await.ok_or_else(missing)??;
            let cursor = self
                .begin_range(&request)
                .await
                .map_err(GrpcError::into_status)?;
            let next = move |cursor| next_message(Arc::clone(&self.replica), cursor);
            Ok::<_, Status>(try_unfold(Some(cursor), next).map_err(GrpcError::into_status))
        };
        let wrap = |part| RangeStreamResponse {
            range_response: Some(part),
        };
        once(answers).try_flatten().map_ok(wrap).boxed()
    }

    async fn begin_range(&self, request: &RangeRequest) -> Answer<RangeCursor> {
        check::range_stream(request)?;
        let begin = |keyspace: &Keyspace| RangeCursor::begin(keyspace, request);
        let cursor = if request.serializable {
            self.read_serializable(begin).await?
        } else {
            self.replica.read(begin).await??
        };
        self.replica.check_whole().await?;
        Ok(cursor)
    }
}

/// The next message, with the cursor unless that message is the last.
async fn next_message(
    replica: Arc<Replica>,
    cursor: Option<RangeCursor>,
) -> Answer<Option<(RangeResponse, Option<RangeCursor>)>> {
    let Some(mut cursor) = cursor else {
        return Ok(None);
    };
    loop {
        let progress = replica.read_local(|keyspace| cursor.advance(keyspace))??;
        if let RangeProgress::Last(mut last) = progress {
            last.header = last.header.map(|it| replica.header(it.revision));
            return Ok(Some((last, None)));
        }

        tokio::task::yield_now().await;
        if let RangeProgress::Part(part) = progress {
            return Ok(Some((part, Some(cursor))));
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream::iter;
    use miniature::Cluster;
    use tonic::Code;

    use super::*;
    use crate::Frontend;
    use crate::protocol::{CompactionRequest, PutRequest, SortOrder, SortTarget};
    use crate::service::access::Access::Full;
    use crate::service::testing::{frontend, put_key};

    fn everything() -> RangeRequest {
        RangeRequest {
            key: "a".into(),
            range_end: "z".into(),
            ..RangeRequest::default()
        }
    }

    fn stream(front: &Frontend, request: RangeRequest) -> Messages<RangeStreamResponse> {
        let requests = iter([Ok(request)]).boxed();
        front.keys.clone().range_stream(Full, requests)
    }

    /// ETCD-14.
    #[tokio::test(start_paused = true)]
    async fn a_reader_streams_what_another_front_end_has_acknowledged() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        put_key(&frontend(&cluster).await).await;

        let sent: Vec<_> = stream(&front, everything()).try_collect().await.unwrap();

        let whole = front.keys.clone().range(Full, everything()).await;
        let range_response = Some(whole.unwrap());
        assert_eq!(sent, [RangeStreamResponse { range_response }]);
    }

    /// ETCD-14, as in etcd 3.7.4. The write shows that the waiting stream holds no lock.
    #[tokio::test(start_paused = true)]
    async fn a_compaction_ends_the_stream_of_a_slow_client() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        for key in ["b", "c"] {
            let put = PutRequest {
                key: key.into(),
                value: vec![0; 1 << 20].into(),
                ..PutRequest::default()
            };
            front.keys.clone().put(Full, put).await.unwrap();
        }
        let mut answers = stream(&front, everything());
        answers.next().await.unwrap().unwrap();

        let compaction = CompactionRequest {
            revision: put_key(&front).await,
            physical: false,
        };
        let compacted = front.compactor.clone().compact(Full, compaction);
        compacted.await.unwrap();

        let error = answers.next().await.unwrap().err().unwrap();
        assert_eq!(error.code(), Code::OutOfRange);
        assert!(answers.next().await.is_none());
    }

    /// As in etcd 3.7.4, except that it accepts a target without an order, and then loses keys.
    #[tokio::test(start_paused = true)]
    async fn other_orders_and_revision_filters_are_unimplemented() {
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        let unimplemented = Some(Code::Unimplemented);
        let cases: [(fn(&mut RangeRequest), _); 9] = [
            (|it| it.set_sort_order(SortOrder::Ascend), None),
            (|it| it.set_sort_order(SortOrder::Descend), unimplemented),
            (|it| it.set_sort_target(SortTarget::Mod), unimplemented),
            (|it| it.min_mod_revision = 1, unimplemented),
            (|it| it.max_mod_revision = 1, unimplemented),
            (|it| it.min_create_revision = 1, unimplemented),
            (|it| it.max_create_revision = 1, unimplemented),
            (|it| it.key.clear(), Some(Code::InvalidArgument)),
            (|it| it.revision = 9, Some(Code::OutOfRange)),
        ];
        for (change, expected) in cases {
            let mut request = everything();
            change(&mut request);

            let first = stream(&front, request.clone()).next().await.unwrap();

            assert_eq!(first.err().map(|it| it.code()), expected, "{request:?}");
        }
    }
}
