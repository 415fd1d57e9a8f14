//! The front ends of `milonga dev`, as tasks of its own process.

use std::future::pending;
use std::net::SocketAddr;
use std::path::Path;

use futures_util::{FutureExt, TryFutureExt};
use milonga_client::ClusterConfig;
use milonga_host::Transport;
use tokio::task::JoinSet;

use crate::failure::{Failure, Outcome};
use crate::output::notice;
#[cfg(feature = "etcd")]
use crate::serve::admin::MetricsRegistry;
use crate::serve::front_ends;

#[derive(Debug, Default, PartialEq, clap::Args)]
pub(super) struct FrontendAddresses {
    /// Also serves the etcd API [at 127.0.0.1:2379].
    #[arg(long, value_name = "ADDR", num_args = 0..=1, default_missing_value = "127.0.0.1:2379")]
    #[cfg(feature = "etcd")]
    etcd: Option<SocketAddr>,
    /// Also serves the Kafka protocol [at 127.0.0.1:9092].
    #[arg(long, value_name = "ADDR", num_args = 0..=1, default_missing_value = "127.0.0.1:9092")]
    #[cfg(feature = "kafka")]
    kafka: Option<SocketAddr>,
    /// Also serves the log over HTTP [at 127.0.0.1:8080].
    #[arg(long, value_name = "ADDR", num_args = 0..=1, default_missing_value = "127.0.0.1:8080")]
    #[cfg(feature = "http")]
    http: Option<SocketAddr>,
    /// Also serves the console, for browsers [at 127.0.0.1:9750].
    #[arg(long, value_name = "ADDR", num_args = 0..=1, default_missing_value = "127.0.0.1:9750")]
    #[cfg(feature = "console")]
    console: Option<SocketAddr>,
}

/// The front ends that run, if there are any.
#[derive(Default)]
pub(super) struct FrontendTasks {
    running: JoinSet<Outcome>,
    transport: Option<Transport>,
}

impl FrontendTasks {
    pub(super) async fn start(
        &mut self,
        asked: &FrontendAddresses,
        cluster_file: &Path,
    ) -> Outcome {
        if *asked == FrontendAddresses::default() {
            return Ok(());
        }
        let config = ClusterConfig::load(cluster_file)?;
        #[cfg(feature = "etcd")]
        let metrics = MetricsRegistry::install()?;
        let (log, transport) = config.connect_with_transport()?;
        self.transport = Some(transport);
        #[cfg(feature = "etcd")]
        if let Some(address) = asked.etcd {
            let options = front_ends::etcd::EtcdOptions::new(address);
            let etcd =
                front_ends::etcd::EtcdAssembly::bind(metrics, &log, &config, options).await?;
            let url = etcd.server.url();
            notice(format_args!("etcd's clients are served at {url}"));
            self.running.spawn(etcd.run(pending()));
        }
        #[cfg(feature = "kafka")]
        if let Some(address) = asked.kafka {
            let options = front_ends::kafka::KafkaOptions::new(address);
            let server = options.bind(&log, &config).await?;
            let address = server.address();
            notice(format_args!("Kafka's clients are served at {address}"));
            self.running
                .spawn(server.run(pending()).map_err(Failure::failed));
        }
        #[cfg(feature = "http")]
        if let Some(address) = asked.http {
            let options = front_ends::http::HttpOptions::new(address);
            let server = options.bind(&log, &config).await?;
            notice(format_args!("the log is served at {}/v1/log", server.url()));
            self.running.spawn(server.run(pending()).map(Ok));
        }
        #[cfg(feature = "console")]
        if let Some(address) = asked.console {
            let options = front_ends::console::ConsoleOptions::new(address);
            let server = options.bind(&log, &config).await?;
            notice(format_args!("the console is at {}", server.url()));
            self.running.spawn(server.run(pending()).map(Ok));
        }
        Ok(())
    }

    /// Waits until a front end fails.
    pub(super) async fn ended(&mut self) -> Failure {
        match self.running.join_next().await {
            Some(Ok(Err(failure))) => failure,
            Some(Ok(Ok(())) | Err(_)) => Failure::failed("a front end has ended"),
            None => pending().await,
        }
    }

    /// Closes their connections, for which draining servers would wait.
    pub(super) async fn stop(mut self) {
        self.running.abort_all();
        if let Some(transport) = self.transport {
            transport.close().await;
        }
    }
}
