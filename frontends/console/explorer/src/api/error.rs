//! The error of all queries.

use milonga_client::Unavailable;
use milonga_objects::PlayError;

const RETENTION_ADVICE: &str = "by default, snapshots replace an object's history from about 1 MiB on; \
    `milonga stream retention NAME --age 1d` keeps a day of it, for a name such as `etcd` or `kafka`";

/// The reason why a query has no answer. It names nothing that the viewer may not see.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ExploreError {
    /// The viewer lacks a grant, whether the thing exists or not.
    #[error("permission denied; ask an administrator for a grant")]
    Forbidden,
    /// The thing does not exist, or did not at that position.
    #[error("there is no such {0}")]
    NotFound(&'static str),
    /// The log no longer has that state.
    #[error("that state is trimmed; choose a position from {oldest} on; {RETENTION_ADVICE}")]
    Trimmed {
        /// The oldest position from which on the object that failed can be read.
        oldest: u64,
    },
    /// The log no longer has that record. Each stream is trimmed by itself.
    #[error(
        "the positions from this one to {last} are trimmed, and later ones may be too; {RETENTION_ADVICE}"
    )]
    RecordTrimmed {
        /// The last of the adjoining positions that are known to be trimmed.
        last: u64,
    },
    /// Too many queries run, or a large state is still being loaded. Try again.
    #[error("the data is still being loaded; try again")]
    Busy,
    /// A field of the query is invalid.
    #[error("{0}")]
    BadQuery(String),
    /// The log could not be read. Try again.
    #[error("the log cannot be read: {0}")]
    Unavailable(String),
}

pub(crate) type Answer<T> = Result<T, ExploreError>;

impl ExploreError {
    pub(crate) fn bad(reason: impl Into<String>) -> Self {
        Self::BadQuery(reason.into())
    }
}

impl From<Unavailable> for ExploreError {
    fn from(error: Unavailable) -> Self {
        Self::Unavailable(error.to_string())
    }
}

impl From<PlayError> for ExploreError {
    fn from(error: PlayError) -> Self {
        match error {
            PlayError::Removed => Self::NotFound("object"),
            // Their reasons may quote data, or name other objects.
            PlayError::Operation { position, .. } | PlayError::Snapshot { position, .. } => {
                Self::Unavailable(format!(
                    "this program cannot apply the record at position {position}"
                ))
            }
            PlayError::Undecided { position, .. } => Self::Unavailable(format!(
                "the write at position {position} has no outcome yet"
            )),
            other => Self::Unavailable(other.to_string()),
        }
    }
}
