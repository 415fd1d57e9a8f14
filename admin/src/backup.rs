//! Backups: the log up to a confirmed position, in a directory.
//!
//! ```text
//! DIR/backup.json   what is in it: written last, when all of it is there
//! DIR/log/          a log unit's store that holds the positions of all chains, so `milonga inspect` reads and checks it
//! ```
//! A backup into the same directory continues the earlier one. By default it keeps what has been
//! trimmed since. It copies records again that it finds damaged. If the log was trimmed beyond it,
//! the new one replaces it, on request only.
//!
//! - BACKUP-1 Once a backup has finished, its directory can be restored at any time: the summary
//!   names new records after they are durable, and before the earlier ones are trimmed.
//! - BACKUP-2 A directory is continued only by the log that has its last records, unless that has
//!   trimmed them. A cluster's id does not prove that: wiped or restored servers may keep their
//!   certificates.

mod mapped;
pub mod offline;
mod outcome;
pub(crate) mod stored;

use std::fs;
use std::path::Path;
use std::sync::Arc;

use milonga_client::{
    Backpointers, Entry, EntryKind, Log, Position, Span, StreamId, Term, control,
};
use milonga_host::Random;
use milonga_host::fs::FsDisk;
use milonga_logunit::storage::{SlotContent, Storage, StorageChange};
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_objects::Objects;
use milonga_objects::retention::RetentionPolicy;
use milonga_wire::{ClusterId, EntryHead, Identity, Payload, PositionHolder, ServerName};
use serde::{Deserialize, Serialize};

pub use self::outcome::{
    BackupError, BackupFileError, BackupNotice, MissingRecords, OfflineBackupError,
    OfflineBackupNotice, OpenBackupError,
};
use crate::Observer;
use crate::history::format_seconds;
use crate::mirror::incomplete_objects;

const SUMMARY: &str = "backup.json";
const NEXT_SUMMARY: &str = "backup.json.new";
const STORE: &str = "log";
/// Small files, so that a small log makes a small backup.
const FILE_BYTES: u64 = 16 << 20;
/// Limits of one write or read.
const BATCH_BYTES: usize = 4 << 20;
const BATCH_ENTRIES: usize = 16_384;

/// The description of a finished backup, as `backup.json` holds it.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSummary {
    /// The cluster that was backed up.
    pub cluster: ClusterId,
    /// The identity of the backup's store, which ties this summary to its records.
    pub identity: Identity,
    /// First position in the backup.
    pub from: u64,
    /// First position above the backup; everything acknowledged before it started lies below.
    pub end: u64,
    /// Lowest position to restore up to: below it, objects would lack trimmed records.
    pub restorable_from: u64,
    /// The time at which the backup finished, as in RFC 3339, or `unknown`.
    pub taken: String,
    /// The names of streams that the layout servers knew.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stream_names: Vec<String>,
    /// Streams with records below `from`. The store learns them only once it is trimmed, and
    /// nothing shows if a copy lacks that file.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    trimmed_streams: Vec<(StreamId, Backpointers)>,
}

impl BackupSummary {
    fn read(dir: &Path) -> Result<Option<Self>, BackupFileError> {
        let path = dir.join(SUMMARY);
        match milonga_host::fs::read_regular(&path) {
            Ok(text) => serde_json::from_str(&text)
                .map(Some)
                .map_err(|why| BackupFileError::DamagedSummary(path, why)),
            Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(why) => Err(BackupFileError::io(&path, why)),
        }
    }

    /// Replaces the file, atomically and durably.
    fn write(&self, dir: &Path) -> Result<(), BackupFileError> {
        let next = dir.join(NEXT_SUMMARY);
        let path = dir.join(SUMMARY);
        // A FIFO would block the write.
        if fs::metadata(&next).is_ok_and(|found| !found.is_file()) {
            return Err(BackupFileError::NotRegular(next));
        }
        let text = serde_json::to_string(self).expect("a summary has no maps");
        let written =
            fs::write(&next, text + "\n").and_then(|()| fs::File::open(&next)?.sync_all());
        written.map_err(|why| BackupFileError::io(&next, why))?;
        let renamed = fs::rename(&next, &path).and_then(|()| fs::File::open(dir)?.sync_all());
        renamed.map_err(|why| BackupFileError::io(&path, why))
    }
}

/// Treatment of the records of an earlier backup.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// Deletes the records that the log has trimmed from the backup, too.
    pub drop_trimmed: bool,
    /// Reads all records of the earlier backup, not only its newest file, and copies damaged ones
    /// again.
    pub verify: bool,
}

/// Backs up the log into `dir`, which is empty or holds an earlier backup of this log.
///
/// # Errors
/// [`BackupError`].
pub async fn take(
    log: &Log,
    dir: &Path,
    options: BackupOptions,
    observer: &Observer<'_, BackupNotice>,
) -> Result<BackupSummary, BackupError> {
    let mut before = BackupSummary::read(dir)?;
    if before.is_none() {
        check_directory(dir)?;
    }
    let cluster = log.caller().cluster;
    let mut store = open_store(dir, cluster, &log.host().random)?;
    if before
        .as_ref()
        .is_none_or(|it| it.identity != store.identity())
    {
        before = recover_summary(log, dir, &store, observer)
            .await?
            .or(before);
    }
    let drops_trimmed = options.drop_trimmed;
    let replaces = drops_trimmed && before.is_some();
    while options.verify && !store.scrub(BATCH_BYTES as u64).done {}
    let (mut from, mut complete_to, mut restorable_from) = match before {
        Some(it) => (Position(it.from), Position(it.end), it.restorable_from),
        None => (Position::FIRST, Position::FIRST, 0),
    };
    // The store may have been deleted to make room.
    complete_to = complete_to.min(store.durable().end).max(from);
    let end = loop {
        // Keep this order: the records below the end replace what was trimmed before.
        let trimmed = log.trimmed().await?;
        if trimmed > Position::FIRST {
            check_mirror(log, replaces, observer).await?;
        }
        let end = log.end().await?.counter;
        check_same_log(log, dir, &mut store, end).await?;
        // An interrupted run may have left a gap, too.
        let lost_to = trimmed.max(store.durable().trimmed).max(complete_to);
        if !holds_all(&store, Span::new(complete_to, lost_to)) {
            // After a trim by mistake, it is the only copy.
            if complete_to > from && !drops_trimmed {
                let gap = Span::new(complete_to, lost_to);
                return Err(BackupError::TrimmedBeyond(dir.to_owned(), gap));
            }
            (from, complete_to, restorable_from) = (lost_to, lost_to, end.0);
        }
        if drops_trimmed && trimmed > from {
            (from, complete_to, restorable_from) = (trimmed, complete_to.max(trimmed), end.0);
        }
        // Repair only after this check: the log may end below the backup, and reads above its end
        // would wait.
        let stored = Span::new(from, store.durable().end.max(from));
        repair_backup(log, dir, &mut store, stored, observer).await?;
        let new = Span::new(stored.end, end);
        if copy(log, &mut store, new, observer).await? {
            break end;
        }
    };
    let mut trimmed_streams = vec![];
    if from > Position::FIRST {
        trimmed_streams = control::streams_below(log, from)
            .await
            .map_err(BackupError::TrimmedStreams)?;
    }
    let summary = BackupSummary {
        cluster,
        identity: store.identity(),
        from: from.0,
        end: end.0,
        restorable_from,
        taken: format_seconds(log.host().clock.wall_ms()),
        stream_names: control::stream_names(log).await.into_values().collect(),
        trimmed_streams,
    };
    Ok(publish(dir, &mut store, summary)?)
}

/// Writes the summary of a finished backup again, which has lost it or has another one's. Otherwise
/// its records would be replaced like those of an interrupted one.
async fn recover_summary(
    log: &Log,
    dir: &Path,
    store: &UnitStore,
    observer: &Observer<'_, BackupNotice>,
) -> Result<Option<BackupSummary>, BackupFileError> {
    let from = store.durable().trimmed.0;
    let end = store.durable().watermark.0;
    if end <= from {
        return Ok(None);
    }
    let summary = BackupSummary {
        cluster: log.caller().cluster,
        identity: store.identity(),
        from,
        end,
        restorable_from: if from == 0 { 0 } else { end },
        taken: "unknown".to_owned(),
        stream_names: control::stream_names(log).await.into_values().collect(),
        trimmed_streams: vec![],
    };
    summary.write(dir)?;
    let span = Span::new(Position(from), Position(end));
    observer.notify(BackupNotice::SummaryRecovered(span));
    Ok(Some(summary))
}

/// Compares the last record of `store`, and its last position, with the log that ends at `end`
/// (BACKUP-2).
async fn check_same_log(
    log: &Log,
    dir: &Path,
    store: &mut UnitStore,
    end: Position,
) -> Result<(), BackupError> {
    let mut rest = Span::new(store.durable().trimmed, store.durable().end);
    if rest.end > end {
        let above = Span::new(end, rest.end);
        return Err(BackupError::AboveEnd(dir.to_owned(), above));
    }
    let mut last_record = None;
    let mut last_junk = None;
    while !rest.is_empty() {
        let (slot, run) = store.run(rest);
        let last = Some(Position(run.end.0 - 1));
        match slot {
            SlotContent::Data => (last_record, last_junk) = (last, None),
            SlotContent::Junk(_) => last_junk = last,
            SlotContent::Absent
            | SlotContent::Trimmed
            | SlotContent::Collected
            | SlotContent::Damaged => {}
        }
        rest.start = run.end;
    }
    let decided = log.newest_layout().await?;
    for position in last_record.into_iter().chain(last_junk) {
        let differs = match (store.holder(position), log.read(position).await?.kind) {
            (Ok(Some(ours)), EntryKind::Data { stamp, .. }) => ours != PositionHolder::Data(stamp),
            (Ok(Some(PositionHolder::Data(_))), EntryKind::Junk { .. }) => {
                decided.layout.lost_around(position).is_none()
            }
            _ => false,
        };
        if differs {
            return Err(BackupError::OtherEntry(dir.to_owned(), position));
        }
    }
    Ok(())
}

/// Refuses a mirror that has a trim of its source, but not the snapshots that replace those records
/// (MIRROR-3).
async fn check_mirror(
    log: &Log,
    replaces: bool,
    observer: &Observer<'_, BackupNotice>,
) -> Result<(), BackupError> {
    if !log.newest_layout().await?.layout.settings.is_mirror() {
        return Ok(());
    }
    let has_lost = async || {
        RetentionPolicy::of(&Objects::new(log))
            .has_lost_objects()
            .await
    };
    // Twice: an object that is removed or trimmed during a check looks lost.
    if has_lost().await? && has_lost().await? {
        return Err(BackupError::MirrorLacksSnapshots);
    }
    let incomplete = incomplete_objects(log).await;
    for object in &incomplete {
        observer.notify(BackupNotice::IncompleteObject(object.clone()));
    }
    // After a forced trim of the source this lasts, so other backups go on.
    if replaces && !incomplete.is_empty() {
        return Err(BackupError::MirrorLacksRecords);
    }
    Ok(())
}

/// Makes the records that `summary` names the backup, and deletes those below them (BACKUP-1).
fn publish(
    dir: &Path,
    store: &mut UnitStore,
    mut summary: BackupSummary,
) -> Result<BackupSummary, BackupFileError> {
    let from = Position(summary.from);
    let is_trimmed = from > store.durable().trimmed;
    if is_trimmed {
        summary.write(dir)?;
        commit(store, &[StorageChange::Trim(from)])?;
    }
    store.learn_streams(&summary.trimmed_streams, true)?;
    commit(store, &[StorageChange::Watermark(Position(summary.end))])?;
    summary.write(dir)?;
    // Each step frees a file.
    while is_trimmed && store.housekeep() {}
    // Too long to be printed.
    summary.trimmed_streams.clear();
    Ok(summary)
}

fn holds_all(store: &UnitStore, mut span: Span) -> bool {
    while !span.is_empty() {
        let (SlotContent::Data | SlotContent::Junk(_), run) = store.run(span) else {
            return false;
        };
        span.start = run.end;
    }
    true
}

/// Refuses a directory with other content.
fn check_directory(dir: &Path) -> Result<(), BackupError> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => return Ok(()),
        Err(why) => return Err(BackupFileError::io(dir, why).into()),
    };
    for entry in entries {
        let name = entry
            .map_err(|why| BackupFileError::io(dir, why))?
            .file_name();
        if name != STORE && name != NEXT_SUMMARY && name != "lost+found" {
            return Err(BackupError::ForeignFile(dir.to_owned(), name));
        }
    }
    Ok(())
}

fn open_store(
    dir: &Path,
    cluster: ClusterId,
    random: &Random,
) -> Result<UnitStore, BackupFileError> {
    let path = dir.join(STORE);
    let disk = FsDisk::at(&path).map_err(|why| BackupFileError::io(&path, why))?;
    let name: ServerName = "backup".parse().expect("letters make a valid name");
    let options = StoreOptions {
        file_bytes: FILE_BYTES,
        reserve_files: 1,
        ..StoreOptions::new(cluster, name)
    };
    UnitStore::open(Arc::new(disk), options, random)
        .map_err(|why| BackupFileError::Store(path, why))
}

fn commit(store: &mut UnitStore, changes: &[StorageChange]) -> Result<(), BackupFileError> {
    store.commit(changes)?;
    store.housekeep();
    Ok(())
}

/// Copies damaged records of an earlier backup again, as far as they lie in `rest`.
async fn repair_backup(
    log: &Log,
    dir: &Path,
    store: &mut UnitStore,
    mut rest: Span,
    observer: &Observer<'_, BackupNotice>,
) -> Result<(), BackupError> {
    while !rest.is_empty() {
        let (slot, run) = store.run(rest);
        rest.start = run.end;
        let is_lacking = matches!(slot, SlotContent::Absent | SlotContent::Damaged);
        if is_lacking && !copy(log, store, run, observer).await? {
            return Err(BackupError::Irreparable(dir.to_owned(), run));
        }
    }
    Ok(())
}

/// Copies `span`. Returns false if some of it was trimmed before it was read.
async fn copy(
    log: &Log,
    store: &mut UnitStore,
    Span { start, end }: Span,
    observer: &Observer<'_, BackupNotice>,
) -> Result<bool, BackupError> {
    let mut follower = log.follow(start);
    let mut batch = PendingBatch::default();
    while follower.position() < end {
        let Entry { position, kind } = follower.next().await?;
        match kind {
            EntryKind::Data {
                term,
                stamp,
                time_ms,
                streams,
                payload,
            } => {
                let head = EntryHead {
                    position,
                    term,
                    stamp,
                    time_ms,
                    streams,
                    len: payload.len() as u32,
                };
                batch.push_record(head, payload.into());
            }
            EntryKind::Junk { .. } => batch.push_junk(position),
            EntryKind::Trimmed | EntryKind::Collected => {
                batch.commit(store)?;
                return Ok(false);
            }
            EntryKind::Unwritten | EntryKind::Unknown => {
                return Err(BackupError::Unreadable(position));
            }
        }
        if batch.is_full() {
            batch.commit(store)?;
            (observer.progress)(position.next().since(start), end.since(start));
        }
    }
    batch.commit(store)?;
    Ok(true)
}

/// Entries for one write. Terms belong to one cluster: a restored log starts in the first one.
#[derive(Default)]
struct PendingBatch {
    changes: Vec<StorageChange>,
    bytes: usize,
}

impl PendingBatch {
    fn push_record(&mut self, mut head: EntryHead, payload: Payload) {
        head.term = Term::GENESIS;
        self.bytes += payload.len();
        self.changes.push(StorageChange::Entry { head, payload });
    }

    fn push_junk(&mut self, position: Position) {
        match self.changes.last_mut() {
            Some(StorageChange::Junk { span, .. }) if span.end == position => {
                span.end = position.next();
            }
            Some(_) | None => {
                let span = Span::one(position);
                let term = Term::GENESIS;
                self.changes.push(StorageChange::Junk { span, term });
            }
        }
    }

    fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES || self.changes.len() >= BATCH_ENTRIES
    }

    fn commit(&mut self, store: &mut UnitStore) -> Result<(), BackupFileError> {
        commit(store, &std::mem::take(self).changes)
    }
}
