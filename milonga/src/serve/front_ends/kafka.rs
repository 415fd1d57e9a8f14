//! Assembles the front end for Kafka's clients.

use std::net::SocketAddr;
use std::sync::Arc;

use clap::builder::NonEmptyStringValueParser;
use clap::{CommandFactory, FromArgMatches};
use futures_util::TryFutureExt;
use futures_util::future::LocalBoxFuture;
use milonga_client::Log;
use milonga_frontend_server::listener::ClientListener;
use milonga_kafka::{BrokerAddress, Frontend, FrontendOptions, KafkaServer, StartError};
use milonga_objects::Objects;
use milonga_store::DEFAULT_NAMESPACE;
use milonga_store::settings::StoreSetting;
use milonga_wire::{FrontendDescription, Listener};
use serde_json::json;

use super::listeners::{ListenerPlan, NamedListeners};
use super::port::{PortOptions, check_advertised};
use super::role::{FrontendKind, FrontendRole, OpenFrontend};
use super::sasl::SaslFlags;
use super::store_settings::value_of;
use crate::failure::{Failure, Outcome};
use crate::serve::size::parse_size;

pub(super) const KIND: FrontendKind = FrontendKind {
    name: "kafka",
    variable: "MILONGA_KAFKA",
    machine_help: "Serves the Kafka protocol at this address (TCP)",
    option: ("kafka-option", "partitions=8"),
    listener: Some((
        "kafka-listener",
        "outside=0.0.0.0:29092,advertise=localhost:29092,plaintext",
    )),
    in_dev: ("the Kafka protocol", "127.0.0.1:9092"),
    command: KafkaOptions::command,
    read: |flags| Ok(Box::new(KafkaOptions::from_arg_matches(flags)?)),
};

/// Serves the Kafka protocol, for producers, consumers and tools.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga kafka                                 # then: kcat -b 127.0.0.1:9092 -L
  milonga kafka --listen 0.0.0.0:9092 --advertise db-1:9092
  milonga kafka --listener containers=0.0.0.0:19092,advertise=broker:19092,plaintext")]
struct KafkaOptions {
    /// Listen address. Remote clients need TLS, and a certificate or a login.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9092")]
    listen: SocketAddr,
    /// Address advertised to clients [default: ADDR].
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    #[command(flatten)]
    named: NamedListeners,
    /// Namespace: front ends with the same name serve the same topics.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_NAMESPACE, value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Partitions of a topic whose creator names no number. It then holds for all front ends
    /// [default: see `milonga cluster settings`; at first 1].
    #[arg(long, value_name = "N", value_parser = value_of(StoreSetting::Partitions))]
    partitions: Option<(StoreSetting, u64)>,
    /// Creates a missing topic when a client asks for it. It then holds for all front ends
    /// [default: see `milonga cluster settings`; at first true].
    #[arg(long, value_name = "BOOL", value_parser = value_of(StoreSetting::AutoCreateTopics))]
    auto_create_topics: Option<(StoreSetting, u64)>,
    /// Memory for the caches of all partitions together.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_size)]
    cache_size: u64,
    /// Maximum bytes written per second and client; further requests are throttled.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    client_bytes_per_second: Option<u64>,
    /// Address for `/metrics`, `/livez` and `/readyz`.
    #[arg(long, value_name = "ADDR")]
    admin: Option<SocketAddr>,
    #[command(flatten)]
    port: PortOptions,
    #[command(flatten)]
    sasl: SaslFlags,
}

impl FrontendRole for KafkaOptions {
    fn name(&self) -> &'static str {
        KIND.name
    }

    fn port(&self) -> (SocketAddr, PortOptions) {
        (self.listen, self.port.clone())
    }

    fn advertise_by_default(&mut self, address: String) -> String {
        self.advertise.get_or_insert(address).clone()
    }

    fn listeners(&self) -> Vec<ListenerPlan> {
        let main = ListenerPlan::main(self.listen, self.advertise.clone(), self.port.clone());
        self.named.beside(main)
    }

    fn advertise_host(&mut self, host: &str) {
        self.named.advertise_by_default(host);
    }

    fn describe(&self) -> FrontendDescription {
        let plans = self.listeners().into_iter();
        FrontendDescription {
            protocol: KIND.name.to_owned(),
            serves: Some(self.name.clone()),
            listeners: plans
                .map(|it| self.describe_listener(&it, it.listen))
                .collect(),
        }
    }

    fn admin(&self) -> Option<SocketAddr> {
        self.admin
    }

    fn must_hand_over(&self) -> bool {
        true
    }

    fn check_flags(&self) -> Outcome {
        check_advertised(self.listen, self.advertise.as_deref(), "HOST:PORT")?;
        self.named.check()?;

        let advertised = self.listeners().into_iter().filter_map(|it| it.advertise);
        for address in advertised {
            address.parse::<BrokerAddress>().map_err(Failure::usage)?;
        }
        Ok(())
    }

    fn open<'a>(
        &'a self,
        log: &'a Log,
        listener: ClientListener,
    ) -> LocalBoxFuture<'a, Outcome<OpenFrontend>> {
        Box::pin(async move {
            let options = self.frontend_options(log, &listener).await?;
            let name = &self.name;
            let is_new = Objects::new(log).look_up(name).await?.is_none();
            let server = KafkaServer::open(log, listener, options).await?;

            let (checked, scraped) = (server.frontend().clone(), server.frontend().clone());
            let address = server.address();
            let mut opened = OpenFrontend::new(
                format!("Kafka's clients are served at {address}"),
                json!({ "address": address, "admin": null }),
                |stop| server.run(stop).map_err(Failure::failed),
            );
            let log = log.clone();
            opened.check = Arc::new(move || check_serving(&log, &checked).map_err(str::to_owned));
            opened.report_metrics = Arc::new(move || scraped.report_metrics());
            if is_new {
                opened
                    .notices
                    .push(format!("created the namespace `{name}`, without topics"));
            }
            Ok(opened)
        })
    }
}

impl KafkaOptions {
    fn describe_listener(&self, plan: &ListenerPlan, bound: SocketAddr) -> Listener {
        let mut listener = plan.describe(bound);
        listener.security.oauth = self.sasl.accepts_tokens();
        listener
    }

    async fn frontend_options(
        &self,
        log: &Log,
        listener: &ClientListener,
    ) -> Outcome<FrontendOptions> {
        let mut listeners = vec![];
        for (plan, bound) in self.listeners().iter().zip(listener.addresses()) {
            let described = self.describe_listener(plan, bound);
            listeners.push(Listener {
                name: described.name,
                address: described.address.parse().map_err(Failure::usage)?,
                security: described.security,
            });
        }

        Ok(FrontendOptions {
            name: self.name.clone(),
            listener: listeners.remove(0),
            named_listeners: listeners,
            settings: [self.partitions, self.auto_create_topics]
                .into_iter()
                .flatten()
                .collect(),
            cache_bytes: self.cache_size,
            response_bytes: listener.message_bytes(),
            logins: listener.login_options().clone(),
            sasl: self.sasl.clone().open(&log.host().clock).await,
            client_bytes_per_second: self.client_bytes_per_second,
        })
    }
}

fn check_serving(log: &Log, frontend: &Frontend) -> Result<(), &'static str> {
    if log.is_mirror() {
        return Err("the cluster is a mirror");
    }
    if frontend.is_offline() {
        return Err("the log is unreachable, or this front end was replaced or is stopping");
    }
    Ok(())
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Open(error) => error.into(),
            StartError::Unreachable { .. } => Self::conflict(error),
        }
    }
}
