//! The port of a front end, as its flags describe it.

use std::net::SocketAddr;

use axum::http::Uri;
use milonga_client::{ClusterConfig, Log};
use milonga_frontend_server::listener::ClientListener;

use crate::failure::Outcome;
use crate::serve::node::reload_at_hangup;
use crate::serve::process::raise_descriptors;

/// Exceptions from the rule that clients of other machines need TLS and a certificate.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(super) struct EncryptionOptions {
    /// Requires TLS and certificates from local clients, too.
    #[arg(long)]
    tls: bool,
    /// Serves remote clients without encryption or access control.
    #[arg(long, conflicts_with = "tls")]
    plaintext: bool,
}

impl EncryptionOptions {
    /// True if the port at `address` takes TLS.
    pub(super) fn applies_to(self, address: SocketAddr) -> bool {
        (self.tls || !address.ip().is_loopback()) && !self.plaintext
    }
}

/// Opens the port. With TLS, it presents the certificate in `config`, and reloads it at SIGHUP.
pub(super) async fn listen(
    address: SocketAddr,
    encryption: EncryptionOptions,
    log: &Log,
    config: &ClusterConfig,
) -> Outcome<ClientListener> {
    // Each client takes one.
    raise_descriptors();
    let tls = if encryption.applies_to(address) {
        let host = log.host();
        let credentials = config.credentials(&host.clock, &host.tasks)?;
        reload_at_hangup(credentials.clone(), &host.tasks);
        Some(credentials)
    } else {
        None
    };
    Ok(ClientListener::bind(address, tls, log).await?)
}

/// Accepts a URL that clients can use: one bad entry in the member list fails those that try all
/// members.
pub(super) fn parse_url(text: &str) -> Result<String, &'static str> {
    let url = text.parse::<Uri>().unwrap_or_default();
    let is_valid = matches!(url.scheme_str(), Some("http" | "https"))
        && !matches!(url.host(), None | Some("" | "0.0.0.0" | "[::]"));
    let expected =
        "expected a URL at which clients reach this front end, such as https://db-1:2379";
    is_valid.then(|| text.to_owned()).ok_or(expected)
}
