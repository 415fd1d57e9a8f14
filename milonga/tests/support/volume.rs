//! A disk that a test may fill, stall or break: ext4 in a file, on a loop device. Needs root.
//! Cleans up, even when the test fails.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use milonga_host::Clock;
use rustix::fs::{FallocateFlags, fallocate};
use rustix::ioctl::{Opcode, Setter, ioctl};
use tempfile::TempDir;

use super::tools::skip;

/// Prefix of the folders of all volumes. The id of the process that made them follows.
const PREFIX: &str = "milonga-volume-";
/// `FIFREEZE` blocks all writes until `FITHAW`.
const FREEZE: Opcode = 0xc004_5877;
const THAW: Opcode = 0xc004_5878;
/// `EXT4_IOC_SHUTDOWN`, with the flag that writes nothing more: every later write and sync is an
/// I/O error.
const SHUT_DOWN: Opcode = 0x8004_587d;
const WRITE_NOTHING: u32 = 2;

/// An ext4 file system, mounted until it is dropped.
pub(crate) struct Volume {
    home: TempDir,
}

impl Volume {
    /// Creates an empty volume. None, with the reason printed, if this machine or user cannot have
    /// one.
    pub(crate) fn new(mebibytes: u64) -> Option<Self> {
        sweep();
        let prefix = format!("{PREFIX}{}-", std::process::id());
        let home = tempfile::Builder::new().prefix(&prefix).tempdir().unwrap();
        let volume = Self { home };
        match volume.mount(mebibytes) {
            Ok(()) => Some(volume),
            Err(why) => {
                skip(&format!(
                    "no disk to break ({why}); run as root, with e2fsprogs and loop devices"
                ));
                None
            }
        }
    }

    fn mount(&self, mebibytes: u64) -> Result<(), String> {
        let image = self.image();
        let at = self.path();
        let file = File::create(&image).map_err(|why| why.to_string())?;
        file.set_len(mebibytes << 20)
            .map_err(|why| why.to_string())?;
        std::fs::create_dir(&at).map_err(|why| why.to_string())?;
        run("mkfs.ext4", &["-q", "-F", "-m", "0", text(&image)])?;
        run("mount", &["-o", "loop", text(&image), text(&at)])?;
        std::fs::create_dir(self.dir()).map_err(|why| why.to_string())
    }

    fn image(&self) -> PathBuf {
        self.home.path().join("image")
    }

    /// Mount point.
    fn path(&self) -> PathBuf {
        self.home.path().join("disk")
    }

    /// Directory for a server on the volume.
    pub(crate) fn dir(&self) -> PathBuf {
        self.path().join("server")
    }

    /// Takes up space with a file that is not the server's.
    pub(crate) fn take(&self, mebibytes: u64) {
        let file = File::create(self.path().join("other")).unwrap();
        let flags = FallocateFlags::empty();
        fallocate(&file, flags, 0, mebibytes << 20).unwrap();
    }

    /// Extends that file over all space that is free now.
    pub(crate) fn take_all(&self) {
        let mut options = File::options();
        let file = options
            .create(true)
            .append(true)
            .open(self.path().join("other"))
            .unwrap();
        for step in [1 << 20, 1 << 10] {
            while fallocate(
                &file,
                FallocateFlags::empty(),
                file.metadata().unwrap().len(),
                step,
            )
            .is_ok()
            {}
        }
    }

    /// Frees that space.
    pub(crate) fn give_back(&self) {
        std::fs::remove_file(self.path().join("other")).unwrap();
    }

    /// Makes every write and sync fail from now on, as on a failed disk.
    pub(crate) fn shut_down(&self) {
        tell::<SHUT_DOWN>(&self.path(), WRITE_NOTHING).unwrap();
    }

    /// Changes a bit of `text` on the disk, below the page cache of its file system.
    pub(crate) fn damage(&self, text: &str) {
        let bytes = std::fs::read(self.image()).unwrap();
        let mut windows = bytes.windows(text.len());
        let at = windows.position(|it| it == text.as_bytes()).unwrap();
        let image = File::options().write(true).open(self.image()).unwrap();
        image.write_at(&[bytes[at] ^ 4], at as u64).unwrap();
    }

    /// Replaces the disk with an empty one. The server must have ended.
    pub(crate) fn exchange(&self, mebibytes: u64) {
        run("umount", &["--lazy", text(&self.path())]).unwrap();
        std::fs::remove_file(self.image()).unwrap();
        std::fs::remove_dir(self.path()).unwrap();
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
            let frozen = Frozen::new(self.path());
            clock.sleep(still).await;
            drop(frozen);
            clock.sleep(between).await;
        }
    }
}

impl Drop for Volume {
    fn drop(&mut self) {
        // Lazily, since processes that were killed may not have ended yet.
        let _ = run("umount", &["--lazy", text(&self.path())]);
    }
}

/// A volume whose writes are blocked until this is dropped.
struct Frozen(PathBuf);

impl Frozen {
    fn new(at: PathBuf) -> Self {
        tell::<FREEZE>(&at, 0).unwrap();
        Self(at)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = tell::<THAW>(&self.0, 0);
    }
}

#[allow(unsafe_code)]
fn tell<const WHAT: Opcode>(at: &Path, argument: u32) -> std::io::Result<()> {
    let directory = File::open(at)?;
    // SAFETY: none of the three requests writes to its argument, which is as large as they expect.
    unsafe { ioctl(&directory, Setter::<WHAT, u32>::new(argument)) }?;
    Ok(())
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Runs a tool, and returns its output.
fn run(tool: &str, args: &[&str]) -> Result<String, String> {
    let mut command = Command::new(tool);
    let output = command
        .args(args)
        .stdin(Stdio::null())
        .output()
        .map_err(|why| format!("{tool}: {why}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    let first = said.lines().next().unwrap_or("it failed");
    Err(first.to_owned())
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
            let _ = tell::<THAW>(Path::new(point), 0);
            let _ = run("umount", &["--lazy", point]);
            let _ = Path::new(point).parent().map(std::fs::remove_dir_all);
        }
    }
}
