//! A front end's copy of the keyspace: it follows the log, serves reads and appends updates.
//!
//! All services stand on it, and it knows none of them.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use milonga_client::{Log, Unavailable};
use milonga_host::Host;
use milonga_host::sync::Mutex;
use milonga_objects::{DecideError, FollowGuard, Objects, OpenError, PlayError, UpdateError, View};
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::{Keyspace, KeyspaceUpdate, SortedKeys, UpdateEffect};
use milonga_store::keys::limits::RequestLimits;
use milonga_store::keys::loss::has_loss_alarm;
use milonga_store::keys::revision_jump::revision_after_restore;
use milonga_store::settings::{Configurable, SettingFlags, StoreSetting};
use milonga_store::topics::namespace_admin;
use milonga_wire::Refusal;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::config::FrontendInfo;
use super::waiters::{KeyWaiter, KeyWaiters, wake_waiters};
use super::watch_buffer::WatchBuffer;
use crate::protocol::{HeaderResponse, ResponseHeader};

/// Shortest pause between two syncs that keep the copy within [`FrontendInfo::stale_max`].
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Pause between two checks of the contact with the log, and of the leases.
pub(super) const PAUSE: Duration = Duration::from_millis(500);
/// Pause between two checks of the contact while nothing depends on the age of the copy.
const QUIET_PAUSE: Duration = Duration::from_millis(1_500);
/// Age of its copy above which a serializable read syncs first, if the log is near: about the lag
/// of a follower in etcd.
const FOLLOWER_LAG: Duration = Duration::from_millis(2);
/// Longest sync with a log that counts as near, and the timeout of such a read's sync.
const NEAR_SYNC: Duration = Duration::from_millis(20);
const NEAR_SYNC_TIMEOUT: Duration = Duration::from_millis(100);

/// Time without the log after which health checks fail, and streams end for clients that require a
/// leader.
pub(super) const LOST_AFTER: Duration = Duration::from_secs(5);

/// Counts the updates that the log did not confirm.
pub(super) const PROPOSALS_FAILED: &str = "etcd_server_proposals_failed_total";

pub(super) type Answer<M> = Result<M, EtcdError>;

/// The local copy of the keyspace, and the identity under which it answers.
pub(super) struct Replica {
    view: View<Keyspace>,
    name: String,
    cluster_id: u64,
    member_id: u64,
    term: AtomicU64,
    /// See [`FrontendInfo::stale_max`].
    stale_max: Option<Duration>,
    flags: SettingFlags,
    /// The last sync was fast.
    is_near: AtomicBool,
    sync_time: Mutex<Duration>,
    pub(super) waiters: Arc<Mutex<KeyWaiters>>,
    pub(super) watch_buffer: WatchBuffer,
    /// Ends the task that wakes the waiters.
    _until_dropped: DropGuard,
}

impl Replica {
    /// Opens or creates the keyspace `name`, and follows it until the result is dropped.
    pub(super) async fn open(
        log: &Log,
        name: &str,
        info: &FrontendInfo,
        watch_buffer: WatchBuffer,
    ) -> Result<Arc<Self>, OpenError> {
        let objects = Objects::new(log);
        namespace_admin::register(&objects);
        let view = objects.open::<Keyspace>(name).await?;
        view.sync().await?;
        let caller = log.caller();
        if !caller.may_write_to(view.stream()) {
            tracing::warn!("writes will fail: the certificate is limited to other streams");
        }

        let cluster_id = hash(caller.cluster.to_string().as_bytes());
        let dropped = CancellationToken::new();
        let replica = Arc::new(Self {
            view,
            name: name.to_owned(),
            cluster_id,
            member_id: member_id(cluster_id, &info.client_urls()),
            term: AtomicU64::new(log.layout().await.map_or(0, |known| known.layout.term.0)),
            stale_max: info.stale_max,
            flags: SettingFlags::new(info.settings.clone()),
            is_near: AtomicBool::new(false),
            sync_time: Mutex::default(),
            waiters: Arc::default(),
            watch_buffer,
            _until_dropped: dropped.clone().drop_guard(),
        });

        replica.store_flags().await;

        let tasks = &log.host().tasks;
        tasks.spawn_essential("replica", keep_contact(Arc::downgrade(&replica)));
        let waking = wake_waiters(replica.view.clone(), Arc::clone(&replica.waiters));
        tasks.spawn_essential("waiters", async move {
            dropped.run_until_cancelled(waking).await;
        });
        Ok(replica)
    }

    pub(super) fn view(&self) -> &View<Keyspace> {
        &self.view
    }

    /// The name of the keyspace.
    pub(super) fn name(&self) -> &str {
        &self.name
    }

    /// The value of a setting that applies here, given this copy of the `keyspace`.
    pub(super) fn setting(&self, keyspace: &Keyspace, setting: StoreSetting) -> u64 {
        self.flags.value(keyspace.settings(), setting)
    }

    /// Like [`Self::setting`], without the default.
    pub(super) fn chosen_setting(&self, keyspace: &Keyspace, setting: StoreSetting) -> Option<u64> {
        self.flags.chosen(keyspace.settings(), setting)
    }

    pub(super) fn request_limits(&self) -> RequestLimits {
        self.view.read_stale(|keyspace| RequestLimits {
            bytes_max: self.setting(keyspace, StoreSetting::RequestBytesMax) as usize,
            operations_max: self.setting(keyspace, StoreSetting::TxnOperationsMax) as usize,
        })
    }

    /// Makes this front end's flags the settings of the keyspace, unless that was done.
    pub(super) async fn store_flags(&self) {
        self.flags.store(&self.view).await;
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    pub(super) fn member_id(&self) -> u64 {
        self.member_id
    }

    /// Duration of the last successful sync in the background.
    pub(super) fn sync_time(&self) -> Duration {
        *self.sync_time.lock()
    }

    pub(super) fn host(&self) -> &Host {
        self.view.log().host()
    }

    /// Confirms that the copy is current, and measures how long that takes. Returns the next pause.
    async fn check_contact(&self) -> Duration {
        let log = self.view.log();
        if let Ok(decided) = log.layout().await {
            self.term.store(decided.layout.term.0, Ordering::Relaxed);
        }

        let synced = self.view.sync().await;
        let took = self.view.objects().age().unwrap_or_default();
        let is_near = synced.is_ok() && took <= NEAR_SYNC;
        self.is_near.store(is_near, Ordering::Relaxed);
        if let Err(error) = synced {
            tracing::debug!(%error, "the keyspace cannot be followed");
            return PAUSE;
        }

        *self.sync_time.lock() = took;
        // With a near log, reads sync the copy themselves. Only leases are timed by it.
        let has_leases = self.view.read_stale(Keyspace::has_client_leases);
        if is_near && self.stale_max.is_none() && !has_leases {
            return QUIET_PAUSE;
        }
        // With `stale_max`, sync so often that no read has to wait. The next sync is expected to
        // take as long as this one.
        let due = |age: Duration| (age / 2).saturating_sub(took).max(PAUSE_MIN);
        PAUSE.min(self.stale_max.map_or(PAUSE, due))
    }

    /// True if this front end has not followed the log for five seconds, like a member of etcd
    /// without a leader, or if its cluster has handed over.
    pub(super) fn is_cut_off(&self) -> bool {
        let view = &self.view;
        let age = view.objects().age();
        age.is_none_or(|age| age >= LOST_AFTER)
            || view.read_local(|_| ()).is_err()
            || view.log().check_current().is_err()
    }

    /// Waits until the cluster has handed over to its mirror, and returns the error for clients.
    pub(super) async fn handed_over(&self) -> EtcdError {
        unavailable(&self.view.log().handed_over().await.into())
    }

    pub(super) fn subscribe(self: &Arc<Self>) -> KeySubscription {
        KeySubscription {
            replica: Arc::clone(self),
            _following: self.view.objects().follow(),
        }
    }

    pub(super) fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id,
            revision,
            // Terms of the log count from 0, and clients take 0 for unknown.
            raft_term: self.term.load(Ordering::Relaxed) + 1,
        }
    }

    /// The answer of a method that says only that it is done.
    pub(super) fn done(&self, revision: i64) -> HeaderResponse {
        let header = Some(self.header(revision));
        HeaderResponse { header }
    }

    /// Reads the keyspace with everything acknowledged before this call.
    pub(super) async fn read<T>(&self, read: impl FnOnce(&Keyspace) -> T) -> Result<T, EtcdError> {
        let read = self.view.read(read).await;
        read.map_err(|error| unavailable(&error))
    }

    /// Reads the keyspace as this front end has it, without a request unless it is too old.
    pub(super) async fn read_copy<T>(
        &self,
        read: impl FnOnce(&Keyspace) -> T,
    ) -> Result<T, EtcdError> {
        let view = &self.view;
        let is_near = &self.is_near;
        if let Some(age) = self.stale_max {
            return (view.read_within(age, read).await).map_err(|error| unavailable(&error));
        }

        // Clients spread their requests over the front ends, and expect to see their own writes.
        if is_near.load(Ordering::Relaxed) && view.objects().age() > Some(FOLLOWER_LAG) {
            let synced = self.host().clock.within(NEAR_SYNC_TIMEOUT, view.sync());
            if !matches!(Box::pin(synced).await, Ok(Ok(()))) {
                is_near.store(false, Ordering::Relaxed);
            }
        }

        // A copy that has stopped may be empty.
        let read = view.read_within(Duration::MAX, read).await;
        read.map_err(|error| unavailable(&error))
    }

    /// Reads the keyspace as this front end has it, without a request. Fails if it has stopped.
    pub(super) fn read_local<T>(&self, read: impl FnOnce(&Keyspace) -> T) -> Answer<T> {
        let read = self.view.read_local(read);
        read.map_err(|error| unavailable(&error))
    }

    /// Calls `step` until it has a result, and lets other tasks run before each call.
    pub(super) async fn read_in_steps<T>(
        &self,
        mut step: impl FnMut(&Keyspace) -> Answer<Option<T>>,
    ) -> Answer<T> {
        loop {
            tokio::task::yield_now().await;
            if let Some(result) = self.read_local(&mut step)?? {
                return Ok(result);
            }
        }
    }

    /// True if the log has lost positions, and no admin has accepted that: etcd's alarm `CORRUPT`.
    pub(super) async fn has_loss_alarm(&self) -> Answer<bool> {
        let has_alarm = has_loss_alarm(&self.view).await;
        has_alarm.map_err(|error| unavailable(&error))
    }

    /// Refuses the use of keys during that alarm (ETCD-17).
    pub(super) async fn check_whole(&self) -> Answer<()> {
        if self.has_loss_alarm().await? {
            return Err(EtcdError::Corrupt);
        }
        Ok(())
    }

    /// Ends that alarm. Without its lost changes the keyspace has fallen back to revisions that
    /// watchers and feeds have seen, so it jumps first.
    pub(super) async fn accept_losses(&self) -> Answer<()> {
        let decided = self.view.log().layout().await;
        let decided = decided.map_err(|error| unavailable(&error.into()))?;

        let now_ms = self.view.log().host().clock.wall_ms();
        let revision = revision_after_restore(self.read(Keyspace::revision).await?, now_ms);
        let jump = KeyspaceUpdate::RaiseRevision { revision };
        match self.update(&jump).await {
            // An import sets the revision by itself.
            Ok(_) | Err(EtcdError::Importing) => {}
            Err(error) => return Err(error),
        }

        let update = KeyspaceUpdate::AcceptLosses(decided.layout.losses());
        self.update(&update).await.map(drop)
    }

    /// Appends an update. Returns the revision after it, and its answer.
    pub(super) async fn update(
        &self,

        update: &KeyspaceUpdate,
    ) -> Result<(i64, UpdateEffect), EtcdError> {
        let (_, done) = self.view.update(update).await.map_err(|error| {
            metrics::counter!(PROPOSALS_FAILED).increment(1);
            outcome(error)
        })?;
        Ok((done.revision, done.result?))
    }
}

async fn keep_contact(replica: Weak<Replica>) {
    while let Some(replica) = replica.upgrade() {
        let pause = replica.check_contact().await;
        replica.host().clock.sleep(pause).await;
    }
}

/// The source of a task's waiters. While one exists, the sequencer reports each change.
pub(super) struct KeySubscription {
    replica: Arc<Replica>,
    _following: FollowGuard,
}

impl KeySubscription {
    /// A waiter for wanted changes after `revision`.
    pub(super) fn wait_after(
        &self,
        revision: i64,
        is_wanted: impl Fn(&SortedKeys) -> bool + Send + Sync + 'static,
    ) -> Arc<KeyWaiter> {
        let mut waiters = self.replica.waiters.lock();
        let add = |keyspace: &Keyspace| waiters.add(keyspace, revision, is_wanted);
        self.replica.view.read_stale(add)
    }
}

pub(super) fn unavailable(error: &PlayError) -> EtcdError {
    EtcdError::Unavailable(format!("etcdserver: no answer from the log: {error}"))
}

pub(super) fn outcome(error: DecideError) -> EtcdError {
    match error {
        DecideError::Update(UpdateError::TooLarge { .. } | UpdateError::TooMany { .. }) => {
            EtcdError::RequestTooLarge
        }
        DecideError::Update(UpdateError::NotAppended(Unavailable::Refused(
            _,
            Refusal::WrongRole { .. },
        ))) => EtcdError::PermissionDenied,
        DecideError::Update(UpdateError::Removed) => {
            EtcdError::Unavailable("etcdserver: the keyspace was removed".to_owned())
        }
        DecideError::Update(
            UpdateError::NotAppended(Unavailable::Refused(_, Refusal::DiskFull))
            | UpdateError::TableFull { .. },
        ) => EtcdError::NoSpace,
        DecideError::Update(UpdateError::NotAppended(why)) => {
            EtcdError::Unavailable(format!("etcdserver: not written: {why}"))
        }
        DecideError::Update(UpdateError::Unknown { .. } | UpdateError::Unresolved(_))
        | DecideError::Undecided { .. } => {
            tracing::debug!(%error, "an outcome is unknown");
            EtcdError::TimedOut
        }
    }
}

fn member_id(cluster_id: u64, urls: &[String]) -> u64 {
    (hash(urls.concat().as_bytes()) ^ cluster_id) | 1
}

/// An identifier that is never 0, which clients take for none.
fn hash(bytes: &[u8]) -> u64 {
    let digest = milonga_host::certificates::digest(bytes);
    let first = digest.first_chunk().copied().unwrap_or_default();
    u64::from_le_bytes(first) | 1
}

#[cfg(test)]
mod tests {
    use miniature::Cluster;

    use super::*;
    use crate::service::testing::frontend;

    /// Regression: for half a second it acknowledged writes that no later front end had.
    #[tokio::test(start_paused = true)]
    async fn a_write_after_the_removal_of_the_keyspace_is_not_acknowledged() {
        let cluster = Cluster::new(1, 2, 8, 1);
        let front = frontend(&cluster).await;
        let other = frontend(&cluster).await;
        let objects = other.replica.view().objects();
        objects.remove("etcd").await.unwrap().unwrap();

        let grant = KeyspaceUpdate::Grant { lease: 7, ttl: 60 };
        let refused = front.replica.update(&grant).await;

        assert!(matches!(refused, Err(EtcdError::Unavailable(_))));
    }
}
