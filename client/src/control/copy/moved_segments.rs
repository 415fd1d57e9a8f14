//! Moves closed segments to the chains of the open one (P12).
//!
//! Streams free their space one by one, so the log's own trim point may never pass a segment.
//! Without a move, the units of a removed chain would be needed forever, and the layout would only
//! grow.
//!
//! ```text
//! copy to each open unit what it lacks of its stripes ─▶ one term replaces the segments
//! ```
//! The units show how far a move has come, so the next one continues there.

use std::sync::Arc;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::SEGMENTS_MAX;
use milonga_wire::{
    DecidedLayout, Layout, Position, ServerEntry, SpaceClass, Span, Stripes, TermCause,
};

use crate::chain::{ChainClient, UnitContent, spans};
use crate::cluster::retry::Interruption;
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::LayoutEdit;
use crate::control::change::trimmed_segments::prepare_open_units;
use crate::control::copy::step::{CopyThrottle, HeldEntries, read_step, write_step};
use crate::log::Log;

/// Segments above which healing moves the older half of them.
const SEGMENTS_ENOUGH: usize = SEGMENTS_MAX / 16;

/// The end of the segments that healing should move, if the layout has too many.
pub(crate) fn excess_segments_end(layout: &Layout) -> Option<Position> {
    let count = layout.segments.len();
    layout.segments[count / 2]
        .end
        .filter(|_| count > SEGMENTS_ENOUGH)
}

/// The units of the open segment, each with the positions below `end` that it gets.
pub(crate) fn move_targets(layout: &Layout, end: Position) -> Vec<(&ServerEntry, Stripes)> {
    let open = layout.open_segment();
    let mut targets = vec![];
    for (number, chain) in open.chains.iter().enumerate() {
        let stripes = Stripes {
            span: Span::new(Position::FIRST, end),
            ..open.stripes(number)
        };
        targets.extend(layout.units_of(chain).map(|unit| (unit, stripes)));
    }
    targets
}

/// The change that follows the copies of a move.
pub(crate) fn move_edit(end: Position) -> LayoutEdit {
    LayoutEdit {
        move_below: Some(end),
        cause: TermCause::SegmentsMoved,
        ..LayoutEdit::default()
    }
}

/// Moves the segments below `end`, and returns the next layout. That still has them if another
/// change came first, or if a unit restarted.
pub(crate) fn move_segments<'a>(
    log: &'a Log,
    layout: &'a Layout,
    end: Position,
    why: &'a str,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeError>> {
    Box::pin(async move {
        let targets = move_targets(layout, end);
        let trimmed = adopt_trim(log, layout, end).await?;
        compare_lost(log, layout, &targets, Span::new(trimmed, end)).await?;

        let open = log.chain(layout, &layout.open_segment().chains[0]);
        let mut throttle = CopyThrottle::new(log, &open);
        let mut step = vec![];
        let mut before = None;
        while let Some((lacking, unit)) = first_lacking(&open, &targets).await? {
            if before.replace(lacking) == Some(lacking) {
                return Err(ChangeError::Stuck(unit.name.to_string(), lacking));
            }

            let began = log.host().clock.now();
            let (chain, stripes) = layout.chain_of(lacking);
            let chain = log.chain(layout, chain);
            step = read_step(&chain, stripes, lacking, &step).await?;
            distribute(&chain, &targets, &step, HeldEntries::Agreeing).await?;
            throttle
                .pause_after(log.host().clock.now().since(began))
                .await;
        }

        // Again, since entries that were trimmed meanwhile were not copied either.
        adopt_trim(log, layout, end).await?;
        make_layout(log, layout.term, &move_edit(end), why).await
    })
}

/// Gives the open units the log's trim point, up to `end`, and the streams below it. Returns it.
async fn adopt_trim(log: &Log, layout: &Layout, end: Position) -> Result<Position, ChangeError> {
    let trimmed = log.trimmed().await.map_err(Interruption::from)?.min(end);
    if trimmed > Position::FIRST {
        prepare_open_units(log, layout, trimmed).await?;
    }
    Ok(trimmed)
}

/// Copies the lost positions of `span`, also if the targets hold them: they may have got a record
/// before it was given up (H61).
async fn compare_lost(
    log: &Log,
    layout: &Layout,
    targets: &[(&ServerEntry, Stripes)],
    span: Span,
) -> Result<(), Interruption> {
    let chains: Vec<_> = layout.chains().collect();
    for (chain, stripes) in chains {
        let chain = log.chain(layout, chain);
        for span in spans::intersect(&layout.lost, &[span.intersect(stripes.span)]) {
            let stripes = Stripes { span, ..stripes };
            let mut step = read_step(&chain, stripes, span.start, &[]).await?;
            while let Some(last) = step.last() {
                distribute(&chain, targets, &step, HeldEntries::Doubtful).await?;
                step = read_step(&chain, stripes, last.span().end, &step).await?;
            }
        }
    }
    Ok(())
}

/// The lowest position that one of `targets` lacks, with that unit.
async fn first_lacking<'a>(
    chain: &ChainClient<'_>,
    targets: &[(&'a ServerEntry, Stripes)],
) -> Result<Option<(Position, &'a ServerEntry)>, Interruption> {
    let mut lacking = vec![];
    for &(unit, stripes) in targets {
        let watermark = chain.watermark_of(unit, stripes).await?;
        lacking.extend(stripes.run_from(watermark).map(|run| (run.start, unit)));
    }
    Ok(lacking.into_iter().min())
}

/// Writes to each of `targets` its part of `step`.
async fn distribute(
    chain: &ChainClient<'_>,
    targets: &[(&ServerEntry, Stripes)],
    step: &[UnitContent],
    held: HeldEntries,
) -> Result<(), Interruption> {
    let mut writes = vec![];
    for &(unit, stripes) in targets {
        let part = part_in(step, stripes);
        writes.push(async move { write_step(chain, unit, &part, held, SpaceClass::Bulk).await });
    }
    join_all(writes).await.into_iter().collect()
}

/// The entries of `step` that lie in `stripes`.
fn part_in(step: &[UnitContent], stripes: Stripes) -> Vec<UnitContent> {
    let mut part = vec![];
    for found in step {
        for span in spans::of_stripes(stripes, found.span()) {
            part.push(match found {
                UnitContent::Junk(_, term) => UnitContent::Junk(span, *term),
                UnitContent::Collected(_) => UnitContent::Collected(span),
                UnitContent::Data(..)
                | UnitContent::Withheld(_)
                | UnitContent::Trimmed(_)
                | UnitContent::Unwritten(_)
                | UnitContent::Unknown(_)
                | UnitContent::Damaged(_) => found.clone(),
            });
        }
    }
    part
}
