//! The time for which a removed unit must answer before it returns (6.8b). Pure.
//!
//! Each failure pauses appends, so that time grows with the unit's flaps. No wait here prolongs an
//! outage: a chain that has stopped takes any unit at once.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::{Identity, Incarnation, Layout, ServerEntry, ServerName, TermCause};

use crate::control::copy::heal::has_short_chain;
use crate::control::reconcile::steps::DueUnit;
use crate::control::timings::TIMINGS;

/// The most flaps that double a wait.
pub(super) const DOUBLINGS_MAX: u32 = 5;
/// A return counts as a flap if the unit stays for less than this many times `return_after`.
const STAYS: u32 = 2;
/// Flaps after which a unit that has restarted still returns at once.
const QUICK_FLAPS_MAX: u32 = 2;

/// A removed unit that answers.
#[derive(Clone, Debug)]
pub(super) struct RemovedUnit {
    pub(super) listed: ServerEntry,
    /// Its present identity and incarnation.
    pub(super) identity: Identity,
    pub(super) incarnation: Incarnation,
    pub(super) is_on_serving_machine: bool,
    pub(super) flaps: u32,
}

/// The removed units that answer, by their listed identities.
#[derive(Default)]
pub(super) struct ReturnWaits(BTreeMap<Identity, ReturnWait>);

/// A removed unit that has answered in all rounds since some time.
struct ReturnWait {
    unit: RemovedUnit,
    since: Moment,
    comparison: Option<Comparison>,
    /// Terms that were made for it in vain. Each has paused appends, like a flap.
    wasted_terms: u32,
}

/// The result of a comparison with the log that has kept a unit out. A comparison is expensive, so
/// the unit then waits like one that merely answers.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Comparison {
    Unfit,
    SoleCopies,
}

impl ReturnWaits {
    /// Notes the units that answer. A restart begins the wait again, but a rewind does not.
    pub(super) fn note(&mut self, answering: &[RemovedUnit], now: Moment) {
        let mut earlier = std::mem::take(&mut self.0);
        for unit in answering.iter().cloned() {
            let goes_on = |wait: &ReturnWait| {
                wait.unit.incarnation == unit.incarnation || wait.unit.identity != unit.identity
            };
            let wait = match earlier.remove(&unit.listed.identity).filter(goes_on) {
                Some(wait) => ReturnWait {
                    comparison: (wait.comparison).filter(|_| wait.unit.identity == unit.identity),
                    unit,
                    ..wait
                },
                None => ReturnWait {
                    unit,
                    since: now,
                    comparison: None,
                    wasted_terms: 0,
                },
            };
            self.0.insert(wait.unit.listed.identity, wait);
        }
    }

    pub(super) fn note_unfit(&mut self, unit: Identity) {
        (self.0.entry(unit)).and_modify(|wait| wait.comparison = Some(Comparison::Unfit));
    }

    pub(super) fn note_sole_copies(&mut self, unit: Identity, now: Moment) {
        (self.0.entry(unit))
            .and_modify(|wait| (wait.since, wait.comparison) = (now, Some(Comparison::SoleCopies)));
    }

    pub(super) fn note_wasted_term(&mut self, unit: Identity, now: Moment) {
        (self.0.entry(unit))
            .and_modify(|wait| (wait.since, wait.wasted_terms) = (now, wait.wasted_terms + 1));
    }

    /// True if no removed unit answers.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// True if the removed `unit` is known to have records that the log lacks.
    pub(super) fn has_sole_copies(&self, unit: Identity) -> bool {
        (self.0.get(&unit)).is_some_and(|wait| wait.comparison == Some(Comparison::SoleCopies))
    }

    /// The removed units of `layout` whose time has come.
    pub(super) fn due(&self, layout: &Layout, return_after: Duration, now: Moment) -> Vec<DueUnit> {
        let is_needed = layout.replica_shortfall() > 0;
        let due = layout.removed.iter().filter_map(|listed| {
            let wait = self.0.get(&listed.identity)?;
            if layout.ejection_of(&listed.name).is_some() && !is_needed {
                return None;
            }

            let flaps = wait.unit.flaps + wait.wasted_terms;
            let delays = if is_needed {
                ReturnDelays::default()
            } else {
                ReturnDelays::new(wait.recovery(layout), flaps, return_after)
            };
            let waited = now.since(wait.since);
            (waited >= delays.to_return).then(|| DueUnit {
                listed: listed.clone(),
                may_empty: waited >= delays.to_empty,
            })
        });
        due.collect()
    }
}

impl ReturnWait {
    fn recovery(&self, layout: &Layout) -> Recovery {
        let unit = &self.unit;
        if self.comparison.is_some() || !has_short_chain(layout) {
            Recovery::Answers
        } else if unit.is_on_serving_machine {
            Recovery::MachineServes
        } else if unit.incarnation != unit.listed.incarnation && !layout.has_machines() {
            Recovery::Restarted
        } else {
            Recovery::Answers
        }
    }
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

/// The times for which a removed unit must have answered.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
struct ReturnDelays {
    /// Before it returns with its records.
    to_return: Duration,
    /// Before it is emptied, if it cannot keep them.
    to_empty: Duration,
}

impl ReturnDelays {
    fn new(recovery: Recovery, flaps: u32, return_after: Duration) -> Self {
        let doubled = |time: Duration, times: u32| time * (1 << times.min(DOUBLINGS_MAX));
        let long = doubled(return_after, flaps);
        let excess = flaps.checked_sub(QUICK_FLAPS_MAX + 1);
        let (to_return, to_empty) = match (recovery, excess) {
            (Recovery::MachineServes, None) => (Duration::ZERO, Duration::ZERO),
            (Recovery::MachineServes, Some(excess)) => {
                let short = doubled(TIMINGS.flap_wait, excess).min(long);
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

/// Counts the last returns of `unit` after which it was soon removed again. `history` begins with
/// the newest layout.
pub(super) fn count_flaps(history: &[Layout], unit: &ServerName, return_after: Duration) -> u32 {
    let stay = (return_after * STAYS).as_millis();
    let mut returned = None;
    let mut count = 0;
    for layout in history.iter().rev() {
        let origin = &layout.origin;
        let is_removed = layout.removed.iter().any(|removed| removed.name == *unit);

        // The units of a machine return together, under the name of one.
        if !is_removed
            && matches!(&origin.cause, TermCause::UnitReturned(name) if name.site() == unit.site())
        {
            returned = Some(origin.at_ms);
        } else if is_removed && let Some(returned) = returned.take() {
            let stayed = origin.at_ms.saturating_sub(returned);
            // Ejections have their own count.
            let has_failed =
                origin.cause != TermCause::MachineStopped && layout.ejection_of(unit).is_none();
            count = if u128::from(stayed) < stay && has_failed {
                count + 1
            } else {
                count / 2
            };
        }
    }
    count
}
