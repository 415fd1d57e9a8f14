//! Tells whether the machine that appended a record is down, so that others need not wait for its
//! heartbeats to time out.

use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_host::net::CallError;
use milonga_wire::{MachineEntry, Position, ServerKind, Symptom};

use crate::cluster::calls::ServerFailure;
use crate::control::health::decide_if_dead::{DeathVerdict, decide_if_dead};
use crate::control::health::describe::listed_servers;
use crate::control::machines::survey::describe_machine;
use crate::log::Log;
use crate::read::entry::EntryKind;

/// Pause between two calls to a machine. The first may only find its connection broken.
const CALL_PAUSE: Duration = Duration::from_millis(20);

/// The reason why a machine cannot append.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MachineOutage {
    /// Its port is closed, as after the end of its process.
    Ended,
    /// Nothing answers there, as after a loss of power. Its clients notice that only by timeouts.
    Silent,
    /// It was ejected for a broken link, and closes its front ends.
    CutOff,
}

/// The outage of the machine that has appended the record at `position`. A closed port, or
/// `silence`, counts only if the layout servers confirm a failure. `None` if anything is unknown.
///
/// A silent machine may go on later, with requests that its clients have repeated elsewhere.
pub fn find_author_outage(
    log: &Log,
    position: Position,
    silence: Duration,
) -> BoxFuture<'_, Option<MachineOutage>> {
    Box::pin(async move {
        let machine = find_author(log, position).await?;
        if is_cut_off_since(log, &machine, position) {
            return Some(MachineOutage::CutOff);
        }

        let outage = find_absence(log, &machine, silence).await?;
        is_failure_confirmed(log, &machine).await.then_some(outage)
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
    let log = log.with_archive_reads(false);
    let EntryKind::Data { stamp, .. } = log.read(position).await.ok()?.kind else {
        return None;
    };

    let mut machines = known.layout.machines.members();
    machines
        .find(|it| stamp.session.belongs_to(&it.name))
        .cloned()
}

/// Tells whether the port of `machine` is closed, or nothing answers there for `silence`.
async fn find_absence(
    log: &Log,
    machine: &MachineEntry,
    silence: Duration,
) -> Option<MachineOutage> {
    let answered = async {
        loop {
            match describe_machine(log, machine).await {
                Err(ServerFailure::Call(CallError::PortClosed { .. })) => {
                    return Some(MachineOutage::Ended);
                }
                Err(ServerFailure::Call(_)) => log.pause(CALL_PAUSE).await,
                Ok(_) | Err(_) => return None,
            }
        }
    };
    log.host()
        .clock
        .within(silence, answered)
        .await
        .unwrap_or(Some(MachineOutage::Silent))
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
