//! The reasons why a connection attempt fails.

use std::sync::Arc;

use crate::{CallError, Distrust, Peer};

/// Reason why there is no connection.
#[derive(Clone, Debug)]
pub(crate) enum DialError {
    /// A certificate was refused.
    Untrusted(Arc<str>, Option<Distrust>),
    /// No process has the port, at any address of the peer (QUIC-5).
    PortClosed,
    Other(Arc<str>),
}

impl<S: Into<Arc<str>>> From<S> for DialError {
    fn from(why: S) -> Self {
        Self::Other(why.into())
    }
}

impl DialError {
    /// Error of a call to `peer`.
    pub(crate) fn to_call_error(&self, peer: &Peer) -> CallError {
        match self {
            Self::Untrusted(why, distrust) => CallError::Untrusted {
                peer: peer.to_string(),
                why: why.to_string(),
                distrust: *distrust,
            },
            Self::PortClosed => CallError::PortClosed {
                peer: peer.to_string(),
            },
            Self::Other(why) => CallError::not_sent(peer, why),
        }
    }
}
