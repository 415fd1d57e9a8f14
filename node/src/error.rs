//! Errors of a node.

use std::error::Error;
use std::sync::Arc;

use milonga_client::control::caretaking::NotReady;
use milonga_client::control::membership::MembershipError;
use milonga_wire::limits::MACHINE_UNITS_MAX;

/// An error of the program that runs the node. The node hands it back unchanged.
pub type PlatformError = Box<dyn Error + Send + Sync>;

/// The reason why a node does not start, or cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    /// The layout server refuses the directory at this path.
    #[error("{0}: {1}")]
    LayoutDirectory(String, milonga_layout::OpenError),
    /// A log unit refuses the directory at this path.
    #[error("{0}: {1}")]
    UnitDirectory(String, milonga_logunit::store::OpenError),
    /// The machine was asked for one more log unit than it may run.
    #[error("the machine runs {MACHINE_UNITS_MAX} log units, the limit")]
    TooManyUnits,
    /// The cluster does not list the machine, and a retry would not change that.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The machine has joined, but no other machine reaches it at its address.
    #[error("{0}; then start it again")]
    Unreached(NotReady),
    /// The peers of a new machine speak another protocol, or do not trust it.
    #[error("{0}")]
    Incompatible(String),
    /// The platform has failed, or the first start of a front end.
    #[error("{0}")]
    Platform(Arc<dyn Error + Send + Sync>),
}

impl From<PlatformError> for NodeError {
    fn from(error: PlatformError) -> Self {
        Self::Platform(error.into())
    }
}
