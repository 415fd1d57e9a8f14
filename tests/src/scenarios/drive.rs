//! The disk of a simulated machine, with the faults of the run's profile and those that a scenario
//! asks for.

use std::io::{ErrorKind, IoSlice};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use milonga_host::memory_disk::{DiskOperation, OperationOutcome, SECTOR_BYTES};
use milonga_host::sync::Mutex;
use milonga_host::{Disk, MemoryDisk, Random};
use tokio::sync::Notify;

use crate::sim::faults::{chance, flip, pick};
use crate::sim::{NodeId, World};

const DISK_BYTES: u64 = 64 << 20;

/// A disk with faults. It reports a power failure to the machine.
pub struct Drive {
    world: World,
    of: String,
    disk: Mutex<MemoryDisk>,
    torn: bool,
    lies: bool,
    state: Arc<State>,
}

/// Current faults.
#[derive(Default)]
struct State {
    /// The machine lost its power in the middle of a write.
    powerless: AtomicBool,
    /// The machine keeps its power from now on.
    kept: AtomicBool,
    notice: Notify,
    /// Writes and syncs fail.
    failing: AtomicBool,
    /// The next write lands in a wrong place and reports success.
    astray: AtomicBool,
    /// The contents are damaged, so a server may refuse to start.
    spoilt: AtomicBool,
    sync_time: Mutex<Duration>,
}

impl Drive {
    /// Makes an empty disk. With `torn`, unsynced writes may survive a crash in part; with `lies`,
    /// syncs may do nothing.
    pub fn new(world: &World, of: &str, torn: bool, lies: bool) -> Self {
        let drive = Self {
            world: world.clone(),
            of: of.to_owned(),
            disk: Mutex::new(MemoryDisk::new(DISK_BYTES)),
            torn,
            lies,
            state: Arc::default(),
        };
        drive.fail_as_said(&drive.disk());
        drive
    }

    /// True if syncs may do nothing.
    pub fn lies(&self) -> bool {
        self.lies
    }

    fn disk(&self) -> MemoryDisk {
        let disk = self.disk.lock();
        disk.clone()
    }

    /// Replaces the disk with an empty one.
    pub fn wipe(&self) {
        self.replace(MemoryDisk::new(DISK_BYTES));
        self.state.spoilt.store(false, Ordering::Relaxed);
    }

    /// Copies the contents, for [`Drive::replace`].
    pub fn copy(&self) -> MemoryDisk {
        self.disk().snapshot()
    }

    /// Replaces the disk. Its server must be down.
    pub fn replace(&self, disk: MemoryDisk) {
        self.fail_as_said(&disk);
        *self.disk.lock() = disk;
    }

    /// Deletes all data files, or only the newest.
    pub fn lose_data(&self, only_newest: bool) {
        let disk = self.disk().attach();
        let mut names = self.data_files();
        if only_newest {
            names = names.split_off(names.len().saturating_sub(1));
        }
        for name in names {
            disk.remove(&name).expect("the file is there");
        }
        disk.sync_names().expect("a disk that works");
    }

    /// Cuts the end off the newest data file.
    pub fn cut_data(&self, random: &Random) {
        let medium = self.disk();
        let disk = self.disk().attach();
        let Some(name) = self.data_files().pop() else {
            return;
        };
        let bytes = medium.bytes(&name).expect("the file is there");
        let cut = *pick(random, &[64, 4_096, bytes.len() as u64 / 2]);
        let left = &bytes[..bytes.len().saturating_sub(cut as usize)];
        disk.remove(&name).expect("the file is there");
        let file = disk
            .create(&name, left.len() as u64)
            .expect("there was more room before");
        file.write_at(0, &[IoSlice::new(left)])
            .and_then(|()| file.sync())
            .and_then(|()| disk.sync_names())
            .expect("a disk that works");
    }

    /// Names of a log unit's data files, oldest first.
    fn data_files(&self) -> Vec<String> {
        self.disk()
            .names()
            .into_iter()
            .filter(|name| name.strip_suffix(".data").is_some())
            .collect()
    }

    /// The contents of a log unit's data files.
    pub fn data(&self) -> Vec<Vec<u8>> {
        let names = self.data_files();
        names
            .iter()
            .filter_map(|name| self.disk().bytes(name))
            .collect()
    }

    /// Flips a bit in each copy of `payload`.
    pub fn damage(&self, payload: &[u8]) {
        for (name, bytes) in self.data_files().iter().zip(self.data()) {
            for at in memchr::memmem::find_iter(&bytes, payload) {
                self.disk().flip(name, at as u64, 1);
            }
        }
    }

    /// Flips some bits.
    pub fn rot(&self, random: &Random) {
        let disk = self.disk();
        let names = disk.names();
        self.state.spoilt.store(true, Ordering::Relaxed);
        for _ in 0..=random.below(20) {
            let name = pick(random, &names);
            let size = disk.bytes(name).map_or(0, |bytes| bytes.len() as u64);
            if size > 0 {
                disk.flip(name, random.below(size), 1 << random.below(8));
            }
        }
    }

    /// Makes the next write land in a wrong place, or cancels that.
    pub fn misdirect_write(&self, is_lost: bool) {
        self.state.spoilt.store(true, Ordering::Relaxed);
        self.state.astray.store(is_lost, Ordering::Relaxed);
    }

    /// Prevents power failures from now on.
    pub fn keep_power(&self) {
        self.state.kept.store(true, Ordering::Relaxed);
    }

    /// True between a power failure and the crash that follows it.
    pub fn is_powerless(&self) -> bool {
        self.state.powerless.load(Ordering::Relaxed)
    }

    /// Makes writes and syncs fail, or work again.
    pub fn set_failing(&self, is_failing: bool) {
        self.state.failing.store(is_failing, Ordering::Relaxed);
    }

    /// Makes each sync of a log unit take `time`.
    pub fn set_sync_time(&self, time: Duration) {
        *self.state.sync_time.lock() = time;
    }

    /// The time that a sync takes.
    pub fn sync_time(&self) -> Duration {
        *self.state.sync_time.lock()
    }

    /// Fills the disk, or frees it.
    pub fn set_full(&self, is_full: bool) {
        let capacity = if is_full { 0 } else { DISK_BYTES };
        self.disk().set_capacity(capacity);
    }

    fn fail_as_said(&self, disk: &MemoryDisk) {
        let random = self.world.random(&format!("disk of {}", self.of));
        let world = self.world.clone();
        let torn = self.torn;
        let lies = self.lies;
        let state = Arc::clone(&self.state);
        disk.set_faults(Some(Box::new(move |operation| {
            if state.powerless.load(Ordering::Relaxed) {
                return OperationOutcome::Fail(ErrorKind::Other);
            }
            let is_read = matches!(operation, DiskOperation::Read { .. });
            if !is_read && state.failing.load(Ordering::Relaxed) {
                return OperationOutcome::Fail(ErrorKind::Other);
            }
            match operation {
                DiskOperation::Write { .. } if state.astray.swap(false, Ordering::Relaxed) => {
                    world.count("write that went astray");
                    OperationOutcome::Astray(random.below(256) * SECTOR_BYTES)
                }
                DiskOperation::Write { len, .. }
                    if torn
                        && world.has_faults()
                        && !state.kept.load(Ordering::Relaxed)
                        && chance(&random, 2_000) =>
                {
                    state.powerless.store(true, Ordering::Relaxed);
                    state.notice.notify_one();
                    // In half of the cases the whole write reached the disk's cache.
                    let reached = if flip(&random) {
                        *len
                    } else {
                        random.below(*len + 1)
                    };
                    OperationOutcome::Stop(reached)
                }
                DiskOperation::Sync { .. } if lies && world.has_faults() && flip(&random) => {
                    world.count("sync that lied");
                    OperationOutcome::Lie
                }
                _ => OperationOutcome::Done,
            }
        })));
    }

    /// From now on a power failure of this disk crashes node `id`, which then starts again.
    pub fn supply(self: &Arc<Self>, id: NodeId) {
        let drive = Arc::clone(self);
        let random = self.world.random(&format!("power of {}", self.of));
        self.world.watch(async move {
            let world = &drive.world;
            let sleep = |time_ms| world.clock().sleep(Duration::from_millis(time_ms));
            loop {
                drive.state.notice.notified().await;

                // The process may see its write fail before it ends.
                sleep(*pick(&random, &[0, 0, 5, 2_000])).await;
                world.count("power failed in a write");
                if world.is_up(id) {
                    world.crash(id);
                }

                sleep(random.below(3_000)).await;
                drive.start(world, id).await;
            }
        });
    }

    /// Restarts server `id`. A server may refuse a damaged or failing disk, and then stays down.
    /// Any other failure is a violation.
    pub async fn start(&self, world: &World, id: NodeId) {
        let Err(why) = world.start(id).await else {
            return;
        };
        let state = &self.state;
        if state.spoilt.load(Ordering::Relaxed) || state.failing.load(Ordering::Relaxed) {
            world.count("a spoilt disk was refused");
            world.note(&format!("{}: {why}", self.of));
            world.bury(id);
        } else {
            world.violation(format!("{} does not start again: {why}", self.of));
        }
    }

    /// The disk as the next process sees it.
    pub fn attach(&self) -> Arc<dyn Disk> {
        self.disk().attach()
    }

    /// Applies a crash of the process, or a power failure: each unsynced sector then has its old or
    /// its new contents.
    pub fn crashed(&self, random: &Random) {
        let power_loss = self.state.powerless.load(Ordering::Relaxed) || flip(random);
        if self.lies || self.torn && power_loss {
            let disk = self.disk();
            let names = random.below(disk.unsynced_names() as u64 + 1) as usize;
            let survival = *pick(random, &[0, 300_000, 700_000, 1_000_000]);
            disk.crash(names, &mut |_, _| chance(random, survival));
        } else {
            self.disk().kill();
        }
        self.state.powerless.store(false, Ordering::Relaxed);
    }
}
