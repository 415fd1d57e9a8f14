//! The simulator: nodes, network, time and crashes in one thread, all from one seed.
//!
//! Messages are real: requests and replies are encoded into frames, travel as bytes and are decoded
//! at the other end. Their latency, loss, duplication and reordering come from the seed, and so do
//! all identities, so a seed repeats a run exactly. The runtime is tokio's current-thread one with
//! its clock paused: time jumps to the next timer whenever nothing else is left to do.
//!
//! - SIM-1 The same seed gives the same trace, in any process.
//! - SIM-2 The simulated network keeps the promises of the real one: N1, N2, N4, and N3 for
//!   calls on one lane.
//! - SIM-3 A crashed process does nothing more: its tasks end, its service is dropped, nothing that
//!   it sends later arrives.
//!
//! There are two levels ([`Level`]): calls, which are fast, and packets, which carry the real QUIC
//! and TLS.

mod authority;
pub mod copies;
pub mod faults;
mod inbox;
pub mod nemesis;
pub mod network;
pub mod node;
mod packets;
mod processor;
pub mod run;
mod state;
pub mod trace;
pub mod world;

pub use faults::{NetworkFaults, Profile};
pub use network::{ENTRY_BYTES_MAX, SimNetwork};
pub use node::{Machine, NodeId};
pub use run::{Outcome, Scenario, run, run_test};
pub use trace::Trace;
pub use world::{Level, MIRROR, World};
