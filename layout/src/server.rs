//! Shell of the layout server: handles requests and makes changes durable before it answers.
//!
//! Requests are served one at a time, under one lock: a change waits for the disk, and later
//! requests wait with it, in a queue. The change runs on another thread, or callers would take a
//! server with a slow disk for a silent one (QUIC-4). Failure confirmations (`probe.rs`) and
//! waits for a layout (`decisions.rs`) are answered later, outside the lock. Names of streams have
//! a queue of their own, since any writer can send many, and confirmations must not wait for those.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use milonga_host::disk::CommitError;
use milonga_host::sync::{Mutex, watch};
use milonga_host::{
    Clock, Disk, GuardedServer, Host, Moment, Network, Peer, Responder, ServerMetrics, Service,
    StreamGuard, WeakTasks, net, run_blocking,
};
use milonga_wire::{
    Address, ArchiveQuery, Caller, ClusterId, DecidedLayout, FeatureLevel, Findings, HealthReport,
    Identity, Incarnation, LayoutReply, LayoutRequest, Rank, Refusal, Reply, Request,
    ServerDescription, ServerKind, ServerName, ServerState, StreamAccess, StreamId, Term, admit,
};

use tokio::sync::{Notify, mpsc};

use crate::acceptor::{Acceptor, AcceptorStep, DurableChange};
use crate::decisions::DecisionWatch;
use crate::lease::EndLeases;
use crate::probe::SuspectProber;
use crate::progress::ProgressTable;
use crate::store::{LayoutStore, OpenError, save_progress, save_stream_names};
use crate::stream_names::{NameQuotas, StreamNames};
use crate::suspect::Suspect;
use crate::{ArchiveQuestion, GrantsQuestion, LayoutConfig, ReportList};

/// Shortest interval between two writes of the log units' progress.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

/// Requests that may wait for the disk.
const QUEUED_MAX: usize = 4_096;
/// Duration of a write from which on the server is not ready.
const WRITE_TIME_MAX: Duration = Duration::from_secs(5);

/// Free bytes below which the disk counts as full: a vote writes a whole layout.
const FREE_MIN: u64 = 256 << 10;
/// Shortest interval between two messages about a full disk.
const FULL_LOG_EVERY: Duration = Duration::from_secs(60);

/// The answer of a server that was set aside.
const SET_ASIDE: &str =
    "it has another history than its cluster, and was set aside; see `milonga cluster status`";

/// A running layout server, the [`Service`] of a transport.
pub struct LayoutService {
    cluster: ClusterId,
    name: ServerName,
    identity: Identity,
    incarnation: Incarnation,
    clock: Clock,
    net: Arc<dyn Network>,
    /// Weak: with [`milonga_host::Tasks`], the tasks would keep themselves alive.
    tasks: WeakTasks,
    /// Weak reference to this server, for its tasks.
    server: Weak<Self>,
    state: Mutex<VotingState>,
    reports: Arc<ReportList>,
    /// Only reads of the archive pass it.
    guard: Arc<StreamGuard>,
    prober: Arc<SuspectProber>,
    metrics: LayoutMetrics,
    progress: Mutex<ProgressTable>,
    stream_names: Mutex<StreamNames>,
    name_quotas: Mutex<NameQuotas>,
    /// Requests with names that wait for the next save, each with true if it had a new one.
    unsaved_names: mpsc::Sender<(bool, Responder)>,
    disk: Arc<dyn Disk>,
    /// A log unit has advanced beyond the progress on disk.
    progressed: Notify,
    /// Locked while the progress is written: each write uses the same temporary file.
    flushing: Mutex<()>,
    /// Changes, and the requests behind them.
    queue: mpsc::UnboundedSender<QueuedRequest>,
    /// Requests in the queue, including the one that is being served.
    queued: AtomicUsize,
    /// The start of the write in progress.
    writing_since: Mutex<Option<Moment>>,
    /// The last result of [`LayoutService::ready`].
    readiness: Mutex<Result<(), String>>,
    decisions: DecisionWatch,
    is_set_aside: watch::Sender<bool>,
}

/// An admitted request.
struct QueuedRequest {
    caller: Caller,
    term: Term,
    request: Request,
    respond: Responder,
}

struct VotingState {
    acceptor: Acceptor,
    store: LayoutStore,
    leases: EndLeases,
    /// As of the last description, which caretakers ask for twice a second. Readiness must not wait
    /// for the disk.
    is_full: bool,
    /// The last time that a refusal for lack of space was logged.
    full_logged: Option<Moment>,
}

/// Result of a request.
enum PendingAnswer {
    /// Answer at once.
    Now(LayoutReply),
    AfterProbe(Suspect),
    AfterDecision,
    /// Add these names of streams, and answer once they are saved.
    AfterSave(Vec<String>),
    /// The caretaker tells the grants of this user.
    ByCaretaker(ServerName, StreamAccess, Vec<StreamId>),
    /// The archiver answers this question about the archive of that identity.
    ByArchiver(Identity, ArchiveQuery),
    /// Handle the request again after this time.
    After(Duration, LayoutRequest),
}

impl LayoutService {
    /// Starts a layout server on its directory, which is formatted if it is blank. `cluster` comes
    /// from its certificate.
    ///
    /// # Errors
    /// [`OpenError`] if the directory belongs to another server, is damaged or in use.
    pub fn start(
        host: &Host,
        disk: Arc<dyn Disk>,
        cluster: ClusterId,
        config: &LayoutConfig,
    ) -> Result<Arc<Self>, OpenError> {
        let fresh = Identity(host.random.id());
        let (store, found) = LayoutStore::open(Arc::clone(&disk), cluster, &config.name, fresh)?;
        let identity = found.format.identity;
        let progress = found.progress;
        let is_set_aside = watch::Sender::new(LayoutStore::read_set_aside(&*disk)?.is_some());
        let acceptor = Acceptor::recover(cluster, identity, found.decided, found.vote)?;

        let metrics = LayoutMetrics::new(&config.name);
        metrics.set_term(&acceptor);
        let reports = Arc::new(ReportList::new(config.reports_max));
        if let Some(newest) = acceptor.newest() {
            host.net.require_level(newest.layout.level);
            reports.archiver().follow(&newest.layout);
        }
        let newest = acceptor.newest().map(|newest| newest.layout.term);
        tracing::info!(name = %config.name, %identity, ?newest, "layout server started");

        let leases = EndLeases::recover(found.has_leased, host.clock.now());
        let state = VotingState {
            acceptor,
            store,
            leases,
            is_full: false,
            full_logged: None,
        };

        let (queue, requests) = mpsc::unbounded_channel();
        let (unsaved_names, named) = mpsc::channel(QUEUED_MAX);
        let server = Arc::new_cyclic(|server| Self {
            cluster,
            name: config.name.clone(),
            identity,
            incarnation: Incarnation(host.random.next()),
            clock: host.clock.clone(),
            net: Arc::clone(&host.net),
            tasks: host.tasks.downgrade(),
            server: Weak::clone(server),
            readiness: Mutex::new(state.ready()),
            decisions: DecisionWatch::new(host, state.acceptor.newest().cloned()),
            state: Mutex::new(state),
            is_set_aside,
            progress: Mutex::new(progress),
            stream_names: Mutex::new(found.stream_names),
            name_quotas: Mutex::default(),
            unsaved_names,
            reports,
            guard: StreamGuard::new(host),
            prober: Arc::new(SuspectProber::new(host, cluster, config)),
            metrics,
            disk,
            progressed: Notify::new(),
            flushing: Mutex::default(),
            queue,
            queued: AtomicUsize::new(0),
            writing_since: Mutex::default(),
        });

        host.tasks
            .spawn_essential("layout queue", Arc::clone(&server).run_queue(requests));
        host.tasks.spawn_essential(
            "layout progress saves",
            Arc::clone(&server).run_progress_saves(),
        );
        host.tasks.spawn_essential(
            "layout name saves",
            Arc::clone(&server).run_name_saves(named),
        );
        Ok(server)
    }

    /// Saves the names of streams once for all requests that wait, and then answers those.
    async fn run_name_saves(self: Arc<Self>, mut named: mpsc::Receiver<(bool, Responder)>) {
        let mut waiting = vec![];
        while named.recv_many(&mut waiting, QUEUED_MAX).await > 0 {
            if waiting.iter().any(|(is_new, _)| *is_new) {
                let server = Arc::clone(&self);
                run_blocking(&self.clock, move || server.save_names()).await;
            }
            for (_, respond) in waiting.drain(..) {
                respond.send(Ok(Reply::Layout(LayoutReply::Noted)));
            }
        }
    }

    fn save_names(&self) {
        let names = self.stream_names.lock().clone();
        if let Err(why) = save_stream_names(&*self.disk, &names) {
            tracing::warn!(name = %self.name, %why, "cannot save the names of streams");
        }
    }

    /// Saves the log units' progress, at once and then at intervals, since it changes with every
    /// append.
    async fn run_progress_saves(self: Arc<Self>) {
        loop {
            self.progressed.notified().await;
            let server = Arc::clone(&self);
            run_blocking(&self.clock, move || server.flush_progress()).await;
            self.clock.sleep(PROGRESS_EVERY).await;
        }
    }

    /// Makes the log units' progress durable; also called when the process ends.
    pub fn flush_progress(&self) {
        let _alone = self.flushing.lock();
        let progress = self.progress.lock().clone();
        if let Err(why) = save_progress(&*self.disk, &progress) {
            tracing::warn!(name = %self.name, %why, "cannot save the progress of log units");
        }
    }

    /// Makes programs that lack `level` refuse the directory, also if this server is told no
    /// layouts. Blocks while the disk works.
    ///
    /// # Errors
    /// [`CommitError`].
    pub fn require_level(&self, level: FeatureLevel) -> Result<(), CommitError> {
        self.state.lock().store.require_level(level)
    }

    /// Client reports for the caretaker beside it.
    pub fn reports(&self) -> Arc<ReportList> {
        Arc::clone(&self.reports)
    }

    /// The newest decided layout known here.
    pub fn newest(&self) -> Option<Arc<DecidedLayout>> {
        self.state.lock().acceptor.newest().cloned()
    }

    /// Like [`LayoutService::newest`], but never waits for the disk: a decision that is being
    /// written is missing.
    pub fn last_decided(&self) -> Option<Arc<DecidedLayout>> {
        self.decisions.newest()
    }

    /// Waits until this server is set aside.
    pub fn until_set_aside(&self) -> impl Future<Output = ()> + use<> {
        let mut is_set_aside = self.is_set_aside.subscribe();
        async move {
            if is_set_aside.wait_for(|it| *it).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
    }

    /// True if this server has another history than its cluster, and so serves nothing.
    pub fn is_set_aside(&self) -> bool {
        *self.is_set_aside.borrow()
    }

    /// Succeeds unless a write has failed or hangs, whether the server has a vote or not.
    ///
    /// # Errors
    /// The fault, for operators.
    pub fn disk_health(&self) -> Result<(), String> {
        let since = *self.writing_since.lock();
        if since.is_some_and(|since| self.clock.now().since(since) >= WRITE_TIME_MAX) {
            return Err("its disk does not finish a write; check it".to_owned());
        }

        // A failed disk gets no more writes, so the state is not held for long.
        self.state
            .try_lock()
            .map_or(Ok(()), |state| state.disk_health())
    }

    /// Succeeds if the server votes.
    ///
    /// # Errors
    /// The reason why it does not, for operators.
    pub fn ready(&self) -> Result<(), String> {
        if self.is_set_aside() {
            return Err(SET_ASIDE.to_owned());
        }
        self.disk_health()?;

        let mut last = self.readiness.lock();
        // A write holds the state until its syncs end, and the caller's thread must not wait for
        // that.
        if let Some(state) = self.state.try_lock() {
            *last = state.ready();
        }
        last.clone()
    }

    fn answer(
        &self,
        caller: &Caller,
        term: Term,
        request: LayoutRequest,
    ) -> Result<PendingAnswer, Refusal> {
        let reply = match request {
            // Served without the acceptor's lock: every unit reports each second, and a wait for a
            // vote's sync would block its connection.
            LayoutRequest::Report(HealthReport::Progress(reported)) => {
                if self.progress.lock().note(&caller.name, reported) {
                    self.progressed.notify_one();
                }
                LayoutReply::Noted
            }
            LayoutRequest::Progress { unit } => {
                LayoutReply::Progress(self.progress.lock().of(unit))
            }
            LayoutRequest::NameStreams { names } => return Ok(PendingAnswer::AfterSave(names)),
            LayoutRequest::StreamNames { after } => {
                LayoutReply::StreamNames(self.stream_names.lock().page(&after))
            }
            LayoutRequest::Report(HealthReport::Restarting { within_ms }) => {
                let within = Duration::from_millis(within_ms.into());
                self.prober.expect_restart(caller.name.clone(), within);
                LayoutReply::Noted
            }
            LayoutRequest::Report(report) => self.note_report(caller, report)?,
            LayoutRequest::Grants {
                user,
                access,
                streams,
            } => return Ok(PendingAnswer::ByCaretaker(user, access, streams)),
            LayoutRequest::SetAside {
                incarnation,
                cluster,
            } => self.set_aside(incarnation, cluster)?,
            LayoutRequest::Findings => LayoutReply::Findings(Findings {
                is_set_aside: self.is_set_aside(),
                divergence: self.reports.divergence(),
            }),
            LayoutRequest::Archiver(request) => {
                let status = self.reports.archiver().answer(request, self.clock.now());
                LayoutReply::Archiver(status.map(Box::new))
            }
            LayoutRequest::ReadArchive { archive, query } => {
                return Ok(PendingAnswer::ByArchiver(archive, query));
            }
            LayoutRequest::AwaitLater => return Ok(PendingAnswer::AfterDecision),
            LayoutRequest::Newest => self.state.lock().acceptor.newest_reply(),
            LayoutRequest::At => self.state.lock().acceptor.at(term),
            LayoutRequest::Confirm => {
                let state = self.state.lock();
                // A change that failed to become durable may have been accepted.
                state.check_disk()?;
                state.acceptor.confirm(term)?
            }
            LayoutRequest::Lease { ms } => self.lease(term, ms)?,
            LayoutRequest::ProbeSuspect { of, kind } => {
                let newest = self.newest();
                let suspect = Suspect::find(newest.as_deref(), term, &of, kind);
                return suspect
                    .map(PendingAnswer::AfterProbe)
                    .inspect_err(|_| self.prober.count_refused());
            }
            LayoutRequest::Prepare { rank } => {
                let mut state = self.state.lock();
                let promised = self.prepare(&mut state, term, rank)?;
                // The proposer waits for the leases now, before it seals anything.
                if let Some(left) = state.leases.remaining(self.clock.now()) {
                    return Ok(PendingAnswer::After(left, LayoutRequest::Prepare { rank }));
                }
                promised
            }
            LayoutRequest::Propose { rank, layout } => {
                let mut state = self.state.lock();
                // Only if it was prepared elsewhere, or long ago (A7).
                if let Some(left) = state.leases.remaining(self.clock.now()) {
                    self.prepare(&mut state, term, rank)?;
                    let request = LayoutRequest::Propose { rank, layout };
                    return Ok(PendingAnswer::After(left, request));
                }
                self.change_in(&mut state, |acceptor| acceptor.propose(term, rank, *layout))?
            }
            LayoutRequest::Learn { decided } => {
                self.change(|acceptor| self.learn(acceptor, *decided))?
            }
            LayoutRequest::Genesis { layout } => {
                self.change(|acceptor| acceptor.genesis(*layout))?
            }
        };
        Ok(PendingAnswer::Now(reply))
    }

    /// Keeps a report for the caretaker, and begins to probe a suspect.
    fn note_report(&self, caller: &Caller, report: HealthReport) -> Result<LayoutReply, Refusal> {
        if let (HealthReport::Suspect { server, .. }, Some(newest)) = (&report, self.last_decided())
        {
            self.prober.note_report(&newest.layout, server);
        }

        self.reports.note(caller.name.clone(), report)?;
        self.metrics.reports.increment(1);
        Ok(LayoutReply::Noted)
    }

    /// Stops serving, even if the disk cannot record that: a caretaker would find the server again.
    fn set_aside(&self, asked: Incarnation, cluster: Vec<Address>) -> Result<LayoutReply, Refusal> {
        let here = self.incarnation;
        if asked != here {
            return Err(Refusal::WrongIncarnation { asked, here });
        }
        Refusal::check_count("layout servers", cluster.len(), 1..=5)?;

        let is_durable = self.state.lock().store.set_aside(&cluster).is_ok();
        tracing::error!(name = %self.name, is_durable, "{SET_ASIDE}");
        self.is_set_aside.send_replace(true);
        Ok(LayoutReply::Noted)
    }

    /// Promises `rank`, and suspends new leases for a while (A7).
    fn prepare(
        &self,
        state: &mut VotingState,
        term: Term,
        rank: Rank,
    ) -> Result<LayoutReply, Refusal> {
        let promised = self.change_in(state, |acceptor| acceptor.prepare(term, rank))?;
        state.leases.reserve(self.clock.now());
        Ok(promised)
    }

    /// Confirms `term` and leases it, unless the next one was prepared just now (A7).
    fn lease(&self, term: Term, ms: u32) -> Result<LayoutReply, Refusal> {
        let mut state = self.state.lock();
        state.check_disk()?;
        let confirmed = state.acceptor.confirm(term)?;
        if state.leases.is_reserved(self.clock.now()) {
            return Ok(confirmed);
        }

        if !state.leases.is_durable {
            if let Err(why) = state.store.enable_leases() {
                tracing::debug!(name = %self.name, ?why, "cannot grant leases of the log's end");
                state.check_disk()?;
                return Ok(confirmed);
            }
            state.leases.is_durable = true;
        }

        state.leases.grant(self.clock.now(), ms);
        Ok(LayoutReply::Leased { term })
    }

    fn name_streams(&self, caller: &Caller, names: Vec<String>, respond: Responder) {
        let Ok(place) = self.unsaved_names.try_reserve() else {
            return respond.send(Err(Refusal::busy("names that wait for the disk")));
        };

        let mut known = self.stream_names.lock();
        let charged = self.name_quotas.lock().charge(caller, &known, &names);
        match charged.and_then(|()| known.add(names)) {
            Ok(is_new) => place.send((is_new, respond)),
            Err(refusal) => respond.send(Err(refusal)),
        }
    }

    fn learn(&self, acceptor: &Acceptor, decided: DecidedLayout) -> Result<AcceptorStep, Refusal> {
        let term = decided.layout.term;
        let learnt = acceptor.learn(decided);
        if let Err(Refusal::Malformed { why }) = &learnt {
            tracing::error!(name = %self.name, %term, why, "received an invalid decision");
        }
        learnt
    }

    /// Makes the change that `decide` returns durable, applies it, then answers (Paxos Made Simple,
    /// "Implementing a State Machine": stable storage first).
    fn change(
        &self,
        decide: impl FnOnce(&Acceptor) -> Result<AcceptorStep, Refusal>,
    ) -> Result<LayoutReply, Refusal> {
        self.change_in(&mut self.state.lock(), decide)
    }

    fn change_in(
        &self,
        state: &mut VotingState,
        decide: impl FnOnce(&Acceptor) -> Result<AcceptorStep, Refusal>,
    ) -> Result<LayoutReply, Refusal> {
        let step =
            decide(&state.acceptor).inspect_err(|refusal| self.metrics.count_refusal(refusal))?;
        state.check_disk()?;

        let AcceptorStep { durable, reply } = step;
        if let Some(change) = durable {
            let began = self.clock.now();
            match state.store.commit(&change) {
                Ok(()) => {}
                Err(CommitError::Full) => {
                    let logged = state.full_logged;
                    if logged.is_none_or(|at| began.since(at) >= FULL_LOG_EVERY) {
                        state.full_logged = Some(began);
                        tracing::error!(name = %self.name, "the disk is full; no votes until space is free");
                    }
                    return Err(Refusal::DiskFull);
                }
                Err(CommitError::Failed(why)) => {
                    tracing::error!(name = %self.name, why, "the disk failed; no votes until a restart");
                    return Err(Refusal::DiskFailed { why });
                }
            }

            let took = self.clock.now().since(began);
            self.metrics.commits.record(took.as_secs_f64());
            self.metrics.count_change(&change);
            if let DurableChange::Decided(decided) = &change {
                let term = decided.layout.term;
                let origin = &decided.layout.origin;
                tracing::info!(name = %self.name, %term, by = origin.by, change = origin.change, "layout decided");
                self.prober.note_decision(decided);
                self.net.require_level(decided.layout.level);
            }

            state.acceptor.apply(change);
            self.decisions.set(state.acceptor.newest().cloned());
            if let Some(newest) = state.acceptor.newest() {
                self.reports.archiver().follow(&newest.layout);
            }
            self.metrics.set_term(&state.acceptor);
        }
        Ok(reply)
    }

    fn describe(&self) -> ServerDescription {
        let mut state = self.state.lock();
        state.is_full = self.disk.free_bytes().is_ok_and(|free| free < FREE_MIN);
        let newest = state.acceptor.newest();
        let condition = match (state.store.failed(), newest) {
            (Some(_), _) => ServerState::Failed,
            (None, None) => ServerState::Blank,
            (None, Some(_)) if state.is_full => ServerState::Full,
            (None, Some(_)) => ServerState::Serving,
        };
        ServerDescription {
            term: newest.map_or(Term::GENESIS, |newest| newest.layout.term),
            blank: newest.is_none(),
            bytes: state.store.bytes(),
            state: condition,
            ..ServerDescription::new(
                ServerKind::Layout,
                self.name.clone(),
                self.identity,
                self.incarnation,
                self.clock.wall_ms(),
            )
        }
    }
}

impl VotingState {
    fn disk_health(&self) -> Result<(), String> {
        match self.store.failed() {
            None => Ok(()),
            Some(why) => Err(format!("its disk failed ({why}); check it, then restart")),
        }
    }

    fn ready(&self) -> Result<(), String> {
        self.disk_health()?;
        if self.acceptor.newest().is_none() {
            return Err("blank; `cluster init` must list it".to_owned());
        }
        if !self.acceptor.is_listed() {
            return Err(
                "the newest layout does not list it; `cluster set layout-servers=A,B,C` adds it"
                    .to_owned(),
            );
        }
        if self.is_full {
            return Err("its disk is full; free space there".to_owned());
        }
        Ok(())
    }

    fn check_disk(&self) -> Result<(), Refusal> {
        match self.store.failed() {
            None => Ok(()),
            Some(why) => Err(Refusal::DiskFailed {
                why: why.to_owned(),
            }),
        }
    }
}

impl LayoutService {
    /// Serves a request at once, or queues it if it writes, or would wait for a write.
    fn dispatch(&self, caller: &Caller, term: Term, request: Request, respond: Responder) {
        let queued = self.queued.load(Ordering::Relaxed);
        let must_wait = match self.disk_use(&request) {
            DiskUse::Write => true,
            DiskUse::AfterWrites => queued > 0,
            DiskUse::None => false,
        };
        if !must_wait {
            return self.respond(caller, term, request, respond);
        }
        if queued >= QUEUED_MAX {
            return respond.send(Err(Refusal::busy("requests that wait for the disk")));
        }

        self.queued.fetch_add(1, Ordering::Relaxed);
        // Fails only once the server has ended.
        let _ = self.queue.send(QueuedRequest {
            caller: caller.clone(),
            term,
            request,
            respond,
        });
    }

    fn disk_use(&self, request: &Request) -> DiskUse {
        let Request::Layout(request) = request else {
            return DiskUse::AfterWrites;
        };
        // The first lease is recorded. While the state is locked, it waits in the queue anyway.
        let is_first = || {
            self.state
                .try_lock()
                .is_some_and(|it| !it.leases.is_durable)
        };

        match request {
            LayoutRequest::Report(_)
            | LayoutRequest::Progress { .. }
            | LayoutRequest::Findings
            | LayoutRequest::AwaitLater
            | LayoutRequest::Archiver(_)
            | LayoutRequest::ReadArchive { .. }
            | LayoutRequest::NameStreams { .. }
            | LayoutRequest::StreamNames { .. }
            | LayoutRequest::Grants { .. } => DiskUse::None,
            LayoutRequest::Lease { .. } if is_first() => DiskUse::Write,
            _ if request.writes() => DiskUse::Write,
            _ => DiskUse::AfterWrites,
        }
    }

    async fn run_queue(self: Arc<Self>, mut requests: mpsc::UnboundedReceiver<QueuedRequest>) {
        while let Some(next) = requests.recv().await {
            let server = Arc::clone(&self);
            let disk_use = self.disk_use(&next.request);
            let serve = move || server.respond(&next.caller, next.term, next.request, next.respond);
            match disk_use {
                DiskUse::Write => {
                    *self.writing_since.lock() = Some(self.clock.now());
                    run_blocking(&self.clock, serve).await;
                    *self.writing_since.lock() = None;
                }
                DiskUse::AfterWrites | DiskUse::None => serve(),
            }
            self.queued.fetch_sub(1, Ordering::Relaxed);
        }
    }

    fn respond(&self, caller: &Caller, term: Term, request: Request, respond: Responder) {
        if self.is_set_aside() && request != Request::Layout(LayoutRequest::Findings) {
            return respond.send(Err(Refusal::declined(SET_ASIDE)));
        }

        let reply = match request {
            Request::Layout(request) => match self.answer(caller, term, request) {
                Ok(PendingAnswer::Now(reply)) => Ok(Reply::Layout(reply)),
                Ok(PendingAnswer::AfterProbe(suspect)) => {
                    return self.prober.answer(suspect, term, respond);
                }
                Ok(PendingAnswer::AfterDecision) => {
                    return self.decisions.answer_after(term, respond);
                }
                Ok(PendingAnswer::ByCaretaker(user, access, streams)) => {
                    return self.reports.ask(GrantsQuestion {
                        user,
                        access,
                        streams,
                        respond,
                    });
                }
                Ok(PendingAnswer::ByArchiver(archive, query)) => {
                    return self.reports.archiver().ask(ArchiveQuestion {
                        archive,
                        query,
                        respond,
                    });
                }
                Ok(PendingAnswer::AfterSave(names)) => {
                    return self.name_streams(caller, names, respond);
                }
                Ok(PendingAnswer::After(wait, request)) => {
                    let server = Weak::clone(&self.server);
                    let clock = self.clock.clone();
                    let caller = caller.clone();
                    return self.tasks.spawn(async move {
                        clock.sleep(wait).await;
                        if let Some(server) = server.upgrade() {
                            server.dispatch(&caller, term, Request::Layout(request), respond);
                        }
                    });
                }
                Err(refusal) => Err(refusal),
            },
            Request::Describe => Ok(Reply::Described(self.describe().into())),
            Request::Metrics => Ok(Reply::Metrics(BTreeMap::new())),
            Request::Traced(_) => Err(Refusal::wrapped()),
            Request::Machine(_) => Err(Refusal::wrong_kind("machine")),
            Request::Unit(_) => Err(Refusal::wrong_kind("log unit")),
            Request::Sequencer(_) => Err(Refusal::wrong_kind("sequencer")),
        };
        respond.send(reply);
    }
}

impl Service for LayoutService {
    fn serve(&self, caller: &Caller, request: net::NetworkRequest, respond: Responder) {
        let Some(this) = self.server.upgrade() else {
            return;
        };
        match request.head.request {
            Request::Layout(LayoutRequest::ReadArchive { .. }) => {
                self.guard.serve(this, caller, request, respond);
            }
            _ => this.serve_permitted(caller, request, respond),
        }
    }
}

impl GuardedServer for LayoutService {
    fn serve_permitted(
        self: Arc<Self>,
        caller: &Caller,
        request: net::NetworkRequest,
        respond: Responder,
    ) {
        let head = request.head;
        match admit(caller, &head, self.cluster, self.identity, None) {
            Ok(()) => self.dispatch(caller, head.term, head.request, respond),
            Err(refusal) => respond.send(Err(refusal)),
        }
    }

    fn layout_servers(&self) -> Vec<Peer> {
        let newest = self.last_decided();
        let servers = newest.iter().flat_map(|it| &it.layout.layout_servers);
        let peers = servers.map(|it| Peer::listed(it, ServerKind::Layout));
        peers.collect()
    }
}

/// The dependence of a request on the disk.
enum DiskUse {
    /// It may write.
    Write,
    /// It needs a lock that writes hold.
    AfterWrites,
    None,
}

struct LayoutMetrics {
    promised: Counter,
    accepted: Counter,
    decided: Counter,
    outranked: Counter,
    reports: Counter,
    term: Gauge,
    commits: Histogram,
}

impl LayoutMetrics {
    fn new(name: &ServerName) -> Self {
        let server = ServerMetrics::of(name);
        let ballots = |result| {
            let name = "milonga_layout_ballots_total";
            let help = "Paxos requests by result.";
            server.counter_of(name, help, ("result", result))
        };
        Self {
            promised: ballots("promised"),
            accepted: ballots("accepted"),
            decided: ballots("decided"),
            outranked: ballots("outranked"),
            reports: server.counter(
                "milonga_layout_reports_total",
                "Client reports of holes and suspects.",
            ),
            term: server.term(),
            commits: server.histogram(
                "milonga_layout_commit_duration_seconds",
                "Time to make a vote or a decision durable.",
            ),
        }
    }

    fn count_change(&self, change: &DurableChange) {
        match change {
            DurableChange::Vote(vote) => {
                let accepts = vote.accepted.as_ref().map(|(rank, _)| *rank);
                if accepts == Some(vote.promised) {
                    self.accepted.increment(1);
                } else {
                    self.promised.increment(1);
                }
            }
            DurableChange::Decided(_) => self.decided.increment(1),
        }
    }

    fn count_refusal(&self, refusal: &Refusal) {
        if matches!(refusal, Refusal::Outranked { .. }) {
            self.outranked.increment(1);
        }
    }

    #[allow(clippy::cast_precision_loss)]
    fn set_term(&self, acceptor: &Acceptor) {
        if let Some(newest) = acceptor.newest() {
            self.term.set(newest.layout.term.0 as f64);
        }
    }
}

#[cfg(test)]
#[path = "server_tests.rs"]
mod tests;
