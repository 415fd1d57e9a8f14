//! The members of share groups at their coordinator, which alone knows the times of heartbeats.

use std::collections::BTreeMap;
use std::sync::Arc;

use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{Catalog, CatalogUpdate};
use milonga_store::topics::error::KafkaError;
use milonga_store::topics::groups::share::group::{ShareGroup, ShareGroupChange, ShareHeartbeat};

use crate::service::consumer_groups::coordinator_key;
use crate::service::membership::Membership;

/// The time of each member's last heartbeat, by the period between outages and the group. A new
/// coordinator begins all timeouts again, and so does one after an outage.
type HeartbeatTimes = BTreeMap<(u64, Arc<str>), BTreeMap<String, Moment>>;

pub(crate) struct ShareGroups {
    namespace: Arc<Namespace>,
    membership: Arc<Membership>,
    heard_at: Mutex<HeartbeatTimes>,
}

impl ShareGroups {
    pub(crate) fn new(namespace: Arc<Namespace>, membership: Arc<Membership>) -> Self {
        Self {
            namespace,
            membership,
            heard_at: Mutex::default(),
        }
    }

    /// Applies a heartbeat, and returns the group. Most heartbeats change and append nothing.
    pub(crate) async fn heartbeat(
        &self,
        name: &str,
        beat: &ShareHeartbeat,
    ) -> Result<Arc<ShareGroup>, KafkaError> {
        let period = self.check_coordinator(name)?;
        let check = |it: &Catalog| it.share_group_or_new(name)?.is_changed_by(beat, &it.topics);
        if self.namespace.read(check).await?? {
            self.change(name, ShareGroupChange::Heartbeat(beat.clone()))
                .await?;
        }

        let now = self.namespace.clock().now();
        self.heard_at
            .lock()
            .entry((period, name.into()))
            .or_default()
            .insert(beat.member.clone(), now);
        self.namespace.read_stale(|it| it.share_group_or_new(name))
    }

    pub(crate) async fn change(
        &self,
        name: &str,
        change: ShareGroupChange,
    ) -> Result<(), KafkaError> {
        let group = name.to_owned();
        match self
            .namespace
            .change(&CatalogUpdate::ChangeShareGroup { group, change })
            .await
        {
            Err(KafkaError::BatchTooLarge) => Err(KafkaError::GroupTooLarge),
            other => other.map(drop),
        }
    }

    /// Removes silent members. One that is removed by mistake joins again, and keeps its locks.
    pub(crate) async fn maintain(&self) {
        for (name, silent) in self.find_silent() {
            if let Err(error) = self.change(&name, ShareGroupChange::Expire(silent)).await {
                tracing::debug!(?error, %name, "expired members could not be removed");
            }
        }
    }

    fn find_silent(&self) -> BTreeMap<Arc<str>, Vec<String>> {
        let used: Vec<_> = self.namespace.read_stale(|catalog| {
            let used = catalog
                .shares
                .all()
                .iter()
                .filter(|(_, it)| !it.members.is_empty());
            let timeout_of = |name| catalog.group_settings(name).share.session_timeout;
            used.map(|(name, it)| (name.clone(), it.clone(), timeout_of(name)))
                .collect()
        });

        let now = self.namespace.clock().now();
        let mut silent: BTreeMap<_, Vec<_>> = BTreeMap::new();
        let mut heard_at = self.heard_at.lock();
        let mut before = std::mem::take(&mut *heard_at);
        for (name, group, timeout) in used {
            let Ok(period) = self.check_coordinator(&name) else {
                continue;
            };
            let key = (period, name.clone());
            let mut times = before.remove(&key).unwrap_or_default();
            times.retain(|id, _| group.members.contains_key(id));
            for id in group.members.keys() {
                if now.since(*times.entry(id.clone()).or_insert(now)) >= timeout {
                    silent.entry(name.clone()).or_default().push(id.clone());
                }
            }
            heard_at.insert(key, times);
        }
        silent
    }

    fn check_coordinator(&self, name: &str) -> Result<u64, KafkaError> {
        self.membership
            .period_as_owner(&coordinator_key(name))
            .ok_or(KafkaError::NotCoordinator)
    }
}
