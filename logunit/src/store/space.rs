//! Unused files: the next data file, the reserve, and recycled files.

use std::io;

use milonga_host::Disk;
use milonga_host::disk::is_full;

use super::directory::FileName;
use super::file::{DataFile, SpareFile};
use super::options::{FILE_BYTES_MIN, StoreOptions};
use super::recovery::RecoveredDirectory;

use crate::storage::FreeSpace;

/// Recycled files kept beyond the reserve.
pub(super) const POOL_FILES_MAX: usize = 4;
/// Size limit of the first files. Later ones are as large as all earlier ones together, up to the
/// configured size, so that a log takes the space it needs.
pub const FIRST_FILE_BYTES: u64 = 4 << 20;
/// A batch may not fit into less space than this.
const SMALL_BATCH_BYTES: u64 = 64 << 10;

/// Unused files, and free space of the disk.
pub(super) struct Space {
    /// Size of new files.
    pub(super) size: u64,
    /// The next data file, ready for use.
    pub(super) next: Option<DataFile>,
    /// The file that is being prepared as the next data file.
    pub(super) preparing: Option<SpareFile>,
    pub(super) spares: Vec<SpareFile>,
    /// Highest number of a data file, and of a spare file.
    pub(super) number: u64,
    pub(super) spare_number: u64,
    pub(super) free_bytes: u64,
}

impl Space {
    /// Collects the unused files of a directory at the start.
    pub(super) fn collect(
        disk: &dyn Disk,
        options: &StoreOptions,
        names: &[String],
        recovered: &mut RecoveredDirectory,
    ) -> io::Result<Self> {
        let spares = names.iter().filter_map(|name| match FileName::parse(name) {
            Some(FileName::Spare(number)) => Some(number),
            Some(FileName::Data(_)) | None => None,
        });
        let held = recovered.files.values().map(|file| file.summary.data_end);
        let mut space = Self {
            size: size_after(held.sum(), options),
            next: None,
            preparing: None,
            spares: Vec::new(),
            number: recovered.number,
            spare_number: spares.clone().max().unwrap_or(0),
            free_bytes: 0,
        };
        for number in std::mem::take(&mut recovered.unused) {
            let name = space.spare_name();
            disk.rename(&FileName::Data(number).of(), &name)?;
            space.keep(disk, options, name)?;
        }
        for number in spares {
            space.keep(disk, options, FileName::Spare(number).of())?;
        }
        // Renamed files must not reappear under their old names (FILE-2).
        disk.sync_names()?;
        while space.spares.len() < options.reserve_files && space.create(disk, space.size)? {}
        disk.sync_names()?;
        space.free_bytes = disk.free_bytes()?;
        Ok(space)
    }

    /// Keeps an unused file if it has the current size and is needed; else removes it.
    fn keep(&mut self, disk: &dyn Disk, options: &StoreOptions, name: String) -> io::Result<()> {
        let file = disk.open(&name)?;
        let wanted = self.spares.len() < options.reserve_files + POOL_FILES_MAX;
        if wanted && file.size() == self.size {
            let filled = file.size();
            self.spares.push(SpareFile { name, file, filled });
            return Ok(());
        }
        drop(file);
        disk.remove(&name)
    }

    pub(super) fn spare_name(&mut self) -> String {
        self.spare_number += 1;
        FileName::Spare(self.spare_number).of()
    }

    /// Creates a spare file; false if the disk is full.
    pub(super) fn create(&mut self, disk: &dyn Disk, size: u64) -> io::Result<bool> {
        let name = self.spare_name();
        match disk.create(&name, size) {
            Ok(file) => {
                self.free_bytes = self.free_bytes.saturating_sub(size);
                let filled = 0;
                self.spares.push(SpareFile { name, file, filled });
                Ok(true)
            }
            Err(error) if is_full(&error) => {
                // The disk may report free space that a quota or another limit withholds.
                self.free_bytes = self.free_bytes.min(size - 1);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn take_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// Unused files, including the reserve, and those for which the disk has space.
    pub(super) fn files_left(&self) -> u64 {
        let ready = usize::from(self.next.is_some()) + usize::from(self.preparing.is_some());
        (ready + self.spares.len()) as u64 + self.free_bytes / self.size
    }

    /// Space left, with `remaining` bytes in the current file (FILE-4).
    pub(super) fn room(&self, options: &StoreOptions, remaining: u64) -> FreeSpace {
        let possible = self.files_left();
        let reserve = options.reserve_files as u64;
        let ample = remaining >= self.size / 4;
        if possible > reserve || (possible == reserve && ample) {
            FreeSpace::Plenty
        } else if possible > 0 || remaining >= self.size / 2 {
            FreeSpace::Reserve
        } else if remaining >= SMALL_BATCH_BYTES.min(self.size / 8) {
            FreeSpace::Little
        } else {
            FreeSpace::None
        }
    }
}

/// Size of the next file of a log with `held` bytes.
pub(super) fn size_after(held: u64, options: &StoreOptions) -> u64 {
    let first = (options.file_bytes / 8).clamp(2 * FILE_BYTES_MIN, FIRST_FILE_BYTES);
    let grown = held.max(first).next_power_of_two();
    grown.min(options.file_bytes)
}
