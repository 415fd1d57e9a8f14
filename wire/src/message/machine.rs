//! Requests to a machine itself, and its replies. Its servers have addresses of their own.
//!
//! A machine also answers [`LayoutRequest::Newest`](crate::LayoutRequest::Newest) with the layout
//! that it has read last, so that its address leads clients to the layout servers.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Address, FrontendReport, ServerName, TrustRecord};

/// Requests to a machine.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum MachineRequest {
    /// Asks for its [`MachineDescription`].
    Describe,
    /// Starts the log unit with this number, on an empty directory if it has none. Idempotent.
    /// Control only.
    OpenUnit {
        /// The number of the unit.
        number: u16,
    },
    /// Asks for a join token. Nothing is stored until it is used. Admins only.
    IssueToken {
        /// Time for which it can be used, at most
        /// [`TOKEN_SECONDS_MAX`](crate::limits::TOKEN_SECONDS_MAX).
        valid_seconds: u32,
    },
    /// Uses up the caller's token, and lists the caller as a machine. If the reply is lost, repeat
    /// the request with the same secret.
    Join(Box<JoinRequest>),
    /// Asks whether it keeps data of another history.
    FindSetAside,
    /// Asks for its front ends. The holder of a token may, too: it compares them with its own.
    ListFrontEnds,
    /// Asks for the trust record that it applies.
    DescribeTrust,
    /// Asks for the keys of the authorities in that record. Only a member gets them, and only on a
    /// connection with its pinned key.
    FetchAuthorityKeys,
    /// Asks for the clients whose certificates it has issued, which end with its removal.
    ListCertifiedClients,
}

impl MachineRequest {
    /// Verb for messages and metrics.
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Describe => "describe a machine",
            Self::OpenUnit { .. } => "open a log unit",
            Self::IssueToken { .. } => "issue a join token",
            Self::Join(_) => "join",
            Self::FindSetAside => "ask for findings",
            Self::ListFrontEnds => "list front ends",
            Self::DescribeTrust => "ask for the trust record",
            Self::FetchAuthorityKeys => "fetch the keys of the authorities",
            Self::ListCertifiedClients => "list certified clients",
        }
    }
}

/// A new machine, as it presents itself.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The name that it wants, without a place. None: the cluster chooses one.
    pub name: Option<String>,
    /// Its place, as in `eu-west.a`.
    pub zone: Option<String>,
    /// Address at which the others reach it.
    pub address: Address,
    /// A random text that it has stored before this request.
    pub secret: SecretText,
}

/// A text that must not appear in logs.
#[derive(Clone, Eq, PartialEq, Serialize, Deserialize)]
pub struct SecretText(pub String);

impl fmt::Debug for SecretText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// Description that a machine gives of itself.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct MachineDescription {
    /// Name in its certificate.
    pub name: ServerName,
    /// True if no cluster has ever listed its directory.
    pub is_new: bool,
    /// True if it has read a layout since its start, and is not stopping.
    pub is_serving: bool,
    /// The room on its disk.
    pub space: MachineSpace,
    /// The numbers of the log units that run.
    pub units: Vec<u16>,
    /// A number above those of all its units, also of those that could not be started.
    pub next_unit: u16,
}

/// The room on the disk of a machine.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum MachineSpace {
    /// It can take further units.
    Ample,
    /// It has little room left, compared with its data.
    Low,
    /// It refuses new records.
    Full,
}

/// Replies of a machine.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum MachineReply {
    /// Reply to [`MachineRequest::Describe`].
    Described(MachineDescription),
    /// Reply to [`MachineRequest::OpenUnit`].
    Opened,
    /// Reply to [`MachineRequest::IssueToken`].
    Token(SecretText),
    /// No longer sent. It keeps its place, since variants are encoded by their numbers.
    Joined {
        /// The name of the new machine, with its place.
        name: ServerName,
        /// The certificates of the cluster's authority, as PEM.
        authorities: String,
        /// The authority's key, as PEM. With it the machine issues its own certificates.
        authority_key: SecretText,
    },
    /// Reply to [`MachineRequest::FindSetAside`]: true if it does.
    HasSetAside(bool),
    /// Reply to [`MachineRequest::ListFrontEnds`].
    FrontEnds(Vec<FrontendReport>),
    /// Reply to [`MachineRequest::DescribeTrust`].
    Trust(Box<TrustRecord>),
    /// Reply to [`MachineRequest::FetchAuthorityKeys`]: those that it holds, as PEM.
    AuthorityKeys(SecretText),
    /// Reply to [`MachineRequest::Join`].
    JoinedWithTrust(Box<JoinGrant>),
    /// Reply to [`MachineRequest::ListCertifiedClients`]: their names, in order.
    CertifiedClients(Vec<ServerName>),
}

/// All that a new machine gets from its cluster.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub struct JoinGrant {
    /// Its name, with its place.
    pub name: ServerName,
    /// The certificates of the cluster's authorities, as PEM, the current one first.
    pub authorities: String,
    /// The key of the current one, as PEM.
    pub authority_key: SecretText,
    /// The keys of those in the trust record, as PEM.
    pub listed_keys: SecretText,
    /// The trust record, which the machine applies before it serves.
    pub trust: TrustRecord,
}
