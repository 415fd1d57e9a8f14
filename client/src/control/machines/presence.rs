//! The times for which machines and their units have been away, compared with their grace periods.
//! Pure. A caretaker that takes the placement over begins all of them again.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_host::Moment;
use milonga_wire::{Identity, Layout, ServerEntry, ServerName};

use crate::control::copy::heal::is_missed_by_its_chain;
use crate::control::machines::placement::{MachineFacts, Presence};
use crate::control::machines::survey::ServingMachine;
use crate::control::timings::TIMINGS;

/// A removed unit that answers is awaited for this many times [`crate::Options::return_after`].
const RETURN_TIMES: u32 = 3;

/// The memory of the surveys of the machines.
#[derive(Default)]
pub(crate) struct Presences {
    /// The first survey that each machine has missed.
    away_since: BTreeMap<ServerName, Moment>,
    /// For each unit that has left its chain, whether its machine serves, and since when that is
    /// so.
    removed_since: BTreeMap<Identity, (bool, Moment)>,
    /// The last failure of each machine to open a unit.
    refused_at: BTreeMap<ServerName, Moment>,
}

impl Presences {
    /// Notes a survey, and returns the facts that the next step of the placement depends on.
    pub(crate) fn note(
        &mut self,
        layout: &Layout,
        serving: &BTreeMap<ServerName, ServingMachine>,
        return_after: Duration,
        now: Moment,
    ) -> MachineFacts {
        let grace = Duration::from_secs(layout.settings.rebuild_after_seconds.into());
        let mut facts = MachineFacts::default();
        (self.refused_at).retain(|_, at| now.since(*at) < TIMINGS.machine_survey);
        let away_since = std::mem::take(&mut self.away_since);
        for name in layout.machines.members().map(|machine| &machine.name) {
            let presence = match serving.get(name).map(ServingMachine::presence) {
                Some(Presence::Up) if self.refused_at.contains_key(name) => Presence::Tight,
                Some(presence) => presence,
                None => {
                    let since = *away_since.get(name).unwrap_or(&now);
                    self.away_since.insert(name.clone(), since);
                    if now.since(since) < grace {
                        Presence::Away
                    } else {
                        Presence::Lost
                    }
                }
            };
            facts.presence.insert(name.clone(), presence);
        }

        let host_of = |server: &ServerEntry| serving.get(&server.name.on_machine()?.0);
        for voter in &layout.layout_servers {
            if host_of(voter).is_some_and(|machine| machine.voter != Some(voter.identity)) {
                facts.wiped.insert(voter.identity);
            }
        }
        for unit in layout.units.iter().chain(&layout.removed) {
            if host_of(unit).is_some_and(|machine| !machine.runs(unit)) {
                facts.wiped.insert(unit.identity);
            }
        }

        let removed_since = std::mem::take(&mut self.removed_since);
        let missed = (layout.units.iter()).filter(|unit| is_missed_by_its_chain(layout, unit));
        let left = layout.removed.iter().chain(missed);
        for unit in left.filter(|unit| !facts.wiped.contains(&unit.identity)) {
            let serves = host_of(unit).is_some();
            let since = match removed_since.get(&unit.identity) {
                Some((served, since)) if *served == serves => *since,
                Some(_) | None => now,
            };
            self.removed_since.insert(unit.identity, (serves, since));
            let limit = if serves {
                return_after * RETURN_TIMES
            } else {
                grace
            };
            if now.since(since) < limit {
                facts.awaited.insert(unit.identity);
            }
        }
        facts
    }

    /// Passes `machine` over for a while, since it has failed to open a unit.
    pub(crate) fn note_refusal(&mut self, machine: ServerName, now: Moment) {
        self.refused_at.insert(machine, now);
    }

    /// True if a machine has missed the last survey.
    pub(crate) fn misses_machine(&self) -> bool {
        !self.away_since.is_empty()
    }
}
