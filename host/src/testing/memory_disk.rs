//! Disk in memory for simulations and tests, with crashes, torn and misplaced writes, false syncs
//! and limited space.
//!
//! Deterministic: it has no randomness of its own. A [`MemoryDisk`] is the medium, which survives
//! crashes. A [`Disk`] from [`MemoryDisk::attach`] belongs to one process, and fails after the next
//! [`MemoryDisk::kill`] or [`MemoryDisk::crash`], so a dead process can write nothing.
//!
//! A sector is old or new, never a mix. After a crash, the caller decides for each sector written
//! since the last good sync whether it survives; changes of names survive in order, up to a number
//! that the caller chooses. After a *failed* sync, the written bytes can still be read, count as
//! clean, and disappear in the next crash, as on Linux.

use std::collections::BTreeMap;
use std::fmt;
use std::io::{self, IoSlice};
use std::sync::Arc;

use milonga_wire::Boot;

use crate::sync::{Mutex, MutexGuard};
use crate::{Disk, File};

/// Bytes that are written atomically.
pub const SECTOR_BYTES: u64 = 512;

/// Operation on the disk.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum DiskOperation<'a> {
    /// Creates a file.
    Create {
        /// Name of the file.
        name: &'a str,
    },
    /// Renames a file.
    Rename {
        /// Old name.
        from: &'a str,
        /// New name.
        to: &'a str,
    },
    /// Removes a file.
    Remove {
        /// Name of the file.
        name: &'a str,
    },
    /// Makes names durable.
    SyncNames,
    /// Reads from a file.
    Read {
        /// Name of the file.
        name: &'a str,
        /// Offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Writes into a file. A truncation is a write of no bytes at the new end.
    Write {
        /// Name of the file.
        name: &'a str,
        /// Offset in bytes.
        offset: u64,
        /// Length in bytes.
        len: u64,
    },
    /// Makes the bytes of a file durable.
    Sync {
        /// Name of the file.
        name: &'a str,
    },
}

/// Outcome of a [`DiskOperation`].
#[derive(Copy, Clone, Debug, Eq, PartialEq)]
pub enum OperationOutcome {
    /// Succeeds.
    Done,
    /// Fails without any effect (except for syncs; see the module).
    Fail(io::ErrorKind),
    /// Write: stops after so many bytes, and fails.
    Stop(u64),
    /// Sync: reports success without any effect.
    Lie,
    /// Write: lands at this offset of the file instead, as far as it fits, and reports success.
    Astray(u64),
}

/// Chooses the outcome of each operation. Must not use the disk.
pub type DiskFaults = Box<dyn FnMut(&DiskOperation<'_>) -> OperationOutcome + Send>;

/// The medium. Clones share it.
#[derive(Clone)]
pub struct MemoryDisk(Arc<Mutex<StoredFiles>>);

impl fmt::Debug for MemoryDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let medium = self.medium();
        f.debug_struct("MemoryDisk")
            .field("names", &medium.names.keys().collect::<Vec<_>>())
            .finish_non_exhaustive()
    }
}

type DiskState = Arc<Mutex<FileContent>>;

struct StoredFiles {
    capacity: u64,
    names: BTreeMap<String, DiskState>,
    durable: BTreeMap<String, DiskState>,
    /// Changes of names since the last sync of names.
    changes: Vec<NameChange>,
    /// Number of the process that owns the disk now.
    process: u64,
    boot: Boot,
    /// The last boot that this disk or any copy of it was given.
    last_boot: Arc<Mutex<u32>>,
    locked: bool,
    faults: Option<DiskFaults>,
}

enum NameChange {
    Create(String, DiskState),
    Rename(String, String),
    Remove(String),
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, DiskState>) {
        match self {
            Self::Create(name, content) => {
                names.insert(name.clone(), Arc::clone(content));
            }
            Self::Rename(from, to) => {
                if let Some(content) = names.remove(from) {
                    names.insert(to.clone(), content);
                }
            }
            Self::Remove(name) => {
                names.remove(name);
            }
        }
    }
}

/// Current bytes of a file, and the old content of its unsynced sectors.
struct FileContent {
    name: String,
    bytes: Vec<u8>,
    /// Old content of sectors written since the last good sync.
    dirty: BTreeMap<u64, Vec<u8>>,
    /// Old content of sectors written before a failed sync and not since: restored by the next
    /// crash.
    lost: BTreeMap<u64, Vec<u8>>,
}

impl FileContent {
    fn sector(&self, number: u64) -> std::ops::Range<usize> {
        let start = (number * SECTOR_BYTES) as usize;
        start..(start + SECTOR_BYTES as usize).min(self.bytes.len())
    }

    fn write(&mut self, mut offset: u64, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let number = offset / SECTOR_BYTES;
            let sector = self.sector(number);
            let at = offset as usize;
            let len = bytes.len().min(sector.end - at);
            let old = self.lost.remove(&number);
            let current = &self.bytes[sector];
            self.dirty
                .entry(number)
                .or_insert_with(|| old.unwrap_or_else(|| current.to_vec()));
            self.bytes[at..at + len].copy_from_slice(&bytes[..len]);
            bytes = &bytes[len..];
            offset += len as u64;
        }
    }

    fn truncate(&mut self, size: u64) {
        self.bytes.truncate(size as usize);
        for sectors in [&mut self.dirty, &mut self.lost] {
            sectors.retain(|number, old| {
                old.truncate(size.saturating_sub(number * SECTOR_BYTES) as usize);
                !old.is_empty()
            });
        }
    }

    fn fall_back(&mut self, number: u64, old: &[u8]) {
        let sector = self.sector(number);
        self.bytes[sector].copy_from_slice(old);
    }

    fn crash(&mut self, survives: &mut dyn FnMut(&str, u64) -> bool) {
        for (number, old) in std::mem::take(&mut self.lost) {
            self.fall_back(number, &old);
        }
        for (number, old) in std::mem::take(&mut self.dirty) {
            if !survives(&self.name, number) {
                self.fall_back(number, &old);
            }
        }
    }
}

impl StoredFiles {
    fn reboot(&mut self) {
        let mut last = self.last_boot.lock();
        *last += 1;
        self.boot = Boot(*last);
    }

    fn check(&self, process: u64) -> io::Result<()> {
        if self.process == process {
            Ok(())
        } else {
            Err(io::Error::other("this process has ended"))
        }
    }

    fn outcome(&mut self, operation: &DiskOperation<'_>) -> OperationOutcome {
        self.faults
            .as_mut()
            .map_or(OperationOutcome::Done, |faults| faults(operation))
    }

    fn free(&self) -> u64 {
        let used: u64 = self
            .names
            .values()
            .map(|content| content.lock().bytes.len() as u64)
            .sum();
        self.capacity.saturating_sub(used)
    }

    fn find(&self, name: &str) -> io::Result<DiskState> {
        self.names
            .get(name)
            .cloned()
            .ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.changes.push(change);
    }
}

impl MemoryDisk {
    /// An empty disk of `capacity` bytes.
    pub fn new(capacity: u64) -> Self {
        Self(Arc::new(Mutex::new(StoredFiles {
            capacity,
            names: BTreeMap::new(),
            durable: BTreeMap::new(),
            changes: Vec::new(),
            process: 0,
            boot: Boot(0),
            last_boot: Arc::default(),
            locked: false,
            faults: None,
        })))
    }

    fn medium(&self) -> MutexGuard<'_, StoredFiles> {
        self.0.lock()
    }

    /// Opens the disk for the current process.
    pub fn attach(&self) -> Arc<dyn Disk> {
        Arc::new(AttachedDisk {
            medium: self.clone(),
            process: self.medium().process,
            locks: Mutex::new(false),
        })
    }

    /// Sets the outcomes of later operations; none: all succeed.
    pub fn set_faults(&self, faults: Option<DiskFaults>) {
        self.medium().faults = faults;
    }

    /// Resizes the disk. Files stay, whatever their size.
    pub fn set_capacity(&self, capacity: u64) {
        self.medium().capacity = capacity;
    }

    /// Ends the process. The machine continues, and keeps all writes.
    pub fn kill(&self) {
        let mut medium = self.medium();
        medium.process += 1;
        medium.locked = false;
    }

    /// Cuts the power. Of the changes of names since the last sync, the first `names_kept` survive;
    /// of the sectors written since the last good sync of their file, those for which `survives`
    /// returns true, given name and number.
    pub fn crash(&self, names_kept: usize, survives: &mut dyn FnMut(&str, u64) -> bool) {
        self.kill();
        let mut medium = self.medium();
        medium.reboot();
        let changes = std::mem::take(&mut medium.changes);
        let mut names = medium.durable.clone();
        for change in changes.iter().take(names_kept) {
            change.apply(&mut names);
        }
        for (name, content) in &names {
            let mut content = content.lock();
            content.name.clone_from(name);
            content.crash(survives);
        }
        medium.durable = names.clone();
        medium.names = names;
    }

    /// Number of changes of names that are not durable yet.
    pub fn unsynced_names(&self) -> usize {
        self.medium().changes.len()
    }

    /// Sectors that are not durable yet, by name and number.
    pub fn unsynced_sectors(&self) -> Vec<(String, u64)> {
        let medium = self.medium();
        medium
            .names
            .iter()
            .flat_map(|(name, content)| {
                let numbers: Vec<u64> = content.lock().dirty.keys().copied().collect();
                numbers.into_iter().map(|number| (name.clone(), number))
            })
            .collect()
    }

    /// Bytes of a file as a process reads them; none if there is no such file.
    pub fn bytes(&self, name: &str) -> Option<Vec<u8>> {
        let content = self.medium().find(name).ok()?;
        let bytes = content.lock().bytes.clone();
        Some(bytes)
    }

    /// Names in the directory.
    pub fn names(&self) -> Vec<String> {
        self.medium().names.keys().cloned().collect()
    }

    /// Flips bits of one byte on the medium. No effect beyond the end of the file.
    pub fn flip(&self, name: &str, offset: u64, mask: u8) {
        let Ok(content) = self.medium().find(name) else {
            return;
        };
        let mut content = content.lock();
        let FileContent {
            bytes, dirty, lost, ..
        } = &mut *content;
        let sector = offset / SECTOR_BYTES;
        let within = (offset % SECTOR_BYTES) as usize;
        let olds = [dirty.get_mut(&sector), lost.get_mut(&sector)];
        for old in olds.into_iter().flatten() {
            if let Some(byte) = old.get_mut(within) {
                *byte ^= mask;
            }
        }
        if let Some(byte) = bytes.get_mut(offset as usize) {
            *byte ^= mask;
        }
    }

    /// Copies the disk, like a copied directory or a snapshot. All content and names of the copy
    /// are durable, and it is in another boot.
    pub fn snapshot(&self) -> Self {
        let medium = self.medium();
        let copy = Self::new(medium.capacity);
        let names: BTreeMap<String, DiskState> = medium
            .names
            .iter()
            .map(|(name, content)| {
                let content = FileContent {
                    name: name.clone(),
                    bytes: content.lock().bytes.clone(),
                    dirty: BTreeMap::new(),
                    lost: BTreeMap::new(),
                };
                (name.clone(), Arc::new(Mutex::new(content)))
            })
            .collect();
        {
            let mut target = copy.medium();
            target.durable.clone_from(&names);
            target.names = names;
            target.last_boot = Arc::clone(&medium.last_boot);
            target.reboot();
        }
        copy
    }
}

/// Disk of one process.
struct AttachedDisk {
    medium: MemoryDisk,
    process: u64,
    locks: Mutex<bool>,
}

impl Drop for AttachedDisk {
    fn drop(&mut self) {
        let mut medium = self.medium.medium();
        if *self.locks.lock() && medium.process == self.process {
            medium.locked = false;
        }
    }
}

impl AttachedDisk {
    /// Locks the medium for an operation of a live process. False if the operation must have no
    /// effect.
    fn admit(
        &self,
        operation: &DiskOperation<'_>,
    ) -> io::Result<(MutexGuard<'_, StoredFiles>, bool)> {
        let mut medium = self.medium.medium();
        medium.check(self.process)?;
        match medium.outcome(operation) {
            OperationOutcome::Done | OperationOutcome::Stop(_) | OperationOutcome::Astray(_) => {
                Ok((medium, true))
            }
            OperationOutcome::Lie => Ok((medium, false)),
            OperationOutcome::Fail(kind) => Err(kind.into()),
        }
    }

    fn handle(&self, content: DiskState) -> Arc<dyn File> {
        let size = content.lock().bytes.len() as u64;
        Arc::new(AttachedFile {
            medium: self.medium.clone(),
            process: self.process,
            size,
            content,
        })
    }
}

impl Disk for AttachedDisk {
    fn boot(&self) -> Option<Boot> {
        Some(self.medium.medium().boot)
    }

    fn lock(&self) -> io::Result<()> {
        let mut medium = self.medium.medium();
        medium.check(self.process)?;
        if medium.locked && !*self.locks.lock() {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        medium.locked = true;
        *self.locks.lock() = true;
        Ok(())
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let medium = self.medium.medium();
        medium.check(self.process)?;
        Ok(medium.names.keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let medium = self.medium.medium();
        medium.check(self.process)?;
        Ok(self.handle(medium.find(name)?))
    }

    fn create(&self, name: &str, size: u64) -> io::Result<Arc<dyn File>> {
        let (mut medium, _) = self.admit(&DiskOperation::Create { name })?;
        if medium.names.contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        if medium.free() < size {
            return Err(io::ErrorKind::StorageFull.into());
        }
        let content = Arc::new(Mutex::new(FileContent {
            name: name.to_owned(),
            bytes: vec![0; size as usize],
            dirty: BTreeMap::new(),
            lost: BTreeMap::new(),
        }));
        medium.change(NameChange::Create(name.to_owned(), Arc::clone(&content)));
        Ok(self.handle(content))
    }

    fn truncate(&self, name: &str, size: u64) -> io::Result<Arc<dyn File>> {
        let (medium, _) = self.admit(&DiskOperation::Write {
            name,
            offset: size,
            len: 0,
        })?;
        let content = medium.find(name)?;
        content.lock().truncate(size);
        Ok(self.handle(content))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let (mut medium, _) = self.admit(&DiskOperation::Rename { from, to })?;
        let content = medium.find(from)?;
        to.clone_into(&mut content.lock().name);
        medium.change(NameChange::Rename(from.to_owned(), to.to_owned()));
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let (mut medium, _) = self.admit(&DiskOperation::Remove { name })?;
        medium.find(name)?;
        medium.change(NameChange::Remove(name.to_owned()));
        Ok(())
    }

    fn sync_names(&self) -> io::Result<()> {
        let (mut medium, honest) = self.admit(&DiskOperation::SyncNames)?;
        if honest {
            medium.durable = medium.names.clone();
            medium.changes.clear();
        }
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let medium = self.medium.medium();
        medium.check(self.process)?;
        Ok(medium.free())
    }
}

struct AttachedFile {
    medium: MemoryDisk,
    process: u64,
    content: DiskState,
    size: u64,
}

impl AttachedFile {
    fn outcome(
        &self,
        operation: impl FnOnce(&str) -> DiskOperation<'_>,
    ) -> io::Result<OperationOutcome> {
        let mut medium = self.medium.medium();
        medium.check(self.process)?;
        let name = self.content.lock().name.clone();
        Ok(medium.outcome(&operation(&name)))
    }
}

impl File for AttachedFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn resize(&self, size: u64) -> io::Result<()> {
        self.medium.medium().check(self.process)?;
        let mut content = self.content.lock();
        content.truncate(size);
        content.bytes.resize(size as usize, 0);
        // A crash puts whole sectors back.
        for (number, old) in &mut content.dirty {
            old.resize((size - number * SECTOR_BYTES).min(SECTOR_BYTES) as usize, 0);
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, parts: &[IoSlice<'_>]) -> io::Result<()> {
        let len = parts.iter().map(|part| part.len() as u64).sum::<u64>();
        let size = self.content.lock().bytes.len() as u64;
        if offset.checked_add(len).is_none_or(|end| end > size) {
            return Err(io::Error::other("a write beyond the end of a file"));
        }
        let outcome = self.outcome(|name| DiskOperation::Write { name, offset, len })?;
        let (mut at, mut left) = match outcome {
            OperationOutcome::Done => (offset, len),
            OperationOutcome::Stop(bytes) => (offset, bytes.min(len)),
            OperationOutcome::Fail(kind) => return Err(kind.into()),
            OperationOutcome::Lie => (offset, 0),
            OperationOutcome::Astray(at) => (at, len.min(size.saturating_sub(at))),
        };
        let mut content = self.content.lock();
        for part in parts {
            let here = left.min(part.len() as u64);
            content.write(at, &part[..here as usize]);
            at += here;
            left -= here;
        }
        match outcome {
            OperationOutcome::Stop(_) => Err(io::Error::other("the write stopped")),
            OperationOutcome::Done
            | OperationOutcome::Fail(_)
            | OperationOutcome::Lie
            | OperationOutcome::Astray(_) => Ok(()),
        }
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let len = out.len() as u64;
        if let OperationOutcome::Fail(kind) =
            self.outcome(|name| DiskOperation::Read { name, offset, len })?
        {
            return Err(kind.into());
        }
        let content = self.content.lock();
        let end = offset
            .checked_add(len)
            .filter(|end| *end <= content.bytes.len() as u64)
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        out.copy_from_slice(&content.bytes[offset as usize..end as usize]);
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let outcome = self.outcome(|name| DiskOperation::Sync { name })?;
        let mut content = self.content.lock();
        match outcome {
            OperationOutcome::Done | OperationOutcome::Stop(_) | OperationOutcome::Astray(_) => {
                content.dirty.clear();
                Ok(())
            }
            OperationOutcome::Lie => Ok(()),
            OperationOutcome::Fail(kind) => {
                let dirty = std::mem::take(&mut content.dirty);
                content.lost.extend(dirty);
                Err(kind.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(disk: &MemoryDisk) -> Arc<dyn File> {
        let attached = disk.attach();
        let file = attached.create("f", 2_048).unwrap();
        attached.sync_names().unwrap();
        file.write_at(0, &[IoSlice::new(&[1; 1_024])]).unwrap();
        file
    }

    /// D1: each unsynced sector is old or new by itself; synced ones survive.
    #[test]
    fn a_crash_takes_unsynced_sectors_one_by_one() {
        let disk = MemoryDisk::new(1 << 20);
        let file = written(&disk);
        file.sync().unwrap();
        file.write_at(0, &[IoSlice::new(&[2; 1_024])]).unwrap();

        disk.crash(0, &mut |_, sector| sector == 1);

        let bytes = disk.bytes("f").unwrap();
        assert_eq!((bytes[0], bytes[511], bytes[512]), (1, 1, 2));
        assert!(file.sync().is_err(), "a dead process writes nothing");
    }

    /// H30, D3: a second sync after a failed one succeeds, but the bytes are lost all the same.
    #[test]
    fn bytes_lost_by_a_failed_sync_are_readable_until_the_crash() {
        let disk = MemoryDisk::new(1 << 20);
        let file = written(&disk);
        disk.set_faults(Some(Box::new(|operation| match operation {
            DiskOperation::Sync { .. } => OperationOutcome::Fail(io::ErrorKind::Other),
            _ => OperationOutcome::Done,
        })));
        assert!(file.sync().is_err());
        disk.set_faults(None);
        file.sync().unwrap();
        let before = disk.bytes("f").unwrap()[0];

        disk.crash(0, &mut |_, _| true);

        assert_eq!((before, disk.bytes("f").unwrap()[0]), (1, 0));
    }

    /// D2: an unsynced name may be lost, but never survives without the changes before it.
    #[test]
    fn names_survive_in_order() {
        for kept in 0..=3 {
            let disk = MemoryDisk::new(1 << 20);
            let attached = disk.attach();
            drop(attached.create("a", 512).unwrap());
            attached.rename("a", "b").unwrap();
            drop(attached.create("c", 512).unwrap());

            disk.crash(kept, &mut |_, _| true);

            let expected: &[&[&str]] = &[&[], &["a"], &["b"], &["b", "c"]];
            assert_eq!(disk.names(), expected[kept]);
        }
    }

    #[test]
    fn a_full_disk_refuses_and_a_second_owner_is_turned_away() {
        let disk = MemoryDisk::new(1_024);
        let attached = disk.attach();
        attached.lock().unwrap();
        assert_eq!(
            disk.attach().lock().unwrap_err().kind(),
            io::ErrorKind::ResourceBusy
        );
        assert_eq!(
            attached.create("a", 2_048).map(|_| ()).unwrap_err().kind(),
            io::ErrorKind::StorageFull
        );
        drop(attached.create("a", 1_024).unwrap());
        assert_eq!(attached.free_bytes().unwrap(), 0);
        drop(attached);
        disk.attach().lock().unwrap();
    }
}
