//! Assembles the front end for etcd's clients. Its port has the log's HTTP API and metrics, too.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use axum::routing::get;
use clap::Parser;
use clap::builder::NonEmptyStringValueParser;
use milonga_client::{ClusterConfig, Log};
use milonga_etcd::{EtcdServer, FrontendInfo, FrontendLimits};
use milonga_frontend_server::login::LoginOptions;
use milonga_http::log_routes;
use milonga_store::DEFAULT_KEYSPACE;

use super::port::{PortOptions, listen, parse_url};
use crate::failure::{Failure, Outcome};
use crate::serve::admin::MetricsRegistry;
use crate::serve::local_path::local_path;
use crate::serve::size::parse_size;

/// Options of `milonga etcd`, and of `milonga dev --etcd`.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga etcd                                    # then: etcdctl put colour red
  milonga etcd --import etcd.db --keep-revisions  # migrates from etcd
  milonga etcd --listen 0.0.0.0:2379 --advertise https://db-1:2379")]
pub(crate) struct EtcdOptions {
    /// Listen address. Remote clients need TLS, and a certificate or a login.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:2379")]
    pub(crate) listen: SocketAddr,
    /// URL advertised to clients [default: that of ADDR].
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    pub(crate) advertise: Option<String>,
    /// Keyspace: front ends with the same name serve the same keys.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_KEYSPACE, value_parser = NonEmptyStringValueParser::new())]
    pub(crate) keyspace: String,
    /// Maximum staleness of serializable reads, e.g. `500ms`; they fail if nothing newer is
    /// reachable. By default they never fail, as in etcd, and may be of any age during an outage.
    #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
    stale: Option<Duration>,
    /// Compacts revisions at this age, e.g. `1h`, like etcd's `--auto-compaction-retention`. By
    /// default only clients compact.
    #[arg(long, value_name = "AGE", value_parser = parse_history_age)]
    keep_history: Option<Duration>,
    /// Refuses puts while the keys and their history are larger, like etcd's
    /// `--quota-backend-bytes`. Memory can reach several times as much.
    #[arg(long, value_name = "SIZE", default_value = "2GiB", value_parser = parse_size)]
    quota: u64,
    /// Most operations in a branch of a transaction.
    #[arg(long, value_name = "N", default_value_t = 128, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    max_txn_ops: u16,
    /// First imports an `etcdctl` snapshot into a new keyspace. Its users and roles become those
    /// of the cluster.
    #[arg(long, value_name = "FILE", value_parser = local_path())]
    pub(crate) import: Option<PathBuf>,
    /// Leaves out the snapshot's users and roles. Only the cluster's own settings then protect its
    /// keys.
    #[arg(long, requires = "import")]
    pub(crate) without_users: bool,
    /// Keeps the snapshot's revision and history, for a move in which no write is lost. Otherwise
    /// the revision jumps, so that the watches of clients that have seen later ones fail.
    #[arg(long, requires = "import")]
    pub(crate) keep_revisions: bool,
    /// First raises a lower revision to this one, and compacts all below it, like etcd's
    /// `--bump-revision --mark-compacted`. After a loss of records, choose one above all
    /// that clients have seen: their watches then fail, instead of missing changes.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..1 << 53))]
    pub(crate) min_revision: Option<i64>,
    /// Address for `/metrics`, `/livez` and `/readyz` without TLS, like etcd's
    /// `--listen-metrics-urls`.
    #[arg(long, value_name = "ADDR")]
    pub(crate) admin: Option<SocketAddr>,
    #[command(flatten)]
    pub(crate) port: PortOptions,
}

fn parse_history_age(text: &str) -> Result<Duration, &'static str> {
    let age = humantime::parse_duration(text)
        .ok()
        .filter(|age| age.as_secs() >= 10);
    age.ok_or("expected a time of at least 10s, such as 5m or 1h")
}

impl EtcdOptions {
    /// The defaults of `milonga etcd`.
    pub(crate) fn new(listen: SocketAddr) -> Self {
        Self::parse_from(["etcd", "--listen", &listen.to_string()])
    }

    /// True if its clients need TLS.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.port.is_encrypted(self.listen)
    }
}

/// The front end, and the parts that run beside it.
pub(crate) struct EtcdAssembly {
    pub(crate) server: EtcdServer,
    log: Log,
    logins: LoginOptions,
    metrics: MetricsRegistry,
}

impl EtcdAssembly {
    /// `metrics` were installed before the client was made, so they have its own, too.
    pub(crate) async fn bind(
        metrics: MetricsRegistry,
        log: &Log,
        config: &ClusterConfig,
        options: EtcdOptions,
    ) -> Outcome<Self> {
        let listener = listen(options.listen, &options.port, log, config).await?;
        let url = options.advertise.unwrap_or_else(|| listener.url());
        let (_, place) = url.split_once("://").unwrap_or_default();
        let info = FrontendInfo {
            name: format!("milonga-{}", place.trim_end_matches('/')),
            client_urls: vec![url],
            stale_max: options.stale,
            history_max: options.keep_history,
            limits: FrontendLimits {
                quota_bytes: options.quota,
                operations_max: options.max_txn_ops.into(),
            },
        };
        Ok(Self {
            logins: listener.login_options().clone(),
            server: EtcdServer::open(log, listener, &options.keyspace, info).await?,
            log: log.clone(),
            metrics,
        })
    }

    /// Serves clients until `stop`, and then finishes the requests in flight.
    pub(crate) async fn run(self, stop: impl Future<Output = ()>) -> Outcome {
        let Self {
            server,
            log,
            logins,
            metrics,
        } = self;
        let others = log_routes(&log, server.frontend().request_memory(), logins)
            .route("/metrics", get(|| async move { metrics.response() }));
        server.run(others, stop).await.map_err(Failure::failed)
    }
}
