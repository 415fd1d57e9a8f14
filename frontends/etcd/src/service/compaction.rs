//! Compaction of the history, on request or by age.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use milonga_host::Host;
use milonga_objects::retention::FullDisk;
use milonga_store::feeds::keys::release_history;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{Keyspace, KeyspaceUpdate};

use super::access::Access;
use super::quota::Quota;
use super::replica::{Answer, PAUSE, Replica};
use crate::protocol::{CompactionRequest, HeaderResponse};

/// Automatic compactions within the time for which history is kept, as in etcd.
const COMPACTIONS_PER_AGE: u32 = 10;
/// Changes that one record of a compaction removes. Every front end stops for about a microsecond
/// for each.
const COMPACTION_STEP_CHANGES: usize = 16 << 10;

/// Time for watchers to get compacted changes, at least.
const WATCHER_GRACE: Duration = Duration::from_secs(5);
/// Less compacted history than this stays until the next compaction.
const DROPPED_BYTES_MIN: u64 = 1 << 20;

/// Removes compacted history without waiting for the next compaction, which may never come. Runs
/// until the services are dropped. Each front end does this, and the first one has the effect.
pub(super) async fn drop_compacted_history(host: Host, replica: Weak<Replica>, quota: Weak<Quota>) {
    let mut due = None;
    while let Some((replica, quota)) = replica.upgrade().zip(quota.upgrade()) {
        // Another front end may have done it during the pause.
        if let Some(revision) = due
            && find_due(&replica, &quota).is_some()
            && let Err(error) = drop_history(&replica, revision).await
        {
            tracing::debug!(%error, "compacted history is kept for longer");
        }

        // The topic of a feed may have been deleted since the last compaction.
        let is_retained = |keyspace: &Keyspace| keyspace.unneeded() < keyspace.readable_from();
        if replica.view().read_stale(is_retained) {
            release_history(replica.view()).await;
        }

        due = find_due(&replica, &quota);
        drop((replica, quota));
        host.clock.sleep(due.map_or(PAUSE, |_| WATCHER_GRACE)).await;
    }
}

/// The revision up to which history is compacted, if it takes much space.
fn find_due(replica: &Replica, quota: &Quota) -> Option<i64> {
    replica.view().read_stale(|keyspace| {
        let bytes = keyspace.bytes as u64 - quota.bytes_in_use(keyspace);
        (bytes >= DROPPED_BYTES_MIN).then(|| keyspace.unneeded())
    })
}

/// Removes the history below `revision`. If that is done, only the keys that this very revision has
/// deleted are left. They may be too many for a snapshot on a full disk, where no client can make
/// another revision. So there the next one is made, if need be, and compacted.
async fn drop_history(replica: &Replica, revision: i64) -> Answer<()> {
    let view = replica.view();
    let (dropped, compacted, newest) =
        view.read_stale(|keys| (keys.dropped, keys.readable_from(), keys.revision()));
    if revision > dropped {
        let update = KeyspaceUpdate::DropHistory { revision };
        return replica.update(&update).await.map(drop);
    }

    if revision != compacted || !matches!(FullDisk::find(view.log()).await, Ok(Some(_))) {
        return Ok(());
    }

    let revision = revision + 1;
    let update = if revision > newest {
        KeyspaceUpdate::RaiseRevision { revision }
    } else {
        KeyspaceUpdate::Compact { revision }
    };
    replica.update(&update).await.map(drop)
}

/// Serves `Compact`.
pub(super) struct Compactor {
    replica: Arc<Replica>,
}

impl Compactor {
    pub(super) fn new(replica: &Arc<Replica>) -> Arc<Self> {
        Arc::new(Self {
            replica: Arc::clone(replica),
        })
    }

    /// Compacts in steps, between which other requests are served. After an error, some steps may
    /// have taken place.
    pub(super) async fn compact(
        self: Arc<Self>,
        _: Access,
        request: CompactionRequest,
    ) -> Answer<HeaderResponse> {
        let revision = request.revision;
        let next_step = |keys: &Keyspace| keys.compaction_step(revision, COMPACTION_STEP_CHANGES);
        while let Some(revision) = self.replica.read(next_step).await? {
            match self
                .replica
                .update(&KeyspaceUpdate::Compact { revision })
                .await
            {
                // Another client may compact at the same time.
                Ok(_) | Err(EtcdError::Compacted) => {}
                Err(error) => return Err(error),
            }
        }

        let (revision, _) = self
            .replica
            .update(&KeyspaceUpdate::Compact { revision })
            .await?;
        release_history(self.replica.view()).await;
        Ok(self.replica.done(revision))
    }

    /// Jumps to `revision`, and compacts all below it. Returns false if it has been reached.
    pub(super) async fn raise_revision(&self, revision: i64) -> Answer<bool> {
        let is_lower = self.replica.read(Keyspace::revision).await? < revision;
        if is_lower {
            let raise = KeyspaceUpdate::RaiseRevision { revision };
            self.replica.update(&raise).await?;
        }
        Ok(is_lower)
    }

    /// Compacts revisions of this age in the background, until the compactor is dropped.
    pub(super) fn compact_at_age(self: &Arc<Self>, age: Duration) {
        let weak = Arc::downgrade(self);
        let clock = self.replica.host().clock.clone();
        self.replica
            .host()
            .tasks
            .spawn_essential("compaction by age", async move {
                let mut revisions = VecDeque::new();
                while let Some(compactor) = weak.upgrade() {
                    compactor.compact_oldest(&mut revisions).await;
                    clock.sleep(age / COMPACTIONS_PER_AGE).await;
                }
            });
    }

    /// One round of automatic compaction: notes the present revision among the `revisions` of
    /// earlier rounds, and compacts up to that of [`COMPACTIONS_PER_AGE`] rounds ago.
    async fn compact_oldest(self: Arc<Self>, revisions: &mut VecDeque<i64>) {
        let known = |keys: &Keyspace| (keys.revision(), keys.readable_from());
        let (present, compacted) = self.replica.view().read_stale(known);
        revisions.push_back(present);

        let is_due = revisions.len() > COMPACTIONS_PER_AGE as usize;
        let oldest = is_due.then(|| revisions.pop_front()).flatten();
        let Some(revision) = oldest.filter(|oldest| *oldest > compacted.max(1)) else {
            return;
        };

        let physical = false;
        match self
            .compact(Access::Full, CompactionRequest { revision, physical })
            .await
        {
            // Another front end was first.
            Ok(_) | Err(EtcdError::Compacted) => {}
            Err(error) => tracing::warn!(?error, revision, "automatic compaction failed"),
        }
    }
}

#[cfg(test)]
mod tests {
    use miniature::Cluster;

    use super::*;
    use crate::Frontend;
    use crate::protocol::{Operation, PutRequest, RequestOp, TxnRequest};
    use crate::service::access::Access::Full;
    use crate::service::kv::revision_of;
    use crate::service::testing::{frontend, put_key};

    /// Regression: a compaction of a million changes held up all requests for seconds.
    #[tokio::test(start_paused = true)]
    async fn a_long_compaction_takes_place_in_steps() {
        let cluster = Cluster::new(1, 1, 8, 1);
        let front = frontend(&cluster).await;
        let other = frontend(&cluster).await;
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
            last = revision_of(
                front
                    .keys
                    .commit(Full, request.clone())
                    .await
                    .unwrap()
                    .header,
            );
        }
        let compact = |front: &Frontend, revision| {
            front.compactor.clone().compact(
                Full,
                CompactionRequest {
                    revision,
                    physical: false,
                },
            )
        };
        let history = async || {
            front
                .replica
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

    #[tokio::test(start_paused = true)]
    async fn revisions_are_compacted_at_the_configured_age() {
        const MINUTE: Duration = Duration::from_secs(60);
        let cluster = Cluster::new(1, 1, 8, 1);
        let plain = frontend(&cluster).await;
        let mut info = crate::service::testing::info();
        info.history_max = Some(10 * MINUTE);
        let log = plain.replica.view().log().clone();
        let front = Frontend::open(&log, "etcd", info).await.unwrap();
        let compacted_after = async |time| {
            log.host().clock.sleep(time).await;
            front.replica.read(|keys| keys.compacted).await.unwrap()
        };
        assert_eq!(compacted_after(30 * MINUTE).await, None);
        let old = put_key(&front).await;
        assert_eq!(compacted_after(5 * MINUTE).await, None);
        put_key(&front).await;

        assert_eq!(compacted_after(5 * MINUTE).await, None);
        assert_eq!(compacted_after(2 * MINUTE).await, Some(old));
    }
}
