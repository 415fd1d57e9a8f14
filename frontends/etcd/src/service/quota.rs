//! The quota: a front end refuses puts and new leases while the keys and their history are too
//! large.
//!
//! It decides before it appends, so front ends with different quotas still have the same keys.
//! Requests in flight may exceed it.

use crate::protocol::error::EtcdError;
use crate::service::frontend::Frontend;
use crate::state::keyspace::Keyspace;

impl Frontend {
    /// Bytes that count for the quota.
    pub(crate) fn bytes_in_use(&self, keyspace: &Keyspace) -> u64 {
        self.shared.compacted_bytes.lock().bytes_in_use(keyspace)
    }

    /// True while this front end's copy exceeds the quota: etcd's alarm `NOSPACE`.
    pub(crate) fn has_alarm(&self) -> bool {
        self.shared
            .view
            .read_stale(|keyspace| self.is_over_quota(keyspace))
    }

    fn is_over_quota(&self, keyspace: &Keyspace) -> bool {
        let quota = self.shared.info.limits.quota_bytes;
        keyspace.bytes as u64 > quota && self.bytes_in_use(keyspace) > quota
    }

    /// Checks that the keyspace may grow.
    pub(crate) async fn check_quota(&self) -> Result<(), EtcdError> {
        let is_over = |keyspace: &Keyspace| self.is_over_quota(keyspace);
        // Another front end may just have compacted.
        if self.has_alarm() && Box::pin(self.read(is_over)).await? {
            return Err(EtcdError::NoSpace);
        }
        Ok(())
    }

    /// Updates the gauge, and warns when the keyspace passes four fifths of the quota.
    pub(crate) async fn watch_quota(&self, is_nearly_full: &mut bool) {
        let (view, quota_bytes) = (&self.shared.view, self.shared.info.limits.quota_bytes);
        let bytes = view.read_stale(|keyspace| self.bytes_in_use(keyspace));
        #[allow(clippy::cast_precision_loss, reason = "a ratio")]
        let used = bytes as f64 / quota_bytes as f64;
        metrics::gauge!("milonga_etcd_quota_used_ratio").set(used);
        if !std::mem::replace(is_nearly_full, used > 0.8) && *is_nearly_full {
            let feeds = view.read_stale(|keyspace| keyspace.retained.clone());
            tracing::warn!(
                bytes,
                quota_bytes,
                feeds = (!feeds.is_empty()).then(|| tracing::field::debug(feeds)),
                "puts are refused above the quota; compact (`etcdctl compact`, or --keep-history), or raise --quota"
            );
        }
        // A compaction would do that, but a full keyspace gets no new revision to compact to.
        if *is_nearly_full {
            self.release_history().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use milonga_objects::Map;
    use miniature::Cluster;

    use super::*;
    use crate::FrontendLimits;
    use crate::protocol::{
        AlarmRequest, CompactionRequest, DeleteRangeRequest, EmptyRequest, LeaseGrantRequest,
        LeaseRequest, Operation, PutRequest, RequestOp, TxnRequest,
    };
    use crate::service::kv::revision_of;
    use crate::service::leases::tests::frontend;
    use crate::state::keyspace::KeyspaceUpdate;

    async fn limited(cluster: &Cluster, limits: FrontendLimits) -> Frontend {
        let plain = frontend(cluster).await;
        let mut info = plain.shared.info.clone();
        info.limits = limits;
        let opened = Frontend::open(plain.shared.view.log(), "etcd", info).await;
        opened.unwrap()
    }

    fn put(key: u16) -> PutRequest {
        PutRequest {
            key: key.to_be_bytes().to_vec().into(),
            value: vec![0; 1_000].into(),
            ..PutRequest::default()
        }
    }

    fn txn(operations: impl IntoIterator<Item = Operation>) -> TxnRequest {
        let operations = operations.into_iter().map(Some);
        TxnRequest {
            failure: operations.map(|request| RequestOp { request }).collect(),
            ..TxnRequest::default()
        }
    }

    /// etcd's recipe: delete, and compact to the present revision.
    #[tokio::test(start_paused = true)]
    async fn a_full_keyspace_refuses_growth_until_it_is_compacted() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let limits = FrontendLimits {
            quota_bytes: 10_000,
            ..FrontendLimits::default()
        };
        let front = limited(&cluster, limits).await;
        let other = frontend(&cluster).await;
        let grant = |id| front.clone().grant_lease(LeaseGrantRequest { ttl: 60, id });
        let alarms = async || {
            let listed = front.clone().alarms(AlarmRequest::default()).await;
            let (listed, status) = (
                listed.unwrap().alarms.len(),
                front.clone().status(EmptyRequest {}),
            );
            assert_eq!(status.await.unwrap().errors.len(), listed);
            assert_eq!(
                front.clone().health("").await.status().is_success(),
                listed == 0
            );
            assert!(
                front
                    .clone()
                    .health("exclude=NOSPACE")
                    .await
                    .status()
                    .is_success()
            );
            listed
        };
        for _ in 0..3 {
            grant(7).await.unwrap();
            for key in 0..10 {
                assert_eq!(alarms().await, 0);
                front.clone().put(put(key)).await.unwrap();
            }

            let nested = Operation::Txn(txn([Operation::Put(put(0))]));
            let full = Some(EtcdError::NoSpace);
            assert_eq!(front.clone().put(put(0)).await.err(), full);
            assert_eq!(front.clone().txn(txn([nested])).await.err(), full);
            assert_eq!(grant(8).await.err(), full);
            front
                .clone()
                .revoke_lease(LeaseRequest { id: 7 })
                .await
                .unwrap();
            let all = DeleteRangeRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                ..DeleteRangeRequest::default()
            };
            let revision = revision_of(front.clone().delete_range(all).await.unwrap().header);
            assert_eq!(alarms().await, 1);

            let physical = false;
            let compacted = other
                .clone()
                .compact(CompactionRequest { revision, physical });
            compacted.await.unwrap();
            front.check_quota().await.unwrap();
            let status = front.clone().status(EmptyRequest {}).await.unwrap();
            assert!(status.db_size_in_use < 10 && status.db_size > 10_000);
        }
    }

    /// ETCD-10.
    #[tokio::test(start_paused = true)]
    async fn history_counts_until_its_change_feed_has_it_or_is_deleted() {
        let limits = FrontendLimits {
            quota_bytes: 10_000,
            ..FrontendLimits::default()
        };
        let front = limited(&Cluster::new(1, 1, 8, 1), limits).await;
        let objects = front.shared.view.objects();
        Map::open(objects, "topic").await.unwrap();
        let in_use_from = async |from| {
            let object = "topic".to_owned();
            let retain = KeyspaceUpdate::Retain { object, from };
            front.update(&retain).await.unwrap();
            front.read(|keys| front.bytes_in_use(keys)).await.unwrap()
        };
        in_use_from(1).await;
        while front.clone().put(put(0)).await.is_ok() {}
        let (revision, physical) = (11, false);
        let compacted = front
            .clone()
            .compact(CompactionRequest { revision, physical });
        compacted.await.unwrap();

        let version_bytes = in_use_from(1).await / 10;
        for (from, versions) in [(3, 9), (7, 5), (2, 10)] {
            assert_eq!(in_use_from(from).await, versions * version_bytes);
        }
        assert_eq!(front.check_quota().await, Err(EtcdError::NoSpace));
        objects.remove("topic").await.unwrap();
        front.host().clock.sleep(Duration::from_secs(2)).await;
        front.check_quota().await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn transactions_may_have_as_many_operations_as_configured() {
        let limits = FrontendLimits {
            operations_max: 2_000,
            ..FrontendLimits::default()
        };
        let front = limited(&Cluster::new(1, 1, 8, 1), limits).await;
        let short = |key| PutRequest {
            value: "".into(),
            ..put(key)
        };
        let send = |count| {
            let puts = (0..count).map(short).map(Operation::Put);
            front.clone().txn(txn(puts))
        };

        assert!(send(2_000).await.is_ok());
        assert_eq!(send(2_001).await, Err(EtcdError::TooManyOperations));
    }
}
