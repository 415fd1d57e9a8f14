//! Copies of a log outside its cluster: backups, the archive, and mirrors.
//!
//! | module | task |
//! |---|---|
//! | [`backup`], [`restore`] | copy the log into a store, and from there into a new cluster |
//! | [`archive`] | keeps such a copy up to date, beside each caretaker, and serves old records |
//! | [`stopped_cluster`] | opens and verifies the directories of servers that do not run |
//! | [`mirror`] | keeps a second cluster up to date, and lets it take over |
//!
//! The steps of the protocol are in `milonga_client::control`; this crate combines them with
//! objects and files. It prints nothing: an operation returns its own type of error, and tells an
//! [`Observer`] what happens on the way. It knows no front end and no HTTP, since the simulator
//! builds it.

pub mod archive;
pub mod backup;
pub mod mirror;
mod observer;
pub mod restore;
pub mod stopped_cluster;
pub mod times;

pub use observer::Observer;
