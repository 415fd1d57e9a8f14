//! A front end: puts the services together, and lists the methods that they serve.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use futures_util::FutureExt;
use milonga_client::Log;
use milonga_frontend_server::login::{LoginOptions, Logins, ServedData};
use milonga_frontend_server::request_memory::{self, RequestMemory};
use milonga_host::{BoxFuture, Host, Moment};
use milonga_objects::OpenError;
use milonga_objects::retention::RetentionTask;
use milonga_store::DEFAULT_NAMESPACE;
use milonga_store::keys::error::EtcdError;
use milonga_store::keys::keyspace::Keyspace;
use milonga_store::transaction::Transactor;
use tokio_util::sync::CancellationToken;

use super::auth::Auth;
use super::compaction::{Compactor, drop_compacted_history};
use super::config::FrontendInfo;
use super::etcd_metrics::report_gauges;
use super::health::Health;
use super::kv::Keys;
use super::leases::Leases;
use super::locks::Locks;
use super::maintenance::Maintenance;
use super::members::{MEMBER_TTL, Members};
use super::own_keyspaces::{OpenKeyspace, OwnKeyspaces};
use super::quota::Quota;
use super::replica::{Answer, PAUSE, Replica};
use super::routes::{EtcdRoutes, Methods};
use super::screening::CallContext;
use super::snapshots::Snapshots;
use super::watch::serve_watches;
use super::watch_buffer::WatchBuffer;
use crate::state::rules;
use crate::state::snapshot_file::{EtcdSnapshot, ImportError, ImportedKeys};

/// Pause between two renewals in the list of members.
const JOIN_EVERY: Duration = Duration::from_secs(MEMBER_TTL as u64 / 3);
/// The own keyspace of a user stays open from this size on: its next call would wait for its load.
const KEPT_OPEN_BYTES: u64 = 16 << 20;

/// Serves etcd's API. Clones share everything. Any number of front ends serve the same keys.
#[derive(Clone)]
pub struct Frontend {
    pub(super) replica: Arc<Replica>,
    pub(super) quota: Arc<Quota>,
    pub(super) keys: Arc<Keys>,
    pub(super) compactor: Arc<Compactor>,
    pub(super) members: Arc<Members>,
    pub(super) leases: Arc<Leases>,
    pub(super) locks: Arc<Locks>,
    pub(super) health: Arc<Health>,
    pub(super) maintenance: Arc<Maintenance>,
    pub(super) snapshots: Arc<Snapshots>,
    pub(super) logins: Arc<Logins>,
    auth: Arc<Auth>,
    /// `None` in the front end of such a keyspace.
    pub(super) own_keyspaces: Option<Arc<OwnKeyspaces>>,
    request_memory: RequestMemory,
    /// Cancelled by [`Frontend::end_waiting_calls`].
    stopping: CancellationToken,
}

/// All that the keyspaces of one port share.
#[derive(Clone)]
struct PortSettings {
    log: Log,
    info: FrontendInfo,
    logins: LoginOptions,
    request_memory: RequestMemory,
    watch_buffer: WatchBuffer,
    stopping: CancellationToken,
    /// The copy of the port's own keyspace, once that is open.
    replica: Option<Arc<Replica>>,
}

impl Frontend {
    /// Opens the keyspace `name`, and creates it if there is none. Follows it in the background
    /// until the last clone is dropped.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(log: &Log, name: &str, info: FrontendInfo) -> Result<Self, OpenError> {
        Self::open_for_port(
            log,
            name,
            info,
            LoginOptions::default(),
            request_memory::BYTES_MAX,
        )
        .await
    }

    /// Like [`Frontend::open`], with the logins of its port, and its memory for large requests.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open_for_port<'a>(
        log: &'a Log,
        name: &'a str,
        info: FrontendInfo,
        options: LoginOptions,
        request_bytes: usize,
    ) -> BoxFuture<'a, Result<Self, OpenError>> {
        Box::pin(async move {
            let host = log.host();
            let mut port = PortSettings {
                log: log.clone(),
                info,
                logins: options,
                request_memory: RequestMemory::new(request_bytes, &host.clock),
                watch_buffer: WatchBuffer::default(),
                stopping: CancellationToken::new(),
                replica: None,
            };
            let mut front = Self::open_keyspace(&port, name).await?;
            host.tasks.spawn(report_gauges(
                host.clock.clone(),
                Arc::downgrade(&front.replica),
                Arc::downgrade(&front.quota),
            ));

            port.replica = Some(Arc::clone(&front.replica));
            port.stopping = front.stopping.clone();
            let open = move |name| Self::open_for_user(port.clone(), name).boxed();
            front.own_keyspaces = Some(OwnKeyspaces::new(host, &front.logins, Box::new(open)));
            Ok(front)
        })
    }

    async fn open_keyspace(port: &PortSettings, name: &str) -> Result<Self, OpenError> {
        let PortSettings { log, info, .. } = port;
        let replica = Replica::open(log, name, info, port.watch_buffer.clone()).await?;
        let stream = replica.view().stream();
        let served = ServedData::Store(stream, name.to_owned(), DEFAULT_NAMESPACE.to_owned());
        let logins = Arc::new(Logins::new(
            replica.view().objects(),
            served,
            port.logins.clone(),
        ));
        logins.load().await?;

        let quota = Quota::new(&replica);
        let keys = Keys::new(&replica, &quota, name);
        let members = Members::new(&replica, port.replica.as_ref().unwrap_or(&replica), info);
        let leases = Leases::new(&replica, &quota, &members, keys.limits());
        let health = Health::new(&replica, &quota);
        let stopping = port.stopping.child_token();
        let front = Self {
            compactor: Compactor::new(&replica),
            locks: Locks::new(&replica, &keys, &leases, &stopping),
            maintenance: Maintenance::new(&replica, &quota, &health),
            snapshots: Snapshots::new(&replica),
            auth: Auth::new(&replica, &logins),
            logins,
            own_keyspaces: None,
            request_memory: port.request_memory.clone(),
            replica,
            quota,
            keys,
            members,
            leases,
            health,
            stopping,
        };

        let host = log.host();
        let (leases, quota) = (Arc::downgrade(&front.leases), Arc::downgrade(&front.quota));
        let checks = run_periodic_checks(host.clone(), leases, quota, port.replica.is_none());
        host.tasks.spawn_essential("periodic checks", checks);
        let dropping = drop_compacted_history(host.clone(), Arc::downgrade(&front.replica));
        host.tasks.spawn_essential("compaction", dropping);
        if let Some(age) = info.history_max {
            front.compactor.compact_at_age(age);
        }
        Ok(front)
    }

    /// Opens the own keyspace of a user. Its streams end when it is closed.
    async fn open_for_user(port: PortSettings, name: String) -> Answer<OpenKeyspace> {
        let front = Self::open_keyspace(&port, &name).await.map_err(|why| {
            EtcdError::Unavailable(format!("etcdserver: the keyspace cannot be opened: {why}"))
        })?;

        let (view, compacts) = (
            front.replica.view().clone(),
            port.info.history_max.is_some(),
        );
        let is_needed = move |keyspace: &Keyspace| {
            keyspace.has_client_leases()
                || keyspace.bytes() >= KEPT_OPEN_BYTES
                || compacts && keyspace.readable_from().max(1) < keyspace.revision()
        };
        Ok(OpenKeyspace {
            handler: front.routes(Router::new()).into_handler(),
            is_needed: Box::new(move || view.read_stale(is_needed)),
            work: Box::pin(async move {
                let _closed = front.stopping.clone().drop_guard();
                tokio::select! {
                    biased;
                    () = front.removed() => {}
                    () = front.retention().run() => {}
                }
            }),
        })
    }

    /// All methods that this front end offers, for HTTP/1.1 and HTTP/2. A listener adds an
    /// `Arc<Peer>` to each request; without one, the client counts as local, with no certificate.
    ///
    /// `others` are served beside them, to the same clients.
    pub fn routes(&self, others: Router) -> EtcdRoutes {
        self.methods().into_routes(
            others.merge(self.health.routes()),
            self.own_keyspaces.clone(),
        )
    }

    pub(super) fn methods(&self) -> Methods {
        let mut methods = Methods::new(CallContext {
            logins: Arc::clone(&self.logins),
            replica: Arc::clone(&self.replica),
            memory: self.request_memory.clone(),
            stopping: self.stopping.clone(),
        });
        self.add_methods(&mut methods);
        methods
    }

    /// One line for each method: its name in gRPC, paths for JSON, service, handler and rule.
    #[rustfmt::skip]
    fn add_methods(&self, add: &mut Methods) {
        add.unary("etcdserverpb.KV/Range", &["kv/range"], &self.keys, Keys::range, rules::range_or_step);
        add.server_stream("etcdserverpb.KV/RangeStream", &[], &self.keys, Keys::range_stream, rules::range);
        add.unary("etcdserverpb.KV/Put", &["kv/put"], &self.keys, Keys::put, rules::put);
        add.unary("etcdserverpb.KV/DeleteRange", &["kv/deleterange"], &self.keys, Keys::delete_range, rules::delete);
        add.unary("etcdserverpb.KV/Txn", &["kv/txn"], &self.keys, Keys::txn, rules::txn_or_steps);
        add.unary("etcdserverpb.KV/Compact", &["kv/compaction"], &self.compactor, Compactor::compact, rules::writing_operator);
        add.bidi_stream("etcdserverpb.Watch/Watch", &["watch"], &self.replica, serve_watches);
        add.unary("etcdserverpb.Lease/LeaseGrant", &["lease/grant"], &self.leases, Leases::grant_lease, rules::lease_holder);
        add.unary("etcdserverpb.Lease/LeaseRevoke", &["lease/revoke", "kv/lease/revoke"], &self.leases, Leases::revoke_lease, rules::lease_holder);
        add.bidi_stream("etcdserverpb.Lease/LeaseKeepAlive", &["lease/keepalive"], &self.leases, Leases::keep_leases);
        add.unary("etcdserverpb.Lease/LeaseTimeToLive", &["lease/timetolive", "kv/lease/timetolive"], &self.leases, Leases::show_lease, rules::login);
        add.unary("etcdserverpb.Lease/LeaseLeases", &["lease/leases", "kv/lease/leases"], &self.leases, Leases::list_leases, rules::login);
        add.unary("etcdserverpb.Cluster/MemberList", &["cluster/member/list"], &self.members, Members::list_members, rules::login);
        add.unary("etcdserverpb.Maintenance/Status", &["maintenance/status"], &self.maintenance, Maintenance::status, rules::login);
        add.unary("etcdserverpb.Maintenance/Alarm", &["maintenance/alarm"], &self.maintenance, Maintenance::alarms, rules::alarm);
        add.unary("etcdserverpb.Maintenance/HashKV", &["maintenance/hash", "maintenance/hashkv"], &self.maintenance, Maintenance::checksum, rules::reading_operator);
        add.unary("etcdserverpb.Maintenance/Defragment", &["maintenance/defragment"], &self.maintenance, Maintenance::defragment, rules::reading_operator);
        add.server_stream("etcdserverpb.Maintenance/Snapshot", &["maintenance/snapshot"], &self.snapshots, Snapshots::snapshot, rules::reading_operator);
        add.unary("etcdserverpb.Auth/Authenticate", &["auth/authenticate"], &self.auth, Auth::authenticate, rules::open);
        add.unary("etcdserverpb.Auth/AuthStatus", &["auth/status"], &self.auth, Auth::status, rules::open);
        add.unary("etcdserverpb.Auth/AuthEnable", &["auth/enable"], &self.auth, Auth::enable, rules::admin);
        add.unary("etcdserverpb.Auth/AuthDisable", &["auth/disable"], &self.auth, Auth::disable, rules::admin);
        add.unary("etcdserverpb.Auth/UserAdd", &["auth/user/add"], &self.auth, Auth::add_user, rules::admin);
        add.unary("etcdserverpb.Auth/UserGet", &["auth/user/get"], &self.auth, Auth::show_user, rules::own_user);
        add.unary("etcdserverpb.Auth/UserList", &["auth/user/list"], &self.auth, Auth::list_users, rules::admin);
        add.unary("etcdserverpb.Auth/UserDelete", &["auth/user/delete"], &self.auth, Auth::delete_user, rules::admin);
        add.unary("etcdserverpb.Auth/UserChangePassword", &["auth/user/changepw"], &self.auth, Auth::change_password, rules::admin);
        add.unary("etcdserverpb.Auth/UserGrantRole", &["auth/user/grant"], &self.auth, Auth::grant_role, rules::admin);
        add.unary("etcdserverpb.Auth/UserRevokeRole", &["auth/user/revoke"], &self.auth, Auth::revoke_role, rules::admin);
        add.unary("etcdserverpb.Auth/RoleAdd", &["auth/role/add"], &self.auth, Auth::add_role, rules::admin);
        add.unary("etcdserverpb.Auth/RoleGet", &["auth/role/get"], &self.auth, Auth::show_role, rules::own_role);
        add.unary("etcdserverpb.Auth/RoleList", &["auth/role/list"], &self.auth, Auth::list_roles, rules::admin);
        add.unary("etcdserverpb.Auth/RoleDelete", &["auth/role/delete"], &self.auth, Auth::delete_role, rules::admin);
        add.unary("etcdserverpb.Auth/RoleGrantPermission", &["auth/role/grant"], &self.auth, Auth::grant_permission, rules::admin);
        add.unary("etcdserverpb.Auth/RoleRevokePermission", &["auth/role/revoke"], &self.auth, Auth::revoke_permission, rules::admin);
        add.unary("grpc.health.v1.Health/Check", &[], &self.health, Health::check_health, rules::open);
        add.unary("v3lockpb.Lock/Lock", &["lock/lock"], &self.locks, Locks::lock, rules::lock);
        add.unary("v3lockpb.Lock/Unlock", &["lock/unlock"], &self.locks, Locks::unlock, rules::unlock);
        add.unary("v3electionpb.Election/Campaign", &["election/campaign"], &self.locks, Locks::campaign, rules::campaign);
        add.unary("v3electionpb.Election/Proclaim", &["election/proclaim"], &self.locks, Locks::proclaim, rules::proclaim);
        add.unary("v3electionpb.Election/Leader", &["election/leader"], &self.locks, Locks::leader, rules::leader);
        add.unary("v3electionpb.Election/Resign", &["election/resign"], &self.locks, Locks::resign, rules::resign);
        add.server_stream("v3electionpb.Election/Observe", &["election/observe"], &self.locks, Locks::observe, rules::leader);
    }

    /// The memory for its requests, which other routes on its listener should share.
    pub fn request_memory(&self) -> &RequestMemory {
        &self.request_memory
    }

    /// The runner of transactions on its copy of the keys, which other routes should share.
    pub fn transactor(&self) -> &Arc<Transactor> {
        &self.keys.steps.transactor
    }

    /// The background work that writes snapshots of this front end's copy, so that old updates give
    /// their space back and the next front end starts soon. The tasks of several take turns.
    pub fn retention(&self) -> RetentionTask {
        let task = RetentionTask::new(self.replica.view().objects()).named(self.replica.name());
        // With a limit, one large snapshot would be the last, and block all trims.
        task.only::<Keyspace>().memory(u64::MAX)
    }

    /// Waits until the keyspace is removed, or lost by a forced trim. Front ends that start later
    /// serve another one, so this one must stop.
    pub async fn removed(&self) {
        self.replica.view().removed().await;
    }

    /// Ends gRPC streams and waits for locks with `UNAVAILABLE`, also later ones, so that their
    /// clients go to another front end. Call it before a graceful shutdown: etcd's client for Go
    /// gives up a watch whose connection is closed after a `GOAWAY`.
    pub fn end_waiting_calls(&self) {
        self.stopping.cancel();
    }

    /// True if this front end has not followed the log for five seconds, like a member of etcd
    /// without a leader, or if its cluster has handed over.
    pub fn is_cut_off(&self) -> bool {
        self.replica.is_cut_off()
    }

    /// Fills the keyspace with a snapshot of etcd: keys with their history, revisions and leases.
    /// Its users become those of the cluster, unless that has others.
    /// The keyspace must be new. Until this ends, clients get an error.
    ///
    /// # Errors
    /// [`ImportError::Refused`]. Import again: that starts over.
    pub async fn import(&self, snapshot: EtcdSnapshot) -> Result<ImportedKeys, ImportError> {
        self.snapshots.import(snapshot).await
    }

    /// Raises the revision to `revision`, and compacts all below it. For a log that has lost its
    /// last records, as after a restore: clients that know their revisions then read all keys
    /// again. Returns false, and writes nothing, if that revision has been reached.
    ///
    /// # Errors
    /// The reason why the log could not be read or written. Call it again.
    pub async fn raise_revision(&self, revision: i64) -> Result<bool, String> {
        self.compactor
            .raise_revision(revision)
            .await
            .map_err(|error| error.to_string())
    }
}

/// Renews the membership, stores the flags, reports the quota and ends leases, until the services
/// are dropped. Only the keyspace of the port `has_gauge`.
async fn run_periodic_checks(
    host: Host,
    leases: Weak<Leases>,
    quota: Weak<Quota>,
    has_gauge: bool,
) {
    let mut joined: Option<Moment> = None;
    while let Some((leases, quota)) = leases.upgrade().zip(quota.upgrade()) {
        if joined.is_none_or(|at| host.clock.now().since(at) >= JOIN_EVERY) {
            joined = leases.renew_membership().await.then(|| host.clock.now());
        }
        quota.replica.store_flags().await;
        let used = quota.report_usage();
        if has_gauge {
            metrics::gauge!("milonga_etcd_quota_used_ratio").set(used);
        }
        leases.expire_leases().await;
        drop((leases, quota));
        host.clock.sleep(host.random.jittered(PAUSE)).await;
    }
}
