//! Operations on one chain in one term: write, read, resolve, recover.
//!
//! ```text
//! write     client ──▶ head     Decide: this entry counts
//!                  ──▶ middle   Follow: the same entry
//!                  ──▶ tail     Follow: acknowledged
//! complete  the head's entry follows, from the unit below it on
//! fill      the same with junk, if the head holds nothing
//! parallel  all units at once: `parallel.rs`
//! recover   every unit is read, then written: `recovery.rs`
//! ```
//! No operation retries. An [`Interruption`] says what is true of the log, and `log.rs` decides
//! about a retry.
//!
//! Source: van Renesse and Schneider, *Chain Replication* (OSDI '04); CORFU (NSDI '12), "Completing
//! writes" and "Filling holes".

pub(crate) mod full;
pub(crate) mod holes;
pub(crate) mod key;
pub(crate) mod nearest;
mod parallel;
pub(crate) mod recovery;
pub(crate) mod spans;
pub(crate) mod together;
pub(crate) mod tombstones;
pub(crate) mod watermark;

use std::collections::{BTreeMap, VecDeque};

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::{
    FILL_POSITIONS_MAX, READ_BYTES_MAX, SLICE_BYTES_MAX, SLICES_MAX, SPANS_MAX,
};
use milonga_wire::{
    BatchSlice, Chain, ConfirmedEnd, EntryHead, FillRequest, Layout, Payload, Position,
    PositionHolder, ReadAnswer, Refusal, ServerEntry, SpaceClass, Span, Stripes, Term, UnitReply,
    UnitRequest, VouchedWrite, Voucher, WriteKind, WriteOutcome,
};

use crate::chain::full::FullUnits;
use crate::chain::nearest::UnitRoundTrips;
use crate::chain::tombstones::{RelayCursors, tombstones_in};
use crate::cluster::calls::{Calls, unexpected};
use crate::cluster::retry::Interruption;

/// Approximate bytes of slice headers in one write, far below the limit of a frame's header.
pub(crate) const PUSH_HEADS_MAX: usize = 1 << 20;

/// Checks whether a write with this error has stored nothing on its unit: it was refused, or not
/// sent. A failed disk proves nothing, since the write may be found after a restart (H30).
fn proves_unwritten(error: &Interruption) -> bool {
    let Interruption::Server(failure) = error else {
        return false;
    };
    let is_disk = matches!(failure.refusal(), Some(Refusal::DiskFailed { .. }));
    failure.proves_unserved() && !is_disk
}

/// The content of one or more positions on one unit, payload included.
#[derive(Clone, Debug)]
pub(crate) enum UnitContent {
    Data(EntryHead, Payload),
    /// A record that this client may not read. Only trusted clients copy entries, and they never
    /// get this.
    Withheld(EntryHead),
    Junk(Span, Term),
    Trimmed(Span),
    Collected(Span),
    Unwritten(Span),
    Unknown(Span),
    Damaged(Span),
}

impl UnitContent {
    pub(crate) fn span(&self) -> Span {
        match self {
            Self::Data(head, _) | Self::Withheld(head) => Span::one(head.position),
            Self::Junk(span, _)
            | Self::Trimmed(span)
            | Self::Collected(span)
            | Self::Unwritten(span)
            | Self::Unknown(span)
            | Self::Damaged(span) => *span,
        }
    }

    pub(crate) fn is_tombstone(&self) -> bool {
        matches!(self, Self::Collected(_))
    }

    /// True if the unit's answer can no longer change, except by a trim.
    pub(crate) fn is_final(&self) -> bool {
        matches!(
            self,
            Self::Data(..)
                | Self::Withheld(_)
                | Self::Junk(..)
                | Self::Trimmed(_)
                | Self::Collected(_)
        )
    }
}

/// A slice that its writer is about to send.
pub(crate) struct NewSlice {
    pub(crate) slice: BatchSlice,
    pub(crate) payload: Payload,
    /// `None` for a trusted writer.
    pub(crate) voucher: Option<Voucher>,
}

/// The result of writing a slice.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum WriteResult {
    /// The whole chain stored it.
    Complete,
    /// Another entry holds `position`. No record of the slice is in the log.
    Taken { position: Position },
    /// A position has a tombstone, which may have replaced a record of this very slice (GC-9).
    Collected,
}

/// The error of a write that was not acknowledged.
#[derive(Debug)]
pub(crate) struct WriteFailure {
    pub(crate) error: Interruption,
    /// True if it proves that no unit stored the slice.
    pub(crate) is_absent: bool,
}

impl WriteFailure {
    fn unknown(error: Interruption) -> Self {
        let is_absent = false;
        Self { error, is_absent }
    }
}

/// The highest class that a unit refuses, as far as its answer to a write shows.
fn refused_space(
    kind: WriteKind,
    answer: &Result<Vec<WriteOutcome>, Interruption>,
) -> Option<SpaceClass> {
    match answer {
        Ok(outcomes) => outcomes.iter().find_map(|outcome| match outcome {
            WriteOutcome::InReserve(refused) => Some(*refused),
            WriteOutcome::Stored | WriteOutcome::Taken { .. } => None,
        }),
        Err(Interruption::Server(failure)) => {
            (failure.refusal() == Some(&Refusal::DiskFull)).then(|| kind.space())
        }
        Err(_) => None,
    }
}

fn met_tombstone(outcome: &WriteOutcome) -> bool {
    matches!(outcome, WriteOutcome::Taken { holder, .. } if *holder == PositionHolder::Collected)
}

/// One chain, as the layout of one term lists it.
#[derive(Copy, Clone)]
pub(crate) struct ChainClient<'a> {
    pub(crate) calls: &'a Calls,
    pub(crate) layout: &'a Layout,
    pub(crate) chain: &'a Chain,
    pub(crate) full: &'a FullUnits,
    pub(crate) relayed: &'a RelayCursors,
    /// True if units hold reads back for a moment, until their positions are written (5.6).
    pub(crate) awaits_writes: bool,
}

impl<'a> ChainClient<'a> {
    pub(crate) fn units(
        &self,
    ) -> impl DoubleEndedIterator<Item = &'a ServerEntry> + Clone + use<'a> {
        self.layout.units_of(self.chain)
    }

    pub(crate) fn head(&self) -> &'a ServerEntry {
        self.units()
            .next()
            .expect("a valid layout's chains are not empty and name listed units (L1)")
    }

    /// The unit that answers reads above the watermark, alone or for all.
    pub(crate) fn reader(&self) -> &'a ServerEntry {
        if self.chain.is_parallel() {
            self.head()
        } else {
            self.tail()
        }
    }

    pub(crate) fn tail(&self) -> &'a ServerEntry {
        self.units()
            .next_back()
            .expect("a valid layout's chains are not empty and name listed units (L1)")
    }

    /// The unit for read number `turn` of positions that all units hold.
    /// `times` are the round trips to all units, unless they are all near.
    pub(crate) fn nearest(&self, times: Option<&UnitRoundTrips>, turn: usize) -> &'a ServerEntry {
        let unit = match times {
            Some(times) => nearest::nearest(self.units(), times, turn),
            None => self.units().nth(turn % self.chain.units.len()),
        };
        unit.unwrap_or_else(|| self.tail())
    }

    /// Writes a new slice: to all units at once, or head to tail (C1).
    pub(crate) async fn write(&self, new: &NewSlice) -> Result<WriteResult, WriteFailure> {
        if self.chain.is_parallel() {
            return self.write_to_all(new).await;
        }

        let mut voucher = new.voucher;
        for (index, unit) in self.units().enumerate() {
            let kind = if index == 0 {
                WriteKind::deciding(self.calls.space)
            } else {
                WriteKind::Follow
            };
            let outcomes = self
                .put_new(unit, kind, new, &mut voucher)
                .await
                .map_err(|error| WriteFailure {
                    is_absent: index == 0 && proves_unwritten(&error),
                    error,
                })?;

            let error = match outcomes.first() {
                Some(WriteOutcome::Stored | WriteOutcome::InReserve(_)) => continue,
                Some(outcome) if met_tombstone(outcome) => return Ok(WriteResult::Collected),
                Some(WriteOutcome::Taken { position, .. }) if index == 0 => {
                    return Ok(WriteResult::Taken {
                        position: *position,
                    });
                }
                Some(WriteOutcome::Taken { position, .. }) => self.diverged(unit, *position),
                None => unexpected(&unit.name).into(),
            };
            return Err(WriteFailure::unknown(error));
        }
        Ok(WriteResult::Complete)
    }

    /// Reads all of `spans` from `unit`, in order, in as many calls as needed.
    pub(crate) async fn read_all(
        &self,
        unit: &ServerEntry,
        spans: &[Span],
    ) -> Result<Vec<UnitContent>, Interruption> {
        Ok(self.read_prefix(unit, spans, usize::MAX).await?.0)
    }

    /// Reads `spans` from `unit`, in order, until the records exceed `bytes_max`. Also returns the
    /// first position that was not read, if any.
    pub(crate) async fn read_prefix(
        &self,
        unit: &ServerEntry,
        spans: &[Span],
        bytes_max: usize,
    ) -> Result<(Vec<UnitContent>, Option<Position>), Interruption> {
        let mut rest: VecDeque<Span> = spans
            .iter()
            .copied()
            .filter(|span| !span.is_empty())
            .collect();
        let mut found = vec![];
        let mut bytes = 0;
        while !rest.is_empty() && bytes <= bytes_max {
            let asked = rest.iter().copied().take(SPANS_MAX).collect();
            let part = self.read(unit, asked, READ_BYTES_MAX).await?;
            if part.is_empty() {
                return Err(unexpected(&unit.name).into());
            }
            for slice in &part {
                advance(&mut rest, slice.span());
                if let UnitContent::Data(_, payload) = slice {
                    bytes += size_of::<UnitContent>() + payload.len();
                }
            }
            found.extend(part);
        }
        Ok((found, rest.front().map(|span| span.start)))
    }

    /// Reads `spans` from `unit`, as far as one reply goes. The reply must be in order, hold whole
    /// records, and cover nothing else.
    pub(crate) async fn read(
        &self,
        unit: &ServerEntry,
        spans: Vec<Span>,
        bytes_max: u32,
    ) -> Result<Vec<UnitContent>, Interruption> {
        let mut rest: VecDeque<Span> = spans.iter().copied().collect();
        let (reply, mut payload) = self
            .calls
            .read(unit, self.layout.term, spans, bytes_max, self.awaits_writes)
            .await?;
        let invalid = || Interruption::from(unexpected(&unit.name));
        let UnitReply::Read(answers) = reply else {
            return Err(invalid());
        };

        let mut all = Vec::with_capacity(answers.len());
        for answer in answers {
            if !advance(&mut rest, answer.span()) {
                return Err(invalid());
            }
            all.push(match answer {
                ReadAnswer::Data(head) => {
                    let bytes = payload.split_to(head.len as usize);
                    if bytes.len() != head.len as usize {
                        return Err(invalid());
                    }
                    UnitContent::Data(head, bytes)
                }
                ReadAnswer::Withheld(head) => UnitContent::Withheld(head),
                ReadAnswer::Junk { span, term } => UnitContent::Junk(span, term),
                ReadAnswer::Trimmed(span) => UnitContent::Trimmed(span),
                ReadAnswer::Collected(span) => UnitContent::Collected(span),
                ReadAnswer::Unwritten(span) => UnitContent::Unwritten(span),
                ReadAnswer::Unknown(span) => UnitContent::Unknown(span),
                ReadAnswer::Damaged(span) => UnitContent::Damaged(span),
            });
        }
        Ok(all)
    }

    /// The chain's watermark, from its tail, or from all units in a chain of parallel writes.
    pub(crate) async fn watermark(&self, stripes: Stripes) -> Result<Position, Interruption> {
        if !self.chain.is_parallel() {
            return self.watermark_of(self.tail(), stripes).await;
        }
        let watermarks = self.units().map(|unit| self.watermark_of(unit, stripes));
        let watermarks: Result<Vec<Position>, Interruption> =
            join_all(watermarks).await.into_iter().collect();
        match watermarks {
            Ok(watermarks) => Ok(watermarks.into_iter().min().unwrap_or_default()),
            Err(error) => self.known_watermark(stripes).await.ok_or(error),
        }
    }

    /// The first position of `stripes` that `unit` lacks. It is a watermark only if the unit is the
    /// tail.
    pub(crate) async fn watermark_of(
        &self,
        unit: &ServerEntry,
        stripes: Stripes,
    ) -> Result<Position, Interruption> {
        let request = UnitRequest::Watermark { stripes };
        match self.ask(unit, request, Payload::new()).await?.0 {
            UnitReply::Watermark(watermark) => Ok(watermark),
            _ => Err(unexpected(&unit.name).into()),
        }
    }

    /// Resolves `spans`, all below `end`: completes the head's entries down the chain, and fills
    /// holes with junk.
    pub(crate) async fn resolve(
        &self,
        spans: &[Span],
        end: ConfirmedEnd,
    ) -> Result<(), Interruption> {
        let mut reached = None;
        loop {
            let error = match self.resolve_in_window(spans, end).await {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            match self.window_step(&error, end.end) {
                Some(step) if reached < Some(step) => {
                    reached = Some(step);
                    // The window of another unit may end below this position.
                    Box::pin(self.resolve(&[Span::one(step)], end)).await?;
                }
                Some(_) | None => return Err(error),
            }
        }
    }

    /// A unit refuses writes far above its last entry, as after many positions that were issued and
    /// never written. Returns the position below `below` that moves the unit's window on once it is
    /// resolved.
    pub(crate) fn window_step(&self, error: &Interruption, below: Position) -> Option<Position> {
        let Interruption::Server(failure) = error else {
            return None;
        };
        let Some(Refusal::OutOfWindow { position, limit }) = failure.refusal() else {
            return None;
        };
        let segment = self.layout.segment_of(*position);
        segment.last_below(segment.chain_index(*position), below.min(*limit))
    }

    async fn resolve_in_window(
        &self,
        spans: &[Span],
        end: ConfirmedEnd,
    ) -> Result<(), Interruption> {
        if self.chain.is_parallel() || self.layout.is_parallel() {
            return self.resolve_fenced(spans, end).await;
        }

        let head = self.head();
        let mut found = self.read_all(head, spans).await?;
        let empty: Vec<Span> = found
            .iter()
            .filter_map(|held| match held {
                UnitContent::Unwritten(span) => Some(*span),
                _ => None,
            })
            .collect();

        if !empty.is_empty() {
            self.fill(head, WriteKind::Decide, self.layout.term, &empty, end)
                .await?;
            // Another entry may have won at the head, whose answer counts (H9).
            found.retain(|held| !matches!(held, UnitContent::Unwritten(_)));
            found.extend(self.read_all(head, &empty).await?);
        }

        // The whole chain has held what a tombstone replaces (GC-1).
        found.retain(|held| !held.is_tombstone());
        for unit in self.units().skip(1) {
            self.push(unit, WriteKind::Follow, &found, end).await?;
        }
        Ok(())
    }

    /// Writes `entries` to `unit`. If some are unknown, the others are written first, then the
    /// error names one of them. The unit must have the trim points of the tombstones, as
    /// [`ChainClient::copy`] ensures.
    pub(crate) fn push<'b>(
        &'b self,
        unit: &'b ServerEntry,
        kind: WriteKind,
        entries: &'b [UnitContent],
        end: ConfirmedEnd,
    ) -> BoxFuture<'b, Result<(), Interruption>> {
        Box::pin(async move {
            let mut slices = vec![];
            let mut payload = Payload::new();
            let mut heads = 0;
            let mut junk: BTreeMap<Term, Vec<Span>> = BTreeMap::new();
            let mut unknown = None;
            for found in entries {
                match found {
                    UnitContent::Data(head, bytes) => {
                        let full = payload.len() + bytes.len() > SLICE_BYTES_MAX
                            || slices.len() >= SLICES_MAX
                            || heads > PUSH_HEADS_MAX;
                        if full {
                            let slices = std::mem::take(&mut slices);
                            self.put_all(unit, kind, slices, std::mem::take(&mut payload))
                                .await?;
                            heads = 0;
                        }
                        heads += 64 + head.streams.len() * 64;
                        slices.push(BatchSlice::one(head.clone()));
                        payload.append(bytes.clone());
                    }
                    UnitContent::Junk(span, decided) => {
                        junk.entry(*decided).or_default().push(*span);
                    }
                    UnitContent::Withheld(_) => return Err(unexpected(&unit.name).into()),
                    UnitContent::Trimmed(_) | UnitContent::Collected(_) => {}
                    UnitContent::Unwritten(span)
                    | UnitContent::Unknown(span)
                    | UnitContent::Damaged(span) => {
                        unknown.get_or_insert(*span);
                    }
                }
            }

            self.put_all(unit, kind, slices, payload).await?;
            for (decided, spans) in junk {
                self.fill(unit, kind, decided, &spans, end).await?;
            }
            self.store_tombstones(unit, &tombstones_in(entries)).await?;

            match unknown {
                None => Ok(()),
                Some(span) => Err(Interruption::Unknown {
                    unit: self.head().name.to_string(),
                    span,
                }),
            }
        })
    }

    /// Writes slices that must be stored afterwards: another entry at their positions is a
    /// divergence.
    pub(crate) async fn put_all(
        &self,
        unit: &ServerEntry,
        kind: WriteKind,
        slices: Vec<BatchSlice>,
        payload: Payload,
    ) -> Result<(), Interruption> {
        if slices.is_empty() {
            return Ok(());
        }
        let request = UnitRequest::Write { kind, slices };
        for outcome in self.put(unit, kind, request, payload, &mut None).await? {
            match outcome {
                WriteOutcome::Stored | WriteOutcome::InReserve(_) => {}
                // The unit is ahead with a trim.
                WriteOutcome::Taken { .. } if met_tombstone(&outcome) => {}
                WriteOutcome::Taken { position, .. } => return Err(self.diverged(unit, position)),
            }
        }
        Ok(())
    }

    /// Writes a new slice to one unit, which replaces `voucher` by that for the next (VOUCH-4).
    async fn put_new(
        &self,
        unit: &ServerEntry,
        kind: WriteKind,
        new: &NewSlice,
        voucher: &mut Option<Voucher>,
    ) -> Result<Vec<WriteOutcome>, Interruption> {
        let slice = new.slice.clone();
        let request = match *voucher {
            Some(voucher) => UnitRequest::WriteVouched(Box::new(VouchedWrite {
                slice,
                chain: self.chain.clone(),
                space: self.calls.space,
                voucher,
            })),
            None => UnitRequest::Write {
                kind,
                slices: vec![slice],
            },
        };
        self.put(unit, kind, request, new.payload.clone(), voucher)
            .await
    }

    /// Sends a write, and notes whether the unit is full.
    async fn put(
        &self,
        unit: &ServerEntry,
        kind: WriteKind,
        request: UnitRequest,
        payload: Payload,
        voucher: &mut Option<Voucher>,
    ) -> Result<Vec<WriteOutcome>, Interruption> {
        let put = match self.ask(unit, request, payload).await {
            Ok((UnitReply::Written(outcomes), _)) => Ok(outcomes),
            Ok((UnitReply::Vouched { outcome, next }, _)) => {
                *voucher = Some(next);
                Ok(vec![outcome])
            }
            Ok(_) => Err(unexpected(&unit.name).into()),
            Err(error) => Err(error),
        };

        if let Some(refused) = refused_space(kind, &put) {
            self.full.raise(unit, refused);
        }
        put
    }

    /// Fills `spans` with junk on `unit`. At the head (`Decide`) an existing record wins; below it,
    /// a record is a divergence.
    async fn fill(
        &self,
        unit: &ServerEntry,
        kind: WriteKind,
        decided: Term,
        spans: &[Span],
        end: ConfirmedEnd,
    ) -> Result<(), Interruption> {
        for part in group_fills(spans) {
            let positions = spans::count(&part);
            let fill = FillRequest {
                kind,
                decided,
                spans: part,
                end,
            };
            let request = UnitRequest::Fill(fill);
            let UnitReply::Filled(outcome) = self.ask(unit, request, Payload::new()).await?.0
            else {
                return Err(unexpected(&unit.name).into());
            };

            metrics::counter!("milonga_client_holes_filled_total")
                .increment(positions.saturating_sub(outcome.taken.len() as u64));
            match (kind, outcome.taken.first()) {
                (
                    WriteKind::Decide | WriteKind::DecideEssential | WriteKind::DecideInReserve,
                    _,
                )
                | (_, None) => {}
                (WriteKind::Follow | WriteKind::Copy, Some((position, _))) => {
                    return Err(self.diverged(unit, *position));
                }
            }
        }
        Ok(())
    }

    /// Asks `unit` in the term of the layout. Positions that it does not know need a recovery, not
    /// a retry.
    async fn ask(
        &self,
        unit: &ServerEntry,
        request: UnitRequest,
        payload: Payload,
    ) -> Result<(UnitReply, Payload), Interruption> {
        let calls = self.calls;
        let term = self.layout.term;
        calls
            .unit_with_payload(unit, term, request, payload)
            .await
            .map_err(|failure| match failure.refusal() {
                Some(Refusal::Unknown { span }) => Interruption::Unknown {
                    unit: unit.name.to_string(),
                    span: *span,
                },
                Some(_) | None => failure.into(),
            })
    }

    /// C2 is violated: a unit holds another entry than the head.
    pub(crate) fn diverged(&self, unit: &ServerEntry, position: Position) -> Interruption {
        let head = &self.head().name;
        let unit = &unit.name;
        Interruption::Diverged(format!(
            "position {position} differs between {head} and {unit}; keep a copy of both directories, then replace {unit}"
        ))
    }
}

/// The end of the closed segments. Below it, entries are copied and recovered.
pub(crate) fn closed_end(layout: &Layout) -> ConfirmedEnd {
    ConfirmedEnd {
        end: layout.open_segment().start,
        term: layout.term,
    }
}

/// Cuts and groups `spans` so that each group fits in one fill.
fn group_fills(spans: &[Span]) -> Vec<Vec<Span>> {
    let mut groups: Vec<Vec<Span>> = vec![];
    let mut room = 0;
    for span in spans {
        let mut rest = *span;
        while !rest.is_empty() {
            if room == 0 || groups.last().is_none_or(|group| group.len() >= SPANS_MAX) {
                groups.push(vec![]);
                room = FILL_POSITIONS_MAX;
            }
            let taken = Span::new(rest.start, rest.start.plus(room.min(rest.len())));
            groups
                .last_mut()
                .expect("a group was just pushed")
                .push(taken);
            room -= taken.len();
            rest.start = taken.end;
        }
    }
    groups
}

/// Removes `done`, an answer to the front of `rest`. Returns false if that is no progress, or
/// covers more than was requested. One answer may cover adjacent spans, since units merge equal
/// neighbours.
pub(crate) fn advance(rest: &mut VecDeque<Span>, done: Span) -> bool {
    let Some(first) = rest.front() else {
        return false;
    };
    if done.start > first.start || done.end <= first.start {
        return false;
    }
    while let Some(first) = rest.front_mut() {
        if done.end < first.end {
            first.start = done.end;
            return true;
        }
        let end = first.end;
        rest.pop_front();
        if done.end == end {
            return true;
        }
        if rest.front().is_none_or(|next| next.start != end) {
            return false;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    /// H44: the spans of one chain are requested stripe by stripe, and junk across them is one
    /// answer. The client once rejected it, which stopped every copy of such a range.
    #[test]
    fn one_answer_may_cover_spans_that_touch_and_no_more() {
        let span = |start, end| Span::new(Position(start), Position(end));
        let asked = || VecDeque::from([span(0, 4), span(4, 8), span(12, 16)]);
        for (done, left) in [
            (span(0, 2), Some(vec![span(2, 4), span(4, 8), span(12, 16)])),
            (span(0, 4), Some(vec![span(4, 8), span(12, 16)])),
            (span(0, 6), Some(vec![span(6, 8), span(12, 16)])),
            (span(0, 8), Some(vec![span(12, 16)])),
            (span(0, 9), None),
            (span(0, 16), None),
            (span(1, 2), None),
        ] {
            let mut rest = asked();
            let progress = advance(&mut rest, done);
            assert_eq!(progress.then(|| Vec::from(rest)), left, "{done}");
        }
    }
}
