//! Client side: one connection per peer, shared by all calls to it.

pub(super) mod connection;
pub(super) mod dial;
mod dial_error;
pub(super) mod handshake_turns;
pub(super) mod names;
mod pending;
pub(super) mod pool;
pub(super) mod port_check;
mod round_trip;
