//! Snapshots that retention writes: of objects with many new updates, and of those that block a
//! trim.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use milonga_client::{End, Log};
use milonga_host::Moment;
use milonga_wire::limits::BACKPOINTERS;
use milonga_wire::{Backpointers, Position, Span, Term};

use super::needs::ObjectHistory;
use super::size::estimate_bytes;
use super::{MEMORY, RetentionError, RetentionPolicy, SnapshotInterval};
use crate::codec::ObjectId;
use crate::lock::LockGuard;
use crate::map::{MapState, in_log};
use crate::replay::any_object::{AnyObject, ObjectKind};
use crate::untyped_view::UntypedView;
use crate::{Lock, Map, Object, Objects, PlayError, UpdateVolume, snapshot};

/// Name of the lock that a task holds while it writes snapshots.
pub const SNAPSHOT_LOCK: &str = "milonga/keeper";
/// Lease of that lock.
const LEASE: Duration = Duration::from_secs(15);
/// Time after which a task lets others have the lock.
const TURN: Duration = Duration::from_secs(10);
/// An object is examined again once the log has grown by this fraction of the updates that make a
/// snapshot due: one record may hold several updates.
const CHECKS_PER_SNAPSHOT: u64 = 16;
/// This fraction of the kept log is searched for values that are copied forward with those that
/// block a trim.
const COPY_AHEAD: u64 = 4;
/// Objects with snapshots up to this size are examined concurrently, this many at a time.
const SMALL_BYTES: u64 = 1 << 20;
const CONCURRENCY: usize = 32;
/// Bytes that the snapshot of an empty object adds to a log unit's disk, at most.
const SNAPSHOT_OVERHEAD_BYTES: u64 = 1 << 10;

/// Finds the objects that need a snapshot, and writes those.
pub(super) struct SnapshotWriter {
    policy: RetentionPolicy,
    /// Size of the largest snapshot that it handles.
    pub(super) memory: u64,
    /// Bytes that it may still write, by a high estimate; `None` for no limit.
    pub(super) budget_bytes: Option<AtomicU64>,
    /// Kinds of the objects that get snapshots; empty for all.
    pub(super) kinds: Vec<&'static str>,
    /// Name of the only object that gets snapshots; `None` for all.
    pub(super) name: Option<String>,
    /// A later round makes up for snapshots that this one leaves to other tasks.
    pub(super) has_next_round: bool,
    lock: Option<Lock>,
    log_size: LogSize,
    /// Valid for the snapshot interval `every` and for `term`: a later term may issue positions
    /// again.
    examined: BTreeMap<ObjectId, LastExamination>,
    every: SnapshotInterval,
    term: Term,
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
    /// At its present rate of updates, it is not due before the log has grown by so many positions.
    DueAfter(u64),
    Written {
        /// For a map, the bytes of its values in the log.
        value_bytes: Option<u64>,
    },
    /// The state refers to this position, so another snapshot would release nothing; or the
    /// snapshot would be too large.
    HeldAt(Position),
}

/// An object that has to be loaded to see whether it needs a snapshot.
struct SnapshotCandidate {
    history: ObjectHistory,
    kind: ObjectKind,
    blocks_trim: bool,
    is_small: bool,
}

/// The lock, held for the snapshots of several objects. Its records make the log grow, so taking it
/// for each of thousands of objects would make the next round due (R7).
struct LockTurn {
    guard: LockGuard,
    until: Moment,
}

impl SnapshotWriter {
    pub(super) fn new(objects: &Objects) -> Self {
        Self {
            policy: RetentionPolicy::of(objects),
            memory: MEMORY,
            budget_bytes: None,
            kinds: vec![],
            name: None,
            has_next_round: true,
            lock: None,
            log_size: LogSize::default(),
            examined: BTreeMap::new(),
            every: SnapshotInterval::default(),
            term: Term::GENESIS,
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
        let existing: BTreeSet<_> = histories.iter().map(|it| &it.object).collect();
        self.examined.retain(|it, _| existing.contains(it));
        self.value_bytes.retain(|it, _| existing.contains(it));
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
        self.measure_log().await?;
        histories.retain(|history| self.name.as_ref().is_none_or(|name| *name == history.name));
        histories.retain(|it| self.kinds.is_empty() || self.kinds.contains(&&*it.object.kind));
        // The last one needs no second snapshot (R4), so it should be the largest.
        histories.sort_by_key(|history| (!history.is_internal(), history.snapshot_bytes()));
        let to = self
            .find_lowest_held(&histories)
            .await?
            .map_or(to, |held| to.min(held));
        let mut candidates = vec![];
        for history in histories {
            let Some(kind) = self.policy.objects().kind(&history.object.kind) else {
                continue;
            };
            let blocks_trim = history.blocks_trim(to, self.log_size.end);
            if !blocks_trim && !self.may_be_due(&history).await? {
                continue;
            }
            if history.snapshot_bytes() > self.memory {
                tracing::info!(
                    name = history.name,
                    "snapshots are too large for this retention task; run one with a higher limit"
                );
                continue;
            }
            candidates.push(SnapshotCandidate {
                is_small: self.is_small(&history).await?,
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

    async fn measure_log(&mut self) -> Result<(), PlayError> {
        let End { term, counter, .. } = self.log().end().await?;
        if std::mem::replace(&mut self.term, term) != term {
            self.examined.clear();
        }
        let added = Span::new(self.log_size.end.min(counter), counter);
        self.log_size.bytes += estimate_bytes(self.log(), added).await?;
        self.log_size.end = counter;
        Ok(())
    }

    /// The lowest position that an unchanged object is known to refer to. No snapshot lets a trim
    /// pass it.
    async fn find_lowest_held(
        &self,
        histories: &[ObjectHistory],
    ) -> Result<Option<Position>, PlayError> {
        let mut held: Vec<_> = histories
            .iter()
            .filter_map(|history| {
                let last = self.examined.get(&history.object)?;
                let Some(SnapshotOutcome::HeldAt(position)) = last.outcome else {
                    return None;
                };
                Some((position, history, last.log_size.end))
            })
            .collect();
        held.sort_by_key(|(position, ..)| *position);
        for (position, history, since) in held {
            if self.count_records(history, since).await? == Some(0) {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// Checks whether an object may have enough updates for a snapshot, without loading it.
    async fn may_be_due(&mut self, history: &ObjectHistory) -> Result<bool, PlayError> {
        let every = self.every.for_size(history.snapshot_bytes());
        let now = self.log_size;
        if self
            .unsaved(history)
            .is_some_and(|it| !every.is_reached_by(it))
        {
            return Ok(false);
        }
        let last = self
            .examined
            .get(&history.object)
            .copied()
            .unwrap_or(LastExamination {
                log_size: LogSize {
                    end: history.as_of(),
                    bytes: 0,
                },
                outcome: Some(SnapshotOutcome::NotDue),
            });
        let then = last.log_size;
        let mut positions = every.updates.div_ceil(CHECKS_PER_SNAPSHOT);
        if let Some(SnapshotOutcome::DueAfter(expected)) = last.outcome {
            positions = positions.max(expected);
        }
        let has_grown = now.end.since(then.end) >= positions;
        if !has_grown && now.bytes - then.bytes < every.bytes {
            return Ok(false);
        }
        if last.outcome.is_none() || self.count_records(history, then.end).await? != Some(0) {
            return Ok(true);
        }
        let unchanged = LastExamination {
            log_size: now,
            ..last
        };
        self.examined.insert(history.object.clone(), unchanged);
        Ok(false)
    }

    /// True if an object may be loaded beside others: it takes little memory, and has not failed.
    async fn is_small(&self, history: &ObjectHistory) -> Result<bool, PlayError> {
        let last = self.examined.get(&history.object);
        if history.is_internal() || last.is_some_and(|last| last.outcome.is_none()) {
            return Ok(false);
        }
        let bytes = self.bytes_of(history);
        if let Some(unsaved) = self.unsaved(history) {
            return Ok(bytes + unsaved.bytes <= SMALL_BYTES);
        }
        let has_few_records = self
            .count_records(history, history.as_of())
            .await?
            .is_some();
        Ok(has_few_records && bytes <= SMALL_BYTES)
    }

    /// Counts an object's records from `since` on; `None` if the sequencer cannot name them all.
    async fn count_records(
        &self,
        history: &ObjectHistory,
        since: Position,
    ) -> Result<Option<usize>, PlayError> {
        let end = self.log().end_of(&[history.object.stream]).await?;
        let Some(Backpointers::Known(last)) = end.streams.first().map(|it| &it.backpointers) else {
            return Ok(None);
        };
        let count = last.iter().filter(|position| **position >= since).count();
        Ok((count < BACKPOINTERS).then_some(count))
    }

    /// Writes the snapshots that are due. Returns true if an object that blocked the trim may have
    /// a new one. An object that cannot be replayed doesn't keep others from getting theirs.
    async fn write_all(&mut self, candidates: &[SnapshotCandidate], to: Position) -> bool {
        let mut turn = None;
        let mut is_any_blocking = false;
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
                        if let SnapshotOutcome::Written {
                            value_bytes: Some(bytes),
                        } = outcome
                        {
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
                let log_size = self.log_size;
                let outcome = outcome.ok();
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
                None => Lock::open(self.policy.objects(), SNAPSHOT_LOCK).await?,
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
        let history = &candidate.history;
        let objects = self.policy.objects();
        // Another task may have written one while this one waited for the lock. That one may still
        // block the trim.
        let newest = snapshot::manifests(self.log(), &history.object).await?;
        let newest = newest.values().filter(|it| !it.is_past).map(|it| it.as_of);
        if self.has_next_round && newest.max() > history.listed_as_of {
            return Ok(SnapshotOutcome::NotDue);
        }
        let view = UntypedView::new(objects, history.object.stream, candidate.kind);
        view.sync().await?;
        let every = self.every.for_size(history.snapshot_bytes());
        let is_due = every.is_reached_by(view.unsaved());
        if !candidate.blocks_trim && !is_due {
            // Each examination loads the whole object.
            let updates = view.unsaved().updates;
            let positions = self.log_size.end.since(history.as_of());
            let per_position = updates.div_ceil(positions.max(1)).max(1);
            let missing = every.updates.saturating_sub(updates);
            return Ok(SnapshotOutcome::DueAfter(missing / per_position));
        }
        let map =
            (history.object.kind == MapState::KIND).then(|| objects.host(history.object.stream));
        let values = |map: &Map| map.read_stale(in_log::value_bytes);
        let bytes =
            history.snapshot_bytes() + view.unsaved().bytes + map.as_ref().map_or(0, values);
        let take = |left: u64| left.checked_sub(bytes + SNAPSHOT_OVERHEAD_BYTES);
        if let Some(budget) = &self.budget_bytes
            && (budget.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take)).is_err()
        {
            return Ok(SnapshotOutcome::HeldAt(history.from));
        }
        // It could not fit into the reserve, which a forced trim needs.
        if history.snapshot_bytes() > MEMORY && self.log().has_full_unit().await {
            let state = objects.replay_state();
            let (_, bytes) = state.any_playable(&history.object)?.snapshot().finish();
            if bytes > MEMORY {
                return Ok(SnapshotOutcome::NotDue);
            }
        }
        let mut value_bytes = None;
        if let Some(map) = map {
            if candidate.blocks_trim {
                // Copies somewhat more than necessary, or the next round would find the next few.
                let more = self.log_size.end.since(to) / COPY_AHEAD;
                in_log::copy_forward(&map, to.plus(more)).await?;
            }
            value_bytes = Some(values(&map));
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
        let written = view.snapshot_with(self.log(), to).await?;
        tracing::info!(name = history.name, as_of = %written.as_of, bytes = written.bytes, "wrote a snapshot");
        Ok(SnapshotOutcome::Written { value_bytes })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;

    use milonga_wire::Role;

    use super::*;
    use crate::Counter;
    use crate::retention::tests::many_counters;
    use crate::testing::Cluster;

    /// Makes every object a candidate at first, and none due.
    const EVERY: SnapshotInterval = SnapshotInterval {
        updates: 16,
        bytes: u64::MAX,
    };

    async fn run_round(writer: &mut SnapshotWriter) {
        let histories = writer.policy.histories().await.unwrap();
        let written = writer.write_due(histories, Position::FIRST, EVERY).await;
        written.unwrap();
    }

    fn caretaker(cluster: &Cluster) -> SnapshotWriter {
        SnapshotWriter::new(&Objects::new(&cluster.client(Role::Control)))
    }

    /// A caretaker runs for months, while topics and locks come and go.
    #[tokio::test(start_paused = true)]
    async fn a_removed_object_is_forgotten() {
        let cluster = Cluster::new(1, 1, 1);
        let (_, counters) = many_counters(&cluster, 2).await;
        let mut writer = caretaker(&cluster);
        run_round(&mut writer).await;
        assert!(writer.examined.contains_key(counters[0].named()));

        counters[0].objects().remove("0").await.unwrap();
        run_round(&mut writer).await;

        let is_known = |counter: &Counter| writer.examined.contains_key(counter.named());
        assert!(!is_known(&counters[0]) && is_known(&counters[1]));
    }

    /// A new term may issue positions again, so new records may lie below the end that was noted.
    #[tokio::test(start_paused = true)]
    async fn examinations_end_with_their_term() {
        let cluster = Cluster::new(1, 1, 1);
        let (log, counters) = many_counters(&cluster, 1).await;
        let mut writer = caretaker(&cluster);
        writer.measure_log().await.unwrap();
        cluster.burn(100, &[]);
        let end = log.end().await.unwrap().counter;
        let last = LastExamination {
            log_size: LogSize { end, bytes: 0 },
            outcome: Some(SnapshotOutcome::NotDue),
        };
        writer.examined.insert(counters[0].named().clone(), last);
        writer.every = EVERY;

        cluster.restart_sequencer("q-0");
        cluster.next_term().await;
        for _ in 0..EVERY.updates {
            assert!(counters[0].add(1).await.unwrap() < end);
        }
        run_round(&mut writer).await;

        let manifests = snapshot::manifests(&log, counters[0].named()).await;
        assert_eq!(manifests.unwrap().len(), 1);
    }

    /// Regression: a large object was loaded sixteen times for each of its snapshots.
    #[tokio::test(start_paused = true)]
    async fn a_steadily_updated_object_is_loaded_twice_for_a_snapshot() {
        let cluster = Cluster::new(1, 1, 1);
        let (log, counters) = many_counters(&cluster, 1).await;
        let counter = &counters[0];
        let mut writer = caretaker(&cluster);
        let every = SnapshotInterval {
            updates: 1_600,
            ..EVERY
        };
        let mut examinations = BTreeSet::new();
        let mut rounds = 0;

        while snapshot::manifests(&log, counter.named())
            .await
            .unwrap()
            .is_empty()
        {
            join_all((0..100).map(|_| counter.add(1))).await;
            let histories = writer.policy.histories().await.unwrap();
            writer
                .write_due(histories, Position::FIRST, every)
                .await
                .unwrap();
            examinations.insert(writer.examined[counter.named()].log_size.end);
            rounds += 1;
        }

        assert_eq!((rounds, examinations.len()), (16, 2));
    }

    /// The memory of a task is bounded by that of one large object, or of a few small ones.
    #[tokio::test(start_paused = true)]
    async fn only_a_limited_number_of_small_objects_is_loaded_at_a_time() {
        let cluster = Cluster::new(1, 1, 1);
        many_counters(&cluster, 3 * CONCURRENCY).await;
        let mut writer = caretaker(&cluster);
        let objects = writer.policy.objects().clone();
        let loaded_max = Arc::new(AtomicUsize::new(0));
        let runtime = objects.clone();
        let seen = Arc::clone(&loaded_max);
        cluster.rule(move |_, _| {
            seen.fetch_max(runtime.replay_state().streams().len(), Ordering::Relaxed);
            None
        });

        let histories = writer.policy.histories().await;
        let end = objects.log().end().await;
        writer
            .write_due(histories.unwrap(), end.unwrap().counter, EVERY)
            .await
            .unwrap();

        // The directory, the policy and the lock stay loaded.
        assert_eq!(loaded_max.load(Ordering::Relaxed), CONCURRENCY + 3);
    }
}
