//! `milonga ready`: a health check for container images without a shell.

use std::net::SocketAddr;
use std::time::Duration;

use milonga_host::Clock;

use crate::failure::{Failure, Outcome};
use crate::output::line;
use crate::serve::admin;
use crate::serve::settings::parse_admin;

const TIMEOUT: Duration = milonga_node::READY_TIMEOUT.saturating_add(Duration::from_secs(1));

#[derive(Debug, clap::Args)]
#[command(after_help = "Example:
  milonga ready 9721
  milonga ready 10.0.0.1:9721 || echo 'not yet'")]
pub(super) struct ReadyArguments {
    /// Admin address of the server: `ip:port`, or a port on the loopback address.
    #[arg(value_parser = parse_admin)]
    admin: SocketAddr,
}

impl ReadyArguments {
    pub(super) async fn run(self) -> Outcome {
        let address = self.admin;
        let no = |why: String| Failure::unavailable(format!("{address}: {why}"));
        let asked = Clock::real()
            .within(TIMEOUT, admin::ask(&address.to_string(), "/readyz"))
            .await;
        let answer = asked
            .map_err(|_| no("no answer".to_owned()))?
            .map_err(|why| no(why.to_string()))?;

        let (head, text) = answer.split_once("\r\n\r\n").unwrap_or((&answer, ""));
        let text = text.trim();
        if head.split(' ').nth(1) == Some("200") {
            return line(text);
        }
        Err(no(if text.is_empty() {
            "not a Milonga server".to_owned()
        } else {
            text.to_owned()
        }))
    }
}
