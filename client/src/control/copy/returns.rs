//! The return of removed units in one term (6.8b).
//!
//! ```text
//! rewind (`rewind.rs`) ─▶ copy what it has missed (`learner.rs`) ─▶ one term lists it everywhere
//! ```
//! That term may also drop the unit whose failure has stopped appends. No position is then left
//! with a single copy, so any two machines of three can go on, whatever came before.

use futures_util::future::join;
use milonga_host::join_all;
use milonga_wire::{
    Identity, Layout, ServerDescription, ServerEntry, ServerKind, ServerState, TermCause,
};

use crate::control::change::drive::make_layout;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::learner::Learner;
use crate::control::copy::reset::{ResetError, reset_unit};
use crate::control::copy::rewind::ReturnError;
use crate::control::copy::sole_copies::describe_sound;
use crate::control::copy::sources::Sources;
use crate::control::health::describe::{describe_soon, describe_writable, is_empty, is_rewound};
use crate::log::Log;

/// Removed units that are ready for the next term, and those that are not.
#[derive(Default)]
pub(crate) struct Returns<'a> {
    /// Lists the units that keep their records.
    pub(crate) edit: LayoutEdit,
    /// Units that can return only empty.
    pub(crate) unfit: Vec<&'a ServerEntry>,
    /// Units that have failed after the seals, so that their term was made in vain.
    pub(crate) left_out: Vec<&'a ServerEntry>,
    /// Units whose attempt has failed.
    pub(crate) failed: Vec<(&'a ServerEntry, ReturnError)>,
}

impl<'a> Returns<'a> {
    /// Brings the `removed` units up to date, all at the same time.
    pub(crate) async fn prepare(log: &Log, sources: &Sources, removed: &[&'a ServerEntry]) -> Self {
        let prepared = removed.iter().map(|unit| async move {
            let Some(learner) = Learner::begin(log, sources, unit).await? else {
                return Ok(None);
            };
            let listed = learner.catch_up().await?;
            Ok::<_, ReturnError>(Some((learner.rewound, listed)))
        });

        let mut returns = Self::default();
        for (unit, prepared) in removed.iter().zip(join_all(prepared).await) {
            match prepared {
                Ok(Some((rewound, listed))) => {
                    let (number, edit) = (rewound.chain, &mut returns.edit);
                    if has_place(&sources.answering, edit, number, unit) {
                        if edit.join.is_empty() {
                            edit.cause = TermCause::UnitReturned(unit.name.clone());
                        }
                        edit.rewound.insert(rewound.unit.identity);
                        edit.learners.insert(rewound.unit.identity, listed);
                        edit.join.push((number, rewound.unit));
                    }
                }
                Ok(None) => returns.unfit.push(unit),
                Err(error) => {
                    tracing::info!(%error, unit = %unit.name, "a removed unit cannot return yet");
                    returns.failed.push((unit, error));
                }
            }
        }
        returns
    }

    /// Prepares the `removed` units of `layout`, and makes the term that lists them. Does nothing
    /// unless all listed units serve.
    ///
    /// # Errors
    /// [`ReturnError`] if the term was not made.
    pub(crate) async fn make(
        log: &Log,
        layout: &Layout,
        removed: &[&'a ServerEntry],
    ) -> Result<Self, ReturnError> {
        let Some(sources) = Sources::all(log, layout).await else {
            return Ok(Self::default());
        };

        let mut returns = Box::pin(Self::prepare(log, &sources, removed)).await;
        if let Some(why) = explain_return(&returns.edit) {
            let next = make_layout(log, layout.term, &returns.edit, &why).await?;
            let is_own = next.layout.origin.cause == returns.edit.cause;
            let is_left_out = |unit: &&&ServerEntry| {
                let mut joining = returns.edit.join.iter();
                joining.any(|(_, new)| new.name == unit.name) && next.layout.removed.contains(unit)
            };
            returns.left_out = removed.iter().filter(is_left_out).copied().collect();
            returns.left_out.retain(|_| is_own);
        }
        Ok(returns)
    }
}

/// The reason for the term of `edit`, for display, if it lists a unit with its records.
pub(crate) fn explain_return(edit: &LayoutEdit) -> Option<String> {
    let mut joining = edit.arrivals();
    let first = joining.find(|unit| edit.learners.contains_key(&unit.identity))?;
    Some(format!(
        "{} answers again, and keeps its records",
        first.name
    ))
}

/// True if the open chain `number` still lacks a unit on the machine of `unit`, after `edit`.
fn has_place(layout: &Layout, edit: &LayoutEdit, number: usize, unit: &ServerEntry) -> bool {
    let joining = edit.join.iter().filter(|(chain, _)| *chain == number);
    let mut joining = joining.map(|(_, unit)| unit);
    let count = layout.open_segment().chains[number].units.len() + joining.clone().count();
    count < layout.settings.replicas.into() && !joining.any(|other| other.shares_machine(unit))
}

/// Lists the removed `unit` of `layout` again: with its records if possible, and otherwise empty.
/// False if the listed units do not all serve.
///
/// # Errors
/// [`ReturnError`].
pub(crate) async fn return_unit(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
) -> Result<bool, ReturnError> {
    let mut returns = Returns::make(log, layout, &[unit]).await?;
    if let Some((_, error)) = returns.failed.pop() {
        return Err(error);
    }
    if returns.unfit.is_empty() {
        return Ok(returns.edit.join.len() > returns.left_out.len());
    }
    let emptied = empty_for_return(log, unit).await?;
    list_emptied(log, vec![emptied]).await.map(|()| true)
}

/// A removed unit or a spare after its reset.
pub(crate) struct EmptiedUnit {
    /// The identity under which the layout has it.
    listed: Identity,
    now: ServerEntry,
}

/// Resets `unit`, which cannot return with its records.
///
/// # Errors
/// [`ResetError`].
pub(crate) async fn empty_for_return(
    log: &Log,
    unit: &ServerEntry,
) -> Result<EmptiedUnit, ResetError> {
    let reset = reset_unit(log, &unit.address, Some(unit.identity), false).await?;
    Ok(EmptiedUnit {
        listed: unit.identity,
        now: reset.unit,
    })
}

/// Lists the `emptied` units as spares, in one term. Short chains take them in the same term.
///
/// # Errors
/// [`ReturnError`].
pub(crate) async fn list_emptied(
    log: &Log,
    mut emptied: Vec<EmptiedUnit>,
) -> Result<(), ReturnError> {
    if emptied.is_empty() {
        return Ok(());
    }
    let newest = log.shared.layouts.read().await.map_err(ResetError::from)?;
    let newest = newest.decided.layout;
    // Another client may have listed some, or an operator may have dismissed them.
    emptied.retain(|unit| {
        let mut waiting = newest.removed.iter().chain(&newest.spares);
        waiting.any(|waiting| waiting.identity == unit.listed)
    });
    let Some(first) = emptied.first() else {
        return Ok(());
    };

    let change = LayoutEdit {
        spares: emptied.iter().map(|unit| unit.now.clone()).collect(),
        // The layout may still list them as spares, under their old identities.
        leave: emptied.iter().map(|unit| unit.listed).collect(),
        heal: true,
        cause: TermCause::UnitReturned(first.now.name.clone()),
        ..LayoutEdit::default()
    };
    let why = format!("{} answers again", first.now.name);
    make_layout(log, newest.term, &change, &why).await?;
    Ok(())
}

/// Returns all removed units that answer now, without waiting. True if any returned.
pub(crate) async fn return_removed_now(log: &Log) -> bool {
    let Ok(known) = log.shared.layouts.read().await else {
        return false;
    };

    let mut any = false;
    for (unit, _) in removed_that_answer(log, &known.decided.layout).await {
        let Some(newest) = log.shared.layouts.known() else {
            break;
        };
        let layout = &newest.layout;
        if !layout.removed.contains(unit) || !may_return(log, layout, unit).await {
            continue;
        }

        match Box::pin(return_unit(log, layout, unit)).await {
            Ok(has_returned) => any |= has_returned,
            Err(error) => tracing::info!(%error, unit = %unit.name, "a removed unit cannot return"),
        }
    }
    any
}

/// The removed units that answer, with a disk that works. An empty directory is accepted as well;
/// any other unit at that address is not ours to empty, unless a machine runs it.
pub(crate) async fn removed_that_answer<'a>(
    log: &Log,
    layout: &'a Layout,
) -> Vec<(&'a ServerEntry, ServerDescription)> {
    let answers = join_all(layout.removed.iter().map(|unit| async move {
        let now = describe_soon(log, unit, ServerKind::LogUnit).await?;
        let is_own = now.identity == unit.identity
            || is_rewound(&now, unit)
            || layout.machines.host_of(unit).is_some();
        let works = !matches!(now.state, ServerState::Failed | ServerState::Full);
        (works && (is_own || is_empty(&now))).then_some((unit, now))
    }));
    answers.await.into_iter().flatten().collect()
}

/// True if the removed `unit` can write, and holds nothing that the log may miss.
pub(crate) async fn may_return(log: &Log, layout: &Layout, unit: &ServerEntry) -> bool {
    let writable = describe_writable(log, unit, layout.term);
    let (now, lacks_data) = join(writable, lacks_data(log, layout)).await;
    now.is_some_and(|now| !lacks_data || holds_nothing(unit, &now))
}

/// True if the removed `unit` is not empty, and the log may miss data.
pub(crate) async fn may_hold_missed_data(log: &Log, layout: &Layout, unit: &ServerEntry) -> bool {
    let now = describe_writable(log, unit, layout.term).await;
    !now.is_some_and(|now| holds_nothing(unit, &now)) && lacks_data(log, layout).await
}

fn holds_nothing(unit: &ServerEntry, now: &ServerDescription) -> bool {
    now.identity == unit.identity && is_empty(now)
}

/// True if data is unreachable, damaged or lost, as far as `layout` and its units report. No unit
/// is then emptied without an operator: it may hold the last copy.
async fn lacks_data(log: &Log, layout: &Layout) -> bool {
    let units = layout.units.iter();
    let descriptions = join_all(units.map(|unit| describe_sound(log, unit))).await;
    let trimmed = descriptions.iter().flatten().map(|now| now.trimmed).max();
    let mut chains = layout.chains();
    layout.has_losses_from(trimmed.unwrap_or_default())
        || chains.any(|(chain, _)| chain.unreachable)
        || descriptions.contains(&None)
}
