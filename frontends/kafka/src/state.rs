//! The state of topics, groups and transactions. Pure.

pub(crate) mod catalog;
pub(crate) mod classic_group;
pub(crate) mod compaction;
pub(crate) mod partition;
pub(crate) mod producers;
pub(crate) mod retries;
pub(crate) mod settings;
pub(crate) mod transaction_table;
