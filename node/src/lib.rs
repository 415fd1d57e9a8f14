//! A node of Milonga: one server, or a machine with all kinds of servers and its front ends.
//!
//! `milonga start`, `dev`, `layout`, `sequencer` and `logunit`, `DevCluster` and the simulator all
//! start a [`Node`]. They differ in its [`Roles`], and in the [`Platform`] that gives it disks and
//! threads.
//!
//! ```text
//! Node::start ─▶ the caller listens with Node::service ─▶ Node::run ─▶ Node::drain
//! ```
//! This crate opens no socket or file, starts no thread and catches no signal. It is meant for the
//! `milonga` program and its tests, and may change in any release.

mod archiver;
mod assembly;
mod budget;
mod config;
mod described;
mod error;
mod front_end;
mod local_calls;
mod machine;
mod node;
mod platform;
mod readiness;
mod single;

pub use budget::{FrontendBudget, ProcessLimits};
pub use config::{CaretakerPlan, MachineConfig, Roles};
pub use error::{NodeError, PlatformError};
pub use front_end::{
    Frontend, FrontendFailure, FrontendFault, FrontendRun, ServingCheck, SupervisedFrontend,
};
pub use machine::token::{InvalidToken, JoinToken};
pub use node::{Ending, Node};
pub use platform::{
    ArchiverFactory, CaretakerFactory, MachineFiles, MachineTrust, Platform, RunningArchiver,
    RunningCaretaker,
};
pub use readiness::{READY_TIMEOUT, check_front_end};
