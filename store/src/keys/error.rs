//! Errors with etcd's texts, which clients match on.

use serde::{Deserialize, Serialize};

/// A refusal or failure. The outcome of an update may be stored, so new variants go at the end.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum EtcdError {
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
    #[error("etcdserver: user name is empty")]
    UserNameEmpty,
    #[error("etcdserver: role name is empty")]
    RoleNameEmpty,
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    #[error("etcdserver: root user does not exist")]
    NoRootUser,
    #[error("etcdserver: root user does not have root role")]
    NoRootRole,
    #[error("etcdserver: user name already exists")]
    UserExists,
    #[error("etcdserver: user name not found")]
    UserNotFound,
    #[error("etcdserver: role name already exists")]
    RoleExists,
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    #[error("etcdserver: too many requests")]
    TooManyLogins,
    #[error("etcdserver: passwords and tokens are not accepted in plain text; connect with TLS")]
    SecretInPlainText,
    #[error("etcdserver: this front end requires logins, since it has TLS or --require-login")]
    LoginsRequiredByPort,
    #[error("etcdserver: the lease has got other keys meanwhile; repeat the request")]
    LeaseKeysChanged,
    /// A name or a number of users exceeds a limit that etcd does not have.
    #[error("etcdserver: {0}")]
    UsersLimit(String),
    /// A refusal by `Lock` or `Election`, where etcd keeps the text and loses the code.
    #[error("{0}")]
    WithoutCode(String),
}

impl EtcdError {
    /// True if the client lacks a login or a right.
    pub fn is_denial(&self) -> bool {
        matches!(
            self,
            Self::UserNameEmpty | Self::InvalidToken | Self::PermissionDenied
        )
    }
}
