//! etcd's keys, with their revisions and leases, for front ends and tools.

pub mod check;
pub mod error;
pub mod keyspace;
pub mod limits;
pub mod loss;
pub mod messages;
pub mod revision_jump;

pub use milonga_objects::users::DEFAULT_KEYSPACE;
