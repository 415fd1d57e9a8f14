//! Errors with etcd's texts, which clients match on.

use milonga_objects::limits::{LimitError, PoolError};
use serde::{Deserialize, Serialize};

/// A refusal or failure. The outcome of an update may be stored, so new variants go at the end.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize, thiserror::Error)]
pub enum EtcdError {
    /// The request names no key.
    #[error("etcdserver: key is not provided")]
    EmptyKey,
    /// A put would keep the value or the lease of a key that does not exist.
    #[error("etcdserver: key not found")]
    KeyNotFound,
    /// A put has both a value and `ignore_value`.
    #[error("etcdserver: value is provided")]
    ValueProvided,
    /// A put has both a lease and `ignore_lease`.
    #[error("etcdserver: lease is provided")]
    LeaseProvided,
    /// A transaction has too many conditions or operations.
    #[error("etcdserver: too many operations in txn request")]
    TooManyOperations,
    /// A transaction may put a key twice, or both put and delete it.
    #[error("etcdserver: duplicate key given in txn request")]
    DuplicateKey,
    /// The sort order or the sort target is unknown.
    #[error("etcdserver: invalid sort option")]
    InvalidSortOption,
    /// A compaction has passed the revision.
    #[error("etcdserver: mvcc: required revision has been compacted")]
    Compacted,
    /// The keyspace has not reached the revision.
    #[error("etcdserver: mvcc: required revision is a future revision")]
    FutureRevision,
    /// The lease has ended, or was never granted.
    #[error("etcdserver: requested lease not found")]
    LeaseNotFound,
    /// Another lease has this id.
    #[error("etcdserver: lease already exists")]
    LeaseExists,
    /// The lifetime of the lease exceeds its limit.
    #[error("etcdserver: too large lease TTL")]
    TtlTooLarge,
    /// The request has too many bytes, or its ranges cover too many keys.
    #[error("etcdserver: request is too large")]
    RequestTooLarge,
    /// The outcome is unknown: the request may take effect later.
    #[error("etcdserver: request timed out")]
    TimedOut,
    /// The client lacks a right.
    #[error("etcdserver: permission denied")]
    PermissionDenied,
    /// An import has begun and not ended.
    #[error("the keys are being imported; if that has failed, begin it again")]
    Importing,
    /// An import needs a keyspace whose keys have never changed.
    #[error("there are keys already")]
    NotEmpty,
    /// The step belongs to an import that is no longer running.
    #[error("another import has begun, and replaces this one")]
    OtherImport,
    /// The cluster or this front end cannot answer; nothing was changed.
    #[error("{0}")]
    Unavailable(String),
    /// The election has no candidate.
    #[error("election: no leader")]
    NoLeader,
    /// The caller does not lead the election.
    #[error("election: not leader")]
    NotLeader,
    /// The caller's key was deleted while it waited in a queue.
    #[error("mutex: session is expired")]
    SessionExpired,
    /// This front end has lost the log: its watchers miss what others write.
    #[error("etcdserver: no leader")]
    LogLost,
    /// This front end shuts down.
    #[error("etcdserver: server stopped")]
    Stopping,
    /// Other requests hold the memory, or would delay this one beyond its deadline; or too many
    /// snapshots are being sent. Nothing was changed.
    #[error("etcdserver: too many requests")]
    TooManyRequests,
    /// The keyspace exceeds the quota of this front end, or a disk is full; nothing was changed.
    #[error("etcdserver: mvcc: database space exceeded")]
    NoSpace,
    /// A request of an election lacks the key of the leader.
    #[error("\"leader\" field must be provided")]
    MissingLeaderKey,
    /// A range stream asks for another order than ascending keys.
    #[error("RangeStream does not support custom sort orders")]
    SortedRangeStream,
    /// A range stream asks for a filter by revisions.
    #[error("RangeStream does not support revision filters")]
    FilteredRangeStream,
    /// The client has not logged in, or a new user has no name.
    #[error("etcdserver: user name is empty")]
    UserNameEmpty,
    /// A role has no name.
    #[error("etcdserver: role name is empty")]
    RoleNameEmpty,
    /// The name or the password is wrong.
    #[error("etcdserver: authentication failed, invalid user ID or password")]
    AuthFailed,
    /// A permission or a password hash is invalid, or the change would demote `root`.
    #[error("etcdserver: invalid auth management")]
    InvalidAuthManagement,
    /// A request to grant a permission has none.
    #[error("etcdserver: permission not given")]
    PermissionNotGiven,
    /// The token is not valid; the client must log in again.
    #[error("etcdserver: invalid auth token")]
    InvalidToken,
    /// The request needs logins to be enabled.
    #[error("etcdserver: authentication is not enabled")]
    AuthNotEnabled,
    /// Logins cannot be enabled without the user `root`.
    #[error("etcdserver: root user does not exist")]
    NoRootUser,
    /// Logins cannot be enabled until the user `root` has the role `root`.
    #[error("etcdserver: root user does not have root role")]
    NoRootRole,
    /// A user already has this name.
    #[error("etcdserver: user name already exists")]
    UserExists,
    /// No user has this name.
    #[error("etcdserver: user name not found")]
    UserNotFound,
    /// A role already has this name.
    #[error("etcdserver: role name already exists")]
    RoleExists,
    /// No role has this name.
    #[error("etcdserver: role name not found")]
    RoleNotFound,
    /// The user does not have the role.
    #[error("etcdserver: role is not granted to the user")]
    RoleNotGranted,
    /// The role does not have the permission.
    #[error("etcdserver: permission is not granted to the role")]
    PermissionNotGranted,
    /// A limit on logins, or on calls without one, is reached; try again later.
    #[error("etcdserver: too many requests")]
    TooManyLogins,
    /// A password or a token came over a connection without TLS.
    #[error("etcdserver: passwords and tokens are not accepted in plain text; connect with TLS")]
    SecretInPlainText,
    /// The settings of a port require logins, so no request can disable them.
    #[error(
        "etcdserver: a port requires logins, since it has TLS or --require-login; see `milonga user allow-anonymous`"
    )]
    LoginsRequiredByPort,
    /// A lease has got a key that was not checked against the client's rights (AUTH-22).
    #[error("etcdserver: the lease has got other keys meanwhile; repeat the request")]
    LeaseKeysChanged,
    /// A name or a number of users exceeds a limit that etcd does not have.
    #[error("etcdserver: {0}")]
    UsersLimit(String),
    /// A refusal by `Lock` or `Election`, where etcd keeps the text and loses the code.
    #[error("{0}")]
    WithoutCode(String),
    /// A step of a transaction is malformed, or breaks a limit of its topic.
    #[error("milonga: {0}")]
    InvalidStep(String),
    /// A step needs a topic, or a state of the cluster, that does not exist.
    #[error("milonga: {0}")]
    ImpossibleStep(String),
    /// The client lacks the right to a part of a transaction with steps.
    #[error("etcdserver: permission denied: {0}")]
    DeniedStep(String),
    /// The user has exceeded its write rate; nothing was changed.
    #[error("etcdserver: too many requests")]
    RateExceeded,
    /// The request would take the user beyond a limit, which the text names; nothing was changed.
    #[error("milonga: {0}")]
    OverLimit(String),
    /// The log has lost positions, so keys may be missing or outdated (ETCD-17). An admin accepts
    /// that with `etcdctl alarm disarm`.
    #[error("etcdserver: corrupt cluster")]
    Corrupt,
    /// The ranges of a transaction would return too many bytes; nothing was changed.
    #[error(
        "milonga: the answer would have more than {bytes_max} bytes; read each key once, and large ranges in pages or with `RangeStream`"
    )]
    AnswerTooLarge {
        /// The limit in this keyspace.
        bytes_max: u64,
    },
    /// A user with its own keyspace logs in at a port that would serve it as an anonymous client.
    #[error(
        "milonga: this user has its own keyspace, and the port needs no login; run `milonga user require-login`"
    )]
    KeyspaceNeedsLogin,
}

impl From<LimitError> for EtcdError {
    fn from(refusal: LimitError) -> Self {
        Self::OverLimit(refusal.to_string())
    }
}

impl From<PoolError> for EtcdError {
    fn from(error: PoolError) -> Self {
        match error {
            PoolError::Full => Self::TooManyRequests,
            PoolError::Limit(refusal) => refusal.into(),
        }
    }
}

impl EtcdError {
    /// True if the client lacks a login or a right.
    pub fn is_denial(&self) -> bool {
        matches!(
            self,
            Self::UserNameEmpty | Self::InvalidToken | Self::PermissionDenied | Self::DeniedStep(_)
        )
    }
}
