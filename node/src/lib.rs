//! A node of Milonga: one server, or a machine with all kinds of servers and its front ends.
//!
//! `milonga start`, `dev`, `layout`, `sequencer` and `logunit`, `DevCluster` and the simulator all
//! start a [`Node`]. They differ in its [`Roles`], and in the [`Platform`] that gives it disks and
//! threads.
//!
//! ```text
//! Node::start ─▶ the caller listens with Node::service ─▶ Node::run ─▶ Node::drain
//! ```
//! The [`caretaker`] keeps a cluster healthy, beside each layout server. [`status`], [`probe`] and
//! [`history`] describe a cluster, its issues and its earlier layouts, and [`repair`] replaces
//! damaged records.
//!
//! This crate opens no socket or file, starts no thread and catches no signal. It is meant for the
//! `milonga` program and its tests, and may change in any release.

mod archiver;
mod assembly;
mod budget;
pub mod caretaker;
mod config;
mod described;
mod error;
mod front_end;
pub mod history;
mod local_calls;
mod machine;
mod node;
mod platform;
pub mod probe;
mod readiness;
pub mod repair;
mod single;
pub mod status;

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
