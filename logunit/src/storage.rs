//! The interface between the unit and its store: one durable batch at a time, and look-ups.
//!
//! `store::UnitStore` implements it on a disk.
//!
//! - S1 After [`Storage::commit`] returns `Ok`, the whole batch is durable and visible; before
//!   that, none of it is visible.
//! - S2 After it returns `Err`, nothing of the batch is visible, and every later commit fails.
//!   Reads continue.
//! - S3 A position keeps its entry until it is trimmed or collected, through any crash, unless the
//!   disk lies. If that shows, the position is [`SlotContent::Damaged`] or [`SlotContent::Absent`],
//!   never another entry.
//!
//! All calls block, and one thread at a time makes them. The slow parts of commits and reads need
//! no access to the store: they are a [`BatchWrite`] and a [`RecordReader`].

use std::io;

pub use milonga_host::disk::CommitError;
use milonga_wire::{
    Backpointers, Boot, EntryHead, Identity, Payload, Position, PositionHolder, SpaceClass, Span,
    StreamId, StreamTrim, StreamUsage, Stripes, Term,
};
use serde::{Deserialize, Serialize};

/// One durable change. The changes of a batch are applied in order.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum StorageChange {
    /// A record, at a position that holds nothing or is damaged: admission has checked that.
    Entry {
        /// Position, stamp and streams; `len` is the payload's.
        head: EntryHead,
        /// The payload.
        payload: Payload,
    },
    /// Junk, at positions that hold nothing or are damaged.
    Junk {
        /// The positions.
        span: Span,
        /// The term of the fill that decided it.
        term: Term,
    },
    /// Ends all lower terms.
    Term(Term),
    /// Trims all lower positions. Never falls.
    Trim(Position),
    /// A watermark, kept for the answer to the next seal. Never falls.
    Watermark(Position),
    /// A layout lists this unit: the directory is no longer blank.
    Listed,
    /// A durable write that changes nothing: a probe.
    Probe,
    /// A change of trim points or tombstones. These apply after the other changes of their batch.
    Streams(StreamChange),
}

/// A durable change that concerns trims of single streams.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, Deserialize)]
pub enum StreamChange {
    /// Raises a trim point, and adds the positions below it of another store's tail. The records
    /// that die become [`SlotContent::Collected`]: some thousands at once, the rest by
    /// [`Storage::housekeep`].
    Trim(StreamTrim, Backpointers),
    /// Tombstones of another store, at positions that hold nothing or are damaged. The trim points
    /// of that store must come first (GC-6).
    Tombstones(Span),
    /// Drops a trim point and the tail below it, unless the trim point is another one, or a record
    /// of the stream is held below it (GC-10).
    Forget(StreamTrim),
}

/// Trim points of streams, in the order in which they last changed.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct TrimPage {
    /// The trim points, each with the tail of its stream.
    pub trims: Vec<(StreamTrim, Backpointers)>,
    /// Start of the next page, and of later changes.
    pub next: u64,
    /// True if there are more now.
    pub more: bool,
}

/// State of collection, and its totals since the start. Bytes include the heads of records.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct CollectionStatus {
    /// Bytes of trimmed and dead records that are still in files.
    pub dead_bytes: u64,
    /// Bytes of such records whose files were collected.
    pub collected_bytes: u64,
    /// Bytes of live records that were written again for that.
    pub moved_bytes: u64,
    /// True if the last step of housekeeping collected.
    pub is_busy: bool,
}

/// Content of a position according to the index, without access to the disk.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum SlotContent {
    /// Nothing is held.
    Absent,
    /// A record.
    Data,
    /// Junk of that term.
    Junk(Term),
    /// Below the trim point.
    Trimmed,
    /// A record that cannot be read: its checksum is wrong, or the disk refuses.
    Damaged,
    /// A tombstone, in place of a dead record or of junk. It counts as held.
    Collected,
}

/// State that survives a restart, besides entries.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct DurableState {
    /// The highest term sealed.
    pub term: Term,
    /// The trim point.
    pub trimmed: Position,
    /// The first position above everything ever held (trimmed positions count).
    pub end: Position,
    /// The last watermark committed.
    pub watermark: Position,
    /// Never listed, sealed or written: available to `cluster init`.
    pub blank: bool,
    /// True if every batch found at the start shows that the previous one was synced, and nothing
    /// after the last is torn.
    pub synced: bool,
    /// True if the store once held more than was found, and no layout was announced since.
    pub lacks: bool,
    /// Number of the last known batch. Rises with every batch.
    pub batch: u64,
    /// The time of the highest record ever held, in milliseconds since 1970; lower records have no
    /// later time. 0 without such a record.
    pub latest_ms: u64,
    /// The identity before the last rewind, unless the store was reset since.
    pub former_identity: Option<Identity>,
}

/// The reason why a store was not rewound.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum RewindError {
    /// It has damaged records, or has lost some. Only a reset is sure to delete those.
    #[error("the store has damaged or missing records")]
    Damaged,
    /// It has no room for the entries that stay, or its disk has failed.
    #[error(transparent)]
    Commit(#[from] CommitError),
}

/// Space left on the disk.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub enum FreeSpace {
    /// Nothing more can be written.
    None,
    /// Only for collection, fills, seals and trims. A hole that could not be filled would block
    /// readers.
    Little,
    /// Also for [`SpaceClass::Reserve`], and records that are decided already.
    Reserve,
    /// Also for [`SpaceClass::Essential`].
    Essential,
    /// Enough for all.
    Plenty,
}

impl FreeSpace {
    /// The highest class of records that is refused.
    pub fn refused(self) -> Option<SpaceClass> {
        match self {
            Self::None | Self::Little => Some(SpaceClass::Reserve),
            Self::Reserve => Some(SpaceClass::Essential),
            Self::Essential => Some(SpaceClass::Bulk),
            Self::Plenty => None,
        }
    }
}

/// An entry that cannot be read.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ReadError {
    /// The slot is not [`SlotContent::Data`].
    #[error("no record at this position")]
    NotData,
    /// The record is damaged or the disk refuses to read it. From now on the slot is
    /// [`SlotContent::Damaged`].
    #[error("damaged: {0}")]
    Damaged(String),
}

/// Result of one scrub step.
#[derive(Copy, Clone, Debug, Default, Eq, PartialEq)]
pub struct ScrubResult {
    /// Bytes read.
    pub bytes: u64,
    /// Records found damaged in this step.
    pub damaged: u64,
    /// True if the step ended a round over all records.
    pub done: bool,
}

/// Writes and syncs the batch that [`Storage::begin_commit`] was given. Returns its size in bytes.
pub type BatchWrite = Box<dyn FnOnce(&[StorageChange]) -> io::Result<u64> + Send>;

/// The place of a record on the disk, according to the index.
#[derive(Copy, Clone, Debug)]
pub struct RecordLocation {
    pub(crate) position: Position,
    pub(crate) file: u64,
    pub(crate) offset: u64,
    /// Bytes of its payload.
    pub(crate) len: u32,
    /// Number of its streams.
    pub(crate) links: usize,
}

/// The first records of a read, in the order of their locations.
#[derive(Debug, Default)]
pub struct LoadedRecords {
    /// `None` stands for a damaged record.
    pub heads: Vec<Option<EntryHead>>,
    /// The payloads, one after the other.
    pub payload: Payload,
}

/// The places in which a read may look for its bytes.
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum ReadSource {
    /// Only the page cache, since the calling thread must not wait.
    Cache,
    /// Also the disk.
    Disk,
}

/// The reason why a [`RecordReader`] returns nothing.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum LoadError {
    /// Try again with [`ReadSource::Disk`].
    #[error("a record is not in the page cache")]
    NotCached,
    /// A record is damaged, or was moved or freed meanwhile. [`Storage::read`] tells which.
    #[error("a record does not verify")]
    Unverified,
}

/// Reads records while their store goes on with any other work.
pub trait RecordReader: Send {
    /// Reads and verifies the records that [`Storage::reader`] was given. Ends early, with at least
    /// one, once `is_late` returns true.
    ///
    /// # Errors
    /// [`LoadError`].
    fn load(
        &self,
        records: &[RecordLocation],
        source: ReadSource,
        is_late: &dyn Fn() -> bool,
    ) -> Result<LoadedRecords, LoadError>;
}

/// A log unit's store.
pub trait Storage: Send + 'static {
    /// The server's identity, written in the directory.
    fn identity(&self) -> Identity;

    /// The boot of its disk's host, if that is known.
    fn boot(&self) -> Option<Boot>;

    /// State that survives a restart.
    fn durable(&self) -> DurableState;

    /// Content of a position according to the index.
    fn slot(&self, position: Position) -> SlotContent;

    /// The longest range from `span.start`, within `span`, whose slots have the same kind (and, for
    /// junk, the same term). `span` must not be empty. Costs a few index steps per thousand
    /// positions at most.
    fn run(&self, span: Span) -> (SlotContent, Span);

    /// The stamp at `position`, junk or a tombstone; `None` if the slot holds none of them.
    ///
    /// # Errors
    /// [`ReadError::Damaged`].
    fn holder(&mut self, position: Position) -> Result<Option<PositionHolder>, ReadError>;

    /// The record at `position`, its checksum verified.
    ///
    /// # Errors
    /// [`ReadError`].
    fn read(&mut self, position: Position) -> Result<(EntryHead, Payload), ReadError>;

    /// The place of the record at `position`, if its slot is [`SlotContent::Data`].
    fn locate(&self, position: Position) -> Option<RecordLocation>;

    /// Returns a reader for `records`, which were just located.
    fn reader(&self, records: &[RecordLocation]) -> Box<dyn RecordReader>;

    /// Makes a batch durable with one write and one sync, then makes it visible (S1, S2).
    ///
    /// # Errors
    /// [`CommitError`].
    fn commit(&mut self, batch: &[StorageChange]) -> Result<(), CommitError> {
        if batch.is_empty() {
            return Ok(());
        }
        let write = self.begin_commit(batch)?;
        self.finish_commit(batch, write(batch))
    }

    /// Finds room for a batch, which must not be empty. Until [`Storage::finish_commit`], only
    /// methods with `&self` may be called, and they do not see the batch.
    ///
    /// # Errors
    /// [`CommitError`], which ends the commit.
    fn begin_commit(&mut self, batch: &[StorageChange]) -> Result<BatchWrite, CommitError>;

    /// Makes the batch visible if its [`BatchWrite`] has succeeded.
    ///
    /// # Errors
    /// [`CommitError::Failed`] if it has not.
    fn finish_commit(
        &mut self,
        batch: &[StorageChange],
        written: io::Result<u64>,
    ) -> Result<(), CommitError>;

    /// The first position of `stripes` at or above `from` (and the trim point) that holds nothing
    /// or is damaged; if there is none, the end of their span, or `from` if that is higher.
    fn first_lacking(&self, stripes: &Stripes, from: Position) -> Position;

    /// Ranges of positions held at or above `from`, ascending, at most `count_max`; adjacent ones
    /// are merged.
    fn held(&self, from: Position, count_max: usize) -> Vec<Span>;

    /// The last positions of each stream after `after`, in the order of ids, at most `count_max`;
    /// and true if there are more. A stream with trimmed entries is [`Backpointers::Known`] only if
    /// K or more are certain to remain, if none was ever trimmed, or if the trimmed positions are
    /// remembered; else it is [`Backpointers::Unknown`].
    fn stream_tails(
        &self,
        after: Option<StreamId>,
        count_max: usize,
    ) -> (Vec<(StreamId, Backpointers)>, bool);

    /// Adds stream tails from other units, below the trim point, to those in
    /// [`Storage::stream_tails`]. They survive a restart once a call with `durably` has returned.
    ///
    /// # Errors
    /// [`CommitError`].
    fn learn_streams(
        &mut self,
        tails: &[(StreamId, Backpointers)],
        durably: bool,
    ) -> Result<(), CommitError>;

    /// Positions of `stream` held within `span`, ascending, at most `count_max`; and the position
    /// to continue from, if there may be more. Among many dead records, a page can be empty.
    fn stream_positions(
        &self,
        stream: StreamId,
        span: Span,
        count_max: usize,
    ) -> (Vec<Position>, Option<Position>);

    /// The trim point of `stream`.
    fn stream_trim(&self, stream: StreamId) -> Position;

    /// At most `count_max` trim points. `from` is 0, or the `next` of a page since the start.
    fn stream_trims(&self, from: u64, count_max: usize) -> TrimPage;

    /// True unless every record of `stream` is known to be trimmed or collected.
    fn holds_stream(&self, stream: StreamId) -> bool;

    /// The usage within `span` of the first stream at or after `from`, in the order of ids.
    fn stream_usage(&self, from: StreamId, span: Span) -> Option<StreamUsage>;

    /// The payload bytes of `stream` within `span`, with each record divided among the streams that
    /// keep it. An estimate if it has many records, of which some are shared. The `yielding`
    /// streams get no share of a record that any other one keeps.
    fn stream_share(&self, stream: StreamId, span: Span, yielding: &[StreamId]) -> u64;

    /// The payload bytes that `stream` keeps in `stripes`. May be too low if the store also holds
    /// records between them.
    fn stream_bytes(&self, stream: StreamId, stripes: Stripes) -> u64;

    /// State of collection.
    fn collection(&self) -> CollectionStatus;

    /// Space left.
    fn room(&self) -> FreeSpace {
        self.room_after(0)
    }

    /// Space left after a batch of about `bytes`.
    fn room_after(&self, bytes: u64) -> FreeSpace;

    /// Bytes that records of [`SpaceClass::Reserve`] may still take.
    fn writable_bytes(&self) -> u64;

    /// Free bytes of the disk, if known.
    fn free_bytes(&self) -> Option<u64> {
        None
    }

    /// Bytes of records and their metadata. The directory is larger, since files are created in
    /// advance.
    fn bytes(&self) -> u64;

    /// Does one step of the background work: prepares the next file, collects dead records, writes
    /// footers. Returns true if there is more to do soon.
    fn housekeep(&mut self) -> bool;

    /// Number of positions whose slot is [`SlotContent::Damaged`].
    fn damaged(&self) -> u64;

    /// Reads and verifies records, in the order of positions, from the end of the last step: about
    /// `bytes_max` bytes, and at least one record. Unreadable ones become [`SlotContent::Damaged`].
    fn scrub(&mut self, bytes_max: u64) -> ScrubResult;

    /// Records that the store once held more, up to `batch`. From now on, also after restarts, it
    /// reports `lacks`, is not blank, and numbers its next batch higher.
    ///
    /// # Errors
    /// [`CommitError`].
    fn note_lacking(&mut self, batch: u64) -> Result<(), CommitError>;

    /// Clears `lacks`: a layout that accounts for the loss was announced.
    ///
    /// # Errors
    /// [`CommitError`].
    fn accept_lacking(&mut self) -> Result<(), CommitError>;

    /// Deletes everything and becomes the blank store of `identity`. Durable when it returns. A
    /// crash leaves the new identity, or the old one with a note that makes the next start finish
    /// the reset; never the old content.
    ///
    /// # Errors
    /// [`CommitError::Failed`]: the store must not be used any more.
    fn reset(&mut self, identity: Identity) -> Result<(), CommitError>;

    /// Deletes the records and junk from `to` on, and becomes the store of `identity`. Tombstones,
    /// trim points and the rest of [`DurableState`] stay. Durable when it returns.
    ///
    /// # Errors
    /// [`RewindError`]. Some of those entries may be deleted all the same, also after a crash.
    fn rewind(&mut self, to: Position, identity: Identity) -> Result<(), RewindError>;
}
