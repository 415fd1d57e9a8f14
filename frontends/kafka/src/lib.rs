//! Kafka's protocol on a Milonga log: programs that talk to Kafka work unchanged.
//!
//! ```text
//! producers, consumers ──TCP──▶ front end ──records──▶ the log ──▶ every front end
//! ```
//! A [`Frontend`] has no state of its own. A partition is a stream, and all front ends replay it
//! alike; another object, the catalogue, holds topics, front ends and consumer groups. Any number
//! of front ends serve the same topics. A program writes to a [`Topic`] without one.
//!
//! # The code
//!
//! `protocol/` turns bytes into typed messages and back. `state/` has the replicated objects and
//! the decisions. Both are pure. `service/` has the connections, handlers and background work.
//! `ARCHITECTURE.md` lists the steps by which a request is added.

pub mod browse;
mod listener;
mod protocol;
mod service;
mod state;

pub use listener::{InvalidAddress, KafkaServer, NamespaceRemoved};
pub use protocol::batch::TopicRecord;
#[cfg(any(test, feature = "fuzzing"))]
pub use protocol::fuzzing;
pub use protocol::sasl::jwt::ExpectedClaims;
pub use service::change_sources::{ChangeStream, OpenSource};
pub use service::connection::ConnectionError;
pub use service::frontend::Frontend;
pub use service::membership::StartError;
pub use service::namespace_admin;
pub use service::options::{ChargeClient, FrontendOptions, SaslOptions};
pub use service::outbox::{SendError, Topic};
pub use service::token_issuer::{LoadKeySet, TokenIssuer};
pub use state::catalog::BrokerAddress;
