//! Roles of certificates.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ServerKind;
use crate::identity::InvalidName;

/// Permissions of a certificate. Each client role includes the ones before it; server roles stand
/// apart.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Hash, Serialize, Deserialize)]
pub enum Role {
    /// Reads, follows, asks for the end, reports holes.
    Reader,
    /// A writer that may use only the streams and objects that are granted to the user of its name.
    User,
    /// Also appends, with the sequencer's vouchers, and reports suspects.
    Writer,
    /// Also appends without vouchers, completes, fills, and reads and changes the users. Front ends
    /// need it.
    Trusted,
    /// Also seals, proposes, bootstraps, announces, copies, trims.
    Control,
    /// Also runs operations that may lose data, and `cluster init`.
    Admin,
    /// Serves as a log unit under its own name.
    LogUnit,
    /// Serves as a sequencer under its own name.
    Sequencer,
    /// Serves as a layout server under its own name.
    Layout,
    /// Serves under its own name in any kind that the layout lists it as; has the permissions of a
    /// layout server.
    Server,
    /// Serves in all kinds, under names that begin with its own; has the permissions of a control
    /// client, too.
    Machine,
    /// A join token: asks once to be admitted as a machine, and may do nothing else.
    Token,
}

impl Role {
    /// All roles.
    pub const ALL: [Self; 12] = [
        Self::Reader,
        Self::User,
        Self::Writer,
        Self::Trusted,
        Self::Control,
        Self::Admin,
        Self::LogUnit,
        Self::Sequencer,
        Self::Layout,
        Self::Server,
        Self::Machine,
        Self::Token,
    ];

    /// Name in certificates.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Reader => "reader",
            Self::User => "user",
            Self::Writer => "writer",
            Self::Trusted => "trusted",
            Self::Control => "control",
            Self::Admin => "admin",
            Self::LogUnit => "logunit",
            Self::Sequencer => "sequencer",
            Self::Layout => "layout",
            Self::Server => "server",
            Self::Machine => "machine",
            Self::Token => "token",
        }
    }

    /// True for servers, false for clients.
    pub fn is_server(self) -> bool {
        matches!(
            self,
            Self::LogUnit | Self::Sequencer | Self::Layout | Self::Server | Self::Machine
        )
    }

    /// True if this role has the permissions of the client role `least`.
    pub fn includes(self, least: Self) -> bool {
        match self {
            Self::Reader | Self::Writer | Self::Trusted | Self::Control | Self::Admin => {
                self >= least
            }
            Self::User => Self::Writer >= least,
            Self::Machine => Self::Control >= least,
            Self::LogUnit | Self::Sequencer | Self::Layout | Self::Server | Self::Token => false,
        }
    }

    /// True if a certificate of this role may serve as `kind`, under its own name.
    pub fn may_serve(self, kind: ServerKind) -> bool {
        match self {
            Self::LogUnit => kind == ServerKind::LogUnit,
            Self::Sequencer => kind == ServerKind::Sequencer,
            Self::Layout => kind == ServerKind::Layout,
            Self::Server | Self::Machine => true,
            Self::Reader
            | Self::User
            | Self::Writer
            | Self::Trusted
            | Self::Control
            | Self::Admin
            | Self::Token => false,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = InvalidName;

    fn from_str(text: &str) -> Result<Self, InvalidName> {
        Self::ALL
            .into_iter()
            .find(|role| role.as_str() == text)
            .ok_or_else(|| {
                let all =
                    "user, reader, writer, trusted, control, admin, machine, server, logunit, sequencer or layout";
                InvalidName::new(text, "role", all)
            })
    }
}
