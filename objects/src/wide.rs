//! Updates and transactions that do not fit one record of the log.
//!
//! `parts.rs` is for more bytes than a record holds, and `groups.rs` for more objects than a record
//! has streams. Both work in the same way: a replica that meets the first record reads ahead in its
//! own stream (`lookahead.rs`) until it knows the outcome. If the writer stays silent, the replica
//! ends the attempt with a record of its own. `docs/design/protocol.md` describes the rules in
//! section 10.
//!
//! - WIDE-1 The bytes of an update lie in its object's stream, at or above the position at which it
//!   takes place. So a trim that keeps that position keeps all of them, and one that passes a
//!   failed attempt frees it.

pub(crate) mod groups;
pub(crate) mod lookahead;
pub(crate) mod parts;
pub(crate) mod read_back;
mod writer;

#[cfg(test)]
mod tests;
