//! Snapshots that retention writes: of objects with many new updates, and of those that block a trim.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use milonga_client::Log;
use milonga_host::Moment;
use milonga_wire::{Backpointers, Position, Span, StreamLink};

use super::needs::ObjectHistory;
use super::{MEMORY, RetentionError, RetentionPolicy, SnapshotInterval};
use crate::any_object::{AnyObject, ObjectKind};
use crate::codec::ObjectId;
use crate::lock::LockGuard;
use crate::map::{MapState, in_log};
use crate::untyped_view::UntypedView;
use crate::{Lock, Map, Object, Objects, PlayError, UpdateVolume, snapshot};

/// Lock that a task holds while it writes snapshots, and its lease.
const LOCK: &str = "milonga/keeper";
const LEASE: Duration = Duration::from_secs(15);
/// Time after which a task lets others have the lock.
const TURN: Duration = Duration::from_secs(10);
/// Records that are read to estimate the size of a part of the log.
const SAMPLES: u64 = 32;
/// An object is examined again once the log has grown by this fraction of the updates that make a
/// snapshot due: one record may hold several updates.
const CHECKS_PER_SNAPSHOT: u64 = 16;
/// This fraction of the kept log is searched for values that are copied forward with those that
/// block a trim.
const COPY_AHEAD: u64 = 4;
/// Objects with snapshots up to this size are examined concurrently, this many at a time.
const SMALL_BYTES: u64 = 1 << 20;
const CONCURRENCY: usize = 32;

/// Finds the objects that need a snapshot, and writes those.
pub(super) struct SnapshotWriter {
    policy: RetentionPolicy,
    /// Size of the largest snapshot that it handles.
    pub(super) memory: u64,
    /// Kinds of the objects that get snapshots; empty for all.
    pub(super) kinds: Vec<&'static str>,
    /// Name of the only object that gets snapshots; `None` for all.
    pub(super) name: Option<String>,
    lock: Option<Lock>,
    log_size: LogSize,
    examined: BTreeMap<ObjectId, LastExamination>,
    /// The interval that they were examined for.
    every: SnapshotInterval,
    /// Bytes of each map's values in the log, as of the last snapshot that was written here.
    value_bytes: BTreeMap<ObjectId, u64>,
}

/// End of the log, and estimated bytes by which it has grown since the task started.
#[derive(Clone, Copy, Default)]
struct LogSize {
    end: Position,
    bytes: u64,
}

/// The last time that an object was loaded, or found unchanged.
#[derive(Clone, Copy)]
struct LastExamination {
    log_size: LogSize,
    /// `None` after a failure.
    outcome: Option<SnapshotOutcome>,
}

#[derive(Clone, Copy)]
enum SnapshotOutcome {
    NotDue,
    /// For a map, with the bytes of its values in the log.
    Written(Option<u64>),
    /// The state refers to this position, so another snapshot would release nothing.
    HeldAt(Position),
}

/// An object that has to be loaded to see whether it needs a snapshot.
struct SnapshotCandidate {
    history: ObjectHistory,
    kind: ObjectKind,
    blocks_trim: bool,
    is_small: bool,
}

/// The lock, held for the snapshots of several objects. Its records make the log grow, so taking it for
/// each of thousands of objects would make the next round due (R7).
struct LockTurn {
    guard: LockGuard,
    until: Moment,
}

/// Estimates the bytes of the records in `span`, from one at random in each of some equal parts.
pub(super) async fn estimate_bytes(log: &Log, span: Span) -> Result<u64, PlayError> {
    let parts = span.len().min(SAMPLES);
    let start_of =
        |part: u64| (u128::from(span.len()) * u128::from(part) / u128::from(parts)) as u64;
    let lengths = || (0..parts).map(|part| (start_of(part), start_of(part + 1) - start_of(part)));
    let random = &log.host().random;
    let sampled = lengths().map(|(start, length)| span.start.plus(start + random.next() % length));
    let entries = log.read_each(&sampled.collect::<Vec<_>>()).await?;
    let sizes = entries.iter().map(|it| it.payload().map_or(0, Bytes::len));
    let sizes = sizes.zip(lengths());
    Ok(sizes
        .map(|(bytes, (_, length))| bytes as u64 * length)
        .sum())
}

impl SnapshotWriter {
    pub(super) fn new(objects: &Objects) -> Self {
        Self {
            policy: RetentionPolicy::of(objects),
            memory: MEMORY,
            kinds: vec![],
            name: None,
            lock: None,
            log_size: LogSize::default(),
            examined: BTreeMap::new(),
            every: SnapshotInterval::default(),
            value_bytes: BTreeMap::new(),
        }
    }

    fn log(&self) -> &Log {
        self.policy.log()
    }

    /// Bytes that a new snapshot of an object may add to the log.
    pub(super) fn bytes_of(&self, history: &ObjectHistory) -> u64 {
        let values = self.value_bytes.get(&history.object);
        history.snapshot_bytes() + values.copied().unwrap_or_default()
    }

    /// Writes due snapshots. Writes those that block a trim up to `to` twice, since the first ones
    /// are older than those written after them (R4).
    pub(super) async fn write_due(
        &mut self,
        histories: Vec<ObjectHistory>,
        to: Position,
        every: SnapshotInterval,
    ) -> Result<(), RetentionError> {
        if std::mem::replace(&mut self.every, every) != every {
            self.examined.clear();
        }
        let candidates = self.find_candidates(histories, to).await?;
        if self.write_all(&candidates, to).await {
            let histories = self.policy.histories().await?;
            let candidates = self.find_candidates(histories, to).await?;
            self.write_all(&candidates, to).await;
        }
        Ok(())
    }

    async fn find_candidates(
        &mut self,
        mut histories: Vec<ObjectHistory>,
        to: Position,
    ) -> Result<Vec<SnapshotCandidate>, PlayError> {
        let end = self.log().end().await?.counter.max(self.log_size.end);
        let added = estimate_bytes(self.log(), Span::new(self.log_size.end, end)).await?;
        let bytes = self.log_size.bytes + added;
        self.log_size = LogSize { end, bytes };
        histories.retain(|history| self.name.as_ref().is_none_or(|name| *name == history.name));
        histories.retain(|it| self.kinds.is_empty() || self.kinds.contains(&&*it.object.kind));
        // The last one needs no second snapshot (R4), so it should be the largest.
        histories.sort_by_key(|history| (!history.is_internal(), history.snapshot_bytes()));
        let mut candidates = vec![];
        for history in histories {
            let Some(kind) = self.policy.objects().kind(&history.object.kind) else {
                continue;
            };
            let (blocks_trim, unsaved) = (history.blocks_trim(to, end), self.unsaved(&history));
            let every = self.every.for_size(history.snapshot_bytes());
            let is_known_not_due = unsaved.is_some_and(|unsaved| !every.is_reached_by(unsaved));
            let is_candidate = if blocks_trim {
                !self.is_still_held(&history).await?
            } else {
                !is_known_not_due && self.may_be_due(&history, every).await?
            };
            if !is_candidate {
                continue;
            }
            if history.snapshot_bytes() > self.memory {
                tracing::info!(
                    name = history.name,
                    "snapshots are too large for this retention task; run one with a higher limit"
                );
                continue;
            }
            // Without a snapshot, its size is unknown.
            let is_bounded = history.newest.is_some() || unsaved.is_some();
            let is_small = is_bounded && self.bytes_of(&history) <= SMALL_BYTES;
            candidates.push(SnapshotCandidate {
                is_small: is_small && !history.is_internal(),
                history,
                kind,
                blocks_trim,
            });
        }
        Ok(candidates)
    }

    /// Updates of an object since its snapshot, if this process has it loaded.
    fn unsaved(&self, history: &ObjectHistory) -> Option<UpdateVolume> {
        let state = self.policy.objects().replay_state();
        let loaded = state.any_playable(&history.object);
        loaded.ok().map(AnyObject::unsaved)
    }

    /// True if another snapshot of an object would have released nothing, and it has not changed since.
    async fn is_still_held(&self, history: &ObjectHistory) -> Result<bool, PlayError> {
        match self.examined.get(&history.object) {
            Some(LastExamination {
                log_size,
                outcome: Some(SnapshotOutcome::HeldAt(position)),
            }) if *position <= history.from => self.is_unchanged(history, log_size.end).await,
            Some(_) | None => Ok(false),
        }
    }

    /// Checks whether an object may have enough updates for a snapshot, without loading it.
    async fn may_be_due(
        &mut self,
        history: &ObjectHistory,
        every: SnapshotInterval,
    ) -> Result<bool, PlayError> {
        let now = self.log_size;
        let has_grown = |since| now.end.since(since) >= every.updates.div_ceil(CHECKS_PER_SNAPSHOT);
        let mut last = if let Some(last) = self.examined.get(&history.object) {
            *last
        } else {
            let end = history.as_of().min(now.end);
            let mut bytes = now.bytes;
            if !has_grown(end) {
                let added = estimate_bytes(self.log(), Span::new(end, now.end)).await?;
                bytes = bytes.saturating_sub(added);
            }
            LastExamination {
                log_size: LogSize { end, bytes },
                outcome: Some(SnapshotOutcome::NotDue),
            }
        };
        if has_grown(last.log_size.end) || now.bytes - last.log_size.bytes >= every.bytes {
            if last.outcome.is_none() || !self.is_unchanged(history, last.log_size.end).await? {
                return Ok(true);
            }
            last.log_size = now;
        }
        self.examined.insert(history.object.clone(), last);
        Ok(false)
    }

    /// True if the sequencer knows that an object has no record at or above `since`.
    async fn is_unchanged(
        &self,
        history: &ObjectHistory,
        since: Position,
    ) -> Result<bool, PlayError> {
        let is_older = |link: &StreamLink| match &link.backpointers {
            Backpointers::Known(last) => last.iter().all(|position| *position < since),
            Backpointers::Unknown => false,
        };
        let end = self.log().end_of(&[history.object.stream]).await?;
        Ok(end.streams.iter().any(is_older))
    }

    /// Writes the snapshots that are due. Returns true if an object that blocked the trim may have a
    /// new one. An object that cannot be replayed doesn't keep others from getting theirs.
    async fn write_all(&mut self, candidates: &[SnapshotCandidate], to: Position) -> bool {
        let (mut turn, mut is_any_blocking) = (None, false);
        let runs = candidates.chunk_by(|one, next| one.is_small && next.is_small);
        let batches: Vec<_> = runs.flat_map(|run| run.chunks(CONCURRENCY)).collect();
        for batch in batches {
            let outcomes = match self.keep_turn(&mut turn).await {
                Ok(()) => join_all(batch.iter().map(|it| self.write_if_due(it, to))).await,
                Err(error) => vec![Err(error); batch.len()],
            };
            for (candidate, outcome) in batch.iter().zip(outcomes) {
                let ObjectHistory { name, object, .. } = &candidate.history;
                match &outcome {
                    Ok(SnapshotOutcome::HeldAt(_)) => {}
                    Ok(outcome) => {
                        is_any_blocking |= candidate.blocks_trim;
                        if let SnapshotOutcome::Written(Some(bytes)) = outcome {
                            self.value_bytes.insert(object.clone(), *bytes);
                        }
                    }
                    Err(error) => {
                        tracing::warn!(%error, name, "could not write a snapshot");
                        // The lock may have been lost, and have another history now.
                        self.end_turn(turn.take()).await;
                        self.lock = None;
                    }
                }
                let (log_size, outcome) = (self.log_size, outcome.ok());
                let last = LastExamination { log_size, outcome };
                self.examined.insert(object.clone(), last);
            }
        }
        self.end_turn(turn).await;
        is_any_blocking
    }

    /// Acquires the lock, unless this task has it and its turn goes on.
    async fn keep_turn(&mut self, turn: &mut Option<LockTurn>) -> Result<(), RetentionError> {
        let clock = self.log().host().clock.clone();
        let is_over = |turn: &mut LockTurn| clock.now() >= turn.until || !turn.guard.is_held();
        self.end_turn(turn.take_if(is_over)).await;
        if turn.is_none() {
            let lock = match self.lock.take() {
                Some(lock) => lock,
                None => Lock::open(self.policy.objects(), LOCK).await?,
            };
            let owner = self.log().session().to_string();
            let guard = Box::pin(self.lock.insert(lock).acquire(owner, LEASE)).await?;
            let until = clock.now().plus(TURN);
            *turn = Some(LockTurn { guard, until });
        }
        Ok(())
    }

    async fn end_turn(&mut self, turn: Option<LockTurn>) {
        if let Some(turn) = turn
            && let Err(error) = turn.guard.release().await
        {
            tracing::info!(%error, "could not release the lock of retention; it expires");
            self.lock = None;
        }
    }

    /// Writes a snapshot if it is due. Only the task that has the lock replays the object.
    async fn write_if_due(
        &self,
        candidate: &SnapshotCandidate,
        to: Position,
    ) -> Result<SnapshotOutcome, RetentionError> {
        let (history, objects) = (&candidate.history, self.policy.objects());
        // Another task may have written one while this one waited for the lock.
        let newest = snapshot::manifests(self.log(), &history.object).await?;
        let newest = newest.values().filter(|it| !it.is_past).map(|it| it.as_of);
        if newest.max() > history.newest.as_ref().map(|newest| newest.as_of) {
            return Ok(SnapshotOutcome::NotDue);
        }
        let view = UntypedView::new(objects, history.object.stream, candidate.kind);
        view.sync().await?;
        let every = self.every.for_size(history.snapshot_bytes());
        let is_due = every.is_reached_by(view.unsaved());
        if !candidate.blocks_trim && !is_due {
            return Ok(SnapshotOutcome::NotDue);
        }
        let mut value_bytes = None;
        if history.object.kind == MapState::KIND {
            let map: Map = objects.host(history.object.stream);
            if candidate.blocks_trim {
                // Copies somewhat more than necessary, or the next round would find the next few.
                let more = self.log_size.end.since(to) / COPY_AHEAD;
                in_log::copy_forward(&map, to.plus(more)).await?;
            }
            value_bytes = Some(map.read_stale(in_log::value_bytes));
        } else if !is_due && history.newest.is_some() {
            // Its snapshot would make those of all other objects block the trim again (R4, R7).
            let lowest = objects
                .replay_state()
                .any_playable(&history.object)?
                .refers_to();
            if let Some(position) = lowest.filter(|position| *position <= history.from) {
                return Ok(SnapshotOutcome::HeldAt(position));
            }
        }
        let written = view.snapshot().await?;
        tracing::info!(name = history.name, as_of = %written.as_of, bytes = written.bytes, "wrote a snapshot");
        Ok(SnapshotOutcome::Written(value_bytes))
    }
}
