//! Tells whether the machine that appended a record is down, so that others need not wait for its
//! heartbeats to time out.

use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_host::net::CallError;
use milonga_wire::{FeatureLevel, MachineEntry, Position, ServerKind, Symptom};

use crate::cluster::calls::ServerFailure;
use crate::control::health::decide_if_dead::{DeathVerdict, decide_if_dead};
use crate::control::health::describe::listed_servers;
use crate::control::machines::survey::describe_machine;
use crate::log::Log;
use crate::read::entry::EntryKind;

/// Pause between two calls to a machine. The first may only find its connection broken.
const CALL_PAUSE: Duration = Duration::from_millis(20);

/// True if a machine has appended the record at `position`, and cannot append now. Either it was
/// since ejected for a broken link. Or its port is closed or it stays silent for `silence`, and the
/// layout servers confirm its failure. False if any of that is unknown.
///
/// A silent machine may go on later, with requests that its clients have repeated elsewhere.
/// Release 0.3.0 would carry those out, so silence does not count at its feature level.
pub fn is_author_down(log: &Log, position: Position, silence: Duration) -> BoxFuture<'_, bool> {
    Box::pin(async move {
        let Some(machine) = find_author(log, position).await else {
            return false;
        };
        if is_cut_off_since(log, &machine, position) {
            return true;
        }

        is_absent(log, &machine, silence).await && is_failure_confirmed(log, &machine).await
    })
}

/// An ejection begins a segment. A record there shows that the link works again.
fn is_cut_off_since(log: &Log, machine: &MachineEntry, position: Position) -> bool {
    log.shared.layouts.known().is_some_and(|known| {
        let ejection = known.layout.ejection_of(&machine.name);
        ejection.is_some_and(|it| it.symptom == Symptom::Unreachable)
            && position < known.layout.open_segment().start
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

/// True if the port of `machine` is closed, or nothing answers there for `silence`.
async fn is_absent(log: &Log, machine: &MachineEntry, silence: Duration) -> bool {
    let is_port_closed = async {
        loop {
            match describe_machine(log, machine).await {
                Err(ServerFailure::Call(CallError::PortClosed { .. })) => return true,
                Err(ServerFailure::Call(_)) => log.pause(CALL_PAUSE).await,
                Ok(_) | Err(_) => return false,
            }
        }
    };
    log.host()
        .clock
        .within(silence, is_port_closed)
        .await
        .unwrap_or_else(|_| {
            let known = log.shared.layouts.known();
            known.is_some_and(|it| it.layout.level >= FeatureLevel::EJECTIONS)
        })
}

/// The fault may lie between the two machines. A firewall may even say that a port is closed.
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
