//! Queries about positions: those found lost without an admin's request, and the holder of a token.

use std::collections::BTreeMap;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{
    Identity, Layout, LayoutReply, LayoutRequest, Position, ReadAnswer, SealReply, SequencerReply,
    SequencerRequest, ServerEntry, ServerKind, Span, Stripes, Term, TokenHolder, UnitReply,
    UnitRequest,
};

use crate::chain::spans;
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::Unavailable;
use crate::control::change::plan::{LayoutEdit, PlanError, complete_from};
use crate::control::change::seal::describe_listed;
use crate::log::Log;

/// Most separate spans that are found lost at once, since a layout holds few. Beyond that, one span
/// covers those of a chain.
const MISSING_MAX: usize = 64;
const UNBOUNDED: Position = Position(u64::MAX);

/// For each chain that may have lost records, the positions that none of its units holds; and the
/// highest end that units of such an open chain reported. The units are sealed.
///
/// # Errors
/// [`PlanError::Missing`]: without a unit's answer, a loss would be either missed or invented.
pub(crate) async fn find_missing(
    log: &Log,
    old: &Layout,
    change: &LayoutEdit,
    sealed: &BTreeMap<Identity, SealReply>,
) -> Result<(BTreeMap<(Position, usize), Vec<Span>>, Position), PlanError> {
    let term = old.term.next();
    let mut missing = BTreeMap::new();
    let mut highest = Position::FIRST;
    for (chain, stripes) in old.chains() {
        let units: Option<Vec<&SealReply>> = chain.units.iter().map(|it| sealed.get(it)).collect();
        let Some(units) = units else {
            continue;
        };
        let searched = spans::intersect(&change.searched, &[stripes.span]);
        let is_searched = !searched.is_empty();
        let mut unheld = if may_have_lost(old, stripes, &units) {
            vec![stripes.span]
        } else if is_searched {
            searched
        } else {
            continue;
        };

        let mut reporting = vec![];
        for unit in units {
            let listed = old.unit(unit.identity).expect("chains have listed units");
            let silent = |_| PlanError::Missing(vec![listed.name.to_string()]);
            let described = describe_listed(log, listed, ServerKind::LogUnit).await;
            let (present, _) = described.map_err(silent)?;
            let unknown = unknown_spans(log, &present, term, unit, stripes).await;
            unheld = spans::intersect(&unheld, &unknown.map_err(silent)?);
            if !unit.synced {
                reporting.push(unit);
            }
        }
        if unheld.is_empty() {
            continue;
        }

        // A layout server that is down holds this up, while the cluster is sealed.
        let ends = join_all(reporting.into_iter().map(|unit| async move {
            let reported = last_reported_end(log, old, unit.identity).await;
            reported.unwrap_or_default().max(unit.end)
        }));
        let end = ends.await.into_iter().max().unwrap_or_default();

        let before: usize = missing.values().map(Vec::len).sum();
        if unheld.len() > 1 && before + unheld.len() > MISSING_MAX {
            unheld = vec![Span::new(unheld[0].start, unheld[unheld.len() - 1].end)];
        }
        if end > stripes.span.start || is_searched {
            missing.insert((stripes.span.start, usize::from(stripes.index)), unheld);
            if stripes.span.start == old.open_segment().start {
                highest = highest.max(end);
            }
        }
    }
    Ok((missing, highest))
}

/// True if positions of `stripes` that all `units` lack may have held records.
///
/// In the open segment they are holes, unless all units report a loss. In a closed segment one new
/// report is enough, if no unit is complete: the others may have reported theirs in earlier terms,
/// and not recovered yet. Holes there that no client has filled yet look the same, and count as
/// lost.
fn may_have_lost(old: &Layout, stripes: Stripes, units: &[&SealReply]) -> bool {
    let start = stripes.span.start;
    // The term that listed an incarnation has judged its report, even if it was never announced.
    let is_new = |unit: &SealReply| {
        let listed = old.unit(unit.identity);
        listed.is_some_and(|listed| listed.incarnation != unit.incarnation)
    };
    let is_complete = |unit: &&SealReply| complete_from(old, unit).is_some_and(|it| it <= start);
    units.iter().all(|unit| !unit.synced)
        || start < old.open_segment().start
            && units.iter().any(|unit| !unit.synced && is_new(unit))
            && !units.iter().any(is_complete)
}

/// The positions of `stripes` of which a sealed unit has no trace, also those between its end and
/// the start of its membership.
async fn unknown_spans(
    log: &Log,
    unit: &ServerEntry,
    term: Term,
    sealed: &SealReply,
    stripes: Stripes,
) -> Result<Vec<Span>, ServerFailure> {
    let known_from = sealed.member_from.unwrap_or(UNBOUNDED);
    let mut unknown = vec![Span::new(sealed.end, known_from)];
    let mut page = Some(stripes.span.start);
    while let Some(from) = page {
        let request = UnitRequest::Lacking {
            stripes,
            from,
            count_max: SPANS_MAX as u32,
        };
        match log.calls.unit(unit, term, request).await? {
            UnitReply::Lacking { spans, next } if next.is_none_or(|next| next > from) => {
                let is_unknown = |answer: &&ReadAnswer| matches!(answer, ReadAnswer::Unknown(_));
                unknown.extend(spans.iter().filter(is_unknown).map(ReadAnswer::span));
                page = next;
            }
            _ => return Err(unexpected(&unit.name)),
        }
    }
    Ok(spans::union([&unknown]))
}

/// The end that `unit` last reported to any layout server, if it did.
async fn last_reported_end(log: &Log, old: &Layout, unit: Identity) -> Option<Position> {
    let reported = join_all(old.layout_servers.iter().map(|server| async move {
        let request = LayoutRequest::Progress { unit };
        match log.calls.layout(server, old.term, request).await {
            Ok(LayoutReply::Progress(reported)) => reported,
            Ok(_) | Err(_) => None,
        }
    }));
    reported.await.into_iter().flatten().map(|it| it.end).max()
}

/// The client to which `position` was issued. The sequencer remembers some ten thousand
/// batches, and none across a restart.
///
/// # Errors
/// [`Unavailable`].
pub fn token_holder(
    log: &Log,
    position: Position,
) -> BoxFuture<'_, Result<Option<TokenHolder>, Unavailable>> {
    Box::pin(log.retry(move |newest| async move {
        let request = SequencerRequest::Issued { position };
        match log.ask_sequencer(&newest.layout, request).await? {
            SequencerReply::Issued(issued) => Ok(issued),
            _ => Err(unexpected(&"the sequencer").into()),
        }
    }))
}
