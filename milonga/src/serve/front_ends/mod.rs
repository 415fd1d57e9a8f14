//! The flags of the front ends, and their assembly from the crates in `frontends/`.
//!
//! Each front end is a cargo feature.

#[cfg(feature = "console")]
pub(crate) mod console;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "http")]
pub(crate) mod http;
#[cfg(feature = "kafka")]
pub(crate) mod kafka;
#[cfg(all(feature = "etcd", feature = "kafka"))]
mod key_feed;
mod port;
mod port_files;
pub(crate) mod restore;
#[cfg(feature = "kafka")]
mod sasl;
#[cfg_attr(not(feature = "kafka"), path = "without_topics.rs")]
pub(crate) mod topics;

use milonga_client::Log;
use milonga_objects::Objects;

/// Objects that can write snapshots of etcd's keyspaces, too. Those of Kafka's partitions would
/// free nothing: only their front end moves or deletes old batches.
pub(crate) fn with_keyspaces(log: &Log) -> Objects {
    let objects = Objects::new(log);
    #[cfg(feature = "etcd")]
    milonga_etcd::Frontend::register(&objects);
    objects
}
