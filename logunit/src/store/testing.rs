//! A store on a disk in memory that fails on request, for the tests of the unit and its server.
//!
//! A [`TestStore`] is a handle, and its clones share the content. A test keeps one while a server
//! owns another: to see what became durable, to cause failures, and to start the next process on
//! the same content.

use std::sync::mpsc::{Receiver, Sender, channel};

use milonga_host::MemoryDisk;
use milonga_host::sync::Mutex;
use milonga_wire::{Boot, ClusterId};

use super::*;

#[derive(Clone)]
pub(crate) struct TestStore(Arc<Mutex<Inner>>);

struct Inner {
    store: UnitStore,
    disk: MemoryDisk,
    room: FreeSpace,
    /// Error of the next commit.
    fail_next: Option<CommitError>,
    /// Signals the start of the next commit, and blocks it.
    stall_next: Option<(Sender<()>, Receiver<()>)>,
    failure: Option<CommitError>,
    commits: u64,
    housekept: u64,
}

impl TestStore {
    /// A blank store with that identity.
    pub(crate) fn format(identity: Identity) -> Self {
        let disk = MemoryDisk::new(1 << 30);
        let options = StoreOptions::new(ClusterId([1; 16]), "unit".parse().unwrap());
        let mut store = UnitStore::open(disk.attach(), options, &Random::seeded(1)).unwrap();
        store.reset(identity).unwrap();
        Self(Arc::new(Mutex::new(Inner {
            store,
            disk,
            room: FreeSpace::Plenty,
            fail_next: None,
            stall_next: None,
            failure: None,
            commits: 0,
            housekept: 0,
        })))
    }

    /// The store as the next process finds it: a failed disk works again.
    pub(crate) fn reopen(&self) -> Self {
        let mut inner = self.0.lock();
        (inner.failure, inner.fail_next) = (None, None);
        drop(inner);
        self.clone()
    }

    /// Makes the next commit fail with `error`; after [`CommitError::Failed`] later ones fail too,
    /// until the store is reopened.
    pub(crate) fn fail_next(&self, error: CommitError) {
        self.0.lock().fail_next = Some(error);
    }

    /// Makes the next commit block its thread, like a disk that hangs. The receiver gets a message
    /// when it has begun; dropping the sender releases it.
    pub(crate) fn stall_next(&self) -> (Receiver<()>, Sender<()>) {
        let (begun, has_begun) = channel();
        let (go_on, may_go_on) = channel();
        self.0.lock().stall_next = Some((begun, may_go_on));
        (has_begun, go_on)
    }

    pub(crate) fn disk(&self) -> MemoryDisk {
        self.0.lock().disk.clone()
    }

    /// Sets the space left. At [`FreeSpace::None`] commits with entries or junk fail.
    pub(crate) fn set_room(&self, room: FreeSpace) {
        self.0.lock().room = room;
    }

    /// Flips a bit of the record at `position`. Its slot shows that only after a read.
    pub(crate) fn rot(&self, position: Position) {
        let mut inner = self.0.lock();
        if let (_, Some(place)) = inner.store.index.locate(position) {
            let name = directory::FileName::Data(place.file).of();
            inner.disk.flip(&name, place.slot.offset(), 1);
            inner.store.window = ReadWindow::default();
        }
    }

    /// Makes the entry at `position` unreadable.
    pub(crate) fn damage(&self, position: Position) {
        let index = &mut self.0.lock().store.index;
        if matches!(
            index.slot(position),
            SlotContent::Data | SlotContent::Junk(_)
        ) {
            index.put_damaged(position);
        }
    }

    /// Loses the entries of `span`, like a disk that lied about a sync.
    pub(crate) fn lose(&self, span: Span) {
        let store = &mut self.0.lock().store;
        let mut left = Index::default();
        for number in store.files.keys() {
            left.begin(*number);
        }
        let all = Span::new(store.state.trimmed, store.state.end);
        for position in all.positions().filter(|position| !span.contains(*position)) {
            match store.index.locate(position) {
                (SlotContent::Data, Some(place)) => {
                    let streams = store.read(position).map(|(head, _)| head.streams);
                    left.put_record(place, position, &streams.unwrap_or_default());
                }
                (SlotContent::Junk(term), _) => {
                    let number = store.current.unwrap();
                    left.put_junk(number, Span::one(position), term);
                }
                (SlotContent::Damaged, _) => left.put_damaged(position),
                (SlotContent::Collected, _) => left.put_tombstones(Span::one(position)),
                _ => {}
            }
        }
        left.trim(store.state.trimmed);
        for (_, trim) in store.index.trims.changed_from(0) {
            left.trims.raise(trim);
        }
        left.sweep(usize::MAX);
        store.index = left;
    }

    /// Number of committed batches.
    pub(crate) fn commits(&self) -> u64 {
        self.0.lock().commits
    }

    /// Number of calls of [`Storage::housekeep`].
    pub(crate) fn housekept(&self) -> u64 {
        self.0.lock().housekept
    }
}

impl Inner {
    /// Fails as requested.
    fn check(&mut self) -> Result<(), CommitError> {
        if let Some(error) = self.fail_next.take() {
            if error != CommitError::Full {
                self.failure = Some(error.clone());
            }
            return Err(error);
        }
        self.failure.clone().map_or(Ok(()), Err)
    }

    /// S3: a batch writes where nothing is held or it is damaged, and nowhere twice.
    fn check_free(&self, batch: &[StorageChange]) {
        let mut trimmed = self.store.state.trimmed;
        let mut written: Vec<Span> = Vec::new();
        for change in batch {
            let span = match change {
                StorageChange::Entry { head, .. } => Span::one(head.position),
                StorageChange::Junk { span, .. }
                | StorageChange::Streams(StreamChange::Tombstones(span)) => *span,
                StorageChange::Trim(to) => {
                    trimmed = trimmed.max(*to);
                    continue;
                }
                _ => continue,
            };
            let held = self.store.index.next_held(span.start, span.end);
            let mut earlier = written.iter().map(|other| span.intersect(*other));
            let is_free = held.is_none() && earlier.all(Span::is_empty);
            assert!(
                span.start >= trimmed && is_free,
                "S3: {span:?} is written again"
            );
            written.push(span);
        }
    }
}

impl Storage for TestStore {
    fn boot(&self) -> Option<Boot> {
        self.0.lock().store.boot()
    }

    fn identity(&self) -> Identity {
        self.0.lock().store.identity()
    }

    fn durable(&self) -> DurableState {
        self.0.lock().store.durable()
    }

    fn slot(&self, position: Position) -> SlotContent {
        self.0.lock().store.slot(position)
    }

    fn run(&self, span: Span) -> (SlotContent, Span) {
        self.0.lock().store.run(span)
    }

    fn holder(&mut self, position: Position) -> Result<Option<PositionHolder>, ReadError> {
        self.0.lock().store.holder(position)
    }

    fn read(&mut self, position: Position) -> Result<(EntryHead, Payload), ReadError> {
        self.0.lock().store.read(position)
    }

    fn locate(&self, position: Position) -> Option<RecordLocation> {
        self.0.lock().store.locate(position)
    }

    fn reader(&self, records: &[RecordLocation]) -> Box<dyn RecordReader> {
        self.0.lock().store.reader(records)
    }

    fn begin_commit(&mut self, batch: &[StorageChange]) -> Result<BatchWrite, CommitError> {
        let mut inner = self.0.lock();
        inner.check()?;
        let is_data = |change: &StorageChange| {
            matches!(
                change,
                StorageChange::Entry { .. } | StorageChange::Junk { .. }
            )
        };
        if inner.room == FreeSpace::None && batch.iter().any(is_data) {
            return Err(CommitError::Full);
        }
        inner.check_free(batch);

        let write = inner.store.begin_commit(batch)?;
        let stall = inner.stall_next.take();
        Ok(Box::new(move |batch| {
            if let Some((begun, may_go_on)) = stall {
                // A test that dropped its end of a channel does not wait.
                let _ = begun.send(());
                let _ = may_go_on.recv();
            }
            write(batch)
        }))
    }

    fn finish_commit(
        &mut self,
        batch: &[StorageChange],
        written: std::io::Result<u64>,
    ) -> Result<(), CommitError> {
        let mut inner = self.0.lock();
        inner.store.finish_commit(batch, written)?;
        inner.commits += 1;
        Ok(())
    }

    fn first_lacking(&self, stripes: &Stripes, from: Position) -> Position {
        self.0.lock().store.first_lacking(stripes, from)
    }

    fn held(&self, from: Position, count_max: usize) -> Vec<Span> {
        self.0.lock().store.held(from, count_max)
    }

    fn stream_tails(
        &self,
        after: Option<StreamId>,
        count_max: usize,
    ) -> (Vec<(StreamId, Backpointers)>, bool) {
        self.0.lock().store.stream_tails(after, count_max)
    }

    fn learn_streams(
        &mut self,
        tails: &[(StreamId, Backpointers)],
        durably: bool,
    ) -> Result<(), CommitError> {
        let mut inner = self.0.lock();
        inner.check()?;
        inner.store.learn_streams(tails, durably)
    }

    fn stream_positions(
        &self,
        stream: StreamId,
        span: Span,
        count_max: usize,
    ) -> (Vec<Position>, Option<Position>) {
        self.0
            .lock()
            .store
            .stream_positions(stream, span, count_max)
    }

    fn stream_trim(&self, stream: StreamId) -> Position {
        self.0.lock().store.stream_trim(stream)
    }

    fn stream_trims(&self, from: u64, count_max: usize) -> TrimPage {
        self.0.lock().store.stream_trims(from, count_max)
    }

    fn holds_stream(&self, stream: StreamId) -> bool {
        self.0.lock().store.holds_stream(stream)
    }

    fn stream_usage(&self, from: StreamId, span: Span) -> Option<StreamUsage> {
        self.0.lock().store.stream_usage(from, span)
    }

    fn stream_share(&self, stream: StreamId, span: Span, yielding: &[StreamId]) -> u64 {
        self.0.lock().store.stream_share(stream, span, yielding)
    }

    fn stream_bytes(&self, stream: StreamId, stripes: Stripes) -> u64 {
        self.0.lock().store.stream_bytes(stream, stripes)
    }

    fn collection(&self) -> CollectionStatus {
        self.0.lock().store.collection()
    }

    fn room_after(&self, _: u64) -> FreeSpace {
        self.0.lock().room
    }

    fn writable_bytes(&self) -> u64 {
        self.0.lock().store.writable_bytes()
    }

    fn bytes(&self) -> u64 {
        self.0.lock().store.bytes()
    }

    fn housekeep(&mut self) -> bool {
        let mut inner = self.0.lock();
        inner.housekept += 1;
        while inner.store.housekeep() {}
        false
    }

    fn damaged(&self) -> u64 {
        self.0.lock().store.damaged()
    }

    fn scrub(&mut self, bytes_max: u64) -> ScrubResult {
        self.0.lock().store.scrub(bytes_max)
    }

    fn note_lacking(&mut self, batch: u64) -> Result<(), CommitError> {
        self.0.lock().store.note_lacking(batch)
    }

    fn accept_lacking(&mut self) -> Result<(), CommitError> {
        self.0.lock().store.accept_lacking()
    }

    fn reset(&mut self, identity: Identity) -> Result<(), CommitError> {
        let mut inner = self.0.lock();
        inner.check()?;
        inner.store.reset(identity)
    }

    fn rewind(&mut self, to: Position, identity: Identity) -> Result<(), RewindError> {
        let mut inner = self.0.lock();
        inner.check()?;
        inner.store.rewind(to, identity)
    }
}
