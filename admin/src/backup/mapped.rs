//! The store of a finished backup, read through memory maps.
//!
//! A restore reads all records twice: to check them, and to copy them. Maps need no system call for
//! a read, and no open file for each 16 MiB of the backup. The directory's lock keeps the next
//! backup from writing the files meanwhile.

use std::io::{self, IoSlice};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use milonga_host::fs::{FsDisk, map_closed_file};
use milonga_host::{Disk, File};

/// A read-only directory whose files are mapped. It must be locked before a file is opened.
pub(super) struct MappedDisk {
    disk: FsDisk,
    path: PathBuf,
}

impl MappedDisk {
    pub(super) fn at(path: &Path) -> io::Result<Self> {
        Ok(Self {
            disk: FsDisk::read_only(path)?,
            path: path.to_owned(),
        })
    }
}

impl Disk for MappedDisk {
    fn lock(&self) -> io::Result<()> {
        self.disk.lock()
    }

    fn list(&self) -> io::Result<Vec<String>> {
        self.disk.list()
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let file = self.disk.open(name)?;
        match map_closed_file(&self.path.join(name)) {
            Ok(bytes) => Ok(Arc::new(MappedFile(bytes))),
            // The file system has no maps, or the file has a bad sector that the store may not
            // need.
            Err(_) => Ok(file),
        }
    }

    fn create(&self, _: &str, _: u64) -> io::Result<Arc<dyn File>> {
        refuse_change()
    }

    fn rename(&self, _: &str, _: &str) -> io::Result<()> {
        refuse_change()
    }

    fn remove(&self, _: &str) -> io::Result<()> {
        refuse_change()
    }

    fn sync_names(&self) -> io::Result<()> {
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.disk.free_bytes()
    }
}

struct MappedFile(Bytes);

impl File for MappedFile {
    fn size(&self) -> u64 {
        self.0.len() as u64
    }

    fn write_at(&self, _: u64, _: &[IoSlice<'_>]) -> io::Result<()> {
        refuse_change()
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let start = offset.min(self.size()) as usize;
        io::Read::read_exact(&mut &self.0[start..], out)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}

fn refuse_change<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A copy of a backup may be cut short anywhere, and its indexes then point beyond its files.
    #[test]
    fn a_mapped_file_reads_like_any_other_up_to_its_end_and_beyond() {
        let dir = tempfile::tempdir().unwrap();
        for content in ["", "abcdef"] {
            std::fs::write(dir.path().join("file"), content).unwrap();
            let mapped = MappedDisk::at(dir.path()).unwrap().open("file").unwrap();
            let plain = FsDisk::read_only(dir.path()).unwrap().open("file").unwrap();

            for (offset, len) in [(0, 6), (2, 3), (2, 5), (6, 1), (9, 0), (1 << 40, 1)] {
                let read = |file: &dyn File| {
                    let mut out = vec![0; len];
                    file.read_at(offset, &mut out)
                        .map(|()| out)
                        .map_err(|why| why.kind())
                };
                assert_eq!(read(&*mapped), read(&*plain), "{len} bytes at {offset}");
            }
            let refused = mapped.write_at(0, &[]).unwrap_err();
            assert_eq!(refused.kind(), io::ErrorKind::ReadOnlyFilesystem);
        }
    }
}
