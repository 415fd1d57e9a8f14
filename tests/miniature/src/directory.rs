//! The directory of a log unit: the real store on a disk in memory, shared with the test.
//!
//! Nothing here knows the format of the files. Content is changed by the store itself, and a record
//! is found on the disk by watching the store read it. The unit gets the store's own answers,
//! except that a test may set the space that is left.

use std::io::ErrorKind;
use std::sync::Arc;

use milonga_host::memory_disk::{DiskOperation, OperationOutcome};
use milonga_host::sync::{Mutex, MutexGuard};
use milonga_host::{MemoryDisk, Random};
use milonga_logunit::storage::{
    BatchWrite, CollectionStatus, CommitError, DurableState, FreeSpace, ReadError, RecordLocation,
    RecordReader, RewindError, ScrubResult, SlotContent, Storage, StorageChange, StreamChange,
    TrimPage,
};
use milonga_logunit::store::{StoreOptions, UnitStore};
use milonga_wire::{
    Backpointers, Boot, EntryHead, Identity, Payload, Position, PositionHolder, Span, StreamId,
    StreamTrim, StreamUsage, Stripes, Term,
};

/// Size of each disk. Only its files take memory.
pub(crate) const DISK_BYTES: u64 = 1 << 40;

/// Content of a position on a unit.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Slot {
    /// A record.
    Data(EntryHead, Payload),
    /// A fill, and the term that decided it.
    Junk(Term),
}

/// A handle to a directory: the [`Storage`] of its unit.
#[derive(Clone)]
pub(crate) struct SharedDirectory(Arc<Mutex<Directory>>);

pub(crate) struct Directory {
    pub(crate) store: UnitStore,
    /// The space left, as the unit is told.
    pub(crate) room: FreeSpace,
    /// The free space that the unit reports in place of the real one.
    pub(crate) writable_bytes: Option<u64>,
    disk: MemoryDisk,
    options: StoreOptions,
    random: Random,
    /// True if the store may hold records in its read buffer, where damage does not reach them.
    has_read: bool,
}

/// The content of a directory, taken out to be changed.
pub(crate) struct DirectoryContent {
    pub(crate) identity: Identity,
    pub(crate) state: DurableState,
    /// Records and junk, one position each.
    pub(crate) entries: Vec<(Position, Slot)>,
    pub(crate) trims: Vec<(StreamTrim, Backpointers)>,
    pub(crate) tombstones: Vec<Position>,
}

impl SharedDirectory {
    pub(crate) fn format(options: StoreOptions, random: Random) -> Self {
        let disk = MemoryDisk::new(DISK_BYTES);
        Self(Arc::new(Mutex::new(Directory {
            store: UnitStore::open(disk.attach(), options.clone(), &random).unwrap(),
            room: FreeSpace::Plenty,
            writable_bytes: None,
            disk,
            options,
            random,
            has_read: false,
        })))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Directory> {
        self.0.lock()
    }

    /// Flips a bit of the record that `read` tries to read. The store knows it as damaged then.
    pub(crate) fn damage(&self, read: impl FnOnce()) {
        if self.lock().has_read {
            self.lock().remount();
        }
        let disk = self.lock().disk.clone();
        let (file, offset) = fail_reads(&disk, read).expect("only a record can be damaged");
        disk.flip(&file, offset, 1);
        // Writes the footer by which the next start finds the record (FILE-8).
        while self.lock().store.housekeep() {}
    }
}

impl Directory {
    pub(crate) fn slot(&mut self, position: Position) -> Option<Slot> {
        match self.store.slot(position) {
            SlotContent::Data => {
                let (head, payload) = self.read(position).ok()?;
                Some(Slot::Data(head, payload))
            }
            SlotContent::Junk(term) => Some(Slot::Junk(term)),
            SlotContent::Absent
            | SlotContent::Trimmed
            | SlotContent::Damaged
            | SlotContent::Collected => None,
        }
    }

    fn read(&mut self, position: Position) -> Result<(EntryHead, Payload), ReadError> {
        self.store.read(position).inspect(|_| self.has_read = true)
    }

    /// Stores `slot`, in place of what the position holds.
    pub(crate) fn put(&mut self, position: Position, slot: Slot) {
        self.store.commit(&[change_of((position, slot))]).unwrap();
    }

    pub(crate) fn mark_listed(&mut self) {
        if self.store.durable().blank {
            self.store.commit(&[StorageChange::Listed]).unwrap();
        }
    }

    /// From now on the disk only reads.
    pub(crate) fn fail_writes(&self) {
        self.disk
            .set_faults(Some(Box::new(|operation| match operation {
                DiskOperation::Read { .. } => OperationOutcome::Done,
                _ => OperationOutcome::Fail(ErrorKind::Other),
            })));
    }

    /// Opens the store again, on a working disk. It finds the damage that it knew, as a scrub
    /// would.
    pub(crate) fn remount(&mut self) {
        self.remount_knowing(&self.damaged());
    }

    /// Opens the store again in another boot, with all that was written.
    pub(crate) fn reboot(&mut self) {
        self.disk.crash(usize::MAX, &mut |_, _| true);
        self.remount();
    }

    /// Opens the store again. Of all damage, it finds that at `damaged`.
    pub(crate) fn remount_knowing(&mut self, damaged: &[Position]) {
        self.disk.set_faults(None);
        self.disk.kill();
        self.store =
            UnitStore::open(self.disk.attach(), self.options.clone(), &self.random).unwrap();
        self.has_read = false;
        fail_reads(&self.disk, || {
            for position in damaged {
                self.store.read(*position).unwrap_err();
            }
        });
    }

    /// The positions that the store knows as damaged.
    pub(crate) fn damaged(&self) -> Vec<Position> {
        self.positions_of(SlotContent::Damaged)
    }

    fn positions_of(&self, wanted: SlotContent) -> Vec<Position> {
        let state = self.store.durable();
        let mut found = vec![];
        let mut rest = Span::new(state.trimmed, state.end);
        while !rest.is_empty() {
            let (content, run) = self.store.run(rest);
            if content == wanted {
                found.extend(run.positions());
            }
            rest.start = run.end;
        }
        found
    }

    /// Writes the directory again, with the changes of `edit`. Its last batch keeps its number, so
    /// nothing shows that it was changed.
    pub(crate) fn rewrite(&mut self, edit: impl FnOnce(&mut DirectoryContent)) {
        let state = self.store.durable();
        let held = self.store.held(state.trimmed, usize::MAX);
        let mut content = DirectoryContent {
            identity: self.store.identity(),
            state,
            trims: self.store.stream_trims(0, usize::MAX).trims,
            tombstones: self.positions_of(SlotContent::Collected),
            entries: held
                .into_iter()
                .flat_map(Span::positions)
                .filter_map(|position| Some((position, self.slot(position)?)))
                .collect(),
        };
        assert_eq!(self.store.damaged(), 0, "damage cannot be written again");
        let (tails, _) = self.store.stream_tails(None, usize::MAX);
        edit(&mut content);

        let DirectoryContent {
            identity,
            state,
            entries,
            trims,
            tombstones,
        } = content;
        self.store.reset(identity).unwrap();
        if state.blank {
            return;
        }
        let mut changes = vec![
            StorageChange::Listed,
            StorageChange::Term(state.term),
            StorageChange::Trim(state.trimmed),
            StorageChange::Watermark(state.watermark),
        ];
        changes.extend(entries.into_iter().map(change_of));
        let trims = trims
            .into_iter()
            .map(|(trim, tail)| StreamChange::Trim(trim, tail));
        let tombstones = tombstones
            .into_iter()
            .map(Span::one)
            .map(StreamChange::Tombstones);
        changes.extend(trims.chain(tombstones).map(StorageChange::Streams));
        // Makes the next batch take the number of the last one.
        self.store
            .note_lacking(state.batch.saturating_sub(1))
            .unwrap();
        self.store.commit(&changes).unwrap();
        self.store.learn_streams(&tails, true).unwrap();
        if !state.lacks {
            self.store.accept_lacking().unwrap();
        }
    }
}

fn change_of((position, slot): (Position, Slot)) -> StorageChange {
    match slot {
        Slot::Data(head, payload) => StorageChange::Entry {
            head: EntryHead {
                position,
                len: payload.len() as u32,
                ..head
            },
            payload,
        },
        Slot::Junk(term) => StorageChange::Junk {
            span: Span::one(position),
            term,
        },
    }
}

/// Runs `work` while no read of `disk` succeeds. Returns the file and the offset of the last one.
fn fail_reads(disk: &MemoryDisk, work: impl FnOnce()) -> Option<(String, u64)> {
    let last = Arc::new(Mutex::new(None));
    let noted = Arc::clone(&last);
    disk.set_faults(Some(Box::new(move |operation| {
        let DiskOperation::Read { name, offset, .. } = *operation else {
            return OperationOutcome::Done;
        };
        *noted.lock() = Some((name.to_owned(), offset));
        OperationOutcome::Fail(ErrorKind::Other)
    })));
    work();
    disk.set_faults(None);
    last.lock().take()
}

impl Storage for SharedDirectory {
    fn boot(&self) -> Option<Boot> {
        self.lock().store.boot()
    }

    fn identity(&self) -> Identity {
        self.lock().store.identity()
    }

    fn durable(&self) -> DurableState {
        self.lock().store.durable()
    }

    fn slot(&self, position: Position) -> SlotContent {
        self.lock().store.slot(position)
    }

    fn run(&self, span: Span) -> (SlotContent, Span) {
        self.lock().store.run(span)
    }

    fn holder(&mut self, position: Position) -> Result<Option<PositionHolder>, ReadError> {
        let mut directory = self.lock();
        directory.has_read = true;
        directory.store.holder(position)
    }

    fn read(&mut self, position: Position) -> Result<(EntryHead, Payload), ReadError> {
        self.lock().read(position)
    }

    fn locate(&self, position: Position) -> Option<RecordLocation> {
        self.lock().store.locate(position)
    }

    fn reader(&self, records: &[RecordLocation]) -> Box<dyn RecordReader> {
        self.lock().store.reader(records)
    }

    fn begin_commit(&mut self, batch: &[StorageChange]) -> Result<BatchWrite, CommitError> {
        self.lock().store.begin_commit(batch)
    }

    fn finish_commit(
        &mut self,
        batch: &[StorageChange],
        written: std::io::Result<u64>,
    ) -> Result<(), CommitError> {
        self.lock().store.finish_commit(batch, written)
    }

    fn first_lacking(&self, stripes: &Stripes, from: Position) -> Position {
        self.lock().store.first_lacking(stripes, from)
    }

    fn held(&self, from: Position, count_max: usize) -> Vec<Span> {
        self.lock().store.held(from, count_max)
    }

    fn stream_tails(
        &self,
        after: Option<StreamId>,
        count_max: usize,
    ) -> (Vec<(StreamId, Backpointers)>, bool) {
        self.lock().store.stream_tails(after, count_max)
    }

    fn learn_streams(
        &mut self,
        tails: &[(StreamId, Backpointers)],
        durably: bool,
    ) -> Result<(), CommitError> {
        self.lock().store.learn_streams(tails, durably)
    }

    fn stream_positions(
        &self,
        stream: StreamId,
        span: Span,
        count_max: usize,
    ) -> (Vec<Position>, Option<Position>) {
        self.lock().store.stream_positions(stream, span, count_max)
    }

    fn stream_trim(&self, stream: StreamId) -> Position {
        self.lock().store.stream_trim(stream)
    }

    fn stream_trims(&self, from: u64, count_max: usize) -> TrimPage {
        self.lock().store.stream_trims(from, count_max)
    }

    fn holds_stream(&self, stream: StreamId) -> bool {
        self.lock().store.holds_stream(stream)
    }

    fn stream_usage(&self, from: StreamId, span: Span) -> Option<StreamUsage> {
        self.lock().store.stream_usage(from, span)
    }

    fn stream_share(&self, stream: StreamId, span: Span, yielding: &[StreamId]) -> u64 {
        self.lock().store.stream_share(stream, span, yielding)
    }

    fn stream_bytes(&self, stream: StreamId, stripes: Stripes) -> u64 {
        self.lock().store.stream_bytes(stream, stripes)
    }

    fn collection(&self) -> CollectionStatus {
        self.lock().store.collection()
    }

    fn room_after(&self, _: u64) -> FreeSpace {
        self.lock().room
    }

    fn writable_bytes(&self) -> u64 {
        let directory = self.lock();
        directory
            .writable_bytes
            .unwrap_or_else(|| directory.store.writable_bytes())
    }

    fn free_bytes(&self) -> Option<u64> {
        self.lock().store.free_bytes()
    }

    fn bytes(&self) -> u64 {
        self.lock().store.bytes()
    }

    fn housekeep(&mut self) -> bool {
        self.lock().store.housekeep()
    }

    fn damaged(&self) -> u64 {
        self.lock().store.damaged()
    }

    fn scrub(&mut self, bytes_max: u64) -> ScrubResult {
        self.lock().store.scrub(bytes_max)
    }

    fn note_lacking(&mut self, batch: u64) -> Result<(), CommitError> {
        self.lock().store.note_lacking(batch)
    }

    fn accept_lacking(&mut self) -> Result<(), CommitError> {
        self.lock().store.accept_lacking()
    }

    fn reset(&mut self, identity: Identity) -> Result<(), CommitError> {
        self.lock().store.reset(identity)
    }

    fn rewind(&mut self, to: Position, identity: Identity) -> Result<(), RewindError> {
        self.lock().store.rewind(to, identity)
    }
}
