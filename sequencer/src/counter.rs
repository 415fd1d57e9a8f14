//! The sequencer's state: its term, the next position, and the last positions of each stream.
//!
//! Pure: no clock, no network, no randomness. `server.rs` asks the layout servers and passes their
//! decisions in. Nothing is stored: a restarted process has no term and issues nothing (H6).
//!
//! - Q3 Positions are issued only between a bootstrap in a term and the end of that term, each at
//!   most once per term.
//! - Q4 The term never falls, and nothing is issued below it. A seal of the current term changes
//!   nothing.
//! - Q9 Issued times never fall, nor below those that an earlier sequencer issued and a unit holds.
//! - Q8 Positions are issued only while every chain has as many units as the settings require.
//! - Q5 A term begins only with a decided layout that lists this incarnation, and with all stream
//!   tails of one driver.
//! - Q10 The end of a mirror advances only from its current position: no record is skipped.
//! - Q11 An end is answered without a round only while a majority of the layout servers leases its
//!   term.
//! - Q6 A skipped term is accepted only once the layout servers have shown a decided layout for it.
//!   So no request can push the counter into a term that is never reached.
//!
//! Sources: CORFU (NSDI '12), "The CORFU Sequencer"; Tango (SOSP '13), "Streaming CORFU".

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use milonga_wire::limits::{
    BACKPOINTERS, BATCH_RECORDS_MAX, STREAM_TAILS_PAGE_MAX, STREAMS_PER_ENTRY_MAX,
    SUBSCRIPTION_CHANGES_MAX,
};
use milonga_wire::{
    Backpointers, BootstrapPage, ClusterId, DecidedLayout, Identity, Incarnation, MovesRequest,
    Position, Refusal, SequencerReply, ServerName, Span, StreamId, StreamLink, StreamTail, Term,
    Token,
};

use crate::streams::StreamTable;
use crate::subscriptions::{SubscriptionTable, WaitTarget};

/// Drivers whose bootstrap pages are kept. Others wait, or all would displace each other.
const DRIVERS_MAX: usize = 4;
/// Calls of [`PositionCounter::tick`] after which a silent driver may be displaced: it may have
/// died.
const SILENT_TICKS: u32 = 2;

/// Pages in one bootstrap.
const PAGES_MAX: u32 = 1 << 20;

/// Records may be this far ahead of the sequencer's clock: a year.
const AHEAD_MS_MAX: u64 = 366 * 86_400_000;

/// State of a counter.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum CounterStatus {
    /// Never sealed, never bootstrapped.
    Blank,
    /// Issues nothing: the term was sealed, or never bootstrapped.
    Sealed,
    /// Issues positions.
    Serving,
}

/// The subject of a request for the end of the log.
pub(crate) enum EndQuery {
    /// The last positions of these streams.
    Tails(Vec<StreamId>),
    /// The moves of a subscription of this client.
    Moves(ServerName, MovesRequest),
    /// Only the end, once this position is issued.
    Position(Position),
}

/// The sequencer's state.
#[derive(Debug)]
pub struct PositionCounter {
    cluster: ClusterId,
    identity: Identity,
    incarnation: Incarnation,
    streams_max: u32,
    /// All lower terms have ended.
    term: Term,
    state: IssueState,
    /// The newest decided layout seen, for clients with an older one.
    newest: Option<Arc<DecidedLayout>>,
    /// Incomplete bootstraps of `term`, oldest first.
    drivers: VecDeque<BootstrapDriver>,
    /// The last time issued by this or an earlier sequencer, in milliseconds since 1970.
    time_ms: u64,
}

#[derive(Debug)]
enum IssueState {
    Blank,
    /// Issues nothing. Holds the next position, if the counter was ever bootstrapped.
    Sealed(Option<Position>),
    Serving(ServingTerm),
}

#[derive(Debug)]
struct ServingTerm {
    next: Position,
    streams: StreamTable,
    subscriptions: Box<SubscriptionTable>,
    decided: Arc<DecidedLayout>,
}

impl ServingTerm {
    /// Checks that every open chain has `min-replicas` units (Q8).
    fn check_replicas(&self) -> Result<(), Refusal> {
        let layout = &self.decided.layout;
        let chains = layout.open_segment().chains.iter();
        let has = chains.map(|chain| chain.units.len()).min().unwrap_or(0) as u16;
        let needed = layout.settings.needed();
        if has < needed {
            return Err(Refusal::TooFewReplicas { has, needed });
        }
        Ok(())
    }
}

#[derive(Debug)]
struct BootstrapDriver {
    id: [u8; 16],
    streams: StreamTable,
    received: BTreeSet<u32>,
    last: Option<u32>,
    /// Ticks since its last page.
    silent_ticks: u32,
}

impl PositionCounter {
    /// A new counter of this incarnation, in no term, for at most `streams_max` streams.
    pub fn new(
        cluster: ClusterId,
        identity: Identity,
        incarnation: Incarnation,
        streams_max: u32,
    ) -> Self {
        Self {
            cluster,
            identity,
            incarnation,
            streams_max,
            term: Term::GENESIS,
            state: IssueState::Blank,
            newest: None,
            drivers: VecDeque::new(),
            time_ms: 0,
        }
    }

    /// Notes that about a second has passed.
    pub fn tick(&mut self) {
        if let IssueState::Serving(serving) = &mut self.state {
            serving.subscriptions.tick();
        }
        for driver in &mut self.drivers {
            driver.silent_ticks = driver.silent_ticks.saturating_add(1);
        }
    }

    /// The time of positions issued while the clock shows `now_ms` (Q9).
    fn time(&mut self, now_ms: u64) -> u64 {
        self.time_ms = self.time_ms.max(now_ms);
        self.time_ms
    }

    /// Raises the issued time to `time_ms`, the time of an existing record. Implausible times are
    /// ignored, since one writer could otherwise stop the time for all.
    pub fn not_before(&mut self, time_ms: u64, now_ms: u64) {
        if time_ms <= now_ms.saturating_add(AHEAD_MS_MAX) {
            self.time_ms = self.time_ms.max(time_ms);
        }
    }

    /// Issues the next `count` positions, each part of all `streams`, while the clock shows
    /// `now_ms`.
    ///
    /// # Errors
    /// [`Refusal::StaleTerm`], [`Refusal::FutureTerm`] or [`Refusal::NotBootstrapped`] if `term` is
    /// not being served; [`Refusal::TooFewReplicas`] (Q8); [`Refusal::TooLarge`] and
    /// [`Refusal::Malformed`] name a limit. Nothing was issued.
    pub fn issue(
        &mut self,
        term: Term,
        count: u32,
        streams: &[StreamId],
        now_ms: u64,
    ) -> Result<Token, Refusal> {
        if count == 0 {
            return Err(Refusal::malformed("a token needs at least 1 position"));
        }
        let count_max = BATCH_RECORDS_MAX as usize;
        Refusal::check_count("positions in a token", count as usize, 0..=count_max)?;
        check_streams(streams)?;

        let serving = self.serving_mut(term)?;
        if serving.decided.layout.settings.is_mirror() {
            return Err(Refusal::Mirror);
        }
        serving.check_replicas()?;

        let first = serving.next;
        let left = u64::MAX - first.0;
        if u64::from(count) > left {
            return Err(Refusal::TooLarge {
                what: format!("positions from {first} on"),
                asked: u64::from(count),
                limit: left,
            });
        }

        serving.next = first.plus(u64::from(count));
        serving.subscriptions.move_end();
        let issued = Span::new(first, serving.next);
        for stream in streams {
            serving.subscriptions.record(*stream, issued);
        }
        let streams = streams
            .iter()
            .map(|stream| StreamLink {
                stream: *stream,
                backpointers: serving.streams.take(*stream, first, count),
            })
            .collect();

        Ok(Token {
            term,
            first,
            count,
            time_ms: self.time(now_ms),
            vouchers: vec![],
            streams,
        })
    }

    /// Moves the end of a mirror from `from` to `to`, and returns it. Changes nothing if the end is
    /// not within `from..to` (Q10). `tails` has the last positions between the two, by stream.
    ///
    /// # Errors
    /// As [`PositionCounter::issue`]; [`Refusal::Malformed`] if the cluster is not a mirror.
    pub fn advance(
        &mut self,
        term: Term,
        from: Position,
        to: Position,
        tails: &[StreamTail],
    ) -> Result<Position, Refusal> {
        let serving = self.serving_mut(term)?;
        if !serving.decided.layout.settings.is_mirror() {
            return Err(Refusal::malformed("this cluster is not a mirror"));
        }
        serving.check_replicas()?;

        if from <= serving.next && serving.next < to {
            let new = serving.next..to;
            for StreamTail { stream, last } in tails {
                // A tail may leave out earlier positions.
                serving.subscriptions.record_gap(*stream, to);
                let Backpointers::Known(last) = last else {
                    continue;
                };
                for position in last.iter().rev().filter(|it| new.contains(it)) {
                    serving.streams.take(*stream, *position, 1);
                }
            }
            serving.next = to;
            serving.subscriptions.move_end();
        }
        Ok(serving.next)
    }

    /// Checks that the end may be requested in `term` now. If so, a confirmation round that begins
    /// from here on lets [`PositionCounter::end`] answer.
    ///
    /// # Errors
    /// As [`PositionCounter::issue`].
    pub fn check_end(&self, term: Term, streams: &[StreamId]) -> Result<(), Refusal> {
        check_streams(streams)?;
        self.serving(term).map(|_| ())
    }

    /// The end of the log and the tails of `streams`. Valid only if a round that began after the
    /// request confirms `term` (H2, H43): the counter is at or above every position issued before
    /// the request, and no majority would have confirmed if a later term had begun by then.
    ///
    /// # Errors
    /// As [`PositionCounter::issue`]: the term may have ended in the meantime.
    pub fn end(&self, term: Term, streams: &[StreamId]) -> Result<SequencerReply, Refusal> {
        let serving = self.serving(term)?;
        let links = streams.iter().map(|stream| StreamLink {
            stream: *stream,
            backpointers: serving.streams.before(*stream),
        });
        Ok(SequencerReply::End {
            end: serving.next,
            term,
            streams: links.collect(),
        })
    }

    /// [`PositionCounter::check_end`] for any query.
    pub(crate) fn check_query(&self, term: Term, query: &EndQuery) -> Result<(), Refusal> {
        match query {
            EndQuery::Tails(streams) => self.check_end(term, streams),
            EndQuery::Position(_) => self.check_end(term, &[]),
            EndQuery::Moves(_, request) => {
                let limits = 0..=SUBSCRIPTION_CHANGES_MAX;
                Refusal::check_count("changes of a subscription", request.changes.len(), limits)?;
                if request.since > self.serving(term)?.next {
                    return Err(Refusal::malformed("a subscription is ahead of the log"));
                }
                Ok(())
            }
        }
    }

    /// [`PositionCounter::end`] for any query.
    pub(crate) fn answer(
        &mut self,
        term: Term,
        query: &EndQuery,
    ) -> Result<SequencerReply, Refusal> {
        self.check_query(term, query)?;
        match query {
            EndQuery::Tails(streams) => self.end(term, streams),
            EndQuery::Position(_) => self.end(term, &[]),
            EndQuery::Moves(by, request) => {
                let ServingTerm {
                    subscriptions,
                    streams,
                    next,
                    ..
                } = self.serving_mut(term)?;
                Ok(subscriptions.answer(by, request, streams, *next))
            }
        }
    }

    /// Begins a wait, whose target [`PositionCounter::take_woken`] returns after its next move.
    /// `None` if `query` needs an answer now.
    pub(crate) fn begin_wait(&mut self, term: Term, query: &EndQuery) -> Option<WaitTarget> {
        self.check_query(term, query).ok()?;
        let serving = self.serving_mut(term).ok()?;
        match query {
            EndQuery::Position(position) if *position >= serving.next => {
                serving.subscriptions.await_log();
                Some(WaitTarget::Log)
            }
            EndQuery::Moves(by, request) => {
                let may_wait = serving.subscriptions.await_streams(by, request);
                may_wait.then_some(WaitTarget::Streams(request.id))
            }
            EndQuery::Position(_) | EndQuery::Tails(_) => None,
        }
    }

    /// The streams that a subscription has, and that `request` does not remove.
    pub(crate) fn subscribed_streams(&self, request: &MovesRequest) -> Vec<StreamId> {
        self.serving(self.term).map_or(vec![], |serving| {
            serving.subscriptions.kept_streams(request)
        })
    }

    /// True if an awaited target has moved.
    pub(crate) fn has_woken(&self) -> bool {
        matches!(&self.state, IssueState::Serving(serving) if serving.subscriptions.has_woken())
    }

    /// The awaited targets that have moved since the last call.
    pub(crate) fn take_woken(&mut self) -> Vec<WaitTarget> {
        match &mut self.state {
            IssueState::Serving(serving) => serving.subscriptions.take_woken(),
            IssueState::Blank | IssueState::Sealed(_) => vec![],
        }
    }

    /// Ends every term below `term` and returns the next position. Idempotent, since the reply may
    /// be lost: a seal of the term being served does not stop it (Q4).
    ///
    /// # Errors
    /// [`Refusal::StaleTerm`] if a later term was sealed or begun. [`Refusal::TermJump`] (Q6):
    /// fetch the newest decided layout from the layout servers, pass it to
    /// [`PositionCounter::note_decided`], and seal again.
    pub fn seal(&mut self, term: Term) -> Result<Option<Position>, Refusal> {
        if term < self.term {
            return Err(self.not_serving(term));
        }
        self.check_jump(term)?;
        self.raise(term);
        Ok(self.next())
    }

    /// Accepts one page of stream tails for `term`; the first page ends all lower terms. Returns
    /// true once positions are issued in that term. Idempotent: repeated pages and later drivers
    /// change nothing.
    ///
    /// # Errors
    /// [`Refusal::StaleTerm`], [`Refusal::WrongServer`] or [`Refusal::WrongIncarnation`] if the
    /// layout does not list this incarnation, or is old; [`Refusal::TermJump`] as
    /// [`PositionCounter::seal`]; [`Refusal::Malformed`] for a page that contradicts itself, its
    /// layout or the driver's other pages: start again with another driver id.
    pub fn bootstrap(&mut self, term: Term, page: &BootstrapPage) -> Result<bool, Refusal> {
        self.check_layout(term, &page.decided)?;
        if term < self.term {
            return Err(self.not_serving(term));
        }
        self.check_jump(term)?;
        self.check_follows(&page.decided)?;
        if term == self.term && matches!(self.state, IssueState::Serving(_)) {
            return Ok(true); // Another driver, or an earlier page, completed the bootstrap.
        }

        let start = page.decided.layout.open_segment().start;
        check_tails(page, start)?;

        self.note_decided(&page.decided);
        self.raise(term);
        self.take_page(page)?;
        Ok(self.begin_if_complete(page.driver, start))
    }

    /// Records a decided layout from a layout server, which ends all lower terms.
    pub fn note_decided(&mut self, decided: &DecidedLayout) {
        let term = decided.layout.term;
        if self
            .newest
            .as_ref()
            .is_none_or(|newest| newest.layout.term < term)
        {
            self.newest = Some(Arc::new(decided.clone()));
        }
        self.note_term(term);
    }

    /// Ends all terms below `term`, which a layout server knows as decided. Its layout may be of
    /// another history, and is not kept.
    pub fn note_term(&mut self, term: Term) {
        if term > self.term {
            self.raise(term);
        }
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.term
    }

    /// The current state.
    pub fn status(&self) -> CounterStatus {
        match self.state {
            IssueState::Blank => CounterStatus::Blank,
            IssueState::Sealed(_) => CounterStatus::Sealed,
            IssueState::Serving(_) => CounterStatus::Serving,
        }
    }

    /// The next position; `None` before the first bootstrap.
    pub fn next(&self) -> Option<Position> {
        match &self.state {
            IssueState::Blank => None,
            IssueState::Sealed(next) => *next,
            IssueState::Serving(serving) => Some(serving.next),
        }
    }

    /// The layout of the term being served.
    pub fn layout(&self) -> Option<Arc<DecidedLayout>> {
        match &self.state {
            IssueState::Serving(serving) => Some(Arc::clone(&serving.decided)),
            IssueState::Blank | IssueState::Sealed(_) => None,
        }
    }

    /// The layout of `term`, or the reason why that is not being served.
    pub(crate) fn layout_in(&self, term: Term) -> Result<Arc<DecidedLayout>, Refusal> {
        Ok(Arc::clone(&self.serving(term)?.decided))
    }

    /// The newest decided layout seen.
    pub fn newest(&self) -> Option<Arc<DecidedLayout>> {
        self.newest.clone()
    }

    /// Number of streams in memory.
    pub fn streams(&self) -> usize {
        match &self.state {
            IssueState::Serving(serving) => serving.streams.len(),
            IssueState::Blank | IssueState::Sealed(_) => 0,
        }
    }

    fn serving(&self, term: Term) -> Result<&ServingTerm, Refusal> {
        match &self.state {
            IssueState::Serving(serving) if self.term == term => Ok(serving),
            IssueState::Serving(_) | IssueState::Sealed(_) | IssueState::Blank => {
                Err(self.not_serving(term))
            }
        }
    }

    fn serving_mut(&mut self, term: Term) -> Result<&mut ServingTerm, Refusal> {
        if self.term != term || !matches!(self.state, IssueState::Serving(_)) {
            return Err(self.not_serving(term));
        }
        match &mut self.state {
            IssueState::Serving(serving) => Ok(serving),
            IssueState::Sealed(_) | IssueState::Blank => unreachable!("its state was just seen"),
        }
    }

    #[cold]
    fn not_serving(&self, asked: Term) -> Refusal {
        let current = self.term;
        let newest = || {
            self.newest
                .as_ref()
                .filter(|newest| newest.layout.term > asked)
                .map(|newest| Box::new(DecidedLayout::clone(newest)))
        };
        match asked.cmp(&current) {
            std::cmp::Ordering::Less => Refusal::StaleTerm {
                asked,
                current,
                newest: newest(),
            },
            std::cmp::Ordering::Equal => Refusal::NotBootstrapped { term: current },
            std::cmp::Ordering::Greater => Refusal::FutureTerm { asked, current },
        }
    }

    /// True if `term` skips terms, so that the layout servers must show a layout first (Q6).
    pub fn jumps(&self, term: Term) -> bool {
        term > self.term.next()
    }

    fn check_jump(&self, term: Term) -> Result<(), Refusal> {
        if self.jumps(term) {
            return Err(Refusal::TermJump {
                asked: term,
                current: self.term,
            });
        }
        Ok(())
    }

    /// Checks that the layout is of `term`, and lists this incarnation as its sequencer (Q5).
    fn check_layout(&self, term: Term, decided: &DecidedLayout) -> Result<(), Refusal> {
        let layout = &decided.layout;
        Refusal::check_layout(layout, self.cluster, term)?;
        if layout.sequencer.identity != self.identity {
            return Err(Refusal::WrongServer {
                asked: layout.sequencer.identity,
                here: self.identity,
            });
        }
        if layout.sequencer.incarnation != self.incarnation {
            return Err(Refusal::WrongIncarnation {
                asked: layout.sequencer.incarnation,
                here: self.incarnation,
            });
        }
        Ok(())
    }

    /// Checks of a decision that need only the newest known layout.
    fn check_follows(&self, decided: &DecidedLayout) -> Result<(), Refusal> {
        let Some(newest) = &self.newest else {
            return Ok(());
        };
        if decided.layout.term == newest.layout.term && decided.layout != newest.layout {
            return Err(Refusal::malformed(format!(
                "term {} has another decided layout",
                newest.layout.term
            )));
        }
        if decided.layout.term == newest.layout.term.next() {
            decided.check(&newest.layout)?;
        }
        Ok(())
    }

    /// Ends all terms below `term`.
    fn raise(&mut self, term: Term) {
        debug_assert!(term >= self.term, "Q4");
        if term > self.term || matches!(self.state, IssueState::Blank) {
            self.state = IssueState::Sealed(self.next());
            self.term = term;
            self.drivers.clear();
        }
    }

    /// Adds a page to the earlier ones of its driver.
    fn take_page(&mut self, page: &BootstrapPage) -> Result<(), Refusal> {
        let known = self
            .drivers
            .iter()
            .position(|driver| driver.id == page.driver);
        let driver = known.and_then(|index| self.drivers.remove(index));
        if self.drivers.len() == DRIVERS_MAX {
            if self.drivers[0].silent_ticks < SILENT_TICKS {
                return Err(Refusal::busy("clients that bootstrap it"));
            }
            self.drivers.pop_front();
        }

        let mut driver = driver.unwrap_or_else(|| BootstrapDriver {
            id: page.driver,
            streams: StreamTable::new(self.streams_max, true),
            received: BTreeSet::new(),
            last: None,
            silent_ticks: 0,
        });
        // A refused page drops its driver, since half of it may have been applied.
        driver.take(page)?;
        driver.silent_ticks = 0;
        self.drivers.push_back(driver);
        Ok(())
    }

    /// Starts issuing positions if all pages of `driver` are here.
    fn begin_if_complete(&mut self, driver: [u8; 16], start: Position) -> bool {
        let complete = |it: &BootstrapDriver| it.id == driver && it.is_complete();
        let Some(index) = self.drivers.iter().position(complete) else {
            return false;
        };
        let Some(decided) = self.newest.clone() else {
            return false;
        };
        debug_assert_eq!(decided.layout.term, self.term, "Q5");

        if let Some(driver) = self.drivers.remove(index) {
            self.state = IssueState::Serving(ServingTerm {
                next: start,
                streams: driver.streams,
                subscriptions: Box::default(),
                decided,
            });
            self.drivers.clear();
        }
        true
    }
}

impl BootstrapDriver {
    fn take(&mut self, page: &BootstrapPage) -> Result<(), Refusal> {
        let beyond_last = self.last.is_some_and(|last| page.page > last);
        let last_moves = page.last && self.last.is_some_and(|last| page.page != last);
        let behind = page.last
            && self
                .received
                .last()
                .is_some_and(|highest| *highest > page.page);
        if beyond_last || last_moves || behind || page.page >= PAGES_MAX {
            return Err(Refusal::malformed(
                "this bootstrap page contradicts earlier ones; start again with another driver id",
            ));
        }

        if page.last {
            self.last = Some(page.page);
        }
        if !self.received.insert(page.page) {
            return Ok(());
        }

        if !page.complete {
            self.streams.forget_completeness();
        }
        for tail in &page.tails {
            if !self.streams.restore(tail) {
                return Err(Refusal::malformed(format!(
                    "stream {} has two tails in one bootstrap",
                    tail.stream
                )));
            }
        }
        Ok(())
    }

    fn is_complete(&self) -> bool {
        self.last
            .is_some_and(|last| self.received.len() as u64 == u64::from(last) + 1)
    }
}

/// Rejects duplicate streams, and more than an entry may have.
fn check_streams(streams: &[StreamId]) -> Result<(), Refusal> {
    let count = streams.len();
    Refusal::check_count("streams of a request", count, 0..=STREAMS_PER_ENTRY_MAX)?;
    for (index, stream) in streams.iter().enumerate() {
        if streams[..index].contains(stream) {
            return Err(Refusal::malformed("a request names a stream twice"));
        }
    }
    Ok(())
}

/// Tails must descend from below the new open segment: all sealed entries lie below it.
fn check_tails(page: &BootstrapPage, start: Position) -> Result<(), Refusal> {
    let page_max = STREAM_TAILS_PAGE_MAX as usize;
    Refusal::check_count("stream tails in a page", page.tails.len(), 0..=page_max)?;
    let fits = |last: &Backpointers| match last {
        Backpointers::Unknown => true,
        Backpointers::Known(positions) => {
            positions.len() <= BACKPOINTERS
                && positions.windows(2).all(|pair| pair[0] > pair[1])
                && positions.first().is_none_or(|newest| *newest < start)
        }
    };
    match page.tails.iter().find(|tail| !fits(&tail.last)) {
        None => Ok(()),
        Some(tail) => Err(Refusal::malformed(format!(
            "the tail of stream {} must descend from below {start}",
            tail.stream
        ))),
    }
}

#[cfg(test)]
#[path = "counter_tests.rs"]
pub(crate) mod tests;
