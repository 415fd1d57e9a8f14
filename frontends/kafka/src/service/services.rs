//! Builds the services of a front end, and runs their background work.

use std::sync::Arc;
use std::time::Duration;

use milonga_client::Log;
use milonga_frontend_server::login::{Logins, ServedData};
use milonga_host::pause_while_quiet;
use milonga_host::sync::Mutex;
use milonga_objects::limits::{Limit, LivePool};
use milonga_objects::{Objects, OpenError};
use milonga_store::DEFAULT_KEYSPACE;
use milonga_store::limits::StoreLimits;
use milonga_store::namespace::Namespace;
use milonga_store::topics::namespace_admin;

use crate::service::cleaner::Cleaner;
use crate::service::feeds::Feeds;
use crate::service::groups::Groups;
use crate::service::log_follower::{LogFollower, QUIET_PAUSE};
use crate::service::membership::{Membership, StartError};
use crate::service::options::{FrontendOptions, SaslOptions};
use crate::service::partitions::Partitions;
use crate::service::response_budget::ResponseBudget;
use crate::service::shares::Shares;
use crate::service::snapshots::Snapshots;
use crate::service::topics::Topics;
use crate::service::transactions::Transactions;
use crate::service::user_quotas::UserQuotas;
use crate::state::fetch_sessions::FetchSessions;
use crate::state::stalled_reads::StalledReads;

/// Pause between two rounds of frequent background work.
const PAUSE: Duration = Duration::from_millis(500);
/// Interval of checks for due snapshots.
const SNAPSHOT_CHECK: Duration = Duration::from_millis(200);
/// Interval at which the partitions of other front ends are closed.
const CLOSING: Duration = Duration::from_secs(5);
/// Interval of retention and compaction.
const CLEANUP: Duration = Duration::from_secs(15);
/// This fraction of the cache is for the values of maps with change feeds.
const VALUE_CACHE_DIVISOR: u64 = 16;

/// All that the connections of a front end share.
pub(crate) struct Services {
    pub(crate) namespace: Arc<Namespace>,
    pub(crate) follower: Arc<LogFollower>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) partitions: Arc<Partitions>,
    pub(crate) groups: Arc<Groups>,
    pub(crate) shares: Arc<Shares>,
    pub(crate) transactions: Arc<Transactions>,
    pub(crate) feeds: Arc<Feeds>,
    pub(crate) topics: Topics,
    pub(crate) cleaner: Cleaner,
    snapshots: Snapshots,
    pub(crate) limits: StoreLimits,
    pub(crate) request_memory: LivePool,
    pub(crate) response_budget: ResponseBudget,
    pub(crate) fetch_sessions: Mutex<FetchSessions>,
    pub(crate) stalled_reads: Mutex<StalledReads>,
    pub(crate) user_quotas: UserQuotas,
    pub(crate) logins: Logins,
    pub(crate) sasl: SaslOptions,
}

impl Services {
    /// Joins the namespace. The background work runs until the result is dropped.
    pub(crate) async fn start(
        log: &Log,
        options: FrontendOptions,
    ) -> Result<Arc<Self>, StartError> {
        let objects = Objects::new(log);
        let value_bytes = options.cache_bytes / VALUE_CACHE_DIVISOR;
        let maps = Objects::new(log);
        maps.hold(value_bytes);
        namespace_admin::register(&maps);
        namespace_admin::register(&objects);
        let namespace = Arc::new(Namespace::open(&objects, options.name).await?);
        let logins = Logins::new(
            &objects,
            ServedData::Topics(namespace.name.clone()),
            options.logins,
        );
        logins.load().await.map_err(OpenError::from)?;

        let address = options.listener.address.clone();
        let follower = Arc::new(LogFollower::new(namespace.clone(), address));
        let listeners = (options.listener, options.named_listeners);
        let membership =
            Arc::new(Membership::join(namespace.clone(), follower.clone(), listeners).await?);
        let partitions = Arc::new(Partitions::new(
            namespace.clone(),
            membership.clone(),
            options.cache_bytes - value_bytes,
        ));
        let groups = Arc::new(Groups::new(namespace.clone(), membership.clone()));
        let transactions = Arc::new(Transactions::new(
            namespace.clone(),
            follower.clone(),
            membership.clone(),
            partitions.clone(),
            groups.clone(),
        ));
        let feeds = Arc::new(Feeds::new(
            namespace.clone(),
            membership.clone(),
            partitions.clone(),
            maps,
        ));
        let shares = Arc::new(Shares::new(
            namespace.clone(),
            membership.clone(),
            partitions.clone(),
        ));
        let topics = Topics::new(namespace.clone(), feeds.clone(), options.settings);
        topics.store_flags().await;
        let cleaner = Cleaner::new(
            namespace.clone(),
            membership.clone(),
            partitions.clone(),
            transactions.clone(),
            feeds.clone(),
            shares.clone(),
        );
        // Otherwise the first round would take all earlier time for a pause, and keep old records.
        if namespace.read_stale(|catalog| catalog.times.newest_ms().is_none()) {
            cleaner.mark_time().await;
        }

        let services = Arc::new(Self {
            snapshots: Snapshots::new(namespace.clone(), partitions.clone()),
            limits: StoreLimits::new(&objects, DEFAULT_KEYSPACE, &namespace.name),
            request_memory: LivePool::new(Limit::RequestMemory, options.response_bytes as u64),
            namespace,
            follower,
            membership,
            partitions,
            groups,
            shares,
            transactions,
            feeds,
            topics,
            cleaner,
            response_budget: ResponseBudget::new(options.response_bytes),
            fetch_sessions: Mutex::default(),
            stalled_reads: Mutex::default(),
            user_quotas: UserQuotas::new(options.client_bytes_per_second, &log.host().clock),
            logins,
            sasl: options.sasl,
        });
        services.start_background_work();
        Ok(services)
    }

    fn start_background_work(self: &Arc<Self>) {
        self.follower.start();
        self.repeat(PAUSE, |services| async move {
            services.membership.adopt_after_promotion().await;
            services.membership.check_heartbeats().await;
        });
        self.repeat(PAUSE, |services| async move {
            services.groups.maintain().await;
            services.transactions.abort_timed_out().await;
            services.feeds.update();
            services.topics.store_flags().await;
        });
        self.repeat_while_used(PAUSE, QUIET_PAUSE, |services| async move {
            services.namespace.reload_transactions().await;
        });
        self.repeat_while_used(SNAPSHOT_CHECK, QUIET_PAUSE, |services| async move {
            services.snapshots.write_due().await;
        });
        self.repeat_while_used(PAUSE, QUIET_PAUSE, |services| async move {
            services.shares.maintain().await;
        });
        self.repeat(CLOSING, |services| async move {
            services.partitions.close_unused();
        });
        self.repeat(CLEANUP, |services| async move {
            services.cleaner.expire().await;
        });
        self.repeat(CLEANUP, |services| async move {
            services.cleaner.compact().await;
        });
    }

    /// Repeats background work until the services are dropped.
    fn repeat<F>(self: &Arc<Self>, pause: Duration, work: fn(Arc<Self>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.repeat_while_used(pause, Duration::ZERO, work);
    }

    /// Like [`Services::repeat`], but with pauses of up to `longest` while no request arrives.
    fn repeat_while_used<F>(
        self: &Arc<Self>,
        pause: Duration,
        longest: Duration,
        work: fn(Arc<Self>) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        let weak = Arc::downgrade(self);
        let mut requests = self.follower.watch_requests();
        let host = self.namespace.log().host().clone();
        self.namespace
            .log()
            .host()
            .tasks
            .spawn_essential("periodic work", async move {
                loop {
                    let shortest = host.random.jittered(pause);
                    pause_while_quiet(&host.clock, &mut requests, shortest, longest).await;
                    let Some(services) = weak.upgrade() else {
                        return;
                    };
                    work(services).await;
                }
            });
    }
}
