//! Health of a server as it reports it: whether it answers, and whether it can write.

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Duration;

use milonga_host::{BoxFuture, Peer, net};
use milonga_wire::{
    Address, Layout, Position, ServerDescription, ServerEntry, ServerKind, ServerState, Term,
    UnitRequest,
};

use crate::cluster::calls::ServerFailure;
use crate::cluster::layouts::LayoutsError;
use crate::control::timings::TIMINGS;
use crate::log::Log;

/// Asks a server for its identity and state, and waits `within` for the answer.
///
/// # Errors
/// [`ServerFailure`].
pub fn describe<'a>(
    log: &'a Log,
    server: &'a ServerEntry,
    kind: ServerKind,
    within: Duration,
) -> BoxFuture<'a, Result<ServerDescription, ServerFailure>> {
    Box::pin(async move { log.calls.with_timeout(within).describe(server, kind).await })
}

/// Asks a server for metrics to display, and waits `within` for the answer.
///
/// # Errors
/// [`ServerFailure`].
pub fn metrics<'a>(
    log: &'a Log,
    server: &'a ServerEntry,
    kind: ServerKind,
    within: Duration,
) -> BoxFuture<'a, Result<BTreeMap<String, u64>, ServerFailure>> {
    Box::pin(async move { log.calls.with_timeout(within).metrics(server, kind).await })
}

/// True if a server answers soon. Only for servers that nothing depends on.
pub(crate) async fn answers_soon(log: &Log, server: &ServerEntry, kind: ServerKind) -> bool {
    describe_soon(log, server, kind).await.is_some()
}

/// The description of the server at the address of `server`, if it comes soon.
pub(crate) async fn describe_soon(
    log: &Log,
    server: &ServerEntry,
    kind: ServerKind,
) -> Option<ServerDescription> {
    let description = pin!(log.calls.describe(server, kind));
    let soon = within_short_timeout(log, server, kind, description).await;
    soon?.ok()
}

/// Result of `description`, asked of `server`, if it comes soon. Distant servers get more time.
pub(crate) async fn within_short_timeout<F: Future + Unpin>(
    log: &Log,
    server: &ServerEntry,
    kind: ServerKind,
    mut description: F,
) -> Option<F::Output> {
    let clock = &log.host().clock;
    let net = &log.host().net;
    if let Ok(description) = clock.within(TIMINGS.answer, &mut description).await {
        return Some(description);
    }
    let within = net::probe_timeout(&**net, &Peer::listed(server, kind), TIMINGS.answer);
    let left = within.saturating_sub(TIMINGS.answer);
    clock.within(left, description).await.ok()
}

/// The description of the server at the address of `unit`, if it can write: some failed disks still
/// serve everything else. The directory may be another one by now.
pub(crate) async fn describe_writable(
    log: &Log,
    unit: &ServerEntry,
    term: Term,
) -> Option<ServerDescription> {
    let description = log.calls.describe(unit, ServerKind::LogUnit).await.ok()?;
    if matches!(description.state, ServerState::Failed | ServerState::Full) {
        return None;
    }
    let unit = ServerEntry {
        identity: description.identity,
        incarnation: description.incarnation,
        ..unit.clone()
    };
    let probed = log.calls.unit(&unit, term, UnitRequest::Probe).await;
    probed.is_ok().then_some(description)
}

/// The configured addresses at which layout servers answer although the layout lists others, if
/// that made the last [`Log::newest_layout`] fail.
pub async fn moved_layout_servers(log: &Log) -> Option<Vec<Address>> {
    match log.shared.layouts.last_error().await? {
        LayoutsError::Relocated(addresses) => Some(addresses),
        _ => None,
    }
}

/// True if a unit holds no entries. It may be sealed all the same, for a term that never came.
pub fn is_empty(unit: &ServerDescription) -> bool {
    unit.end == Position::FIRST && unit.trimmed == Position::FIRST
}

/// True if `unit` is the `removed` one after a rewind, which has given it a new identity.
pub fn is_rewound(unit: &ServerDescription, removed: &ServerEntry) -> bool {
    unit.former_identity == Some(removed.identity)
}

/// All servers of `layout`, with their kinds.
pub fn listed_servers(layout: &Layout) -> impl Iterator<Item = (&ServerEntry, ServerKind)> {
    let layout_servers = layout.layout_servers.iter();
    let sequencers = std::iter::once(&layout.sequencer).chain(&layout.standbys);
    let units = layout.units.iter().chain(&layout.spares);
    (layout_servers.map(|one| (one, ServerKind::Layout)))
        .chain(sequencers.map(|one| (one, ServerKind::Sequencer)))
        .chain(units.map(|one| (one, ServerKind::LogUnit)))
}

/// The described unit, at `address`.
pub(crate) fn described_server(description: &ServerDescription, address: &Address) -> ServerEntry {
    ServerEntry {
        name: description.name.clone(),
        address: address.clone(),
        identity: description.identity,
        incarnation: description.incarnation,
    }
}
