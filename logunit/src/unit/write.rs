//! Writes and fills: decides which positions get which content.

use milonga_wire::limits::{
    ENTRY_BYTES_MAX, FILL_POSITIONS_MAX, SLICES_MAX, SPANS_MAX, WINDOW_POSITIONS,
};
use milonga_wire::{
    BatchSlice, ConfirmedEnd, FillOutcome, FillRequest, Payload, Position, PositionHolder, Refusal,
    SpaceClass, Span, Stamp, Term, UnitReply, WriteKind, WriteMode, WriteOutcome,
};
use smallvec::SmallVec;

use super::batch::{PayloadCutter, PositionContent};
use super::{CommandBatch, Unit, UnitState};
use crate::storage::{FreeSpace, StorageChange};

impl Unit {
    /// Stores those records of `slices` that are not stored yet.
    pub(super) fn write(
        &mut self,
        batch: &mut CommandBatch<'_>,
        term: Term,
        kind: WriteKind,
        slices: &[BatchSlice],
        payload: &Payload,
    ) -> Result<UnitReply, Refusal> {
        let start = batch.state.announced_in(term)?;
        self.check_slices(term, kind, slices, payload)?;
        let bound = WriteBounds::of(kind, &batch.state, start);
        for slice in slices {
            bound.check(slice.span())?;
        }

        let savepoint = batch.savepoint();
        let mut bytes = PayloadCutter::new(payload);
        let outcomes: Result<Vec<WriteOutcome>, Refusal> = slices
            .iter()
            .map(|slice| self.store_slice(batch, kind, slice, &mut bytes))
            .collect();
        outcomes
            .map(UnitReply::Written)
            .inspect_err(|_| batch.roll_back(savepoint))
    }

    /// Checks the limits that depend on the request alone.
    fn check_slices(
        &self,
        term: Term,
        kind: WriteKind,
        slices: &[BatchSlice],
        payload: &Payload,
    ) -> Result<(), Refusal> {
        Refusal::check_count("slices in a write", slices.len(), 1..=SLICES_MAX)?;
        // A record that another unit holds must reach this one, or no reader could pass it.
        let bytes_max = if kind.is_deciding() {
            self.entry_bytes_max
        } else {
            ENTRY_BYTES_MAX as u32
        };
        for slice in slices {
            slice.check(bytes_max)?;
            check_decided(kind, EntryKind::Record, slice.term, term)?;
        }

        let bytes: u64 = slices.iter().map(BatchSlice::payload_bytes).sum();
        if bytes != payload.len() as u64 {
            let came = payload.len();
            let why = format!("the slices have {bytes} bytes, the payload has {came}");
            return Err(Refusal::malformed(why));
        }
        Ok(())
    }

    /// Decides one slice: stored completely, or taken completely (U3).
    fn store_slice(
        &mut self,
        batch: &mut CommandBatch<'_>,
        kind: WriteKind,
        slice: &BatchSlice,
        bytes: &mut PayloadCutter<'_>,
    ) -> Result<WriteOutcome, Refusal> {
        let lacking = match self.compare(batch, kind, slice)? {
            SliceMatch::Lacking(lacking) => lacking,
            SliceMatch::Taken(position, holder) => {
                bytes.skip(slice.payload_bytes() as usize);
                return Ok(WriteOutcome::Taken { position, holder });
            }
        };
        let outcome = if lacking.is_empty() {
            WriteOutcome::Stored
        } else {
            claim_space(batch, kind, slice)?
        };

        let mut lacking = lacking.into_iter().peekable();
        for (index, len) in slice.lengths.iter().enumerate() {
            let position = slice.first.plus(index as u64);
            while lacking.next_if(|run| run.end <= position).is_some() {}
            match lacking.peek() {
                Some(run) if run.start <= position => {
                    if run.start == position {
                        let stamp = slice.stamp.plus(index as u32);
                        batch.take(*run, PositionHolder::Data(stamp));
                    }
                    batch.changes.push(StorageChange::Entry {
                        head: slice.head(index as u32),
                        payload: bytes.take(*len as usize),
                    });
                }
                Some(_) | None => bytes.skip(*len as usize),
            }
        }
        Ok(outcome)
    }

    /// The parts of `slice` to be written, or the first position that holds another entry.
    fn compare(
        &mut self,
        batch: &mut CommandBatch<'_>,
        kind: WriteKind,
        slice: &BatchSlice,
    ) -> Result<SliceMatch, Refusal> {
        let stamp = |position: Position| slice.stamp.plus(position.since(slice.first) as u32);
        let mut lacking = MissingParts::new();
        let mut rest = slice.span();
        while !rest.is_empty() {
            let (view, run) = batch.look(rest);
            match view {
                PositionContent::Absent => {
                    if kind.is_deciding()
                        && let Some(position) = self.fences.first_in(batch.state.term, run)
                    {
                        return Err(Refusal::Fenced { position });
                    }
                    lacking.push(run);
                }
                PositionContent::Unknown | PositionContent::Damaged => {
                    lacking.push(allow_unknown(kind, run)?);
                }
                PositionContent::Trimmed => return Err(Refusal::Trimmed { to: run.end }),
                PositionContent::Junk(_) => {
                    return Ok(SliceMatch::Taken(run.start, PositionHolder::Junk));
                }
                PositionContent::Collected => {
                    return Ok(SliceMatch::Taken(run.start, PositionHolder::Collected));
                }
                // Stamps are consecutive in both, so the first one stands for the range.
                PositionContent::Waiting(holder)
                    if holder == PositionHolder::Data(stamp(run.start)) => {}
                PositionContent::Waiting(holder) => {
                    return Ok(SliceMatch::Taken(run.start, holder));
                }
                PositionContent::Data => {
                    for position in run.positions() {
                        match self.holder(batch, position) {
                            Some(holder) if holder == PositionHolder::Data(stamp(position)) => {}
                            Some(holder) => return Ok(SliceMatch::Taken(position, holder)),
                            None => lacking.push(allow_unknown(kind, Span::one(position))?),
                        }
                    }
                }
            }
            rest.start = run.end;
        }
        Ok(SliceMatch::Lacking(lacking))
    }

    /// Holder of a position with a record; `None` if that is damaged.
    fn holder(
        &mut self,
        batch: &mut CommandBatch<'_>,
        position: Position,
    ) -> Option<PositionHolder> {
        if let Ok(Some(holder)) = batch.storage.holder(position) {
            return Some(holder);
        }
        self.note_damage(position);
        None
    }

    /// Fills the holes among the positions of `fill` with junk.
    pub(super) fn fill(
        &mut self,
        batch: &mut CommandBatch<'_>,
        term: Term,
        fill: &FillRequest,
    ) -> Result<UnitReply, Refusal> {
        let start = batch.state.announced_in(term)?;
        check_fill(fill, term)?;
        if batch.state.writes == WriteMode::Parallel && fill.kind.is_deciding() {
            let why = "no unit decides junk alone in a term of parallel writes";
            return Err(Refusal::malformed(why));
        }
        let bound = WriteBounds::of(fill.kind, &batch.state, start);
        for span in &fill.spans {
            bound.check_window(*span)?;
        }

        let savepoint = batch.savepoint();
        let mut taken = Vec::new();
        fill.spans
            .iter()
            .try_for_each(|span| self.fill_span(batch, fill, *span, &mut taken))
            .inspect_err(|_| batch.roll_back(savepoint))?;
        Ok(UnitReply::Filled(FillOutcome { taken }))
    }

    fn fill_span(
        &mut self,
        batch: &mut CommandBatch<'_>,
        fill: &FillRequest,
        span: Span,
        taken: &mut Vec<(Position, Stamp)>,
    ) -> Result<(), Refusal> {
        let mut rest = span;
        while !rest.is_empty() {
            let (view, mut run) = batch.look(rest);
            match view {
                PositionContent::Absent => {
                    run = self.fillable(batch, fill.kind, run)?;
                    put_junk(batch, run, fill.decided)?;
                }
                PositionContent::Unknown | PositionContent::Damaged => {
                    let run = allow_unknown(fill.kind, run)?;
                    put_junk(batch, run, fill.decided)?;
                }
                PositionContent::Trimmed
                | PositionContent::Junk(_)
                | PositionContent::Collected
                | PositionContent::Waiting(PositionHolder::Junk | PositionHolder::Collected) => {}
                PositionContent::Waiting(PositionHolder::Data(stamp)) => {
                    let stamps = (0..).map(|count| stamp.plus(count));
                    taken.extend(run.positions().zip(stamps));
                }
                PositionContent::Data => {
                    for position in run.positions() {
                        match self.holder(batch, position) {
                            Some(PositionHolder::Data(stamp)) => taken.push((position, stamp)),
                            Some(PositionHolder::Junk | PositionHolder::Collected) => {}
                            None => {
                                let run = allow_unknown(fill.kind, Span::one(position))?;
                                put_junk(batch, run, fill.decided)?;
                            }
                        }
                    }
                }
            }
            rest.start = run.end;
        }
        Ok(())
    }
}

impl Unit {
    /// Fences the parts of `spans` that this unit lacks, and returns them (U14).
    pub(super) fn fence(
        &mut self,
        batch: &CommandBatch<'_>,
        term: Term,
        spans: &[Span],
        end: ConfirmedEnd,
    ) -> Result<UnitReply, Refusal> {
        let start = batch.state.announced_in(term)?;
        check_spans("a fence", spans)?;
        check_below(spans, end, term)?;

        let bound = WriteBounds::of(WriteKind::Follow, &batch.state, start);
        let mut missing: Vec<Span> = vec![];
        for span in spans {
            bound.check_window(*span)?;
            let mut rest = *span;
            while !rest.is_empty() {
                let (view, run) = batch.look(rest);
                match view {
                    PositionContent::Absent => run.add_to(&mut missing),
                    PositionContent::Unknown => return Err(Refusal::Unknown { span: run }),
                    PositionContent::Data
                    | PositionContent::Junk(_)
                    | PositionContent::Collected
                    | PositionContent::Trimmed
                    | PositionContent::Damaged
                    | PositionContent::Waiting(_) => {}
                }
                rest.start = run.end;
            }
        }

        self.fences.add(term, &missing)?;
        Ok(UnitReply::Missing {
            spans: missing,
            watermark: batch.state.client_watermark,
        })
    }

    /// The front of `run`, which this unit lacks, that a fill may take (U14). In a term of parallel
    /// writes another unit may hold a record there, unless the position is fenced.
    fn fillable(
        &self,
        batch: &CommandBatch<'_>,
        kind: WriteKind,
        run: Span,
    ) -> Result<Span, Refusal> {
        let state = &batch.state;
        let start = state.announced.map_or(Position::FIRST, |(_, start)| start);
        if state.writes == WriteMode::Chain || kind == WriteKind::Copy {
            return Ok(run);
        }

        if run.start < start {
            return Ok(Span::new(run.start, run.end.min(start)));
        }
        let fenced = self
            .fences
            .around(state.term, run.start)
            .map(|fenced| fenced.intersect(run));
        fenced.ok_or_else(|| Refusal::malformed(format!("position {} is not fenced", run.start)))
    }
}

/// Parts of one slice; almost always one.
type MissingParts = SmallVec<Span, 1>;

/// Result of comparing a slice with the stored entries.
enum SliceMatch {
    /// These parts must be written; the rest is stored already.
    Lacking(MissingParts),
    /// Another entry holds this position.
    Taken(Position, PositionHolder),
}

/// Positions allowed for one kind of write (U7).
pub(super) struct WriteBounds {
    trimmed: Position,
    /// End of the allowed positions.
    limit: Position,
}

impl WriteBounds {
    pub(super) fn of(kind: WriteKind, state: &UnitState, start: Position) -> Self {
        let limit = match kind {
            WriteKind::Decide
            | WriteKind::DecideEssential
            | WriteKind::DecideInReserve
            | WriteKind::Follow => state.end.max(start).plus(WINDOW_POSITIONS),
            WriteKind::Copy => start,
        };
        Self {
            trimmed: state.trimmed,
            limit,
        }
    }

    fn check(&self, span: Span) -> Result<(), Refusal> {
        self.check_window(span)?;
        if span.start < self.trimmed {
            return Err(Refusal::Trimmed { to: self.trimmed });
        }
        Ok(())
    }

    pub(super) fn check_window(&self, span: Span) -> Result<(), Refusal> {
        if span.end > self.limit {
            return Err(Refusal::OutOfWindow {
                position: span.start.max(self.limit),
                limit: self.limit,
            });
        }
        Ok(())
    }
}

#[derive(Clone, Copy)]
enum EntryKind {
    Record,
    Junk,
}

/// Refuses unknown positions, except for copies (U5).
fn allow_unknown(kind: WriteKind, span: Span) -> Result<Span, Refusal> {
    match kind {
        WriteKind::Copy => Ok(span),
        WriteKind::Decide
        | WriteKind::DecideEssential
        | WriteKind::DecideInReserve
        | WriteKind::Follow => Err(Refusal::Unknown { span }),
    }
}

/// Checks the term that an entry keeps. A deciding write has the request's own term, a following
/// one may repeat an older one. A copied record is older; copied junk may be new, where no unit of
/// the chain held anything.
fn check_decided(
    kind: WriteKind,
    what: EntryKind,
    decided: Term,
    term: Term,
) -> Result<(), Refusal> {
    let fits = match (kind, what) {
        (WriteKind::Decide | WriteKind::DecideEssential | WriteKind::DecideInReserve, _) => {
            decided == term
        }
        (WriteKind::Follow, _) | (WriteKind::Copy, EntryKind::Junk) => decided <= term,
        (WriteKind::Copy, EntryKind::Record) => decided < term,
    };
    if fits {
        return Ok(());
    }
    let why = format!("a request of term {term} cannot {kind:?} entries of term {decided}");
    Err(Refusal::malformed(why))
}

/// Checks the limits of a fill that depend on the request alone.
fn check_fill(fill: &FillRequest, term: Term) -> Result<(), Refusal> {
    check_spans("a fill", &fill.spans)?;
    check_decided(fill.kind, EntryKind::Junk, fill.decided, term)?;
    if fill.kind == WriteKind::Copy {
        return Ok(());
    }
    check_below(&fill.spans, fill.end, term)
}

/// Checks the number of spans and positions in `what`.
pub(super) fn check_spans(what: &str, spans: &[Span]) -> Result<(), Refusal> {
    if !(1..=SPANS_MAX).contains(&spans.len()) {
        return Err(Refusal::too_large(
            &format!("spans in {what}"),
            spans.len(),
            SPANS_MAX as u32,
        ));
    }
    if spans.iter().any(|span| span.is_empty()) {
        return Err(Refusal::malformed(format!("{what} names an empty span")));
    }

    let lengths = spans.iter().map(|span| span.len());
    let positions = lengths.fold(0_u64, u64::saturating_add);
    if positions > FILL_POSITIONS_MAX {
        return Err(Refusal::TooLarge {
            what: format!("positions in {what}"),
            asked: positions,
            limit: FILL_POSITIONS_MAX,
        });
    }
    Ok(())
}

/// Checks that `spans` lie below `end`, which must be of the request's own `term`.
fn check_below(spans: &[Span], end: ConfirmedEnd, term: Term) -> Result<(), Refusal> {
    let limit = if end.term == term {
        end.end
    } else {
        Position::FIRST // An end of another term proves nothing.
    };
    match spans.iter().find(|span| span.end > limit) {
        Some(span) => Err(Refusal::BeyondEnd {
            position: span.start.max(limit),
            end: end.end,
        }),
        None => Ok(()),
    }
}

/// Counts `slice` against the space of its class (U11). The last slice of a class may reach into
/// the next one, so that a unit which refuses a class also reports that. None may reach into the
/// space of collection.
fn claim_space(
    batch: &mut CommandBatch<'_>,
    kind: WriteKind,
    slice: &BatchSlice,
) -> Result<WriteOutcome, Refusal> {
    const RECORD_BYTES: usize = 96;
    const LINK_BYTES: usize = 56;
    let heads = slice.lengths.len() * (RECORD_BYTES + LINK_BYTES * slice.streams.len());
    let bytes = batch.disk_bytes + slice.payload_bytes() + heads as u64;
    let after = batch.storage.room_after(bytes).refused();
    if after == Some(SpaceClass::Reserve)
        || after.is_some()
            && batch.storage.room_after(batch.disk_bytes).refused() >= Some(kind.space())
    {
        return Err(Refusal::DiskFull);
    }
    batch.disk_bytes = bytes;
    Ok(after.map_or(WriteOutcome::Stored, WriteOutcome::InReserve))
}

/// Fails if the disk has less room than `least` (U11).
pub(super) fn check_room(batch: &CommandBatch<'_>, least: FreeSpace) -> Result<(), Refusal> {
    if batch.storage.room() < least {
        return Err(Refusal::DiskFull);
    }
    Ok(())
}

fn put_junk(batch: &mut CommandBatch<'_>, span: Span, term: Term) -> Result<(), Refusal> {
    check_room(batch, FreeSpace::Little)?;
    batch.take(span, PositionHolder::Junk);
    batch.changes.push(StorageChange::Junk { span, term });
    Ok(())
}
