//! Keys and leases, of etcd's keyspaces and of maps.

mod etcd;
mod folders;
mod history;
mod keyspace;
mod locks;
mod store;
