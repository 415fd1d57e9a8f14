//! Background work of the store: prepares, closes and frees data files, and writes checkpoints.

use std::io;

use milonga_wire::{Backpointers, StreamId};

use super::UnitStore;
use super::checkpoint::{self, CheckpointSummary, PendingCheckpoint};
use super::directory::{FileName, STREAMS_NEW};
use super::file::{DataFile, FooterState, SpareFile};
use super::format::{FileKey, LISTED_BYTES, ListedFile, PAGE, StoreState};
use super::index::FileIndex;
use super::space::POOL_FILES_MAX;
use crate::storage::CommitError;

impl UnitStore {
    pub(super) fn new_key(&mut self) -> FileKey {
        let number = self.space.take_number();
        FileKey::new(self.owner, number, self.random.next())
    }

    pub(super) fn list_entry(&self, number: u64) -> Option<ListedFile> {
        let end = self.index.file(number)?.end;
        Some(ListedFile { number, end })
    }

    /// All files of appends except `number` that a start needs, with their ends.
    pub(super) fn listed(&self, number: u64) -> Vec<ListedFile> {
        let retired = |number| {
            self.collection
                .retired
                .get(&number)
                .map(|&end| ListedFile { number, end })
        };
        self.files
            .iter()
            .filter(|(other, file)| **other != number && !file.key.is_moved())
            .filter_map(|(other, _)| self.list_entry(*other).or(retired(*other)))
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
        // Only housekeeping raises the known free space, since a quota may withhold it.
        let free = self.disk.free_bytes()?.min(self.space.free_bytes);
        self.space.measure(free, &self.options, &self.files);

        // A file prepared when the log was shorter may be too small.
        let ready = self.space.unused().next();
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
        let Some(spare) = self.take_space(size)? else {
            return Ok(None);
        };
        // File numbers must ascend, so the number of the prepared file cannot be used any more.
        if let Some(ready) = self.space.next.take() {
            self.recycle(ready)?;
        }
        let key = self.new_key();
        spare.begin(&*self.disk, self.owner, key).map(Some)
    }

    /// Creates a file of `size`; `None` if the disk has too little free space.
    pub(super) fn take_free_space(&mut self, size: u64) -> io::Result<Option<SpareFile>> {
        let is_created = self.space.create(&*self.disk, size)?;
        Ok(self.space.spares.pop_if(|_| is_created))
    }

    /// Provides a file of at least `size`: a new one, or else an unused one (FILE-13), or else a
    /// new one in place of several that are too small. `None` if the disk is full.
    pub(super) fn take_space(&mut self, size: u64) -> io::Result<Option<SpareFile>> {
        while !self.space.create(&*self.disk, size)? {
            if let Some(unused) = self.take_unused(size)? {
                return Ok(Some(unused));
            }

            let free = self.disk.free_bytes()?;
            let may_help =
                free < size && free + self.space.unused_bytes() >= size && !self.space.is_overdrawn;
            // Without any free space, removing the last unused file may just lose it.
            let is_too_risky = free == 0 && self.space.unused().count() < 2;
            if !may_help || is_too_risky || !self.remove_spare()? {
                return Ok(None);
            }
            self.space.free_bytes = self.disk.free_bytes()?;
            self.space.is_overdrawn = self.space.free_bytes == 0;
        }
        Ok(self.space.spares.pop())
    }

    /// Takes an unused file of at least `size`. The one for the next appends is the last choice.
    fn take_unused(&mut self, size: u64) -> io::Result<Option<SpareFile>> {
        let fits = |spare: &SpareFile| spare.file.size() >= size;
        if let Some(index) = self.space.spares.iter().rposition(fits) {
            return Ok(Some(self.space.spares.remove(index)));
        }
        if let Some(spare) = self.space.preparing.take_if(|spare| fits(spare)) {
            return Ok(Some(spare));
        }

        let Some(next) = self.space.next.take_if(|next| next.file.size() >= size) else {
            return Ok(None);
        };
        self.recycle(next)?;
        Ok(self.space.spares.pop())
    }

    /// Removes an unused file; false if there is none.
    fn remove_spare(&mut self) -> io::Result<bool> {
        let Some(name) = self.take_unused(0)?.map(|spare| spare.name) else {
            return Ok(false);
        };
        self.remove_file(&name)?;
        Ok(true)
    }

    pub(super) fn remove_file(&self, name: &str) -> io::Result<()> {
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
        self.space
            .measure(self.disk.free_bytes()?, &self.options, &self.files);
        if self.resize_unused()? {
            return Ok(true);
        }
        let is_collecting = self.collect()?;
        // Under load there is always a file to prepare, so that comes last.
        let has_more =
            self.reserve()? || self.close_one()? || self.prepare_checkpoint()? || self.prepare()?;
        Ok(is_collecting || has_more)
    }

    /// Replaces an unused file whose size is no longer the usual one.
    fn resize_unused(&mut self) -> io::Result<bool> {
        let size = self.space.size;
        if let Some(next) = self.space.next.take_if(|it| it.file.size() > size) {
            self.recycle(next)?;
        }
        let preparing = self.space.preparing.take_if(|it| it.file.size() > size);
        self.space.spares.extend(preparing);

        let Some(index) = self
            .space
            .spares
            .iter()
            .position(|it| it.file.size() != size)
        else {
            return Ok(false);
        };

        let is_needed = self.space.spares.len() <= self.options.reserve_files;
        if self.space.free_bytes < size || is_needed && !self.space.create(&*self.disk, size)? {
            return Ok(false);
        }
        let SpareFile { name, .. } = self.space.spares.remove(index);
        self.remove_file(&name)?;
        Ok(true)
    }

    /// Frees a file that the checkpoint no longer lists (FILE-3).
    pub(super) fn free_one(&mut self) -> io::Result<bool> {
        let unlisted = self.collection.unlisted.pop();
        let Some((number, file)) = unlisted.and_then(|it| self.files.remove_entry(&it)) else {
            return Ok(false);
        };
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

        let wants_zeros = self.space.wants_zeros();
        if let Some(spare) = &mut self.space.preparing {
            if wants_zeros && spare.fill()? {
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

    /// Adds tails of trimmed streams from other units (FILE-5).
    pub(super) fn learn(&mut self, tails: &[(StreamId, Backpointers)]) {
        for (stream, tail) in tails {
            let upto = self.index.trims.of(*stream).to.max(self.state.trimmed);
            self.owes_checkpoint |= self.index.tails.learn(*stream, tail, upto);
        }
    }

    /// Writes a whole checkpoint now, if one is owed.
    pub(super) fn write_owed_checkpoint(&mut self) -> Result<(), CommitError> {
        self.check()?;
        if !self.owes_checkpoint {
            return Ok(());
        }

        let before = self.state.checkpoint;
        self.checkpoint = Some(PendingCheckpoint::new(self.state.noted));
        while self
            .continue_checkpoint()
            .map_err(|error| self.fail(&error))?
        {}

        if self.state.checkpoint == before {
            return Err(CommitError::Full);
        }
        self.owes_checkpoint = false;
        Ok(())
    }

    /// Has both files of the checkpoint written again, unless that could hide a loss.
    pub(super) fn renew_checkpoint(&mut self) {
        if !self.lacks && self.checkpoint.is_none() {
            self.checkpoint = Some(PendingCheckpoint::new(self.state.noted));
        }
    }

    /// Keeps both files large enough while there is space: the disk may be full when they are
    /// needed (FILE-11).
    fn prepare_checkpoint(&mut self) -> io::Result<bool> {
        if self.checkpoint.is_some() {
            return Ok(false);
        }

        // The first file is created and resized only by a swap. A resize also drops the copy.
        let is_resized = self.fit_second_file(0)?;
        let lacks_first = self.files.len() > 1
            && self.checkpoint_files.lacks_first()
            && self.space.free_bytes >= self.space.size;
        if is_resized || lacks_first && self.collection.may_commit {
            self.renew_checkpoint();
        }
        Ok(is_resized || self.checkpoint.is_some())
    }

    /// Replaces the second file, from free space only, unless it suits the next checkpoint and has
    /// `bytes_min`. Returns true if it did.
    fn fit_second_file(&mut self, bytes_min: u64) -> io::Result<bool> {
        let bytes = checkpoint::estimate_bytes(&self.index, self.files.len());
        let size = (2 * bytes).max(bytes_min).next_multiple_of(PAGE);
        let fits = (bytes.max(bytes_min)..=8 * size).contains(&self.checkpoint_files.spare_bytes());
        if fits || self.space.free_bytes < size {
            return Ok(false);
        }

        let Some(spare) = self.take_free_space(size)? else {
            return Ok(false);
        };
        self.replace_second_file(spare, size)?;
        Ok(true)
    }

    fn replace_second_file(&mut self, mut spare: SpareFile, size: u64) -> io::Result<()> {
        if spare.file.size() > size {
            spare.file = self.disk.truncate(&spare.name, size)?;
        }

        self.disk.rename(&spare.name, STREAMS_NEW)?;
        self.disk.sync_names()?;
        self.checkpoint_files.spare = Some(spare.file);
        Ok(())
    }

    /// Begins a checkpoint; false if the disk has no space for it.
    pub(super) fn begin_checkpoint(&mut self) -> io::Result<bool> {
        self.checkpoint = Some(PendingCheckpoint::new(self.state.noted));
        self.continue_checkpoint()
    }

    /// Performs one step of the checkpoint in progress; false without one, or without space.
    pub(super) fn continue_checkpoint(&mut self) -> io::Result<bool> {
        let Some(mut pending) = self.checkpoint.take() else {
            return Ok(false);
        };

        if pending.from.is_some() {
            if !pending.encode_tombstones(&self.index) && !self.complete_encoding(&mut pending)? {
                return Ok(false);
            }
        } else if pending.is_copy {
            if !self.continue_copy(&mut pending)? {
                return Ok(true);
            }
        } else if let Some(file) = &self.checkpoint_files.spare
            && !pending.write(&**file)?
        {
            self.checkpoint_files.swap(&*self.disk)?;
            self.state.checkpoint += 1;
            let retired = std::mem::take(&mut self.collection.retired);
            self.collection.unlisted.extend(retired.into_keys().rev());
            pending.begin_copy();
        }
        self.checkpoint = Some(pending);
        Ok(true)
    }

    /// Writes a part of the copy, if there is space for it. Returns true if there is more.
    fn continue_copy(&mut self, pending: &mut PendingCheckpoint) -> io::Result<bool> {
        let bytes = pending.bytes.len() as u64;
        if self.fit_second_file(bytes)? {
            pending.begin_copy();
        }

        let spare = self.checkpoint_files.spare.as_ref();
        let Some(file) = spare.filter(|file| file.size() >= bytes) else {
            return Ok(false);
        };
        let has_more = pending.write(&**file)?;
        if !has_more {
            file.sync()?;
        }
        Ok(has_more)
    }

    /// Encodes the rest of a checkpoint, and provides a file for it; false if the disk is full.
    fn complete_encoding(&mut self, pending: &mut PendingCheckpoint) -> io::Result<bool> {
        let summary = CheckpointSummary {
            state: StoreState {
                noted: pending.noted,
                checkpoint: self.state.checkpoint + 1,
                ..self.state
            },
            batch: self.last,
            newest: self.newest_file(),
            files: self
                .files
                .keys()
                .filter_map(|it| self.list_entry(*it))
                .collect(),
        };

        self.index
            .tails
            .drop_oldest(self.state.trimmed, self.options.streams_kept);
        pending.encode_rest(self.owner, &summary, &self.index);

        let bytes = pending.bytes.len() as u64;
        if bytes > self.checkpoint_files.spare_bytes() {
            let Some(spare) = self.take_space(bytes)? else {
                return Ok(false);
            };
            self.replace_second_file(spare, bytes)?;
        }
        Ok(true)
    }
}
