//! Kafka's topics, groups and transactions, for front ends and tools.
//!
//! `catalog.rs`, `partition.rs`, `share/partition.rs` and `transaction_table.rs` are replicated
//! objects, whose updates and snapshots are stored in the log. Both grow in one way. An update is
//! an enum that gains variants at its end. A snapshot begins with an enum whose variant names the
//! form of all that follows. A stored variant, and the structs within it, never change.

pub mod browse;
pub mod catalog;
pub mod config;
pub mod error;
pub mod groups;
pub mod key_writes;
pub mod names;
pub mod namespace_admin;
pub mod new_names;
pub mod open;
pub mod outbox;
pub mod partitions;
pub mod records;
pub mod replicas;
#[cfg(test)]
pub(crate) mod stored_tests;
pub mod time_marks;
mod topic_entry;
pub mod traffic;
pub mod transaction_table;

/// The namespace of front ends that are given no other.
pub const DEFAULT_NAMESPACE: &str = "kafka";
