//! Reset of a removed unit, so that it can return as a new, empty one.
//!
//! H14: only a unit that no segment and no spare list of the newest decided layout names, as a
//! majority of the layout servers reports, and only while no layout of the next term is accepted
//! anywhere. The unit checks the rest: its identity, its term, and whether that term's layout was
//! announced to it. A proposer that would list it meanwhile must have sealed it in the next term,
//! which refuses the reset; or it no longer finds the old identity, and cannot list it.

use std::time::Duration;

use milonga_wire::{
    Address, DecidedLayout, Identity, Layout, Refusal, Role, ServerDescription, ServerEntry,
    ServerKind, ServerName, Term, UnitReply, UnitRequest,
};

use milonga_host::BoxFuture;

use crate::cluster::calls::{ServerFailure, unexpected};
use crate::cluster::layouts::LayoutsError;
use crate::control::change::drive::make_layout;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::sole_copies::{SearchDepth, SoleCopies, recent_layouts, sound_units};
use crate::control::health::describe::{described_server, is_empty, is_rewound};
use crate::log::Log;

/// Pause between two checks of a unit whose answer to a reset was lost, and their number.
const RESET_CHECK_PAUSE: Duration = Duration::from_millis(500);
const RESET_CHECKS_MAX: u32 = 40;

/// An empty unit that no layout lists.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct EmptyUnit {
    /// The unit with its new identity.
    pub unit: ServerEntry,
    /// Its old identity; `None` if it was blank already.
    pub before: Option<Identity>,
}

/// The error of a reset. The unit is unchanged, unless a call to it was lost.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ResetError {
    /// No majority of the layout servers was read.
    #[error(transparent)]
    Layouts(#[from] LayoutsError),
    /// A layout server accepted a layout of the next term, which may list the unit.
    #[error("the layout of term {0} is accepted and not decided yet; try again once it is")]
    TermInProgress(Term),
    /// The newest layout lists it.
    #[error(
        "the layout of term {1} lists {0}; remove it first, with `milonga cluster remove unit {0}`"
    )]
    Listed(ServerName, Term),
    /// The server at this address is not a log unit.
    #[error("{0} is not a log unit; give the address of one")]
    WrongKind(ServerName),
    /// The unit at this address is not the removed one, and holds data.
    #[error("{0} is not the removed unit, and not empty; `milonga cluster reset-unit` empties it")]
    WrongIdentity(ServerName),
    /// It may have the only copy of the records at these positions.
    #[error(
        "{0} holds records that the log lacks, at {1}; `--append` appends them again first, `--force-lose-data` gives them up"
    )]
    HasSoleCopies(ServerName, String),
    /// Only admins may give up records.
    #[error("a {0} certificate may not give up records; use one of role admin")]
    WrongRole(Role),
    /// Its comparison with the log did not end, or is outdated, for this reason.
    #[error(
        "{0} was not emptied, since it may have the last copy of records: {1}; \
         repeat this later; `milonga cluster status` says what to do about failed units"
    )]
    NotCompared(ServerName, String),
    /// It did not answer, or refused.
    #[error(transparent)]
    Server(#[from] ServerFailure),
}

/// Empties the log unit at `address` and gives it a new identity. A blank one stays as it is. Only
/// for units that were removed from the cluster. A unit with records that the log lacks is emptied
/// only with `give_up`; [`reappend_records`](crate::control::caretaking::reappend_records)
/// appends them again.
///
/// # Errors
/// [`ResetError`].
pub fn reset_removed_unit<'a>(
    log: &'a Log,
    address: &'a Address,
    give_up: bool,
) -> BoxFuture<'a, Result<EmptyUnit, ResetError>> {
    Box::pin(async move {
        let role = log.caller().role;
        if give_up && role != Role::Admin {
            return Err(ResetError::WrongRole(role));
        }
        reset_unit(log, address, None, give_up).await
    })
}

/// Makes the checks of [`reset_removed_unit`], and leaves the unit as it is. Returns its name, and
/// the positions of the records that only it holds, as text.
///
/// # Errors
/// [`ResetError`].
pub fn plan_reset<'a>(
    log: &'a Log,
    address: &'a Address,
) -> BoxFuture<'a, Result<(ServerName, Option<String>), ResetError>> {
    Box::pin(async move {
        let (decided, found) = find_removed(log, address).await?;
        if found.blank || is_empty(&found) {
            return Ok((found.name, None));
        }
        let unit = described_server(&found, address);
        match check_copies(log, &decided.layout, &unit, SearchDepth::Whole).await {
            Err(ResetError::HasSoleCopies(name, positions)) => Ok((name, Some(positions))),
            checked => checked.map(|()| (found.name, None)),
        }
    })
}

/// [`reset_removed_unit`], but only for the unit with identity `only`, if one is given, or for an
/// empty one.
pub(crate) fn reset_unit<'a>(
    log: &'a Log,
    address: &'a Address,
    only: Option<Identity>,
    give_up: bool,
) -> BoxFuture<'a, Result<EmptyUnit, ResetError>> {
    Box::pin(async move {
        let (decided, found) = find_removed(log, address).await?;
        let layout = &decided.layout;
        let unit = described_server(&found, address);

        // A removed unit returns under a new identity, even if it is blank (P7).
        let is_used = only == Some(found.identity)
            || is_empty(&found) && was_listed(log, layout, found.identity).await?;
        if found.blank && !is_used {
            return Ok(EmptyUnit { unit, before: None });
        }
        // Another client that returns the same unit may have reset it, and sealed it for the term
        // that lists it. A second reset would have that term lose a healthy unit.
        let has_new_identity = only.is_some_and(|only| only != found.identity);
        if has_new_identity && !is_used && is_empty(&found) && found.term <= layout.term.next() {
            return Ok(EmptyUnit { unit, before: None });
        }

        let of = found.identity;
        // The directory of a machine is the cluster's own, also if it is an older copy.
        let is_own = found.former_identity == only || layout.machines.host_of(&unit).is_some();
        if has_new_identity && !is_empty(&found) && !is_own {
            return Err(ResetError::WrongIdentity(found.name));
        }
        if !give_up && !is_empty(&found) {
            let depth = only.map_or(SearchDepth::Whole, |_| SearchDepth::Return);
            check_copies(log, layout, &unit, depth).await?;
        }

        // An empty unit may have been sealed for a term that never came. If that comes after all,
        // it does not find the unit that it lists.
        let term = if is_empty(&found) {
            layout.term.max(found.term)
        } else {
            layout.term
        };
        let reset = |term| log.calls.unit(&unit, term, UnitRequest::Reset { of });
        let mut reply = reset(term).await;
        if let Err(ServerFailure::Refused(_, Refusal::InUse { .. })) = reply
            && layout.removed.iter().any(|it| is_rewound(&found, it))
        {
            reply = reset(end_learning(log, layout, &unit).await?).await;
        }

        match reply {
            Ok(UnitReply::Reset {
                identity,
                incarnation,
            }) => Ok(EmptyUnit {
                unit: ServerEntry {
                    identity,
                    incarnation,
                    ..unit
                },
                before: Some(of),
            }),
            Ok(_) => Err(unexpected(&found.name).into()),
            // Deleting many gigabytes takes longer than the timeout of a call.
            Err(failure @ ServerFailure::Call(_)) => match await_reset(log, address, of).await {
                Some(unit) => Ok(EmptyUnit {
                    unit: described_server(&unit, address),
                    before: Some(of),
                }),
                None => Err(failure.into()),
            },
            Err(failure) => Err(failure.into()),
        }
    })
}

/// Makes a term that is not announced to the `learner` yet, in which it can be reset (U12).
async fn end_learning(
    log: &Log,
    layout: &Layout,
    learner: &ServerEntry,
) -> Result<Term, ResetError> {
    let not_compared = |why| ResetError::NotCompared(learner.name.clone(), why);
    let why = format!("{} is to be emptied", learner.name);

    match make_layout(log, layout.term, &LayoutEdit::default(), &why).await {
        Ok(next) if next.layout.units == layout.units => Ok(next.layout.term),
        Ok(_) => Err(not_compared("the layout changed meanwhile".to_owned())),
        Err(error) => Err(not_compared(error.to_string())),
    }
}

/// The newest layout, and the unit at `address`, which no layout lists or may come to list.
pub(super) async fn find_removed(
    log: &Log,
    address: &Address,
) -> Result<(DecidedLayout, ServerDescription), ResetError> {
    let known = log.shared.layouts.read().await?;
    let layout = &known.decided.layout;
    if known.progress.iter().any(|next| next.accepted.is_some()) {
        return Err(ResetError::TermInProgress(layout.term.next()));
    }

    let found = log
        .calls
        .describe_at(address, Some(ServerKind::LogUnit))
        .await?;
    if found.kind != ServerKind::LogUnit {
        return Err(ResetError::WrongKind(found.name));
    }
    if is_listed(layout, found.identity) {
        return Err(ResetError::Listed(found.name, layout.term));
    }
    Ok((known.decided, found))
}

/// Checks that the listed units have all records of `unit`.
pub(super) async fn check_copies(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
    depth: SearchDepth,
) -> Result<(), ResetError> {
    let not_compared = |why: String| ResetError::NotCompared(unit.name.clone(), why);
    let before = sound_units(log, layout).await;
    let mut units = layout.units.iter();
    if depth != SearchDepth::Whole
        && let Some(ServerEntry { name, .. }) = units.find(|it| !before.contains(&it.identity))
    {
        let why = format!("{name} does not answer, has failed or has restarted");
        return Err(not_compared(why));
    }

    let held = SoleCopies::find(log, &unit.address, depth)
        .await
        .map_err(|trouble| not_compared(trouble.to_string()))?;
    if !held.missing.is_empty() {
        let at = held.describe_positions();
        return Err(ResetError::HasSoleCopies(unit.name.clone(), at));
    }

    // The comparison may have taken hours, and holds for the same term and the same sound units.
    let after = sound_units(log, layout).await;
    if log.shared.layouts.read().await?.decided.layout.term > layout.term {
        return Err(not_compared("the layout changed meanwhile".to_owned()));
    }
    let mut units = layout.units.iter();
    match units.find(|it| before.contains(&it.identity) && !after.contains(&it.identity)) {
        Some(it) => Err(not_compared(format!("{} failed meanwhile", it.name))),
        None => Ok(()),
    }
}

/// Waits until the unit reports a new identity, and is blank.
async fn await_reset(log: &Log, address: &Address, of: Identity) -> Option<ServerDescription> {
    for _ in 0..RESET_CHECKS_MAX {
        log.pause(RESET_CHECK_PAUSE).await;
        let found = log
            .calls
            .describe_at(address, Some(ServerKind::LogUnit))
            .await
            .ok()
            .filter(|found| found.identity != of && found.blank);
        if found.is_some() {
            return found;
        }
    }
    None
}

/// True if a recent layout has listed `identity`. An old copy of a directory may have it on an
/// empty unit. If that were listed again, a later copy could take its place (P7).
pub(crate) async fn was_listed(
    log: &Log,
    newest: &Layout,
    identity: Identity,
) -> Result<bool, LayoutsError> {
    let history = Box::pin(recent_layouts(log, newest)).await?;
    Ok(history.iter().any(|layout| is_listed(layout, identity)))
}

fn is_listed(layout: &Layout, identity: Identity) -> bool {
    let mut all = layout.units.iter().chain(&layout.spares);
    all.any(|server| server.identity == identity)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use milonga_wire::{Position, Refusal, Request, Span};

    use super::*;
    use crate::control::caretaking::{LayoutEdit, change};
    use crate::testing::{Cluster, Fault, once};

    fn listed(cluster: &Cluster, name: &str) -> ServerEntry {
        let layout = cluster.layout();
        let found = layout.units.iter().find(|unit| unit.name.as_str() == name);
        found.unwrap().clone()
    }

    /// A cluster of one chain, and a unit that was removed from it: the others hold its entries, so
    /// that no segment names it.
    async fn with_removed(name: &str) -> (Cluster, Log, ServerEntry) {
        let cluster = Cluster::new(1, 3, 1);
        let log = cluster.client(Role::Control);
        for number in 0..6_u8 {
            log.append(vec![number]).await.unwrap();
        }
        let unit = listed(&cluster, name);
        let leave = LayoutEdit {
            leave: BTreeSet::from([unit.identity]),
            ..LayoutEdit::default()
        };
        change(&log, &leave, "a test").await.unwrap();
        assert!(!is_listed(&cluster.layout(), unit.identity));
        (cluster, log, unit)
    }

    /// 3.7, H14: after its reset the unit is a new one, and can join as such.
    #[tokio::test(start_paused = true)]
    async fn a_removed_unit_returns_empty_with_a_new_identity() {
        let (cluster, log, unit) = with_removed("u-02").await;
        let reset = reset_removed_unit(&log, &unit.address, false)
            .await
            .unwrap();
        assert_eq!(reset.before, Some(unit.identity));
        assert_ne!(reset.unit.identity, unit.identity);
        assert!(cluster.slot("u-02", 0).is_none());

        let join = LayoutEdit {
            join: vec![(0, reset.unit.clone())],
            ..LayoutEdit::default()
        };
        change(&log, &join, "a test").await.unwrap();
        let position = log.append("more").await.unwrap();
        assert!(cluster.slot("u-02", position.0).is_some());
    }

    /// P7: it looks new, but later copies of its directory have the same identity, and records.
    #[tokio::test(start_paused = true)]
    async fn a_blank_copy_of_a_unit_that_was_listed_gets_a_new_identity() {
        let (cluster, log, unit) = with_removed("u-02").await;
        cluster.roll_back_to_blank("u-02");

        let first = reset_removed_unit(&log, &unit.address, false).await;
        let again = reset_removed_unit(&log, &unit.address, false).await;

        assert_eq!(first.unwrap().before, Some(unit.identity));
        assert_eq!(again.unwrap().before, None);
    }

    /// H68: two clients return the same unit, and the first has sealed it for its term already.
    #[tokio::test(start_paused = true)]
    async fn a_unit_that_another_client_is_listing_is_not_reset_again() {
        let (cluster, log, unit) = with_removed("u-02").await;
        let reset = || reset_unit(&log, &unit.address, Some(unit.identity), false);
        let first = reset().await.unwrap().unit;
        let next = cluster.layout().term.next();
        log.calls
            .unit(&first, next, UnitRequest::Seal)
            .await
            .unwrap();

        assert_eq!(reset().await.unwrap().unit, first);
    }

    /// H14: a unit that any segment or the list of spares names is not emptied, by any client.
    #[tokio::test(start_paused = true)]
    async fn a_listed_unit_is_not_reset() {
        let cluster = Cluster::new(1, 2, 1);
        let log = cluster.client(Role::Control);
        log.append("a").await.unwrap();
        let unit = listed(&cluster, "u-01");
        let refused = reset_removed_unit(&log, &unit.address, false).await;
        assert!(
            matches!(refused, Err(ResetError::Listed { .. })),
            "{refused:?}"
        );
        // The unit refuses as well, if a client does not check.
        let of = unit.identity;
        let term = cluster.layout().term;
        let failure = log
            .calls
            .unit(&unit, term, UnitRequest::Reset { of })
            .await
            .unwrap_err();
        assert_eq!(failure.refusal(), Some(&Refusal::InUse { term }));

        let spare = cluster.add_unit("s-0");
        let ready = LayoutEdit {
            spares: vec![spare.clone()],
            ..LayoutEdit::default()
        };
        change(&log, &ready, "a test").await.unwrap();
        let refused = reset_removed_unit(&log, &spare.address, false).await;
        assert!(
            matches!(refused, Err(ResetError::Listed { .. })),
            "{refused:?}"
        );
        assert!(cluster.slot("u-01", 0).is_some());
    }

    /// H14: the accepted layout may list the unit, and a proposer that has sealed it is about to.
    #[tokio::test(start_paused = true)]
    async fn a_unit_is_not_reset_while_the_next_layout_may_list_it() {
        let (cluster, log, unit) = with_removed("u-01").await;
        let term = cluster.layout().term;
        log.calls
            .unit(&unit, term.next(), UnitRequest::Seal)
            .await
            .unwrap();
        let refused = reset_removed_unit(&log, &unit.address, false).await;
        let Err(ResetError::Server(failure)) = &refused else {
            panic!("{refused:?}");
        };
        assert!(matches!(failure.refusal(), Some(Refusal::StaleTerm { .. })));

        cluster.rule(once("l-0", "announce a layout", Fault::LoseRequest));
        cluster.rule(|server, request| {
            (server == "l-0" && request.verb() == "announce a layout").then_some(Fault::Down)
        });
        let proposer = cluster.client(Role::Control);
        let _ = crate::testing::rebuild(&proposer, "a test").await;
        let refused = reset_removed_unit(&log, &unit.address, false).await;
        assert!(
            matches!(refused, Err(ResetError::TermInProgress(_))),
            "{refused:?}"
        );
        assert!(cluster.slot("u-01", 0).is_some());
    }

    /// 3.7, H7, H40: clients that know only the layout in which the unit served call it, before and
    /// after it was emptied. None reads an acknowledged entry as unwritten, and none gets an
    /// acknowledgement for a write.
    #[tokio::test(start_paused = true)]
    async fn clients_of_an_old_layout_believe_nothing_of_a_unit_that_came_back() {
        for name in ["u-00", "u-02"] {
            for is_reset in [false, true] {
                let cluster = Cluster::new(1, 3, 1);
                let log = cluster.client(Role::Control);
                let stale = cluster.client(Role::Trusted);
                for number in 0..4_u8 {
                    log.append(vec![number]).await.unwrap();
                }
                stale.read(Position(3)).await.unwrap();
                let unit = listed(&cluster, name);
                // It is down while the others continue without it.
                cluster.rule({
                    let name = name.to_owned();
                    move |server, _: &Request| (server == name).then_some(Fault::Down)
                });
                for number in 4..8_u8 {
                    log.append(vec![number]).await.unwrap();
                }
                cluster.heal();
                if is_reset {
                    reset_removed_unit(&log, &unit.address, false)
                        .await
                        .unwrap();
                }
                stale.append(vec![8]).await.unwrap();
                let all = Span::new(Position::FIRST, Position(u64::MAX));
                for reader in [&stale, &log] {
                    let entries = reader.read_range(all).await.unwrap();
                    let records: Vec<u8> = entries
                        .iter()
                        .filter_map(|entry| Some(entry.payload()?[0]))
                        .collect();
                    assert_eq!(records, (0..9).collect::<Vec<u8>>(), "{name} {is_reset}");
                }
            }
        }
    }

    /// Deleting the data takes longer than the call: the client checks the outcome.
    #[tokio::test(start_paused = true)]
    async fn a_reset_whose_answer_is_lost_is_found_done() {
        let (cluster, log, unit) = with_removed("u-02").await;
        cluster.rule(once("u-02", "reset", Fault::LoseReply));
        let reset = reset_removed_unit(&log, &unit.address, false)
            .await
            .unwrap();
        assert_eq!(reset.before, Some(unit.identity));
        assert_ne!(reset.unit.identity, unit.identity);
    }
}
