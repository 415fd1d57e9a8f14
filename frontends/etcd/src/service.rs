//! The services of etcd's API: thin shells between the messages and the keyspace.
//!
//! Each type owns its state, and uses only types in the rows below it:
//!
//! ```text
//! Frontend                                  puts them together, and lists the methods
//! Locks      Maintenance
//! Keys       Leases      Health      Auth
//! Quota      Members     Compactor   Snapshots   watches
//! Access                                    checks the rights of a client
//! Replica                                   follows the log, reads, appends
//! ```

mod access;
mod answer_stream;
mod auth;
mod backlog;
#[cfg(test)]
mod cache_tests;
#[cfg(test)]
mod change_feed_tests;
mod compaction;
#[cfg(test)]
mod compatibility_tests;
pub(crate) mod config;
mod etcd_metrics;
pub(crate) mod frontend;
mod health;
mod kv;
mod leases;
mod locks;
mod maintenance;
mod members;
mod own_keyspaces;
mod quota;
mod range_stream;
mod replica;
mod request_stream;
pub(crate) mod routes;
mod screening;
mod snapshots;
#[cfg(test)]
mod space_tests;
mod steps;
mod streams;
#[cfg(test)]
mod testing;
mod unary;
mod waiters;
mod watch;
mod watch_buffer;
