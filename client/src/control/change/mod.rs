//! One change of layout, from the seals to the new term.
//!
//! `drive.rs` runs the steps. It seals the servers (`seal.rs`), asks what the units hold
//! (`held_copies.rs`), gives returning ones the last entries (`catch_up.rs`), lets `plan.rs`
//! compute the next layout, and gets that decided by the layout servers. `finish.rs` then puts it
//! into effect, and tells the new sequencer where each stream ends (`stream_tails.rs`). The first
//! layout has no predecessor: `genesis.rs` writes it.

pub(crate) mod await_term;
pub(crate) mod catch_up;
pub(crate) mod drive;
pub(crate) mod error;
pub(crate) mod expected_seals;
pub(crate) mod finish;
pub(crate) mod genesis;
pub(crate) mod held_copies;
pub(crate) mod layout_servers;
pub(crate) mod lost;
pub(crate) mod plan;
pub(crate) mod seal;
pub(crate) mod stream_names;
pub(crate) mod stream_tails;
pub(crate) mod stream_trims;
pub(crate) mod summary;
pub(crate) mod trimmed_segments;

#[cfg(test)]
pub(crate) mod layout_servers_tests;
#[cfg(test)]
pub(crate) mod loss_tests;
