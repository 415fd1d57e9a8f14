//! Slices of several batches in one write to each unit of a chain.
//!
//! A unit decides each slice of a write by itself (U3), so this is the same as separate writes that
//! arrive together. But it refuses a write as a whole, perhaps for the sake of one slice.
//!
//! - G4 A slice of a shared write is acknowledged only if all units have stored all its slices.
//!   After any other answer, each slice is written again alone, and gets its own.

use std::sync::Arc;

use bytes::BytesMut;
use milonga_host::sync::Mutex;
use milonga_host::{CallError, join_all};
use milonga_wire::{
    BatchSlice, Chain, DecidedLayout, Payload, ServerEntry, UnitRequest, WriteKind, WriteOutcome,
};
use tokio::sync::oneshot;

use super::{ChainClient, NewSlice, proves_unwritten};
use crate::cluster::calls::{Calls, ServerFailure};
use crate::cluster::retry::Interruption;

/// Slices, and bytes of their records, after which a write takes no more.
const SLICES_MAX: usize = 256;
const BYTES_MAX: usize = 256 << 10;

/// The writes of one client that still take slices.
#[derive(Default)]
pub(crate) struct SharedWrites(Mutex<Vec<SharedWrite>>);

/// Slices for one chain, of one term, one class and one timeout.
pub(crate) struct SharedWrite {
    pub(crate) decided: Arc<DecidedLayout>,
    pub(crate) chain: Chain,
    pub(crate) calls: Calls,
    pub(crate) content: SharedSlices,
}

#[derive(Default)]
pub(crate) struct SharedSlices {
    slices: Vec<BatchSlice>,
    records: BytesMut,
    writers: Vec<oneshot::Sender<Result<(), Arc<SharedFailure>>>>,
}

/// The reason why a shared write acknowledges none of its slices.
#[derive(Default)]
pub(crate) struct SharedFailure {
    /// The error of a unit that did not answer. Another attempt would only wait for it again.
    pub(crate) unanswered: Option<Interruption>,
    /// True if it proves that no unit stored a slice.
    pub(crate) is_absent: bool,
}

impl SharedWrites {
    /// Adds a slice. Returns its pending outcome, and true if it has begun a new write. The caller
    /// must then take one write and send it.
    pub(crate) fn add(
        &self,
        decided: &Arc<DecidedLayout>,
        to: &ChainClient<'_>,
        new: &NewSlice,
    ) -> (oneshot::Receiver<Result<(), Arc<SharedFailure>>>, bool) {
        let mut writes = self.0.lock();
        let found = writes.iter().rposition(|it| {
            (it.decided.layout.term, &it.chain) == (to.layout.term, to.chain)
                && (it.calls.space, it.calls.within) == (to.calls.space, to.calls.within)
                && it.content.slices.len() < SLICES_MAX
                && it.content.records.len() < BYTES_MAX
        });
        let index = found.unwrap_or_else(|| {
            writes.push(SharedWrite {
                decided: Arc::clone(decided),
                chain: to.chain.clone(),
                calls: to.calls.clone(),
                content: SharedSlices::default(),
            });
            writes.len() - 1
        });

        let content = &mut writes[index].content;
        let (writer, outcome) = oneshot::channel();
        content.slices.push(new.slice.clone());
        content.writers.push(writer);
        for chunk in new.payload.chunks() {
            content.records.extend_from_slice(chunk);
        }
        (outcome, found.is_none())
    }

    /// Takes the oldest write.
    pub(crate) fn take(&self) -> SharedWrite {
        self.0.lock().remove(0)
    }
}

impl ChainClient<'_> {
    /// Writes new slices as [`ChainClient::write`] does one, and answers their writers.
    pub(crate) async fn write_together(&self, content: SharedSlices) {
        let (slices, payload) = (&content.slices, &content.records.freeze().into());
        let mut kind = WriteKind::deciding(self.calls.space);
        let mut answers = vec![];
        if self.chain.is_parallel() {
            answers = join_all(
                self.units()
                    .map(|unit| self.put_together(unit, kind, slices, payload)),
            )
            .await;
        } else {
            for unit in self.units() {
                answers.push(self.put_together(unit, kind, slices, payload).await);
                if !matches!(answers.last(), Some(Ok(true))) {
                    break;
                }
                kind = WriteKind::Follow;
            }
        }

        let outcome = shared_outcome(answers).map_err(Arc::new);
        for writer in content.writers {
            let _ = writer.send(outcome.clone());
        }
    }

    /// Returns true if the unit has stored all slices.
    async fn put_together(
        &self,
        unit: &ServerEntry,
        kind: WriteKind,
        slices: &[BatchSlice],
        payload: &Payload,
    ) -> Result<bool, Interruption> {
        let request = UnitRequest::Write {
            kind,
            slices: slices.to_vec(),
        };
        let outcomes = self
            .put(unit, kind, request, payload.clone(), &mut None)
            .await?;
        let is_stored =
            |it: &WriteOutcome| matches!(it, WriteOutcome::Stored | WriteOutcome::InReserve(_));
        Ok(outcomes.len() == slices.len() && outcomes.iter().all(is_stored))
    }
}

fn shared_outcome(answers: Vec<Result<bool, Interruption>>) -> Result<(), SharedFailure> {
    if answers.iter().all(|it| matches!(it, Ok(true))) {
        return Ok(());
    }
    let is_unanswered = |error: &Interruption| matches!(error, Interruption::Server(ServerFailure::Call(it)) if !matches!(it, CallError::Protocol { .. }));
    Err(SharedFailure {
        is_absent: answers
            .iter()
            .all(|it| it.as_ref().is_err_and(proves_unwritten)),
        unanswered: answers
            .into_iter()
            .filter_map(Result::err)
            .find(is_unanswered),
    })
}
