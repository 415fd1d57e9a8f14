//! Queries about positions: those found lost without an admin's request, and the holder of a token.

use std::collections::BTreeMap;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::limits::SPANS_MAX;
use milonga_wire::{
    Identity, Layout, LayoutReply, LayoutRequest, Position, ReadAnswer, SealReply, SequencerReply,
    SequencerRequest, ServerKind, Span, Stripes, Term, TokenHolder, UnitReply, UnitRequest,
};

use crate::chain::spans;
use crate::cluster::calls::unexpected;
use crate::cluster::retry::Unavailable;
use crate::control::seal::describe_listed;
use crate::control::summary::FOUND_LOST;
use crate::log::Log;

/// Most separate spans that are found lost at once, since a layout holds few. Beyond that, one span
/// covers those of a chain.
const MISSING_MAX: usize = 64;
const UNBOUNDED: Position = Position(u64::MAX);

/// For each chain whose units have all lost data, the positions that none of them holds; and the
/// highest end that those units reported. The units are sealed in `term`.
pub(super) async fn find_missing(
    log: &Log,
    old: &Layout,
    term: Term,
    sealed: &BTreeMap<Identity, SealReply>,
) -> (BTreeMap<(Position, usize), Vec<Span>>, Position) {
    let has_lost = |unit: &Identity| sealed.get(unit).is_some_and(|sealed| !sealed.synced);
    let (mut missing, mut highest) = (BTreeMap::new(), Position::FIRST);
    for (chain, stripes) in old.chains() {
        if !chain.units.iter().all(has_lost) {
            continue;
        }
        let (mut unheld, mut end) = (vec![stripes.span], Position::FIRST);
        for unit in chain.units.iter().map(|unit| &sealed[unit]) {
            if let Some(unknown) = unknown_spans(log, old, term, unit, stripes).await {
                unheld = spans::intersect(&unheld, &unknown);
            }
            // Units of older versions do not report their progress, and mean something else by
            // `synced`.
            if let Some(reported) = last_reported_end(log, old, unit.identity).await {
                end = end.max(reported).max(unit.end);
            }
        }
        let before: usize = missing.values().map(Vec::len).sum();
        if unheld.len() > 1 && before + unheld.len() > MISSING_MAX {
            unheld = vec![Span::new(unheld[0].start, unheld[unheld.len() - 1].end)];
        }
        if end > stripes.span.start {
            missing.insert((stripes.span.start, usize::from(stripes.index)), unheld);
            highest = highest.max(end);
        }
    }
    (missing, highest)
}

/// The positions of `stripes` of which a sealed unit has no trace, as far as one answer goes, and all
/// positions after those.
async fn unknown_spans(
    log: &Log,
    old: &Layout,
    term: Term,
    sealed: &SealReply,
    stripes: Stripes,
) -> Option<Vec<Span>> {
    let present = describe_listed(log, old.unit(sealed.identity)?, ServerKind::LogUnit).await;
    let request = UnitRequest::Lacking {
        stripes,
        from: stripes.span.start,
        count_max: SPANS_MAX as u32,
    };
    let answer = log.calls.unit(&present.ok()?.0, term, request).await;
    let Ok(UnitReply::Lacking { spans, next }) = answer else {
        return None;
    };
    let is_unknown = |answer: &&ReadAnswer| matches!(answer, ReadAnswer::Unknown(_));
    let unknown = spans.iter().filter(is_unknown).map(ReadAnswer::span);
    let rest = Span::new(next.unwrap_or(sealed.end), UNBOUNDED);
    Some(spans::union([&unknown.chain([rest]).collect()]))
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

/// The positions that the newest layout declares lost without a request of an admin: every unit
/// that had held them lost them.
pub fn found_lost(log: &Log) -> BoxFuture<'_, Vec<Span>> {
    Box::pin(async move {
        let Some(newest) = log.shared.layouts.known() else {
            return vec![];
        };
        let mut found = vec![];
        for span in &newest.layout.lost {
            let last = Position(span.end.0 - 1);
            let declares = |layout: &Layout| layout.lost_around(last).is_some();
            // A declared position stays declared, so a binary search finds the first layout
            // that declares it.
            let (mut without, mut with) = (0, newest.layout.term.0);
            let mut change = newest.layout.origin.change.clone();
            while without < with {
                let middle = without.midpoint(with);
                let Ok(Some(then)) = log.shared.layouts.decided_at(Term(middle)).await else {
                    break;
                };
                if declares(&then.layout) {
                    with = middle;
                    change = then.layout.origin.change;
                } else {
                    without = middle + 1;
                }
            }
            found.extend(change.contains(FOUND_LOST).then_some(*span));
        }
        found
    })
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
