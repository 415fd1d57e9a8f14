//! Reads that arrive before the writes of their positions (5.6).
//!
//! The sequencer tells a follower of a position when it tells the writer. So the read is usually
//! first. It waits here for the commit, instead of being sent again and again.

use std::sync::Arc;
use std::time::Duration;

use milonga_wire::{Span, UnitRequest};

use super::pending::{DirectRequest, EarlyRead};
use super::{UnitCore, UnitService};

/// A read waits at least this long for a write, and at most twice as long.
const WAIT: Duration = Duration::from_millis(15);
/// Reads that may wait. Others are answered at once.
const WAITING_MAX: usize = 4_096;

impl UnitService {
    /// Keeps a read whose positions are not all written, if it asks for that. Returns any other
    /// request.
    pub(super) fn keep_if_early(
        &self,
        core: &UnitCore,
        mut read: DirectRequest,
    ) -> Option<DirectRequest> {
        if let UnitRequest::Read { spans, waits, .. } | UnitRequest::Missing { spans, waits } =
            &mut read.request
            && std::mem::take(waits)
            && let Some(awaited) = core.unit.first_unwritten(&*core.storage, read.term, spans)
            && let mut waiting = self.early_reads.waiting.lock()
            && waiting.len() < WAITING_MAX
        {
            waiting.push(EarlyRead {
                read,
                since: self.clock.now(),
                awaited,
            });
            self.early_reads.added.notify_one();
            return None;
        }
        Some(read)
    }

    /// Takes the reads whose positions a commit has written, or whose term it has ended.
    pub(super) fn take_due_reads(&self, core: &UnitCore) -> Vec<DirectRequest> {
        let is_due = |early: &mut EarlyRead| {
            let (UnitRequest::Read { spans, .. } | UnitRequest::Missing { spans, .. }) =
                &early.read.request
            else {
                return true;
            };
            let first_in = |spans: &[Span]| {
                core.unit
                    .first_unwritten(&*core.storage, early.read.term, spans)
            };
            let awaited = first_in(&[Span::one(early.awaited)]).or_else(|| first_in(spans));
            early.awaited = awaited.unwrap_or_default();
            awaited.is_none()
        };
        self.early_reads.take_if(is_due)
    }

    /// Answers the reads whose writers are slow or dead.
    pub(super) async fn run_read_timeouts(self: Arc<Self>) {
        loop {
            self.early_reads.added.notified().await;
            while !self.early_reads.waiting.lock().is_empty() {
                self.clock.sleep(WAIT).await;
                let now = self.clock.now();
                for read in self
                    .early_reads
                    .take_if(|early| now.since(early.since) >= WAIT)
                {
                    self.serve_direct(read);
                }
            }
        }
    }
}
