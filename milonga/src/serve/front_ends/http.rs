//! Assembles the front end that serves only the log's HTTP API.

use std::net::SocketAddr;

use clap::Parser;
use milonga_client::{ClusterConfig, Log};
use milonga_http::HttpServer;

use super::port::{PortOptions, listen, parse_url};
use crate::failure::Outcome;

/// Options of `milonga http`, and of `milonga dev --http`.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga http                                  # then: curl http://127.0.0.1:8080/v1/log -d hello
  milonga http --listen 0.0.0.0:8080 --advertise https://db-1:8080")]
pub(crate) struct HttpOptions {
    /// Listen address. Remote clients need TLS, and a certificate or a login.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8080")]
    pub(crate) listen: SocketAddr,
    /// URL that `milonga cluster status` shows [default: that of ADDR].
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    pub(crate) advertise: Option<String>,
    /// Address for `/metrics`, `/livez` and `/readyz`.
    #[arg(long, value_name = "ADDR")]
    pub(crate) admin: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) port: PortOptions,
}

impl HttpOptions {
    /// The defaults of `milonga http`.
    pub(crate) fn new(listen: SocketAddr) -> Self {
        Self::parse_from(["http", "--listen", &listen.to_string()])
    }

    /// Opens the port.
    pub(crate) async fn bind(self, log: &Log, config: &ClusterConfig) -> Outcome<HttpServer> {
        let listener = listen(self.listen, &self.port, log, config).await?;
        Ok(HttpServer::new(log, listener, self.advertise))
    }
}
