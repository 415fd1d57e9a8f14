//! Views: access to a process's copy of an object.

use std::marker::PhantomData;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use milonga_client::{AppendError, Entry, Log, Unavailable};
use milonga_host::BoxFuture;
use serde::Deserialize;

use milonga_wire::{Position, SpaceClass, StreamId};

use crate::Object;
use crate::codec::{
    self, EncodedChange, IdempotencyKey, ObjectId, ObjectRecord, ObjectWrite, OperationError,
};
use crate::error::{AtError, DecideError, OpenError, PlayError, SnapshotError, UpdateError};
use crate::follow::ChangeSignal;
use crate::full_disk::FullDisk;
use crate::idempotency::{ONCE_BYTES_MAX, UpdateChecksums};
use crate::objects::Objects;
use crate::replay::any_object::{ObjectKind, UpdateOutcome, UpdateVolume};
use crate::replay::player::OwnRecords;
use crate::replay::record_feed::is_in_stream;
use crate::snapshot::Snapshot;
use crate::types::lease_renewal::leases_stream;
use crate::untyped_view::UntypedView;
use crate::wide::parts;
use crate::wide::read_back::whole_record;

/// Handle to a loaded object. Clones share it. The object is unloaded when its last view is
/// dropped.
pub struct View<O: Object> {
    untyped: Arc<UntypedView>,
    /// Present if it was opened by name, and set once this process knows of its removal.
    pub(crate) removal: Option<Arc<AtomicBool>>,
    kind: PhantomData<fn() -> O>,
}

impl<O: Object> Clone for View<O> {
    fn clone(&self) -> Self {
        Self {
            untyped: Arc::clone(&self.untyped),
            removal: self.removal.clone(),
            kind: PhantomData,
        }
    }
}

impl Objects {
    /// Loads the object of type `O` that `stream` feeds, whether it has a name or not. Repeated
    /// calls give the same object. A stream may feed objects of several types with the same
    /// updates: a second index over one history. Transactions are decided by the first one, which
    /// is replayed along, so its kind must be known here.
    ///
    /// An object without a name ([`Objects::open`]) does not keep its history from being trimmed:
    /// see [`crate::RetentionPolicy`]. Nor does a second index, and the history of a named object
    /// is trimmed by default: keep it with [`crate::RetentionPolicy::retain_stream`].
    pub fn host<O: Object>(&self, stream: StreamId) -> View<O> {
        self.register::<O>();
        View::new(self, stream)
    }

    /// Makes the type `O` known without loading an object, so that a retention task writes its
    /// snapshots.
    pub fn register<O: Object>(&self) {
        self.registry()
            .kinds
            .lock()
            .insert(O::KIND, ObjectKind::of::<O>());
    }

    /// Like [`Objects::register`]. Also loads named objects of this type for as long as frequent
    /// transactions check them, and write objects that are open here. Replay then decides those
    /// transactions itself, and does not wait for their writers.
    pub fn load_when_checked<O: Object>(&self) {
        self.register::<O>();
        self.replay_state().checked.kinds.insert(O::KIND);
    }
}

impl<O: Object> View<O> {
    fn new(objects: &Objects, stream: StreamId) -> Self {
        let untyped = UntypedView::new(objects, stream, ObjectKind::of::<O>());
        Self {
            untyped: Arc::new(untyped),
            removal: None,
            kind: PhantomData,
        }
    }

    /// Opens the object of that name. Creates it if there is none.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open<'a>(objects: &'a Objects, name: &'a str) -> BoxFuture<'a, Result<Self, OpenError>> {
        Box::pin(objects.open(name))
    }

    /// The runtime that replays it.
    pub fn objects(&self) -> &Objects {
        self.untyped.objects()
    }

    /// The stream that feeds it.
    pub fn stream(&self) -> StreamId {
        self.untyped.object().stream
    }

    pub(crate) fn named(&self) -> &ObjectId {
        self.untyped.object()
    }

    /// The log client in use.
    pub fn log(&self) -> &Log {
        self.objects().log()
    }

    /// All records below this position were replayed here.
    pub fn played(&self) -> Position {
        let state = self.objects().replay_state();
        state.passed.limit(self.stream(), state.played)
    }

    /// Position of the last update that this copy has applied.
    pub fn applied(&self) -> Option<Position> {
        let state = self.objects().replay_state();
        state
            .typed::<O>(self.stream())
            .and_then(|typed| typed.changed)
    }

    /// Replays up to an end that is confirmed after this call. Everything acknowledged before the
    /// call is applied then (O4).
    ///
    /// # Errors
    /// [`PlayError`]: the object keeps its position, at most up to the failure.
    pub async fn sync(&self) -> Result<(), PlayError> {
        self.untyped.sync().await
    }

    /// Waits until this copy has reached the position that the other objects have now. So one sync
    /// can serve linearizable reads of many objects. Only a type with [`Object::MAY_LAG`] needs it.
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn catch_up(&self) -> Result<(), PlayError> {
        self.objects()
            .await_passed(Some(self.stream()), Position(u64::MAX))
            .await
    }

    /// Reads the state, with everything acknowledged before this call applied.
    ///
    /// `read` runs under the lock of all [`Objects`]. It must be short, and must neither use nor
    /// drop objects or views, or it deadlocks.
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn read<T>(&self, read: impl FnOnce(&O) -> T) -> Result<T, PlayError> {
        self.sync().await?;
        let state = self.objects().replay_state();
        Ok(read(&state.playable::<O>(self.named())?.state))
    }

    /// Reads the state with everything applied that was acknowledged at least `age` before this
    /// call. Sends no request if the last sync is recent enough, and syncs otherwise.
    ///
    /// # Errors
    /// [`PlayError`] if the copy is older, and no newer state can be reached.
    pub async fn read_within<T>(
        &self,
        age: Duration,
        read: impl FnOnce(&O) -> T,
    ) -> Result<T, PlayError> {
        self.objects().catch_up(Some(self.named())).await?;
        let is_fresh = self.objects().age().is_some_and(|now| now <= age);
        // A sync may reload an object that has stopped, or find that a hand-over has ended.
        if !is_fresh || self.read_local(|_| ()).is_err() || self.log().check_current().is_err() {
            self.sync().await?;
        }
        self.read_local(read)
    }

    /// Reads the state of this process's copy, however old, without a request. Before the first
    /// [`View::sync`] that is the empty state. `read` runs under the same lock as in
    /// [`View::read`].
    pub fn read_stale<T>(&self, read: impl FnOnce(&O) -> T) -> T {
        let state = self.objects().replay_state();
        match state.typed::<O>(self.stream()) {
            Some(typed) => read(&typed.state),
            None => read(&O::default()),
        }
    }

    /// Like [`View::read_stale`], but fails if this copy has stopped: [`View::sync`] may help.
    ///
    /// # Errors
    /// [`PlayError`].
    pub fn read_local<T>(&self, read: impl FnOnce(&O) -> T) -> Result<T, PlayError> {
        let state = self.objects().replay_state();
        Ok(read(&state.playable::<O>(self.named())?.state))
    }

    /// A signal of the object's changes from now on, by any process. Make it before the read whose
    /// result it should outdate, so that no change falls between the two.
    pub fn changes(&self) -> ChangeSignal {
        ChangeSignal::new(Arc::clone(&self.untyped))
    }

    /// Waits until this process's copy meets a condition. States in between may be skipped.
    ///
    /// Sends no request, so hold the result of [`Objects::follow`] beside it. It keeps waiting
    /// while the copy is not loaded or has stopped.
    ///
    /// `is_met` runs under the same lock as in [`View::read`].
    pub async fn wait_local(&self, mut is_met: impl FnMut(&O) -> bool) {
        loop {
            let changed = self.untyped.changed.notified();
            if self.read_local(&mut is_met).unwrap_or(false) {
                return;
            }
            changed.await;
        }
    }

    /// Appends an update and returns its position, without waiting for the outcome. It may
    /// succeed for about five seconds after a removal of the object, unless this process reads.
    ///
    /// # Errors
    /// [`UpdateError`]: one of the three outcomes of an append, never a guess.
    pub async fn append(&self, update: &O::Update) -> Result<Position, UpdateError> {
        let record = self.record(update)?;
        self.check_exists()?;
        let log = self
            .objects()
            .log_for(self.space_for(update, &record).await);
        let position = parts::append(log, record, &[self.stream()]).await?;
        self.objects().notice_removals().await;
        self.check_exists()?;
        Ok(position)
    }

    /// The class of space for `update`, which is encoded as `record`.
    async fn space_for(&self, update: &O::Update, record: &Bytes) -> SpaceClass {
        let wanted = O::space(update);
        if wanted == SpaceClass::Reserve && Box::pin(self.wastes_reserve(update, record)).await {
            return SpaceClass::Essential;
        }
        wanted
    }

    /// True if the reserve is known to be too low for what `update` frees (R14).
    async fn wastes_reserve(&self, update: &O::Update, record: &Bytes) -> bool {
        let least = FullDisk::required_gain(self.log(), record.len() as u64).await;
        if least == 0 {
            return false;
        }

        let freed = self.read(|state| state.freed_bytes(update)).await;
        matches!(freed, Ok(Some(freed)) if freed < least)
    }

    /// Checks that a table of this object may grow. It is for entries that a full disk could not
    /// delete in bulk, such as leases. `bytes_after` estimates the table's size in a snapshot after
    /// the caller's update, or is 0 if that adds nothing. Concurrent updates may exceed the limit.
    ///
    /// # Errors
    /// [`UpdateError::TableFull`], which names `what`, or [`UpdateError::NotAppended`].
    pub async fn check_table(
        &self,
        what: &'static str,
        bytes_after: impl Fn(&O) -> u64,
    ) -> Result<(), UpdateError> {
        let limit = self.objects().table_limit();
        let check = |bytes| Box::pin(limit.check(self.log(), what, bytes));

        // Each update replays the object, so a copy that has applied one is recent enough.
        if self.applied().is_some() && check(self.read_stale(&bytes_after)).await.is_ok() {
            return Ok(());
        }

        // Another process may just have deleted entries.
        match Box::pin(self.read(&bytes_after)).await {
            Ok(bytes) => check(bytes).await,
            Err(PlayError::Unavailable(why)) => Err(UpdateError::NotAppended(why)),
            // An object that cannot be replayed still takes updates.
            Err(_) => Ok(()),
        }
    }

    /// Applies `updates` of [`SpaceClass::Reserve`] in few batches, and returns their outcomes.
    pub(crate) async fn delete_in_batches(
        &self,
        updates: &[O::Update],
    ) -> Result<Vec<O::Outcome>, DecideError> {
        let records = updates.iter().map(|update| self.record(update));
        let records: Vec<_> = records.collect::<Result<_, _>>()?;

        let results = self.update_batch(&records, SpaceClass::Reserve).await;
        results.into_iter().map(|result| Ok(result?.1)).collect()
    }

    /// Fails if this process has replayed the removal of the object.
    pub(crate) fn check_exists(&self) -> Result<(), UpdateError> {
        match &self.removal {
            Some(is_removed) if is_removed.load(Ordering::Relaxed) => Err(UpdateError::Removed),
            Some(_) | None => Ok(()),
        }
    }

    /// Encodes an update for [`View::update_batch`]. One that fits a record of the log may also be
    /// given to [`Log::append_batch`].
    ///
    /// # Errors
    /// [`UpdateError::TooLarge`], or [`UpdateError::NotAppended`] if it could not be decoded.
    pub fn record(&self, update: &O::Update) -> Result<Bytes, UpdateError> {
        self.check_decodable(codec::update(update)?)
    }

    /// Like [`View::record`], without decoding the result on trial, which copies it. An update that
    /// cannot be decoded would stop the object on all replicas, so use this only for plain data.
    ///
    /// # Errors
    /// [`UpdateError::TooLarge`].
    pub fn record_unchecked(&self, update: &O::Update) -> Result<Bytes, UpdateError> {
        let record = codec::update(update)?;
        UpdateError::check_size("an update", record.len(), O::UPDATE_BYTES_MAX)?;
        Ok(record)
    }

    fn check_decodable(&self, record: Bytes) -> Result<Bytes, UpdateError> {
        UpdateError::check_size("an update", record.len(), O::UPDATE_BYTES_MAX)?;
        self.updates_in(&record).map_err(UpdateError::undecodable)?;
        Ok(record)
    }

    /// Appends an update and replays up to it. Returns its position and outcome (O6). It may take
    /// place although this future was dropped.
    ///
    /// # Errors
    /// [`DecideError`].
    pub async fn update(&self, update: &O::Update) -> Result<(Position, O::Outcome), DecideError> {
        self.update_in(update, &[self.stream()]).await
    }

    /// Like [`View::update`], for an update that takes or renews a lease. It also goes to the
    /// stream that lease watches read.
    pub(crate) async fn update_leased(
        &self,
        update: &O::Update,
    ) -> Result<(Position, O::Outcome), DecideError> {
        let streams = [self.stream(), leases_stream()];
        // A certificate limited to some streams cannot write to that one.
        let may_write = self.log().caller().may_write_all();
        let count = if may_write { 2 } else { 1 };
        self.update_in(update, &streams[..count]).await
    }

    async fn update_in(
        &self,
        update: &O::Update,
        streams: &[StreamId],
    ) -> Result<(Position, O::Outcome), DecideError> {
        let record = self.record(update)?;
        let space = self.space_for(update, &record).await;
        let applied = Box::pin(self.append_and_play(record, streams, space)).await;
        self.check_exists()?;
        applied.map(first)
    }

    /// Appends an update that takes place once, however often it is appended with the same key, by
    /// any process, until the log has grown by `once.lifetime` positions. After a crash with an
    /// unknown outcome, call it again.
    ///
    /// # Errors
    /// [`DecideError`].
    pub async fn update_once(
        &self,
        once: IdempotencyKey,
        update: &O::Update,
    ) -> Result<(Position, UpdateOutcome<O::Outcome>), DecideError> {
        check_key_length(&once)?;
        let record = codec::once(once, update).map_err(UpdateError::from)?;
        let record = self.check_decodable(record)?;
        let space = self.space_for(update, &record).await;
        let applied = Box::pin(self.append_and_play(record, &[self.stream()], space)).await;
        self.check_exists()?;
        applied
    }

    /// Tells if the write at `first`, which has used the idempotency `key`, began with `updates`,
    /// even if its record is trimmed. Only the first two of them are compared.
    ///
    /// Returns `None` if the key has expired, or comes from a snapshot below feature level 3.
    ///
    /// # Errors
    /// [`PlayError`].
    pub async fn began_with(
        &self,
        first: Position,
        key: &[u8],
        updates: &[&O::Update],
    ) -> Result<Option<bool>, PlayError> {
        let start = UpdateChecksums::of(updates.iter().map(codec::bytes_of));
        self.sync().await?;
        let state = self.objects().replay_state();
        let used = state.playable::<O>(self.named())?.once.find(first, key);
        let used = used.filter(|used| used.position == first);
        Ok(used.and_then(|used| used.checksums.begins_with(start)))
    }

    /// Appends updates that [`View::record`] has encoded, in order and in few batches, and replays
    /// up to them. Returns the position and outcome of each, or its error. After the failure of a
    /// log unit, an update may be in the log although an earlier one is not.
    ///
    /// `space` is the lowest [`Object::space`] of the updates.
    pub async fn update_batch(
        &self,
        records: &[Bytes],
        space: SpaceClass,
    ) -> Vec<Result<(Position, O::Outcome), DecideError>> {
        let mut results = Vec::with_capacity(records.len());
        while let rest @ [next, ..] = &records[results.len()..] {
            if let Some(Err(error)) = results.iter().find(|it: &&Result<_, _>| it.is_err()) {
                let error = after_failure(error);
                results.resize_with(records.len(), || Err(error.clone().into()));
            } else if parts::is_large(next) {
                let applied =
                    Box::pin(self.append_and_play(next.clone(), &[self.stream()], space)).await;
                results.push(applied.map(first));
            } else {
                results.extend(self.update_together(parts::first_batch(rest), space).await);
            }
        }
        results
    }

    /// Like [`View::update_batch`], for records that fit one batch of the log.
    async fn update_together(
        &self,
        records: &[Bytes],
        space: SpaceClass,
    ) -> Vec<Result<(Position, O::Outcome), DecideError>> {
        if let Err(why) = self.objects().catch_up(Some(self.named())).await {
            tracing::debug!(%why, "updating an object that could not be replayed yet");
        }
        if let Err(removed) = self.check_exists() {
            return records
                .iter()
                .map(|_| Err(removed.clone().into()))
                .collect();
        }

        let log = self.objects().log_for(space);
        let streams = [self.stream()];
        let waiter = OutcomeWaiter::new(self);
        let appended = if O::MAY_LAG {
            log.append_passable(records, self.stream()).await
        } else {
            log.append_in_order(records, &streams).await
        };

        // An update that cannot be replayed blocks all later ones, too.
        let mut stuck = None;
        let (positions, error) = match appended {
            Ok(appended) => {
                let positions = appended.positions.iter().copied().map(Some).collect();
                let own = OwnRecords::new(appended, &streams, records.to_vec());
                stuck = self.objects().apply_own(own).await.err();
                (positions, None)
            }
            Err(error) => {
                let positions = match &error {
                    AppendError::NotAppended { .. } => vec![None; records.len()],
                    AppendError::Partly { positions, .. }
                    | AppendError::Unknown { positions, .. } => positions.clone(),
                };
                (positions, Some(UpdateError::from(error)))
            }
        };

        let mut results = Vec::with_capacity(records.len());
        for position in positions {
            results.push(match (position, &error) {
                (Some(position), _) => {
                    let outcome = match (waiter.take(position), &stuck) {
                        (Some(applied), _) => Ok((position, applied)),
                        (None, None) => Box::pin(self.await_outcome(&waiter, position)).await,
                        (None, Some(why)) => Err(DecideError::Undecided {
                            position,
                            why: why.clone(),
                        }),
                    };
                    if let Err(DecideError::Undecided { why, .. }) = &outcome {
                        stuck.get_or_insert_with(|| why.clone());
                    }
                    outcome.map(first)
                }
                (None, Some(error)) => Err(error.clone().into()),
                (None, None) => unreachable!("every record has a position or the batch an error"),
            });
        }
        results
    }

    /// Reads the updates that this object got at the position of `entry`, in order, whether they
    /// took place or not. Returns `None` if they were trimmed or declared lost. An object keeps
    /// them readable with [`Object::refers_to`].
    ///
    /// `entry` is whatever [`Log::read`] returned for that position. More is read only for an
    /// update or a transaction of several records.
    ///
    /// # Errors
    /// [`PlayError`] if the log cannot be read, or the record is not an object's.
    pub async fn updates_at(&self, entry: &Entry) -> Result<Option<Vec<O::Update>>, PlayError> {
        let position = entry.position;
        let record = whole_record(self.log(), self.stream(), entry).await?;
        let updates = record.map(|record| self.updates_in(&record)).transpose();
        updates.map_err(|why| PlayError::Operation { position, why })
    }

    /// Like [`View::updates_at`], without a request or a copy, if `entry` is one update of this
    /// object that was appended by itself. `None` for any other entry.
    ///
    /// `U` has the encoding of `O::Update`, but may borrow: `&[u8]` in place of `Bytes`, say.
    pub fn plain_update_at<'a, U: Deserialize<'a>>(&self, entry: &'a Entry) -> Option<U> {
        // AUTH-42.
        let record = entry
            .payload()
            .filter(|_| is_in_stream(entry, self.stream()))?;
        let Ok(ObjectRecord::Update(update)) = ObjectRecord::parse(record) else {
            return None;
        };
        codec::decode(update).ok()
    }

    /// Updates of this object in one ordinary record, such as [`View::record`] returns. For an
    /// entry of the log, use [`View::updates_at`].
    ///
    /// # Errors
    /// [`OperationError`] if the record is not an object's.
    pub fn updates_in(&self, record: &[u8]) -> Result<Vec<O::Update>, OperationError> {
        match ObjectRecord::parse(record)? {
            ObjectRecord::Update(update) | ObjectRecord::Once(_, update) => {
                Ok(vec![codec::decode(update)?])
            }
            ObjectRecord::Commit(commit) => {
                let own = |write: &&ObjectWrite| commit.object(write.object) == self.named();
                let writes = commit.writes.iter().filter(own);
                writes
                    .filter_map(|write| match &write.change {
                        EncodedChange::Update(update) => Some(codec::decode(update)),
                        EncodedChange::Reset(_) => None,
                    })
                    .collect()
            }
            ObjectRecord::Chunk(..)
            | ObjectRecord::Value(_)
            | ObjectRecord::End
            | ObjectRecord::Wide(..)
            | ObjectRecord::Decision(_)
            | ObjectRecord::Committed(_)
            | ObjectRecord::Manifest(_) => Ok(vec![]),
        }
    }

    /// Appends a record and replays up to it.
    async fn append_and_play(
        &self,
        record: Bytes,
        streams: &[StreamId],
        space: SpaceClass,
    ) -> Result<(Position, UpdateOutcome<O::Outcome>), DecideError> {
        // Without replay, the outcome stays unknown, but the update is still valid.
        if let Err(why) = self.objects().catch_up(Some(self.named())).await {
            tracing::debug!(%why, "updating an object that could not be replayed yet");
        }
        self.check_exists()?;

        let waiter = OutcomeWaiter::new(self);
        let log = self.objects().log_for(space);
        if parts::is_large(&record) {
            let position = self
                .objects()
                .append_and_apply_large(log, record, streams)
                .await?;
            return Box::pin(self.await_outcome(&waiter, position)).await;
        }

        let records = std::slice::from_ref(&record);
        let appended = log.append_shared(records, streams);
        let (appended, shared) = appended.await.map_err(UpdateError::from)?;
        let position = appended.positions[0];
        self.objects().wait_for_batch_of(position).await;
        // The first caller of a shared batch has applied all of it, or a round has.
        if let Some(applied) = waiter.take(position) {
            return Ok((position, applied));
        }

        let own = match shared {
            Some(batch) => OwnRecords::new(batch.appended, streams, batch.records),
            None => OwnRecords::new(appended, streams, records.to_vec()),
        };
        // Boxed, since most callers have returned by now, and need no memory for these steps.
        let applied = Box::pin(self.objects().apply_own(own)).await;
        applied.map_err(|why| DecideError::Undecided { position, why })?;
        Box::pin(self.await_outcome(&waiter, position)).await
    }

    /// Replays up to an own update, unless that is done.
    async fn await_outcome(
        &self,
        waiter: &OutcomeWaiter<'_, O>,
        position: Position,
    ) -> Result<(Position, UpdateOutcome<O::Outcome>), DecideError> {
        let undecided = |why| DecideError::Undecided { position, why };
        let mut applied = waiter.take(position);
        if applied.is_none() {
            self.sync().await.map_err(undecided)?;
            applied = waiter.take(position);
        }
        match applied {
            Some(applied) => Ok((position, applied)),
            None => match self.applied_at(position).await {
                Ok(Some(applied)) => Ok((position, applied)),
                Ok(None) | Err(AtError::BeyondEnd { .. }) => {
                    Err(undecided(PlayError::Lost(position)))
                }
                Err(AtError::Play(why)) => Err(undecided(why)),
            },
        }
    }

    /// Prepares to learn the outcome of an update within a transaction. Call it before that runs.
    pub fn expect_outcome(&self) -> OutcomeWaiter<'_, O> {
        OutcomeWaiter::new(self)
    }

    /// Returns the outcome of the update at `position`; `None` if this object has none there. For a
    /// repeated update, that is the outcome of the first one.
    ///
    /// Replays the object up to there, like [`View::at`].
    ///
    /// # Errors
    /// [`AtError`].
    pub async fn outcome_at(&self, position: Position) -> Result<Option<O::Outcome>, AtError> {
        match self.applied_at(position).await? {
            None => Ok(None),
            Some(
                UpdateOutcome::First(outcome)
                | UpdateOutcome::Repeated {
                    outcome: Some(outcome),
                    ..
                },
            ) => Ok(Some(outcome)),
            Some(UpdateOutcome::Repeated { first, .. }) => match self.applied_at(first).await? {
                Some(UpdateOutcome::First(outcome)) => Ok(Some(outcome)),
                Some(UpdateOutcome::Repeated { .. }) | None => Ok(None),
            },
        }
    }

    async fn applied_at(
        &self,
        position: Position,
    ) -> Result<Option<UpdateOutcome<O::Outcome>>, AtError> {
        let replay = self.objects().replay::<O>(self.stream(), position, true);
        Ok(replay.await?.outcomes.take(position))
    }

    /// Returns the state as of `position`, including the update there.
    ///
    /// Replays the object from the newest snapshot below, or else from its start.
    ///
    /// # Errors
    /// [`AtError::BeyondEnd`] if the log does not reach that position.
    pub async fn at(&self, position: Position) -> Result<O, AtError> {
        let replay = self.objects().replay::<O>(self.stream(), position, false);
        let replayed = replay.await;
        if self.removal.is_some() && self.check_removed().await.unwrap_or(false) {
            return Err(PlayError::Removed.into());
        }
        Ok(replayed?.state)
    }

    /// Updates applied since the newest snapshot that this process knows of. The next load replays
    /// them.
    pub fn unsaved(&self) -> UpdateVolume {
        self.untyped.unsaved()
    }

    /// Writes a snapshot of the current state into the log. Later openings start from it, and
    /// earlier records may be trimmed.
    ///
    /// A view that was opened by name appends only the parts that differ from the previous
    /// snapshot. Readers wait while the items are encoded, unless the type has
    /// [`Object::begin_snapshot`].
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub async fn snapshot(&self) -> Result<Snapshot, SnapshotError> {
        self.snapshot_through(self.log()).await
    }

    /// Like [`View::snapshot`], in the space that a full disk keeps in reserve. Use it only for a
    /// snapshot that lets far more be trimmed than its own size.
    ///
    /// # Errors
    /// [`SnapshotError`].
    pub async fn snapshot_to_free(&self) -> Result<Snapshot, SnapshotError> {
        let log = self.objects().log_for(SpaceClass::Reserve);
        self.snapshot_through(log).await
    }

    async fn snapshot_through(&self, log: &Log) -> Result<Snapshot, SnapshotError> {
        // Retention knows only named objects. It deletes the parts of others by their age.
        let has_name = self.removal.is_some();
        let reuse_from = if has_name {
            Position::FIRST
        } else {
            Position(u64::MAX)
        };
        Box::pin(self.untyped.snapshot_with(log, reuse_from)).await
    }
}

/// The error of updates that are not appended, since an earlier one has met `error`.
fn after_failure(error: &DecideError) -> UpdateError {
    if let DecideError::Update(error @ UpdateError::NotAppended(_)) = error {
        return error.clone();
    }
    let why = format!("an earlier update has failed: {error}");
    UpdateError::NotAppended(Unavailable::Deadline(Duration::ZERO, why))
}

/// The outcome of an update without an idempotency key.
fn first<T>((position, applied): (Position, UpdateOutcome<T>)) -> (Position, T) {
    match applied {
        UpdateOutcome::First(outcome) => (position, outcome),
        UpdateOutcome::Repeated { .. } => unreachable!("it has no idempotency key"),
    }
}

pub(crate) fn check_key_length(once: &IdempotencyKey) -> Result<(), UpdateError> {
    UpdateError::check_size("an idempotency key", once.key.len(), ONCE_BYTES_MAX)
}

/// Keeps the outcomes of updates that are about to be appended: see [`View::expect_outcome`].
pub struct OutcomeWaiter<'a, O: Object> {
    view: &'a View<O>,
    number: Option<u64>,
}

impl<'a, O: Object> OutcomeWaiter<'a, O> {
    fn new(view: &'a View<O>) -> Self {
        let mut state = view.objects().replay_state();
        // The update will lie above everything applied so far.
        let from = state.applied.map_or(Position::FIRST, Position::next);
        let typed = state.typed_mut::<O>(view.stream());
        let number = typed.map(|typed| typed.outcomes.add_waiter(from));
        drop(state);
        Self { view, number }
    }

    /// Returns the outcome of the object's last update in the transaction that this process has
    /// committed at `position`.
    ///
    /// # Errors
    /// [`DecideError::Undecided`] if the object could not be replayed up to there.
    pub async fn outcome_at(self, position: Position) -> Result<O::Outcome, DecideError> {
        let applied = match self.take(position) {
            Some(applied) => applied,
            None => Box::pin(self.view.await_outcome(&self, position)).await?.1,
        };
        match applied {
            UpdateOutcome::First(outcome) => Ok(outcome),
            UpdateOutcome::Repeated { .. } => Err(DecideError::Undecided {
                position,
                why: PlayError::Lost(position),
            }),
        }
    }

    fn take(&self, position: Position) -> Option<UpdateOutcome<O::Outcome>> {
        let mut state = self.view.objects().replay_state();
        let typed = state.typed_mut::<O>(self.view.stream())?;
        typed.outcomes.take(position)
    }
}

impl<O: Object> Drop for OutcomeWaiter<'_, O> {
    fn drop(&mut self) {
        let mut state = self.view.objects().replay_state();
        if let Some(number) = self.number
            && let Some(typed) = state.typed_mut::<O>(self.view.stream())
        {
            typed.outcomes.remove_waiter(number);
        }
    }
}
