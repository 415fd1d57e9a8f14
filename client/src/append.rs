//! Appends records. Small concurrent appends share a batch (`append/batcher.rs`), and
//! `append/batch.rs` writes each batch.

pub(crate) mod batch;
pub(crate) mod batcher;
pub(crate) mod early;
pub(crate) mod early_state;
pub(crate) mod outcome;
pub(crate) mod own;
pub(crate) mod producer;
pub(crate) mod queue;
pub(crate) mod resume;
pub(crate) mod resumed_input;
pub(crate) mod room;
pub(crate) mod rounds;
pub(crate) mod saved;
pub(crate) mod search;
mod shared_write;
mod token;
pub(crate) mod trouble;

use std::sync::Arc;

use bytes::Bytes;
use milonga_host::BoxFuture;
use milonga_wire::limits::{
    BATCH_RECORDS_MAX, ENTRY_BYTES_MAX, SLICE_BYTES_MAX, STREAMS_PER_ENTRY_MAX,
};
use milonga_wire::{Position, Refusal, Role, Stamp, StreamId};

use crate::append::batch::{write_batch, write_batch_as};
use crate::append::outcome::{AppendError, Appended, RecordOrder, SharedBatch};
use crate::append::rounds::AppendRound;
use crate::cluster::retry::Unavailable;
use crate::log::Log;

impl Log {
    /// Appends one record to the log. Returns its position once the whole chain has stored it
    /// durably.
    ///
    /// Concurrent calls are independent and finish in any order. For ordered appends use
    /// [`Log::producer`].
    ///
    /// # Errors
    /// [`AppendError`] says whether the record is in the log, is not, or may be.
    pub async fn append(&self, record: impl Into<Bytes>) -> Result<Position, AppendError> {
        self.append_to(record, &[]).await
    }

    /// [`Log::append`], to all of `streams`: each has the record, and they share its position.
    ///
    /// # Errors
    /// [`AppendError`].
    pub async fn append_to(
        &self,
        record: impl Into<Bytes>,
        streams: &[StreamId],
    ) -> Result<Position, AppendError> {
        let appended = self.append_batch(&[record.into()], streams).await?;
        Ok(appended.positions[0])
    }

    /// Appends several records with one token. They get consecutive positions, unless a slice of
    /// them lost its positions to a fill and was appended again at higher ones.
    ///
    /// Small concurrent appends to the same streams share a token and the writes to units.
    /// The records may be appended even if the future is dropped.
    ///
    /// # Errors
    /// [`AppendError`].
    pub async fn append_batch(
        &self,
        records: &[Bytes],
        streams: &[StreamId],
    ) -> Result<Appended, AppendError> {
        let (appended, _) = self.append_shared(records, streams).await?;
        Ok(appended)
    }

    /// Like [`Log::append_batch`], and also returns the records of appends that went with this one.
    ///
    /// Small concurrent appends to the same streams are written as one batch. If all of that batch
    /// is in the log, its first append gets it as a [`SharedBatch`], and the
    /// others get `None`. A process that also replays these streams can then apply the records
    /// without reading them back.
    ///
    /// # Errors
    /// [`AppendError`], which says whether the records may be in the log.
    pub async fn append_shared(
        &self,
        records: &[Bytes],
        streams: &[StreamId],
    ) -> Result<(Appended, Option<Box<SharedBatch>>), AppendError> {
        self.check_appends()?;
        check_records(records, streams)?;
        if queue::is_small(records) && self.calls.trace.is_none() {
            return batcher::append_batched(self, records, streams).await;
        }
        let appended = append_alone(self, records, streams, RecordOrder::None);
        Ok((appended.await?, None))
    }

    /// Like [`Log::append_batch`], but the records keep their order if some of them must be written
    /// again, as those of a [`Producer`](crate::Producer) do.
    ///
    /// The call shares no batch with concurrent appends, so many small calls are slower.
    ///
    /// # Errors
    /// [`AppendError`], which says whether the records may be in the log.
    pub async fn append_in_order(
        &self,
        records: &[Bytes],
        streams: &[StreamId],
    ) -> Result<Appended, AppendError> {
        self.check_appends()?;
        check_records(records, streams)?;
        append_alone(self, records, streams, RecordOrder::Kept).await
    }

    /// Like [`Log::append_in_order`], for records that the readers of this client need not wait
    /// for: see [`MergedReader::pass_own_writes`](crate::MergedReader::pass_own_writes).
    ///
    /// # Errors
    /// [`AppendError`], which says whether the records may be in the log.
    pub async fn append_passable(
        &self,
        records: &[Bytes],
        stream: StreamId,
    ) -> Result<Appended, AppendError> {
        let mut log = self.clone();
        log.has_passable_appends = true;
        log.append_in_order(records, &[stream]).await
    }

    /// The same client, but it refuses new appends, whatever its role. Its reads still fill holes.
    pub fn without_appends(&self) -> Self {
        let mut log = self.clone();
        log.refuses_appends = true;
        log
    }

    fn check_appends(&self) -> Result<(), AppendError> {
        if !self.refuses_appends {
            return Ok(());
        }
        let refusal = Refusal::WrongRole {
            has: Role::Reader,
            needs: Role::Writer,
            verb: "append".to_owned(),
        };
        let why = Unavailable::Refused("this client".to_owned(), refusal);
        Err(AppendError::NotAppended { why })
    }

    /// Counts a caller whose records this program gathers itself, as for [`Log::next_round`].
    /// A round waits briefly for as many callers as the last one had.
    pub fn expect_append(&self) {
        self.shared.rounds.count_append();
    }

    /// Waits until a small append would be sent at once: ten milliseconds at most.
    ///
    /// Small appends leave in rounds, so that they share datagrams and syncs. A program that
    /// gathers records itself calls this before it takes them, and so includes those that arrive
    /// meanwhile.
    pub async fn next_round(&self) {
        self.join_round().await;
    }

    async fn join_round(&self) -> Arc<AppendRound> {
        let is_far = || {
            self.shared
                .layouts
                .known()
                .is_some_and(|it| self.calls.is_far(&it.layout.sequencer))
        };
        self.shared.rounds.join(self.host(), is_far).await
    }
}

/// [`Log::append_in_order`] under a given stamp. The records must be proved not to be in the
/// log.
pub(crate) fn append_as<'a>(
    log: &'a Log,
    stamp: Stamp,
    records: &'a [Bytes],
    streams: &'a [StreamId],
) -> BoxFuture<'a, Result<Appended, AppendError>> {
    Box::pin(async move {
        log.check_appends()?;
        check_records(records, streams)?;
        let outcome = write_batch_as(log, stamp, records, streams).await;
        outcome.part(0, records.len())
    })
}

async fn append_alone(
    log: &Log,
    records: &[Bytes],
    streams: &[StreamId],
    order: RecordOrder,
) -> Result<Appended, AppendError> {
    let deadline = log.options.deadline;
    let outcome = write_batch(log, records, streams, deadline, order).await;
    outcome.part(0, records.len())
}

/// Checks the limits of one append before anything is sent.
pub(crate) fn check_records(records: &[Bytes], streams: &[StreamId]) -> Result<(), AppendError> {
    check(records, streams).map_err(|refusal| AppendError::NotAppended {
        why: Unavailable::Refused("this client".to_owned(), refusal),
    })
}

fn check(records: &[Bytes], streams: &[StreamId]) -> Result<(), Refusal> {
    let too_large = |what, count, limit: usize| Err(Refusal::too_large(what, count, limit as u32));
    if records.is_empty() {
        return Err(Refusal::malformed("an append needs at least 1 record"));
    }
    if records.len() > BATCH_RECORDS_MAX as usize {
        let what = "records in an append";
        return too_large(what, records.len(), BATCH_RECORDS_MAX as usize);
    }
    if let Some(record) = records.iter().find(|record| record.len() > ENTRY_BYTES_MAX) {
        return too_large("bytes in a record", record.len(), ENTRY_BYTES_MAX);
    }
    let bytes: usize = records.iter().map(Bytes::len).sum();
    if bytes > SLICE_BYTES_MAX {
        return too_large("bytes in an append", bytes, SLICE_BYTES_MAX);
    }
    if streams.len() > STREAMS_PER_ENTRY_MAX {
        return too_large("streams of a record", streams.len(), STREAMS_PER_ENTRY_MAX);
    }
    if (1..streams.len()).any(|index| streams[..index].contains(&streams[index])) {
        return Err(Refusal::malformed("a record names a stream twice"));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
