//! The background trims of single streams.
//!
//! ```text
//! survey ─▶ propose ─▶ decide in the log ─▶ tell the units ─▶ a day later, forget deleted streams
//! ```
//! Everything in memory here only saves work: a new trimmer continues from the log.
//! The users' streams are trimmed only as their snapshots allow, and never forgotten (AUTH-42).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::future::join_all;
use milonga_client::{Log, SavedAppend};
use milonga_host::Moment;
use milonga_wire::{Position, Span, StreamId, StreamTrim, Term};

use super::needs::CONCURRENCY;
use super::survey::{StreamSurvey, SurveyedObject};
use super::trim_points::{TrimProposal, UsableSnapshots};
use super::{RetentionError, RetentionPolicy, RetentionUpdate};
use crate::PlayError;
use crate::directory::DirectoryUpdate;
use crate::types::lease_renewal::leases_stream;
use crate::wide::lookahead::StreamRecord;

/// Time for replicas and watches to read the updates that a snapshot has replaced.
pub(super) const GRACE: Duration = Duration::from_secs(10);
/// Pause before an object whose trim has failed is examined again.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Bytes of the shared stream of leases that are worth a trim.
const LEASES_BYTES: u64 = 16 << 10;
/// A deleted stream is forgotten once it has been empty this long (GC-10).
const FORGET_AFTER: Duration = Duration::from_hours(24);
/// While more deleted streams than this wait to be forgotten, `FORGET_MANY_AFTER` applies.
const DELETED_MAX: usize = 1_000;
const FORGET_MANY_AFTER: Duration = Duration::from_secs(600);

pub(super) struct StreamTrimmer {
    policy: RetentionPolicy,
    pub(super) grace: Duration,
    pub(super) forget_after: Duration,
    /// Watermarks of the last rounds, from the newest one that is older than the grace.
    watermarks: VecDeque<(Moment, Position)>,
    examined: BTreeMap<StreamId, TrimExamination>,
    /// The trim points that all units have confirmed in `term`.
    confirmed: BTreeMap<StreamId, Position>,
    term: Term,
    /// Deleted streams, with the time since which they are empty and copied.
    empty_since: BTreeMap<StreamId, Moment>,
    /// The other streams of the records of each resume stream.
    resumed: BTreeMap<StreamId, Vec<StreamId>>,
}

/// The reason why an object need not be examined again.
#[derive(Clone, Copy)]
enum TrimExamination {
    /// Nothing more can be trimmed until the `manifests` change, or the limit passes `next`.
    Complete {
        manifests: Option<Span>,
        next: Option<Position>,
    },
    Failed {
        retry: Moment,
    },
}

impl StreamTrimmer {
    pub(super) fn new(policy: &RetentionPolicy) -> Self {
        Self {
            policy: policy.clone(),
            grace: GRACE,
            forget_after: FORGET_AFTER,
            watermarks: VecDeque::new(),
            examined: BTreeMap::new(),
            confirmed: BTreeMap::new(),
            term: Term::GENESIS,
            empty_since: BTreeMap::new(),
            resumed: BTreeMap::new(),
        }
    }

    fn log(&self) -> &Log {
        self.policy.log()
    }

    fn now(&self) -> Moment {
        self.log().host().clock.now()
    }

    /// Trims what the survey allows; without a grace if a disk `is_full`. Returns false if a new
    /// cursor, pin or retention has stopped a trim.
    pub(super) async fn trim(
        &mut self,
        survey: &StreamSurvey,
        is_full: bool,
    ) -> Result<bool, RetentionError> {
        Box::pin(self.drop_forged_points(survey)).await?;
        // Before new decisions, since a full disk may have no room for them.
        self.tell_units().await?;

        let followed = self.watermark_before_grace(survey.watermark);
        let followed = if is_full { survey.watermark } else { followed };
        let mut proposals = self.propose_for_native(survey, followed).await?;
        proposals.extend(self.propose_for_objects(survey, followed).await?);
        proposals.extend(self.propose_for_offloaded(survey).await?);
        let is_complete = self.policy.decide(survey, &proposals).await?;

        self.tell_units().await?;
        self.forget_deleted(survey).await?;
        Ok(is_complete)
    }

    /// Drops trim points beyond the end of the log, with which every trim would be refused. Only a
    /// forged snapshot has them (GC-1).
    async fn drop_forged_points(&self, survey: &StreamSurvey) -> Result<(), RetentionError> {
        let points = survey.policy.trim_points();
        if points.values().all(|to| *to <= survey.watermark) {
            return Ok(());
        }

        let end = self.log().end().await.map_err(PlayError::from)?.counter;
        let forged: Vec<_> = points
            .iter()
            .map(|(&stream, &to)| StreamTrim { stream, to })
            .filter(|trim| trim.to > end)
            .collect();

        for trims in forged.chunks(DELETED_MAX) {
            tracing::warn!(
                count = trims.len(),
                "dropping trim points beyond the end of the log"
            );
            self.policy
                .update(&RetentionUpdate::Forget(trims.to_vec()))
                .await?;
        }
        Ok(())
    }

    fn watermark_before_grace(&mut self, watermark: Position) -> Position {
        let now = self.now();
        let is_old = |(at, _): &(Moment, Position)| now.since(*at) >= self.grace;
        self.watermarks.push_back((now, watermark));
        while self.watermarks.get(1).is_some_and(is_old) {
            self.watermarks.pop_front();
        }
        let old = self.watermarks.front().copied().filter(is_old);
        old.map_or(Position::FIRST, |(_, watermark)| watermark)
    }

    async fn propose_for_native(
        &mut self,
        survey: &StreamSurvey,
        followed: Position,
    ) -> Result<Vec<TrimProposal>, PlayError> {
        let mut proposals = vec![];
        self.resumed
            .retain(|stream, _| survey.kept(*stream).is_some());
        for stream in survey.native_streams() {
            let Some(kept) = survey.kept(stream) else {
                continue;
            };

            let mut to = survey.holds.limit(&[stream], kept.end);
            if stream == leases_stream() {
                if survey.bytes(&[stream]) < LEASES_BYTES {
                    continue;
                }
                to = to.min(followed);
            }
            if to > kept.start {
                let released = survey.released(self.log(), stream).await?;
                let with_input = self.input_trim_point(survey, stream).await;
                to = to.min(released.max(with_input.unwrap_or_default()));
            }

            if to > kept.start {
                proposals.push(TrimProposal {
                    lineage: vec![stream],
                    limit: to,
                    update: RetentionUpdate::Trim(vec![StreamTrim { stream, to }]),
                });
            }
        }
        Ok(proposals)
    }

    /// Lets go of the offloaded records that a trim of the whole log has passed.
    async fn propose_for_offloaded(
        &self,
        survey: &StreamSurvey,
    ) -> Result<Vec<TrimProposal>, PlayError> {
        if survey.offloaded.is_empty() {
            return Ok(vec![]);
        }

        let trimmed = self.log().trimmed().await?;
        let passed = survey.offloaded.iter().filter_map(|(&stream, records)| {
            let to = trimmed.min(records.span().end);
            (to > records.span().start).then(|| TrimProposal {
                lineage: vec![],
                limit: Position::FIRST,
                update: RetentionUpdate::Trim(vec![StreamTrim { stream, to }]),
            })
        });
        Ok(passed.collect())
    }

    /// For a resume stream (4.6), the point below which the units drop all streams of its input.
    /// `None` if the input has no stream: then the resume stream alone keeps the records.
    async fn input_trim_point(
        &mut self,
        survey: &StreamSurvey,
        stream: StreamId,
    ) -> Option<Position> {
        if !SavedAppend::is_resume_stream(stream) || survey.own_retention(stream).is_some() {
            return None;
        }
        if !self.resumed.contains_key(&stream) {
            let first = self.log().read(survey.kept(stream)?.start).await.ok()?;
            let mut streams = StreamRecord::of(&first)?.streams;
            streams.swap_remove(streams.iter().position(|it| *it == stream)?);
            self.resumed.insert(stream, streams);
        }
        let streams = self.resumed[&stream].iter();
        streams.map(|it| survey.dropped_below(*it)).min()
    }

    /// Proposes the trims of all objects. One that fails does not hold the others back.
    async fn propose_for_objects(
        &mut self,
        survey: &StreamSurvey,
        followed: Position,
    ) -> Result<Vec<TrimProposal>, PlayError> {
        self.examined
            .retain(|stream, _| survey.objects.contains_key(stream));

        let mut due = vec![];
        for (stream, object) in &survey.objects {
            let mut limit = survey.holds.limit(&survey.lineage(*stream), followed);
            if self.is_due(survey, object, limit) {
                limit = limit.min(survey.released(self.log(), *stream).await?);
                due.extend(
                    self.is_due(survey, object, limit)
                        .then_some((object, limit)),
                );
            }
        }

        let mut proposals = vec![];
        for batch in due.chunks(CONCURRENCY) {
            let all = batch
                .iter()
                .map(|(object, limit)| self.find_trims(survey, object, *limit));
            let found = join_all(all).await;
            for ((object, limit), found) in batch.iter().zip(found) {
                let stream = object.id.stream;
                match found {
                    Ok((trims, next)) if trims.is_empty() => {
                        let manifests = survey.kept(object.streams[1]);
                        self.examined
                            .insert(stream, TrimExamination::Complete { manifests, next });
                    }
                    Ok((trims, _)) => proposals.push(TrimProposal {
                        lineage: survey.lineage(stream),
                        limit: *limit,
                        update: RetentionUpdate::Trim(trims),
                    }),
                    Err(error) => {
                        tracing::warn!(%error, name = object.name, "an object cannot be trimmed");
                        let retry = self.now().plus(RETRY_PAUSE);
                        self.examined
                            .insert(stream, TrimExamination::Failed { retry });
                    }
                }
            }
        }
        Ok(proposals)
    }

    fn is_due(&self, survey: &StreamSurvey, object: &SurveyedObject, limit: Position) -> bool {
        let has_record = |stream| survey.kept(stream).is_some_and(|kept| kept.start < limit);
        let stream = object.streams[1];
        match (self.examined.get(&object.id.stream), object.removed) {
            (Some(TrimExamination::Failed { retry }), _) if self.now() < *retry => false,
            (_, Some(removed)) => removed < limit && object.streams.into_iter().any(has_record),
            (Some(TrimExamination::Complete { manifests, next }), None)
                if *manifests == survey.kept(stream) =>
            {
                next.is_some_and(|next| next < limit)
            }
            (_, None) => {
                let is_worth = survey.bytes(&object.streams) >= object.worth_bytes()
                    || survey.offloaded.contains_key(&object.id.stream);
                has_record(stream) && is_worth
            }
        }
    }

    /// The trims of an object below `limit`, and the next manifest that may allow more.
    async fn find_trims(
        &self,
        survey: &StreamSurvey,
        object: &SurveyedObject,
        limit: Position,
    ) -> Result<(Vec<StreamTrim>, Option<Position>), RetentionError> {
        let log = self.log();
        if object.removed.is_none() {
            let usable = UsableSnapshots::below(log, &object.id, limit).await?;
            return Ok((usable.checked_trims(log, survey).await?, usable.next));
        }

        self.policy.end_removed(survey, object).await?;
        let used = object
            .streams
            .into_iter()
            .filter(|it| survey.kept(*it).is_some());
        Ok((
            used.map(|stream| StreamTrim { stream, to: limit })
                .collect(),
            None,
        ))
    }

    /// Sends the decided trim points and offload points that the units have not confirmed in this
    /// term (GC-2). The process that decided one may have died before it told all units.
    async fn tell_units(&mut self) -> Result<(), RetentionError> {
        let term = self
            .log()
            .layout()
            .await
            .map_err(PlayError::from)?
            .layout
            .term;
        if std::mem::replace(&mut self.term, term) != term {
            self.confirmed.clear();
        }

        let (tier, played) = (self.policy.tier().await?, self.policy.played());
        let mut decided = self.policy.read_local(|it| {
            let mut points = it.trim_points().clone();
            // An offload point lies above the trim point of its stream.
            let offloaded = tier.into_iter().flat_map(|archive| it.offloaded(archive));
            let offloaded = offloaded.map(|(stream, it)| (*stream, it.span().end));
            // Only a forged snapshot has others, with which every trim would be refused (GC-1).
            points.extend(offloaded.filter(|(_, to)| *to <= played));
            points
        })?;
        let news = decided
            .iter()
            .filter(|(stream, to)| self.confirmed.get(stream) != Some(to));
        let (secret, mut news): (Vec<_>, Vec<_>) = news
            .map(|(&stream, &to)| StreamTrim { stream, to })
            .partition(|trim| trim.stream.is_secret());

        if !secret.is_empty() {
            match Box::pin(UsableSnapshots::limit_for_users(self.log(), &secret)).await {
                Ok(allowed) => news.extend(allowed),
                Err(error) => {
                    tracing::warn!(%error, "the users cannot be trimmed");
                    decided.retain(|stream, _| !stream.is_secret());
                }
            }
        }

        if !news.is_empty() {
            self.log().trim_streams(&news).await?;
        }
        self.confirmed = decided;
        Ok(())
    }

    /// GC-10. The units forget first, so that a crash leaves nothing there that the log lacks.
    async fn forget_deleted(&mut self, survey: &StreamSurvey) -> Result<(), RetentionError> {
        let due = self.find_forgettable(survey);
        let trims_of = |stream: &StreamId| {
            let streams = survey.streams_of(*stream).into_iter();
            let trims = streams.map(|stream| StreamTrim {
                stream,
                to: survey.policy.trim_point(stream),
            });
            trims.filter(|trim| trim.to > Position::FIRST)
        };

        for due in due.chunks(DELETED_MAX) {
            let mut trims: Vec<_> = due.iter().flat_map(trims_of).collect();
            let forgotten = BTreeSet::from_iter(self.log().forget_streams(&trims).await?);
            trims.retain(|trim| forgotten.contains(&trim.stream));
            if !trims.is_empty() {
                self.policy.update(&RetentionUpdate::Forget(trims)).await?;
            }

            let mut objects = due.to_vec();
            objects.retain(|it| {
                survey.objects.contains_key(it)
                    && trims_of(it).all(|trim| forgotten.contains(&trim.stream))
            });
            for stream in objects
                .iter()
                .filter(|it| survey.policy.retention_of(**it).is_some())
            {
                self.policy.retain_stream(*stream, None).await?;
            }
            for &stream in &objects {
                if survey.policy.local_retention().contains_key(&stream) {
                    let retention = None;
                    let lift = RetentionUpdate::RetainLocally { stream, retention };
                    self.policy.update(&lift).await?;
                }
            }

            if !objects.is_empty() {
                let directory = self.policy.objects().directory();
                directory.update(&DirectoryUpdate::Forget(objects)).await?;
            }
        }
        Ok(())
    }

    /// Deleted streams and removed objects that have long been empty, and that no cursor precedes.
    /// A stream that is returned begins its wait again, so a failed attempt is repeated later.
    fn find_forgettable(&mut self, survey: &StreamSurvey) -> Vec<StreamId> {
        let now = self.now();
        let objects = survey.objects.iter();
        let removed = objects.filter_map(|(stream, object)| Some((*stream, object.removed?)));

        let before = std::mem::take(&mut self.empty_since);
        for (stream, at) in removed.chain(survey.policy.deleted()) {
            let is_empty = survey
                .streams_of(stream)
                .iter()
                .all(|it| survey.kept(*it).is_none());
            if is_empty && !stream.is_secret() && survey.holds.limit(&[stream], at) == at {
                self.empty_since
                    .insert(stream, before.get(&stream).copied().unwrap_or(now));
            }
        }

        let time = if self.empty_since.len() > DELETED_MAX {
            FORGET_MANY_AFTER
        } else {
            self.forget_after
        };
        let mut due = vec![];
        for (stream, since) in &mut self.empty_since {
            if now.since(*since) >= time {
                *since = now;
                due.push(*stream);
            }
        }
        due
    }
}
