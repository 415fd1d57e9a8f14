//! Errors and notices of backups.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::{fmt, io};

use milonga_client::control::ChangeError;
use milonga_client::{Position, Span, Term, Unavailable};
use milonga_logunit::storage::CommitError;
use milonga_logunit::store::OpenError;
use milonga_objects::PlayError;

use crate::history::format_seconds;
use crate::mirror::IncompleteObject;

/// Missing spans that a message lists.
const SHOWN_MAX: usize = 8;
const OTHER_LOG_FIX: &str =
    "expected a backup of this log; keep it, and back up into an empty directory";
const DAMAGE_FIX: &str = "copy the whole directory again, or repeat the backup with --verify";

/// A file of a backup cannot be read or written.
#[derive(Debug, thiserror::Error)]
pub enum BackupFileError {
    /// The operating system refused access to this path.
    #[error("cannot use {0}: {1}")]
    Io(PathBuf, io::Error),
    /// Something else than a file has the name under which the summary is written.
    #[error("{0}: not a regular file; remove it")]
    NotRegular(PathBuf),
    /// The summary cannot be parsed.
    #[error("{0}: {1}; take a new backup")]
    DamagedSummary(PathBuf, serde_json::Error),
    /// The store of the records cannot be opened, for example since another backup uses it.
    #[error("{0}: {1}")]
    Store(PathBuf, OpenError),
    /// The disk is full, or has failed.
    #[error("{fix} ({0})", fix = commit_fix(.0))]
    Commit(#[from] CommitError),
}

impl BackupFileError {
    pub(super) fn io(path: &Path, why: io::Error) -> Self {
        Self::Io(path.to_owned(), why)
    }
}

fn commit_fix(error: &CommitError) -> &'static str {
    match error {
        CommitError::Full => "the disk is full; free some space and repeat the backup",
        CommitError::Failed(_) => "the backup cannot be written; check its disk",
    }
}

/// A backup of a running cluster did not finish. An earlier one in its directory can be restored
/// as before (BACKUP-1).
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The backup's own files cannot be used.
    #[error(transparent)]
    File(#[from] BackupFileError),
    /// The log cannot be read now. The next backup continues this one.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The objects of a mirror could not be checked.
    #[error(transparent)]
    Play(#[from] PlayError),
    /// The directory has an entry of this name, which belongs to no backup.
    #[error("{0} contains `{name}`; expected an empty directory, or an earlier backup of this cluster", name = .1.display())]
    ForeignFile(PathBuf, OsString),
    /// The log has trimmed this span, which follows the earlier backup.
    #[error("the log was trimmed to position {to}, beyond the end {end} of the backup in {0}, which was kept; back up into an empty directory, or replace it with --drop-trimmed", to = .1.end, end = .1.start)]
    TrimmedBeyond(PathBuf, Span),
    /// The earlier backup holds this span above the log's end, so it is of another log (BACKUP-2).
    #[error("the backup in {0} ends at position {above}, above the end {end} of the log; {OTHER_LOG_FIX}", above = .1.end, end = .1.start)]
    AboveEnd(PathBuf, Span),
    /// The earlier backup has another entry at this position, so it is of another log (BACKUP-2).
    #[error("the backup in {0} differs from the log at position {1}; {OTHER_LOG_FIX}")]
    OtherEntry(PathBuf, Position),
    /// A log unit did not list the streams of its trimmed records.
    #[error(
        "{0}; a backup of a trimmed log needs all listed units; start or remove it, as `milonga cluster status` says"
    )]
    TrimmedStreams(ChangeError),
    /// The cluster is a mirror that has trimmed records, but lacks the snapshots that replace them.
    #[error(
        "the mirror lacks snapshots of objects, so they could not be restored; repeat the backup once it has caught up, or back up its source"
    )]
    MirrorLacksSnapshots,
    /// The cluster is a mirror whose objects need records that would be dropped from the backup.
    #[error(
        "the earlier backup may have what the mirror lacks; repeat the backup without --drop-trimmed, or into an empty directory"
    )]
    MirrorLacksRecords,
    /// This span of the earlier backup is damaged, and the log no longer has it.
    #[error("{0}: positions {1} of the earlier backup are damaged, and already trimmed from the log; use an empty directory, and keep this one: `--to {start}` restores the part below", start = .1.start)]
    Irreparable(PathBuf, Span),
    /// All replicas have lost this position.
    #[error(
        "no log unit can read position {0}; try `milonga cluster repair`, or `milonga cluster declare-lost`"
    )]
    Unreadable(Position),
}

/// A finding during the backup of a running cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum BackupNotice {
    /// The earlier backup of these positions had lost its summary, and has a new one.
    SummaryRecovered(Span),
    /// The cluster is a mirror that lacks records of an object, and so will the backup.
    IncompleteObject(IncompleteObject),
}

impl fmt::Display for BackupNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SummaryRecovered(span) => write!(
                f,
                "backup.json was missing or of another backup, and is written again for positions {span}"
            ),
            Self::IncompleteObject(object) => object.fmt(f),
        }
    }
}

/// A backup from the directories of a stopped cluster failed, and has left no records behind.
#[derive(Debug, thiserror::Error)]
pub enum OfflineBackupError {
    /// The backup's own files cannot be used.
    #[error(transparent)]
    File(#[from] BackupFileError),
    /// The backup's directory has files already.
    #[error("{0} is not empty; a backup from directories needs an empty one")]
    NotEmpty(PathBuf),
    /// The store of the records cannot be created, usually since another backup has done so.
    #[error("{0}: {1}; expected an empty directory that no other backup uses")]
    NotCreated(PathBuf, io::Error),
    /// None of the directories belongs to a unit of the newest layout.
    #[error(
        "the layout lists none of these units; add those that it lists, or leave out the layout servers"
    )]
    NoListedUnit,
    /// The unit of this name contradicts another one, so they are of different logs.
    #[error(
        "{0} and another unit hold different records at position {1}, of one term; leave out the directories of another log"
    )]
    DifferentRecords(String, Position),
    /// Acknowledged records may be missing, and the caller has not accepted that (BACKUP-3).
    #[error(
        "missing: {0}; add directories of log units and layout servers, or give that up with --force-lose-data"
    )]
    Missing(MissingRecords),
}

/// Records that may have been acknowledged, and that none of the given directories holds.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum MissingRecords {
    /// The newest records of the chain whose units have these names.
    OfChain(Vec<String>),
    /// Records that the directory of the unit of this name once had.
    OfUnit(String),
    /// The records from the end of the directories up to this position. They replace trimmed ones.
    UpTo(Position),
    /// Any records at these positions.
    At(Vec<Span>),
}

impl fmt::Display for MissingRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OfChain(units) => write!(
                f,
                "the newest records of {}, of which no complete directory is given",
                units.join(", ")
            ),
            Self::OfUnit(unit) => write!(f, "records of {unit}, whose directory is incomplete"),
            Self::UpTo(end) => write!(
                f,
                "the records up to position {end}, whose snapshots replace trimmed records"
            ),
            Self::At(spans) => {
                let count: u64 = spans.iter().map(|span| span.len()).sum();
                let first: Vec<_> = spans.iter().take(SHOWN_MAX).map(Span::to_string).collect();
                write!(
                    f,
                    "{count} positions that may have had records, first {}",
                    first.join(", ")
                )
            }
        }
    }
}

/// A finding during a backup from the directories of a stopped cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum OfflineBackupNotice {
    /// The layout of the units' last term is unknown, so a missing chain cannot be detected.
    NoLayout,
    /// The unit of this name is ignored, since the layout of this term does not list it.
    UnlistedUnit(String, Term),
    /// The backup goes on without these records, as the caller allowed.
    GivenUp(MissingRecords),
    /// The age of a directory, which the operator must compare with the time of the outage.
    NewestRecord {
        /// The name of the unit.
        unit: String,
        /// The time of its newest record, in milliseconds since 1970.
        time_ms: u64,
        /// A write after that record is torn or damaged.
        is_torn: bool,
    },
    /// Follows the ages of all directories: nothing proves that they are the newest ones.
    MayBeOutdated,
}

impl fmt::Display for OfflineBackupNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NoLayout => write!(
                f,
                "warning: no directory has the units' last layout; if a whole chain is left out, its newest records are missing unnoticed"
            ),
            Self::UnlistedUnit(unit, term) => write!(
                f,
                "{unit} is left out: the layout of term {term} does not list it"
            ),
            Self::GivenUp(records) => write!(f, "given up: {records}"),
            Self::NewestRecord {
                unit,
                time_ms,
                is_torn,
            } => {
                let time = format_seconds(*time_ms);
                let torn = if *is_torn {
                    "; a later write is torn or damaged"
                } else {
                    ""
                };
                write!(f, "the newest record of {unit} is of {time}{torn}")
            }
            Self::MayBeOutdated => write!(
                f,
                "warning: later records are missing if those are older copies, or if their machines were down or cut off before the others were lost"
            ),
        }
    }
}

/// A backup cannot be restored as requested. No server has been contacted.
#[derive(Debug, thiserror::Error)]
pub enum OpenBackupError {
    /// The backup's files cannot be used.
    #[error(transparent)]
    File(#[from] BackupFileError),
    /// No backup into this directory has finished.
    #[error(
        "there is no finished backup in {0}; check the path, or repeat `milonga cluster backup` with this directory"
    )]
    Unfinished(PathBuf),
    /// The summary describes another store than this one.
    #[error("{0}: summary and data belong to different backups; {DAMAGE_FIX}")]
    OtherSummary(PathBuf),
    /// A position is missing or damaged.
    #[error("{path}: the backup is cut short or damaged: position {position} is missing, of {wanted}{hint}; {DAMAGE_FIX}", hint = partial_hint(*.position, *.is_restorable_below))]
    Incomplete {
        /// The store of the records.
        path: PathBuf,
        /// The first position that cannot be read.
        position: Position,
        /// The positions that were to be restored.
        wanted: Span,
        /// A restore that ends at `position` is possible.
        is_restorable_below: bool,
    },
    /// The backup has tombstones, but not the file with their trim points (BACKUP-4).
    #[error("{0} is missing, damaged, or of another backup; {DAMAGE_FIX}")]
    NoTrims(PathBuf),
    /// Within this span, the backup lacks trimmed records and the snapshots that replace them.
    #[error("cannot restore up to a position between {start} and {end}: streams were trimmed before those records were copied; expected one of these two, or one outside", start = .0.start, end = .0.end)]
    Inconsistent(Span),
    /// The restored log cannot end at the requested position.
    #[error("cannot restore up to position {wanted}; expected one from {lowest} to {highest}")]
    OutOfRange {
        /// The requested end.
        wanted: u64,
        /// The lowest possible end.
        lowest: u64,
        /// The end of the backup.
        highest: u64,
    },
}

fn partial_hint(position: Position, is_restorable_below: bool) -> String {
    if is_restorable_below {
        format!(" (`--to {position}` restores the part below)")
    } else {
        String::new()
    }
}
