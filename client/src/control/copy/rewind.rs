//! The rewind of a removed unit to the entries that it can prove (6.8b).
//!
//! ```text
//! seal it ─▶ send it the trim points ─▶ compare it with the listed units ─▶ rewind it
//! ```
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
//! It then gets copies of later entries (`learner.rs`). If a term comes without it, it keeps those
//! in the same way, as far as their positions were certainly issued once.
//!
//! Source: Kafka's followers find their cut by leader epoch (KIP-101).

use milonga_wire::{
    Backpointers, Chain, EntryHead, Identity, Layout, Position, Refusal, ServerEntry, Span,
    StreamTrim, UnitReply, UnitRequest,
};

use crate::chain::tombstones::{fetch_trims, send_trims};
use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::retry::Interruption;
use crate::control::change::error::ChangeError;
use crate::control::change::plan::is_closed_only;
use crate::control::change::seal::seal_unit;
use crate::control::copy::outlines::{Reference, find_difference, read_page};
use crate::control::copy::reset::{ResetError, check_copies, find_removed};
use crate::control::copy::rewind_proof::{Witnesses, may_delete};
use crate::control::copy::sole_copies::{SearchDepth, layouts_since};
use crate::control::copy::sources::Sources;
use crate::control::health::describe::{described_server, is_empty};
use crate::control::health::unit_history::{ReadableUnit, is_foreign};
use crate::log::Log;
use crate::trim::streams::reachable_trims;
use crate::trim::table::TrimTable;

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

/// A removed unit that holds nothing but entries of the log (REWIND-1).
pub(crate) struct RewoundUnit {
    /// The unit under its new identity.
    pub(super) unit: ServerEntry,
    /// The number of the open chain in which its place is free.
    pub(super) chain: usize,
    /// True if a proposer has sealed it for the next term, so that it takes no more copies.
    pub(super) is_sealed: bool,
}

/// The number of the open chain in which the place of the `removed` unit is free.
pub(crate) async fn find_place(
    log: &Log,
    sources: &Sources,
    removed: &ServerEntry,
) -> Result<Option<usize>, Interruption> {
    let history = layouts_since(log, &sources.layout, removed.identity).await?;
    let vacancy = Vacancy::find(&sources.answering, &history, removed.identity);
    Ok(vacancy.map(|vacancy| vacancy.chain))
}

/// Compares the `removed` unit with the `sources`, and rewinds it unless that was done before.
/// `None` if it cannot keep its entries.
pub(super) async fn compare_and_rewind(
    log: &Log,
    sources: &Sources,
    removed: &ServerEntry,
) -> Result<Option<RewoundUnit>, ReturnError> {
    let layout = &sources.layout;
    let (decided, found) = find_removed(log, &removed.address).await?;
    if decided.layout.term != layout.term {
        let why = "the layout changed meanwhile".to_owned();
        return Err(ResetError::NotCompared(found.name, why).into());
    }
    // It may be a learner. Or another client has rewound it, and died.
    let is_learner = found.former_identity == Some(removed.identity);
    let is_own = is_learner || found.identity == removed.identity;
    if !layout.removed.contains(removed) || !is_own || is_empty(&found) && !is_learner {
        return Ok(None);
    }

    let history = layouts_since(log, layout, removed.identity).await;
    let history = history.map_err(Interruption::from)?;
    let Some(vacancy) = Vacancy::find(&sources.answering, &history, removed.identity) else {
        return Ok(None);
    };

    // Writers of its last term could still add to what is compared. A client that was about to
    // list it may have sealed it for the next term.
    let term = layout.term.max(found.term);
    let mut entry = described_server(&found, &removed.address);
    let (sealed, is_damaged) = seal_unit(log, &entry, term).await?;
    if is_damaged || !sealed.synced {
        return Ok(None);
    }
    entry.incarnation = sealed.incarnation;
    let stored = Span::new(sealed.trimmed, sealed.end);
    let unit = ReadableUnit {
        entry,
        term,
        stored,
    };

    let rule = if is_learner {
        let last = unit.last_record(log).await?;
        KeptEntries::of_learner(&history, &vacancy, last.as_ref())
    } else {
        KeptEntries::of_removed(sources, &history, &vacancy, removed.identity)
    };
    let rewound = Box::pin(rewind_to_log(log, sources, &unit, &rule)).await?;
    Ok(rewound.map(|unit| RewoundUnit {
        unit,
        chain: vacancy.chain,
        is_sealed: term > layout.term,
    }))
}

/// The rules by which a unit keeps entries. Pure.
struct KeptEntries {
    /// The positions from here on may have been issued again.
    below: Position,
    /// True if it was rewound before, and needs no new identity.
    is_learner: bool,
    /// A learner's trim points above this may have been lost with their positions.
    trims_max: Option<Position>,
    witnesses: Witnesses,
}

impl KeptEntries {
    fn of_removed(sources: &Sources, history: &[Layout], left: &Vacancy, unit: Identity) -> Self {
        Self {
            below: left.left_at,
            is_learner: false,
            trims_max: None,
            witnesses: Witnesses::of_removed(sources, history, unit),
        }
    }

    /// A learner was compared before it got its `last` record, so only later terms matter.
    fn of_learner(history: &[Layout], left: &Vacancy, last: Option<&EntryHead>) -> Self {
        let since = last.map(|last| last.term);
        let later = history.iter().take_while(|then| Some(then.term) > since);
        let later = &history[..=later.count().min(left.age - 1)];
        let has_copies = last.is_some_and(|last| last.position >= left.left_at);
        let witnessed_end = if left.stayed_listed && !has_copies {
            // It may have tombstones that are no copies.
            left.left_at
        } else {
            find_witnessed_end(later)
        };

        // It may have got records that only their source held, which the next term has dropped.
        let next = history.iter().rfind(|then| Some(then.term) > since);
        let next_start = next.map(|next| next.open_segment().start);
        let reissued = next_start.filter(|start| last.is_some_and(|last| last.position >= *start));
        let reissued = reissued.filter(|_| has_copies);
        Self {
            below: witnessed_end.min(reissued.unwrap_or(witnessed_end)),
            is_learner: true,
            trims_max: Some(witnessed_end),
            witnesses: Witnesses::of_learner(witnessed_end),
        }
    }
}

/// Deletes all of the sealed `unit` from its first difference on. Returns it under its new
/// identity; `None` if it cannot keep its entries.
async fn rewind_to_log(
    log: &Log,
    sources: &Sources,
    unit: &ReadableUnit,
    rule: &KeptEntries,
) -> Result<Option<ServerEntry>, ReturnError> {
    let (layout, answering) = (&sources.layout, &sources.answering);
    let (own, stored) = ((&unit.entry, unit.term), unit.stored);
    let mut proved = unit.clone();
    if rule.is_learner {
        proved.stored.end = rule.below.clamp(stored.start, stored.end.max(stored.start));
    }
    let trims = reachable_trims(log, answering).await;
    if is_foreign(log, layout, &proved, &sources.units).await?
        || has_trimmed_more(log, sources, unit, &trims, rule.trims_max).await?
    {
        return Ok(None);
    }

    let trims = trims_below(&trims, rule.below);
    send_trims(&log.calls, &unit.entry, unit.term, &trims).await?;
    let kept = Span::new(Position::FIRST, rule.below.min(stored.end));
    let reference = if rule.is_learner {
        Reference::Tail
    } else {
        Reference::Decided
    };
    let differs_at = find_difference(log, answering, own, kept, reference).await?;

    let to = differs_at.unwrap_or(kept.end);
    let deleted = Span::new(to.max(stored.start), stored.end.max(to));
    if rule.is_learner && deleted.is_empty() {
        return Ok(Some(unit.entry.clone()));
    }
    if !may_delete(log, sources, unit, deleted, &rule.witnesses).await? {
        if !sources.are_all_serving() {
            return Ok(None);
        }
        // Their writers may have appended them again.
        check_copies(log, layout, &unit.entry, SearchDepth::Rewind(to)).await?;
    }
    let Some(rewound) = rewind(log, layout, &unit.entry, to).await? else {
        return Ok(None);
    };
    tracing::info!(unit = %rewound.name, below = %to, "a removed unit keeps its records");

    // A rewind keeps tombstones, also at positions that were issued again.
    let mut above = Span::new(kept.end, stored.end);
    let own = (&rewound, unit.term);
    let has_more = !above.is_empty() && !read_page(log, own, &mut above).await?.is_empty();
    Ok((!has_more).then_some(rewound))
}

/// True if `unit` has trimmed records that the log keeps despite its `trims`. Trim points spread to
/// all units (GC-7), and nothing in them shows which history decided them. One above `trims_max`
/// may have been lost with its positions, and would make future records dead.
async fn has_trimmed_more(
    log: &Log,
    sources: &Sources,
    unit: &ReadableUnit,
    trims: &TrimTable,
    trims_max: Option<Position>,
) -> Result<bool, Interruption> {
    let layout = &sources.answering;
    if unit.stored.start > sources.trimmed() {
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
        Err(ServerFailure::Refused(
            _,
            Refusal::Damaged | Refusal::DiskFull | Refusal::InUse { .. },
        )) => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// The place that a removed unit has left in a chain, and that no other has taken.
#[derive(Debug, Eq, PartialEq)]
struct Vacancy {
    /// The number of the chain in the newest open segment.
    chain: usize,
    /// The number of terms without the unit, and the start of the first.
    age: usize,
    left_at: Position,
    /// True if that term still listed it for closed segments.
    stayed_listed: bool,
}

impl Vacancy {
    /// Looks for the place of `unit` among the `answering` ones. `history` begins with the newest
    /// layout.
    fn find(answering: &Layout, history: &[Layout], unit: Identity) -> Option<Self> {
        let (age, former) = history.iter().enumerate().find_map(|(age, layout)| {
            let mut chains = layout.open_segment().chains.iter();
            Some((age, chains.find(|it| it.units.contains(&unit))?))
        })?;
        let next = &history[age.checked_sub(1)?];
        // A mirror's terms may start below what its units hold.
        if history[..=age].iter().any(|it| it.settings.is_mirror()) {
            return None;
        }

        // From term to term, a chain goes on where one of its units does.
        let (mut chain, mut units) = (0, former);
        for later in history[..age].iter().rev() {
            let mut chains = later.open_segment().chains.iter().enumerate();
            let goes_on = |other: &Chain| other.units.iter().any(|id| units.units.contains(id));
            (chain, units) = chains.find(|(_, other)| goes_on(other))?;
        }

        let own = history[age].unit(unit)?;
        let left = &answering.open_segment().chains[chain];
        if !(1..answering.settings.replicas.into()).contains(&left.units.len())
            || answering
                .units_of(left)
                .any(|unit| unit.shares_machine(own))
        {
            return None;
        }

        Some(Self {
            chain,
            age,
            left_at: next.open_segment().start,
            stayed_listed: next.unit(unit).is_some(),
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
