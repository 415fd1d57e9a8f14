//! Reasons for closing a connection, and their explanation to users.

use std::time::Duration;

use quinn::{ConnectionError, VarInt};

use crate::Distrust;
use crate::tls::{self, CertificateOwner};

/// Timeout for the last packets of closed connections.
pub(super) const CLOSE_WITHIN: Duration = Duration::from_secs(1);

/// Reason for closing a connection, sent to the peer.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) enum CloseReason {
    Done = 0,
    Drained = 1,
    Malformed = 2,
    Silent = 3,
    Idle = 4,
    Distrusted = 5,
    OverQuota = 6,
    NoSuchServer = 7,
}

impl CloseReason {
    pub(super) fn close(self, connection: &quinn::Connection, why: &str) {
        connection.close(self.into(), why.as_bytes());
    }
}

impl From<CloseReason> for VarInt {
    fn from(reason: CloseReason) -> Self {
        Self::from_u32(reason as u32)
    }
}

/// True if the handshake failed because of a certificate.
pub(super) fn is_crypto(error: &ConnectionError) -> bool {
    let code = match error {
        ConnectionError::TransportError(error) => error.code,
        ConnectionError::ConnectionClosed(close) => close.error_code,
        _ => return false,
    };
    (0x100..0x200).contains(&u64::from(code))
}

/// The reason why the peer's trust record has refused this node, if that has ended the connection.
pub(super) fn distrust_in(error: &ConnectionError) -> Option<Distrust> {
    let ConnectionError::ConnectionClosed(close) = error else {
        return None;
    };
    Distrust::ALL.into_iter().find(|distrust| {
        close.error_code == quinn::TransportErrorCode::crypto(distrust.alert().into())
    })
}

/// Explains why a connection ended, and what to do about it if that is known.
pub(super) fn explain_close(error: &ConnectionError) -> String {
    match error {
        ConnectionError::TransportError(found) if is_crypto(error) => {
            tls::explain(&found.reason, CertificateOwner::Theirs)
        }
        ConnectionError::ConnectionClosed(close) if is_crypto(error) => {
            tls::explain(&String::from_utf8_lossy(&close.reason), CertificateOwner::Ours)
        }
        ConnectionError::ConnectionClosed(close)
            if close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED =>
        {
            "the server accepts no more connections (it has too many, or is shutting down); try again later"
                .to_owned()
        }
        ConnectionError::ApplicationClosed(close) => {
            String::from_utf8_lossy(&close.reason).into_owned()
        }
        ConnectionError::Reset => "the server was restarted".to_owned(),
        ConnectionError::TimedOut => "it stopped responding".to_owned(),
        ConnectionError::LocallyClosed => "this node closed the connection".to_owned(),
        ConnectionError::TransportError(_)
        | ConnectionError::ConnectionClosed(_)
        | ConnectionError::VersionMismatch
        | ConnectionError::CidsExhausted => error.to_string(),
    }
}
