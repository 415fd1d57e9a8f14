//! The machines of a cluster, and their issues. A machine that is down has several silent servers,
//! and leaves several chains short; all that is one issue, with one fix.

use std::collections::BTreeSet;
use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::caretaking::probe_all;
use milonga_client::control::membership;
use milonga_host::join_all;
use milonga_wire::{Layout, MachineEntry, MachineState, ServerEntry, ServerKind, ServerName};
use serde::Serialize;

use super::ANSWER_TIMEOUT;
use super::issues::{ClusterIssue, issue};

/// A machine, as it describes itself.
#[derive(Clone, Debug, Serialize)]
pub struct MachineRow {
    /// Its name, with its zone.
    pub name: String,
    /// Its address in the layout.
    pub address: String,
    /// `up`, `joining`, `starting`, `ejected`, `draining`, `drained`, `removing`, or `down` if it
    /// does not answer.
    pub state: String,
    /// Those of `layout`, `sequencer` and `standby` that the layout gives it.
    pub roles: Vec<&'static str>,
    /// Its log units in the layout.
    pub units: usize,
    /// The part of all new records that it stores.
    pub share_percent: usize,
    /// The size of the data of these units.
    pub bytes: Option<u64>,
    /// Free space on its disk.
    pub free_bytes: Option<u64>,
}

/// Asks all machines of `layout` for their state.
pub async fn machine_rows(log: &Log, layout: &Layout) -> Vec<MachineRow> {
    join_all(
        layout
            .machines
            .members()
            .map(|it| MachineRow::of(log, layout, it)),
    )
    .await
}

impl MachineRow {
    async fn of(log: &Log, layout: &Layout, machine: &MachineEntry) -> Self {
        let is_own = |server: &ServerEntry| server.name.is_on(&machine.name);
        let listed = layout.units.iter().chain(&layout.spares);
        let units: Vec<ServerEntry> = listed.filter(|it| is_own(it)).cloned().collect();
        let (described, probed) = tokio::join!(
            biased;
            membership::describe_machine(log, machine),
            probe_all(log, &units, ServerKind::LogUnit, ANSWER_TIMEOUT)
        );
        let answers = || probed.iter().filter_map(|unit| unit.answer());

        let state = match (&described, machine.state) {
            (Err(_), _) => "down".to_owned(),
            (Ok(found), _) if !found.is_serving => "starting".to_owned(),
            (Ok(_), MachineState::Active) if layout.ejection_of(&machine.name).is_some() => {
                "ejected".to_owned()
            }
            (Ok(_), MachineState::Active) => "up".to_owned(),
            (Ok(_), MachineState::Draining) if !layout.all_servers().any(is_own) => {
                "drained".to_owned()
            }
            (Ok(_), state) => state.to_string(),
        };

        let roles = [
            ("layout", layout.layout_servers.iter().any(is_own)),
            ("sequencer", is_own(&layout.sequencer)),
            ("standby", layout.standbys.iter().any(is_own)),
        ];
        let chains = &layout.open_segment().chains;
        let has_unit = |chain: &&milonga_wire::Chain| {
            units.iter().any(|it| chain.units.contains(&it.identity))
        };

        Self {
            name: machine.name.to_string(),
            address: machine.address.to_string(),
            state,
            roles: roles.iter().filter(|it| it.1).map(|it| it.0).collect(),
            units: units.len(),
            share_percent: 100 * chains.iter().filter(has_unit).count() / chains.len(),
            bytes: described
                .is_ok()
                .then(|| answers().map(|unit| unit.bytes).sum()),
            free_bytes: answers().map(|unit| unit.free_bytes).min(),
        }
    }
}

/// Replaces the `issues` that machines which are down explain with one for each of them, and gives
/// the others fixes that suit a cluster of machines. Pure.
pub(super) fn explain_by_machines(
    layout: &Layout,
    rows: &[MachineRow],
    issues: &mut Vec<ClusterIssue>,
) {
    let both = layout.machines.members().zip(rows);
    let down: Vec<&MachineEntry> = both
        .filter(|it| it.1.state == "down")
        .map(|it| it.0)
        .collect();
    let is_down = |name: &ServerName| down.iter().any(|machine| name.is_on(&machine.name));
    let lacks_copies = |issue: &ClusterIssue| ["short-chain", "short-range"].contains(&issue.code);
    let short = issues.iter().any(lacks_copies);
    // A machine that is down while it has no part, as one that never came, explains no shortage.
    let mut servers = layout.all_servers().chain(&layout.removed);
    let is_explained = servers.any(|server| is_down(&server.name));
    let is_any_ejected = layout.active_ejections().next().is_some();

    issues.retain(|issue| {
        let is_own =
            issue.code == "silent" && issue.subject.parse().is_ok_and(|name| is_down(&name));
        !(is_own || (is_explained || is_any_ejected) && lacks_copies(issue))
    });
    let mut seen = BTreeSet::new();
    issues.retain(|issue| !lacks_copies(issue) || seen.insert(issue.code));

    let is_any_full = issues.iter().any(|issue| issue.code == "disk-full");
    let for_full_disk = fix_for_full_disk(layout, rows, issues);
    for issue in issues.iter_mut() {
        if issue.code == "ejected" && short {
            issue.text += "; some records have fewer copies";
        } else if issue.code == "disk-full" {
            issue.fix.clone_from(&for_full_disk);
        } else if let Some(fix) = fix_with_machines(issue.code, is_any_full) {
            fix.clone_into(&mut issue.fix);
        }
    }

    let first = down
        .iter()
        .map(|machine| machine_down(layout, rows, machine, short && is_explained));
    issues.splice(0..0, first);
}

/// More machines help only once as many have room as a record has copies.
fn fix_for_full_disk(layout: &Layout, rows: &[MachineRow], issues: &[ClusterIssue]) -> String {
    let full: Vec<ServerName> = issues
        .iter()
        .filter(|it| it.code == "disk-full")
        .filter_map(|it| it.subject.parse().ok())
        .collect();
    let with_room = layout
        .machines
        .members()
        .zip(rows)
        .filter(|(machine, row)| {
            row.state == "up" && !full.iter().any(|it| it.is_on(&machine.name))
        });
    let machines = match usize::from(layout.settings.replicas).saturating_sub(with_room.count()) {
        0 | 1 => "a machine".to_owned(),
        lacking => format!("{lacking} machines (fewer do not help)"),
    };
    format!(
        "trim or delete one of the largest streams or topics (`milonga stream list`, `milonga stream delete NAME`), stop other programs that fill the disk, add space or inodes, or add {machines} with `milonga node token`"
    )
}

/// The fix of an issue whose usual one changes chains: placement would undo that.
fn fix_with_machines(code: &str, is_any_full: bool) -> Option<&'static str> {
    Some(match code {
        "short-chain" | "short-range" if is_any_full => {
            "make room on the full disk, or add a machine with `milonga node token`"
        }
        "short-chain" | "short-range" => {
            "wait for the caretakers to copy it; `milonga node list` shows whether enough machines are up, and have room"
        }
        "too-few-units" => {
            "start the machines that `milonga node list` shows as down, or add one with `milonga node token`"
        }
        "disk-failed" => {
            "check its disk, then restart its machine; or replace that: add one with `milonga node token`, then run `milonga node remove NAME`"
        }
        "silent" => "check the log of its machine, and restart that if this lasts",
        "replaced" => "wait for a caretaker to replace it",
        "spread" => {
            "add a machine in a missing place, with `milonga node token` and `milonga start --zone`; the caretakers then move servers there"
        }
        "chains-limit" => {
            "add machines with `milonga node token`; the caretakers add chains on them"
        }
        "certificate-ends" | "caretaker" => {
            "check the log of its machine, which renews its own certificate; one from outside is renewed with `milonga certs issue --force --role machine`"
        }
        _ => return None,
    })
}

/// Gives advice fixes that suit a cluster of machines. Pure.
pub(super) fn advise_by_machines(advice: &mut [ClusterIssue]) {
    for advice in advice {
        if let Some(fix) = fix_with_machines(advice.code, false) {
            fix.clone_into(&mut advice.fix);
        }
    }
}

fn machine_down(
    layout: &Layout,
    rows: &[MachineRow],
    machine: &MachineEntry,
    short: bool,
) -> ClusterIssue {
    let MachineEntry {
        name,
        address,
        state,
    } = machine;
    let mut text = format!("does not answer at {address} (UDP)");
    if short {
        text += "; some records have fewer copies";
    }

    let up = rows.iter().filter(|row| row.state == "up").count();
    let can_rebuild = up >= layout.settings.replicas.into();
    let grace = Duration::from_secs(layout.settings.rebuild_after_seconds.into());
    let fix = match (state, can_rebuild) {
        (MachineState::Removing, true) => {
            "wait: it is removed once its share is rebuilt".to_owned()
        }
        (MachineState::Removing, false) => {
            "add a machine with `milonga node token`; this one is then removed".to_owned()
        }
        (_, true) if short => format!(
            "start it; after {} its share is rebuilt on the others, or at once with `milonga node remove {name}`",
            humantime::format_duration(grace)
        ),
        (_, true) => format!("start it, or run `milonga node remove {name}`"),
        (_, false) => format!(
            "start it; or replace it: add a machine with `milonga node token`, then run `milonga node remove {name}`"
        ),
    };
    issue("machine-down", name.as_str(), text, fix)
}
