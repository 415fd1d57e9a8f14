//! The reasons why a change was not made, or is not known to be. Pure.

use std::fmt::Display;

use axum::http::StatusCode;
use milonga_objects::limits::LimitError;
use milonga_objects::{OpenError, PlayError};
use milonga_store::StoreError;
use milonga_store::namespace::WriteFailure;
use milonga_store::topics::error::{AdminError, KafkaError};

/// The data is as before, except after [`ChangeError::Unknown`] and [`ChangeError::Incomplete`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum ChangeError {
    #[error("this console only reads, since it runs with `--changes none`")]
    ReadOnly,
    #[error(
        "changes need a login; start the console with `--require-login`, or with `--changes all`, which on a machine is `--console-option changes=all`"
    )]
    Anonymous,
    #[error("the cluster is a mirror; make the change at its source")]
    Mirror,
    /// The text names the action and its subject.
    #[error("you may not {0}; ask an administrator for a grant")]
    Denied(String),
    #[error("there is no such {0}")]
    NotFound(&'static str),
    /// The request is malformed, or breaks a rule of its topic or keyspace.
    #[error("{0}")]
    Invalid(String),
    /// The present state rules the change out.
    #[error("{0}")]
    Conflict(&'static str),
    #[error(transparent)]
    Limit(#[from] LimitError),
    #[error("nothing was changed: {0}")]
    Unavailable(String),
    #[error("the change may or may not take place; look at the data before you repeat it")]
    Unknown,
    #[error("the topic was created, but may miss changes until a Kafka front end runs: {0}")]
    Incomplete(String),
}

impl ChangeError {
    pub(super) fn denied(action: impl Display) -> Self {
        Self::Denied(action.to_string())
    }

    pub(super) fn unavailable(reason: impl Display) -> Self {
        Self::Unavailable(reason.to_string())
    }

    pub(crate) fn status_and_code(&self) -> (StatusCode, &'static str) {
        match self {
            Self::ReadOnly | Self::Anonymous | Self::Mirror | Self::Denied(_) => {
                (StatusCode::FORBIDDEN, "denied")
            }
            Self::NotFound(_) => (StatusCode::NOT_FOUND, "not-found"),
            Self::Invalid(_) => (StatusCode::BAD_REQUEST, "malformed"),
            Self::Limit(_) => (StatusCode::INSUFFICIENT_STORAGE, "limit"),
            Self::Conflict(_) => (StatusCode::CONFLICT, "conflict"),
            Self::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
            Self::Unknown | Self::Incomplete(_) => (StatusCode::GATEWAY_TIMEOUT, "unknown"),
        }
    }
}

impl From<StoreError> for ChangeError {
    fn from(error: StoreError) -> Self {
        match error {
            _ if error.is_unknown() => Self::Unknown,
            StoreError::UnderReplicated(_) => Self::Unknown,
            StoreError::OverLimit(refusal) => refusal.into(),
            StoreError::Denied(action) => Self::Denied(action),
            StoreError::UnknownTopic(_) => Self::NotFound("topic"),
            StoreError::Invalid(_)
            | StoreError::Keys(_)
            | StoreError::OtherRevision(_)
            | StoreError::ReusedKey => Self::Invalid(error.to_string()),
            StoreError::Unavailable(_) | StoreError::Open(_) | StoreError::Write(_) => {
                Self::unavailable(error)
            }
        }
    }
}

impl From<AdminError> for ChangeError {
    fn from(AdminError { error, message }: AdminError) -> Self {
        match error {
            KafkaError::UnknownTopic => Self::NotFound("topic"),
            KafkaError::TopicExists => Self::Conflict("the topic exists already"),
            KafkaError::NonEmptyGroup => {
                Self::Conflict("the group has members; stop its consumers first")
            }
            KafkaError::InvalidGroup => {
                Self::Invalid("a group needs a name of 1 to 32,767 bytes".to_owned())
            }
            KafkaError::TimedOut => Self::Unknown,
            KafkaError::NotReadable
            | KafkaError::NotWritten
            | KafkaError::ArchiveFailed
            | KafkaError::ArchiveLate => Self::unavailable("the log does not answer; try again"),
            KafkaError::DiskFull => Self::unavailable("a disk is full; free some space"),
            KafkaError::ClusterForbidden => {
                Self::unavailable("the console's own certificate may not write")
            }
            _ => Self::Invalid(
                message.unwrap_or_else(|| format!("Kafka's error {} ({error:?})", error.code())),
            ),
        }
    }
}

impl From<KafkaError> for ChangeError {
    fn from(error: KafkaError) -> Self {
        AdminError::from(error).into()
    }
}

impl From<WriteFailure> for ChangeError {
    fn from(failure: WriteFailure) -> Self {
        match failure {
            WriteFailure::NotWritten(why) => why.into(),
            WriteFailure::Partial(_) => Self::Unknown,
        }
    }
}

impl From<OpenError> for ChangeError {
    fn from(error: OpenError) -> Self {
        Self::unavailable(error)
    }
}

impl From<PlayError> for ChangeError {
    fn from(error: PlayError) -> Self {
        Self::unavailable(error)
    }
}
