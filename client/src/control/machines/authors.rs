//! Tells whether the machine that appended a record is down, so that others need not wait for its
//! heartbeats to time out.

use std::time::Duration;

use milonga_host::BoxFuture;
use milonga_host::net::CallError;
use milonga_wire::{Layout, MachineEntry, Position, ServerEntry, ServerKind, Symptom};

use crate::cluster::calls::ServerFailure;
use crate::control::health::decide_if_dead::{DeathVerdict, decide_if_dead};
use crate::control::health::describe::listed_servers;
use crate::control::machines::survey::describe_machine;
use crate::log::Log;
use crate::read::entry::EntryKind;

/// Pause between two calls to a machine. The first may only find its connection broken.
const CALL_PAUSE: Duration = Duration::from_millis(20);
/// Calls to a machine that go unanswered, before the layout servers are asked about its sequencer.
const CALLS_BEFORE_PROBE: u32 = 5;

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
/// silence, counts only if the layout servers confirm a failure. `None` if anything is unknown.
///
/// A sequencer fails its probes only by silence, so their timeout has passed. A unit may have a bad
/// disk, so a machine without a listed sequencer must also ignore this client for `silence`.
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

        let known = log.shared.layouts.known()?;
        let silence = match probed_server(&known.layout, &machine) {
            Some((_, ServerKind::Sequencer)) => CALL_PAUSE * CALLS_BEFORE_PROBE,
            Some(_) | None => silence,
        };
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

/// The sequencer of `machine`, or else one of its units.
fn probed_server<'a>(
    layout: &'a Layout,
    machine: &MachineEntry,
) -> Option<(&'a ServerEntry, ServerKind)> {
    listed_servers(layout)
        .find(|(server, kind)| *kind != ServerKind::Layout && server.name.is_on(&machine.name))
}

/// The fault may lie between the two machines. A firewall may even say that a port is closed.
async fn is_failure_confirmed(log: &Log, machine: &MachineEntry) -> bool {
    while let Some(known) = log.shared.layouts.known() {
        let layout = &known.layout;
        let Some((server, kind)) = probed_server(layout, machine) else {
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
