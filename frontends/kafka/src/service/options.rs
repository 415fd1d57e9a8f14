//! The settings with which a front end is opened.

use std::sync::Arc;
use std::time::Duration;

use milonga_frontend_server::login::LoginOptions;
use milonga_store::settings::GivenFlags;
use milonga_store::topics::catalog::BrokerListener;

use crate::service::token_issuer::TokenIssuer;

/// Time after which a connection without requests ends, as in Kafka.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// Settings of a front end.
#[derive(Clone)]
pub struct FrontendOptions {
    /// Name of the topics: front ends with the same one serve the same topics.
    pub name: String,
    /// The listener `default`. Its advertised address identifies the front end.
    pub listener: BrokerListener,
    /// The other listeners.
    pub named_listeners: Vec<BrokerListener>,
    /// The settings of the namespace that its flags name. They then hold for all front ends.
    pub settings: GivenFlags,
    /// Memory for all caches together: new batches, pages of the index, and values of maps.
    pub cache_bytes: u64,
    /// Memory for all large responses, and as much for all large requests. Beyond that, responses
    /// are small, and requests wait.
    pub response_bytes: usize,
    /// Write quota of each client, by the name that it has proved, or else by its address.
    pub client_bytes_per_second: Option<u64>,
    /// The settings of the port that concern logins.
    pub logins: LoginOptions,
    /// The settings of SASL.
    pub sasl: SaslOptions,
}

/// Settings of logins by SASL. Passwords work without any.
#[derive(Clone, Default)]
pub struct SaslOptions {
    /// The issuer of bearer tokens. Without one, OAUTHBEARER is not offered.
    pub issuer: Option<Arc<TokenIssuer>>,
    /// Time after which a client must log in again.
    pub session_max: Option<Duration>,
}
