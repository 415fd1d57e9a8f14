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
use super::replica::{Answer, PAUSE, Replica};
use crate::protocol::{CompactionRequest, HeaderResponse};

/// Automatic compactions within the time for which history is kept, as in etcd.
const COMPACTIONS_PER_AGE: u32 = 10;

/// Time for watchers to get compacted changes, at least.
const WATCHER_GRACE: Duration = Duration::from_secs(5);
/// Less compacted history than this stays until the next compaction.
const DROPPED_BYTES_MIN: u64 = 1 << 20;

/// Removes compacted history without waiting for the next compaction, which may never come. Runs
/// until the services are dropped. Each front end does this, and the first one has the effect.
pub(super) async fn drop_compacted_history(host: Host, replica: Weak<Replica>) {
    let mut due = None;
    while let Some(replica) = replica.upgrade() {
        // Another front end may have done it during the pause.
        if let Some(revision) = due
            && find_due(&replica).is_some()
            && let Err(error) = drop_history(&replica, revision).await
        {
            tracing::debug!(%error, "compacted history is kept for longer");
        }

        // The topic of a feed may have been deleted since the last compaction.
        let is_retained = |keyspace: &Keyspace| keyspace.unneeded() < keyspace.readable_from();
        if replica.view().read_stale(is_retained) {
            release_history(replica.view()).await;
        }

        due = find_due(&replica);
        drop(replica);
        host.clock.sleep(due.map_or(PAUSE, |_| WATCHER_GRACE)).await;
    }
}

/// The revision up to which history is compacted, if it takes much space.
fn find_due(replica: &Replica) -> Option<i64> {
    replica.view().read_stale(|keyspace| {
        let bytes = keyspace.bytes() - keyspace.bytes_in_use();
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

    pub(super) async fn compact(
        self: Arc<Self>,
        _: Access,
        request: CompactionRequest,
    ) -> Answer<HeaderResponse> {
        let revision = request.revision;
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
    use crate::service::testing::{frontend, put_key};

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
