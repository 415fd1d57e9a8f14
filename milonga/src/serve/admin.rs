//! The admin endpoint of a server: metrics, liveness and readiness.
//!
//! Plain HTTP and read-only, on the loopback address by default. It carries no protocol requests.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::Router;
use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;
use axum::routing::get;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use milonga_client::SpaceClass;
use milonga_host::sync::Mutex;
use milonga_host::{BoxFuture, Clock, Tasks};
use milonga_node::READY_TIMEOUT;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::bounded::{self, LIFETIME};
use super::{process, threads};
use crate::failure::{Failure, Outcome};

/// Histogram buckets of metrics in `_seconds`: from a hand-over between threads to a lost server.
const SECONDS: [f64; 18] = [
    0.000_01, 0.000_025, 0.000_05, 0.000_1, 0.000_25, 0.000_5, 0.001, 0.002_5, 0.005, 0.01, 0.025,
    0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0,
];

/// Interval of folding samples into buckets, which bounds their memory.
const UPKEEP: Duration = Duration::from_secs(5);

/// The query by which `/readyz` passes while only bulk records are refused. A restart, or a cure
/// for the full disk, must not wait for room.
pub(crate) const EXCLUDE_BULK: &str = "exclude=bulk";

const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Beginning of the CPU time's type line.
const CPU: &str = "# TYPE process_cpu_seconds_total";

/// A check that returns the reason for not being ready. Each request for `/readyz` runs it, with
/// the first class of records whose refusal counts.
pub(crate) type ReadinessCheck =
    Arc<dyn Fn(SpaceClass) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// A check of the state of this process alone. It must not block.
pub(crate) fn local_check(
    check: impl Fn() -> Result<(), String> + Send + Sync + 'static,
) -> ReadinessCheck {
    Arc::new(move |_| Box::pin(std::future::ready(check())))
}

/// Sets the metrics whose labels come and go, for one scrape. It may block briefly.
pub(crate) type MetricsReport = dyn Fn() + Send + Sync;

/// The reports of the front ends that run in this process.
static REPORTS: Mutex<Vec<Weak<MetricsReport>>> = Mutex::new(vec![]);

/// Adds `report` to the scrapes of this process's admin endpoints, until it is dropped.
pub(crate) fn add_report(report: &Arc<MetricsReport>) {
    let mut reports = REPORTS.lock();
    reports.retain(|it| it.strong_count() > 0);
    reports.push(Arc::downgrade(report));
}

/// Runs all reports. A recorder forgets no series, so each scrape has a new one.
fn render_reports() -> String {
    let reports: Vec<_> = REPORTS.lock().iter().filter_map(Weak::upgrade).collect();
    let recorder = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&recorder, || reports.iter().for_each(|report| report()));
    recorder.handle().render()
}

/// The metrics of this process. Clones share them.
#[derive(Clone)]
pub(crate) struct MetricsRegistry {
    handle: PrometheusHandle,
}

impl MetricsRegistry {
    /// Installs the metrics recorder. Call it before a server starts: metrics created earlier are
    /// not collected. Repeated calls return the same recorder.
    pub(crate) fn install() -> Outcome<Self> {
        static INSTALLED: Mutex<Option<MetricsRegistry>> = Mutex::new(None);
        let mut installed = INSTALLED.lock();
        if let Some(metrics) = &*installed {
            return Ok(metrics.clone());
        }
        let collected = |why: metrics_exporter_prometheus::BuildError| {
            Failure::failed(format!(
                "the metrics of this process are collected elsewhere: {why}"
            ))
        };
        let handle = PrometheusBuilder::new()
            .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS)
            .map_err(collected)?
            .install_recorder()
            .map_err(collected)?;
        spawn_upkeep(handle.clone())?;
        metrics::describe_gauge!("milonga_build_info", "1, with the version of the program.");
        metrics::gauge!("milonga_build_info", "version" => env!("CARGO_PKG_VERSION")).set(1.0);
        process::describe();
        let metrics = Self { handle };
        *installed = Some(metrics.clone());
        Ok(metrics)
    }

    /// The metrics that last, in the Prometheus format, with those of the process (`process_…`).
    fn render(&self) -> String {
        process::collect();
        let text = self.handle.render();
        // The recorder's counters are integers, so this one is a gauge there.
        text.replacen(&format!("{CPU} gauge"), &format!("{CPU} counter"), 1)
    }

    /// The response at a port for clients. It lacks the reports, which name topics and groups.
    pub(crate) fn response(&self) -> impl IntoResponse + use<> {
        ([(header::CONTENT_TYPE, METRICS_TYPE)], self.render())
    }

    /// The response of an admin endpoint. Reports walk all groups, so they must not run on the
    /// thread of the servers.
    async fn response_with_reports(self) -> Result<impl IntoResponse, StatusCode> {
        static TURN: Semaphore = Semaphore::const_new(1);
        let turn = TURN.acquire().await;

        let rendered = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            self.render() + &render_reports()
        });
        let text = rendered.await.or(Err(StatusCode::INTERNAL_SERVER_ERROR))?;
        Ok(([(header::CONTENT_TYPE, METRICS_TYPE)], text))
    }
}

/// Folds samples into buckets until the process ends. The recorder keeps every sample until then,
/// also in a process that serves no metrics.
fn spawn_upkeep(handle: PrometheusHandle) -> Outcome {
    let upkeep = move || loop {
        std::thread::park_timeout(UPKEEP);
        handle.run_upkeep();
    };
    threads::spawn("metrics", upkeep).map(drop)
}

/// Serves `/metrics`, `/livez` and `/readyz` on `address` until `tasks` end, and returns the bound
/// address.
pub(crate) async fn serve(
    address: SocketAddr,
    metrics: MetricsRegistry,
    ready: ReadinessCheck,
    clock: Clock,
    tasks: &Tasks,
) -> Outcome<SocketAddr> {
    let listen = |why: io::Error| match why.kind() {
        io::ErrorKind::AddrInUse => Failure::failed(format!(
            "the admin address {address} is in use; stop the process that listens there, or choose another `admin`"
        )),
        _ => Failure::failed(format!(
            "cannot listen on the admin address {address}: {why}"
        )),
    };
    let listener = TcpListener::bind(address).await.map_err(listen)?;
    let bound = listener.local_addr().map_err(listen)?;
    let routes = routes(metrics, ready, clock.clone());
    tasks.spawn(bounded::serve(listener, routes, clock, LIFETIME));
    Ok(bound)
}

fn routes(metrics: MetricsRegistry, ready: ReadinessCheck, clock: Clock) -> Router {
    let render = move || metrics.response_with_reports();
    let readyz = move |uri: Uri| async move {
        let space = match uri.query() {
            Some(EXCLUDE_BULK) => SpaceClass::Essential,
            Some(_) | None => SpaceClass::Bulk,
        };
        let checked = clock.within(READY_TIMEOUT, ready(space)).await;
        let late = "the cluster does not answer; see `milonga cluster status`";
        match checked.unwrap_or_else(|_| Err(late.to_owned())) {
            Ok(()) => (StatusCode::OK, "ready\n".to_owned()),
            Err(why) => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("not ready: {why}\n"),
            ),
        }
    };
    Router::new()
        .route("/metrics", get(render))
        .route("/livez", get(|| async { "alive\n" }))
        .route("/readyz", get(readyz))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const ANYWHERE: &str = "127.0.0.1:0";

    async fn ask(address: SocketAddr, path: &str) -> String {
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    }

    async fn start(
        address: SocketAddr,
        ready: &Arc<AtomicBool>,
        tasks: &Tasks,
    ) -> Outcome<SocketAddr> {
        let ready = Arc::clone(ready);
        let says = move || {
            let ready = ready.load(Ordering::Relaxed);
            ready.then_some(()).ok_or("no layout yet".to_owned())
        };
        serve(
            address,
            MetricsRegistry::install().unwrap(),
            local_check(says),
            Clock::real(),
            tasks,
        )
        .await
    }

    #[tokio::test]
    async fn it_serves_metrics_in_seconds_buckets_and_says_why_it_is_not_ready() {
        let tasks = Tasks::new();
        let ready = Arc::default();
        let address = start(ANYWHERE.parse().unwrap(), &ready, &tasks)
            .await
            .unwrap();
        metrics::histogram!("milonga_trial_duration_seconds").record(0.002);
        metrics::counter!("milonga_trials_total").increment(1);

        let metrics = ask(address, "/metrics").await;
        assert!(metrics.starts_with("HTTP/1.1 200"), "{metrics}");
        assert!(metrics.contains("milonga_trials_total 1"), "{metrics}");
        let bucket = "milonga_trial_duration_seconds_bucket{le=\"0.0025\"} 1";
        assert!(metrics.contains(bucket), "{metrics}");
        let cpu = "# TYPE process_cpu_seconds_total counter";
        assert!(metrics.contains(cpu), "{metrics}");
        assert!(ask(address, "/livez").await.starts_with("HTTP/1.1 200"));
        let answer = ask(address, "/readyz").await;
        assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
        assert!(answer.contains("no layout yet"), "{answer}");

        ready.store(true, Ordering::Relaxed);
        assert!(ask(address, "/readyz").await.starts_with("HTTP/1.1 200"));
    }

    /// Regression: each consumer group that ever existed stayed in all scrapes.
    #[test]
    fn a_series_is_shown_only_while_it_is_reported() {
        let is_first = AtomicBool::new(true);
        let report: Arc<MetricsReport> = Arc::new(move || {
            let group = is_first.swap(false, Ordering::Relaxed).to_string();
            metrics::gauge!("milonga_trial_lag", "first" => group).set(1.0);
        });
        add_report(&report);

        let scrapes = [render_reports(), render_reports()];
        drop(report);

        assert!(scrapes[1].contains("milonga_trial_lag{first=\"false\"} 1"));
        assert!(!scrapes[1].contains("milonga_trial_lag{first=\"true\"}"));
        assert!(!render_reports().contains("milonga_trial_lag"));
    }

    #[tokio::test]
    async fn an_occupied_address_is_named() {
        let tasks = Tasks::new();
        let ready = Arc::default();
        let taken = start(ANYWHERE.parse().unwrap(), &ready, &tasks)
            .await
            .unwrap();

        let second = start(taken, &ready, &tasks).await.unwrap_err();

        let text = format!("the admin address {taken} is in use");
        assert!(second.to_string().starts_with(&text), "{second}");
    }
}
