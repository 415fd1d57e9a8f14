//! Background maintenance of a cluster that is not fully replicated.
//!
//! Spares join chains and get copies (`heal.rs`). A removed unit returns once it has answered for
//! long enough ([`ReturnDelays`]). If its place is still free, it keeps its records (`returns.rs`);
//! otherwise it is reset, and returns as a spare. It stays out if it holds records that the log
//! lacks (`sole_copies.rs`). While any data of the cluster is missing, no unit is emptied
//! automatically: it may hold the last copy.
//!
//! No wait here prolongs an outage: a chain that has stopped takes any unit at once
//! (`substitutes.rs`).

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join;
use milonga_host::{Host, Moment, join_all};
use milonga_wire::{
    Identity, Layout, Role, ServerDescription, ServerEntry, ServerKind, ServerState, Term,
    TermCause,
};

use crate::control::copy::heal::{CopyScope, has_short_chain, heal_scope, needs_healing};
use crate::control::copy::reset::ResetError;
use crate::control::copy::returns::{Returns, return_empty, return_unit};
use crate::control::copy::rewind::ReturnError;
use crate::control::copy::salvage::search_sought;
use crate::control::copy::sole_copies::describe_sound;
use crate::control::health::describe::{describe_soon, describe_writable, is_empty, is_rewound};
use crate::control::health::turns::time_until_turn;
use crate::control::machines::survey::describe_machine;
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

/// Interval at which a pause looks at the newest known layout.
const WAKE_INTERVAL: Duration = Duration::from_millis(250);

/// True if [`maintain`] has something to do.
pub(crate) fn needs_maintenance(layout: &Layout) -> bool {
    needs_healing(layout) || !layout.removed.is_empty() || !layout.sought().is_empty()
}

/// Heals, and takes removed units back, until nothing more can be done.
pub(crate) async fn maintain(log: &Log) {
    // A return must not wait for a copy, which may take hours.
    let (is_healing, is_awaiting) = (AtomicBool::new(true), AtomicBool::new(false));
    let copies = async {
        keep_healing(log, &is_awaiting).await;
        is_healing.store(false, Ordering::Relaxed);
    };
    let returns = async {
        let mut waits = ReturnWaits::default();
        while is_healing.load(Ordering::Relaxed) {
            log.pause(PAUSE_MIN).await;
            if let Some(known) = log.shared.layouts.known() {
                Box::pin(waits.return_due_units(log, &known.layout, &is_awaiting)).await;
            }
        }
    };
    join(copies, returns).await;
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

/// The machine that has made a layout copies at once, and the others wait to see whether it does.
fn scope_of(log: &Log, layout: &Layout) -> CopyScope {
    let caller = log.caller();
    if caller.role == Role::Machine && layout.origin.by == caller.name.as_str() {
        CopyScope::All
    } else {
        CopyScope::Unclaimed
    }
}

/// Heals until nothing is left, or attempts have long been in vain and no return `is_awaited`.
async fn keep_healing(log: &Log, is_awaited: &AtomicBool) {
    let known_term = || {
        let known = log.shared.layouts.known();
        known.map_or(Term::GENESIS, |known| known.layout.term)
    };
    let mut term = known_term();
    let Host { clock, random, .. } = log.host();
    let mut pause = PAUSE_MIN;
    let began = clock.now();
    let longest = log.options.return_after.saturating_mul(1 << RETURNS_MAX);
    let limit = longest.saturating_mul(2).saturating_add(TIME_MAX);

    while (pause <= PAUSE_MAX || is_awaited.load(Ordering::Relaxed))
        && clock.now().since(began) < limit
    {
        pause = pause.min(PAUSE_MAX);
        pause_in_term(log, term, random.jittered(pause)).await;
        if log.is_newer_than(term) {
            term = known_term();
            pause = PAUSE_MIN;
        }

        let scope = |layout: &Layout| scope_of(log, layout);
        if let Err(error) = search_sought(log).await {
            tracing::info!(%error, "the search for missing records has failed");
        }
        let healed = heal_scope(log, "the cluster was under-replicated", &scope).await;
        let known = log.shared.layouts.known();
        if !known.is_some_and(|known| needs_maintenance(&known.layout)) {
            return;
        }

        pause = match healed {
            Ok(Some(_)) => PAUSE_MIN,
            Ok(None) => pause * 2,
            Err(error) => {
                tracing::info!(%error, "the cluster is still under-replicated");
                pause * 2
            }
        };
    }
}

/// The times for which a removed unit must have answered. Each failure pauses appends, so they grow
/// with its flaps. Pure.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct ReturnDelays {
    /// Before it returns with its records.
    to_return: Duration,
    /// Before it is emptied, if it cannot keep them.
    to_empty: Duration,
}

/// The reason to think that the fault of a removed unit is over.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Recovery {
    /// Its machine serves. No spare takes its place, so waiting costs a copy.
    MachineServes,
    Restarted,
    /// It merely answers again, as behind a flapping link.
    Answers,
}

impl ReturnDelays {
    fn new(recovery: Recovery, flaps: u32, return_after: Duration) -> Self {
        let doubled = |time: Duration, times: u32| time * (1 << times.min(RETURNS_MAX));
        let long = doubled(return_after, flaps);
        let excess = flaps.checked_sub(QUICK_FLAPS_MAX + 1);
        let (to_return, to_empty) = match (recovery, excess) {
            (Recovery::MachineServes, None) => (Duration::ZERO, Duration::ZERO),
            (Recovery::MachineServes, Some(excess)) => {
                let short = doubled(FLAP_WAIT, excess).min(long);
                (short, short)
            }
            (Recovery::Restarted, None) => (Duration::ZERO, long),
            (Recovery::Restarted | Recovery::Answers, _) => (long, long),
        };
        Self {
            to_return,
            to_empty,
        }
    }
}

/// A removed unit that has answered in all rounds since some time.
struct ReturnWait {
    since: Moment,
    /// Its last description.
    now: ServerDescription,
    /// True if a comparison has shown that it cannot return with its records. That is expensive,
    /// so it then waits like a unit that merely answers.
    is_compared: bool,
    /// Terms that were made for it in vain. Each has paused appends, like a flap.
    wasted_terms: u32,
}

/// The removed units that answer, by their listed identities.
#[derive(Default)]
struct ReturnWaits(BTreeMap<Identity, ReturnWait>);

impl ReturnWaits {
    /// Takes back the removed units of `layout` whose time has come, in one term. Notes whether any
    /// `is_awaited`.
    async fn return_due_units(&mut self, log: &Log, layout: &Layout, is_awaited: &AtomicBool) {
        relist_spares(log, layout).await;
        self.note(
            removed_that_answer(log, layout).await,
            log.host().clock.now(),
        );
        is_awaited.store(!self.0.is_empty(), Ordering::Relaxed);

        let due: Vec<_> = (layout.removed.iter())
            .map(|unit| self.check_due(log, layout, unit))
            .collect();
        let due: Vec<_> = join_all(due).await.into_iter().flatten().collect();
        if due.is_empty() {
            return;
        }

        let began = log.host().clock.now();
        let units: Vec<&ServerEntry> = due.iter().map(|(unit, _)| *unit).collect();
        let Returns {
            unfit,
            left_out,
            mut failed,
            ..
        } = match Returns::make(log, layout, &units).await {
            Ok(returns) => returns,
            Err(error) => return tracing::info!(%error, "removed units cannot return yet"),
        };
        for (unit, may_empty) in due.into_iter().filter(|(unit, _)| unfit.contains(unit)) {
            if !may_empty {
                (self.0.entry(unit.identity)).and_modify(|wait| wait.is_compared = true);
            } else if let Err(error) = return_empty(log, unit).await {
                tracing::info!(%error, unit = %unit.name, "a removed unit cannot be emptied yet");
                failed.push((unit, error));
            }
        }

        let now = log.host().clock.now();
        for unit in left_out {
            (self.0.entry(unit.identity)).and_modify(|wait| {
                (wait.since, wait.wasted_terms) = (now, wait.wasted_terms + 1);
            });
        }
        for (unit, error) in &failed {
            if let ReturnError::Reset(ResetError::HasSoleCopies(..)) = error
                && let Some(wait) = self.0.get_mut(&unit.identity)
            {
                (wait.since, wait.is_compared) = (now, true);
            }
        }
        if !failed.is_empty() {
            // A comparison with the log may have been long, and is not repeated at once.
            pause_in_term(log, layout.term, now.since(began)).await;
        }
    }

    /// Notes the units that answer. A restart begins the wait again, but a rewind does not.
    fn note(&mut self, answering: Vec<(&ServerEntry, ServerDescription)>, at: Moment) {
        let mut earlier = std::mem::take(&mut self.0);
        for (unit, now) in answering {
            let goes_on = |wait: &ReturnWait| {
                wait.now.incarnation == now.incarnation || wait.now.identity != now.identity
            };
            let wait = match earlier.remove(&unit.identity).filter(goes_on) {
                Some(wait) => ReturnWait {
                    is_compared: wait.is_compared && wait.now.identity == now.identity,
                    now,
                    ..wait
                },
                None => ReturnWait {
                    since: at,
                    now,
                    is_compared: false,
                    wasted_terms: 0,
                },
            };
            self.0.insert(unit.identity, wait);
        }
    }

    /// `unit` if it may return now, and whether it may be emptied for that.
    async fn check_due<'a>(
        &self,
        log: &Log,
        layout: &Layout,
        unit: &'a ServerEntry,
    ) -> Option<(&'a ServerEntry, bool)> {
        let wait = self.0.get(&unit.identity)?;
        let is_needed = layout.replica_shortfall() > 0;
        if layout.ejection_of(&unit.name).is_some() && !is_needed {
            return None;
        }

        let recovery = if wait.is_compared || !has_short_chain(layout) {
            Recovery::Answers
        } else if is_on_serving_machine(log, layout, unit).await {
            Recovery::MachineServes
        } else if wait.now.incarnation != unit.incarnation && !layout.has_machines() {
            Recovery::Restarted
        } else {
            Recovery::Answers
        };
        let delays = if is_needed {
            ReturnDelays::default()
        } else {
            let flaps = count_flaps(log, layout, unit).await + wait.wasted_terms;
            ReturnDelays::new(recovery, flaps, log.options.return_after)
        };

        let turn = time_until_turn(layout, &log.caller().name, |_| false);
        let waited = log.host().clock.now().since(wait.since).checked_sub(turn)?;
        if waited < delays.to_return {
            return None;
        }
        describe_writable(log, unit, layout.term).await?;
        if may_hold_missed_data(log, layout, unit).await {
            tracing::debug!(unit = %unit.name, "a removed unit may hold data that the cluster misses");
            return None;
        }
        Some((unit, waited >= delays.to_empty))
    }
}

/// False for a machine that stops: its units still answer for a moment after the hand-over.
async fn is_on_serving_machine(log: &Log, layout: &Layout, unit: &ServerEntry) -> bool {
    let Some(machine) = layout.machines.host_of(unit) else {
        return false;
    };
    let description = describe_machine(log, machine).await;
    description.is_ok_and(|machine| machine.is_serving)
}

/// The removed units that answer, with a disk that works. An empty directory is accepted as well;
/// any other unit at that address is not ours to empty, unless a machine runs it.
async fn removed_that_answer<'a>(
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

/// Lists spares whose directories were replaced by empty ones, as the new units that they are.
async fn relist_spares(log: &Log, layout: &Layout) {
    for spare in &layout.spares {
        let description = describe_soon(log, spare, ServerKind::LogUnit).await;
        if description.is_some_and(|now| now.identity != spare.identity && is_empty(&now))
            && let Err(error) = return_empty(log, spare).await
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
    let Ok(known) = log.shared.layouts.read().await else {
        return false;
    };

    let mut any = false;
    for (unit, _) in removed_that_answer(log, &known.decided.layout).await {
        let Some(newest) = log.shared.layouts.known() else {
            break;
        };
        let layout = &newest.layout;
        if !layout.removed.contains(unit)
            || describe_writable(log, unit, layout.term).await.is_none()
            || may_hold_missed_data(log, layout, unit).await
        {
            continue;
        }

        match Box::pin(return_unit(log, layout, unit)).await {
            Ok(has_returned) => any |= has_returned,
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
    let mut chains = layout.chains();
    layout.has_losses_from(trimmed.unwrap_or_default())
        || chains.any(|(chain, _)| chain.unreachable)
        || descriptions.contains(&None)
}
