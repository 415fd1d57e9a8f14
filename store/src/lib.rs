//! The keys and topics of a Milonga cluster, without a front end.

pub mod feeds;
pub mod keys;
pub mod topics;

pub use topics::batch::TopicRecord;
pub use topics::outbox::{SendError, Topic};
