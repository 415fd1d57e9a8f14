//! Failures of commands: a sentence, and an exit code by kind.
//!
//! `error: what; expected …; try …`. Messages come from the libraries; only the kind is chosen
//! here.

use std::fmt;
use std::process::ExitCode;

use milonga_archive::archive::ArchiveError;
use milonga_archive::backup::{BackupError, OfflineBackupError, OpenBackupError, StoreError};
use milonga_archive::mirror::PromotionError;
use milonga_archive::restore::RestoreBackupError;
use milonga_archive::stopped_cluster::StoppedClusterError;
use milonga_client::control::archive::ArchiveChangeError;
use milonga_client::control::caretaking::{ReappendError, ResetError};
use milonga_client::control::membership::MembershipError;
use milonga_client::control::transfer::{MirrorError, RestoreError};
use milonga_client::control::trust::TrustError;
use milonga_client::control::{ChangeError, ChangeRequestError, InitError, PlanError, RepairError};
use milonga_client::{AppendError, ServerFailure, TrimError, Unavailable};
use milonga_frontend_server::entries::StartPositionError;
use milonga_frontend_server::listener::ListenError;
use milonga_frontend_server::refusal::RefusalClass;
use milonga_host::CallError;
use milonga_node::NodeError;
use milonga_objects::lock::LockError;
use milonga_objects::map::LeaseError;
use milonga_objects::retention::{LocalRetentionError, RetentionError, StreamTrimError};
use milonga_objects::users::UsersError;
use milonga_objects::{
    AtError, DecideError, OpenError, PlayError, RollBackError, SnapshotError, UpdateError,
};
use milonga_store::topics::namespace_admin::ExpireError;
use milonga_wire::Refusal;

/// Kinds of failures, with their exit codes.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum FailureKind {
    /// Refused or failed; a retry brings the same result.
    Failed = 1,
    /// Invalid command line.
    Usage = 2,
    /// Servers do not answer, or too few; a retry may help.
    Unavailable = 3,
    /// A precondition does not hold.
    Conflict = 4,
    /// The requested thing does not exist.
    NotFound = 5,
    /// Unknown outcome.
    Unknown = 6,
    /// Damage or a violated invariant.
    Damage = 10,
}

/// The message of an error of clap as one line, without its usage and its hints.
pub(crate) fn first_paragraph(error: &clap::Error) -> String {
    let text = error.to_string();
    let lines = text.lines().map(str::trim);
    let lines: Vec<_> = lines.take_while(|it| !it.is_empty()).collect();
    lines.join(" ").replacen("error: ", "", 1)
}

impl From<FailureKind> for ExitCode {
    fn from(code: FailureKind) -> Self {
        Self::from(code as u8)
    }
}

/// A failed command.
#[derive(Clone, Debug)]
pub struct Failure {
    /// Kind of the failure.
    pub code: FailureKind,
    text: String,
    /// Exit code of a command that was run for the user.
    command: Option<u8>,
    /// True if a full disk has refused a write.
    pub(crate) is_disk_full: bool,
}

pub(crate) type Outcome<T = ()> = Result<T, Failure>;

impl Failure {
    /// Creates a failure of the given kind.
    pub fn new(code: FailureKind, text: impl fmt::Display) -> Self {
        let text = text.to_string();
        Self {
            code,
            text,
            command: None,
            is_disk_full: false,
        }
    }

    /// Exits with the code of a command that was run for the user.
    #[must_use]
    pub fn as_command(self, code: Option<i32>) -> Self {
        let command = code.and_then(|code| u8::try_from(code).ok());
        Self { command, ..self }
    }

    /// The exit code of the process.
    pub fn exit_code(&self) -> ExitCode {
        self.command.map_or(self.code.into(), ExitCode::from)
    }

    /// Creates a failure that a retry does not change.
    pub fn failed(text: impl fmt::Display) -> Self {
        Self::new(FailureKind::Failed, text)
    }

    /// Creates a failure for an invalid command line.
    pub fn usage(text: impl fmt::Display) -> Self {
        Self::new(FailureKind::Usage, text)
    }

    pub(crate) fn unavailable(text: impl fmt::Display) -> Self {
        Self::new(FailureKind::Unavailable, text)
    }

    pub(crate) fn conflict(text: impl fmt::Display) -> Self {
        Self::new(FailureKind::Conflict, text)
    }

    pub(crate) fn not_found(text: impl fmt::Display) -> Self {
        Self::new(FailureKind::NotFound, text)
    }

    pub(crate) fn damage(text: impl fmt::Display) -> Self {
        Self::new(FailureKind::Damage, text)
    }

    /// Creates a failure for an unusable file or directory.
    pub fn file(path: &std::path::Path, why: impl fmt::Display) -> Self {
        Self::failed(format!("cannot use {}: {why}", path.display()))
    }

    /// Puts `subject` before the message.
    #[must_use]
    pub fn about(self, subject: impl fmt::Display) -> Self {
        Self {
            text: format!("{subject}: {}", self.text),
            ..self
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Failure {}

/// The kind of failure for a refusal.
fn code_of(refusal: &Refusal) -> FailureKind {
    match RefusalClass::of(refusal) {
        RefusalClass::Temporary => FailureKind::Unavailable,
        RefusalClass::Conflict => FailureKind::Conflict,
        RefusalClass::Permanent => FailureKind::Failed,
    }
}

fn code_of_server(failure: &ServerFailure) -> FailureKind {
    match failure {
        ServerFailure::Refused(_, refusal) => code_of(refusal),
        ServerFailure::Call(CallError::Protocol { .. } | CallError::Untrusted { .. }) => {
            FailureKind::Failed
        }
        ServerFailure::Call(_) => FailureKind::Unavailable,
    }
}

impl From<milonga_host::TaskPanic> for Failure {
    fn from(panic: milonga_host::TaskPanic) -> Self {
        Self::failed(panic)
    }
}

impl From<NodeError> for Failure {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Membership(error) => error.into(),
            NodeError::Platform(error) => error
                .downcast_ref()
                .cloned()
                .unwrap_or_else(|| Self::failed(error)),
            NodeError::Unreached(_) => Self::unavailable(error),
            NodeError::LayoutDirectory(..)
            | NodeError::UnitDirectory(..)
            | NodeError::TooManyUnits
            | NodeError::Incompatible(_) => Self::failed(error),
        }
    }
}

impl From<ServerFailure> for Failure {
    fn from(error: ServerFailure) -> Self {
        Self::new(code_of_server(&error), error)
    }
}

impl From<Unavailable> for Failure {
    fn from(error: Unavailable) -> Self {
        let code = match &error {
            Unavailable::Deadline(..) => FailureKind::Unavailable,
            Unavailable::Refused(_, refusal) => code_of(refusal),
            Unavailable::HandedOver(_) | Unavailable::Inconsistent(_) | Unavailable::Archive(_) => {
                return Self::unavailable(error);
            }
            Unavailable::Diverged { .. } => FailureKind::Damage,
            _ => FailureKind::Failed,
        };
        let hint = match code {
            FailureKind::Unavailable => "; try again, or run `milonga cluster status`",
            FailureKind::Damage => "; stop writing and run `milonga cluster status`",
            _ => "",
        };
        Self {
            is_disk_full: matches!(error, Unavailable::Refused(_, Refusal::DiskFull)),
            ..Self::new(code, format!("{error}{hint}"))
        }
    }
}

impl From<AppendError> for Failure {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::NotAppended { why } => Self::from(why).about("not appended"),
            AppendError::Partly { positions, why } => {
                let there = positions.iter().flatten().count();
                let text = format!("{there} of {} records were appended", positions.len());
                Self::from(why).about(text)
            }
            AppendError::Unknown { saved, why, .. } => Self::new(
                FailureKind::Unknown,
                format!(
                    "the outcome of the append is unknown ({why}); try `milonga log append --resume {saved}`"
                ),
            ),
        }
    }
}

impl From<UpdateError> for Failure {
    fn from(error: UpdateError) -> Self {
        match error {
            UpdateError::TooLarge { .. }
            | UpdateError::TooMany { .. }
            | UpdateError::TableFull { .. } => Self::failed(error),
            UpdateError::NotAppended(why) => Self::from(why).about("not written"),
            UpdateError::Removed => Self::not_found(error),
            UpdateError::Unresolved(_) => Self::new(FailureKind::Unknown, error.to_string()),
            UpdateError::Unknown { saved, why } => Self::new(
                FailureKind::Unknown,
                format!(
                    "the outcome of the write is unknown: {why}; try `milonga log append --resume {saved}`"
                ),
            ),
        }
    }
}

impl From<ChangeError> for Failure {
    fn from(error: ChangeError) -> Self {
        let code = match &error {
            ChangeError::Plan(PlanError::TooManySegments | PlanError::Refused(_))
            | ChangeError::Stuck { .. } => FailureKind::Failed,
            ChangeError::Server(failure) => code_of_server(failure),
            _ => FailureKind::Unavailable,
        };
        let hint = match code {
            FailureKind::Unavailable => "; try again when the named servers are running",
            _ => "",
        };
        Self::new(code, format!("no new term was made: {error}{hint}"))
    }
}

impl From<ExpireError> for Failure {
    fn from(error: ExpireError) -> Self {
        match error {
            ExpireError::NotFound(_) => Self::not_found(error),
            ExpireError::LevelTooLow(_) => Self::conflict(error),
            ExpireError::Log(error) => error.into(),
        }
    }
}

impl From<milonga_store::StoreError> for Failure {
    fn from(error: milonga_store::StoreError) -> Self {
        use milonga_store::StoreError;

        match error {
            StoreError::UnderReplicated(_) => Self::new(FailureKind::Unknown, error),
            _ if error.is_unknown() => Self::new(FailureKind::Unknown, StoreError::UNKNOWN_ADVICE),
            StoreError::Invalid(_)
            | StoreError::Denied(_)
            | StoreError::Keys(_)
            | StoreError::OverLimit(_) => Self::failed(error),
            StoreError::UnknownTopic(_) => Self::not_found(error),
            StoreError::OtherRevision(_) | StoreError::ReusedKey => Self::conflict(error),
            StoreError::Unavailable(_) => Self::unavailable(error),
            StoreError::Open(error) => error.into(),
            StoreError::Write(error) => error.into(),
        }
    }
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Self {
        match error {
            OpenError::Play(error) => error.into(),
            OpenError::Decide(error) => error.into(),
            OpenError::NoParent { .. } => Self::not_found(error),
            OpenError::OtherKind { name, asked, found } => {
                let advice = match found.as_str() {
                    "etcd" => "use an etcd client such as `etcdctl` for its keys, or another name",
                    "kafka" => {
                        "use `milonga topic` or a Kafka client for its topics, or another name"
                    }
                    _ => "use another name",
                };
                Self::conflict(format!(
                    "`{name}` is {}, not {}; {advice}",
                    describe_kind(&found),
                    describe_kind(asked)
                ))
            }
            _ => Self::failed(error),
        }
    }
}

/// The kind of an object, as a noun with its article.
pub(crate) fn describe_kind(kind: &str) -> String {
    match kind {
        "etcd" => "an etcd keyspace".to_owned(),
        "kafka" => "a Kafka namespace".to_owned(),
        _ => format!("a {kind}"),
    }
}

/// Converts errors by a table: variants that only wrap an error are converted like that one,
/// perhaps with a subject, and each of the others has a kind.
macro_rules! convert {
    ($($error:ident $(wraps $($inner:ident $(as $subject:literal)?)|+)? {
        $($kind:ident: $($variant:ident)|+,)*
    })*) => {
        $(impl From<$error> for Failure {
            fn from(error: $error) -> Self {
                match error {
                    $($($error::$inner(error) => Self::from(error)$(.about($subject))?,)+)?
                    $($($error::$variant { .. })|+ => Self::new(FailureKind::$kind, error),)*
                    #[allow(unreachable_patterns, reason = "only some errors are non-exhaustive")]
                    _ => Self::failed(error),
                }
            }
        })*
    };
}

convert! {
    TrimError wraps Unavailable {
        Conflict: BeyondEnd | Mirror,
    }
    CallError {
        Failed: Protocol | Untrusted,
        Unavailable: NotSent | PortClosed | Lost | Deadline,
    }
    ChangeRequestError wraps Unavailable | Change {
        Failed: Role,
        Usage: Invalid,
        NotFound: NotFound,
        Conflict: Precondition,
        Unavailable: UnknownServer | Superseded,
    }
    MembershipError wraps Unavailable | Change {
        Failed: NoMachines | Removed | Forgotten | Name,
        NotFound: NotFound,
        Conflict: TokenUsed | InUse | Full | TooFewMachines | Restoring,
    }
    TrustError wraps Unavailable | Change {
        Conflict: Refused,
    }
    ArchiveChangeError wraps Unavailable | Change {
        Conflict: Occupied,
    }
    LocalRetentionError wraps Play | Decide {
        Conflict: NoArchive,
    }
    ArchiveError wraps Change | Unavailable | Retention {
        Conflict: HasOnlyCopy | HasTieredStreams,
        Failed: Unusable,
        Unavailable: Stalled | Unverified,
        NotFound: Disabled,
    }
    InitError wraps Server {
        Failed: WrongKind | Invalid | BadSpread,
        Conflict: NotBlank,
        Unavailable: Unfinished,
    }
    RestoreError wraps Init | Change
        | Unavailable as "the restore was interrupted, repeat the command to continue it"
    {
        Conflict: Taken,
        Unavailable: BackupUnavailable,
        Damage: Backup,
    }
    MirrorError wraps Change | Source as "the source" | Mirror as "the mirror" {
        Conflict: SerialWrites | TakesAppends | Incomparable | SameCluster | Promoted | SourceIsMirror
            | Superseded | Inconsistent,
        Damage: Diverged | Unreadable,
    }
    PromotionError wraps Unavailable | Handover {
        Conflict: NotMirror,
    }
    StoreError {
        Failed: Refused | Cold | Unfit | OtherFormat | MissingKey | NotEncrypted,
        Conflict: ForeignObject | Superseded,
        Unavailable: Unavailable,
        Damage: DamagedIndex,
    }
    BackupError wraps Store | Unavailable | Play {
        Conflict: OtherCluster | NotTheArchive | TrimmedBeyond | AboveEnd | OtherEntry,
        Unavailable: TrimmedStreams | MirrorLacksSnapshots | MirrorLacksRecords,
        Damage: Unreadable,
    }
    OfflineBackupError wraps Store {
        Conflict: NotEmpty | DifferentRecords,
        NotFound: NoListedUnit,
        Damage: Missing,
    }
    OpenBackupError wraps Store {
        NotFound: Unfinished | OutOfRange | TimeOutOfRange | AmbiguousTime | Inconsistent,
        Damage: Incomplete,
    }
    RestoreBackupError wraps Copy | Store | Update | Append {
        Conflict: SameCluster | BegunWithBase,
    }
    StoppedClusterError {
        Failed: Io | UnitStore | LayoutStore,
        Usage: NoUnit,
        Conflict: NotOneCluster,
        NotFound: NotFound,
        Damage: DamagedIdentity,
    }
    RepairError wraps Change | Unit as "not repaired" {
        Failed: WrongRole,
        NotFound: NotListed,
        Unavailable: Layouts,
    }
    ResetError wraps Server {
        Failed: WrongKind | WrongIdentity | WrongRole,
        Conflict: Listed | HasSoleCopies,
        Unavailable: Layouts | TermInProgress | NotCompared,
    }
    ReappendError {
        Unavailable: Unread | Append,
    }
    PlayError wraps Unavailable {
        NotFound: Removed,
        Failed: Withheld | Trimmed | Operation | Unopened | ValueTrimmed | InLog | ValuesTooLarge,
        Damage: Lost | Snapshot,
        Unavailable: Undecided,
    }
    DecideError wraps Update {
        Unknown: Undecided,
    }
    SnapshotError wraps Play | Update {}
    AtError wraps Play {
        NotFound: BeyondEnd,
    }
    LockError wraps Play | Decide {
        Failed: TooShort,
        NotFound: Removed,
    }
    LeaseError wraps Decide {
        Failed: TooShort,
        Conflict: Ended,
    }
    RetentionError wraps Play | Decide | Open | Lock | Snapshot | Trim {
        Unavailable: Transact,
    }
    StreamTrimError wraps Failed {
        Conflict: Needed | Overtaken,
    }
    RollBackError wraps Open | At | Update {
        Usage: Nothing,
        NotFound: NotFound,
        Failed: UnknownKind | Lock,
        Unknown: Undecided,
        Unavailable: Late,
    }
    StartPositionError wraps Unavailable {
        Conflict: BeyondEnd,
    }
    UsersError {
        Failed: TooLarge,
        Usage: InvalidName | EmptyRange,
        Conflict: UserExists | RoleExists | NoRoot,
        NotFound: UnknownUser | UnknownRole | NotGranted,
    }
    ListenError {
        Usage: NotTrusted | NoHostName,
        Failed: Bind,
    }
}

/// Converts errors that a retry does not change.
macro_rules! refused {
    ($($error:ty),* $(,)?) => {
        $(impl From<$error> for Failure {
            fn from(error: $error) -> Self {
                Self::failed(error)
            }
        })*
    };
}

refused!(
    milonga_node::caretaker::CaretakerRoleError,
    milonga_client::ConfigError,
    milonga_client::ConnectError,
    milonga_certs::IssueError,
    milonga_host::InvalidSettings,
    milonga_host::certificates::CertificateError,
    milonga_host::quic::BindError,
    milonga_host::tls::CredentialsError,
    milonga_layout::OpenError,
    milonga_logunit::store::OpenError,
    milonga_wire::InvalidName,
);

#[cfg(test)]
mod tests {
    use super::*;

    /// Scripts depend on the exit codes.
    #[test]
    fn a_timeout_is_retryable_and_a_wrong_role_is_not() {
        let silent =
            Unavailable::Deadline(std::time::Duration::from_secs(1), "no answer".to_owned());
        assert_eq!(Failure::from(silent).code, FailureKind::Unavailable);
        let role = Unavailable::Refused(
            "s".to_owned(),
            Refusal::WrongRole {
                has: milonga_wire::Role::Reader,
                needs: milonga_wire::Role::Writer,
                verb: "append".to_owned(),
            },
        );
        let append = AppendError::NotAppended { why: role };
        assert_eq!(Failure::from(append).code, FailureKind::Failed);
    }
}
