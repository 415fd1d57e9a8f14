//! Requests to layout servers, and their replies. The rules are in `milonga-layout`, `acceptor.rs`.
//!
//! ```text
//! proposer                     a majority of the layout servers of layout t
//!    │── Prepare(t+1, rank) ──────▶│  promise nothing lower     (fsync)
//!    │◀─ Promise(accepted?) ───────│
//!    │      seals t+1, computes or adopts the layout
//!    │── Propose(t+1, rank, L) ───▶│  accept unless outranked   (fsync)
//!    │◀─ Accepted ─────────────────│
//!    │── Learn(L, acceptances) ───▶│  decided                   (fsync)
//! ```
//!
//! Source: Lamport, *Paxos Made Simple*, "The Algorithm".

use serde::{Deserialize, Serialize};

use crate::refusal::truncate;
use crate::{
    Address, ArchiveAnswer, ArchiveQuery, ArchiverRequest, ArchiverStatus, DecidedLayout, Identity,
    Incarnation, Layout, Position, Rank, Role, ServerEntry, ServerKind, ServerName, Span,
    StreamAccess, StreamId, Term,
};

/// Progress of a log unit's store. A directory that comes back with less is an older state of the
/// unit.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct UnitProgress {
    /// The unit.
    pub unit: Identity,
    /// Number of the last durable batch. It rises with every batch.
    pub batch: u64,
    /// First position above everything the unit held, and above what it may store before its next
    /// report.
    pub end: Position,
}

/// Observations that a client or unit reports to the caretakers.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum HealthReport {
    /// Positions below the end that hold nothing yet.
    Holes {
        /// Positions of the holes.
        spans: Vec<Span>,
        /// End of the log when they were seen.
        end: Position,
    },
    /// A server that does not answer correctly.
    Suspect {
        /// Name of the server.
        server: ServerName,
        /// Observed failure.
        why: String,
    },
    /// Records that a log unit cannot read any more.
    Damaged {
        /// Name of the unit.
        server: ServerName,
        /// Damaged positions.
        spans: Vec<Span>,
    },
    /// Sent by a log unit: it is shutting down gracefully, and will soon restart on its directory.
    Restarting {
        /// Expected duration in milliseconds; a layout server may wait for less.
        within_ms: u32,
    },
    /// Sent by a log unit: its progress. Kept on disk, and read back by
    /// [`LayoutRequest::Progress`].
    Progress(UnitProgress),
    /// Appends are slow, or fail at a server. The caretakers find out whether one site is to blame.
    SlowAppends,
    /// Servers answer, but wait for a term. None of them needs a probe.
    Stalled,
}

impl HealthReport {
    /// Least role that may send this report.
    pub fn needs(&self) -> Role {
        match self {
            Self::Holes { .. } | Self::Damaged { .. } => Role::Reader,
            Self::Suspect { .. } | Self::SlowAppends | Self::Stalled => Role::Writer,
            Self::Restarting { .. } | Self::Progress(_) => Role::Control,
        }
    }
}

/// Requests to a layout server. They refer to the head's term.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum LayoutRequest {
    /// Reads the newest decided layout, and the progress of the next term.
    Newest,
    /// Reads the decided layout of the head's term.
    At,
    /// Asks the server to confirm that it accepted no layout of a later term.
    Confirm,
    /// Asks for a promise to accept nothing below `rank` in the head's term. Idempotent.
    Prepare {
        /// The proposer's rank.
        rank: Rank,
    },
    /// Asks the server to accept `layout` in the head's term unless it promised a higher rank.
    /// Idempotent.
    Propose {
        /// The prepared rank.
        rank: Rank,
        /// The layout.
        layout: Box<Layout>,
    },
    /// Announces a decided layout. Idempotent.
    Learn {
        /// The layout with its proof.
        decided: Box<DecidedLayout>,
    },
    /// Sets the layout of term 0. Idempotent for the same content; refused if the server is not
    /// blank.
    Genesis {
        /// The layout.
        layout: Box<Layout>,
    },
    /// Reports an observation to the caretaker beside the layout server.
    Report(HealthReport),
    /// Asks for a failure confirmation: the layout server probes a suspect end to end, unless its
    /// probes are failing already. Refused unless the newest decided layout lists the server as
    /// given: nothing is sent to other servers.
    ProbeSuspect {
        /// The suspect, as a layout lists it.
        of: Box<ServerEntry>,
        /// Kind it is listed as: log unit or sequencer.
        kind: ServerKind,
    },
    /// Reads the last progress that a log unit reported. A restarted unit compares its store with
    /// it.
    Progress {
        /// The unit.
        unit: Identity,
    },
    /// Stores names of streams, since records hold only ids. Idempotent.
    NameStreams {
        /// The names, at most a page.
        names: Vec<String>,
    },
    /// Reads the names of streams in order, in pages.
    StreamNames {
        /// The last name of the previous page; empty for the first page.
        after: String,
    },
    /// Like [`LayoutRequest::Confirm`]. For `ms` after its answer, the server also accepts no
    /// layout of a later term, unless one was prepared just now.
    Lease {
        /// Duration, at most [`END_LEASE_MS_MAX`](crate::limits::END_LEASE_MS_MAX).
        ms: u32,
    },
    /// Sent by a log unit or a sequencer: asks the caretaker which streams a user may use, by the
    /// grants of a moment after the request arrived.
    Grants {
        /// Name in the certificate of the client.
        user: ServerName,
        /// The use.
        access: StreamAccess,
        /// The streams, at most [`crate::limits::GRANTED_STREAMS_MAX`].
        streams: Vec<StreamId>,
    },
    /// Tells the server that it has another history than its cluster. It then serves nothing but
    /// [`LayoutRequest::Findings`], also after a restart. Control only.
    SetAside {
        /// The process whose history was compared. A later one may have another directory.
        incarnation: Incarnation,
        /// The layout servers of the cluster, through which its machine finds back.
        cluster: Vec<Address>,
    },
    /// Asks for the server's [`Findings`].
    Findings,
    /// Passes a request to the archiver beside the server.
    Archiver(ArchiverRequest),
    /// Passes a question about offloaded records to the archiver beside the server.
    ReadArchive {
        /// The archive that the client's layout names.
        archive: Identity,
        /// The question.
        query: ArchiveQuery,
    },
    /// Waits up to half a second for a decided layout after the head's term. The reply is
    /// [`LayoutReply::At`], with the newest such layout if there is one.
    AwaitLater,
}

impl LayoutRequest {
    /// True for the requests that a server writes to its disk before it answers, if they change
    /// anything. Of leases, it records only that it has given one.
    pub fn writes(&self) -> bool {
        matches!(
            self,
            Self::Prepare { .. }
                | Self::Propose { .. }
                | Self::Learn { .. }
                | Self::Genesis { .. }
                | Self::NameStreams { .. }
                | Self::SetAside { .. }
        )
    }

    /// Verb for messages and metrics.
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Newest => "read the layout",
            Self::At => "read a layout",
            Self::AwaitLater => "await a layout",
            Self::Confirm => "confirm",
            Self::Prepare { .. } => "prepare a layout",
            Self::Propose { .. } => "propose a layout",
            Self::Learn { .. } => "announce a layout",
            Self::Genesis { .. } => "initialise a cluster",
            Self::Report(_) => "report",
            Self::ProbeSuspect { .. } => "confirm a failure",
            Self::Progress { .. } => "ask how far a unit got",
            Self::NameStreams { .. } => "name streams",
            Self::StreamNames { .. } => "read names of streams",
            Self::Grants { .. } => "ask for grants",
            Self::Lease { .. } => "lease the end",
            Self::SetAside { .. } => "set a history aside",
            Self::Findings => "ask for findings",
            Self::Archiver(ArchiverRequest::Status) => "ask for the archive's status",
            Self::Archiver(ArchiverRequest::CopyNow) => "update the archive",
            Self::Archiver(ArchiverRequest::Verify(_)) => "verify the archive",
            Self::ReadArchive { .. } => "read the archive",
        }
    }
}

/// Progress of the term after the newest decided one, at one layout server.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct TermProgress {
    /// Highest promised rank.
    pub promised: Option<Rank>,
    /// Rank at which a layout was accepted. Accepted is not decided.
    pub accepted: Option<Rank>,
}

/// Results of comparisons, as one layout server knows them.
#[derive(Clone, Debug, Default, Eq, PartialEq, Serialize, Deserialize)]
pub struct Findings {
    /// True if this server was set aside.
    pub is_set_aside: bool,
    /// A difference between replicas that its caretaker has found, and still sees.
    pub divergence: Option<Divergence>,
}

/// A position at which the units of one chain hold different entries.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct Divergence {
    /// The position.
    pub position: Position,
    /// The units whose entry no majority of the chain shares.
    pub units: Vec<ServerName>,
}

/// Reply to a prepare.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct ProposalPromise {
    /// Promised rank: the proposer's own.
    pub rank: Rank,
    /// Layout accepted before. The proposer must adopt the one of highest rank among a majority's
    /// promises.
    pub accepted: Option<(Rank, Box<Layout>)>,
}

/// Replies of a layout server.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum LayoutReply {
    /// Reply to [`LayoutRequest::Newest`].
    Newest {
        /// The newest decided layout it knows; none on a blank server.
        decided: Option<Box<DecidedLayout>>,
        /// Progress of the next term on this server.
        progress: TermProgress,
    },
    /// Reply to [`LayoutRequest::At`].
    At {
        /// The decided layout of that term, if the server knows it.
        decided: Option<Box<DecidedLayout>>,
    },
    /// Reply to [`LayoutRequest::Confirm`]: the server accepted no layout of a later term.
    /// Otherwise it refuses.
    Confirmed {
        /// The confirmed term.
        term: Term,
    },
    /// Reply to [`LayoutRequest::Prepare`].
    Promised(ProposalPromise),
    /// Reply to [`LayoutRequest::Propose`].
    Accepted {
        /// Accepted rank.
        rank: Rank,
    },
    /// Reply to [`LayoutRequest::Learn`].
    Learned {
        /// The newest decided term it knows now.
        newest: Term,
    },
    /// Reply to [`LayoutRequest::Genesis`].
    Initialised,
    /// Reply to [`LayoutRequest::Report`], [`LayoutRequest::NameStreams`] and
    /// [`LayoutRequest::SetAside`].
    Noted,
    /// Reply to [`LayoutRequest::ProbeSuspect`].
    SuspectProbed {
        /// None if the suspect answered the probe (a log unit with a durable write), otherwise the
        /// reason.
        trouble: Option<String>,
    },
    /// Reply to [`LayoutRequest::Progress`]: none if the unit never reported.
    Progress(Option<UnitProgress>),
    /// Reply to [`LayoutRequest::StreamNames`]: one page, empty at the end.
    StreamNames(Vec<String>),
    /// Reply to [`LayoutRequest::Lease`]: confirmed and leased. [`LayoutReply::Confirmed`] comes
    /// without a lease.
    Leased {
        /// The confirmed term.
        term: Term,
    },
    /// Reply to [`LayoutRequest::Grants`]: true for each stream that the user may use, in order.
    Grants(Vec<bool>),
    /// Reply to [`LayoutRequest::Findings`].
    Findings(Findings),
    /// Reply to [`LayoutRequest::Archiver`]: none if no archiver works beside the server.
    Archiver(Option<Box<ArchiverStatus>>),
    /// Reply to [`LayoutRequest::ReadArchive`].
    Archived(ArchiveAnswer),
}

impl LayoutReply {
    /// Makes a [`LayoutReply::SuspectProbed`], its text truncated to the limit.
    pub fn suspect_probed(trouble: Option<String>) -> Self {
        Self::SuspectProbed {
            trouble: trouble.map(truncate),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::TEXT_BYTES_MAX;

    /// Error texts of peers have any length; quoted ones must not.
    #[test]
    fn the_text_of_a_failed_probe_is_cut_to_the_limit() {
        let long = "\u{e9}".repeat(TEXT_BYTES_MAX);
        let LayoutReply::SuspectProbed { trouble } = LayoutReply::suspect_probed(Some(long)) else {
            panic!("another reply");
        };
        assert_eq!(trouble.map(|why| why.len()), Some(TEXT_BYTES_MAX));
        assert_eq!(
            LayoutReply::suspect_probed(None),
            LayoutReply::SuspectProbed { trouble: None }
        );
    }
}
