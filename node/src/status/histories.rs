//! Issues of servers with another history than their cluster, and of replicas that differ.

use std::collections::BTreeSet;

use milonga_client::Log;
use milonga_client::control::{caretaking, membership};
use milonga_host::join_all;
use milonga_objects::retention::DIVERGED_CURSOR;
use milonga_wire::{Divergence, Layout, MachineReply, MachineRequest, ServerName};

use super::issues::{ClusterIssue, issue};

/// Asks the layout servers and machines of `layout`.
pub(super) async fn find_history_issues(log: &Log, layout: &Layout) -> Vec<ClusterIssue> {
    let voters = &layout.layout_servers;
    let findings = join_all(
        voters
            .iter()
            .map(|voter| caretaking::fetch_findings(log, layout, voter)),
    );
    let folders = join_all(layout.machines.members().map(|machine| async move {
        let reply = membership::ask_machine(log, &machine.address, MachineRequest::FindSetAside);
        matches!(reply.await, Ok(MachineReply::HasSetAside(true)))
            .then(|| folder_set_aside(&machine.name))
    }));
    let others = caretaking::find_other_histories(log, layout);
    let (findings, folders, others) = tokio::join!(biased; findings, folders, others);

    let stopped = voters
        .iter()
        .zip(&findings)
        .filter(|(_, found)| found.is_set_aside);
    let others: BTreeSet<_> = stopped
        .map(|(voter, _)| &voter.name)
        .chain(&others)
        .collect();
    // A caretaker that has compared while a replica was away names both of the others.
    let divergences = findings
        .iter()
        .filter_map(|found| found.divergence.as_ref());
    let divergence = divergences.min_by_key(|divergence| divergence.units.len());

    let mut issues: Vec<_> = others
        .iter()
        .map(|name| other_history(layout, name))
        .collect();
    issues.extend(folders.into_iter().flatten());
    issues.extend(divergence.map(|divergence| diverged(layout, divergence)));
    issues
}

/// The servers of another history, while the cluster has no majority that could set them aside.
pub(super) async fn find_dissent_issues(log: &Log) -> Vec<ClusterIssue> {
    let text = "has another history than the cluster, as after a start from an old copy of its directory, and may still serve that to its own clients";
    let fix = "stop it, and use no join token from it; keep the directories of the others, and start a majority of them";

    let dissenters = caretaking::find_dissenters(log).await;
    dissenters
        .iter()
        .map(|address| issue("other-history", address.as_str(), text, fix))
        .collect()
}

fn other_history(layout: &Layout, name: &ServerName) -> ClusterIssue {
    let text = "has another history than the cluster, as after a start from an old copy of its directory, and is not used";
    let fix = if layout.has_machines() {
        "wait for a caretaker to set its data aside; or stop it, and join it again with an empty directory"
    } else {
        "restart the sequencers, front ends and clients that have used it; give it an empty directory, then run `milonga cluster set layout-servers=A,B,C` with all names"
    };
    issue("other-history", name.as_str(), text, fix)
}

fn folder_set_aside(name: &ServerName) -> ClusterIssue {
    let text = "had another history than the cluster, since it or another machine was started from an old copy of its directory; its records are set aside, and may be acknowledged ones that the log lacks";
    let fix = "save them with `milonga cluster backup TARGET --dirs set-aside/1/*` in its directory, then delete the folder `set-aside`";
    issue("other-history", name.as_str(), text, fix)
}

fn diverged(layout: &Layout, Divergence { position, units }: &Divergence) -> ClusterIssue {
    let names: Vec<&str> = units.iter().map(ServerName::as_str).collect();
    let verb = if names.len() == 1 {
        "holds"
    } else {
        "each hold"
    };
    let text = format!(
        "{verb} another entry at position {position} than other replicas, so readers may get either"
    );
    let replace = if layout.has_machines() {
        "stop the machine with the wrong records, keep its directory, and join it again with an empty one"
    } else {
        "remove the unit with the wrong records by `milonga cluster remove unit NAME --now`, and keep its directory"
    };
    let fix = format!(
        "replace no other disk yet; if several units are named, ask again once all replicas run; {replace}; then restart all front ends, and run `milonga cursor delete {DIVERGED_CURSOR}`"
    );
    issue("diverged", names.join(", "), text, fix)
}
