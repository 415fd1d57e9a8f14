//! One step of a copy from a closed chain to a unit outside it.

use std::time::Duration;

use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{
    Position, Refusal, ServerEntry, ServerKind, SpaceClass, Span, Stripes, WriteKind,
};

use crate::chain::recovery::step_growth;
use crate::chain::tombstones::{fetch_trims, tombstones_in};
use crate::chain::{ChainClient, UnitContent, closed_end, spans};
use crate::cluster::calls::ServerFailure;
use crate::cluster::retry::Interruption;
use crate::log::Log;
use crate::trim::table::TrimTable;

/// Most positions of its chain that one step covers, unless it follows tombstones.
const STEP_POSITIONS: u64 = 16_384;
/// Payload bytes that one step covers.
pub(crate) const STEP_BYTES: u32 = 2 << 20;
/// Pause of a copy while appends go on, in multiples of the time that its step took.
pub(super) const BUSY_PAUSE: u32 = 4;
/// Steps between two checks for appends.
const PACE_STEPS: u32 = 8;

/// The positions of `stripes` that one step covers, from `from` on.
pub(crate) fn step_spans(stripes: Stripes, from: Position) -> Vec<Span> {
    let mut room = STEP_POSITIONS;
    let runs = stripes.runs_from(from).map_while(|run| {
        let cut = Span::new(run.start, run.start.plus(run.len().min(room)));
        room -= cut.len();
        (!cut.is_empty()).then_some(cut)
    });
    runs.take(SPANS_MAX).collect()
}

/// Resolves and reads what the tail of `chain` holds from `from` on, after the step `before`. Empty
/// at the end.
pub(super) async fn read_step(
    chain: &ChainClient<'_>,
    stripes: Stripes,
    from: Position,
    before: &[UnitContent],
) -> Result<Vec<UnitContent>, Interruption> {
    let Some(Span { start, .. }) = stripes.run_from(from) else {
        return Ok(vec![]);
    };
    let end = closed_end(chain.layout);
    let usual_end = (step_spans(stripes, start).last()).map_or(start, |last| last.end);

    // Positions below the watermark need not be resolved.
    let watermark = chain.watermark(stripes).await?;
    let open = spans::of_stripes(stripes, Span::new(start.max(watermark), usual_end));
    if !open.is_empty() {
        chain.resolve_or_recover(&open, end).await?;
    }

    let growth = step_growth(chain.layout, start, spans::count(&tombstones_in(before)));
    let step_end = watermark.clamp(usual_end, usual_end.plus(growth));
    let mut step = spans::of_stripes(stripes, Span::new(start, step_end));
    step.truncate(SPANS_MAX);
    let found = chain.read(chain.tail(), step.clone(), STEP_BYTES).await?;
    if open.is_empty() || !found.iter().any(|it| matches!(it, UnitContent::Unknown(_))) {
        return Ok(found);
    }

    // Resolving passes the tombstones of the head, also if the tail has lost its own.
    chain.recover(&open, WriteKind::Copy, end).await?;
    chain.read(chain.tail(), step, STEP_BYTES).await
}

/// The entries that a unit may already hold at the positions of a step.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum HeldEntries {
    /// Those of the chain, or none.
    Agreeing,
    /// Entries that the chain has decided otherwise since (H7, H61). The step then fails.
    Doubtful,
}

/// Writes a `step` from [`read_step`], or a part of it, to `unit`, if that has room for records of
/// the class `space`.
pub(super) async fn write_step(
    chain: &ChainClient<'_>,
    unit: &ServerEntry,
    step: &[UnitContent],
    held: HeldEntries,
    space: SpaceClass,
) -> Result<(), Interruption> {
    check_room(chain, unit, step, space).await?;
    let end = closed_end(chain.layout);
    chain
        .copy(&[chain.tail()], unit, WriteKind::Copy, step, end)
        .await?;
    if held == HeldEntries::Doubtful {
        check_tombstones(chain, unit, step).await?;
    }
    let positions = step.iter().map(|found| found.span().len()).sum();
    metrics::counter!("milonga_client_copied_positions_total").increment(positions);
    Ok(())
}

/// Fails if `unit` refuses the class `space`, and lacks a record of `step`. The unit itself takes
/// copies until its reserve is used up, since recovery needs them. A whole segment would then leave
/// no room for deletions (3.8).
async fn check_room(
    chain: &ChainClient<'_>,
    unit: &ServerEntry,
    step: &[UnitContent],
    space: SpaceClass,
) -> Result<(), Interruption> {
    let is_record = |found: &UnitContent| matches!(found, UnitContent::Data(..));
    if !step.iter().any(is_record) {
        return Ok(());
    }

    let description = chain.calls.describe(unit, ServerKind::LogUnit).await?;
    if description.refused_space < Some(space) {
        return Ok(());
    }

    // No trim reaches a spare, so only this frees the records that have died since their copy.
    chain.relay_trims(chain.tail(), unit).await?;
    let records = step.iter().filter(|it| is_record(it));
    let mut rest = spans::union([&records.map(UnitContent::span).collect()]);
    loop {
        let (own, next) = chain.read_prefix(unit, &rest, STEP_BYTES as usize).await?;
        if !own.iter().all(|it| is_record(it) || it.is_tombstone()) {
            return Err(ServerFailure::Refused(unit.name.to_string(), Refusal::DiskFull).into());
        }
        let Some(next) = next else { return Ok(()) };
        rest = spans::without(&rest, Span::new(Position::FIRST, next));
    }
}

/// Fails if `unit` has a live record where `step` has a tombstone, or the reverse. Writes do not
/// notice that: they take a record and a tombstone for the same entry.
async fn check_tombstones(
    chain: &ChainClient<'_>,
    unit: &ServerEntry,
    step: &[UnitContent],
) -> Result<(), Interruption> {
    let mut rest = spans::union([&step.iter().map(UnitContent::span).collect()]);
    loop {
        let (own, next) = chain.read_prefix(unit, &rest, STEP_BYTES as usize).await?;
        let mut replaced = vec![];
        for (one, other) in [(step, &own[..]), (&own[..], step)] {
            let tombstones = tombstones_in(other);
            for found in one {
                if let UnitContent::Data(head, _) = found
                    && !spans::intersect(&tombstones, &[found.span()]).is_empty()
                {
                    replaced.push(head);
                }
            }
        }

        if !replaced.is_empty() {
            let (trims, _) = fetch_trims(chain.calls, unit, chain.layout.term, 0).await?;
            let trims = TrimTable::from_iter(trims);
            replaced.retain(|head| !trims.is_dead(head.position, &head.streams));
        }
        match (replaced.first(), next) {
            (Some(live), _) => return Err(chain.diverged(unit, live.position)),
            (None, Some(next)) => rest = spans::without(&rest, Span::new(Position::FIRST, next)),
            (None, None) => return Ok(()),
        }
    }
}

/// Slows a copy down while the cluster appends.
pub(super) struct CopyThrottle<'a> {
    log: &'a Log,
    tail: &'a ServerEntry,
    /// The tail's end when it was last described.
    end: Option<Position>,
    /// Steps until it is described again.
    steps: u32,
    is_busy: bool,
}

impl<'a> CopyThrottle<'a> {
    pub(super) fn new(log: &'a Log, chain: &ChainClient<'a>) -> Self {
        Self {
            log,
            tail: chain.tail(),
            end: None,
            steps: 0,
            is_busy: false,
        }
    }

    /// Pauses after a step that took `took`, if appends go on.
    pub(super) async fn pause_after(&mut self, took: Duration) {
        if self.steps == 0 {
            self.steps = PACE_STEPS;
            let tail = self
                .log
                .calls
                .describe(self.tail, ServerKind::LogUnit)
                .await;
            let end = tail.ok().map(|tail| tail.end);
            self.is_busy = self.end.is_some() && end != self.end;
            self.end = end;
        }
        self.steps -= 1;
        if self.is_busy {
            self.log.host().clock.sleep(took * BUSY_PAUSE).await;
        }
    }
}
