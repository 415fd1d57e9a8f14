//! Objects that are replayed together, and the effect of each record on them. Pure.
//!
//! - O7 All objects here are at the same position of the log, so they decide a transaction like
//!   every other replica. `lag.rs` has the one exception.
//! - O8 A transaction takes place in all objects that it writes, or in none.
//! - REMOVED-2 The copy of a named object decides for other objects only while the directory lists
//!   it. Once the units have forgotten its stream, nothing else shows that it has missed records.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use milonga_wire::{Position, Session, Stamp, StreamId, StreamLink, Term};

use crate::Object;
use crate::cache::ObjectCache;
use crate::codec::{
    AbortReason, CommitRecord, EncodedChange, ObjectId, ObjectRecord, OperationError, PartHead,
    TransactionDecision, TransactionOutcome, WideId, WideRecord, is_same_set,
};
use crate::error::PlayError;
use crate::idempotency::UpdateChecksums;
use crate::image::ImageReader;
use crate::replay::any_object::{AnyObject, TypedObject};
use crate::replay::checked_objects::CheckedObjects;
use crate::replay::lag::PassedWrites;
use crate::replay::pending_outcomes::PendingOutcomes;
use crate::replay::wide_inputs::{PassedHold, WideInputs};
use crate::wide::groups::GroupHold;
use crate::wide::lookahead::streams_of;

/// Loaded objects at one position of the log.
pub(crate) struct ReplayState {
    /// Session whose outcomes are kept for waiting callers; `None` keeps all.
    session: Option<Session>,
    objects: BTreeMap<StreamId, Vec<Box<dyn AnyObject>>>,
    /// Streams whose objects may have changed since the last [`ReplayState::take_changed`].
    changed: BTreeSet<StreamId>,
    /// Objects stopped by a trim or a withheld record, for [`ReplayState::take_overtaken`].
    overtaken: Vec<ObjectId>,
    /// Published outcomes of transactions further on, with the streams that each was published in.
    /// Only one that was published in all streams of its transaction counts, since a client without
    /// access to all of them must not decide it.
    decisions: BTreeMap<Position, Vec<(Vec<StreamId>, TransactionOutcome)>>,
    /// Outcomes decided here that other replicas may need, and that are not published yet.
    unpublished: BTreeMap<Position, (Vec<StreamId>, TransactionOutcome)>,
    /// Transactions that depend on the history of a loaded stream, and whose outcome is neither
    /// published nor known here. Each has the streams of its record.
    open: BTreeMap<(Position, StreamId), Vec<StreamId>>,
    pub(crate) wide: WideInputs,
    pub(crate) passed: PassedWrites,
    pub(crate) checked: CheckedObjects,
    /// The time of the record that is being applied.
    time_ms: u64,
    /// Snapshots for roll-backs further on, by their streams and the positions of their manifests.
    images: BTreeMap<(StreamId, Position), ImageReader>,
    /// Outcomes of this client's transactions.
    pub(crate) verdicts: PendingOutcomes<TransactionOutcome>,
    /// Position of the last applied record.
    pub(crate) applied: Option<Position>,
    /// All records below it were replayed, except those that a later term wrote at positions that
    /// were issued before but never written.
    pub(crate) played: Position,
    /// The objects that were opened by name.
    pub(crate) named: BTreeSet<ObjectId>,
    /// Set in the state of a process. Other states have no `named` objects.
    pub(crate) directory: Option<(ObjectId, DirectoryLookup)>,
}

/// Finds the position at which the object of a stream got its name, in the loaded directory.
pub(crate) type DirectoryLookup = fn(&ReplayState, StreamId) -> Option<Position>;

/// Outcomes of transactions, each with the streams of its record.
pub(crate) type DecisionList = Vec<(Vec<StreamId>, TransactionDecision)>;

/// Input that is missing to apply the next record.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum MissingInput {
    /// The outcome of the transaction at this position, since not all checked objects are loaded.
    /// It is published in these streams; the first one feeds a loaded object that it writes.
    Decision(Position, Vec<StreamId>, Box<CommitRecord>),
    /// The snapshot to which the record `at` resets the object of `stream`.
    Image {
        manifest: Position,
        at: Position,
        stream: StreamId,
    },
    /// The further parts of the next record, which lie in this stream.
    Parts(StreamId),
    /// The place of the transaction that a hold announces in this stream.
    Place(StreamId, GroupHold),
    /// The share that follows a hold in this stream.
    Share(StreamId, GroupHold),
    /// The object that alone decides the transaction at this position. Only another one of the same
    /// stream is loaded.
    Object(Position, ObjectId),
    /// The write to this stream that replay has passed (LAG-2).
    PassedWrite(StreamId),
}

impl ReplayState {
    pub(crate) fn new(session: Option<Session>) -> Self {
        Self {
            session,
            objects: BTreeMap::new(),
            changed: BTreeSet::new(),
            overtaken: vec![],
            decisions: BTreeMap::new(),
            unpublished: BTreeMap::new(),
            open: BTreeMap::new(),
            wide: WideInputs::default(),
            passed: PassedWrites::default(),
            checked: CheckedObjects::default(),
            time_ms: 0,
            images: BTreeMap::new(),
            verdicts: PendingOutcomes::default(),
            applied: None,
            played: Position::FIRST,
            named: BTreeSet::new(),
            directory: None,
        }
    }

    pub(crate) fn insert(&mut self, stream: StreamId, object: Box<dyn AnyObject>) {
        self.remove(&ObjectId {
            stream,
            kind: object.kind().to_owned(),
        });
        self.objects.entry(stream).or_default().push(object);
    }

    pub(crate) fn remove(&mut self, named: &ObjectId) {
        if let Some(all) = self.objects.get_mut(&named.stream) {
            all.retain(|object| object.kind() != named.kind);
            if all.is_empty() {
                self.objects.remove(&named.stream);
                self.passed.remove(named.stream);
                self.open.retain(|(_, stream), _| *stream != named.stream);
            }
        }
    }

    /// Takes over the objects of another replay state at the same position.
    pub(crate) fn merge(&mut self, other: Self) {
        for (stream, objects) in other.objects {
            self.changed.insert(stream);
            for object in objects {
                let own = self.objects.get(&stream).into_iter().flatten();
                let mut same = own.filter(|own| own.kind() == object.kind());
                // Keeps the present object unless it has stopped, since callers may wait for its
                // outcomes.
                if !same.any(|own| own.stopped().is_none()) {
                    self.insert(stream, object);
                }
            }
        }

        self.unpublished.extend(other.unpublished);
        self.open.extend(other.open);
        self.wide.merge(other.wide);
        self.applied = self.applied.max(other.applied);
        self.played = self.played.max(other.played);
    }

    /// Streams whose objects were loaded or got a record since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<StreamId> {
        std::mem::take(&mut self.changed)
    }

    /// Streams of all objects, each with the position from which it is needed.
    pub(crate) fn streams(&self) -> impl ExactSizeIterator<Item = (StreamId, Position)> {
        self.objects
            .iter()
            .map(|(stream, objects)| (*stream, first_start(objects)))
    }

    /// The position from which `stream` is needed, if it is.
    pub(crate) fn start_of(&self, stream: StreamId) -> Option<Position> {
        self.objects
            .get(&stream)
            .map(|objects| first_start(objects))
    }

    /// The cache of an object of `stream`, if one has any.
    pub(crate) fn cache_of(&self, stream: StreamId) -> Option<ObjectCache> {
        let mut objects = self.objects.get(&stream)?.iter();
        objects.find_map(|object| object.cache()).cloned()
    }

    /// True if an object of any of `streams` is loaded.
    pub(crate) fn has_any(&self, streams: &[StreamId]) -> bool {
        streams.iter().any(|it| self.objects.contains_key(it))
    }

    /// Everything below this position is in `object`, and nothing at or above it.
    pub(crate) fn next_position(&self, stream: StreamId, object: &dyn AnyObject) -> Position {
        let applied = self.applied.map_or(Position::FIRST, Position::next);
        // A snapshot may hold more than what was applied here, if no object got a record after it.
        self.passed.limit(stream, applied).max(object.start())
    }

    pub(crate) fn object(&self, named: &ObjectId) -> Option<&dyn AnyObject> {
        let all = self.objects.get(&named.stream)?;
        let mut all = all.iter().filter(|object| object.kind() == named.kind);
        all.next().map(|object| &**object)
    }

    pub(crate) fn object_mut(&mut self, named: &ObjectId) -> Option<&mut Box<dyn AnyObject>> {
        self.objects
            .get_mut(&named.stream)?
            .iter_mut()
            .find(|object| object.kind() == named.kind)
    }

    /// The object of any type, unless it has stopped.
    pub(crate) fn any_playable(&self, object: &ObjectId) -> Result<&dyn AnyObject, PlayError> {
        let found = self
            .object(object)
            .ok_or_else(|| PlayError::Unopened(object.clone()))?;
        found.stopped().map_or(Ok(found), |why| Err(why.clone()))
    }

    /// Reason why `object` has stopped, if it has.
    pub(crate) fn stopped(&self, object: &ObjectId) -> Option<&PlayError> {
        self.object(object).and_then(AnyObject::stopped)
    }

    /// The object, unless it has stopped.
    pub(crate) fn playable<O: Object>(
        &self,
        object: &ObjectId,
    ) -> Result<&TypedObject<O>, PlayError> {
        let typed = self
            .typed::<O>(object.stream)
            .ok_or_else(|| PlayError::Unopened(object.clone()))?;
        typed.stopped().map_or(Ok(typed), |why| Err(why.clone()))
    }

    pub(crate) fn typed<O: Object>(&self, stream: StreamId) -> Option<&TypedObject<O>> {
        self.objects
            .get(&stream)?
            .iter()
            .find_map(|object| typed_ref(&**object))
    }

    pub(crate) fn typed_mut<O: Object>(&mut self, stream: StreamId) -> Option<&mut TypedObject<O>> {
        self.objects
            .get_mut(&stream)?
            .iter_mut()
            .find_map(|object| (&mut **object as &mut dyn Any).downcast_mut())
    }

    pub(crate) fn take<O: Object>(&mut self, stream: StreamId) -> Option<Box<TypedObject<O>>> {
        let all = self.objects.get_mut(&stream)?;
        let mut typed = all.iter().map(|object| typed_ref::<O>(&**object));
        let place = typed.position(|found| found.is_some())?;
        let object: Box<dyn Any> = all.swap_remove(place);
        object.downcast().ok()
    }

    /// Applies the record at `position`, which belongs to the streams of `links`.
    ///
    /// # Errors
    /// [`MissingInput`]: the record has changed nothing. Provide the input and try again.
    pub(crate) fn apply(
        &mut self,
        position: Position,
        stamp: Stamp,
        time_ms: u64,
        links: &[StreamLink],
        payload: &[u8],
    ) -> Result<(), MissingInput> {
        assert!(
            self.applied.is_none_or(|applied| applied < position),
            "O3: {position} comes behind {:?}",
            self.applied
        );

        if let Some(lagging) = links
            .iter()
            .find(|it| self.passed.lags_at(it.stream, position))
        {
            return Err(MissingInput::PassedWrite(lagging.stream));
        }

        let mine = self.session.is_none_or(|session| session == stamp.session);
        self.apply_wide_below(position, None)?;
        self.time_ms = time_ms;
        self.for_each_object(links, position, |object| object.note_time(time_ms));

        match ObjectRecord::parse(payload) {
            Ok(ObjectRecord::Wide(WideRecord::Part(head), part)) if head.number == 0 => {
                if let Some(whole) = self.join_parts(position, links, head, part)? {
                    let record = ObjectRecord::parse(&whole);
                    self.apply_record(position, mine, links, &whole, record)?;
                }
            }
            record => self.apply_record(position, mine, links, payload, record)?,
        }

        self.wide.joined = None;
        self.note_changed(position, links);
        self.applied = Some(position);
        while self
            .decisions
            .first_key_value()
            .is_some_and(|(of, _)| *of <= position)
        {
            self.decisions.pop_first();
        }
        Ok(())
    }

    /// False while replay must wait for all own writes. The transaction of a hold may lie below
    /// one, without a record in its stream (LAG-2).
    pub(crate) fn may_pass_writes(&self) -> bool {
        self.wide.holds.is_empty() && !self.passed.is_banned()
    }

    /// Applies a record of a write that replay has passed.
    pub(crate) fn apply_passed(
        &mut self,
        position: Position,
        time_ms: u64,
        links: &[StreamLink],
        payload: &[u8],
    ) {
        let record = ObjectRecord::parse(payload);
        self.for_each_object(links, position, |object| {
            object.note_time(time_ms);
            match record {
                Ok(ObjectRecord::Update(update)) => object.update(position, true, None, update),
                // No other record can be applied out of order, so the object is loaded again.
                Ok(_) | Err(_) => object.stop(PlayError::Lost(position)),
            }
        });

        self.note_changed(position, links);
        self.applied = self.applied.max(Some(position));
    }

    fn apply_record(
        &mut self,
        position: Position,
        mine: bool,
        links: &[StreamLink],
        payload: &[u8],
        record: Result<ObjectRecord<'_>, OperationError>,
    ) -> Result<(), MissingInput> {
        match record {
            Ok(ObjectRecord::Update(update)) => {
                self.for_each_object(links, position, |object| {
                    object.update(position, mine, None, update);
                });
            }
            Ok(ObjectRecord::Once(once, update)) => {
                self.for_each_object(links, position, |object| {
                    object.update(position, mine, Some(&once), update);
                });
            }
            Ok(ObjectRecord::Commit(commit)) => {
                self.apply_commit(position, mine, links, &commit)?;
                self.for_each_object(links, position, |object| {
                    if object.changed() != Some(position) {
                        object.count_unsaved(payload.len());
                    }
                });
            }
            // Replicas that need the decision have searched for it ahead of replay.
            Ok(record @ (ObjectRecord::Decision(_) | ObjectRecord::Committed(_))) => {
                for (published, decision) in record.decisions(streams_of(links)) {
                    let unpublished = self.unpublished.get(&decision.of);
                    if unpublished.is_some_and(|(streams, _)| is_same_set(&published, streams)) {
                        self.unpublished.remove(&decision.of);
                    }
                    self.note_outcome(decision.of, &published);
                }
            }
            Ok(ObjectRecord::Wide(WideRecord::Begin, _)) => self.note_open(position, links),
            Ok(ObjectRecord::Wide(WideRecord::Finished(begin), _)) => {
                self.note_outcome(begin, &streams_of(links));
            }
            Ok(ObjectRecord::Wide(WideRecord::Hold(id), _)) => {
                self.pass_hold(position, links, id)?;
            }
            Ok(ObjectRecord::End) => {
                self.for_each_object(links, position, |object| object.stop(PlayError::Removed));
            }
            // Other wide records were read ahead of replay. A copied value has no effect until an
            // update refers to it.
            Ok(ObjectRecord::Wide(..) | ObjectRecord::Value(_)) => {}
            Ok(ObjectRecord::Chunk(..) | ObjectRecord::Manifest(_)) => {
                self.for_each_object(links, position, |object| {
                    let why = OperationError::malformed("a part of a snapshot");
                    object.stop(PlayError::Operation { position, why });
                });
            }
            Err(_) if !crate::codec::has_format_version(payload) => {}
            Err(why) => self.for_each_object(links, position, |object| {
                let why = why.clone();
                object.stop(PlayError::Operation { position, why });
            }),
        }
        Ok(())
    }

    /// As much as replay needs of the encoding that begins with `part`; `None` if it has no effect.
    fn join_parts(
        &mut self,
        position: Position,
        links: &[StreamLink],
        head: PartHead,
        part: &[u8],
    ) -> Result<Option<Bytes>, MissingInput> {
        let Some(stream) = self.affected_stream(position, links) else {
            return Ok(None);
        };
        if let Some((header, _)) = WideRecord::parse(part) {
            return Ok(Some(crate::codec::wide(header, b"")));
        }

        let joined = self.wide.joined.clone().filter(|(of, _)| *of == position);
        let (_, whole) = joined.ok_or(MissingInput::Parts(stream))?;
        if whole.is_none() {
            let bytes = part.len().saturating_mul(head.count as usize);
            let bytes = bytes.min(crate::codec::UPDATE_BYTES_MAX);
            self.for_each_object(links, position, |object| object.count_unsaved(bytes));
        }
        Ok(whole)
    }

    fn pass_hold(
        &mut self,
        position: Position,
        links: &[StreamLink],
        id: WideId,
    ) -> Result<(), MissingInput> {
        let Some(stream) = self.affected_stream(position, links) else {
            return Ok(());
        };

        let streams = streams_of(links);
        let hold = GroupHold {
            id,
            position,
            streams,
        };
        let Some((_, place)) = self.wide.place.filter(|(of, _)| *of == position) else {
            return Err(MissingInput::Place(stream, hold));
        };

        if let Some(place) = place {
            let links = links.to_vec();
            let passed = PassedHold {
                hold,
                links,
                place,
                writes: None,
            };
            self.wide.holds.insert(position, passed);
        }
        Ok(())
    }

    /// Applies the wide transactions below `end`, which is the position of the next record, or an
    /// end of `term`. Their positions need not hold a record of a loaded stream.
    pub(crate) fn apply_wide_below(
        &mut self,
        end: Position,
        term: Option<Term>,
    ) -> Result<(), MissingInput> {
        while let Some(position) = self.wide.first_due(end, term) {
            if let Some(lagging) = self.passed.any_below(position) {
                return Err(MissingInput::PassedWrite(lagging));
            }

            if let Some((commit, writer)) = self.wide.take_checks(position)
                && let Some(verdict) = self.decide(position, &commit)
            {
                // The writer may have given up.
                let _ = writer.send(verdict);
            }

            let is_due = |passed: &PassedHold| passed.place.position == position;
            // O8: no group changes before all have their inputs.
            for passed in self.wide.holds.values().filter(|it| is_due(it)) {
                if let Some(writes) = &passed.writes {
                    self.check_images(position, writes)?;
                } else if let Some(stream) = self.affected_stream(position, &passed.links) {
                    return Err(MissingInput::Share(stream, passed.hold.clone()));
                }
            }

            for (at, passed) in std::mem::take(&mut self.wide.holds) {
                if !is_due(&passed) {
                    self.wide.holds.insert(at, passed);
                } else if let Some(writes) = &passed.writes {
                    // A share does not tell its writer, and outcomes are kept only for waiters.
                    self.apply_writes(position, true, writes);
                    self.note_changed(position, &passed.links);
                }
            }
            self.applied = self.applied.max(Some(position));
        }
        Ok(())
    }

    fn note_changed(&mut self, position: Position, links: &[StreamLink]) {
        for link in links {
            for object in self.objects.get_mut(&link.stream).into_iter().flatten() {
                object.pass(position);
                self.changed.insert(link.stream);
            }
        }
    }

    /// Notes that the transaction at `position` depends on the loaded streams among `links`.
    fn note_open(&mut self, position: Position, links: &[StreamLink]) {
        for link in links.chunks(1) {
            if let Some(stream) = self.affected_stream(position, link) {
                self.open.insert((position, stream), streams_of(links));
            }
        }
    }

    /// Notes that the outcome of the transaction at `of` is in the streams `published`.
    fn note_outcome(&mut self, of: Position, published: &[StreamId]) {
        for stream in published {
            if self
                .open
                .get(&(of, *stream))
                .is_some_and(|streams| is_same_set(published, streams))
            {
                self.note_closed(*stream, of);
            }
        }
    }

    /// Notes that the transaction at `of` no longer depends on `stream`.
    pub(crate) fn note_closed(&mut self, stream: StreamId, of: Position) {
        self.open.remove(&(of, stream));
    }

    /// The transactions below `as_of` that depend on `stream`, and that were not decided here.
    pub(crate) fn open_transactions(
        &self,
        stream: StreamId,
        as_of: Position,
    ) -> BTreeSet<Position> {
        let open = self
            .open
            .keys()
            .filter(|(of, own)| *of < as_of && *own == stream);
        open.map(|(of, _)| *of).collect()
    }

    /// Stops the objects of `stream`, or all, since records from `position` on were trimmed.
    pub(crate) fn stop_trimmed(&mut self, stream: Option<StreamId>, position: Position) {
        let affected = self
            .objects
            .iter_mut()
            .filter(|(own, _)| stream.is_none_or(|stream| stream == **own));
        for (stream, objects) in affected {
            for object in objects.iter_mut().filter(|it| it.stopped().is_none()) {
                object.stop(PlayError::Trimmed(position));
                self.overtaken.push(ObjectId {
                    stream: *stream,
                    kind: object.kind().to_owned(),
                });
            }
        }
    }

    /// Objects that were running here until a trim stopped them, since the last call.
    pub(crate) fn take_overtaken(&mut self) -> Vec<ObjectId> {
        std::mem::take(&mut self.overtaken)
    }

    /// The running objects whose replay began below `end`, each with the position of the last
    /// record that it may depend on.
    pub(crate) fn loaded_below(&self, end: Position) -> Vec<(ObjectId, Option<Position>)> {
        let mut loaded = vec![];
        for (stream, objects) in &self.objects {
            for object in objects
                .iter()
                .filter(|it| it.start() < end && it.stopped().is_none())
            {
                let stream = *stream;
                let kind = object.kind().to_owned();
                loaded.push((
                    ObjectId { stream, kind },
                    object.changed().max(self.wide.read_to),
                ));
            }
        }
        loaded
    }

    /// Stops the objects of `streams`, since an input for `position` is not available.
    pub(crate) fn stop_affected(
        &mut self,
        streams: &[StreamId],
        position: Position,
        why: &PlayError,
    ) {
        for stream in streams {
            let objects = self.objects.get_mut(stream).into_iter().flatten();
            for object in objects.filter(|object| must_apply(&***object, position)) {
                object.stop(why.clone());
                if matches!(why, PlayError::Trimmed(_) | PlayError::Withheld(_)) {
                    let kind = object.kind().to_owned();
                    self.overtaken.push(ObjectId {
                        stream: *stream,
                        kind,
                    });
                }
            }
        }
    }

    /// Notes the outcome of a transaction that was published in `streams`. The first one counts.
    pub(crate) fn add_decision(&mut self, streams: Vec<StreamId>, decision: TransactionDecision) {
        if self.applied.is_some_and(|applied| applied >= decision.of) {
            return;
        }
        let published = self.decisions.entry(decision.of).or_default();
        if published.iter().all(|(others, _)| *others != streams) {
            published.push((streams, decision.verdict));
        }
    }

    /// Notes the outcome of a transaction of `streams` that was decided in its writer's place, and
    /// may be unpublished (R5).
    pub(crate) fn add_replayed_decision(
        &mut self,
        streams: &[StreamId],
        decision: TransactionDecision,
    ) {
        let outcome = (streams.to_vec(), decision.verdict.clone());
        self.unpublished.insert(decision.of, outcome);
        self.add_decision(streams.to_vec(), decision);
    }

    /// Notes that this process has published the outcome of the transaction at `of`.
    pub(crate) fn note_published(&mut self, of: Position) {
        self.unpublished.remove(&of);
    }

    /// Forgets the unpublished outcomes of transactions on streams that are no longer replayed:
    /// their publication would never be seen here.
    pub(crate) fn forget_unloaded_outcomes(&mut self) {
        let is_loaded = |stream: &StreamId| self.objects.contains_key(stream);
        (self.unpublished).retain(|_, (streams, _)| streams.iter().any(is_loaded));
    }

    /// Unpublished outcomes of transactions below `as_of`, in `stream` or in any.
    pub(crate) fn unpublished(&self, stream: Option<StreamId>, as_of: Position) -> DecisionList {
        let below = self.unpublished.range(..as_of);
        let own =
            below.filter(|(_, (streams, _))| stream.is_none_or(|stream| streams.contains(&stream)));
        own.map(|(of, (streams, verdict))| {
            let of = *of;
            let verdict = verdict.clone();
            (streams.clone(), TransactionDecision { of, verdict })
        })
        .collect()
    }

    /// Published outcome of the transaction at `of`, which belongs to `streams`.
    pub(crate) fn decision(
        &self,
        of: Position,
        streams: &[StreamId],
    ) -> Option<&TransactionOutcome> {
        let mut published = self.decisions.get(&of)?.iter();
        published
            .find(|(published, _)| is_same_set(published, streams))
            .map(|(_, verdict)| verdict)
    }

    pub(crate) fn add_image(&mut self, stream: StreamId, manifest: Position, image: ImageReader) {
        self.images.insert((stream, manifest), image);
    }

    /// The first stream of `links` with a loaded object that this position concerns.
    fn affected_stream(&self, position: Position, links: &[StreamLink]) -> Option<StreamId> {
        let mut streams = links.iter().map(|link| link.stream);
        streams.find(|stream| {
            self.objects
                .get(stream)
                .into_iter()
                .flatten()
                .any(|object| must_apply(&**object, position))
        })
    }

    /// Like [`ReplayState::affected_stream`], among the streams that `commit` writes.
    fn written_stream(
        &self,
        position: Position,
        links: &[StreamLink],
        commit: &CommitRecord,
    ) -> Option<StreamId> {
        let written = commit.written_streams();
        let mut links = links.chunks(1).filter(|it| written.contains(&it[0].stream));
        links.find_map(|link| self.affected_stream(position, link))
    }

    fn for_each_object(
        &mut self,
        links: &[StreamLink],
        position: Position,
        mut visit: impl FnMut(&mut dyn AnyObject),
    ) {
        for link in links {
            for object in self.objects.get_mut(&link.stream).into_iter().flatten() {
                if must_apply(&**object, position) {
                    visit(&mut **object);
                }
            }
        }
    }

    fn apply_commit(
        &mut self,
        position: Position,
        mine: bool,
        links: &[StreamLink],
        commit: &CommitRecord,
    ) -> Result<(), MissingInput> {
        let mut streams = streams_of(links);
        if !commit.is_within(&streams) {
            return Ok(());
        }

        let published = self.decision(position, &streams).cloned();
        let verdict = match self.decide(position, commit) {
            Some(verdict) => {
                let is_published = commit.needs_no_decision() || published.is_some();
                if !is_published && self.affected_stream(position, links).is_some() {
                    self.unpublished
                        .insert(position, (streams, verdict.clone()));
                }
                verdict
            }
            None => match (published, self.written_stream(position, links, commit)) {
                (Some(verdict), _) => {
                    self.note_wait(commit);
                    verdict
                }
                (None, Some(stream)) => {
                    let alone = commit.sole_object().filter(|it| self.object(it).is_none());
                    return Err(if let Some(object) = alone {
                        MissingInput::Object(position, object.clone())
                    } else {
                        streams.sort_by_key(|one| *one != stream);
                        MissingInput::Decision(position, streams, Box::new(commit.clone()))
                    });
                }
                // Objects that were only read do not wait for the outcome.
                (None, None) => {
                    if !commit.needs_no_decision() {
                        self.note_open(position, links);
                    }
                    return Ok(());
                }
            },
        };

        if verdict == TransactionOutcome::Committed {
            self.check_images(position, commit)?;
            self.apply_writes(position, mine, commit);
        }
        if commit.objects.len() > 1 {
            for check in &commit.checks {
                self.checked.note_check(commit.object(check.object));
            }
        }
        if mine {
            self.verdicts.add(position, verdict);
        }
        Ok(())
    }

    /// Notes that `commit` could not be decided here. Only objects with names are loaded for that.
    fn note_wait(&mut self, commit: &CommitRecord) {
        let Some((_, created)) = self.directory else {
            return;
        };
        for object in commit.decided_by() {
            if created(self, object.stream).is_some() {
                self.checked.note_wait(object, self.time_ms);
            }
        }
    }

    /// Decides the transaction at `position`; `None` if it cannot be decided here.
    pub(crate) fn decide(
        &self,
        position: Position,
        commit: &CommitRecord,
    ) -> Option<TransactionOutcome> {
        if commit.is_late(position) {
            return Some(TransactionOutcome::Aborted(AbortReason::Late));
        }
        let in_doubt = |object| self.may_be_removed(object) && commit.decided_by().contains(object);
        if commit.objects.len() > 1 && commit.objects.iter().any(in_doubt) {
            return None;
        }

        let loaded = |number: u32| {
            let named = commit.object(number);
            let object = self.object(named)?;
            let is_here = !self.passed.lags_at(named.stream, position);
            (must_apply(object, position) && is_here).then_some(object)
        };
        if let Some(once) = &commit.once {
            let key_holder = loaded(commit.writes[0].object)?;
            if let Some(first) = key_holder.find_key(position, &once.key) {
                return Some(TransactionOutcome::Aborted(AbortReason::Repeated(first)));
            }
        }

        let mut conflict = None;
        for check in &commit.checks {
            let found = loaded(check.object)?.version_of(&check.part);
            if found != check.seen && conflict.is_none() {
                conflict = Some(AbortReason::Changed {
                    object: commit.object(check.object).clone(),
                    part: check.part.for_report(),
                    found,
                });
            }
        }
        Some(conflict.map_or(TransactionOutcome::Committed, TransactionOutcome::Aborted))
    }

    /// REMOVED-2. A directory that a trim has stopped may have missed the removal.
    fn may_be_removed(&self, object: &ObjectId) -> bool {
        let Some((directory, created)) = &self.directory else {
            return false;
        };
        self.named.contains(object)
            && (self.stopped(directory).is_some() || created(self, object.stream).is_none())
    }

    /// O8: all inputs must be present before a transaction changes anything.
    fn check_images(&self, position: Position, commit: &CommitRecord) -> Result<(), MissingInput> {
        for write in &commit.writes {
            let object = commit.object(write.object);
            if let EncodedChange::Reset(manifest) = &write.change
                && self
                    .object(object)
                    .is_some_and(|object| must_apply(object, position))
                && !self.images.contains_key(&(object.stream, *manifest))
            {
                return Err(MissingInput::Image {
                    manifest: *manifest,
                    at: position,
                    stream: object.stream,
                });
            }
        }
        Ok(())
    }

    /// `commit` must be within the streams of its record (AUTH-42).
    fn apply_writes(&mut self, position: Position, mine: bool, commit: &CommitRecord) {
        for (number, write) in commit.writes.iter().enumerate() {
            let named_object = commit.object(write.object);
            let mut image = match &write.change {
                EncodedChange::Reset(manifest) => {
                    self.images.remove(&(named_object.stream, *manifest))
                }
                EncodedChange::Update(_) => None,
            };

            let objects = self.objects.get_mut(&named_object.stream);
            for object in objects.into_iter().flatten() {
                if !must_apply(&**object, position) {
                    continue;
                }
                match &write.change {
                    EncodedChange::Update(update) => object.update(position, mine, None, update),
                    EncodedChange::Reset(_) if object.kind() == named_object.kind => {
                        if let Some(image) = image.take() {
                            object.reset(position, image);
                        }
                    }
                    EncodedChange::Reset(_) => {
                        let why = OperationError::malformed("its history was rolled back");
                        object.stop(PlayError::Operation { position, why });
                    }
                }

                // All objects of the stream remember the key, or they would differ on repeated
                // updates.
                if number == 0
                    && let Some(once) = &commit.once
                {
                    object.remember_key(
                        position,
                        once,
                        UpdateChecksums::of(commit.first_updates()),
                    );
                }
            }
        }
    }
}

fn first_start(objects: &[Box<dyn AnyObject>]) -> Position {
    objects
        .iter()
        .map(|it| it.start())
        .min()
        .unwrap_or(Position::FIRST)
}

fn typed_ref<O: Object>(object: &dyn AnyObject) -> Option<&TypedObject<O>> {
    (object as &dyn Any).downcast_ref()
}

/// True if `object` has to apply the record at `position`: it has not stopped, and its snapshot
/// does not contain the record.
fn must_apply(object: &dyn AnyObject, position: Position) -> bool {
    object.stopped().is_none() && position >= object.start()
}
