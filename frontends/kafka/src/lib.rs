//! Kafka's protocol on a Milonga log: programs that talk to Kafka work unchanged.
//!
//! ```text
//! producers, consumers ──TCP──▶ front end ──records──▶ the log ──▶ every front end
//! ```
//! A [`Frontend`] has no state of its own. A partition is a stream, and all front ends replay it
//! alike (`partition.rs`); another object holds topics, front ends and consumer groups
//! (`catalog.rs`). Any number of front ends serve the same topics.

mod api;
mod batch;
mod catalog;
mod changes;
mod codec;
mod compaction;
mod compression;
mod connection;
mod coordinator;
mod error;
mod feeds;
mod frontend;
mod group;
mod group_handle;
#[cfg(test)]
mod history_tests;
mod maintenance;
mod metrics;
mod open_partition;
mod partition;
mod producers;
mod retries;
mod settings;
mod topic;
mod topics;
mod transacting;
mod transactions;

pub use batch::TopicRecord;
pub use catalog::BrokerAddress;
pub use changes::{ChangeStream, OpenSource};
pub use connection::ConnectionError;
pub use frontend::{ChargeClient, Frontend, FrontendOptions, StartError};
pub use topic::{SendError, Topic};
