//! Needs: the lowest position that each object, cursor and pin requires, and trims of the whole
//! log that respect it.

use std::collections::BTreeMap;

use futures_util::future::{join_all, try_join_all};
use milonga_client::{Entry, EntryKind, Log, TrimError};
use milonga_host::BoxFuture;
use milonga_wire::{Backpointers, Position, Span, StreamId, StreamLink};
use serde::Serialize;

use super::holds::{RangeOwner, RequiredRange, StreamHolds};
use super::{RetentionPolicy, RetentionState};
use crate::codec::{ObjectId, ROLL_BACK_WINDOW, SnapshotManifest};
use crate::cursors::CursorsState;
use crate::directory::{DirectoryEntry, DirectoryState};
use crate::error::{DecideError, OpenError, PlayError};
use crate::lock::LockError;
use crate::replay::any_object::ObjectKind;
use crate::replay::record_feed::read_stream;
use crate::snapshot;
use crate::users::UsersState;
use crate::{Cursors, Object, Objects, SnapshotError, TransactError};

/// Objects of the runtime itself. Each has the stream named after its kind.
pub(super) const RUNTIME: [&str; 4] = [
    DirectoryState::KIND,
    CursorsState::KIND,
    RetentionState::KIND,
    UsersState::KIND,
];
/// Objects examined concurrently.
pub(super) const CONCURRENCY: usize = 16;

/// Result of a trim.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct TrimResult {
    /// Everything below it is trimmed.
    pub trimmed: Position,
    /// The need that limited the trim, if one did.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub held_by: Option<RequiredRange>,
}

/// Reason why retention work failed.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RetentionError {
    /// An object could not be replayed.
    #[error(transparent)]
    Play(#[from] PlayError),
    /// An update of the policy or its pins is not known to have taken place.
    #[error(transparent)]
    Decide(#[from] DecideError),
    /// The lock of the retention tasks could not be opened.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The lock of the retention tasks could not be acquired.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A snapshot could not be written.
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    /// Trim points are not known to have been decided.
    #[error(transparent)]
    Transact(#[from] TransactError<PlayError>),
    /// The log could not be trimmed.
    #[error(transparent)]
    Trim(#[from] TrimError),
}

/// An object and the remains of its history.
pub(super) struct ObjectHistory {
    pub(super) name: String,
    pub(super) object: ObjectId,
    /// The newest snapshot from which it can start.
    pub(super) newest: Option<SnapshotManifest>,
    /// Its start and its snapshots, lowest first. Never empty.
    start_points: Vec<StartPoint>,
    /// Lowest position that it needs.
    pub(super) from: Position,
    /// Like `from`, but without snapshots kept for roll-backs. A newer snapshot does not release
    /// those before the log reaches `roll_back_until`.
    without_roll_back: Position,
    roll_back_until: Option<Position>,
}

/// A state from which an object can be replayed.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct StartPoint {
    /// Everything of the object's stream below this position is in the state.
    as_of: Position,
    /// Lowest position that must stay in the log for it.
    needs: Position,
    /// Like `needs`, including snapshots that a later roll-back may refer to (R3).
    with_roll_back: Position,
}

impl ObjectHistory {
    /// True if another snapshot would release more records below `to`.
    pub(super) fn blocks_trim(&self, to: Position, end: Position) -> bool {
        let is_over = self.roll_back_until.is_some_and(|until| until < end);
        self.without_roll_back < to || self.from < to && is_over
    }

    /// Size of the newest snapshot; 0 without one.
    pub(super) fn snapshot_bytes(&self) -> u64 {
        self.newest.as_ref().map_or(0, |newest| newest.bytes)
    }

    /// Everything below this position is in the newest snapshot, or precedes the object's start.
    pub(super) fn as_of(&self) -> Position {
        self.start_points
            .last()
            .map_or(Position::FIRST, |point| point.as_of)
    }

    /// The newest snapshot, if deleting `span` removes an earlier start point.
    fn replacement_of(&self, span: Span) -> Option<&SnapshotManifest> {
        let is_removed = self.start_points.iter().any(|it| span.contains(it.needs));
        self.newest.as_ref().filter(|_| is_removed)
    }

    /// The lowest position that is needed to replay the object to every position from `from` on.
    fn need_for(&self, from: Position) -> Position {
        let start = self.start_points.iter().rfind(|it| it.as_of <= from);
        start.map_or(from, |start| start.with_roll_back)
    }
}

impl RetentionPolicy {
    /// Lists all needs, lowest first.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn needs(&self) -> BoxFuture<'_, Result<Vec<RequiredRange>, PlayError>> {
        Box::pin(async move { Ok(self.needs_and_histories().await?.0) })
    }

    async fn needs_and_histories(
        &self,
    ) -> Result<(Vec<RequiredRange>, Vec<ObjectHistory>), PlayError> {
        let policy = self.read(Clone::clone).await?;
        let cursors = Cursors::of(self.objects());
        let holds = cursors.read(|it| StreamHolds::new(it, &policy)).await?;
        let mut held: Vec<_> = holds.all().map(|(of, it)| (of, it.clone())).collect();
        if policy.retained_streams().next().is_some() {
            held.extend(self.needs_of_retention().await?);
        }

        let histories = self.histories().await?;
        let by_stream: BTreeMap<_, _> = histories.iter().map(|it| (it.object.stream, it)).collect();
        let mut needs = vec![];
        for (stream, mut need) in held {
            if let Some(history) = stream.and_then(|it| by_stream.get(&it))
                && !matches!(need.what, RangeOwner::Pin(_))
            {
                need.from = history.need_for(need.from);
            }
            needs.push(need);
        }

        for history in &histories {
            needs.push(RequiredRange {
                what: RangeOwner::Object(history.name.clone()),
                from: history.from,
                until: history
                    .roll_back_until
                    .filter(|_| history.from < history.without_roll_back),
            });
        }

        needs.sort_by_cached_key(|need| (need.from, need.what.clone()));
        Ok((needs, histories))
    }

    /// The needs of the streams that do not follow the retention of the log.
    async fn needs_of_retention(
        &self,
    ) -> Result<Vec<(Option<StreamId>, RequiredRange)>, PlayError> {
        let survey = self.survey().await?;
        let mut needs = vec![];
        for stream in survey.usage.keys().copied() {
            if let Some(kept) = survey.own_retention(stream).and(survey.kept(stream)) {
                let from = survey.released(self.log(), stream).await?.max(kept.start);
                let need = RequiredRange::new(RangeOwner::Stream(stream), from);
                needs.extend((from < kept.end).then_some((Some(stream), need)));
            }
        }
        Ok(needs)
    }

    /// Returns the lowest need below `to` of an object that lacks a later snapshot. Unlike
    /// [`RetentionPolicy::needs`], this omits what is kept for roll-backs: no snapshot releases
    /// that.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn lacks_snapshot(
        &self,
        to: Position,
    ) -> BoxFuture<'_, Result<Option<RequiredRange>, PlayError>> {
        Box::pin(async move {
            let lowest = self
                .histories()
                .await?
                .into_iter()
                .min_by_key(|it| it.without_roll_back)
                .filter(|it| it.without_roll_back < to);
            Ok(lowest.map(|history| RequiredRange {
                what: RangeOwner::Object(history.name),
                from: history.without_roll_back,
                until: None,
            }))
        })
    }

    /// Returns the lowest position at which a cursor on an object's stream keeps no more than the
    /// object itself needs: just behind its newest snapshot. `None` if the object is lost.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn need_of<'a>(
        &'a self,
        name: &'a str,
        listed: &'a DirectoryEntry,
    ) -> BoxFuture<'a, Result<Option<Position>, PlayError>> {
        Box::pin(async move {
            let object = listed.id();
            let recent = snapshot::list_recent(self.log(), &object).await?;
            let behind = recent.newest().map_or(listed.since, |(at, _)| at.next());
            let since = Some(listed.since);
            let history = read_history(self.objects(), name, &object, since, Position::FIRST);
            Ok(history.await?.map(|_| behind))
        })
    }

    /// Reads the histories of all named objects and of the runtime's own.
    pub(super) async fn histories(&self) -> Result<Vec<ObjectHistory>, PlayError> {
        self.histories_after_trim(Position::FIRST).await
    }

    /// Like [`RetentionPolicy::histories`], without the objects that a trim up to `to` would lose.
    pub(super) async fn histories_after_trim(
        &self,
        to: Position,
    ) -> Result<Vec<ObjectHistory>, PlayError> {
        let mut all: Vec<(String, ObjectId, Option<Position>)> = vec![];
        for (name, listed) in self.objects().all().await? {
            all.push((name, listed.id(), Some(listed.since)));
        }

        for kind in RUNTIME {
            let stream = StreamId::of_name(kind);
            // Such a client cannot trim, so it only shows the result.
            if stream.is_secret() && !self.log().caller().is_trusted() {
                continue;
            }
            let kind = kind.to_owned();
            all.push((kind.clone(), ObjectId { stream, kind }, None));
        }

        let mut objects = vec![];
        for batch in all.chunks(CONCURRENCY) {
            let histories = batch.iter().map(|(name, object, since)| {
                read_history(self.objects(), name, object, *since, to)
            });
            objects.extend(try_join_all(histories).await?.into_iter().flatten());
        }
        Ok(objects)
    }

    /// Trims up to `to`, but not beyond the lowest need (R1). The first trim of a log with objects
    /// appends empty snapshots of the cursors and of this policy, if they are unused.
    ///
    /// Unlike the trim of a stream (R12), it is not decided in the log. So it may pass a cursor, a
    /// pin or a retention that is set during this call.
    ///
    /// # Errors
    /// [`RetentionError`].
    pub fn trim(&self, to: Position) -> BoxFuture<'_, Result<TrimResult, RetentionError>> {
        Box::pin(async move {
            let end = self.log().end().await.map_err(PlayError::from)?.counter;
            if to > end {
                return Err(TrimError::BeyondEnd { asked: to, end }.into());
            }

            let (limit, held_by) = loop {
                let known = self.objects().losses().snapshot_parts.clone();
                let (needs, histories) = self.needs_and_histories().await?;
                let held_by = needs.into_iter().next().filter(|need| need.from < to);
                let limit = held_by.as_ref().map_or(to, |need| need.from);
                let mut lost = self.find_lost_parts(&histories, limit).await?;
                lost.retain(|part| !known.contains(part));
                if lost.is_empty() {
                    break (limit, held_by);
                }
                self.objects().losses().snapshot_parts.extend(lost);
            };

            let unended = self.end_removed_below(limit).await?;
            let limit = unended.as_ref().map_or(limit, |need| need.from);
            let held_by = unended.or(held_by);

            let trimmed = self.log().trim(limit).await?;
            self.save_unused(trimmed).await;
            Ok(TrimResult { trimmed, held_by })
        })
    }

    /// GC-11: ends the removed objects that a trim up to `to` may cut into. Call it after the needs
    /// were read, so that an object which is removed in between counts for one of both.
    ///
    /// Returns the lowest need of those that cannot be ended now, as on a disk without any room.
    async fn end_removed_below(
        &self,
        to: Position,
    ) -> Result<Option<RequiredRange>, RetentionError> {
        let has_any = |it: &DirectoryState| it.removed().any(|it| it.entry.since < to);
        if self.log().is_mirror() || !self.objects().directory().read(has_any).await? {
            return Ok(None);
        }

        let survey = self.survey().await?;
        let removed: Vec<_> = survey.removed_below(to).collect();
        let mut needs = vec![];
        for batch in removed.chunks(CONCURRENCY) {
            let ended = join_all(batch.iter().map(|it| self.end_removed(&survey, it))).await;
            for (object, ended) in batch.iter().zip(ended) {
                let Err(error) = ended else { continue };
                tracing::info!(%error, object.name, "a removed object holds the trim back");
                let kept = object.streams.iter().filter_map(|it| survey.kept(*it));
                let from = kept.map(|kept| kept.start).fold(to, Position::min);
                let owner = RangeOwner::Object(object.name.clone());
                needs.push(RequiredRange::new(owner, from));
            }
        }
        Ok(needs.into_iter().min_by_key(|need| need.from))
    }

    /// R9: reads the newest snapshot of each object whose older start point a trim up to `to`
    /// deletes. Returns the first part of each that was replaced by junk.
    async fn find_lost_parts(
        &self,
        histories: &[ObjectHistory],
        to: Position,
    ) -> Result<Vec<Position>, PlayError> {
        let deleted = Span::new(self.log().trimmed().await?.min(to), to);
        let newest = histories.iter().filter_map(|it| it.replacement_of(deleted));
        let mut junk = vec![];
        for batch in newest.collect::<Vec<_>>().chunks(CONCURRENCY) {
            let reads = batch
                .iter()
                .map(|it| snapshot::find_junk(self.log(), &it.chunks));
            junk.extend(try_join_all(reads).await?.into_iter().flatten());
        }
        Ok(junk)
    }

    /// Writes empty snapshots of the runtime's objects that were never written to, if others were.
    /// They have no creation to start from (O11): in a log that is `trimmed`, only a snapshot shows
    /// that they are empty, whatever the sequencer knows. After a failure, the next trim tries
    /// again.
    pub(super) async fn save_unused(&self, trimmed: Position) {
        let log = self.log();
        let save = async {
            // A later term may issue positions again, but none below this.
            let as_of = log.watermark().await.map_err(PlayError::from)?;
            let end = log
                .end_of(&RUNTIME.map(StreamId::of_name))
                .await
                .map_err(PlayError::from)?;
            let is_unused = |link: &StreamLink| link.backpointers == Backpointers::Known(vec![]);
            if trimmed == Position::FIRST || end.streams.iter().all(is_unused) {
                return Ok(());
            }

            for (name, link) in RUNTIME.into_iter().zip(&end.streams) {
                let kind = self.runtime_kind(name);
                let object = kind.named(link.stream);
                if is_unused(link) && snapshot::manifests(log, &object).await?.is_empty() {
                    let empty = (kind.fresh)(as_of).snapshot();
                    snapshot::write(log, object, as_of, false, empty, None).await?;
                }
            }
            Ok::<_, SnapshotError>(())
        };
        if let Err(error) = save.await {
            tracing::info!(%error, "unused objects of the runtime have no snapshot yet");
        }
    }

    pub(super) fn runtime_kind(&self, name: &str) -> ObjectKind {
        let kind = self.objects().kind(name);
        kind.expect("the runtime knows its own kinds")
    }
}

/// Reads the history of an object; `None` if it was never written to, or is lost once the log is
/// trimmed up to `to`.
///
/// A new snapshot may release the previous one while this runs (R1). So an object counts as lost
/// only if no newer snapshot appeared after records were found missing.
async fn read_history(
    objects: &Objects,
    name: &str,
    object: &ObjectId,
    since: Option<Position>,
    to: Position,
) -> Result<Option<ObjectHistory>, PlayError> {
    let log = objects.log();
    let mut before = None;
    loop {
        let (mut manifests, unreadable) = snapshot::manifests_and_gap(log, object).await?;
        let newest = manifests.last_key_value().map(|(position, _)| *position);
        let manifests = manifests.split_off(&to);

        // If nothing else is left, later updates stay for a process that has the object loaded
        // (O12).
        let intact = without_lost(objects, &manifests).await?;
        for manifests in intact.iter().chain([&manifests]) {
            if let Some(found) = history_of(log, name, object, since, manifests).await?
                && !is_lost(log, &found, to).await?
            {
                return Ok(Some(found));
            }
        }

        if before == Some(newest) {
            // R9.
            return unreadable.map_or(Ok(None), Err);
        }
        before = Some(newest);
    }
}

/// Leaves out the snapshots of which a part is known to be lost; `None` if there is no such
/// snapshot.
async fn without_lost(
    objects: &Objects,
    manifests: &BTreeMap<Position, SnapshotManifest>,
) -> Result<Option<BTreeMap<Position, SnapshotManifest>>, PlayError> {
    let log = objects.log();
    let known = objects.losses().snapshot_parts.clone();
    let decided = log.layout().await?;
    let mut intact = None;
    for (position, manifest) in manifests.iter().filter(|(_, it)| !it.is_past) {
        let mut parts = manifest.chunks.clone();
        // A declared range may include records that have survived.
        parts.retain(|part| known.contains(part) || decided.layout.lost_around(*part).is_some());
        if snapshot::find_junk(log, &parts).await?.is_some() {
            intact
                .get_or_insert_with(|| manifests.clone())
                .remove(position);
        }
    }
    Ok(intact)
}

async fn history_of(
    log: &Log,
    name: &str,
    object: &ObjectId,
    since: Option<Position>,
    manifests: &BTreeMap<Position, SnapshotManifest>,
) -> Result<Option<ObjectHistory>, PlayError> {
    let (past, usable): (Vec<_>, Vec<_>) = manifests.iter().partition(|(_, it)| it.is_past);
    let newest = usable
        .iter()
        .map(|(_, it)| *it)
        .max_by_key(|it| it.as_of)
        .cloned();

    let start = match since {
        Some(since) => Some(since),
        None if usable.is_empty() => first_position(log, object.stream).await?,
        None => (first_record(log, object.stream).await?).map(|first| first.position),
    };
    // The remaining records may begin behind a snapshot. Then that is the start.
    let is_start = |start: &Position| usable.iter().all(|(_, it)| *start < it.as_of);
    let start = start.filter(is_start).map(|start| (start, start));

    let start_points = usable.iter().map(|(_, it)| (it.as_of, it.needs()));
    let mut start_points: Vec<StartPoint> = start
        .into_iter()
        .chain(start_points)
        .map(|(as_of, needs)| {
            // Later roll-backs are replayed, and bring back values that are stored further down.
            let later = past.iter().filter(|(position, _)| as_of <= **position);
            let needs = later.fold(needs, |needs, (_, it)| needs.min(it.needs()));
            // R3.
            let back = past
                .iter()
                .filter(|(position, _)| as_of <= position.plus(ROLL_BACK_WINDOW))
                .map(|(_, it)| it.needs())
                .min();
            let with_roll_back = back.map_or(needs, |back| back.min(needs));
            StartPoint {
                as_of,
                needs,
                with_roll_back,
            }
        })
        .collect();
    start_points.sort_unstable();

    let roll_back_until = past.iter().map(|(at, _)| at.plus(ROLL_BACK_WINDOW)).max();
    Ok(start_points.last().copied().map(|last| ObjectHistory {
        name: name.to_owned(),
        object: object.clone(),
        newest,
        start_points,
        from: last.with_roll_back,
        without_roll_back: last.needs,
        roll_back_until,
    }))
}

/// True if an object cannot start without records that are trimmed, or lie below `to`.
async fn is_lost(log: &Log, history: &ObjectHistory, to: Position) -> Result<bool, PlayError> {
    let is_deleted = |entry: &Entry| entry.position < to || entry.kind == EntryKind::Trimmed;
    // Reused parts lie below the position of the state.
    let parts = history.newest.iter().flat_map(|newest| &newest.chunks);
    if let Some(first) = parts.min()
        && is_deleted(&log.read(*first).await?)
    {
        return Ok(true);
    }

    let as_of = history.as_of();
    if !is_deleted(&log.read(as_of).await?) {
        return Ok(false);
    }

    // The deleted records may belong to other streams.
    let mut reader = read_stream(log, history.object.stream, as_of).await?;
    let entries = reader.next().await?.unwrap_or_default();
    if !entries.first().is_some_and(is_deleted) {
        return Ok(false);
    }

    // R9. Before an unreadable record, the reader reports a trim that it cannot rule out.
    for entry in entries {
        snapshot::readable(entry)?;
    }
    Ok(true)
}

/// A position at or below all that were issued for a stream, written or not (R6); `None` if none
/// was.
async fn first_position(log: &Log, stream: StreamId) -> Result<Option<Position>, PlayError> {
    let first = first_record(log, stream).await?;
    let links = match first.as_ref().map(|first| &first.kind) {
        Some(EntryKind::Data { streams, .. }) => streams.clone(),
        _ => log.end_of(&[stream]).await?.streams,
    };
    let mut own = links.iter().filter(|link| link.stream == stream);
    if own.all(|link| link.backpointers == Backpointers::Known(vec![])) {
        return Ok(first.map(|first| first.position));
    }
    Ok(Some(log.trimmed().await?))
}

/// The first remaining record of a stream.
async fn first_record(log: &Log, stream: StreamId) -> Result<Option<Entry>, PlayError> {
    let mut reader = read_stream(log, stream, Position::FIRST).await?;
    while let Some(entries) = reader.next().await? {
        if let Some(first) = entries.into_iter().find(|entry| entry.payload().is_some()) {
            return Ok(Some(first));
        }
    }
    Ok(None)
}
