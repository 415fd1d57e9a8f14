//! Failure detection. `reconcile/` acts on its results.
//!
//! `survey.rs` asks every server for its state. A server that does not answer is only a suspect:
//! `decide_if_dead.rs` judges it dead once the layout servers cannot reach it either.
//! `supervisor.rs` has the reactions of a client whose calls fail.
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
pub(crate) mod other_histories;
mod outliers;
pub(crate) mod probe;
pub(crate) mod readiness;
pub(crate) mod supervisor;
pub(crate) mod survey;
pub(crate) mod unit_history;
