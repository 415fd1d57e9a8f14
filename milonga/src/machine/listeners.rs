//! Compares the listeners of a machine that starts with those of the running machines.
//!
//! - LISTEN-3 A machine does not start with new or changed listeners that contradict those of all
//!   running machines, unless it is told to. With the listeners of its last start it always does:
//!   after a power cut, one wrong machine must not shut the right ones out.

use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::membership::ask_machine;
use milonga_host::join_all;
use milonga_wire::{Address, FrontendCondition, FrontendDescription, MachineReply, MachineRequest};

use super::directory::{MachineDirectory, Stage};
use super::settings::MachineSettings;
use crate::failure::{Failure, Outcome};
use crate::serve::front_ends::plan::PlannedFrontends;

/// The file that has the front ends of the last start.
const LAST_START: &str = "listeners.json";
/// Machines that answer later count as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// Refuses a change that the machines at `peers` contradict, and otherwise notes it (LISTEN-3).
/// Returns true if any start of this machine, or one of those, has required logins.
pub(super) async fn check_change(
    settings: &MachineSettings,
    front_ends: &PlannedFrontends,
    directory: &MachineDirectory,
    log: &Log,
    peers: &[Address],
) -> Outcome<bool> {
    let mut own = front_ends.describe();
    own.retain(|it| it.serves.is_some());
    let last = milonga_host::fs::read_regular(&directory.path().join(LAST_START)).ok();
    let last: Option<Vec<FrontendDescription>> = last.and_then(|it| serde_json::from_str(&it).ok());
    // An attempt to join may have written it without reaching any machine.
    let is_member = directory.state().stage == Stage::Member;
    let last = last.filter(|_| is_member);
    let mut had_logins = last.iter().flatten().any(requires_login);
    note_logins(&mut own, had_logins);
    if last.as_ref() == Some(&own) || own.is_empty() && had_logins {
        return Ok(had_logins);
    }

    // A member without the file was last started by release 0.3, with unknown flags.
    let is_known = last.is_some() || !is_member;
    if is_known && !own.is_empty() && !settings.front_ends.change_listeners {
        let running = ask_peers(log, peers).await;
        let last = last.unwrap_or_default();
        own.iter()
            .try_for_each(|front_end| check_front_end(front_end, &last, &running))?;

        had_logins |= running.iter().any(|(_, other)| requires_login(other));
        note_logins(&mut own, had_logins);
    }

    let text = serde_json::to_string_pretty(&own).expect("all of it can be encoded");
    // A machine must start on a full disk, too.
    if let Err(error) = directory.write(LAST_START, &text) {
        tracing::warn!(%error, "the listeners of this start are not noted");
    }
    Ok(had_logins)
}

fn requires_login(front_end: &FrontendDescription) -> bool {
    let mut listeners = front_end.listeners.iter();
    listeners.any(|listener| listener.security.require_login)
}

/// Keeps the fact that logins were required in the file, so that it outlasts any number of starts.
fn note_logins(front_ends: &mut [FrontendDescription], were_required: bool) {
    for listener in front_ends.iter_mut().flat_map(|own| &mut own.listeners) {
        listener.security.require_login |= were_required;
    }
}

/// The front ends that serve on other machines, with the addresses of those.
async fn ask_peers<'a>(log: &Log, peers: &'a [Address]) -> Vec<(&'a Address, FrontendDescription)> {
    let replies = join_all(peers.iter().map(|peer| async move {
        let asked = ask_machine(log, peer, MachineRequest::ListFrontEnds);
        let reply = log.host().clock.within(ANSWER_TIMEOUT, asked).await;
        let Ok(Ok(MachineReply::FrontEnds(mut reports))) = reply else {
            return vec![];
        };

        reports.retain(|it| it.condition == FrontendCondition::Serving);
        reports
            .into_iter()
            .map(|it| (peer, it.description))
            .collect()
    }));
    replies.await.concat()
}

fn check_front_end(
    own: &FrontendDescription,
    last: &[FrontendDescription],
    running: &[(&Address, FrontendDescription)],
) -> Outcome {
    let is_same = |it: &FrontendDescription| it.is_peer_of(own) && it.profile() == own.profile();
    let is_accepted = last.iter().any(is_same) || running.iter().any(|(_, it)| is_same(it));
    let contradicting = running.iter().find(|(_, it)| it.is_peer_of(own));
    let Some((address, other)) = contradicting.filter(|_| !is_accepted) else {
        return Ok(());
    };

    Err(Failure::conflict(format!(
        "this machine would serve {} as {}, but the one at {address} serves it as {}; \
         give it the same flags, or pass `--change-listeners` to begin a change of all machines",
        own.protocol,
        own.profile(),
        other.profile()
    )))
}
