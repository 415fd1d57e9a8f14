//! A front end: its copy of the catalogue, and its share of the work.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::Duration;

use futures_util::future::try_join_all;
use milonga_client::Log;
use milonga_host::Moment;
use milonga_host::sync::Mutex;
use milonga_objects::retention::RetentionTask;
use milonga_objects::{Objects, OpenError, Register, View};
use milonga_wire::{Caller, Position, Role, StreamId};
use tokio::sync::{Notify, Semaphore, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::protocol::error::KafkaError;
use crate::service::change_sources::{OpenSource, open_map};
use crate::service::group_handle::GroupHandle;
use crate::service::metrics;
use crate::service::outbox::murmur2;
use crate::service::partition_handle::PartitionHandle;
use crate::state::catalog::{BrokerAddress, Catalog, CatalogUpdate, Topic};
use crate::state::partition::Partition;
use crate::state::transaction_table::Transactions;

/// Shortest and longest pause between two syncs with the log while consumers wait for records.
/// Records written here arrive without a sync: producers and consumers of a partition use the same
/// front end. Each sync takes the servers' time, and delays a write.
const AWAITED_PAUSES: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(50));
/// Pause between two syncs while no consumer waits, and between rounds of background work.
const PAUSE: Duration = Duration::from_millis(500);
/// Interval of checks for due snapshots.
const SNAPSHOT_CHECK: Duration = Duration::from_secs(5);
/// Heartbeat interval of a front end.
pub(crate) const HEARTBEAT: Duration = Duration::from_secs(3);
/// Interval of retention and compaction.
const CLEANUP: Duration = Duration::from_secs(60);
/// Time for the last responses during a graceful shutdown.
const DRAIN: Duration = Duration::from_millis(300);
/// Time without the log after which clients go to other front ends.
const OFFLINE_AFTER: Duration = Duration::from_secs(8);
/// Updates that an adoption appends concurrently, so that they share a batch.
const REMOVED_TOGETHER: usize = 256;

/// Bytes of batches in all responses that are being read or sent. Beyond that, responses are small.
const RESPONSE_BUDGET_BYTES: usize = 256 << 20;

/// Charges a client, by the name in its certificate or its address, for bytes that it has written.
/// If it has to wait, returns for how long, and charges nothing.
pub type ChargeClient = Arc<dyn Fn(&str, u64) -> Option<Duration> + Send + Sync>;

/// Settings of a front end.
#[derive(Clone)]
pub struct FrontendOptions {
    /// Name of the topics: front ends with the same one serve the same topics.
    pub name: String,
    /// The advertised address, which clients use after bootstrapping.
    pub address: BrokerAddress,
    /// Default number of partitions of a topic.
    pub partitions: u16,
    /// Sources of changes for topics, by the names in their settings.
    pub sources: Vec<(&'static str, OpenSource)>,
    /// Write quota of each client.
    pub quota: Option<ChargeClient>,
}

/// Reason why a front end does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The topics cannot be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Front ends of the same topics are on other machines, or were, a moment ago.
    #[error(
        "clients use all front ends of the same topics, and only its own machine reaches {local}; \
         advertise addresses that all clients reach, or choose another name for the topics"
    )]
    Unreachable {
        /// Address on the loopback interface.
        local: String,
    },
}

fn is_local(host: &str) -> bool {
    let address = host.parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Removes the front ends and group members of another cluster from the catalogue of a restored
/// backup or a promoted mirror: clients would go on to write there, or commit its offsets here.
/// Returns the position since which it is this cluster's.
async fn adopt(catalog: &View<Catalog>, name: &str) -> Result<Position, OpenError> {
    let own = catalog.log().caller().cluster.to_string();
    // Read first: front ends of this cluster join only after the owner has changed.
    let removals = catalog.read(Catalog::removals_of_participants).await?;
    let owner = Register::open(catalog.objects(), &format!("{name}/cluster")).await?;
    let mut known = owner.get().await?;
    loop {
        match &known {
            Some(known) if known.value == own => return Ok(known.version),
            Some(_) => {
                for some in removals.chunks(REMOVED_TOGETHER) {
                    try_join_all(some.iter().map(|it| catalog.update(it))).await?;
                }
            }
            None => {}
        }
        // Front ends that start together must agree on the position (KAFKA-9).
        let expected = known.map(|known| known.version);
        match owner.set_if(expected, own.clone()).await? {
            Ok(position) => return Ok(position),
            Err(now) => known = now,
        }
    }
}

/// Checks that clients of this front end reach the others, and theirs this one.
async fn check_reach(catalog: &View<Catalog>, options: &FrontendOptions) -> Result<(), StartError> {
    let own = &options.address;
    let others = |catalog: &Catalog| {
        let running = catalog.brokers();
        let others = running.filter(|(_, other, _)| is_local(&other.host) != is_local(&own.host));
        let others = others.map(|(_, address, renewed)| (address.clone(), renewed));
        others.collect::<Vec<_>>()
    };
    let before = catalog.read(others).await.map_err(OpenError::from)?;
    if before.is_empty() {
        return Ok(());
    }
    // They may have crashed.
    catalog.log().host().clock.sleep(HEARTBEAT * 2).await;
    let mut now = catalog.read(others).await.map_err(OpenError::from)?;
    now.retain(|other| !before.contains(other));
    let Some((other, _)) = now.first() else {
        return Ok(());
    };
    let local = if is_local(&own.host) { own } else { other };
    let local = format!("{}:{}", local.host, local.port);
    Err(StartError::Unreachable { local })
}

/// Serves Kafka's protocol. Clones share everything. Any number of front ends serve the same
/// topics.
#[derive(Clone)]
pub struct Frontend {
    pub(crate) shared: Arc<FrontendState>,
    /// The client that is served, if its certificate is known. Otherwise everything is permitted.
    caller: Option<Arc<Caller>>,
}

pub(crate) struct FrontendState {
    pub(crate) catalog: View<Catalog>,
    pub(crate) transactions: View<Transactions>,
    pub(crate) options: FrontendOptions,
    broker: AtomicI32,
    /// The partitions in use here, by the position that created their topic, and number.
    pub(crate) partitions: Mutex<BTreeMap<(Position, i32), Arc<PartitionHandle>>>,
    /// The groups that this front end coordinates.
    pub(crate) groups: Mutex<BTreeMap<String, Arc<GroupHandle>>>,
    /// Distinguishes this front end from others at the same address.
    incarnation: u64,
    /// Position since which the catalogue is this cluster's; `None` once the cluster has been a
    /// mirror.
    pub(crate) adopted: Mutex<Option<Position>>,
    /// Another front end has taken over its address.
    is_replaced: AtomicBool,
    /// Cancelled when it begins to shut down.
    pub(crate) shutdown: CancellationToken,
    /// Time of the last sync with the log; `None` if the cluster has handed over since.
    synced: Mutex<Option<Moment>>,
    /// Number of times that it has synced again after [`OFFLINE_AFTER`] without the log.
    pub(crate) outages: watch::Sender<u64>,
    /// Front ends that stopped from this position on are listed for clients that may wait for them.
    pub(crate) stopped_since: Mutex<Position>,
    /// The last heartbeat of each front end, and when it was first seen here.
    pub(crate) heartbeats: Mutex<BTreeMap<i32, (Position, Moment)>>,
    /// Transactions that have not ended, with the positions at which they began, and when that was
    /// first seen here.
    pub(crate) open_transactions: Mutex<BTreeMap<String, (Option<Position>, Moment)>>,
    /// Topics that this front end feeds with changes.
    pub(crate) feeds: Mutex<BTreeMap<(String, Position), DropGuard>>,
    /// The part of [`RESPONSE_BUDGET_BYTES`] that is free.
    pub(crate) response_budget: Arc<Semaphore>,
    /// Has a token for each fetch that waits for records.
    pub(crate) waiting_fetches: TaskTracker,
    awaited: Notify,
}

impl Frontend {
    /// Opens the topics of that name, and creates the catalogue if there is none. Follows the log
    /// in the background until the last clone is dropped.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn open(log: &Log, mut options: FrontendOptions) -> Result<Self, StartError> {
        options.sources.push(("map", open_map));
        let objects = Objects::new(log);
        Self::register(&objects);
        let catalog = objects.open::<Catalog>(&options.name).await?;
        let adopted = adopt(&catalog, &options.name).await?;
        check_reach(&catalog, &options).await?;
        let transactions = format!("{}/transactions", options.name);
        let transactions = objects.open::<Transactions>(&transactions).await?;
        // Loaded from the start: it decides what partitions hold, and when transactions take too
        // long.
        transactions.sync().await.map_err(OpenError::from)?;
        let incarnation = log.host().random.next();
        let join = CatalogUpdate::Join {
            address: options.address.clone(),
            incarnation,
            is_start: true,
        };
        let (_, broker) = catalog.update(&join).await.map_err(OpenError::from)?;
        let shared = Arc::new(FrontendState {
            broker: AtomicI32::new(broker.unwrap_or_default()),
            partitions: Mutex::default(),
            stopped_since: Mutex::new(adopted),
            groups: Mutex::default(),
            heartbeats: Mutex::default(),
            open_transactions: Mutex::default(),
            feeds: Mutex::default(),
            response_budget: Arc::new(Semaphore::new(RESPONSE_BUDGET_BYTES)),
            incarnation,
            is_replaced: AtomicBool::new(false),
            adopted: Mutex::new(Some(adopted)),
            shutdown: CancellationToken::new(),
            synced: Mutex::new(Some(log.host().clock.now())),
            outages: watch::Sender::new(0),
            waiting_fetches: TaskTracker::new(),
            awaited: Notify::new(),
            catalog,
            transactions,
            options,
        });
        let front = Self::own(shared);
        metrics::describe();
        let (follower, host) = (Arc::downgrade(&front.shared), log.host().clone());
        log.host().tasks.spawn(async move {
            let mut pause = AWAITED_PAUSES.0;
            while let Some(front) = follower.upgrade().map(Self::own) {
                pause = front.follow(pause).await;
                host.clock.sleep(pause).await;
                if front.shared.waiting_fetches.is_empty() {
                    let awaited = async move { front.shared.awaited.notified().await };
                    let _ = host.clock.within(PAUSE, awaited).await;
                }
            }
        });
        front.repeat(PAUSE, |front| async move {
            front.adopt_after_promotion().await;
            front.check_heartbeats().await;
        });
        front.repeat(PAUSE, |front| async move {
            front.maintain_groups().await;
            front.abort_timed_out().await;
            front.update_feeds();
        });
        front.repeat(PAUSE, Self::reload_transactions);
        front.repeat(SNAPSHOT_CHECK, |front| async move {
            front.save_partitions().await;
        });
        front.repeat(CLEANUP, |front| async move { front.clean_up().await });
        Ok(front)
    }

    /// Repeats background work until the last clone is dropped.
    fn repeat<F>(&self, pause: Duration, work: fn(Self) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let (front, host) = (Arc::downgrade(&self.shared), self.log().host().clone());
        self.log().host().tasks.spawn(async move {
            loop {
                host.clock.sleep(host.random.jittered(pause)).await;
                let Some(shared) = front.upgrade() else {
                    return;
                };
                work(Self::own(shared)).await;
            }
        });
    }

    /// True if this front end must not serve clients: it lost the log, was replaced, or shuts down.
    pub fn is_offline(&self) -> bool {
        self.online_period().is_none() || self.is_replaced() || self.shared.shutdown.is_cancelled()
    }

    /// Number of the present period between outages; `None` during one. A request of an earlier
    /// period must not be carried out: its client may have repeated it at another front end, and
    /// gone on.
    pub(crate) fn online_period(&self) -> Option<u64> {
        let now = self.log().host().clock.now();
        self.log().check_current().ok()?;
        let synced = (*self.shared.synced.lock())?;
        let is_online = now.since(synced) < OFFLINE_AFTER;
        is_online.then(|| *self.shared.outages.borrow())
    }

    /// Waits until the catalogue or the transactions are removed, or lost by a forced trim. Front
    /// ends that start later serve others, so this one must stop.
    pub async fn removed(&self) {
        tokio::select! {
            biased;
            () = self.shared.catalog.removed() => {}
            () = self.shared.transactions.removed() => {}
        }
    }

    pub(crate) fn is_removed(&self) -> bool {
        self.shared.catalog.is_removed() || self.shared.transactions.is_removed()
    }

    /// Sends clients to the other front ends at once, not after a timeout, and finishes the
    /// responses in flight.
    pub async fn hand_over(&self) {
        self.shared.shutdown.cancel();
        let own = self.read_stale(|catalog| {
            let mut running = catalog.brokers();
            running.find_map(|(id, _, renewed)| (id == self.broker_id()).then_some(renewed))
        });
        // The entry of a front end that was replaced belongs to its replacement.
        if let Some(renewed) = own.filter(|_| !self.is_replaced()) {
            let broker = self.broker_id();
            let leave = CatalogUpdate::Leave { broker, renewed };
            let _ = self.change(&leave).await;
        }
        self.log().host().clock.sleep(DRAIN).await;
    }

    /// The front end without a caller, for its own work.
    pub(crate) fn own(shared: Arc<FrontendState>) -> Self {
        let caller = None;
        Self { shared, caller }
    }

    /// The front end for a client with this certificate.
    #[must_use]
    pub fn called_by(&self, caller: Arc<Caller>) -> Self {
        Self {
            shared: self.shared.clone(),
            caller: Some(caller),
        }
    }

    /// The background work that writes snapshots, so that the log can be trimmed and the next front
    /// end starts soon. Run it beside the connections.
    pub async fn run_retention(&self) {
        let objects = self.shared.catalog.objects();
        // With a limit, one large snapshot would be the last, and block all trims.
        let task = RetentionTask::new(objects).memory(u64::MAX);
        let task = task.only::<Catalog>().only::<Partition>();
        task.only::<Transactions>().run().await;
    }

    /// Checks whether the client may write to a topic. A certificate is limited to topics like to
    /// streams: by `NAME/TOPIC`.
    pub(crate) fn may_write(&self, topic: &str) -> bool {
        self.caller.as_ref().is_none_or(|caller| {
            let stream = StreamId::of_text(&format!("{}/{topic}", self.shared.options.name));
            caller.may(Role::Writer) && caller.may_write_to(stream)
        })
    }

    /// Charges the client for the bytes that it has written. Returns the time that it has to wait
    /// if it cannot be charged yet.
    pub(crate) fn charge(&self, host: &str, uncharged: &mut u64) -> Option<Duration> {
        let client = self.caller.as_ref();
        let client = client.map_or(host, |caller| caller.name.as_str());
        let quota = self.shared.options.quota.as_ref();
        let quota = quota.filter(|_| *uncharged > 0);
        let wait = quota.and_then(|charge| charge(client, *uncharged));
        if wait.is_none() {
            *uncharged = 0;
        }
        wait
    }

    /// Checks whether the client may do what `role` permits.
    pub(crate) fn may(&self, role: Role) -> bool {
        let caller = self.caller.as_ref();
        caller.is_none_or(|caller| caller.may(role))
    }

    /// Checks whether the client may create, change and delete topics.
    pub(crate) fn may_manage(&self) -> bool {
        self.caller
            .as_ref()
            .is_none_or(|caller| caller.may_resolve())
    }

    /// Replays the records that other front ends appended. Returns the next pause.
    async fn follow(&self, pause: Duration) -> Duration {
        let before = self.shared.catalog.played();
        if let Err(error) = self.shared.catalog.sync().await {
            if self.log().check_current().is_err() {
                *self.shared.synced.lock() = None;
            }
            if pause < PAUSE {
                tracing::warn!(%error, "the log cannot be followed; clients are sent away");
            }
            return PAUSE;
        }
        // Producers would keep trying here. Once the former source follows the new one, its
        // catalogue lists the front ends there, and leads clients to them.
        let own = &self.shared.options.address;
        let lists_own = |catalog: &Catalog| catalog.brokers().any(|(_, address, _)| address == own);
        if self.log().is_mirror() && self.read_stale(lists_own) {
            return PAUSE;
        }
        if self.online_period().is_none() {
            self.shared.outages.send_modify(|count| *count += 1);
        }
        *self.shared.synced.lock() = Some(self.log().host().clock.now());
        if self.shared.catalog.played() > before {
            AWAITED_PAUSES.0
        } else {
            (pause * 2).clamp(AWAITED_PAUSES.0, AWAITED_PAUSES.1)
        }
    }

    /// Loads the transactions again if a trim has overtaken this copy: only its own sync does that.
    async fn reload_transactions(self) {
        let transactions = &self.shared.transactions;
        if transactions.read_local(|_| ()).is_err()
            && let Err(error) = transactions.sync().await
        {
            tracing::debug!(%error, "the transactions cannot be followed");
        }
    }

    /// Follows the log closely until the token is dropped.
    pub(crate) fn follow_closely(&self) -> TaskTrackerToken {
        let token = self.shared.waiting_fetches.token();
        self.shared.awaited.notify_one();
        token
    }

    /// The objects that this front end has open.
    pub fn objects(&self) -> &Objects {
        self.shared.catalog.objects()
    }

    pub(crate) fn log(&self) -> &Log {
        self.shared.catalog.log()
    }

    pub(crate) fn broker_id(&self) -> i32 {
        self.shared.broker.load(Ordering::Relaxed)
    }

    pub(crate) fn address(&self) -> BrokerAddress {
        self.shared.options.address.clone()
    }

    /// Takes the catalogue back once this cluster has been a mirror, and is promoted again.
    async fn adopt_after_promotion(&self) {
        let shared = &self.shared;
        let was_mirror = shared.adopted.lock().is_none();
        if self.log().is_mirror() {
            if shared.adopted.lock().take().is_some() {
                tracing::warn!(
                    "the cluster has become a mirror; clients must use the front ends of the new source"
                );
            }
        } else if was_mirror && let Ok(since) = adopt(&shared.catalog, &shared.options.name).await {
            *shared.stopped_since.lock() = since;
            *shared.adopted.lock() = Some(since);
        }
    }

    /// True while a later process with this front end's address has its entry in the catalogue.
    pub(crate) fn is_replaced(&self) -> bool {
        self.shared.is_replaced.load(Ordering::Relaxed)
    }

    /// Writes a heartbeat of this front end.
    pub(crate) async fn renew(&self) {
        if self.shared.shutdown.is_cancelled() {
            return;
        }
        let join = CatalogUpdate::Join {
            address: self.address(),
            incarnation: self.shared.incarnation,
            is_start: false,
        };
        match self.change(&join).await {
            Ok(number) => {
                self.shared.broker.store(number, Ordering::Relaxed);
                self.shared.is_replaced.store(false, Ordering::Relaxed);
            }
            Err(KafkaError::NotCoordinator) => {
                if !self.shared.is_replaced.swap(true, Ordering::Relaxed) {
                    tracing::error!(
                        address = ?self.address(),
                        "another front end advertises this address; give each its own"
                    );
                }
            }
            Err(error) => tracing::debug!(?error, "cannot write a heartbeat"),
        }
    }

    /// Reads this front end's copy of the catalogue, however old.
    pub(crate) fn read_stale<T>(&self, read: impl FnOnce(&Catalog) -> T) -> T {
        self.shared.catalog.read_stale(read)
    }

    /// Reads a topic in that copy.
    pub(crate) fn topic<T>(&self, name: &str, read: impl FnOnce(&Topic) -> T) -> Option<T> {
        self.read_stale(|catalog| catalog.topics.get(name).map(read))
    }

    /// Reads the catalogue with everything acknowledged before this call.
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&Catalog) -> T) -> Result<T, KafkaError> {
        let found = self.shared.catalog.read(read).await?;
        let is_valid = !self.is_removed();
        is_valid.then_some(found).ok_or(KafkaError::NotReadable)
    }

    pub(crate) async fn change(&self, update: &CatalogUpdate) -> Result<i32, KafkaError> {
        let (_, outcome) = self.shared.catalog.update(update).await?;
        if self.is_removed() {
            return Err(KafkaError::NotWritten);
        }
        outcome
    }

    /// The front end that owns a part of the work, by rendezvous hashing over the live front ends.
    pub(crate) fn owner_of(&self, part: &str) -> (i32, BrokerAddress) {
        let weight = |broker: i32| murmur2(format!("{broker}/{part}").as_bytes());
        let best = self.read_stale(|catalog| {
            let running = catalog.brokers().map(|(id, address, _)| (id, address));
            let best = running.max_by_key(|(id, _)| weight(*id));
            best.map(|(id, address)| (id, address.clone()))
        });
        best.unwrap_or_else(|| (self.broker_id(), self.address()))
    }
}

#[cfg(test)]
mod tests;
