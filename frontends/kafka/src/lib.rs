//! Kafka's protocol on a Milonga log: programs that talk to Kafka work unchanged.
//!
//! ```text
//! producers, consumers ──TCP──▶ front end ──records──▶ the log ──▶ every front end
//! ```
//! A [`Frontend`] has no state of its own. A partition is a stream, and all front ends replay it
//! alike (`partition.rs`); another object holds topics, front ends and consumer groups
//! (`catalog.rs`). Any number of front ends serve the same topics.

mod protocol;
mod service;
mod state;

pub use protocol::batch::TopicRecord;
pub use service::change_sources::{ChangeStream, OpenSource};
pub use service::connection::ConnectionError;
pub use service::frontend::{ChargeClient, Frontend, FrontendOptions, StartError};
pub use service::outbox::{SendError, Topic};
pub use state::catalog::BrokerAddress;
