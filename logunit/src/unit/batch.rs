//! Changes that wait for one commit, and the content of every position after it.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use milonga_wire::{Payload, Position, PositionHolder, Refusal, Span, Term, UnitReply};

use super::{PreparedCommand, UnitState};
use crate::storage::{BatchWrite, CommitError, SlotContent, Storage, StorageChange};

/// Commands that are admitted and not committed. Dropping the batch undoes them.
pub struct CommandBatch<'a> {
    pub(super) storage: &'a mut dyn Storage,
    /// The unit's state after the commit.
    pub(super) state: UnitState,
    /// End of the durable entries: only this batch holds anything above it.
    held_end: Position,
    pub(super) changes: Vec<StorageChange>,
    /// Approximate size of its records on the disk.
    pub(super) disk_bytes: u64,
    /// Ranges stored by this batch, by first position. They never overlap.
    waiting: BTreeMap<Position, PendingSpan>,
    pub(super) replies: Vec<PendingReply>,
    /// Commands that store nothing, by the number of their reply. They are decided again if the
    /// disk has no space for the batch.
    pub(super) storeless: Vec<(usize, PreparedCommand)>,
}

/// A [`CommandBatch`] that takes no more commands.
pub(super) struct DecidedBatch {
    pub(super) state: UnitState,
    /// Positions of its entries and junk.
    pub(super) stored: Vec<Span>,
    pub(super) changes: Vec<StorageChange>,
    pub(super) replies: Vec<PendingReply>,
    pub(super) storeless: Vec<(usize, PreparedCommand)>,
}

/// A batch that has to be written. See [`Unit::begin_commit`](super::Unit::begin_commit).
#[must_use]
pub struct PendingCommit {
    batch: DecidedBatch,
    /// `None` if it changes nothing on the disk.
    write: Option<Result<BatchWrite, CommitError>>,
}

/// A batch whose write has ended. See [`Unit::finish_commit`](super::Unit::finish_commit).
#[must_use]
pub struct WrittenCommit {
    pub(super) batch: DecidedBatch,
    pub(super) written: Option<Result<io::Result<u64>, CommitError>>,
}

impl PendingCommit {
    /// Writes and syncs the batch. Blocks, and needs neither the unit nor its store.
    pub fn write(self) -> WrittenCommit {
        let Self { batch, write } = self;
        let written = write.map(|begun| begun.map(|write| write(&batch.changes)));
        WrittenCommit { batch, written }
    }
}

/// Consecutive positions stored by one change of this batch.
#[derive(Copy, Clone, Debug)]
struct PendingSpan {
    end: Position,
    /// Stamp of the first position, or junk. The stamps of the others follow it.
    holder: PositionHolder,
}

/// An answer that waits for the commit.
#[derive(Debug)]
pub(super) enum PendingReply {
    /// The answer is known.
    Ready(Result<UnitReply, Refusal>),
    /// A seal, answered with the unit's state after the commit.
    Sealed,
}

#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub(super) enum PositionContent {
    /// Below the trim point.
    Trimmed,
    /// A record, on the disk.
    Data,
    /// Junk, on the disk.
    Junk(Term),
    /// A tombstone.
    Collected,
    /// Stored by this batch.
    Waiting(PositionHolder),
    /// Certainly never written.
    Absent,
    /// Absent, but possibly written before (U6).
    Unknown,
    /// Damaged, so its content is unknown (U5).
    Damaged,
}

/// State, changes and bytes before a request, to return to if that is refused.
type BatchSavepoint = (UnitState, usize, u64);

impl UnitState {
    /// Durable content of `span.start`, and the part of `span` for which it is the same. `held_end`
    /// bounds the search in the index.
    pub(super) fn content_at(
        &self,
        storage: &dyn Storage,
        held_end: Position,
        span: Span,
    ) -> (PositionContent, Span) {
        debug_assert!(!span.is_empty(), "the span must not be empty");
        if span.start < self.trimmed {
            let end = span.end.min(self.trimmed);
            return (PositionContent::Trimmed, Span::new(span.start, end));
        }
        if span.start >= held_end {
            return self.absent_content(span);
        }
        let (slot, run) = storage.run(Span::new(span.start, span.end.min(held_end)));
        match slot {
            SlotContent::Data => (PositionContent::Data, run),
            SlotContent::Junk(term) => (PositionContent::Junk(term), run),
            SlotContent::Collected => (PositionContent::Collected, run),
            SlotContent::Trimmed => (PositionContent::Trimmed, run),
            SlotContent::Damaged => (PositionContent::Damaged, run),
            SlotContent::Absent if run.end == held_end => self.absent_content(span),
            SlotContent::Absent => self.absent_content(run),
        }
    }

    fn absent_content(&self, span: Span) -> (PositionContent, Span) {
        let known_from = self.member_from.unwrap_or(Position(u64::MAX));
        if span.start < known_from {
            let end = span.end.min(known_from);
            (PositionContent::Unknown, Span::new(span.start, end))
        } else {
            (PositionContent::Absent, span)
        }
    }
}

/// Holder of the position `count` after that of `holder`, in the same range.
fn holder_at(holder: PositionHolder, count: u64) -> PositionHolder {
    match holder {
        PositionHolder::Data(stamp) => PositionHolder::Data(stamp.plus(count as u32)),
        PositionHolder::Junk => PositionHolder::Junk,
        PositionHolder::Collected => PositionHolder::Collected,
    }
}

impl<'a> CommandBatch<'a> {
    pub(super) fn new(storage: &'a mut dyn Storage, state: UnitState) -> Self {
        Self {
            storage,
            state,
            held_end: state.end,
            changes: Vec::new(),
            disk_bytes: 0,
            waiting: BTreeMap::new(),
            replies: Vec::new(),
            storeless: Vec::new(),
        }
    }

    /// Number of entries stored.
    pub fn entries(&self) -> usize {
        let entry = |change: &&StorageChange| matches!(change, StorageChange::Entry { .. });
        self.changes.iter().filter(entry).count()
    }

    /// The latest time of the stored records, in milliseconds since 1970; 0 without records.
    pub fn latest_ms(&self) -> u64 {
        let time = |change: &StorageChange| match change {
            StorageChange::Entry { head, .. } => Some(head.time_ms),
            _ => None,
        };
        self.changes.iter().filter_map(time).max().unwrap_or(0)
    }

    /// Payload bytes of the stored entries.
    pub fn bytes(&self) -> u64 {
        let bytes = |change: &StorageChange| match change {
            StorageChange::Entry { payload, .. } => payload.len() as u64,
            _ => 0,
        };
        self.changes.iter().map(bytes).sum()
    }

    /// True if it changes nothing on the disk.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Finds room for it on the disk, and gives back the store.
    pub(super) fn begin_commit(self) -> (PendingCommit, &'a mut dyn Storage) {
        let write = (!self.is_empty()).then(|| self.storage.begin_commit(&self.changes));
        let stored = self
            .waiting
            .iter()
            .map(|(start, it)| Span::new(*start, it.end));
        let batch = DecidedBatch {
            state: self.state,
            stored: stored.collect(),
            changes: self.changes,
            replies: self.replies,
            storeless: self.storeless,
        };
        (PendingCommit { batch, write }, self.storage)
    }

    /// Content of `span.start` after the commit, and the part of `span` for which it is the same.
    pub(super) fn look(&self, span: Span) -> (PositionContent, Span) {
        if span.start < self.state.trimmed || self.waiting.is_empty() {
            return self.state.content_at(self.storage, self.held_end, span);
        }
        if let Some((first, waiting)) = self.waiting.range(..=span.start).next_back()
            && span.start < waiting.end
        {
            let holder = holder_at(waiting.holder, span.start.since(*first));
            let run = Span::new(span.start, span.end.min(waiting.end));
            return (PositionContent::Waiting(holder), run);
        }
        let free = self.waiting.range(span.start..span.end).next();
        let end = free.map_or(span.end, |(first, _)| *first);
        self.state
            .content_at(self.storage, self.held_end, Span::new(span.start, end))
    }

    /// Stores `holder` at `span.start`, and its successors at the following positions of `span`.
    pub(super) fn take(&mut self, span: Span, holder: PositionHolder) {
        let end = span.end;
        self.waiting.insert(span.start, PendingSpan { end, holder });
        self.state.end = self.state.end.max(end);
        self.state.blank = false;
    }

    pub(super) fn savepoint(&self) -> BatchSavepoint {
        (self.state, self.changes.len(), self.disk_bytes)
    }

    /// Undoes all changes since `savepoint` (U3).
    pub(super) fn roll_back(&mut self, (state, changes, disk_bytes): BatchSavepoint) {
        for change in self.changes.drain(changes..) {
            match change {
                StorageChange::Entry { head, .. } => self.waiting.remove(&head.position),
                StorageChange::Junk { span, .. } => self.waiting.remove(&span.start),
                StorageChange::Term(_)
                | StorageChange::Trim(_)
                | StorageChange::Watermark(_)
                | StorageChange::Listed
                | StorageChange::Streams(_)
                | StorageChange::Probe => None,
            };
        }
        self.state = state;
        self.disk_bytes = disk_bytes;
    }
}

/// Splits a payload into entries without copying. Visits each chunk once.
#[derive(Debug)]
pub(super) struct PayloadCutter<'a> {
    chunks: &'a [Bytes],
    /// Consumed bytes of the first chunk.
    offset: usize,
}

impl<'a> PayloadCutter<'a> {
    pub(super) fn new(payload: &'a Payload) -> Self {
        Self {
            chunks: payload.chunks(),
            offset: 0,
        }
    }

    pub(super) fn take(&mut self, count: usize) -> Payload {
        let mut taken = Payload::new();
        self.walk(count, |part| taken.push(part));
        taken
    }

    pub(super) fn skip(&mut self, count: usize) {
        self.walk(count, drop);
    }

    fn walk(&mut self, count: usize, mut part: impl FnMut(Bytes)) {
        let mut missing = count;
        while missing > 0 {
            let (first, rest) = self
                .chunks
                .split_first()
                .expect("admission compared the lengths with the payload");
            let step = missing.min(first.len() - self.offset);
            part(first.slice(self.offset..self.offset + step));
            missing -= step;
            self.offset += step;
            if self.offset == first.len() {
                (self.chunks, self.offset) = (rest, 0);
            }
        }
    }
}
