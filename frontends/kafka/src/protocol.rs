//! Kafka's encodings: requests and responses. Pure.
//!
//! `request.rs` lists the requests that are served. `messages/` declares their fields, in the
//! notation of `schema.rs`, on the store's primitives. No code outside this folder knows the
//! order of fields, or the version of a request.
//!
//! The messages are declared here, and not taken from the crate `kafka-protocol` (0.18), because:
//!
//! - its decoder has no place for our limits on a request's memory (KAFKA-1);
//! - it lacks versions that Kafka 4 dropped and clients still send, such as sarama's default,
//!   `OffsetCommit` 1;
//! - it ends at Kafka 4.1, without `OffsetCommit` 10, `TxnOffsetCommit` 6 or `ShareFetch` 2.

#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
pub(crate) mod messages;
pub(crate) mod request;
pub(crate) mod sasl;
pub(crate) mod schema;
#[cfg(test)]
pub(crate) mod testing;
pub(crate) mod topic_id;
