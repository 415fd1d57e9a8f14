//! `milonga ready`: a health check for container images without a shell.

use std::net::SocketAddr;
use std::time::Duration;

use ureq::http::StatusCode;

use crate::failure::{Failure, Outcome};
use crate::output::line;
use crate::serve::admin::EXCLUDE_BULK;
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
    pub(super) fn run(self) -> Outcome {
        let address = self.admin;
        let answer = ask(address).unwrap_or_else(|why| Err(why.to_string()));
        line(&answer.map_err(|why| Failure::unavailable(format!("{address}: {why}")))?)
    }
}

/// The text of the server's answer, as an error unless it is ready.
fn ask(address: SocketAddr) -> Result<Result<String, String>, ureq::Error> {
    let request = ureq::get(format!("http://{address}/readyz?{EXCLUDE_BULK}")).config();
    let request = request
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false);
    let mut answer = request.timeout_global(Some(TIMEOUT)).build().call()?;

    let text = answer.body_mut().read_to_string()?.trim().to_owned();
    Ok(match answer.status() {
        StatusCode::OK => Ok(text),
        StatusCode::SERVICE_UNAVAILABLE => Err(text),
        _ => Err("not a Milonga server".to_owned()),
    })
}
