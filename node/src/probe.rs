//! Metrics of all servers in a layout.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_client::Log;
use milonga_client::control::caretaking;
use milonga_host::join_all;
use milonga_wire::{Layout, ServerEntry, ServerKind, ServerName};

/// Counters of servers since their start, by server name.
pub type ServerMetrics = BTreeMap<ServerName, BTreeMap<String, u64>>;

/// All servers in `layout`, with their kinds.
pub fn servers_of(layout: &Layout) -> impl Iterator<Item = (&ServerEntry, ServerKind)> {
    caretaking::listed_servers(layout).filter(|(server, _)| !layout.is_placeholder(server))
}

/// Metrics of the servers in `layout`, without servers that do not answer.
pub(crate) async fn metrics(log: &Log, layout: &Layout, within: Duration) -> ServerMetrics {
    let all = servers_of(layout).map(|(server, kind)| async move {
        let metrics = caretaking::metrics(log, server, kind, within).await;
        Some((server.name.clone(), metrics.ok()?))
    });
    join_all(all).await.into_iter().flatten().collect()
}
