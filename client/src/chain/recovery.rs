//! Recovery of positions on one chain: every unit is read, and what any of them holds is written to
//! all, head first. Where none holds an entry, that is junk.

use milonga_host::BoxFuture;
use milonga_wire::limits::{FILL_POSITIONS_MAX, SPANS_MAX};
use milonga_wire::{
    ConfirmedEnd, Layout, Payload, Position, ReadAnswer, ServerEntry, Span, Stripes, UnitReply,
    UnitRequest, WriteKind,
};

use super::tombstones::{STEP_TOMBSTONES_MAX, tombstones_in};
use super::{ChainClient, UnitContent, spans};
use crate::cluster::calls::unexpected;
use crate::cluster::retry::Interruption;

/// Bytes of records that a recovery reads from one unit, plus one reply, before it writes them.
const RECOVER_BYTES_MAX: usize = 16 << 20;
/// Positions of one step, if they may all hold records.
const STEP_POSITIONS: u64 = 256;

/// The positions that one step of a recovery covers, from `start` on. Steps are longer in a lost
/// span: after the loss of a busy chain, that has millions of positions that were skipped.
/// They also grow with the `tombstones` that the step before has met.
pub(crate) fn recovery_step(layout: &Layout, start: Position, tombstones: u64) -> Span {
    let lost_end = layout.lost_around(start).map_or(start, |lost| lost.end);
    let shortest = start.plus(STEP_POSITIONS);
    let longest = start.plus(FILL_POSITIONS_MAX);
    let end = lost_end.clamp(shortest, longest);
    Span::new(start, end.plus(step_growth(layout, start, tombstones)))
}

/// The positions that a step from `start` on adds after one that met so many `tombstones` on its
/// chain. A range of them costs as much as one record.
pub(crate) fn step_growth(layout: &Layout, start: Position, tombstones: u64) -> u64 {
    let chains = layout.segment_of(start).chains.len() as u64;
    STEP_TOMBSTONES_MAX.min(tombstones.saturating_mul(2 * chains))
}

/// The positions of a recovery for which no unit had a record or junk.
#[derive(Debug, Default)]
pub(crate) struct UnheldPositions {
    /// Those that are damaged on a unit, or sought, and stay so.
    pub(crate) lost: Vec<Span>,
    /// The number of those with tombstones.
    pub(crate) tombstones: u64,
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
    /// replaces it until an operator declares it lost (P7). Nor does a sought one get junk (P14).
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
    pub(crate) async fn recover_prefix(
        &self,
        spans: &[Span],
        kind: WriteKind,
        end: ConfirmedEnd,
        unheld: &mut UnheldPositions,
    ) -> Result<Option<Position>, Interruption> {
        let mut held = vec![];
        let mut next = None;
        let mut missing: Vec<Span> = spans.to_vec();
        let mut sources = vec![];
        let mut damaged = vec![];
        for unit in self.units() {
            let (answers, unread) = self.read_prefix(unit, &missing, RECOVER_BYTES_MAX).await?;
            // Each unit is asked only for a part of what the one before has answered.
            next = unread.or(next);
            missing = vec![];
            if answers.iter().any(UnitContent::is_tombstone) {
                sources.push(unit);
            }
            for found in answers {
                if found.is_final() {
                    held.push(found);
                    continue;
                }
                if matches!(found, UnitContent::Damaged(_)) {
                    damaged.push(found.span());
                }
                spans::push(&mut missing, found.span());
            }
        }

        let undeclared = spans::subtract(&spans::union([&damaged]), &self.layout.lost);
        let kept_open = spans::union([&undeclared, &self.layout.sought()]);
        let lost = spans::intersect(&missing, &kept_open);
        let empty = spans::subtract(&missing, &lost);
        unheld.filled += spans::count(&empty);
        for span in lost {
            spans::push(&mut unheld.lost, span);
        }

        let junk = |span| UnitContent::Junk(span, self.layout.term);
        held.extend(empty.into_iter().map(junk));
        unheld.tombstones += spans::count(&tombstones_in(&held));
        // Writers resolve, too, and may store no tombstones. They need not: only a mirror collects
        // what its whole chain has never held (GC-1, GC-13).
        if kind != WriteKind::Copy && !self.layout.settings.is_mirror() {
            held.retain(|found| !found.is_tombstone());
        }

        for unit in self.units() {
            self.copy(&sources, unit, kind, &held, end).await?;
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
