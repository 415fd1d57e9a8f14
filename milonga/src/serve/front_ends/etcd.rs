//! Assembles the front end for etcd's clients. Its port has the log's HTTP API and metrics, too.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::routing::get;
use clap::builder::NonEmptyStringValueParser;
use clap::{CommandFactory, FromArgMatches};
use futures_util::TryFutureExt;
use futures_util::future::LocalBoxFuture;
use milonga_client::{Log, SpaceClass};
use milonga_etcd::{EtcdServer, EtcdSnapshot, Frontend, FrontendInfo};
use milonga_frontend_server::listener::ClientListener;
use milonga_http::log_routes;
use milonga_objects::Objects;
use milonga_store::DEFAULT_KEYSPACE;
use milonga_store::settings::StoreSetting;
use milonga_wire::{FrontendDescription, Listener};
use serde_json::json;

use super::listeners::{ListenerPlan, NamedListeners};
use super::port::{PortOptions, check_advertised, parse_url};
use super::role::{FrontendKind, FrontendRole, OpenFrontend};
use super::store_settings::value_of;
use crate::failure::{Failure, Outcome};
use crate::output::notice;
use crate::serve::admin::MetricsRegistry;
use crate::serve::local_path::local_path;

pub(super) const KIND: FrontendKind = FrontendKind {
    name: "etcd",
    variable: "MILONGA_ETCD",
    machine_help: "Serves the etcd API, and the log over HTTP, at this address (TCP)",
    option: ("etcd-option", "quota=8GiB"),
    listener: Some((
        "etcd-listener",
        "outside=0.0.0.0:12379,advertise=localhost:12379,plaintext",
    )),
    in_dev: ("the etcd API", "127.0.0.1:2379"),
    command: EtcdOptions::command,
    read: |flags| Ok(Box::new(EtcdOptions::from_arg_matches(flags)?)),
};

/// Serves the etcd API, for `etcdctl`, Patroni and client libraries.
#[derive(Clone, Debug, clap::Parser)]
#[command(after_help = "Example:
  milonga etcd                                    # then: etcdctl put colour red
  milonga etcd --import etcd.db --keep-revisions  # migrates from etcd
  milonga etcd --listen 0.0.0.0:2379 --advertise https://db-1:2379")]
struct EtcdOptions {
    /// Listen address. Remote clients need TLS, and a certificate or a login.
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:2379")]
    listen: SocketAddr,
    /// URL advertised to clients [default: that of ADDR].
    #[arg(long, value_name = "URL", value_parser = parse_url)]
    advertise: Option<String>,
    #[command(flatten)]
    named: NamedListeners,
    /// Keyspace: front ends with the same name serve the same keys.
    #[arg(long, value_name = "NAME", default_value = DEFAULT_KEYSPACE, value_parser = NonEmptyStringValueParser::new())]
    keyspace: String,
    /// Maximum staleness of serializable reads, e.g. `500ms`; they fail if nothing newer is
    /// reachable. By default they never fail, as in etcd, and may be of any age during an outage.
    #[arg(long, value_name = "AGE", value_parser = humantime::parse_duration)]
    stale: Option<Duration>,
    /// Compacts revisions at this age, e.g. `1h`, like etcd's `--auto-compaction-retention`. By
    /// default only clients compact.
    #[arg(long, value_name = "AGE", value_parser = parse_history_age)]
    keep_history: Option<Duration>,
    /// Refuses puts while the keys and their history are larger, like etcd's
    /// `--quota-backend-bytes`. It then holds for all front ends [default: see `milonga cluster
    /// settings`; at first a fifth of the free disk space, and at least 2GiB].
    #[arg(long, value_name = "SIZE", value_parser = value_of(StoreSetting::QuotaBytes))]
    quota: Option<(StoreSetting, u64)>,
    /// Most operations in a branch of a transaction, for all front ends [default: at first 128].
    #[arg(long, value_name = "N", value_parser = value_of(StoreSetting::TxnOperationsMax))]
    max_txn_ops: Option<(StoreSetting, u64)>,
    /// Size of the largest request, up to 10MiB, for all front ends [default: at first 1536KiB].
    #[arg(long, value_name = "SIZE", value_parser = value_of(StoreSetting::RequestBytesMax))]
    max_request_bytes: Option<(StoreSetting, u64)>,
    /// Imports an `etcdctl` snapshot into a new keyspace, and ends. Its users and roles are added
    /// to those of the cluster.
    #[arg(long, value_name = "FILE", value_parser = local_path())]
    import: Option<PathBuf>,
    /// Leaves out the snapshot's users and roles. Only the cluster's own settings then protect its
    /// keys.
    #[arg(long, requires = "import")]
    without_users: bool,
    /// Keeps the snapshot's revision and history, for a move in which no write is lost. Otherwise
    /// the revision jumps, so that the watches of clients that have seen later ones fail.
    #[arg(long, requires = "import")]
    keep_revisions: bool,
    /// First raises a lower revision to this one, and compacts all below it, like etcd's
    /// `--bump-revision --mark-compacted`. After a loss of records, choose one above all
    /// that clients have seen: their watches then fail, instead of missing changes.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(i64).range(1..1 << 53))]
    min_revision: Option<i64>,
    /// Address for `/metrics`, `/livez` and `/readyz` without TLS, like etcd's
    /// `--listen-metrics-urls`.
    #[arg(long, value_name = "ADDR")]
    admin: Option<SocketAddr>,
    #[command(flatten)]
    port: PortOptions,
    /// True if it ends after its import.
    #[arg(skip)]
    is_job: bool,
}

fn parse_history_age(text: &str) -> Result<Duration, &'static str> {
    let age = humantime::parse_duration(text)
        .ok()
        .filter(|age| age.as_secs() >= 10);
    age.ok_or("expected a time of at least 10s, such as 5m or 1h")
}

impl FrontendRole for EtcdOptions {
    fn name(&self) -> &'static str {
        KIND.name
    }

    fn prepare_job(&mut self) -> bool {
        self.is_job = self.import.is_some();
        if self.is_job {
            // The machine's own front end may have the usual port.
            self.listen = SocketAddr::from(([127, 0, 0, 1], 0));
        }
        self.is_job
    }

    fn port(&self) -> (SocketAddr, PortOptions) {
        (self.listen, self.port.clone())
    }

    fn advertise_by_default(&mut self, address: String) -> String {
        let url = self.port.url(self.listen, &address);
        self.advertise.get_or_insert(url).clone()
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
            serves: Some(self.keyspace.clone()),
            listeners: plans.map(|it| describe_listener(&it, it.listen)).collect(),
        }
    }

    fn admin(&self) -> Option<SocketAddr> {
        self.admin
    }

    fn check_flags(&self) -> Outcome {
        check_advertised(self.listen, self.advertise.as_deref(), "https://HOST:PORT")?;
        self.named.check()?;

        for Listener { name, address, .. } in self.describe().listeners {
            parse_url(&address)
                .map_err(|why| Failure::usage(format!("the listener `{name}`: {why}")))?;
        }
        Ok(())
    }

    fn required_space(&self) -> SpaceClass {
        SpaceClass::Essential
    }

    fn open<'a>(
        &'a self,
        log: &'a Log,
        listener: ClientListener,
    ) -> LocalBoxFuture<'a, Outcome<OpenFrontend>> {
        Box::pin(async move {
            // First, so that an unusable file leaves no keyspace behind.
            let snapshot = self
                .import
                .as_deref()
                .map(|path| read_snapshot(path, self))
                .transpose()?;

            let keyspace = &self.keyspace;
            let is_new = Objects::new(log).look_up(keyspace).await?.is_none();
            let logins = listener.login_options().clone();
            let info = self.info(&listener);
            let server = EtcdServer::open(log, listener, keyspace, info).await?;

            let frontend = server.frontend().clone();
            let metrics = MetricsRegistry::install()?;
            let transactor = Some(frontend.transactor().clone());
            let others = log_routes(log, frontend.request_memory(), logins, transactor)
                .route("/metrics", get(|| async move { metrics.response() }));
            let url = server.url();
            let mut opened = OpenFrontend::new(
                format!("etcd's clients are served at {url}"),
                json!({ "url": url }),
                |stop| server.run(others, stop).map_err(Failure::failed),
            );
            if is_new {
                opened
                    .notices
                    .push(format!("created the keyspace `{keyspace}`"));
            }

            self.prepare_keys(&frontend, snapshot, &mut opened).await?;
            let scraped = frontend.transactor().clone();
            opened.report_metrics = Arc::new(move || scraped.report_traffic());
            opened.check = Arc::new(move || {
                if frontend.is_cut_off() {
                    return Err("the keyspace cannot be read from the log".to_owned());
                }
                Ok(())
            });
            Ok(opened)
        })
    }
}

impl EtcdOptions {
    fn info(&self, listener: &ClientListener) -> FrontendInfo {
        let plans = self.listeners().into_iter().zip(listener.addresses());
        let listeners: Vec<_> = plans
            .map(|(it, bound)| describe_listener(&it, bound))
            .collect();

        let (_, place) = listeners[0].address.split_once("://").unwrap_or_default();
        let settings = [self.quota, self.max_txn_ops, self.max_request_bytes];
        FrontendInfo {
            name: format!("milonga-{}", place.trim_end_matches('/')),
            listeners,
            stale_max: self.stale,
            history_max: self.keep_history,
            settings: settings.into_iter().flatten().collect(),
        }
    }

    /// Carries out `--import` and `--min-revision`, and reports them in `opened`.
    async fn prepare_keys(
        &self,
        frontend: &Frontend,
        snapshot: Option<EtcdSnapshot>,
        opened: &mut OpenFrontend,
    ) -> Outcome {
        if let Some(snapshot) = snapshot {
            let imported = frontend.import(snapshot).await.map_err(Failure::failed)?;
            let done = format!(
                "imported {} versions of keys, up to revision {}",
                imported.versions, imported.revision
            );
            if self.is_job {
                (opened.greeting, opened.printed) = (done, json!({}));
            } else {
                opened.notices.push(done);
            }
            opened.printed["imported"] = imported.revision.into();
        }

        if let Some(revision) = self.min_revision {
            let raised = frontend.raise_revision(revision).await;
            if raised.map_err(Failure::unavailable)? {
                opened
                    .notices
                    .push(format!("raised the revision to {revision}"));
            }
        }
        Ok(())
    }
}

/// A listener with its URL. A named one may advertise a host and a port alone.
fn describe_listener(plan: &ListenerPlan, bound: SocketAddr) -> Listener {
    let mut listener = plan.describe(bound);
    if !listener.address.contains("://") {
        listener.address = plan.port.url(plan.listen, &listener.address);
    }
    listener
}

fn read_snapshot(path: &Path, options: &EtcdOptions) -> Outcome<EtcdSnapshot> {
    let named = |why: String| Failure::failed(format!("{}: {why}", path.display()));
    let file = milonga_host::fs::map_closed_file(path).map_err(|why| named(why.to_string()))?;
    let mut snapshot = EtcdSnapshot::read(&file).map_err(|error| named(error.to_string()))?;
    if options.without_users {
        snapshot.remove_users();
    }
    if !options.keep_revisions {
        snapshot.skip_lost_revisions(milonga_host::Clock::real().wall_ms());
        notice(format_args!(
            "the import raises the revision and compacts the history, since --keep-revisions is not given"
        ));
    }
    for warning in snapshot.warnings() {
        notice(format_args!("warning: {warning}"));
    }
    Ok(snapshot)
}
