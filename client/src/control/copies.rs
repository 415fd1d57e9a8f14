//! Asks sealed units how much of the closed segments they hold, for the plan of the next layout.

use std::collections::{BTreeMap, BTreeSet};

use milonga_host::join_all;
use milonga_wire::{
    Identity, Layout, Position, SealReply, ServerKind, Span, Stripes, Term, UnitReply, UnitRequest,
};

use crate::control::plan::{LayoutEdit, closed_chains, complete_from, lists};
use crate::control::seal::describe_listed;
use crate::log::Log;

/// Finds the units that hold every position of the closed chains that gain or lose a member (P3,
/// P6). Positions that were never acknowledged while a unit was a member may be missing there: they
/// can be neither written nor filled until silent members leave. Not if the unit has damaged records,
/// since one of those may be what is missing.
pub(super) async fn find_full_copies(
    log: &Log,
    old: &Layout,
    term: Term,
    change: &LayoutEdit,
    sealed: &BTreeMap<Identity, SealReply>,
    damaged: &BTreeSet<Identity>,
) -> BTreeSet<(Position, usize, Identity)> {
    let never = Position(u64::MAX);
    let mut questions = vec![];
    for (name, chain, stripes) in closed_chains(old) {
        let stays = |unit: &Identity| sealed.contains_key(unit) && !change.leaves(unit);
        let listed = change.list.iter().filter(|(at, of, _)| (*at, *of) == name);
        let listed = listed.map(|(_, _, unit)| (*unit, never));
        let loses = !chain.units.iter().all(stays);
        let members = chain.units.iter().filter(|_| loses).map(|unit| {
            let intact = sealed.get(unit).filter(|_| !damaged.contains(unit));
            let complete_from = intact.and_then(|sealed| complete_from(old, sealed));
            (*unit, complete_from.unwrap_or(never))
        });
        let asked = members.chain(listed).filter(|(unit, _)| stays(unit));
        questions.extend(asked.map(|(unit, complete_from)| (name, stripes, unit, complete_from)));
    }
    let answers = questions.into_iter().map(
        |((start, number), stripes, unit, complete_from)| async move {
            let lacking = first_missing(log, old, term, unit, stripes).await?;
            let is_full = lacking >= complete_from || stripes.run_from(lacking).is_none();
            is_full.then_some((start, number, unit))
        },
    );
    join_all(answers).await.into_iter().flatten().collect()
}

/// Finds the unfinished copies that reach into `lost`, and how far. Their units may be the last ones
/// with those records; and they would keep them, while the listed units get junk (P6).
pub(super) async fn find_partial_copies(
    log: &Log,
    old: &Layout,
    change: &LayoutEdit,
    sealed: &BTreeMap<Identity, SealReply>,
    lost: &[Span],
) -> Vec<(Stripes, Identity)> {
    // Other units may hold entries that were decided otherwise since (H7).
    let open = old.open_segment().chains.iter().flat_map(|it| &it.units);
    let targets = open.chain(old.spares.iter().map(|spare| &spare.identity));
    let targets = targets.filter(|unit| sealed.contains_key(unit) && !change.leaves(unit));
    let mut questions = vec![];
    for ((start, _), _, stripes) in closed_chains(old) {
        let within = lost.iter().map(|span| span.intersect(stripes.span));
        let within: Vec<Span> = within.filter(|span| !span.is_empty()).collect();
        let (Some(first), Some(last)) = (within.first(), within.last()) else {
            continue;
        };
        let span = Span::new(first.start, last.end);
        let unlisted = targets
            .clone()
            .filter(|it| !lists(old.segment_of(start), it));
        questions.extend(unlisted.map(|unit| (Stripes { span, ..stripes }, *unit)));
    }
    let answers = questions.into_iter().map(|(stripes, unit)| async move {
        let first = stripes.run_from(sealed[&unit].trimmed.max(stripes.span.start))?;
        let lacking = first_missing(log, old, old.term.next(), unit, stripes).await?;
        let span = Span::new(stripes.span.start, lacking.min(stripes.span.end));
        (lacking > first.start).then_some((Stripes { span, ..stripes }, unit))
    });
    join_all(answers).await.into_iter().flatten().collect()
}

/// The first position of `stripes` that a sealed unit lacks.
async fn first_missing(
    log: &Log,
    old: &Layout,
    term: Term,
    unit: Identity,
    stripes: Stripes,
) -> Option<Position> {
    let mut known = old.units.iter().chain(&old.spares);
    let listed = known.find(|known| known.identity == unit)?;
    let present = describe_listed(log, listed, ServerKind::LogUnit).await;
    let (server, _) = present.ok()?;
    let request = UnitRequest::Watermark { stripes };
    match log.calls.unit(&server, term, request).await.ok()? {
        UnitReply::Watermark(watermark) => Some(watermark),
        _ => None,
    }
}
