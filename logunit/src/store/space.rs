//! Unused files: the next data file, the reserve, and recycled files; and the classes of space.
//!
//! ```text
//! │ used │ bulk …                │ essential: 1/10 │ reserve: 1/5 to 1/16 │ collection: 1.5 files │
//! ```
//! The shares are of the disk as far as this unit can have it: its own files and the free space.

use std::collections::BTreeMap;
use std::io;

use milonga_host::Disk;
use milonga_host::disk::is_full;
use milonga_wire::space::{essential_bytes, reserve_bytes};

use super::directory::FileName;
use super::file::{DataFile, SpareFile};
use super::options::{FILE_BYTES_MIN, StoreOptions};
use super::recovery::RecoveredDirectory;
use super::selection::SpacePressure;
use crate::storage::FreeSpace;

/// Recycled files kept beyond the reserve.
pub(super) const POOL_FILES_MAX: usize = 4;
/// Size limit of the first files. Later ones take up to an eighth of the log and a 32nd of the
/// disk, within the configured size, so that space is taken and returned in small parts.
pub const FIRST_FILE_BYTES: u64 = 4 << 20;
/// A batch may not fit into less space than this.
const SMALL_BATCH_BYTES: u64 = 64 << 10;
/// A sync of a batch of this size waits for its bytes rather than for the allocation of blocks.
const LARGE_BATCH_BYTES: u64 = 16 << 10;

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
    /// Free space and the unit's files.
    capacity: u64,
    /// Space that collection has taken and is about to return.
    pub(super) lent: u64,
    /// True while removing a file is known to free nothing, as above a quota.
    pub(super) is_overdrawn: bool,
    /// Recent bytes in large batches, less those in small ones.
    large_lead: i64,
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
        let mut space = Self {
            size: 0,
            next: None,
            preparing: None,
            spares: Vec::new(),
            number: recovered.number,
            spare_number: spares.clone().max().unwrap_or(0),
            free_bytes: 0,
            capacity: 0,
            lent: 0,
            is_overdrawn: false,
            large_lead: 0,
        };
        space.measure(disk.free_bytes()?, options, &recovered.files);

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
        space.measure(disk.free_bytes()?, options, &recovered.files);
        Ok(space)
    }

    /// Notes the free space of the disk, and lets the size of new files follow the log.
    pub(super) fn measure(
        &mut self,
        free_bytes: u64,
        options: &StoreOptions,
        files: &BTreeMap<u64, DataFile>,
    ) {
        self.free_bytes = free_bytes;
        self.is_overdrawn &= self.free_bytes == 0;
        let used: u64 = files.values().map(|file| file.file.size()).sum();
        self.capacity = self.free_bytes.saturating_add(used + self.unused_bytes());

        let held: u64 = files.values().map(|file| file.summary.data_end).sum();
        let first = (options.file_bytes / 8).clamp(2 * FILE_BYTES_MIN, FIRST_FILE_BYTES);
        let wanted = (held / 8).min(self.capacity / 32).max(first);
        let wanted = options.file_bytes.min(1 << wanted.ilog2());
        if wanted > self.size || held < 4 * self.size {
            self.size = wanted;
        }
    }

    /// Counts a batch for [`Space::wants_zeros`].
    pub(super) fn count_batch(&mut self, bytes: u64) {
        let sign = if bytes < LARGE_BATCH_BYTES { -1 } else { 1 };
        let most = FIRST_FILE_BYTES.cast_signed();
        self.large_lead = (self.large_lead + sign * bytes.cast_signed()).clamp(-most, most);
    }

    /// True if new files should be filled with zeros. That makes small syncs faster, but writes
    /// every block twice.
    pub(super) fn wants_zeros(&self) -> bool {
        self.large_lead <= 0
    }

    /// Keeps an unused file if it has a usual size and is needed; else removes it.
    fn keep(&mut self, disk: &dyn Disk, options: &StoreOptions, name: String) -> io::Result<()> {
        let file = disk.open(&name)?;
        let wanted = self.spares.len() < options.reserve_files + POOL_FILES_MAX;
        let is_usual = file.size().is_power_of_two() && file.size() >= FILE_BYTES_MIN;
        if wanted && (is_usual || file.size() == self.size) {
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
                let withheld = self.free_bytes.saturating_sub(size - 1);
                self.free_bytes -= withheld;
                self.capacity = self.capacity.saturating_sub(withheld);
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    pub(super) fn take_number(&mut self) -> u64 {
        self.number += 1;
        self.number
    }

    /// Sizes of the unused files, in the order of their use.
    pub(super) fn unused(&self) -> impl Iterator<Item = u64> {
        let spares = self
            .preparing
            .iter()
            .chain(&self.spares)
            .map(|spare| spare.file.size());
        self.next.iter().map(|next| next.file.size()).chain(spares)
    }

    pub(super) fn unused_bytes(&self) -> u64 {
        self.unused().sum()
    }

    /// Bytes that batches can still take, with `remaining` in the current file.
    fn available(&self, remaining: u64) -> u64 {
        let free = self.free_bytes.saturating_add(self.lent);
        (free - free % self.size).saturating_add(self.unused_bytes() + remaining)
    }

    /// The available bytes below which the reserve, essential records and bulk are refused.
    fn floors(&self, options: &StoreOptions) -> [u64; 3] {
        let reserve = options.reserve_files as u64 * self.size - self.size / 2;
        let essential = reserve + reserve_bytes(self.capacity).max(self.size / 2);
        [
            reserve,
            essential,
            essential + essential_bytes(self.capacity).max(self.size / 4),
        ]
    }

    pub(super) fn writable_bytes(&self, options: &StoreOptions, remaining: u64) -> u64 {
        self.available(remaining)
            .saturating_sub(self.floors(options)[0])
    }

    /// Space left after a batch of `bytes`, with `remaining` in the current file (FILE-4).
    pub(super) fn room(&self, options: &StoreOptions, remaining: u64, bytes: u64) -> FreeSpace {
        let usable = if bytes <= remaining { remaining } else { 0 };
        let left = self.available(usable).saturating_sub(bytes);
        let [reserve, essential, bulk] = self.floors(options);
        if left >= bulk {
            FreeSpace::Plenty
        } else if left >= essential {
            FreeSpace::Essential
        } else if left >= reserve {
            FreeSpace::Reserve
        } else if left >= SMALL_BATCH_BYTES.min(self.size / 8) {
            FreeSpace::Little
        } else {
            FreeSpace::None
        }
    }

    pub(super) fn pressure(&self, options: &StoreOptions, remaining: u64) -> SpacePressure {
        let [.., bulk] = self.floors(options);
        match self.available(remaining).checked_sub(bulk) {
            None => SpacePressure::Full,
            Some(left) if left < self.capacity / 6 => SpacePressure::High,
            Some(_) => SpacePressure::Low,
        }
    }
}
