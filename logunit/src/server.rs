//! Shell of a log unit: admits callers, answers queries at once, and commits commands in one queue.
//!
//! ```text
//! connection tasks ── serve ──┬─ query ───▶ answered from durable state
//!                             └─ command ─▶ queue ◀── layout servers confirm ◀─┐
//!                                             │                                │
//!                                        commit task ── seal that skips terms ─┘
//!                                             │ all waiting commands: one commit, all answers
//! ```
//! There is no timer: the next commit starts when the last one ends, with the commands that arrived
//! meanwhile. `unit.rs` decides.
//!
//! A sync, a long read or the deletion of files can take seconds. So there are three threads:
//!
//! - The network's thread receives requests, and answers small queries from memory, as do callers
//!   in this process. In a process of its own it also makes commits that are small and quick.
//! - The writer's thread makes the other commits, and does the housekeeping.
//! - The reader's thread serves reads that are large, or not cached (`server/queries.rs`).
//!
//! All that changes the store takes the *turn*, and then locks the *core*. Queries lock only the
//! core. A commit unlocks that while it writes and syncs, and a read while it loads its records.
//!
//! Background tasks hold the shared state and never [`milonga_host::Tasks`], so dropping that ends
//! the node.

mod confirm;
mod early_reads;
mod load;
mod metrics;
mod pending;
mod posted;
mod progress;
mod queries;
mod queue;
mod scrub;
mod vouched;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use milonga_host::net::NetworkRequest;
use milonga_host::sync::atomic::{AtomicU64, Ordering};
use milonga_host::sync::{AsyncMutex, AsyncMutexGuard, Mutex, Notify, yield_now};
use milonga_host::{
    BoxFuture, Clock, DiskThread, DiskThreads, GuardedServer, Host, InlineJobs, Network, Peer,
    Random, Responder, Service, StreamGuard,
};
use milonga_wire::{
    Address, Caller, ClusterId, Identity, Incarnation, Position, Refusal, Reply,
    Request as WireRequest, RequestHead, RequiredRole, Role, ServerDescription, ServerKind,
    ServerState, SpaceClass, Term, UnitProgress, UnitReply, UnitRequest, admit,
};

use crate::config::UnitConfig;
use crate::storage::Storage;
use crate::unit::{PendingCommit, PreparedCommand, Unit, is_announcement, is_command};
use load::LoadMeter;
use metrics::UnitMetrics;
use pending::{
    DeferredRequests, DirectRequest, EarlyReads, PendingConfirmations, QueuedCommand,
    RequestRecipient, RunningRead,
};
use posted::{PostedBatches, PostedRecords};
use queue::{CommandQueue, is_urgent};
use vouched::{UncheckedWrite, VoucherChecks};

/// Queue space for seals and probes beyond `queue-bytes-max`: a busy unit must not be taken for one
/// that cannot write (H29).
const URGENT_BYTES_MAX: usize = 64 << 10;
/// Interval of housekeeping steps while there is more to do, and otherwise.
const HOUSEKEEPING_BUSY: Duration = Duration::from_millis(20);
const HOUSEKEEPING_IDLE: Duration = Duration::from_secs(1);
/// Collection is never postponed, since it must keep up with writers. It rests this many times as
/// long as its last step took, or just as long while the disk is full, and within these limits.
const COLLECTION_REST: u32 = 3;
const COLLECTION_PAUSES: (Duration, Duration) = (Duration::from_millis(1), HOUSEKEEPING_IDLE);
/// Times that other housekeeping may be postponed for waiting commands.
const POSTPONED_MAX: u32 = 10;

/// The right to change the store.
type StoreTurn<'a> = AsyncMutexGuard<'a, ()>;

/// A running log unit.
pub struct UnitService {
    cluster: ClusterId,
    config: UnitConfig,
    status: Mutex<UnitStatus>,
    load: Mutex<LoadMeter>,
    net: Arc<dyn Network>,
    clock: Clock,
    random: Random,
    metrics: UnitMetrics,
    reads: AtomicU64,
    /// A time that no stored record exceeds. Raised before a commit, so it is final after a seal.
    latest_record_ms: AtomicU64,
    disk_bytes: AtomicU64,
    turn: AsyncMutex<()>,
    core: Mutex<UnitCore>,
    /// Direct requests that need the turn, or found the core locked.
    deferred: DeferredRequests,
    /// Reads for the reader's thread.
    long_reads: DeferredRequests,
    running_read: Mutex<Option<RunningRead>>,
    early_reads: EarlyReads,
    queue: Mutex<CommandQueue>,
    inline: Option<InlineJobs>,
    posted: Mutex<PostedBatches>,
    /// A command is in the queue.
    work: Notify,
    /// The queue is empty, and all commands are answered.
    idle: Notify,
    confirmations: PendingConfirmations,
    vouchers: VoucherChecks,
    guard: Arc<StreamGuard>,
    /// This server, for requests that wait in its guard.
    this: Weak<Self>,
    /// A batch was committed.
    progressed: Notify,
    /// Layout servers of the newest known layout.
    voters: Mutex<Vec<Address>>,
}

/// The unit and its store.
struct UnitCore {
    unit: Unit,
    storage: Box<dyn Storage>,
    /// True while a batch is being written.
    is_committing: bool,
}

/// State of the unit after its last change. Served while the core is locked.
#[derive(Copy, Clone, Debug)]
struct UnitStatus {
    /// Changes with a reset.
    recipient: RequestRecipient,
    former_identity: Option<Identity>,
    term: Term,
    blank: bool,
    end: Position,
    trimmed: Position,
    condition: ServerState,
    refused_space: Option<SpaceClass>,
    writable_bytes: u64,
    has_failed: bool,
    damaged: u64,
    free_bytes: Option<u64>,
    progress: UnitProgress,
    /// The unit once held more, and no layout accounts for that yet, so its progress is not
    /// reported.
    lacks: bool,
}

impl UnitStatus {
    fn of(core: &UnitCore) -> Self {
        let UnitCore { unit, storage, .. } = core;
        let room = storage.room();
        Self {
            recipient: RequestRecipient::of(unit),
            former_identity: storage.durable().former_identity,
            term: unit.term(),
            blank: unit.is_blank(),
            end: unit.end(),
            trimmed: unit.trimmed(),
            condition: unit.condition(room),
            refused_space: room.refused(),
            writable_bytes: storage.writable_bytes(),
            has_failed: unit.failure().is_some(),
            damaged: storage.damaged(),
            free_bytes: storage.free_bytes(),
            progress: UnitProgress {
                unit: unit.identity(),
                batch: storage.durable().batch,
                end: unit.end(),
            },
            lacks: storage.durable().lacks,
        }
    }
}

impl UnitService {
    /// Starts a log unit on `storage`, with a new incarnation. Must be called inside a runtime,
    /// which also waits for the disk if there are no threads for that.
    pub fn start(
        host: &Host,
        disk: Option<&DiskThreads>,
        storage: Box<dyn Storage>,
        cluster: ClusterId,
        config: UnitConfig,
    ) -> Arc<Self> {
        let incarnation = Incarnation::of_unit(storage.boot(), host.random.next());
        let metrics = UnitMetrics::new(&config.name);
        let latest_record_ms = AtomicU64::new(storage.durable().latest_ms);
        let unit = Unit::new(&*storage, incarnation, config.entry_bytes_max);
        let core = UnitCore {
            unit,
            storage,
            is_committing: false,
        };
        let service = Arc::new_cyclic(|this| Self {
            status: Mutex::new(UnitStatus::of(&core)),
            load: Mutex::new(LoadMeter::new(host.clock.now())),
            net: Arc::clone(&host.net),
            clock: host.clock.clone(),
            random: host.random.clone(),
            metrics,
            reads: AtomicU64::new(0),
            latest_record_ms,
            disk_bytes: AtomicU64::new(0),
            turn: AsyncMutex::new(()),
            core: Mutex::new(core),
            deferred: DeferredRequests::default(),
            long_reads: DeferredRequests::default(),
            running_read: Mutex::default(),
            early_reads: EarlyReads::default(),
            queue: Mutex::default(),
            inline: disk.and_then(|it| it.inline.clone()),
            posted: Mutex::default(),
            work: Notify::new(),
            idle: Notify::new(),
            confirmations: PendingConfirmations::default(),
            vouchers: VoucherChecks::default(),
            guard: StreamGuard::new(host),
            this: Weak::clone(this),
            progressed: Notify::new(),
            voters: Mutex::default(),
            cluster,
            config,
        });

        let spawn = |thread: Option<&DiskThread>, task: BoxFuture<'static, ()>| match thread {
            Some(thread) => thread.spawn(&host.tasks, task),
            None => host.tasks.spawn_essential("disk", task),
        };
        let (writer, reader) = disk.map(|it| (&it.writer, &it.reader)).unzip();
        spawn(writer, Box::pin(Arc::clone(&service).run_commits()));
        spawn(writer, Box::pin(Arc::clone(&service).run_deferred()));
        spawn(writer, Box::pin(Arc::clone(&service).run_housekeeping()));
        spawn(writer, Box::pin(Arc::clone(&service).run_scrubbing()));
        spawn(reader, Box::pin(Arc::clone(&service).run_long_reads()));

        host.tasks.spawn_essential(
            "unit confirmations",
            Arc::clone(&service).run_confirmations(),
        );
        host.tasks
            .spawn_essential("unit key fetches", Arc::clone(&service).run_key_fetches());
        host.tasks.spawn_essential(
            "unit read timeouts",
            Arc::clone(&service).run_read_timeouts(),
        );
        host.tasks
            .spawn_essential("unit reports", Arc::clone(&service).run_reports());
        service
    }

    /// True if commands are accepted: the disk has not failed, and the unit is not draining.
    pub fn is_ready(&self) -> bool {
        !self.status.lock().has_failed && !self.queue.lock().draining
    }

    /// Refuses new commands and returns once all waiting ones are committed and answered. Reads
    /// continue.
    pub async fn drain(&self) {
        self.queue.lock().draining = true;
        loop {
            let idle = self.idle.notified();
            if self.queue.lock().is_idle() {
                return;
            }
            idle.await;
        }
    }

    /// Reports the unit's progress to the layout servers when the process ends; the next start is
    /// compared with it.
    pub async fn report_final_progress(&self) {
        if self.check_progress().await {
            self.report_progress(0).await;
        }
    }
}

impl Service for UnitService {
    fn serve(&self, caller: &Caller, request: NetworkRequest, respond: Responder) {
        if let Some(this) = self.this.upgrade() {
            self.guard.serve(this, caller, request, respond);
        }
    }
}

impl GuardedServer for UnitService {
    fn layout_servers(&self) -> Vec<Peer> {
        let voters = self.voters.lock();
        let known = if voters.is_empty() {
            &self.config.layout_servers
        } else {
            &*voters
        };
        let peer = |address: &Address| Peer::at(address.clone(), Some(ServerKind::Layout));
        known.iter().map(peer).collect()
    }

    fn serve_permitted(
        self: Arc<Self>,
        caller: &Caller,
        request: NetworkRequest,
        respond: Responder,
    ) {
        let NetworkRequest { head, payload } = request;
        let recipient = self.status.lock().recipient;
        let cluster = self.cluster;
        let incarnation = Some(recipient.incarnation);
        if let Err(refusal) = admit(caller, &head, cluster, recipient.identity, incarnation) {
            return respond.send(Err(refusal));
        }

        let RequestHead { term, request, .. } = head;
        match request {
            WireRequest::Describe => respond.send(Ok(Reply::Described(self.describe().into()))),
            WireRequest::Unit(probe @ UnitRequest::Probe) => {
                self.enqueue_probe(QueuedCommand::new(term, probe, payload, recipient, respond));
            }
            WireRequest::Unit(command) if is_command(&command) => {
                self.enqueue(QueuedCommand::new(
                    term, command, payload, recipient, respond,
                ));
            }
            WireRequest::Unit(UnitRequest::WriteVouched(write)) => {
                self.serve_vouched(UncheckedWrite {
                    term,
                    write,
                    payload,
                    recipient,
                    respond,
                });
            }
            WireRequest::Unit(UnitRequest::Post { stamp }) => {
                let records = PostedRecords {
                    by: caller.name.clone(),
                    stamp,
                    payload,
                    recipient,
                    respond,
                };
                let now = self.clock.now();
                let bytes_max = self.config.queue_bytes_max;
                let write = self.posted.lock().post(now, records, bytes_max);
                write.into_iter().for_each(|write| self.enqueue(write));
            }
            WireRequest::Unit(UnitRequest::Place { by, slice, content }) => {
                let now = self.clock.now();
                let bytes_max = self.config.queue_bytes_max;
                let write = self
                    .posted
                    .lock()
                    .place(now, by, term, slice, content, bytes_max);
                write.into_iter().for_each(|write| self.enqueue(write));
                respond.send(Ok(Reply::Unit(UnitReply::Noted)));
            }
            WireRequest::Unit(request) => {
                let needs_layout_servers = matches!(
                    request,
                    UnitRequest::Reset { .. }
                        | UnitRequest::Rewind { .. }
                        | UnitRequest::CheckDirectory { .. }
                );
                let request = DirectRequest {
                    request,
                    is_suspect: false,
                    has_had_turn: false,
                    trusted: RequiredRole::AtLeastOrServer(Role::Control).allows(caller.role),
                    term,
                    recipient,
                    respond,
                };
                if needs_layout_servers {
                    self.confirmations.push_direct(request);
                } else {
                    self.serve_direct(request);
                }
            }
            WireRequest::Metrics => respond.send(Ok(Reply::Metrics(self.metrics()))),
            WireRequest::Traced(_) => respond.send(Err(Refusal::wrapped())),
            WireRequest::Machine(_) => respond.send(Err(Refusal::wrong_kind("machine"))),
            WireRequest::Sequencer(_) => respond.send(Err(Refusal::wrong_kind("sequencer"))),
            WireRequest::Layout(_) => respond.send(Err(Refusal::wrong_kind("layout server"))),
        }
    }
}

impl UnitService {
    /// The unit's description of itself.
    pub fn describe(&self) -> ServerDescription {
        self.refresh_status();
        let status = *self.status.lock();
        ServerDescription {
            former_identity: status.former_identity,
            term: status.term,
            blank: status.blank,
            end: status.end,
            trimmed: status.trimmed,
            bytes: self.disk_bytes.load(Ordering::Relaxed),
            reads: self.reads.load(Ordering::Relaxed),
            state: status.condition,
            refused_space: status.refused_space,
            free_bytes: status.writable_bytes,
            version: self.config.version.clone(),
            damaged: status.damaged,
            busy_per_mille: self.load.lock().per_mille(self.clock.now()),
            latest_record_ms: self.latest_record_ms.load(Ordering::Relaxed),
            ..ServerDescription::new(
                ServerKind::LogUnit,
                self.config.name.clone(),
                status.recipient.identity,
                status.recipient.incarnation,
                self.clock.wall_ms(),
            )
        }
    }

    fn metrics(&self) -> BTreeMap<String, u64> {
        let mut totals = self.metrics.totals();
        let reads = self.reads.load(Ordering::Relaxed);
        totals.insert("reads".to_owned(), reads);
        totals.insert("lacks-records".to_owned(), self.status.lock().lacks.into());
        let free = self.status.lock().free_bytes;
        totals.extend(free.map(|free| ("disk-free-bytes".to_owned(), free)));
        totals
    }

    /// Brings the status and the size of the store up to date, if the core is free.
    fn refresh_status(&self) {
        if let Some(core) = self.core.try_lock() {
            self.disk_bytes
                .store(core.storage.bytes(), Ordering::Relaxed);
            *self.status.lock() = UnitStatus::of(&core);
        }
    }

    /// Runs `work`, which may change the core.
    fn with_core<T>(&self, _: &StoreTurn<'_>, work: impl FnOnce(&mut UnitCore) -> T) -> T {
        let mut core = self.core.lock();
        let done = work(&mut core);
        *self.status.lock() = UnitStatus::of(&core);
        done
    }

    /// [`UnitService::with_core`] for work on the disk, which counts as load.
    fn with_busy_core<T>(&self, turn: &StoreTurn<'_>, work: impl FnOnce(&mut UnitCore) -> T) -> T {
        self.with_core(turn, |core| {
            let began = self.clock.now();
            let done = work(core);
            let now = self.clock.now();
            self.load.lock().note(now, now.since(began));
            done
        })
    }

    /// Serves a request that changes the store without a commit.
    fn serve_change(&self, core: &mut UnitCore, request: DirectRequest) {
        let DirectRequest {
            request,
            term,
            recipient,
            respond,
            ..
        } = request;
        match request {
            UnitRequest::LearnStreams { tails, last } => {
                let UnitCore { unit, storage, .. } = core;
                let learnt = recipient
                    .check(unit)
                    .and_then(|()| unit.learn_streams(&mut **storage, term, (&tails, last)));
                if let Err(Refusal::DiskFailed { why }) = &learnt {
                    tracing::error!(server = %self.config.name, %why, "cannot save trimmed streams");
                }
                respond.send(learnt.map(Reply::Unit));
            }
            UnitRequest::CheckDirectory { sealed_in } => {
                let UnitCore { unit, storage, .. } = core;
                let checked = recipient
                    .check(unit)
                    .and_then(|()| unit.check_directory(&mut **storage, sealed_in));
                respond.send(checked.map(Reply::Unit));
            }
            UnitRequest::Reset { of } | UnitRequest::Rewind { of, .. } => {
                let kept_below = match request {
                    UnitRequest::Rewind { to, .. } => Some(to),
                    _ => None,
                };
                let reset = self.reset(core, recipient, term, of, kept_below);
                // A client that learns of the reset sends its next request to the new identity.
                *self.status.lock() = UnitStatus::of(core);
                respond.send(reset.map(Reply::Unit));
            }
            _ => respond.send(Err(Refusal::malformed("not a change"))),
        }
    }

    /// Deletes everything, or all from `kept_below` on, and replaces the identity that `of` names
    /// by a new one. Waiting commands for the old one are refused in their turn (U12).
    fn reset(
        &self,
        core: &mut UnitCore,
        recipient: RequestRecipient,
        term: Term,
        of: Identity,
        kept_below: Option<Position>,
    ) -> Result<UnitReply, Refusal> {
        let UnitCore { unit, storage, .. } = core;
        recipient.check(unit)?;
        unit.check_reset(term, of)?;

        let identity = Identity(self.random.id());
        let incarnation = Incarnation::of_unit(storage.boot(), self.random.next());
        let server = &self.config.name;
        let old = unit.identity();
        let reset = unit.reset(&mut **storage, kept_below, identity, incarnation);

        match &reset {
            Ok(_) => {
                self.metrics.set_state(unit);
                tracing::info!(%server, %old, new = %identity, ?kept_below, "the directory was reset and has a new identity");
            }
            Err(why) if kept_below.is_some() => tracing::warn!(%server, %why, "the rewind failed"),
            Err(why) => {
                tracing::error!(%server, %why, "the reset failed; the next start finishes it");
            }
        }
        reset
    }

    fn enqueue(&self, waiting: QueuedCommand) {
        let mut bytes_max = self.config.queue_bytes_max;
        if is_urgent(&waiting) {
            bytes_max += URGENT_BYTES_MAX;
        }
        let mut queue = self.queue.lock();
        let refusal = if queue.draining {
            Some(Refusal::Draining)
        } else if queue.bytes + waiting.bytes > bytes_max {
            Some(Refusal::busy("bytes that wait for a commit"))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            drop(queue);
            return waiting.respond.send(Err(refusal));
        }

        queue.bytes += waiting.bytes;
        queue.waiting.push_back(waiting);
        // Only the first command schedules a commit. Later ones join it.
        let (is_first, is_quick) = (queue.waiting.len() == 1, queue.is_quick());
        drop(queue);
        if is_first && !(is_quick && self.offer_inline()) {
            self.work.notify_one();
        }
    }

    /// Has the network's thread make the next commit. Returns false if it cannot.
    fn offer_inline(&self) -> bool {
        let this = Weak::clone(&self.this);
        let job = move || {
            let Some(this) = this.upgrade() else { return };
            let is_quick = this.queue.lock().is_quick();
            if is_quick && let Ok(turn) = this.turn.try_lock() {
                this.commit_next(&turn);
            }
            if !this.queue.lock().waiting.is_empty() {
                this.work.notify_one();
            }
        };
        self.inline.as_ref().is_some_and(|it| it.offer(job))
    }

    async fn run_commits(self: Arc<Self>) {
        loop {
            self.work.notified().await;
            while !self.queue.lock().waiting.is_empty() {
                self.commit_next(&self.turn.lock().await);
                // Tasks on the same thread get their turn.
                yield_now().await;
            }
        }
    }

    /// Batches are taken with the turn, so both threads keep their order (U1).
    fn commit_next(&self, turn: &StoreTurn<'_>) {
        let batch = self.queue.lock().take();
        let bytes = batch.iter().map(|it| it.bytes).sum();
        let took = self.commit(turn, batch);
        let mut queue = self.queue.lock();
        queue.finish(bytes, took);
        let is_drained = queue.draining && queue.is_idle();
        drop(queue);
        if is_drained {
            self.idle.notify_waiters();
        }
    }

    /// Admits, commits and answers a batch (U1). Commands that need a confirmation first are set
    /// aside. Returns the time that the disk took, if it had work.
    fn commit(&self, turn: &StoreTurn<'_>, waiting: Vec<QueuedCommand>) -> Option<Duration> {
        let began = self.clock.now();
        let mut answers = Vec::with_capacity(waiting.len());
        let (pending, changes) = self.admit_batch(&mut self.core.lock(), waiting, &mut answers);

        let admitted = self.clock.now();
        let written = pending.write();
        let took = self.clock.now().since(admitted);

        let (replies, reads) = self.with_core(turn, |core| {
            let UnitCore { unit, storage, .. } = core;
            core.is_committing = false;
            let had_failed = unit.failure().is_some();
            let replies = unit.finish_commit(&mut **storage, written);

            self.metrics.set_state(unit);
            if let (Some(why), false) = (unit.failure(), had_failed) {
                let server = &self.config.name;
                tracing::error!(%server, why, "the disk failed; all commands are refused until a restart");
            }
            (replies, self.take_due_reads(core))
        });

        let now = self.clock.now();
        self.load.lock().note(now, now.since(began));
        if changes {
            self.metrics.count_commit(took);
            self.progressed.notify_one();
        }

        debug_assert_eq!(
            replies.len(),
            answers.len(),
            "U1: every command is answered"
        );
        for ((respond, is_write), reply) in answers.into_iter().zip(replies) {
            if is_write {
                self.metrics.count_write(&reply);
            }
            respond.send(reply.map(Reply::Unit));
        }
        for read in reads {
            self.serve_direct(read);
        }
        changes.then_some(took)
    }

    /// Decides commands, and adds their responders to `answers`, each with true for a write. Also
    /// returns whether the batch changes anything.
    fn admit_batch(
        &self,
        core: &mut UnitCore,
        waiting: Vec<QueuedCommand>,
        answers: &mut Vec<(Responder, bool)>,
    ) -> (PendingCommit, bool) {
        let UnitCore { unit, storage, .. } = core;
        let damages = unit.damages();
        let mut batch = unit.batch(&mut **storage);
        for waiting in waiting {
            let PreparedCommand {
                term,
                command,
                confirmed,
                ..
            } = &waiting.asked;
            if !confirmed && let Some(least) = unit.to_confirm(*term, command) {
                self.confirmations.push(waiting, least);
                continue;
            }
            let QueuedCommand {
                asked,
                recipient,
                respond,
                ..
            } = waiting;
            if let Err(refusal) = recipient.check(unit) {
                respond.send(Err(refusal));
                continue;
            }
            let is_write = matches!(asked.command, UnitRequest::Write { .. });
            if is_announcement(&asked.command) {
                // The layout of this term may list other layout servers.
                self.voters.lock().clear();
            }
            answers.push((respond, is_write));
            unit.admit(&mut batch, asked);
        }

        self.metrics.count_damaged(unit.damages() - damages);
        let changes = !batch.is_empty();
        if changes {
            self.metrics.count_batch(&batch);
            self.latest_record_ms
                .fetch_max(batch.latest_ms(), Ordering::Relaxed);
        }
        core.is_committing = true;
        (unit.begin_commit(batch).0, changes)
    }

    async fn run_housekeeping(self: Arc<Self>) {
        let mut pause = HOUSEKEEPING_IDLE;
        let mut postponed = 0;
        loop {
            self.clock.sleep(pause).await;
            self.posted.lock().expire(self.clock.now());
            let busy = !self.queue.lock().is_idle();
            if busy && postponed < POSTPONED_MAX {
                postponed += 1;
                pause = HOUSEKEEPING_BUSY;
                continue;
            }

            let turn = self.turn.lock().await;
            let began = self.clock.now();
            let (has_more, is_collecting) = self.housekeep(&turn);
            postponed = if is_collecting { POSTPONED_MAX } else { 0 };
            pause = if is_collecting {
                let is_full = self.status.lock().refused_space.is_some();
                let rest =
                    self.clock.now().since(began) * if is_full { 1 } else { COLLECTION_REST };
                rest.clamp(COLLECTION_PAUSES.0, COLLECTION_PAUSES.1)
            } else if has_more {
                HOUSEKEEPING_BUSY
            } else {
                HOUSEKEEPING_IDLE
            };
        }
    }

    /// Performs one step. Returns whether there is more to do, and whether that is collection.
    fn housekeep(&self, turn: &StoreTurn<'_>) -> (bool, bool) {
        self.with_busy_core(turn, |core| {
            let UnitCore { unit, storage, .. } = core;
            let has_more = unit.housekeep(&mut **storage);
            let collection = storage.collection();
            self.metrics.set_storage(storage.bytes(), storage.damaged());
            self.metrics.set_collection(collection);
            (has_more, has_more && collection.is_busy)
        })
    }
}
