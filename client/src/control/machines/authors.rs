//! Tells whether the process that appended a record has ended, so that others need not wait for its
//! heartbeats to time out.
//!
//! Silence is not enough for that. A machine that is frozen or cut off may still carry out requests
//! which its clients would by then have repeated elsewhere.

use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_host::net::CallError;
use milonga_wire::{MachineEntry, Position, ServerKind};

use crate::cluster::calls::ServerFailure;
use crate::control::health::decide_if_dead::{DeathVerdict, decide_if_dead};
use crate::control::health::describe::listed_servers;
use crate::control::machines::survey::describe_machine;
use crate::log::Log;
use crate::read::entry::EntryKind;

/// Calls to a machine, and the pause between them. The first may only find its connection broken.
const CALLS_MAX: u32 = 3;
const CALL_PAUSE: Duration = Duration::from_millis(20);

/// True if a machine has appended the record at `position`, and has no process now: its port is
/// closed, and the layout servers confirm its failure. False if any of that is unknown.
pub fn has_author_ended(log: &Log, position: Position) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        let Some(machine) = find_author(log, position).await else {
            return false;
        };
        is_port_closed(log, &machine).await && is_failure_confirmed(log, &machine).await
    })
}

/// A stamp ends with a hash of its client's name (VOUCH-7).
async fn find_author(log: &Log, position: Position) -> Option<MachineEntry> {
    let known = log
        .shared
        .layouts
        .known()
        .filter(|it| it.layout.has_machines())?;
    let EntryKind::Data { stamp, .. } = log.read(position).await.ok()?.kind else {
        return None;
    };

    let mut machines = known.layout.machines.members();
    machines
        .find(|it| stamp.session.belongs_to(&it.name))
        .cloned()
}

async fn is_port_closed(log: &Log, machine: &MachineEntry) -> bool {
    for _ in 0..CALLS_MAX {
        match describe_machine(log, machine).await {
            Err(ServerFailure::Call(CallError::PortClosed { .. })) => return true,
            Err(ServerFailure::Call(CallError::Lost { .. } | CallError::NotSent { .. })) => {
                log.pause(CALL_PAUSE).await;
            }
            Ok(_) | Err(_) => break,
        }
    }
    false
}

/// A firewall between two machines may also say that a port is closed.
async fn is_failure_confirmed(log: &Log, machine: &MachineEntry) -> bool {
    while let Some(known) = log.shared.layouts.known() {
        let layout = &known.layout;
        let probed = listed_servers(layout)
            .find(|(it, kind)| *kind != ServerKind::Layout && it.name.is_on(&machine.name));
        let Some((server, kind)) = probed else {
            return layout
                .removed
                .iter()
                .any(|unit| unit.name.is_on(&machine.name));
        };

        let verdict = decide_if_dead(log, layout, server, kind).await;
        if verdict != DeathVerdict::Undecided || !log.is_newer_than(layout.term) {
            return verdict == DeathVerdict::Dead;
        }
    }
    false
}
