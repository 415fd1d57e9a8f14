//! The settings with which a front end is opened.

use std::sync::Arc;
use std::time::Duration;

use crate::service::change_sources::OpenSource;
use crate::state::catalog::BrokerAddress;

/// Time after which a connection without requests ends, as in Kafka.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Charges a client, by the name in its certificate or its address, for bytes that it has written.
/// If it has to wait, returns for how long, and charges nothing.
pub type ChargeClient = Arc<dyn Fn(&str, u64) -> Option<Duration> + Send + Sync>;

/// Settings of a front end.
#[derive(Clone)]
pub struct FrontendOptions {
    /// Name of the topics: front ends with the same one serve the same topics.
    pub name: String,
    /// The advertised address, which clients use after bootstrapping.
    pub address: BrokerAddress,
    /// Default number of partitions of a topic.
    pub partitions: u16,
    /// Memory for all caches together: new batches, pages of the index, and values of maps.
    pub cache_bytes: u64,
    /// Sources of changes for topics, by the names in their settings.
    pub sources: Vec<(&'static str, OpenSource)>,
    /// Write quota of each client.
    pub quota: Option<ChargeClient>,
}
