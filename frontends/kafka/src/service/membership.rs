//! A front end among the others of its namespace: its id, its heartbeats, its share of the work.
//!
//! - KAFKA-89 A front end that was dropped while its machine was silent takes no further change
//!   from an earlier connection. That client may have repeated its request elsewhere, and gone on.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::Duration;

use milonga_client::control::membership::{MachineOutage, find_author_outage};
use milonga_host::sync::{Mutex, watch};
use milonga_host::{Moment, join_all};
use milonga_objects::{OpenError, View};
use milonga_store::namespace::Namespace;
use milonga_store::topics::catalog::{
    BrokerAddress, BrokerDescription, BrokerListener, Catalog, CatalogOutcome, CatalogUpdate,
    ListedBroker,
};
use milonga_store::topics::error::KafkaError;
use milonga_wire::{Position, Role, Term};
use tokio_util::sync::CancellationToken;

use crate::service::log_follower::{LISTING_LEASE, LogFollower, OFFLINE_AFTER};

/// Heartbeat interval of a front end.
const HEARTBEAT: Duration = Duration::from_secs(3);
/// Time without a heartbeat after which a front end counts as stopped.
const BROKER_TIMEOUT: Duration = Duration::from_secs(10);
/// Least time between the starts of two searches for front ends whose machine is down.
const SEARCH_INTERVAL: Duration = Duration::from_millis(100);
/// Time from the start of such a search for which answers wait for it.
const SEARCH_WAIT: Duration = Duration::from_millis(500);
/// Least time between two notices of silent front ends. Each costs producers their connections.
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which some clients cache a group's coordinator: 15 minutes, plus a margin.
const STOPPED_LISTED_MS: u64 = 20 * 60 * 1_000;
/// Time for the last responses during a graceful shutdown.
const DRAIN: Duration = Duration::from_millis(300);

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

/// The entry of this front end in the catalogue, and its knowledge of the others.
pub(crate) struct Membership {
    namespace: Arc<Namespace>,
    follower: Arc<LogFollower>,
    own: OwnEntry,
    broker: AtomicI32,
    /// Position since which the catalogue is this cluster's; `None` once the cluster has been a
    /// mirror.
    adopted: Mutex<Option<Position>>,
    /// Another front end has taken over its address.
    is_replaced: AtomicBool,
    /// Cancelled when it begins to shut down.
    shutdown: CancellationToken,
    /// Front ends that stopped from this position on are listed for clients that may wait for them.
    stopped_since: Mutex<Position>,
    /// The last heartbeat of each front end, and when it was first seen here.
    heartbeats: Mutex<BTreeMap<i32, (Position, Moment)>>,
    /// The start of the last search for failed machines, and a token that its end cancels.
    search: Mutex<Option<(Moment, CancellationToken)>>,
    /// The newest term that has caused such a search, with its start and its token.
    term_search: Mutex<Option<(Term, Moment, CancellationToken)>>,
    /// The last time at which it has told its connections of a silent front end.
    last_silent: watch::Sender<Option<Moment>>,
    /// The last position at which this front end is known to have been marked as stopped.
    last_stop: Mutex<Option<Position>>,
    /// The end of the last lease that a request has waited for.
    lease_end: Mutex<Moment>,
}

/// All that this front end tells the others of itself.
struct OwnEntry {
    /// Its first listener is `default`.
    description: BrokerDescription,
    /// Distinguishes this front end from others at the same address.
    incarnation: u64,
}

impl OwnEntry {
    fn address(&self) -> &BrokerAddress {
        &self.description.listeners[0].address
    }

    fn heartbeat(&self, is_start: bool) -> CatalogUpdate {
        CatalogUpdate::JoinDescribed {
            address: self.address().clone(),
            incarnation: self.incarnation,
            is_start,
            description: self.description.clone(),
        }
    }
}

impl Membership {
    /// Enters this front end into the catalogue, in the place of an earlier one at its address.
    pub(crate) async fn join(
        namespace: Arc<Namespace>,
        follower: Arc<LogFollower>,
        (default, named): (BrokerListener, Vec<BrokerListener>),
    ) -> Result<Self, StartError> {
        let (catalog, log) = (&namespace.catalog, namespace.log());
        let adopted = adopt(catalog).await?;
        check_reach(catalog, &default.address).await?;

        let place = log.caller().name.as_str().split_once('@');
        let own = OwnEntry {
            description: BrokerDescription {
                listeners: [vec![default], named].concat(),
                rack: place.map(|(_, place)| place.to_owned()),
            },
            incarnation: log.host().random.next(),
        };
        let join = own.heartbeat(true);
        let (_, joined) = catalog.update(&join).await.map_err(OpenError::from)?;
        let Ok(CatalogOutcome::Joined { broker }) = joined else {
            unreachable!("the catalogue admits every front end that starts");
        };

        let last_stop = namespace.read_stale(|catalog| catalog.last_stop_of(broker));
        Ok(Self {
            lease_end: Mutex::new(namespace.clock().now()),
            namespace,
            follower,
            own,
            broker: AtomicI32::new(broker),
            adopted: Mutex::new(Some(adopted)),
            is_replaced: AtomicBool::new(false),
            shutdown: CancellationToken::new(),
            stopped_since: Mutex::new(adopted.next()),
            heartbeats: Mutex::default(),
            search: Mutex::default(),
            term_search: Mutex::default(),
            last_silent: watch::Sender::default(),
            last_stop: Mutex::new(last_stop),
        })
    }

    pub(crate) fn broker_id(&self) -> i32 {
        self.broker.load(Ordering::Relaxed)
    }

    /// The listener of this front end that has a name, or else `default`.
    pub(crate) fn listener(&self, name: &str) -> &BrokerListener {
        let all = &self.own.description.listeners;
        all.iter().find(|it| it.name == name).unwrap_or(&all[0])
    }

    /// The zone of this front end.
    pub(crate) fn rack(&self) -> Option<&str> {
        self.own.description.rack.as_deref()
    }

    /// True if this front end must not serve clients: it lost the log, was replaced, or shuts down.
    pub(crate) fn is_offline(&self) -> bool {
        self.follower.online_period().is_none()
            || self.is_replaced()
            || self.shutdown.is_cancelled()
    }

    /// Number of the present period between outages; `None` while this front end is offline.
    pub(crate) fn online_period(&self) -> Option<u64> {
        self.follower.online_period().filter(|_| !self.is_offline())
    }

    /// A token that is cancelled when this front end begins to shut down.
    pub(crate) fn shutdown(&self) -> &CancellationToken {
        &self.shutdown
    }

    /// The position since which the namespace is this cluster's; `None` in a mirror.
    pub(crate) fn adopted(&self) -> Option<Position> {
        *self.adopted.lock()
    }

    /// The front end that owns a part of the work. While none is listed, that is this one.
    pub(crate) fn owner_of(&self, part: &str) -> i32 {
        let owner = self.namespace.read_stale(|it| it.division().owner_of(part));
        owner.unwrap_or_else(|| self.broker_id())
    }

    /// True if a part of the work falls to this front end.
    pub(crate) fn owns(&self, part: &str) -> bool {
        self.owner_of(part) == self.broker_id()
    }

    /// The present period between outages, if a part of the work falls to this front end.
    pub(crate) fn period_as_owner(&self, part: &str) -> Option<u64> {
        self.online_period().filter(|_| self.owns(part))
    }

    /// True if clients are sent to this front end for the partition.
    pub(crate) fn leads(&self, topic: &str, number: i32) -> bool {
        let find = |catalog: &Catalog| catalog.division().leaders_of(topic).leader(number);
        let leader = self.namespace.read_stale(find);
        leader.is_none_or(|it| it == self.broker_id())
    }

    /// The live front ends that the clients of the listener `used` can use, or else this one.
    pub(crate) fn brokers_for(
        &self,
        catalog: &Catalog,
        used: &BrokerListener,
    ) -> BTreeMap<i32, ListedBroker> {
        let mut brokers = catalog.brokers_for(used);
        if brokers.is_empty() {
            let own = ListedBroker {
                address: used.address.clone(),
                rack: self.rack().map(str::to_owned),
            };
            brokers.insert(self.broker_id(), own);
        }
        brokers
    }

    /// Like [`Self::brokers_for`] on the current catalogue, with the result of `read` on the same.
    pub(crate) async fn list_brokers<T>(
        &self,
        used: &BrokerListener,
        read: impl Fn(&Catalog) -> T,
    ) -> (BTreeMap<i32, ListedBroker>, T) {
        let list = |catalog: &Catalog| (self.brokers_for(catalog, used), read(catalog));
        // This front end's copy serves while the log cannot be read.
        let found = self.namespace.read(&list).await;
        found.unwrap_or_else(|_| self.namespace.read_stale(list))
    }

    /// Ends the period between outages if the others have dropped this front end (KAFKA-89). Call
    /// it before a request that changes something. False if that cannot be told.
    pub(crate) async fn renew_listing_lease(&self) -> bool {
        let namespace = &self.namespace;
        if namespace.log().caller().role != Role::Machine {
            return true;
        }

        let clock = namespace.clock();
        let is_stale = || {
            namespace
                .objects()
                .age()
                .is_none_or(|age| age >= LISTING_LEASE)
        };
        if is_stale() && clock.now() >= *self.lease_end.lock() && !self.is_offline() {
            // The first sync may have begun before a stall. If the second is slow, too, the cause
            // is overload, and requests must not wait for one sync each.
            let sync = Box::pin(async {
                namespace.catalog.sync().await.is_ok()
                    && (!is_stale() || namespace.catalog.sync().await.is_ok())
            });
            if !clock.within(OFFLINE_AFTER, sync).await.unwrap_or(false) {
                return false;
            }
            *self.lease_end.lock() = clock.now().plus(LISTING_LEASE);
        }

        self.end_period_if_dropped();
        true
    }

    /// At a shutdown, the mark is its own.
    fn end_period_if_dropped(&self) {
        let stop = self
            .namespace
            .read_stale(|catalog| catalog.last_stop_of(self.broker_id()));
        let mut known = self.last_stop.lock();
        if stop > *known && !self.shutdown.is_cancelled() {
            *known = stop;
            self.follower.end_period();
        }
    }

    /// Marks the front ends of machines that are down as stopped, ahead of their timeouts. Call it
    /// before a client is told where to go: it may ask because it has just lost a connection.
    pub(crate) async fn drop_ended(&self) {
        let known = self.namespace.log().layout().await;
        if !known.is_ok_and(|known| known.layout.has_machines()) {
            return;
        }

        let clock = self.namespace.clock();
        let now = clock.now();

        let (began, done) = {
            let mut search = self.search.lock();
            search.take_if(|(began, done)| {
                done.is_cancelled() && now.since(*began) >= SEARCH_INTERVAL
            });
            search
                .get_or_insert_with(|| (now, self.start_search()))
                .clone()
        };

        let _ = clock
            .within(began.plus(SEARCH_WAIT).since(now), done.cancelled())
            .await;
    }

    /// Starts one search in each term, since a failed machine may have caused that. Returns its
    /// start and its token while it runs, and may find a silent one.
    pub(crate) async fn search_in_new_term(&self) -> Option<(Moment, CancellationToken)> {
        let log = Some(self.namespace.log()).filter(|it| it.caller().role == Role::Machine)?;
        let known = log.layout().await.ok()?;
        let term = known.layout.term;

        let mut search = self.term_search.lock();
        search.take_if(|(searched, ..)| *searched < term);
        let (_, began, done) =
            search.get_or_insert_with(|| (term, self.namespace.clock().now(), self.start_search()));

        (!done.is_cancelled()).then(|| (*began, done.clone()))
    }

    /// Changes whenever this front end has dropped one whose machine is silent.
    pub(crate) fn watch_silent(&self) -> watch::Receiver<Option<Moment>> {
        self.last_silent.subscribe()
    }

    /// Returns a token that the end of the search cancels.
    fn start_search(&self) -> CancellationToken {
        let own = self.broker_id();
        let list_others = move |catalog: &Catalog| -> Vec<_> {
            let running = catalog.brokers().map(|(id, _, renewed)| (id, renewed));
            running.filter(|(id, _)| *id != own).collect()
        };

        let done = CancellationToken::new();
        let (guard, namespace) = (done.clone().drop_guard(), Arc::clone(&self.namespace));
        let last_silent = self.last_silent.clone();
        // Another front end may drop one during the read, and producers here need their notice.
        let mut others: BTreeMap<_, _> = namespace.read_stale(list_others).into_iter().collect();
        self.namespace.log().host().tasks.spawn(async move {
            others.extend(namespace.read(list_others).await.unwrap_or_default());
            join_all(
                others.into_iter().map(|(broker, renewed)| {
                    drop_if_ended(&namespace, &last_silent, broker, renewed)
                }),
            )
            .await;
            drop(guard);
        });
        done
    }

    /// The front ends that stopped lately, for clients that may still wait for them.
    pub(crate) fn stopped_brokers(&self) -> Vec<i32> {
        let since = *self.stopped_since.lock();
        self.namespace.read_stale(|catalog| {
            let stopped = catalog.stopped_brokers(since).into_iter();
            stopped.map(|(id, _)| id).collect()
        })
    }

    /// Ends the listing of stopped front ends that no client waits for any more.
    pub(crate) fn forget_stopped(&self, now_ms: u64) {
        let since = self
            .namespace
            .read_stale(|it| it.times.older_than(STOPPED_LISTED_MS, now_ms));
        let mut known = self.stopped_since.lock();
        *known = since.max(*known);
    }

    /// Sends clients to the other front ends at once, not after a timeout, and finishes the
    /// responses in flight.
    pub(crate) async fn hand_over(&self) {
        self.shutdown.cancel();
        let own = self.namespace.read_stale(|catalog| {
            let mut running = catalog.brokers();
            running.find_map(|(id, _, renewed)| (id == self.broker_id()).then_some(renewed))
        });
        // The entry of a front end that was replaced belongs to its replacement.
        if let Some(renewed) = own.filter(|_| !self.is_replaced()) {
            let broker = self.broker_id();
            let leave = CatalogUpdate::Leave { broker, renewed };
            let _ = self.namespace.change(&leave).await;
        }
        self.namespace.clock().sleep(DRAIN).await;
    }

    /// Takes the catalogue back once this cluster has been a mirror, and is promoted again.
    pub(crate) async fn adopt_after_promotion(&self) {
        if self.namespace.log().is_mirror() {
            if self.adopted.lock().take().is_some() {
                tracing::warn!(
                    "the cluster has become a mirror; clients must use the front ends of the new source"
                );
            }
        } else if self.adopted().is_none()
            && let Ok(since) = adopt(&self.namespace.catalog).await
        {
            *self.stopped_since.lock() = since.next();
            *self.adopted.lock() = Some(since);
        }
    }

    /// Writes a heartbeat if it is due, and marks front ends as stopped that have timed out, or
    /// whose machine has caused a new term.
    pub(crate) async fn check_heartbeats(&self) {
        let log = self.namespace.log();
        if log.caller().role == Role::Machine {
            self.end_period_if_dropped();
            self.search_in_new_term().await;
        }

        let now = self.namespace.clock().now();
        let listed = self.namespace.read_stale(|catalog| {
            let running = catalog.brokers();
            running.map(|(id, _, at)| (id, at)).collect::<Vec<_>>()
        });
        let heartbeats = &self.heartbeats;
        let own = self.broker_id();
        let (is_due, expired) = find_due(&mut heartbeats.lock(), &listed, own, now);

        if is_due {
            self.renew().await;
        }

        // Its own entry may be silent because of an outage.
        let is_another = |(broker, _): &(i32, _)| *broker != own || self.is_replaced();
        for (broker, renewed) in expired.into_iter().filter(is_another) {
            let ended = self
                .namespace
                .change(&CatalogUpdate::Leave { broker, renewed })
                .await;
            match ended {
                Ok(_) => tracing::info!(broker, "a front end timed out"),
                Err(error) => tracing::debug!(broker, ?error, "a silent front end stays listed"),
            }
        }
    }

    /// True while a later process with this front end's address has its entry in the catalogue.
    fn is_replaced(&self) -> bool {
        self.is_replaced.load(Ordering::Relaxed)
    }

    /// Writes a heartbeat of this front end.
    async fn renew(&self) {
        if self.shutdown.is_cancelled() {
            return;
        }

        let join = self.own.heartbeat(false);
        match self.namespace.change(&join).await {
            Ok(CatalogOutcome::Applied) => unreachable!("a join is answered with an id"),
            Ok(CatalogOutcome::Joined { broker }) => {
                self.broker.store(broker, Ordering::Relaxed);
                self.is_replaced.store(false, Ordering::Relaxed);
            }
            Err(KafkaError::NotCoordinator) => {
                if !self.is_replaced.swap(true, Ordering::Relaxed) {
                    tracing::error!(
                        address = %self.own.address(),
                        "another front end advertises this address; give each its own"
                    );
                }
            }
            Err(error) => tracing::debug!(?error, "cannot write a heartbeat"),
        }
    }
}

/// Has no effect if the front end has written a later heartbeat than `renewed`.
async fn drop_if_ended(
    namespace: &Namespace,
    last_silent: &watch::Sender<Option<Moment>>,
    broker: i32,
    renewed: Position,
) {
    let leave = CatalogUpdate::Leave { broker, renewed };
    if let Some(outage) = find_author_outage(namespace.log(), renewed, LISTING_LEASE).await
        && namespace.change(&leave).await.is_ok()
    {
        tracing::info!(broker, ?outage, "the machine of a front end is down");

        let now = namespace.clock().now();
        let is_due = last_silent
            .borrow()
            .is_none_or(|last| now.since(last) >= NOTICE_INTERVAL);
        let has_left = namespace.read_stale(|it| it.brokers().all(|(id, ..)| id != broker));
        if outage == MachineOutage::Silent && has_left && is_due {
            last_silent.send_replace(Some(now));
        }
    }
}

/// Makes the catalogue this cluster's, unless it is. Returns the position since which it is, on
/// which front ends that start together agree (KAFKA-9).
async fn adopt(catalog: &View<Catalog>) -> Result<Position, OpenError> {
    let cluster = catalog.log().caller().cluster;
    loop {
        if let Some(since) = catalog.read(|it| it.adopted_by(cluster)).await? {
            return Ok(since);
        }
        let _ = catalog.update(&CatalogUpdate::Adopt { cluster }).await?;
    }
}

/// Checks that clients of this front end reach the others, and theirs this one.
async fn check_reach(catalog: &View<Catalog>, own: &BrokerAddress) -> Result<(), StartError> {
    let others = |catalog: &Catalog| {
        let running = catalog.brokers();
        running
            .filter(|(_, other, _)| is_local(&other.host) != is_local(&own.host))
            .map(|(_, address, renewed)| (address.clone(), renewed))
            .collect::<Vec<_>>()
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
    let local = local.to_string();
    Err(StartError::Unreachable { local })
}

fn is_local(host: &str) -> bool {
    let address = host.parse::<std::net::IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

/// Compares the heartbeats in the catalogue with earlier ones. Returns true if this front end's is
/// due, and the front ends that timed out, with their last heartbeats.
fn find_due(
    seen: &mut BTreeMap<i32, (Position, Moment)>,
    listed: &[(i32, Position)],
    own: i32,
    now: Moment,
) -> (bool, Vec<(i32, Position)>) {
    let mut is_due = true;
    let mut ended = vec![];
    let mut known = std::mem::take(seen);
    for (broker, renewed) in listed {
        let before = known.remove(broker).filter(|(before, _)| before == renewed);
        let since = before.map_or(now, |(_, since)| since);
        seen.insert(*broker, (*renewed, since));
        let silence = now.since(since);
        if *broker == own {
            is_due = silence >= HEARTBEAT;
        }
        // Its own entry, too: a process that took its address over may have died.
        if silence >= BROKER_TIMEOUT {
            ended.push((*broker, *renewed));
        }
    }
    (is_due, ended)
}

#[cfg(test)]
mod tests {
    use milonga_host::Clock;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_front_end_without_a_new_heartbeat_times_out() {
        let began = Clock::simulated(0, 0).now();
        let after = |seconds| began.plus(Duration::from_secs(seconds));
        let mut seen = BTreeMap::new();
        let mut find = |heartbeats: &[(i32, u64)], seconds| {
            let listed: Vec<_> = heartbeats
                .iter()
                .map(|(id, renewed)| (*id, Position(*renewed)))
                .collect();
            find_due(&mut seen, &listed, 0, after(seconds))
        };
        assert_eq!(find(&[(1, 5)], 0), (true, vec![]));
        assert_eq!(find(&[(0, 6), (1, 5)], 0), (false, vec![]));
        assert_eq!(find(&[(0, 6), (1, 5)], 3), (true, vec![]));
        assert_eq!(find(&[(0, 7), (1, 5)], 10), (false, vec![(1, Position(5))]));
        assert_eq!(find(&[(0, 7), (1, 8)], 30), (true, vec![(0, Position(7))]));
    }
}
