//! The decisions of a front end: watchers, clocks of leases, rights, and files of snapshots. Pure.

pub(crate) mod events;
pub(crate) mod lease_clocks;
pub(crate) mod permissions;
mod prefix_index;
pub(crate) mod rules;
pub(crate) mod snapshot_file;
mod snapshot_keys;
pub(crate) mod stored_users;
pub(crate) mod watchers;
