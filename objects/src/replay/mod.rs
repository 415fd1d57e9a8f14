//! Replay: from the records of the log to the state of the loaded objects.
//!
//! `record_feed.rs` reads the objects' streams in the order of the log. `state.rs` decides what
//! each record does to them, without any I/O. `player.rs` connects the two, and fetches what a
//! decision lacks, such as a snapshot or the outcome of a transaction.

pub(crate) mod any_object;
pub(crate) mod checked_objects;
pub(crate) mod followers;
pub(crate) mod lag;
pub(crate) mod losses;
pub(crate) mod pending_outcomes;
pub(crate) mod player;
pub(crate) mod record_feed;
pub(crate) mod state;
pub(crate) mod view_table;
pub(crate) mod wide_inputs;

#[cfg(test)]
pub(crate) mod faulty_type_tests;
#[cfg(test)]
mod lag_tests;
#[cfg(test)]
pub(crate) mod paused_tests;
#[cfg(test)]
pub(crate) mod replicas_tests;
#[cfg(test)]
pub(crate) mod second_index_tests;
