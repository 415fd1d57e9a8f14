//! Client side: one connection per peer, shared by all calls to it.

pub(super) mod connection;
pub(super) mod dial;
pub(super) mod names;
mod pending;
pub(super) mod pool;
pub(super) mod port_check;
