//! The commands that run a front end. A build has those of its cargo features.

#[cfg(feature = "console")]
mod console;
#[cfg(feature = "etcd")]
mod etcd;
#[cfg(feature = "http")]
mod http;
#[cfg(feature = "kafka")]
mod kafka;

use super::context::{CommandContext, block_on_threads};
use crate::failure::Outcome;
use crate::serve::front_ends;

#[derive(Debug, clap::Subcommand)]
pub(super) enum FrontEndCommand {
    /// Serves the etcd API, for `etcdctl`, Patroni and client libraries.
    #[cfg(feature = "etcd")]
    Etcd(front_ends::etcd::EtcdOptions),
    /// Serves the Kafka protocol, for producers, consumers and tools.
    #[cfg(feature = "kafka")]
    Kafka(front_ends::kafka::KafkaOptions),
    /// Serves the log over HTTP, for scripts and for languages without a client.
    #[cfg(feature = "http")]
    Http(front_ends::http::HttpOptions),
    /// Shows the cluster and its data in a browser.
    #[cfg(feature = "console")]
    #[command(visible_alias = "dashboard")]
    Console(front_ends::console::ConsoleOptions),
}

impl FrontEndCommand {
    pub(super) fn run(self, context: &CommandContext) -> Outcome {
        match self {
            #[cfg(feature = "etcd")]
            Self::Etcd(options) => {
                block_on_threads(context, options.port.threads, etcd::run(context, options))
            }
            #[cfg(feature = "kafka")]
            Self::Kafka(options) => {
                block_on_threads(context, options.port.threads, kafka::run(context, options))
            }
            #[cfg(feature = "http")]
            Self::Http(options) => {
                block_on_threads(context, options.port.threads, http::run(context, options))
            }
            #[cfg(feature = "console")]
            Self::Console(options) => block_on_threads(
                context,
                options.port.threads,
                console::run(context, options),
            ),
        }
    }
}
