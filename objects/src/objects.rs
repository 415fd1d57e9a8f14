//! The objects loaded by a process: one replay, shared by all readers.
//!
//! Concurrent reads share a round: one query for the end, one replay. A read that arrives during a
//! round joins the next one, since its end must be confirmed after it arrived (O4, H43).
//!
//! A newly opened object catches up from its newest snapshot, while the others go on.
//!
//! - O10 When a round, a load or an own update ends, the waiters of each object that it changed are
//!   woken; if it is cancelled, when the next one ends. Unchanged objects are not visited.
//! - O11 A named object without a snapshot is replayed from its creation on. Below that, a stream
//!   whose past the sequencer does not know may seem to have trimmed records.
//! - O13 A caller's future that is not polled blocks no other: only tasks wait for locks or hold
//!   them.
//! - REMOVED-1 An object that was opened by name stops once the directory does not list it. So it
//!   never reads as empty, although the units forget its stream.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use milonga_client::{End, Log, PassedWrite, Subscription, Unavailable};
use milonga_host::sync::{Mutex, MutexGuard};
use milonga_host::{BoxFuture, Moment, run_unpaused};
use milonga_wire::{Backpointers, Position, SpaceClass, Span, StreamId, StreamLink};
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::Object;
use crate::codec::ObjectId;
use crate::error::{AtError, PlayError};
use crate::full_disk::TableLimit;
use crate::metrics::TransactionMetrics;
use crate::replay::any_object::{AnyObject, ObjectKind, TypedObject};
use crate::replay::followers::Followers;
use crate::replay::player::{ObjectRegistry, OwnRecords, Player};
use crate::replay::state::{DirectoryLookup, ReplayState};
use crate::replay::view_table::ViewTable;

/// A transaction may begin without a sync if the last one is at most this old. Records are rarely
/// trimmed so soon; this process could not replay trimmed records that it has missed.
const SYNC_AGE_MAX: Duration = Duration::from_secs(1);
/// Number of transactions that begin with a sync after an unsynced one had a conflict.
const SYNCED_AFTER_CONFLICT: u32 = 20;
/// A process that only appends looks for removals once in this time, and waits for that at most as
/// long as the timeout.
const REMOVAL_CHECK_PAUSE: Duration = Duration::from_secs(5);
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// An object that was loaded to decide transactions is unloaded after one period without any.
const CHECKED_PERIOD: Duration = Duration::from_secs(30);

/// The replicated objects of a process. Clones share them.
///
/// All loaded objects are replayed together, so a transaction sees them all as of one position.
#[derive(Clone)]
pub struct Objects {
    shared: Arc<LoadedObjects>,
}

/// Weak reference to [`Objects`].
pub(crate) struct WeakObjects(Weak<LoadedObjects>);

impl WeakObjects {
    pub(crate) fn upgrade(&self) -> Option<Objects> {
        let shared = self.0.upgrade()?;
        Some(Objects { shared })
    }
}

struct LoadedObjects {
    log: Log,
    /// The same client with at least [`SpaceClass::Essential`], and with [`SpaceClass::Reserve`].
    essential: Log,
    reserve: Log,
    directory: ObjectId,
    created: DirectoryLookup,
    directory_generation: fn(&ReplayState) -> Arc<()>,
    registry: Arc<ObjectRegistry>,
    replay_state: Arc<Mutex<ReplayState>>,
    round_ended: Notify,
    /// Locked while records are applied.
    player: tokio::sync::Mutex<Player>,
    /// Has the streams of the player.
    subscription: Arc<Subscription>,
    followers: Arc<Followers>,
    rounds: Mutex<ReplayRounds>,
    publishing: Mutex<PublishProgress>,
    /// Starts background work for the objects of the streams that have changed.
    on_change: fn(&Objects, &BTreeSet<StreamId>),
    /// Locked while new objects catch up.
    loading: Arc<tokio::sync::Mutex<()>>,
    /// Lock order: before `replay_state`.
    views: Mutex<ViewTable>,
    /// State that the built-in types share within a process. The runtime only holds it.
    type_state: Box<dyn Any + Send + Sync>,
    /// Never locked together with others.
    losses: Mutex<KnownLosses>,
    table_limit: TableLimit,
    metrics: TransactionMetrics,
}

/// The declared losses that the loaded objects reflect (O12).
#[derive(Default)]
pub(crate) struct KnownLosses {
    /// `None` before the first object is loaded.
    pub(crate) lost: Option<Vec<Span>>,
    /// Cancelled once the objects are loaded again, if that is in progress.
    pub(crate) reloaded: Option<CancellationToken>,
    /// Parts of snapshots that a trim has found to be junk. Restored and mirrored logs have those
    /// without a declared loss.
    pub(crate) snapshot_parts: Vec<Position>,
}

/// The background work of a process on outcomes.
#[derive(Default)]
pub(crate) struct PublishProgress {
    /// A task that publishes missing decisions is running.
    pub(crate) is_publishing: bool,
    /// Own commits that wait to be published, with their streams; `None` if no task does that.
    pub(crate) own_commits: Option<Vec<(Position, Vec<StreamId>)>>,
    /// Set while those are due, and wait for the append of another transaction.
    pub(crate) next_append: Option<oneshot::Sender<()>>,
}

/// Progress of the rounds.
#[derive(Default)]
struct ReplayRounds {
    /// The task that runs rounds. Their waiters keep it alive.
    task: Weak<DropGuard>,
    /// Highest number of a round that a caller has waited for.
    wanted: u64,
    /// Number of the last round that began.
    began: u64,
    /// Number of the last finished round, and its result.
    ended: u64,
    result: Option<Result<End, PlayError>>,
    /// Start of the last round without an error.
    confirmed: Option<Moment>,
    /// Start of the last check for removals.
    removals_checked: Option<Moment>,
    /// Number of transactions that must begin with a sync.
    syncs_due: u32,
    /// Own updates of several records. Each token is cancelled once its update is applied.
    large_updates: Vec<CancellationToken>,
    /// The positions of the last shared batch, and a token that is cancelled once it is applied.
    shared_batch: Option<(Span, CancellationToken)>,
}

impl ReplayRounds {
    /// Returns the number of the next round.
    fn begin(&mut self) -> u64 {
        self.began += 1;
        self.began
    }

    /// Notes the result of a round that began at `start`. Returns true if another one is wanted.
    fn end(&mut self, number: u64, start: Moment, result: Result<End, PlayError>) -> bool {
        if number > self.ended {
            self.confirmed = result.is_ok().then_some(start).or(self.confirmed);
            (self.ended, self.result) = (number, Some(result));
        }
        let is_wanted = self.wanted > self.ended;
        if !is_wanted {
            self.task = Weak::new();
        }
        is_wanted
    }

    /// Returns true for one caller, if neither a round nor such a check has begun recently.
    fn begin_removal_check(&mut self, now: Moment) -> bool {
        let last = self.confirmed.max(self.removals_checked);
        let is_due = last.is_some_and(|last| now.since(last) >= REMOVAL_CHECK_PAUSE);
        if is_due {
            self.removals_checked = Some(now);
        }
        is_due
    }

    /// Result of the last round, unless it began before round `number`.
    fn result_since(&self, number: u64) -> Option<Result<End, PlayError>> {
        let result = self.result.as_ref();
        result.filter(|_| self.ended >= number).cloned()
    }
}

impl Objects {
    /// Creates the runtime for objects of these kinds. `on_change` runs after each replay that
    /// changed an object. `created` looks up a stream in the loaded directory.
    pub(crate) fn with_kinds(
        log: &Log,
        known: impl IntoIterator<Item = ObjectKind>,
        on_change: fn(&Self, &BTreeSet<StreamId>),
        directory: ObjectId,
        created: DirectoryLookup,
        directory_generation: fn(&ReplayState) -> Arc<()>,
        type_state: Box<dyn Any + Send + Sync>,
    ) -> Self {
        // TIER-8.
        let log = &log.with_archive_reads(false);
        let kinds = known.into_iter().map(|kind| (kind.name, kind)).collect();
        let replay_state = Arc::new(Mutex::new(ReplayState::new(Some(log.session()))));
        replay_state.lock().directory = Some((directory.clone(), created));
        let loaded = Arc::clone(&replay_state);
        let registry = Arc::new(ObjectRegistry {
            kinds: Mutex::new(kinds),
            created: Box::new(move |stream| created(&loaded.lock(), stream)),
        });
        let mut player = Player::new(log, &registry, Some(log.session()));
        player.replay_state = Arc::clone(&replay_state);

        let shared = LoadedObjects {
            log: log.clone(),
            essential: log.with_space(log.space().max(SpaceClass::Essential)),
            reserve: log.with_space(SpaceClass::Reserve),
            directory,
            created,
            directory_generation,
            registry,
            replay_state,
            round_ended: Notify::new(),
            subscription: player.playback.subscribe(),
            followers: Arc::default(),
            player: tokio::sync::Mutex::new(player),
            rounds: Mutex::default(),
            publishing: Mutex::default(),
            on_change,
            loading: Arc::default(),
            views: Mutex::default(),
            type_state,
            losses: Mutex::default(),
            table_limit: TableLimit::default(),
            metrics: TransactionMetrics::new(),
        };
        Self {
            shared: Arc::new(shared),
        }
    }

    pub(crate) fn metrics(&self) -> &TransactionMetrics {
        &self.shared.metrics
    }

    /// The log client in use. It does not [read the archive](Log::with_archive_reads), so that no
    /// replay depends on that.
    pub fn log(&self) -> &Log {
        &self.shared.log
    }

    /// The log client for records that may use at least the space of `class`.
    pub(crate) fn log_for(&self, class: SpaceClass) -> &Log {
        match class {
            SpaceClass::Bulk => &self.shared.log,
            SpaceClass::Essential => &self.shared.essential,
            SpaceClass::Reserve => &self.shared.reserve,
        }
    }

    pub(crate) fn registry(&self) -> &Arc<ObjectRegistry> {
        &self.shared.registry
    }

    pub(crate) fn losses(&self) -> MutexGuard<'_, KnownLosses> {
        self.shared.losses.lock()
    }

    pub(crate) fn publishing(&self) -> MutexGuard<'_, PublishProgress> {
        self.shared.publishing.lock()
    }

    pub(crate) fn table_limit(&self) -> &TableLimit {
        &self.shared.table_limit
    }

    pub(crate) fn type_state(&self) -> &dyn Any {
        &*self.shared.type_state
    }

    /// Keeps `object`, which must have a view, loaded for the lifetime of the runtime.
    pub(crate) fn keep_loaded(&self, object: &ObjectId) {
        self.shared.views.lock().keep(object);
    }

    /// Replays all loaded objects up to an end that is confirmed after this call. Everything
    /// acknowledged before the call is applied then (O4).
    ///
    /// # Errors
    /// [`PlayError`]: objects keep their positions, at most up to the failure. An object that
    /// stopped at a record of its own stream is not an error here; reads of it return that.
    pub async fn sync(&self) -> Result<End, PlayError> {
        let end = self.sync_acknowledged().await?;
        self.await_passed(None, end.counter).await?;
        Ok(end)
    }

    /// Like [`Objects::sync`], but objects may lack own writes in progress (LAG-1).
    pub(crate) async fn sync_acknowledged(&self) -> Result<End, PlayError> {
        self.catch_up(None).await?;
        let end = self.round().await?;
        self.catch_up_directory().await?;
        Ok(end)
    }

    /// Like [`Objects::sync`], for one object and all that have caught up.
    pub(crate) async fn sync_for(&self, object: &ObjectId) -> Result<End, PlayError> {
        self.catch_up(Some(object)).await?;
        let end = self.round().await?;
        self.catch_up_directory().await?;
        self.await_passed(Some(object.stream), end.counter).await?;
        Ok(end)
    }

    /// Applies the writes below `end` that replay has passed: that of a stream, or all (LAG-3).
    pub(crate) async fn await_passed(
        &self,
        stream: Option<StreamId>,
        end: Position,
    ) -> Result<(), PlayError> {
        let is_due = |it: &PassedWrite| {
            stream.is_none_or(|stream| stream == it.stream()) && it.span().start < end
        };
        let due = self.replay_state().passed.select(is_due);
        if due.is_empty() {
            return Ok(());
        }

        let objects = self.clone();
        run_unpaused(Box::pin(async move {
            // Under the lock, this wait would hold up all other objects.
            join_all(due.iter().map(|it| it.wait(objects.log()))).await;

            let spans: BTreeSet<_> = due.iter().map(|it| (it.term(), it.span())).collect();
            let is_due = |it: &PassedWrite| spans.contains(&(it.term(), it.span()));
            let applied = async {
                objects
                    .shared
                    .player
                    .lock()
                    .await
                    .catch_up_passed(is_due)
                    .await
            };
            objects.announce_after(applied).await
        }))
        .await
    }

    /// REMOVED-1: a copy of the directory that a trim has overtaken has missed removals.
    async fn catch_up_directory(&self) -> Result<(), PlayError> {
        self.catch_up(Some(&self.shared.directory)).await
    }

    /// Keeps a process that never reads from appending to a removed object forever. Most calls send
    /// no request, and nothing is replayed unless the directory has changed.
    pub(crate) async fn notice_removals(&self) {
        let clock = &self.log().host().clock;
        let now = clock.now();
        let is_due = self.shared.rounds.lock().begin_removal_check(now);
        if is_due && !self.replay_state().named.is_empty() {
            // After a failure, a later call tries again.
            let _ =
                Box::pin(clock.within(REMOVAL_CHECK_TIMEOUT, self.sync_changed_directory())).await;
        }
    }

    async fn sync_changed_directory(&self) -> Result<(), PlayError> {
        let directory = &self.shared.directory;
        let end = self.log().end_of(&[directory.stream]).await?;
        let applied = self.replay_state().applied;
        let is_applied = |link: &StreamLink| match &link.backpointers {
            Backpointers::Known(last) => last.iter().all(|it| Some(*it) <= applied),
            Backpointers::Unknown => false,
        };
        if !end.streams.iter().all(is_applied) {
            self.sync_for(directory).await?;
        }
        Ok(())
    }

    /// Time since the last successful sync began; `None` before the first. Everything that was
    /// acknowledged earlier is applied to the loaded objects (O4).
    pub fn age(&self) -> Option<Duration> {
        let confirmed = self.shared.rounds.lock().confirmed?;
        Some(self.log().host().clock.now().since(confirmed))
    }

    /// Checks whether the next transaction may begin with the local state. Its checks then decide
    /// whether that was the newest.
    pub(crate) fn may_skip_sync(&self) -> bool {
        let is_fresh = self.age().is_some_and(|age| age <= SYNC_AGE_MAX);
        let mut rounds = self.shared.rounds.lock();
        let may_skip = rounds.syncs_due == 0;
        rounds.syncs_due = rounds.syncs_due.saturating_sub(1);
        is_fresh && may_skip
    }

    /// Notes that a transaction that began without a sync had a conflict.
    pub(crate) fn note_conflict(&self) {
        self.shared.rounds.lock().syncs_due = SYNCED_AFTER_CONFLICT;
    }

    /// Waits for the first round that begins after this call.
    pub(crate) async fn round(&self) -> Result<End, PlayError> {
        let (mine, _task) = {
            let mut rounds = self.shared.rounds.lock();
            let task = rounds.task.upgrade().unwrap_or_else(|| self.start_rounds());
            rounds.task = Arc::downgrade(&task);
            rounds.wanted = rounds.began + 1;
            (rounds.wanted, task)
        };

        loop {
            let ended = self.shared.round_ended.notified();
            if let Some(result) = self.shared.rounds.lock().result_since(mine) {
                return result;
            }
            ended.await;
        }
    }

    /// Starts a task for rounds, which ends when the result is dropped.
    fn start_rounds(&self) -> Arc<DropGuard> {
        let unwanted = CancellationToken::new();
        let rounds = self.clone().run_rounds();
        let task = Arc::new(unwanted.clone().drop_guard());
        self.log().host().tasks.spawn(async move {
            unwanted.run_until_cancelled(rounds).await;
        });
        task
    }

    /// Runs rounds while any is wanted. A task that was just cancelled may still run beside the
    /// next one.
    fn run_rounds(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let shared = &self.shared;
            let mut is_wanted = true;
            while is_wanted {
                // Readers served by the last round may read again. Let them join this round.
                tokio::task::yield_now().await;
                let number = shared.rounds.lock().begin();
                let start = self.log().host().clock.now();
                let result = self.announce_after(self.play_round()).await;
                is_wanted = shared.rounds.lock().end(number, start, result);
                shared.round_ended.notify_waiters();
            }
        })
    }

    /// Notes that this process appends an update of several records, until the result is dropped.
    /// Replay waits for that, or it would read them back in search of the last one.
    pub(crate) fn begin_large_update(&self) -> DropGuard {
        let applied = CancellationToken::new();
        let updates = &mut self.shared.rounds.lock().large_updates;
        updates.retain(|it| !it.is_cancelled());
        updates.push(applied.clone());
        applied.drop_guard()
    }

    async fn wait_for_large_updates(&self) {
        let updates = {
            let updates = &mut self.shared.rounds.lock().large_updates;
            updates.retain(|it| !it.is_cancelled());
            updates.clone()
        };
        if !updates.is_empty() {
            let applied = join_all(updates.iter().map(CancellationToken::cancelled));
            let limit = self.log().options().hole_wait_max;
            let _ = self.log().host().clock.within(limit, applied).await;
        }
    }

    pub(crate) fn subscription(&self) -> &Arc<Subscription> {
        &self.shared.subscription
    }

    pub(crate) fn followers(&self) -> &Arc<Followers> {
        &self.shared.followers
    }

    /// Applies records that this process has appended, after earlier records of other clients.
    /// Skips records that need a confirmed end.
    ///
    /// # Errors
    /// [`PlayError`]: records of other clients could not be read.
    pub(crate) async fn apply_own(&self, own: OwnRecords) -> Result<(), PlayError> {
        let objects = self.clone();
        let applying = own.batch_span().map(|span| {
            let applied = CancellationToken::new();
            self.shared.rounds.lock().shared_batch = Some((span, applied.clone()));
            applied.drop_guard()
        });

        run_unpaused(Box::pin(async move {
            let _applying = applying;
            objects.apply_own_now(&own).await
        }))
        .await
    }

    /// Waits while another caller applies the batch that holds `position`.
    pub(crate) async fn wait_for_batch_of(&self, position: Position) {
        let batch = self.shared.rounds.lock().shared_batch.clone();
        if let Some((_, applied)) = batch.filter(|(span, _)| span.contains(position)) {
            applied.cancelled().await;
        }
    }

    async fn apply_own_now(&self, own: &OwnRecords) -> Result<(), PlayError> {
        let shared = &self.shared;
        self.follow_losses(&shared.log.layout().await?.layout).await;

        let mut player = shared.player.lock().await;
        let decided = shared.log.layout().await?;
        player.refresh_streams();
        let is_applied = player.apply_own(own, decided.layout.term).await;
        drop(player);

        self.announce_changes();
        if is_applied? {
            self.publish_missing_decisions();
        }
        Ok(())
    }

    /// Wakes the waiters of the objects that have changed, and starts their background work (O10).
    fn announce_changes(&self) {
        let mut state = self.replay_state();
        let changed = state.take_changed();
        let overtaken = state.take_overtaken();
        let checked = state.checked.take_due();
        drop(state);

        for object in checked {
            self.keep_while_checked(object);
        }

        if !overtaken.is_empty() {
            self.reload_overtaken(overtaken);
        }
        if changed.is_empty() {
            return;
        }

        let mut views = self.shared.views.lock();
        if changed.contains(&self.shared.directory.stream) {
            self.stop_removed(&mut views);
        }
        changed.iter().for_each(|stream| views.wake(*stream));
        drop(views);
        (self.shared.on_change)(self, &changed);
    }

    /// Loads objects again that have fallen below their trim points, without waiting for a read.
    fn reload_overtaken(&self, overtaken: Vec<ObjectId>) {
        for object in overtaken {
            let kind = self.kind(&object.kind);
            let mut views = self.shared.views.lock();
            let Some(kind) = kind.filter(|_| views.is_open(&object)) else {
                continue;
            };
            views.mark_pending(vec![(object.clone(), kind)]);
            drop(views);
            let objects = self.clone();
            self.log().host().tasks.spawn(async move {
                if let Err(error) = objects.catch_up(Some(&object)).await {
                    tracing::debug!(%error, "an object is loaded again by the next sync");
                }
            });
        }
    }

    /// Loads `object` in the background, and unloads it once no transaction checks it any more.
    fn keep_while_checked(&self, object: ObjectId) {
        let Some(kind) = self.kind(&object.kind) else {
            return;
        };
        self.shared.views.lock().add_optional(&object);
        self.mark_named(&object);

        let weak = self.downgrade();
        let clock = self.log().host().clock.clone();
        self.log().host().tasks.spawn(async move {
            let mut is_new = true;
            while let Some(objects) = weak.upgrade() {
                if !std::mem::take(&mut is_new) && !objects.replay_state().checked.renew(&object) {
                    return objects.remove_view(&object);
                }

                // Without the lock of other loads, which must not wait for a large object.
                let is_missing = objects.shared.views.lock().is_optional(&object);
                let batch = [(object.clone(), kind)].into();
                if is_missing && let Err(error) = objects.announce_after(objects.load(&batch)).await
                {
                    tracing::debug!(%error, "a checked object is loaded later");
                }

                drop(objects);
                clock.sleep(CHECKED_PERIOD).await;
            }
        });
    }

    /// Stops the objects that have lost their names (REMOVED-1).
    fn stop_removed(&self, views: &mut ViewTable) {
        let mut state = self.replay_state();
        // A stopped copy may be empty.
        if state.any_playable(&self.shared.directory).is_err() {
            return;
        }

        let generation = (self.shared.directory_generation)(&state);
        for (object, is_removed) in &views.take_unchecked(generation) {
            if (self.shared.created)(&state, object.stream).is_none() {
                is_removed.store(true, Ordering::Relaxed);
                if let Some(copy) = state.object_mut(object) {
                    copy.stop(PlayError::Removed);
                }
                views.wake(object.stream);
            }
        }
    }

    /// Notes that `object`, which must have a view, has a name. Returns the flag of its removal.
    pub(crate) fn mark_named(&self, object: &ObjectId) -> Option<Arc<AtomicBool>> {
        self.replay_state().named.insert(object.clone());
        self.shared.views.lock().mark_named(object)
    }

    /// Queries the end and replays up to it. Meanwhile own updates may be applied.
    async fn play_round(&self) -> Result<End, PlayError> {
        let end = self.shared.subscription.end().await?;
        self.play_up_to(&end).await?;
        Ok(end)
    }

    /// Replays up to an end that the subscription has returned. Returns false if replay was already
    /// past it.
    pub(crate) async fn play_up_to(&self, end: &End) -> Result<bool, PlayError> {
        let shared = &self.shared;
        self.follow_losses(&shared.log.layout().await?.layout).await;
        // Under the lock, these waits would delay own updates that are written already.
        self.wait_for_large_updates().await;
        if self.replay_state().may_pass_writes() {
            shared.subscription.wait_for_unpassable_writes(end).await;
        } else {
            shared.subscription.wait_for_own_writes(end).await;
        }

        let mut player = shared.player.lock().await;
        player.catch_up_passed(PassedWrite::has_ended).await?;
        if player.is_past(end) {
            return Ok(false);
        }
        player.refresh_streams();
        player.play(end).await?;
        self.replay_state().played = end.counter;
        Ok(true)
    }

    /// Runs `replay` for a background task, and acts on what it has changed. A panic becomes
    /// an error, so that the task goes on.
    pub(crate) async fn announce_after<T>(
        &self,
        replay: impl Future<Output = Result<T, PlayError>>,
    ) -> Result<T, PlayError> {
        let played = AssertUnwindSafe(async {
            let result = replay.await;
            self.announce_changes();
            self.publish_missing_decisions();
            result
        });
        played
            .catch_unwind()
            .await
            .unwrap_or_else(|_| Err(interrupted()))
    }

    /// Loads opened objects that have not caught up: the given one, or all. They start from their
    /// newest snapshots, together, while the others go on.
    pub(crate) async fn catch_up(&self, which: Option<&ObjectId>) -> Result<(), PlayError> {
        if !self.shared.views.lock().is_pending(which) {
            return Ok(());
        }
        let objects = self.clone();
        let which = which.cloned();
        run_unpaused(Box::pin(async move {
            objects.catch_up_now(which.as_ref()).await
        }))
        .await
    }

    async fn catch_up_now(&self, which: Option<&ObjectId>) -> Result<(), PlayError> {
        let shared = &self.shared;
        shared.views.lock().mark_awaited(which);
        while shared.views.lock().is_pending(which) {
            let guard = Arc::clone(&shared.loading).lock_owned().await;
            let Some(batch) = shared.views.lock().next_load(which) else {
                break;
            };

            let (done, loaded) = oneshot::channel();
            let load = self.clone().load_while_open(batch);
            // The load outlasts callers that time out, or a large object would never be loaded.
            self.log().host().tasks.spawn(async move {
                let loaded = load.await;
                drop(guard);
                let _ = done.send(loaded);
            });
            loaded.await.unwrap_or_else(|_| Err(interrupted()))?;
        }
        Ok(())
    }

    /// Loads objects, unless all of them are closed first.
    fn load_while_open(
        self,
        batch: BTreeMap<ObjectId, ObjectKind>,
    ) -> BoxFuture<'static, Result<(), PlayError>> {
        Box::pin(async move {
            let closed = self.shared.views.lock().notice_closing(batch.keys());
            let loaded = tokio::select! {
                biased;
                _ = join_all(closed.iter().map(CancellationToken::cancelled)) => Ok(()),
                loaded = self.load(&batch) => loaded,
            };
            self.announce_changes();
            loaded
        })
    }

    async fn load(&self, opened: &BTreeMap<ObjectId, ObjectKind>) -> Result<(), PlayError> {
        let shared = &self.shared;
        let before = shared.log.layout().await?;
        let lost = &before.layout.lost;
        self.losses().lost.get_or_insert_with(|| lost.clone());

        let mut loader = Player::new(&shared.log, &shared.registry, Some(shared.log.session()));
        loader.add_newest(opened, lost).await?;
        loader.learn_outcomes(&shared.replay_state);
        loader.play_to_end().await?;

        // Bring both players to the same position. Only records appended meanwhile are left for the
        // new objects.
        let mut player = shared.player.lock().await;
        player.refresh_streams();
        for (stream, _) in loader.replay_state.lock().streams() {
            shared.subscription.add(stream);
        }
        let end = player.play_to_end().await?;
        let is_loaded_again =
            |it: &PassedWrite| opened.keys().any(|object| object.stream == it.stream());
        player.catch_up_passed(is_loaded_again).await?;
        self.replay_state().played = end.counter;
        loader.learn_outcomes(&shared.replay_state);
        loader.playback.begin_with(&shared.subscription, &end);
        while loader.play_batch().await? {}

        if shared.log.layout().await?.layout.lost != *lost {
            // The objects stay pending, and are loaded again (O12).
            return Ok(());
        }

        let mut views = shared.views.lock();
        player.merge(loader);
        for object in opened.keys() {
            if !views.mark_loaded(object) {
                self.replay_state().remove(object);
            }
        }
        self.stop_removed(&mut views);
        drop(views);

        for (object, _) in opened.iter().filter(|(_, kind)| kind.uses_cache) {
            self.keep_checkpoints(object);
        }
        Ok(())
    }

    /// Reloads stopped objects from snapshots, if that may help: the given one, or all. Returns
    /// false if there are none.
    pub(crate) async fn reload_stopped(&self, which: Option<&ObjectId>) -> Result<bool, PlayError> {
        let is_any = {
            let mut views = self.shared.views.lock();
            let state = self.replay_state();
            let kinds = self.shared.registry.kinds.lock();
            let asked = |object: &&ObjectId| which.is_none_or(|which| which == *object);
            let all = views.objects().filter(asked);
            let stopped: Vec<_> = all
                .filter(|it| state.stopped(it).is_some_and(PlayError::may_catch_up))
                .filter_map(|object| Some((object.clone(), *kinds.get(object.kind.as_str())?)))
                .collect();
            let is_any = !stopped.is_empty();
            views.mark_pending(stopped);
            is_any
        };
        self.catch_up(which).await?;
        Ok(is_any)
    }

    /// Makes a separate player with a converted copy of a loaded object, if all its updates lie
    /// below `position`.
    pub(crate) fn copy_below<O: Object + Clone, P: Object>(
        &self,
        stream: StreamId,
        position: Position,
        convert: impl FnOnce(O) -> P,
    ) -> Option<Player> {
        let copy = {
            let state = self.replay_state();
            let typed = state.typed::<O>(stream)?;
            if typed.stopped().is_some() || typed.changed? >= position {
                return None;
            }
            if state.wide.is_held(stream) {
                return None;
            }
            let behind = state.next_position(stream, typed);
            typed.copy_with(convert(typed.state.clone()), behind.min(position))
        };

        let mut player = Player::new(&self.shared.log, &self.shared.registry, None);
        player.add(stream, Box::new(copy));
        Some(player)
    }

    /// Makes a separate player with an object as of its newest snapshot that holds nothing at or
    /// above `limit`.
    pub(crate) async fn restore_below<O: Object>(
        &self,
        stream: StreamId,
        limit: Position,
    ) -> Result<Player, PlayError> {
        let mut player = Player::new(&self.shared.log, &self.shared.registry, None);
        player
            .add_restored(stream, ObjectKind::of::<O>(), limit)
            .await?;
        Ok(player)
    }

    /// Replays an object up to and including `position`. With `keep_outcome`, keeps the outcome of
    /// the update there.
    pub(crate) async fn replay<O: Object>(
        &self,
        stream: StreamId,
        position: Position,
        keep_outcome: bool,
    ) -> Result<TypedObject<O>, AtError> {
        let end = self.end_above(position).await?;
        let limit = if keep_outcome {
            position
        } else {
            position.next()
        };

        let mut player = self.restore_below::<O>(stream, limit).await?;
        if keep_outcome && let Some(typed) = player.replay_state.lock().typed_mut::<O>(stream) {
            typed.outcomes.add_waiter(position);
        }
        player.play_to(position.next(), end.term).await?;

        let mut state = player.replay_state.lock();
        let typed = state.take::<O>(stream).unwrap_or_default();
        match typed.stopped() {
            Some(stopped) => Err(stopped.clone().into()),
            None => Ok(*typed),
        }
    }

    pub(crate) async fn end_above(&self, position: Position) -> Result<End, AtError> {
        let end = self.shared.log.end().await.map_err(PlayError::from)?;
        if position < end.counter {
            return Ok(end);
        }
        Err(AtError::BeyondEnd {
            asked: position,
            end: end.counter,
        })
    }

    pub(crate) fn kind(&self, name: &str) -> Option<ObjectKind> {
        self.shared.registry.kinds.lock().get(name).copied()
    }

    pub(crate) fn replay_state(&self) -> MutexGuard<'_, ReplayState> {
        self.shared.replay_state.lock()
    }

    /// Counts a new view of `object`. Returns the signal of its changes.
    pub(crate) fn add_view(&self, object: &ObjectId, kind: ObjectKind) -> Arc<Notify> {
        self.shared.views.lock().add(object, kind)
    }

    /// Counts a dropped view of `object`, and unloads it after the last one.
    pub(crate) fn remove_view(&self, object: &ObjectId) {
        let mut views = self.shared.views.lock();
        if views.remove(object) {
            let mut state = self.replay_state();
            state.remove(object);
            state.named.remove(object);
        }
    }

    /// Runs a task while `object` has views, unless it has a task already.
    pub(crate) fn spawn_for<F>(&self, object: &ObjectId, task: impl FnOnce() -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let Some(unneeded) = self.shared.views.lock().start_task(object) else {
            return;
        };
        let task = task();
        self.log().host().tasks.spawn(async move {
            unneeded.run_until_cancelled(task).await;
        });
    }

    /// Reads the input for the task of `object`. Without any, the task ends, and a later round may
    /// start another.
    pub(crate) fn read_for_task<T>(
        &self,
        object: &ObjectId,
        read: impl FnOnce(&ReplayState) -> Option<T>,
    ) -> Option<T> {
        let mut views = self.shared.views.lock();
        let found = read(&self.replay_state());
        if found.is_none() {
            views.end_task(object);
        }
        found
    }

    pub(crate) fn downgrade(&self) -> WeakObjects {
        WeakObjects(Arc::downgrade(&self.shared))
    }
}

fn interrupted() -> PlayError {
    Unavailable::Protocol("the replay of objects has panicked, or was shut down".to_owned()).into()
}
