//! Keeps a front end's copies current, and notices when it loses or regains the log.

use std::sync::Arc;
use std::time::Duration;

use milonga_host::Moment;
use milonga_host::sync::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::service::namespace::Namespace;
use crate::state::catalog::{BrokerAddress, Catalog};

/// Shortest and longest pause between two syncs with the log while consumers wait for records.
/// Records written here arrive without a sync: producers and consumers of a partition use the same
/// front end. Each sync takes the servers' time, and delays a write.
const AWAITED_PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(50));
/// Pause between two syncs while no consumer waits.
const PAUSE: Duration = Duration::from_millis(500);
/// Time without the log after which clients go to other front ends.
pub(crate) const OFFLINE_AFTER: Duration = Duration::from_secs(8);

/// The contact of a front end with the log.
pub(crate) struct LogFollower {
    namespace: Arc<Namespace>,
    /// The advertised address of this front end.
    address: BrokerAddress,
    /// Time of the last sync with the log; `None` if the cluster has handed over since.
    synced: Mutex<Option<Moment>>,
    /// Number of times that it has synced again after [`OFFLINE_AFTER`] without the log.
    outages: watch::Sender<u64>,
    /// Has a token for each fetch that waits for records.
    waiting_fetches: TaskTracker,
    awaited: Notify,
}

impl LogFollower {
    pub(crate) fn new(namespace: Arc<Namespace>, address: BrokerAddress) -> Self {
        Self {
            synced: Mutex::new(None),
            outages: watch::Sender::new(0),
            waiting_fetches: TaskTracker::new(),
            awaited: Notify::new(),
            namespace,
            address,
        }
    }

    /// Follows the log in the background until this is dropped. The copies must be current.
    pub(crate) fn start(self: &Arc<Self>) {
        let weak = Arc::downgrade(self);
        let clock = self.namespace.clock().clone();
        *self.synced.lock() = Some(clock.now());
        self.namespace.log().host().tasks.spawn(async move {
            let mut pause = AWAITED_PAUSES.0;
            while let Some(follower) = weak.upgrade() {
                pause = follower.follow(pause).await;
                clock.sleep(pause).await;
                if follower.waiting_fetches() == 0 {
                    let _ = clock.within(PAUSE, follower.awaited.notified()).await;
                }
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

    /// A receiver that is notified at the end of each outage.
    pub(crate) fn watch_outages(&self) -> watch::Receiver<u64> {
        self.outages.subscribe()
    }

    /// Follows the log closely until the token is dropped.
    pub(crate) fn follow_closely(&self) -> TaskTrackerToken {
        let token = self.waiting_fetches.token();
        self.awaited.notify_one();
        token
    }

    /// The number of tokens from [`LogFollower::follow_closely`] that are held.
    pub(crate) fn waiting_fetches(&self) -> usize {
        self.waiting_fetches.len()
    }

    /// Replays the records that other front ends appended. Returns the next pause.
    async fn follow(&self, pause: Duration) -> Duration {
        let before = self.namespace.catalog.played();
        if let Err(error) = self.namespace.catalog.sync().await {
            if self.namespace.log().check_current().is_err() {
                *self.synced.lock() = None;
            }
            if pause < PAUSE {
                tracing::warn!(%error, "the log cannot be followed; clients are sent away");
            }
            return PAUSE;
        }
        // Producers would keep trying here. Once the former source follows the new one, its
        // catalogue lists the front ends there, and leads clients to them.
        let own = &self.address;
        let lists_own = |catalog: &Catalog| catalog.brokers().any(|(_, address, _)| address == own);
        if self.namespace.log().is_mirror() && self.namespace.read_stale(lists_own) {
            return PAUSE;
        }
        if self.online_period().is_none() {
            self.outages.send_modify(|count| *count += 1);
        }
        *self.synced.lock() = Some(self.namespace.clock().now());
        if self.namespace.catalog.played() > before {
            AWAITED_PAUSES.0
        } else {
            (pause * 2).clamp(AWAITED_PAUSES.0, AWAITED_PAUSES.1)
        }
    }
}
