//! Needs: the lowest position that each object, cursor and pin requires, and trims that respect it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use futures_util::future::try_join_all;
use milonga_client::{Entry, EntryKind, Log, TrimError};
use milonga_host::BoxFuture;
use milonga_wire::{Backpointers, Position, Span, StreamId, StreamLink};
use serde::{Serialize, Serializer};

use super::{RetentionPolicy, RetentionState};
use crate::codec::{ObjectId, ROLL_BACK_WINDOW, SnapshotManifest};
use crate::cursors::CursorsState;
use crate::directory::{DirectoryEntry, DirectoryState};
use crate::error::{DecideError, OpenError, PlayError};
use crate::lock::LockError;
use crate::replay::any_object::ObjectKind;
use crate::replay::record_feed::read_stream;
use crate::snapshot;
use crate::{Cursors, Object, Objects, SnapshotError};

/// Objects of the runtime itself. Each has the stream named after its kind.
pub(super) const RUNTIME: [&str; 3] = [
    DirectoryState::KIND,
    CursorsState::KIND,
    RetentionState::KIND,
];
/// Objects examined concurrently.
pub(super) const CONCURRENCY: usize = 16;

/// The owner of a [`RequiredRange`]. It is displayed, also in JSON, as `cursor NAME`, `object NAME`
/// or `pin POSITION`.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum RangeOwner {
    /// The cursor of this name.
    Cursor(String),
    /// The object of this name.
    Object(String),
    /// The pin that was added at this position.
    Pin(Position),
}

impl fmt::Display for RangeOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cursor(name) => write!(f, "cursor {name}"),
            Self::Object(name) => write!(f, "object {name}"),
            Self::Pin(position) => write!(f, "pin {position}"),
        }
    }
}

impl Serialize for RangeOwner {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(self)
    }
}

/// A part of the log that something needs.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct RequiredRange {
    /// Its owner.
    pub what: RangeOwner,
    /// Lowest position needed.
    pub from: Position,
    /// Set after a roll-back: the object's past is kept until the log reaches this position.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Position>,
}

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
    /// `as_of` of its newest snapshot, even if a part of that is lost.
    pub(super) listed_as_of: Option<Position>,
    /// Its start and its snapshots, lowest first. Never empty.
    start_points: Vec<StartPoint>,
    /// Lowest position that it needs.
    pub(super) from: Position,
    /// `from` is lower than the object's own needs, since transactions with other objects may have
    /// to be decided (R4).
    is_for_decisions: bool,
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

    /// True for the objects of the runtime and of the cluster, which are small.
    pub(super) fn is_internal(&self) -> bool {
        RUNTIME.contains(&self.object.kind.as_str()) || self.name.starts_with("milonga/")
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

    /// Start points, each with the span in which a replica starts from it. The spans end at the
    /// newest one.
    fn earlier_starts(&self) -> impl Iterator<Item = (Span, StartPoint)> {
        let points = &self.start_points;
        let starts = points.iter().skip(1).map(|point| point.as_of);
        let ends = starts.clone().chain([self.as_of()]);
        let starts = [Position::FIRST].into_iter().chain(starts);
        let spans = starts.zip(ends).map(|(start, end)| Span::new(start, end));
        spans.zip(points.iter().copied())
    }
}

/// R4: a replica that starts from an object's newest snapshot may have to decide transactions on
/// it. There may be many thousands of objects, so this sweeps along the log once.
fn extend_for_decisions(objects: &mut [ObjectHistory]) {
    let mut starts: Vec<_> = objects
        .iter()
        .flat_map(ObjectHistory::earlier_starts)
        .collect();
    starts.sort_unstable_by_key(|(span, _)| span.start);
    let mut starts = starts.into_iter().peekable();
    let mut sorted: Vec<_> = objects.iter_mut().collect();
    sorted.sort_unstable_by_key(|history| history.as_of());
    // Needs, lowest first, each with the position at which it ends.
    let mut with_roll_back = BTreeSet::new();
    let mut without_roll_back = BTreeSet::new();
    for history in sorted {
        let at = history.as_of();
        while let Some((span, point)) = starts.next_if(|(span, _)| span.start <= at) {
            with_roll_back.insert((point.with_roll_back, span.end));
            without_roll_back.insert((point.needs, span.end));
        }
        let lowest = |needs: &mut BTreeSet<(Position, Position)>, own: Position| {
            while needs.first().is_some_and(|(_, end)| *end <= at) {
                needs.pop_first();
            }
            needs.first().map_or(own, |(need, _)| own.min(*need))
        };
        let from = lowest(&mut with_roll_back, history.from);
        history.is_for_decisions = from < history.from;
        history.from = from;
        history.without_roll_back = lowest(&mut without_roll_back, history.without_roll_back);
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
        let need = |what, from| {
            let until = None;
            (false, RequiredRange { what, from, until })
        };
        let mut needs = vec![];
        for (name, cursor) in Cursors::of(self.objects()).all().await? {
            needs.push(need(RangeOwner::Cursor(name), cursor.position));
        }
        let pins = self.read(|state| state.pins().collect::<Vec<_>>());
        for (name, pin) in pins.await? {
            needs.push(need(RangeOwner::Pin(name), pin.from));
        }
        let histories = self.histories().await?;
        for history in &histories {
            let need = RequiredRange {
                what: RangeOwner::Object(history.name.clone()),
                from: history.from,
                until: history
                    .roll_back_until
                    .filter(|_| history.from < history.without_roll_back),
            };
            needs.push((history.is_for_decisions, need));
        }
        // An object with needs of its own comes before those that need the same for its sake.
        needs.sort_by_cached_key(|(for_decisions, need)| {
            (need.from, *for_decisions, need.what.clone())
        });
        Ok((needs.into_iter().map(|(_, need)| need).collect(), histories))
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
                .min_by_key(|it| (it.without_roll_back, it.is_for_decisions))
                .filter(|it| it.without_roll_back < to);
            Ok(lowest.map(|history| RequiredRange {
                what: RangeOwner::Object(history.name),
                from: history.without_roll_back,
                until: None,
            }))
        })
    }

    /// Returns the lowest position that an object needs for itself, as the directory lists it.
    /// `None` if it is lost.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn need_of<'a>(
        &'a self,
        name: &'a str,
        listed: &'a DirectoryEntry,
    ) -> BoxFuture<'a, Result<Option<Position>, PlayError>> {
        Box::pin(async move {
            let object = ObjectId {
                stream: listed.stream,
                kind: listed.kind.clone(),
            };
            let history = read_history(
                self.objects(),
                name,
                &object,
                Some(listed.since),
                Position::FIRST,
            )
            .await?;
            Ok(history.map(|history| history.from))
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
            let DirectoryEntry {
                kind,
                stream,
                since,
                ..
            } = listed;
            all.push((name, ObjectId { stream, kind }, Some(since)));
        }
        for kind in RUNTIME {
            let stream = StreamId::of_name(kind);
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
        extend_for_decisions(&mut objects);
        Ok(objects)
    }

    /// Trims up to `to`, but not beyond the lowest need (R1). The first trim of a log with objects
    /// appends empty snapshots of the cursors and of this policy, if they are unused.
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
            let trimmed = self.log().trim(limit).await?;
            self.save_unused(trimmed).await;
            Ok(TrimResult { trimmed, held_by })
        })
    }

    /// R9: reads the snapshots to which a trim up to `to` deletes an alternative. Returns a part
    /// of each that has junk in its place.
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
        let listed = manifests.values().filter(|it| !it.is_past);
        let listed_as_of = listed.map(|it| it.as_of).max();
        // If nothing else is left, later updates stay for a process that has the object loaded
        // (O12).
        let intact = without_lost(objects, &manifests).await?;
        for manifests in intact.iter().chain([&manifests]) {
            if let Some(mut found) = history_of(log, name, object, since, manifests).await?
                && !is_lost(log, &found, to).await?
            {
                found.listed_as_of = listed_as_of;
                return Ok(Some(found));
            }
        }
        if before == Some(newest) {
            // R9.
            return unreadable.map_or(Ok(None), |position| Err(PlayError::Lost(position)));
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
        listed_as_of: None,
        start_points,
        from: last.with_roll_back,
        is_for_decisions: false,
        without_roll_back: last.needs,
        roll_back_until,
    }))
}

/// True if an object cannot start without records that are trimmed, or lie below `to`.
async fn is_lost(log: &Log, history: &ObjectHistory, to: Position) -> Result<bool, PlayError> {
    let is_deleted = |entry: &Entry| entry.position < to || entry.kind == EntryKind::Trimmed;
    // The parts of a snapshot lie above this.
    let as_of = history.as_of();
    if !is_deleted(&log.read(as_of).await?) {
        return Ok(false);
    }
    let parts = history.newest.iter().flat_map(|newest| &newest.chunks);
    if let Some(first) = parts.min()
        && is_deleted(&log.read(*first).await?)
    {
        return Ok(true);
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

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn history(points: &[(u64, u64, u64)]) -> ObjectHistory {
        let point = |(as_of, needs, with_roll_back): &(u64, u64, u64)| StartPoint {
            as_of: Position(*as_of),
            needs: Position(*needs),
            with_roll_back: Position(*with_roll_back),
        };
        let mut start_points: Vec<_> = points.iter().map(point).collect();
        start_points.sort_unstable();
        let last = start_points[points.len() - 1];
        ObjectHistory {
            name: String::new(),
            object: ObjectId {
                stream: StreamId([0; 16]),
                kind: String::new(),
            },
            newest: None,
            listed_as_of: None,
            start_points,
            from: last.with_roll_back,
            is_for_decisions: false,
            without_roll_back: last.needs,
            roll_back_until: None,
        }
    }

    proptest! {
        /// R4, compared with its definition for each pair of objects.
        #[test]
        fn each_object_needs_a_start_of_all_later_ones(
            all in vec(vec((0_u64..12, 0_u64..30, 0_u64..30), 1..4), 0..6),
        ) {
            let before: Vec<_> = all.iter().map(|points| history(points)).collect();
            let mut after: Vec<_> = all.iter().map(|points| history(points)).collect();

            extend_for_decisions(&mut after);

            for (own, extended) in before.iter().zip(after) {
                let (mut from, mut without) = (own.from, own.without_roll_back);
                for later in before.iter().filter(|it| it.as_of() > own.as_of()) {
                    let points = &later.start_points;
                    let start = points.iter().rfind(|point| point.as_of <= own.as_of());
                    let start = start.unwrap_or(&points[0]);
                    (from, without) = (from.min(start.with_roll_back), without.min(start.needs));
                }
                prop_assert_eq!((extended.from, extended.without_roll_back), (from, without));
                prop_assert_eq!(extended.is_for_decisions, from < own.from);
            }
        }
    }
}
