//! Drops closed segments that are trimmed completely (P10). Otherwise the layout would only grow,
//! and the units of a removed chain would be needed forever.
//!
//! ```text
//! units of the open segment adopt the trim point ─▶ learn the trimmed streams ─▶ one term
//! ```
//! Units that no segment lists any more count as removed, and return as spares.

use std::sync::Arc;

use milonga_host::join_all;
use milonga_wire::{DecidedLayout, Layout, Position, ServerKind, TermCause};

use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::finish::trim_unit;
use crate::control::change::plan::LayoutEdit;
use crate::control::change::stream_tails::{send_streams, streams_below};
use crate::log::Log;

/// The end of the closed segments below the trim point `trimmed`, if one of them has other chains
/// than the open segment. [`heal`](crate::control::caretaking::heal) drops them.
pub(crate) fn trimmed_segments_end(layout: &Layout, trimmed: Position) -> Option<Position> {
    let open = layout.open_segment();
    let below = layout
        .segments
        .iter()
        .take_while(|segment| segment.end.is_some_and(|end| end <= trimmed));
    let mut chains = below.clone().map(|it| (it.stripe_width, &it.chains));
    let differs = chains.any(|chains| chains != (open.stripe_width, &open.chains));
    below.last()?.end.filter(|_| differs)
}

/// Drops the trimmed segments of `layout`. Returns the next layout; `None` if there are none, or if
/// a unit does not answer: it may be the only one that knows a stream.
///
/// # Errors
/// [`ChangeError`] if the term fails.
pub(crate) async fn drop_trimmed_segments(
    log: &Log,
    layout: &Layout,
) -> Result<Option<Arc<DecidedLayout>>, ChangeError> {
    let Some(end) = find_end(log, layout).await else {
        return Ok(None);
    };

    if let Err(error) = prepare_open_units(log, layout, end).await {
        tracing::info!(%error, "trimmed segments stay in the layout");
        return Ok(None);
    }

    let change = LayoutEdit {
        drop_below: Some(end),
        cause: TermCause::SegmentsTrimmed,
        ..LayoutEdit::default()
    };
    let why = "old segments are trimmed";
    make_layout(log, layout.term, &change, why).await.map(Some)
}

/// [`trimmed_segments_end`] for the units' trim point, if all of them answer.
async fn find_end(log: &Log, layout: &Layout) -> Option<Position> {
    // No unit is asked if no trim point would matter.
    trimmed_segments_end(layout, Position(u64::MAX))?;
    let described = layout
        .units
        .iter()
        .map(|unit| log.calls.describe_listed(unit, ServerKind::LogUnit));
    let mut trimmed = Position::FIRST;
    for description in join_all(described).await {
        trimmed = trimmed.max(description?.trimmed);
    }
    trimmed_segments_end(layout, trimmed)
}

/// Trims the units of the open segment to `end`, and tells them the streams below it.
pub(crate) async fn prepare_open_units(
    log: &Log,
    layout: &Layout,
    end: Position,
) -> Result<(), ChangeError> {
    let streams = streams_below(log, end).await?;
    let units = layout
        .open_segment()
        .chains
        .iter()
        .flat_map(|chain| layout.units_of(chain));
    for unit in units.clone() {
        trim_unit(log, layout, unit, end, end).await?;
    }
    Ok(send_streams(log, layout, units, &streams).await?)
}
