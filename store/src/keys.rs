//! etcd's keys, with their revisions and leases, for front ends and tools.

#![allow(
    missing_docs,
    clippy::missing_errors_doc,
    reason = "for front ends, which know the protocol"
)]

pub mod check;
pub mod error;
pub mod keyspace;
pub mod limits;
pub mod messages;
pub mod restored;
pub mod revision_jump;
