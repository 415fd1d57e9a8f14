//! The gRPC codes of etcd's errors, which clients match on.

use milonga_store::keys::error::EtcdError;
use tonic::{Code, Status};

/// An error as gRPC's clients get it.
pub(crate) trait GrpcError: ToString + Sized {
    fn code(&self) -> Code;

    fn into_status(self) -> Status {
        Status::new(self.code(), self.to_string())
    }

    /// The error as gRPC for Go prints it, which is etcd's reason for refusing a watcher.
    fn cancel_reason(&self) -> String {
        format!(
            "rpc error: code = {:?} desc = {}",
            self.code(),
            self.to_string()
        )
    }
}

impl GrpcError for EtcdError {
    fn code(&self) -> Code {
        match self {
            Self::EmptyKey
            | Self::KeyNotFound
            | Self::ValueProvided
            | Self::LeaseProvided
            | Self::TooManyOperations
            | Self::DuplicateKey
            | Self::InvalidSortOption
            | Self::RequestTooLarge
            | Self::AnswerTooLarge { .. }
            | Self::UserNameEmpty
            | Self::RoleNameEmpty
            | Self::AuthFailed
            | Self::InvalidAuthManagement
            | Self::PermissionNotGiven
            | Self::InvalidStep(_)
            | Self::UsersLimit(_) => Code::InvalidArgument,
            Self::Compacted | Self::FutureRevision | Self::TtlTooLarge => Code::OutOfRange,
            Self::LeaseNotFound => Code::NotFound,
            Self::LeaseExists
            | Self::NotEmpty
            | Self::OtherImport
            | Self::AuthNotEnabled
            | Self::NoRootUser
            | Self::NoRootRole
            | Self::UserExists
            | Self::UserNotFound
            | Self::RoleExists
            | Self::RoleNotFound
            | Self::RoleNotGranted
            | Self::PermissionNotGranted
            | Self::SecretInPlainText
            | Self::KeyspaceNeedsLogin
            | Self::ImpossibleStep(_)
            | Self::LoginsRequiredByPort => Code::FailedPrecondition,
            Self::TimedOut
            | Self::Unavailable(_)
            | Self::Importing
            | Self::LogLost
            | Self::Stopping
            | Self::LeaseKeysChanged => Code::Unavailable,
            Self::TooManyRequests
            | Self::NoSpace
            | Self::TooManyLogins
            | Self::OverLimit(_)
            | Self::RateExceeded => Code::ResourceExhausted,
            Self::Corrupt => Code::DataLoss,
            Self::InvalidToken => Code::Unauthenticated,
            Self::SortedRangeStream | Self::FilteredRangeStream => Code::Unimplemented,
            Self::PermissionDenied | Self::DeniedStep(_) => Code::PermissionDenied,
            Self::NoLeader
            | Self::NotLeader
            | Self::SessionExpired
            | Self::MissingLeaderKey
            | Self::WithoutCode(_) => Code::Unknown,
        }
    }
}
