//! The decisions of a front end: the replicated keyspace, and what is derived from it. Pure.

pub(crate) mod check;
pub(crate) mod keyspace;
pub(crate) mod lease_clocks;
pub(crate) mod permissions;
mod prefix_index;
pub(crate) mod revision_jump;
pub(crate) mod rules;
pub(crate) mod snapshot_file;
pub(crate) mod stored_users;
pub(crate) mod watchers;
