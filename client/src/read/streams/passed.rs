//! Own writes that a reader has left out, so that its other streams need not wait for them.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use milonga_wire::{Span, StreamId, Term};

use super::listed::own_entry;
use crate::append::own::WriteProgress;
use crate::cluster::retry::Unavailable;
use crate::log::Log;
use crate::read::entry::Entry;

/// A write of this client that was in progress when a reader passed it: see
/// [`MergedReader::pass_own_writes`](crate::MergedReader::pass_own_writes).
#[derive(Clone)]
pub struct PassedWrite(pub(super) Arc<WriteProgress>);

impl PassedWrite {
    /// The only stream of its records.
    pub fn stream(&self) -> StreamId {
        self.0.stream()
    }

    /// The term in which its positions were issued.
    pub fn term(&self) -> Term {
        self.0.batch.term
    }

    /// Its positions.
    pub fn span(&self) -> Span {
        self.0.batch.span
    }

    /// True if it has succeeded or failed, or was cancelled. Before that, its append has not
    /// returned.
    pub fn has_ended(&self) -> bool {
        self.0.ended.is_cancelled()
    }

    /// Waits until it has ended, or until one caller has waited as long as a reader does at a hole.
    pub async fn wait(&self, log: &Log) {
        if self.has_ended() || self.0.is_overdue.load(Ordering::Relaxed) {
            return;
        }

        let limit = log.options.hole_wait_max;
        if log
            .host()
            .clock
            .within(limit, self.0.ended.cancelled())
            .await
            .is_err()
        {
            self.0.is_overdue.store(true, Ordering::Relaxed);
        }
    }

    /// Returns what the log has at each of its positions. Sends no request if the write succeeds.
    ///
    /// If it fails or takes too long, the positions are read, and holes are treated as the options
    /// of `log` say. A later term may have issued them again, or not yet.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub async fn entries(&self, log: &Log) -> Result<Vec<Entry>, Unavailable> {
        self.wait(log).await;

        // A later layout may declare the records lost.
        let is_current = log.layout().await?.layout.term == self.term();
        let positions = self.span().positions();
        if is_current && self.0.is_stored.load(Ordering::Relaxed) {
            return Ok(positions.map(|it| own_entry(&self.0.batch, it)).collect());
        }
        Box::pin(log.read_each(&positions.collect::<Vec<_>>())).await
    }
}
