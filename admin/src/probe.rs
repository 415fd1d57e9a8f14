//! Metrics of all servers in a layout.

use std::collections::BTreeMap;
use std::time::Duration;

use milonga_client::{Log, control};
use milonga_host::join_all;
use milonga_wire::{Layout, ServerEntry, ServerKind, ServerName};

/// Metric of servers whose certificate expires soon: the remaining seconds.
pub const CERTIFICATE_ENDS_IN: &str = "certificate-ends-in-s";
/// The same for the caretaker of a layout server.
pub(crate) const CARETAKER_ENDS_IN: &str = "caretaker-certificate-ends-in-s";
/// Metric of a layout server whose caretaker cannot read the layout any more: the seconds since it
/// could.
pub(crate) const CARETAKER_FAILS_FOR: &str = "caretaker-fails-for-s";

/// Those metrics, with their values if they apply.
pub type MetricValues = Vec<(&'static str, Option<Duration>)>;

/// Counters of servers since their start, by server name.
pub type ServerMetrics = BTreeMap<ServerName, BTreeMap<String, u64>>;

/// All servers in `layout`, with their kinds.
pub fn servers_of(layout: &Layout) -> impl Iterator<Item = (&ServerEntry, ServerKind)> {
    control::listed_servers(layout).filter(|(server, _)| !control::is_placeholder(server))
}

/// Metrics of the servers in `layout`, without servers that do not answer or do not support them.
pub(crate) async fn metrics(log: &Log, layout: &Layout, within: Duration) -> ServerMetrics {
    let all = servers_of(layout).map(|(server, kind)| async move {
        let metrics = control::metrics(log, server, kind, within).await;
        Some((server.name.clone(), metrics.ok()?))
    });
    join_all(all).await.into_iter().flatten().collect()
}
