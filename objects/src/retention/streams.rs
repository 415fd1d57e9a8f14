//! Streams for admins: their names, bytes and holders, and trims on request. All of it works on a
//! full disk.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use milonga_client::SavedAppend;
use milonga_host::BoxFuture;
use milonga_wire::{Position, Span, StreamId, StreamTrim};
use serde::Serialize;

use super::needs::RUNTIME;
use super::survey::{StreamSurvey, SurveyedObject};
use super::trim_points::{TrimProposal, UsableSnapshots};
use super::{
    RangeOwner, RequiredRange, Retention, RetentionError, RetentionPolicy, RetentionUpdate,
};
use crate::directory::{Folder, INTERNAL_PREFIX};
use crate::types::lease_renewal::{LEASES_STREAM, leases_stream};
use crate::{DecideError, Object, PlayError};

/// The name under which the records without a stream are listed.
pub const NO_STREAM_NAME: &str = "milonga/no-stream";
/// The cost of cursors is measured in this number of the largest streams.
const MEASURED_MAX: usize = 64;
/// Holds of all streams that each summary lists. Every stream would repeat thousands of them.
const COMMON_HOLDS_LISTED: usize = 16;
/// A cursor is reported if it keeps this fraction of a stream, and so many bytes or records in all.
const BLOCKED_FRACTION: u64 = 5;
const BLOCKED_BYTES: u64 = 1 << 20;
const BLOCKED_RECORDS: u64 = 1_000;

/// A stream, or an object with the streams of its snapshots and of its parts.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct StreamSummary {
    /// The name of the stream or of its object, if one is known.
    pub name: Option<String>,
    /// Its id.
    pub stream: StreamId,
    /// The kind of its object; `None` for a native stream.
    pub kind: Option<String>,
    /// The stream of the object that it is a part of.
    pub parent: Option<StreamId>,
    /// The number of its own parts.
    pub parts: u64,
    /// True if its object was removed, and its records are about to be freed.
    pub removed: bool,
    /// Records that are not trimmed.
    pub records: u64,
    /// The bytes of one copy of them. A record is divided among the streams that keep it.
    pub bytes: u64,
    /// The share of `records` that only the archive has.
    pub offloaded_records: u64,
    /// The share of `bytes` that only the archive has.
    pub offloaded_bytes: u64,
    /// The share of snapshots in `bytes`.
    pub snapshot_bytes: u64,
    /// Its trim point.
    pub trimmed: Position,
    /// The retention that was set for it, or for an ancestor.
    pub retention: Option<Retention>,
    /// The amount of it, or of each of its parts, that the units keep.
    pub local_retention: Option<Retention>,
    /// The cursors and pins that keep some of its records, lowest first. Of those that keep all
    /// streams, only the lowest 16 are listed.
    pub held_by: Vec<RequiredRange>,
}

impl StreamSummary {
    /// True for a part of another object that has no parts itself, such as a partition of a topic.
    pub fn is_part(&self) -> bool {
        self.parent.is_some() && self.parts == 0
    }

    /// True for the folder of a Kafka topic, which is named `NAMESPACE/TOPIC@POSITION`.
    pub fn is_topic(&self) -> bool {
        let numbered = self.name.as_deref().and_then(|it| it.rsplit_once('@'));
        self.kind.as_deref() == Some(Folder::KIND)
            && numbered.is_some_and(|(path, at)| path.contains('/') && at.parse::<u64>().is_ok())
    }

    /// The share of its bytes that takes space on the log units.
    pub fn local_bytes(&self) -> u64 {
        self.bytes - self.offloaded_bytes
    }

    /// Its name, or else its id.
    pub fn label(&self) -> String {
        self.name.clone().unwrap_or_else(|| self.stream.to_string())
    }
}

/// A cursor that keeps many records which would be deleted without it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct BlockingCursor {
    /// Its name.
    pub name: String,
    /// Its position.
    pub position: Position,
    /// True if it has no stream, and so keeps all.
    pub keeps_all: bool,
    /// A lower bound of the bytes that it keeps beyond the limits of their streams.
    pub bytes: u64,
    /// The largest of those streams.
    pub stream: StreamId,
}

/// Reason why a stream was not trimmed or deleted.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StreamTrimError {
    /// Definite: an object, a cursor or a pin needs some of the records. Nothing was changed.
    #[error("{} needs the stream from position {} on; nothing was changed", .0.what, .0.from)]
    Needed(RequiredRange),
    /// Definite: a cursor, a pin or a retention was set at the same time. Nothing was changed.
    #[error("a cursor, a pin or a retention was set meanwhile; nothing was changed; try again")]
    Overtaken,
    /// The trim may have been decided. In that case the caretakers finish it.
    #[error(transparent)]
    Failed(#[from] RetentionError),
}

impl From<PlayError> for StreamTrimError {
    fn from(error: PlayError) -> Self {
        Self::Failed(error.into())
    }
}

impl RetentionPolicy {
    /// Lists all streams and objects, largest first. Deleted ones are left out once they are empty.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn streams(&self) -> BoxFuture<'_, Result<Vec<StreamSummary>, PlayError>> {
        Box::pin(async move {
            let survey = self.survey_shares().await?;
            let mut names = self.log().stream_names().await;
            names.insert(leases_stream(), LEASES_STREAM.to_owned());
            names.insert(StreamId::NONE, NO_STREAM_NAME.to_owned());
            for (stream, usage) in &survey.usage {
                if SavedAppend::is_resume_stream(*stream) && usage.records > 0 {
                    names.insert(*stream, format!("{INTERNAL_PREFIX}resumed-input"));
                }
            }
            Ok(summarise(&survey, &names, self.log().trimmed().await?))
        })
    }

    /// Sets the retention of a stream. [`Retention::default`] keeps it forever. With `None`, a
    /// native stream follows the retention of the log, and an object keeps no long history.
    ///
    /// The retention of an object applies to its history, and to that of its parts. It never
    /// deletes what the object needs.
    ///
    /// # Errors
    /// [`DecideError`].
    pub fn retain_stream(
        &self,
        stream: StreamId,
        retention: Option<Retention>,
    ) -> BoxFuture<'_, Result<(), DecideError>> {
        Box::pin(async move {
            self.update(&RetentionUpdate::RetainStream { stream, retention })
                .await?;
            Ok(())
        })
    }

    /// Deletes the records of a stream below `to`, whatever its retention. Returns its trim point.
    /// A record of several streams takes space until all of them are trimmed past it.
    ///
    /// # Errors
    /// [`StreamTrimError`].
    pub fn trim_stream(
        &self,
        stream: StreamId,
        to: Position,
    ) -> BoxFuture<'_, Result<Position, StreamTrimError>> {
        Box::pin(async move {
            let survey = self.survey_below(to).await?;
            let mut limit = to;
            if let Some(object) = owner_of(&survey, stream) {
                limit = survey
                    .holds
                    .limit(&survey.lineage(stream), survey.watermark);
                check_holds(&survey, stream, to)?;
                let usable = UsableSnapshots::below(self.log(), &object.id, limit).await?;
                let needed = usable
                    .lowest_update()
                    .filter(|_| stream == object.id.stream);
                if needed.is_none_or(|needed| needed < to) {
                    return Err(needed_by(object, needed.unwrap_or(object.since)));
                }
                usable.checked_trims(self.log(), &survey).await?;
            }

            let trim = StreamTrim { stream, to };
            self.apply_trim(&survey, trim, limit, RetentionUpdate::Trim(vec![trim]))
                .await
        })
    }

    /// Deletes all records of a native stream, and its retention. Returns its trim point. Later
    /// appends begin the stream again. For an object, use [`crate::Objects::remove`].
    ///
    /// # Errors
    /// [`StreamTrimError`].
    pub fn delete_stream(
        &self,
        stream: StreamId,
    ) -> BoxFuture<'_, Result<Position, StreamTrimError>> {
        Box::pin(async move {
            let end = self.log().end().await.map_err(PlayError::from)?.counter;
            let survey = self.survey_below(end).await?;
            if let Some(object) = owner_of(&survey, stream) {
                return Err(needed_by(
                    object,
                    object.since.max(survey.policy.trim_point(stream)),
                ));
            }

            let to = survey
                .kept(stream)
                .map_or(Position::FIRST, |kept| kept.end.min(end));
            let trim = StreamTrim { stream, to };
            self.apply_trim(&survey, trim, to, RetentionUpdate::Delete(trim))
                .await
        })
    }

    /// Checks that this client may trim, and raises the watermark to `to` (GC-1).
    async fn survey_below(&self, to: Position) -> Result<StreamSurvey, RetentionError> {
        self.log().check_trim(to).await?;
        Ok(self.survey().await?)
    }

    async fn apply_trim(
        &self,
        survey: &StreamSurvey,
        trim: StreamTrim,
        limit: Position,
        update: RetentionUpdate,
    ) -> Result<Position, StreamTrimError> {
        let stream = trim.stream;
        check_holds(survey, stream, limit)?;

        let lineage = survey.lineage(stream);
        if !self
            .decide(
                survey,
                &[TrimProposal {
                    lineage,
                    limit,
                    update,
                }],
            )
            .await?
        {
            return Err(StreamTrimError::Overtaken);
        }

        // AUTH-42: any writer may have decided the higher point.
        let to = if stream.is_secret() {
            trim.to
        } else {
            trim.to.max(survey.policy.trim_point(stream))
        };
        let trims = [StreamTrim { stream, to }];
        self.log()
            .trim_streams(&trims)
            .await
            .map_err(RetentionError::from)?;
        Ok(to)
    }

    /// Finds the cursors that hold streams far beyond their limits. Appends nothing.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn blocking_cursors(&self) -> BoxFuture<'_, Result<Vec<BlockingCursor>, PlayError>> {
        Box::pin(async move { self.blocking_cursors_in(&self.survey().await?).await })
    }

    pub(super) async fn blocking_cursors_in(
        &self,
        survey: &StreamSurvey,
    ) -> Result<Vec<BlockingCursor>, PlayError> {
        let streams = survey
            .native_streams()
            .chain(survey.objects.keys().copied());
        let held = streams.filter_map(|stream| {
            let hold = survey.holds.lowest(&survey.lineage(stream))?;
            (hold.from < survey.kept(stream)?.end).then(|| (&survey.usage[&stream], hold))
        });
        let mut held: Vec<_> = held.collect();
        held.sort_by_key(|(usage, _)| Reverse(usage.bytes));

        let mut found = BTreeMap::new();
        for (usage, hold) in held.into_iter().take(MEASURED_MAX) {
            let RangeOwner::Cursor(name) = &hold.what else {
                continue;
            };
            let bytes = self
                .bytes_released_from(survey, usage.stream, hold.from)
                .await?;
            if bytes <= usage.bytes / BLOCKED_FRACTION {
                continue;
            }

            let new = BlockingCursor {
                name: name.clone(),
                position: hold.from,
                keeps_all: survey.holds.lowest(&[]) == Some(hold),
                bytes: 0,
                stream: usage.stream,
            };
            let (cursor, records) = found.entry(name).or_insert((new, 0));
            cursor.bytes += bytes;
            *records += bytes / (usage.bytes / usage.records.max(1)).max(1);
        }

        found.retain(|_, (it, records)| it.bytes >= BLOCKED_BYTES || *records >= BLOCKED_RECORDS);
        Ok(found.into_values().map(|(cursor, _)| cursor).collect())
    }

    /// The bytes of a stream from `from` on that only cursors and pins keep.
    async fn bytes_released_from(
        &self,
        survey: &StreamSurvey,
        stream: StreamId,
        from: Position,
    ) -> Result<u64, PlayError> {
        let log = self.log();
        let mut to = survey.released(log, stream).await?;
        if let Some(object) = survey
            .objects
            .get(&stream)
            .filter(|it| it.removed.is_none())
        {
            let usable = UsableSnapshots::below(log, &object.id, to).await?;
            to = usable.lowest_update().unwrap_or_default();
        }

        if to <= from {
            return Ok(0);
        }
        Ok(log.stream_bytes(stream, Span::new(from, to)).await?)
    }
}

fn owner_of(survey: &StreamSurvey, stream: StreamId) -> Option<&SurveyedObject> {
    survey
        .objects
        .values()
        .find(|object| object.streams.contains(&stream))
}

fn needed_by(object: &SurveyedObject, from: Position) -> StreamTrimError {
    StreamTrimError::Needed(RequiredRange::new(
        RangeOwner::Object(object.name.clone()),
        from,
    ))
}

fn check_holds(
    survey: &StreamSurvey,
    stream: StreamId,
    to: Position,
) -> Result<(), StreamTrimError> {
    match survey.holds.lowest(&survey.lineage(stream)) {
        Some(hold) if hold.from < to => Err(StreamTrimError::Needed(hold.clone())),
        Some(_) | None => Ok(()),
    }
}

fn summarise(
    survey: &StreamSurvey,
    names: &BTreeMap<StreamId, String>,
    log_trimmed: Position,
) -> Vec<StreamSummary> {
    let mut streams: BTreeSet<_> = survey.native_streams().collect();
    streams.extend(survey.objects.keys());
    streams.extend(survey.policy.retained_streams());
    streams.extend(survey.policy.local_retention().keys());
    streams.extend(
        survey
            .policy
            .trim_points()
            .keys()
            .filter(|it| names.contains_key(it)),
    );

    let mut all = BTreeMap::new();
    for stream in &streams {
        let mut summary = empty_summary(survey, *stream);
        summary.name = summary.name.or_else(|| names.get(stream).cloned());
        summary.trimmed = summary.trimmed.max(log_trimmed);
        all.insert(*stream, summary);
    }

    for stream in streams {
        let own = survey.streams_of(stream);
        let lineage = survey.lineage(stream);
        let usage = own.iter().filter_map(|it| survey.usage.get(it));
        let offloaded = survey.offloaded.get(&stream).cloned().unwrap_or_default();
        let records = usage.map(|it| it.records).sum::<u64>() + offloaded.records();
        let end = own
            .iter()
            .filter_map(|it| Some(survey.kept(*it)?.end))
            .max();
        let mut holds = survey.holds.of(&lineage, COMMON_HOLDS_LISTED).concat();
        holds.retain(|hold| Some(hold.from) < end);

        let is_removed = all[&stream].removed;
        for (depth, ancestor) in lineage.iter().enumerate() {
            let Some(summary) = all.get_mut(ancestor) else {
                break;
            };
            summary.parts += u64::from(depth == 1 && is_removed == summary.removed);
            summary.records += records;
            summary.bytes += survey.bytes(&own) + offloaded.bytes();
            summary.offloaded_records += offloaded.records();
            summary.offloaded_bytes += offloaded.bytes();
            summary.snapshot_bytes += survey.bytes(&own[1..]);
            summary.held_by.extend_from_slice(&holds);
        }
    }

    let deleted: BTreeMap<_, _> = survey.policy.deleted().collect();
    let mut all: Vec<_> = all.into_values().collect();
    all.retain(|it| {
        let is_runtime = it
            .kind
            .as_deref()
            .is_some_and(|kind| RUNTIME.contains(&kind));
        let is_deleted = deleted.contains_key(&it.stream) && it.retention.is_none();
        let is_resumed = SavedAppend::is_resume_stream(it.stream);
        it.records > 0 || !(it.removed || is_runtime || is_deleted || is_resumed)
    });

    for summary in &mut all {
        summary
            .held_by
            .sort_by(|one, other| (one.from, &one.what).cmp(&(other.from, &other.what)));
        summary.held_by.dedup();
    }
    all.sort_by_cached_key(|it| (Reverse(it.bytes), it.label()));
    all
}

fn empty_summary(survey: &StreamSurvey, stream: StreamId) -> StreamSummary {
    let object = survey.objects.get(&stream);
    let name = |it: &SurveyedObject| {
        let prefix = if RUNTIME.contains(&&*it.id.kind) {
            INTERNAL_PREFIX
        } else {
            ""
        };
        format!("{prefix}{}", it.name)
    };
    let at_units = survey.usage.get(&stream).map(|it| it.trimmed);
    let offloaded = survey.offloaded.get(&stream).map(|it| it.span().start);
    let local = survey.policy.local_retention().get(&stream).copied();
    StreamSummary {
        name: object.map(name),
        stream,
        kind: object.map(|it| it.id.kind.clone()),
        parent: object.and_then(|it| it.parent),
        parts: 0,
        removed: object.is_some_and(|it| it.removed.is_some()),
        records: 0,
        bytes: 0,
        offloaded_records: 0,
        offloaded_bytes: 0,
        snapshot_bytes: 0,
        trimmed: survey
            .policy
            .trim_point(stream)
            .max(offloaded.or(at_units).unwrap_or_default()),
        retention: survey.own_retention(stream),
        local_retention: local.or(survey.local_retention(stream).map(|(_, it)| it)),
        held_by: vec![],
    }
}
