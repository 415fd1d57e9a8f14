//! Assembles the front end that serves only the log's HTTP API.

use std::net::SocketAddr;
use std::sync::Arc;

use clap::{CommandFactory, FromArgMatches};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use milonga_client::Log;
use milonga_frontend_server::listener::ClientListener;
use milonga_http::HttpServer;
use serde_json::json;

use super::port::{PortOptions, check_advertised, parse_url};
use super::role::{FrontendKind, FrontendRole, OpenFrontend};
use crate::failure::Outcome;

pub(super) const KIND: FrontendKind = FrontendKind {
    name: "http",
    variable: "MILONGA_HTTP",
    machine_help: "Serves the log over HTTP at this address (TCP), without etcd's API",
    option: ("http-option", "threads=2"),
    listener: None,
    in_dev: ("the log over HTTP", "127.0.0.1:8080"),
    command: HttpOptions::command,
    read: |flags| Ok(Box::new(HttpOptions::from_arg_matches(flags)?)),
};

/// Serves the log over HTTP, for scripts and for languages without a client.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga http                                  # then: curl http://127.0.0.1:8080/v1/log -d hello
  milonga http --listen 0.0.0.0:8080 --advertise https://db-1:8080")]
struct HttpOptions {
    /// Listen address. Remote clients need TLS, and a certificate or a login.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// URL that `milonga cluster status` shows [default: that of ADDR].
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    advertise: Option<String>,
    /// Address for `/metrics`, `/livez` and `/readyz`.
    #[arg(long, value_name = "ADDR")]
    admin: Option<SocketAddr>,
    #[command(flatten)]
    port: PortOptions,
}

impl FrontendRole for HttpOptions {
    fn name(&self) -> &'static str {
        KIND.name
    }

    fn port(&self) -> (SocketAddr, PortOptions) {
        (self.listen, self.port.clone())
    }

    fn advertise_by_default(&mut self, address: String) -> String {
        let url = self.port.url(self.listen, &address);
        self.advertise.get_or_insert(url).clone()
    }

    fn admin(&self) -> Option<SocketAddr> {
        self.admin
    }

    fn check_flags(&self) -> Outcome {
        check_advertised(self.listen, self.advertise.as_deref(), "https://HOST:PORT")
    }

    fn open<'a>(
        &'a self,
        log: &'a Log,
        listener: ClientListener,
    ) -> LocalBoxFuture<'a, Outcome<OpenFrontend>> {
        Box::pin(async move {
            // Like the other front ends, it does not start without its cluster.
            log.layout().await?;

            let server = HttpServer::new(log, listener, self.advertise.clone());
            let url = server.url();
            let scraped = server.transactor().clone();
            let mut opened = OpenFrontend::new(
                format!("the log is served at {url}/v1/log"),
                json!({ "url": url, "admin": null }),
                |stop| server.run(stop).map(Ok),
            );
            opened.report_metrics = Arc::new(move || scraped.report_traffic());
            Ok(opened)
        })
    }
}
