//! A share partition at its leader. `acquisition.rs` begins deliveries, `outcomes.rs` ends them.

use std::sync::Arc;

use milonga_host::sync::Mutex;
use milonga_objects::View;
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::ShareName;
use milonga_store::topics::config::group_settings::ShareSettings;
use milonga_store::topics::error::{AdminError, KafkaError};
use milonga_store::topics::groups::share::partition::{SharePartition, ShareUpdate};
use milonga_store::topics::partitions::partition::Partition;
use milonga_store::topics::partitions::partition_handle::PartitionHandle;

use crate::state::share::locks::{CurrentLocks, RecordLocks};

pub(crate) struct ShareHandle {
    pub(super) namespace: Arc<Namespace>,
    pub(crate) name: ShareName,
    /// The period between outages in which it was opened.
    pub(super) period: u64,
    pub(super) view: View<SharePartition>,
    /// The partition with the records.
    pub(super) source: Arc<PartitionHandle>,
    locks: Mutex<RecordLocks>,
    /// Held by the fetch that reads batches. Others would read the same ones in vain.
    pub(super) reading: tokio::sync::Mutex<()>,
    /// Shared by plain updates. A transaction with dead letters holds it exclusively, since
    /// concurrent updates could abort it again and again.
    pub(super) writing: tokio::sync::RwLock<()>,
    /// The last reason why dead letters were refused, so that it is logged once.
    pub(crate) obstacle: Mutex<Option<AdminError>>,
}

impl ShareHandle {
    pub(super) fn new(
        namespace: Arc<Namespace>,
        name: ShareName,
        period: u64,
        view: View<SharePartition>,
        source: Arc<PartitionHandle>,
    ) -> Self {
        Self {
            namespace,
            name,
            period,
            view,
            source,
            locks: Mutex::default(),
            reading: tokio::sync::Mutex::default(),
            writing: tokio::sync::RwLock::default(),
            obstacle: Mutex::default(),
        }
    }

    /// The records that the group has not finished, according to this front end's copies; `None`
    /// if it has no start yet.
    pub(super) fn lag(&self) -> Option<u64> {
        let (start, end) = self.source.view.read_stale(Partition::bounds);
        let started = self
            .view
            .read_stale(|it| it.start().map(|_| it.lag(start..end)));
        started.or(self.name.origin.lag(start..end))
    }

    pub(super) fn settings(&self) -> ShareSettings {
        self.namespace
            .read_stale(|it| it.group_settings(&self.name.group).share)
    }

    /// Makes a decision on the locks and on this front end's copy of the progress.
    pub(super) fn decide<T>(
        &self,
        settings: &ShareSettings,
        decide: impl FnOnce(&mut CurrentLocks<'_>) -> T,
    ) -> Result<T, KafkaError> {
        let now = self.namespace.clock().now();
        let mut locks = self.locks.lock();
        Ok(self
            .view
            .read_local(|progress| decide(&mut locks.on(progress, settings, now)))?)
    }

    pub(super) fn expire_locks(&self, member: &str) {
        self.locks
            .lock()
            .expire(member, self.namespace.clock().now());
    }

    pub(super) fn has_expired_locks(&self) -> bool {
        self.locks.lock().has_expired(self.namespace.clock().now())
    }

    /// Appends an update, and fails unless it takes place.
    pub(super) async fn update(&self, update: &ShareUpdate) -> Result<(), KafkaError> {
        let _writing = self.writing.read().await;
        self.view.update(update).await?.1
    }
}
