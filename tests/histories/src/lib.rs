//! Histories of clients of replicated maps on real processes, checked for consistency while servers
//! and clients are killed and stopped.
//!
//! ```text
//!   `histories` ──starts──▶ machines or servers, killed and stopped by `faults.rs`
//!        │                        ▲
//!        └──starts──▶ client processes (`client.rs`), likewise ──▶ one history file each (`file.rs`)
//!                                                                        │
//!   a new client replays the log (`run.rs`) ──▶ all changes ──▶ `invariants/objects.rs` ◀──┘
//! ```
//!
//! The checker and the promises are those of the simulation. Processes, disks, network and time are
//! real, so no run can be repeated: a seed fixes the random choices, not their timing.

pub mod client;
pub mod clocks;
mod cluster;
mod disks;
pub mod etcd;
mod faults;
pub mod file;
mod harm;
mod outage;
pub mod plant;
mod processes;
pub mod report;
pub mod run;
pub mod sandbox;
