//! Background work of retention: notes the time, writes due snapshots, expires pins, and trims.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{Log, agreed_time};
use milonga_host::{BoxFuture, Moment};
use milonga_wire::{Backpointers, Position, Span, StreamLink};
use tokio_util::sync::CancellationToken;

use super::needs::ObjectHistory;
use super::{
    LeaseWatch, MEMORY, Pin, RetentionError, RetentionPolicy, RetentionState, RetentionUpdate,
    SnapshotInterval, TimedEnd, TrimResult,
};
use crate::any_object::AnyObject;
use crate::codec::ObjectId;
use crate::lock::LockGuard;
use crate::map::{MapState, in_log};
use crate::observed_leases::ObservedLeases;
use crate::replay_state::ReplayState;
use crate::untyped_view::UntypedView;
use crate::{Lock, Map, Object, Objects, PlayError, snapshot};

/// Shortest interval between two rounds.
const PAUSE: Duration = Duration::from_secs(10);
/// Interval for each object in the log: a round asks the servers about all of them.
const PAUSE_PER_OBJECT: Duration = Duration::from_millis(10);
/// Records that a round itself may append. Growth by no more than these is not worth a mark.
const OWN_RECORDS: u64 = 4;
/// Lock that a task holds while it writes snapshots, and its lease.
const LOCK: &str = "milonga/keeper";
const LEASE: Duration = Duration::from_secs(15);
/// Number of samples, and records in each, that estimate the size of records.
const SAMPLES: u64 = 4;
const SAMPLE_RECORDS: u64 = 16;
/// An object is examined again once the log has grown by this fraction of the updates that make a
/// snapshot due: one record may hold several updates.
const CHECKS_PER_SNAPSHOT: u64 = 16;
/// This fraction of the kept log is searched for values that are copied forward with those that
/// block a trim.
const COPY_AHEAD: u64 = 4;
/// A size limit forces snapshots only beyond this multiple of the bytes of all objects. One round
/// writes each object at most twice (R4), and must not make the next round due.
const OBJECT_BYTES_FACTOR: u64 = 2;

/// Background task that carries out a [`RetentionPolicy`]. Any number may run at once: a lock lets
/// one at a time write snapshots, and the other steps are idempotent.
///
/// The task briefly loads every named object whose kind it knows when a snapshot may be due.
/// Caretakers run tasks for the kinds of this crate; a process with kinds of its own runs one for
/// those.
pub struct RetentionTask {
    policy: RetentionPolicy,
    owner: Bytes,
    memory: u64,
    /// Kinds of the objects that get snapshots; empty for all.
    kinds: Vec<&'static str>,
    /// Name of the only object that gets snapshots; `None` for all.
    name: Option<String>,
    lock: Option<Lock>,
    pause: Duration,
    pins: ObservedLeases,
    /// End of the log, and estimated bytes by which it has grown since this task started.
    log_size: (Position, u64),
    /// `log_size` when each object was last examined.
    examined: BTreeMap<ObjectId, (Position, u64)>,
    /// The interval that they were examined for.
    every: SnapshotInterval,
    /// Objects whose last examination failed.
    failed: BTreeSet<ObjectId>,
    /// Bytes of each map's values in the log, as of the last snapshot that this task wrote.
    value_bytes: BTreeMap<ObjectId, u64>,
    trimmed: Position,
}

/// The lock, held for the snapshots of several objects. Its records make the log grow, so taking it for
/// each of thousands of objects would make the next round due.
struct LockTurn {
    guard: LockGuard,
    /// Time after which other tasks get their turn.
    until: Moment,
}

impl RetentionTask {
    /// Creates a task that uses the objects of this process.
    pub fn new(objects: &Objects) -> Self {
        Self {
            policy: RetentionPolicy::of(objects),
            owner: Bytes::from(objects.log().session().to_string()),
            memory: MEMORY,
            kinds: vec![],
            name: None,
            lock: None,
            pause: PAUSE,
            pins: ObservedLeases::default(),
            log_size: (Position::FIRST, 0),
            examined: BTreeMap::new(),
            every: SnapshotInterval::default(),
            failed: BTreeSet::new(),
            value_bytes: BTreeMap::new(),
            trimmed: Position::FIRST,
        }
    }

    /// Sets the largest snapshot that the task handles. Larger objects don't fit its memory and
    /// are skipped.
    #[must_use]
    pub fn memory(mut self, bytes: u64) -> Self {
        self.memory = bytes;
        self
    }

    /// Writes snapshots of objects of type `O` only, and expires no leases: for a process with a kind
    /// of its own, beside the caretakers. Each further call adds a type.
    #[must_use]
    pub fn only<O: Object>(mut self) -> Self {
        self.kinds.push(O::KIND);
        self.policy.objects().register::<O>();
        self
    }

    /// Writes snapshots of the object `name` only: other objects may not fit this process's memory.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        self.name = Some(name.to_owned());
        self
    }

    /// Runs until it is dropped. Expires leases that are not renewed, too.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let host = self.log().host().clone();
            let leases = LeaseWatch::new(self.policy.objects());
            let until_dropped = CancellationToken::new();
            let _dropped = until_dropped.clone().drop_guard();
            if self.kinds.is_empty() {
                host.tasks.spawn(async move {
                    until_dropped.run_until_cancelled(leases.run()).await;
                });
            }
            loop {
                host.clock.sleep(host.random.jittered(self.pause)).await;
                // A mirror gets the snapshots and trims of its source.
                if self.log().is_mirror() {
                    continue;
                }
                if let Err(error) = Box::pin(self.work()).await {
                    tracing::info!(%error, "retention work failed");
                }
            }
        })
    }

    fn log(&self) -> &Log {
        self.policy.log()
    }

    /// Runs one round. Returns the trim, if anything was to be trimmed.
    ///
    /// # Errors
    /// [`RetentionError`].
    pub fn work(&mut self) -> BoxFuture<'_, Result<Option<TrimResult>, RetentionError>> {
        Box::pin(async move {
            // Trimmed records cannot be restored, so no single clock decides.
            let now_ms = agreed_time(self.log()).await;
            if let Some(now_ms) = now_ms {
                self.write_mark(now_ms).await?;
            } else {
                tracing::warn!(
                    "server clocks disagree, or too few answered; nothing is trimmed by age"
                );
            }
            self.expire_pins().await?;
            let histories = self.policy.histories().await?;
            self.pause = PAUSE.max(PAUSE_PER_OBJECT * histories.len() as u32);
            let values = |it: &ObjectHistory| self.value_bytes.get(&it.object).map_or(0, |it| *it);
            let bytes = histories.iter().map(|it| it.snapshot_bytes() + values(it));
            let bytes_min = bytes.sum::<u64>().saturating_mul(OBJECT_BYTES_FACTOR);
            let known = |state: &RetentionState| {
                let released = state.retained_at_least(now_ms, bytes_min);
                (state.retained_from(now_ms), released, state.every())
            };
            let (to, released, every) = self.policy.read(known).await?;
            self.write_blocking_snapshots(histories, released, every)
                .await?;
            if to <= self.trimmed {
                return Ok(None);
            }
            let result = self.policy.trim(to).await?;
            self.trimmed = result.trimmed;
            Ok(Some(result))
        })
    }

    /// Writes the snapshots that block a trim up to `to`, then trims up to there, but not beyond
    /// the lowest need.
    ///
    /// # Errors
    /// [`RetentionError`].
    pub fn trim(&mut self, to: Position) -> BoxFuture<'_, Result<TrimResult, RetentionError>> {
        Box::pin(async move {
            let every = self.policy.read(RetentionState::every).await?;
            let histories = self.policy.histories().await?;
            self.write_blocking_snapshots(histories, to, every).await?;
            self.policy.trim(to).await
        })
    }

    /// Writes a mark with the log's end, if the log has grown and some time has passed.
    async fn write_mark(&self, wall_ms: u64) -> Result<(), RetentionError> {
        let log = self.log();
        let known = |state: &RetentionState| (state.wants_marks(), state.newest_mark());
        let (is_wanted, newest) = self.policy.read(known).await?;
        let end = log.end().await.map_err(PlayError::from)?.counter;
        let is_due = newest.is_none_or(|newest| {
            let waited = wall_ms.abs_diff(newest.wall_ms);
            waited >= PAUSE.as_millis() as u64 && newest.end.plus(OWN_RECORDS) < end
        });
        if !is_wanted || !is_due {
            return Ok(());
        }
        let from = newest.map_or(Position::FIRST, |newest| newest.end);
        let bytes = newest.map_or(0, |newest| newest.bytes) + self.bytes_in(from, end).await?;
        let mark = TimedEnd {
            wall_ms,
            end,
            bytes,
        };
        self.policy.update(&RetentionUpdate::Mark(mark)).await?;
        Ok(())
    }

    /// Estimates the bytes of the records in between from samples.
    async fn bytes_in(&self, from: Position, end: Position) -> Result<u64, RetentionError> {
        let count = end.since(from.min(end));
        let (mut sampled, mut bytes) = (0_u64, 0_u64);
        for number in 0..SAMPLES {
            let start = from.plus(count / SAMPLES * number);
            let sample = Span::new(start, start.plus(SAMPLE_RECORDS).min(end));
            if sample.is_empty() {
                continue;
            }
            let entries = self.log().read_some(sample).await;
            for entry in entries.map_err(PlayError::from)? {
                sampled += 1;
                bytes += entry.payload().map_or(0, |payload| payload.len() as u64);
            }
        }
        Ok((u128::from(bytes) * u128::from(count) / u128::from(sampled.max(1))) as u64)
    }

    /// Removes pins that were not renewed for their whole lease, by the local clock.
    async fn expire_pins(&mut self) -> Result<(), RetentionError> {
        let pins = |state: &RetentionState| -> Vec<_> {
            // A new pin replaces the one that it renews.
            let lease = |(name, pin): (_, Pin)| ((name, name), Duration::from_millis(pin.lease_ms));
            state.pins().map(lease).collect()
        };
        let pins = self.policy.read(pins).await?;
        self.pins.observe(self.log().host().clock.now(), pins);
        for (name, _) in self.pins.unrenewed() {
            self.policy.unpin(name).await?;
        }
        Ok(())
    }

    /// Writes due snapshots. Writes those that block a trim up to `to` twice, since the first ones
    /// are older than those written after them (R4).
    async fn write_blocking_snapshots(
        &mut self,
        histories: Vec<ObjectHistory>,
        to: Position,
        every: SnapshotInterval,
    ) -> Result<(), RetentionError> {
        if std::mem::replace(&mut self.every, every) != every {
            self.examined.clear();
        }
        let mut held = None;
        let written = async {
            if self
                .write_snapshots(histories, to, every, &mut held)
                .await?
            {
                // Taking the lock again moves the next snapshots above those of other processes.
                self.release_lock(held.take()).await;
                let histories = self.policy.histories().await?;
                self.write_snapshots(histories, to, every, &mut held)
                    .await?;
            }
            Ok(())
        };
        let written = written.await;
        self.release_lock(held).await;
        written
    }

    /// Writes snapshots of objects with enough new updates, and of those that block a trim up to
    /// `to`. Returns true if any blocked it.
    async fn write_snapshots(
        &mut self,
        mut histories: Vec<ObjectHistory>,
        to: Position,
        every: SnapshotInterval,
        held: &mut Option<LockTurn>,
    ) -> Result<bool, RetentionError> {
        let (last, bytes) = self.log_size;
        let end = self.log().end().await.map_err(PlayError::from)?.counter;
        if end > last {
            self.log_size = (end, bytes + self.bytes_in(last, end).await?);
        }
        let (end, bytes) = self.log_size;
        let mut is_any_blocking = false;
        histories.retain(|history| self.name.as_ref().is_none_or(|name| *name == history.name));
        histories.retain(|it| self.kinds.is_empty() || self.kinds.contains(&&*it.object.kind));
        // The last one needs no second snapshot (R4), so it should be the largest.
        histories.sort_by_key(|history| (!history.is_internal(), history.snapshot_bytes()));
        for history in histories {
            let size = history.snapshot_bytes();
            let every = every.for_size(size);
            let blocks_trim = history.blocks_trim(to, end);
            let Some(kind) = self.policy.objects().kind(&history.object.kind) else {
                continue;
            };
            if !blocks_trim && !self.may_be_due(&history, every).await? {
                continue;
            }
            if size > self.memory {
                tracing::info!(
                    name = history.name,
                    "snapshots are too large for this retention task; run one with a higher limit"
                );
                continue;
            }
            let view = UntypedView::new(self.policy.objects(), history.object.stream, kind);
            let now = self.log().host().clock.now();
            let is_over = |turn: &mut LockTurn| now >= turn.until || !turn.guard.is_held();
            self.release_lock(held.take_if(is_over)).await;
            let written = async {
                if held.is_none() {
                    *held = Some(self.acquire_lock().await?);
                }
                self.write_if_due(&view, &history, to, every).await
            };
            // An object that cannot be replayed doesn't keep others from getting their snapshots.
            if let Err(error) = written.await {
                tracing::warn!(%error, name = history.name, "could not write a snapshot");
                self.failed.insert(history.object.clone());
                // The failure may be the lock's: it may have been lost, and have another history now.
                self.release_lock(held.take()).await;
                self.lock = None;
            } else {
                self.failed.remove(&history.object);
                is_any_blocking |= blocks_trim;
            }
            self.examined.insert(history.object, (end, bytes));
        }
        Ok(is_any_blocking)
    }

    /// Checks whether an object may have enough updates for a snapshot, without loading it.
    async fn may_be_due(
        &mut self,
        history: &ObjectHistory,
        every: SnapshotInterval,
    ) -> Result<bool, RetentionError> {
        let (object, (end, bytes)) = (&history.object, self.log_size);
        let unsaved = |state: &ReplayState| state.any_playable(object).map(AnyObject::unsaved);
        let loaded = unsaved(&self.policy.objects().replay_state());
        if loaded.is_ok_and(|unsaved| !every.is_reached_by(unsaved)) {
            return Ok(false);
        }
        let (then, before) = if let Some(examined) = self.examined.get(object) {
            *examined
        } else {
            let since = self.bytes_in(history.as_of(), end).await?;
            (history.as_of(), bytes.saturating_sub(since))
        };
        let has_grown = end.since(then) >= every.updates.div_ceil(CHECKS_PER_SNAPSHOT);
        if !has_grown && bytes - before < every.bytes {
            self.examined.insert(object.clone(), (then, before));
            return Ok(false);
        }
        let ends = self.log().end_of(&[object.stream]).await;
        let is_older = |link: &StreamLink| match &link.backpointers {
            Backpointers::Known(last) => last.iter().all(|position| *position < then),
            Backpointers::Unknown => false,
        };
        let has_no_new_records = ends.map_err(PlayError::from)?.streams.iter().any(is_older);
        let is_quiet = has_no_new_records && !self.failed.contains(object);
        if is_quiet {
            self.examined.insert(object.clone(), (end, bytes));
        }
        Ok(!is_quiet)
    }

    async fn acquire_lock(&mut self) -> Result<LockTurn, RetentionError> {
        let lock = match &self.lock {
            Some(lock) => lock.clone(),
            None => Lock::open(self.policy.objects(), LOCK).await?,
        };
        let lock = self.lock.insert(lock);
        let guard = Box::pin(lock.acquire(self.owner.clone(), LEASE)).await?;
        let until = self.log().host().clock.now().plus(PAUSE);
        Ok(LockTurn { guard, until })
    }

    async fn release_lock(&mut self, held: Option<LockTurn>) {
        if let Some(held) = held
            && let Err(error) = held.guard.release().await
        {
            tracing::info!(%error, "could not release the lock of retention; it expires");
            self.lock = None;
        }
    }

    /// Writes a snapshot if it is due. Only the task that has the lock replays the object.
    async fn write_if_due(
        &mut self,
        view: &UntypedView,
        history: &ObjectHistory,
        to: Position,
        every: SnapshotInterval,
    ) -> Result<(), RetentionError> {
        // Another task may have written one while this one waited for the lock.
        let newest = snapshot::manifests(self.policy.log(), &history.object).await?;
        let newest = newest.values().filter(|it| !it.is_past).map(|it| it.as_of);
        if newest.max() > history.newest.as_ref().map(|newest| newest.as_of) {
            return Ok(());
        }
        let blocks_trim = history.blocks_trim(to, self.log_size.0);
        view.sync().await?;
        if !blocks_trim && !every.is_reached_by(view.unsaved()) {
            return Ok(());
        }
        if history.object.kind == MapState::KIND {
            let map: Map = view.objects().host(history.object.stream);
            if blocks_trim {
                // Copies somewhat more than necessary, or the next round would find the next few.
                let more = self.log_size.0.since(to) / COPY_AHEAD;
                in_log::copy_forward(&map, to.plus(more)).await?;
            }
            let bytes = map.read_stale(in_log::value_bytes);
            self.value_bytes.insert(history.object.clone(), bytes);
        }
        let written = view.snapshot().await?;
        tracing::info!(name = history.name, as_of = %written.as_of, bytes = written.bytes, "wrote a snapshot");
        Ok(())
    }
}
