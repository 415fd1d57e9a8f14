//! Preview of a change, computed from the servers' descriptions as if all that answer were sealed
//! now.
//!
//! Pure. It assumes the best of what only a seal can tell: that a unit of a chain holds what the
//! chain acknowledged. So its refusals are final, but a change that it allows may still fail
//! because a unit lost something.

use std::collections::BTreeSet;

use milonga_wire::{
    Chain, Identity, Layout, LayoutOrigin, Position, ServerEntry, ServerKind, Span, Stripes,
};
use serde::Serialize;

use crate::chain::spans;
use crate::control::change::expected_seals::{DirectoryChecks, ServerDescriptions, expected_seals};
use crate::control::change::plan::{LayoutEdit, PlanError, next};
use crate::control::change::summary;
use crate::control::copy::heal::{MissingCopy, gaps_without};
use crate::control::copy::moved_segments::move_targets;
use crate::control::health::describe::listed_servers;

/// The number of complete copies of one chain's part of a segment.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct CopyCount {
    /// The start of the segment in the new layout.
    pub start: Position,
    /// Its end; `None` if it takes new positions.
    pub end: Option<Position>,
    /// The chain's number in the segment.
    pub chain: usize,
    /// Complete copies on units that answer, now.
    pub before: usize,
    /// Complete copies when the last term of the change begins, before anything is copied.
    pub after: usize,
    /// Wanted copies.
    pub target: usize,
}

/// A copy that is to be made.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct NeededCopy {
    /// Its range, and the unit that gets it.
    pub gap: MissingCopy,
    /// Its positions, at most: the unit may hold some of them.
    pub positions: u64,
    /// Its estimated size.
    pub bytes: u64,
}

/// A server that must take part.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RequiredServer {
    /// The server.
    pub server: ServerEntry,
    /// Its kind.
    pub kind: ServerKind,
    /// True if it answers now.
    pub answers: bool,
}

/// The effect of a change.
#[derive(Clone, Debug)]
pub struct ChangePreview {
    /// The layout at the end.
    pub layout: Layout,
    /// Its differences, as the history of layouts shows them.
    pub change: String,
    /// The number of terms that it takes.
    pub terms: u64,
    /// Copies of every part of the log, before and after.
    pub redundancy: Vec<CopyCount>,
    /// The copies to make: before the unit of a drain leaves, or after any other change is decided.
    pub copies: Vec<NeededCopy>,
    /// The servers that must take part.
    pub reach: Vec<RequiredServer>,
    /// The positions that may be lost.
    pub lost: Vec<Span>,
}

/// Computes the effect of `changes`, one term each, on `old`. The units of `leaving` leave once the
/// copies are made.
///
/// # Errors
/// [`PlanError`]: the change would be refused.
pub(crate) fn preview(
    old: &Layout,
    changes: &[LayoutEdit],
    leaving: &BTreeSet<Identity>,
    descriptions: &ServerDescriptions,
    directories: &DirectoryChecks,
) -> Result<ChangePreview, PlanError> {
    // Positions that were declared lost may still have a copy, which this change can give up.
    let mut layout = Layout {
        lost: vec![],
        ..old.clone()
    };
    let mut given = vec![];
    let mut make = |layout: &mut Layout, change: &LayoutEdit| -> Result<(), PlanError> {
        let seals = expected_seals(layout, descriptions, directories, change);
        let sequencer = next_sequencer(layout, change, descriptions);
        *layout = next(layout, change, &seals, &sequencer, LayoutOrigin::default())?;
        given.extend(change.list.iter().copied());
        Ok(())
    };

    for change in changes {
        make(&mut layout, change)?;
    }

    let copies = gaps_without(&layout, leaving);
    let mut terms = changes.len() as u64 + u64::from(!copies.is_empty());
    let mut copies: Vec<NeededCopy> = copies
        .into_iter()
        .map(|gap| estimate_copy(old, gap, descriptions))
        .collect();

    if !leaving.is_empty() {
        let gaps = copies.iter().map(|copy| &copy.gap);
        let list = gaps.map(|gap| (gap.segment, gap.chain, gap.unit.identity));
        let listed = LayoutEdit {
            list: list.collect(),
            ..LayoutEdit::default()
        };
        let removed = LayoutEdit {
            leave: leaving.clone(),
            ..LayoutEdit::default()
        };
        make(&mut layout, &listed)?;
        make(&mut layout, &removed)?;
        terms += 1;
    }

    for end in changes.iter().filter_map(|change| change.move_below) {
        for (unit, stripes) in move_targets(old, end) {
            let gap = MissingCopy {
                segment: Position::FIRST,
                chain: stripes.index.into(),
                stripes,
                unit: unit.clone(),
            };
            given.push((gap.segment, gap.chain, unit.identity));
            copies.push(estimate_copy(old, gap, descriptions));
        }
    }

    let lost = layout.lost;
    layout.lost = spans::union([&old.lost, &lost]);
    Ok(ChangePreview {
        redundancy: count_copies(old, &layout, &given, descriptions),
        reach: required_servers(old, changes, descriptions),
        lost,
        terms,
        copies,
        change: summary::summarize(old, &layout),
        layout,
    })
}

/// The server that would issue positions.
fn next_sequencer(
    layout: &Layout,
    change: &LayoutEdit,
    descriptions: &ServerDescriptions,
) -> ServerEntry {
    let all = || change.sequencers_after(layout);
    let wanted = all().find(|one| change.sequencer.as_ref() == Some(&one.name));
    let answering = || all().find(|one| descriptions.contains_key(&one.identity));
    let chosen = wanted.or_else(answering).unwrap_or(&layout.sequencer);
    chosen.clone()
}

/// Counts the copies of every part of `new` on units that answer.
fn count_copies(
    old: &Layout,
    new: &Layout,
    given: &[(Position, usize, Identity)],
    descriptions: &ServerDescriptions,
) -> Vec<CopyCount> {
    let mut rows = vec![];
    for segment in &new.segments {
        let is_open = segment.end.is_none();
        let before = if is_open {
            old.open_segment()
        } else {
            old.segment_of(segment.start)
        };
        let answers = |unit: &&Identity| descriptions.contains_key(unit);
        for (chain, Chain { units, .. }) in segment.chains.iter().enumerate() {
            let had: Vec<Identity> = before
                .chains
                .get(chain)
                .map_or(vec![], |had| had.units.clone());
            let is_given =
                |unit: &Identity| given.iter().any(|(_, of, to)| (*of, to) == (chain, unit));
            // A unit that took over a chain whose data was given up holds nothing of it.
            let holds = |unit: &&Identity| is_open || had.contains(unit) || is_given(unit);
            rows.push(CopyCount {
                start: segment.start,
                end: segment.end,
                chain,
                before: had.iter().filter(answers).count(),
                after: units.iter().filter(answers).filter(holds).count(),
                target: usize::from(new.settings.replicas),
            });
        }
    }
    rows
}

/// Lists the servers that must take part: present and new layout servers, sequencers and units.
fn required_servers(
    old: &Layout,
    changes: &[LayoutEdit],
    descriptions: &ServerDescriptions,
) -> Vec<RequiredServer> {
    let new = changes.iter().flat_map(LayoutEdit::new_servers);
    let all = listed_servers(old).chain(new);
    let mut seen = BTreeSet::new();
    let mut all: Vec<RequiredServer> = all
        .filter(|(server, _)| seen.insert(server.identity))
        .map(|(server, kind)| RequiredServer {
            server: server.clone(),
            kind,
            answers: descriptions.contains_key(&server.identity),
        })
        .collect();
    // New servers stand after the present ones of their kind.
    all.sort_by_key(|one| one.kind);
    all
}

fn estimate_copy(old: &Layout, gap: MissingCopy, descriptions: &ServerDescriptions) -> NeededCopy {
    let trims = descriptions.values().map(|description| description.trimmed);
    let kept = Span::new(trims.max().unwrap_or_default(), gap.stripes.span.end);
    let positions = positions_in(&gap.stripes, kept);
    let (bytes, held) = bytes_and_positions(old, descriptions);
    let bytes = u128::from(bytes) * u128::from(positions) / u128::from(held.max(1));
    NeededCopy {
        gap,
        positions,
        bytes: u64::try_from(bytes).unwrap_or(u64::MAX),
    }
}

/// Adds up what the answering units report to hold: bytes, and about how many positions.
fn bytes_and_positions(layout: &Layout, descriptions: &ServerDescriptions) -> (u64, u64) {
    let mut bytes = 0_u64;
    let mut positions = 0_u64;
    for unit in &layout.units {
        let Some(description) = descriptions.get(&unit.identity) else {
            continue;
        };
        let held = Span::new(description.trimmed, description.end);
        let listed = layout
            .chains()
            .filter(|(chain, _)| chain.units.contains(&unit.identity));
        let held: u64 = listed
            .map(|(_, stripes)| positions_in(&stripes, held))
            .sum();
        if held > 0 {
            bytes = bytes.saturating_add(description.bytes);
            positions = positions.saturating_add(held);
        }
    }
    (bytes, positions)
}

/// Counts the positions of `stripes` in `span`.
pub(crate) fn positions_in(stripes: &Stripes, span: Span) -> u64 {
    let span = span.intersect(stripes.span);
    if span.is_empty() {
        return 0;
    }
    let width = u64::from(stripes.width);
    let round = width * u64::from(stripes.chains);
    let first = width * u64::from(stripes.index);
    let below = |position: Position| {
        let rest = (position.0 % round).saturating_sub(first).min(width);
        position.0 / round * width + rest
    };
    below(span.end) - below(span.start)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// W2.
    #[test]
    fn positions_of_a_chain_are_counted_as_its_runs_are() {
        let stripes = |index| Stripes {
            span: Span::new(Position(5), Position(90)),
            width: 4,
            chains: 3,
            index,
        };
        for (start, end, index) in [
            (0, 100, 0),
            (7, 30, 1),
            (11, 12, 2),
            (40, 41, 1),
            (89, 95, 1),
        ] {
            let span = Span::new(Position(start), Position(end));
            let counted = span
                .positions()
                .filter(|p| stripes(index).contains(*p))
                .count();
            assert_eq!(positions_in(&stripes(index), span), counted as u64);
        }
    }
}
