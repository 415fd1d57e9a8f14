//! A disk that can fill up, stall and lose its power: ext4 on a loop device. Needs root.

use std::fs::{self, File};
use std::path::PathBuf;

use anyhow::Result;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::ioctl::{Opcode, Setter, ioctl};

use crate::process::{command_of, output_of, retry};

const FIFREEZE: Opcode = 0xc004_5877;
const FITHAW: Opcode = 0xc004_5878;
const EXT4_IOC_SHUTDOWN: Opcode = 0x8004_587d;
const WRITE_NOTHING: u32 = 2;

/// The disk at this mount point. A drop leaves it mounted.
pub struct Disk(pub PathBuf);

#[expect(clippy::missing_errors_doc, reason = "all are the operating system's")]
impl Disk {
    /// Mounts an empty file system. `flags` are those of `mkfs.ext4`.
    pub fn create(&self, size_bytes: u64, flags: &[&str]) -> Result<()> {
        fs::create_dir_all(&self.0)?;
        File::create_new(self.image())?.set_len(size_bytes)?;

        let mut mkfs = command_of("mkfs.ext4");
        output_of(mkfs.args(["-qF", "-m0"]).args(flags).arg(self.image()))?;
        self.mount()
    }

    /// Like [`Disk::create`], with btrfs. That needs 128 MiB, and cannot be shut down.
    pub fn create_btrfs(&self, size_bytes: u64) -> Result<()> {
        fs::create_dir_all(&self.0)?;
        File::create_new(self.image())?.set_len(size_bytes)?;

        output_of(command_of("mkfs.btrfs").arg("-q").arg(self.image()))?;
        self.mount()
    }

    /// The sparse file with its blocks.
    pub fn image(&self) -> PathBuf {
        self.0.with_extension("ext4")
    }

    /// The file that [`Disk::fill`] extends.
    pub fn filler(&self) -> PathBuf {
        self.0.join("filler")
    }

    /// Takes all space that is free now.
    pub fn fill(&self) -> Result<()> {
        let file = File::options()
            .create(true)
            .append(true)
            .open(self.filler())?;
        for step in [1 << 30, 1 << 20, 1 << 10] {
            while fallocate(&file, FallocateFlags::empty(), file.metadata()?.len(), step).is_ok() {}
        }
        Ok(())
    }

    /// Blocks all writes and syncs.
    pub fn freeze(&self) -> Result<()> {
        self.control::<FIFREEZE>(0)
    }

    /// Reverts [`Disk::freeze`].
    pub fn thaw(&self) -> Result<()> {
        self.control::<FITHAW>(0)
    }

    /// Drops all unsynced writes, and makes later ones fail.
    pub fn shut_down(&self) -> Result<()> {
        self.control::<EXT4_IOC_SHUTDOWN>(WRITE_NOTHING)
    }

    /// Makes it work again after [`Disk::shut_down`] and the kill of its processes.
    pub fn remount(&self) -> Result<()> {
        // A killed process keeps its files open for a moment.
        retry(|| output_of(command_of("umount").arg(&self.0)))?;
        self.mount()
    }

    /// Detaches it. The file system ends with the last process that uses it.
    pub fn unmount(&self) -> Result<()> {
        output_of(command_of("umount").arg("--lazy").arg(&self.0)).map(drop)
    }

    fn mount(&self) -> Result<()> {
        let mut mount = command_of("mount");
        output_of(mount.arg("-oloop").arg(self.image()).arg(&self.0)).map(drop)
    }

    #[allow(unsafe_code)]
    fn control<const REQUEST: Opcode>(&self, argument: u32) -> Result<()> {
        let directory = File::open(&self.0)?;
        // SAFETY: none of the requests writes to its argument, which is as large as they expect.
        unsafe { ioctl(&directory, Setter::<REQUEST, u32>::new(argument)) }?;
        Ok(())
    }
}
