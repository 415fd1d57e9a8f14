//! CPU time of the servers, from their admin endpoints.

use std::time::Duration;

use milonga_host::{Clock, join_all};
use milonga_wire::Layout;

use crate::probe::servers_of;
use crate::serve::admin;

const WITHIN: Duration = Duration::from_secs(2);
/// Metric with the CPU time of a process in seconds.
const SPENT: &str = "process_cpu_seconds_total ";

/// Total CPU time of all servers since their start; `None` unless each reports its own.
/// `milonga dev` has the admin endpoints at the addresses of the servers.
pub(super) async fn servers_time(layout: &Layout) -> Option<Duration> {
    let clock = Clock::real();
    let asked = servers_of(layout).map(|(server, _)| {
        let spent = spent(server.address.as_str());
        async { clock.within(WITHIN, spent).await.ok().flatten() }
    });
    join_all(asked).await.into_iter().sum()
}

async fn spent(address: &str) -> Option<Duration> {
    let metrics = admin::ask(address, "/metrics").await.ok()?;
    let seconds = metrics.lines().find_map(|line| line.strip_prefix(SPENT))?;
    Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
}
