//! Replays the objects of a [`ReplayState`]: feeds it records, and whatever else it needs to go on.

mod passed_writes;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use milonga_client::{Appended, End, EntryKind, Log, SpaceClass, StreamsBefore};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Moment};
use milonga_wire::{Backpointers, Position, Session, Span, StreamId, StreamLink, Term};

use crate::cache::{self, ObjectCache};
use crate::codec::{
    AbortReason, CommitRecord, ObjectId, ObjectRecord, TransactionDecision, TransactionOutcome,
    decision,
};
use crate::error::{PlayError, UpdateError};
use crate::replay::any_object::{AnyObject, ObjectKind};
use crate::replay::record_feed::Playback;
use crate::replay::state::{DecisionList, MissingInput, ReplayState};
use crate::snapshot;
use crate::wide::groups::GroupHold;
use crate::wide::lookahead::{
    StreamRecord, WriterSilence, await_published, find_decision, streams_of,
};
use crate::wide::parts;

/// Records applied before the replay state is unlocked for readers.
const RECORDS_PER_LOCK: usize = 256;
/// Time for the writer of a transaction to publish its outcome. After this time, or up to twice as
/// long, other replicas decide it.
pub(crate) const WRITER_TIMEOUT: Duration = Duration::from_millis(500);
/// Further time before a transaction is aborted whose checked objects were freed without its
/// outcome. After a forced trim, processes that still have those objects publish it sooner.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(4);
/// Shortest and longest pause between two searches for a decision. The pause doubles.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));

/// Facts that all players of a process share.
pub(crate) struct ObjectRegistry {
    /// Kinds of this crate, and those that this process opened.
    pub(crate) kinds: Mutex<BTreeMap<&'static str, ObjectKind>>,
    /// The position at which the object of a stream got its name, if the loaded directory lists it.
    pub(crate) created: Box<dyn Fn(StreamId) -> Option<Position> + Send + Sync>,
}

/// Objects that are replayed together, at one position of the log.
pub(crate) struct Player {
    log: Log,
    known: Arc<ObjectRegistry>,
    pub(crate) replay_state: Arc<Mutex<ReplayState>>,
    pub(crate) playback: Playback,
    scan: DecisionScan,
    silence: WriterSilence,
    /// If an object cannot go on, stop it alone. Otherwise replay fails, and may be tried again.
    isolates_failures: bool,
}

/// Result of deciding a transaction in its writer's place.
pub(crate) enum ReplayedDecision {
    Decided(TransactionOutcome),
    /// A checked object was trimmed at this position.
    Trimmed(Position),
    /// The checked objects cannot be replayed here, for this reason.
    Impossible(String),
}

/// Progress of the search for decisions.
#[derive(Default)]
struct DecisionScan {
    stream: Option<StreamId>,
    term: Term,
    scanned_to: Position,
    /// The writers of all transactions below this end have until that moment to publish their
    /// outcomes. So any number of dead ones cost one timeout.
    due: Option<(End, Moment)>,
}

/// Records that this process has appended together.
pub(crate) struct OwnRecords {
    appended: Appended,
    streams: Vec<StreamId>,
    records: Vec<Bytes>,
}

impl OwnRecords {
    /// The range of the positions, if there are several.
    pub(crate) fn batch_span(&self) -> Option<Span> {
        match self.appended.positions[..] {
            [first, .., last] if first < last => Some(Span::new(first, last.next())),
            _ => None,
        }
    }

    pub(crate) fn new(appended: Appended, streams: &[StreamId], records: Vec<Bytes>) -> Self {
        Self {
            appended,
            streams: streams.to_vec(),
            records,
        }
    }

    fn first(&self) -> Position {
        self.appended.positions[0]
    }
}

impl Player {
    /// Creates a player without objects. With `session`, it serves a process: it keeps the outcomes
    /// of that client's updates, and an object that cannot go on stops alone. Without, it keeps all
    /// outcomes.
    pub(crate) fn new(log: &Log, known: &Arc<ObjectRegistry>, session: Option<Session>) -> Self {
        Self {
            log: log.clone(),
            known: Arc::clone(known),
            replay_state: Arc::new(Mutex::new(ReplayState::new(session))),
            playback: Playback::new(log),
            scan: DecisionScan::default(),
            silence: WriterSilence::default(),
            isolates_failures: session.is_some(),
        }
    }

    /// Adds an object, before anything is replayed.
    pub(crate) fn add(&mut self, stream: StreamId, object: Box<dyn AnyObject>) {
        let mut state = self.replay_state.lock();
        state.insert(stream, object);
        self.playback
            .add_streams(state.start_of(stream).map(|it| (stream, it)));
    }

    /// Adds an object from its newest snapshot that holds nothing at or above `limit`, or else from
    /// its start.
    pub(crate) async fn add_restored(
        &mut self,
        stream: StreamId,
        kind: ObjectKind,
        limit: Position,
    ) -> Result<(), PlayError> {
        let cache = kind.temporary_cache(&self.log);
        let object = self.restored(stream, kind, limit, cache).await?;
        self.add(stream, object);
        Ok(())
    }

    /// Adds objects as of their checkpoints or their newest snapshots, each of a stream of its own.
    /// The log has declared the losses `lost`.
    pub(crate) async fn add_newest(
        &mut self,
        objects: &BTreeMap<ObjectId, ObjectKind>,
        lost: &[Span],
    ) -> Result<(), PlayError> {
        let restored = objects
            .iter()
            .map(|(object, kind)| self.newest(object.stream, *kind, lost));
        let restored = try_join_all(restored).await?;
        for (object, state) in objects.keys().zip(restored) {
            self.add(object.stream, state);
        }
        Ok(())
    }

    async fn newest(
        &self,
        stream: StreamId,
        kind: ObjectKind,
        lost: &[Span],
    ) -> Result<Box<dyn AnyObject>, PlayError> {
        let kept = || (kind.uses_cache).then(|| ObjectCache::kept(&self.log, stream, lost))?;
        if let Some(cache) = kept()
            && let Some(copy) = Box::pin(cache::resume(&self.log, &cache, kind)).await?
        {
            return Ok(copy);
        }
        self.restored(stream, kind, Position(u64::MAX), kept())
            .await
    }

    async fn restored(
        &self,
        stream: StreamId,
        kind: ObjectKind,
        limit: Position,
        cache: Option<ObjectCache>,
    ) -> Result<Box<dyn AnyObject>, PlayError> {
        // O11.
        let created = (self.known.created)(stream).unwrap_or_default();
        Ok(
            match snapshot::newest(&self.log, stream, kind, created, limit, cache.as_ref()).await {
                Err(
                    why
                    @ (PlayError::Snapshot { .. } | PlayError::Lost(_) | PlayError::Withheld(_)),
                ) if self.isolates_failures => {
                    let mut object = (kind.fresh)(Position::FIRST);
                    object.stop(why);
                    object
                }
                found => found?.unwrap_or_else(|| kind.empty(created, cache)),
            },
        )
    }

    /// Takes over the objects of `other`. Both must have been replayed up to the same end.
    pub(crate) fn merge(&mut self, other: Self) {
        let theirs = std::mem::replace(&mut *other.replay_state.lock(), ReplayState::new(None));
        let added: Vec<_> = theirs.streams().map(|(stream, _)| stream).collect();

        let mut state = self.replay_state.lock();
        state.merge(theirs);
        self.playback.merge(&other.playback);
        let starts = added
            .into_iter()
            .filter_map(|it| Some((it, state.start_of(it)?)));
        self.playback.add_streams(starts);
    }

    /// Stops reading streams of unloaded objects. Only the player adds streams, so comparing the
    /// counts is enough.
    pub(crate) fn refresh_streams(&mut self) {
        let state = self.replay_state.lock();
        if self.playback.stream_count() != state.streams().len() {
            self.playback.set_streams(state.streams());
        }
    }

    /// Queries the end and replays up to it.
    pub(crate) async fn play_to_end(&mut self) -> Result<End, PlayError> {
        let end = self.playback.query_end().await?;
        self.play(&end).await?;
        Ok(end)
    }

    /// Replays up to a confirmed end.
    pub(crate) async fn play(&mut self, end: &End) -> Result<(), PlayError> {
        self.catch_up_before(end.term).await?;
        self.playback.begin(end);
        self.pass_own_writes();
        while self.play_batch().await? {}
        Ok(())
    }

    /// Replays up to `position`, which must lie below a confirmed end of `term`.
    pub(crate) async fn play_to(
        &mut self,
        position: Position,
        term: Term,
    ) -> Result<(), PlayError> {
        self.playback.begin_to(position, term);
        while self.play_batch().await? {}
        Ok(())
    }

    /// Applies records that this process has appended, after all earlier ones. Returns false if
    /// that needs a confirmed end.
    pub(crate) async fn apply_own(
        &mut self,
        own: &OwnRecords,
        term: Term,
    ) -> Result<bool, PlayError> {
        if let [stream] = own.streams[..] {
            self.catch_up_own(stream, own.first()).await?;
        }

        let Some(time_ms) = own.appended.time_ms else {
            return Ok(false);
        };
        if let Some(before) = &own.appended.before
            && before.term == term
            && self.playback.is_behind(own.first(), term)
        {
            self.play_before(own.first(), before).await?;
        }

        let links: Vec<StreamLink> = own
            .streams
            .iter()
            .map(|stream| StreamLink {
                stream: *stream,
                backpointers: Backpointers::Unknown,
            })
            .collect();
        let numbered: Vec<_> = own
            .appended
            .positions
            .iter()
            .zip(&own.records)
            .zip(0..)
            .collect();
        for batch in numbered.chunks(RECORDS_PER_LOCK) {
            let mut state = self.replay_state.lock();
            for ((position, record), number) in batch {
                // If the record is next in this term, its token was of this term, too. In a later
                // one, other clients may have written below it.
                if !self.playback.is_at(**position, term) {
                    return Ok(false);
                }
                let stamp = own.appended.stamp.plus(*number);
                if state
                    .apply(**position, stamp, time_ms, &links, record)
                    .is_err()
                {
                    return Ok(false);
                }
                state.played = position.next();
                self.playback.pass(**position);
            }
        }

        self.playback.release_consumed();
        Ok(true)
    }

    /// Replays other clients' records in the loaded streams below `own`, which this process has
    /// appended. A later term begins above it and changes nothing below, so no end is confirmed.
    async fn play_before(
        &mut self,
        own: Position,
        before: &StreamsBefore,
    ) -> Result<(), PlayError> {
        self.catch_up_before(before.term).await?;
        self.playback.begin_below(own, before).await?;
        self.pass_own_writes();
        while self.play_batch().await? {}
        Ok(())
    }

    /// Replays one batch. Returns false at the end that was asked for. Dropping this future loses
    /// nothing.
    pub(crate) async fn play_batch(&mut self) -> Result<bool, PlayError> {
        if !self.playback.fetch().await? {
            return self.play_wide().await;
        }
        while self.playback.next_ready().is_some() {
            if let Some(missing) = self.apply_ready()? {
                self.provide(missing).await?;
            }
        }
        Ok(true)
    }

    /// True if everything below `end` was applied.
    pub(crate) fn is_past(&self, end: &End) -> bool {
        self.playback.is_past(end) && !self.has_wide_due()
    }

    fn has_wide_due(&self) -> bool {
        let (end, term) = self.playback.reached();
        self.replay_state
            .lock()
            .wide
            .first_due(end, Some(term))
            .is_some()
    }

    /// Applies the wide transactions between the last record and the end. Returns false if there
    /// are none.
    async fn play_wide(&mut self) -> Result<bool, PlayError> {
        if !self.has_wide_due() {
            return Ok(false);
        }
        let (end, term) = self.playback.reached();
        self.apply_wide_below(end, Some(term)).await?;
        Ok(true)
    }

    /// [`ReplayState::apply_wide_below`], with the inputs that it needs.
    async fn apply_wide_below(
        &mut self,
        end: Position,
        term: Option<Term>,
    ) -> Result<(), PlayError> {
        loop {
            let applied = self.replay_state.lock().apply_wide_below(end, term);
            match applied {
                Ok(()) => return Ok(()),
                Err(missing) => self.provide(missing).await?,
            }
        }
    }

    /// Applies some of the records that were read, until an input is missing.
    fn apply_ready(&mut self) -> Result<Option<MissingInput>, PlayError> {
        let mut state = self.replay_state.lock();
        for _ in 0..RECORDS_PER_LOCK {
            let Some(found) = self.playback.next_ready() else {
                return Ok(None);
            };
            let position = found.entry.position;
            match &found.entry.kind {
                EntryKind::Data {
                    stamp,
                    time_ms,
                    streams,
                    payload,
                    ..
                } => {
                    if let Err(missing) = state.apply(position, *stamp, *time_ms, streams, payload)
                    {
                        return Ok(Some(missing));
                    }
                    state.played = state.played.max(position.next());
                }
                EntryKind::Trimmed | EntryKind::Collected => state.stop_trimmed(found.of, position),
                EntryKind::Unknown | EntryKind::Unwritten => {
                    drop(state);
                    self.playback.stop();
                    return Err(PlayError::Lost(position));
                }
                EntryKind::Withheld { streams, .. } if self.isolates_failures => {
                    let why = PlayError::Withheld(position);
                    state.stop_affected(&streams_of(streams), position, &why);
                }
                EntryKind::Withheld { .. } => {
                    drop(state);
                    self.playback.stop();
                    return Err(PlayError::Withheld(position));
                }
                EntryKind::Junk { .. } => {}
            }
            self.playback.advance();
        }
        Ok(None)
    }

    fn provide(&mut self, missing: MissingInput) -> BoxFuture<'_, Result<(), PlayError>> {
        // Boxed, since this may replay another player.
        Box::pin(async move {
            match missing {
                MissingInput::Image {
                    manifest,
                    at,
                    stream,
                } => {
                    let cache = self.replay_state.lock().cache_of(stream);
                    let cache = cache.as_ref().map(ObjectCache::renewed);
                    match snapshot::image(&self.log, stream, manifest, at, cache).await {
                        Ok(Some(image)) => {
                            self.replay_state.lock().add_image(stream, manifest, image);
                            Ok(())
                        }
                        // Later snapshots contain the effect of this roll-back.
                        Ok(None) => self.stop_or_fail(&[stream], at, PlayError::Trimmed(at)),
                        Err(why) => self.stop_or_fail(&[stream], at, why),
                    }
                }
                MissingInput::Decision(of, streams, commit) => {
                    self.await_decision(of, &streams, &commit).await
                }
                MissingInput::Object(of, object) => match self.find_kind(&object.kind) {
                    Ok(kind) => self.load_decider(of, object.stream, kind).await,
                    Err(why) => {
                        let why = PlayError::Undecided { position: of, why };
                        self.stop_or_fail(&[object.stream], of, why)
                    }
                },
                MissingInput::PassedWrite(stream) => self.await_passed(stream).await,
                MissingInput::Parts(stream) => self.await_parts(stream).await,
                MissingInput::Place(stream, hold) => self.await_place(stream, &hold).await,
                MissingInput::Share(stream, hold) => self.await_share(stream, &hold).await,
            }
        })
    }

    /// Stops the objects of `streams` that need `position`, unless the whole replay should fail and
    /// be tried again.
    fn stop_or_fail(
        &self,
        streams: &[StreamId],
        position: Position,
        why: PlayError,
    ) -> Result<(), PlayError> {
        let stops = matches!(why, PlayError::Trimmed(_))
            || self.isolates_failures
                && matches!(why, PlayError::Undecided { .. } | PlayError::Withheld(_));
        if !stops {
            return Err(why);
        }
        self.replay_state
            .lock()
            .stop_affected(streams, position, &why);
        Ok(())
    }

    async fn await_parts(&mut self, stream: StreamId) -> Result<(), PlayError> {
        let next = self.playback.next_ready();
        let first = next.and_then(|next| StreamRecord::of(&next.entry));
        let first = first.expect("a record was just read");
        match parts::resolve(&self.log, stream, &first, &mut self.silence).await {
            Ok((whole, last)) => {
                let mut state = self.replay_state.lock();
                state.wide.joined = Some((first.position, whole));
                state.wide.note_read(last);
                Ok(())
            }
            Err(why) => self.stop_or_fail(&[stream], first.position, why),
        }
    }

    async fn await_place(&mut self, stream: StreamId, hold: &GroupHold) -> Result<(), PlayError> {
        match hold.await_place(&self.log, stream, &mut self.silence).await {
            Ok(mut place) => {
                // After a restore, or in a mirror, the place names a term of another cluster.
                if let Some(place) = &mut place {
                    place.term = place.term.min(self.log.layout().await?.layout.term);
                }
                self.replay_state.lock().wide.place = Some((hold.position, place));
                Ok(())
            }
            Err(why) => self.stop_or_fail(&[stream], hold.position, why),
        }
    }

    async fn await_share(&mut self, stream: StreamId, hold: &GroupHold) -> Result<(), PlayError> {
        let share = match hold.await_share(&self.log, stream, &mut self.silence).await {
            Ok(share) => share,
            Err(why) => return self.stop_or_fail(&[stream], Position(u64::MAX), why),
        };

        let writes = CommitRecord::parse(&share.writes);
        if writes.is_none() && !share.writes.is_empty() {
            let why = "this program cannot read its writes".to_owned();
            let position = share.position;
            return self.stop_or_fail(&[stream], position, PlayError::Undecided { position, why });
        }

        let mut state = self.replay_state.lock();
        state.wide.note_read(share.position);
        if let Some(passed) = state.wide.holds.get_mut(&hold.position) {
            let writes = writes.filter(|it| it.is_within(&hold.streams));
            passed.writes = Some(writes.unwrap_or_default());
        }
        Ok(())
    }

    /// Adds an object that is needed to decide the transactions of a loaded one.
    async fn load_decider(
        &mut self,
        of: Position,
        stream: StreamId,
        kind: ObjectKind,
    ) -> Result<(), PlayError> {
        let target = self.playback.target();
        let (end, term) = target.expect("a record was just read");
        let mut decider = Self::new(&self.log, &self.known, None);
        decider.isolates_failures = self.isolates_failures;
        decider.add_restored(stream, kind, of).await?;
        decider.play_to(of, term).await?;
        self.forget_unreached();
        self.merge(decider);
        // No applied record lies between both positions, so replay continues from the common one.
        self.playback.begin_to(end, term);
        Ok(())
    }

    /// Looks up the kind of an object that is needed for a decision.
    fn find_kind(&self, kind: &str) -> Result<ObjectKind, String> {
        let known = self.known.kinds.lock().get(kind).copied();
        known.ok_or_else(|| format!("this program does not know the object kind {kind}"))
    }

    /// Searches the first of `streams` for the outcome of the transaction at `of`. Decides it here
    /// if the writer does not publish it in time.
    async fn await_decision(
        &mut self,
        of: Position,
        streams: &[StreamId],
        commit: &CommitRecord,
    ) -> Result<(), PlayError> {
        let stream = streams[0];
        let host = self.log.host().clone();
        let begun = host.clock.now();
        let deadline = self.log.options().deadline;
        let overdue = || PlayError::Undecided {
            position: of,
            why: "waiting for its writer".to_owned(),
        };

        let mut pause = BACKOFF.0;
        loop {
            let end = self.log.end_of(&[stream]).await?;
            let is_complete = self.scan_decisions(of, stream, &end, begun).await?;
            if self.replay_state.lock().decision(of, streams).is_some() {
                return Ok(());
            }
            if !is_complete {
                return Err(overdue());
            }

            let now = host.clock.now();
            let until = match &self.scan.due {
                Some((seen, until)) if of < seen.counter && seen.term == end.term => *until,
                Some(_) | None => {
                    let until = now.plus(WRITER_TIMEOUT + host.random.jittered(WRITER_TIMEOUT));
                    self.scan.due = Some((end.clone(), until));
                    until
                }
            };

            if now >= until {
                return self
                    .decide_for_writer(of, streams, commit, &end, until)
                    .await;
            }

            if now.since(begun) >= deadline {
                return Err(overdue());
            }
            host.clock.sleep(host.random.jittered(pause)).await;
            pause = (pause * 2).min(BACKOFF.1);
        }
    }

    /// Decides a transaction whose writer had time `until` now, unless its outcome is published
    /// first: the checked objects may take long to load.
    async fn decide_for_writer(
        &self,
        of: Position,
        streams: &[StreamId],
        commit: &CommitRecord,
        end: &End,
        until: Moment,
    ) -> Result<(), PlayError> {
        let (decided, mut found) = tokio::select! {
            biased;
            replayed = self.replay_decisions(of, commit, end) => replayed?,
            Ok(verdict) = Box::pin(await_published(&self.log, of, streams)) => {
                let decision = TransactionDecision { of, verdict };
                self.replay_state.lock().add_decision(streams.to_vec(), decision);
                return Ok(());
            }
        };

        match decided {
            ReplayedDecision::Decided(verdict) => {
                found.push((streams.to_vec(), TransactionDecision { of, verdict }));
                if let Err(error) = append_decisions(&self.log, found.clone()).await {
                    tracing::debug!(%error, "could not publish decisions");
                }

                let mut state = self.replay_state.lock();
                for (streams, decision) in found {
                    state.add_replayed_decision(&streams, decision);
                }
                Ok(())
            }
            ReplayedDecision::Trimmed(_) => {
                let found = self
                    .search_again(of, streams, until.plus(ORPHAN_TIMEOUT))
                    .await;
                found.or_else(|why| self.stop_or_fail(&streams[..1], of, why))
            }
            ReplayedDecision::Impossible(why) => {
                let why = PlayError::Undecided { position: of, why };
                self.stop_or_fail(&commit.written_streams(), of, why)
            }
        }
    }

    /// Finds the outcome of a transaction whose checked objects are trimmed: it was published
    /// before that trim (GC-11). There is none if an object was freed before the transaction was
    /// appended, or by force. Then it is aborted at `until`, or the written objects would be stuck.
    async fn search_again(
        &self,
        of: Position,
        streams: &[StreamId],
        until: Moment,
    ) -> Result<(), PlayError> {
        let clock = &self.log.host().clock;
        loop {
            if let Some(verdict) = find_decision(&self.log, streams[0], of, streams).await? {
                let decision = TransactionDecision { of, verdict };
                self.replay_state
                    .lock()
                    .add_decision(streams.to_vec(), decision);
                return Ok(());
            }

            if clock.now() < until {
                clock.sleep(WRITER_TIMEOUT).await;
                continue;
            }

            tracing::warn!(%of, "aborting a transaction whose checked objects were freed");
            let verdict = TransactionOutcome::Aborted(AbortReason::Late);
            append_decisions(
                &self.log,
                vec![(streams.to_vec(), TransactionDecision { of, verdict })],
            )
            .await
            .map_err(|error| PlayError::unfinished(of, error))?;
        }
    }

    /// Collects the decisions that `stream` holds above `of` and below `end`. Does not read the
    /// same part twice. Returns false if it gave up: each unknown position takes a whole deadline,
    /// and a deadline has passed since `begun`.
    async fn scan_decisions(
        &mut self,
        of: Position,
        stream: StreamId,
        end: &End,
        begun: Moment,
    ) -> Result<bool, PlayError> {
        let scan = &self.scan;
        let continues = scan.stream == Some(stream) && scan.term == end.term;
        let from = if continues {
            of.next().max(scan.scanned_to)
        } else {
            of.next()
        };

        let last = end.streams.first().map(|link| &link.backpointers);
        let span = Span::new(from.min(end.counter), end.counter);
        let mut reader = self.playback.log().stream_reader(stream, span, last);
        let clock = &self.log.host().clock;
        let deadline = self.log.options().deadline;
        self.scan.stream = Some(stream);
        self.scan.term = end.term;
        self.scan.scanned_to = span.start;

        while let Some(entries) = reader.next().await? {
            let is_stuck = entries.iter().any(|entry| entry.kind == EntryKind::Unknown);
            let last = entries.last().map(|last| last.position.next());
            let mut state = self.replay_state.lock();
            for entry in entries {
                if let EntryKind::Data { streams, .. } = &entry.kind
                    && let Some(Ok(record)) =
                        entry.payload().map(|bytes| ObjectRecord::parse(bytes))
                {
                    for (published, decision) in record.decisions(streams_of(streams)) {
                        // A shared record also has the outcomes of unrelated streams.
                        if state.has_any(&published) {
                            state.add_decision(published, decision);
                        }
                    }
                }
            }
            drop(state);
            self.scan.scanned_to = last.unwrap_or(span.start);
            if is_stuck && clock.now().since(begun) >= deadline {
                return Ok(false);
            }
        }
        self.scan.scanned_to = end.counter;
        Ok(true)
    }

    /// Decides a transaction in its writer's place, by replaying the checked objects up to there.
    pub(crate) async fn replay_decision(
        &self,
        of: Position,
        commit: &CommitRecord,
        term: Term,
    ) -> Result<ReplayedDecision, PlayError> {
        Ok(self.replay_in_helper(of, commit, term).await?.0)
    }

    /// Like [`Player::replay_decision`]. Also returns the missing outcomes of the transactions that
    /// follow up to `end`, as far as the same objects decide them: a dead server, or a restore,
    /// leaves hundreds.
    pub(crate) async fn replay_decisions(
        &self,
        of: Position,
        commit: &CommitRecord,
        end: &End,
    ) -> Result<(ReplayedDecision, DecisionList), PlayError> {
        let (decision, mut helper) = self.replay_in_helper(of, commit, end.term).await?;
        if matches!(decision, ReplayedDecision::Decided(_))
            && let Err(error) = Box::pin(helper.play_without_waiting(end)).await
        {
            tracing::debug!(%error, "later transactions are decided later");
        }

        let mut later = helper.replay_state.lock().unpublished(None, end.counter);
        later.retain(|(_, decision)| decision.of > of);
        Ok((decision, later))
    }

    /// Replays up to `end`, or up to the first record whose input is not in the log yet.
    async fn play_without_waiting(&mut self, end: &End) -> Result<(), PlayError> {
        let begun = self.log.host().clock.now();
        self.playback.begin_to(end.counter, end.term);

        while self.playback.fetch().await? {
            let Some(missing) = self.apply_ready()? else {
                continue;
            };
            let MissingInput::Decision(of, streams, _) = missing else {
                break;
            };

            let end = self.log.end_of(&streams[..1]).await?;
            self.scan_decisions(of, streams[0], &end, begun).await?;
            if self.replay_state.lock().decision(of, &streams).is_none() {
                break;
            }
        }
        Ok(())
    }

    /// Takes over the outcomes that another replay has decided, and has not seen in the log.
    pub(crate) fn learn_outcomes(&self, other: &Mutex<ReplayState>) {
        let known = other.lock().unpublished(None, Position(u64::MAX));
        let mut state = self.replay_state.lock();
        for (streams, decision) in known {
            state.add_decision(streams, decision);
        }
    }

    /// Returns the decision, and the player of the checked objects.
    async fn replay_in_helper(
        &self,
        of: Position,
        commit: &CommitRecord,
        term: Term,
    ) -> Result<(ReplayedDecision, Self), PlayError> {
        let mut trimmed = None;
        loop {
            let mut helper = Self::new(&self.log, &self.known, None);
            helper.learn_outcomes(&self.replay_state);
            match helper.replay_checked(of, commit, term).await? {
                // A snapshot below the transaction, and its trim, may have overtaken the replay.
                ReplayedDecision::Trimmed(at) if trimmed != Some(at) => trimmed = Some(at),
                decision => return Ok((decision, helper)),
            }
        }
    }

    async fn replay_checked(
        &mut self,
        of: Position,
        commit: &CommitRecord,
        term: Term,
    ) -> Result<ReplayedDecision, PlayError> {
        // If a checked object stops, its reason explains why there is no decision.
        self.isolates_failures = true;
        for ObjectId { stream, kind } in commit.decided_by() {
            match self.find_kind(kind) {
                Ok(kind) => self.add_restored(*stream, kind, of).await?,
                Err(why) => return Ok(ReplayedDecision::Impossible(why)),
            }
        }

        self.play_to(of, term).await?;
        // A record lies at `of`, so no later term has written below it.
        self.apply_wide_below(of, None).await?;
        let state = self.replay_state.lock();
        if let Some(verdict) = state.decide(of, commit) {
            return Ok(ReplayedDecision::Decided(verdict));
        }

        let mut stopped = commit
            .decided_by()
            .into_iter()
            .filter_map(|object| state.stopped(object));
        Ok(match stopped.next() {
            // No copy gets past the end of an object, so none has committed it (10.4).
            Some(PlayError::Removed) => {
                ReplayedDecision::Decided(TransactionOutcome::Aborted(AbortReason::Late))
            }
            Some(PlayError::Trimmed(at)) => ReplayedDecision::Trimmed(*at),
            Some(why) => ReplayedDecision::Impossible(format!(
                "the checked objects cannot be replayed: {why}"
            )),
            None => {
                ReplayedDecision::Impossible("the checked objects cannot be replayed".to_owned())
            }
        })
    }
}

/// Publishes the outcomes of transactions, each in all of its streams, in few batches. After an
/// error, any of them may be missing.
pub(crate) async fn append_decisions(log: &Log, found: DecisionList) -> Result<(), UpdateError> {
    let mut by_streams: BTreeMap<Vec<StreamId>, Vec<Bytes>> = BTreeMap::new();
    for (mut streams, found) in found {
        streams.sort_unstable();
        by_streams
            .entry(streams)
            .or_default()
            .push(decision(found)?);
    }

    // Replicas and snapshots wait for them, also those that would free space.
    let log = &log.with_space(SpaceClass::Reserve);
    let appends = by_streams.into_iter().map(|(streams, records)| async move {
        let mut rest = &records[..];
        while !rest.is_empty() {
            let batch = parts::first_batch(rest);
            log.append_batch(batch, &streams).await?;
            rest = &rest[batch.len()..];
        }
        Ok(())
    });
    join_all(appends).await.into_iter().collect()
}
