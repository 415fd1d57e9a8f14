//! Offloads: lets the units drop the records that exceed a local retention, once the archive has
//! them. An archiver takes the steps.
//!
//! ```text
//! survey ─▶ due spans ─▶ read them from the archive ─▶ decide in the log ─▶ tell the units
//! ```
//! No cursor holds an offload back, since its reader finds the records in the archive. Replay does
//! not look there, so an object's records are offloaded only below its newest snapshot (TIER-8).

use futures_util::future::join_all;
use milonga_host::BoxFuture;
use milonga_wire::{Identity, Position, Span, StreamId, StreamTrim};

use super::needs::CONCURRENCY;
use super::survey::StreamSurvey;
use super::trim_points::UsableSnapshots;
use super::{
    ArchiveUse, DIVERGED_CURSOR, Offload, RangeOwner, Retention, RetentionError, RetentionPolicy,
    RetentionUpdate,
};
use crate::{DecideError, PlayError};

/// Offloads that one record decides.
const OFFLOADS_MAX: usize = 512;

/// Records of one stream that exceed its local retention.
#[derive(Clone, Copy, Debug)]
pub struct DueOffload {
    /// The stream.
    pub stream: StreamId,
    /// From its first record on the units to its next offload point.
    pub span: Span,
    owner: StreamId,
    /// Its offload point, or else its trim point.
    from: Position,
    /// The units' trim point, if it has no offloaded record.
    trimmed: Position,
}

impl DueOffload {
    /// The offload of the records that the archive was just `found` to have (TIER-1).
    pub fn of(&self, found: &ArchivedRecords) -> Offload {
        Offload {
            stream: self.stream,
            owner: self.owner,
            span: Span::new(self.from, found.end.min(self.span.end)),
            trimmed: self.trimmed.max(found.trimmed),
            records: found.records,
            bytes: found.bytes,
        }
    }
}

/// The first records of a [`DueOffload`], as an archiver has read them back.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct ArchivedRecords {
    /// All below this position are intact.
    pub end: Position,
    /// Their number.
    pub records: u64,
    /// Their bytes.
    pub bytes: u64,
    /// The stream's trim point in the archive. The log forgets that of a deleted stream long before
    /// the archive prunes its records (GC-10).
    pub trimmed: Position,
}

/// The reason why a local retention was not set.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocalRetentionError {
    /// Definite: the cluster has no archive. Nothing was changed.
    #[error(
        "the cluster has no archive for older records; `milonga archive enable URL` begins one"
    )]
    NoArchive,
    /// Definite: the layout cannot be read. Nothing was changed.
    #[error(transparent)]
    Play(#[from] PlayError),
    /// The update is not known to have taken place.
    #[error(transparent)]
    Decide(#[from] DecideError),
}

impl RetentionPolicy {
    /// Sets the amount of a native stream that the units keep. Older records then live only in the
    /// archive, until the stream's retention deletes them. With `None`, no further record is
    /// offloaded, and those in the archive stay readable.
    ///
    /// For the stream of a folder, it applies to each object in it. An object that refers to its
    /// earlier updates must read them [with the archive](milonga_client::Log::with_archive_reads),
    /// as the partitions of topics do. It has no effect on other objects.
    ///
    /// # Errors
    /// [`LocalRetentionError`].
    pub fn retain_locally(
        &self,
        stream: StreamId,
        retention: Option<Retention>,
    ) -> BoxFuture<'_, Result<(), LocalRetentionError>> {
        Box::pin(async move {
            if retention.is_some() {
                let newest = self.log().newest_layout().await;
                if newest.map_err(PlayError::from)?.layout.archive.is_none() {
                    return Err(LocalRetentionError::NoArchive);
                }
            } else if !self
                .read(|it| it.local_retention().contains_key(&stream))
                .await?
            {
                return Ok(());
            }

            self.update(&RetentionUpdate::RetainLocally { stream, retention })
                .await?;
            Ok(())
        })
    }

    /// The archive that may have offloaded records, by the newest layout that this client knows.
    pub(super) async fn tier(&self) -> Result<Option<Identity>, PlayError> {
        let decided = self.log().layout().await?;
        Ok(decided.layout.tier().map(|(identity, _)| identity))
    }

    /// Finds the records below `archived` that exceed a local retention. Appends nothing.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn due_offloads(
        &self,
        archived: Position,
    ) -> BoxFuture<'_, Result<Vec<DueOffload>, PlayError>> {
        Box::pin(async move {
            let survey = self.survey().await?;
            // R16.
            let diverged = RangeOwner::Cursor(DIVERGED_CURSOR.to_owned());
            if survey.holds.all().any(|(_, hold)| hold.what == diverged) {
                return Ok(vec![]);
            }

            let mut streams: Vec<_> = survey.native_streams().collect();
            streams.extend(survey.objects.keys());
            streams.retain(|stream| survey.local_retention(*stream).is_some());

            let mut due = vec![];
            for streams in streams.chunks(CONCURRENCY) {
                let searches = streams
                    .iter()
                    .map(|it| self.find_due(&survey, *it, archived));
                for (stream, found) in streams.iter().zip(join_all(searches).await) {
                    match found {
                        Ok(found) => due.extend(found),
                        Err(error) => tracing::warn!(%error, %stream, "a stream is not offloaded"),
                    }
                }
            }
            Ok(due)
        })
    }

    async fn find_due(
        &self,
        survey: &StreamSurvey,
        stream: StreamId,
        archived: Position,
    ) -> Result<Option<DueOffload>, PlayError> {
        let Some((owner, limits)) = survey.local_retention(stream) else {
            return Ok(None);
        };
        let (from, at_units) = (survey.dropped_below(stream), survey.usage.get(&stream));
        let at_units = at_units.map_or(Position::FIRST, |it| it.trimmed);
        let is_first = !survey.offloaded.contains_key(&stream);
        let due = |span: Span| {
            (!span.is_empty()).then_some(DueOffload {
                stream,
                span,
                owner,
                from,
                trimmed: if is_first { at_units } else { Position::FIRST },
            })
        };

        // The units know an offload whose record was declared lost. It is made again.
        if !is_first && at_units > from {
            return Ok(due(Span::new(from, at_units.min(archived))));
        }
        let Some(local) = survey.kept_locally(stream) else {
            return Ok(None);
        };

        let by_size = survey.start_of_last_local(self.log(), stream, limits.bytes);
        let released = by_size.await?.max(survey.older_than(limits.age_ms));
        let mut end = released.min(local.end).min(archived).min(survey.watermark);

        // TIER-8. A reader that loads an older snapshot has pinned it.
        if let Some(object) = survey.objects.get(&stream).filter(|_| end > local.start) {
            let pins = survey.holds.of(&[stream], 0).concat().into_iter();
            let pins = pins.filter(|it| matches!(it.what, RangeOwner::Pin(_)));
            let usable = UsableSnapshots::below(self.log(), &object.id, archived).await?;
            let saved = usable.checked_replay_start(self.log()).await?;
            end = pins.fold(end.min(saved), |end, pin| end.min(pin.from));
        }

        Ok(due(Span::new(local.start, end)))
    }

    /// The offloads that count no fewer bytes than the units have. Any other shows a defect, by
    /// which the archive has stored a tombstone for a live record.
    async fn without_incomplete(&self, offloads: &[Offload]) -> Result<Vec<Offload>, PlayError> {
        let mut complete = vec![];
        for offloads in offloads.chunks(CONCURRENCY) {
            let counts = offloads
                .iter()
                .map(|it| self.log().stream_bytes(it.stream, it.span));
            for (offload, bytes) in offloads.iter().zip(join_all(counts).await) {
                if bytes? <= offload.bytes {
                    complete.push(*offload);
                } else {
                    let Offload { stream, span, .. } = offload;
                    tracing::warn!(%stream, %span, "the archive lacks records; they stay on the units");
                }
            }
        }
        Ok(complete)
    }

    /// Decides `offloads`, and tells the units of those that have taken place. If that fails, the
    /// caretakers do. It needs the control role. Returns the number of streams that it has told.
    ///
    /// # Errors
    /// [`RetentionError`].
    pub fn offload<'a>(
        &'a self,
        archive: ArchiveUse,
        offloads: &'a [Offload],
    ) -> BoxFuture<'a, Result<usize, RetentionError>> {
        Box::pin(async move {
            let offloads = self.without_incomplete(offloads).await?;
            for offloads in offloads.chunks(OFFLOADS_MAX) {
                let offloads = offloads.to_vec();
                self.update(&RetentionUpdate::Offload { archive, offloads })
                    .await?;
            }

            let points: Vec<_> = self.read_local(|state| {
                let decided = state.offloaded(archive.identity());
                let point = |&Offload { stream, span, .. }: &Offload| {
                    let to = span.end;
                    (decided.get(&stream)?.span().end >= to).then_some(StreamTrim { stream, to })
                };
                offloads.iter().filter_map(point).collect()
            })?;
            self.log().trim_streams(&points).await?;
            Ok(points.len())
        })
    }
}
