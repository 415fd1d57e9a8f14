//! Failure detection, and the reactions to a failure.
//!
//! A change begins with the periodic check of a caretaker (`watchdog.rs`), or with a failed call of
//! a client (`supervisor.rs`). `reconcile.rs` then restores appends. It has `survey.rs` ask every
//! server for its state. A server that does not answer is only a suspect: `decide_if_dead.rs`
//! judges it dead once the layout servers cannot reach it either. `substitutes.rs` finds the units
//! that a chain needs without it. Afterwards `maintenance.rs` restores full replication. `turns.rs`
//! says which caretaker does these.
//!
//! A server that lives, but works much worse than the others, is found by `outliers.rs`, and left
//! out by `ejection.rs`.
//!
//! `appendable.rs` and `readiness.rs` change nothing. They answer the health checks of front ends
//! and of servers.

pub(crate) mod appendable;
pub(crate) mod decide_if_dead;
pub(crate) mod describe;
pub(crate) mod ejection;
pub(crate) mod maintenance;
pub(crate) mod other_histories;
mod outliers;
pub(crate) mod probe;
pub(crate) mod readiness;
pub(crate) mod reconcile;
mod substitutes;
pub(crate) mod supervisor;
pub(crate) mod survey;
pub(crate) mod turns;
pub(crate) mod unit_history;
pub(crate) mod watchdog;

#[cfg(test)]
pub(crate) mod outage_tests;
#[cfg(test)]
pub(crate) mod reach_tests;
#[cfg(test)]
mod substitute_tests;
