//! New addresses of servers, after some or all machines were moved.
//!
//! A server proves its identity by its certificate, wherever it listens. A client that is given the
//! new addresses asks which servers they are, reaches all servers there, and makes a term whose
//! layout has these addresses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use milonga_host::net::{NetworkRequest, NetworkResponse};
use milonga_host::{BoxFuture, CallError, Host, Network, Peer, join_all};
use milonga_wire::{
    Address, FeatureLevel, Layout, LayoutReply, LayoutRequest, MachineServer, ServerDescription,
    ServerEntry, ServerKind, ServerName, Term,
};

use crate::control::health::describe::is_rewound;
use crate::control::request::kinds::{ChangeRequest, ChangeRequestError};
use crate::log::Log;

/// Returns a client that reaches the servers at `addresses`, and the change request that makes
/// every other client do so.
///
/// # Errors
/// [`ChangeRequestError`]: one of them is not a server of this cluster, or its directory is not the
/// listed one.
pub fn relocate<'a>(
    log: &'a Log,
    addresses: &'a [Address],
) -> BoxFuture<'a, Result<(Log, ChangeRequest), ChangeRequestError>> {
    Box::pin(async move {
        let found: Vec<ServerDescription> = join_all(addresses.iter().map(|address| async move {
            let description = log.calls.describe_at(address, None).await;
            description.map_err(|why| ChangeRequestError::UnknownServer {
                address: address.to_string(),
                kind: "server",
                why,
            })
        }))
        .await
        .into_iter()
        .collect::<Result<_, _>>()?;
        let found: Vec<(ServerDescription, Address)> =
            found.into_iter().zip(addresses.iter().cloned()).collect();

        let layout = newest_known_layout(log, &found).await?;
        let mut moved = BTreeMap::new();
        let mut servers = vec![];
        let listed: Vec<&ServerEntry> = found
            .iter()
            .map(|(description, address)| find_listed(&layout, description, address))
            .collect::<Result<_, _>>()?;
        refuse_copies(log, &found, &listed).await?;

        for ((_, address), listed) in found.iter().zip(listed) {
            moved.insert(
                listed.address.clone(),
                (listed.name.clone(), address.clone()),
            );
            servers.push((listed.name.clone(), address.clone()));

            // The proof of a server's history asks its machine, and the layout server there.
            if let Some((machine, _)) = listed.name.on_machine() {
                let (from, to) = (listed.address.without_path(), address.without_path());
                let voter = MachineServer::Layout;
                moved.insert(
                    voter.address_on(&from),
                    (voter.name_on(&machine), voter.address_on(&to)),
                );
                moved.insert(from, (machine, to));
            }
        }

        let host = log.host();
        let net = RelocatedNetwork {
            net: Arc::clone(&host.net),
            moved,
        };
        let host = Host {
            net: Arc::new(net),
            ..host.clone()
        };

        let deciding = layout
            .layout_servers
            .into_iter()
            .map(|server| server.address)
            .collect();
        let options = log.options().clone();
        let log = Log::new(host, log.caller().clone(), deciding, options);
        Ok((log, ChangeRequest::Relocate { servers }))
    })
}

/// The newest layout that this client or the layout servers in `found` know. Those may have been
/// away while others moved.
async fn newest_known_layout(
    log: &Log,
    found: &[(ServerDescription, Address)],
) -> Result<Layout, ChangeRequestError> {
    let servers = found
        .iter()
        .filter(|(description, _)| description.kind == ServerKind::Layout);
    let replies = servers.map(|(_, address)| {
        let newest = LayoutRequest::Newest;
        log.calls.layout_at(address, Term::GENESIS, newest)
    });
    let replies = join_all(replies)
        .await
        .into_iter()
        .flatten()
        .filter_map(|reply| match reply {
            LayoutReply::Newest { decided, .. } => Some(decided?.layout),
            _ => None,
        });
    match replies.max_by_key(|layout| layout.term) {
        Some(theirs) => {
            let own = log
                .shared
                .layouts
                .known()
                .filter(|own| own.layout.term > theirs.term);
            Ok(own.map_or(theirs, |own| own.layout.clone()))
        }
        None => Ok(log.newest_layout().await?.layout.clone()),
    }
}

/// Finds the described server in the layout.
fn find_listed<'a>(
    layout: &'a Layout,
    description: &ServerDescription,
    address: &Address,
) -> Result<&'a ServerEntry, ChangeRequestError> {
    let mut all = layout.all_servers().chain(&layout.removed);
    let named = all.find(|server| server.name == description.name);
    match named {
        Some(server) if server.identity == description.identity => Ok(server),
        Some(server) if layout.removed.contains(server) && is_rewound(description, server) => {
            Ok(server)
        }
        Some(server) => Err(ChangeRequestError::Precondition(format!(
            "the server at {address} is {}, but has another data directory than it had at {}; \
             restore it, or replace the server: a log unit with `milonga cluster replace {} {address}`, \
             a layout server with `milonga cluster set layout-servers=A,B,{address}`",
            description.name, server.address, description.name
        ))),
        None => Err(ChangeRequestError::Precondition(format!(
            "{address} is {}, which the layout does not list; expected a server that was moved; \
             a new one is added by `milonga cluster add`",
            description.name
        ))),
    }
}

/// Refuses servers that still run at their listed addresses, too: those at the new ones have copies
/// of their directories, which may lack records.
async fn refuse_copies(
    log: &Log,
    found: &[(ServerDescription, Address)],
    listed: &[&ServerEntry],
) -> Result<(), ChangeRequestError> {
    let before = listed
        .iter()
        .map(|server| log.calls.describe_at(&server.address, None));
    let before = join_all(before).await;
    for ((new, address), before) in found.iter().zip(before) {
        // Another name of the same address reaches the same process.
        if let Ok(old) = before
            && old.identity == new.identity
            && old.incarnation != new.incarnation
        {
            return Err(ChangeRequestError::Precondition(format!(
                "{} runs twice, at {address} and where the layout lists it, so one directory is a copy that may lack \
                 records; stop both, copy the listed server's directory again, and start only the new one",
                new.name
            )));
        }
    }
    Ok(())
}

/// A network in which some servers have moved.
struct RelocatedNetwork {
    net: Arc<dyn Network>,
    /// The name and the new address of each moved server, by its listed address.
    moved: BTreeMap<Address, (ServerName, Address)>,
}

impl RelocatedNetwork {
    /// `peer` at its new address, if it has moved. Another server may use the old address now.
    fn relocate_peer(&self, peer: &Peer) -> Option<Peer> {
        let (name, address) = self.moved.get(&peer.address)?;
        let is_it = peer.name.as_ref().is_none_or(|asked| asked == name);
        is_it.then(|| Peer {
            address: address.clone(),
            ..peer.clone()
        })
    }
}

impl Network for RelocatedNetwork {
    fn call<'a>(
        &'a self,
        peer: &'a Peer,
        request: NetworkRequest,
        within: Duration,
    ) -> BoxFuture<'a, Result<NetworkResponse, CallError>> {
        match self.relocate_peer(peer) {
            None => self.net.call(peer, request, within),
            Some(now) => Box::pin(async move { self.net.call(&now, request, within).await }),
        }
    }

    fn level_of(&self, peer: &Peer) -> Option<FeatureLevel> {
        self.net
            .level_of(self.relocate_peer(peer).as_ref().unwrap_or(peer))
    }

    fn require_level(&self, level: FeatureLevel) {
        self.net.require_level(level);
    }

    fn round_trip(&self, peer: &Peer) -> Option<Duration> {
        match self.relocate_peer(peer) {
            None => self.net.round_trip(peer),
            Some(now) => self.net.round_trip(&now),
        }
    }
}
