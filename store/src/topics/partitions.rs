//! Partitions: their offsets, indexes, producers and compaction.

pub mod cache;
pub mod compaction;
pub mod copy_budget;
pub mod index;
pub mod leader_epoch;
pub mod lost_page;
pub mod page;
pub mod partition;
pub mod partition_handle;
pub mod producers;
pub mod snapshot_plan;
