//! The front end for Kafka's clients, on a TCP listener.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use clap::builder::NonEmptyStringValueParser;
use futures_util::stream::{StreamExt, try_unfold};
use milonga_client::{ClusterConfig, Log};
use milonga_etcd::{EtcdChange, KeyChanges};
use milonga_frontend_server::registry::{FrontEndRow, keep_listed, largest_lags};
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Clock};
use milonga_kafka::{
    BrokerAddress, ChangeStream, ChargeClient, Frontend, FrontendOptions, TopicRecord,
};
use milonga_objects::Objects;
use milonga_sequencer::quota::{Quotas, UsageTable};
use milonga_wire::{Refusal, ServerName};
use tokio_util::sync::CancellationToken;

use crate::client_listener::{ClientListener, EncryptionOptions, serve_while_trusted};
use crate::etcd::KEYSPACE;
use crate::failure::{Failure, Outcome};

/// Default namespace of topics.
pub(crate) const TOPICS: &str = "kafka";

/// Options of `milonga kafka`, and of `milonga dev --kafka`.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga kafka                                 # then: kcat -b 127.0.0.1:9092 -L
  milonga kafka --listen 0.0.0.0:9092 --advertise db-1:9092")]
pub(crate) struct KafkaOptions {
    /// Listen address. Remote clients need TLS and a certificate of the cluster.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:9092")]
    pub(crate) listen: SocketAddr,
    /// Address advertised to clients [default: ADDR].
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) advertise: Option<String>,
    /// Namespace: front ends with the same name serve the same topics.
    #[arg(long, value_name = "NAME", default_value = TOPICS, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) name: String,
    /// Partitions of auto-created topics.
    #[arg(long, value_name = "N", default_value = "1", value_parser = clap::value_parser!(u16).range(1..=10_000))]
    partitions: u16,
    /// Maximum bytes written per second and client; further requests are throttled.
    #[arg(long, value_name = "BYTES", value_parser = clap::value_parser!(u64).range(1..))]
    client_bytes_per_second: Option<u64>,
    /// Address for `/metrics`, `/livez` and `/readyz`.
    #[arg(long, value_name = "ADDR")]
    pub(crate) admin: Option<SocketAddr>,
    #[command(flatten)]
    encryption: EncryptionOptions,
}

impl KafkaOptions {
    /// The defaults of `milonga kafka`.
    pub(crate) fn new(listen: SocketAddr) -> Self {
        Self::parse_from(["kafka", "--listen", &listen.to_string()])
    }
}

/// A front end whose listener is bound.
pub(crate) struct KafkaServer {
    pub(crate) frontend: Frontend,
    listener: ClientListener,
    pub(crate) address: String,
}

impl KafkaServer {
    pub(crate) async fn bind(
        log: &Log,
        config: &ClusterConfig,
        options: KafkaOptions,
    ) -> Outcome<Self> {
        let listener =
            ClientListener::bind(options.listen, options.encryption, log, config).await?;
        let address = options.advertise;
        let address = address.unwrap_or_else(|| listener.address.to_string());
        let options = FrontendOptions {
            name: options.name,
            address: parse(&address)?,
            partitions: options.partitions,
            sources: vec![("etcd", open_keys)],
            quota: options
                .client_bytes_per_second
                .map(|rate| charge(rate, log.host().clock.clone())),
        };
        Ok(Self {
            frontend: Frontend::open(log, options).await?,
            listener,
            address,
        })
    }

    /// Serves clients for as long as it is polled.
    pub(crate) async fn run(self) -> Outcome {
        let frontend = self.frontend.clone();
        let listed = keep_listed(frontend.objects().clone(), || FrontEndRow {
            protocol: "kafka".to_owned(),
            address: self.address.clone(),
            lag: largest_lags(frontend.group_lag()),
        });
        let ended = CancellationToken::new();
        let served = serve(self.listener, self.frontend, ended.clone());
        let outcome = tokio::select! {
            biased;
            () = frontend.removed() => Err(Failure::failed(
                "the topics or their transactions were removed, or lost by a forced trim; start the front end again",
            )),
            never = served => never,
            () = frontend.run_retention() => Ok(()),
            () = listed => Ok(()),
        };
        // The process may go on, and would acknowledge records of removed topics.
        ended.cancel();
        outcome
    }
}

/// The quota of sequencers, for the clients of a front end.
fn charge(bytes_per_second: u64, clock: Clock) -> ChargeClient {
    let began = clock.now();
    let table = Mutex::new(UsageTable::new(Quotas {
        bytes_per_second: Some(bytes_per_second),
        streams: None,
    }));
    Arc::new(move |client, bytes| {
        // The address of a client without a certificate may have colons.
        let name: ServerName = client.replace(':', "-").parse().ok()?;
        let now_us = clock.now().since(began).as_micros() as u64;
        match table.lock().charge(&name, bytes, &[], now_us) {
            Err(Refusal::OverQuota { wait_ms, .. }) => Some(Duration::from_millis(wait_ms.max(1))),
            Ok(()) | Err(_) => None,
        }
    })
}

/// Opens the changes of keys that etcd's clients write.
fn open_keys(
    objects: Objects,
    prefix: String,
    object: String,
    known: Option<u64>,
) -> BoxFuture<'static, Result<ChangeStream, String>> {
    Box::pin(async move {
        let from = known.unwrap_or_default().cast_signed();
        let changes = KeyChanges::open(&objects, KEYSPACE, object, prefix.into(), from).await;
        let changes = changes.map_err(|error| error.to_string())?;
        let records = try_unfold(changes, async |mut changes| {
            let found = changes.wait().await.map_err(|error| error.to_string())?;
            let records = found.into_iter().map(record).collect();
            Ok(Some((records, changes)))
        });
        Ok(records.boxed())
    })
}

/// Converts a change to a record.
fn record(change: EtcdChange) -> (u64, TopicRecord) {
    let revision = change.revision.cast_unsigned();
    let record = TopicRecord {
        key: Some(change.key),
        value: change.value,
        headers: vec![("revision".to_owned(), revision.to_string().into())],
        ..TopicRecord::default()
    };
    (revision, record)
}

/// Reads `HOST:PORT`. An IPv6 address has brackets.
fn parse(address: &str) -> Outcome<BrokerAddress> {
    let parts = address.rsplit_once(':');
    let parts = parts.and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts
        .filter(|(host, port)| !host.is_empty() && *port > 0)
        .ok_or_else(|| Failure::usage(format!("`{address}` is invalid; expected HOST:PORT")))?;
    let host = host.trim_matches(['[', ']']).to_owned();
    Ok(BrokerAddress { host, port })
}

/// Serves every connection in a task, until `ended` is cancelled.
async fn serve(mut listener: ClientListener, frontend: Frontend, ended: CancellationToken) -> ! {
    loop {
        let client = listener.accept().await;
        let frontend = match client.caller {
            Some(caller) => frontend.called_by(caller),
            None => frontend.clone(),
        };
        tokio::spawn(ended.clone().run_until_cancelled_owned(async move {
            let host = client.address.ip().to_string();
            let serving = frontend.serve(client.stream, &host);
            serve_while_trusted(client.distrusted, client.address, serving).await;
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_and_a_port() {
        for (address, expected) in [("db-1:9092", "db-1"), ("[::1]:9092", "::1")] {
            let BrokerAddress { host, port } = parse(address).unwrap();
            assert_eq!((host.as_str(), port), (expected, 9092));
        }
        for invalid in ["db-1", "db-1:", ":9092", "db-1:0", "db-1:99999"] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
    }
}
