//! Runs transactions: reads, appends one record, replays up to it, and publishes the outcome.
//!
//! ```text
//!        sync?      body (reads one state)      append the record      replay up to it
//!  ─────▶ end ─────▶ checks and writes ─────▶ log ─────▶ checked parts unchanged? ─▶ committed
//!            ▲                                                │ no
//!            └──────────────── pause, and retry ──────────────┘
//! ```
//!
//! - X1 A read-only transaction appends nothing. It reads one state, as of an end confirmed after
//!   it began.
//! - X2 A write-only transaction replays nothing, and takes place at its position.
//! - X3 Any other transaction is decided at its position, by its checks alone: alike by all
//!   replicas that can decide it.
//! - X4 A replica that cannot decide a transaction waits for the published outcome. If the writer
//!   does not publish it, a replica that can decide does. None ever guesses.
//!   Only a transaction whose checked objects were freed without its outcome is aborted instead.
//!
//! Source: Tango (SOSP '13), "Transactions", "Read/Write Transactions" with decision records.

use std::time::Duration;

use milonga_client::{EntryKind, Log};
use milonga_host::BoxFuture;
use milonga_wire::{Position, Span, Stamp, StreamId};

use crate::codec::{
    AbortReason, EncodedChange, IdempotencyKey, ObjectId, ObjectRecord, TransactionDecision,
    TransactionOutcome,
};
use crate::error::{DecideError, PlayError, UpdateError};
use crate::objects::Objects;
use crate::replay::player::OwnRecords;
use crate::transaction::extension::TransactionExtensions;
use crate::transaction::read_write_set::{Isolation, Transaction, TransactionRecord, Writes};
use crate::view::check_key_length;
use crate::wide::parts;
use crate::{ObjectPart, PartVersion};

/// Shortest and longest pause between two attempts. The pause doubles.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(1), Duration::from_millis(100));

/// Result of a committed transaction.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct CommitResult<T> {
    /// Return value of the body, from the committed attempt.
    pub value: T,
    /// Position in the log; `None` if it wrote nothing.
    pub position: Option<Position>,
    /// Number of attempts.
    pub attempts: u32,
    /// Position of an earlier transaction with the same idempotency key. In that case this one
    /// changed nothing, though `value` comes from it.
    pub repeats: Option<Position>,
}

/// Description of a conflict that aborted a transaction.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ConflictReport {
    /// The object with the conflict.
    pub object: ObjectId,
    /// The part with the conflict.
    pub part: ObjectPart,
    /// Position of the conflicting write; `None` if it was not found, for example because a key was
    /// removed with its lease.
    pub position: Option<Position>,
    /// Stamp of the conflicting write.
    pub by: Option<Stamp>,
    /// Number of attempts.
    pub attempts: u32,
    /// Position of the last attempt. [`Objects::transaction_outcome`] returns its outcome later,
    /// too.
    pub at: Position,
}

impl std::fmt::Display for ConflictReport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match &self.part {
            ObjectPart::Whole => write!(f, "the {}", self.object)?,
            ObjectPart::Key(key) => write!(f, "`{}` of the {}", key.escape_ascii(), self.object)?,
            ObjectPart::Keys(_) => write!(f, "a key in the range read of the {}", self.object)?,
            ObjectPart::Condition(_) => {
                write!(f, "the subject of a condition on the {}", self.object)?;
            }
            ObjectPart::Lease(lease) => {
                let attempts = self.attempts;
                return write!(
                    f,
                    "lease {lease} of the {} has ended; grant another ({attempts} attempts)",
                    self.object
                );
            }
        }
        match (self.position, self.by) {
            (Some(position), Some(by)) => write!(f, " was written at {position} by {by}"),
            (Some(position), None) => write!(f, " was written at {position}"),
            (None, _) => write!(f, " was written by another client"),
        }?;
        write!(f, " ({} attempts, the last at {})", self.attempts, self.at)
    }
}

/// Reason why a transaction did not take place, or has an unknown outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum TransactError<E> {
    /// Definite: the body returned an error. Nothing was appended.
    #[error("{0}")]
    Body(E),
    /// Definite: every attempt met a conflict.
    #[error("not committed: {0}; try again")]
    Conflict(Box<ConflictReport>),
    /// Definite: the objects could not be replayed. Nothing was appended.
    #[error(transparent)]
    Play(#[from] PlayError),
    /// The record was not appended, or is not known to have been.
    #[error(transparent)]
    Update(#[from] UpdateError),
    /// The record is in the log, where its outcome is final, but it could not be replayed here.
    #[error("the outcome of the transaction at position {position} is not known yet: {why}")]
    Undecided {
        /// Position of the record.
        position: Position,
        /// Reason why it could not be replayed.
        why: PlayError,
    },
}

impl<E> From<DecideError> for TransactError<E> {
    fn from(error: DecideError) -> Self {
        match error {
            DecideError::Update(error) => Self::Update(error),
            DecideError::Undecided { position, why } => Self::Undecided { position, why },
        }
    }
}

/// Builder for a transaction.
#[derive(Clone)]
pub struct TransactionBuilder {
    objects: Objects,
    isolation: Isolation,
    once: Option<IdempotencyKey>,
    attempts: u32,
    publishing: PublishMode,
}

/// The way in which a writer publishes the outcome of its transaction.
#[derive(Clone, Copy)]
enum PublishMode {
    Awaited,
    Background,
    Together,
}

impl Objects {
    /// Runs `body` as a serializable transaction. Retries conflicts until the client's deadline.
    ///
    /// The body may read and write any objects opened here. It runs under the lock that readers
    /// take. So it must be short, must not wait, and must neither drop objects nor access them
    /// except through its [`Transaction`]. It may run several times, so it should have no other
    /// effects. If it returns an error, nothing is written. It may commit although this future was
    /// dropped.
    ///
    /// # Errors
    /// [`TransactError`].
    pub async fn transact<T, E>(
        &self,
        body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<CommitResult<T>, TransactError<E>> {
        self.transaction().run(body).await
    }

    /// Prepares a transaction with other settings.
    pub fn transaction(&self) -> TransactionBuilder {
        TransactionBuilder {
            objects: self.clone(),
            isolation: Isolation::default(),
            once: None,
            attempts: u32::MAX,
            publishing: PublishMode::Awaited,
        }
    }

    /// Appends writes to several objects. They take place together, unconditionally.
    /// Does not replay them. Like [`crate::View::append`], it notices a removal late: the first
    /// call after five seconds succeeds, and makes later ones fail.
    ///
    /// # Errors
    /// [`UpdateError`].
    pub fn append(&self, writes: Writes) -> BoxFuture<'_, Result<Position, UpdateError>> {
        Box::pin(async move {
            let encoded = writes.encode(vec![], None)?;
            self.notice_removals().await;
            let log = self.log_for(encoded.space);
            if encoded.is_wide(log.caller()) {
                return Ok(self.commit_wide(log, encoded.record).await?.0);
            }
            parts::append(log, encoded.record, &encoded.streams).await
        })
    }

    /// Appends the record of a transaction and replays up to it. Publishes the outcome if other
    /// replicas may need it.
    pub(crate) async fn commit(
        &self,
        encoded: &TransactionRecord,
    ) -> Result<(Position, TransactionOutcome), DecideError> {
        self.commit_and_publish(encoded, PublishMode::Awaited).await
    }

    async fn commit_and_publish(
        &self,
        encoded: &TransactionRecord,
        mode: PublishMode,
    ) -> Result<(Position, TransactionOutcome), DecideError> {
        let log = self.log_for(encoded.space);
        if encoded.is_wide(log.caller()) {
            let decided = self.commit_wide(log, encoded.record.clone()).await?;
            if let Err(why) = self.round().await {
                tracing::debug!(%why, "a transaction is decided, but not applied here yet");
            }
            return Ok(decided);
        }

        let waiter = VerdictWaiter::new(self);
        let (position, mut verdict) = self.append_and_apply(log, encoded, &waiter).await?;
        let undecided = |why| DecideError::Undecided { position, why };

        if verdict.is_none() {
            self.sync().await.map_err(undecided)?;
            verdict = waiter.take(position);
        }
        if verdict.is_none() {
            // Records that the written objects lack were trimmed. A snapshot holds their effect.
            let found = self.transaction_outcome(position).await;
            verdict = found.map_err(undecided)?;
        }
        let verdict = verdict.ok_or_else(|| {
            let why = "the written objects could not be replayed".to_owned();
            undecided(PlayError::Undecided { position, why })
        })?;

        if encoded.needs_decision {
            let streams = encoded.streams.clone();
            match (mode, &verdict) {
                (PublishMode::Together, TransactionOutcome::Committed) => {
                    self.publish_soon(position, streams);
                }
                (PublishMode::Together | PublishMode::Background, _) => {
                    log.host()
                        .tasks
                        .spawn(self.publish_one(position, streams, verdict.clone()));
                }
                (PublishMode::Awaited, _) => {
                    self.publish_one(position, streams, verdict.clone()).await;
                }
            }
        }
        Ok((position, verdict))
    }

    fn publish_one(
        &self,
        of: Position,
        streams: Vec<StreamId>,
        verdict: TransactionOutcome,
    ) -> BoxFuture<'static, ()> {
        let objects = self.clone();
        let decision = TransactionDecision { of, verdict };
        Box::pin(async move { objects.publish(vec![(streams, decision)]).await })
    }

    /// Appends a transaction. Returns its position, and its outcome if that needs no confirmed end.
    async fn append_and_apply(
        &self,
        log: &Log,
        encoded: &TransactionRecord,
        waiter: &VerdictWaiter<'_>,
    ) -> Result<(Position, Option<TransactionOutcome>), DecideError> {
        let streams = &encoded.streams[..];
        if parts::is_large(&encoded.record) {
            let position = self
                .append_and_apply_large(log, encoded.record.clone(), streams)
                .await?;
            return Ok((position, waiter.take(position)));
        }

        self.publish_with_next_append();
        let records = std::slice::from_ref(&encoded.record);
        let appended = log.append_shared(records, streams);
        let (appended, shared) = appended.await.map_err(UpdateError::from)?;
        let position = appended.positions[0];
        self.wait_for_batch_of(position).await;
        if let Some(verdict) = waiter.take(position) {
            return Ok((position, Some(verdict)));
        }

        let own = match shared {
            Some(batch) => OwnRecords::new(batch.appended, streams, batch.records),
            None => OwnRecords::new(appended, streams, records.to_vec()),
        };
        let applied = Box::pin(self.apply_own(own)).await;
        applied.map_err(|why| DecideError::Undecided { position, why })?;
        Ok((position, waiter.take(position)))
    }
}

impl TransactionBuilder {
    /// Sets the isolation level.
    #[must_use]
    pub fn isolation(mut self, isolation: Isolation) -> Self {
        self.isolation = isolation;
        self
    }

    /// Makes the transaction take place once, however often it is run with this key, by any
    /// process, until the log has grown by `once.lifetime` positions. The first object that it
    /// writes remembers the key, and must be the same each time.
    #[must_use]
    pub fn once(mut self, once: IdempotencyKey) -> Self {
        self.once = Some(once);
        self
    }

    /// Returns as soon as the outcome is final, and saves the wait for a second append.
    ///
    /// That append tells the outcome to replicas that have not opened the objects which were read.
    /// If this process ends before it, they stall for about a second, and then decide by themselves
    /// (X4). So this suits servers, and not commands that end after their transaction.
    #[must_use]
    pub fn publish_in_background(mut self) -> Self {
        self.publishing = PublishMode::Background;
        self
    }

    /// Like [`TransactionBuilder::publish_in_background`], but all such commits of up to a tenth of
    /// a second share one record. Replicas that wait for an outcome wait that much longer.
    ///
    /// That record is in the streams of all those transactions, so a reader of one must be allowed
    /// to read all.
    #[must_use]
    pub fn publish_together(mut self) -> Self {
        self.publishing = PublishMode::Together;
        self
    }

    /// Limits the number of attempts.
    #[must_use]
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = attempts.max(1);
        self
    }

    /// Runs `body` as described at [`Objects::transact`].
    ///
    /// # Errors
    /// [`TransactError`].
    pub async fn run<T, E>(
        &self,
        mut body: impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
    ) -> Result<CommitResult<T>, TransactError<E>> {
        let host = self.objects.log().host().clone();
        let metrics = self.objects.metrics();
        let began = host.clock.now();
        let mut pause = BACKOFF.0;

        for attempts in 1.. {
            let mut extensions = TransactionExtensions::default();
            // Checks protect its reads at its position, so it may begin with the local state.
            let skips_sync = self.isolation == Isolation::Serializable
                && attempts == 1
                && self.attempts > 1
                && self.objects.may_skip_sync();
            if skips_sync || self.isolation == Isolation::WriteWrite {
                self.objects.catch_up(None).await?;
            } else {
                self.objects.sync_acknowledged().await?;
            }

            let mut attempt = self.run_body(&mut body, &mut extensions).await;
            let is_checked = matches!(&attempt, Ok((_, Some(prepared))) if prepared.is_checked);
            if skips_sync && !is_checked {
                self.objects.sync_acknowledged().await?;
                attempt = self.run_body(&mut body, &mut extensions).await;
            }

            // The body may have failed because an object missed trimmed records. Then reload that
            // from a snapshot.
            if matches!(attempt, Err(TransactError::Body(_)))
                && self.objects.reload_stopped(None).await?
            {
                attempt = self.run_body(&mut body, &mut extensions).await;
            }

            let (value, attempt) = attempt?;
            let Some(attempt) = attempt else {
                return Ok(CommitResult {
                    value,
                    position: None,
                    attempts,
                    repeats: None,
                });
            };

            let committed = self
                .objects
                .commit_and_publish(&attempt.encoded, self.publishing);
            let (position, verdict) = Box::pin(committed).await?;
            let repeats = match verdict {
                TransactionOutcome::Committed => None,
                TransactionOutcome::Aborted(AbortReason::Repeated(first)) => Some(first),
                TransactionOutcome::Aborted(AbortReason::Late) => {
                    return Err(parts::too_slow().into());
                }
                TransactionOutcome::Aborted(AbortReason::Changed {
                    object,
                    part,
                    found,
                }) => {
                    let limit = self.objects.log().options().deadline;
                    let is_over = !skips_sync && host.clock.now().since(began) >= limit;
                    let conflict = LostAttempt {
                        object,
                        part,
                        found,
                        position,
                        attempts,
                    };
                    self.retry_or_abort(&attempt, conflict, is_over)
                        .await
                        .map_err(TransactError::Conflict)?;
                    if skips_sync {
                        self.objects.note_conflict();
                    }
                    host.clock.sleep(host.random.jittered(pause)).await;
                    pause = (pause * 2).min(BACKOFF.1);
                    continue;
                }
            };

            metrics.committed.increment(1);
            return Ok(CommitResult {
                value,
                position: Some(position),
                attempts,
                repeats,
            });
        }
        unreachable!("the loop ends long before `u32::MAX` attempts")
    }

    /// Runs the body until all inputs of its reads are fetched.
    async fn run_body<T, E>(
        &self,
        body: &mut impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
        extensions: &mut TransactionExtensions,
    ) -> Result<(T, Option<PreparedTransaction>), TransactError<E>> {
        let mut ban = None;
        loop {
            let mut has_met_lag = false;
            let attempt = self.run_body_once(body, extensions, &mut has_met_lag);
            let has_fetched = extensions.end_run(&self.objects).await?;

            if has_met_lag {
                // Without the ban, some busy object might lag at each attempt.
                ban.get_or_insert_with(|| self.objects.replay_state().passed.ban());
                self.objects.await_passed(None, Position(u64::MAX)).await?;
            } else if !has_fetched {
                return attempt;
            }
        }
    }

    /// Runs the body once. Returns its value, and the record to append if it wrote anything.
    fn run_body_once<T, E>(
        &self,
        body: &mut impl FnMut(&mut Transaction<'_>) -> Result<T, E>,
        extensions: &mut TransactionExtensions,
        has_met_lag: &mut bool,
    ) -> Result<(T, Option<PreparedTransaction>), TransactError<E>> {
        let state = self.objects.replay_state();
        let mut transaction = Transaction::new(&state, self.isolation);
        transaction.extensions = std::mem::take(extensions);
        let as_of = transaction.as_of();
        let value = body(&mut transaction);
        *extensions = std::mem::take(&mut transaction.extensions);
        *has_met_lag = transaction.has_met_lag;

        let value = value.map_err(TransactError::Body)?;
        let expected = transaction.expected();
        let is_checked = transaction.is_checked;
        let Some((checks, writes)) = transaction.finish() else {
            return Ok((value, None));
        };
        drop(state);

        if let Some(once) = &self.once {
            check_key_length(once)?;
        }
        let attempt = PreparedTransaction {
            encoded: writes.encode(checks, self.once.clone())?,
            as_of,
            expected,
            is_checked,
        };
        Ok((value, Some(attempt)))
    }

    /// Decides the fate of a transaction that has lost to another write: `Ok` if it runs again. It
    /// is aborted if an expected part has changed, or its attempts or its time (`is_over`) are used
    /// up.
    async fn retry_or_abort(
        &self,
        attempt: &PreparedTransaction,
        lost: LostAttempt,
        is_over: bool,
    ) -> Result<(), Box<ConflictReport>> {
        let is_final = attempt
            .expected
            .iter()
            .any(|(object, part)| (object, part) == (&lost.object, &lost.part));
        let metrics = self.objects.metrics();
        if !is_final && lost.attempts < self.attempts && !is_over {
            metrics.retried.increment(1);
            return Ok(());
        }

        metrics.aborted.increment(1);
        // Expected parts were not read, so the conflicting write may be much older.
        let start = if is_final {
            Position::FIRST
        } else {
            attempt.as_of
        };
        Err(Box::new(Box::pin(self.explain_conflict(lost, start)).await))
    }

    /// Finds the conflicting write, from `start` on, and its author.
    async fn explain_conflict(&self, lost: LostAttempt, start: Position) -> ConflictReport {
        let LostAttempt {
            object,
            part,
            found,
            position,
            attempts,
        } = lost;

        let between = Span::new(start, position);
        let newer = found.newest.filter(|newest| *newest >= between.start);
        let written = match newer {
            // The end of a lease leaves no trace.
            None if matches!(part, ObjectPart::Lease(_)) => None,
            Some(position) => stamp_at(self.objects.log(), position).await,
            None => self.last_write(&object, &part, between).await,
        };

        ConflictReport {
            object,
            part,
            position: written.map(|(position, _)| position).or(newer),
            by: written.map(|(_, by)| by),
            attempts,
            at: between.end,
        }
    }

    /// Finds the last write to a part of an object within a span. A removal leaves no other trace.
    async fn last_write(
        &self,
        object: &ObjectId,
        part: &ObjectPart,
        span: Span,
    ) -> Option<(Position, Stamp)> {
        let entries = self
            .objects
            .log()
            .read_stream(object.stream, span, None)
            .await
            .ok()?;

        let state = self.objects.replay_state();
        let loaded = state.object(object)?;
        let mut entries = entries.iter().rev();
        entries.find_map(|entry| {
            let EntryKind::Data { stamp, payload, .. } = &entry.kind else {
                return None;
            };
            let is_write = match ObjectRecord::parse(payload).ok()? {
                ObjectRecord::Update(update) | ObjectRecord::Once(_, update) => {
                    loaded.may_change(update, part)
                }
                ObjectRecord::Commit(commit) => commit.writes.iter().any(|write| {
                    let is_own = commit.object(write.object) == object;
                    is_own
                        && match &write.change {
                            EncodedChange::Update(update) => loaded.may_change(update, part),
                            EncodedChange::Reset(_) => true,
                        }
                }),
                ObjectRecord::Decision(_)
                | ObjectRecord::Committed(_)
                | ObjectRecord::Chunk(..)
                | ObjectRecord::Manifest(_)
                | ObjectRecord::End
                | ObjectRecord::Wide(..)
                | ObjectRecord::Value(_) => false,
            };
            is_write.then_some((entry.position, *stamp))
        })
    }
}

async fn stamp_at(log: &Log, position: Position) -> Option<(Position, Stamp)> {
    match log.read(position).await.ok()?.kind {
        EntryKind::Data { stamp, .. } | EntryKind::Withheld { stamp, .. } => {
            Some((position, stamp))
        }
        EntryKind::Junk { .. }
        | EntryKind::Trimmed
        | EntryKind::Collected
        | EntryKind::Unwritten
        | EntryKind::Unknown => None,
    }
}

struct PreparedTransaction {
    encoded: TransactionRecord,
    as_of: Position,
    /// Expected parts. A conflict there is final: another attempt would not change it.
    expected: Vec<(ObjectId, ObjectPart)>,
    /// True if checks protect all that it read.
    is_checked: bool,
}

/// An attempt that did not take place, since a part that it checked had changed.
struct LostAttempt {
    object: ObjectId,
    part: ObjectPart,
    found: PartVersion,
    /// Position of its record.
    position: Position,
    /// Number of attempts so far.
    attempts: u32,
}

/// Keeps the verdict of a transaction that is about to be appended.
struct VerdictWaiter<'a> {
    objects: &'a Objects,
    number: u64,
}

impl<'a> VerdictWaiter<'a> {
    fn new(objects: &'a Objects) -> Self {
        let mut state = objects.replay_state();
        // The record will lie above everything applied so far.
        let from = state.applied.map_or(Position::FIRST, Position::next);
        let number = state.verdicts.add_waiter(from);
        drop(state);
        Self { objects, number }
    }

    fn take(&self, position: Position) -> Option<TransactionOutcome> {
        self.objects.replay_state().verdicts.take(position)
    }
}

impl Drop for VerdictWaiter<'_> {
    fn drop(&mut self) {
        self.objects
            .replay_state()
            .verdicts
            .remove_waiter(self.number);
    }
}

#[cfg(test)]
pub(crate) mod tests;
