//! The client's handle to the log: state that all operations share, and the reaction to failures.
//!
//! [`Log`] is a facade. Its public methods stand beside the code that carries them out, in
//! `append/`, `read/` and `trim.rs`. The steps behind them are functions of those modules, so that
//! imports show which depends on which. Each part of the shared state has a type that owns it.

mod absences;
mod ends;
pub(crate) mod latency;
mod supervision;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures_util::TryFutureExt;
use milonga_host::{BoxFuture, Host, run_unpaused};
use milonga_wire::{
    Address, Caller, Chain, DecidedLayout, HealthReport, Layout, LayoutRequest, Position, Refusal,
    Role, SequencerReply, SequencerRequest, ServerName, Session, Span, Term, TraceId, WriteKind,
    truncate,
};
use tokio::sync::oneshot;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::ends::KnownEnds;
use self::latency::UsualLatency;
use self::supervision::Supervision;
use crate::append::early_state::EarlyAppends;
use crate::append::own::OwnReaders;
use crate::append::queue::AppendQueue;
use crate::append::rounds::AppendRounds;
use crate::chain::full::FullUnits;
use crate::chain::key::by_chain;
use crate::chain::nearest::RoundTrips;
use crate::chain::together::SharedWrites;
use crate::chain::tombstones::RelayCursors;
use crate::chain::watermark::Watermarks;
use crate::chain::{ChainClient, closed_end};
use crate::cluster::calls::{Calls, ServerFailure};
use crate::cluster::layouts::{Layouts, LayoutsError};
use crate::cluster::metrics::ClientMetrics;
use crate::cluster::options::Options;
use crate::cluster::phases::ChangeHistory;
use crate::cluster::retry::{Backoff, Interruption, RetryAction, Unavailable};

/// Trouble with the cluster that an operation meets.
pub(crate) enum ClusterTrouble {
    /// `failure` occurred in `term`, whose layout must be finished or replaced.
    Failure { term: Term, failure: ServerFailure },
    /// Records in the open segment of `term` are damaged. They can be repaired once it has ended.
    DamagedEnd { term: Term, span: Span },
    /// `unit` cannot read `spans`.
    DamagedUnit { unit: ServerName, spans: Vec<Span> },
    /// A new layout may lack servers.
    NewLayout,
}

/// Handles trouble, as far as the client's role allows. Operations then retry under the newest
/// layout.
pub(crate) type Supervisor = fn(Log, ClusterTrouble) -> BoxFuture<'static, ()>;

/// A client of one cluster. Clones share all state; dropping the last one ends its background work.
#[derive(Clone)]
#[expect(
    clippy::struct_excessive_bools,
    reason = "each is set by a method of its own"
)]
pub struct Log {
    pub(crate) shared: Arc<LogState>,
    pub(crate) options: Arc<Options>,
    pub(crate) calls: Arc<Calls>,
    /// Set by [`Log::with_outdated_reads`].
    pub(crate) reads_outdated: bool,
    /// Set by [`Log::with_archive_reads`].
    pub(crate) reads_archive: bool,
    /// Set by [`Log::without_appends`].
    pub(crate) refuses_appends: bool,
    /// Set by [`Log::append_passable`].
    pub(crate) has_passable_appends: bool,
    /// `None` in background tasks, which must not keep the client alive.
    _user: Option<Arc<DropGuard>>,
}

/// The state that all clones share.
pub(crate) struct LogState {
    pub(crate) host: Host,
    pub(crate) supervisor: Supervisor,
    /// Cancelled when the last handle is dropped.
    unused: CancellationToken,
    pub(crate) caller: Caller,
    pub(crate) layouts: Layouts,
    pub(crate) session: Session,
    /// Number of this session's next append.
    pub(crate) requests: AtomicU64,
    pub(crate) ends: KnownEnds,
    pub(crate) watermarks: Watermarks,
    relayed: RelayCursors,
    pub(crate) round_trips: RoundTrips,
    pub(crate) metrics: ClientMetrics,
    pub(crate) latency: UsualLatency,
    pub(crate) supervision: Supervision,
    pub(crate) changes: ChangeHistory,
    /// Counts reads, which take turns among the replicas.
    pub(crate) reads_begun: AtomicU64,
    pub(crate) append_queue: AppendQueue,
    pub(crate) rounds: Arc<AppendRounds>,
    pub(crate) shared_writes: SharedWrites,
    pub(crate) full: FullUnits,
    pub(crate) early: EarlyAppends,
    pub(crate) own_readers: OwnReaders,
}

impl Log {
    /// [`Log::new`] with a given supervisor.
    pub(crate) fn supervised(
        host: Host,
        caller: Caller,
        layout_servers: Vec<Address>,
        options: Options,
        supervisor: Supervisor,
    ) -> Self {
        let calls = Calls::new(host.clone(), caller.cluster, options.call);
        let layouts = Layouts::new(calls.clone(), layout_servers);
        let session = Session::new(&caller.name, host.random.id());
        let unused = CancellationToken::new();
        let user = Arc::new(unused.clone().drop_guard());
        let shared = LogState {
            host,
            supervisor,
            unused,
            caller,
            layouts,
            session,
            requests: AtomicU64::new(0),
            ends: KnownEnds::default(),
            watermarks: Watermarks::default(),
            relayed: RelayCursors::default(),
            round_trips: RoundTrips::default(),
            metrics: ClientMetrics::new(),
            latency: UsualLatency::default(),
            supervision: Supervision::default(),
            changes: ChangeHistory::default(),
            reads_begun: AtomicU64::new(0),
            append_queue: AppendQueue::default(),
            rounds: Arc::default(),
            shared_writes: SharedWrites::default(),
            full: FullUnits::default(),
            early: EarlyAppends::default(),
            own_readers: OwnReaders::default(),
        };
        Self {
            shared: Arc::new(shared),
            options: Arc::new(options),
            calls: Arc::new(calls),
            reads_outdated: false,
            reads_archive: true,
            refuses_appends: false,
            has_passable_appends: false,
            _user: Some(user),
        }
    }

    /// The same client with other options. A shared batch uses the options of one of its appends;
    /// each keeps its deadline.
    pub fn with_options(&self, options: Options) -> Self {
        let mut log = self.clone();
        if options.call != self.options.call {
            log.calls = Arc::new(self.calls.with_timeout(options.call));
        }
        log.options = Arc::new(options);
        log
    }

    /// The same client with tracing: its requests carry `trace`, and both sides log a span for each
    /// (target `milonga::trace`, level info). Traced appends share no batch with others, so trace a
    /// sample of the operations, not all.
    pub fn traced(&self, trace: TraceId) -> Self {
        let mut log = self.clone();
        Arc::make_mut(&mut log.calls).trace = Some(trace);
        log
    }

    /// Runs `work` in the background. It is cancelled at its next wait after the last handle to
    /// this client was dropped. Such work concerns the units, so it does not read the archive.
    pub(crate) fn background<F: Future<Output = ()> + Send + 'static>(
        &self,
        work: impl FnOnce(Self) -> F,
    ) {
        let log = Self {
            _user: None,
            reads_archive: false,
            ..self.clone()
        };
        let unused = self.shared.unused.clone();
        let work = work(log);
        let tasks = &self.shared.host.tasks;
        tasks.spawn(async move {
            unused.run_until_cancelled(work).await;
        });
    }

    /// Waits for about `time`.
    pub(crate) async fn pause(&self, time: Duration) {
        let Host { clock, random, .. } = &self.shared.host;
        clock.sleep(random.jittered(time)).await;
    }

    /// The same client with another deadline per operation.
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        self.with_options(Options {
            deadline,
            ..(*self.options).clone()
        })
    }

    /// The options of this client.
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// The network, clock, randomness and tasks that this client uses.
    ///
    /// Code that builds on the log can take its time and start its tasks here, in place of calling
    /// the operating system or tokio. It then also runs in a deterministic simulation.
    pub fn host(&self) -> &Host {
        &self.shared.host
    }

    /// The name and role in this client's certificate, and the streams that it is limited to.
    ///
    /// Servers check each request against them. With [`Caller::may`], a program can skip work that
    /// would be refused.
    pub fn caller(&self) -> &Caller {
        &self.shared.caller
    }

    /// True if the cluster is a mirror of another one, and so takes no appends.
    ///
    /// This asks no server. It is false until the client has learnt a layout, so call
    /// [`Log::layout`] first if this is the client's first operation.
    pub fn is_mirror(&self) -> bool {
        let known = self.shared.layouts.known();
        known.is_some_and(|known| known.layout.settings.is_mirror())
    }

    /// The random identifier that this client and its clones put into the [`Stamp`](crate::Stamp)
    /// of each record. A reader can recognise its own records by it. Each new client has another.
    pub fn session(&self) -> Session {
        self.shared.session
    }

    /// The newest decided layout that this client knows. The first call reads it from a majority of
    /// the layout servers.
    ///
    /// # Errors
    /// [`Unavailable`] if the deadline passes without a majority.
    pub async fn layout(&self) -> Result<Arc<DecidedLayout>, Unavailable> {
        let decided = match self.shared.layouts.known() {
            Some(known) => known,
            None => Box::pin(self.first_layout()).await?,
        };
        if self.shared.supervision.is_new_term(decided.layout.term) {
            self.supervise(ClusterTrouble::NewLayout);
        }
        Ok(decided)
    }

    async fn first_layout(&self) -> Result<Arc<DecidedLayout>, Unavailable> {
        let mut backoff = self.backoff();
        loop {
            let read = self.shared.layouts.read().await;
            // Another operation may have learnt it meanwhile.
            if let Some(known) = self.shared.layouts.known() {
                return Ok(known);
            }
            match read {
                Ok(newest) => return Ok(Arc::new(newest.decided)),
                Err(error @ (LayoutsError::Blank | LayoutsError::Untrusted(_))) => {
                    return Err(Unavailable::Protocol(error.to_string()));
                }
                Err(error) => backoff.pause(|| error.to_string()).await?,
            }
        }
    }

    /// Reads the newest decided layout from a majority of the layout servers.
    ///
    /// Unlike [`Log::layout`], this always costs a round trip. Appends and reads do not need it,
    /// since servers tell them of a newer layout. It is for programs that show or change a cluster.
    ///
    /// # Errors
    /// [`Unavailable`] if the deadline passes without a majority.
    pub fn newest_layout(&self) -> BoxFuture<'_, Result<Arc<DecidedLayout>, Unavailable>> {
        Box::pin(async move {
            let mut backoff = self.backoff();
            let refresh = || {
                let shared = Arc::clone(&self.shared);
                run_unpaused(Box::pin(async move { shared.layouts.refresh().await }))
            };
            while let Err(error) = refresh().await {
                // A client that was once trusted waits, since certificates may be in rotation.
                if matches!(error, LayoutsError::Untrusted(_))
                    && self.shared.layouts.known().is_none()
                {
                    return Err(Unavailable::Protocol(error.to_string()));
                }
                self.on_error(&mut backoff, Term::GENESIS, error.into())
                    .await?;
            }
            self.layout().await
        })
    }

    /// The layout that was decided for `term`, which may have ended long ago.
    ///
    /// Asks the layout servers once. `None` proves nothing: the term may be undecided or forgotten,
    /// or fewer than a majority may have answered.
    pub fn layout_of(&self, term: Term) -> BoxFuture<'_, Option<DecidedLayout>> {
        Box::pin(async move { self.shared.layouts.decided_at(term).await.ok()? })
    }

    /// Makes attempts, each under the newest layout, until one succeeds.
    ///
    /// # Errors
    /// [`Unavailable`] if a retry is useless or the deadline has passed.
    pub(crate) async fn retry<T, F: Future<Output = Result<T, Interruption>>>(
        &self,
        attempt: impl Fn(Arc<DecidedLayout>) -> F,
    ) -> Result<T, Unavailable> {
        let mut backoff = self.backoff();
        loop {
            let decided = self.layout().await?;
            let term = decided.layout.term;
            match attempt(decided).await {
                Ok(done) => return Ok(done),
                Err(trouble) => self.on_error(&mut backoff, term, trouble).await?,
            }
        }
    }

    /// Asks the sequencer of `layout`.
    pub(crate) async fn ask_sequencer(
        &self,
        layout: &Layout,
        request: SequencerRequest,
    ) -> Result<SequencerReply, ServerFailure> {
        let server = &layout.sequencer;
        self.calls.sequencer(server, layout.term, request).await
    }

    pub(crate) fn backoff(&self) -> Backoff {
        Backoff::new(
            &self.shared.host.clock,
            &self.shared.host.random,
            self.options.deadline,
        )
    }

    /// Time that an operation may take beyond its deadline, to finish what it began or to find out
    /// the outcome.
    pub(crate) fn grace(&self) -> Duration {
        self.options.call.min(self.options.deadline / 4)
    }

    /// Waits for the answer of `peer` until the deadline, and at least for [`Log::grace`].
    ///
    /// # Errors
    /// [`Unavailable::Deadline`]; the future is dropped then.
    pub(crate) fn within<F: Future>(
        &self,
        backoff: &Backoff,
        peer: &str,
        future: F,
    ) -> impl Future<Output = Result<F::Output, Unavailable>> {
        let limit = backoff.remaining().max(self.grace());
        let answer = self.shared.host.clock.within(limit, future);
        answer.map_err(move |_| {
            Unavailable::Deadline(backoff.waited(), format!("{peer} did not answer"))
        })
    }

    pub(crate) fn chain<'a>(&'a self, layout: &'a Layout, chain: &'a Chain) -> ChainClient<'a> {
        ChainClient {
            calls: &self.calls,
            layout,
            chain,
            full: &self.shared.full,
            relayed: &self.shared.relayed,
            awaits_writes: false,
        }
    }

    /// Handles `trouble`, which occurred in `term`. After `Ok` the caller retries under the newest
    /// layout.
    ///
    /// # Errors
    /// [`Unavailable`] if a retry is useless or the deadline has passed.
    pub(crate) fn on_error<'a>(
        &'a self,
        backoff: &'a mut Backoff,
        term: Term,
        trouble: Interruption,
    ) -> BoxFuture<'a, Result<(), Unavailable>> {
        // Boxed: trouble is rare, and its handling must not enlarge the future of every append.
        Box::pin(self.handle_trouble(backoff, term, trouble))
    }

    async fn handle_trouble(
        &self,
        backoff: &mut Backoff,
        term: Term,
        trouble: Interruption,
    ) -> Result<(), Unavailable> {
        let failure = match trouble {
            Interruption::Diverged(_) | Interruption::GaveUp(_) => return Err(trouble.give_up()),
            Interruption::Unknown { span, .. } => {
                let text = trouble.to_string();
                self.recover_or_report(backoff, term, span).await;
                return backoff.pause(|| text).await;
            }
            Interruption::Layouts(error) => return backoff.pause(|| error.to_string()).await,
            Interruption::Server(failure) => failure,
        };

        tracing::debug!(%term, %failure, "a call failed");
        match RetryAction::for_failure(&failure) {
            RetryAction::GiveUp => return Err(Interruption::Server(failure).give_up()),
            RetryAction::Refresh => {
                if let Some(
                    Refusal::StaleTerm {
                        newest: Some(newest),
                        ..
                    }
                    | Refusal::Decided { newest },
                ) = failure.refusal()
                {
                    self.shared.layouts.offer(newest);
                }
                if self.is_newer_than(term) {
                    return Ok(());
                }
                // The server is in a term that is not decided yet, or whose decision has not
                // arrived here.
                self.handle_failure(backoff, term, &failure).await;
                backoff.expect_layout();
            }
            RetryAction::Supervise => {
                if failure.refusal().is_none() {
                    self.report_obstacle();
                }
                self.handle_failure(backoff, term, &failure).await;
                backoff.expect_layout();
            }
            RetryAction::SlowDown => return backoff.pause(|| failure.to_string()).await,
            RetryAction::Retry => {
                // Thousands of operations may wait, and one check serves them all.
                let checks = &self.shared.supervision.wait_checks;
                if backoff.should_check(self.options.call)
                    && checks.admit(self.host().clock.now(), self.options.call)
                {
                    self.handle_failure(backoff, term, &failure).await;
                }
            }
        }

        if self.is_newer_than(term) {
            return if backoff.is_over() {
                backoff.pause(|| failure.to_string()).await
            } else {
                Ok(())
            };
        }
        backoff.pause(|| failure.to_string()).await
    }

    pub(crate) fn is_newer_than(&self, term: Term) -> bool {
        self.shared.layouts.knows_later(term)
    }

    /// Has the supervisor handle `trouble` in the background.
    pub(crate) fn supervise(&self, trouble: ClusterTrouble) {
        self.background(|log| (log.shared.supervisor)(log, trouble));
    }

    /// Reads the newest layout. If it is still that of `term`, a control client finishes or
    /// replaces it.
    pub(crate) async fn handle_failure(
        &self,
        backoff: &Backoff,
        term: Term,
        failure: &ServerFailure,
    ) {
        let failure = failure.clone();
        let trouble = ClusterTrouble::Failure { term, failure };
        self.attempt(backoff, term, trouble).await;
    }

    /// Makes one attempt to change the layout of `term`. An operation that waited for another's
    /// attempt first retries itself. The caller waits until its deadline; the attempt continues
    /// beyond it, since a term that is sealed but not decided stops all clients.
    async fn attempt(&self, backoff: &Backoff, term: Term, trouble: ClusterTrouble) {
        let shared = &self.shared;
        let limit = backoff.remaining().max(self.grace());
        let made = shared.supervision.attempts_ended();
        let (mut done, ended) = oneshot::channel::<()>();

        // A caller that is not polled must not queue for the lock.
        self.background(|log| async move {
            let shared = &log.shared;
            let _alone = tokio::select! {
                biased;
                () = done.closed() => return,
                alone = shared.supervision.take_turn() => alone,
            };
            if !log.is_newer_than(term) && shared.supervision.attempts_ended() == made {
                (shared.supervisor)(log.clone(), trouble).await;
                shared.supervision.count_attempt();
            }
        });

        if shared.host.clock.within(limit, ended).await.is_err() {
            tracing::debug!(%term, "the change outlasts the operation that began it, and continues");
        }
    }

    /// Recovers `span` from any unit that holds it, or reports it. In the open segment that needs a
    /// later term first.
    async fn recover_or_report(&self, backoff: &Backoff, term: Term, span: Span) {
        if self.recover_span(span).await {
            return;
        }

        let known = self.shared.layouts.known();
        let open = known.filter(|known| known.layout.open_segment().start <= span.start);
        if self.options.reconfigure
            && self.caller().may(Role::Control)
            && open.is_some_and(|known| known.layout.term == term)
        {
            let trouble = ClusterTrouble::DamagedEnd { term, span };
            self.attempt(backoff, term, trouble).await;
            return;
        }

        self.report(HealthReport::Holes {
            spans: vec![span],
            end: span.end,
        })
        .await;
    }

    /// Recovers `span`, which some unit does not know, from the units of its chain. Needs the
    /// control role, and works only below the open segment of a decided layout. Returns false if it
    /// was not possible.
    pub(crate) async fn recover_span(&self, span: Span) -> bool {
        if !self.caller().may(Role::Control) {
            return false;
        }
        let Some(decided) = self.shared.layouts.known() else {
            return false;
        };
        let layout = &decided.layout;
        let start = layout.open_segment().start;
        let span = span.intersect(Span::new(Position::FIRST, start));
        if span.is_empty() {
            return false;
        }

        let end = closed_end(layout);
        for (chain, spans) in by_chain(layout, &[span]).values() {
            if let Err(error) = self
                .chain(layout, chain)
                .recover(spans, WriteKind::Copy, end)
                .await
            {
                tracing::debug!(%error, %span, "could not recover");
                return false;
            }
        }
        true
    }

    /// Reports the server that caused `failure`, at most once per call timeout. The caretakers
    /// probe it themselves.
    pub(crate) async fn suspect(&self, failure: &ServerFailure) {
        let Some(server) = failure.server().filter(|_| self.caller().may(Role::Writer)) else {
            return;
        };
        // The layout says so, too. A report would have the sequencer's whole machine probed.
        if let Some(Refusal::TooFewReplicas { .. }) = failure.refusal() {
            return;
        }
        let (now, interval) = (self.host().clock.now(), self.options.call);
        if !(self.shared.supervision).admit_suspect(&server, now, interval) {
            return;
        }

        let why = truncate(failure.to_string());
        self.report(HealthReport::Suspect { server, why }).await;
    }

    /// Reports to the layout servers what this client may not repair itself. One that accepts it is
    /// enough. Each report begins at the next server, since one may lack a caretaker that is free.
    pub(crate) fn report(&self, report: HealthReport) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(decided) = self.shared.layouts.known() else {
                return;
            };
            let servers = &decided.layout.layout_servers;
            let first = self.shared.supervision.count_report() % servers.len();
            for server in servers[first..].iter().chain(&servers[..first]) {
                let request = LayoutRequest::Report(report.clone());
                if self
                    .calls
                    .layout(server, decided.layout.term, request)
                    .await
                    .is_ok()
                {
                    return;
                }
            }
        })
    }
}

#[cfg(test)]
mod tests;
