//! `milonga dashboard`: a web page with live cluster status.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use milonga_console::{ClusterView, Watcher};
use tokio::net::TcpListener;
use tokio::sync::watch;

use super::context::CommandContext;
use crate::failure::{Failure, Outcome};
use crate::output::{json, printed};

/// Deadline for the layout servers: the loss of their quorum must show soon.
const DEADLINE: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga dashboard                             # then open http://127.0.0.1:9750/
  milonga dashboard --listen 0.0.0.0:9750       # open to the network, without access control")]
pub(super) struct DashboardArguments {
    /// Listen address.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9750")]
    listen: SocketAddr,
}

impl DashboardArguments {
    pub(super) async fn run(self, context: &CommandContext) -> Outcome {
        let listener = TcpListener::bind(self.listen).await.map_err(|why| {
            let address = self.listen;
            Failure::failed(format!(
                "cannot listen at {address}: {why}; choose another --listen"
            ))
        })?;
        let address = listener.local_addr().unwrap_or(self.listen);
        let mut watcher = Watcher::new(context.cluster.connect_passive(Some(DEADLINE))?);
        let shown = |view: ClusterView| Arc::from(json(&view));
        let (newest, views) = watch::channel(shown(watcher.observe().await));
        let url = format!("http://{address}/");
        let text = || format!("the dashboard is at {url}");
        context.output.one(&printed! { url: &url }, text)?;
        tokio::select! {
            biased;
            served = milonga_console::serve(listener, views) => {
                served.map_err(|why| Failure::failed(format!("the dashboard's server failed: {why}")))
            }
            () = watcher.run(&newest, shown) => Ok(()),
        }
    }
}
