//! The local file of one copy of an object, for types whose state may exceed the memory.
//!
//! The log stays the truth. The file is a database of [`redb`] that is never synced, and that can
//! be deleted at any time. A type keeps its own tables there, and the runtime a checkpoint, from
//! which the next process goes on.
//!
//! - CACHE-1 No result rests on a page that is damaged or unreadable. The code that wanted it
//!   unwinds, the copy stops, and it is loaded again without that file.

mod checkpoint;
mod page_file;
mod saving;
mod spool;

use std::fmt::{self, Display};
use std::panic::resume_unwind;
use std::sync::mpsc::{self, TryRecvError};
use std::sync::{Arc, OnceLock};

use milonga_client::Log;
use milonga_host::sync::Mutex;
use milonga_host::{CacheDisk, Clock, File, PoolShare, start_blocking};
use milonga_wire::{Span, StreamId};
use redb::{Builder, Database, ReadTransaction, ReadableDatabase, WriteTransaction};

pub(crate) use self::checkpoint::resume;
use self::page_file::PageFile;
pub(crate) use self::spool::ImageSpool;

/// The memory for the pages of a file, however many others are open.
const PAGE_BYTES_MIN: u64 = 256 << 10;
/// Free space from which on a cache of any size may grow: the largest reserve of a log unit.
const SPARED_BYTES_MAX: u64 = 2 << 30;

/// Keeps the rows that a checkpoint refers to in their tables, until it is dropped.
pub type CheckpointHold = Arc<dyn Send + Sync>;

/// The place on the local disk of one copy of an object. Its file is created by the first write.
/// Clones share it.
#[derive(Clone)]
pub struct ObjectCache(Arc<CacheState>);

struct CacheState {
    disk: CacheDisk,
    clock: Clock,
    /// `None` if the file ends with the copy.
    origin: Option<CopyOrigin>,
    opened: OnceLock<OpenFile>,
    damage: OnceLock<String>,
    /// Disconnected once the last background work has ended.
    running: Mutex<Option<mpsc::Receiver<()>>>,
    checkpoint: Mutex<Option<CheckpointHold>>,
}

/// The object of a copy that gets checkpoints, and the declared losses when it was loaded (O12).
#[derive(Clone)]
struct CopyOrigin {
    stream: StreamId,
    lost: Vec<Span>,
}

struct OpenFile {
    database: Database,
    file: Arc<dyn File>,
    _pages: PoolShare,
}

impl ObjectCache {
    /// A cache on `disk` that ends with its copy.
    pub fn new(disk: &CacheDisk, clock: &Clock) -> Self {
        Self::with_origin(disk, clock, None)
    }

    /// Like [`Self::new`], if the host of `log` has a disk for it.
    pub(crate) fn of(log: &Log) -> Option<Self> {
        let host = log.host();
        Some(Self::new(host.cache.as_ref()?, &host.clock))
    }

    /// A cache that outlasts the copy of the object in `stream`, if the host keeps files.
    pub(crate) fn kept(log: &Log, stream: StreamId, lost: &[Span]) -> Option<Self> {
        let host = log.host();
        let disk = host.cache.as_ref()?;
        let origin = disk.keeps_files().then(|| CopyOrigin {
            stream,
            lost: lost.to_vec(),
        });
        Some(Self::with_origin(disk, &host.clock, origin))
    }

    fn with_origin(disk: &CacheDisk, clock: &Clock, origin: Option<CopyOrigin>) -> Self {
        Self(Arc::new(CacheState {
            disk: disk.clone(),
            clock: clock.clone(),
            origin,
            opened: OnceLock::new(),
            damage: OnceLock::new(),
            running: Mutex::default(),
            checkpoint: Mutex::default(),
        }))
    }

    /// An empty cache that takes the place of this one, for a copy that starts over.
    pub fn renewed(&self) -> Self {
        Self::with_origin(&self.0.disk, &self.0.clock, self.0.origin.clone())
    }

    /// The directory, and the memory that all copies share.
    pub fn disk(&self) -> &CacheDisk {
        &self.0.disk
    }

    /// Makes sure that there is a file, and room for `bytes` more. As much space as the object
    /// has, `object_bytes`, is left to the log, up to its largest reserve.
    ///
    /// # Errors
    /// The reason, as a sentence. Keep the changes in memory.
    pub fn prepare_write(&self, bytes: u64, object_bytes: u64) -> Result<(), String> {
        let free = self.free_bytes();
        if free < bytes + object_bytes.min(SPARED_BYTES_MAX) {
            return Err(format!("the disk has only {free} bytes left"));
        }

        if self.0.opened.get().is_none() {
            let created = self.disk().create(self.file_name().as_deref());
            let opened = created.map_err(redb::Error::from).and_then(|file| {
                let pages = PageFile::create(Arc::clone(&file), self.disk().disk().boot())?;
                self.open(file, pages, false)
            });
            opened.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    /// The free space of its disk; 0 if that is not known.
    pub fn free_bytes(&self) -> u64 {
        self.disk().disk().free_bytes().unwrap_or(0)
    }

    /// Opens the database. With `verify`, all its pages are read and checked first.
    fn open(&self, file: Arc<dyn File>, pages: PageFile, verify: bool) -> Result<(), redb::Error> {
        let pool = self.disk().pages();
        let share = pool.take((pool.free() / 2).max(PAGE_BYTES_MIN));
        let database = Builder::new()
            .set_cache_size(share.bytes() as usize)
            .set_check_integrity_on_open(verify)
            .create_with_backend(pages)?;
        self.0.opened.get_or_init(|| OpenFile {
            database,
            file,
            _pages: share,
        });
        Ok(())
    }

    fn file_name(&self) -> Option<String> {
        let origin = self.0.origin.as_ref()?;
        Some(format!("{:032x}", u128::from_be_bytes(origin.stream.0)))
    }

    fn database(&self) -> &Database {
        &self.0.opened.get().expect("a write was prepared").database
    }

    /// Reads the tables as the last write has left them. Do not keep the result over later writes:
    /// those could reuse no space.
    ///
    /// # Panics
    /// If there is no file yet.
    pub fn read(&self) -> ReadTransaction {
        self.check(self.database().begin_read())
    }

    /// Changes tables, as a whole or not at all.
    ///
    /// # Panics
    /// If there is no file yet.
    pub fn write(&self, change: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>) {
        let mut transaction = self.check(self.database().begin_write());
        // Otherwise the next process would read the whole file.
        transaction.set_quick_repair(self.0.origin.is_some());
        self.check(change(&transaction));
        self.check(transaction.commit());
    }

    /// The value of an access to the tables. After an error it unwinds (CACHE-1).
    pub fn check<T>(&self, result: Result<T, impl Display>) -> T {
        result.unwrap_or_else(|error| self.fail(&error.to_string()))
    }

    fn fail(&self, why: &str) -> ! {
        self.note_damage(why);
        resume_unwind(Box::new(why.to_owned()))
    }

    fn note_damage(&self, why: &str) {
        self.0.damage.get_or_init(|| {
            tracing::error!(why, "a cache is damaged; it is built again from the log");
            if let Some(opened) = self.0.opened.get() {
                PageFile::invalidate(&*opened.file);
            }
            why.to_owned()
        });
    }

    /// True once the file is unusable, so that its copy has stopped.
    pub(crate) fn is_damaged(&self) -> bool {
        self.0.damage.get().is_some()
    }

    /// True while the work of [`Self::run`] goes on.
    pub fn is_busy(&self) -> bool {
        let is_running = |ended: &mpsc::Receiver<()>| ended.try_recv() == Err(TryRecvError::Empty);
        // Another thread holds the lock while it waits.
        (self.0.running.try_lock()).is_none_or(|running| running.as_ref().is_some_and(is_running))
    }

    /// Blocks until the work of [`Self::run`] has ended. After any damage, it unwinds (CACHE-1).
    pub fn wait(&self) {
        let mut running = self.0.running.lock();
        if let Some(ended) = running.take() {
            let _ = ended.recv();
        }
        if let Some(damage) = self.0.damage.get() {
            self.fail(damage);
        }
    }

    /// Runs `work` on another thread, after any earlier work.
    pub fn run(&self, work: impl FnOnce() + Send + 'static) {
        self.wait();
        let (running, ended) = mpsc::channel();
        *self.0.running.lock() = Some(ended);

        let mut unfinished = UnfinishedWork {
            cache: Some(self.clone()),
            _running: running,
        };
        start_blocking(&self.0.clock, move || {
            work();
            unfinished.finish();
        });
    }

    /// Keeps the rows of the file's checkpoint, and releases those of the one before.
    pub fn hold_checkpoint(&self, hold: CheckpointHold) {
        *self.0.checkpoint.lock() = Some(hold);
    }
}

/// Marks a cache as damaged if its work panics, or never runs.
struct UnfinishedWork {
    cache: Option<ObjectCache>,
    _running: mpsc::Sender<()>,
}

impl UnfinishedWork {
    fn finish(&mut self) {
        self.cache = None;
    }
}

impl Drop for UnfinishedWork {
    fn drop(&mut self) {
        if let Some(cache) = &self.cache {
            cache.note_damage("a write was not finished");
        }
    }
}

impl fmt::Debug for ObjectCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ObjectCache")
            .field(&self.file_name())
            .finish()
    }
}
