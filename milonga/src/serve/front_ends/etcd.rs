//! The front end for etcd's clients, on a TCP listener.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::Uri;
use axum::http::{self, StatusCode, Version, header};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use clap::Parser;
use clap::builder::NonEmptyStringValueParser;
use futures_util::future::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use milonga_client::{ClusterConfig, Log};
use milonga_dashboard::is_this_machine;
use milonga_etcd::{EtcdRoutes, Frontend, FrontendInfo, FrontendLimits};
use milonga_frontend_server::registry::{FrontEndRow, keep_listed};
use milonga_host::Clock;
use milonga_objects::Objects;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;

use crate::authority_mask::with_masked_authority;
use crate::client_listener::{ClientListener, EncryptionOptions, serve_while_trusted};
use crate::client_thread::ClientThread;
use crate::failure::{Failure, Outcome};
use crate::local_path::local_path;
use crate::log_api::LogApi;
use crate::serve::admin::MetricsRegistry;
use crate::size::parse_size;

/// Requests and streams of one connection at a time. Each watch and each waiting lock may need a
/// stream.
const STREAMS_MAX: u32 = 1 << 16;
/// Bytes of a connection's requests that may wait. The HTTP/2 library ends a connection if small
/// messages that wait would fill half of it with 256 bytes each: clients renew all their leases at
/// once.
const WINDOW_BYTES: u32 = 64 << 20;
/// Time for the requests in flight during a graceful shutdown. Streams over JSON never end by
/// themselves.
const DRAIN: Duration = Duration::from_secs(1);
/// Default keyspace.
pub(crate) const KEYSPACE: &str = "etcd";

/// Options of `milonga etcd`, and of `milonga dev --etcd`.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga etcd                                  # then: etcdctl put colour red
  milonga etcd --import etcd-snapshot.db        # migrates from etcd
  milonga etcd --listen 0.0.0.0:2379 --advertise https://db-1:2379")]
pub(crate) struct EtcdOptions {
    /// Listen address. Remote clients need TLS and a certificate of the cluster.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:2379")]
    pub(crate) listen: SocketAddr,
    /// URL advertised to clients [default: that of ADDR].
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    pub(crate) advertise: Option<String>,
    /// Keyspace: front ends with the same name serve the same keys.
    #[arg(long, value_name = "NAME", default_value = KEYSPACE, value_parser = NonEmptyStringValueParser::new())]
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
    /// First imports an `etcdctl` snapshot into a new keyspace.
    #[arg(long, value_name = "FILE", value_parser = local_path())]
    pub(crate) import: Option<PathBuf>,
    /// First raises a lower revision to this one, and compacts all below it, like etcd's
    /// `--bump-revision --mark-compacted`. After a restore or another loss, choose one above all
    /// that clients have seen: their watches then fail, instead of missing changes.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..1 << 53))]
    pub(crate) min_revision: Option<i64>,
    /// Address for `/metrics`, `/livez` and `/readyz` without TLS, like etcd's
    /// `--listen-metrics-urls`.
    #[arg(long, value_name = "ADDR")]
    pub(crate) admin: Option<SocketAddr>,
    #[command(flatten)]
    encryption: EncryptionOptions,
}

/// Accepts a URL that clients can use: one bad entry in the member list fails those that try all
/// members.
fn parse_url(text: &str) -> Result<String, &'static str> {
    let url = text.parse::<Uri>().unwrap_or_default();
    let is_valid = matches!(url.scheme_str(), Some("http" | "https"))
        && !matches!(url.host(), None | Some("" | "0.0.0.0" | "[::]"));
    let expected =
        "expected a URL at which clients reach this front end, such as https://db-1:2379";
    is_valid.then(|| text.to_owned()).ok_or(expected)
}

fn parse_history_age(text: &str) -> Result<Duration, &'static str> {
    let age = humantime::parse_duration(text).ok();
    let age = age.filter(|age| age.as_secs() >= 10);
    age.ok_or("expected a time of at least 10s, such as 5m or 1h")
}

impl EtcdOptions {
    /// The defaults of `milonga etcd`.
    pub(crate) fn new(listen: SocketAddr) -> Self {
        Self::parse_from(["etcd", "--listen", &listen.to_string()])
    }
}

/// A front end whose listener is bound.
pub(crate) struct EtcdServer {
    log: Log,
    config: ClusterConfig,
    metrics: MetricsRegistry,
    pub(crate) frontend: Frontend,
    keyspace: String,
    listener: ClientListener,
    pub(crate) url: String,
}

impl EtcdServer {
    /// `metrics` were installed before the client was made, so they have its own, too.
    pub(crate) async fn bind(
        metrics: MetricsRegistry,
        log: &Log,
        config: &ClusterConfig,
        options: EtcdOptions,
    ) -> Outcome<Self> {
        let listener =
            ClientListener::bind(options.listen, options.encryption, log, config).await?;
        let address = listener.address;
        let scheme = if listener.is_encrypted() {
            "https"
        } else {
            "http"
        };
        let url = options.advertise;
        let url = url.unwrap_or_else(|| format!("{scheme}://{address}"));
        let (_, place) = url.split_once("://").unwrap_or_default();
        let info = FrontendInfo {
            name: format!("milonga-{}", place.trim_end_matches('/')),
            client_urls: vec![url.clone()],
            stale_max: options.stale,
            history_max: options.keep_history,
            limits: FrontendLimits {
                quota_bytes: options.quota,
                operations_max: options.max_txn_ops.into(),
            },
        };
        let frontend = Frontend::open(log, &options.keyspace, info).await?;
        Ok(Self {
            log: log.clone(),
            config: config.clone(),
            metrics,
            frontend,
            keyspace: options.keyspace,
            listener,
            url,
        })
    }

    /// Serves clients until `stop`, and then finishes the requests in flight.
    pub(crate) async fn run(self, stop: impl Future<Output = ()>) -> Outcome {
        let (config, keyspace) = (self.config, self.keyspace.clone());
        let mut retention = ClientThread::start("retention", move || {
            let (log, transport) = config.connect_with_transport()?;
            Ok((transport, Frontend::retention(&log, &keyspace).run()))
        })?;
        let row = FrontEndRow {
            protocol: "etcd".to_owned(),
            address: self.url,
            lag: BTreeMap::new(),
        };
        let listed = keep_listed(Objects::new(&self.log), || row.clone());
        let metrics = self.metrics.clone();
        let upkeep = metrics.clone().upkeep(self.log.host().clock.clone());
        let metrics = get(|| async move { metrics.response() });
        let log_api = LogApi::new(&self.log, self.frontend.request_memory());
        let others = log_api.routes().route("/metrics", metrics);
        let routes = self.frontend.routes(others);
        let stop = async {
            stop.await;
            self.frontend.end_waiting_calls();
        };
        let served = serve(self.listener, routes, stop, &self.log.host().clock);
        tokio::select! {
            biased;
            () = retention.ended() => Err(Failure::failed("the retention thread has ended")),
            () = self.frontend.removed() => Err(Failure::failed(format!(
                "the keyspace `{}` was removed, or lost by a forced trim; the next start serves a new one",
                self.keyspace
            ))),
            () = listed => Ok(()),
            () = upkeep => Ok(()),
            () = served => Ok(()),
        }
    }
}

/// Objects that can write snapshots of etcd's keyspaces, too. Those of Kafka's partitions would
/// free nothing: only their front end moves or deletes old batches.
pub(crate) fn with_keyspaces(log: &Log) -> Objects {
    let objects = Objects::new(log);
    Frontend::register(&objects);
    objects
}

/// Serves every connection. `axum::serve` would allow 200 streams on each.
///
/// Connections are not spawned. Hundreds of requests that are answered together would run before a
/// task that writes the answers, and the client would wait for all of them. The runtime polls its
/// main future after a few dozen tasks.
async fn serve(
    mut listener: ClientListener,
    mut routes: EtcdRoutes,
    stop: impl Future<Output = ()>,
    clock: &Clock,
) {
    if !listener.is_encrypted() && listener.address.ip().is_loopback() {
        routes.others = routes.others.layer(from_fn(refuse_other_names));
    }
    let mut server = Builder::new(TokioExecutor::new());
    // gRPC clients need no date header, which costs 5 % of the time.
    let mut http2 = server.http2();
    http2
        .max_concurrent_streams(STREAMS_MAX)
        // By default, 21 requests that time out together end the connection, and all its writes.
        .max_pending_accept_reset_streams(STREAMS_MAX as usize)
        .initial_connection_window_size(WINDOW_BYTES)
        .auto_date_header(false);
    let (mut stop, draining) = (pin!(stop), CancellationToken::new());
    let mut connections = FuturesUnordered::new();
    loop {
        let client = tokio::select! {
            biased;
            // First, or new clients could starve existing connections.
            Some(()) = connections.next() => continue,
            () = &mut stop => break,
            client = listener.accept() => client,
        };
        let caller = client.caller;
        let routes = routes
            .clone()
            .map_request(move |request: http::Request<_>| {
                let mut request = request.map(Body::new);
                if let Some(caller) = &caller {
                    request.extensions_mut().insert(caller.clone());
                }
                request
            });
        let (server, draining) = (server.clone(), draining.child_token());
        connections.push(confined(async move {
            let service = TowerToHyperService::new(routes);
            let stream = TokioIo::new(with_masked_authority(client.stream));
            let serving = async {
                let mut connection = pin!(server.serve_connection(stream, service));
                if let Some(ended) = draining.run_until_cancelled(&mut connection).await {
                    return ended;
                }
                connection.as_mut().graceful_shutdown();
                connection.await
            };
            serve_while_trusted(client.distrusted, client.address, serving).await;
        }));
    }
    drop(listener);
    draining.cancel();
    let _ = clock.within(DRAIN, connections.count()).await;
}

/// Confines a panic, which has been reported, to one connection.
async fn confined(serving: impl Future<Output = ()>) {
    let _ = AssertUnwindSafe(serving).catch_unwind().await;
}

/// Refuses other names for this machine: a website could let its own resolve to it, and read
/// through the user's browser. Browsers use plain HTTP/1.1; etcd clients send odd names with
/// HTTP/2.
async fn refuse_other_names(request: Request, next: Next) -> Response {
    let host = request.headers().get(header::HOST);
    let host = host.and_then(|host| host.to_str().ok());
    if request.version() == Version::HTTP_2 || host.is_none_or(is_this_machine) {
        return next.run(request).await;
    }
    let why = "expected `localhost` or an address as the host; let a proxy send that, or listen with --tls";
    (StatusCode::FORBIDDEN, Json(json!({"error": why}))).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All connections are served by one future, which the panic would end.
    #[test]
    fn a_panic_in_one_connection_ends_no_other() {
        let ended = confined(async { panic!("in a handler") }).now_or_never();
        assert!(ended.is_some());
    }
}
