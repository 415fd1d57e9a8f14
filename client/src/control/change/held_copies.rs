//! Asks sealed units how much of the closed segments they hold, for the plan of the next layout.

use std::collections::{BTreeMap, BTreeSet};

use milonga_host::join_all;
use milonga_wire::limits::{FILL_POSITIONS_MAX, SPANS_MAX};
use milonga_wire::{
    ClusterMode, Identity, Layout, Position, SealReply, ServerEntry, ServerKind, Span, Stripes,
    Term, UnitReply, UnitRequest,
};

use crate::chain::spans;
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::control::change::plan::{
    LayoutEdit, PlanError, SealAnswers, closed_chains, is_closed_only, lists, stripes_given_up,
    vouches_from,
};
use crate::control::change::seal::describe_listed;
use crate::log::Log;

const UNBOUNDED: Position = Position(u64::MAX);
/// Queries in a row that find nothing, after which a copy counts as ended. Appends wait meanwhile.
/// If the unit holds more, healing compares that before it lists the unit.
const HOLE_PAGES_MAX: u32 = 64;

/// Finds the units that hold every position of the closed chains that gain or lose a member (P3,
/// P6). Positions that were never acknowledged while a unit was a member may be missing there: they
/// can be neither written nor filled until silent members leave. Not if the unit has damaged
/// records, since one of those may be what is missing.
pub(crate) async fn find_full_copies(
    log: &Log,
    old: &Layout,
    term: Term,
    change: &LayoutEdit,
    sealed: &BTreeMap<Identity, SealReply>,
    damaged: &BTreeSet<Identity>,
) -> BTreeSet<(Position, usize, Identity)> {
    let mut questions = vec![];
    for (name, chain, stripes) in closed_chains(old) {
        let stays = |unit: &Identity| sealed.contains_key(unit) && !change.leaves(unit);
        let listed = change
            .list
            .iter()
            .filter(|(at, of, _)| (*at, *of) == name)
            .map(|(_, _, unit)| (*unit, UNBOUNDED));
        let loses = !chain.units.iter().all(stays);
        let members = chain.units.iter().filter(|_| loses).map(|unit| {
            let intact = sealed.get(unit).filter(|_| !damaged.contains(unit));
            let complete_from = intact.map(|sealed| vouches_from(old, change, sealed));
            (*unit, complete_from.unwrap_or(UNBOUNDED))
        });
        let asked = members.chain(listed).filter(|(unit, _)| stays(unit));
        questions.extend(asked.map(|(unit, complete_from)| (name, stripes, unit, complete_from)));
    }

    let answers = questions.into_iter().map(
        |((start, number), stripes, unit, complete_from)| async move {
            let mut known = old.units.iter().chain(&old.spares);
            let listed = known.find(|known| known.identity == unit)?;
            let (_, lacking) = first_missing(log, listed, term, stripes).await.ok()?;
            let is_full = lacking >= complete_from || stripes.run_from(lacking).is_none();
            is_full.then_some((start, number, unit))
        },
    );
    join_all(answers).await.into_iter().flatten().collect()
}

/// Adds the unfinished copies of positions that are given up to `seals`. Their units may be the
/// last ones with those records; and they would keep them, while the listed units get junk (P6).
///
/// # Errors
/// [`PlanError::Missing`]: a unit that does not answer may have a copy.
pub(crate) async fn add_partial_copies(
    log: &Log,
    old: &Layout,
    change: &LayoutEdit,
    seals: &mut SealAnswers,
) -> Result<(), PlanError> {
    // Other units may hold entries that were decided otherwise since (H7).
    let serving = old.units.iter().filter(|unit| !is_closed_only(old, unit));
    let joining = change.successors();
    let targets = serving
        .chain(&old.spares)
        .chain(joining)
        .filter_map(|unit| {
            let sealed = seals.units.get(&unit.identity)?;
            let stored = Span::new(sealed.trimmed, sealed.end.max(sealed.trimmed));
            (!change.leaves(&unit.identity)).then_some((unit, stored))
        });

    let mut questions = vec![];
    for (name, stripes) in stripes_given_up(old, change, seals) {
        let segment = old.segment_of(name.0);
        for (unit, stored) in targets.clone() {
            let span = stripes.span.intersect(stored);
            if !span.is_empty() && !lists(segment, &unit.identity) {
                questions.push((name, Stripes { span, ..stripes }, unit));
            }
        }
    }

    let answers = questions
        .iter()
        .map(|(_, stripes, unit)| measure_copy(log, unit, old.term.next(), *stripes));
    let answers = join_all(answers).await;

    // A unit serves one chain of a segment.
    let mut taken = BTreeSet::new();
    for ((name, stripes, unit), answer) in questions.into_iter().zip(answers) {
        let answer = answer.map_err(|_| PlanError::Missing(vec![unit.name.to_string()]))?;
        let Some(copy) = answer.filter(|_| taken.insert((name.0, unit.identity))) else {
            continue;
        };
        let span = Span::new(stripes.span.start, copy.end);
        let held = Stripes { span, ..stripes };
        seals.partial_copies.push((held, unit.identity));
        if let Some(missing) = seals.missing.get_mut(&name) {
            *missing = spans::without(missing, Span::new(span.start, copy.watermark));
        }
    }
    Ok(())
}

/// [`SealAnswers::first_gap`], if `old` is the layout of an inconsistent mirror. A unit that does
/// not answer may lack all of the open segment.
pub(crate) async fn find_first_gap(
    log: &Log,
    old: &Layout,
    sealed: &BTreeMap<Identity, SealReply>,
) -> Option<Position> {
    if !matches!(old.settings.mode, ClusterMode::Inconsistent { .. }) {
        return None;
    }

    let open = old.open_segment();
    let mut questions = vec![];
    for (number, chain) in open.chains.iter().enumerate() {
        let units = old
            .units_of(chain)
            .filter(|it| sealed.contains_key(&it.identity));
        questions
            .extend(units.map(|it| first_missing(log, it, old.term.next(), open.stripes(number))));
    }

    let answers = join_all(questions).await;
    answers
        .into_iter()
        .map(|it| it.map_or(open.start, |(_, lacking)| lacking))
        .min()
}

/// The part of some stripes that a unit holds.
struct CopyExtent {
    /// The first position that it lacks.
    watermark: Position,
    /// The position after the last one that it holds. A step of a copy passes damaged records.
    end: Position,
}

/// The extent of the copy of `stripes` on a sealed unit, if it has one.
async fn measure_copy(
    log: &Log,
    unit: &ServerEntry,
    term: Term,
    stripes: Stripes,
) -> Result<Option<CopyExtent>, ServerFailure> {
    let (unit, watermark) = first_missing(log, unit, term, stripes).await?;
    let watermark = watermark.min(stripes.span.end);
    let mut from = watermark;
    let mut end = watermark;
    let mut empty_pages = 0;
    while empty_pages < HOLE_PAGES_MAX
        && let Some(run) = stripes.run_from(from)
    {
        // A unit limits both the positions and the spans of a query.
        let window = Span::new(run.start, run.start.plus(FILL_POSITIONS_MAX));
        let mut page = spans::of_stripes(stripes, window);
        page.truncate(SPANS_MAX);
        from = page.last().map_or(window.end, |last| last.end);

        let spans = page.clone();
        let request = UnitRequest::Missing {
            spans,
            waits: false,
        };
        let held = match log.calls.unit(&unit, term, request).await {
            Ok(UnitReply::Missing { spans, .. }) => {
                spans::intersect(&page, &spans::complement(&spans))
            }
            other => return Err(other.err().unwrap_or_else(|| unexpected(&unit.name))),
        };
        (end, empty_pages) = held
            .last()
            .map_or((end, empty_pages + 1), |last| (last.end, 0));
    }

    let first = stripes.run_from(stripes.span.start);
    let has_any = first.is_some_and(|first| first.start < end);
    Ok(has_any.then_some(CopyExtent { watermark, end }))
}

/// A sealed unit in its present incarnation, and the first position of `stripes` that it lacks.
async fn first_missing(
    log: &Log,
    unit: &ServerEntry,
    term: Term,
    stripes: Stripes,
) -> Result<(ServerEntry, Position), ServerFailure> {
    let (unit, _) = describe_listed(log, unit, ServerKind::LogUnit).await?;
    let request = UnitRequest::Watermark { stripes };
    match log.calls.unit(&unit, term, request).await? {
        UnitReply::Watermark(watermark) => Ok((unit, watermark)),
        _ => Err(unexpected(&unit.name)),
    }
}
