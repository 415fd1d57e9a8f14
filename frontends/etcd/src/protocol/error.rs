//! Errors with etcd's texts and codes, which clients match on.

use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

/// A refusal or failure. The outcome of an update may be stored, so new variants go at the end.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum EtcdError {
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    #[error("etcdserver: key not found")]
    KeyNotFound,
    #[error("etcdserver: value is provided")]
    ValueProvided,
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    #[error("etcdserver: too many operations in txn request")]
    TooManyOperations,
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    #[error("etcdserver: too large lease TTL")]
    TtlTooLarge,
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// The outcome is unknown: the request may take effect later.
    #[error("etcdserver: request timed out")]
    TimedOut,
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    #[error("the keys are being imported; if that has failed, begin it again")]
    Importing,
    #[error("there are keys already")]
    NotEmpty,
    #[error("another import has begun, and replaces this one")]
    OtherImport,
    /// The cluster or this front end cannot answer; nothing was changed.
    #[error("{0}")]
    Unavailable(String),
    #[error("election: no leader")]
    NoLeader,
    #[error("election: not leader")]
    NotLeader,
    #[error("mutex: session is expired")]
    SessionExpired,
    /// This front end has lost the log: its watchers miss what others write.
    #[error("etcdserver: no leader")]
    LogLost,
    /// This front end shuts down.
    #[error("etcdserver: server stopped")]
    Stopping,
    /// Other large requests hold the memory, or too many snapshots are being sent; nothing was
    /// changed.
    #[error("etcdserver: too many requests")]
    TooManyLargeRequests,
    /// The keyspace exceeds the quota of this front end, or a disk is full; nothing was changed.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    #[error("\"leader\" field must be provided")]
    MissingLeaderKey,
    #[error("RangeStream does not support custom sort orders")]
    SortedRangeStream,
    #[error("RangeStream does not support revision filters")]
    FilteredRangeStream,
}

impl EtcdError {
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOperations
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::RequestTooLarge => Code::InvalidArgument,
            Self::Compacted | Self::FutureRevision | Self::TtlTooLarge => Code::OutOfRange,
            Self::LeaseNotFound => Code::NotFound,
            Self::LeaseExists | Self::NotEmpty | Self::OtherImport => Code::FailedPrecondition,
            Self::TimedOut
            | Self::Unavailable(_)
            | Self::Importing
            | Self::LogLost
            | Self::Stopping => Code::Unavailable,
            Self::TooManyLargeRequests | Self::NoSpace => Code::ResourceExhausted,
            Self::SortedRangeStream | Self::FilteredRangeStream => Code::Unimplemented,
            Self::PermissionDenied => Code::PermissionDenied,
            Self::NoLeader | Self::NotLeader | Self::SessionExpired | Self::MissingLeaderKey => {
                Code::Unknown
            }
        }
    }
}

impl From<EtcdError> for Status {
    fn from(error: EtcdError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}
