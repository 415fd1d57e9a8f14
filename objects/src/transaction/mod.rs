//! Optimistic transactions across objects.
//!
//! `read_write_set.rs` collects what the caller's function reads and writes. Conflicts are found by
//! the versions of the parts that it read (`part.rs`). `commit.rs` appends all that as one record,
//! and replays up to it to learn the outcome.
//!
//! Source: Balakrishnan et al., *Tango* (SOSP '13), "Transactions".

pub(crate) mod commit;
pub(crate) mod extension;
pub(crate) mod part;
pub(crate) mod past_outcome;
mod publish;
mod publisher;
pub(crate) mod read_write_set;
pub(crate) mod shared_outcomes;

#[cfg(test)]
pub(crate) mod undecided_tests;
