//! Errors and notices of backups.

use std::fmt;

use milonga_client::control::ChangeError;
use milonga_client::{Position, Span, Term, Unavailable};
use milonga_objects::PlayError;
use milonga_wire::ClusterId;

use super::key_id::KeyId;
use crate::mirror::IncompleteObject;
use crate::times::{format_millis, format_seconds};

/// Missing spans that a message lists.
const SHOWN_MAX: usize = 8;
const OTHER_LOG_FIX: &str =
    "expected a backup of this log; keep it, and back up into an empty directory or prefix";
const DAMAGE_FIX: &str = "copy the whole backup again, or repeat the backup with --verify";

/// The objects of a backup cannot be read or written.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StoreError {
    /// The store does not answer, or has failed. A write may still take effect.
    #[error("{0}")]
    Unavailable(String),
    /// The store refuses the request, for example because of its credentials.
    #[error("{0}")]
    Refused(String),
    /// The object of this name exists, but in a class of storage that must be restored first.
    #[error(
        "a lifecycle rule has moved `{0}` to cold storage, where no restore or reader gets it; end that rule, and move the objects back to a class that is read at once"
    )]
    Cold(String),
    /// The store lacks a property on which backups depend.
    #[error(
        "this store is unfit for backups: {0}; use one with conditional writes and consistent listings, or a folder"
    )]
    Unfit(&'static str),
    /// The place has an entry of this name, which belongs to no backup.
    #[error(
        "it contains `{0}`; expected an empty directory or prefix, or an earlier backup of this cluster"
    )]
    ForeignObject(String),
    /// The backup is intact, and has a format that this program does not read.
    #[error(
        "the backup has format {0}, which this program does not read; nothing was changed; use the program that wrote it"
    )]
    OtherFormat(u32),
    /// An object is encrypted with the key of this id, which the caller has not given.
    #[error(
        "the backup is encrypted with the key {0}; set MILONGA_BACKUP_KEY_FILE to a file that has that key"
    )]
    MissingKey(KeyId),
    /// The caller has given a key, and an object is not encrypted.
    #[error(
        "the backup is not encrypted; unset MILONGA_BACKUP_KEY_FILE to use it, or take an encrypted one in another place"
    )]
    NotEncrypted,
    /// No copy of this manifest or index is intact.
    #[error(
        "`{0}` and its copy are missing or damaged; bring one of them back, or take a new backup in another place"
    )]
    DamagedIndex(String),
    /// Another process has changed the backup since this one read it.
    #[error("another process is writing this backup; repeat the command, or stop that process")]
    Superseded,
}

/// A backup of a running cluster did not finish. An earlier one in its place can be restored
/// as before (BACKUP-1).
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The backup's objects cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The log cannot be read now. The next backup continues this one.
    #[error(transparent)]
    Unavailable(#[from] Unavailable),
    /// The objects of a mirror could not be checked.
    #[error(transparent)]
    Play(#[from] PlayError),
    /// The earlier backup is of the cluster with this id.
    #[error("the backup is of another cluster, {0}; {OTHER_LOG_FIX}")]
    OtherCluster(ClusterId),
    /// The place lacks the backup that the layout names as the archive (ARCHIVE-1).
    #[error(
        "the place does not have the cluster's archive; a folder must be mounted on all machines, and all must use the same S3 server; if the archive was deleted, disable it and enable it again"
    )]
    NotTheArchive,
    /// The log has trimmed this span, which follows the earlier backup.
    #[error("the log was trimmed to position {to}, beyond the end {end} of the backup, which was kept; back up into an empty directory, or replace it with --drop-trimmed", to = .0.end, end = .0.start)]
    TrimmedBeyond(Span),
    /// The earlier backup holds this span above the log's end, so it is of another log (BACKUP-2).
    #[error("the backup ends at position {above}, above the end {end} of the log; {OTHER_LOG_FIX}", above = .0.end, end = .0.start)]
    AboveEnd(Span),
    /// The earlier backup has another entry at this position, so it is of another log (BACKUP-2).
    #[error("the backup differs from the log at position {0}; {OTHER_LOG_FIX}")]
    OtherEntry(Position),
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
    /// All replicas have lost this position, or the archive that had its only copy.
    #[error(
        "position {0} cannot be read; if `milonga cluster status` names a lost object of an archive, put that back or delete its records; otherwise try `milonga cluster repair`, or `milonga cluster declare-lost`"
    )]
    Unreadable(Position),
}

/// A finding during the backup of a running cluster.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum BackupNotice {
    /// These positions were damaged in the backup, and have been copied again.
    Repaired(Span),
    /// These positions are damaged in the backup, and the log no longer has them.
    Irreparable(Span),
    /// The whole log was trimmed past these positions before the archive had them.
    Skipped(Span),
    /// Old chunks are in cold storage, as this error of a read says.
    Cold(String),
    /// A continuous backup has failed for this reason, and tries again.
    Interrupted(String),
    /// A continuous backup works again, and has all positions below this one.
    Resumed(Position),
    /// The cluster is a mirror that lacks records of an object, and so will the backup.
    IncompleteObject(IncompleteObject),
}

impl fmt::Display for BackupNotice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Repaired(span) => write!(
                f,
                "positions {span} were damaged in the backup, and are copied again"
            ),
            Self::Irreparable(span) => write!(
                f,
                "warning: positions {span} are damaged in the backup, and trimmed from the log; the moments between them and that trim cannot be restored"
            ),
            Self::Skipped(span) => write!(
                f,
                "warning: positions {span} were trimmed before they were copied; the moments between them and that trim cannot be restored"
            ),
            Self::Cold(why) => write!(f, "warning: {why}"),
            Self::Interrupted(why) => {
                write!(f, "the backup is interrupted, and keeps trying: {why}")
            }
            Self::Resumed(end) => write!(f, "the backup has caught up, at position {end}"),
            Self::IncompleteObject(object) => object.fmt(f),
        }
    }
}

/// A backup from the directories of a stopped cluster failed, and has left no records behind.
#[derive(Debug, thiserror::Error)]
pub enum OfflineBackupError {
    /// The backup's objects cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The place holds a backup already.
    #[error("it is not empty; a backup from directories needs an empty directory or prefix")]
    NotEmpty,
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
    /// The records that the units have dropped, and that only the archive at this URL has.
    Offloaded(String),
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
            Self::Offloaded(url) => write!(
                f,
                "the records that only the archive has (restore {url} for those)"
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
                "warning: no directory has the units' last layout; if a whole chain is left out, its newest records are missing unnoticed, as are any that only an archive has"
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
    /// The backup's objects cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// No backup into this place has finished.
    #[error("there is no finished backup; check the path, or repeat `milonga cluster backup`")]
    Unfinished,
    /// A position is missing or damaged.
    #[error("`{object}` is missing, cut short or damaged: position {position} is missing, of {wanted}{hint}; {DAMAGE_FIX}", hint = partial_hint(*.position, *.is_restorable_below))]
    Incomplete {
        /// The name of its chunk.
        object: String,
        /// The first position that cannot be read.
        position: Position,
        /// The positions that were to be restored.
        wanted: Span,
        /// A restore that ends at `position` is possible.
        is_restorable_below: bool,
    },
    /// The backup lacks the state of this time, in milliseconds since 1970.
    #[error("cannot restore the state of {}; `milonga inspect` with this backup lists the times and positions that can be restored", format_millis(*.0))]
    TimeOutOfRange(u64),
    /// Records in this span have wrong times, so the requested time may mean any position in it.
    #[error("the sequencer's clock was wrong, so this time may mean any position from {start} to {end}; expected a position: `--to {start}` has no record with a later time, and `--to {end}` has all with an earlier one", start = .0.start, end = .0.end)]
    AmbiguousTime(Span),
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
