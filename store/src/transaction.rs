//! One transaction over etcd's keys, Kafka's records and the offsets of groups.
//!
//! ```text
//! etcd's Txn ─ steps.rs ─┐
//! JSON ─────── json.rs ──┼─▶ request.rs ──▶ plan.rs ──▶ one record of the log, in the streams of
//! Rust ──────────────────┘                  ▲    │      the keyspace, catalogue and partitions
//!                                           └────┘ a condition had another result at its position
//! ```
//! `transactor.rs` plans on this process's copies, and appends the writes of the chosen branches
//! together with the conditions that chose them. Each replica evaluates those at the record's
//! position. Kafka's producers reach the same keys through `topics/key_writes.rs`.
//!
//! - TXN-1 A transaction takes place at one position, in all its objects or in none. Every reason
//!   for which an object could refuse its write is a condition of the record.
//! - TXN-2 A transaction is planned again only if one of its conditions has changed its result, or
//!   one of its topics has changed. Writes of other keys, and of other offsets, never delay it.
//! - TXN-3 While such transactions are frequent, each front end has all objects that they check.
//!   It then waits for no writer's outcome.
//! - TXN-4 A step is never stored as a key, and a record of a branch that did not run gets no
//!   offset.
//!
//! Source: Tango (SOSP '13), "Transactions", with predicates in the place of versions.

pub(crate) mod branches;
pub(crate) mod error;
pub mod json;
pub(crate) mod outcome;
pub(crate) mod plan;
pub(crate) mod records;
pub(crate) mod request;
pub mod steps;
#[cfg(test)]
mod stored_tests;
#[cfg(test)]
mod tests;
mod transactor;

pub use self::request::AccessCheck;
pub use self::transactor::{Transactor, TransactorLifetime};
