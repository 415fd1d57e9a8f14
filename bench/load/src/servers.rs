//! CPU time of the servers, from their admin endpoints.

use std::time::Duration;

use milonga_client::control::caretaking;
use milonga_host::join_all;
use milonga_wire::Layout;
use tokio::task::spawn_blocking;

const WITHIN: Duration = Duration::from_secs(2);
/// Metric with the CPU time of a process in seconds.
const SPENT: &str = "process_cpu_seconds_total ";

/// Total CPU time of all servers since their start; `None` unless each reports its own.
/// `milonga dev` has the admin endpoints at the addresses of the servers.
pub(crate) async fn servers_time(layout: &Layout) -> Option<Duration> {
    let servers =
        caretaking::listed_servers(layout).filter(|(server, _)| !layout.is_placeholder(server));
    let asked = servers.map(|(server, _)| {
        let url = format!("http://{}/metrics", server.address.socket());
        async { spawn_blocking(move || spent(&url)).await.ok()? }
    });
    join_all(asked).await.into_iter().sum()
}

fn spent(url: &str) -> Option<Duration> {
    let request = ureq::get(url).config().proxy(None).max_redirects(0);
    let answer = request.timeout_global(Some(WITHIN)).build().call().ok()?;
    let metrics = answer.into_body().read_to_string().ok()?;
    let seconds = metrics.lines().find_map(|line| line.strip_prefix(SPENT))?;
    Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
}
