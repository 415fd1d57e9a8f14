//! Carries out change requests: previews the change, makes it, and checks that it took effect.
//!
//! Another proposer may come first, and a client that dies half way leaves a layout that shows how
//! far it got. So the change is built again from the newest layout until it holds there, and every
//! command can be repeated.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Chain, DecidedLayout, Identity, Layout, Position, ServerEntry, ServerKind, Term,
};

use crate::control::change::drive::make_layout;
use crate::control::change::expected_seals::ServerDescriptions;
use crate::control::change::finish::recover_closed;
use crate::control::change::plan::{LayoutEdit, PlanError, closed_chains, is_closed_only, lists};
use crate::control::change::trimmed_segments::drop_trimmed_segments;
use crate::control::copy::heal::{
    CopyScope, MissingCopy, copy_gap, gaps_without, heal, is_fully_replicated,
};
use crate::control::copy::moved_segments::{move_edit, move_segments};
use crate::control::copy::returns::return_removed_now;
use crate::control::copy::salvage::{check_open_records, salvage, search_sought};
use crate::control::health::describe::listed_servers;
use crate::control::health::survey::check_directories;
use crate::control::reconcile::appends::reconfigure;
use crate::control::request::effect::{is_already_set, took_effect};
use crate::control::request::kinds::{ChangeRequest, ChangeRequestError};
use crate::control::request::lookup::is_named;
use crate::control::request::preview::{ChangePreview, positions_in, preview};
use crate::control::request::translate::translate;
use crate::log::Log;

/// Attempts while other clients change the layout first.
const TRIES: u32 = 8;
/// Further attempts after a refusal while a server is silent, and the pause before each.
const CHECKS_MAX: u32 = 2;
const CHECK_PAUSE: Duration = Duration::from_millis(500);
/// Steps of a drain: add a unit, copy the closed segments, remove the unit; and some more for
/// changes by other clients.
const DRAIN_STEPS: u32 = 32;

/// The work of `Control::preview`.
pub(crate) fn plan<'a>(
    log: &'a Log,
    request: &'a ChangeRequest,
) -> BoxFuture<'a, Result<ChangePreview, ChangeRequestError>> {
    Box::pin(async move {
        check_role(log, request)?;
        let newest = log.newest_layout().await?;
        let layout = &newest.layout;
        let change = translate(log, layout, request).await?;
        let shown = preview_change(log, layout, request, &change).await?;

        // The change itself learns this from its seals.
        let sequencers = shown
            .reach
            .iter()
            .filter(|it| it.kind == ServerKind::Sequencer);
        if !sequencers.clone().any(|it| it.answers) {
            let down = sequencers.map(|it| format!("{} is down", it.server.name));
            return Err(crate::control::ChangeError::NoSequencer(down.collect()).into());
        }
        Ok(shown)
    })
}

/// The work of `Control::apply`.
pub(crate) fn apply_request<'a>(
    log: &'a Log,
    request: &'a ChangeRequest,
    why: &'a str,
) -> BoxFuture<'a, Result<Arc<DecidedLayout>, ChangeRequestError>> {
    Box::pin(async move {
        check_role(log, request)?;
        match request {
            ChangeRequest::Drain { unit } => return drain(log, request, unit, why).await,
            ChangeRequest::Heal => {
                // Copies need a term whose units all answer.
                reconfigure(log, why, None).await?;
                heal_all(log, why).await?;
                return Ok(log.newest_layout().await?);
            }
            _ => {}
        }

        let mut checks = 0;
        let mut last = None;
        let mut targets = None;
        let mut tried = None::<(LayoutEdit, Arc<DecidedLayout>)>;
        for _ in 0..TRIES {
            let newest = log.newest_layout().await?;
            let old = &newest.layout;
            let renumbered = renumber_chains(request, old, &mut targets);
            let is_made = tried
                .as_ref()
                .is_some_and(|(change, before)| took_effect(change, &before.layout, old));
            let Some(request) = renumbered.as_ref().filter(|_| !is_made) else {
                // The change was decided after all, but may not be in effect yet.
                reconfigure(log, why, None).await?;
                return check_start(request, newest);
            };

            let change = match translate(log, old, request).await {
                Ok(change) => change,
                Err(refused) => {
                    // Another client may have changed the layout since it was read.
                    if log.newest_layout().await?.layout.term == old.term {
                        return Err(refused);
                    }
                    last = Some(refused);
                    continue;
                }
            };
            if is_already_set(&change, old) {
                return Ok(newest);
            }

            let error = match make_change(log, old, request, &change, why).await {
                Ok(decided) if took_effect(&change, old, &decided.layout) => {
                    return check_start(request, decided);
                }
                Ok(_) => continue,
                Err(error) => error,
            };

            // Changes by other clients make servers slow, and layouts outdated: a refusal is
            // checked again before it is returned.
            let is_outdated = log.newest_layout().await?.layout.term > old.term;
            // Layout servers whose disks hung are back: they have just returned the newest layout,
            // and can decide the next.
            let is_transient = matches!(
                error,
                ChangeRequestError::Change(crate::control::ChangeError::NoMajority { .. })
            );
            if !is_outdated
                && (checks >= CHECKS_MAX || !is_transient && all_answer(log, old, &change).await)
            {
                return Err(error);
            }

            checks += u32::from(!is_outdated);
            last = Some(error);
            tried = Some((change, Arc::clone(&newest)));
            log.pause(CHECK_PAUSE).await;
        }
        Err(last.unwrap_or(ChangeRequestError::Superseded(TRIES)))
    })
}

/// Previews `change`, saves all that can be saved of the positions that it gives up, and makes the
/// layout after `old`.
async fn make_change(
    log: &Log,
    old: &Layout,
    request: &ChangeRequest,
    change: &LayoutEdit,
    why: &str,
) -> Result<Arc<DecidedLayout>, ChangeRequestError> {
    let shown = preview_change(log, old, request, change).await?;
    let mut change = change.clone();
    let targets = salvage(log, old, &change, &shown.lost).await?;
    // They were empty, and now hold only entries that the log has not decided otherwise (P8).
    change.rewound.extend(targets);
    Ok(make_layout(log, old.term, &change, why).await?)
}

/// Checks that new positions begin where `request` says. Another client's change may have given up
/// the same data, and let them begin too early (P7).
fn check_start(
    request: &ChangeRequest,
    decided: Arc<DecidedLayout>,
) -> Result<Arc<DecidedLayout>, ChangeRequestError> {
    let start = decided.layout.open_segment().start;
    match request {
        ChangeRequest::Beyond { end, .. } if start < *end => {
            Err(ChangeRequestError::Precondition(format!(
                "a concurrent change has already given up this data: new positions begin at {start}, not at {end}, so those below {end} may \
             be reused for other records; stop the writers, and begin a new cluster with `milonga cluster backup` and `restore`"
            )))
        }
        _ => Ok(decided),
    }
}

/// Updates the chain numbers of a request that removes chains; `None` if the chains no longer
/// exist. `targets` keeps their units as they were in the first attempt: a change that was made,
/// but whose answer was lost, must not remove the next chain as well.
pub(crate) fn renumber_chains(
    request: &ChangeRequest,
    layout: &Layout,
    targets: &mut Option<Vec<Identity>>,
) -> Option<ChangeRequest> {
    let mut request = request.clone();
    let inner = match &mut request {
        ChangeRequest::Beyond { request, .. } => &mut **request,
        request => request,
    };
    if let ChangeRequest::RemoveChains { chains } | ChangeRequest::LoseChains { chains, .. } = inner
    {
        let open = &layout.open_segment().chains;
        if let Some(units) = targets {
            let is_target = |chain: &Chain| chain.units.iter().any(|unit| units.contains(unit));
            *chains = (0..open.len()).filter(|it| is_target(&open[*it])).collect();
            if chains.is_empty() {
                return None;
            }
        } else if chains.iter().all(|chain| *chain < open.len()) {
            let units = chains.iter().flat_map(|chain| &open[*chain].units);
            *targets = Some(units.copied().collect());
        }
    }
    Some(request)
}

/// True if every server of `layout`, and every new one, answers now: no temporary silence caused
/// the refusal.
async fn all_answer(log: &Log, layout: &Layout, change: &LayoutEdit) -> bool {
    let descriptions = describe_servers(log, layout, change).await;
    let units = layout.units.iter().chain(&layout.spares);
    let mut servers = units.chain(change.arrivals()).chain([&layout.sequencer]);
    servers.all(|server| descriptions.contains_key(&server.identity))
}

/// The work of `Control::heal`.
pub(crate) fn heal_all<'a>(
    log: &'a Log,
    why: &'a str,
) -> BoxFuture<'a, Result<(), ChangeRequestError>> {
    Box::pin(async move {
        for _ in 0..DRAIN_STEPS {
            let term = log.newest_layout().await?.layout.term;
            let healed = match search_sought(log).await {
                Ok(None) => heal(log, why).await,
                searched => searched,
            };
            let healed = match healed {
                Err(_) if has_ended(log, term).await => true,
                healed => healed?.is_some(),
            };
            let newest = log.newest_layout().await?;
            if healed || !is_fully_replicated(&newest.layout) && return_removed_now(log).await {
                continue;
            }
            restore(log).await?;
            return Ok(());
        }
        Err(ChangeRequestError::Superseded(DRAIN_STEPS))
    })
}

/// True if a later term than `term` was decided: a copy that it interrupted continues there.
async fn has_ended(log: &Log, term: Term) -> bool {
    let newest = log.newest_layout().await;
    newest.is_ok_and(|newest| newest.layout.term > term)
}

/// The work of `Control::recover`.
pub(crate) fn restore(log: &Log) -> BoxFuture<'_, Result<(), ChangeRequestError>> {
    Box::pin(async move {
        recover_closed(log, &log.newest_layout().await?.layout).await;
        Ok(())
    })
}

/// The work of `Control::positions_to_copy`.
pub(crate) fn positions_to_copy<'a>(
    log: &'a Log,
    request: &'a ChangeRequest,
) -> BoxFuture<'a, Result<u64, ChangeRequestError>> {
    Box::pin(async move {
        let newest = log.newest_layout().await?;
        let layout = &newest.layout;
        let remaining = gaps_without(layout, &drained_unit(layout, request))
            .into_iter()
            .map(|gap| async move {
                let chain = &layout.segment_of(gap.segment).chains[gap.chain];
                let chain = log.chain(layout, chain);
                let lacking = chain.watermark_of(&gap.unit, gap.stripes).await;
                let mut rest = gap.stripes.span;
                rest.start = lacking.unwrap_or(rest.start).max(rest.start);
                positions_in(&gap.stripes, rest)
            });
        Ok(join_all(remaining).await.into_iter().sum())
    })
}

/// Checks the caller's role before any server is called.
fn check_role(log: &Log, request: &ChangeRequest) -> Result<(), ChangeRequestError> {
    let has = log.caller().role;
    let needs = request.needs();
    if log.caller().may(needs) {
        Ok(())
    } else {
        Err(ChangeRequestError::Role { has, needs })
    }
}

/// The unit that a drain removes, if the layout has it.
fn drained_unit(layout: &Layout, request: &ChangeRequest) -> BTreeSet<Identity> {
    let ChangeRequest::Drain { unit } = request else {
        return BTreeSet::new();
    };
    let mut all = layout.units.iter().chain(&layout.spares);
    let named = all.find(|one| is_named(one, unit));
    named.map(|unit| unit.identity).into_iter().collect()
}

/// Previews `change`, from what all servers report now.
async fn preview_change(
    log: &Log,
    layout: &Layout,
    request: &ChangeRequest,
    change: &LayoutEdit,
) -> Result<ChangePreview, ChangeRequestError> {
    let descriptions = describe_servers(log, layout, change).await;
    let (changes, leaving) = match request {
        ChangeRequest::Drain { .. } => {
            let leaving = change.leave.clone();
            let target = drain_target(layout, &leaving);
            let joins = match next_step(layout, &leaving, target, &descriptions)? {
                DrainStep::Join(change) => vec![change],
                DrainStep::Move(end) => vec![move_edit(end)],
                DrainStep::Copy(_) | DrainStep::Leave(_) => vec![],
            };
            (joins, leaving)
        }
        _ => (vec![change.clone()], BTreeSet::new()),
    };

    let directories = check_directories(log, layout, &descriptions).await;
    let shown = preview(layout, &changes, &leaving, &descriptions, &directories)
        .map_err(|error| explain_refusal(layout, change, error))?;
    check_open_records(log, layout, change, &shown.lost).await?;

    // A silent unit that closed segments need cannot be removed: a term would change nothing.
    let closed_only = layout.units.iter().find(|unit| {
        change.leaves(&unit.identity)
            && is_closed_only(layout, unit)
            && shown.layout.unit(unit.identity).is_some()
    });
    if let (Some(unit), false) = (closed_only, matches!(request, ChangeRequest::Drain { .. })) {
        let name = &unit.name;
        return Err(ChangeRequestError::Precondition(format!(
            "{name} cannot leave: it does not answer, and may hold the only copy of older records; \
             start it; or, if it never comes back, as an admin run `milonga cluster remove unit {name} --now --force-lose-data`"
        )));
    }
    check_spread(layout, request, &shown.layout)?;
    Ok(shown)
}

/// Refuses units that an operator names if they leave a chain with fewer places than before.
fn check_spread(
    old: &Layout,
    request: &ChangeRequest,
    new: &Layout,
) -> Result<(), ChangeRequestError> {
    if !matches!(
        request,
        ChangeRequest::Replace { .. } | ChangeRequest::AddChain { .. }
    ) {
        return Ok(());
    }

    let chains = |layout: &Layout| layout.open_segment().chains.clone();
    // Both requests keep the numbers of chains.
    let before = chains(old)
        .into_iter()
        .map(|chain| old.uncovered(&chain))
        .chain(std::iter::repeat(0));
    let mut both = chains(new).into_iter().zip(before);
    let Some((worse, _)) = both.find(|(chain, before)| new.uncovered(chain) > *before) else {
        return Ok(());
    };

    let units: Vec<&str> = new
        .units_of(&worse)
        .map(|unit| unit.name.as_str())
        .collect();
    Err(ChangeRequestError::Precondition(format!(
        "the chain {} would not cover `{}`; choose units in other places, or run `milonga cluster set spread=region=1` first",
        units.join(" "),
        new.settings.spread
    )))
}

/// Explains why a plan was refused. A unit that the request removes did not fail to answer.
fn explain_refusal(layout: &Layout, change: &LayoutEdit, error: PlanError) -> ChangeRequestError {
    let PlanError::NoCompleteUnit { chain, missing } = &error else {
        return match error {
            PlanError::Refused(why) => ChangeRequestError::Precondition(why),
            PlanError::TooFewReplicas { .. } => ChangeRequestError::Precondition(error.to_string()),
            error => ChangeRequestError::Change(error.into()),
        };
    };

    let leaves = |name: &&String| {
        layout
            .units
            .iter()
            .any(|unit| unit.name.as_str() == name.as_str() && change.leaves(&unit.identity))
    };
    let leaving: Vec<&str> = missing.iter().filter(leaves).map(String::as_str).collect();
    let silent: Vec<&str> = missing
        .iter()
        .filter(|name| !leaves(name))
        .map(String::as_str)
        .collect();
    if leaving.is_empty() {
        return ChangeRequestError::Change(error.into());
    }

    let back = if silent.is_empty() {
        "another unit that holds the same".to_owned()
    } else {
        format!("{} back", silent.join(", "))
    };
    ChangeRequestError::Precondition(format!(
        "{} cannot leave: no other unit of the chain {} is sure to hold everything that was acknowledged there; \
         expected {back}; try `milonga cluster heal --wait` first, or `milonga cluster remove unit NAME --wait`, which copies from a unit that still runs; \
         an admin can give up what only these units hold with `--force-lose-data`, and a chain that lost all its units with `milonga cluster remove chain N --force-lose-data --instead ADDRESS`",
        leaving.join(", "),
        chain.join(" ")
    ))
}

/// Describes every server that answers with its listed identity.
async fn describe_servers(log: &Log, layout: &Layout, change: &LayoutEdit) -> ServerDescriptions {
    let all = listed_servers(layout).chain(change.new_servers());
    let asked = all.map(|(server, kind)| async move {
        let description = log.calls.describe_listed(server, kind).await?;
        Some((server.identity, description))
    });
    join_all(asked).await.into_iter().flatten().collect()
}

/// The next step of a drain.
enum DrainStep {
    /// A spare joins the chain of the unit.
    Join(LayoutEdit),
    /// These copies are made, then listed.
    Copy(Vec<MissingCopy>),
    /// The segments below this position move to the open chains.
    Move(Position),
    /// The unit leaves.
    Leave(LayoutEdit),
}

/// The units that the open chain of a drained unit must have besides it: as many as it has with it,
/// up to the target.
fn drain_target(layout: &Layout, leaving: &BTreeSet<Identity>) -> usize {
    let mut open = layout
        .open_segment()
        .chains
        .iter()
        .filter(|chain| chain.units.iter().any(|unit| leaving.contains(unit)));
    let has = open.next().map_or(0, |chain| chain.units.len());
    has.min(usize::from(layout.settings.replicas))
}

/// Finds the next step of a drain: the layout shows how far it got.
fn next_step(
    layout: &Layout,
    leaving: &BTreeSet<Identity>,
    target: usize,
    descriptions: &ServerDescriptions,
) -> Result<DrainStep, ChangeRequestError> {
    let is_leaving = |unit: &&Identity| leaving.contains(unit);
    let open = layout.open_segment().chains.iter().enumerate();
    for (number, chain) in open.filter(|(_, chain)| chain.units.iter().any(|u| is_leaving(&u))) {
        if chain.units.len() > target {
            continue;
        }
        let answers = |spare: &&ServerEntry| descriptions.contains_key(&spare.identity);
        let spares = layout
            .spares
            .iter()
            .filter(answers)
            .filter(|spare| !leaving.contains(&spare.identity));
        let held: Vec<_> = layout
            .units_of(chain)
            .filter(|it| !leaving.contains(&it.identity))
            .collect();
        let spare = layout.settings.spread.choose(&held, spares);
        let spare = spare.ok_or_else(|| {
            ChangeRequestError::Precondition(format!(
                "chain {number} would lose a replica, and no spare answers; \
                 try `milonga cluster add spare ADDRESS`"
            ))
        })?;
        return Ok(DrainStep::Join(LayoutEdit {
            join: vec![(number, spare.clone())],
            ..LayoutEdit::default()
        }));
    }

    let is_held_by_leaving = |gap: &MissingCopy| {
        let chain = &layout.segment_of(gap.segment).chains[gap.chain];
        chain.units.iter().any(|unit| is_leaving(&unit))
    };
    let mut gaps = gaps_without(layout, leaving);
    gaps.retain(is_held_by_leaving);
    if !gaps.is_empty() {
        return Ok(DrainStep::Copy(gaps));
    }

    let replicas = usize::from(layout.settings.replicas);
    for (_, chain, stripes) in closed_chains(layout) {
        let others = chain.units.iter().filter(|unit| !is_leaving(unit)).count();
        if others < chain.units.len().min(replicas) {
            if let Some(end) = movable_end(layout, leaving) {
                return Ok(DrainStep::Move(end));
            }
            let span = stripes.span;
            return Err(ChangeRequestError::Precondition(format!(
                "positions {span} would have only {others} replicas, and no other unit is available; \
                 try `milonga cluster add spare ADDRESS`, or wait until they are trimmed"
            )));
        }
    }

    Ok(DrainStep::Leave(LayoutEdit {
        leave: leaving.clone(),
        ..LayoutEdit::default()
    }))
}

/// The end of the segments that list a unit of `leaving`, if they can move to the open chains
/// without losing a replica.
fn movable_end(layout: &Layout, leaving: &BTreeSet<Identity>) -> Option<Position> {
    let last = layout
        .segments
        .iter()
        .rfind(|it| leaving.iter().any(|unit| lists(it, unit)))?;
    let is_whole = |chain: &Chain| chain.units.len() >= usize::from(layout.settings.replicas);
    last.end
        .filter(|_| layout.open_segment().chains.iter().all(is_whole))
}

async fn drain(
    log: &Log,
    request: &ChangeRequest,
    unit: &str,
    why: &str,
) -> Result<Arc<DecidedLayout>, ChangeRequestError> {
    let mut newest = log.newest_layout().await?;
    let change = translate(log, &newest.layout, request).await?;
    if let Some(decided) = drop_trimmed_segments(log, &newest.layout).await? {
        newest = decided;
    }
    preview_change(log, &newest.layout, request, &change).await?;
    let leaving = change.leave;
    let target = drain_target(&newest.layout, &leaving);

    'steps: for _ in 0..DRAIN_STEPS {
        let newest = log.newest_layout().await?;
        let layout = &newest.layout;
        let descriptions = describe_servers(log, layout, &LayoutEdit::default()).await;
        let change = match next_step(layout, &leaving, target, &descriptions)? {
            DrainStep::Join(change) => change,
            DrainStep::Copy(gaps) => {
                let mut list = vec![];
                for gap in gaps {
                    let copied = copy_gap(log, &newest, &gap, CopyScope::All).await;
                    if copied.is_err() && has_ended(log, layout.term).await {
                        continue 'steps;
                    }
                    copied?;
                    list.push((gap.segment, gap.chain, gap.unit.identity));
                }
                LayoutEdit {
                    list,
                    ..LayoutEdit::default()
                }
            }
            DrainStep::Move(end) => match move_segments(log, layout, end, why).await {
                Err(error) if !has_ended(log, layout.term).await => return Err(error.into()),
                Ok(_) | Err(_) => continue,
            },
            DrainStep::Leave(change) => {
                let decided = make_layout(log, layout.term, &change, why).await?;
                if took_effect(&change, layout, &decided.layout) {
                    return Ok(decided);
                }
                continue;
            }
        };
        make_layout(log, layout.term, &change, why).await?;
        tracing::info!(unit, term = %layout.term.next(), "one step of a drain is done");
    }
    Err(ChangeRequestError::Superseded(DRAIN_STEPS))
}
