//! Snapshots that retention writes: of objects with many new updates or much garbage, and of those
//! that block an admin's trim of the whole log.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use milonga_client::Log;
use milonga_host::Moment;
use milonga_wire::{Position, SpaceClass, Span, StreamId};

use super::needs::ObjectHistory;
use super::snapshot_lock::SnapshotLock;
use super::survey::{StreamSurvey, SurveyedObject};
use super::{FullDisk, MEMORY, RetentionError};
use crate::codec::ObjectId;
use crate::map::{MapState, in_log};
use crate::replay::any_object::ObjectKind;
use crate::untyped_view::UntypedView;
use crate::{Map, Object, Objects, PlayError, UpdateVolume, snapshot};

/// Objects up to this size are loaded concurrently, this many at a time.
const SMALL_BYTES: u64 = 1 << 20;
pub(super) const CONCURRENCY: usize = 32;
/// Bytes that the snapshot of an empty object adds to a log unit's disk, at most.
const SNAPSHOT_OVERHEAD_BYTES: u64 = 1 << 10;
/// A snapshot is written for the sake of space if it frees this multiple of what it appends.
const GAIN_FACTOR: u64 = 3;
const IDLE_GAIN_FACTOR: u64 = 2;
/// A few updates may have emptied a large object, which only loading it shows. This is the shortest
/// pause between two loads. Unless a disk is full, it grows by a second for each
/// `LOADED_BYTES_PER_SECOND` of the snapshot.
const LOAD_PAUSE: Duration = Duration::from_secs(15);
const LOADED_BYTES_PER_SECOND: u64 = 512 << 10;

/// Finds the objects that need a snapshot, and writes those.
pub(super) struct SnapshotWriter {
    objects: Objects,
    /// Size of the largest snapshot that it handles.
    pub(super) memory: u64,
    /// Kinds of the objects that get snapshots; empty for all.
    pub(super) kinds: Vec<&'static str>,
    /// Name of the only object that gets snapshots; `None` for all.
    pub(super) name: Option<String>,
    lock: SnapshotLock,
    /// While a disk is full, the bytes that this round may still write into its reserve.
    reserve_bytes: Option<AtomicU64>,
    pub(super) examined: BTreeMap<StreamId, LastExamination>,
}

/// The last time that the state of an object was judged.
#[derive(Clone, Copy)]
pub(super) struct LastExamination {
    /// The span of the object's untrimmed records when it was examined; `None` after a failure.
    kept: Option<Span>,
    /// It stays loaded and has just changed, so it is judged once more when it is idle.
    is_busy: bool,
    /// Until this time, only many new updates make it worth loading.
    pause_end: Moment,
    /// The number of records in the stream below which the snapshot interval cannot be reached.
    records_due: u64,
}

/// An object that may need a snapshot.
struct SnapshotCandidate<'a> {
    object: &'a SurveyedObject,
    kind: ObjectKind,
    kept: Span,
    records: u64,
    /// Position and size of its newest snapshot.
    manifest: Option<Position>,
    saved_bytes: u64,
    /// Upper bounds of the updates since the newest snapshot.
    unsaved: UpdateVolume,
    /// True if the trim that the newest snapshot allows is done. Otherwise whatever holds that trim
    /// back would also keep another snapshot from freeing space.
    is_trimmed: bool,
}

#[derive(Clone, Copy)]
enum SnapshotPlan {
    /// No snapshot is due before so many more updates, unless they are large.
    Wait {
        updates: u64,
    },
    Write {
        bytes: u64,
        copies_values: bool,
    },
}

/// The plan for one object; `None` if it must wait for room.
type PlanResult = Result<Option<SnapshotPlan>, RetentionError>;

impl SnapshotWriter {
    pub(super) fn new(objects: &Objects) -> Self {
        Self {
            objects: objects.clone(),
            memory: MEMORY,
            kinds: vec![],
            name: None,
            lock: SnapshotLock::new(objects),
            reserve_bytes: None,
            examined: BTreeMap::new(),
        }
    }

    fn log(&self) -> &Log {
        self.objects.log()
    }

    /// The kind of an object, if this writer is responsible for it.
    fn kind_of(&self, name: &str, object: &ObjectId) -> Option<ObjectKind> {
        let is_own = self.name.as_ref().is_none_or(|own| own == name)
            && (self.kinds.is_empty() || self.kinds.contains(&&*object.kind));
        self.objects.kind(&object.kind).filter(|_| is_own)
    }

    fn map_of(&self, object: &ObjectId) -> Option<Map> {
        (object.kind == MapState::KIND).then(|| self.objects.host(object.stream))
    }

    /// Writes the snapshots that are due; on a full disk, those that free space and fit.
    /// Returns true if it may have written any. An object that cannot be replayed does not keep
    /// others from getting theirs.
    pub(super) async fn write_due(
        &mut self,
        survey: &StreamSurvey,
        full: Option<FullDisk>,
    ) -> Result<bool, RetentionError> {
        self.reserve_bytes = full.map(|it| it.snapshot_bytes_max().into());
        if full.is_some() {
            let latest = self.log().host().clock.now().plus(LOAD_PAUSE);
            for last in self.examined.values_mut() {
                last.pause_end = last.pause_end.min(latest);
            }
        }

        let exists = |it: &SurveyedObject| it.removed.is_none();
        self.examined
            .retain(|stream, _| survey.objects.get(stream).is_some_and(exists));

        let mut candidates = vec![];
        for object in survey.objects.values().filter(|it| exists(it)) {
            candidates.extend(self.find_candidate(survey, object).await?);
        }
        let size = |it: &SnapshotCandidate<'_>| it.saved_bytes + it.unsaved.bytes;
        candidates.sort_by_key(size);

        for batch in batches(&candidates, |it| size(it) <= SMALL_BYTES) {
            let plans = if full.is_some() {
                Box::pin(self.write_in_reserve(survey, batch)).await?
            } else {
                self.lock.keep_turn().await?;
                join_all(batch.iter().map(|it| self.write_if_due(survey, it))).await
            };
            for (candidate, plan) in batch.iter().zip(plans) {
                if let Err(error) = &plan {
                    tracing::warn!(%error, name = candidate.object.name, "could not write a snapshot");
                }
                self.note(candidate, plan.ok().flatten());
            }
        }

        self.lock.end_turn().await;
        Ok(!candidates.is_empty())
    }

    /// Writes due snapshots on a full disk, which has no room for those of two tasks at once. So
    /// the lock uses the reserve, too, and is taken only for a snapshot that fits (R7).
    async fn write_in_reserve(
        &mut self,
        survey: &StreamSurvey,
        batch: &[SnapshotCandidate<'_>],
    ) -> Result<Vec<PlanResult>, RetentionError> {
        let views: Vec<_> = batch.iter().map(|it| self.view_of(it)).collect();
        let loads = batch.iter().zip(&views);
        let plans = join_all(loads.map(|(it, view)| self.load_and_plan(survey, it, view))).await;
        let is_due = |plan: &PlanResult| matches!(plan, Ok(Some(SnapshotPlan::Write { .. })));
        if !plans.iter().any(is_due) {
            return Ok(plans);
        }

        let mut lock = SnapshotLock::new(&Objects::new(self.objects.log_for(SpaceClass::Reserve)));
        lock.keep_turn().await?;
        // The previous holder may have taken some of the room.
        if let Ok(Some(full)) = FullDisk::find(self.log()).await {
            self.reserve_bytes = Some(full.snapshot_bytes_max().into());
        }
        let plans = join_all(batch.iter().map(|it| self.write_if_due(survey, it))).await;
        lock.end_turn().await;
        Ok(plans)
    }

    fn view_of(&self, candidate: &SnapshotCandidate<'_>) -> UntypedView {
        UntypedView::new(&self.objects, candidate.object.id.stream, candidate.kind)
    }

    /// Notes the plan that was carried out. Without one, the object is examined after a pause.
    fn note(&mut self, candidate: &SnapshotCandidate<'_>, plan: Option<SnapshotPlan>) {
        let (bytes, missing) = match plan {
            Some(SnapshotPlan::Wait { updates }) => (candidate.saved_bytes, updates),
            Some(SnapshotPlan::Write { bytes, .. }) => (bytes, 0),
            None => (0, 0),
        };

        let pause = LOAD_PAUSE + Duration::from_secs(bytes / LOADED_BYTES_PER_SECOND);
        let last = LastExamination {
            is_busy: false,
            kept: plan.map(|_| candidate.kept),
            pause_end: self.log().host().clock.now().plus(pause),
            records_due: candidate.records.saturating_add(missing),
        };
        self.examined.insert(candidate.object.id.stream, last);
    }

    /// Returns the object if it may need a snapshot. Loads nothing, and sends no request for an
    /// object that is small or unchanged.
    async fn find_candidate<'a>(
        &mut self,
        survey: &StreamSurvey,
        object: &'a SurveyedObject,
    ) -> Result<Option<SnapshotCandidate<'a>>, PlayError> {
        let stream = object.id.stream;
        let (Some(kind), Some(kept)) = (
            self.kind_of(&object.name, &object.id),
            survey.kept_locally(stream),
        ) else {
            return Ok(None);
        };

        let usage = &survey.usage[&stream];
        let all = UpdateVolume {
            updates: usage.records,
            bytes: usage.bytes,
        };
        let every = survey.policy.every();
        let worth = object.worth_bytes();
        let last = self.examined.get(&stream).copied();
        let is_paused = last.is_some_and(|it| self.log().host().clock.now() < it.pause_end);
        let is_small = !every.is_reached_by(all) && survey.bytes(&object.streams) < worth;
        if is_small
            || last.is_some_and(|it| {
                it.kept
                    .map_or(is_paused, |then| then == kept && !it.is_busy)
            })
        {
            return Ok(None);
        }

        let listed = snapshot::list_recent(self.log(), &object.id).await?;
        let (manifest, newest) = listed.newest().unzip();
        let as_of = newest.map_or(kept.start, |it| it.as_of);
        let candidate = SnapshotCandidate {
            object,
            kind,
            kept,
            records: all.updates,
            manifest,
            saved_bytes: newest.map_or(0, |it| it.bytes),
            unsaved: UpdateVolume {
                updates: all.updates.min(kept.end.since(as_of)),
                bytes: self.bytes_between(stream, as_of, kept.end).await?,
            },
            is_trimmed: newest.is_none_or(|it| kept.start >= it.lowest_update()),
        };

        let has_references = newest.is_some_and(|it| it.refers_to.is_some());
        let is_too_large = candidate.saved_bytes > self.memory;
        if is_too_large && !is_paused {
            tracing::info!(
                name = object.name,
                "snapshots are too large for this retention task; run one with a higher limit"
            );
        }

        let is_loaded = self.objects.replay_state().any_playable(&object.id).is_ok();
        let plan = if is_too_large || as_of >= kept.end && !has_references {
            SnapshotPlan::Wait { updates: 0 }
        } else if is_loaded && let Ok(plan) = self.plan(survey, &candidate).await {
            plan
        } else if self.has_many_updates(survey, &candidate).await? {
            return Ok(Some(candidate));
        } else if candidate.is_trimmed
            && (has_references || candidate.saved_bytes + candidate.unsaved.bytes >= worth)
        {
            return Ok((!is_paused).then_some(candidate));
        } else {
            SnapshotPlan::Wait { updates: 0 }
        };
        if matches!(plan, SnapshotPlan::Write { .. }) {
            return Ok(Some(candidate));
        }

        // The object was not loaded, so no new pause begins.
        let pause_end = last.map_or(self.log().host().clock.now(), |it| it.pause_end);
        let is_same = |it: &LastExamination| it.kept.is_some_and(|then| then.start == kept.start);
        let records_due = last.filter(is_same).map_or(0, |it| it.records_due);
        let is_busy = is_loaded && !self.is_idle(&candidate);
        self.examined.insert(
            stream,
            LastExamination {
                kept: Some(kept),
                is_busy,
                pause_end,
                records_due,
            },
        );
        Ok(None)
    }

    /// True if an object may have reached its interval, or has had enough updates since its last
    /// examination to pay for loading it.
    async fn has_many_updates(
        &self,
        survey: &StreamSurvey,
        candidate: &SnapshotCandidate<'_>,
    ) -> Result<bool, PlayError> {
        let SnapshotCandidate {
            object,
            kept,
            saved_bytes,
            mut unsaved,
            ..
        } = *candidate;

        let stream = object.id.stream;
        let mut new_bytes = unsaved.bytes;
        if let Some(last) = self.examined.get(&stream)
            && let Some(then) = last.kept
        {
            if then.start == kept.start && candidate.records < last.records_due {
                unsaved.updates = 0;
            }
            new_bytes = self.bytes_between(stream, then.end, kept.end).await?;
        }

        let loaded_bytes = saved_bytes + unsaved.bytes;
        let pays = new_bytes >= object.worth_bytes().max(loaded_bytes / 2);
        let every = survey.policy.every().for_size(saved_bytes);
        Ok(every.is_reached_by(unsaved) || candidate.is_trimmed && pays)
    }

    async fn bytes_between(
        &self,
        stream: StreamId,
        start: Position,
        end: Position,
    ) -> Result<u64, PlayError> {
        if start >= end {
            return Ok(0);
        }
        Ok(self
            .log()
            .stream_bytes(stream, Span::new(start, end))
            .await?)
    }

    fn is_idle(&self, candidate: &SnapshotCandidate<'_>) -> bool {
        let last = self.examined.get(&candidate.object.id.stream);
        last.is_some_and(|last| last.kept == Some(candidate.kept))
    }

    /// Decides whether a loaded object gets a snapshot now.
    async fn plan(
        &self,
        survey: &StreamSurvey,
        candidate: &SnapshotCandidate<'_>,
    ) -> Result<SnapshotPlan, PlayError> {
        let SnapshotCandidate {
            object,
            kept,
            saved_bytes,
            mut unsaved,
            ..
        } = *candidate;
        let stream = object.id.stream;
        let is_full = self.reserve_bytes.is_some();

        let (bytes, refers_to) = {
            let state = self.objects.replay_state();
            let loaded = state.any_playable(&object.id)?;
            // A copy that stays loaded does not know of the snapshots of other processes.
            unsaved.updates = unsaved.updates.min(loaded.unsaved().updates);
            // Without an estimate, only encoding shows that an object has grown or shrunk.
            let measure = || is_full.then(|| loaded.snapshot().finish().1);
            let bytes = loaded.snapshot_bytes().or_else(measure);
            (bytes.unwrap_or(saved_bytes), loaded.refers_to())
        };

        let write = |bytes, copies_values| {
            Ok(SnapshotPlan::Write {
                bytes,
                copies_values,
            })
        };
        let factor = if is_full || self.is_idle(candidate) {
            IDLE_GAIN_FACTOR
        } else {
            GAIN_FACTOR
        };
        let pays = |freed: u64, appended: u64| {
            let least = appended.saturating_add(object.worth_bytes());
            freed >= least.max(appended.saturating_mul(factor))
        };

        if candidate.is_trimmed {
            let needed = refers_to.unwrap_or(kept.end);
            let freed = self.bytes_between(stream, kept.start, needed).await?;
            if let Some(map) = refers_to.and_then(|_| self.map_of(&object.id)) {
                let appended = bytes + map.read_stale(in_log::value_bytes);
                if pays(survey.bytes(&[stream]).saturating_sub(freed), appended) {
                    return write(appended, true);
                }
            }
            // R7: without new updates, the estimate alone must not make a snapshot due.
            if unsaved.updates > 0 && pays(freed + saved_bytes, bytes) {
                return write(bytes, false);
            }
        }

        let every = survey.policy.every().for_size(saved_bytes);
        if every.is_reached_by(unsaved) && !is_full {
            return write(bytes, false);
        }
        let updates = every.updates.saturating_sub(unsaved.updates);
        Ok(SnapshotPlan::Wait { updates })
    }

    async fn load_and_plan(
        &self,
        survey: &StreamSurvey,
        candidate: &SnapshotCandidate<'_>,
        view: &UntypedView,
    ) -> PlanResult {
        view.sync().await?;
        let plan = self.plan(survey, candidate).await?;
        let (
            SnapshotPlan::Write {
                mut bytes,
                copies_values,
            },
            Some(reserve),
        ) = (plan, &self.reserve_bytes)
        else {
            return Ok(Some(plan));
        };

        // Encoding is expensive, so the estimate comes first.
        let room = reserve.load(Ordering::Relaxed);
        let parts = snapshot::parts_stream_of(&candidate.object.id);
        let since = candidate.manifest.unwrap_or(Position::FIRST);
        let begun = self.bytes_between(parts, since, survey.watermark).await?;
        if room_after(room, candidate, bytes.saturating_sub(begun)).is_none() {
            return Ok(None);
        }

        // A low estimate would use the reserve up. A high one would never finish a snapshot whose
        // first parts have already taken their room.
        if let Some(missing) = Box::pin(view.measure_snapshot()).await? {
            bytes = if copies_values {
                bytes.max(missing)
            } else {
                missing
            };
        }
        let left = room_after(room, candidate, bytes);
        Ok(left.map(|_| SnapshotPlan::Write {
            bytes,
            copies_values,
        }))
    }

    /// Loads an object, and carries out its plan.
    async fn write_if_due(
        &self,
        survey: &StreamSurvey,
        candidate: &SnapshotCandidate<'_>,
    ) -> PlanResult {
        let SurveyedObject { id, name, .. } = candidate.object;
        // Another task may have written one while this one waited for the lock.
        let listed = snapshot::list_recent(self.log(), id).await?;
        if listed.newest().map(|(position, _)| position) != candidate.manifest {
            return Ok(Some(SnapshotPlan::Wait { updates: 0 }));
        }

        let view = self.view_of(candidate);
        let plan = self.load_and_plan(survey, candidate, &view).await?;
        let Some(SnapshotPlan::Write {
            bytes,
            copies_values,
        }) = plan
        else {
            return Ok(plan);
        };

        let mut log = self.log();
        if let Some(reserve) = &self.reserve_bytes {
            let take = |left| room_after(left, candidate, bytes);
            if reserve
                .try_update(Ordering::Relaxed, Ordering::Relaxed, take)
                .is_err()
            {
                return Ok(None);
            }
            log = self.objects.log_for(SpaceClass::Reserve);
        }

        if copies_values && let Some(map) = self.map_of(id) {
            in_log::move_values(&map, log, candidate.kept.end).await?;
        }
        let written = view.snapshot_with(log, Position::FIRST).await?;
        tracing::info!(name, as_of = %written.as_of, bytes = written.bytes, "wrote a snapshot");
        Ok(plan)
    }

    /// Writes the snapshots without which the whole log cannot be trimmed up to `to`.
    pub(super) async fn write_blocking(
        &mut self,
        survey: &StreamSurvey,
        mut histories: Vec<ObjectHistory>,
        to: Position,
    ) -> Result<(), RetentionError> {
        let end = self.log().end().await.map_err(PlayError::from)?.counter;
        histories.retain(|it| {
            let is_own = self.kind_of(&it.name, &it.object).is_some();
            is_own && it.blocks_trim(to, end) && it.snapshot_bytes() <= self.memory
        });

        let size = |it: &ObjectHistory| it.snapshot_bytes() + survey.bytes(&[it.object.stream]);
        histories.sort_by_key(size);
        for batch in batches(&histories, |it| size(it) <= SMALL_BYTES) {
            // A snapshot is as of the last applied record. That of the lock lies above `to` (R6).
            self.lock.keep_turn().await?;
            let written = join_all(batch.iter().map(|it| self.write_above(it, to))).await;
            for (history, written) in batch.iter().zip(written) {
                if let Err(error) = written {
                    tracing::warn!(%error, name = history.name, "could not write a snapshot");
                }
            }
        }

        self.lock.end_turn().await;
        Ok(())
    }

    async fn write_above(
        &self,
        history: &ObjectHistory,
        to: Position,
    ) -> Result<(), RetentionError> {
        let id = &history.object;
        let Some(kind) = self.objects.kind(&id.kind) else {
            return Ok(());
        };

        let view = UntypedView::new(&self.objects, id.stream, kind);
        view.sync().await?;
        let (bytes, refers_to) = {
            let state = self.objects.replay_state();
            let loaded = state.any_playable(id)?;
            (
                loaded.snapshot_bytes().unwrap_or(history.snapshot_bytes()),
                loaded.refers_to(),
            )
        };

        // It could not fit into the reserve, which a forced trim needs.
        if bytes > MEMORY && self.log().has_full_unit().await {
            return Ok(());
        }

        if let Some(map) = self.map_of(id) {
            in_log::move_values(&map, self.log(), to).await?;
        } else if history.newest.is_some() && refers_to.is_some_and(|it| it <= history.from) {
            return Ok(());
        }
        view.snapshot_with(self.log(), to).await?;
        Ok(())
    }
}

/// The part of `room` that a snapshot of `bytes` leaves. Warns if it does not fit.
fn room_after(room: u64, candidate: &SnapshotCandidate<'_>, bytes: u64) -> Option<u64> {
    let left = room.checked_sub(bytes.saturating_add(SNAPSHOT_OVERHEAD_BYTES));
    if left.is_none() {
        let name = &candidate.object.name;
        tracing::warn!(name, bytes, room, "a full disk has no room for a snapshot");
    }
    left
}

/// Splits objects into those that are loaded together: one large object, or a few small ones.
fn batches<T>(all: &[T], is_small: impl Fn(&T) -> bool) -> Vec<&[T]> {
    let runs = all.chunk_by(|one, next| is_small(one) && is_small(next));
    runs.flat_map(|run| run.chunks(CONCURRENCY)).collect()
}
