//! The front ends of `milonga dev`, on threads of its own process.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use clap::Parser;
use milonga_client::ClusterConfig;
use milonga_host::{Clock, Tasks, join_all};
use milonga_node::SupervisedFrontend;

use crate::failure::Outcome;
use crate::serve::admin::MetricsRegistry;
use crate::serve::front_ends;
use crate::serve::front_ends::role::FrontendRole;
use crate::serve::front_ends::thread::{FrontendOwner, FrontendThread};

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
    fn roles(&self) -> Vec<Arc<dyn FrontendRole>> {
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

fn with_defaults<R: FrontendRole + Parser + 'static>(listen: SocketAddr) -> Arc<dyn FrontendRole> {
    Arc::new(R::parse_from(["dev", "--listen", &listen.to_string()]))
}

/// The front ends that run, if there are any.
#[derive(Default)]
pub(super) struct DevFrontends {
    running: Vec<SupervisedFrontend>,
    tasks: Tasks,
}

impl DevFrontends {
    /// Starts them one after the other, until one fails.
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
        for thread in FrontendThread::for_all(roles, &config, FrontendOwner::Dev) {
            let front_end = SupervisedFrontend::start(thread, &Clock::real(), &self.tasks);
            front_end.until_started().await?;
            self.running.push(front_end);
        }
        Ok(())
    }

    /// Closes their connections, for which draining servers would wait.
    pub(super) async fn stop(self) {
        join_all(self.running.iter().map(SupervisedFrontend::stop)).await;
    }
}
