//! A disk of the runner in a temporary folder. Cleans up, even when the test fails.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use milonga_host::Clock;
use runner::Disk;
use rustix::fs::{FallocateFlags, fallocate};
use tempfile::TempDir;

use super::tools::skip;

/// Prefix of the folders of all volumes. The id of the process that made them follows.
const PREFIX: &str = "milonga-volume-";

/// The kinds of a [`Volume`].
#[derive(Clone, Copy)]
pub(crate) enum FileSystem {
    Ext4,
    /// Without extents, as ext3, it has no `fallocate`.
    Ext4WithoutExtents,
    Btrfs,
}

/// A file system, mounted until it is dropped.
pub(crate) struct Volume {
    disk: Disk,
    kind: FileSystem,
    _home: TempDir,
}

impl Volume {
    /// Creates an empty volume. None, with the reason printed, if this machine or user cannot have
    /// one.
    pub(crate) fn new(mebibytes: u64) -> Option<Self> {
        Self::of(FileSystem::Ext4, mebibytes)
    }

    /// The same, with any file system.
    pub(crate) fn of(kind: FileSystem, mebibytes: u64) -> Option<Self> {
        sweep();
        let prefix = format!("{PREFIX}{}-", std::process::id());
        let home = tempfile::Builder::new().prefix(&prefix).tempdir().unwrap();
        let disk = Disk(home.path().join("disk"));
        let volume = Self {
            disk,
            kind,
            _home: home,
        };
        match volume.mount(mebibytes) {
            Ok(()) => Some(volume),
            Err(why) => {
                skip(&format!(
                    "no disk to break ({why}); run as root, with e2fsprogs, btrfs-progs and loop devices"
                ));
                None
            }
        }
    }

    fn mount(&self, mebibytes: u64) -> Result<(), String> {
        let created = match self.kind {
            FileSystem::Ext4 => self.disk.create(mebibytes << 20, &[]),
            FileSystem::Ext4WithoutExtents => {
                self.disk.create(mebibytes << 20, &["-O^extent,^64bit"])
            }
            FileSystem::Btrfs => self.disk.create_btrfs(mebibytes << 20),
        };
        created.map_err(|why| format!("{why:#}"))?;
        std::fs::create_dir(self.dir()).map_err(|why| why.to_string())
    }

    /// Directory for a server on the volume.
    pub(crate) fn dir(&self) -> PathBuf {
        self.disk.0.join("server")
    }

    /// Takes up space with a file that is not the server's.
    pub(crate) fn take(&self, mebibytes: u64) {
        let file = File::create(self.disk.filler()).unwrap();
        let flags = FallocateFlags::empty();
        fallocate(&file, flags, 0, mebibytes << 20).unwrap();
    }

    /// Extends that file over all space that is free now.
    pub(crate) fn take_all(&self) {
        self.disk.fill().unwrap();
    }

    /// Frees that space.
    pub(crate) fn give_back(&self) {
        std::fs::remove_file(self.disk.filler()).unwrap();
    }

    /// Makes every write and sync fail from now on, as on a failed disk.
    pub(crate) fn shut_down(&self) {
        self.disk.shut_down().unwrap();
    }

    /// Changes a bit of `text` on the disk, below the page cache of its file system.
    pub(crate) fn damage(&self, text: &str) {
        let bytes = std::fs::read(self.disk.image()).unwrap();
        let mut windows = bytes.windows(text.len());
        let at = windows.position(|it| it == text.as_bytes()).unwrap();
        let image = File::options().write(true).open(self.disk.image()).unwrap();
        image.write_at(&[bytes[at] ^ 4], at as u64).unwrap();
    }

    /// Replaces the disk with an empty one. The server must have ended.
    pub(crate) fn exchange(&self, mebibytes: u64) {
        self.disk.unmount().unwrap();
        std::fs::remove_file(self.disk.image()).unwrap();
        self.mount(mebibytes).unwrap();
    }

    /// Blocks all writes and syncs for `still`, then lets them pass for `between`, and repeats
    /// that. Dropping the future unblocks them.
    pub(crate) async fn stands_still(
        &self,
        still: Duration,
        between: Duration,
        times: u32,
        clock: &Clock,
    ) {
        for _ in 0..times {
            self.disk.freeze().unwrap();
            let frozen = Frozen(&self.disk);
            clock.sleep(still).await;
            drop(frozen);
            clock.sleep(between).await;
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        let _ = self.disk.unmount();
    }
}

/// A volume whose writes are blocked until this is dropped.
struct Frozen<'a>(&'a Disk);

impl Drop for Frozen<'_> {
    fn drop(&mut self) {
        let _ = self.0.thaw();
    }
}

/// Removes the volumes of tests that were killed.
fn sweep() {
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap_or_default();
    let points = mounts
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1));
    for point in points {
        let owner = point
            .split_once(PREFIX)
            .and_then(|(_, rest)| rest.split('-').next());
        if owner.is_some_and(|owner| !Path::new("/proc").join(owner).exists()) {
            let disk = Disk(point.into());
            let _ = disk.thaw();
            let _ = disk.unmount();
            let _ = Path::new(point).parent().map(std::fs::remove_dir_all);
        }
    }
}
