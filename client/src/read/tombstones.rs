//! Tombstones as readers meet them: which stream they concern, and where a run of them ends.
//!
//! A tombstone does not name the streams of its record. But a unit that has one also has the trim
//! points that explain it. So the reader of a stream reads the positions at one unit, and then asks
//! that unit, in the same term, for the trim point of its stream (GC-8).
//!
//! ```text
//! the unit holds         ✗   a,b   ✗   ✗   a        its trim point of a is 3
//! a reader of a sees     ── trimmed ─┘ junk  a
//! ```

use std::sync::atomic::Ordering;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::{READ_BYTES_MAX, SPANS_MAX};
use milonga_wire::{Layout, Position, ServerEntry, Span, StreamId, Term, UnitReply, UnitRequest};

use crate::chain::key::by_chain;
use crate::chain::{ChainClient, UnitContent, spans};
use crate::cluster::calls::unexpected;
use crate::cluster::retry::{Interruption, Unavailable};
use crate::log::Log;
use crate::read::archive::offloaded_span;
use crate::read::entry::{Entry, EntryKind};

impl Log {
    /// The first position at which `stream` keeps its records: its own trim point, or that of the
    /// log if it is higher. The result includes every trim that returned before the call.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn stream_trimmed(&self, stream: StreamId) -> BoxFuture<'_, Result<Position, Unavailable>> {
        Box::pin(async move {
            let own = self.retry(move |newest| async move {
                let layout = &newest.layout;
                let asked = layout
                    .units
                    .iter()
                    .map(|unit| trim_point_at(self, layout, unit, stream));
                let answers = join_all(asked).await;
                let highest = answers
                    .into_iter()
                    .max_by_key(|it| it.as_ref().ok().copied());
                highest.unwrap_or(Ok(Position::FIRST))
            });
            let (mut own, trimmed) = (own.await?, self.trimmed().await?);

            // TIER-3.
            if own > trimmed && self.tier().is_some() {
                let offloaded = offloaded_span(self, Some(stream)).await?;
                if !offloaded.is_empty() {
                    own = offloaded.start;
                }
            }
            Ok(own.max(trimmed))
        })
    }

    /// Skips the trimmed and collected positions at the start of `span`, and returns the first one
    /// that may be neither, or `span.end`.
    ///
    /// Reads return one entry for each position. Call this after a read that found only deleted
    /// ones, since billions more may follow.
    ///
    /// # Errors
    /// [`Unavailable`].
    pub fn skip_trimmed(&self, span: Span) -> BoxFuture<'_, Result<Position, Unavailable>> {
        Box::pin(async move {
            let run = find_deleted_run(self, span, None).await?;
            let start = span.start.max(run.trimmed);
            if run.end <= start || self.tier().is_none() {
                return Ok(run.end);
            }

            let offloaded = offloaded_span(self, None).await?;
            let doubted = offloaded.intersect(Span::new(start, run.end));
            Ok(if doubted.is_empty() {
                run.end
            } else {
                doubted.start
            })
        })
    }
}

/// The highest trim point of one stream that its reader has learnt of.
#[derive(Copy, Clone, Debug)]
pub(crate) struct KnownTrim {
    pub(crate) stream: StreamId,
    pub(crate) to: Position,
}

impl KnownTrim {
    pub(crate) fn new(stream: StreamId) -> Self {
        Self {
            stream,
            to: Position::FIRST,
        }
    }

    pub(crate) fn raise(&mut self, to: Position) {
        self.to = self.to.max(to);
    }

    /// Rewrites `entries`, which ascend, as if the stream were alone in the log: all below its trim
    /// point are trimmed, and other tombstones are junk. Sends nothing if there is no tombstone.
    pub(crate) async fn apply(
        &mut self,
        log: &Log,
        entries: &mut [Entry],
    ) -> Result<(), Unavailable> {
        let mut tombstones = vec![];
        for entry in &*entries {
            if entry.kind == EntryKind::Collected && entry.position >= self.to {
                spans::push(&mut tombstones, Span::one(entry.position));
            }
        }
        if !tombstones.is_empty() {
            self.raise(explain(log, self.stream, &tombstones).await?);
        }

        for entry in entries {
            if entry.position < self.to {
                entry.kind = EntryKind::Trimmed;
            } else if entry.kind == EntryKind::Collected {
                // Readers of streams drop junk, so its term is never seen.
                entry.kind = EntryKind::Junk { term: Term(0) };
            }
        }
        Ok(())
    }

    /// Like [`Log::skip_trimmed`]. Afterwards, skipped records of the stream lie below `self.to`.
    pub(crate) async fn skip(&mut self, log: &Log, span: Span) -> Result<Position, Unavailable> {
        let rest = Span::new(self.to.clamp(span.start, span.end), span.end);
        let run = find_deleted_run(log, rest, Some(self.stream)).await?;
        self.raise(run.trimmed);
        Ok(run.end)
    }
}

/// A trim point of `stream` above all of `tombstones` that were its records.
fn explain<'a>(
    log: &'a Log,
    stream: StreamId,
    tombstones: &'a [Span],
) -> BoxFuture<'a, Result<Position, Unavailable>> {
    Box::pin(log.retry(move |newest| async move {
        let layout = &newest.layout;
        let mut trimmed = Position::FIRST;
        for (chain, spans) in by_chain(layout, tombstones).into_values() {
            let chain = log.chain(layout, chain);
            trimmed = trimmed.max(explain_in_chain(log, chain, stream, spans).await?);
        }
        Ok(trimmed)
    }))
}

/// Asks the units in turn, each about the positions that those before it lack.
async fn explain_in_chain(
    log: &Log,
    chain: ChainClient<'_>,
    stream: StreamId,
    mut rest: Vec<Span>,
) -> Result<Position, Interruption> {
    let mut trimmed = Position::FIRST;
    let mut failure = None;
    for unit in nearest_first(log, chain) {
        match explain_at(log, chain, unit, stream, &rest).await {
            Ok(explanation) => {
                trimmed = trimmed.max(explanation.trimmed);
                rest = spans::without(&explanation.lacking, Span::new(Position::FIRST, trimmed));
            }
            Err(error) => failure = Some(error),
        }
        if rest.is_empty() {
            return Ok(trimmed);
        }
    }
    Err(failure.unwrap_or_else(|| Interruption::Unknown {
        unit: chain.reader().name.to_string(),
        span: rest[0],
    }))
}

async fn explain_at(
    log: &Log,
    chain: ChainClient<'_>,
    unit: &ServerEntry,
    stream: StreamId,
    tombstones: &[Span],
) -> Result<Explanation, Interruption> {
    let mut explanation = Explanation::default();
    let mut rest = tombstones.to_vec();
    loop {
        let (answers, next) = chain
            .read_prefix(unit, &rest, READ_BYTES_MAX as usize)
            .await?;
        explanation.add(stream, &answers);
        let Some(next) = next else { break };
        rest = spans::without(&rest, Span::new(Position::FIRST, next));
    }

    // After the read: an earlier trim point may not cover what the unit has collected since.
    let trim_point = trim_point_at(log, chain.layout, unit, stream).await?;
    explanation.trimmed = explanation.trimmed.max(trim_point);
    Ok(explanation)
}

/// The answers of one unit for positions at which some unit has tombstones. Pure.
#[derive(Default)]
struct Explanation {
    /// The stream is trimmed at least this far.
    trimmed: Position,
    /// Positions about which the unit can say nothing.
    lacking: Vec<Span>,
}

impl Explanation {
    fn add(&mut self, stream: StreamId, answers: &[UnitContent]) {
        for answer in answers {
            let is_trimmed = match answer {
                // The trim has reached the other unit, and not yet this one.
                UnitContent::Data(head, _) | UnitContent::Withheld(head) => {
                    head.streams.iter().any(|link| link.stream == stream)
                }
                UnitContent::Trimmed(_) => true,
                UnitContent::Junk(..) | UnitContent::Collected(_) => false,
                UnitContent::Unwritten(span)
                | UnitContent::Unknown(span)
                | UnitContent::Damaged(span) => {
                    self.lacking.push(*span);
                    false
                }
            };
            if is_trimmed {
                self.trimmed = self.trimmed.max(answer.span().end);
            }
        }
    }
}

/// Consecutive positions that are trimmed or collected.
struct DeletedRun {
    end: Position,
    /// A trim point of the log, or of the stream in question, above all its records in the run.
    trimmed: Position,
}

async fn find_deleted_run(
    log: &Log,
    span: Span,
    stream: Option<StreamId>,
) -> Result<DeletedRun, Unavailable> {
    let trimmed = log.trimmed().await?;
    let mut run = DeletedRun {
        end: span.start.max(trimmed).min(span.end),
        trimmed,
    };

    while run.end < span.end {
        let rest = Span::new(run.end, span.end);
        let round =
            log.retry(
                move |newest| async move { skip_round(log, &newest.layout, rest, stream).await },
            );
        let (part, may_go_on) = round.await?;
        run.end = part.end;
        run.trimmed = run.trimmed.max(part.trimmed);
        if !may_go_on {
            break;
        }
    }
    Ok(run)
}

/// Reads the start of `span` once from each chain. Also returns true if the run may go on. Any
/// unit will do, since a tombstone is final, and a run that ends too early only costs time.
async fn skip_round(
    log: &Log,
    layout: &Layout,
    span: Span,
    stream: Option<StreamId>,
) -> Result<(DeletedRun, bool), Interruption> {
    let slices = layout.slices(span).take(SPANS_MAX);
    let limit = slices.last().map_or(span.end, |(_, _, slice)| slice.end);
    let mut run = DeletedRun {
        end: limit,
        trimmed: Position::FIRST,
    };
    let mut first_kept = span.end;

    for (chain, asked) in by_chain(layout, &[Span::new(span.start, limit)]).into_values() {
        if asked[0].start >= run.end {
            continue;
        }
        let chain = log.chain(layout, chain);
        let unit = nearest(log, chain);
        let answers = chain
            .read(unit, asked.clone(), log.options.read_bytes)
            .await?;

        let collected = answers
            .iter()
            .take_while(|it| matches!(it, UnitContent::Collected(_)));
        let passed = collected.last().map_or(span.start, |last| last.span().end);
        if let Some(kept) = asked.iter().find(|span| span.end > passed) {
            run.end = run.end.min(kept.start.max(passed));
        }
        if let Some(kept) = answers.iter().find(|it| !it.is_tombstone()) {
            first_kept = first_kept.min(kept.span().start);
        }
        if let Some(stream) = stream {
            run.trimmed = run
                .trimmed
                .max(trim_point_at(log, layout, unit, stream).await?);
        }
    }

    // A reply may end before the tombstones do.
    let may_go_on = span.start < run.end && run.end < first_kept;
    Ok((run, may_go_on))
}

fn nearest<'a>(log: &Log, chain: ChainClient<'a>) -> &'a ServerEntry {
    let turn = log.shared.reads_begun.fetch_add(1, Ordering::Relaxed) as usize;
    let clock = &log.shared.host.clock;
    let times = log
        .shared
        .round_trips
        .uneven(turn, clock, &log.calls, chain.layout);
    chain.nearest(times.as_deref(), turn)
}

fn nearest_first<'a>(log: &Log, chain: ChainClient<'a>) -> Vec<&'a ServerEntry> {
    let first = nearest(log, chain).identity;
    let mut units: Vec<_> = chain.units().collect();
    units.sort_by_key(|unit| unit.identity != first);
    units
}

async fn trim_point_at(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
    stream: StreamId,
) -> Result<Position, Interruption> {
    let request = UnitRequest::StreamPositions {
        stream,
        span: Span::new(Position::FIRST, Position::FIRST),
        count_max: 1,
    };
    match log.calls.unit(unit, layout.term, request).await? {
        UnitReply::StreamPositions { trimmed, .. } => Ok(trimmed),
        _ => Err(unexpected(&unit.name).into()),
    }
}
