//! The directory and the memory for data that the log can restore at any time.
//!
//! All copies of objects in a process share one, so that together they keep to its memory.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use crate::encrypted_file::EncryptedFile;
use crate::sync::Mutex;
use crate::{Disk, File, FsDisk, Random};

/// The share of a process's memory for its caches, and the most that they use.
const CACHE_DIVISOR: u64 = 8;
const CACHE_BYTES_MAX: u64 = 256 << 20;
/// The share for large reads, and again for changes that a full disk cannot take.
const READ_DIVISOR: u64 = 4;
/// Bytes of a new file. No file system allocates an empty one.
const NEW_FILE_BYTES: u64 = 1;

/// A directory for caches, with the memory that their users share. Clones share both.
#[derive(Clone)]
pub struct CacheDisk {
    shared: Arc<SharedCache>,
    /// The prefix of the files that outlast this process. `None` if none do.
    owner: Option<&'static str>,
    /// True outside the data directories, where an admin does not expect data to protect.
    is_encrypted: bool,
}

struct SharedCache {
    disk: Arc<dyn Disk>,
    random: Random,
    changes: MemoryPool,
    pages: MemoryPool,
    reads: MemoryPool,
    /// The files with names that are open here.
    claims: Mutex<BTreeMap<String, Weak<dyn File>>>,
}

impl CacheDisk {
    /// A cache on `disk`, for a process that may use `memory_bytes`.
    pub fn new(disk: Arc<dyn Disk>, memory_bytes: u64, random: Random) -> Self {
        let cache_bytes = (memory_bytes / CACHE_DIVISOR).min(CACHE_BYTES_MAX);
        let shared = SharedCache {
            disk,
            random,
            changes: MemoryPool::new(cache_bytes / 2),
            pages: MemoryPool::new(cache_bytes / 2),
            reads: MemoryPool::new(memory_bytes / READ_DIVISOR),
            claims: Mutex::default(),
        };
        Self {
            shared: Arc::new(shared),
            owner: None,
            is_encrypted: false,
        }
    }

    /// A cache in `$TMPDIR`, or else in `/var/tmp`, since `/tmp` is often in memory. Its files are
    /// encrypted. `None` if there is no such directory.
    pub fn temporary(memory_bytes: u64) -> Option<Self> {
        let path = std::env::var_os("TMPDIR").map_or_else(|| "/var/tmp".into(), PathBuf::from);
        Self::temporary_in(&path, memory_bytes)
    }

    fn temporary_in(path: &Path, memory_bytes: u64) -> Option<Self> {
        let disk = Arc::new(FsDisk::existing(path).ok()?);
        Some(Self {
            is_encrypted: true,
            ..Self::new(disk, memory_bytes, Random::real())
        })
    }

    /// The same cache for a user that finds its files again after a restart. No other process may
    /// use the directory. A temporary cache stays one.
    pub fn kept_for(&self, owner: &'static str) -> Self {
        Self {
            owner: (!self.is_encrypted).then_some(owner),
            ..self.clone()
        }
    }

    /// True if files can have names, and so outlast this process.
    pub fn keeps_files(&self) -> bool {
        self.owner.is_some()
    }

    /// The directory.
    pub fn disk(&self) -> &dyn Disk {
        &*self.shared.disk
    }

    /// The memory for changes that are not on the disk yet, or that were written last.
    pub fn changes(&self) -> &MemoryPool {
        &self.shared.changes
    }

    /// The memory for pages of files.
    pub fn pages(&self) -> &MemoryPool {
        &self.shared.pages
    }

    /// The memory for large reads from the disk, until their readers have them.
    pub fn reads(&self) -> &MemoryPool {
        &self.shared.reads
    }

    /// Creates a file. Without a `name`, it ends with its last handle. Otherwise it takes that name
    /// from any other file, whose handles still work.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn create(&self, name: Option<&str>) -> io::Result<Arc<dyn File>> {
        let disk = self.disk();
        let Some(name) = name.and_then(|name| self.full_name(name)) else {
            let name = format!("milonga-{:016x}", self.shared.random.next());
            let mut file = disk.create(&name, NEW_FILE_BYTES)?;
            if self.is_encrypted {
                file = Arc::new(EncryptedFile::new(file, &self.shared.random));
            }
            return disk.remove(&name).map(|()| file);
        };

        let mut claims = self.shared.claims.lock();
        // Usually there is none, and the next call reports any other error.
        let _ = disk.remove(&name);
        let file = disk.create(&name, NEW_FILE_BYTES)?;
        claims.insert(name, Arc::downgrade(&file));
        Ok(file)
    }

    /// Opens the file `name`; `None` if there is none, or if it is open already.
    pub fn open(&self, name: &str) -> Option<Arc<dyn File>> {
        let name = self.full_name(name)?;
        let mut claims = self.shared.claims.lock();
        claims.retain(|_, file| file.strong_count() > 0);
        if claims.contains_key(&name) {
            return None;
        }
        let file = self.disk().open(&name).ok()?;
        claims.insert(name, Arc::downgrade(&file));
        Some(file)
    }

    /// Removes this owner's files whose names are chosen.
    pub fn remove_where(&self, is_chosen: impl Fn(&str) -> bool) {
        let Some(prefix) = self.full_name("") else {
            return;
        };
        for name in self.disk().list().unwrap_or_default() {
            if name.strip_prefix(&prefix).is_some_and(&is_chosen)
                && let Err(error) = self.disk().remove(&name)
            {
                tracing::warn!(%error, name, "a file of the cache could not be removed");
            }
        }
    }

    fn full_name(&self, name: &str) -> Option<String> {
        Some(format!("{}-{name}", self.owner?))
    }
}

/// A count of bytes in use, and its limit. Its users decide what happens above that.
#[derive(Debug)]
pub struct MemoryPool {
    used: Arc<AtomicU64>,
    bytes_max: u64,
}

/// Bytes that count in a [`MemoryPool`] until this is dropped.
#[derive(Debug)]
pub struct PoolShare {
    used: Arc<AtomicU64>,
    bytes: u64,
}

impl MemoryPool {
    /// An unused pool.
    pub fn new(bytes_max: u64) -> Self {
        let used = Arc::default();
        Self { used, bytes_max }
    }

    /// Its limit.
    pub fn bytes_max(&self) -> u64 {
        self.bytes_max
    }

    /// The bytes of all its shares.
    pub fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// The bytes that are left below its limit.
    pub fn free(&self) -> u64 {
        self.bytes_max.saturating_sub(self.used())
    }

    /// Counts `bytes`, whatever the limit is.
    pub fn take(&self, bytes: u64) -> PoolShare {
        let mut share = PoolShare {
            used: Arc::clone(&self.used),
            bytes: 0,
        };
        share.resize(bytes);
        share
    }
}

impl PoolShare {
    /// Its size.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Changes its size, whatever the limit is.
    pub fn resize(&mut self, bytes: u64) {
        let growth = bytes.wrapping_sub(std::mem::replace(&mut self.bytes, bytes));
        self.used.fetch_add(growth, Ordering::Relaxed);
    }
}

impl Drop for PoolShare {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::MemoryDisk;

    fn cache_on(disk: &MemoryDisk) -> CacheDisk {
        CacheDisk::new(disk.attach(), 1 << 30, Random::seeded(1))
    }

    /// Two databases would overwrite each other's pages.
    #[test]
    fn a_file_is_opened_once_at_a_time_and_only_by_its_owner() {
        let cache = cache_on(&MemoryDisk::new(1 << 20));
        let (own, other) = (cache.kept_for("own"), cache.kept_for("other"));
        let file = own.create(Some("a")).unwrap();

        assert!(own.open("a").is_none());
        drop(file);
        other.remove_where(|_| true);

        assert!(other.open("a").is_none());
        assert!(own.open("a").is_some());
    }

    /// A process that is killed must leave nothing in a temporary directory.
    #[test]
    fn files_have_no_names_without_an_owner() {
        let disk = MemoryDisk::new(1 << 20);

        let _file = cache_on(&disk).create(Some("a")).unwrap();

        assert!(disk.names().is_empty());
    }

    /// Its blocks outlast it, on a disk that may have no encryption of its own.
    #[test]
    fn a_temporary_file_holds_no_plain_text() {
        let directory = tempfile::tempdir().unwrap();
        let cache = CacheDisk::temporary_in(directory.path(), 1 << 30).unwrap();
        let file = cache.kept_for("own").create(Some("a")).unwrap();
        file.resize(6).unwrap();

        file.write_at(0, &[io::IoSlice::new(b"secret")]).unwrap();

        let is_ours = |link: &PathBuf| {
            let target = link.read_link().unwrap_or_default();
            target.parent() == Some(directory.path())
        };
        let handles = Path::new("/proc/self/fd").read_dir().unwrap();
        let mut links = handles.flatten().map(|entry| entry.path());
        let stored = std::fs::read(links.find(is_ours).unwrap()).unwrap();
        assert!(!stored.windows(6).any(|bytes| bytes == b"secret"));
        assert_eq!(file.read_new(0, 6).unwrap(), b"secret");
    }
}
