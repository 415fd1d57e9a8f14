//! Background work of the store: prepares, closes and frees data files, and saves trimmed streams.

use std::io::{self, IoSlice};
use std::sync::Arc;

use milonga_host::File;
use milonga_wire::{Backpointers, Position, Span, StreamId};

use super::UnitStore;
use super::directory::{FileName, STREAMS, STREAMS_NEW};
use super::file::{DataFile, FooterState, SpareFile};
use super::format::{FileKey, LISTED_BYTES, ListedFile, PAGE};
use super::index::FileIndex;
use super::space::{POOL_FILES_MAX, size_after};
use super::trimmed_streams::{self, PendingSave};
use crate::storage::{CommitError, Storage};

/// Bytes of the file of trimmed streams written per step.
const SAVE_BYTES: usize = 1 << 20;

impl UnitStore {
    fn new_key(&mut self) -> FileKey {
        let number = self.space.take_number();
        FileKey::new(self.owner, number, self.random.next())
    }

    /// All data files except `number`, with their ends.
    pub(super) fn listed(&self, number: u64) -> Vec<ListedFile> {
        let others = self.files.keys().copied().filter(|other| *other != number);
        others
            .filter_map(|number| {
                let end = self.index.file(number)?.end;
                let end = self.relocation.end_of(number).unwrap_or(end);
                Some(ListedFile { number, end })
            })
            .collect()
    }

    /// Opens the next data file, with space for `bytes` beyond its header.
    ///
    /// # Errors
    /// [`CommitError::Full`] if the disk is full: nothing has changed.
    pub(super) fn roll(&mut self, bytes: u64) -> Result<(), CommitError> {
        let list = (self.files.len() * LISTED_BYTES) as u64;
        let needed = PAGE + bytes + 2 * list + 512;
        let file = self
            .next_file(needed)
            .map_err(|error| self.fail(&error))?
            .ok_or(CommitError::Full)?;
        let number = file.key.number;
        self.current = Some(number);
        self.files.insert(number, file);
        self.index.begin(number);
        Ok(())
    }

    /// The next data file, prepared now if necessary; `None` if the disk is full.
    fn next_file(&mut self, needed: u64) -> io::Result<Option<DataFile>> {
        // A file prepared when the log was shorter may be too small.
        let ready = self.space.next.as_ref().map(|next| next.file.size());
        let spares = self.space.preparing.iter().chain(&self.space.spares);
        let ready = ready.or(spares.map(|spare| spare.file.size()).next());
        if needed > ready.unwrap_or(self.space.size) {
            let size = needed.next_multiple_of(PAGE).max(self.space.size);
            return self.large_file(size);
        }
        if let Some(next) = self.space.next.take() {
            return Ok(Some(next));
        }
        let size = self.space.size;
        let empty = self.space.preparing.is_none() && self.space.spares.is_empty();
        if empty && !self.space.create(&*self.disk, size)? {
            return Ok(None);
        }
        let preparing = self.space.preparing.take();
        let spare = preparing.unwrap_or_else(|| self.space.spares.remove(0));
        let key = self.new_key();
        spare.begin(&*self.disk, self.owner, key).map(Some)
    }

    /// Creates a file for a batch that exceeds the usual size.
    fn large_file(&mut self, size: u64) -> io::Result<Option<DataFile>> {
        if !self.space.create(&*self.disk, size)? {
            return Ok(None);
        }
        let spare = self.space.spares.pop().expect("it was just made");
        // File numbers must ascend, so the number of the prepared file cannot be used any more.
        if let Some(ready) = self.space.next.take() {
            self.recycle(ready)?;
        }
        let key = self.new_key();
        spare.begin(&*self.disk, self.owner, key).map(Some)
    }

    /// Removes an unused file; false if there is none.
    pub(super) fn remove_spare(&mut self) -> io::Result<bool> {
        if self.space.spares.is_empty() {
            self.space.spares.extend(self.space.preparing.take());
        }
        if self.space.spares.is_empty()
            && let Some(ready) = self.space.next.take()
        {
            self.recycle(ready)?;
        }
        let Some(SpareFile { name, .. }) = self.space.spares.pop() else {
            return Ok(false);
        };
        self.remove_file(&name)?;
        Ok(true)
    }

    fn remove_file(&self, name: &str) -> io::Result<()> {
        self.disk.remove(name)?;
        self.disk.sync_names()
    }

    /// Turns a data file without batches into a spare file.
    fn recycle(&mut self, file: DataFile) -> io::Result<()> {
        let name = self.space.spare_name();
        self.disk
            .rename(&FileName::Data(file.key.number).of(), &name)?;
        self.disk.sync_names()?;
        let filled = file.file.size();
        self.space.spares.push(SpareFile {
            name,
            file: file.file,
            filled,
        });
        Ok(())
    }

    /// Performs one step of background work. Returns true if there may be more.
    pub(super) fn housekeep_step(&mut self) -> io::Result<bool> {
        self.space.free_bytes = self.disk.free_bytes()?;
        // Under load there is always a file to prepare, so that comes last.
        let has_more = self.free_one()?
            || self.grow()?
            || self.reserve()?
            || self.close_one()?
            || self.prepare()?;
        Ok(self.relocate() || has_more)
    }

    /// Raises the file size as the log grows, and replaces the reserve by larger files if the disk
    /// has space.
    fn grow(&mut self) -> io::Result<bool> {
        self.space.size = self.space.size.max(size_after(self.bytes(), &self.options));
        let size = self.space.size;
        let small = |spare: &SpareFile| spare.file.size() < size;
        let Some(number) = self.space.spares.iter().position(small) else {
            return Ok(false);
        };
        if self.space.free_bytes < 2 * size || !self.space.create(&*self.disk, size)? {
            return Ok(false);
        }
        let SpareFile { name, .. } = self.space.spares.remove(number);
        self.remove_file(&name)?;
        Ok(true)
    }

    /// The oldest file whose positions are all trimmed or relocated (FILE-3), and its end.
    fn trimmed_file(&self) -> Option<(u64, Position)> {
        let newest = self.files.keys().next_back().copied();
        let with_batch = self.files.iter().rfind(|(_, file)| file.summary.last > 0);
        let state_at = with_batch
            .map(|(number, _)| *number)
            .max(self.current)
            .or(newest);
        let trimmed = self.state.trimmed;
        self.files
            .keys()
            .copied()
            .take_while(|number| Some(*number) < state_at)
            .filter_map(|number| {
                let end = self.index.file(number)?.end;
                Some((number, self.relocated_end(number).unwrap_or(end)))
            })
            .find(|(_, end)| *end <= trimmed)
    }

    /// Frees a file whose positions are all trimmed (FILE-3), after its streams were saved
    /// (FILE-5).
    fn free_one(&mut self) -> io::Result<bool> {
        let trimmed = self.trimmed_file();
        if self.save_streams(trimmed.map(|(_, end)| end))? {
            return Ok(true);
        }
        let Some((number, _)) = trimmed else {
            return Ok(false);
        };
        let file = self.files.remove(&number).expect("it was just found");
        self.index.remove(number);
        let usual = file.file.size() == self.space.size;
        let pool = self.options.reserve_files + POOL_FILES_MAX;
        if usual && self.space.spares.len() < pool {
            self.recycle(file)?;
        } else {
            drop(file);
            self.remove_file(&FileName::Data(number).of())?;
        }
        Ok(true)
    }

    /// Prepares the next data file, one step at a time.
    fn prepare(&mut self) -> io::Result<bool> {
        if self.space.next.is_some() {
            return Ok(false);
        }
        if let Some(spare) = &mut self.space.preparing {
            if spare.fill()? {
                return Ok(true);
            }
            let key = self.new_key();
            if let Some(spare) = self.space.preparing.take() {
                self.space.next = Some(spare.begin(&*self.disk, self.owner, key)?);
            }
            return Ok(true);
        }
        let enough = self.space.spares.len() > self.options.reserve_files;
        if !enough && !self.space.create(&*self.disk, self.space.size)? {
            return Ok(false);
        }
        self.space.preparing = self.space.spares.pop();
        Ok(true)
    }

    /// Writes the footer of a closed file.
    fn close_one(&mut self) -> io::Result<bool> {
        let current = self.current;
        let open = self.files.iter_mut().find(|(number, file)| {
            Some(**number) != current && file.footer == FooterState::Missing
        });
        let Some((number, file)) = open else {
            return Ok(false);
        };
        let Some(frozen) = self.index.file(*number).map(FileIndex::freeze) else {
            file.footer = FooterState::NoRoom;
            return Ok(true);
        };
        file.write_footer(&frozen)?;
        let number = *number;
        self.index.replace(number, frozen);
        Ok(true)
    }

    /// Restores the reserve when the disk has space again.
    fn reserve(&mut self) -> io::Result<bool> {
        let missing = self.space.spares.len() < self.options.reserve_files;
        Ok(missing && self.space.create(&*self.disk, self.space.size)?)
    }

    /// Saves the streams of a file that ends at `end`, so that it may be freed (FILE-5). Returns
    /// true while there is more to write.
    pub(super) fn save_streams(&mut self, end: Option<Position>) -> io::Result<bool> {
        let end = end.unwrap_or_default().max(self.trimmed_streams.owed);
        if let Some(writing) = self.trimmed_streams.writing.take() {
            return self.continue_save(writing).map(|()| true);
        }
        if end <= self.trimmed_streams.upto {
            return Ok(false);
        }
        let trimmed = self.state.trimmed;
        let since = Span::new(
            self.trimmed_streams.upto,
            trimmed.max(self.trimmed_streams.upto),
        );
        if !self.index.tails().any_within(since) {
            self.trimmed_streams.upto = trimmed;
            return Ok(false);
        }
        if !self.begin_save()? {
            return self.make_space(end);
        }
        Ok(true)
    }

    /// Adds tails of trimmed streams from other units (FILE-5). Returns false if the disk has no
    /// space to save them.
    pub(super) fn learn(
        &mut self,
        tails: &[(StreamId, Backpointers)],
        durably: bool,
    ) -> io::Result<bool> {
        let trimmed = self.state.trimmed;
        for (stream, tail) in tails {
            self.trimmed_streams.is_behind |= self.index.tails().learn(*stream, tail, trimmed);
        }
        if !durably || !self.trimmed_streams.is_behind {
            return Ok(true);
        }
        self.finish_save()?;
        if !self.begin_save()? {
            return Ok(false);
        }
        self.finish_save()?;
        self.trimmed_streams.is_behind = false;
        Ok(true)
    }

    fn finish_save(&mut self) -> io::Result<()> {
        while let Some(writing) = self.trimmed_streams.writing.take() {
            self.continue_save(writing)?;
        }
        Ok(())
    }

    /// Starts the next version with everything below the current trim point; false if the disk is
    /// full.
    fn begin_save(&mut self) -> io::Result<bool> {
        let upto = self.state.trimmed;
        self.index
            .tails()
            .drop_oldest(upto, self.options.streams_kept);
        let bytes = trimmed_streams::encode(self.owner, upto, self.index.tails());
        let Some(file) = self.streams_file_for(bytes.len() as u64)? else {
            return Ok(false);
        };
        self.trimmed_streams.writing = Some(PendingSave {
            file,
            bytes,
            done: 0,
            upto,
        });
        Ok(true)
    }

    /// The second file, replaced by a larger one if it has no space for `bytes`; `None` if the disk
    /// is full.
    fn streams_file_for(&mut self, bytes: u64) -> io::Result<Option<Arc<dyn File>>> {
        match self.trimmed_streams.spare.take() {
            Some(file) if file.size() >= bytes => return Ok(Some(file)),
            Some(_) => self.disk.remove(STREAMS_NEW)?,
            None => {}
        }
        trimmed_streams::create_file(&*self.disk, bytes.next_multiple_of(PAGE))
    }

    /// Performs one step.
    fn continue_save(&mut self, mut writing: PendingSave) -> io::Result<()> {
        let rest = &writing.bytes[writing.done..];
        if !rest.is_empty() {
            let some = &rest[..rest.len().min(SAVE_BYTES)];
            writing
                .file
                .write_at(writing.done as u64, &[IoSlice::new(some)])?;
            writing.done += some.len();
            self.trimmed_streams.writing = Some(writing);
            return Ok(());
        }
        writing.file.sync()?;
        self.disk.rename(STREAMS_NEW, STREAMS)?;
        self.disk.sync_names()?;
        self.trimmed_streams.upto = writing.upto;
        // Twice the size, if there is space now: the disk may be full when there are more streams.
        let bytes = writing.bytes.len() as u64;
        self.trimmed_streams.spare =
            trimmed_streams::create_file(&*self.disk, (2 * bytes).next_multiple_of(PAGE))?;
        if self.trimmed_streams.spare.is_none() {
            self.trimmed_streams.spare =
                trimmed_streams::create_file(&*self.disk, bytes.next_multiple_of(PAGE))?;
        }
        Ok(())
    }

    /// Makes space on a full disk by removing an unused file. If there is none, a file that ends at
    /// `end` may be freed first; its streams are saved right after.
    fn make_space(&mut self, end: Position) -> io::Result<bool> {
        if self.remove_spare()? {
            return Ok(true);
        }
        self.trimmed_streams.owed = self.trimmed_streams.owed.max(end);
        Ok(false)
    }
}
