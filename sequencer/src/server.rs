//! Shell of the sequencer: handles requests, and runs confirmation rounds with the layout servers.
//!
//! Tokens, seals, bootstraps and probes are answered at once, under one lock. Requests for the end
//! wait for a confirmation round that begins after their arrival; a round serves all requests that
//! wait when it begins (H43). Requests that wait for a move are answered by a task of their own, so
//! that no token waits for them.

mod batches;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram};
use milonga_host::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use milonga_host::sync::{Mutex, Notify};
use milonga_host::{
    Clock, GuardedServer, Host, Moment, Peer, Responder, ServerMetrics, Service, StreamGuard,
    Tasks, WeakTasks, net,
};
use milonga_wire::limits::WAIT_MS_MAX;
use milonga_wire::{
    Address, AnswerTiming, BootstrapPage, Caller, ClusterId, Identity, Incarnation, Place,
    Position, Refusal, Reply, Request, SequencerReply, SequencerRequest, ServerDescription,
    ServerKind, ServerName, ServerState, StreamId, Term, Token, TokenRequests, VoucherKey, admit,
};

use self::batches::DescribedBatch;
use crate::confirm::{ConfirmOutcome, LayoutClient, SkipOutcome, peers_of};
use crate::counter::EndQuery;
use crate::journal::Journal;
use crate::placed::PlacedBatches;
use crate::quota::{Quotas, UsageTable};
use crate::subscriptions::WaitTarget;
use crate::unused::UnusedPositions;
use crate::{CounterStatus, PositionCounter, SequencerConfig};

/// Seals and bootstraps that may wait for the layout servers.
const JUMPS_MAX: usize = 16;

/// A lease is used for its duration divided by this: a layout server's clock may run this many
/// times as fast as the sequencer's.
const CLOCK_RATIO: u32 = 2;

/// Interval of the journal's time marks, at which all waits for moves end, too.
const MARK_EVERY: Duration = Duration::from_millis(WAIT_MS_MAX);

/// A running sequencer, the [`Service`] of a transport.
pub struct Sequencer {
    shared: Arc<SequencerState>,
    guard: Arc<StreamGuard>,
    /// Ends the background tasks with the server.
    _tasks: Tasks,
}

/// State shared with background tasks. It has no [`Tasks`], which would keep themselves alive.
struct SequencerState {
    cluster: ClusterId,
    name: ServerName,
    identity: Identity,
    incarnation: Incarnation,
    layout: Vec<Address>,
    ends_max: usize,
    clock: Clock,
    layout_client: LayoutClient,
    counter: Mutex<PositionCounter>,
    journal: Mutex<Journal>,
    placed: Mutex<PlacedBatches>,
    voucher_key: VoucherKey,
    /// Lock order: after `placed`, before `counter`.
    unused: Mutex<UnusedPositions>,
    audit_due: Notify,
    tasks: WeakTasks,
    /// `None` without quotas, which saves the look-up for each token.
    ledger: Option<Mutex<UsageTable>>,
    began: Moment,
    end_lease: Duration,
    /// Term and end of the newest lease.
    leased: Mutex<Option<(Term, Moment)>>,
    /// Set when a lease in use is due for renewal.
    wants_lease: AtomicBool,
    waiting: Mutex<Vec<EndRequest>>,
    arrived: Notify,
    /// Lock order: before `counter` and `waiting`.
    waits: Mutex<MoveWaits>,
    moved: Notify,
    jumps: AtomicUsize,
    metrics: SequencerMetrics,
}

/// A request for the end of the log.
struct EndRequest {
    term: Term,
    query: EndQuery,
    respond: Responder,
}

/// Requests that wait for a move.
#[derive(Default)]
struct MoveWaits {
    by_target: BTreeMap<WaitTarget, Vec<EndRequest>>,
    count: usize,
}

impl Sequencer {
    /// Starts a sequencer: a new incarnation, which issues nothing until a term lists it (H6).
    /// `cluster` comes from its certificate. Must be called inside a runtime.
    pub fn start(host: Host, cluster: ClusterId, config: &SequencerConfig) -> Arc<Self> {
        let identity = Identity::of_name(cluster, &config.name);
        let incarnation = Incarnation(host.random.next());
        let counter = PositionCounter::new(cluster, identity, incarnation, config.streams_max);
        let guard = StreamGuard::new(&host);
        let shared = Arc::new(SequencerState {
            cluster,
            name: config.name.clone(),
            identity,
            incarnation,
            layout: config.layout.clone(),
            ends_max: config.ends_max,
            began: host.clock.now(),
            clock: host.clock,
            ledger: (config.quotas != Quotas::default())
                .then(|| Mutex::new(UsageTable::new(config.quotas))),
            layout_client: LayoutClient {
                net: host.net,
                cluster,
                within: config.confirm,
            },
            counter: Mutex::new(counter),
            journal: Mutex::default(),
            placed: Mutex::default(),
            voucher_key: VoucherKey([host.random.id(), host.random.id()]),
            unused: Mutex::default(),
            audit_due: Notify::new(),
            tasks: host.tasks.downgrade(),
            end_lease: config.end_lease,
            leased: Mutex::default(),
            wants_lease: AtomicBool::new(false),
            waiting: Mutex::default(),
            arrived: Notify::new(),
            waits: Mutex::default(),
            moved: Notify::new(),
            jumps: AtomicUsize::new(0),
            metrics: SequencerMetrics::new(&config.name),
        });

        host.tasks
            .spawn_essential("sequencer rounds", Arc::clone(&shared).run_rounds());
        host.tasks
            .spawn_essential("sequencer marks", Arc::clone(&shared).run_marks());
        host.tasks
            .spawn_essential("sequencer wakeups", Arc::clone(&shared).run_wakeups());
        host.tasks
            .spawn_essential("sequencer audits", Arc::clone(&shared).run_audits());
        tracing::info!(name = %config.name, %identity, %incarnation, "sequencer started");
        Arc::new(Self {
            shared,
            guard,
            _tasks: host.tasks,
        })
    }

    /// Succeeds if positions are issued.
    ///
    /// # Errors
    /// The reason why not, for operators.
    pub fn ready(&self) -> Result<(), String> {
        let counter = self.shared.counter.lock();
        match counter.status() {
            CounterStatus::Serving => Ok(()),
            CounterStatus::Blank => Err("standby: no term has listed this process yet".to_owned()),
            CounterStatus::Sealed => Err(format!(
                "term {} is sealed: this process is a standby now, or a layout change is in progress",
                counter.term()
            )),
        }
    }

    /// Answers the requests that wait for a move, which would delay a graceful shutdown.
    pub fn drain(&self) {
        self.shared.end_waits();
    }
}

impl Service for Sequencer {
    fn serve(&self, caller: &Caller, request: net::NetworkRequest, respond: Responder) {
        self.guard
            .serve(self.shared.clone(), caller, request, respond);
    }
}

impl GuardedServer for SequencerState {
    fn implied_streams(&self, request: &Request) -> Vec<StreamId> {
        match request {
            Request::Sequencer(SequencerRequest::Moves(moves)) => {
                self.counter.lock().subscribed_streams(moves)
            }
            _ => vec![],
        }
    }

    /// Layout servers to ask for the newest layout: those of the newest known layout, else the
    /// configured ones.
    fn layout_servers(&self) -> Vec<Peer> {
        match self.counter.lock().newest() {
            Some(newest) => peers_of(&newest.layout),
            None => self
                .layout
                .iter()
                .map(|address| Peer::at(address.clone(), Some(ServerKind::Layout)))
                .collect(),
        }
    }

    fn serve_permitted(
        self: Arc<Self>,
        caller: &Caller,
        request: net::NetworkRequest,
        respond: Responder,
    ) {
        let head = request.head;
        let here = Some(self.incarnation);
        if let Err(refusal) = admit(caller, &head, self.cluster, self.identity, here) {
            return respond.send(Err(refusal));
        }

        let term = head.term;
        let request = match head.request {
            Request::Sequencer(request) => request,
            Request::Describe => {
                return respond.send(Ok(Reply::Described(self.describe().into())));
            }
            Request::Metrics => {
                let mut metrics = self.metrics.metrics();
                let streams = self.counter.lock().streams() as u64;
                metrics.insert("streams".to_owned(), streams);
                return respond.send(Ok(Reply::Metrics(metrics)));
            }
            Request::Machine(_) => return respond.send(Err(Refusal::wrong_kind("machine"))),
            Request::Unit(_) => return respond.send(Err(Refusal::wrong_kind("log unit"))),
            Request::Layout(_) => return respond.send(Err(Refusal::wrong_kind("layout server"))),
            Request::Traced(_) => return respond.send(Err(Refusal::wrapped())),
        };
        self.serve_request(&caller.name, term, request, respond);
    }
}

impl SequencerState {
    fn serve_request(
        self: &Arc<Self>,
        by: &ServerName,
        term: Term,
        request: SequencerRequest,
        respond: Responder,
    ) {
        let serve_end = |query, timing, respond| {
            self.serve_end(
                EndRequest {
                    term,
                    query,
                    respond,
                },
                timing,
            );
        };
        let reply = match request {
            SequencerRequest::Tokens {
                count,
                streams,
                bytes,
            } => self
                .token(term, count, &streams, bytes, by)
                .map(SequencerReply::Token),
            SequencerRequest::PlacedTokens {
                above,
                stamp,
                streams,
                lengths,
            } => {
                let batch = DescribedBatch {
                    by,
                    stamp,
                    streams: &streams,
                    lengths: &lengths,
                    digests: None,
                };
                self.place(term, &batch, above).map(SequencerReply::Token)
            }
            SequencerRequest::VouchedTokens {
                stamp,
                streams,
                lengths,
                digests,
                above,
            } => {
                let batch = DescribedBatch {
                    by,
                    stamp,
                    streams: &streams,
                    lengths: &lengths,
                    digests: Some(&digests),
                };
                let token = match above {
                    Some(above) => self.place(term, &batch, above),
                    None => self.token_for(term, &batch),
                };
                token.map(SequencerReply::Token)
            }
            SequencerRequest::VoucherKey => Ok(SequencerReply::VoucherKey(self.voucher_key)),
            SequencerRequest::Advance { from, to, streams } => {
                let mut core = self.counter.lock();
                let end = core.advance(term, from, to, &streams);
                self.announce_moves(&core);
                self.metrics.set_state(&core);
                end.map(|end| SequencerReply::Advanced { end })
            }
            SequencerRequest::End { streams } => {
                return serve_end(EndQuery::Tails(streams), AnswerTiming::Confirmed, respond);
            }
            SequencerRequest::Tail { streams } => {
                return serve_end(EndQuery::Tails(streams), AnswerTiming::Immediate, respond);
            }
            SequencerRequest::WaitFor { position } => {
                return serve_end(EndQuery::Position(position), AnswerTiming::OnMove, respond);
            }
            SequencerRequest::Moves(request) => {
                let timing = request.timing;
                return serve_end(EndQuery::Moves(by.clone(), request), timing, respond);
            }
            SequencerRequest::Seal => return self.serve_seal(term, respond),
            SequencerRequest::Bootstrap(page) => return self.serve_bootstrap(term, page, respond),
            SequencerRequest::Issued { position } => {
                let issued = self.journal.lock().look_up(position);
                Ok(SequencerReply::Issued(issued))
            }
            SequencerRequest::Probe => {
                let serving = self.counter.lock().status() == CounterStatus::Serving;
                Ok(SequencerReply::Probed { serving })
            }
        };
        respond.send(reply.map(Reply::Sequencer));
    }

    /// Runs `work` once the layout servers have shown a layout of term `needs` or later, else
    /// refuses.
    fn run_once_decided(
        self: &Arc<Self>,
        asked: Term,
        needs: Term,
        respond: Responder,
        work: impl FnOnce(&Self) -> Result<Reply, Refusal> + Send + 'static,
    ) {
        let shared = Arc::clone(self);
        if shared.jumps.fetch_add(1, Ordering::Relaxed) >= JUMPS_MAX {
            shared.jumps.fetch_sub(1, Ordering::Relaxed);
            return respond.send(Err(Refusal::busy("seals that skip terms")));
        }

        self.tasks.spawn(async move {
            let jump = shared
                .layout_client
                .find_layout(shared.layout_servers(), needs)
                .await;
            shared.jumps.fetch_sub(1, Ordering::Relaxed);
            let current = shared.counter.lock().term();
            respond.send(match jump {
                SkipOutcome::Shown => {
                    shared.counter.lock().note_term(needs);
                    work(&shared)
                }
                SkipOutcome::Denied => Err(Refusal::TermJump { asked, current }),
                SkipOutcome::Unanswered => Err(Refusal::Unconfirmed { term: asked }),
            });
        });
    }

    fn serve_seal(self: &Arc<Self>, term: Term, respond: Responder) {
        let sealed = self.seal(term);
        if let Err(Refusal::TermJump { .. }) = sealed {
            // A proposer of this term needs a decided layout of the previous one.
            let needs = Term(term.0 - 1);
            return self.run_once_decided(term, needs, respond, move |shared| shared.seal(term));
        }
        respond.send(sealed);
    }

    fn serve_bootstrap(self: &Arc<Self>, term: Term, page: Box<BootstrapPage>, respond: Responder) {
        let jumps = self.counter.lock().jumps(term);
        if jumps {
            let work = move |shared: &Self| shared.bootstrap(term, &page);
            return self.run_once_decided(term, term, respond, work);
        }
        respond.send(self.bootstrap(term, &page));
    }

    /// Adds time marks to the journal at intervals; reading the clock for each token would cost too
    /// much. Also ages unfinished bootstraps and subscriptions, and ends waits.
    async fn run_marks(self: Arc<Self>) {
        loop {
            self.counter.lock().tick();
            self.unused.lock().tick();
            self.audit_due.notify_one();
            let next = self.counter.lock().next();
            if let Some(next) = next {
                self.journal.lock().mark(next, self.clock.wall_ms());
            }
            self.clock.sleep(MARK_EVERY).await;
            self.end_waits();
        }
    }

    /// Issues positions and the time of their records.
    fn token(
        &self,
        term: Term,
        count: u32,
        streams: &[StreamId],
        bytes: u64,
        to: &ServerName,
    ) -> Result<Token, Refusal> {
        if let Some(ledger) = &self.ledger {
            // A request of another term is repeated, and must not be charged twice.
            self.counter.lock().check_end(term, streams)?;
            let mut ledger = ledger.lock();
            let now = self.clock.now().since(self.began).as_micros() as u64;
            ledger.charge(to, bytes, streams, now)?;
        }

        let now_ms = self.clock.wall_ms();
        let mut core = self.counter.lock();
        let token = core.issue(term, count, streams, now_ms)?;
        self.announce_moves(&core);
        drop(core);

        let end = token.first.plus(u64::from(token.count));
        self.journal.lock().issued(term, token.first, end, to);
        self.metrics.count_issued(token.first, token.count, to);
        Ok(token)
    }

    fn seal(&self, term: Term) -> Result<Reply, Refusal> {
        let mut core = self.counter.lock();
        let before = core.term();
        let counter = core.seal(term)?;
        self.metrics.set_state(&core);
        drop(core);
        if before != term {
            tracing::info!(name = %self.name, %term, ?counter, "sealed");
            self.end_waits();
        }
        Ok(Reply::Sequencer(SequencerReply::Sealed { counter }))
    }

    fn bootstrap(&self, term: Term, page: &BootstrapPage) -> Result<Reply, Refusal> {
        let mut core = self.counter.lock();
        let before = core.status();
        let serving = core.bootstrap(term, page)?;
        core.not_before(page.latest_record_ms, self.clock.wall_ms());
        if serving && before != CounterStatus::Serving {
            let next = core.next();
            let streams = core.streams();
            tracing::info!(name = %self.name, %term, ?next, streams, "bootstrapped");
        }
        self.metrics.set_state(&core);
        Ok(Reply::Sequencer(SequencerReply::Bootstrapped { serving }))
    }

    fn serve_end(&self, request: EndRequest, timing: AnswerTiming) {
        match timing {
            AnswerTiming::Immediate => self.answer_all([request], None),
            AnswerTiming::OnMove => self.wait_for_move(request),
            AnswerTiming::Confirmed => match self.leased_end(request.term, &request.query) {
                Some(end) => request.respond.send(Ok(Reply::Sequencer(end))),
                None => self.queue_end_request(request),
            },
        }
    }

    fn wait_for_move(&self, request: EndRequest) {
        // Locked until the request is registered, so that a concurrent move wakes it.
        let mut waits = self.waits.lock();
        let target = self.counter.lock().begin_wait(request.term, &request.query);
        match target {
            None => self.answer_all([request], None),
            // Waits join the requests for the end, and must leave room for others there.
            Some(_) if waits.count >= self.ends_max / 2 => {
                let refusal = Refusal::busy("requests that wait for records");
                request.respond.send(Err(refusal));
            }
            Some(target) => {
                waits.count += 1;
                waits.by_target.entry(target).or_default().push(request);
            }
        }
    }

    fn announce_moves(&self, core: &PositionCounter) {
        if core.has_woken() {
            self.moved.notify_one();
        }
    }

    /// Answers the requests whose targets have moved, until the node stops.
    async fn run_wakeups(self: Arc<Self>) {
        loop {
            self.moved.notified().await;
            let mut waits = self.waits.lock();
            let woken = self.counter.lock().take_woken();
            let due = woken.iter().filter_map(|it| waits.by_target.remove(it));
            let due: Vec<_> = due.flatten().collect();
            waits.count -= due.len();
            drop(waits);
            self.answer_all(due, None);
        }
    }

    /// Answers all waits after one confirmation round, which a replaced sequencer fails (SUB-5).
    fn end_waits(&self) {
        let waits = std::mem::take(&mut *self.waits.lock());
        for wait in waits.by_target.into_values().flatten() {
            self.queue_end_request(wait);
        }
    }

    /// The end, if no later term can have begun: a majority of the layout servers has leased `term`
    /// (Q11).
    fn leased_end(&self, term: Term, query: &EndQuery) -> Option<SequencerReply> {
        let (of, until) = (*self.leased.lock())?;
        let end = self.counter.lock().answer(term, query).ok()?;
        // Read after the counter: a process paused between the two returns no stale end.
        let now = self.clock.now();
        if of != term || now >= until {
            return None;
        }
        if until.since(now) < self.end_lease / CLOCK_RATIO / 2
            && !self.wants_lease.swap(true, Ordering::Relaxed)
        {
            self.arrived.notify_one();
        }
        Some(end)
    }

    /// Queues a request for a confirmation round that begins from now on.
    fn queue_end_request(&self, request: EndRequest) {
        if let Err(refusal) = self
            .counter
            .lock()
            .check_query(request.term, &request.query)
        {
            return request.respond.send(Err(refusal));
        }
        let mut waiting = self.waiting.lock();
        if waiting.len() >= self.ends_max {
            drop(waiting);
            let refusal = Refusal::busy("requests for the end of the log");
            return request.respond.send(Err(refusal));
        }
        waiting.push(request);
        drop(waiting);
        self.arrived.notify_one();
    }

    /// Runs confirmation rounds until the node stops.
    async fn run_rounds(self: Arc<Self>) {
        loop {
            self.arrived.notified().await;
            loop {
                // H43: requests that arrive from here on wait for the next round.
                let served = std::mem::take(&mut *self.waiting.lock());
                let is_wanted = self.wants_lease.swap(false, Ordering::Relaxed);
                if served.is_empty() && !is_wanted {
                    break;
                }
                self.run_round(served).await;
                // This round also covers renewals requested meanwhile.
                self.wants_lease.store(false, Ordering::Relaxed);
            }
        }
    }

    async fn run_round(&self, served: Vec<EndRequest>) {
        let layout = self.counter.lock().layout();
        let Some(layout) = layout else {
            return self.answer_all(served, None); // Sealed: the counter refuses each.
        };

        let began = self.clock.now();
        let round = self
            .layout_client
            .confirm(&layout.layout, self.end_lease)
            .await;
        self.metrics.record_round(self.clock.now().since(began));

        let unconfirmed = match round {
            ConfirmOutcome::Confirmed { is_leased } => {
                if is_leased {
                    let until = began.plus(self.end_lease / CLOCK_RATIO);
                    *self.leased.lock() = Some((layout.layout.term, until));
                }
                None
            }
            ConfirmOutcome::Newer(newest) => {
                let term = newest.layout.term;
                tracing::info!(name = %self.name, %term, "a later term is decided; no more positions are issued");
                let mut core = self.counter.lock();
                core.note_decided(&newest);
                self.metrics.set_state(&core);
                None
            }
            ConfirmOutcome::Unconfirmed => Some(layout.layout.term),
        };
        self.answer_all(served, unconfirmed);
    }

    /// Refuses requests of the term `unconfirmed` and lets the counter decide on the others. It
    /// refuses all but those of the term that it serves: the one just confirmed, or a later one,
    /// which no request that waited here names.
    fn answer_all(&self, served: impl IntoIterator<Item = EndRequest>, unconfirmed: Option<Term>) {
        for EndRequest {
            term,
            query,
            respond,
        } in served
        {
            // FLOW-2: a list of moves may be far larger than its request.
            if matches!(query, EndQuery::Moves(..)) && respond.is_congested() {
                respond.send(Err(Refusal::busy("replies that this client has not read")));
                continue;
            }
            let answer = self.counter.lock().answer(term, &query);
            respond.send(match answer {
                Ok(_) if unconfirmed == Some(term) => Err(Refusal::Unconfirmed { term }),
                Ok(end) => Ok(Reply::Sequencer(end)),
                Err(refusal) => Err(refusal),
            });
        }
    }

    fn describe(&self) -> ServerDescription {
        let wasteful_writers = self.unused.lock().wasteful_writers();
        let core = self.counter.lock();
        let state = match core.status() {
            CounterStatus::Blank => ServerState::Blank,
            CounterStatus::Sealed => ServerState::Sealed,
            CounterStatus::Serving => ServerState::Serving,
        };
        ServerDescription {
            term: core.term(),
            blank: core.status() == CounterStatus::Blank,
            end: core.next().unwrap_or_default(),
            state,
            wasteful_writers,
            token_requests: self.metrics.token_requests(),
            ..ServerDescription::new(
                ServerKind::Sequencer,
                self.name.clone(),
                self.identity,
                self.incarnation,
                self.clock.wall_ms(),
            )
        }
    }
}

struct SequencerMetrics {
    tokens: Counter,
    requests: Counter,
    tail: Gauge,
    term: Gauge,
    serving: Gauge,
    streams: Gauge,
    rounds: Histogram,
    totals: TokenTotals,
}

/// Totals for replies, since metrics cannot be read back.
#[derive(Default)]
struct TokenTotals {
    requests: AtomicU64,
    confirms: AtomicU64,
    confirm_us: AtomicU64,
    /// Token requests by the region in the caller's name.
    regions: Mutex<BTreeMap<String, u64>>,
}

impl SequencerMetrics {
    fn new(name: &ServerName) -> Self {
        let sequencer = ServerMetrics::of(name);
        Self {
            tokens: sequencer.counter("milonga_sequencer_tokens_total", "Positions issued."),
            requests: sequencer.counter(
                "milonga_sequencer_token_requests_total",
                "Token requests served.",
            ),
            tail: sequencer.gauge("milonga_sequencer_tail", "The next position to be issued."),
            term: sequencer.term(),
            serving: sequencer.gauge(
                "milonga_sequencer_serving",
                "1 if the sequencer issues positions.",
            ),
            streams: sequencer.gauge(
                "milonga_sequencer_streams",
                "Streams in memory at the last term change.",
            ),
            rounds: sequencer.histogram(
                "milonga_sequencer_confirm_duration_seconds",
                "Duration of confirmation rounds with the layout servers.",
            ),
            totals: TokenTotals::default(),
        }
    }

    /// Totals since the start, and the time that confirmations took.
    fn metrics(&self) -> BTreeMap<String, u64> {
        let TokenTotals {
            requests,
            confirms,
            confirm_us,
            ..
        } = &self.totals;
        let totals = [
            ("runs", requests),
            ("confirms", confirms),
            ("confirm-us", confirm_us),
        ];
        let load =
            |(name, count): (&str, &AtomicU64)| (name.to_owned(), count.load(Ordering::Relaxed));
        BTreeMap::from(totals.map(load))
    }

    fn token_requests(&self) -> TokenRequests {
        TokenRequests {
            total: self.totals.requests.load(Ordering::Relaxed),
            regions: self.totals.regions.lock().clone(),
        }
    }

    #[allow(clippy::cast_precision_loss)]
    fn count_issued(&self, first: Position, count: u32, to: &ServerName) {
        self.tokens.increment(u64::from(count));
        self.requests.increment(1);
        self.totals.requests.fetch_add(1, Ordering::Relaxed);
        if let Some(Place { region, .. }) = to.place() {
            let mut regions = self.totals.regions.lock();
            match regions.get_mut(region) {
                Some(count) => *count += 1,
                None => _ = regions.insert(region.to_owned(), 1),
            }
        }
        self.tail.set(first.plus(u64::from(count)).0 as f64);
    }

    #[allow(clippy::cast_precision_loss)]
    fn set_state(&self, core: &PositionCounter) {
        let serving = core.status() == CounterStatus::Serving;
        self.term.set(core.term().0 as f64);
        self.serving.set(if serving { 1.0 } else { 0.0 });
        self.streams.set(core.streams() as f64);
        if let Some(next) = core.next() {
            self.tail.set(next.0 as f64);
        }
    }

    fn record_round(&self, took: Duration) {
        self.rounds.record(took.as_secs_f64());
        self.totals.confirms.fetch_add(1, Ordering::Relaxed);
        let micros = took.as_micros() as u64;
        self.totals.confirm_us.fetch_add(micros, Ordering::Relaxed);
    }
}

#[cfg(test)]
#[path = "server_tests.rs"]
mod tests;
