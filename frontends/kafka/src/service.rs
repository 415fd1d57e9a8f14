//! The running front end.

pub(crate) mod change_sources;
pub(crate) mod cleaner;
pub(crate) mod connection;
pub(crate) mod feeds;
pub(crate) mod frontend;
pub(crate) mod group_handle;
pub(crate) mod groups;
pub(crate) mod metrics;
pub(crate) mod outbox;
pub(crate) mod partition_handle;
pub(crate) mod requests;
pub(crate) mod topics;
pub(crate) mod transactions;
