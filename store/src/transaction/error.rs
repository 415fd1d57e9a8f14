//! The reasons why a transaction did not take place, or is not known to have.

use milonga_objects::limits::LimitError;
use milonga_objects::{DecideError, OpenError, PlayError, TransactError, UpdateError};

use crate::keys::error::EtcdError;

/// The failure of a call to the store. Nothing was changed, unless [`StoreError::is_unknown`].
///
/// A condition that does not hold is no error: see
/// [`StoreOutcome::succeeded`](crate::StoreOutcome::succeeded).
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// A condition or a step is malformed, or breaks a limit of its topic. The text names it.
    #[error("{0}")]
    Invalid(String),
    /// A step names this topic, which does not exist. Transactions create none.
    #[error("there is no topic `{0}`; create it with `milonga topic create`")]
    UnknownTopic(String),
    /// The user lacks a grant. The text names the action and its subject.
    #[error("the user may not {0}; see `milonga user grant`")]
    Denied(String),
    /// The keyspace refuses an operation as etcd would, for example above its quota.
    #[error(transparent)]
    Keys(#[from] EtcdError),
    /// The key of a record for a writable change feed does not have the revision in its header.
    #[error("the key `{0}` has another revision than its header expects; read it again")]
    OtherRevision(String),
    /// The idempotency key belongs to a transaction with other conditions or steps.
    #[error("the idempotency key was used for another transaction; choose a new one")]
    ReusedKey,
    /// The cluster cannot serve the call at present, for this reason. Try again.
    #[error("{0}; try again")]
    Unavailable(String),
    /// The keyspace or a topic could not be opened or read.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The log has failed. [`StoreError::is_unknown`] tells if the transaction may take place.
    #[error(transparent)]
    Write(#[from] DecideError),
    /// It took place, but has fewer copies than `min.insync.replicas` of this topic demands, since
    /// a log unit failed meanwhile. Treat it like an unknown outcome.
    #[error("the records for `{0}` were written with fewer copies than `min.insync.replicas`")]
    UnderReplicated(String),
    /// It would take its user beyond a limit. Only front ends apply those.
    #[error(transparent)]
    OverLimit(#[from] LimitError),
}

impl StoreError {
    /// True if the user lacks a grant: for a step, or for the other keys of a lease.
    pub fn is_denial(&self) -> bool {
        matches!(
            self,
            Self::Denied(_) | Self::Keys(EtcdError::PermissionDenied)
        )
    }

    /// The message for a user whose transaction has an unknown outcome.
    pub const UNKNOWN_ADVICE: &str = "the outcome of the transaction is unknown; repeat it if it has an idempotency key, or else read its keys";

    /// True if the transaction may have taken place, or may still. To find out, repeat it with the
    /// same idempotency key.
    pub fn is_unknown(&self) -> bool {
        matches!(
            self,
            Self::Write(
                DecideError::Undecided { .. }
                    | DecideError::Update(UpdateError::Unknown { .. } | UpdateError::Unresolved(_))
            ) | Self::UnderReplicated(_)
        )
    }
}

impl From<PlayError> for StoreError {
    fn from(error: PlayError) -> Self {
        Self::Open(error.into())
    }
}

impl From<TransactError<Self>> for StoreError {
    fn from(error: TransactError<Self>) -> Self {
        match error {
            TransactError::Body(error) => error,
            TransactError::Conflict(_) => Self::Unavailable(
                "other writers kept changing the result of a condition".to_owned(),
            ),
            TransactError::Play(error) => error.into(),
            TransactError::Update(error) => Self::Write(error.into()),
            TransactError::Undecided { position, why } => {
                Self::Write(DecideError::Undecided { position, why })
            }
        }
    }
}

/// A key or a name as errors show it. gRPC sends them in a header, whose size clients limit.
pub(crate) fn shown(name: impl AsRef<[u8]>) -> String {
    const BYTES_MAX: usize = 256;

    let name = name.as_ref();
    match name.get(..BYTES_MAX) {
        Some(start) => format!("{}...", start.escape_ascii()),
        None => name.escape_ascii().to_string(),
    }
}
