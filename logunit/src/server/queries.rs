//! Requests that are answered without a commit, and the choice of their thread.
//!
//! ```text
//! small query ──▶ at once ─┬─ locked, or may be in the next commit ───▶ writer's thread
//!                          └─ large, or not cached ─┐                      ▲
//! read of many positions ───────────────────────────┴─▶ reader's thread ───┤ does not verify
//! any other request ───────────────────────────────────────────────────────┘
//! ```

use std::sync::Arc;
use std::time::Duration;

use milonga_host::Responder;
use milonga_host::sync::atomic::Ordering;
use milonga_host::sync::{MutexGuard, yield_now};
use milonga_wire::{Payload, Refusal, Reply, Span, UnitReply, UnitRequest};

use super::pending::{DirectRequest, HELD_PROBES_MAX, QueuedCommand, READ_WAIT_MAX, RunningRead};
use super::{StoreTurn, UnitCore, UnitService};
use crate::storage::{LoadError, ReadSource};
use crate::unit::ReadPlan;

/// Positions and payload of a small read. From the page cache it takes about 0.2 ms.
pub(super) const SMALL_READ_POSITIONS: u64 = 256;
const SMALL_READ_BYTES: usize = 256 << 10;
/// Small queries that are served between two commits, and the time that they may take.
const TURN_MAX: (usize, Duration) = (64, Duration::from_millis(1));
/// Time after which a read ends with the records that it has. Other reads wait for it, and each
/// scattered record may cost a seek.
const READ_TIME_MAX: Duration = Duration::from_millis(100);
/// Time limit of a count of records by stream, which caretakers repeat every few seconds.
const USAGE_TIME_MAX: Duration = Duration::from_millis(2);

impl UnitService {
    /// Serves `request` at once, or hands it to another thread. Never waits for the disk.
    pub(super) fn serve_direct(&self, request: DirectRequest) {
        let is_small = is_small_query(&request.request);
        if is_small && let Some(core) = self.core.try_lock() {
            return self.serve_query(core, request, ReadSource::Cache);
        }

        let is_long_read = !is_small && matches!(request.request, UnitRequest::Read { .. });
        let queue = if is_long_read {
            &self.long_reads
        } else {
            &self.deferred
        };
        queue.push(self.clock.now(), request);
    }

    pub(super) async fn run_long_reads(self: Arc<Self>) {
        loop {
            self.long_reads.added.notified().await;
            while let Some(read) = self.long_reads.take(self.clock.now()) {
                *self.running_read.lock() = Some(RunningRead {
                    began: self.clock.now(),
                    probes: vec![],
                });
                self.serve_query(self.core.lock(), read, ReadSource::Disk);
                self.release_probes();
                yield_now().await;
            }
        }
    }

    /// Queues a probe, or holds it back while a read hangs: that disk has failed, too (H29).
    pub(super) fn enqueue_probe(&self, probe: QueuedCommand) {
        if let Some(read) = &mut *self.running_read.lock()
            && self.clock.now().since(read.began) >= READ_WAIT_MAX
        {
            read.probes.push(probe);
            read.probes.truncate(HELD_PROBES_MAX);
            return;
        }
        self.enqueue(probe);
    }

    pub(super) fn release_probes(&self) {
        let ended = self.running_read.lock().take();
        for probe in ended.into_iter().flat_map(|it| it.probes) {
            self.enqueue(probe);
        }
    }

    /// Serves deferred requests, in turns with commits.
    pub(super) async fn run_deferred(self: Arc<Self>) {
        loop {
            self.deferred.added.notified().await;
            while !self.deferred.is_empty() {
                self.serve_deferred(&self.turn.lock().await);
                yield_now().await;
            }
        }
    }

    fn serve_deferred(&self, turn: &StoreTurn<'_>) {
        let is_late = self.timer(TURN_MAX.1);
        for mut next in std::iter::from_fn(|| self.deferred.take(self.clock.now())).take(TURN_MAX.0)
        {
            next.has_had_turn = true;
            let is_small = is_small_query(&next.request);
            match next.request {
                UnitRequest::LearnStreams { .. }
                | UnitRequest::CheckDirectory { .. }
                | UnitRequest::Reset { .. }
                | UnitRequest::Rewind { .. } => {
                    self.with_core(turn, |core| self.serve_change(core, next));
                }
                _ if next.is_suspect => self.serve_suspect_read(turn, next),
                _ => self.serve_query(self.core.lock(), next, ReadSource::Cache),
            }

            if !is_small || is_late() {
                break;
            }
        }
    }

    fn serve_query(
        &self,
        mut core: MutexGuard<'_, UnitCore>,
        query: DirectRequest,
        source: ReadSource,
    ) {
        let Some(query) = self.keep_if_early(&core, query) else {
            return;
        };
        // During a slow sync, readers would otherwise take a write for a hole.
        if core.is_committing && !query.has_had_turn && begins_unwritten(&core, &query) {
            drop(core);
            return self.deferred.push(self.clock.now(), query);
        }
        if let UnitRequest::Read { .. } = query.request {
            return self.serve_read(core, query, source);
        }

        let UnitCore { unit, storage, .. } = &mut *core;
        let is_late = self.timer(USAGE_TIME_MAX);
        let answer = query.recipient.check(unit).and_then(|()| {
            unit.answer(
                &**storage,
                query.term,
                query.request,
                query.trusted,
                &is_late,
            )
        });
        drop(core);
        query.respond.send(answer.map(Reply::Unit));
    }

    fn serve_read(
        &self,
        core: MutexGuard<'_, UnitCore>,
        mut read: DirectRequest,
        source: ReadSource,
    ) {
        let planned = plan_read(&core, &read).map(|it| (core.storage.reader(it.records()), it));
        drop(core);
        let (reader, plan) = match planned {
            Ok(planned) => planned,
            Err(refusal) => return read.respond.send(Err(refusal)),
        };
        if source == ReadSource::Cache && plan.payload_bytes() > SMALL_READ_BYTES {
            return self.long_reads.push(self.clock.now(), read);
        }

        match reader.load(plan.records(), source, &self.timer(READ_TIME_MAX)) {
            Ok(loaded) => self.send_read(read.respond, plan.reply(loaded)),
            Err(LoadError::NotCached) => self.long_reads.push(self.clock.now(), read),
            Err(LoadError::Unverified) => {
                read.is_suspect = true;
                self.deferred.push(self.clock.now(), read);
            }
        }
    }

    /// Reads again while nothing can move. A record that still does not verify is damaged.
    fn serve_suspect_read(&self, turn: &StoreTurn<'_>, read: DirectRequest) {
        let answer = self.with_core(turn, |core| {
            let plan = plan_read(core, &read)?;
            let UnitCore { unit, storage, .. } = core;
            let damages = unit.damages();
            let loaded =
                unit.load_and_note_damage(&mut **storage, &plan, &self.timer(READ_TIME_MAX));
            self.metrics.count_damaged(unit.damages() - damages);
            plan.reply(loaded)
        });
        self.send_read(read.respond, answer);
    }

    fn send_read(&self, respond: Responder, answer: Result<(UnitReply, Payload), Refusal>) {
        match answer {
            Ok((reply, payload)) => {
                self.reads.fetch_add(1, Ordering::Relaxed);
                self.metrics.count_read(payload.len());
                respond.send_with(Ok(Reply::Unit(reply)), payload);
            }
            Err(refusal) => respond.send(Err(refusal)),
        }
    }

    /// Returns a check that is true once `time` has passed.
    fn timer(&self, time: Duration) -> impl Fn() -> bool {
        let began = self.clock.now();
        move || self.clock.now().since(began) >= time
    }
}

fn plan_read(core: &UnitCore, read: &DirectRequest) -> Result<ReadPlan, Refusal> {
    let UnitRequest::Read {
        spans, bytes_max, ..
    } = &read.request
    else {
        return Err(Refusal::malformed("not a read"));
    };
    if read.respond.is_congested() {
        return Err(Refusal::busy("replies that the client has not read"));
    }

    read.recipient.check(&core.unit)?;
    core.unit
        .plan_read(&*core.storage, read.term, spans, *bytes_max)
}

/// The positions of a read, or of a question about missing ones.
fn spans_of(request: &UnitRequest) -> Option<&[Span]> {
    match request {
        UnitRequest::Read { spans, .. } | UnitRequest::Missing { spans, .. } => Some(spans),
        _ => None,
    }
}

fn begins_unwritten(core: &UnitCore, query: &DirectRequest) -> bool {
    let Some([first, ..]) = spans_of(&query.request) else {
        return false;
    };
    let first = [Span::one(first.start)];
    core.unit
        .first_unwritten(&*core.storage, query.term, &first)
        .is_some()
}

fn is_small_query(request: &UnitRequest) -> bool {
    let Some(spans) = spans_of(request) else {
        return false;
    };
    let lengths = spans.iter().map(|span| span.len());
    lengths.fold(0, u64::saturating_add) <= SMALL_READ_POSITIONS
}
