//! Share groups, whose members take the records of a partition like tasks from a queue. Pure.
//!
//! ```text
//!                 fetch               accept, reject, or the last delivery fails
//! available ────────────────▶ locked ────────────────────────────────────────────▶ done
//!     ▲                         │
//!     └─────────────────────────┘ release, expiry of the lock, end of the session
//! ```
//! The log has the members (`group.rs`, in the catalogue), and the outcome of each delivery
//! (`partition.rs`, an object for each group and partition). Only the leader of a partition knows
//! its locks and sessions, which are in its front end. If it fails, the locked records are
//! available again, and that delivery does not count.
//!
//! - KAFKA-50 Each delivery of a record has one outcome at most, even if two front ends act as the
//!   leader. A record that is done stays so, until the group's offsets are reset.
//! - KAFKA-51 A fetch never gets a record that was done when it arrived.
//! - KAFKA-52 In a group with a dead-letter topic, a record is given up by the same record of the
//!   log that appends its letter. If the letter cannot be written, the record is not given up.
//! - KAFKA-53 Offsets are reset or deleted only while the group has no members. The deliveries from
//!   before then have no effect on those after.
//! - KAFKA-54 A name belongs to a share group or to a group of another kind, never to both.
//!
//! Source: KIP-932; KIP-1206 for exact limits, KIP-1222 for renewals, KIP-1191 for dead letters.

pub mod dead_letters;
pub mod group;
pub mod partition;
#[cfg(test)]
mod tests;
