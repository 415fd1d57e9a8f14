//! Queries: answered from the durable state, in order, and cut at the limits.

use milonga_wire::limits::{
    READ_ANSWERS_MAX, SPANS_MAX, STREAM_TAILS_PAGE_MAX, YIELDING_STREAMS_MAX,
};
use milonga_wire::{
    HeldKind, Position, ReadAnswer, Refusal, Span, StreamId, StreamUsage, Stripes, Term, UnitReply,
    UnitRequest,
};

use super::batch::PositionContent;
use super::read_plan::extend;
use super::write::check_spans;
use super::{Unit, WATERMARKS_MAX};
use crate::storage::{SlotContent, Storage, TrimPage};

/// Ranges visited by one search for missing positions.
const LACKING_STEPS_MAX: usize = 4_096;

impl Unit {
    /// Answers a query from the index; for reads see [`Unit::plan_read`]. Watermarks computed for
    /// `trusted` callers are remembered for the next seal. A count ends once `is_late` is true.
    ///
    /// # Errors
    /// A refusal if the term is not the unit's, or a limit is exceeded.
    pub fn answer(
        &mut self,
        storage: &dyn Storage,
        term: Term,
        query: UnitRequest,
        trusted: bool,
        is_late: &dyn Fn() -> bool,
    ) -> Result<UnitReply, Refusal> {
        let reply = match query {
            UnitRequest::Watermark { stripes } => {
                UnitReply::Watermark(self.watermark(storage, term, stripes, trusted)?)
            }
            UnitRequest::StreamTails { after, count_max } => {
                self.state.check_term(term)?;
                let count_max = count_max.clamp(1, STREAM_TAILS_PAGE_MAX) as usize;
                let (tails, more) = storage.stream_tails(after, count_max);
                UnitReply::StreamTails { tails, more }
            }
            UnitRequest::StreamPositions {
                stream,
                span,
                count_max,
            } => {
                self.state.check_term(term)?;
                let count_max = (count_max as usize).clamp(1, READ_ANSWERS_MAX);
                let (positions, next) = storage.stream_positions(stream, span, count_max);
                let trimmed = storage.stream_trim(stream);
                UnitReply::StreamPositions {
                    positions,
                    next,
                    trimmed,
                }
            }
            UnitRequest::StreamTrims { from, count_max } => {
                self.state.check_term(term)?;
                let count_max = count_max.clamp(1, STREAM_TAILS_PAGE_MAX) as usize;
                let TrimPage { trims, next, more } = storage.stream_trims(from, count_max);
                UnitReply::StreamTrims { trims, next, more }
            }
            UnitRequest::StreamUsage {
                from,
                count_max,
                span,
            } => {
                self.state.check_term(term)?;
                usage_page(
                    |from| storage.stream_usage(from, span),
                    from,
                    count_max,
                    is_late,
                )
            }
            UnitRequest::StreamShares {
                ref yielding,
                from,
                count_max,
                span,
            } => {
                self.state.check_term(term)?;
                let first_usage_from = |from| shared_usage(storage, from, span, yielding);
                usage_page(first_usage_from, from, count_max, is_late)
            }
            UnitRequest::StreamBytes { stream, stripes } => {
                self.state.check_term(term)?;
                check_stripes(stripes)?;
                UnitReply::StreamBytes(storage.stream_bytes(stream, stripes))
            }
            UnitRequest::Lacking {
                stripes,
                from,
                count_max,
            } => self.lacking(storage, term, stripes, from, count_max)?,
            UnitRequest::Outline { span, count_max } => {
                self.state.check_term(term)?;
                outline_page(storage, span, count_max)
            }
            UnitRequest::Unused { spans } => {
                self.state.check_term(term)?;
                UnitReply::Unused(unused_parts(storage, &spans))
            }
            UnitRequest::Missing { spans, .. } => self.missing(storage, term, &spans)?,
            UnitRequest::Read { .. }
            | UnitRequest::Write { .. }
            | UnitRequest::Fill(_)
            | UnitRequest::Seal
            | UnitRequest::Announce { .. }
            | UnitRequest::Fence { .. }
            | UnitRequest::Trim { .. }
            | UnitRequest::Probe
            | UnitRequest::Reset { .. }
            | UnitRequest::Rewind { .. }
            | UnitRequest::CheckDirectory { .. }
            | UnitRequest::TrimStreams { .. }
            | UnitRequest::LearnTrims { .. }
            | UnitRequest::CopyTombstones { .. }
            | UnitRequest::ForgetStreams { .. }
            | UnitRequest::LearnStreams { .. }
            | UnitRequest::WriteVouched(_)
            | UnitRequest::Post { .. }
            | UnitRequest::Place { .. } => {
                return Err(Refusal::malformed("not a query"));
            }
        };
        Ok(reply)
    }

    /// The watermark: the first position of `stripes` that is missing here. Continues from the last
    /// result.
    fn watermark(
        &mut self,
        storage: &dyn Storage,
        term: Term,
        stripes: Stripes,
        trusted: bool,
    ) -> Result<Position, Refusal> {
        self.state.check_term(term)?;
        check_stripes(stripes)?;

        // The search for a watermark starts over only after damage: it may pass millions of ranges.
        let damaged = storage.damaged();
        if std::mem::replace(&mut self.damaged, damaged) != damaged {
            self.watermarks.clear();
        }

        // A segment keeps its entry when it is closed, or merged with the next one.
        let span = Span::new(stripes.span.start, Position(u64::MAX));
        let key = Stripes { span, ..stripes };
        let known = self.watermarks.iter().position(|(known, _)| *known == key);
        let from = known.map_or(Position::FIRST, |index| self.watermarks.remove(index).1);
        let end = stripes.span.end;
        let watermark = storage.first_lacking(&stripes, from.min(end));
        self.watermarks.truncate(WATERMARKS_MAX - 1);
        self.watermarks.insert(0, (key, watermark.max(from)));

        if trusted && self.adjoins_watermark(storage, stripes.span.start) {
            self.pending_watermark = self.pending_watermark.max(watermark.min(self.state.end));
        }
        Ok(watermark)
    }

    /// The first position of `spans` that a writer of `term` may still write here.
    pub fn first_unwritten(
        &self,
        storage: &dyn Storage,
        term: Term,
        spans: &[Span],
    ) -> Option<Position> {
        self.state.check_term(term).ok()?;
        check_spans("a read", spans).ok()?;
        spans.iter().copied().find_map(|mut rest| {
            while !rest.is_empty() {
                match self.state.content_at(storage, self.state.end, rest) {
                    (PositionContent::Absent, run) => return Some(run.start),
                    (_, run) => rest.start = run.end,
                }
            }
            None
        })
    }

    /// The parts of `spans` that this unit lacks. Damaged positions count as held.
    fn missing(
        &self,
        storage: &dyn Storage,
        term: Term,
        spans: &[Span],
    ) -> Result<UnitReply, Refusal> {
        self.state.check_term(term)?;
        check_spans("a query", spans)?;

        let mut missing: Vec<Span> = vec![];
        for span in spans {
            let mut rest = *span;
            while !rest.is_empty() {
                let (view, run) = self.state.content_at(storage, self.state.end, rest);
                match view {
                    PositionContent::Data
                    | PositionContent::Junk(_)
                    | PositionContent::Collected
                    | PositionContent::Trimmed
                    | PositionContent::Damaged
                    | PositionContent::Waiting(_) => {}
                    PositionContent::Absent | PositionContent::Unknown => {
                        run.add_to(&mut missing);
                    }
                }
                rest.start = run.end;
            }
        }

        Ok(UnitReply::Missing {
            spans: missing,
            watermark: self.state.client_watermark,
        })
    }

    /// Unknown and damaged positions of `stripes`, from `from` on. Positions never written are left
    /// out.
    fn lacking(
        &self,
        storage: &dyn Storage,
        term: Term,
        stripes: Stripes,
        from: Position,
        count_max: u32,
    ) -> Result<UnitReply, Refusal> {
        self.state.check_term(term)?;
        check_stripes(stripes)?;
        let count_max = (count_max as usize).clamp(1, SPANS_MAX);
        let end = stripes.span.end.min(self.state.known_end());
        let stripes = Stripes {
            span: Span::new(stripes.span.start, end),
            ..stripes
        };

        let mut spans: Vec<ReadAnswer> = vec![];
        let mut at = from;
        for _ in 0..LACKING_STEPS_MAX {
            let Some(rest) = stripes.run_from(storage.first_lacking(&stripes, at)) else {
                return Ok(UnitReply::Lacking { spans, next: None });
            };
            if spans.len() == count_max {
                break;
            }

            let (view, run) = self.state.content_at(storage, self.state.end, rest);
            let lack = match view {
                PositionContent::Unknown => Some(ReadAnswer::Unknown(run)),
                PositionContent::Damaged => Some(ReadAnswer::Damaged(run)),
                PositionContent::Data
                | PositionContent::Junk(_)
                | PositionContent::Collected
                | PositionContent::Trimmed
                | PositionContent::Absent
                | PositionContent::Waiting(_) => None,
            };
            if let Some(lack) = lack
                && !spans.last_mut().is_some_and(|last| extend(last, &lack))
            {
                spans.push(lack);
            }
            at = run.end;
        }

        let next = Some(at);
        Ok(UnitReply::Lacking { spans, next })
    }

    /// True if no position is held between the remembered watermark and `start`. A watermark must
    /// not skip positions that were not checked.
    fn adjoins_watermark(&self, storage: &dyn Storage, start: Position) -> bool {
        let from = self.pending_watermark.max(self.state.saved_watermark);
        let held = storage.held(from.max(self.state.trimmed), 1);
        held.first().is_none_or(|held| held.start >= start)
    }
}

/// The parts of `spans` that are empty, or hold junk.
fn unused_parts(storage: &dyn Storage, spans: &[Span]) -> Vec<Span> {
    let mut unused = vec![];
    for mut rest in spans.iter().copied() {
        while !rest.is_empty() {
            let (content, run) = storage.run(rest);
            if matches!(content, SlotContent::Absent | SlotContent::Junk(_)) {
                run.add_to(&mut unused);
            }
            rest.start = run.end;
        }
    }
    unused
}

/// The first ranges of `rest` in which the unit holds entries.
fn outline_page(storage: &dyn Storage, mut rest: Span, count_max: u32) -> UnitReply {
    let count_max = (count_max as usize).clamp(1, SPANS_MAX);
    let mut held = vec![];
    for _ in 0..LACKING_STEPS_MAX {
        if rest.is_empty() || held.len() == count_max {
            break;
        }
        let (content, run) = storage.run(rest);
        let kind = match content {
            SlotContent::Data => Some(HeldKind::Records),
            SlotContent::Junk(term) => Some(HeldKind::Junk(term)),
            SlotContent::Collected => Some(HeldKind::Collected),
            SlotContent::Trimmed => Some(HeldKind::Trimmed),
            SlotContent::Absent | SlotContent::Damaged => None,
        };
        held.extend(kind.map(|kind| (run, kind)));
        rest.start = run.end;
    }
    let next = rest.start;
    UnitReply::Outline { held, next }
}

/// Like [`Storage::stream_usage`], with only the stream's share of the bytes.
fn shared_usage(
    storage: &dyn Storage,
    from: StreamId,
    span: Span,
    yielding: &[StreamId],
) -> Option<StreamUsage> {
    let usage = storage.stream_usage(from, span)?;
    let yielding = &yielding[..yielding.len().min(YIELDING_STREAMS_MAX)];
    let bytes = storage.stream_share(usage.stream, span, yielding);
    Some(StreamUsage { bytes, ..usage })
}

/// The usage of streams from `from` on: at least one, and no more once `is_late` returns true.
fn usage_page(
    first_usage_from: impl Fn(StreamId) -> Option<StreamUsage>,
    from: StreamId,
    count_max: u32,
    is_late: &dyn Fn() -> bool,
) -> UnitReply {
    let mut streams = vec![];
    let mut next = Some(from);
    while let Some(usage) = next.take().and_then(&first_usage_from) {
        let following = u128::from_be_bytes(usage.stream.0).checked_add(1);
        next = following.map(|id| StreamId(id.to_be_bytes()));
        streams.push(usage);
        if streams.len() >= count_max.min(STREAM_TAILS_PAGE_MAX) as usize || is_late() {
            break;
        }
    }
    UnitReply::StreamUsage { streams, next }
}

fn check_stripes(stripes: Stripes) -> Result<(), Refusal> {
    if !stripes.is_valid() {
        return Err(Refusal::malformed("the stripes are invalid"));
    }
    Ok(())
}
