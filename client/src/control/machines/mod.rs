//! Clusters of machines, which place their servers by themselves (6.10).
//!
//! ```text
//! describe the machines ─▶ next step (pure) ─▶ open log units ─▶ one term ─▶ healing copies ─┐
//!           ▲                                                                                │
//!           └────────────────────────────────────────────────────────────────────────────────┘
//! ```
//! Each step is an ordinary edit of the layout, which `change/plan.rs` checks like an admin's.
//!
//! - `assign.rs` chooses the machines of each chain, and `placement.rs` the next step (both pure).
//! - `survey.rs` asks the machines, `presence.rs` remembers their answers, and `placer.rs` makes a
//!   step for the reconciler.
//! - `new_servers.rs` opens units, and `blank_units.rs` those that stopped chains need at once.
//! - `membership.rs` begins a cluster, and lets machines join and leave.
//! - `restart.rs` hands the work of a machine over, and tells when it is back.
//! - `moved.rs` notes new addresses, and `authors.rs` tells whether a record's writer has ended.

pub(super) mod assign;
pub(super) mod authors;
pub(super) mod blank_units;
pub(super) mod membership;
pub(super) mod moved;
mod new_servers;
pub(super) mod placement;
pub(super) mod placer;
pub(super) mod presence;
pub(super) mod restart;
pub(super) mod survey;
#[cfg(test)]
mod tests;
