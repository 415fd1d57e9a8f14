//! Interface of a server's directory: all that log units and layout servers may assume about a
//! disk.
//!
//! - D1 Synced writes survive a crash. Others may survive in part, or not at all.
//! - D2 A new, renamed or removed name is durable only after [`Disk::sync_names`].
//! - D3 After a failed sync, all writes since the last good one are in doubt; never sync again and
//!   continue.
//!
//! Calls block, so callers choose the thread. A simulated disk answers at once.

use std::io::{self, IoSlice};
use std::sync::Arc;

use milonga_wire::Boot;

/// Directory owned by one process.
pub trait Disk: Send + Sync + 'static {
    /// Locks the directory for this process, until the disk is dropped.
    ///
    /// # Errors
    /// [`io::ErrorKind::ResourceBusy`] if another process has locked it.
    fn lock(&self) -> io::Result<()>;

    /// Names in it, sorted.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if there is none.
    fn open(&self, name: &str) -> io::Result<Arc<dyn File>>;

    /// Creates a file of `size` zero bytes with allocated space, so that later writes cannot run
    /// out of it. The zeros need not be durable before the first sync of the file.
    ///
    /// # Errors
    /// [`io::ErrorKind::StorageFull`], leaving no file behind; [`io::ErrorKind::AlreadyExists`].
    fn create(&self, name: &str, size: u64) -> io::Result<Arc<dyn File>>;

    /// Cuts a file down to `size` bytes, and opens it. The new size is durable after its next sync.
    /// Earlier handles of the file must not be used any more.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn truncate(&self, name: &str, size: u64) -> io::Result<Arc<dyn File>>;

    /// Renames a file, replacing any file of the new name.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a name.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Makes all changes of names durable.
    ///
    /// # Errors
    /// Errors of the operating system; D3 applies.
    fn sync_names(&self) -> io::Result<()>;

    /// Space for new files in bytes: none if the file system has no inode left.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn free_bytes(&self) -> io::Result<u64>;

    /// The boot of its host, if that is known. A sync that was a lie costs data only in a reboot,
    /// unless the disk can lose its power alone.
    fn boot(&self) -> Option<Boot>;
}

/// Error of a change that was not made durable.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum CommitError {
    /// No space left. Nothing was written; later changes may succeed.
    #[error("no space left")]
    Full,
    /// The disk failed, now or earlier. The state of the change is unknown, and it is never retried
    /// (D3).
    #[error("the disk failed: {0}")]
    Failed(String),
}

/// True if the disk has no space.
pub fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded)
}

/// Writes a file with the name `new`, then renames it to `name`, durably. An earlier file of that
/// name stays until the new one is complete.
///
/// # Errors
/// Errors of the operating system.
pub fn replace_file(disk: &dyn Disk, (new, name): (&str, &str), bytes: &[u8]) -> io::Result<()> {
    // A crash may have left an incomplete file.
    match disk.remove(new) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        Ok(()) | Err(_) => {}
    }
    let file = disk.create(new, bytes.len() as u64)?;
    file.write_at(0, &[IoSlice::new(bytes)])?;
    file.sync()?;
    disk.rename(new, name)?;
    disk.sync_names()
}

/// Open file of fixed size, unless it is a cache.
pub trait File: Send + Sync + 'static {
    /// Its size in bytes when it was opened.
    fn size(&self) -> u64;

    /// Cuts it, or adds zeros without allocating their space. Only for caches: later writes may
    /// find the disk full.
    ///
    /// # Errors
    /// Errors of the operating system.
    fn resize(&self, _size: u64) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Writes all of `parts` in order, from `offset`.
    ///
    /// # Errors
    /// Errors of the operating system; some bytes may have been written.
    fn write_at(&self, offset: u64, parts: &[IoSlice<'_>]) -> io::Result<()>;

    /// Fills `out` from `offset`.
    ///
    /// # Errors
    /// [`io::ErrorKind::UnexpectedEof`] if the file ends first.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;

    /// Like [`File::read_at`], into a new buffer of `len` bytes.
    ///
    /// # Errors
    /// As [`File::read_at`].
    fn read_new(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let mut out = vec![0; len];
        self.read_at(offset, &mut out)?;
        Ok(out)
    }

    /// Like [`File::read_at`], without waiting for the disk.
    ///
    /// # Errors
    /// [`io::ErrorKind::WouldBlock`] if some of the bytes are not in the page cache, or the file
    /// system cannot tell.
    fn read_cached(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.read_at(offset, out)
    }

    /// Starts reading these bytes into the page cache, and guarantees nothing.
    fn prefetch(&self, _offset: u64, _len: u64) {}

    /// Starts writing these bytes to the disk, to shorten a later sync. Returns at once, and
    /// guarantees nothing.
    fn write_back(&self, _offset: u64, _len: u64) {}

    /// Drops these bytes from the page cache, so that the next read comes from the disk. Bytes that
    /// are not written yet stay, and so do cached blocks that reach beyond the range.
    fn evict(&self, _offset: u64, _len: u64) {}

    /// Makes all writes durable.
    ///
    /// # Errors
    /// Errors of the operating system; D3 applies.
    fn sync(&self) -> io::Result<()>;
}
