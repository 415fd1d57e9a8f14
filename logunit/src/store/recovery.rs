//! Recovery of the store from a directory, at the start.
//!
//! - RECOVERY-1 Every acknowledged batch is found, unless the disk lied; if that shows, `synced` is
//!   false.
//! - RECOVERY-2 The last batch found is written again and synced before it counts: after a failed
//!   sync the operating system may return bytes that are not on the disk.
//! - RECOVERY-3 After possible remains of a torn batch nothing is written: the next batch goes to a
//!   new file.
//! - RECOVERY-4 Records whose positions a scan cannot tell are a loss (FILE-7): their heads are
//!   damaged, or their batches are missing before the next file. After such heads the current file
//!   is closed (FILE-8): its footer prevents a second report.
//!
//! ```text
//! data file                               source of its index
//! footer verifies                         the footer
//! no footer, not the newest               a scan, up to the first batch of the next file
//! no footer, the newest with batches      a scan; the file is continued unless it is torn
//! no footer, of survivors                 a scan; it is a loss unless its last batch is found
//! no batch                                none: it is prepared as the next file
//! header damaged, or of another file      none: it is ignored, and its content counts as missing
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io::IoSlice;
use std::sync::Arc;

use milonga_host::{Disk, File};
use milonga_wire::Span;

use super::checkpoint::{self, CheckpointSummary};
use super::directory::{DirectoryOwner, FileName, OpenError};
use super::file::{DataFile, FooterState, ReadWindow};
use super::footer::FileSummary;
use super::format::{
    BadFile, FileKey, Owner, PAGE, RecordKind, StoreState, created_size, read_file_header,
};
use super::index::{FileIndex, Index};
use super::scan::{ScanStep, ScannedRecord, Scanner, read};
use super::slots::RecordSlot;
use crate::storage::StreamChange;

/// Content of a directory.
#[allow(clippy::struct_excessive_bools)] // They are independent facts.
pub(super) struct RecoveredDirectory {
    pub(super) index: Index,
    pub(super) files: BTreeMap<u64, DataFile>,
    /// The file to continue.
    pub(super) current: Option<u64>,
    /// Files without batches, to be renamed as spare files.
    pub(super) unused: Vec<u64>,
    pub(super) state: StoreState,
    /// Number of the last batch found.
    pub(super) last: u64,
    /// Highest batch number found, including torn batches.
    pub(super) sequence: u64,
    pub(super) synced: bool,
    /// Data files that held data and are missing, invalid or truncated, by [`file_bit`].
    pub(super) missing: u64,
    /// True if a scan met damaged heads of records that may not be trimmed (RECOVERY-4).
    pub(super) hides_records: bool,
    /// Highest number of a data file.
    pub(super) number: u64,
    pub(super) checkpoint: CheckpointSummary,
    /// True if the checkpoint is damaged, and its copy was loaded (FILE-11).
    pub(super) uses_copy: bool,
    /// True if the checkpoint or a later note is missing (FILE-10).
    pub(super) lacks_trims: bool,
}

pub(super) struct FileContents {
    pub(super) summary: FileSummary,
    pub(super) index: FileIndex,
    pub(super) footer: FooterState,
    /// Offset and size of the last batch.
    pub(super) last: Option<(u64, u32)>,
    /// True if something after the last batch verifies or cannot be read.
    pub(super) torn: bool,
    /// True if heads of records may be damaged before the last batch.
    hides_records: bool,
    /// Highest batch number found, including torn batches.
    pub(super) sequence_max: u64,
}

/// Permission to change the directory.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) enum AccessMode {
    /// The store will be written.
    Write,
    /// Inspection: nothing is written, not even the last batch (RECOVERY-2).
    ReadOnly,
}

/// Reads the data files among `names`.
pub(super) fn recover(
    disk: &dyn Disk,
    owned: &DirectoryOwner,
    names: &[String],
    access: AccessMode,
) -> Result<RecoveredDirectory, OpenError> {
    let owner = owned.owner;
    let numbers: BTreeSet<u64> = names
        .iter()
        .filter_map(|name| match FileName::parse(name) {
            Some(FileName::Data(number)) => Some(number),
            Some(FileName::Spare(_)) | None => None,
        })
        .collect();
    let loaded = checkpoint::load(disk, owner, names)?
        .inspect_err(|why| tracing::warn!(%why, "the file of trimmed streams is ignored"));
    let is_sound = loaded.is_ok();
    let loaded = loaded
        .ok()
        .or_else(|| checkpoint::load_copy(disk, owner, names));
    let is_loaded = loaded.is_some();
    let (checkpoint, index) = loaded.unwrap_or_default();
    let listed = checkpoint.files.iter().map(|file| file.number);
    let mut recovered = RecoveredDirectory {
        index,
        files: BTreeMap::new(),
        current: None,
        unused: Vec::new(),
        state: checkpoint.state,
        last: 0,
        sequence: checkpoint.batch,
        synced: true,
        missing: 0,
        hides_records: false,
        number: listed.chain(numbers.last().copied()).max().unwrap_or(0),
        checkpoint,
        uses_copy: is_loaded && !is_sound,
        lacks_trims: false,
    };
    let mut candidates = Vec::new();
    for number in &numbers {
        if let Some(candidate) = open_file(disk, owner, *number)? {
            candidates.push(candidate);
        } else {
            recovered.synced = false;
            recovered.missing |= file_bit(*number);
        }
    }
    candidates.sort_by_key(|(key, _)| (key.rank, key.number));
    // Newest first: a file's batches end where those of the next one begin.
    let mut before = u64::MAX;
    let mut scans = Vec::new();
    for (key, file) in candidates.into_iter().rev() {
        let scanned = contents(&*file, key, before);
        if let Some(rewind) = owned.rewind
            && key.rank < rewind.newest
            && scanned.index.end > rewind.to
        {
            tracing::warn!(
                file = key.number,
                "a data file from before a rewind is ignored"
            );
            continue;
        }
        if scanned.summary.last > 0 && !key.is_moved() {
            before = before.min(scanned.summary.first);
        }
        scans.push((key, file, scanned));
    }
    let newest = scans
        .iter()
        .find(|(key, _, scanned)| scanned.summary.last > 0 && !key.is_moved())
        .map(|(key, _, _)| key.number);
    let states = scans.iter().map(|(_, _, scanned)| scanned.summary.state);
    recovered.state = states.fold(recovered.state, StoreState::merge);
    for (key, file, scanned) in scans.into_iter().rev() {
        recovered.take(key, file, scanned, newest, access)?;
    }
    recovered.note_missing_files(owner);
    let is_lost = !is_loaded || recovered.state.checkpoint > recovered.checkpoint.state.checkpoint;
    // No batch may show that a copy is outdated. Lists and notes reveal all but its missing tails.
    if is_lost || recovered.uses_copy {
        recovered.index.tails.mark_incomplete();
        recovered.synced = false;
        recovered.lacks_trims = is_lost && recovered.state.noted > 0;
    }
    let state = recovered.state;
    recovered.index.loaded(state.trimmed);
    recovered.apply_notes();
    Ok(recovered)
}

/// Data file with a valid header.
type ValidFile = (FileKey, Arc<dyn File>);

/// Opens a data file; `None` if its header is invalid.
fn open_file(disk: &dyn Disk, owner: Owner, number: u64) -> Result<Option<ValidFile>, OpenError> {
    let file = disk
        .open(&FileName::Data(number).of())
        .map_err(OpenError::io("open a data file"))?;
    let page = read(&*file, 0, file.size().min(PAGE) as usize);
    let header = match page {
        Ok(page) => read_file_header(&page, owner, number),
        Err(_) => Err(BadFile::Damaged),
    };
    let key = match header {
        Ok(key) => key,
        Err(BadFile::Version(found)) => {
            return Err(OpenError::other_format(found));
        }
        Err(why) => {
            tracing::warn!(file = number, %why, "an invalid data file is ignored");
            return Ok(None);
        }
    };
    Ok(Some((key, file)))
}

/// Reads the content of a file from its footer, or scans its batches with numbers below `before`.
fn contents(file: &dyn File, key: FileKey, before: u64) -> FileContents {
    if let Some((summary, index)) = DataFile::read_footer(&key, file) {
        return FileContents {
            sequence_max: summary.last,
            summary,
            index,
            footer: FooterState::Written,
            last: None,
            torn: false,
            hides_records: false,
        };
    }
    let mut scanner = Scanner::new(file, key, before);
    let mut contents = FileContents::empty();
    while let Some(step) = scanner.step() {
        contents.apply(&step);
    }
    contents.finish(&scanner);
    contents
}

impl RecoveredDirectory {
    fn take(
        &mut self,
        key: FileKey,
        file: Arc<dyn File>,
        scanned: FileContents,
        newest: Option<u64>,
        access: AccessMode,
    ) -> Result<(), OpenError> {
        if key.is_moved() {
            self.add_moved(key, file, scanned);
            return Ok(());
        }
        self.sequence = self.sequence.max(scanned.sequence_max);
        if scanned.summary.last == 0 {
            // It has no valid batch; any remains are torn.
            self.synced &= !scanned.torn;
            self.unused.push(key.number);
            return Ok(());
        }
        if newest == Some(key.number) && scanned.footer == FooterState::Missing {
            if let (Some((at, bytes)), AccessMode::Write) = (scanned.last, access) {
                rewrite(&*file, at, bytes).map_err(OpenError::io("write the last batch again"))?;
            }
            self.synced &= !scanned.torn;
            self.current = (!scanned.torn).then_some(key.number);
        }
        self.add(key, file, scanned);
        Ok(())
    }

    fn add_moved(&mut self, key: FileKey, file: Arc<dyn File>, scanned: FileContents) {
        // A file that was written on would be older than this one (INDEX-1).
        self.current = None;
        if scanned.summary.listed.is_empty() {
            tracing::warn!(
                file = key.number,
                "the end of a file of survivors is missing"
            );
            self.synced = false;
            self.missing |= file_bit(key.number);
        }
        self.load(key, file, scanned);
    }

    /// The files of appends, oldest first.
    pub(super) fn appended(&self) -> impl DoubleEndedIterator<Item = (&u64, &DataFile)> {
        self.files.iter().filter(|(_, file)| !file.key.is_moved())
    }

    /// Applies the notes after the checkpoint, and all trim points to the records (FILE-10).
    fn apply_notes(&mut self) {
        let mut applied = self.checkpoint.state.noted;
        let mut window = ReadWindow::default();
        for (number, file) in &self.files {
            let index = self
                .index
                .file(*number)
                .filter(|_| file.summary.state.noted > applied);
            for at in index.map_or_default(|index| index.notes.clone()) {
                let Some(note) = file
                    .read_note(&mut window, at)
                    .filter(|it| it.batch > applied)
                else {
                    continue;
                };
                self.lacks_trims |= note.previous > applied;
                applied = note.batch;
                for change in &note.changes {
                    if !self.lacks_trims || matches!(change, StreamChange::Trim(..)) {
                        self.index.apply(change);
                    }
                }
            }
        }
        self.lacks_trims |= self.state.noted > applied;
        self.state.noted = self.state.noted.max(applied);
        self.sequence = self.sequence.max(self.state.noted);
        self.synced &= !self.lacks_trims;
        self.index.sweep(usize::MAX);
    }

    fn add(&mut self, key: FileKey, file: Arc<dyn File>, scanned: FileContents) {
        let summary = &scanned.summary;
        let follows = summary.listed.last().map(|listed| listed.number);
        let before = self.appended().next_back().map(|(number, _)| *number);
        let contiguous = follows != before || summary.after == self.last;
        self.synced &= contiguous || before.is_none();
        let trimmed = self.state.trimmed;
        // Batch numbers reveal a truncation even if the missing records lay below the file's end.
        if let Some((number, previous)) = before.and_then(|it| self.files.get_key_value(&it))
            && previous.footer == FooterState::Missing
            && let Some(listed) = summary.listed.last()
            && listed.number == *number
            && summary.after > self.last
            && listed.end > trimmed
        {
            tracing::warn!(file = number, "the last batches of a data file are missing");
            self.missing |= file_bit(*number);
        }
        self.last = self.last.max(summary.last);
        self.load(key, file, scanned);
    }

    fn load(&mut self, key: FileKey, file: Arc<dyn File>, scanned: FileContents) {
        let summary = scanned.summary;
        self.synced &= summary.whole;
        self.hides_records |= scanned.hides_records && summary.state.end > self.state.trimmed;
        self.state.end = self.state.end.max(scanned.index.end);
        let mut found = DataFile::new(key, file, summary);
        found.footer = scanned.footer;
        self.files.insert(key.number, found);
        self.index.load(key, scanned.index);
    }

    /// Notes files that the checkpoint or the newest one lists and that are missing or end earlier,
    /// unless all their positions are trimmed.
    fn note_missing_files(&mut self, owner: Owner) {
        let newest = self.appended().next_back();
        let listed = newest.map_or(&[][..], |(_, file)| &file.summary.listed);
        let expected = self.checkpoint.expected_files(listed);
        let trimmed = self.state.trimmed;
        // Batch numbers reveal a truncation only while the next file exists.
        let followed: BTreeSet<u64> = self
            .appended()
            .filter_map(|(_, file)| file.summary.listed.last())
            .map(|listed| listed.number)
            .collect();
        let is_cut = |number| {
            let file = self
                .files
                .get(&number)
                .filter(|it| it.footer == FooterState::Missing);
            !followed.contains(&number) && file.is_some_and(|it| is_truncated(&*it.file, owner))
        };
        let missing = expected.iter().filter(|listed| {
            let found = self.index.file(listed.number);
            listed.end > found.map_or(trimmed, |found| found.end.max(trimmed))
                || listed.end > trimmed && is_cut(listed.number)
        });
        for listed in missing {
            tracing::warn!(file = listed.number, "a data file is missing or truncated");
            self.synced = false;
            self.missing |= file_bit(listed.number);
        }
    }
}

/// True if a data file is shorter than when it was created.
pub(super) fn is_truncated(file: &dyn File, owner: Owner) -> bool {
    let page = read(file, 0, PAGE as usize).ok();
    page.and_then(|page| created_size(&page, owner)) > Some(file.size())
}

/// Writes bytes that were just read to the same place, and syncs (RECOVERY-2).
fn rewrite(file: &dyn File, at: u64, bytes: u32) -> std::io::Result<()> {
    let bytes = read(file, at, bytes as usize)?;
    file.write_at(at, &[IoSlice::new(&bytes)])?;
    file.sync()
}

impl FileContents {
    /// A file without batches.
    pub(super) fn empty() -> Self {
        Self {
            summary: FileSummary::empty(),
            index: FileIndex::default(),
            footer: FooterState::Missing,
            last: None,
            torn: false,
            hides_records: false,
            sequence_max: 0,
        }
    }

    pub(super) fn apply(&mut self, step: &ScanStep) {
        let summary = &mut self.summary;
        match step {
            ScanStep::Batch { at, head, records } => {
                if summary.first == 0 {
                    summary.first = head.sequence;
                    summary.after = head.synced;
                } else {
                    summary.whole &= head.synced == summary.last;
                }
                summary.last = head.sequence;
                summary.state = summary.state.merge(head.state);
                summary.data_end = at + u64::from(head.bytes);
                self.last = Some((*at, head.bytes));
                self.put(records);
            }
            ScanStep::Damage {
                at,
                end,
                records,
                damaged,
                hides_records,
            } => {
                tracing::warn!(from = at, to = end, "damaged batches");
                summary.whole = false;
                self.hides_records |= hides_records;
                summary.data_end = *end;
                self.put(records);
                for (position, streams) in damaged {
                    self.index.put_damaged(Span::one(*position));
                    self.index.put_links(*position, 0, streams);
                }
            }
            ScanStep::End { torn } => self.torn = *torn,
        }
    }

    pub(super) fn finish(&mut self, scanner: &Scanner<'_>) {
        self.torn |= scanner.unreadable;
        self.sequence_max = scanner.sequence_max;
    }

    fn put(&mut self, records: &[ScannedRecord]) {
        for found in records {
            match found.head.kind {
                RecordKind::Data(..) => {
                    let slot = RecordSlot::new(found.at, found.head.len, found.streams.len());
                    self.index
                        .put_record(found.head.position, slot, &found.streams);
                }
                RecordKind::Junk(_) => self.index.put_junk(found.head.span(), found.head.term),
                RecordKind::Files => self.summary.listed.clone_from(&found.listed),
                RecordKind::Note => self.index.notes.push(found.at),
            }
        }
    }
}

/// The bit of data file `number` in a set of files. Files 64 numbers apart share one.
pub(super) fn file_bit(number: u64) -> u64 {
    1 << (number % 64)
}
