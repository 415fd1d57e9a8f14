//! The return of a removed unit with the entries that it can prove (6.8b).
//!
//! ```text
//! seal it ─▶ send it the trim points ─▶ compare it with the log ─▶ rewind it ─▶ list it (one term)
//! ```
//! Healing then copies only what it lacks, as if an earlier copy had been interrupted.
//!
//! - REWIND-1 A rewound unit holds nothing but entries of the log, dead records, and tombstones of
//!   those. It has a new identity, so no older copy of its directory can take its place.
//!
//! The unit first proves that it has the log's history (HISTORY-2). Then two things may differ. The
//! positions from the start of the first term without the unit were issued again, so it keeps none
//! of them. Below, each position was issued once: if both have a record there, it is the same. But
//! the log may have junk in its place, or may have deleted its stream. Outlines show that without
//! reading any record (`outlines.rs`).
//!
//! A unit may stay out after its rewind, and get copies of later entries (`learner.rs`). It keeps
//! those in the same way, as far as their positions were certainly issued once.
//!
//! Source: Kafka's followers find their cut by leader epoch (KIP-101).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::join_all;
use milonga_wire::{
    Backpointers, DecidedLayout, Identity, Layout, Position, Refusal, ServerEntry, Span,
    StreamTrim, Term, TermCause, UnitReply, UnitRequest,
};

use crate::chain::tombstones::{fetch_trims, send_trims};
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::Interruption;
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::{LayoutEdit, is_closed_only};
use crate::control::change::seal::seal_unit;
use crate::control::copy::outlines::{find_difference, read_page};
use crate::control::copy::reset::{ResetError, check_copies, find_removed};
use crate::control::copy::sole_copies::{SearchDepth, recent_layouts};
use crate::control::health::describe::{describe_writable, described_server, is_empty};
use crate::control::health::unit_history::{ReadableUnit, is_foreign_to_log};
use crate::log::Log;
use crate::trim::streams::reachable_trims;
use crate::trim::table::TrimTable;

/// Time for which a rewound unit waits for the others of its machine, beyond the time that it took
/// itself. Slower ones return in a later term.
const SIBLINGS_WAIT: Duration = Duration::from_secs(2);

/// The reason why a removed unit has not returned. The attempt can be repeated.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReturnError {
    /// It must not lose any record yet, or did not answer.
    #[error(transparent)]
    Reset(#[from] ResetError),
    /// It could not be compared with the log.
    #[error(transparent)]
    Compare(#[from] Interruption),
    /// The term that lists it was not made.
    #[error(transparent)]
    Change(#[from] ChangeError),
}

impl From<ServerFailure> for ReturnError {
    fn from(failure: ServerFailure) -> Self {
        Self::Reset(failure.into())
    }
}

/// A removed unit that is sealed, and holds nothing but entries of the log (REWIND-1).
pub(super) struct RewoundUnit {
    /// The layout in whose term it was compared.
    pub(super) layout: Layout,
    /// The unit under its new identity.
    pub(super) unit: ServerEntry,
    pub(super) vacancy: Vacancy,
}

/// Takes the `removed` unit back into its chain, with its entries, and with it the other units of
/// its machine that can keep theirs. Returns the next layout, which may be another client's; or
/// `None` if the unit can return only empty.
pub(crate) async fn rewind_and_list(
    log: &Log,
    removed: &ServerEntry,
) -> Result<Option<Arc<DecidedLayout>>, ReturnError> {
    let clock = &log.host().clock;
    let began = clock.now();
    let Some(RewoundUnit {
        layout,
        unit,
        vacancy,
    }) = compare_and_rewind(log, removed).await?
    else {
        return Ok(None);
    };

    // Each term for one unit would void the comparisons of the others.
    let (term, limit) = (layout.term, SIBLINGS_WAIT + clock.now().since(began));
    let siblings: Vec<_> = layout
        .removed
        .iter()
        .filter(|it| *it != removed && it.shares_machine(removed))
        .map(|sibling| clock.within(limit, rewind_sibling(log, sibling, term)))
        .collect();

    let mut by_chain = BTreeMap::from([(vacancy.chain, unit)]);
    for sibling in join_all(siblings).await.into_iter().flatten().flatten() {
        by_chain
            .entry(sibling.vacancy.chain)
            .or_insert(sibling.unit);
    }

    let edit = LayoutEdit {
        rewound: by_chain.values().map(|it| it.identity).collect(),
        join: by_chain.into_iter().collect(),
        cause: TermCause::UnitReturned(removed.name.clone()),
        ..LayoutEdit::default()
    };
    let why = format!("{} answers again, and keeps its records", removed.name);
    Ok(Some(make_layout(log, term, &edit, &why).await?))
}

/// [`compare_and_rewind`] for a unit that may return in the term after `term`, with another one.
async fn rewind_sibling(log: &Log, sibling: &ServerEntry, term: Term) -> Option<RewoundUnit> {
    describe_writable(log, sibling, term).await?;
    match compare_and_rewind(log, sibling).await {
        Ok(rewound) => rewound,
        Err(ReturnError::Reset(ResetError::HasSoleCopies(..))) => None,
        Err(_) if log.is_newer_than(term) => None,
        // Another client may have rewound it meanwhile, which changes its identity.
        Err(_) => compare_and_rewind(log, sibling).await.ok()?,
    }
}

/// Compares the `removed` unit with the log, and rewinds it unless that was done before. `None` if
/// it can return only empty.
pub(super) async fn compare_and_rewind(
    log: &Log,
    removed: &ServerEntry,
) -> Result<Option<RewoundUnit>, ReturnError> {
    let (decided, found) = find_removed(log, &removed.address).await?;
    let layout = &decided.layout;
    // It may be a learner. Or another client has rewound it, and died.
    let is_rewound = found.former_identity == Some(removed.identity);
    let is_same = found.identity == removed.identity;
    if !layout.removed.contains(removed) || !(is_same || is_rewound) || is_empty(&found) {
        return Ok(None);
    }

    let history = recent_layouts(log, layout)
        .await
        .map_err(Interruption::from)?;
    let Some(vacancy) = Vacancy::find(&history, removed.identity) else {
        return Ok(None);
    };

    let mut unit = described_server(&found, &removed.address);
    if is_same {
        check_copies(log, layout, &unit, SearchDepth::Rewind(vacancy.left_at)).await?;
    }

    // A client that was about to list it may have sealed it for the next term.
    let term = layout.term.max(found.term);
    // Writers of its last term could still add to what is compared.
    let (sealed, is_damaged) = seal_unit(log, &unit, term).await?;
    if is_damaged || !sealed.synced {
        return Ok(None);
    }
    unit.incarnation = sealed.incarnation;

    let sealed = ReadableUnit {
        entry: unit.clone(),
        term,
        stored: Span::new(sealed.trimmed, sealed.end),
    };
    let trims = reachable_trims(log, layout).await;
    let trims_max = is_rewound.then_some(vacancy.copies_below);
    if is_foreign_to_log(log, layout, &sealed).await?
        || has_trimmed_more(log, layout, &sealed, &trims, trims_max).await?
    {
        return Ok(None);
    }

    let kept_below = if is_same {
        vacancy.left_at
    } else {
        vacancy.copies_below
    };
    send_trims(&log.calls, &unit, term, &trims_below(&trims, kept_below)).await?;
    let kept = Span::new(
        Position::FIRST,
        kept_below.min(sealed.stored.end.max(vacancy.left_at)),
    );
    let differs_at = find_difference(log, layout, (&unit, term), kept).await?;

    if is_same {
        if let Some(to) = differs_at {
            // A listed unit that has just found damage looks the same, and may need this copy.
            check_copies(log, layout, &unit, SearchDepth::Rewind(to)).await?;
        }
        let to = differs_at.unwrap_or(kept.end);
        let Some(rewound) = rewind(log, layout, &unit, to).await? else {
            return Ok(None);
        };
        tracing::info!(unit = %unit.name, below = %to, "a removed unit keeps its records");
        unit = rewound;
    } else if differs_at.is_some() {
        return Ok(None);
    }

    // A unit that stayed for closed segments got later trim points, and may have tombstones at
    // positions that were issued again.
    let mut above = Span::new(kept.end, sealed.stored.end);
    if !above.is_empty() && !read_page(log, (&unit, term), &mut above).await?.is_empty() {
        return Ok(None);
    }

    Ok(Some(RewoundUnit {
        layout: decided.layout,
        unit,
        vacancy,
    }))
}

/// True if `unit` has trimmed records that the log keeps despite its `trims`. Trim points spread to
/// all units (GC-7), and nothing in them shows which history decided them. One above `trims_max`
/// may have been lost with its positions, and would make future records dead.
async fn has_trimmed_more(
    log: &Log,
    layout: &Layout,
    unit: &ReadableUnit,
    trims: &TrimTable,
    trims_max: Option<Position>,
) -> Result<bool, Interruption> {
    if unit.stored.start > log.trimmed().await? {
        return Ok(true);
    }

    let (mut own, _) = fetch_trims(&log.calls, &unit.entry, unit.term, 0).await?;
    own.retain(|(trim, _)| trims.is_raised_by(*trim));
    for (StreamTrim { stream, to }, _) in own {
        if trims_max.is_some_and(|max| to > max) {
            return Ok(true);
        }

        // A stream that the log has forgotten has no trim point, but no record either (GC-10).
        let span = Span::new(trims.point_of(stream), to);
        for listed in &layout.units {
            let request = UnitRequest::StreamPositions {
                stream,
                span,
                count_max: 1,
            };
            let reply = log.calls.unit(listed, layout.term, request).await?;
            if !matches!(reply, UnitReply::StreamPositions { positions, next: None, .. } if positions.is_empty())
            {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// The trim points of the log, but none above `limit`: a record that the unit has there may be
/// dead, while the log has a live one at its position. Its tombstone would outlast the rewind.
fn trims_below(trims: &TrimTable, limit: Position) -> Vec<(StreamTrim, Backpointers)> {
    let below = trims.points().map(|StreamTrim { stream, to }| {
        let to = to.min(limit);
        (StreamTrim { stream, to }, Backpointers::Known(vec![]))
    });
    below.collect()
}

/// The unit under its new identity; `None` if it cannot keep its entries.
async fn rewind(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
    to: Position,
) -> Result<Option<ServerEntry>, ServerFailure> {
    let of = unit.identity;
    let request = UnitRequest::Rewind { of, to };
    match log.calls.unit(unit, layout.term, request).await {
        Ok(UnitReply::Reset {
            identity,
            incarnation,
        }) => Ok(Some(ServerEntry {
            identity,
            incarnation,
            ..unit.clone()
        })),
        Ok(_) => Err(unexpected(&unit.name)),
        Err(ServerFailure::Refused(_, Refusal::Damaged | Refusal::DiskFull)) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Sorts the removed `units` by their use for a stopped chain: first its own, then those that can
/// join any chain once they are emptied, and last those that would return to a chain which takes
/// appends without them. Each return takes a term.
pub(crate) async fn sort_by_need(log: &Log, layout: &Layout, units: &mut [&ServerEntry]) {
    // Any order will do in the end.
    let Ok(history) = recent_layouts(log, layout).await else {
        return;
    };

    let chains = &layout.open_segment().chains;
    units.sort_by_key(|unit| match Vacancy::find(&history, unit.identity) {
        Some(vacancy) if layout.shortfall_of(&chains[vacancy.chain]) > 0 => 0,
        None => 1,
        Some(_) => 2,
    });
}

/// The place that a removed unit has left in a chain, and that no other has taken.
#[derive(Debug, Eq, PartialEq)]
pub(super) struct Vacancy {
    /// The number of the chain in the newest open segment.
    pub(super) chain: usize,
    /// The start of the first open segment without the unit.
    left_at: Position,
    /// The end of the positions at which copies that it has got since its rewind stay right.
    pub(super) copies_below: Position,
}

impl Vacancy {
    /// Looks for the place of `unit` in `history`, which begins with the newest layout.
    fn find(history: &[Layout], unit: Identity) -> Option<Self> {
        let (age, former) = history.iter().enumerate().find_map(|(age, layout)| {
            let mut chains = layout.open_segment().chains.iter();
            Some((age, chains.find(|it| it.units.contains(&unit))?))
        })?;
        let next = &history[age.checked_sub(1)?];
        // A mirror's terms may start below what its units hold.
        if history[..=age].iter().any(|it| it.settings.is_mirror()) {
            return None;
        }

        let newest = &history[0];
        let own = history[age].unit(unit)?;
        let name_of = |layout: &Layout, unit: &Identity| Some(layout.unit(*unit)?.name.clone());
        // By name, since the others may have returned under new identities themselves.
        let peers = former.units.iter().map(|it| name_of(&history[age], it));
        let peers: Vec<_> = peers.flatten().collect();
        let chain = newest.open_segment().chains.iter().position(|chain| {
            chain.units.len() < usize::from(newest.settings.replicas)
                && newest.units_of(chain).any(|it| peers.contains(&it.name))
                && !newest.units_of(chain).any(|it| it.shares_machine(own))
        })?;

        // A unit that stayed for closed segments may have tombstones that are no copies.
        let copies_below = if next.unit(unit).is_some() {
            next.open_segment().start
        } else {
            find_witnessed_end(&history[..age])
        };
        Some(Self {
            chain,
            left_at: next.open_segment().start,
            copies_below,
        })
    }
}

/// The start of the first term that may have issued the position of a decided entry again, after
/// the oldest of `history`. A unit of each chain that has kept running rules that out.
fn find_witnessed_end(history: &[Layout]) -> Position {
    let is_witnessed = |newer: &Layout, older: &Layout| {
        let has_kept_running =
            |unit: &ServerEntry| newer.units.contains(unit) && !is_closed_only(newer, unit);
        let mut chains = older.open_segment().chains.iter();
        chains.all(|chain| older.units_of(chain).any(has_kept_running))
    };

    let first = history
        .windows(2)
        .rfind(|pair| !is_witnessed(&pair[0], &pair[1]));
    first.map_or(Position(u64::MAX), |pair| pair[0].open_segment().start)
}
