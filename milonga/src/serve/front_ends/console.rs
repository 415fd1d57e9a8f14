//! Assembles the console.

use std::net::SocketAddr;

use clap::{CommandFactory, FromArgMatches};
use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use milonga_buckets::BackupLocation;
use milonga_client::{Log, SpaceClass};
use milonga_console::{ChangePolicy, ConsoleServer, ConsoleSettings};
use milonga_frontend_server::listener::ClientListener;
use serde_json::json;

use super::port::PortOptions;
use super::role::{FrontendKind, FrontendRole, OpenFrontend};
use crate::failure::{Failure, Outcome};
use crate::serve::local_path::path_or_bucket;
use crate::serve::schema_registry::RegistryFlag;

pub(super) const KIND: FrontendKind = FrontendKind {
    name: "console",
    variable: "MILONGA_CONSOLE",
    machine_help: "Serves the console, for browsers, at this address (TCP)",
    option: ("console-option", "require-login"),
    listener: None,
    in_dev: ("the console, for browsers", "127.0.0.1:9750"),
    command: ConsoleOptions::command,
    read: |flags| Ok(Box::new(ConsoleOptions::from_arg_matches(flags)?)),
};

/// Shows the cluster and its data in a browser.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga console                               # then open http://127.0.0.1:9750/
  milonga console --listen 0.0.0.0:9750         # with TLS, for the users of `milonga user`")]
#[command(mut_arg("plaintext", |it| it.help("Serves remote viewers without encryption. They still have to log in")))]
struct ConsoleOptions {
    /// Listen address. Remote viewers need TLS, and a login or a certificate.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9750")]
    listen: SocketAddr,
    /// The viewers who may send records, and change topics, keys and offsets, within their grants.
    #[arg(long, value_name = "VIEWERS", default_value = "users")]
    changes: ChangingViewers,
    /// Shows the age of the backup in this directory, or at the URL of a bucket. It is only read.
    #[arg(long, value_name = "BACKUP", value_parser = path_or_bucket())]
    backup: Option<BackupLocation>,
    #[command(flatten)]
    registry: RegistryFlag,
    #[command(flatten)]
    port: PortOptions,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum ChangingViewers {
    /// The console only reads.
    None,
    /// Those with a login or a certificate.
    Users,
    /// Also anonymous ones, including all visitors of a proxy or a tunnel.
    All,
}

impl FrontendRole for ConsoleOptions {
    fn name(&self) -> &'static str {
        KIND.name
    }

    fn port(&self) -> (SocketAddr, PortOptions) {
        // Without this, a port with TLS would need a certificate in each browser.
        let mut port = self.port.clone();
        port.is_login_implied = port.is_encrypted(self.listen) || !self.listen.ip().is_loopback();
        (self.listen, port)
    }

    fn advertise_by_default(&mut self, address: String) -> String {
        address
    }

    /// It shows the way out of a full disk.
    fn required_space(&self) -> SpaceClass {
        SpaceClass::Essential
    }

    /// Unlike the other front ends it starts during an outage, in order to show the cause.
    fn open<'a>(
        &'a self,
        log: &'a Log,
        listener: ClientListener,
    ) -> LocalBoxFuture<'a, Outcome<OpenFrontend>> {
        Box::pin(async move {
            let backup = self.backup.as_ref().map(BackupLocation::open).transpose();
            let settings = ConsoleSettings {
                changes: match self.changes {
                    ChangingViewers::None => ChangePolicy::None,
                    ChangingViewers::Users => ChangePolicy::Users,
                    ChangingViewers::All => ChangePolicy::All,
                },
                schemas: self.registry.decoder(&log.host().clock),
                backup: backup.map_err(|why| Failure::usage(why).about("--backup"))?,
            };
            let server = ConsoleServer::open(log, listener, settings).await;
            let url = server.url();
            Ok(OpenFrontend::new(
                format!("the console is at {url}"),
                json!({ "url": url }),
                |stop| server.run(stop).map(Ok),
            ))
        })
    }
}
