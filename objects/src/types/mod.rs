//! The object types that come with this crate, one in each file, and the helpers that they share.
//!
//! `counter.rs` is the shortest, and a good model for a type of your own. `builtin.rs` lists the
//! types that a caretaker can load.

pub(crate) mod builtin;
pub mod counter;
pub mod cursors;
pub mod directory;
pub(crate) mod keys;
pub(crate) mod lease_renewal;
pub mod lock;
pub mod map;
pub mod queue;
pub mod register;
pub mod set;
pub mod users;

#[cfg(test)]
pub(crate) mod builtin_tests;
