//! Copies of records, between units and between clusters.
//!
//! Within a cluster, `heal.rs` copies closed segments to new units, and `repair.rs` replaces
//! damaged records. `returns.rs` takes removed units back from the `sources.rs` that answer:
//! `rewind.rs` lets one keep what `outlines.rs` finds in the log, once `rewind_proof.rs` has
//! released the rest, and `learner.rs` copies what it has missed. `reset.rs` empties it instead,
//! once `sole_copies.rs` has shown that it holds no last copy. `salvage.rs` takes its records
//! before their positions are given up.
//! Between clusters, `backup.rs` restores a log from `saved.rs`, and `mirror.rs` follows one.
//! `source.rs` reads a log for both. `moved_segments.rs` empties the units of a removed chain.

pub(crate) mod backup;
pub(crate) mod heal;
pub(crate) mod learner;
pub(crate) mod mirror;
pub(crate) mod moved_segments;
pub(crate) mod outlines;
pub(crate) mod repair;
pub(crate) mod reset;
pub(crate) mod returns;
pub(crate) mod rewind;
mod rewind_proof;
pub(crate) mod salvage;
pub(crate) mod saved;
pub(crate) mod sole_copies;
pub(crate) mod source;
pub(crate) mod sources;
pub(crate) mod step;

#[cfg(test)]
pub(crate) mod heal_tests;
#[cfg(test)]
pub(crate) mod mirror_tests;
#[cfg(test)]
mod refill_tests;
#[cfg(test)]
pub(crate) mod reset_tests;
#[cfg(test)]
mod rewind_tests;
#[cfg(test)]
mod salvage_tests;
#[cfg(test)]
mod tombstone_tests;
#[cfg(test)]
mod trimmed_mirror_tests;
