//! Kinds of servers, and the description that each server gives of itself.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::{Identity, Incarnation, Position, ServerName, Term};

/// Kind of a server.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub enum ServerKind {
    /// A layout server.
    Layout,
    /// A sequencer.
    Sequencer,
    /// A log unit.
    LogUnit,
}

/// State of a server. It is displayed as one word in lower case.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum ServerState {
    /// No layout has listed the server yet.
    Blank,
    /// The log unit has restarted, and no term has listed this incarnation yet.
    Restarted,
    /// The server is sealed for a term that has not begun, or in which it has no part.
    Sealed,
    /// The server takes part in its term.
    Serving,
    /// The server takes part in its term, but its disk has no room for new data.
    Full,
    /// A write or a sync has failed. The server takes no writes until it is restarted.
    Failed,
}

impl fmt::Display for ServerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Blank => "blank",
            Self::Restarted => "restarted",
            Self::Sealed => "sealed",
            Self::Serving => "serving",
            Self::Full => "full",
            Self::Failed => "failed",
        })
    }
}

/// The class of space that a new record may use. A disk that fills up refuses the classes in this
/// order.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq, Ord, PartialOrd, Serialize, Deserialize)]
pub enum SpaceClass {
    /// Ordinary appends, such as the messages of producers.
    #[default]
    Bulk,
    /// Small records that keep services running, such as leases, locks and offsets.
    Essential,
    /// Records that lead to free space, such as deletions and the snapshots that a trim needs.
    Reserve,
}

/// Requests for tokens that a sequencer has served since its start.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct TokenRequests {
    /// Requests of all clients.
    pub total: u64,
    /// Requests of the clients whose names have a place, by region.
    pub regions: BTreeMap<String, u64>,
}

/// Problems of the caretaker that runs beside a layout server. The default has none.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct CaretakerStatus {
    /// Time until the caretaker's own certificate expires, if that is soon.
    pub certificate_ends_in: Option<Duration>,
    /// Time since it last read the layout, if it cannot any more.
    pub failing_for: Option<Duration>,
}

/// Description that a server gives of itself: every fact about it that caretakers, retention and
/// `cluster status` act on. Fields for another kind of server are zero or empty.
#[derive(Clone, Debug, Eq, PartialEq)] // Encoded by `versioned.rs`.
pub struct ServerDescription {
    /// Kind of the server.
    pub kind: ServerKind,
    /// Name in its certificate.
    pub name: ServerName,
    /// Its identity.
    pub identity: Identity,
    /// The identity that it had before, if it has kept records of that one (log unit).
    pub former_identity: Option<Identity>,
    /// Its incarnation.
    pub incarnation: Incarnation,
    /// Its term.
    pub term: Term,
    /// True if it was never part of a cluster: nothing stored, no layout, never sealed or
    /// announced.
    pub blank: bool,
    /// First position above everything it holds (log unit), or its counter (sequencer).
    pub end: Position,
    /// Trim point (log unit).
    pub trimmed: Position,
    /// Bytes on its disk.
    pub bytes: u64,
    /// Read requests answered since its start (log unit).
    pub reads: u64,
    /// Its state.
    pub state: ServerState,
    /// The highest class of new records for which its disk has no room (log unit).
    pub refused_space: Option<SpaceClass>,
    /// Bytes that records of [`SpaceClass::Reserve`] may still take (log unit).
    pub free_bytes: u64,
    /// The version of its program, for display.
    pub version: String,
    /// Positions with damaged records and no other copy on this unit (log unit).
    pub damaged: u64,
    /// Disk utilisation over the last ten seconds in per mille, reads excluded (log unit).
    pub busy_per_mille: u32,
    /// Its wall clock, in milliseconds since 1970.
    pub clock_ms: u64,
    /// A time that none of its records exceeds, in milliseconds since 1970 (log unit).
    pub latest_record_ms: u64,
    /// Clients that have lately taken many positions without writing them (sequencer).
    pub wasteful_writers: Vec<ServerName>,
    /// Requests for tokens since its start (sequencer).
    pub token_requests: TokenRequests,
    /// Time until its certificate expires, if that is soon.
    pub certificate_ends_in: Option<Duration>,
    /// Problems of its caretaker (layout server).
    pub caretaker: CaretakerStatus,
}

impl ServerDescription {
    /// Describes a blank server whose clock shows `clock_ms`. Each kind of server starts from this,
    /// and sets the fields that it has.
    pub fn new(
        kind: ServerKind,
        name: ServerName,
        identity: Identity,
        incarnation: Incarnation,
        clock_ms: u64,
    ) -> Self {
        Self {
            kind,
            name,
            identity,
            former_identity: None,
            incarnation,
            term: Term::GENESIS,
            blank: true,
            end: Position::FIRST,
            trimmed: Position::FIRST,
            bytes: 0,
            reads: 0,
            state: ServerState::Blank,
            refused_space: None,
            free_bytes: 0,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            damaged: 0,
            busy_per_mille: 0,
            clock_ms,
            latest_record_ms: 0,
            wasteful_writers: vec![],
            token_requests: TokenRequests::default(),
            certificate_ends_in: None,
            caretaker: CaretakerStatus::default(),
        }
    }
}
