//! The services of etcd's API.

pub(crate) mod change_feed;
pub(crate) mod frontend;
pub(crate) mod health;
pub(crate) mod kv;
pub(crate) mod leases;
pub(crate) mod locks;
pub(crate) mod members;
pub(crate) mod quota;
pub(crate) mod routes;
pub(crate) mod unary;
pub(crate) mod waiters;
pub(crate) mod watch;
