//! Background work of retention: notes the time, writes due snapshots, expires pins, and trims.

use std::time::Duration;

use milonga_client::Log;
use milonga_host::observed_leases::ObservedLeases;
use milonga_host::{BoxFuture, PollInterval};
use milonga_wire::{FeatureLevel, Position, Role, Span, StreamId};
use tokio_util::sync::CancellationToken;

use super::size::estimate_bytes;
use super::snapshots::SnapshotWriter;
use super::survey::StreamSurvey;
use super::trimmer::StreamTrimmer;
use super::{
    DIVERGED_CURSOR, FullDisk, LeaseWatch, MARK_INTERVAL_MS, Pin, RetentionError, RetentionPolicy,
    RetentionState, RetentionUpdate, TimedEnd, TrimResult,
};
use crate::metrics::retention_blocked;
use crate::{Cursors, Object, Objects, PlayError};

/// Interval between two rounds, and its increase for each stream that the units list.
const PAUSE: Duration = Duration::from_secs(5);
const PAUSE_PER_STREAM: Duration = Duration::from_micros(250);
/// Interval between two rounds while the log is quiet: no disk is full, no hole is open, no limit
/// of age applies, and the stored bytes change by less than `QUIET_BYTES` in a round.
const QUIET_PAUSE: Duration = Duration::from_secs(15);
const QUIET_BYTES: u64 = 16 << 10;
/// Shortest interval between two marks.
const MARK_PAUSE_MS: u64 = 10_000;
/// Records that a round itself may append. Growth by no more than these is not worth a mark.
const OWN_RECORDS: u64 = 4;
/// A trim of the whole log examines every object. So the pause between two such trims grows by one
/// round for each multiple of this number of objects.
const OBJECTS_PER_ROUND: usize = 16;
/// Rounds for which a hole is left to its writer and to readers.
const HOLE_ROUNDS: usize = 4;
/// Rounds between two searches for cursors that block trims.
const REPORT_ROUNDS: usize = 12;

/// Background task that carries out a [`RetentionPolicy`]. Any number may run at once: a lock lets
/// one at a time write snapshots, and the other steps are idempotent.
///
/// The task briefly loads every named object whose kind it knows when a snapshot may be due.
/// Caretakers run tasks for the kinds of this crate; a process with kinds of its own runs one for
/// those. Trims need the control role, but not the kinds.
pub struct RetentionTask {
    policy: RetentionPolicy,
    snapshots: SnapshotWriter,
    interval: PollInterval,
    /// The number of streams at the last round, and their bytes.
    streams: u32,
    stored_bytes: u64,
    pins: ObservedLeases,
    pub(super) trimmer: StreamTrimmer,
    /// Stays loaded between rounds.
    cursors: Cursors,
    rounds: usize,
    /// The end of the log at the last check for holes.
    earlier_end: Position,
    /// The trim point of the whole log.
    trimmed: Position,
    /// The cursors that were last found to block trims.
    blockers: Vec<String>,
}

impl RetentionTask {
    /// Creates a task that uses the objects of this process.
    pub fn new(objects: &Objects) -> Self {
        Self {
            policy: RetentionPolicy::of(objects),
            snapshots: SnapshotWriter::new(objects),
            interval: PollInterval::new(PAUSE),
            streams: 0,
            stored_bytes: 0,
            pins: ObservedLeases::default(),
            trimmed: Position::FIRST,
            trimmer: StreamTrimmer::new(&RetentionPolicy::of(objects)),
            cursors: Cursors::of(objects),
            rounds: 0,
            earlier_end: Position::FIRST,
            blockers: vec![],
        }
    }

    /// Sets the time for which a snapshot or a removal must have been known before the records
    /// behind it are trimmed, so that watches can read them. The default is ten seconds. A task
    /// that runs only one round needs zero. A full disk ends the grace.
    #[must_use]
    pub fn grace(mut self, grace: Duration) -> Self {
        self.trimmer.grace = grace;
        self
    }

    /// Sets the largest snapshot that the task handles. Larger objects don't fit its memory and
    /// are skipped.
    #[must_use]
    pub fn memory(mut self, bytes: u64) -> Self {
        self.snapshots.memory = bytes;
        self
    }

    /// Writes snapshots of objects of type `O` only, and neither trims nor expires leases: for a
    /// process with a kind of its own, beside the caretakers. Each further call adds a type.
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
                let pause = self.interval.pause() + PAUSE_PER_STREAM * self.streams;
                host.clock.sleep(host.random.jittered(pause)).await;
                // A mirror gets the snapshots and trims of its source.
                if self.log().is_mirror() {
                    // An idle client would never learn of the promotion.
                    let _ = self.log().newest_layout().await;
                    continue;
                }
                if let Err(error) = Box::pin(self.work()).await {
                    tracing::info!(%error, "retention work failed");
                    self.interval.note_round(true, QUIET_PAUSE);
                }
            }
        })
    }

    fn log(&self) -> &Log {
        self.policy.log()
    }

    /// Runs one round. If the retention of the log releases any records, returns the position up to
    /// which those without a stream are trimmed.
    ///
    /// # Errors
    /// [`RetentionError`].
    pub fn work(&mut self) -> BoxFuture<'_, Result<Option<TrimResult>, RetentionError>> {
        Box::pin(async move {
            // The end comes before the time: after a pause, new records must not look old.
            let end = self.log().end().await.map_err(PlayError::from)?.counter;
            let full = FullDisk::find(self.log()).await?;
            let is_full = full.is_some();

            // Failed appends must not stop the trims.
            let mut noted = self.expire_pins().await;
            let mut survey = self.policy.survey_kinds(&self.snapshots.kinds).await?;
            self.adjust_interval(&survey, is_full);
            if self.snapshots.kinds.is_empty() {
                noted = noted.and(self.write_mark(&survey, end).await);
            }

            let written = if self.is_diverged() {
                Ok(false)
            } else {
                Box::pin(self.snapshots.write_due(&survey, full)).await
            };

            let mut result = None;
            if self.snapshots.kinds.is_empty() && self.log().caller().may(Role::Control) {
                self.fill_holes(Span::new(survey.watermark.min(end), end), is_full)
                    .await;
                if is_full || !matches!(written, Ok(false)) {
                    survey = self.policy.survey().await?;
                }
                result = Box::pin(self.trim_all(&survey, is_full)).await?;
            }

            noted.and(written).and(Ok(result))
        })
    }

    /// True if snapshots are forbidden (R16). Call it after a survey, which syncs the cursors.
    fn is_diverged(&self) -> bool {
        self.cursors
            .read_stale(|all| all.get(DIVERGED_CURSOR).is_some())
    }

    fn adjust_interval(&mut self, survey: &StreamSurvey, is_full: bool) {
        let stored_bytes = survey.usage.values().map(|usage| usage.bytes).sum();
        let before = std::mem::replace(&mut self.stored_bytes, stored_bytes);
        self.streams = survey.usage.len() as u32;
        let has_hole = survey.watermark < self.earlier_end;
        let is_busy = is_full
            || has_hole
            || survey.policy.wants_marks()
            || stored_bytes.abs_diff(before) >= QUIET_BYTES;
        self.interval.note_round(is_busy, QUIET_PAUSE);
    }

    /// Dead writers and refused appends leave holes that no reader may ever meet, and no trim
    /// passes one. `open` reaches from the watermark to the end. A full disk cannot wait.
    async fn fill_holes(&mut self, open: Span, is_full: bool) {
        let mut overdue = Position::FIRST;
        if self.rounds.is_multiple_of(HOLE_ROUNDS) {
            // A later term may have a lower end.
            overdue = std::mem::replace(&mut self.earlier_end, open.end).min(open.end);
        }
        if !is_full && overdue <= open.start {
            return;
        }

        let log = self.log();
        let filled = async { log.check_trim(log.end().await?.counter).await };
        if let Err(error) = filled.await {
            tracing::info!(%error, "holes may hold trims back");
        }
    }

    /// Trims the streams, then the start of the log as far as that needs no snapshot.
    async fn trim_all(
        &mut self,
        survey: &StreamSurvey,
        is_full: bool,
    ) -> Result<Option<TrimResult>, RetentionError> {
        let is_complete = self.trimmer.trim(survey, is_full).await?;

        let round = self.rounds;
        self.rounds += 1;
        if round.is_multiple_of(REPORT_ROUNDS) {
            self.report_blockers(survey).await?;
        }

        // Read again, since an admin may have corrected the policy.
        let released = self
            .policy
            .read(|it| it.retained_from(survey.now_ms))
            .await?;
        let to = released
            .min(survey.policy.retained_from(survey.now_ms))
            .min(survey.watermark);
        if to == Position::FIRST || !is_complete {
            return Ok(None);
        }

        if to > self.trimmed && round.is_multiple_of(1 + survey.objects.len() / OBJECTS_PER_ROUND) {
            self.trimmed = self.policy.trim(to).await?.trimmed;
        }

        let to = survey.released(self.log(), StreamId::NONE).await?;
        let held_by = survey
            .holds
            .lowest(&[StreamId::NONE])
            .filter(|it| it.from < to);
        Ok(Some(TrimResult {
            trimmed: held_by.map_or(to, |hold| hold.from),
            held_by: held_by.cloned(),
        }))
    }

    /// Sets the gauge of blocked trims, and warns once of each cursor that blocks them.
    async fn report_blockers(&mut self, survey: &StreamSurvey) -> Result<(), PlayError> {
        let found = self.policy.blocking_cursors_in(survey).await?;
        retention_blocked().set(u8::from(!found.is_empty()));
        for new in found.iter().filter(|it| !self.blockers.contains(&it.name)) {
            tracing::warn!(
                cursor = new.name,
                bytes = new.bytes,
                "retention cannot trim past a cursor; see `milonga stream list`"
            );
        }
        self.blockers = found.into_iter().map(|it| it.name).collect();
        Ok(())
    }

    /// Writes the snapshots that block a trim of the whole log up to `to`, then trims up to there,
    /// but not beyond the lowest need.
    ///
    /// # Errors
    /// [`RetentionError`].
    pub fn trim(&mut self, to: Position) -> BoxFuture<'_, Result<TrimResult, RetentionError>> {
        Box::pin(async move {
            let lost_parts = || self.policy.objects().losses().snapshot_parts.len();
            loop {
                let known = lost_parts();
                let histories = self.policy.histories().await?;
                let survey = self.policy.survey().await?;
                if !self.is_diverged() {
                    self.snapshots
                        .write_blocking(&survey, histories, to)
                        .await?;
                }
                let result = self.policy.trim(to).await?;
                // Otherwise the trim has found a snapshot that must be replaced.
                if lost_parts() == known {
                    return Ok(result);
                }
            }
        })
    }

    /// Writes a mark with the log's end, if a limit needs one and some time has passed.
    async fn write_mark(&self, survey: &StreamSurvey, end: Position) -> Result<(), RetentionError> {
        let Some(wall_ms) = survey.now_ms else {
            if survey.policy.wants_marks() {
                tracing::warn!(
                    "server clocks disagree, or too few answered; nothing is trimmed by age"
                );
            }
            return Ok(());
        };

        let newest = survey.policy.newest_mark();
        let has_limit = survey.policy.retention().has_limit();
        let is_due = newest.is_none_or(|newest| {
            let has_grown = has_limit && newest.end.plus(OWN_RECORDS) < end;
            // Marks go on until one finds all records old enough, since a gap is a pause (R17).
            let young_from = |age_ms| survey.policy.older_than(age_ms, newest.wall_ms);
            let passed_ms = wall_ms.abs_diff(newest.wall_ms);
            passed_ms >= MARK_PAUSE_MS && (has_grown || survey.has_ageing_record(|_| newest.end))
                || passed_ms >= MARK_INTERVAL_MS && survey.has_ageing_record(young_from)
        });
        if !is_due {
            return Ok(());
        }

        let (from, mut bytes) = newest.map_or((Position::FIRST, 0), |it| (it.end, it.bytes));
        if has_limit {
            let added = estimate_bytes(self.log(), Span::new(from.min(end), end)).await;
            bytes = bytes.saturating_add(added.map_err(PlayError::from)?);
        }

        let mark = TimedEnd {
            wall_ms,
            end,
            bytes,
        };
        let level = self
            .log()
            .layout()
            .await
            .map_err(PlayError::from)?
            .layout
            .level;
        let update = match survey.policy.paused_since(wall_ms) {
            Some(_) if level >= FeatureLevel::PAUSES => RetentionUpdate::MarkAfterPause(mark),
            Some(_) | None => RetentionUpdate::Mark(mark),
        };
        self.policy.update(&update).await?;
        Ok(())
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
