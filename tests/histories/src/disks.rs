//! A file system for every server with data, so that its power can be cut and its disk filled.
//!
//! Each is an ext4 image, mounted in the namespace of this run, so that the mounts end with the
//! run.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};
use milonga_host::Clock;
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::sandbox::run;

/// Maximum size of an image, which is sparse.
const BYTES: u64 = 16 << 30;
/// Maximum time for which a killed process keeps its files open.
const GONE_WITHIN: Duration = Duration::from_secs(10);
/// The server's directory on its disk.
const DATA: &str = "data";
/// A file that takes all free space.
const FILLER: &str = "filler";

/// The disks, by server.
pub(super) struct Disks(BTreeMap<String, PathBuf>);

impl Disks {
    /// Moves the data of each server of `cluster` to a disk of its own. The servers must not run.
    pub(super) fn make(cluster: &Path, servers: &[String]) -> Result<Self> {
        let disks = cluster.join("disks");
        std::fs::create_dir(&disks)?;
        let mut made = BTreeMap::new();
        for name in servers {
            let kept = cluster.join(name);
            let disk = disks.join(name);
            let image = image(&disk);
            std::fs::create_dir(&disk)?;
            std::fs::File::create(&image)?.set_len(BYTES)?;
            run("mkfs.ext4", &["-q", "-m", "0", &text(&image)])?;
            mount(&disk)?;
            run("cp", &["-a", &text(&kept), &text(&disk.join(DATA))])?;
            // The copy is still in memory, and a power failure must not lose it.
            run("sync", &["-f", &text(&disk)])?;
            std::fs::remove_dir_all(&kept)?;
            std::os::unix::fs::symlink(disk.join(DATA), &kept)?;
            made.insert(name.clone(), disk);
        }
        Ok(Self(made))
    }

    fn of(&self, server: &str) -> Result<&Path> {
        let disk = self.0.get(server).context("it has a disk")?;
        Ok(disk)
    }

    /// Cuts the power of a server, which loses its unsynced writes.
    pub(super) async fn cut_power(&self, cluster: &Cluster, server: &str) -> Result<()> {
        let disk = self.of(server)?;
        run("xfs_io", &["-x", "-c", "shutdown", &text(disk)])?;
        cluster.signal(server, Signal::KILL)?;
        let clock = Clock::real();
        let until = clock.now().plus(GONE_WITHIN);
        while let Err(why) = run("umount", &[&text(disk)]) {
            if clock.now() > until {
                return Err(why);
            }
            clock.sleep(Duration::from_millis(20)).await;
        }
        mount(disk)
    }

    /// Fills the disk of `server`.
    pub(super) fn fill(&self, server: &str) -> Result<()> {
        let disk = self.of(server)?;
        let filler = std::fs::File::create(disk.join(FILLER))?;
        let left = statvfs(disk)?;
        // The file system needs space for metadata, too, so the last part may not fit.
        let mut step = left.f_bavail * left.f_frsize;
        let mut length = 0;
        while step >= left.f_frsize {
            match fallocate(&filler, FallocateFlags::empty(), length, step) {
                Ok(()) => length += step,
                Err(_) => step /= 2,
            }
        }
        Ok(())
    }

    /// Frees the space again.
    pub(super) fn empty(&self, server: &str) -> Result<()> {
        Ok(std::fs::remove_file(self.of(server)?.join(FILLER))?)
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for disk in self.0.values() {
            // A busy mount ends with the last process that uses it.
            let _ = run("umount", &["--lazy", &text(disk)]);
        }
    }
}

fn image(disk: &Path) -> PathBuf {
    disk.with_extension("ext4")
}

fn mount(disk: &Path) -> Result<()> {
    run("mount", &["-o", "loop", &text(&image(disk)), &text(disk)])
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
