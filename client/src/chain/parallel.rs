//! Chains whose units are written to at the same time. No unit decides for the others.
//!
//! ```text
//! write     client ──▶ all units   Decide; acknowledged once all have stored it
//! resolve   client ──▶ all units   fence: what do you lack? The writer is refused from now on
//!           client ──▶ all units   the entry that any of them holds; junk if none does
//! read      client ──▶ one unit    the entry; the others confirm that they hold one, too
//! ```
//! The rules are PAR-1 to PAR-13 in `docs/design/protocol.md`.

use futures_util::future::join;
use milonga_host::join_all;
use milonga_wire::{
    ConfirmedEnd, Payload, Position, PositionHolder, ServerEntry, Span, Stripes, UnitReply,
    UnitRequest, WriteKind, WriteOutcome,
};

use super::{
    ChainClient, NewSlice, UnitContent, WriteFailure, WriteResult, met_tombstone, proves_unwritten,
    spans,
};
use crate::cluster::calls::unexpected;
use crate::cluster::retry::Interruption;

/// The answer of one unit to a write.
type UnitAnswer<'a> = (&'a ServerEntry, Result<WriteOutcome, Interruption>);

impl ChainClient<'_> {
    /// Writes a new slice to all units at once (PAR-1).
    pub(super) async fn write_to_all(&self, new: &NewSlice) -> Result<WriteResult, WriteFailure> {
        let kind = WriteKind::deciding(self.calls.space);
        let answers = self.units().map(|unit| async move {
            let mut voucher = new.voucher;
            let put = self.put_new(unit, kind, new, &mut voucher).await;
            let none = || unexpected(&unit.name).into();
            let outcome = put.and_then(|all| all.first().copied().ok_or_else(none));
            (unit, outcome)
        });
        self.write_result(join_all(answers).await)
    }

    /// The result of a write (PAR-7). Junk exists only where no unit held the record, so one unit
    /// with junk proves that the slice was not appended.
    fn write_result(&self, answers: Vec<UnitAnswer<'_>>) -> Result<WriteResult, WriteFailure> {
        let mut stored = None;
        let mut taken = None;
        let mut failed = None;
        let mut is_junk = false;
        let mut is_absent = true;
        for (unit, answer) in answers {
            match answer {
                Ok(WriteOutcome::Stored | WriteOutcome::InReserve(_)) => {
                    stored.get_or_insert(unit);
                }
                Ok(outcome) if met_tombstone(&outcome) => return Ok(WriteResult::Collected),
                Ok(WriteOutcome::Taken { position, holder }) => {
                    is_junk |= holder == PositionHolder::Junk;
                    taken.get_or_insert((unit, position));
                }
                Err(error) => {
                    is_absent &= proves_unwritten(&error);
                    failed.get_or_insert(error);
                }
            }
        }

        match (taken, stored, failed) {
            (Some((other, position)), Some(unit), _) => {
                // The head has the valid entry, whichever that is.
                let differs = if other == self.head() { unit } else { other };
                Err(WriteFailure::unknown(self.diverged(differs, position)))
            }
            (Some((_, position)), None, None) => Ok(WriteResult::Taken { position }),
            (Some((_, position)), None, Some(_)) if is_junk => Ok(WriteResult::Taken { position }),
            (_, _, Some(error)) => Err(WriteFailure {
                error,
                is_absent: is_absent && stored.is_none(),
            }),
            (None, _, None) => Ok(WriteResult::Complete),
        }
    }

    /// Resolves `spans` (PAR-4): no unit stores a record from its writer there any more, so the
    /// units are read after that, and agree on what any of them holds.
    ///
    /// Entries are written in the order of the chain, since in segments from before parallel writes
    /// readers trust the tail (PAR-12).
    pub(super) async fn resolve_fenced(
        &self,
        spans: &[Span],
        end: ConfirmedEnd,
    ) -> Result<(), Interruption> {
        let fences = self.units().map(|unit| {
            let spans = spans.to_vec();
            self.missing(unit, UnitRequest::Fence { spans, end })
        });
        let fenced: Result<Vec<UnitGaps>, Interruption> =
            join_all(fences).await.into_iter().collect();
        let gaps = match fenced {
            Ok(gaps) => gaps,
            Err(error) => {
                // One position that a unit does not know must not hold up the others.
                if let Interruption::Unknown { span, .. } = &error {
                    let rest = spans::without(spans, *span);
                    if !rest.is_empty() {
                        Box::pin(self.resolve_fenced(&rest, end)).await?;
                    }
                }
                return Err(error);
            }
        };

        let open = spans::union(gaps.iter().map(|gaps| &gaps.spans));
        if open.is_empty() {
            return Ok(());
        }
        self.recover(&open, WriteKind::Follow, end).await
    }

    /// Reads `spans` from `reader`, as far as one reply goes, and asks all units whether they hold
    /// the same (PAR-8). What one of them lacks is unwritten.
    ///
    /// If a unit does not answer, only entries below a watermark that the others received are
    /// returned.
    pub(crate) async fn read_whole(
        &self,
        reader: &ServerEntry,
        spans: &[Span],
        bytes_max: u32,
    ) -> Result<Vec<UnitContent>, Interruption> {
        let asked = self.units().map(|unit| {
            let spans = spans.to_vec();
            self.missing(
                unit,
                UnitRequest::Missing {
                    spans,
                    waits: self.awaits_writes,
                },
            )
        });
        let read = self.read(reader, spans.to_vec(), bytes_max);
        let (found, answers) = join(read, join_all(asked)).await;

        let mut gaps = vec![];
        let mut failed = None;
        let mut other = None;
        for (unit, answer) in self.units().zip(answers) {
            match answer {
                Ok(answer) => {
                    other.get_or_insert(unit);
                    gaps.push(answer);
                }
                Err(error) => failed = failed.or(Some(error)),
            }
        }
        let watermark = gaps
            .iter()
            .map(|gaps| gaps.watermark)
            .max()
            .unwrap_or_default();

        if let Some(error) = failed {
            let is_below = spans.first().is_some_and(|span| span.start < watermark);
            let mut found = match (found, other) {
                (Ok(found), _) => found,
                (Err(_), Some(unit)) if is_below => {
                    self.read(unit, spans.to_vec(), bytes_max).await?
                }
                (Err(error), _) => return Err(error),
            };
            let is_trimmed = |found: &UnitContent| {
                matches!(found, UnitContent::Trimmed(_) | UnitContent::Collected(_))
            };
            // Tombstones further on must not hide that the first position needs the failed unit.
            let is_final =
                |found: &&UnitContent| is_trimmed(found) || found.span().end <= watermark;
            found.truncate(found.iter().take_while(is_final).count());
            return if found.is_empty() {
                Err(error)
            } else {
                Ok(found)
            };
        }

        let found = found?;
        let missing = spans::union(gaps.iter().map(|gaps| &gaps.spans));
        let open = [Span::new(watermark, Position(u64::MAX))];
        let missing = spans::intersect(&missing, &open);
        let found = found.into_iter();
        Ok(found.flat_map(|found| without(found, &missing)).collect())
    }

    /// The highest watermark of the log that any unit received, if it reaches into `stripes`. It
    /// stays valid while a unit is down.
    pub(super) async fn known_watermark(&self, stripes: Stripes) -> Option<Position> {
        let asked = self.units().map(|unit| {
            let spans = vec![Span::one(stripes.span.start)];
            self.missing(
                unit,
                UnitRequest::Missing {
                    spans,
                    waits: false,
                },
            )
        });
        let known = join_all(asked)
            .await
            .into_iter()
            .flatten()
            .map(|gaps| gaps.watermark)
            .max()?;
        (known > stripes.span.start).then_some(known)
    }

    /// The positions that `unit` lacks, by its answer to `request`.
    async fn missing(
        &self,
        unit: &ServerEntry,
        request: UnitRequest,
    ) -> Result<UnitGaps, Interruption> {
        match self.ask(unit, request, Payload::new()).await?.0 {
            UnitReply::Missing { spans, watermark } => Ok(UnitGaps { spans, watermark }),
            _ => Err(unexpected(&unit.name).into()),
        }
    }
}

/// Positions that one unit lacks, and the watermark that it received.
struct UnitGaps {
    spans: Vec<Span>,
    watermark: Position,
}

/// `found` with the `missing` positions as unwritten.
fn without(found: UnitContent, missing: &[Span]) -> Vec<UnitContent> {
    let span = found.span();
    let gaps = spans::intersect(&[span], missing);
    if gaps.is_empty()
        || !matches!(
            found,
            UnitContent::Data(..) | UnitContent::Withheld(_) | UnitContent::Junk(..)
        )
    {
        return vec![found];
    }
    let UnitContent::Junk(_, term) = found else {
        return vec![UnitContent::Unwritten(span)];
    };

    let mut parts = vec![];
    let mut start = span.start;
    for gap in gaps {
        parts.push(UnitContent::Junk(Span::new(start, gap.start), term));
        parts.push(UnitContent::Unwritten(gap));
        start = gap.end;
    }
    parts.push(UnitContent::Junk(Span::new(start, span.end), term));
    parts.retain(|part| !part.span().is_empty());
    parts
}

#[cfg(test)]
#[path = "parallel_tests.rs"]
mod tests;
