//! The order in which the caretakers of machines take removed units back (6.8b).
//!
//! Any of them can do it, and safety needs no order. But if all do it at once, they race for each
//! rewind, and each one's term voids the comparisons of the others. On busy machines the units then
//! return one by one, with two terms each, while appends wait.
//!
//! So one caretaker begins, and each further one joins a few seconds after the one before it. The
//! order follows from the layout alone, so it costs no message, and nothing has to be given back.

use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::{Layout, ServerName, Term};

/// Time that a caretaker has for a return before the next one tries, too.
const TURN: Duration = Duration::from_secs(4);
/// The longest wait over several terms. Their author may be unable to reach the unit.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// A wait is forgotten if no unit was ready to return for this long.
const FORGOTTEN_AFTER: Duration = Duration::from_secs(10);

/// One caretaker's wait for its turn. Pure.
#[derive(Default)]
pub(crate) struct Turn(Option<TurnWait>);

#[derive(Clone, Copy)]
struct TurnWait {
    /// The first time at which a unit was ready to return.
    began: Moment,
    /// The last term in which one was, and the caretaker's turn in that term.
    term: Term,
    due: Moment,
    /// The last time at which one was.
    renewed: Moment,
}

impl Turn {
    /// Notes that a removed unit of `layout` is ready to return. The result is the time for which
    /// `caller` still leaves that to the others.
    ///
    /// Each term begins a new wait, since it shows that another caretaker is at work.
    pub(crate) fn remaining(
        &mut self,
        layout: &Layout,
        caller: &ServerName,
        now: Moment,
    ) -> Duration {
        let is_recent = |it: &TurnWait| now.since(it.renewed.max(it.due)) < FORGOTTEN_AFTER;
        let earlier = self.0.filter(is_recent);
        let began = earlier.map_or(now, |it| it.began);
        let due = match earlier {
            Some(wait) if wait.term == layout.term => wait.due,
            Some(_) | None => now
                .plus(TURN * count_earlier_caretakers(layout, caller))
                .min(began.plus(WAIT_MAX)),
        };

        self.0 = Some(TurnWait {
            began,
            term: layout.term,
            due,
            renewed: now,
        });
        due.since(now)
    }
}

/// The number of caretakers that come before `caller`. Zero unless that is a machine with a layout
/// server.
///
/// Machines with removed units are last, since they may be down. Among the others, the author of
/// the layout is first: it has just reached all servers, and it also makes the copies.
pub(crate) fn count_earlier_caretakers(layout: &Layout, caller: &ServerName) -> u32 {
    let voters = layout.layout_servers.iter();
    let machines = voters.filter_map(|voter| layout.machines.host_of(voter));
    let mut caretakers: Vec<&ServerName> = machines.map(|machine| &machine.name).collect();
    caretakers.sort_by_key(|machine| {
        let is_out = layout.removed.iter().any(|unit| unit.name.is_on(machine));
        (is_out, layout.origin.by != machine.as_str())
    });

    let earlier = caretakers.iter().position(|machine| *machine == caller);
    earlier.unwrap_or(0) as u32
}
