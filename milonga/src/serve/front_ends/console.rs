//! Assembles the console.

use std::net::SocketAddr;

use clap::Parser;
use milonga_client::{ClusterConfig, Log};
use milonga_console::ConsoleServer;

use super::port::{PortOptions, listen};
use crate::failure::Outcome;

/// Options of `milonga console`, and of `milonga dev --console`.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga console                               # then open http://127.0.0.1:9750/
  milonga console --listen 0.0.0.0:9750         # with TLS, for the users of `milonga user`")]
#[command(mut_arg("plaintext", |it| it.help("Serves remote viewers without encryption. They still have to log in")))]
pub(crate) struct ConsoleOptions {
    /// Listen address. Remote viewers need TLS, and a login or a certificate.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9750")]
    pub(crate) listen: SocketAddr,
    #[command(flatten)]
    pub(crate) port: PortOptions,
}

impl ConsoleOptions {
    /// The defaults of `milonga console`.
    pub(crate) fn new(listen: SocketAddr) -> Self {
        Self::parse_from(["console", "--listen", &listen.to_string()])
    }

    /// Opens the port.
    pub(crate) async fn bind(
        mut self,
        log: &Log,
        config: &ClusterConfig,
    ) -> Outcome<ConsoleServer> {
        // Without this, a port with TLS would need a certificate in each browser.
        self.port.require_login |=
            self.port.is_encrypted(self.listen) || !self.listen.ip().is_loopback();
        let listener = listen(self.listen, &self.port, log, config).await?;
        Ok(ConsoleServer::open(log, listener).await)
    }
}
