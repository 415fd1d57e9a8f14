//! Read-only view of a directory that no process uses: the content of every position.
//!
//! It uses the store's recovery without its writes. So it shows what the unit would find after a
//! start, except for `member_from`, below which absent means unknown: that is only in memory.

use std::collections::BTreeMap;

use milonga_host::Disk;
use milonga_wire::{
    Backpointers, ClusterId, EntryHead, Identity, Payload, Position, Span, StreamId, StreamTrim,
    Term,
};

use super::directory::{self, OpenError};
use super::file::{self, DataFile, ReadWindow};
use super::index::Index;
use super::progress;
use super::recovery::{self, AccessMode};
use crate::storage::{ReadError, SlotContent};

/// A read-only log unit directory.
pub struct StoreView {
    /// The cluster it belongs to.
    pub cluster: ClusterId,
    /// The server's identity.
    pub identity: Identity,
    /// The server's name.
    pub name: String,
    /// The highest term sealed.
    pub term: Term,
    /// The trim point.
    pub trimmed: Position,
    /// The first position above everything held.
    pub end: Position,
    /// The last watermark saved.
    pub watermark: Position,
    /// True if every batch shows that the previous one was synced, and nothing after the last is
    /// torn.
    pub synced: bool,
    /// The number of the last batch.
    pub batch: u64,
    /// True if it holds less than it once did, as far as the directory shows (FILE-7).
    pub lacks: bool,
    index: Index,
    files: BTreeMap<u64, DataFile>,
    window: ReadWindow,
}

impl StoreView {
    /// Opens the directory and locks it until `disk` is dropped.
    ///
    /// # Errors
    /// [`OpenError`] if it is in use, or no log unit's directory.
    pub fn open(disk: &dyn Disk) -> Result<Self, OpenError> {
        let (owned, names) = directory::open_read_only(disk)?;
        let found = recovery::recover(disk, &owned, &names, AccessMode::ReadOnly)?;
        let before = progress::load(disk, owned.owner, &names)?;
        // The newest file with a batch: no later one lists its end.
        let newest = found.appended().next_back().map(|(_, file)| file);
        let is_cut = newest.is_some_and(|it| recovery::is_truncated(&*it.file, owned.owner));

        Ok(Self {
            lacks: before.shows_loss(&found) || is_cut,
            batch: found.last,
            cluster: owned.owner.cluster,
            identity: owned.identity(),
            name: owned.name,
            term: found.state.term,
            trimmed: found.state.trimmed,
            end: found.state.end.max(before.end),
            watermark: found.state.watermark,
            synced: found.synced,
            index: found.index,
            files: found.files,
            window: ReadWindow::default(),
        })
    }

    /// The longest range from `span.start`, within `span`, with content of one kind. `span` must
    /// not be empty.
    pub fn run(&self, span: Span) -> (SlotContent, Span) {
        self.index.run(span)
    }

    /// The record at `position`, its checksum verified. A damaged one is remembered.
    ///
    /// # Errors
    /// [`ReadError`].
    pub fn read(&mut self, position: Position) -> Result<(EntryHead, Payload), ReadError> {
        let index = &mut self.index;
        let window = &mut self.window;
        let read = file::read_record(index, &self.files, window, position, true);
        let (head, bytes) = read?;
        file::entry_of(&head, &bytes)
    }

    /// The last positions of each stream.
    pub fn all_stream_tails(&self) -> Vec<(StreamId, Backpointers)> {
        self.index.stream_tails(None, usize::MAX).0
    }

    /// The trim point of each stream that has one, with its last positions.
    pub fn all_stream_trims(&self) -> Vec<(StreamTrim, Backpointers)> {
        self.index.stream_trims(0, usize::MAX).trims
    }

    /// Positions of `stream` held within `span`, ascending, at most `count_max`; and the position
    /// to continue from, if there may be more. Among many dead records, a page can be empty.
    pub fn stream_positions(
        &self,
        stream: StreamId,
        span: Span,
        count_max: usize,
    ) -> (Vec<Position>, Option<Position>) {
        self.index.stream_positions(stream, span, count_max)
    }
}
