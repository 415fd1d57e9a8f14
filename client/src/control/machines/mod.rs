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
//! - `placer.rs` is the caretaker's loop around them, and `survey.rs` asks the machines.
//! - `turns.rs` says which caretaker takes removed units back.
//! - `membership.rs` begins a cluster, and lets machines join and leave.
//! - `restart.rs` hands the work of a machine over, and tells when it is back.
//! - `moved.rs` notes new addresses, and `authors.rs` tells whether a record's writer has ended.

pub(super) mod assign;
pub(super) mod authors;
pub(super) mod membership;
pub(super) mod moved;
pub(super) mod placement;
pub(super) mod placer;
pub(super) mod restart;
pub(super) mod survey;
#[cfg(test)]
mod tests;
pub(super) mod turns;
