//! A front end: answers requests from its copy of the keyspace, and appends changes to the log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::stream::{BoxStream, StreamExt, poll_fn, unfold};
use milonga_client::{Log, Unavailable};
use milonga_host::sync::Mutex;
use milonga_host::{Host, Moment};
use milonga_objects::retention::RetentionTask;
use milonga_objects::{DecideError, Objects, OpenError, PlayError, UpdateError, View};
use milonga_wire::{Caller, Position, Refusal, Role};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tonic::Status;

use crate::protocol::error::EtcdError;
use crate::protocol::{HeaderResponse, ResponseHeader};
use crate::request_memory::RequestMemory;
use crate::service::leases::{LeaseClocks, MEMBER_TTL};
use crate::service::waiters::{KeyWaiter, KeyWaiters, wake_waiters};
use crate::state::keyspace::{
    CompactedBytes, Keyspace, KeyspaceOutcome, KeyspaceUpdate, SortedKeys, UpdateEffect,
};

/// Shortest and longest pause between two syncs with the log while there are watchers.
const WATCHED_PAUSES: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(50));
/// Pause between two syncs without watchers, and between two checks of the leases.
const PAUSE: Duration = Duration::from_millis(500);
/// Age of its copy above which a serializable read syncs first, if the log is near: about the lag
/// of a follower in etcd.
const FOLLOWER_LAG: Duration = Duration::from_millis(2);
/// Longest sync with a log that counts as near, and the timeout of such a read's sync.
const NEAR_SYNC: Duration = Duration::from_millis(20);
const NEAR_SYNC_TIMEOUT: Duration = Duration::from_millis(100);

/// Time without the log after which health checks fail, and streams end for clients that require a
/// leader.
pub(crate) const LOST_AFTER: Duration = Duration::from_secs(5);
/// Pause between two renewals in the list of members.
const JOIN_EVERY: Duration = Duration::from_secs(MEMBER_TTL as u64 / 3);
/// Automatic compactions within the time for which history is kept, as in etcd.
pub(crate) const COMPACTIONS_PER_AGE: u32 = 10;
/// Snapshots for etcd's tools that are sent at a time. Each holds a list of all versions.
pub(crate) const SNAPSHOTS_MAX: usize = 4;

pub(crate) type Answer<M> = Result<M, EtcdError>;
/// Messages to or from a client.
pub(crate) type Messages<M> = BoxStream<'static, Result<M, Status>>;

/// Ends `answers` with the error of `event`, once that has happened.
fn fail_after<P: Send + 'static>(
    answers: Messages<P>,
    event: impl Future<Output = EtcdError> + Send + 'static,
) -> Messages<P> {
    let answers = answers.take_until(Box::pin(event));
    let guarded = unfold(Some(answers), |answers| async move {
        let mut answers = answers?;
        if let Some(answer) = answers.next().await {
            return Some((answer, Some(answers)));
        }
        Some((Err(answers.take_result()?.into()), None))
    });
    guarded.boxed()
}

/// Name and addresses of a front end, as it reports them, and what it promises to its clients.
#[derive(Clone, Debug)]
pub struct FrontendInfo {
    /// Its name in the list of members.
    pub name: String,
    /// URLs under which its clients reach it. Some clients leave the address that they were given
    /// for these.
    pub client_urls: Vec<String>,
    /// Longest age of what serializable reads return: with everything that was acknowledged
    /// earlier, or an error. `None`: a few milliseconds while the log is near and answers,
    /// otherwise any age.
    pub stale_max: Option<Duration>,
    /// Age at which revisions are compacted. `None`: only clients compact.
    pub history_max: Option<Duration>,
    /// Its quota, and the size of transactions.
    pub limits: FrontendLimits,
}

/// Limits of a front end. The defaults are etcd's.
#[derive(Clone, Copy, Debug)]
pub struct FrontendLimits {
    /// Bytes of the keys and their uncompacted history above which puts and new leases are refused.
    pub quota_bytes: u64,
    /// Most conditions, and most operations of a branch, in a transaction.
    pub operations_max: usize,
}

impl Default for FrontendLimits {
    fn default() -> Self {
        Self {
            quota_bytes: 2 << 30,
            operations_max: 128,
        }
    }
}

/// Serves etcd's API. Clones share everything. Any number of front ends serve the same keys.
#[derive(Clone)]
pub struct Frontend {
    pub(crate) shared: Arc<FrontendState>,
    /// The client that is served, if its certificate is known. Otherwise everything is permitted.
    caller: Option<Arc<Caller>>,
}

pub(crate) struct FrontendState {
    pub(crate) view: View<Keyspace>,
    pub(crate) info: FrontendInfo,
    pub(crate) member_id: u64,
    pub(crate) cluster_id: u64,
    term: AtomicU64,
    /// The last sync was fast.
    is_near: AtomicBool,
    /// Duration of the last successful sync in the background.
    pub(crate) sync_time: Mutex<Duration>,
    /// Has a token for each [`KeySubscription`].
    subscriptions: TaskTracker,
    watched: Notify,
    /// Ends the task that wakes the waiters.
    _until_dropped: DropGuard,
    pub(crate) waiters: Arc<Mutex<KeyWaiters>>,
    pub(crate) leases: Mutex<LeaseClocks>,
    pub(crate) compacted_bytes: Mutex<CompactedBytes>,
    pub(crate) snapshots: Semaphore,
    request_memory: RequestMemory,
    /// Cancelled by [`Frontend::end_waiting_calls`].
    pub(crate) stopping: CancellationToken,
}

impl Frontend {
    /// Opens the keyspace `name`, and creates it if there is none. Follows it in the background
    /// until the last clone is dropped.
    ///
    /// # Errors
    /// [`OpenError`].
    pub async fn open(log: &Log, name: &str, info: FrontendInfo) -> Result<Self, OpenError> {
        let view = Objects::new(log).open::<Keyspace>(name).await?;
        view.sync().await?;
        let (caller, dropped) = (log.caller(), CancellationToken::new());
        if !caller.may_write_to(view.stream()) {
            tracing::warn!("writes will fail: the certificate is limited to other streams");
        }
        let cluster_id = hash(caller.cluster.to_string().as_bytes());
        let shared = Arc::new(FrontendState {
            cluster_id,
            member_id: member_id(cluster_id, &info.client_urls),
            term: AtomicU64::new(log.layout().await.map_or(0, |known| known.layout.term.0)),
            is_near: AtomicBool::new(false),
            sync_time: Mutex::default(),
            subscriptions: TaskTracker::new(),
            watched: Notify::new(),
            _until_dropped: dropped.clone().drop_guard(),
            waiters: Arc::default(),
            leases: Mutex::default(),
            compacted_bytes: Mutex::default(),
            snapshots: Semaphore::new(SNAPSHOTS_MAX),
            request_memory: RequestMemory::new(&log.host().clock),
            stopping: CancellationToken::new(),
            view,
            info,
        });
        let (follower, host) = (Arc::downgrade(&shared), log.host().clone());
        log.host().tasks.spawn(async move {
            let mut pause = PAUSE;
            while let Some(shared) = follower.upgrade() {
                pause = Self::own(shared).follow(pause).await;
                let Some(shared) = follower.upgrade() else {
                    return;
                };
                let watched = async move { shared.watched.notified().await };
                let _ = host.clock.within(pause, watched).await;
            }
        });
        let waking = wake_waiters(shared.view.clone(), Arc::clone(&shared.waiters));
        log.host().tasks.spawn(async move {
            dropped.run_until_cancelled(waking).await;
        });
        let (expiry, host) = (Arc::downgrade(&shared), log.host().clone());
        log.host().tasks.spawn(async move {
            let (mut joined, mut is_nearly_full) = (None, false);
            while let Some(shared) = expiry.upgrade() {
                let front = Self::own(shared);
                let is_due = |at: Moment| host.clock.now().since(at) >= JOIN_EVERY;
                if joined.is_none_or(is_due) {
                    joined = front.join().await.then(|| host.clock.now());
                }
                front.watch_quota(&mut is_nearly_full).await;
                front.expire_leases().await;
                drop(front);
                host.clock.sleep(host.random.jittered(PAUSE)).await;
            }
        });
        if let Some(age) = shared.info.history_max {
            let (compactor, host) = (Arc::downgrade(&shared), log.host().clone());
            log.host().tasks.spawn(async move {
                let mut revisions = VecDeque::new();
                while let Some(shared) = compactor.upgrade() {
                    Self::own(shared).compact_oldest(&mut revisions).await;
                    host.clock.sleep(age / COMPACTIONS_PER_AGE).await;
                }
            });
        }
        Ok(Self::own(shared))
    }

    /// The front end as its own client.
    fn own(shared: Arc<FrontendState>) -> Self {
        let caller = None;
        Self { shared, caller }
    }

    /// The front end for a client with this certificate.
    pub(crate) fn called_by(&self, caller: Option<&Arc<Caller>>) -> Self {
        Self {
            shared: self.shared.clone(),
            caller: caller.cloned(),
        }
    }

    /// The memory for its requests, which other routes on its listener should share.
    pub fn request_memory(&self) -> &RequestMemory {
        &self.shared.request_memory
    }

    pub(crate) fn host(&self) -> &Host {
        self.shared.view.log().host()
    }

    fn may_write(&self) -> bool {
        let stream = self.shared.view.stream();
        let caller = self.caller.as_deref();
        caller.is_none_or(|caller| caller.may(Role::Writer) && caller.may_write_to(stream))
    }

    /// The background work that writes snapshots of the keyspace `name`, so that the log can be
    /// trimmed and the next front end starts soon. It has its own copy of the keys, and is busy for
    /// seconds if they are many: run it on another thread, with a client of its own.
    pub fn retention(log: &Log, name: &str) -> RetentionTask {
        let task = RetentionTask::new(&Objects::new(log)).named(name);
        // With a limit, one large snapshot would be the last, and block all trims.
        task.only::<Keyspace>().memory(u64::MAX)
    }

    /// Makes the type of keyspaces known to `objects`, for snapshots without a front end.
    pub fn register(objects: &Objects) {
        objects.register::<Keyspace>();
    }

    /// Waits until the keyspace is removed, or lost by a forced trim. Front ends that start later
    /// serve another one, so this one must stop.
    pub async fn removed(&self) {
        self.shared.view.removed().await;
    }

    /// Replays what others appended. Returns the next pause.
    async fn follow(&self, pause: Duration) -> Duration {
        let shared = &self.shared;
        let log = shared.view.log();
        if let Ok(decided) = log.layout().await {
            shared.term.store(decided.layout.term.0, Ordering::Relaxed);
        }
        let before = shared.view.read_stale(Keyspace::revision);
        let synced = shared.view.sync().await;
        let took = shared.view.objects().age().unwrap_or_default();
        let is_near = synced.is_ok() && took <= NEAR_SYNC;
        shared.is_near.store(is_near, Ordering::Relaxed);
        if let Err(error) = synced {
            tracing::debug!(%error, "the keyspace cannot be followed");
            return PAUSE;
        }
        *shared.sync_time.lock() = took;
        if shared.subscriptions.is_empty() {
            // Reads of a copy with a longest age need not wait for a newer one: the next sync takes
            // as long as this one.
            let due = |age: Duration| (age / 2).saturating_sub(took).max(WATCHED_PAUSES.0);
            PAUSE.min(shared.info.stale_max.map_or(PAUSE, due))
        } else if shared.view.read_stale(Keyspace::revision) > before {
            WATCHED_PAUSES.0
        } else {
            (pause * 2).clamp(WATCHED_PAUSES.0, WATCHED_PAUSES.1)
        }
    }

    /// Answers with what a task sends, and with the error that it ends with.
    pub(crate) fn answer_from<P: Send + 'static, F>(
        &self,
        waiting_max: usize,
        task: impl FnOnce(mpsc::Sender<Result<P, Status>>) -> F,
    ) -> Messages<P>
    where
        F: Future<Output = Result<(), Status>> + Send + 'static,
    {
        let (to, mut answers) = mpsc::channel(waiting_max);
        let task = task(to.clone());
        self.host().tasks.spawn(async move {
            if let Err(status) = task.await {
                // The client may have gone.
                let _ = to.send(Err(status)).await;
            }
        });
        poll_fn(move |cx| answers.poll_recv(cx)).boxed()
    }

    /// True if this front end has not followed the log for five seconds, like a member of etcd
    /// without a leader, or if its cluster has handed over.
    pub fn is_cut_off(&self) -> bool {
        let view = &self.shared.view;
        let age = view.objects().age();
        age.is_none_or(|age| age >= LOST_AFTER)
            || view.read_local(|_| ()).is_err()
            || view.log().check_current().is_err()
    }

    /// Ends `answers` with an error once this front end has lost the log, so that the client goes
    /// to another one.
    pub(crate) fn while_synced<P: Send + 'static>(self, answers: Messages<P>) -> Messages<P> {
        let lost = async move {
            let clock = self.host().clock.clone();
            while !self.is_cut_off() {
                clock.sleep(PAUSE).await;
            }
            EtcdError::LogLost
        };
        fail_after(answers, lost)
    }

    /// Ends `answers` with an error once the cluster has handed over. Unlike an outage, this ends
    /// the streams of all clients: a silent watch would claim that nothing changes.
    pub(crate) fn until_handed_over<P: Send + 'static>(self, answers: Messages<P>) -> Messages<P> {
        fail_after(answers, async move { self.handed_over().await })
    }

    /// Waits until the cluster has handed over to its mirror, and returns the error for clients.
    pub(crate) async fn handed_over(&self) -> EtcdError {
        unavailable(&self.shared.view.log().handed_over().await.into())
    }

    /// Ends gRPC streams and waits for locks with `UNAVAILABLE`, also later ones, so that their
    /// clients go to another front end. Call it before a graceful shutdown: etcd's client for Go
    /// gives up a watch whose connection is closed after a `GOAWAY`.
    pub fn end_waiting_calls(&self) {
        self.shared.stopping.cancel();
    }

    pub(crate) fn until_stopping<P: Send + 'static>(&self, answers: Messages<P>) -> Messages<P> {
        // Streams that shared a token would share its lock.
        let stopping = self.shared.stopping.child_token().cancelled_owned();
        fail_after(answers, stopping.map(|()| EtcdError::Stopping))
    }

    pub(crate) fn subscribe(&self) -> KeySubscription {
        let subscription = KeySubscription {
            front: self.clone(),
            _token: self.shared.subscriptions.token(),
        };
        self.shared.watched.notify_one();
        subscription
    }

    pub(crate) fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.shared.cluster_id,
            member_id: self.shared.member_id,
            revision,
            // Terms of the log count from 0, and clients take 0 for unknown.
            raft_term: self.shared.term.load(Ordering::Relaxed) + 1,
        }
    }

    /// The answer of a method that says only that it is done.
    pub(crate) fn done(&self, revision: i64) -> HeaderResponse {
        let header = Some(self.header(revision));
        HeaderResponse { header }
    }

    /// Reads the keyspace with everything acknowledged before this call.
    pub(crate) async fn read<T>(&self, read: impl FnOnce(&Keyspace) -> T) -> Result<T, EtcdError> {
        let read = self.shared.view.read(read).await;
        read.map_err(|error| unavailable(&error))
    }

    /// Reads the keyspace as this front end has it, without a request unless it is too old.
    pub(crate) async fn read_copy<T>(
        &self,
        read: impl FnOnce(&Keyspace) -> T,
    ) -> Result<T, EtcdError> {
        let (view, is_near) = (&self.shared.view, &self.shared.is_near);
        if let Some(age) = self.shared.info.stale_max {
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

    /// Appends an update. Returns the revision after it, and its answer.
    pub(crate) async fn update(
        &self,
        update: &KeyspaceUpdate,
    ) -> Result<(i64, UpdateEffect), EtcdError> {
        if !self.may_write() {
            return Err(EtcdError::PermissionDenied);
        }
        let mut applied = self.shared.view.update(update).await;
        if let Err(DecideError::Update(UpdateError::TooLarge { .. })) = applied {
            applied = Box::pin(self.update_in_halves(update)).await;
        }
        let (_, done) = applied.map_err(outcome)?;
        if self.shared.view.is_removed() {
            let why = "etcdserver: the keyspace was removed";
            return Err(EtcdError::Unavailable(why.to_owned()));
        }
        Ok((done.revision, done.result?))
    }

    /// Appends an update as two records: etcd takes larger requests than a record holds.
    async fn update_in_halves(
        &self,
        update: &KeyspaceUpdate,
    ) -> Result<(Position, KeyspaceOutcome), DecideError> {
        let view = &self.shared.view;
        let [first, second] = update.halves(self.host().random.next());
        let records = [view.record(&first)?, view.record(&second)?];
        let mut applied = view.update_batch(&records).await;
        applied.pop().expect("each record has an outcome")
    }
}

/// The source of a task's waiters. While one exists, the front end follows the log closely.
pub(crate) struct KeySubscription {
    front: Frontend,
    _token: TaskTrackerToken,
}

impl KeySubscription {
    /// A waiter for wanted changes after `revision`.
    pub(crate) fn wait_after(
        &self,
        revision: i64,
        is_wanted: impl Fn(&SortedKeys<'_>) -> bool + Send + Sync + 'static,
    ) -> Arc<KeyWaiter> {
        let shared = &self.front.shared;
        let mut waiters = shared.waiters.lock();
        let add = |keyspace: &Keyspace| waiters.add(keyspace, revision, is_wanted);
        shared.view.read_stale(add)
    }
}

fn unavailable(error: &PlayError) -> EtcdError {
    EtcdError::Unavailable(format!("etcdserver: no answer from the log: {error}"))
}

fn outcome(error: DecideError) -> EtcdError {
    match error {
        DecideError::Update(UpdateError::TooLarge { .. } | UpdateError::TooMany { .. }) => {
            EtcdError::RequestTooLarge
        }
        DecideError::Update(UpdateError::NotAppended(Unavailable::Refused(
            _,
            Refusal::WrongRole { .. },
        ))) => EtcdError::PermissionDenied,
        DecideError::Update(UpdateError::NotAppended(why)) => {
            EtcdError::Unavailable(format!("etcdserver: not written: {why}"))
        }
        DecideError::Update(UpdateError::Unknown { .. }) | DecideError::Undecided { .. } => {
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
