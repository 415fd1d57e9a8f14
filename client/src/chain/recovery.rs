//! Recovery of positions on one chain: every unit is read, and what any of them holds is written to
//! all, head first. Where none holds an entry, that is junk.

use std::collections::BTreeSet;

use milonga_host::BoxFuture;
use milonga_wire::limits::{FILL_POSITIONS_MAX, SPANS_MAX};
use milonga_wire::{
    ConfirmedEnd, Layout, Payload, Position, ReadAnswer, ServerEntry, Span, Stripes, UnitReply,
    UnitRequest, WriteKind,
};

use super::{ChainClient, UnitContent, spans};
use crate::cluster::calls::unexpected;
use crate::cluster::retry::Interruption;

/// Bytes of records that a recovery reads from one unit, plus one reply, before it writes them.
const RECOVER_BYTES_MAX: usize = 16 << 20;
/// Positions of one step, if they may all hold records.
const STEP_POSITIONS: u64 = 256;

/// The positions that one step of a recovery covers, from `start` on. Steps are longer in a lost
/// span: after the loss of a busy chain, that has millions of positions that were skipped.
pub(crate) fn recovery_step(layout: &Layout, start: Position) -> Span {
    let lost_end = layout.lost_around(start).map_or(start, |lost| lost.end);
    let shortest = start.plus(STEP_POSITIONS);
    let longest = start.plus(FILL_POSITIONS_MAX);
    Span::new(start, lost_end.clamp(shortest, longest))
}

/// The positions of a recovery for which no unit had an entry.
#[derive(Debug, Default)]
pub(crate) struct UnheldPositions {
    /// Those that are damaged on a unit, and stay so.
    pub(crate) lost: Vec<Span>,
    /// The number of the others, which hold junk now.
    pub(crate) filled: u64,
}

impl ChainClient<'_> {
    /// Resolves `spans`, which lie below the open segment, and recovers those that a unit does not
    /// know.
    pub(crate) async fn resolve_or_recover(
        &self,
        spans: &[Span],
        end: ConfirmedEnd,
    ) -> Result<(), Interruption> {
        match self.resolve(spans, end).await {
            Err(Interruption::Unknown { .. }) => self.recover(spans, WriteKind::Copy, end).await,
            result => result,
        }
    }

    /// Recovers `spans`: writes what any unit holds to the whole chain, and junk where none holds
    /// an entry.
    ///
    /// Every unit must answer. To `Copy`, `spans` must lie below the open segment of a decided
    /// layout. An entry that is damaged on one unit and that no other holds is lost, and nothing
    /// replaces it until an operator declares it lost (P7).
    pub(crate) async fn recover(
        &self,
        spans: &[Span],
        kind: WriteKind,
        end: ConfirmedEnd,
    ) -> Result<(), Interruption> {
        match self.recover_all(spans, kind, end).await?.lost.first() {
            None => Ok(()),
            Some(lost) => Err(Interruption::Unknown {
                unit: "every unit of the chain".to_owned(),
                span: *lost,
            }),
        }
    }

    /// Like [`ChainClient::recover`], but continues past lost entries, and returns all of them.
    pub(crate) fn recover_all<'b>(
        &'b self,
        spans: &'b [Span],
        kind: WriteKind,
        end: ConfirmedEnd,
    ) -> BoxFuture<'b, Result<UnheldPositions, Interruption>> {
        Box::pin(async move {
            let mut rest = spans.to_vec();
            let mut unheld = UnheldPositions::default();
            while let Some(next) = self.recover_prefix(&rest, kind, end, &mut unheld).await? {
                rest = spans::without(&rest, Span::new(Position::FIRST, next));
            }
            Ok(unheld)
        })
    }

    /// Recovers as much of `spans` as [`RECOVER_BYTES_MAX`] allows. Returns the position at which
    /// to continue, if any.
    async fn recover_prefix(
        &self,
        spans: &[Span],
        kind: WriteKind,
        end: ConfirmedEnd,
        unheld: &mut UnheldPositions,
    ) -> Result<Option<Position>, Interruption> {
        let mut held = vec![];
        let mut next = None;
        let mut missing: Vec<Span> = spans.to_vec();
        let mut damaged: BTreeSet<Position> = BTreeSet::new();
        for unit in self.units() {
            let (answers, unread) = self.read_prefix(unit, &missing, RECOVER_BYTES_MAX).await?;
            // Each unit is asked only for a part of what the one before has answered.
            next = unread.or(next);
            missing = vec![];
            for found in answers {
                if found.is_final() {
                    held.push(found);
                    continue;
                }
                if matches!(found, UnitContent::Damaged(_)) {
                    damaged.extend(found.span().positions());
                }
                spans::push(&mut missing, found.span());
            }
        }
        let is_undeclared = |position: &Position| self.layout.lost_around(*position).is_none();
        let lost: Vec<Position> = damaged.into_iter().filter(is_undeclared).collect();
        let lost = spans::intersect(&missing, &spans::of_positions(&lost));
        let empty = spans::intersect(&missing, &spans::complement(&lost));
        unheld.filled += spans::count(&empty);
        for span in lost {
            spans::push(&mut unheld.lost, span);
        }
        let junk = |span| UnitContent::Junk(span, self.layout.term);
        held.extend(empty.into_iter().map(junk));
        for unit in self.units() {
            self.push(unit, kind, &held, end).await?;
        }
        Ok(next)
    }

    /// The positions of `stripes` that `unit` does not know, from `from` on, as far as one answer
    /// goes, and the position at which to continue.
    pub(crate) async fn lacking(
        &self,
        unit: &ServerEntry,
        stripes: Stripes,
        from: Position,
    ) -> Result<(Vec<Span>, Option<Position>), Interruption> {
        let request = UnitRequest::Lacking {
            stripes,
            from,
            count_max: SPANS_MAX as u32,
        };
        match self.ask(unit, request, Payload::new()).await?.0 {
            UnitReply::Lacking { spans, next } if next.is_none_or(|next| next > from) => {
                Ok((spans.iter().map(ReadAnswer::span).collect(), next))
            }
            _ => Err(unexpected(&unit.name).into()),
        }
    }
}
