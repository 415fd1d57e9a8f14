//! Verifies a running cluster. Every unit is read by position, in windows, several at a time.
//!
//! ```text
//! confirmed end ─▶ windows from the trim point on: read every unit ─▶ compare
//!               ─▶ read possible writes in flight again ─▶ compare stream indexes
//! ```
//! Records written meanwhile lie above the end. If the layout changes, units are read again under
//! the newer one. Payloads are dropped once their checksum is known.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use futures_util::stream::{StreamExt, iter};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::{READ_ANSWERS_MAX, SPANS_MAX, STREAM_TAILS_PAGE_MAX};
use milonga_wire::{
    Chain, Identity, Layout, Position, ServerEntry, ServerKind, Span, StreamId, StreamLink,
    UnitReply, UnitRequest,
};

use super::compare::{ChainAnswer, UnitAnswer, VerificationResult, judge};
use super::streams::{PositionSum, StreamTrails};
use crate::chain::key::by_chain;
use crate::chain::{ChainClient, UnitContent, advance, spans};
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::Log;
use crate::trim::streams::reachable_trims;
use crate::trim::table::TrimTable;

/// Positions in a window.
const WINDOW_POSITIONS: u64 = 4_096;
/// Windows in flight.
const WINDOWS: usize = 4;
/// Payload bytes that one call returns.
const READ_BYTES: u32 = 1 << 20;
/// Attempts to read a window, and the pause between them.
const ATTEMPTS: u32 = 5;
const ATTEMPT_PAUSE: Duration = Duration::from_millis(200);
/// Repeated reads of positions with a possible write in flight.
const RECHECKS: u32 = 3;
/// Spans that wait for a repeated read; more are read at once.
const RECHECK_SPANS_MAX: usize = 1_024;
/// Streams with a wrong index sum that are checked position by position.
const DOUBTED_MAX: usize = 64;
/// Stream queries in flight.
const QUERIES: usize = 64;

/// Options of a verification.
#[derive(Clone, Debug, Default)]
pub struct VerifyOptions {
    /// Limit of the record bytes read per second, from all units together. `None` is unlimited.
    pub bytes_per_second: Option<u64>,
}

/// A callback that gets the number of positions done, and their total.
pub type ProgressCallback<'a> = &'a (dyn Fn(u64, u64) + Send + Sync);

/// Verifies all positions below the current end. A reader's certificate is enough, but
/// of the records that are withheld from it, only the heads are compared.
///
/// # Errors
/// [`Unavailable`] if there is no layout or no end. Units that do not answer are findings.
pub fn verify<'a>(
    log: &'a Log,
    options: &'a VerifyOptions,
    progress: ProgressCallback<'a>,
) -> BoxFuture<'a, Result<VerificationResult, Unavailable>> {
    Box::pin(async move {
        let log = &log.with_outdated_reads();
        log.newest_layout().await?;
        let verification = OnlineVerification {
            log: log.clone(),
            options: options.clone(),
            silent: Mutex::default(),
            numbers: Mutex::default(),
        };

        let mut findings = VerificationResult::default();
        let all = verification.read_untrimmed(&mut findings).await?;
        let mut trails =
            StreamTrails::new(verification.read_stream_trims().await?, BTreeSet::new());
        let mut again = verification
            .scan(all, &mut trails, &mut findings, progress)
            .await?;
        verification.recheck(&mut again, &mut findings).await?;

        findings.streams = trails.len() as u64;
        verification
            .check_indexes(all, &trails, &mut findings)
            .await?;
        findings.unreachable = std::mem::take(&mut verification.silent.lock());
        Ok(findings)
    })
}

struct OnlineVerification {
    log: Log,
    options: VerifyOptions,
    /// Units that do not answer, with the reason.
    silent: Mutex<BTreeMap<String, String>>,
    /// A short number for each unit.
    numbers: Mutex<BTreeMap<Identity, u16>>,
}

/// The answers of one chain for some spans.
struct ChainAnswers {
    chain: Chain,
    units: Vec<ServerEntry>,
    answers: Vec<VecDeque<(Span, UnitAnswer)>>,
    links: BTreeMap<Position, Vec<StreamLink>>,
}

/// The answers of all units for one window.
struct WindowAnswers {
    /// The spans of the window in order, each with the index of its chain in `chains`.
    slices: Vec<(Span, usize)>,
    chains: Vec<ChainAnswers>,
    bytes: u64,
}

/// The answer of one unit for some spans.
#[derive(Default)]
struct UnitAnswers {
    answers: VecDeque<(Span, UnitAnswer)>,
    links: BTreeMap<Position, Vec<StreamLink>>,
    bytes: u64,
}

/// All answers for one position.
struct PositionAnswers<'a> {
    position: Position,
    /// The number of positions behind it at which all units have tombstones, as they have here.
    repeats: u64,
    units: &'a [ServerEntry],
    chain: &'a Chain,
    answers: &'a [UnitAnswer],
    links: Option<&'a Vec<StreamLink>>,
}

impl OnlineVerification {
    /// The positions from the highest trim point of any unit to the end of the log.
    async fn read_untrimmed(&self, findings: &mut VerificationResult) -> Result<Span, Unavailable> {
        let decided = self.log.layout().await?;
        let units = &decided.layout.units;
        let calls = &self.log.calls;
        let described = units.iter().map(|unit| async move {
            let found = calls.describe_listed(unit, ServerKind::LogUnit).await?;
            Some((unit.name.as_str(), found.trimmed))
        });
        let trims: Vec<_> = join_all(described).await.into_iter().flatten().collect();

        // Read last, since a concurrent trim may pass an earlier end.
        let end = self.log.end().await?.counter;
        findings.trims(&trims, end);
        let highest = trims.iter().map(|(_, trimmed)| *trimmed).max();
        Ok(Span::new(highest.unwrap_or_default().min(end), end))
    }

    async fn read_stream_trims(&self) -> Result<TrimTable, Unavailable> {
        let newest = self.log.newest_layout().await?;
        Ok(reachable_trims(&self.log, &newest.layout).await)
    }

    /// Reads and compares `all`. Returns the spans that must be read again.
    async fn scan(
        &self,
        all: Span,
        trails: &mut StreamTrails,
        findings: &mut VerificationResult,
        progress: ProgressCallback<'_>,
    ) -> Result<Vec<Span>, Unavailable> {
        let clock = &self.log.host().clock;
        let began = clock.now();
        let mut bytes = 0_u64;
        let mut again = vec![];

        let mut reads = iter(spans::cut(all, WINDOW_POSITIONS))
            .map(|window| async move { (window, self.read_window(window).await) })
            .buffered(WINDOWS);
        while let Some((window, answers)) = reads.next().await {
            let answers = answers?;
            bytes += answers.bytes;
            self.compare_window(answers, trails, findings, &mut again);
            progress(window.end.since(all.start), all.len());

            if let Some(rate) = self.options.bytes_per_second {
                let due = Duration::from_micros(bytes.saturating_mul(1_000_000) / rate.max(1));
                let took = clock.now().since(began);
                clock.sleep(due.saturating_sub(took)).await;
            }
            if again.len() > RECHECK_SPANS_MAX {
                self.recheck(&mut again, findings).await?;
            }
        }
        Ok(again)
    }

    fn compare_window(
        &self,
        window: WindowAnswers,
        trails: &mut StreamTrails,
        findings: &mut VerificationResult,
        again: &mut Vec<Span>,
    ) {
        window.each(|shown| {
            let held = shown.judge(trails.trims());
            if let Some(links) = shown.links {
                let has = |answer: &UnitAnswer| matches!(answer, UnitAnswer::Data(_));
                let units: Vec<u16> = shown
                    .units
                    .iter()
                    .zip(shown.answers)
                    .filter(|(_, answer)| has(answer))
                    .map(|(unit, _)| self.number(unit))
                    .collect();
                trails.note(shown.position, links, units.iter().copied(), findings);
            }
            if held.may_change() {
                spans::push(again, Span::one(shown.position));
            } else {
                shown.note(held, findings);
            }
        });
    }

    /// Reads differences again after a moment, since a write may have been in flight. Those that
    /// persist are findings.
    async fn recheck(
        &self,
        again: &mut Vec<Span>,
        findings: &mut VerificationResult,
    ) -> Result<(), Unavailable> {
        let mut rest = std::mem::take(again);
        for number in 1..=RECHECKS {
            if rest.is_empty() {
                return Ok(());
            }

            let pause = self.log.options.hole_wait_max;
            self.log.host().clock.sleep(pause).await;
            // A trim may have reached some units since the last read.
            let trims = self.read_stream_trims().await?;

            let mut still = vec![];
            let windows = rest
                .iter()
                .flat_map(|span| spans::cut(*span, WINDOW_POSITIONS));
            for window in windows {
                self.read_window(window).await?.each(|shown| {
                    let held = shown.judge(&trims);
                    if held.may_change() && number < RECHECKS {
                        spans::push(&mut still, Span::one(shown.position));
                    } else {
                        shown.note(held, findings);
                    }
                });
            }
            rest = still;
        }
        Ok(())
    }

    /// Reads `window` from every unit of every chain, under the newest layout.
    async fn read_window(&self, window: Span) -> Result<WindowAnswers, Unavailable> {
        for number in 1.. {
            let decided = self.log.layout().await?;
            let layout = &decided.layout;
            match self
                .try_read_window(layout, window, number >= ATTEMPTS)
                .await
            {
                Ok(answers) => return Ok(answers),
                Err(failure) => tracing::debug!(%failure, %window, "reading the window again"),
            }

            // A newer layout may list other units. Without an answer, the known one is used again.
            let _ = self.log.shared.layouts.read().await;
            let newest = self.log.layout().await?;
            if newest.layout.term == layout.term {
                self.log.host().clock.sleep(ATTEMPT_PAUSE * number).await;
            }
        }
        unreachable!("the last attempt skips units that do not answer")
    }

    async fn try_read_window(
        &self,
        layout: &Layout,
        window: Span,
        is_last: bool,
    ) -> Result<WindowAnswers, Interruption> {
        let groups = by_chain(layout, &[window]);
        let reads = groups
            .values()
            .map(|(chain, spans)| self.read_chain(layout, chain, spans, is_last));

        let mut chains = vec![];
        let mut bytes = 0;
        for part in join_all(reads).await {
            let (part, read) = part?;
            chains.push(part);
            bytes += read;
        }

        let mut slices: Vec<(Span, usize)> = groups
            .values()
            .enumerate()
            .flat_map(|(number, (_, spans))| spans.iter().map(move |span| (*span, number)))
            .collect();
        slices.sort_unstable();
        Ok(WindowAnswers {
            slices,
            chains,
            bytes,
        })
    }

    async fn read_chain(
        &self,
        layout: &Layout,
        chain: &Chain,
        spans: &[Span],
        is_last: bool,
    ) -> Result<(ChainAnswers, u64), Interruption> {
        let chain = self.log.chain(layout, chain);
        let units: Vec<ServerEntry> = chain.units().cloned().collect();
        let reads = units.iter().map(|unit| async move {
            if self.is_silent(unit) {
                return Ok(no_answers(spans));
            }
            match read(&chain, unit, spans).await {
                Err(error) if is_last => {
                    self.note_silent(unit, &error);
                    Ok(no_answers(spans))
                }
                reply => reply,
            }
        });

        let mut part = ChainAnswers {
            chain: chain.chain.clone(),
            answers: vec![],
            links: BTreeMap::new(),
            units: vec![],
        };
        let mut bytes = 0;
        for reply in join_all(reads).await {
            let reply = reply?;
            bytes += reply.bytes;
            part.answers.push(reply.answers);
            for (position, links) in reply.links {
                part.links.entry(position).or_insert(links);
            }
        }
        part.units = units;
        Ok((part, bytes))
    }

    fn is_silent(&self, unit: &ServerEntry) -> bool {
        let silent = self.silent.lock();
        silent.contains_key(unit.name.as_str())
    }

    fn note_silent(&self, unit: &ServerEntry, why: &impl ToString) {
        let mut silent = self.silent.lock();
        let name = unit.name.to_string();
        silent.entry(name).or_insert_with(|| why.to_string());
    }

    fn number(&self, unit: &ServerEntry) -> u16 {
        let mut numbers = self.numbers.lock();
        let next = numbers.len() as u16;
        *numbers.entry(unit.identity).or_insert(next)
    }

    /// Compares every unit's stream indexes with the records read from that unit.
    async fn check_indexes(
        &self,
        all: Span,
        trails: &StreamTrails,
        findings: &mut VerificationResult,
    ) -> Result<(), Unavailable> {
        let decided = self.log.layout().await?;
        let units: Vec<ServerEntry> = decided.layout.units.clone();
        let mut doubted = BTreeSet::new();
        for unit in units.iter().filter(|unit| !self.is_silent(unit)) {
            let mut streams: BTreeSet<StreamId> = trails.streams().collect();
            streams.extend(self.list_streams(unit).await);
            let questions = iter(streams).map(|stream| async move {
                let mut sum = PositionSum::default();
                let is_whole = self
                    .visit_positions(unit, stream, all, trails.trims(), |at| sum.add(at))
                    .await;
                (stream, is_whole.then_some(sum))
            });
            let mut answers = questions.buffered(QUERIES);
            while let Some((stream, sum)) = answers.next().await {
                let expected = trails.sum(stream, self.number(unit));
                if sum.is_some_and(|sum| sum != expected) && doubted.len() < DOUBTED_MAX {
                    doubted.insert(stream);
                }
            }
        }

        if doubted.is_empty() || trails.is_partial() {
            return Ok(());
        }
        self.check_streams(all, &units, doubted, findings).await
    }

    /// Checks streams with a wrong index sum position by position. Entries may have reached a unit
    /// after it was read, and trims may have removed some. So the index is read before and after a
    /// scan: the scan must find what the first one lists, and the second one must list what the
    /// scan found.
    async fn check_streams(
        &self,
        all: Span,
        units: &[ServerEntry],
        doubted: BTreeSet<StreamId>,
        findings: &mut VerificationResult,
    ) -> Result<(), Unavailable> {
        let trims = self.read_stream_trims().await?;
        let before = self.list_positions(all, &trims, units, &doubted).await;
        let mut trails = StreamTrails::new(trims.clone(), doubted.clone());
        let mut aside = VerificationResult::default();
        self.scan(all, &mut trails, &mut aside, &|_, _| {}).await?;
        let after = self.list_positions(all, &trims, units, &doubted).await;
        let trimmed = self.read_untrimmed(&mut aside).await?.start.max(all.start);

        for unit in units.iter().filter(|unit| !self.is_silent(unit)) {
            for stream in &doubted {
                let key = (unit.identity, *stream);
                let (Some(before), Some(after)) = (before.get(&key), after.get(&key)) else {
                    continue;
                };
                let found = trails.exact(*stream, self.number(unit));
                // The scan does not contain damaged records.
                let is_damaged = |at: &Position| findings.is_damaged(unit.name.as_str(), *at);
                let name = unit.name.to_string();

                let excess = before
                    .difference(&found)
                    .filter(|at| **at >= trimmed)
                    .find(|at| !is_damaged(at))
                    .map(|at| {
                        let what =
                            format!("lists {at} for stream {stream}, which has no record there");
                        (*at, what)
                    });
                let lack = found
                    .difference(after)
                    .find(|at| **at >= trimmed)
                    .map(|at| (*at, format!("omits {at} of stream {stream}")));

                for (at, what) in [excess, lack].into_iter().flatten() {
                    let text = format!("the index of {name} {what}");
                    findings.violate("index", at, name.clone(), text);
                }
            }
        }
        Ok(())
    }

    async fn list_positions(
        &self,
        all: Span,
        trims: &TrimTable,
        units: &[ServerEntry],
        streams: &BTreeSet<StreamId>,
    ) -> BTreeMap<(Identity, StreamId), BTreeSet<Position>> {
        let mut lists = BTreeMap::new();
        for unit in units {
            for stream in streams {
                let mut list = BTreeSet::new();
                let visited = self.visit_positions(unit, *stream, all, trims, |at| {
                    list.insert(at);
                });
                if visited.await {
                    lists.insert((unit.identity, *stream), list);
                }
            }
        }
        lists
    }

    /// All streams that `unit` knows.
    async fn list_streams(&self, unit: &ServerEntry) -> Vec<StreamId> {
        let mut streams = vec![];
        let mut after = None;
        loop {
            let request = UnitRequest::StreamTails {
                after,
                count_max: STREAM_TAILS_PAGE_MAX,
            };
            let Ok(UnitReply::StreamTails { tails, more }) = self.ask(unit, request).await else {
                return streams;
            };
            let last = tails.last().map(|(stream, _)| *stream);
            streams.extend(tails.into_iter().map(|(stream, _)| stream));
            if !more || last <= after {
                return streams;
            }
            after = last;
        }
    }

    /// Visits the positions of `stream` in the index of `unit`, where the unit is listed for them:
    /// elsewhere its chain may have decided otherwise without it. Returns true if the answer is
    /// complete from the trim point in `trims` on, which a later trim prevents.
    async fn visit_positions(
        &self,
        unit: &ServerEntry,
        stream: StreamId,
        all: Span,
        trims: &TrimTable,
        mut each: impl FnMut(Position),
    ) -> bool {
        let Some(known) = self.log.shared.layouts.known() else {
            return false;
        };

        let is_listed = |at: &Position| known.layout.chain_of(*at).0.units.contains(&unit.identity);
        let kept_from = all.start.max(trims.point_of(stream));
        let mut from = Some(kept_from.min(all.end));
        while let Some(start) = from {
            let request = UnitRequest::StreamPositions {
                stream,
                span: Span::new(start, all.end),
                count_max: READ_ANSWERS_MAX as u32,
            };
            match self.ask(unit, request).await {
                Ok(UnitReply::StreamPositions {
                    positions,
                    next,
                    trimmed,
                }) if trimmed <= kept_from && next.is_none_or(|next| next > start) => {
                    positions.into_iter().filter(is_listed).for_each(&mut each);
                    from = next;
                }
                _ => return false,
            }
        }
        true
    }

    /// Asks `unit` in the newest term, and once more if that term has ended.
    async fn ask(
        &self,
        unit: &ServerEntry,
        request: UnitRequest,
    ) -> Result<UnitReply, ServerFailure> {
        let calls = &self.log.calls;
        let silent = || unexpected(&unit.name);
        for _ in 0..2 {
            let known = self.log.shared.layouts.known().ok_or_else(silent)?;
            let layout = &known.layout;
            let Some(unit) = layout.unit(unit.identity) else {
                break;
            };
            let asked = calls.unit(unit, layout.term, request.clone());
            match asked.await {
                Ok(reply) => return Ok(reply),
                Err(failure) => tracing::debug!(%failure, "asking again"),
            }
            let _ = self.log.shared.layouts.read().await;
        }
        Err(silent())
    }
}

impl WindowAnswers {
    /// Visits every position of the window, in order.
    fn each(mut self, mut each: impl FnMut(&PositionAnswers<'_>)) {
        let mut answers = vec![];
        for (slice, number) in &self.slices {
            let part = &mut self.chains[*number];
            let mut position = slice.start;
            while position < slice.end {
                let mut next = slice.end;
                answers.clear();
                for runs in &mut part.answers {
                    while runs.front().is_some_and(|(run, _)| run.end <= position) {
                        runs.pop_front();
                    }
                    let run = runs.front().filter(|(run, _)| run.contains(position));
                    next = match run {
                        Some((run, UnitAnswer::Collected)) => next.min(run.end),
                        Some(_) | None => position.next(),
                    };
                    answers.push(run.map_or(UnitAnswer::Silent, |(_, answer)| *answer));
                }

                each(&PositionAnswers {
                    position,
                    repeats: next.since(position) - 1,
                    units: &part.units,
                    chain: &part.chain,
                    answers: &answers,
                    links: part.links.get(&position),
                });
                position = next;
            }
        }
    }
}

impl PositionAnswers<'_> {
    fn judge(&self, trims: &TrimTable) -> ChainAnswer {
        let links = self.links.map_or(&[][..], Vec::as_slice);
        judge(self.answers, Some(self.chain)).under(trims, self.position, links)
    }

    fn note(&self, held: ChainAnswer, findings: &mut VerificationResult) {
        let units: Vec<&str> = self.units.iter().map(|unit| unit.name.as_str()).collect();
        findings.note(self.position, &units, self.answers, held);
        findings.checked += self.repeats;
    }
}

/// Reads `spans` from `unit`, and keeps the kind and checksums of each entry.
async fn read(
    chain: &ChainClient<'_>,
    unit: &ServerEntry,
    spans: &[Span],
) -> Result<UnitAnswers, Interruption> {
    let mut rest: VecDeque<Span> = spans.iter().copied().collect();
    let mut reply = UnitAnswers::default();
    while !rest.is_empty() {
        let asked = rest.iter().copied().take(SPANS_MAX).collect();
        let found = chain.read(unit, asked, READ_BYTES).await?;
        if found.is_empty() {
            return Err(unexpected(&unit.name).into());
        }
        for found in found {
            let span = found.span();
            advance(&mut rest, span);
            reply.answers.push_back((span, UnitAnswer::of(&found)));
            if let UnitContent::Data(_, payload) = &found {
                reply.bytes += payload.len() as u64;
            }
            if let UnitContent::Data(head, _) | UnitContent::Withheld(head) = found
                && !head.streams.is_empty()
            {
                reply.links.insert(head.position, head.streams);
            }
        }
    }
    Ok(reply)
}

fn no_answers(spans: &[Span]) -> UnitAnswers {
    UnitAnswers {
        answers: spans
            .iter()
            .map(|span| (*span, UnitAnswer::Silent))
            .collect(),
        ..UnitAnswers::default()
    }
}

#[cfg(test)]
mod tests;
