//! Opens blank units for the chains that take no appends, on any machines that serve (PLACE-5).

use milonga_wire::{Layout, ServerEntry, ServerName};

use crate::control::machines::new_servers::{NewServers, StepError};
use crate::control::machines::placement::{MachineFacts, Presence, choose_substitutes};
use crate::control::machines::survey::survey;
use crate::log::Log;

/// Opens the units that the open chains of `working` lack for appends, on `asked` machines that
/// run no `awaited` unit. Returns each with the number of its chain. `working` is `layout` with
/// only the units that will serve.
pub(crate) async fn open_blank_units(
    log: &Log,
    layout: &Layout,
    mut working: Layout,
    asked: impl Fn(&ServerName) -> bool,
    awaited: &[&ServerEntry],
) -> Vec<(usize, ServerEntry)> {
    let serving = survey(log, layout, asked).await;
    let mut facts = MachineFacts::default();
    for (name, machine) in &serving {
        let is_awaited = |unit: &&ServerEntry| {
            let mut joining = working.units.iter();
            unit.name.is_on(name) && machine.runs(unit) && !joining.any(|new| new.name == unit.name)
        };
        let presence = if awaited.iter().any(is_awaited) {
            Presence::Tight
        } else {
            machine.presence()
        };
        facts.presence.insert(name.clone(), presence);
    }

    let mut servers = NewServers::new(log, layout, &serving);
    let mut opened = vec![];
    while let Some((number, machine)) = choose_substitutes(&working, &facts).into_iter().next() {
        let chain = working.units_of(&working.open_segment().chains[number]);
        let chain: Vec<&ServerEntry> = chain.collect();
        match servers.open_unit_for(&chain, &machine).await {
            Ok(unit) => {
                add_to_open_chain(&mut working, number, &unit);
                opened.push((number, unit));
            }
            Err(error) => {
                if let StepError::Unit(_, error) = error {
                    tracing::warn!(%machine, %error, "a machine takes no log unit, and is passed over");
                }
                facts.presence.insert(machine, Presence::Tight);
            }
        }
    }
    opened
}

/// Notes in `working` that `unit` will join the open chain `number`.
pub(crate) fn add_to_open_chain(working: &mut Layout, number: usize, unit: &ServerEntry) {
    working.units.push(unit.clone());
    if let Some(open) = working.segments.last_mut() {
        open.chains[number].units.push(unit.identity);
    }
}
