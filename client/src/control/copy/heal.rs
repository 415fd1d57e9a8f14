//! Healing: copies of closed segments for units that joined after they were written.
//!
//! ```text
//! take a spare (one term) ─▶ resolve a closed range ─▶ copy it ─▶ list the unit (one term)
//! ```
//! Appends continue meanwhile: nothing is sealed except for the two terms. An interrupted copy is
//! continued by the next client that heals, from what the unit holds. Until the unit is listed it
//! has no authority over the range, so a wrong copy does no harm; it is listed only if it holds
//! every position (P6).

use std::cell::LazyCell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Chain, DecidedLayout, Identity, Layout, Position, Segment, ServerEntry, ServerKind,
    ServerState, SpaceClass, Span, Stripes, UnitRequest, WriteMode,
};

use crate::chain::{ChainClient, spans};
use crate::control::change::drive::make_layout;
use crate::control::change::error::ChangeError;
use crate::control::change::finish::trim_unit;
use crate::control::change::plan::{LayoutEdit, closed_chains, is_closed_only};
use crate::control::change::seal::can_be_sealed;
use crate::control::change::stream_tails::{reaches_below, read_stream_tails, send_streams};
use crate::control::change::trimmed_segments::drop_trimmed_segments;
use crate::control::copy::moved_segments::{excess_segments_end, move_segments};
use crate::control::copy::step::{CopyThrottle, HeldEntries, read_step, write_step};
use crate::control::health::decide_if_dead::{DeathVerdict, decide_if_dead};
use crate::control::health::describe::{describe_soon, describe_writable, is_empty};
use crate::log::Log;

/// Time without progress after which another client may take a copy over.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces [`CLAIM_TIMEOUT`] while appends wait for the copy.
const URGENT_CLAIM_TIMEOUT: Duration = Duration::from_millis(300);

/// A closed range with too few copies, and the unit that should get one.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct MissingCopy {
    /// The start of its segment.
    pub segment: Position,
    /// The number of its chain there.
    pub chain: usize,
    /// Its positions.
    pub stripes: Stripes,
    /// The unit to copy to.
    pub unit: ServerEntry,
}

/// The under-replicated closed ranges, and the units to copy them to: first units that share an
/// open chain with the remaining replicas, then spares, then units of later closed segments only.
pub fn gaps(layout: &Layout) -> Vec<MissingCopy> {
    gaps_without(layout, &BTreeSet::new())
}

/// [`gaps`], as if the units of `leaving` held nothing: the copies that must exist before they
/// leave. The units that the layout marks as draining always count among them.
pub(crate) fn gaps_without(layout: &Layout, leaving: &BTreeSet<Identity>) -> Vec<MissingCopy> {
    let replicas = usize::from(layout.settings.replicas);
    let draining = &layout.machines.draining;
    let open = &layout.open_segment().chains;
    // A unit that holds anything cannot join the open segment (P8), which comes first.
    let spares = if may_take_spares(layout) {
        &[]
    } else {
        layout.spares.as_slice()
    };
    let stays = |unit: &Identity| !leaving.contains(unit) && !draining.contains(unit);

    let mut gaps = vec![];
    for segment in layout.segments.iter().filter(|s| s.end.is_some()) {
        let mut named: BTreeSet<Identity> = segment
            .chains
            .iter()
            .flat_map(|chain| chain.units.iter().copied())
            .collect();
        let closed_only = LazyCell::new(|| closed_only_after(layout, segment));
        for (number, chain) in segment.chains.iter().enumerate() {
            let holding = chain.units.iter().filter(|unit| stays(unit)).count();
            let missing = replicas.saturating_sub(holding);
            if chain.unreachable || missing == 0 {
                continue;
            }

            let wanted: Vec<&ServerEntry> = layout
                .units_of(successor_of(open, chain, number))
                .chain(spares)
                .chain(closed_only.iter().copied())
                .filter(|unit| stays(&unit.identity))
                .collect();
            let mut held: Vec<&ServerEntry> = layout
                .units_of(chain)
                .filter(|unit| stays(&unit.identity))
                .collect();

            for _ in 0..missing {
                let free = wanted
                    .iter()
                    .copied()
                    .filter(|unit| !named.contains(&unit.identity));
                let Some(unit) = layout.settings.spread.choose(&held, free) else {
                    break;
                };
                named.insert(unit.identity);
                held.push(unit);
                gaps.push(MissingCopy {
                    segment: segment.start,
                    chain: number,
                    stripes: segment.stripes(number),
                    unit: unit.clone(),
                });
            }
        }
    }
    gaps
}

/// Without a spare, the units that only closed segments after `segment` list. With a copy of
/// `segment`, they can free a unit for the open chain.
fn closed_only_after<'a>(layout: &'a Layout, segment: &Segment) -> Vec<&'a ServerEntry> {
    let mut later: BTreeSet<Identity> = layout
        .segments
        .iter()
        .filter(|it| it.start > segment.start)
        .flat_map(|later| &later.chains)
        .flat_map(|chain| &chain.units)
        .copied()
        .collect();
    for unit in layout.open_segment().chains.iter().flat_map(|it| &it.units) {
        later.remove(unit);
    }
    let is_wanted =
        |unit: &&ServerEntry| layout.spares.is_empty() && later.contains(&unit.identity);
    layout.units.iter().filter(is_wanted).collect()
}

/// True if an open chain lacks a unit while there is a spare on another machine.
fn may_take_spares(layout: &Layout) -> bool {
    let replicas = usize::from(layout.settings.replicas);
    layout.open_segment().chains.iter().any(|chain| {
        let is_apart = |spare| {
            !layout
                .units_of(chain)
                .any(|unit| unit.shares_machine(spare))
        };
        chain.units.len() < replicas && layout.spares.iter().any(is_apart)
    })
}

/// True if an open chain lacks a unit.
pub(crate) fn has_short_chain(layout: &Layout) -> bool {
    let replicas = usize::from(layout.settings.replicas);
    layout
        .open_segment()
        .chains
        .iter()
        .any(|chain| chain.units.len() < replicas)
}

/// A unit of closed segments only that can be freed for an open chain, if one lacks a unit and
/// no spare answers. It joins as a new unit (P8), once others hold its data. Units of `failed` do
/// not count as copies.
///
/// If possible, the data keeps as many copies as it has now. With no more units than replicas that
/// is never possible. Then it keeps as many as the short chain has units, if appends have stopped,
/// or if the unit copies it back once it has joined that chain.
fn find_unit_to_free(layout: &Layout, failed: &BTreeSet<Identity>) -> Option<Identity> {
    let has_spare = layout
        .spares
        .iter()
        .any(|it| !failed.contains(&it.identity));
    if !has_short_chain(layout) || has_spare {
        return None;
    }

    let replicas = usize::from(layout.settings.replicas);
    let open = &layout.open_segment().chains;
    let short = open.iter().min_by_key(|chain| chain.units.len())?;
    let fewest_copies = |closed: &Chain| {
        let gets_copy_back = closed.units.iter().any(|unit| short.units.contains(unit));
        let is_worth_it =
            layout.shortfall_of(short) > 0 || gets_copy_back && layout.lost.is_empty();
        if is_worth_it {
            short.units.len()
        } else {
            replicas
        }
    };

    find_dispensable(layout, failed, |_| replicas)
        .or_else(|| find_dispensable(layout, failed, fewest_copies))
}

/// A unit of closed segments only without which each of its chains can keep its number of copies,
/// or as many as are `enough` for it.
fn find_dispensable(
    layout: &Layout,
    failed: &BTreeSet<Identity>,
    enough: impl Fn(&Chain) -> usize,
) -> Option<Identity> {
    let is_dispensable = |unit: &Identity| {
        let mut without = failed.clone();
        without.insert(*unit);
        let gaps = gaps_without(layout, &without);
        closed_chains(layout).all(|(name, chain, _)| {
            let here = |gap: &&MissingCopy| (gap.segment, gap.chain) == name;
            let held = chain
                .units
                .iter()
                .filter(|held| !failed.contains(held))
                .count();
            !chain.units.contains(unit)
                || !chain.unreachable
                    && held - 1 + gaps.iter().filter(here).count() >= held.min(enough(chain))
        })
    };

    layout
        .units
        .iter()
        .filter(|unit| is_closed_only(layout, unit) && !failed.contains(&unit.identity))
        // For any other chain, machines open new units.
        .filter(|unit| !layout.has_machines() || is_missed_by_its_chain(layout, unit))
        .map(|unit| unit.identity)
        .find(is_dispensable)
}

/// True for a unit of closed segments only whose chain goes on in the open segment, and lacks a
/// unit on its machine.
pub(crate) fn is_missed_by_its_chain(layout: &Layout, unit: &ServerEntry) -> bool {
    let open = &layout.open_segment().chains;
    let mut own =
        closed_chains(layout).filter(|(_, chain, _)| chain.units.contains(&unit.identity));

    is_closed_only(layout, unit)
        && own.any(|((_, number), chain, _)| {
            let successor = successor_of(open, chain, number);
            successor.units.len() < layout.settings.replicas.into()
                && !layout.units_of(successor).any(|it| it.shares_machine(unit))
        })
}

/// The open chain that goes on with the `closed` one, which has this `number` in its segment.
pub(super) fn successor_of<'a>(open: &'a [Chain], closed: &Chain, number: usize) -> &'a Chain {
    let shares = |other: &&Chain| other.units.iter().any(|unit| closed.units.contains(unit));
    open.iter()
        .find(shares)
        .unwrap_or(&open[number % open.len()])
}

/// A spare with an unfinished copy, if an open chain lacks a unit. It can join only after a reset
/// (P8), and no copy is finished while an open chain waits for a spare.
async fn find_used_spare(log: &Log, layout: &Layout) -> Option<Identity> {
    if !may_take_spares(layout) {
        return None;
    }
    let used = join_all(layout.spares.iter().map(|spare| async move {
        let now = describe_soon(log, spare, ServerKind::LogUnit).await?;
        (now.identity == spare.identity && !is_empty(&now)).then_some(spare.identity)
    }));
    used.await.into_iter().flatten().next()
}

/// True if every position has as many copies as wanted, and can be read.
pub(crate) fn is_fully_replicated(layout: &Layout) -> bool {
    let replicas = usize::from(layout.settings.replicas);
    let mut chains = layout.segments.iter().flat_map(|segment| &segment.chains);
    chains.all(|chain| chain.units.len() >= replicas && !chain.unreachable)
}

/// True if [`heal`] has something to do.
pub fn needs_healing(layout: &Layout) -> bool {
    may_take_spares(layout)
        || !gaps(layout).is_empty()
        || is_fully_replicated(layout) && excess_segments_end(layout).is_some()
        || find_unit_to_free(layout, &BTreeSet::new()).is_some()
}

/// Restores full replication as far as units are available: at most one term for the spares, one to
/// drop trimmed segments, the copies, and one term to list them. Returns `None` if there was
/// nothing to do.
///
/// # Errors
/// [`ChangeError`]. Finished copies stay.
pub fn heal<'a>(
    log: &'a Log,
    why: &'a str,
) -> BoxFuture<'a, Result<Option<Arc<DecidedLayout>>, ChangeError>> {
    Box::pin(async move { heal_scope(log, why, CopyScope::All).await })
}

/// The copies to make: all that are missing, or only those that no other client is making.
/// Background tasks use the latter, since several may run at once.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum CopyScope {
    All,
    Unclaimed,
}

/// [`heal`], with only the copies of `scope`.
pub(crate) async fn heal_scope(
    log: &Log,
    why: &str,
    scope: CopyScope,
) -> Result<Option<Arc<DecidedLayout>>, ChangeError> {
    let mut newest = log.shared.layouts.read().await?.decided;
    let mut healed = None;
    if may_take_spares(&newest.layout) && has_ready_spare(log, &newest.layout).await {
        let spares = LayoutEdit {
            heal: true,
            ..LayoutEdit::default()
        };
        let before = count_open_units(&newest.layout);
        let decided = make_layout(log, newest.layout.term, &spares, why).await?;
        newest = (*decided).clone();
        healed = (count_open_units(&newest.layout) > before).then_some(decided);
    }

    if let Some(decided) = drop_trimmed_segments(log, &newest.layout).await? {
        newest = (*decided).clone();
        healed = Some(decided);
    }

    let layout = &newest.layout;
    let failed = find_unnoticed_failures(log, layout).await;
    let mut list = find_survivors(log, layout, &failed).await;
    let mut first_error = None;
    let mut leave = BTreeSet::new();
    if has_short_chain(layout) && !any_removed_answers(log, layout).await {
        let used = find_used_spare(log, layout).await;
        leave.extend(used.or_else(|| find_unit_to_free(layout, &failed)));
    }

    for gap in gaps_without(layout, &failed.union(&leave).copied().collect()) {
        match copy_gap(log, &newest, &gap, scope).await {
            Ok(true) => list.push((gap.segment, gap.chain, gap.unit.identity)),
            Ok(false) => leave.clear(),
            Err(error) => {
                leave.clear();
                tracing::info!(%error, unit = %gap.unit.name, segment = %gap.segment, "a copy failed");
                first_error.get_or_insert(error);
            }
        }
    }

    if !list.is_empty() {
        // From term to term each position keeps a unit that had it: the freed unit leaves in the
        // next one.
        leave.clear();
    }
    if !list.is_empty() || !leave.is_empty() {
        let listed = LayoutEdit {
            list,
            leave,
            may_return: true,
            ..LayoutEdit::default()
        };
        healed = Some(make_layout(log, layout.term, &listed, why).await?);
    } else if let Some(end) = excess_segments_end(layout).filter(|_| is_fully_replicated(layout)) {
        healed = Some(move_segments(log, layout, end, "the layout has many segments").await?);
    }
    first_error.map_or(Ok(healed), Err)
}

/// True if a removed unit answers, and can return to the chain.
async fn any_removed_answers(log: &Log, layout: &Layout) -> bool {
    let removed = layout.removed.iter();
    let answers = join_all(removed.map(|unit| describe_writable(log, unit, layout.term))).await;
    answers.iter().any(Option::is_some)
}

/// Finds the failed spares and the failed units of closed segments only, confirmed by the layout
/// servers. No client waits for them, so their failure starts no term by itself.
async fn find_unnoticed_failures(log: &Log, layout: &Layout) -> BTreeSet<Identity> {
    let all = layout.units.iter().chain(&layout.spares);
    let idle = all.filter(|unit| is_closed_only(layout, unit));
    let failed = join_all(idle.map(|unit| async move {
        let description = log.calls.describe_listed(unit, ServerKind::LogUnit).await;
        if description.is_some_and(|now| now.state != ServerState::Failed) {
            return None;
        }
        let verdict = decide_if_dead(log, layout, unit, ServerKind::LogUnit).await;
        (verdict == DeathVerdict::Dead).then_some(unit.identity)
    }));
    failed.await.into_iter().flatten().collect()
}

/// Finds, for each closed chain with a failed unit, one that holds all of it: once that is sealed,
/// the failed ones can leave (P3).
async fn find_survivors(
    log: &Log,
    layout: &Layout,
    failed: &BTreeSet<Identity>,
) -> Vec<(Position, usize, Identity)> {
    let mut survivors = vec![];
    for ((start, number), chain, stripes) in closed_chains(layout) {
        if !chain.units.iter().any(|unit| failed.contains(unit)) {
            continue;
        }
        let units = layout.units_of(chain);
        for unit in units.filter(|unit| !failed.contains(&unit.identity)) {
            let lacking = log.chain(layout, chain).watermark_of(unit, stripes).await;
            if lacking.is_ok_and(|lacking| stripes.run_from(lacking).is_none()) {
                survivors.push((start, number, unit.identity));
                break;
            }
        }
    }
    survivors
}

/// True if a spare is empty, can write and can be sealed. A term for any other spare would change
/// nothing, and the next one would follow.
async fn has_ready_spare(log: &Log, layout: &Layout) -> bool {
    let ready = join_all(layout.spares.iter().map(|spare| async move {
        let found = describe_writable(log, spare, layout.term).await;
        found.is_some_and(|found| found.identity == spare.identity && is_empty(&found))
            && can_be_sealed(log, spare, layout.term).await
    }));
    ready.await.contains(&true)
}

/// Counts the units of the open chains.
fn count_open_units(layout: &Layout) -> usize {
    let open = &layout.open_segment().chains;
    open.iter().map(|chain| chain.units.len()).sum()
}

/// Copies to the unit of `gap` what it lacks, unless another client does. True if the unit has
/// everything now.
pub(crate) async fn copy_gap(
    log: &Log,
    decided: &DecidedLayout,
    gap: &MissingCopy,
    scope: CopyScope,
) -> Result<bool, ChangeError> {
    let layout = &decided.layout;
    let mut gap = gap.clone();
    if layout.spares.contains(&gap.unit) {
        gap.unit = admit_spare(log, layout, &gap.unit).await?;
    }
    if scope == CopyScope::Unclaimed && !is_unclaimed(log, layout, &gap).await {
        return Ok(false);
    }
    copy_all(log, decided, &gap).await?;
    Ok(true)
}

/// Prepares a spare for copies: it takes them once it knows the start of the open segment (U6, U7).
/// From then on it counts itself as a member. That does no harm, since it is asked about a range
/// only once it is listed there, and then it holds all of it (P6).
pub(super) async fn admit_spare(
    log: &Log,
    layout: &Layout,
    spare: &ServerEntry,
) -> Result<ServerEntry, ChangeError> {
    let description = log.calls.describe(spare, ServerKind::LogUnit).await?;
    let spare = ServerEntry {
        incarnation: description.incarnation,
        ..spare.clone()
    };

    let start = layout.open_segment().start;
    for request in [
        UnitRequest::Seal,
        UnitRequest::Announce {
            start,
            writes: WriteMode::Chain,
        },
    ] {
        log.calls.unit(&spare, layout.term, request).await?;
    }
    Ok(spare)
}

/// True if no other client copies to the unit of `gap`, as far as its progress shows.
async fn is_unclaimed(log: &Log, layout: &Layout, gap: &MissingCopy) -> bool {
    let chain = &layout.segment_of(gap.segment).chains[gap.chain];
    let chain = log.chain(layout, chain);
    let before = chain.watermark_of(&gap.unit, gap.stripes).await.ok();
    let is_urgent = layout.shortfall_of(chain.chain) > 0 || layout.replica_shortfall() > 0;
    let timeout = if is_urgent {
        URGENT_CLAIM_TIMEOUT
    } else {
        CLAIM_TIMEOUT
    };
    log.pause(timeout).await;
    let after = chain.watermark_of(&gap.unit, gap.stripes).await.ok();
    before.is_some() && before == after
}

async fn copy_all(
    log: &Log,
    decided: &DecidedLayout,
    gap: &MissingCopy,
) -> Result<(), ChangeError> {
    let layout = &decided.layout;
    let chain = &layout.segment_of(gap.segment).chains[gap.chain];
    let chain = log.chain(layout, chain);
    let trimmed = adopt_trim_point(log, layout, &chain, &gap.unit).await?;

    // The unit may hold entries that were decided otherwise since: if it served this range before
    // (H7), or got a copy before a loss (H61). Copying them again detects that: it keeps its entry,
    // and the copy fails.
    let copied_end = chain.watermark_of(&gap.unit, gap.stripes).await?;
    let held = Span::new(trimmed, copied_end.max(trimmed));
    let held = [held.intersect(gap.stripes.span)];
    let has_served = layout.unit(gap.unit.identity).is_some() && is_closed_only(layout, &gap.unit);
    let doubtful = if has_served { &held } else { &layout.lost[..] };
    for span in spans::intersect(doubtful, &held) {
        let stripes = Stripes {
            span,
            ..gap.stripes
        };
        let held = HeldEntries::Doubtful;
        copy_from(log, &chain, &gap.unit, stripes, span.start, held).await?;
    }

    // It may hold more behind the first position that it lacks.
    let above = if has_served || !spans::intersect(&layout.lost, &[gap.stripes.span]).is_empty() {
        HeldEntries::Doubtful
    } else {
        HeldEntries::Agreeing
    };

    let mut before = None;
    loop {
        let lacking = chain.watermark_of(&gap.unit, gap.stripes).await?;
        if gap.stripes.run_from(lacking).is_none() {
            break;
        }
        if before == Some(lacking) {
            return Err(ChangeError::Stuck(gap.unit.name.to_string(), lacking));
        }
        before = Some(lacking);
        copy_from(log, &chain, &gap.unit, gap.stripes, lacking, above).await?;
    }

    // Last, since entries that were trimmed meanwhile were not copied either.
    copy_trimmed_streams(log, decided, &chain, &gap.unit).await
}

/// Copies what the tail of `chain` holds from `from` on to `unit`. The next step is read while the
/// previous one is written.
fn copy_from<'a>(
    log: &'a Log,
    chain: &'a ChainClient<'a>,
    unit: &'a ServerEntry,
    stripes: Stripes,
    from: Position,
    held: HeldEntries,
) -> BoxFuture<'a, Result<(), ChangeError>> {
    Box::pin(async move {
        // A source that bulk writers have filled must still fit a disk of the same size. Without
        // appends nothing can be deleted, so no room would come back.
        let space = if chain.layout.replica_shortfall() > 0 {
            SpaceClass::Reserve
        } else {
            SpaceClass::Essential
        };

        let mut throttle = CopyThrottle::new(log, chain);
        let mut step = read_step(chain, stripes, from, &[]).await?;
        while let Some(last) = step.last() {
            let began = log.host().clock.now();
            let after = last.span().end;
            let written = write_step(chain, unit, &step, held, space);
            let (written, next) = join(written, read_step(chain, stripes, after, &step)).await;
            written?;
            step = next?;
            throttle
                .pause_after(log.host().clock.now().since(began))
                .await;
        }
        Ok(())
    })
}

/// Raises the trim point of a new member to the tail's: otherwise it would be expected to hold what
/// was trimmed before it joined. Returns that point.
async fn adopt_trim_point(
    log: &Log,
    layout: &Layout,
    chain: &ChainClient<'_>,
    unit: &ServerEntry,
) -> Result<Position, ChangeError> {
    let tail = log
        .calls
        .describe(chain.tail(), ServerKind::LogUnit)
        .await?;
    // No unit trims beyond what it knows of, and no closed position lies there.
    let wanted = tail.trimmed.min(layout.open_segment().start);
    if wanted > Position::FIRST && trim_unit(log, layout, unit, wanted, wanted).await? < wanted {
        let why = format!("{} did not adopt the trim point {wanted}", unit.name);
        return Err(ChangeError::Copy(why));
    }
    Ok(wanted)
}

/// Sends `unit` the streams that have trimmed entries, as the tail of `chain` knows them. Otherwise
/// that knowledge would be lost with the other units (H39).
async fn copy_trimmed_streams(
    log: &Log,
    decided: &DecidedLayout,
    chain: &ChainClient<'_>,
    unit: &ServerEntry,
) -> Result<(), ChangeError> {
    let term = decided.layout.term;
    let trimmed = log.calls.describe(unit, ServerKind::LogUnit).await?.trimmed;
    if trimmed == Position::FIRST {
        return Ok(());
    }
    let mut kept = read_stream_tails(log, chain.tail(), term).await?;
    kept.retain(|(_, last)| reaches_below(last, trimmed));
    send_streams(log, &decided.layout, [unit].into_iter(), &kept).await?;
    Ok(())
}
