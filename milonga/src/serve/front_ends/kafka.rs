//! Assembles the front end for Kafka's clients.

use std::net::SocketAddr;
use std::sync::Arc;

use clap::Parser;
use clap::builder::NonEmptyStringValueParser;
use milonga_client::{ClusterConfig, Log};
use milonga_frontend_server::quota::ByteQuota;
use milonga_kafka::{ChargeClient, FrontendOptions, KafkaServer, StartError};
use milonga_store::DEFAULT_NAMESPACE;

use super::port::{PortOptions, listen};
use super::sasl::SaslFlags;
use crate::failure::{Failure, Outcome};
use crate::serve::size::parse_size;

/// Options of `milonga kafka`, and of `milonga dev --kafka`.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga kafka                                 # then: kcat -b 127.0.0.1:9092 -L
  milonga kafka --listen 0.0.0.0:9092 --advertise db-1:9092")]
pub(crate) struct KafkaOptions {
    /// Listen address. Remote clients need TLS, and a certificate or a login.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9092")]
    pub(crate) listen: SocketAddr,
    /// Address advertised to clients [default: ADDR].
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,
    /// Namespace: front ends with the same name serve the same topics.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_NAMESPACE, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) name: String,
    /// Partitions of auto-created topics.
    #[arg(long, value_name = "N", default_value = "1", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    partitions: u16,
    /// Memory for the caches of all partitions together.
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = parse_size)]
    cache_size: u64,
    /// Maximum bytes written per second and client; further requests are throttled.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    client_bytes_per_second: Option<u64>,
    /// Address for `/metrics`, `/livez` and `/readyz`.
    #[arg(long, value_name = "ADDR")]
    pub(crate) admin: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) port: PortOptions,
    #[command(flatten)]
    sasl: SaslFlags,
}

impl KafkaOptions {
    /// The defaults of `milonga kafka`.
    pub(crate) fn new(listen: SocketAddr) -> Self {
        Self::parse_from(["kafka", "--listen", &listen.to_string()])
    }

    /// Opens the port and the namespace.
    pub(crate) async fn bind(self, log: &Log, config: &ClusterConfig) -> Outcome<KafkaServer> {
        let listener = listen(self.listen, &self.port, log, config).await?;
        let address = self
            .advertise
            .unwrap_or_else(|| listener.address().to_string());
        let options = FrontendOptions {
            name: self.name,
            address: address.parse().map_err(Failure::usage)?,
            partitions: self.partitions,
            cache_bytes: self.cache_size,
            logins: listener.login_options().clone(),
            sasl: self.sasl.open(&log.host().clock).await,
            quota: self.client_bytes_per_second.map(|rate| -> ChargeClient {
                let quota = ByteQuota::new(rate, &log.host().clock);
                Arc::new(move |client, bytes| quota.charge(client, bytes))
            }),
        };
        Ok(KafkaServer::open(log, listener, options).await?)
    }
}

impl From<StartError> for Failure {
    fn from(error: StartError) -> Self {
        match error {
            StartError::Open(error) => error.into(),
            StartError::Unreachable { .. } => Self::conflict(error),
        }
    }
}
