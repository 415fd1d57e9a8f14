//! The file below a database: it checks each block that is read, and is never synced.
//!
//! ```text
//! | header | sums | 1,024 blocks | sums | 1,024 blocks | …
//! ```
//! The database checks its pages only when it verifies the whole file. That takes long, and is
//! needed only if the host has restarted, since unsynced writes survive the end of a process.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, IoSlice};
use std::ops::Range;
use std::sync::{Arc, LazyLock};

use milonga_host::File;
use milonga_host::sync::Mutex;
use milonga_wire::Boot;
use redb::{BackendError, StorageBackend};

const BLOCK_BYTES: usize = 4_096;
const BLOCK: u64 = BLOCK_BYTES as u64;
const GROUP_BLOCKS: usize = BLOCK_BYTES / size_of::<BlockSum>();
const GROUP: u64 = GROUP_BLOCKS as u64 * BLOCK;
/// The start of the header. Another release builds its own file, so no format needs a migration.
const FORMAT: &str = concat!("milonga cache 1 of ", env!("CARGO_PKG_VERSION"), "\n");

type BlockSum = [u8; 4];

pub(super) struct PageFile {
    file: Arc<dyn File>,
    sums: Mutex<BlockSums>,
}

#[derive(Default)]
struct BlockSums {
    /// The size for the database.
    bytes: u64,
    /// The sums of whole groups.
    all: Vec<BlockSum>,
    /// The groups whose sums the file lacks.
    unsaved: BTreeSet<usize>,
}

impl PageFile {
    /// Takes a new file.
    pub(super) fn create(file: Arc<dyn File>, boot: Option<Boot>) -> io::Result<Self> {
        file.resize(BLOCK)?;
        Self::mark(&*file, boot)?;
        let sums = Mutex::default();
        Ok(Self { file, sums })
    }

    /// Takes an existing file. Also returns true if it was last marked in this `boot`.
    pub(super) fn open(file: Arc<dyn File>, boot: Option<Boot>) -> io::Result<(Self, bool)> {
        let header = file.read_new(0, BLOCK_BYTES)?;
        if !header.starts_with(FORMAT.as_bytes()) {
            return Err(io::Error::other("it is damaged, or of another release"));
        }

        let stored = file.size() - BLOCK;
        let groups = stored.div_ceil(BLOCK + GROUP);
        let mut sums = BlockSums {
            bytes: stored.saturating_sub(groups * BLOCK),
            ..BlockSums::default()
        };
        for group in 0..groups {
            let block = file.read_new(sums_offset(group), BLOCK_BYTES)?;
            sums.all.extend(block.as_chunks().0);
        }

        let is_same_boot = boot.is_some() && header.starts_with(header_of(boot).as_bytes());
        let sums = Mutex::new(sums);
        Ok((Self { file, sums }, is_same_boot))
    }

    /// Notes that the file is whole in this `boot`.
    pub(super) fn mark(file: &dyn File, boot: Option<Boot>) -> io::Result<()> {
        file.write_at(0, &[IoSlice::new(header_of(boot).as_bytes())])
    }

    /// Makes [`Self::open`] refuse the file. If even this write fails, the damage is met again.
    pub(super) fn invalidate(file: &dyn File) {
        let _ = file.write_at(0, &[IoSlice::new(&[0; FORMAT.len()])]);
    }
}

impl StorageBackend for PageFile {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.sums.lock().bytes)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        for (at, part) in slices(offset, out.len()) {
            self.file.read_at(at, &mut out[part])?;
        }

        for (block, sum) in sums_of(offset, out) {
            if self.sums.lock().all.get(block) != Some(&sum) {
                let why = format!("block {block} has a wrong checksum");
                return Err(io::Error::new(io::ErrorKind::InvalidData, why).into());
            }
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        for (at, part) in slices(offset, data.len()) {
            self.file.write_at(at, &[IoSlice::new(&data[part])])?;
        }

        for (block, sum) in sums_of(offset, data) {
            let mut sums = self.sums.lock();
            sums.all[block] = sum;
            sums.unsaved.insert(block / GROUP_BLOCKS);
        }
        Ok(())
    }

    fn set_len(&self, bytes: u64) -> Result<(), BackendError> {
        let groups = bytes.div_ceil(GROUP);
        self.file.resize(BLOCK + groups * BLOCK + bytes)?;

        let mut sums = self.sums.lock();
        sums.bytes = bytes;
        sums.all.truncate(bytes.div_ceil(BLOCK) as usize);
        sums.all.resize(groups as usize * GROUP_BLOCKS, [0; _]);
        sums.unsaved.split_off(&(groups as usize));
        Ok(())
    }

    /// The database calls this before it refers to new pages, so their sums precede that.
    fn sync_data(&self) -> Result<(), BackendError> {
        let unsaved = std::mem::take(&mut self.sums.lock().unsaved);
        for group in unsaved {
            let block = self.sums.lock().all[group * GROUP_BLOCKS..][..GROUP_BLOCKS].concat();
            let offset = sums_offset(group as u64);
            self.file.write_at(offset, &[IoSlice::new(&block)])?;
        }
        Ok(())
    }
}

impl fmt::Debug for PageFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PageFile").finish_non_exhaustive()
    }
}

fn header_of(boot: Option<Boot>) -> String {
    format!("{FORMAT}{:?}\n", boot.map(|boot| boot.0))
}

fn sums_offset(group: u64) -> u64 {
    BLOCK + group * (BLOCK + GROUP)
}

/// Cuts an access at the ends of groups. Yields the offset in the file, and the part of the buffer.
fn slices(offset: u64, len: usize) -> impl Iterator<Item = (u64, Range<usize>)> {
    let end = offset + len as u64;
    (offset / GROUP..end.div_ceil(GROUP)).map(move |group| {
        let (from, to) = (offset.max(group * GROUP), end.min((group + 1) * GROUP));
        let part = (from - offset) as usize..(to - offset) as usize;
        (sums_offset(group) + BLOCK + from % GROUP, part)
    })
}

/// The number and the sum of each block of an access. The database reads and writes whole blocks,
/// except for the first, which it changes in place, and checks itself.
fn sums_of(offset: u64, bytes: &[u8]) -> impl Iterator<Item = (usize, BlockSum)> {
    /// Makes 0 the sum of a block that was never written.
    static OF_ZEROS: LazyLock<u32> = LazyLock::new(|| crc32fast::hash(&[0; BLOCK_BYTES]));

    let blocks = ((offset / BLOCK) as usize..).zip(bytes.chunks(BLOCK_BYTES));
    let checked = blocks.filter(|(number, _)| *number > 0);
    checked.map(|(number, block)| (number, (crc32fast::hash(block) ^ *OF_ZEROS).to_le_bytes()))
}

#[cfg(test)]
mod tests {
    use milonga_host::MemoryDisk;

    use super::*;

    const BOOT: Option<Boot> = Some(Boot(7));

    /// CACHE-1. The write lies across the end of a group.
    #[test]
    fn the_next_process_reads_what_was_written_unless_a_bit_has_changed() {
        let disk = MemoryDisk::new(3 * GROUP).attach();
        let pages = PageFile::create(disk.create("a", 1).unwrap(), BOOT).unwrap();
        let written: Vec<u8> = (0..=250).cycle().take(2 * BLOCK_BYTES).collect();
        pages.set_len(GROUP + 2 * BLOCK).unwrap();
        pages.write(GROUP - BLOCK, &written).unwrap();
        pages.sync_data().unwrap();
        let open = |boot| PageFile::open(disk.open("a").unwrap(), boot).unwrap();
        let mut read = vec![0; written.len()];

        let (pages, is_same_boot) = open(BOOT);
        pages.read(GROUP - BLOCK, &mut read).unwrap();
        assert!(read == written && is_same_boot && !open(Some(Boot(8))).1);
        assert_eq!(pages.len().unwrap(), GROUP + 2 * BLOCK);

        let offset = sums_offset(1) + BLOCK + 9;
        pages
            .file
            .write_at(offset, &[IoSlice::new(&[255])])
            .unwrap();
        assert!(pages.read(GROUP - BLOCK, &mut read).is_err());
    }
}
