//! Disk store of a log unit: append-only data files, written one batch at a time, and an index in
//! memory.
//!
//! ```text
//! commit ────▶ one write, one sync, of the current file ──▶ index ──▶ visible
//! housekeep ─▶ next file, footers, collection, checkpoints   (in the background)
//! ```
//! The store relies on the guarantees of `host::Disk` (D1 to D3) and gives those of
//! [`crate::storage`] (S1 to S3).
//!
//! - FILE-1 A batch is one write and one sync of one file, after the previous batch was synced.
//!   After a failed write or sync nothing is written any more.
//! - FILE-2 Header and name of a data file are durable before its first batch, which lists the
//!   existing data files.
//! - FILE-3 A file is freed when all its positions are trimmed, collected or moved (FILE-9), and a
//!   newer file has a batch.
//! - FILE-4 Each class of space stops before it uses that of the next. The last part consists of
//!   existing files, and has room for the survivors of any one file.
//! - FILE-8 A file in which a read meets damage is closed: after a restart its footer locates the
//!   record, which a scan cannot if the head is damaged. The footer does not call it damaged, since
//!   a read error may pass.
//!
//! The store does not compare terms, knows no chains, and never refuses a request for its content.
//! That is up to `unit.rs`.

mod checkpoint;
mod collection;
mod directory;
mod file;
mod footer;
mod format;
mod housekeeping;
mod index;
pub mod inspect;
mod options;
mod page_cache;
mod progress;
mod reader;
mod recovery;
mod rewind;
mod scan;
mod selection;
mod slots;
mod space;
mod spans;
mod streams;
mod survivors;
#[cfg(test)]
pub(crate) mod testing;
mod tombstones;
mod trim_points;
pub mod view;

pub use directory::OpenError;
pub use format::FORMAT_VERSION;
pub use options::StoreOptions;
pub use space::FIRST_FILE_BYTES;
pub(crate) use spans::SpanMap;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::disk::is_full;
use milonga_host::sync::Mutex;
use milonga_host::{Disk, Random};
use milonga_wire::{
    Backpointers, Boot, EntryHead, Identity, Payload, Position, PositionHolder, Span, StreamId,
    StreamUsage, Stripes,
};

use crate::storage::{
    BatchWrite, CollectionStatus, CommitError, DurableState, FreeSpace, ReadError, RecordLocation,
    RecordReader, RewindError, ScrubResult, SlotContent, Storage, StorageChange, StreamChange,
    TrimPage,
};
use checkpoint::{CheckpointFiles, PendingCheckpoint};
use collection::{Collection, SWEEP_RECORDS};
use directory::{DirectoryOwner, LastRewind};
use file::{DataFile, ReadWindow};
use format::{
    BatchBuffer, ListedFile, Owner, RECORD_HEAD, RecordHead, RecordKind, StoreState, StreamNote,
};
use index::{Index, RecordPlace};
use progress::SavedProgress;
use reader::ExtentReader;
use recovery::AccessMode;
use slots::RecordSlot;
use space::Space;

/// An open directory.
#[allow(clippy::struct_excessive_bools)] // They are independent facts.
pub struct UnitStore {
    disk: Arc<dyn Disk>,
    options: StoreOptions,
    owner: Owner,
    rewind: Option<LastRewind>,
    random: Random,
    index: Index,
    files: BTreeMap<u64, DataFile>,
    /// The file being written.
    current: Option<u64>,
    state: StoreState,
    /// Number of the last durable batch.
    last: u64,
    /// Number of the last batch, including torn ones that were never acknowledged.
    sequence: u64,
    synced: bool,
    /// True if it once held more than it does now (FILE-7).
    lacks: bool,
    /// Data files that were missing or truncated at the start, by [`recovery::file_bit`].
    missing: u64,
    /// Progress saved outside the data files.
    known: SavedProgress,
    /// The first failure (FILE-1).
    failed: Option<String>,
    space: Space,
    checkpoint_files: CheckpointFiles,
    checkpoint: Option<PendingCheckpoint>,
    /// True if tails were learnt or notes were lost since the last checkpoint that was waited for.
    owes_checkpoint: bool,
    /// Shared with the write in progress.
    buffer: Arc<Mutex<BatchBuffer>>,
    committing: Option<PlacedBatch>,
    cached: page_cache::CachedBulk,
    window: ReadWindow,
    scrub: ScrubProgress,
    collection: Collection,
    /// Another store of this process has taken over the directory.
    is_replaced: bool,
}

/// A batch that is being written.
struct PlacedBatch {
    /// The number of its file.
    number: u64,
    listed: Vec<ListedFile>,
    /// The state once it is durable.
    state: StoreState,
}

#[derive(Debug, Default)]
struct ScrubProgress {
    at: Position,
    window: ReadWindow,
    /// The offset, by file, below which this round has dropped the cached pages.
    evicted: BTreeMap<u64, u64>,
}

impl UnitStore {
    /// Opens the directory. An empty one is formatted.
    ///
    /// # Errors
    /// [`OpenError`]; nothing was changed, unless the directory was being formatted.
    pub fn open(
        disk: Arc<dyn Disk>,
        options: StoreOptions,
        random: &Random,
    ) -> Result<Self, OpenError> {
        options.check()?;
        disk.lock().map_err(|error| match error.kind() {
            io::ErrorKind::ResourceBusy => OpenError::InUse,
            _ => OpenError::Io {
                what: "lock the directory",
                error,
            },
        })?;
        Self::open_locked(disk, options, random)
    }

    /// Opens a directory that this process has locked.
    fn open_locked(
        disk: Arc<dyn Disk>,
        options: StoreOptions,
        random: &Random,
    ) -> Result<Self, OpenError> {
        let list = || disk.list().map_err(OpenError::io("list the directory"));
        let cluster = options.cluster;
        let name = &options.name;
        let owned = directory::identify(&*disk, &list()?, cluster, name, random)?;

        let names = list()?;
        let owner = owned.owner;
        let mut found = recovery::recover(&*disk, &owned, &names, AccessMode::Write)?;
        let checkpoint_files = CheckpointFiles::open(&*disk, &names, found.uses_copy)
            .map_err(OpenError::io("prepare a file for trimmed streams"))?;
        let space = Space::collect(&*disk, &options, &names, &mut found)
            .map_err(OpenError::io("prepare files"))?;

        let mut before = progress::load(&*disk, owner, &names)?;
        before.accepted &= found.missing;
        let lacks = before.shows_loss(&found);
        found.state.end = found.state.end.max(before.end);
        // Numbers above those of the missing batches, in case they come back.
        found.sequence = found.sequence.max(before.batch);
        if lacks && !before.lacks {
            let had = before.batch;
            let has = found.last;
            tracing::error!(
                had,
                has,
                "this unit lacks records that it held: data files are missing, truncated, damaged or old"
            );
            // On a full disk the next start finds the loss again.
            progress::save(&*disk, owner, SavedProgress { lacks, ..before })
                .or_else(|error| if is_full(&error) { Ok(()) } else { Err(error) })
                .map_err(OpenError::io("record the loss"))?;
        }

        let mut store = Self {
            scrub: ScrubProgress::default(),
            collection: Collection::default(),
            is_replaced: false,
            disk,
            options,
            owner,
            rewind: owned.rewind,
            random: random.clone(),
            index: found.index,
            files: found.files,
            current: found.current,
            state: found.state,
            last: found.last,
            sequence: found.sequence,
            synced: found.synced,
            lacks,
            missing: found.missing,
            known: before,
            failed: None,
            space,
            checkpoint_files,
            checkpoint: None,
            owes_checkpoint: found.lacks_trims,
            buffer: Arc::default(),
            committing: None,
            cached: page_cache::CachedBulk::default(),
            window: ReadWindow::default(),
        };

        if found.hides_records {
            store.close_damaged_file();
        }
        if found.uses_copy {
            store.renew_checkpoint();
        }
        store.resume_collection();
        Ok(store)
    }

    /// Closes the current file (FILE-8), unless the unit would be full without the rest of it.
    fn close_damaged_file(&mut self) {
        if self.space.room(&self.options, 0, 0) == FreeSpace::Plenty {
            self.current = None;
        }
    }

    fn set_lacks(&mut self, lacks: bool) -> Result<(), CommitError> {
        self.check()?;
        self.lacks = lacks;
        progress::save(&*self.disk, self.owner, self.progress())
            .map_err(|error| self.refuse_or_fail(&error))
    }

    /// The error of replacing a small file, which a full disk leaves as it was.
    fn refuse_or_fail(&mut self, error: &io::Error) -> CommitError {
        if is_full(error) {
            CommitError::Full
        } else {
            self.fail(error)
        }
    }

    fn progress(&self) -> SavedProgress {
        SavedProgress {
            batch: self.last.max(self.known.batch),
            end: self.state.end,
            lacks: self.lacks,
            accepted: self.known.accepted,
        }
    }

    /// Refuses changes after a failure (FILE-1).
    fn check(&self) -> Result<(), CommitError> {
        match self.failed.clone() {
            Some(why) => Err(CommitError::Failed(why)),
            None => Ok(()),
        }
    }

    /// Records the first failure of a write or sync (FILE-1).
    fn fail(&mut self, error: &impl ToString) -> CommitError {
        let why = self.failed.get_or_insert_with(|| error.to_string());
        CommitError::Failed(why.clone())
    }

    fn state_after(&self, batch: &[StorageChange]) -> StoreState {
        let mut state = self.state;
        for change in batch {
            match change {
                StorageChange::Entry { head, .. } => {
                    if head.position >= state.end || head.time_ms > state.latest_ms {
                        state.latest_ms = head.time_ms;
                    }
                    state.end = state.end.max(head.position.next());
                }
                StorageChange::Junk { span, .. } => state.end = state.end.max(span.end),
                StorageChange::Term(term) => state.term = state.term.max(*term),
                StorageChange::Trim(to) => {
                    state.trimmed = state.trimmed.max(*to);
                    state.end = state.end.max(*to);
                }
                StorageChange::Watermark(to) => state.watermark = state.watermark.max(*to),
                StorageChange::Listed => state.listed = true,
                StorageChange::Streams(change) => {
                    state.noted = self.sequence + 1;
                    if let StreamChange::Tombstones(span) = change {
                        state.end = state.end.max(span.end);
                    }
                }
                StorageChange::Probe => {}
            }
        }
        state
    }

    /// The encoded note of the next batch; empty if that changes no streams.
    fn note_of(&self, batch: &[StorageChange]) -> Vec<u8> {
        let note = StreamNote {
            batch: self.sequence + 1,
            previous: self.state.noted,
            changes: stream_changes(batch).cloned().collect(),
        };
        let mut bytes = Vec::new();
        if !note.changes.is_empty() {
            format::put_encoded(&mut bytes, &note);
        }
        bytes
    }

    /// Makes a durable batch visible.
    fn apply(&mut self, placed: PlacedBatch, batch: &[StorageChange], bytes: u64) {
        let PlacedBatch {
            number,
            listed,
            state,
        } = placed;
        let file = self.files.get_mut(&number).expect("it was just written");
        let summary = &mut file.summary;
        let at = summary.data_end;

        self.sequence += 1;
        if summary.first == 0 {
            summary.after = self.last;
            summary.first = self.sequence;
            summary.listed = listed;
        }
        let skipped = usize::from(summary.first == self.sequence && !summary.listed.is_empty());
        self.last = self.sequence;
        summary.last = self.sequence;
        summary.data_end += bytes;
        summary.state = state;

        let buffer = self.buffer.lock();
        let mut starts = buffer.starts()[skipped..].iter();
        for change in batch {
            match change {
                StorageChange::Entry { head, .. } => {
                    let start = starts.next().expect("every record has a start");
                    let slot =
                        RecordSlot::new(at + u64::from(*start), head.len, head.streams.len());
                    let place = RecordPlace { file: number, slot };
                    self.index.put_record(place, head.position, &head.streams);
                }
                StorageChange::Junk { span, term } => {
                    starts.next();
                    self.index.put_junk(number, *span, *term);
                }
                StorageChange::Term(_)
                | StorageChange::Trim(_)
                | StorageChange::Watermark(_)
                | StorageChange::Listed
                | StorageChange::Streams(_)
                | StorageChange::Probe => {}
            }
        }

        let note_start = starts.next().copied();
        drop(buffer);

        if state.trimmed > self.state.trimmed {
            self.index.trim(state.trimmed);
        }
        self.state = state;
        if let Some(start) = note_start {
            self.index.put_note(number, at + u64::from(start));
            self.apply_note(batch);
        }

        self.space.count_batch(bytes);
        self.cached.add(number, at..at + bytes);
        while let Some((number, range)) = self.cached.take_excess() {
            if let Some(file) = self.files.get(&number) {
                file.file.evict(range.start, range.end - range.start);
            }
        }
        self.collection.may_commit = true;
    }

    fn apply_note(&mut self, batch: &[StorageChange]) {
        for change in stream_changes(batch) {
            self.index.apply(change);
            if matches!(change, StreamChange::Forget(_)) {
                // A half-encoded checkpoint could lack both its tombstones and its trim point.
                self.checkpoint.take_if(|pending| pending.from.is_some());
            }
        }
        self.index.sweep(SWEEP_RECORDS);
    }

    /// Size of the batch, and of its part of the footer.
    fn size_of(batch: &[StorageChange]) -> (u64, u64) {
        let mut bytes = format::BATCH_HEAD as u64;
        // One more chunk of records without a stream.
        let mut footer = 88;
        for change in batch {
            match change {
                StorageChange::Entry { head, payload } => {
                    bytes += RecordHead::bytes_for(head, payload);
                    footer += 26 + 88 * head.streams.len() as u64;
                }
                StorageChange::Junk { .. } => {
                    bytes += RECORD_HEAD as u64;
                    footer += 48;
                }
                StorageChange::Term(_)
                | StorageChange::Trim(_)
                | StorageChange::Watermark(_)
                | StorageChange::Listed
                | StorageChange::Streams(_)
                | StorageChange::Probe => {}
            }
        }
        (bytes, footer)
    }

    /// Free space of the current file, without that for its footer.
    fn remaining(&self) -> u64 {
        let Some(number) = self.current else {
            return 0;
        };
        let (Some(file), Some(index)) = (self.files.get(&number), self.index.file(number)) else {
            return 0;
        };
        let footer = footer::bytes_max(index.bytes_max(), file.summary.listed.len());
        let free = file.file.size() - file.summary.data_end;
        free.saturating_sub(footer)
    }

    /// Reads the record at `position`. A damaged one is remembered.
    fn fetch_data(
        &mut self,
        position: Position,
        whole: bool,
        scrub: bool,
    ) -> Result<(RecordHead, Bytes), ReadError> {
        let window = if scrub {
            &mut self.scrub.window
        } else {
            &mut self.window
        };
        let read = file::read_record(&mut self.index, &self.files, window, position, whole);
        if matches!(read, Err(ReadError::Damaged(_)))
            && self.index.find(position).map(|place| place.file) == self.current
        {
            self.close_damaged_file();
        }
        read
    }

    /// Drops the cached pages of the record at `position`, once per round of the scrub. A log that
    /// fits into memory would otherwise show its damage only after a reboot, on all units at once.
    fn evict_ahead(&mut self, position: Position) {
        // The largest block of the page cache with pages of 4 KiB, and more than any record.
        const BLOCK: u64 = 2 << 20;
        let Some(place) = self.index.find(position) else {
            return;
        };
        let start = self.scrub.evicted.entry(place.file).or_default();
        let end = (place.slot.offset() + BLOCK).next_multiple_of(BLOCK);
        if let Some(file) = self.files.get(&place.file).filter(|_| end > *start) {
            file.file.evict(*start, end - *start);
            *start = end;
        }
    }

    /// Empties the directory and opens it with the new `identity`.
    fn replace(&mut self, identity: Identity) -> Result<(), OpenError> {
        let names = self
            .disk
            .list()
            .map_err(OpenError::io("list the directory"))?;
        let owned = DirectoryOwner {
            owner: Owner {
                identity,
                ..self.owner
            },
            name: self.options.name.as_str().to_owned(),
            rewind: None,
        };

        // A removed file keeps its space while it is open, and the new store needs that space.
        self.files.clear();
        self.space.spares.clear();
        directory::reset(&*self.disk, &names, &owned)
            .map_err(OpenError::io("empty the directory"))?;
        self.reopen()
    }

    /// Reads the directory again, as a start does.
    fn reopen(&mut self) -> Result<(), OpenError> {
        let disk = Arc::clone(&self.disk);
        let new = Self::open_locked(disk, self.options.clone(), &self.random.clone())?;
        self.is_replaced = true;
        *self = new;
        Ok(())
    }
}

fn stream_changes(batch: &[StorageChange]) -> impl Iterator<Item = &StreamChange> {
    batch.iter().filter_map(|change| match change {
        StorageChange::Streams(change) => Some(change),
        _ => None,
    })
}

impl Drop for UnitStore {
    fn drop(&mut self) {
        if self.is_replaced {
            return;
        }
        // Otherwise only the layout servers know the store's progress.
        if self.failed.is_none() {
            let _ = progress::save(&*self.disk, self.owner, self.progress());
        }
    }
}

impl Storage for UnitStore {
    fn boot(&self) -> Option<Boot> {
        self.disk.boot()
    }

    fn identity(&self) -> Identity {
        self.rewind.map_or(self.owner.identity, |it| it.identity)
    }

    fn durable(&self) -> DurableState {
        let StoreState {
            term,
            trimmed,
            watermark,
            end,
            listed,
            latest_ms,
            checkpoint,
            ..
        } = self.state;
        let untouched = StoreState {
            listed,
            checkpoint,
            ..StoreState::default()
        };
        DurableState {
            term,
            trimmed,
            end,
            watermark,
            blank: !listed && self.state == untouched && !self.lacks,
            synced: self.synced,
            lacks: self.lacks,
            batch: self.last,
            latest_ms,
            former_identity: self.rewind.map(|it| it.former),
        }
    }

    fn slot(&self, position: Position) -> SlotContent {
        self.index.slot(position)
    }

    fn run(&self, span: Span) -> (SlotContent, Span) {
        self.index.run(span)
    }

    fn holder(&mut self, position: Position) -> Result<Option<PositionHolder>, ReadError> {
        match self.index.slot(position) {
            SlotContent::Junk(_) => return Ok(Some(PositionHolder::Junk)),
            SlotContent::Collected => return Ok(Some(PositionHolder::Collected)),
            SlotContent::Absent | SlotContent::Trimmed => return Ok(None),
            SlotContent::Data | SlotContent::Damaged => {}
        }
        let (head, _) = self.fetch_data(position, false, false)?;
        match head.kind {
            RecordKind::Data(stamp, _) => Ok(Some(PositionHolder::Data(stamp))),
            RecordKind::Junk(_) | RecordKind::Files | RecordKind::Note => Ok(None),
        }
    }

    fn read(&mut self, position: Position) -> Result<(EntryHead, Payload), ReadError> {
        let (head, bytes) = self.fetch_data(position, true, false)?;
        file::entry_of(&head, &bytes)
    }

    fn locate(&self, position: Position) -> Option<RecordLocation> {
        let RecordPlace { file, slot } = self.index.locate(position).1?;
        Some(RecordLocation {
            position,
            file,
            offset: slot.offset(),
            len: slot.payload(),
            links: slot.links(),
        })
    }

    fn reader(&self, records: &[RecordLocation]) -> Box<dyn RecordReader> {
        Box::new(ExtentReader::new(&self.files, records))
    }

    fn begin_commit(&mut self, batch: &[StorageChange]) -> Result<BatchWrite, CommitError> {
        assert!(self.committing.is_none(), "FILE-1: one batch at a time");
        self.check()?;

        let note = self.note_of(batch);
        let (mut bytes, footer) = Self::size_of(batch);
        if !note.is_empty() {
            bytes += (RECORD_HEAD + note.len() + 16) as u64;
        }
        if self.remaining() < bytes + footer {
            self.roll(bytes + footer)?;
        }

        let number = self.current.expect("rolling opens a file");
        let state = self.state_after(batch);
        let file = &self.files[&number];
        let key = file.key;
        let fresh = file.summary.first == 0;
        let listed = if fresh {
            self.listed(number)
        } else {
            Vec::new()
        };

        self.committing = Some(PlacedBatch {
            number,
            listed: listed.clone(),
            state,
        });

        let buffer = Arc::clone(&self.buffer);
        let at = file.summary.data_end;
        let file = Arc::clone(&file.file);
        let sequence = self.sequence + 1;
        let last = self.last;
        Ok(Box::new(move |batch| {
            let mut buffer = buffer.lock();
            buffer.begin(&key, batch, &listed);
            if !note.is_empty() {
                buffer.note(&key, &note);
            }
            let bytes = buffer.finish(&key, sequence, last, state);

            file::write_batch(&*file, at, &buffer, batch)?;
            file.sync()?;
            Ok(bytes)
        }))
    }

    fn finish_commit(
        &mut self,
        batch: &[StorageChange],
        written: io::Result<u64>,
    ) -> Result<(), CommitError> {
        let placed = self.committing.take().expect("the commit was begun");
        let bytes = written.map_err(|error| self.fail(&error))?;
        self.apply(placed, batch, bytes);
        Ok(())
    }

    fn first_lacking(&self, stripes: &Stripes, from: Position) -> Position {
        let mut at = from.max(self.state.trimmed).max(stripes.span.start);
        while let Some(run) = stripes.run_from(at) {
            let held = self
                .index
                .tombstones
                .skip_stripes(stripes, run.start)
                .unwrap_or_else(|| self.index.held_until(run.start, Position(u64::MAX)));
            if held < run.end {
                return held;
            }
            at = held;
        }
        stripes.span.end.max(from)
    }

    fn held(&self, from: Position, count_max: usize) -> Vec<Span> {
        let limit = self.state.end;
        let mut held = Vec::new();
        let mut at = from;
        while held.len() < count_max
            && let Some(start) = self.index.next_held(at, limit)
        {
            at = self.index.held_until(start, limit);
            held.push(Span::new(start, at));
        }
        held
    }

    fn stream_tails(
        &self,
        after: Option<StreamId>,
        count_max: usize,
    ) -> (Vec<(StreamId, Backpointers)>, bool) {
        self.index.stream_tails(after, count_max)
    }

    fn learn_streams(
        &mut self,
        tails: &[(StreamId, Backpointers)],
        durably: bool,
    ) -> Result<(), CommitError> {
        self.check()?;
        self.learn(tails);
        if durably {
            self.write_owed_checkpoint()?;
        }
        Ok(())
    }

    fn stream_positions(
        &self,
        stream: StreamId,
        span: Span,
        count_max: usize,
    ) -> (Vec<Position>, Option<Position>) {
        self.index.stream_positions(stream, span, count_max)
    }

    fn stream_trim(&self, stream: StreamId) -> Position {
        self.index.trims.of(stream).to
    }

    fn stream_trims(&self, from: u64, count_max: usize) -> TrimPage {
        self.index.stream_trims(from, count_max)
    }

    fn holds_stream(&self, stream: StreamId) -> bool {
        self.index.holds_stream(stream)
    }

    fn stream_usage(&self, from: StreamId, span: Span) -> Option<StreamUsage> {
        self.index.stream_usage(from, span)
    }

    fn stream_share(&self, stream: StreamId, span: Span, yielding: &[StreamId]) -> u64 {
        self.index.stream_share(stream, span, yielding)
    }

    fn stream_bytes(&self, stream: StreamId, stripes: Stripes) -> u64 {
        self.index.stream_bytes(stream, stripes)
    }

    fn collection(&self) -> CollectionStatus {
        CollectionStatus {
            dead_bytes: self.index.dead_bytes(),
            ..self.collection.status
        }
    }

    fn room_after(&self, bytes: u64) -> FreeSpace {
        self.space.room(&self.options, self.remaining(), bytes)
    }

    fn writable_bytes(&self) -> u64 {
        self.space.writable_bytes(&self.options, self.remaining())
    }

    fn free_bytes(&self) -> Option<u64> {
        Some(self.space.free_bytes)
    }

    fn bytes(&self) -> u64 {
        self.files.values().map(|file| file.summary.data_end).sum()
    }

    fn housekeep(&mut self) -> bool {
        if self.failed.is_some() {
            return false;
        }
        match self.housekeep_step() {
            Ok(more) => more,
            Err(error) => {
                self.fail(&error);
                false
            }
        }
    }

    fn damaged(&self) -> u64 {
        self.index.damaged()
    }

    fn scrub(&mut self, bytes_max: u64) -> ScrubResult {
        let mut scrubbed = ScrubResult::default();
        while scrubbed.bytes < bytes_max {
            let Some(position) = self.index.next_data(self.scrub.at) else {
                self.scrub = ScrubProgress::default();
                scrubbed.done = true;
                // Only a start reads trim points. Writing them again repairs any damage.
                if self.state.noted > 0 {
                    self.renew_checkpoint();
                }
                break;
            };

            self.evict_ahead(position);
            if let Ok((_, bytes)) = self.fetch_data(position, true, true) {
                scrubbed.bytes += bytes.len() as u64;
            } else {
                scrubbed.bytes += RECORD_HEAD as u64;
                scrubbed.damaged += 1;
            }
            self.scrub.at = position.next();
        }
        scrubbed
    }

    fn note_lacking(&mut self, batch: u64) -> Result<(), CommitError> {
        self.sequence = self.sequence.max(batch);
        self.known.batch = self.known.batch.max(batch);
        self.set_lacks(true)
    }

    fn accept_lacking(&mut self) -> Result<(), CommitError> {
        // Otherwise every start would miss the same notes, and drop later tombstones (FILE-10).
        self.write_owed_checkpoint()?;
        self.known.accepted = self.missing;
        self.set_lacks(false)
    }

    fn reset(&mut self, identity: Identity) -> Result<(), CommitError> {
        self.check()?;
        self.replace(identity).map_err(|error| self.fail(&error))
    }

    fn rewind(&mut self, to: Position, identity: Identity) -> Result<(), RewindError> {
        self.rewind_to(to, identity)
    }
}
