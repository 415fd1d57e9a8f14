//! Feature levels in the handshake (LEVEL-2).
//!
//! Each level has a protocol name for ALPN (RFC 7301). A node offers those from the level of its
//! cluster upwards, and the highest common one is chosen. An older program thus fails in the
//! handshake, before it meets bytes that it cannot read.

use std::sync::Arc;

use milonga_wire::{FORMAT_VERSION, FeatureLevel};
use quinn::crypto::rustls::HandshakeData;

use crate::sync::Mutex;

/// The lowest level that a node accepts of its peers. Its calls and its server share it.
pub(crate) type RequiredLevel = Arc<Mutex<FeatureLevel>>;

/// The protocol names that a node offers while it requires `least`, the preferred one first.
pub(crate) fn protocol_names(least: FeatureLevel) -> Vec<Vec<u8>> {
    least.and_higher().rev().map(protocol_name).collect()
}

/// The level on which the two ends of `connection` have agreed.
pub(crate) fn negotiated_level(connection: &quinn::Connection) -> Option<FeatureLevel> {
    let handshake = connection.handshake_data()?.downcast::<HandshakeData>();
    let chosen = handshake.ok()?.protocol?;
    FeatureLevel::OLDEST
        .and_higher()
        .find(|level| protocol_name(*level) == chosen)
}

fn protocol_name(level: FeatureLevel) -> Vec<u8> {
    format!("milonga/{FORMAT_VERSION}.{level}").into()
}
