//! Backups: the log up to a confirmed position, in a directory.
//!
//! ```text
//! DIR/backup.json   what is in it: written last, when all of it is there
//! DIR/log/          a log unit's store with the positions of all chains, for `milonga inspect`
//! DIR/trims.json    trim points of streams whose dead records it still keeps (`trims.rs`)
//! ```
//! A backup into the same directory continues the earlier one. By default it keeps the prefix that
//! the log has trimmed since. It copies records again that it finds damaged. If the log was trimmed
//! beyond it, the new one replaces it, on request only.
//!
//! - BACKUP-1 Once a backup has finished, its directory can be restored at any time: the summary
//!   names new records after they are durable, and before the earlier ones are trimmed.
//! - BACKUP-2 A directory is continued only by the log that has its last records, unless that has
//!   trimmed them. A cluster's id does not prove that: wiped or restored servers may keep their
//!   certificates.

mod mapped;
pub mod offline;
mod outcome;
mod pin;
pub(crate) mod stored;
mod trims;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use milonga_client::control::{SourceBatch, SourceReader, SourceTrims};
use milonga_client::{
    Backpointers, Entry, EntryKind, Log, Position, Span, StreamId, Term, TrimTable, control,
};
use milonga_host::Random;
use milonga_host::fs::FsDisk;
use milonga_logunit::storage::{SlotContent, Storage, StorageChange, StreamChange};
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_objects::Objects;
use milonga_objects::retention::RetentionPolicy;
use milonga_wire::{ClusterId, EntryHead, Identity, Payload, PositionHolder, ServerName};
use serde::{Deserialize, Serialize};

pub use self::outcome::{
    BackupError, BackupFileError, BackupNotice, MissingRecords, OfflineBackupError,
    OfflineBackupNotice, OpenBackupError,
};
use self::pin::BackupPin;
use self::trims::{NEXT_TRIMS, RUNS_KEPT, TRIMS, TrimHistory};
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

    fn write(&self, dir: &Path) -> Result<(), BackupFileError> {
        write_json(dir, NEXT_SUMMARY, SUMMARY, self)
    }
}

/// Replaces the file `name`, atomically and durably, by way of the file `next`.
fn write_json(
    dir: &Path,
    next: &str,
    name: &str,
    value: &impl Serialize,
) -> Result<(), BackupFileError> {
    let next = dir.join(next);
    let path = dir.join(name);
    // A FIFO would block the write.
    if fs::metadata(&next).is_ok_and(|found| !found.is_file()) {
        return Err(BackupFileError::NotRegular(next));
    }
    let text = serde_json::to_string(value).expect("the files have no maps");
    let written = fs::write(&next, text + "\n").and_then(|()| fs::File::open(&next)?.sync_all());
    written.map_err(|why| BackupFileError::io(&next, why))?;
    let renamed = fs::rename(&next, &path).and_then(|()| fs::File::open(dir)?.sync_all());
    renamed.map_err(|why| BackupFileError::io(&path, why))
}

/// Treatment of the records of an earlier backup.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// Deletes the records that the log has trimmed from the backup, too. Otherwise those of
    /// trimmed streams stay for 32 runs that meet trims, and a trimmed prefix stays forever.
    pub drop_trimmed: bool,
    /// Reads all records of the earlier backup, not only its newest file, and copies damaged ones
    /// again.
    pub verify: bool,
    /// Appends nothing to the log, not even the pin with which a slow backup holds trims back.
    pub read_only: bool,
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
    SourceReader::check_role(log)?;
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
    let mut run = BackupRun::begin(log, dir, &store, complete_to, observer)?;
    run.may_pin = !options.read_only;
    let source_trims = loop {
        // Keep this order: the records below the end replace what was trimmed before.
        let trimmed = log.trimmed().await?;
        if trimmed > Position::FIRST {
            check_mirror(log, replaces, observer).await?;
        }
        let last_records = last_records(&store, &run.known);
        let trims = SourceTrims::fetch(log, &last_records).await?;
        let end = trims.end;
        check_same_log(log, dir, &mut store, end).await?;
        check_same_streams(log, dir, &mut store, &last_records, &run.known).await?;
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
        run.aim_at(&trims);
        run.repair(&mut store, stored).await?;
        let new = Span::new(stored.end, Position(u64::MAX));
        let is_copied = run.copy(&mut store, new).await?;
        // Tombstones may be of a stream that was deleted and forgotten after `trims` (GC-10).
        let needs_trims = std::mem::take(&mut run.has_new_tombstones);
        if is_copied && !needs_trims {
            break trims.table;
        }
    };
    if let Some(pin) = &mut run.pin {
        pin.release().await;
    }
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
        end: run.end.0,
        restorable_from,
        taken: format_seconds(log.host().clock.wall_ms()),
        stream_names: control::stream_names(log).await.into_values().collect(),
        trimmed_streams,
    };
    let runs_kept = if drops_trimmed { 0 } else { RUNS_KEPT };
    let earlier = applied_trims(&store);
    let summary = publish(dir, &mut store, summary, run.history, runs_kept)?;
    forget_streams(&mut store, &earlier, &source_trims)?;
    Ok(summary)
}

/// The trim points by which `store` has deleted records.
fn applied_trims(store: &UnitStore) -> TrimTable {
    store
        .stream_trims(0, usize::MAX)
        .trims
        .into_iter()
        .collect()
}

/// The last record of each stream in `store`, in ascending order, unless it lies below `trims`.
fn last_records(store: &UnitStore, trims: &TrimTable) -> Vec<(Position, StreamId)> {
    let mut records = vec![];
    for (stream, last) in store.stream_tails(None, usize::MAX).0 {
        if let Backpointers::Known(last) = last
            && let Some(&last) = last.first()
            && last >= trims.point_of(stream)
            && store.slot(last) == SlotContent::Data
        {
            records.push((last, stream));
        }
    }
    records.sort_unstable();
    records
}

/// Drops those of the `applied` trim points that the source has forgotten, unless `store` has
/// records of their streams (GC-10).
fn forget_streams(
    store: &mut UnitStore,
    applied: &TrimTable,
    source: &TrimTable,
) -> Result<(), BackupFileError> {
    let forgotten: Vec<_> = applied
        .points()
        .filter(|it| source.point_of(it.stream) == Position::FIRST)
        .filter(|it| store.stream_trim(it.stream) == it.to)
        .filter(|it| !store.holds_stream(it.stream))
        .map(|trim| StorageChange::Streams(StreamChange::Forget(trim)))
        .collect();
    forgotten
        .chunks(BATCH_ENTRIES)
        .try_for_each(|page| commit(store, page))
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
        restorable_from: if from == 0 && applied_trims(store) == TrimTable::default() {
            0
        } else {
            end
        },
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

/// Compares the newest live records of both sides (BACKUP-2). The very last record of a backup is
/// often dead by its next run, and then proves nothing. `known` are the backup's trim points.
async fn check_same_streams(
    log: &Log,
    dir: &Path,
    store: &mut UnitStore,
    last_records: &[(Position, StreamId)],
    known: &TrimTable,
) -> Result<(), BackupError> {
    let stored = Span::new(store.durable().trimmed, store.durable().end);
    let decided = log.newest_layout().await?;
    let mut collected = BTreeMap::new();
    for &(position, stream) in last_records.iter().rev() {
        match log.read(position).await?.kind {
            EntryKind::Collected if decided.layout.lost_around(position).is_some() => {}
            EntryKind::Collected => _ = collected.insert(stream, position),
            // `check_same_log` has compared it.
            _ if position.next() == stored.end => return Ok(()),
            _ => break,
        }
    }
    // Both come after the reads, so they include the trims that made those tombstones.
    let trims = log.stream_trims().await?;
    let usage = log.stream_usage_in(stored).await?;
    let other_entry = |position| Err(BackupError::OtherEntry(dir.to_owned(), position));
    for kept in &usage {
        if let Some(&position) = collected.get(&kept.stream)
            && trims
                .get(&kept.stream)
                .copied()
                .or(kept.first)
                .is_some_and(|from| from <= position)
        {
            return other_entry(position);
        }
    }
    if let Some(position) = usage.iter().filter_map(|kept| kept.last).max()
        && let EntryKind::Data { stamp, streams, .. } = log.read(position).await?.kind
        && let Ok(Some(ours)) = store.holder(position)
        && ours != PositionHolder::Data(stamp)
        && !(ours == PositionHolder::Collected && known.is_dead(position, &streams))
    {
        return other_entry(position);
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
/// Also deletes the dead records of all runs in `history` but the last `runs_kept` (BACKUP-4).
fn publish(
    dir: &Path,
    store: &mut UnitStore,
    mut summary: BackupSummary,
    mut history: TrimHistory,
    runs_kept: usize,
) -> Result<BackupSummary, BackupFileError> {
    history.finish(Position(summary.end));
    history.write(dir)?;
    let (expired, expired_end) = history.take_oldest(runs_kept);
    summary.restorable_from = summary.restorable_from.max(expired_end.0);
    let from = Position(summary.from);
    let is_trimmed = from > store.durable().trimmed;
    if is_trimmed {
        summary.write(dir)?;
        commit(store, &[StorageChange::Trim(from)])?;
    }
    store.learn_streams(&summary.trimmed_streams, true)?;
    commit(store, &[StorageChange::Watermark(Position(summary.end))])?;
    summary.write(dir)?;
    let trims: Vec<_> = expired
        .with_tails()
        .map(|(trim, last)| StorageChange::Streams(StreamChange::Trim(trim, last)))
        .collect();
    trims
        .chunks(BATCH_ENTRIES)
        .try_for_each(|page| commit(store, page))?;
    history.write(dir)?;
    // Each step frees a file.
    while (is_trimmed || !trims.is_empty()) && store.housekeep() {}
    // Too long to be printed.
    summary.trimmed_streams.clear();
    Ok(summary)
}

fn holds_all(store: &UnitStore, mut span: Span) -> bool {
    while !span.is_empty() {
        let (SlotContent::Data | SlotContent::Junk(_) | SlotContent::Collected, run) =
            store.run(span)
        else {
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
        let own = [STORE, NEXT_SUMMARY, TRIMS, NEXT_TRIMS, "lost+found"];
        if own.iter().all(|own| name != *own) {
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

/// The copy that one run of a backup makes.
struct BackupRun<'a> {
    log: &'a Log,
    dir: &'a Path,
    observer: &'a Observer<'a, BackupNotice>,
    history: TrimHistory,
    /// All trim points of the history and of the store.
    known: TrimTable,
    /// The end that the run has to reach. It moves if a trim overtakes the copy.
    end: Position,
    /// Set when a tombstone is copied.
    has_new_tombstones: bool,
    pin: Option<BackupPin>,
    may_pin: bool,
}

impl<'a> BackupRun<'a> {
    /// Continues a backup that is complete below `finished`.
    fn begin(
        log: &'a Log,
        dir: &'a Path,
        store: &UnitStore,
        finished: Position,
        observer: &'a Observer<'a, BackupNotice>,
    ) -> Result<Self, BackupFileError> {
        let history = TrimHistory::read(dir, store.identity(), finished)?.unwrap_or_else(|| {
            // If the file was lost, only the trim points of this run explain earlier tombstones.
            let mut history = TrimHistory::new(store.identity());
            history.finish(finished);
            history.note(
                TrimTable::default(),
                first_tombstone(store),
                Position(u64::MAX),
            );
            history
        });
        let mut known = history.trims_at(Position(u64::MAX));
        known.extend(applied_trims(store).with_tails());
        Ok(Self {
            log,
            dir,
            observer,
            history,
            known,
            end: finished,
            has_new_tombstones: false,
            pin: None,
            may_pin: true,
        })
    }

    /// Takes over `trims`, and their end as that of the run.
    fn aim_at(&mut self, trims: &SourceTrims) {
        let raised = trims
            .table
            .with_tails()
            .filter(|(trim, _)| self.known.is_raised_by(*trim));
        self.history.note(raised.collect(), None, trims.end);
        self.known.extend(trims.table.with_tails());
        self.end = trims.end;
    }

    /// Copies damaged records of an earlier backup again, as far as they lie in `rest`.
    async fn repair(&mut self, store: &mut UnitStore, mut rest: Span) -> Result<(), BackupError> {
        while !rest.is_empty() {
            let (slot, run) = store.run(rest);
            rest.start = run.end;
            let is_lacking = matches!(slot, SlotContent::Absent | SlotContent::Damaged);
            if is_lacking && !self.copy(store, run).await? {
                return Err(BackupError::Irreparable(self.dir.to_owned(), run));
            }
        }
        Ok(())
    }

    /// Copies `span`, up to the end of the run. Returns false if the log's own trim point passed
    /// some of it before it was read.
    async fn copy(&mut self, store: &mut UnitStore, span: Span) -> Result<bool, BackupError> {
        let mut reader = SourceReader::new(self.log, span.start);
        let mut pending = PendingBatch::default();
        while reader.position() < span.end.min(self.end) {
            let batch = reader.next_batch().await?;
            self.explain_tombstones(&batch, span.end.min(self.end))?;
            let wanted = Span::new(span.start, span.end.min(self.end));
            for entry in batch.entries {
                let position = entry.position;
                if wanted.contains(position) && !pending.push(entry)? {
                    pending.commit(store)?;
                    return Ok(false);
                }
                if pending.is_full() {
                    pending.commit(store)?;
                    (self.observer.progress)(position.next().since(span.start), wanted.len());
                }
            }
            pending.push_tombstones(batch.tombstones.intersect(wanted));
            if let Some(pin) = &mut self.pin {
                pin.renew(reader.position()).await;
            }
        }
        pending.commit(store)?;
        Ok(true)
    }

    /// Makes the trim points durable that the tombstones of `batch` below `end` need (BACKUP-4).
    fn explain_tombstones(
        &mut self,
        batch: &SourceBatch,
        end: Position,
    ) -> Result<(), BackupFileError> {
        let first = batch
            .entries
            .iter()
            .find(|it| it.kind == EntryKind::Collected && it.position < end);
        let (Some(first), Some(trims)) = (first, &batch.trims) else {
            return Ok(());
        };
        self.has_new_tombstones = true;
        if trims
            .table
            .points()
            .any(|trim| self.known.is_raised_by(trim))
        {
            self.aim_at(trims);
            if self.may_pin && self.pin.is_none() {
                self.pin = BackupPin::new(self.log);
            }
        }
        if self
            .history
            .note(trims.table.clone(), Some(first.position), self.end)
        {
            self.history.write(self.dir)?;
        }
        Ok(())
    }
}

fn first_tombstone(store: &UnitStore) -> Option<Position> {
    let mut rest = Span::new(store.durable().trimmed, store.durable().end);
    while !rest.is_empty() {
        match store.run(rest) {
            (SlotContent::Collected, run) => return Some(run.start),
            (_, run) => rest.start = run.end,
        }
    }
    None
}

/// Entries for one write. Terms belong to one cluster: a restored log starts in the first one.
#[derive(Default)]
struct PendingBatch {
    changes: Vec<StorageChange>,
    bytes: usize,
}

impl PendingBatch {
    /// Adds an entry of the log. Returns false if it lies below the log's trim point.
    fn push(&mut self, Entry { position, kind }: Entry) -> Result<bool, BackupError> {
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
                self.push_record(head, payload.into());
            }
            EntryKind::Junk { .. } => self.push_junk(position),
            EntryKind::Collected => self.push_tombstones(Span::one(position)),
            EntryKind::Trimmed => return Ok(false),
            EntryKind::Unwritten | EntryKind::Unknown | EntryKind::Withheld { .. } => {
                return Err(BackupError::Unreadable(position));
            }
        }
        Ok(true)
    }

    fn push_tombstones(&mut self, span: Span) {
        match self.changes.last_mut() {
            _ if span.is_empty() => {}
            Some(StorageChange::Streams(StreamChange::Tombstones(last)))
                if last.end == span.start =>
            {
                last.end = span.end;
            }
            Some(_) | None => self
                .changes
                .push(StorageChange::Streams(StreamChange::Tombstones(span))),
        }
    }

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

#[cfg(test)]
mod tests;
