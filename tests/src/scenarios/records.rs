//! Decided layouts and server identities, read from the servers without a client.

use std::time::Duration;

use milonga_host::net::NetworkRequest;
use milonga_host::{Host, Peer};
use milonga_wire::{
    Address, DecidedLayout, LayoutReply, LayoutRequest, Payload, Reply, RequestHead,
    ServerDescription, ServerEntry, ServerKind, ServerName, Term,
};

use crate::sim::World;

const WITHIN: Duration = Duration::from_secs(10);

/// Every layout from term 0 to `newest` that any of the layout `servers` still has.
pub async fn history(
    host: &Host,
    world: &World,
    servers: &[Address],
    newest: Term,
) -> Vec<DecidedLayout> {
    let mut history = vec![];
    for term in (0..=newest.0).map(Term) {
        for address in servers {
            let peer = Peer::at(address.clone(), Some(ServerKind::Layout));
            let request = milonga_wire::Request::Layout(LayoutRequest::At);
            let reply = ask(host, world, &peer, term, request).await;
            if let Ok(Reply::Layout(LayoutReply::At {
                decided: Some(decided),
            })) = reply
            {
                history.push(*decided);
                break;
            }
        }
    }
    history
}

/// Describes the process at the address of server `name`.
///
/// # Errors
/// If it does not answer.
pub async fn describe(
    host: &Host,
    world: &World,
    name: &ServerName,
) -> Result<ServerDescription, String> {
    let peer = Peer {
        name: Some(name.clone()),
        address: World::address_of(name.as_str()),
        kind: None,
    };
    let request = milonga_wire::Request::Describe;
    match ask(host, world, &peer, Term::GENESIS, request).await? {
        Reply::Described(description) => Ok(*description),
        Reply::Unit(_)
        | Reply::Sequencer(_)
        | Reply::Layout(_)
        | Reply::Metrics(_)
        | Reply::Machine(_) => Err("another answer than was asked for".to_owned()),
    }
}

/// The server `name` as a layout would list it now.
///
/// # Errors
/// If it does not answer.
pub async fn present(host: &Host, world: &World, name: &ServerName) -> Result<ServerEntry, String> {
    let found = describe(host, world, name).await?;
    Ok(ServerEntry {
        name: name.clone(),
        address: World::address_of(name.as_str()),
        identity: found.identity,
        incarnation: found.incarnation,
    })
}

async fn ask(
    host: &Host,
    world: &World,
    peer: &Peer,
    term: Term,
    request: milonga_wire::Request,
) -> Result<Reply, String> {
    let request = NetworkRequest {
        head: RequestHead {
            id: 0,
            cluster: world.cluster_of(peer.address.as_str()),
            to: None,
            term,
            request,
        },
        payload: Payload::new(),
    };
    let response = host
        .net
        .call(peer, request, WITHIN)
        .await
        .map_err(|error| error.to_string())?;
    response.reply.map_err(|refusal| refusal.to_string())
}
