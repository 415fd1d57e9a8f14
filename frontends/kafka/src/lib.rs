//! Kafka's protocol on a Milonga log: programs that talk to Kafka work unchanged.
//!
//! ```text
//! producers, consumers ──TCP──▶ front end ──records──▶ the log ──▶ every front end
//! ```
//! A [`Frontend`] has no state of its own. A partition is a stream, and all front ends replay it
//! alike; another object, the catalogue, holds topics, front ends and consumer groups. Any number
//! of front ends serve the same topics. A program writes to a [`milonga_store::Topic`]
//! without one.
//!
//! # The code
//!
//! `protocol/` turns bytes into typed messages and back. `state/` has sessions, locks and checks.
//! Both are pure. `service/` has the connections, handlers and background work. All that is stored
//! is in [`milonga_store::topics`].
//! `docs/design/changes.md` lists the steps by which a request is added.

mod listener;
mod protocol;
mod service;
mod state;

pub use listener::{KafkaServer, NamespaceRemoved};
pub use milonga_store::topics::catalog::{BrokerAddress, BrokerListener, InvalidAddress};
#[cfg(any(test, feature = "fuzzing"))]
pub use protocol::fuzzing;
pub use protocol::sasl::jwt::{ExpectedClaims, check_key_set};
pub use service::connection::ConnectionError;
pub use service::frontend::Frontend;
pub use service::membership::StartError;
pub use service::options::{FrontendOptions, SaslOptions};
pub use service::token_issuer::{LoadKeySet, TokenIssuer};
