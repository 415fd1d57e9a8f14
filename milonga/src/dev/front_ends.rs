//! The front ends of `milonga dev`, as tasks of its own process.

use std::future::pending;
use std::net::SocketAddr;
use std::path::Path;

use clap::Parser;
use milonga_client::ClusterConfig;
use milonga_host::Transport;
use tokio::task::JoinSet;

use crate::failure::{Failure, Outcome};
use crate::output::notice;
use crate::serve::admin::MetricsRegistry;
use crate::serve::descriptors::PortShare;
use crate::serve::front_ends;
use crate::serve::front_ends::role::FrontendRole;

#[derive(Debug, clap::Args)]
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

impl FrontendAddresses {
    fn roles(&self) -> Vec<Box<dyn FrontendRole>> {
        let asked: Vec<Option<_>> = vec![
            #[cfg(feature = "etcd")]
            self.etcd
                .map(with_defaults::<front_ends::etcd::EtcdOptions>),
            #[cfg(feature = "kafka")]
            self.kafka
                .map(with_defaults::<front_ends::kafka::KafkaOptions>),
            #[cfg(feature = "http")]
            self.http
                .map(with_defaults::<front_ends::http::HttpOptions>),
            #[cfg(feature = "console")]
            self.console
                .map(with_defaults::<front_ends::console::ConsoleOptions>),
        ];
        asked.into_iter().flatten().collect()
    }
}

fn with_defaults<R: FrontendRole + Parser + 'static>(listen: SocketAddr) -> Box<dyn FrontendRole> {
    Box::new(R::parse_from(["dev", "--listen", &listen.to_string()]))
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
        let roles = asked.roles();
        if roles.is_empty() {
            return Ok(());
        }

        // Before the client is made, so that its metrics are collected.
        MetricsRegistry::install()?;
        let config = ClusterConfig::load(cluster_file)?;
        let (log, transport) = config.connect_with_transport()?;
        self.transport = Some(transport);

        let share = PortShare::beside_servers(roles.len());
        for role in &roles {
            let opened = role.start(&log, &config, share).await?;
            notice(&opened.greeting);
            self.running
                .spawn(opened.run(log.clone(), Box::pin(pending())));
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
