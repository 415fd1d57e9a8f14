//! Directory of a server on a real file system, and files that people write. This is the only file
//! here that accesses files.
//!
//! Servers read with `pread`, not through memory maps: an I/O error on a mapped page would kill the
//! process. Offline commands, which can simply be run again, have [`map_closed_file`].

use std::fs::{self, DirBuilder};
use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use milonga_wire::Boot;
use rustix::buffer::spare_capacity;
use rustix::fs::{AtFlags, FallocateFlags, FileType, FlockOperation, IFlags, Mode, OFlags};
use rustix::io::{Errno, ReadWriteFlags};

use crate::{Disk, File};

/// Maximum number of parts per system call.
const PARTS_MAX: usize = 1024;
/// Has a UUID that Linux draws at each boot. Containers see that of their host.
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// Directory on the file system.
#[derive(Debug)]
pub struct FsDisk {
    directory: OwnedFd,
    path: PathBuf,
    /// The mode in which files are opened.
    access: OFlags,
}

impl FsDisk {
    /// Opens the directory at `path`. Creates it if necessary, readable by its owner alone.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn at(path: &Path) -> io::Result<Self> {
        DirBuilder::new().recursive(true).mode(0o700).create(path)?;
        Self::existing(path)
    }

    /// Opens the directory at `path`, which must exist.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn existing(path: &Path) -> io::Result<Self> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        Ok(Self {
            directory: rustix::fs::open(path, flags, Mode::empty())?,
            path: path.to_owned(),
            access: OFlags::RDWR,
        })
    }

    /// Like [`FsDisk::existing`], for files that are only read: they may be on a read-only file
    /// system.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn read_only(path: &Path) -> io::Result<Self> {
        let mut disk = Self::existing(path)?;
        disk.access = OFlags::RDONLY;
        Ok(disk)
    }

    fn open_at(&self, name: &str, flags: OFlags) -> io::Result<OwnedFd> {
        let mode = Mode::RUSR | Mode::WUSR;
        let flags = flags | self.access | OFlags::CLOEXEC | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        match rustix::fs::openat(&self.directory, name, flags, mode) {
            // The process has too many files and connections open. That is temporary, like a full
            // disk, and no disk failure.
            Err(Errno::MFILE | Errno::NFILE) => {
                let why = "too many open files; raise the limit (`LimitNOFILE`, `ulimit -n`)";
                tracing::error!(
                    name,
                    why,
                    "a file cannot be opened; the disk counts as full"
                );
                Err(io::Error::new(io::ErrorKind::QuotaExceeded, why))
            }
            opened => regular_file(opened?, Path::new(name)),
        }
    }
}

/// A child process has a copy of the descriptor between its fork and its exec. Closing this one
/// alone would leave the directory locked for that time.
impl Drop for FsDisk {
    fn drop(&mut self) {
        let _ = rustix::fs::flock(&self.directory, FlockOperation::Unlock);
    }
}

impl Disk for FsDisk {
    fn boot(&self) -> Option<Boot> {
        let id = fs::read_to_string(BOOT_ID).ok()?;
        u32::from_str_radix(id.get(..8)?, 16).ok().map(Boot)
    }

    fn lock(&self) -> io::Result<()> {
        match rustix::fs::flock(&self.directory, FlockOperation::NonBlockingLockExclusive) {
            Err(Errno::WOULDBLOCK) => Err(io::ErrorKind::ResourceBusy.into()),
            other => Ok(other?),
        }
    }

    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = fs::read_dir(&self.path)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn File>> {
        let fd = self.open_at(name, OFlags::empty())?;
        let size = u64::try_from(rustix::fs::fstat(&fd)?.st_size).unwrap_or(0);
        Ok(Arc::new(FsFile { fd, size }))
    }

    fn create(&self, name: &str, size: u64) -> io::Result<Arc<dyn File>> {
        let fd = self.open_at(name, OFlags::CREATE | OFlags::EXCL)?;
        let file = FsFile { fd, size };
        match file.allocate() {
            Ok(()) => Ok(Arc::new(file)),
            Err(error) => {
                rustix::fs::unlinkat(&self.directory, name, AtFlags::empty())?;
                Err(error)
            }
        }
    }

    fn truncate(&self, name: &str, size: u64) -> io::Result<Arc<dyn File>> {
        let fd = self.open_at(name, OFlags::empty())?;
        rustix::fs::ftruncate(&fd, size)?;
        Ok(Arc::new(FsFile { fd, size }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        Ok(rustix::fs::renameat(
            &self.directory,
            from,
            &self.directory,
            to,
        )?)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        Ok(rustix::fs::unlinkat(
            &self.directory,
            name,
            AtFlags::empty(),
        )?)
    }

    fn sync_names(&self) -> io::Result<()> {
        Ok(rustix::fs::fsync(&self.directory)?)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::fstatvfs(&self.directory)?;
        // File systems that allocate inodes on demand report a total of 0.
        if stat.f_files > 0 && stat.f_favail == 0 {
            return Ok(0);
        }
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}

/// Opens a regular file for reading. [`fs::File::open`] would wait forever at a FIFO.
///
/// # Errors
/// [`io::ErrorKind::InvalidInput`] for any other kind of file, and errors of the operating system.
pub fn open_regular(path: &Path) -> io::Result<fs::File> {
    let flags = OFlags::RDONLY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    let opened = rustix::fs::open(path, flags, Mode::empty())?;
    regular_file(opened, path).map(fs::File::from)
}

/// Gives the text of `source` in UTF-8, without a byte order mark. With that mark, it may be in
/// UTF-16; without, all bytes pass unchanged.
pub fn decode_text<R: io::Read>(source: R) -> impl io::Read {
    encoding_rs_io::DecodeReaderBytesBuilder::new()
        .utf8_passthru(true)
        .strip_bom(true)
        .build(source)
}

/// Reads a file that a person may have written, also from a pipe.
///
/// # Errors
/// Those of `open` and `read`, or the file is no text.
pub fn read_text(path: &Path) -> io::Result<String> {
    io::read_to_string(decode_text(fs::File::open(path)?))
}

/// Reads a regular file as text.
///
/// # Errors
/// As [`open_regular`].
pub fn read_regular(path: &Path) -> io::Result<String> {
    io::read_to_string(decode_text(open_regular(path)?))
}

/// Checks that other users cannot get at the secret in `file`. Only its owner may have access; if
/// that is root, its group may read it, too, as for Kubernetes' secrets and systemd's credentials.
/// Pipes and terminals pass.
///
/// # Errors
/// [`ExposedSecret`] inside the error, and those of `fstat`.
pub fn check_private(file: impl AsFd) -> io::Result<()> {
    let found = rustix::fs::fstat(file)?;
    let others = if found.st_uid == 0 { 0o037 } else { 0o077 };
    if FileType::from_raw_mode(found.st_mode).is_file() && found.st_mode & others != 0 {
        let mode = found.st_mode & 0o777;
        return Err(io::Error::other(ExposedSecret { mode }));
    }
    Ok(())
}

/// Makes `file` pass [`check_private`], before a secret is written to it.
///
/// # Errors
/// Those of `fchmod`: the file may belong to another user.
pub fn make_private(file: impl AsFd) -> io::Result<()> {
    check_private(&file).or_else(|_| Ok(rustix::fs::fchmod(&file, Mode::RUSR | Mode::WUSR)?))
}

/// The error of [`check_private`].
#[derive(Debug, thiserror::Error)]
#[error("it has a secret that others can read (mode {mode:o}); try `chmod 600` on it")]
pub struct ExposedSecret {
    /// The permissions of the file.
    pub mode: u32,
}

/// Maps a regular file into memory, so that a file larger than memory can be read without copies.
///
/// This is for offline commands, and for files that no process writes any more: a snapshot of etcd,
/// or a closed file of a backup. If the disk cannot read a mapped page, or the file is shortened,
/// the process ends with `SIGBUS`. The file is therefore read once before, so that a bad sector is
/// an error. One may still go bad later, so a server must not use this.
///
/// # Errors
/// As [`open_regular`], and those of `read` and `mmap`.
#[allow(unsafe_code)]
pub fn map_closed_file(path: &Path) -> io::Result<Bytes> {
    let file = open_regular(path)?;
    let mut reader = io::BufReader::with_capacity(1 << 20, &file);
    io::copy(&mut reader, &mut io::sink())?;
    // SAFETY: The map is read-only, and callers name only files that are no longer written. No
    // program can rule out that another one changes a file; see above for the consequence.
    let map = unsafe { memmap2::Mmap::map(&file) }?;
    Ok(Bytes::from_owner(map))
}

/// Checks the kind of a file that was opened without blocking, and lets it block from now on.
fn regular_file(opened: OwnedFd, path: &Path) -> io::Result<OwnedFd> {
    if !FileType::from_raw_mode(rustix::fs::fstat(&opened)?.st_mode).is_file() {
        let name = path.file_name().map_or(path, Path::new).display();
        let why = format!("{name} is not a regular file; put the real file in its place");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, why));
    }
    let flags = rustix::fs::fcntl_getfl(&opened)?;
    rustix::fs::fcntl_setfl(&opened, flags - OFlags::NONBLOCK)?;
    Ok(opened)
}

/// Open file on the file system.
#[derive(Debug)]
struct FsFile {
    fd: OwnedFd,
    size: u64,
}

impl FsFile {
    /// Gives an empty file all the space that writes to it will need.
    fn allocate(&self) -> io::Result<()> {
        static ZEROS: [u8; 64 << 10] = [0; _];

        // Otherwise btrfs needs new space whenever a block is written again. File systems that
        // overwrite in place refuse the flag.
        if let Ok(flags) = rustix::fs::ioctl_getflags(&self.fd) {
            let _ = rustix::fs::ioctl_setflags(&self.fd, flags | IFlags::NOCOW);
        }

        match rustix::fs::fallocate(&self.fd, FallocateFlags::empty(), 0, self.size) {
            // As on ext3, and on NFS before 4.2. The latter reports a full disk only at a sync.
            Err(Errno::OPNOTSUPP) => {
                for offset in (0..self.size).step_by(ZEROS.len()) {
                    let len = (self.size - offset).min(ZEROS.len() as u64);
                    self.write_at(offset, &[IoSlice::new(&ZEROS[..len as usize])])?;
                }
                self.sync()
            }
            allocated => Ok(allocated?),
        }
    }
}

impl File for FsFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn resize(&self, size: u64) -> io::Result<()> {
        Ok(rustix::fs::ftruncate(&self.fd, size)?)
    }

    fn write_at(&self, mut offset: u64, parts: &[IoSlice<'_>]) -> io::Result<()> {
        for group in parts.chunks(PARTS_MAX) {
            let mut rest: Vec<IoSlice<'_>>;
            let mut left = group;
            while left.iter().any(|part| !part.is_empty()) {
                let written = match rustix::io::pwritev(&self.fd, left, offset) {
                    Err(Errno::INTR) => continue,
                    Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                    other => other?,
                };
                offset += written as u64;
                rest = skip_bytes(left, written);
                left = &rest;
            }
        }
        Ok(())
    }

    fn read_at(&self, mut offset: u64, mut out: &mut [u8]) -> io::Result<()> {
        while !out.is_empty() {
            match rustix::io::pread(&self.fd, &mut *out, offset) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Ok(read) => {
                    out = &mut out[read..];
                    offset += read as u64;
                }
                Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    fn read_new(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        // Filling the buffer with zeros would take almost as long as a read from the page cache.
        let mut out = Vec::with_capacity(len);
        let read = rustix::io::retry_on_intr(|| {
            rustix::io::pread(&self.fd, spare_capacity(&mut out), offset)
        })?
        .min(len);

        out.resize(len, 0);
        self.read_at(offset + read as u64, &mut out[read..])?;
        Ok(out)
    }

    fn read_cached(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let len = out.len();
        let parts = &mut [IoSliceMut::new(out)];
        match rustix::io::preadv2(&self.fd, parts, offset, ReadWriteFlags::NOWAIT) {
            Ok(read) if read == len => Ok(()),
            Ok(_) | Err(_) => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn prefetch(&self, offset: u64, len: u64) {
        let len = std::num::NonZeroU64::new(len);
        let _ = rustix::fs::fadvise(&self.fd, offset, len, rustix::fs::Advice::WillNeed);
    }

    fn write_back(&self, offset: u64, len: u64) {
        // On Linux, declaring the pages unneeded starts their write-back.
        self.evict(offset, len);
    }

    fn evict(&self, offset: u64, len: u64) {
        let len = std::num::NonZeroU64::new(len);
        let _ = rustix::fs::fadvise(&self.fd, offset, len, rustix::fs::Advice::DontNeed);
    }

    fn sync(&self) -> io::Result<()> {
        Ok(rustix::fs::fdatasync(&self.fd)?)
    }
}

/// Rest of `parts` after the first `written` bytes.
fn skip_bytes<'a>(parts: &[IoSlice<'a>], mut written: usize) -> Vec<IoSlice<'a>> {
    let mut rest = Vec::new();
    for part in parts {
        let mut part = *part;
        let here = written.min(part.len());
        written -= here;
        part.advance(here);
        if !part.is_empty() {
            rest.push(part);
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory() -> (tempfile::TempDir, FsDisk) {
        let temporary = tempfile::tempdir().unwrap();
        let disk = FsDisk::at(&temporary.path().join("unit")).unwrap();
        (temporary, disk)
    }

    #[test]
    fn a_lock_ends_with_its_owner_while_a_copy_of_the_descriptor_is_open() {
        let (temporary, disk) = directory();
        disk.lock().unwrap();
        let _inherited = disk.directory.try_clone().unwrap();

        drop(disk);

        let next = FsDisk::at(&temporary.path().join("unit")).unwrap();
        next.lock().unwrap();
    }

    /// A bad sector in a map would end a restore that can do without it. The first page of a
    /// process's memory fails to be read in the same way.
    #[test]
    fn a_file_is_read_before_it_is_mapped() {
        let error = map_closed_file(Path::new("/proc/self/mem")).unwrap_err();

        assert_eq!(
            error.raw_os_error(),
            Some(rustix::io::Errno::IO.raw_os_error())
        );
    }

    #[test]
    fn a_file_reads_back_what_was_written_in_more_parts_than_one_call_takes() {
        let (_temporary, disk) = directory();
        let file = disk.create("a", 16_384).unwrap();
        let bytes: Vec<u8> = (0..3_000_u32).map(|n| (n % 251) as u8).collect();
        let parts: Vec<IoSlice<'_>> = bytes.chunks(1).map(IoSlice::new).collect();

        file.write_at(7, &parts).unwrap();
        file.sync().unwrap();
        disk.sync_names().unwrap();

        let mut read = vec![0; 3_000];
        disk.open("a").unwrap().read_at(7, &mut read).unwrap();
        assert_eq!(read, bytes);
        assert_eq!(file.size(), 16_384);
        let beyond = file.read_at(16_380, &mut [0; 8]).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
    }

    #[test]
    fn no_kind_of_read_returns_fewer_bytes_than_asked() {
        let (_temporary, disk) = directory();
        let file = disk.create("a", 4).unwrap();
        file.write_at(0, &[IoSlice::new(b"abcd")]).unwrap();

        assert_eq!(file.read_new(1, 2).unwrap(), b"bc");
        file.read_new(1, 4).unwrap_err();
        file.read_cached(1, &mut [0; 4]).unwrap_err();
    }

    #[test]
    fn files_of_a_read_only_directory_are_not_opened_for_writing() {
        let (temporary, disk) = directory();
        disk.create("a", 8).unwrap();

        let disk = FsDisk::read_only(&temporary.path().join("unit")).unwrap();

        let file = disk.open("a").unwrap();
        file.read_at(0, &mut [0; 8]).unwrap();
        file.write_at(0, &[IoSlice::new(b"x")]).unwrap_err();
    }

    /// Two processes on one directory would overwrite each other's acknowledged entries.
    #[test]
    fn a_directory_has_one_owner_at_a_time() {
        let (temporary, disk) = directory();
        let other = FsDisk::existing(&temporary.path().join("unit")).unwrap();

        disk.lock().unwrap();
        let refused = other.lock().unwrap_err().kind();
        drop(disk);

        assert_eq!(refused, io::ErrorKind::ResourceBusy);
        other.lock().unwrap();
    }

    #[test]
    fn files_are_created_renamed_and_removed() {
        let (_temporary, disk) = directory();
        drop(disk.create("b", 4_096).unwrap());
        disk.rename("b", "a").unwrap();
        let twice = disk.create("a", 1).map(|_| ()).unwrap_err();
        let listed = disk.list().unwrap();
        disk.remove("a").unwrap();

        assert_eq!(twice.kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(listed, ["a"]);
        assert!(disk.list().unwrap().is_empty());
        assert!(disk.free_bytes().unwrap() > 0);
    }

    #[test]
    fn a_secret_is_private_once_it_is_made_so_and_a_pipe_always_is() {
        let file = tempfile::tempfile().unwrap();
        rustix::fs::fchmod(&file, Mode::from_raw_mode(0o644)).unwrap();
        let (pipe, _) = io::pipe().unwrap();

        let refused = check_private(&file).unwrap_err().to_string();
        make_private(&file).unwrap();

        assert!(refused.contains("mode 644"), "{refused}");
        check_private(&file).unwrap();
        check_private(&pipe).unwrap();
    }

    /// A file that does not fit must not leave its name behind, or it would count as a data file.
    #[test]
    fn a_file_that_does_not_fit_leaves_nothing_behind() {
        let (_temporary, disk) = directory();
        assert!(disk.create("huge", 1 << 60).is_err());
        assert!(disk.list().unwrap().is_empty());
    }

    #[test]
    fn a_write_cut_short_goes_on_where_it_stopped() {
        let parts = [
            IoSlice::new(b"abc"),
            IoSlice::new(b""),
            IoSlice::new(b"def"),
        ];
        for written in 0..=6 {
            let rest: Vec<u8> = skip_bytes(&parts, written)
                .iter()
                .flat_map(|part| part.to_vec())
                .collect();
            assert_eq!(rest, b"abcdef"[written..]);
        }
    }
}
