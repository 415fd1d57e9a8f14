//! Keeps a front end's copies current, and notices when it loses or regains the log.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::sync::{Mutex, watch};
use milonga_host::{Moment, pause_while_quiet};
use milonga_objects::{FollowGuard, PlayError};
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{BrokerAddress, Catalog};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// Least silence of a machine before its front end is dropped: the default of `probe-timeout-ms`.
/// So one that has read the catalogue within this time has not slept through that.
pub(crate) const LISTING_LEASE: Duration = Duration::from_millis(400);
/// Pause between two checks of the contact with the log. They renew the lease before it ends.
const PAUSE: Duration = Duration::from_millis(300);
/// Pause of frequent background work while no client sends a request. The next request ends it.
pub(crate) const QUIET_PAUSE: Duration = Duration::from_millis(2_500);
/// Time without the log after which clients go to other front ends.
pub(crate) const OFFLINE_AFTER: Duration = Duration::from_secs(8);

/// The contact of a front end with the log.
pub(crate) struct LogFollower {
    namespace: Arc<Namespace>,
    /// The advertised address of this front end.
    address: BrokerAddress,
    /// Time of the last sync with the log; `None` if the cluster has handed over since.
    synced: Mutex<Option<Moment>>,
    /// Number of times that it was dropped, or has synced after [`OFFLINE_AFTER`] without the log.
    outages: watch::Sender<u64>,
    /// Changes with each request of a client.
    requests: watch::Sender<()>,
    /// Has a token for each fetch that waits for records.
    waiting_fetches: TaskTracker,
}

impl LogFollower {
    pub(crate) fn new(namespace: Arc<Namespace>, address: BrokerAddress) -> Self {
        Self {
            synced: Mutex::new(None),
            outages: watch::Sender::new(0),
            requests: watch::Sender::new(()),
            waiting_fetches: TaskTracker::new(),
            namespace,
            address,
        }
    }

    /// Checks the contact in the background until this is dropped. The copies must be current.
    pub(crate) fn start(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        let clock = self.namespace.clock().clone();
        *self.synced.lock() = Some(clock.now());
        let mut requests = self.watch_requests();
        self.namespace
            .log()
            .host()
            .tasks
            .spawn_essential("log follower", async move {
                let mut has_contact = true;
                while let Some(follower) = weak.upgrade() {
                    let checked = follower.check_contact().await;
                    if let (Err(error), true) = (&checked, has_contact) {
                        tracing::warn!(%error, "the log cannot be followed; clients are sent away");
                    }
                    has_contact = checked.is_ok();
                    drop(follower);
                    let longest = if has_contact { QUIET_PAUSE } else { PAUSE };
                    pause_while_quiet(&clock, &mut requests, PAUSE, longest).await;
                }
            });
    }

    /// Number of the present period between outages; `None` during one. A request of an earlier
    /// period must not be carried out: its client may have repeated it at another front end, and
    /// gone on.
    pub(crate) fn online_period(&self) -> Option<u64> {
        let now = self.namespace.clock().now();
        self.namespace.log().check_current().ok()?;
        let synced = (*self.synced.lock())?;
        let is_online = now.since(synced) < OFFLINE_AFTER;
        is_online.then(|| *self.outages.borrow())
    }

    /// Begins a new period, and so closes all connections.
    pub(crate) fn end_period(&self) {
        self.outages.send_modify(|count| *count += 1);
    }

    /// Notes a client's request, which ends quiet pauses.
    pub(crate) fn note_request(&self) {
        self.requests.send_replace(());
    }

    /// A receiver that is notified of each request.
    pub(crate) fn watch_requests(&self) -> watch::Receiver<()> {
        self.requests.subscribe()
    }

    /// A receiver that is notified at the end of each outage.
    pub(crate) fn watch_outages(&self) -> watch::Receiver<u64> {
        self.outages.subscribe()
    }

    /// Has the sequencer report the records of other front ends, until the result is dropped.
    pub(crate) fn follow_closely(&self) -> (FollowGuard, TaskTrackerToken) {
        let following = self.namespace.catalog.objects().follow();
        (following, self.waiting_fetches.token())
    }

    /// The number of tokens from [`LogFollower::follow_closely`] that are held.
    #[cfg(test)]
    pub(crate) fn waiting_fetches(&self) -> usize {
        self.waiting_fetches.len()
    }

    /// Confirms that the copies are current.
    async fn check_contact(&self) -> Result<(), PlayError> {
        if let Err(error) = self.namespace.catalog.sync().await {
            if self.namespace.log().check_current().is_err() {
                *self.synced.lock() = None;
            }
            return Err(error);
        }

        // Producers would keep trying here. Once the former source follows the new one, its
        // catalogue lists the front ends there, and leads clients to them.
        let own = &self.address;
        let lists_own = |catalog: &Catalog| catalog.brokers().any(|(_, address, _)| address == own);
        if self.namespace.log().is_mirror() && self.namespace.read_stale(lists_own) {
            return Ok(());
        }

        if self.online_period().is_none() {
            self.end_period();
        }
        *self.synced.lock() = Some(self.namespace.clock().now());
        Ok(())
    }
}
