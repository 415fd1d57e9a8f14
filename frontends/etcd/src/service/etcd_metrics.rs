//! The metrics under etcd's names, for its usual alerts and dashboards.
//!
//! Only those with a true meaning here are reported; `docs/monitoring.md` lists the others.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::{StreamExt, poll_fn};
use metrics::{Counter, counter, describe_counter, describe_gauge, gauge};
use milonga_host::Clock;
use tonic::{Code, Status};

use super::quota::Quota;
use super::replica::{PROPOSALS_FAILED, Replica};
use super::streams::Messages;
use crate::API_VERSION;

const HAS_LEADER: &str = "etcd_server_has_leader";
const VERSION: &str = "etcd_server_version";
const QUOTA: &str = "etcd_server_quota_backend_bytes";
const SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
const SIZE_IN_USE: &str = "etcd_mvcc_db_total_size_in_use_in_bytes";
const STARTED: &str = "grpc_server_started_total";
const HANDLED: &str = "grpc_server_handled_total";

/// Pause between two updates of the gauges.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// Updates the gauges until the services are dropped. It never waits for the log, so it also
/// reports the loss of the log.
pub(super) async fn report_gauges(clock: Clock, replica: Weak<Replica>, quota: Weak<Quota>) {
    describe_gauge!(
        HAS_LEADER,
        "0 while this front end is cut off from the log."
    );
    describe_gauge!(VERSION, "1, with the version of etcd whose API is served.");
    describe_gauge!(QUOTA, "The quota for keys and their history.");
    describe_gauge!(SIZE, "Size of the keys and history.");
    describe_gauge!(
        SIZE_IN_USE,
        "The part of that size that counts for the quota."
    );
    describe_counter!(PROPOSALS_FAILED, "Writes that the log did not confirm.");
    describe_counter!(STARTED, "Calls that have begun, in gRPC or JSON.");
    describe_counter!(HANDLED, "Calls that have ended, by code.");

    gauge!(VERSION, "server_version" => API_VERSION).set(1.0);
    // A rate misses the first increase of a counter that was not reported before.
    counter!(PROPOSALS_FAILED).increment(0);

    while let Some((replica, quota)) = replica.upgrade().zip(quota.upgrade()) {
        gauge!(HAS_LEADER).set(u8::from(!replica.is_cut_off()));
        let view = replica.view();
        let (bytes, in_use) = view.read_stale(|keys| (keys.bytes(), keys.bytes_in_use()));
        for (name, bytes) in [
            (QUOTA, quota.bytes_max()),
            (SIZE, bytes),
            (SIZE_IN_USE, in_use),
        ] {
            #[allow(clippy::cast_precision_loss, reason = "exact up to 8 PiB")]
            let bytes = bytes as f64;
            gauge!(name).set(bytes);
        }

        drop((replica, quota));
        clock.sleep(REPORT_EVERY).await;
    }
}

/// The sides of a call that send several messages.
#[derive(Clone, Copy, Debug)]
pub(super) enum CallKind {
    Unary,
    ServerStream,
    BidiStream,
}

/// The counters of one method.
pub(super) struct CallCounters {
    labels: [(&'static str, &'static str); 3],
    started: Counter,
    /// Cached, since a lookup by labels takes longer than the rest of a call.
    succeeded: Counter,
}

impl CallCounters {
    /// `name` is that of gRPC, as in `etcdserverpb.KV/Put`.
    pub(super) fn new(kind: CallKind, name: &'static str) -> Arc<Self> {
        let (service, method) = name.split_once('/').unwrap_or_default();
        let kind = match kind {
            CallKind::Unary => "unary",
            CallKind::ServerStream => "server_stream",
            CallKind::BidiStream => "bidi_stream",
        };
        let labels = [
            ("grpc_type", kind),
            ("grpc_service", service),
            ("grpc_method", method),
        ];
        Arc::new(Self {
            labels,
            started: counter!(STARTED, &labels),
            succeeded: handled(labels, Code::Ok),
        })
    }

    /// Counts the start of a call.
    pub(super) fn start(self: &Arc<Self>) -> OpenCall {
        self.started.increment(1);
        OpenCall {
            counters: Arc::clone(self),
            code: Code::Cancelled,
        }
    }

    /// Counts a call that lasts as long as `answers`.
    pub(super) fn count_stream<P: 'static>(
        self: &Arc<Self>,
        mut answers: Messages<P>,
    ) -> Messages<P> {
        let mut open = Some(self.start());
        let counted = poll_fn(move |cx| {
            answers.poll_next_unpin(cx).map(|answer| {
                let code = match &answer {
                    Some(answer) => answer.as_ref().err().map(Status::code),
                    None => Some(Code::Ok),
                };
                if let Some(code) = code
                    && let Some(open) = open.take()
                {
                    open.end(code);
                }
                answer
            })
        });
        counted.boxed()
    }
}

/// A call in progress. Dropped without an end, it counts as cancelled by its client.
pub(super) struct OpenCall {
    counters: Arc<CallCounters>,
    code: Code,
}

impl OpenCall {
    pub(super) fn end(mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        if self.code == Code::Ok {
            self.counters.succeeded.increment(1);
        } else {
            handled(self.counters.labels, self.code).increment(1);
        }
    }
}

fn handled([kind, service, method]: [(&'static str, &'static str); 3], code: Code) -> Counter {
    // The spelling of gRPC for Go, which alerts match on.
    let code = if code == Code::Ok {
        "OK".to_owned()
    } else {
        format!("{code:?}").replace("Cancelled", "Canceled")
    };
    let labels = [kind, service, method].map(|(name, value)| (name, value.to_owned()));
    let [kind, service, method] = labels;
    counter!(HANDLED, &[kind, service, method, ("grpc_code", code)])
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::{AtomicU64, Ordering};

    use axum::Router;
    use axum::body::{Body, to_bytes};
    use axum::extract::Request;
    use metrics::{Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
    use milonga_host::sync::Mutex;
    use miniature::{Cluster, Fault};
    use tower::Service;

    use super::*;
    use crate::Frontend;
    use crate::protocol::{CompactionRequest, EmptyRequest};
    use crate::service::access::Access::Full;
    use crate::service::testing::{frontend, put_key};

    /// Counters and gauges, each under its name and the values of its labels.
    #[derive(Default)]
    struct TestRecorder(Mutex<BTreeMap<String, Arc<AtomicU64>>>);

    impl TestRecorder {
        fn cell(&self, key: &Key) -> Arc<AtomicU64> {
            let mut words = vec![key.name()];
            words.extend(key.labels().map(metrics::Label::value));
            self.0.lock().entry(words.join(" ")).or_default().clone()
        }

        fn count(&self, series: &str) -> u64 {
            self.0
                .lock()
                .get(series)
                .expect(series)
                .load(Ordering::Relaxed)
        }

        fn level(&self, series: &str) -> String {
            f64::from_bits(self.count(series)).to_string()
        }
    }

    impl Recorder for TestRecorder {
        fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
        fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

        fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
            Counter::from_arc(self.cell(key))
        }

        fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
            Gauge::from_arc(self.cell(key))
        }

        fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
            Histogram::noop()
        }
    }

    async fn post(front: &Frontend, path: &str, body: &'static str) -> Body {
        let request = Request::post(path).body(Body::from(body)).unwrap();
        let response = front.routes(Router::new()).call(request).await;
        response.unwrap().into_body()
    }

    #[tokio::test(start_paused = true)]
    async fn the_sizes_are_those_of_the_status() {
        let recorder = TestRecorder::default();
        let _installed = metrics::set_default_local_recorder(&recorder);
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;
        put_key(&front).await;
        let compaction = CompactionRequest {
            revision: put_key(&front).await,
            physical: false,
        };
        let compacted = front.compactor.clone().compact(Full, compaction);
        compacted.await.unwrap();

        front.replica.host().clock.sleep(REPORT_EVERY).await;

        let status = front.maintenance.clone().status(Full, EmptyRequest {});
        let status = status.await.unwrap();
        let expected = [status.db_size, status.db_size_in_use, status.db_size_quota];
        assert_eq!(
            [SIZE, SIZE_IN_USE, QUOTA].map(|name| recorder.level(name)),
            expected.map(|bytes| bytes.to_string())
        );
        assert!(status.db_size > status.db_size_in_use);
    }

    #[tokio::test(start_paused = true)]
    async fn without_the_log_there_is_no_leader_and_proposals_fail() {
        let recorder = TestRecorder::default();
        let _installed = metrics::set_default_local_recorder(&recorder);
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        put_key(&front).await;
        let clock = &front.replica.host().clock;
        clock.sleep(REPORT_EVERY).await;
        let read = || (recorder.level(HAS_LEADER), recorder.count(PROPOSALS_FAILED));
        assert_eq!(read(), ("1".to_owned(), 0));

        cluster.rule(|_, _| Some(Fault::LoseRequest));
        drop(post(&front, "/v3/kv/put", r#"{"key": "YQ=="}"#).await);
        clock.sleep(4 * REPORT_EVERY).await;

        let (has_leader, failed) = read();
        assert!(has_leader == "0" && failed > 0, "{has_leader} {failed}");
    }

    /// The labels are those of etcd 3.7.4.
    #[tokio::test(start_paused = true)]
    async fn each_call_is_counted_once_with_the_code_of_its_end() {
        let recorder = TestRecorder::default();
        let _installed = metrics::set_default_local_recorder(&recorder);
        let front = frontend(&Cluster::new(1, 1, 8, 1)).await;

        for (path, body) in [
            ("/v3/kv/put", r#"{"key": "YQ=="}"#),
            ("/v3/kv/put", "{}"),
            ("/v3/watch", r#"{"create_request": {"key": "YQ=="}}"#),
            ("/v3/watch", "{}"),
        ] {
            drop(post(&front, path, body).await);
        }
        let snapshot = post(&front, "/v3/maintenance/snapshot", "{}").await;
        to_bytes(snapshot, usize::MAX).await.unwrap();

        for labels in [
            "unary etcdserverpb.KV Put OK",
            "unary etcdserverpb.KV Put InvalidArgument",
            "bidi_stream etcdserverpb.Watch Watch Canceled",
            "bidi_stream etcdserverpb.Watch Watch InvalidArgument",
            "server_stream etcdserverpb.Maintenance Snapshot OK",
        ] {
            assert_eq!(
                recorder.count(&format!("{HANDLED} {labels}")),
                1,
                "{labels}"
            );
        }
        let puts = format!("{STARTED} unary etcdserverpb.KV Put");
        assert_eq!(recorder.count(&puts), 2);
    }
}
