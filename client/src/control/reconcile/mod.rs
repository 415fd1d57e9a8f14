//! The reconciler: it compares what the servers report with what the layout wants, and makes the
//! steps between the two (6.9). `docs/design/control.md` has the whole policy.
//!
//! ```text
//! a report, a term or the time ─▶ facts ─▶ appends have stopped? ─▶ one term restores them
//!                                             │ no
//!                                             └─▶ policy ─▶ steps, as jobs in the background
//! ```
//! - `rounds.rs` is the loop, which `alarms.rs` wakes. `facts.rs` asks the servers.
//! - `stall.rs` decides when a term restores appends, `appends.rs` makes it, and `substitutes.rs`
//!   finds its units.
//! - `policy.rs` decides all other steps, with the memory of `schedule.rs`, `return_waits.rs` and
//!   `machines/presence.rs`. `steps.rs` names them, and `jobs.rs` carries them out.
//! - `turns.rs` orders the caretakers.

pub(crate) mod alarms;
pub(crate) mod appends;
mod facts;
mod jobs;
mod policy;
mod return_waits;
pub(crate) mod rounds;
mod schedule;
mod stall;
mod steps;
mod substitutes;
pub(crate) mod turns;

#[cfg(test)]
pub(crate) mod outage_tests;
#[cfg(test)]
pub(crate) mod reach_tests;
#[cfg(test)]
mod substitute_tests;
#[cfg(test)]
mod tests;
