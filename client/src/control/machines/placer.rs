//! Carries out one step of the placement, which `placement.rs` has chosen.

use std::collections::BTreeMap;

use milonga_wire::{Layout, MachineServer, ServerEntry, ServerName};

use crate::control::change::drive::make_layout;
use crate::control::change::plan::LayoutEdit;
use crate::control::copy::returns::{may_hold_missed_data, return_unit};
use crate::control::machines::new_servers::{NewServers, StepError};
use crate::control::machines::placement::PlacementStep;
use crate::control::machines::survey::ServingMachine;
use crate::control::timings::TIMINGS;
use crate::log::Log;

/// Makes `step` on the `serving` machines. Returns the one that has failed to open a unit, if any.
/// Failures are logged.
pub(crate) async fn place_servers(
    log: &Log,
    layout: &Layout,
    serving: &BTreeMap<ServerName, ServingMachine>,
    step: PlacementStep,
) -> Option<ServerName> {
    if return_own_copy(log, layout, serving, &step).await {
        return None;
    }

    match carry_out(log, layout, serving, step).await.err()? {
        StepError::Unit(machine, error) => {
            tracing::warn!(%machine, %error, "a machine takes no log unit, and is passed over");
            Some(machine)
        }
        StepError::Term(error) => {
            tracing::info!(%error, "servers could not be placed yet");
            None
        }
    }
}

/// Takes a removed unit back if `step` would open another one beside it, however often it has
/// failed (PLACE-6). True if one has returned.
async fn return_own_copy(
    log: &Log,
    layout: &Layout,
    serving: &BTreeMap<ServerName, ServingMachine>,
    step: &PlacementStep,
) -> bool {
    for unit in &layout.removed {
        let is_beside = step
            .joins
            .iter()
            .any(|(_, machine)| unit.name.is_on(machine) && serving[machine].runs(unit));
        if !is_beside || may_hold_missed_data(log, layout, unit).await {
            continue;
        }

        let returned = Box::pin(return_unit(log, layout, unit));
        let returned = log.host().clock.within(TIMINGS.comparison, returned);
        if matches!(returned.await, Ok(Ok(true))) {
            return true;
        }
    }
    false
}

/// Opens the units that `step` needs, and makes its term.
async fn carry_out(
    log: &Log,
    layout: &Layout,
    serving: &BTreeMap<ServerName, ServingMachine>,
    step: PlacementStep,
) -> Result<(), StepError> {
    let why = explain(layout, &step);
    let mut servers = NewServers::new(log, layout, serving);
    let mut edit = LayoutEdit {
        machines: Some(step.table),
        replicas: step.replicas,
        leave: step.leave,
        without: step.without,
        relocate: step.relocate,
        retire: step.retire,
        sequencer: step.sequencer,
        ..LayoutEdit::default()
    };

    for (chain, machine) in &step.joins {
        let units = layout.units_of(&layout.open_segment().chains[*chain]);
        let units: Vec<&ServerEntry> = units.collect();
        let unit = servers.open_unit_for(&units, machine).await?;
        edit.join.push((*chain, unit));
    }

    for machines in &step.chains {
        let mut chain = vec![];
        for machine in machines {
            chain.push(servers.open_unit(machine).await?);
        }
        edit.chains.push(chain);
    }
    for machine in &step.spares {
        edit.spares.push(servers.open_unit(machine).await?);
    }

    for machine in &step.standbys {
        edit.standbys
            .push(servers.find(machine, MachineServer::Sequencer).await?);
    }
    if !step.new_voters.is_empty() || !step.former_voters.is_empty() {
        let mut voters = layout.layout_servers.clone();
        voters.retain(|voter| !step.former_voters.contains(&voter.identity));
        for machine in &step.new_voters {
            voters.push(servers.find(machine, MachineServer::Layout).await?);
        }
        edit.layout_servers = Some(voters);
    }

    let made = make_layout(log, layout.term, &edit, &why).await;
    made.map(drop).map_err(StepError::Term)
}

/// The reason for the term of `step`, for display.
fn explain(layout: &Layout, step: &PlacementStep) -> String {
    let both = layout.machines.entries.iter().zip(&step.table.entries);
    let changed = both.filter(|(old, new)| old.state != new.state);
    let changed: Vec<_> = changed
        .map(|(_, it)| format!("{} is {}", it.name, it.state))
        .collect();
    if changed.is_empty() {
        return "servers are placed on the machines".to_owned();
    }
    changed.join(", ")
}
