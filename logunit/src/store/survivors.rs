//! A file of survivors while it is written.
//!
//! It has the format of a data file, and in the end just the size that it needs. Its batches are
//! numbered by themselves and synced together, and the last one lists the files that it replaces.
//! It gets its name once it is complete, so one without that list has lost its end.

use std::io::{self, IoSlice};

use milonga_host::Disk;

use super::directory::FileName;
use super::file::{DataFile, SpareFile, write_batch};
use super::footer::FileSummary;
use super::format::{BatchBuffer, FileKey, ListedFile, Owner, StoreState, file_header};
use super::index::FileIndex;
use super::slots::RecordSlot;
use crate::storage::StorageChange;

pub(super) struct SurvivorFile {
    /// Its name as a spare file, until it is complete.
    name: String,
    /// Its final size. The spare file may be larger.
    pub(super) size: u64,
    file: DataFile,
    index: FileIndex,
    buffer: BatchBuffer,
    state: StoreState,
}

impl SurvivorFile {
    pub(super) fn new(spare: SpareFile, size: u64, key: FileKey, state: StoreState) -> Self {
        Self {
            name: spare.name,
            size,
            file: DataFile::new(key, spare.file, FileSummary::empty()),
            index: FileIndex::default(),
            buffer: BatchBuffer::default(),
            state,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.file.summary.last == 0
    }

    /// Writes records and junk, or the list of `replaced` files. False if they do not fit.
    pub(super) fn append(
        &mut self,
        batch: &[StorageChange],
        replaced: &[ListedFile],
    ) -> io::Result<bool> {
        let key = self.file.key;
        let at = self.file.summary.data_end;
        let last = self.file.summary.last;
        self.buffer.begin(&key, batch, replaced);
        let bytes = self.buffer.finish(&key, last + 1, last, self.state);
        if at + bytes > self.size {
            return Ok(false);
        }

        write_batch(
            &*self.file.file,
            self.file.summary.data_end,
            &self.buffer,
            batch,
        )?;
        self.file.file.write_back(at, bytes);
        self.file.summary = FileSummary {
            state: self.state,
            first: 1,
            last: last + 1,
            data_end: at + bytes,
            listed: replaced.to_vec(),
            ..FileSummary::empty()
        };

        for (change, start) in batch.iter().zip(self.buffer.starts()) {
            if let StorageChange::Entry { head, .. } = change {
                let slot = RecordSlot::new(at + u64::from(*start), head.len, head.streams.len());
                self.index.put_record(head.position, slot, &head.streams);
            } else if let StorageChange::Junk { span, term } = change {
                self.index.put_junk(*span, *term);
            }
        }
        Ok(true)
    }

    /// Discards what was written, and returns the file for reuse.
    pub(super) fn into_spare(self) -> SpareFile {
        SpareFile {
            name: self.name,
            file: self.file.file,
            filled: 0,
        }
    }

    /// Turns it into a data file, durably: first the content, then the name.
    pub(super) fn finish(
        mut self,
        disk: &dyn Disk,
        owner: Owner,
    ) -> io::Result<(DataFile, FileIndex)> {
        // As late as possible: until now, a crash leaves a whole spare file (FILE-13).
        if self.file.file.size() > self.size {
            self.file.file.sync()?;
            self.file.file = disk.truncate(&self.name, self.size)?;
        }

        let header = file_header(owner, &self.file.key, self.file.file.size());
        self.file.file.write_at(0, &[IoSlice::new(&header)])?;
        let index = self.index.freeze();
        self.file.write_footer(&index)?;
        disk.rename(&self.name, &FileName::Data(self.file.key.number).of())?;
        disk.sync_names()?;
        Ok((self.file, index))
    }
}
