//! The state of topics, groups and transactions, and all decisions about it. Pure.
//!
//! `catalog.rs`, `partition.rs`, `share/partition.rs` and `transaction_table.rs` are replicated
//! objects, whose updates and snapshots are stored in the log. Both grow in one way. An update is
//! an enum that gains variants at its end. A snapshot begins with an enum whose variant names the
//! form of all that follows. A stored variant, and the structs within it, never change.

pub(crate) mod acls;
pub(crate) mod cache;
pub(crate) mod catalog;
pub(crate) mod classic_group;
pub(crate) mod compaction;
pub(crate) mod consumer_group;
pub(crate) mod copied_records;
pub(crate) mod copy_budget;
pub(crate) mod fetch_sessions;
pub(crate) mod group_settings;
pub(crate) mod group_state;
pub(crate) mod index;
pub(crate) mod lost_page;
pub(crate) mod page;
pub(crate) mod partition;
pub(crate) mod partitioner;
pub(crate) mod producers;
pub(crate) mod replicas;
pub(crate) mod retries;
mod setting_values;
pub(crate) mod settings;
pub(crate) mod share;
pub(crate) mod shown_settings;
pub(crate) mod snapshot_plan;
#[cfg(test)]
mod stored_tests;
pub(crate) mod time_marks;
pub(crate) mod topic_rules;
pub(crate) mod transaction_filter;
pub(crate) mod transaction_table;
pub(crate) mod user_traffic;
