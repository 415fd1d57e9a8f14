//! Background maintenance of a cluster that is not fully replicated.
//!
//! Spares join chains and get copies (`heal.rs`). A unit that was removed because it did not answer
//! returns once it has answered for a while, without anything that was decided otherwise since (H7,
//! H14). If its place is still free, it keeps the rest (`rewind.rs`); otherwise it is reset, and
//! returns as a spare. It stays out if it holds records that the log lacks (`sole_copies.rs`). A
//! flapping link costs one such return in that time ([`crate::Options::return_after`]) at most.
//! While any data of the cluster is missing, no unit is emptied automatically: it may hold the last
//! copy.
//!
//! A unit that has restarted takes its free place back without waiting, unless it keeps failing. So
//! does any unit of a machine that serves: no spare takes its place, so waiting would cost a copy.
//! The units of an ejected site stay out until it is readmitted (`ejection.rs`). While a chain is
//! below `min-replicas`, as many units as appends need return without waiting, ejected or not.
//! The caretakers of machines take turns at these returns (`turns.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use milonga_host::sync::Mutex;
use milonga_host::{Host, Moment, join_all};
use milonga_wire::{
    Identity, Layout, Refusal, Role, ServerEntry, ServerKind, Span, Term, TermCause,
};

use crate::cluster::calls::ServerFailure;
use crate::control::change::drive;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::heal::{CopyScope, has_short_chain, heal_scope, needs_healing};
use crate::control::copy::reset::{ResetError, reset_unit};
use crate::control::copy::rewind::{ReturnError, rewind_and_list, sort_by_need};
use crate::control::copy::sole_copies::describe_sound;
use crate::control::health::describe::{describe_soon, describe_writable, is_empty};
use crate::control::health::other_histories::is_on_other_history;
use crate::control::machines::survey::describe_machine;
use crate::control::machines::turns::{Turn, count_earlier_caretakers};
use crate::log::Log;

/// The shortest pause between two attempts at maintenance.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// The longest pause between two attempts. After it, another client or a later call continues.
const PAUSE_MAX: Duration = Duration::from_secs(64);
/// Time limit, in addition to twice the longest time that a unit must answer. A later call
/// continues.
const TIME_MAX: Duration = Duration::from_secs(300);
/// Terms that are searched for earlier returns of a unit, and the most returns that double its
/// waiting time.
const TERMS: u64 = 32;
const RETURNS_MAX: u32 = 5;
/// A return counts as a flap if the unit stayed for less than this many times the shortest waiting
/// time.
const STAYS: u32 = 2;
/// Flaps after which a unit that has restarted still returns at once.
const QUICK_FLAPS_MAX: u32 = 2;
/// Time for which a machine must serve after one more flap, before its units return. It doubles
/// with each further one, so it soon exceeds the time for which a flapping machine stays.
const FLAP_WAIT: Duration = Duration::from_secs(5);

/// The longest pause between two checks of a removed unit that answers.
const CHECK_PAUSE_MAX: Duration = Duration::from_secs(5);
/// Interval at which a pause looks at the newest known layout.
const WAKE_INTERVAL: Duration = Duration::from_millis(250);

/// The longest time for which a round of other maintenance waits for the [`Refill`]. A
/// comparison may take hours, and a spare or another unit could end the outage meanwhile.
const REFILL_WAIT: Duration = Duration::from_secs(10);

/// The cause of the last term in which this client has tried to take a unit back at once.
type OwnReturn = Mutex<Option<TermCause>>;

/// The return of units to a stopped chain, as the other tasks see it.
#[derive(Default)]
struct Refill {
    /// Held while this caretaker returns units, or leaves that to another. The other tasks put
    /// their next round off: each of their terms would void a comparison for which appends wait.
    running: tokio::sync::Mutex<()>,
    /// The unit that is on its way. The other tasks leave it alone, so they stay free for others.
    unit: Mutex<Option<Identity>>,
    /// Shared by all returns that do not wait for [`crate::Options::return_after`].
    turn: Mutex<Turn>,
}

impl Refill {
    /// Waits until no unit is on its way, but at most for [`REFILL_WAIT`].
    async fn wait(&self, log: &Log) {
        let clock = &log.host().clock;
        let _ = clock.within(REFILL_WAIT, self.running.lock()).await;
    }

    /// The time for which other caretakers may return a unit that is ready now.
    fn time_until_turn(&self, log: &Log, layout: &Layout) -> Duration {
        let now = log.host().clock.now();
        self.turn.lock().remaining(layout, &log.caller().name, now)
    }

    /// True for the first caretaker. True for another if a removed unit answers, and those before
    /// it have made no term in their time.
    async fn await_turn(&self, log: &Log, layout: &Layout) -> bool {
        if count_earlier_caretakers(layout, &log.caller().name) == 0 {
            return true;
        }
        if removed_that_answer(log, layout).await.is_empty() {
            return false;
        }

        let wait = self.time_until_turn(log, layout);
        if !wait.is_zero() {
            pause_in_term(log, layout.term, wait).await;
        }
        !log.is_newer_than(layout.term)
    }

    fn is_returning(&self, unit: &ServerEntry) -> bool {
        *self.unit.lock() == Some(unit.identity)
    }
}

/// True if [`maintain`] has something to do.
pub(crate) fn needs_maintenance(layout: &Layout) -> bool {
    needs_healing(layout) || !layout.removed.is_empty()
}

/// Heals until nothing more can be done.
pub(crate) async fn maintain(log: &Log) {
    // Appends must not wait for a copy, which may take hours.
    let own_return = Mutex::new(None);
    let refill = Refill::default();
    tokio::select! {
        biased;
        () = heal_and_return(log, &own_return, &refill) => {}
        () = refill_stopped_chains(log, &refill) => {}
        () = Box::pin(return_restarted(log, &own_return, &refill)) => {}
    }
}

/// Gives removed units their places back as soon as they have restarted, or their machine serves.
/// Never ends.
async fn return_restarted(log: &Log, own_return: &OwnReturn, refill: &Refill) {
    // Units that were tried, and are left to the ordinary return while they keep this identity.
    let mut waiting = BTreeMap::new();
    // The first of the rounds in a row that have found each unit in its present incarnation.
    let mut answering_since = BTreeMap::new();
    loop {
        log.pause(PAUSE_MIN).await;
        refill.wait(log).await;
        let Some(known) = log.shared.layouts.known() else {
            continue;
        };
        let layout = &known.layout;
        waiting.retain(|unit, _| layout.removed.iter().any(|it| it.identity == *unit));
        if !has_short_chain(layout) {
            continue;
        }

        let tried = &waiting;
        let admitted = layout
            .removed
            .iter()
            .filter(|unit| layout.ejection_of(&unit.name).is_none());
        let restarted = join_all(admitted.map(|unit| async move {
            let now = describe_soon(log, unit, ServerKind::LogUnit).await?;
            if tried.get(&unit.identity) == Some(&now.identity) {
                return None;
            }
            let has_restarted = now.incarnation != unit.incarnation;
            (has_restarted || is_on_serving_machine(log, layout, unit).await).then_some((
                unit,
                now.identity,
                now.incarnation,
            ))
        }));

        let earlier = std::mem::take(&mut answering_since);
        for (unit, identity, incarnation) in restarted.await.into_iter().flatten() {
            // It may have returned with another unit of its machine.
            let newest = log.shared.layouts.known();
            if newest.is_some_and(|it| !it.layout.removed.contains(unit))
                || refill.is_returning(unit)
            {
                continue;
            }

            let began = log.host().clock.now();
            let since = *earlier.get(&(identity, incarnation)).unwrap_or(&began);
            answering_since.insert((identity, incarnation), since);
            if layout.machines.host_of(unit).is_some()
                && (began.since(since) < flap_wait(log, layout, unit).await
                    || !refill.time_until_turn(log, layout).is_zero())
            {
                continue;
            }

            // Both conditions may change at any moment, so the next round checks them again.
            if describe_writable(log, unit, layout.term).await.is_none()
                || may_hold_missed_data(log, layout, unit).await
            {
                continue;
            }
            *own_return.lock() = Some(TermCause::UnitReturned(unit.name.clone()));
            match return_at_once(log, layout, unit).await {
                Ok(true) => {}
                Ok(false) | Err(ReturnError::Reset(ResetError::HasSoleCopies(..))) => {
                    waiting.insert(unit.identity, identity);
                }
                Err(error) => {
                    tracing::info!(%error, unit = %unit.name, "a unit that answers cannot return yet");
                    log.pause(PAUSE_MIN + log.host().clock.now().since(began))
                        .await;
                }
            }
        }
    }
}

/// The time for which the `unit` of a machine must answer before it returns.
async fn flap_wait(log: &Log, layout: &Layout, unit: &ServerEntry) -> Duration {
    let excess = count_flaps(log, layout, unit)
        .await
        .checked_sub(QUICK_FLAPS_MAX + 1);
    excess.map_or(Duration::ZERO, |excess| {
        FLAP_WAIT * (1 << excess.min(RETURNS_MAX))
    })
}

/// False for a machine that stops: its units still answer for a moment after the hand-over.
async fn is_on_serving_machine(log: &Log, layout: &Layout, unit: &ServerEntry) -> bool {
    let Some(machine) = layout.machines.host_of(unit) else {
        return false;
    };
    let description = describe_machine(log, machine).await;
    description.is_ok_and(|it| it.is_serving)
}

/// Takes a restarted unit back; false if it has to wait like others. [`heal_and_return`] copies
/// what it has missed.
async fn return_at_once(
    log: &Log,
    layout: &Layout,
    unit: &ServerEntry,
) -> Result<bool, ReturnError> {
    if layout.machines.host_of(unit).is_some() {
        return return_unit(log, unit).await.map(|()| true);
    }
    if count_flaps(log, layout, unit).await > QUICK_FLAPS_MAX {
        return Ok(false);
    }
    Ok(Box::pin(rewind_and_list(log, unit)).await?.is_some())
}

/// Returns removed units at once whenever appends have stopped for lack of them. Never ends.
async fn refill_stopped_chains(log: &Log, refill: &Refill) {
    loop {
        if let Some(known) = log.shared.layouts.known()
            && known.layout.replica_shortfall() > 0
        {
            let lock = refill.running.lock().await;
            relist_spares(log, &known.layout).await;
            let is_own_turn = refill.await_turn(log, &known.layout).await;

            let began = log.host().clock.now();
            let is_stopped = |layout: &Layout| layout.replica_shortfall() > 0;
            let has_returned = is_own_turn && return_removed_while(log, refill, is_stopped).await;
            drop(lock);

            if !has_returned {
                // A comparison with the log may have been long, and is not repeated at once.
                log.pause(log.host().clock.now().since(began)).await;
            }
        }
        log.pause(WAKE_INTERVAL).await;
    }
}

/// Waits for `time`, or until a later term than `term` is known: that may have other needs.
async fn pause_in_term(log: &Log, term: Term, time: Duration) {
    let clock = &log.host().clock;
    let until = clock.now().plus(time);
    loop {
        log.pause(WAKE_INTERVAL).await;
        if clock.now() >= until || log.is_newer_than(term) {
            return;
        }
    }
}

/// The author of a layout copies at once, and the others wait to see whether it does.
/// Clients other than machines may share one name, so they are sure only of their own returns.
fn scope_of(log: &Log, layout: &Layout, own_return: &OwnReturn) -> CopyScope {
    let (caller, origin) = (log.caller(), &layout.origin);
    let is_own_return = own_return.lock().as_ref() == Some(&origin.cause);
    let is_author =
        origin.by == caller.name.as_str() && (caller.role == Role::Machine || is_own_return);
    if is_author {
        CopyScope::All
    } else {
        CopyScope::Unclaimed
    }
}

/// The only task of a maintenance that copies.
async fn heal_and_return(log: &Log, own_return: &OwnReturn, refill: &Refill) {
    let known_term = || {
        log.shared
            .layouts
            .known()
            .map_or(Term::GENESIS, |it| it.layout.term)
    };
    let mut term = known_term();
    let Host { clock, random, .. } = log.host();
    let mut pause = PAUSE_MIN;
    let mut answering_since = BTreeMap::new();
    let began = clock.now();
    let longest = log.options.return_after.saturating_mul(1 << RETURNS_MAX);
    let limit = longest.saturating_mul(2).saturating_add(TIME_MAX);

    while pause <= PAUSE_MAX && clock.now().since(began) < limit {
        pause_in_term(log, term, random.jittered(pause)).await;
        refill.wait(log).await;
        if log.is_newer_than(term) {
            term = known_term();
            pause = PAUSE_MIN;
        }

        let scope = |layout: &Layout| scope_of(log, layout, own_return);
        let healed = heal_scope(log, "the cluster was under-replicated", &scope).await;
        let returns = return_removed(log, refill, &mut answering_since).await;
        let known = log.shared.layouts.known();
        if !known.is_some_and(|known| needs_maintenance(&known.layout)) {
            return;
        }

        pause = match healed {
            _ if returns => log.options.return_after.clamp(PAUSE_MIN, CHECK_PAUSE_MAX),
            Ok(Some(_)) => PAUSE_MIN,
            Ok(None) => pause * 2,
            Err(error) => {
                tracing::info!(%error, "the cluster is still under-replicated");
                pause * 2
            }
        };
    }
}

/// Checks the removed units, and returns those to the cluster that have answered for long enough.
/// True if any answers.
async fn return_removed(
    log: &Log,
    refill: &Refill,
    answering_since: &mut BTreeMap<Identity, Moment>,
) -> bool {
    let Some(known) = log.shared.layouts.known() else {
        return false;
    };
    let now = log.host().clock.now();
    let layout = &known.layout;
    relist_spares(log, layout).await;
    let answering = removed_that_answer(log, layout).await;
    answering_since.retain(|identity, _| answering.iter().any(|unit| unit.identity == *identity));

    for unit in &answering {
        let since = *answering_since.entry(unit.identity).or_insert(now);
        if now.since(since) < log.options.return_after || layout.ejection_of(&unit.name).is_some() {
            continue;
        }
        // A unit that soon was removed again, as behind a flapping link, has to answer for longer
        // each time.
        let flaps = count_flaps(log, layout, unit).await;
        let needed = log.options.return_after * (1 << flaps.min(RETURNS_MAX));
        if now.since(since) < needed || refill.is_returning(unit) {
            continue;
        }

        if may_hold_missed_data(log, layout, unit).await {
            tracing::warn!(unit = %unit.name, "a removed unit is not emptied while the cluster misses data that it may hold");
        } else if let Err(error) = return_unit(log, unit).await {
            tracing::info!(%error, unit = %unit.name, "a removed unit cannot return yet");
            if let ReturnError::Reset(ResetError::HasSoleCopies(..)) = error {
                // The comparison with the log is expensive, and not repeated at once.
                answering_since.insert(unit.identity, log.host().clock.now());
            }
        }
    }
    !answering.is_empty()
}

/// The removed units that can write. An empty directory is accepted as well; any other unit at that
/// address is not ours to empty, unless a machine runs it.
async fn removed_that_answer<'a>(log: &Log, layout: &'a Layout) -> Vec<&'a ServerEntry> {
    let answers = join_all(layout.removed.iter().map(|unit| async move {
        describe_soon(log, unit, ServerKind::LogUnit).await?;
        let description = describe_writable(log, unit, layout.term).await?;
        let identities = [Some(description.identity), description.former_identity];
        let is_own =
            identities.contains(&Some(unit.identity)) || layout.machines.host_of(unit).is_some();
        (is_own || is_empty(&description)).then_some(unit)
    }));
    answers.await.into_iter().flatten().collect()
}

/// Lists spares whose directories were replaced by empty ones, as the new units that they are.
async fn relist_spares(log: &Log, layout: &Layout) {
    for spare in &layout.spares {
        let description = describe_soon(log, spare, ServerKind::LogUnit).await;
        if description.is_some_and(|now| now.identity != spare.identity && is_empty(&now))
            && let Err(error) = reset_and_list(log, spare).await
        {
            tracing::info!(%error, unit = %spare.name, "a spare has a new identity, and could not be listed yet");
        }
    }
}

/// Counts the last returns of this server after which it was soon removed again.
async fn count_flaps(log: &Log, layout: &Layout, unit: &ServerEntry) -> u32 {
    let newest = layout.term.0;
    let terms = newest.saturating_sub(TERMS)..=newest;
    let terms = join_all(terms.map(|term| log.shared.layouts.decided_at(Term(term)))).await;

    let stay = (log.options.return_after * STAYS).as_millis();
    let mut returned = None;
    let mut count = 0;
    for decided in terms.into_iter().flatten().flatten() {
        let Layout {
            origin, removed, ..
        } = &decided.layout;
        let is_removed = removed.iter().any(|it| it.name == unit.name);

        // The units of a machine return together, under the name of one.
        if !is_removed
            && matches!(&origin.cause, TermCause::UnitReturned(name) if name.site() == unit.name.site())
        {
            returned = Some(origin.at_ms);
        } else if is_removed && let Some(returned) = returned.take() {
            let stayed = origin.at_ms.saturating_sub(returned);
            // Ejections have their own count.
            let has_failed = origin.cause != TermCause::MachineStopped
                && decided.layout.ejection_of(&unit.name).is_none();
            count = if u128::from(stayed) < stay && has_failed {
                count + 1
            } else {
                count / 2
            };
        }
    }
    count
}

/// Returns all removed units that answer now, without waiting. True if any returned.
pub(crate) async fn return_removed_now(log: &Log) -> bool {
    return_removed_while(log, &Refill::default(), |_| true).await
}

/// Returns removed units that answer now, for as long as the newest layout `needs_more`. True if
/// any returned.
async fn return_removed_while(log: &Log, refill: &Refill, needs_more: fn(&Layout) -> bool) -> bool {
    let Ok(known) = log.shared.layouts.read().await else {
        return false;
    };
    let layout = &known.decided.layout;

    let mut answering = removed_that_answer(log, layout).await;
    if answering.len() > 1 {
        sort_by_need(log, layout, &mut answering).await;
    }

    let mut any = false;
    for unit in answering {
        let Some(now) = log.shared.layouts.known() else {
            break;
        };
        if !needs_more(&now.layout) {
            break;
        }
        // It may have returned with another unit of its machine.
        if !now.layout.removed.contains(unit) || may_hold_missed_data(log, layout, unit).await {
            continue;
        }

        *refill.unit.lock() = Some(unit.identity);
        let returned = return_unit(log, unit).await;
        *refill.unit.lock() = None;
        match returned {
            Ok(()) => any = true,
            Err(error) => tracing::info!(%error, unit = %unit.name, "a removed unit cannot return"),
        }
    }
    any
}

/// True if the removed `unit` is not empty, and data is unreachable, damaged or lost, as far as the
/// layout and its units report.
pub(crate) async fn may_hold_missed_data(log: &Log, layout: &Layout, unit: &ServerEntry) -> bool {
    let description = describe_writable(log, unit, layout.term).await;
    if description.is_some_and(|now| now.identity == unit.identity && is_empty(&now)) {
        return false;
    }

    let units = layout.units.iter();
    let descriptions = join_all(units.map(|unit| describe_sound(log, unit))).await;
    let trimmed = descriptions.iter().flatten().map(|now| now.trimmed).max();
    let is_missed = |lost: &Span| Some(lost.end) > trimmed;
    let mut chains = layout.chains();
    layout.lost.iter().any(is_missed)
        || chains.any(|(chain, _)| chain.unreachable)
        || descriptions.contains(&None)
}

/// Lists a removed unit again: with its records if possible, and otherwise empty.
pub(crate) async fn return_unit(log: &Log, unit: &ServerEntry) -> Result<(), ReturnError> {
    // This client's history may be the wrong one. Its seal would take a unit that serves the other
    // into a term which that one never reaches (H78).
    if let Some(known) = log.shared.layouts.known()
        && Box::pin(is_on_other_history(log, &known.layout, unit)).await?
    {
        let refusal = Refusal::declined("its machine has another history");
        return Err(ServerFailure::Refused(unit.name.to_string(), refusal).into());
    }

    match Box::pin(rewind_and_list(log, unit)).await? {
        Some(_) => Ok(()),
        None => Box::pin(reset_and_list(log, unit)).await,
    }
}

async fn reset_and_list(log: &Log, unit: &ServerEntry) -> Result<(), ReturnError> {
    let reset = reset_unit(log, &unit.address, Some(unit.identity), false).await?;
    let newest = log.shared.layouts.read().await.map_err(ResetError::from)?;
    let newest = newest.decided.layout;
    let mut waiting = newest.removed.iter().chain(&newest.spares);
    if !waiting.any(|it| it.identity == unit.identity) {
        // Another client has listed it, or an operator has dismissed it.
        return Ok(());
    }

    let change = LayoutEdit {
        spares: vec![reset.unit],
        // The layout may still list it as a spare, under its old identity.
        leave: BTreeSet::from([unit.identity]),
        heal: true,
        cause: TermCause::UnitReturned(unit.name.clone()),
        ..LayoutEdit::default()
    };
    let why = format!("{} answers again", unit.name);
    drive::make_layout(log, newest.term, &change, &why).await?;
    Ok(())
}
