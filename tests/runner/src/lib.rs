//! Starts, kills and stops real processes of `milonga`, for tests.
//!
//! [`Machines`] is what users run, and the first choice of a test. [`SeparateServers`] is for tests
//! that break a single server. [`Disk`] and [`Network`] break the ground below them. Scripts use
//! all of these through the program in `main.rs`.
//!
//! The runner knows only the command line, so it can run any release. Its processes end when it is
//! dropped. Those with servers also end with the thread that started them, even after a kill.

mod disk;
mod machines;
mod network;
mod process;
mod separate;

pub use disk::Disk;
pub use machines::Machines;
pub use network::Network;
pub use process::{Process, command_of, output_of};
pub use separate::SeparateServers;
