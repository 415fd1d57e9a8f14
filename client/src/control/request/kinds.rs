//! Change requests, which name servers by name or address, and why they fail.

use milonga_wire::{Address, Position, RestartTrust, Role, ServerName, Span, Spread, WriteMode};

use crate::cluster::calls::ServerFailure;
use crate::cluster::retry::Unavailable;
use crate::control::change::error::ChangeError;

/// A change of the layout that an operator asks for. Servers are given by name, or new ones by
/// address.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ChangeRequest {
    /// The same servers in their present incarnations, with a new bootstrap of the sequencer.
    Rebuild,
    /// Removes a unit from every chain; a spare, if there is one, replaces it in the same term.
    Evict {
        /// The unit; with `force` several, `A,B`.
        unit: String,
        /// True to give up data that only it holds.
        force: bool,
    },
    /// Replaces a unit in the open segment.
    Replace {
        /// The unit that leaves.
        old: String,
        /// The unit that joins: a spare, or a new one.
        new: String,
        /// True to give up data that only the old one holds.
        force: bool,
    },
    /// Adds a unit to the end of a chain of the open segment.
    AddUnit {
        /// The chain's number.
        chain: usize,
        /// The unit.
        unit: String,
    },
    /// Removes a unit permanently, without a replacement.
    RemoveUnit {
        /// The unit.
        unit: String,
    },
    /// Adds a chain to the open segment.
    AddChain {
        /// Its units, head first.
        units: Vec<String>,
    },
    /// Removes chains from the open segment. Their units keep what they hold of closed segments.
    RemoveChains {
        /// Their numbers.
        chains: Vec<usize>,
    },
    /// Removes chains that have no units left, and gives up data that only their units held.
    LoseChains {
        /// Their numbers.
        chains: Vec<usize>,
        /// New units, head first, that form a chain in their place; may be empty if there are other
        /// chains.
        instead: Vec<String>,
    },
    /// A request that may lose data, for a log whose end no sequencer knows any more.
    Beyond {
        /// The first new position: above everything that was ever appended.
        end: Position,
        /// The request.
        request: Box<ChangeRequest>,
    },
    /// Adds a spare log unit.
    AddSpare {
        /// The unit; or several, `A,B`, for chains that take no appends without all of them.
        unit: String,
    },
    /// Removes a unit once others hold everything that it holds.
    Drain {
        /// The unit.
        unit: String,
    },
    /// Lets short chains take spares, and copies closed ranges with too few copies.
    Heal,
    /// Lets chains whose units have all restarted go on with two of them, this once. Records are
    /// lost, and their positions issued again, if those came back with older data.
    ContinueOnTrust,
    /// Makes a standby issue positions.
    MoveSequencer {
        /// The standby.
        to: String,
    },
    /// Adds a standby sequencer.
    AddStandby {
        /// Its address.
        sequencer: String,
    },
    /// Removes a standby sequencer.
    RemoveStandby {
        /// Its name.
        sequencer: String,
    },
    /// Replaces the layout servers from the next term on.
    SetLayoutServers {
        /// All of them: 1, 3 or 5.
        servers: Vec<String>,
    },
    /// Sets the positions per stripe of the open segment.
    StripeWidth(u32),
    /// Sets the write mode of new records.
    Writes(WriteMode),
    /// Sets the wanted units per chain.
    Replicas(u16),
    /// Sets the units that every chain needs for positions to be issued.
    MinReplicas(u16),
    /// Sets the restarts after which a unit that shows no sign of a loss can vouch for its chain.
    TrustRestarted(RestartTrust),
    /// Sets the places that the units of each chain must cover.
    Spread(Spread),
    /// Sets the seconds for which a silent machine keeps its place.
    RebuildAfter(u32),
    /// Raises the feature level to the newest of this program, forever. All servers and machines
    /// must answer, and support it. Clients that do not are refused from then on.
    Upgrade,
    /// Gives up what these positions held and no unit that answers holds.
    DeclareLost(Span),
    /// Sets new addresses of servers: [`relocate`](crate::control::caretaking::relocate) finds out
    /// which ones, and makes a client that reaches them there.
    Relocate {
        /// Each server with its new address.
        servers: Vec<(ServerName, Address)>,
    },
}

impl ChangeRequest {
    /// The least role that may ask for it. Only admins may lose data, or lock older programs out.
    pub fn needs(&self) -> Role {
        let trusts = matches!(
            self,
            Self::ContinueOnTrust
                | Self::TrustRestarted(RestartTrust::Always | RestartTrust::SameBoot)
        );
        if self.may_lose() || trusts || *self == Self::Upgrade {
            Role::Admin
        } else {
            Role::Control
        }
    }

    /// True if the request gives positions up.
    pub fn may_lose(&self) -> bool {
        matches!(
            self,
            Self::Evict { force: true, .. }
                | Self::Replace { force: true, .. }
                | Self::LoseChains { .. }
                | Self::Beyond { .. }
                | Self::DeclareLost(_)
        )
    }
}

/// The error of a change request. Unless the variant says otherwise, nothing was sealed or changed.
/// If too few layout servers answered, the change may still take effect later: see [`ChangeError`].
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeRequestError {
    /// The certificate does not allow it. No server was called.
    #[error(
        "a {has} certificate may not make this change; use one of role {needs}, from `milonga certs issue --role {needs}`"
    )]
    Role {
        /// The caller's role.
        has: Role,
        /// The least role that may ask for it.
        needs: Role,
    },
    /// The request is invalid for any layout.
    #[error("{0}")]
    Invalid(String),
    /// The layout has no such server or chain.
    #[error("the layout has no {what} {wanted}; expected one of: {}", .there.join(", "))]
    NotFound {
        /// The kind of thing that was looked for.
        what: &'static str,
        /// Its name or number in the request.
        wanted: String,
        /// The names or numbers in the layout.
        there: Vec<String>,
    },
    /// The request does not fit this layout, or the state of a server.
    #[error("{0}")]
    Precondition(String),
    /// A server that must take part does not answer as one of this cluster.
    #[error(
        "{address} does not answer as a {kind} of this cluster: {why}; expected a running server with a certificate of this cluster's authority; check its address and its log"
    )]
    UnknownServer {
        /// The address in the request.
        address: String,
        /// The expected kind.
        kind: &'static str,
        /// The answer of the server, or of the network.
        why: ServerFailure,
    },
    /// The layout could not be read.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The change was begun and not decided, or is not in effect yet.
    #[error(transparent)]
    Change(#[from] ChangeError),
    /// Other clients changed the layout in every attempt.
    #[error("other clients changed the layout first, {0} times; try again")]
    Superseded(u32),
}
