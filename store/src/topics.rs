//! Kafka's topics, groups and transactions, for front ends and tools.
//!
//! `catalog.rs`, `partition.rs`, `share/partition.rs` and `transaction_table.rs` are replicated
//! objects, whose updates and snapshots are stored in the log. Both grow in one way. An update is
//! an enum that gains variants at its end. A snapshot begins with an enum whose variant names the
//! form of all that follows. A stored variant, and the structs within it, never change.

pub mod batch;
pub mod browse;
pub mod cache;
pub mod catalog;
pub mod classic_group;
pub mod cleanup_rules;
pub mod codec;
pub mod compaction;
pub mod compression;
pub mod consumer_group;
pub mod consumer_protocol;
pub mod copy_budget;
pub mod error;
pub mod group_settings;
pub mod group_state;
pub mod index;
pub mod key_writes;
pub mod leader_epoch;
pub mod lost_page;
pub mod names;
pub mod namespace_admin;
pub mod new_names;
pub mod open;
pub mod outbox;
pub mod page;
pub mod partition;
pub mod partition_handle;
pub mod partitioner;
pub mod producers;
pub mod replicas;
pub mod setting_changes;
pub mod setting_codes;
pub mod setting_values;
pub mod settings;
pub mod share;
pub mod shown_settings;
pub mod snapshot_plan;
#[cfg(test)]
pub(crate) mod stored_tests;
pub mod tiering;
pub mod time_marks;
mod topic_entry;
pub mod traffic;
pub mod transaction_table;

/// The namespace of front ends that are given no other.
pub const DEFAULT_NAMESPACE: &str = "kafka";
