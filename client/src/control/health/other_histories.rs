//! Finds layout servers and machines with another history than their cluster, and sets them aside
//! (6.11).
//!
//! Two histories look alike from within, so the one that several layout servers confirm prevails.
//!
//! - HISTORY-3 A server is set aside only for a history that a majority of at least three layout
//!   servers holds, and only if its own has no such majority. Nothing is deleted.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join;
use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Address, Findings, Layout, LayoutReply, LayoutRequest, MachineServer, Refusal, ServerEntry,
    ServerKind, ServerName,
};

use crate::cluster::calls::ServerFailure;
use crate::cluster::history::{NewestAnswer, holds};
use crate::cluster::layouts::HistoryCheck;
use crate::control::health::describe::described_server;
use crate::control::timings::TIMINGS;
use crate::log::Log;

/// Time between two comparisons of a server that answers. A new term ends it.
const IDLE_PAUSE: Duration = Duration::from_secs(5);
/// Time for an answer to [`find_dissenters`], whose caller has already waited for all servers.
const DISSENT_TIMEOUT: Duration = Duration::from_millis(500);

/// Sets servers of other histories aside. `log` needs the control role. Never ends.
pub fn set_other_histories_aside(log: &Log) -> BoxFuture<'_, ()> {
    Box::pin(async move {
        let layouts = &log.shared.layouts;
        loop {
            let adopted = layouts.adopted.notified();
            let rounds = async {
                if let Some(known) = layouts.known() {
                    watch_histories(log, &known.layout).await;
                }
                std::future::pending::<()>().await;
            };
            tokio::select! {
                biased;
                () = adopted => {}
                () = rounds => {}
            }
        }
    })
}

/// Compares all servers of `layout` now and then, and silent ones in each round: they may return
/// with any directory. Never ends.
async fn watch_histories(log: &Log, layout: &Layout) {
    let clock = &log.host().clock;
    loop {
        let until = clock.now().plus(IDLE_PAUSE);
        let mut doubted = list_histories(layout);
        while !doubted.is_empty() && clock.now() < until {
            for (name, address, check) in compare_all(log, layout, doubted.clone()).await {
                match check {
                    HistoryCheck::Same => drop(doubted.remove(&address)),
                    HistoryCheck::Unknown => {}
                    HistoryCheck::Other(_) => {
                        if let Err(error) = set_aside(log, layout, &address).await {
                            tracing::warn!(%name, %error, "a server of another history has not confirmed that it is set aside");
                        }
                    }
                }
            }
            clock.sleep(TIMINGS.round).await;
        }
        clock.sleep_until(until).await;
    }
}

/// The machines and separate layout servers of `layout` that answer with another history.
pub fn find_other_histories<'a>(
    log: &'a Log,
    layout: &'a Layout,
) -> BoxFuture<'a, Vec<ServerName>> {
    Box::pin(async move {
        let all = compare_all(log, layout, list_histories(layout))
            .await
            .into_iter();
        all.filter_map(|(name, _, check)| matches!(check, HistoryCheck::Other(_)).then_some(name))
            .collect()
    })
}

/// Like [`find_other_histories`], while no majority answers. Returns the layout servers that
/// contradict the layout with the most voters, and have fewer in their own.
pub fn find_dissenters(log: &Log) -> BoxFuture<'_, Vec<Address>> {
    Box::pin(async move {
        let addresses = log.shared.layouts.addresses();
        let fetch = |address| {
            log.host()
                .clock
                .within(DISSENT_TIMEOUT, NewestAnswer::fetch(&log.calls, address))
        };
        let fetches: Vec<_> = addresses.iter().map(fetch).collect();
        let answers = join_all(fetches).await;
        let mut answers: Vec<_> = answers
            .into_iter()
            .filter_map(|answer| answer.ok()?.ok()?)
            .collect();
        answers.sort_by_key(|answer| answer.decided.layout.majority());
        let Some(widest) = answers.pop() else {
            return vec![];
        };

        let mut dissenters = vec![];
        for answer in answers {
            if answer.decided.layout.majority() < widest.decided.layout.majority()
                && answer.shares_history(&log.calls, &widest).await == Some(false)
            {
                dissenters.push(answer.address);
            }
        }
        dissenters
    })
}

/// The findings of a layout server. One that is silent has none.
pub fn fetch_findings<'a>(
    log: &'a Log,
    layout: &'a Layout,
    server: &'a ServerEntry,
) -> BoxFuture<'a, Findings> {
    Box::pin(async move {
        match log
            .calls
            .layout(server, layout.term, LayoutRequest::Findings)
            .await
        {
            Ok(LayoutReply::Findings(findings)) => findings,
            Ok(_) | Err(_) => Findings::default(),
        }
    })
}

/// True if `server` runs on a machine with another history than `layout`. Fails if the machine's
/// layout server does not show its layouts.
pub(crate) async fn is_on_other_history(
    log: &Log,
    layout: &Layout,
    server: &ServerEntry,
) -> Result<bool, ServerFailure> {
    if server.address.server().is_none() {
        return Ok(false);
    }

    match compare_machine(log, layout, &server.address.without_path()).await {
        HistoryCheck::Same => Ok(false),
        HistoryCheck::Other(_) => Ok(true),
        HistoryCheck::Unknown => Err(ServerFailure::Refused(
            server.name.to_string(),
            Refusal::declined("its machine has not shown its layouts"),
        )),
    }
}

/// Compares the history of the machine at `address` with that of `layout`.
pub(crate) async fn compare_machine(log: &Log, layout: &Layout, address: &Address) -> HistoryCheck {
    compare(log, layout, &MachineServer::Layout.address_on(address)).await
}

/// Each machine and each separate layout server, by the address of the layout server.
fn list_histories(layout: &Layout) -> BTreeMap<Address, ServerName> {
    let mut names = BTreeMap::new();
    for voter in &layout.layout_servers {
        names.insert(voter.address.clone(), voter.name.clone());
    }
    for machine in layout.machines.members() {
        names.insert(
            MachineServer::Layout.address_on(&machine.address),
            machine.name.clone(),
        );
    }
    names
}

async fn compare_all(
    log: &Log,
    layout: &Layout,
    names: BTreeMap<Address, ServerName>,
) -> Vec<(ServerName, Address, HistoryCheck)> {
    join_all(names.into_iter().map(|(address, name)| async move {
        let check = compare(log, layout, &address).await;
        (name, address, check)
    }))
    .await
}

/// Compares the layout server at `address`, and its machine if it has one. Unless the server votes,
/// only the machine has read recent layouts. Just after its start it has none.
async fn compare(log: &Log, layout: &Layout, address: &Address) -> HistoryCheck {
    let layouts = &log.shared.layouts;
    if address.server().is_none() {
        return layouts.compare(layout, address).await;
    }

    let machine = address.without_path();
    match join(
        layouts.compare(layout, address),
        layouts.compare(layout, &machine),
    )
    .await
    {
        (HistoryCheck::Same | HistoryCheck::Unknown, check @ HistoryCheck::Other(_))
        | (check, _) => check,
    }
}

/// Sets the server at `address` aside (HISTORY-3). The comparison is repeated, so that it is about
/// the process that gets the request.
async fn set_aside(log: &Log, layout: &Layout, address: &Address) -> Result<(), ServerFailure> {
    let found = log
        .calls
        .describe_at(address, Some(ServerKind::Layout))
        .await?;
    let HistoryCheck::Other(other) = compare(log, layout, address).await else {
        return Ok(());
    };
    if !is_confirmed(log, layout).await || is_confirmed(log, &other).await {
        return Ok(());
    }

    let voters = layout.layout_servers.iter();
    let request = LayoutRequest::SetAside {
        incarnation: found.incarnation,
        cluster: voters.map(|voter| voter.address.clone()).collect(),
    };
    tracing::error!(server = %found.name, "a server has another history, and is set aside");
    let server = described_server(&found, address);
    log.calls
        .layout(&server, layout.term, request)
        .await
        .map(drop)
}

/// True if `layout` has several layout servers, and a majority of them holds it.
async fn is_confirmed(log: &Log, layout: &Layout) -> bool {
    let voters = layout.layout_servers.iter();
    let held = join_all(voters.map(|voter| holds(&log.calls, &voter.address, layout))).await;
    let holders = held.iter().filter(|held| **held == Some(true)).count();
    holders > 1 && holders >= layout.majority()
}
