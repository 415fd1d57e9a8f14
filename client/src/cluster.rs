//! Access to the servers of a cluster: calls, the newest layout, retries, options and metrics.

pub(crate) mod calls;
pub(crate) mod config;
pub(crate) mod history;
pub(crate) mod layouts;
pub(crate) mod metrics;
pub(crate) mod options;
pub(crate) mod phases;
pub(crate) mod read_size;
pub(crate) mod retry;
