//! The fields of all requests and responses, by subject. Pure.
//!
//! A message has the fields of the versions that are served, mostly under Kafka's names. The
//! handlers are in `service/requests/`.
//!
//! Source: Kafka's documentation, "The Messages".

pub(crate) mod cluster;
pub(crate) mod consumer_groups;
pub(crate) mod groups;
pub(crate) mod offsets;
pub(crate) mod placement;
pub(crate) mod producers;
pub(crate) mod quorum;
pub(crate) mod records;
pub(crate) mod security;
pub(crate) mod settings;
pub(crate) mod share_groups;
pub(crate) mod topics;
pub(crate) mod transactions;

/// Kafka's value for authorized operations that are not reported.
const OPERATIONS_OMITTED: i32 = i32::MIN;
