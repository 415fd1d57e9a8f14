//! CPU time of the servers, from their admin endpoints.

use std::time::Duration;

use milonga_client::control::caretaking;
use milonga_host::{Clock, join_all};
use milonga_wire::Layout;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const WITHIN: Duration = Duration::from_secs(2);
const METRICS_BYTES_MAX: u64 = 4 << 20;
/// Metric with the CPU time of a process in seconds.
const SPENT: &str = "process_cpu_seconds_total ";

/// Total CPU time of all servers since their start; `None` unless each reports its own.
/// `milonga dev` has the admin endpoints at the addresses of the servers.
pub(crate) async fn servers_time(layout: &Layout) -> Option<Duration> {
    let clock = Clock::real();
    let servers =
        caretaking::listed_servers(layout).filter(|(server, _)| !layout.is_placeholder(server));
    let asked = servers.map(|(server, _)| {
        let spent = spent(server.address.as_str());
        async { clock.within(WITHIN, spent).await.ok().flatten() }
    });
    join_all(asked).await.into_iter().sum()
}

async fn spent(address: &str) -> Option<Duration> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut metrics = String::new();
    stream
        .take(METRICS_BYTES_MAX)
        .read_to_string(&mut metrics)
        .await
        .ok()?;
    let seconds = metrics.lines().find_map(|line| line.strip_prefix(SPENT))?;
    Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
}
