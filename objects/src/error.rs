//! Errors of operations on objects.

use milonga_client::{AppendError, SavedAppend, Unavailable};
use milonga_wire::Position;

use crate::codec::{ObjectId, OperationError, TooLarge};
use crate::image::ImageError;

/// Reason why an object could not be replayed further. It keeps its position, and its state is
/// correct there.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlayError {
    /// The log could not be read in time. Try again.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// Updates from this position on were trimmed before they were replayed here, and no snapshot
    /// holds them.
    #[error(
        "updates from position {0} on were trimmed, and no snapshot holds them; read a later position, or in a mirror, wait until it has caught up"
    )]
    Trimmed(Position),
    /// The local file of this copy is unusable. The next sync loads the object from the log again.
    #[error("the local cache of the object is damaged; try again, and check the disk")]
    DamagedCache,
    /// The object was removed with all its content. Opening its name again gives another object.
    #[error("the object was removed; open its name again to get a new one")]
    Removed,
    /// Log units lack the record at this position. Replay continues once it is recovered from a
    /// unit that still holds it, or an administrator declares it lost.
    #[error(
        "position {0} is lost on log units, and was not recovered; restart those that are down, free those that are full, or try `milonga cluster repair`; only if no copy is left, see `milonga cluster declare-lost`"
    )]
    Lost(Position),
    /// The record at this position is also in a stream that this client may not read, as after a
    /// transaction with another object, or the client has lost its grant. Other objects go on, and
    /// this one starts again from its next snapshot.
    #[error(
        "the record at position {0} is in a stream that this client may not read; it needs the right to read all objects of that transaction"
    )]
    Withheld(Position),
    /// This program cannot apply the record at this position. Every replica of this version stops
    /// there; other objects go on.
    #[error("position {position}: {why}")]
    Operation {
        /// Position of the record.
        position: Position,
        /// Reason.
        why: OperationError,
    },
    /// The outcome of the transaction at this position is unknown: its writer has not published it,
    /// and this program cannot decide it.
    #[error("the outcome of the transaction at position {position} is not known yet ({why})")]
    Undecided {
        /// Position of the transaction.
        position: Position,
        /// Reason why it could not be decided here.
        why: String,
    },
    /// A transaction reads an object that was opened after it began, or in another
    /// [`crate::Objects`].
    #[error("the {0} is not open here; open it before the transaction")]
    Unopened(ObjectId),
    /// The value is not at this position of the log: it was trimmed by force, or copied elsewhere
    /// since.
    #[error(
        "the value stored at position {0} of the log was trimmed; put the key again or delete it, or read a later position"
    )]
    ValueTrimmed(Position),
    /// A transaction reads a value that is stored at this position of the log. The body returns
    /// this error; the value is fetched, and the body runs again.
    #[error(
        "the value stored at position {0} of the log is being fetched; return this error from the transaction's body"
    )]
    InLog(Position),
    /// A transaction reads more bytes of values stored in the log than this process may cache.
    #[error(
        "the transaction reads {asked} bytes of values stored in the log; the limit is {limit}; read fewer at once, or raise it (`--memory`, `Objects::hold`)"
    )]
    ValuesTooLarge {
        /// Bytes read so far and requested.
        asked: u64,
        /// The limit.
        limit: u64,
    },
    /// A required snapshot is unusable.
    #[error("the snapshot at position {position}: {why}")]
    Snapshot {
        /// Position of its manifest.
        position: Position,
        /// Description of the fault.
        why: ImageError,
    },
}

impl PlayError {
    /// The error of a replica that cannot end the write which a silent writer began at `position`.
    pub(crate) fn unfinished(position: Position, error: impl std::fmt::Display) -> Self {
        let why = format!("it is incomplete, and this client cannot end it: {error}");
        Self::Undecided { position, why }
    }

    /// True if an object that stopped for this reason may catch up by starting again from a
    /// snapshot.
    pub(crate) fn may_catch_up(&self) -> bool {
        matches!(
            self,
            Self::Trimmed(_)
                | Self::DamagedCache
                | Self::Lost(_)
                | Self::Withheld(_)
                | Self::Undecided { .. }
                | Self::Snapshot { .. }
        )
    }
}

/// Reason why an update is not known to be in the log.
#[derive(Clone, Debug, thiserror::Error)]
pub enum UpdateError {
    /// Definite: nothing was appended, since something exceeds a limit.
    #[error("{what} of {asked} bytes; the limit is {limit}; split it")]
    TooLarge {
        /// Name of the oversized item.
        what: &'static str,
        /// Its size in bytes.
        asked: usize,
        /// The most allowed.
        limit: usize,
    },
    /// Definite: nothing was appended. The transaction writes too many objects.
    #[error("a transaction that writes {asked} objects; the limit is {limit}; split it")]
    TooMany {
        /// Number of written objects.
        asked: usize,
        /// The most allowed.
        limit: usize,
    },
    /// Definite: nothing was appended. The number of objects, cursors, users or leases is limited
    /// by the size of the disks, so that a full disk still has room to delete them.
    #[error(
        "the cluster has as many {what} as its smallest disk allows; delete some, or see the limits in docs/limits.md"
    )]
    TableFull {
        /// The entries of the table, such as `cursors`.
        what: &'static str,
    },
    /// Definite: the update is not in the log and never will be. Fix the cause, or try
    /// again.
    #[error("not updated: {0}")]
    NotAppended(Unavailable),
    /// Definite: the update has no lasting effect, since the object was removed with all its
    /// content. Opening its name again gives another object.
    #[error(
        "the object was removed, with all that was written to it; open its name again to get a new one"
    )]
    Removed,
    /// The deadline passed. [`milonga_client::Log::resume`] with `saved` finds out the outcome,
    /// from any process.
    #[error("it is not known yet if the update is in the log ({why}); resume with {saved}")]
    Unknown {
        /// Input for [`milonga_client::Log::resume`].
        saved: Box<SavedAppend>,
        /// The last failure.
        why: Unavailable,
    },
    /// An update or a transaction of several records has taken place completely or not at all, but
    /// the log could not tell which. Repeat it only if it has an idempotency key, or is harmless.
    #[error("it is not known if the update has taken place ({0}); read the object to find out")]
    Unresolved(String),
}

impl UpdateError {
    pub(crate) fn unresolved(why: impl ToString) -> Self {
        Self::Unresolved(why.to_string())
    }

    /// Refuses an update or a snapshot that would stop its object on all replicas.
    pub(crate) fn undecodable(why: impl std::fmt::Display) -> Self {
        Self::NotAppended(Unavailable::Protocol(format!(
            "the object's type cannot decode what it has encoded ({why}); see the documentation of `Object`"
        )))
    }

    /// Refuses a transaction in which two updates of `object` would get the same name.
    pub(crate) fn shared_position(object: &ObjectId) -> Self {
        Self::NotAppended(Unavailable::Protocol(format!(
            "two updates of the {object} each need a position of their own; split the transaction"
        )))
    }

    /// Refuses more than `limit` bytes.
    pub(crate) fn check_size(what: &'static str, asked: usize, limit: usize) -> Result<(), Self> {
        if asked > limit {
            return Err(Self::TooLarge { what, asked, limit });
        }
        Ok(())
    }
}

impl From<TooLarge> for UpdateError {
    fn from(TooLarge { what, asked, limit }: TooLarge) -> Self {
        Self::TooLarge { what, asked, limit }
    }
}

impl From<AppendError> for UpdateError {
    fn from(error: AppendError) -> Self {
        match error {
            // A single record cannot be appended partly.
            AppendError::NotAppended { why } | AppendError::Partly { why, .. } => {
                Self::NotAppended(why)
            }
            AppendError::Unknown { saved, why, .. } => Self::Unknown { saved, why },
        }
    }
}

/// Reason why the outcome of an update is unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DecideError {
    /// The update is not known to be in the log.
    #[error(transparent)]
    Update(#[from] UpdateError),
    /// The update is in the log, where its outcome is final, but it could not be replayed here.
    /// [`crate::View::outcome_at`] returns the outcome once the log is readable.
    #[error("updated at position {position}; the outcome is not known yet: {why}")]
    Undecided {
        /// Position of the update.
        position: Position,
        /// Reason why it could not be replayed.
        why: PlayError,
    },
}

/// Reason why the state at a position is not available.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AtError {
    /// The log ends below that position.
    #[error("position {asked} lies at or above the end {end}; expected a position below it")]
    BeyondEnd {
        /// The requested position.
        asked: Position,
        /// The end.
        end: Position,
    },
    /// The object could not be replayed up to that position.
    #[error(transparent)]
    Play(#[from] PlayError),
}

/// Reason why a named object could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The name belongs to an object of another kind.
    #[error("`{name}` is a {found}, not a {asked}; use another name")]
    OtherKind {
        /// The name.
        name: String,
        /// The requested kind.
        asked: &'static str,
        /// Its kind.
        found: String,
    },
    /// The name of a new object is empty, as from a shell variable that is not set.
    #[error("the name of the object is empty")]
    EmptyName,
    /// The object that was to own the new one does not exist, or was removed. Nothing was created.
    #[error("`{0}` was not created, since its parent was removed")]
    NoParent(String),
    /// The name exceeds the limit.
    #[error("a name of {asked} bytes; the limit is {limit}")]
    TooLong {
        /// Its length.
        asked: usize,
        /// The most allowed.
        limit: usize,
    },
    /// The directory could not be read.
    #[error("the directory: {0}")]
    Play(#[from] PlayError),
    /// The name is not known to have been registered.
    #[error("the directory: {0}")]
    Decide(#[from] DecideError),
}

/// Reason why no snapshot was written.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapshotError {
    /// The object could not be replayed.
    #[error(transparent)]
    Play(#[from] PlayError),
    /// The snapshot could not be written completely. The written parts have no effect.
    #[error(transparent)]
    Update(#[from] UpdateError),
}
