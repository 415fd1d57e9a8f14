//! Background work of retention: notes the time, writes due snapshots, expires pins, and trims.

use std::time::Duration;

use milonga_client::{Log, agreed_time};
use milonga_host::BoxFuture;
use milonga_wire::{Position, Span};
use tokio_util::sync::CancellationToken;

use super::needs::ObjectHistory;
use super::size::estimate_bytes;
use super::snapshots::SnapshotWriter;
use super::{
    LeaseWatch, Pin, RangeOwner, RequiredRange, RetentionError, RetentionPolicy, RetentionState,
    RetentionUpdate, TimedEnd, TrimResult,
};
use crate::metrics::retention_blocked;
use crate::types::observed_leases::ObservedLeases;
use crate::{Object, Objects, PlayError};

/// Shortest interval between two rounds.
const PAUSE: Duration = Duration::from_secs(10);
/// Interval for each object in the log: a round asks the servers about all of them.
const PAUSE_PER_OBJECT: Duration = Duration::from_millis(10);
/// Records that a round itself may append. Growth by no more than these is not worth a mark.
const OWN_RECORDS: u64 = 4;
/// A size limit forces snapshots only beyond this multiple of the bytes of all objects. One round
/// writes each object at most twice (R4), and must not make the next round due.
const OBJECT_BYTES_FACTOR: u64 = 2;
/// Bytes of all snapshots that a task writes into the reserve of a full disk. Each caretaker may do
/// so, and the smallest reserve has 8 MiB.
const RESERVE_BYTES_MAX: u64 = 1 << 20;

/// The least size limit for objects with so many bytes.
fn size_limit_min(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.sum::<u64>().saturating_mul(OBJECT_BYTES_FACTOR)
}

impl RetentionPolicy {
    /// The position up to which the log should long have been trimmed, if it is far above
    /// `trimmed`: something needs old records, or no task runs. Appends nothing.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn find_overdue(
        &self,
        trimmed: Position,
    ) -> BoxFuture<'_, Result<Option<Position>, PlayError>> {
        Box::pin(async move {
            let now_ms = match self.read(RetentionState::retention).await?.age_ms {
                Some(_) => agreed_time(self.log()).await,
                None => None,
            };
            let kept = Span::new(trimmed, self.played().max(trimmed));
            let overdue = |bytes_min| self.read_stale(|it| it.overdue(now_ms, bytes_min, kept));
            if overdue(0).is_none() {
                return Ok(None);
            }
            let histories = self.histories().await?;
            let bytes = histories.iter().map(ObjectHistory::snapshot_bytes);
            Ok(overdue(size_limit_min(bytes)))
        })
    }
}

/// Background task that carries out a [`RetentionPolicy`]. Any number may run at once: a lock lets
/// one at a time write snapshots, and the other steps are idempotent.
///
/// The task briefly loads every named object whose kind it knows when a snapshot may be due.
/// Caretakers run tasks for the kinds of this crate; a process with kinds of its own runs one for
/// those.
pub struct RetentionTask {
    policy: RetentionPolicy,
    snapshots: SnapshotWriter,
    pause: Duration,
    pins: ObservedLeases,
    trimmed: Position,
    /// It has written a mark while no disk was full, and not used the reserve since.
    may_use_reserve: bool,
    /// The need that made the last trim overdue.
    blocker: Option<RangeOwner>,
}

impl RetentionTask {
    /// Creates a task that uses the objects of this process.
    pub fn new(objects: &Objects) -> Self {
        Self {
            policy: RetentionPolicy::of(objects),
            snapshots: SnapshotWriter::new(objects),
            pause: PAUSE,
            pins: ObservedLeases::default(),
            trimmed: Position::FIRST,
            may_use_reserve: false,
            blocker: None,
        }
    }

    /// Sets the largest snapshot that the task handles. Larger objects don't fit its memory and
    /// are skipped.
    #[must_use]
    pub fn memory(mut self, bytes: u64) -> Self {
        self.snapshots.memory = bytes;
        self
    }

    /// Writes snapshots of objects of type `O` only, and expires no leases: for a process with a
    /// kind of its own, beside the caretakers. Each further call adds a type.
    #[must_use]
    pub fn only<O: Object>(mut self) -> Self {
        self.snapshots.kinds.push(O::KIND);
        self.policy.objects().register::<O>();
        self
    }

    /// Writes snapshots of the object `name` only: other objects may not fit this process's memory.
    #[must_use]
    pub fn named(mut self, name: &str) -> Self {
        self.snapshots.name = Some(name.to_owned());
        self
    }

    /// Runs until it is dropped. Expires leases that are not renewed, too.
    pub fn run(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let host = self.log().host().clone();
            let leases = LeaseWatch::new(self.policy.objects());
            let until_dropped = CancellationToken::new();
            let _dropped = until_dropped.clone().drop_guard();
            if self.snapshots.kinds.is_empty() {
                host.tasks.spawn(async move {
                    until_dropped.run_until_cancelled(leases.run()).await;
                });
            }
            loop {
                host.clock.sleep(host.random.jittered(self.pause)).await;
                // A mirror gets the snapshots and trims of its source.
                if self.log().is_mirror() {
                    // An idle client would never learn of the promotion.
                    let _ = self.log().newest_layout().await;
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
            self.snapshots.has_next_round = true;
            // The end comes first: after a pause between the two, new records must not look old.
            let end = self.log().end().await.map_err(PlayError::from)?.counter;
            // Trimmed records cannot be restored, so no single clock decides.
            let now_ms = agreed_time(self.log()).await;
            if now_ms.is_none() {
                tracing::warn!(
                    "server clocks disagree, or too few answered; nothing is trimmed by age"
                );
            }
            let appends = async {
                let has_written = self.write_mark(now_ms, end).await?;
                self.expire_pins().await.map(|()| has_written)
            };
            let appended = appends.await;
            // A full disk refuses those, and needs the trim most.
            if self.log().has_full_unit().await {
                Box::pin(self.use_reserve(now_ms, end)).await;
            } else {
                self.may_use_reserve |= appended?;
            }
            let histories = self.policy.histories().await?;
            self.pause = PAUSE.max(PAUSE_PER_OBJECT * histories.len() as u32);
            let bytes = histories.iter().map(|it| self.snapshots.bytes_of(it));
            let bytes_min = size_limit_min(bytes);
            let known = |state: &RetentionState| {
                (state.retained_at_least(now_ms, bytes_min), state.every())
            };
            let (released, every) = self.policy.read(known).await?;
            self.snapshots.write_due(histories, released, every).await?;
            // Read again: snapshots may take minutes, and an admin may have corrected the policy.
            let to = self.policy.read(|it| it.retained_from(now_ms)).await?;
            if to <= self.trimmed {
                self.report_blocker(None);
                return Ok(None);
            }
            let result = self.policy.trim(to).await?;
            self.trimmed = result.trimmed;
            let kept = Span::new(result.trimmed, end.max(result.trimmed));
            let overdue = self
                .policy
                .read_stale(|it| it.overdue(now_ms, bytes_min, kept));
            self.report_blocker(overdue.and(result.held_by.as_ref()));
            Ok(Some(result))
        })
    }

    /// Sets the gauge of overdue trims, and warns once of each need that blocks them.
    fn report_blocker(&mut self, need: Option<&RequiredRange>) {
        retention_blocked().set(u8::from(need.is_some()));
        let before = std::mem::replace(&mut self.blocker, need.map(|need| need.what.clone()));
        if let Some(need) = need.filter(|_| before != self.blocker) {
            tracing::warn!(
                by = %need.what,
                from = %need.from,
                "retention cannot trim the log; see `milonga log retention`"
            );
        }
    }

    /// Writes a mark and small snapshots into the reserve, so that later rounds can trim. Once
    /// until the disks have space again: the reserve must last for an admin's trim.
    async fn use_reserve(&mut self, now_ms: Option<u64>, end: Position) {
        let (retention, every) = self.policy.read_stale(|it| (it.retention(), it.every()));
        let is_wanted = retention.has_limit() && self.snapshots.kinds.is_empty();
        if !is_wanted || !std::mem::take(&mut self.may_use_reserve) {
            return;
        }
        let mut task = Self::new(&Objects::new(
            &self.log().with_space(milonga_client::SpaceClass::Reserve),
        ));
        task.snapshots.memory = RESERVE_BYTES_MAX;
        task.snapshots.budget_bytes = Some(RESERVE_BYTES_MAX.into());
        let save = async {
            task.write_mark(now_ms, end).await?;
            let histories = task.policy.histories().await?;
            task.snapshots.write_due(histories, end, every).await
        };
        if let Err(error) = save.await {
            tracing::warn!(%error, "retention cannot free a full disk; try `milonga log trim`");
        }
    }

    /// Writes the snapshots that block a trim up to `to`, then trims up to there, but not beyond
    /// the lowest need.
    ///
    /// # Errors
    /// [`RetentionError`].
    pub fn trim(&mut self, to: Position) -> BoxFuture<'_, Result<TrimResult, RetentionError>> {
        Box::pin(async move {
            self.snapshots.has_next_round = false;
            let every = self.policy.read(RetentionState::every).await?;
            let lost_parts = || self.policy.objects().losses().snapshot_parts.len();
            loop {
                let known = lost_parts();
                let histories = self.policy.histories().await?;
                self.snapshots.write_due(histories, to, every).await?;
                let result = self.policy.trim(to).await?;
                // Otherwise the trim has found a snapshot that must be replaced.
                if lost_parts() == known {
                    return Ok(result);
                }
            }
        })
    }

    /// Writes a mark with the log's end, if the log has grown and some time has passed. Returns
    /// true if it did.
    async fn write_mark(&self, now_ms: Option<u64>, end: Position) -> Result<bool, RetentionError> {
        let Some(wall_ms) = now_ms else {
            return Ok(false);
        };
        let log = self.log();
        let known = |state: &RetentionState| (state.wants_marks(), state.newest_mark());
        let (is_wanted, newest) = self.policy.read(known).await?;
        let is_due = newest.is_none_or(|newest| {
            let waited = wall_ms.abs_diff(newest.wall_ms);
            waited >= PAUSE.as_millis() as u64 && newest.end.plus(OWN_RECORDS) < end
        });
        if !is_wanted || !is_due {
            return Ok(false);
        }
        let from = newest.map_or(Position::FIRST, |newest| newest.end);
        let added = estimate_bytes(log, Span::new(from.min(end), end)).await;
        let bytes = newest.map_or(0, |newest| newest.bytes) + added.map_err(PlayError::from)?;
        let mark = TimedEnd {
            wall_ms,
            end,
            bytes,
        };
        self.policy.update(&RetentionUpdate::Mark(mark)).await?;
        Ok(true)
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
}
