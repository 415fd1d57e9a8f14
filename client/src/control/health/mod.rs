//! Failure detection, and the reactions to a failure.
//!
//! A change begins with the periodic check of a caretaker (`watchdog.rs`, `slow_units.rs`), or with
//! a failed call of a client (`supervisor.rs`). `survey.rs` then asks every server for its state. A
//! server that does not answer is only a suspect: `decide_if_dead.rs` judges it dead once the
//! layout servers cannot reach it either. Afterwards `maintenance.rs` brings the cluster back to
//! full replication.
//!
//! `appendable.rs` and `readiness.rs` change nothing. They answer the health checks of front ends
//! and of servers.

pub(crate) mod appendable;
pub(crate) mod decide_if_dead;
pub(crate) mod describe;
pub(crate) mod maintenance;
pub(crate) mod other_histories;
pub(crate) mod probe;
pub(crate) mod readiness;
pub(crate) mod slow_units;
pub(crate) mod supervisor;
pub(crate) mod survey;
pub(crate) mod unit_history;
pub(crate) mod watchdog;

#[cfg(test)]
pub(crate) mod outage_tests;
#[cfg(test)]
pub(crate) mod reach_tests;
