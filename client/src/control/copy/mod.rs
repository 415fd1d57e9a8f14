//! Copies of records, between units and between clusters.
//!
//! Within a cluster, `heal.rs` copies closed segments to new units, and `repair.rs` replaces
//! damaged records. `reset.rs` empties a removed unit, once `sole_copies.rs` has shown that it
//! holds no last copy. Between clusters, `backup.rs` restores a log and `mirror.rs` follows one.

pub(crate) mod backup;
pub(crate) mod heal;
pub(crate) mod mirror;
pub(crate) mod repair;
pub(crate) mod reset;
pub(crate) mod sole_copies;

#[cfg(test)]
pub(crate) mod heal_tests;
#[cfg(test)]
pub(crate) mod mirror_tests;
#[cfg(test)]
pub(crate) mod reset_tests;
