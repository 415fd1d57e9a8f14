//! The spans that the next layout lists as lost, and those that it leaves to a search (P7, P14).

use milonga_wire::{FeatureLevel, Layout, Position, Span};

use crate::chain::spans;

/// Most spans that a layout declares lost.
pub(super) const LOST_MAX: usize = 1_024;

/// The positions that a term may give up.
#[derive(Default)]
pub(super) struct LossFindings {
    /// Those whose units leave by force.
    pub forced: Vec<Span>,
    /// Those that all their units have lost.
    pub missing: Vec<Span>,
    /// The closed ranges with a unit that was not sealed. Nothing is known of them.
    pub unexamined: Vec<Span>,
}

/// The next values of [`Layout::lost`] and [`Layout::found_lost`].
pub(super) struct PlannedLosses {
    pub lost: Vec<Span>,
    pub found_lost: Vec<Span>,
    /// True if positions are given up, perhaps again.
    pub gives_up: bool,
}

/// Plans the losses of the term after `old`, which opens at `start`. An admin has `declared` some,
/// and all units that answer were asked for the `searched` ones.
///
/// # Errors
/// The reason to refuse the term.
pub(super) fn plan_losses(
    old: &Layout,
    start: Position,
    declared: &[Span],
    found: &LossFindings,
    searched: &[Span],
) -> Result<PlannedLosses, String> {
    if let Some(beyond) = declared.iter().find(|span| span.start >= start) {
        return Err(format!(
            "{beyond} lies beyond what was ever written, which ends at {start}"
        ));
    }
    let written = Span::new(Position::FIRST, start);
    let declared: Vec<Span> = (declared.iter().map(|span| span.intersect(written))).collect();

    let searched = spans::subtract(searched, &spans::union([&found.unexamined]));
    let mut sought = spans::subtract(&old.sought(), &searched);
    let mut missing = spans::union([&found.missing]);
    if may_have_other_copies(old) {
        let closed = Span::new(Position::FIRST, old.open_segment().start);
        let decided = spans::union([&old.lost, &declared, &searched]);
        let deferred = spans::subtract(&spans::intersect(&missing, &[closed]), &decided);
        missing = spans::subtract(&missing, &deferred);
        sought = spans::union([&sought, &deferred]);
    }

    let lost = spans::union([&old.lost, &declared, &found.forced, &missing]);
    let mut confirmed = spans::union([
        &spans::intersect(&old.found_lost, &old.lost),
        &spans::subtract(&missing, &old.lost),
    ]);
    confirmed.drain(..confirmed.len().saturating_sub(LOST_MAX));
    let sought = spans::subtract(&sought, &lost);
    if lost.len() + sought.len() > LOST_MAX {
        return Err(format!(
            "more than {LOST_MAX} spans are declared lost; declare a larger one"
        ));
    }

    Ok(PlannedLosses {
        gives_up: !(declared.is_empty() && found.forced.is_empty() && missing.is_empty()),
        found_lost: spans::union([&confirmed, &sought]),
        lost,
    })
}

/// True if a unit outside the open chains may hold closed positions for which it is not listed.
fn may_have_other_copies(old: &Layout) -> bool {
    let serving = old.open_segment().chains.iter();
    let serving: usize = serving.map(|chain| chain.units.len()).sum();
    old.level >= FeatureLevel::SOUGHT_POSITIONS && old.units.len() + old.removed.len() > serving
}
