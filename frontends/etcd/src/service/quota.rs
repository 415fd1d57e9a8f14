//! The quota: a front end refuses puts and new leases while the keys and their history are too
//! large.
//!
//! It decides before it appends, so front ends with different quotas still have the same keys.
//! Requests in flight may exceed it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::Keyspace;
use milonga_store::settings::StoreSetting;

use super::replica::Replica;

/// The size of the keyspace, and its limit.
pub(super) struct Quota {
    pub(super) replica: Arc<Replica>,
    is_nearly_full: AtomicBool,
}

impl Quota {
    pub(super) fn new(replica: &Arc<Replica>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
            is_nearly_full: AtomicBool::new(false),
        })
    }

    pub(super) fn bytes_max(&self) -> u64 {
        let read = |keyspace: &Keyspace| keyspace.quota(self.chosen(keyspace));
        self.replica.view().read_stale(read)
    }

    fn chosen(&self, keyspace: &Keyspace) -> Option<u64> {
        (self.replica).chosen_setting(keyspace, StoreSetting::QuotaBytes)
    }

    /// True while this front end's copy exceeds the quota: etcd's alarm `NOSPACE`.
    pub(super) fn has_alarm(&self) -> bool {
        self.replica
            .view()
            .read_stale(|keyspace| self.is_over_quota(keyspace))
    }

    fn is_over_quota(&self, keyspace: &Keyspace) -> bool {
        keyspace.is_full(self.chosen(keyspace))
    }

    /// Checks that the keyspace may grow.
    pub(super) async fn check(&self) -> Result<(), EtcdError> {
        let is_over = |keyspace: &Keyspace| self.is_over_quota(keyspace);
        // Another front end may just have compacted.
        if self.has_alarm() && Box::pin(self.replica.read(is_over)).await? {
            return Err(EtcdError::NoSpace);
        }
        Ok(())
    }

    /// Warns when the keyspace passes four fifths of the quota. Returns the share that it uses.
    pub(super) fn report_usage(&self) -> f64 {
        let view = self.replica.view();
        let quota_bytes = self.bytes_max();
        let bytes = view.read_stale(Keyspace::bytes_in_use);
        #[allow(clippy::cast_precision_loss, reason = "a ratio")]
        let used = bytes as f64 / quota_bytes as f64;

        let is_nearly_full = used > 0.8;
        if !self.is_nearly_full.swap(is_nearly_full, Ordering::Relaxed) && is_nearly_full {
            let feeds = view.read_stale(|keyspace| keyspace.retained.clone());
            tracing::warn!(
                keyspace = self.replica.name(),
                bytes,
                quota_bytes,
                feeds = (!feeds.is_empty()).then(|| tracing::field::debug(feeds)),
                "puts are refused above the quota; compact (`etcdctl compact`, or --keep-history), add disk space, or run `milonga cluster set quota=SIZE`"
            );
        }
        used
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use milonga_objects::Map;
    use milonga_store::keys::keyspace::KeyspaceUpdate;
    use miniature::Cluster;

    use super::*;
    use crate::Frontend;
    use crate::protocol::{
        AlarmRequest, CompactionRequest, DeleteRangeRequest, EmptyRequest, LeaseGrantRequest,
        LeaseRequest, Operation, PutRequest, RequestOp, TxnRequest,
    };
    use crate::service::access::Access::Full;
    use crate::service::kv::revision_of;
    use crate::service::testing::frontend;

    async fn limited(cluster: &Cluster, limits: (StoreSetting, u64)) -> Frontend {
        let plain = frontend(cluster).await;
        let mut info = crate::service::testing::info();
        info.settings = [limits].into();
        let opened = Frontend::open(plain.replica.view().log(), "etcd", info).await;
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
        let limits = (StoreSetting::QuotaBytes, 10_000);
        let front = limited(&cluster, limits).await;
        let other = frontend(&cluster).await;
        let grant = |id| {
            front
                .leases
                .clone()
                .grant_lease(Full, LeaseGrantRequest { ttl: 60, id })
        };
        let alarms = async || {
            let listed = front
                .maintenance
                .clone()
                .alarms(Full, AlarmRequest::default())
                .await
                .unwrap()
                .alarms
                .len();
            let status = front.maintenance.clone().status(Full, EmptyRequest {});
            assert_eq!(status.await.unwrap().errors.len(), listed);
            assert_eq!(
                front.health.clone().health("").await.status().is_success(),
                listed == 0
            );
            assert!(
                front
                    .health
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
                front.keys.clone().put(Full, put(key)).await.unwrap();
            }

            let nested = Operation::Txn(txn([Operation::Put(put(0))]));
            let full = Some(EtcdError::NoSpace);
            assert_eq!(front.keys.clone().put(Full, put(0)).await.err(), full);
            assert_eq!(
                front.keys.clone().txn(Full, txn([nested])).await.err(),
                full
            );
            assert_eq!(grant(8).await.err(), full);
            front
                .leases
                .clone()
                .revoke_lease(Full, LeaseRequest { id: 7 })
                .await
                .unwrap();
            let all = DeleteRangeRequest {
                key: vec![0].into(),
                range_end: vec![0].into(),
                ..DeleteRangeRequest::default()
            };
            let revision = revision_of(
                front
                    .keys
                    .clone()
                    .delete_range(Full, all)
                    .await
                    .unwrap()
                    .header,
            );
            assert_eq!(alarms().await, 1);

            let physical = false;
            let compacted = other
                .compactor
                .clone()
                .compact(Full, CompactionRequest { revision, physical });
            compacted.await.unwrap();
            front.quota.check().await.unwrap();
            let status = front
                .maintenance
                .clone()
                .status(Full, EmptyRequest {})
                .await
                .unwrap();
            assert!(status.db_size_in_use < 10 && status.db_size > 10_000);
        }
    }

    /// ETCD-10.
    #[tokio::test(start_paused = true)]
    async fn history_counts_until_its_change_feed_has_it_or_is_deleted() {
        let limits = (StoreSetting::QuotaBytes, 10_000);
        let front = limited(&Cluster::new(1, 1, 8, 1), limits).await;
        let objects = front.replica.view().objects();
        Map::open(objects, "topic").await.unwrap();
        let in_use_from = async |from| {
            let object = "topic".to_owned();
            let retain = KeyspaceUpdate::Retain { object, from };
            front.replica.update(&retain).await.unwrap();
            front.replica.read(Keyspace::bytes_in_use).await.unwrap()
        };
        in_use_from(1).await;
        while front.keys.clone().put(Full, put(0)).await.is_ok() {}
        let revision = 11;
        let physical = false;
        let compacted = front
            .compactor
            .clone()
            .compact(Full, CompactionRequest { revision, physical });
        compacted.await.unwrap();

        let version_bytes = in_use_from(1).await / 10;
        for (from, versions) in [(3, 9), (7, 5), (2, 10)] {
            assert_eq!(in_use_from(from).await, versions * version_bytes);
        }
        assert_eq!(front.quota.check().await, Err(EtcdError::NoSpace));
        objects.remove("topic").await.unwrap();
        front
            .replica
            .host()
            .clock
            .sleep(Duration::from_secs(2))
            .await;
        front.quota.check().await.unwrap();
    }

    /// The second front end has no flag, as if it had been forgotten.
    #[tokio::test(start_paused = true)]
    async fn the_size_of_requests_that_one_front_end_is_given_holds_at_all() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = limited(&cluster, (StoreSetting::RequestBytesMax, 2 << 20)).await;
        let other = frontend(&cluster).await;
        let large = |bytes| PutRequest {
            value: vec![0; bytes].into(),
            ..put(0)
        };

        for keys in [front.keys, other.keys] {
            assert!(keys.clone().put(Full, large(1_700_000)).await.is_ok());
            let refused = keys.put(Full, large(2 << 20)).await;
            assert_eq!(refused, Err(EtcdError::RequestTooLarge));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn transactions_may_have_as_many_operations_as_configured() {
        let limits = (StoreSetting::TxnOperationsMax, 2_000);
        let front = limited(&Cluster::new(1, 1, 8, 1), limits).await;
        let short = |key| PutRequest {
            value: "".into(),
            ..put(key)
        };
        let send = |count| {
            let puts = (0..count).map(short).map(Operation::Put);
            front.keys.clone().txn(Full, txn(puts))
        };

        assert!(send(2_000).await.is_ok());
        assert_eq!(send(2_001).await, Err(EtcdError::TooManyOperations));
    }
}
