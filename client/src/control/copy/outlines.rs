//! Compares a removed unit with the log by *outlines*: the ranges in which a unit has records, junk
//! or tombstones. Units make them from their indexes, so the cost does not grow with the bytes.

use std::collections::BTreeMap;

use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{
    Chain, HeldKind, Layout, Position, ServerEntry, Span, Stripes, Term, UnitReply, UnitRequest,
};

use crate::chain::{ChainClient, UnitContent, spans};
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::Interruption;
use crate::log::Log;
use crate::trim::streams::reachable_trims;
use crate::trim::table::TrimTable;

/// Payload bytes of the records that are read at a time, to learn their streams.
const READ_BYTES: usize = 1 << 20;

/// Ranges of entries in ascending order.
type Outline = Vec<(Span, HeldKind)>;

/// The entries of a chain that a unit is compared with.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum Reference {
    /// Those below the watermark.
    Decided,
    /// All that its last unit holds. A learner may have got them for a term that never came.
    Tail,
}

/// The first position of `span` at which `unit`, which is in that term, has an entry that its chain
/// in `layout` lacks.
pub(super) async fn find_difference(
    log: &Log,
    layout: &Layout,
    (unit, term): (&ServerEntry, Term),
    mut span: Span,
    reference: Reference,
) -> Result<Option<Position>, Interruption> {
    let mut trims = TrimTable::default();
    while !span.is_empty() {
        let own = read_page(log, (unit, term), &mut span).await?;
        let mut found = Differences::default();
        for (chain, stripes, own) in by_chain(layout, &own) {
            let listed = read_listed(log, log.chain(layout, chain), stripes, &own, reference);
            found.add(&own, &listed.await?);
        }

        let deleted = spans::union([&found.deleted]);
        let live = find_live(log, layout, (unit, term), deleted, &mut trims).await?;
        if let Some(first) = found.first.into_iter().chain(live).min() {
            return Ok(Some(first));
        }
    }
    Ok(None)
}

/// Reads the outline of the front of `rest`, and removes that from `rest`.
pub(crate) async fn read_page(
    log: &Log,
    (unit, term): (&ServerEntry, Term),
    rest: &mut Span,
) -> Result<Outline, ServerFailure> {
    let request = UnitRequest::Outline {
        span: *rest,
        count_max: SPANS_MAX as u32,
    };
    match log.calls.unit(unit, term, request).await? {
        UnitReply::Outline { held, next } if next > rest.start && next <= rest.end => {
            rest.start = next;
            Ok(held)
        }
        _ => Err(unexpected(&unit.name)),
    }
}

/// The records and junk of `outline`, for each chain that the layout has for some of them.
fn by_chain<'a>(layout: &'a Layout, outline: &Outline) -> Vec<(&'a Chain, Stripes, Outline)> {
    let mut chains = BTreeMap::new();
    for (span, kind) in outline {
        if matches!(kind, HeldKind::Trimmed | HeldKind::Collected) {
            continue;
        }
        for (chain, stripes, slice) in layout.slices(*span) {
            let of_chain = chains.entry((stripes.span.start, stripes.index));
            let (_, _, parts) = of_chain.or_insert((chain, stripes, vec![]));
            parts.push((slice, *kind));
        }
    }
    chains.into_values().collect()
}

/// The outline of `chain`, from the first range of `own` to its last. Empty without a unit.
async fn read_listed(
    log: &Log,
    chain: ChainClient<'_>,
    stripes: Stripes,
    own: &Outline,
    reference: Reference,
) -> Result<Outline, Interruption> {
    let (Some((first, _)), Some((last, _)), Some(tail)) =
        (own.first(), own.last(), chain.units().next_back())
    else {
        return Ok(vec![]);
    };

    let mut end = last.end;
    if reference == Reference::Decided {
        // A silent unit must fail the comparison: with an older watermark, good entries would
        // differ.
        let deciding = (chain.units()).filter(|unit| chain.chain.is_parallel() || *unit == tail);
        for unit in deciding.collect::<Vec<_>>() {
            end = end.min(chain.watermark_of(unit, stripes).await?);
        }
    }

    let mut rest = Span::new(first.start, end.max(first.start));
    let mut listed = vec![];
    while !rest.is_empty() {
        listed.extend(read_page(log, (tail, chain.layout.term), &mut rest).await?);
    }
    Ok(listed)
}

/// The places where the entries of a unit differ from the log's.
#[derive(Debug, Default, Eq, PartialEq)]
struct Differences {
    /// The first position at which the log has another entry, or has not decided one.
    first: Option<Position>,
    /// Records where the log has tombstones. They differ unless they are dead.
    deleted: Vec<Span>,
}

impl Differences {
    /// Compares the records and junk of `own` with what the log has `decided`.
    fn add(&mut self, own: &Outline, decided: &Outline) {
        for (mut rest, kind) in own.iter().copied() {
            while !rest.is_empty() {
                let after = decided.partition_point(|(span, _)| span.end <= rest.start);
                let found = decided.get(after).filter(|(it, _)| it.contains(rest.start));
                let end = match (found, kind) {
                    (Some((span, HeldKind::Collected)), HeldKind::Records) => {
                        self.deleted.push(rest.intersect(*span));
                        span.end
                    }
                    (Some((span, HeldKind::Collected | HeldKind::Trimmed)), _) => span.end,
                    (Some((span, other)), _) if *other == kind => span.end,
                    (Some(_) | None, _) => {
                        self.first = Some(self.first.map_or(rest.start, |it| it.min(rest.start)));
                        return;
                    }
                };
                rest.start = end.min(rest.end);
            }
        }
    }
}

/// The first record of `unit` in `rest` that no trim point makes dead. The log's tombstone there
/// replaced junk, or its stream was deleted and forgotten (GC-10).
async fn find_live(
    log: &Log,
    layout: &Layout,
    (unit, term): (&ServerEntry, Term),
    mut rest: Vec<Span>,
    trims: &mut TrimTable,
) -> Result<Option<Position>, Interruption> {
    let alone = Layout {
        term,
        units: vec![unit.clone()],
        ..layout.clone()
    };
    let chain = Chain::new(vec![unit.identity]);
    let chain = log.chain(&alone, &chain);

    while !rest.is_empty() {
        let (own, next) = chain.read_prefix(unit, &rest, READ_BYTES).await?;
        let first_live = |trims: &TrimTable| {
            own.iter().find_map(|found| match found {
                UnitContent::Data(head, _) if trims.is_dead(head.position, &head.streams) => None,
                UnitContent::Collected(_) | UnitContent::Trimmed(_) => None,
                other => Some(other.span().start),
            })
        };
        if first_live(trims).is_some() {
            // A unit has a trim point before the tombstones that it explains (GC-6).
            trims.extend(reachable_trims(log, layout).await.with_tails());
        }
        let (None, Some(next)) = (first_live(trims), next) else {
            return Ok(first_live(trims));
        };
        rest = spans::without(&rest, Span::new(Position::FIRST, next));
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each position: a record, a tombstone, trimmed, nothing, or junk of a term.
    fn outline(picture: &str) -> Outline {
        let mut outline: Outline = vec![];
        for (position, letter) in (0..).map(Position).zip(picture.chars()) {
            let kind = match letter {
                'r' => HeldKind::Records,
                'x' => HeldKind::Collected,
                't' => HeldKind::Trimmed,
                '.' => continue,
                term => HeldKind::Junk(Term(term.to_digit(10).unwrap().into())),
            };
            match outline.last_mut() {
                Some((span, last)) if (span.end, *last) == (position, kind) => {
                    span.end = position.next();
                }
                Some(_) | None => outline.push((Span::one(position), kind)),
            }
        }
        outline
    }

    /// REWIND-1.
    #[test]
    fn entries_agree_with_those_of_their_kind_and_with_trimmed_ones() {
        for (own, decided, first, deleted) in [
            ("rr1.r", "rr1rr", None, 0),
            ("rr1rr", "ttt.r", Some(3), 0),
            ("rrrrr", "rr2rr", Some(2), 0),
            ("r1rrr", "r2rrr", Some(1), 0),
            ("r1rrr", "rrrrr", Some(1), 0),
            ("rrrrr", "rrr", Some(3), 0),
            ("r1rrr", "rxxxr", None, 2),
        ] {
            let mut found = Differences::default();

            found.add(&outline(own), &outline(decided));

            assert_eq!(found.first, first.map(Position), "{own} {decided}");
            assert_eq!(spans::count(&found.deleted), deleted, "{own} {decided}");
        }
    }
}
