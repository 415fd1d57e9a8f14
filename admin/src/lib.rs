//! Operations on a whole cluster: care, status, backups and mirrors.
//!
//! | module | task |
//! |---|---|
//! | [`caretaker`] | keeps a cluster healthy, beside each layout server |
//! | [`status`], [`probe`], [`history`] | describe a cluster, its issues and its earlier layouts |
//! | [`repair`] | replaces damaged records from their replicas |
//! | [`backup`], [`restore`] | copy the log into a store, and from there into a new cluster |
//! | [`archive`] | keeps such a copy up to date, beside each caretaker |
//! | [`stopped_cluster`] | opens and verifies the directories of servers that do not run |
//! | [`mirror`] | keeps a second cluster up to date, and lets it take over |
//!
//! The steps of the protocol are in `milonga_client::control`; this crate combines them with
//! objects and files. It prints nothing: an operation returns its own type of error, and tells an
//! [`Observer`] what happens on the way. It knows no front end and no HTTP, since the simulator
//! builds it to run the caretaker.

pub mod archive;
pub mod backup;
pub mod caretaker;
pub mod history;
pub mod mirror;
mod observer;
pub mod probe;
pub mod repair;
pub mod restore;
pub mod status;
pub mod stopped_cluster;
#[cfg(test)]
mod testing;

pub use observer::Observer;
