//! A file system for every server with data, so that its power can be cut and its disk filled.
//!
//! Each is an ext4 image, mounted in the namespace of this run, so that the mounts end with the
//! run.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result};
use runner::Disk;
use rustix::process::Signal;

use crate::cluster::Cluster;
use crate::sandbox::run;

/// Maximum size of an image, which is sparse.
const BYTES: u64 = 16 << 30;
/// The server's directory on its disk.
const DATA: &str = "data";

/// The disks, by server.
pub(super) struct Disks(BTreeMap<String, Disk>);

impl Disks {
    /// Moves the data of each server of `cluster` to a disk of its own. The servers must not run.
    pub(super) fn make(cluster: &Path, servers: &[String]) -> Result<Self> {
        let mut made = BTreeMap::new();
        for name in servers {
            let kept = cluster.join(name);
            let disk = Disk(cluster.join("disks").join(name));
            disk.create(BYTES, &[])?;

            run("cp", &["-a", &text(&kept), &text(&disk.0.join(DATA))])?;
            // The copy is still in memory, and a power failure must not lose it.
            run("sync", &["-f", &text(&disk.0)])?;
            std::fs::remove_dir_all(&kept)?;
            std::os::unix::fs::symlink(disk.0.join(DATA), &kept)?;
            made.insert(name.clone(), disk);
        }
        Ok(Self(made))
    }

    fn of(&self, server: &str) -> Result<&Disk> {
        self.0.get(server).context("it has a disk")
    }

    /// Cuts the power of a server, which loses its unsynced writes.
    pub(super) fn cut_power(&self, cluster: &Cluster, server: &str) -> Result<()> {
        let disk = self.of(server)?;
        disk.shut_down()?;
        cluster.signal(server, Signal::KILL)?;
        disk.remount()
    }

    /// Fills the disk of `server`.
    pub(super) fn fill(&self, server: &str) -> Result<()> {
        self.of(server)?.fill()
    }

    /// Frees the space again.
    pub(super) fn empty(&self, server: &str) -> Result<()> {
        Ok(std::fs::remove_file(self.of(server)?.filler())?)
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        for disk in self.0.values() {
            let _ = disk.unmount();
        }
    }
}

fn text(path: &Path) -> String {
    path.display().to_string()
}
