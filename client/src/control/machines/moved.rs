//! Machines that start at other addresses than the layout lists: one, or all at once.
//!
//! A machine that has moved asks its peers for their names. It then calls all that have moved at
//! their new addresses, and makes one term with those. That needs a majority like any other term,
//! but no server at its former address.

use std::collections::{BTreeMap, BTreeSet};

use milonga_host::{BoxFuture, join_all};
use milonga_wire::{
    Address, DecidedLayout, Layout, MachineEntry, MachineReply, MachineRequest, MachineServer,
    MachineState, ServerName,
};

use crate::cluster::history::NewestAnswer;
use crate::control::machines::survey::{describe_machine, describe_server};
use crate::control::request::apply::apply_request;
use crate::control::request::kinds::ChangeRequestError;
use crate::control::request::relocate::relocate;
use crate::log::Log;

/// The newest layout that any machine at `peers` knows. No majority has confirmed it, so it only
/// shows which servers to look for.
pub fn fetch_layout_hint<'a>(
    log: &'a Log,
    peers: &'a [Address],
) -> BoxFuture<'a, Option<DecidedLayout>> {
    Box::pin(async move {
        let asked: Vec<_> = peers
            .iter()
            .map(|peer| NewestAnswer::fetch(&log.calls, peer))
            .collect();
        let answers = join_all(asked).await.into_iter().flatten().flatten();
        answers
            .max_by_key(NewestAnswer::term)
            .map(|answer| answer.decided)
    })
}

/// Adopts the newest layout of the layout server on the machine at `address`, if that continues the
/// one that `log` knows (C6). A client cannot read on by itself once a majority of the layout
/// servers that it knows has died, although others have taken their place.
pub fn adopt_layout_of<'a>(log: &'a Log, address: &'a Address) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let server = MachineServer::Layout.address_on(address);
        if let Some(known) = log.shared.layouts.known()
            && let Ok(Some(answer)) = NewestAnswer::fetch(&log.calls, &server).await
            && answer.term() > known.layout.term
            && answer.continues(&log.calls, &known.layout).await == Some(true)
        {
            log.shared.layouts.adopt(answer.decided);
        }
    })
}

/// Gives the servers that `layout` lists on the caller's machine their new `address`, and those of
/// machines that have moved to one of `peers` theirs. False if no such server runs.
///
/// # Errors
/// [`ChangeRequestError`].
pub fn relocate_machines<'a>(
    log: &'a Log,
    layout: &'a Layout,
    address: &'a Address,
    peers: &'a [Address],
) -> BoxFuture<'a, Result<bool, ChangeRequestError>> {
    Box::pin(async move {
        let mut moved = find_moved_peers(log, layout, peers).await;
        moved.insert(log.caller().name.clone(), address.clone());
        let moved = &moved;

        // The caller may have been away while the units of the others got new identities.
        let voters: Vec<_> = moved
            .values()
            .map(|it| MachineServer::Layout.address_on(it))
            .collect();
        let hint = fetch_layout_hint(log, &voters).await.map(|it| it.layout);
        let layout = hint
            .as_ref()
            .filter(|it| it.term > layout.term)
            .unwrap_or(layout);

        // Only servers with their listed identities prove a move. The others follow them.
        let all = layout.all_servers().chain(&layout.removed);
        let found = join_all(all.map(|listed| async move {
            let (name, server) = listed.name.on_machine()?;
            let machine = MachineEntry {
                address: moved.get(&name)?.clone(),
                name,
                state: MachineState::Active,
            };
            let (now, _) = describe_server(log, &machine, server).await.ok()?;
            (now.identity == listed.identity).then_some(now.address)
        }));
        let addresses: Vec<Address> = found.await.into_iter().flatten().collect();
        if addresses.is_empty() {
            return Ok(false);
        }

        let why: Vec<_> = moved
            .iter()
            .map(|(name, address)| format!("{name} is at {address}"))
            .collect();
        let (relocated, request) = relocate(log, &addresses).await?;
        apply_request(&relocated, &request, &why.join(", ")).await?;
        Ok(true)
    })
}

/// The members that wait for their cluster at one of `peers`, and not where `layout` lists them.
async fn find_moved_peers(
    log: &Log,
    layout: &Layout,
    peers: &[Address],
) -> BTreeMap<ServerName, Address> {
    let peers: BTreeSet<Address> = peers.iter().map(Address::without_path).collect();
    let found = join_all(peers.into_iter().map(|address| async move {
        let asked = log.calls.machine(None, &address, MachineRequest::Describe);
        let MachineReply::Described(found) = asked.await.ok()? else {
            return None;
        };

        // The peer's address may be another name for the listed one.
        let listed = layout.machines.members().find(|it| it.name == found.name)?;
        let has_moved =
            !found.is_new && !found.is_serving && describe_machine(log, listed).await.is_err();
        has_moved.then_some((found.name, address))
    }));
    found.await.into_iter().flatten().collect()
}
