//! A link that is slow and loses packets. While it exists, all packets that a node sends and
//! receives pass through this process, which delays or drops them. It needs TUN devices, not the
//! kernel's `netem`.
//!
//! ```text
//!   node: route to all others ─▶ tun ─▶ kept ─▶ tun ─▶ router
//!                                tun ◀─ kept ◀─ tun ◀─ route to the node
//! ```
//!
//! Both routes are more specific than the node's usual ones, and vanish with the devices: dropping
//! the link restores the old one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{Read, Write};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use milonga_host::{Clock, Moment, Random};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{Mode, OFlags};
use rustix::ioctl::{Setter, ioctl};

/// `TUNSETIFF`, and its flags for whole IP packets without a prefix.
const SET_NAME: rustix::ioctl::Opcode = 0x4004_54ca;
const PACKETS_ONLY: u16 = 0x1001;
/// Maximum size of a packet.
const PACKET_BYTES_MAX: usize = 64 << 10;
/// Maximum wait for a packet, after which a thread checks whether it must stop.
const NAP: Duration = Duration::from_millis(20);

/// Faults of the link, in each direction.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Slow {
    pub(crate) delay: Duration,
    /// Maximum random deviation from the delay, in both directions. Packets may overtake each
    /// other.
    pub(crate) jitter: Duration,
    /// Lost packets per thousand.
    pub(crate) lost: u64,
}

/// A slow link, until it is dropped.
pub(crate) struct SlowLink {
    stop: Arc<AtomicBool>,
    carried: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl SlowLink {
    /// Carries packets from each of the two devices to the other.
    pub(super) fn new(devices: [File; 2], slow: Slow) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let carried = Arc::new(AtomicU64::new(0));
        let until = Arc::clone(&stop);
        let count = Arc::clone(&carried);
        let thread = std::thread::spawn(move || {
            super::load::runtime().block_on(async { carry(&devices, slow, &until, &count) });
        });
        let thread = Some(thread);
        Self {
            stop,
            carried,
            thread,
        }
    }

    /// Number of packets delivered so far.
    pub(crate) fn carried(&self) -> u64 {
        self.carried.load(Ordering::Relaxed)
    }
}

impl Drop for SlowLink {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

/// Creates a TUN device in the network namespace of this thread.
#[allow(unsafe_code)]
pub(super) fn device(name: &str) -> std::io::Result<File> {
    #[repr(C)]
    struct ObjectId {
        name: [u8; 16],
        flags: u16,
        rest: [u8; 22],
    }
    let mut named = ObjectId {
        name: [0; 16],
        flags: PACKETS_ONLY,
        rest: [0; 22],
    };
    named.name[..name.len()].copy_from_slice(name.as_bytes());
    let flags = OFlags::RDWR | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file: File = rustix::fs::open("/dev/net/tun", flags, Mode::empty())?.into();
    // SAFETY: the call reads a name that ends with a zero, and flags; `named` is as large as it
    // expects.
    unsafe { ioctl(&file, Setter::<SET_NAME, ObjectId>::new(named)) }?;
    Ok(file)
}

fn carry(devices: &[File; 2], slow: Slow, stop: &AtomicBool, carried: &AtomicU64) {
    let clock = Clock::real();
    let random = Random::real();
    let mut kept: BTreeMap<(Moment, u64), (usize, Vec<u8>)> = BTreeMap::new();
    let mut number = 0;
    let mut packet = vec![0; PACKET_BYTES_MAX];
    while !stop.load(Ordering::Relaxed) {
        let now = clock.now();
        while let Some(first) = kept.first_entry()
            && first.key().0 <= now
        {
            let (to, packet) = first.remove();
            // A full queue drops the packet, as on a real link.
            let _ = (&devices[to]).write(&packet);
            carried.fetch_add(1, Ordering::Relaxed);
        }
        let due = kept.first_key_value().map(|((due, _), _)| due.since(now));
        wait(devices, due.map_or(NAP, |due| due.min(NAP)));
        for (from, mut device) in devices.iter().enumerate() {
            while let Ok(length) = device.read(&mut packet) {
                if random.below(1_000) < slow.lost {
                    continue;
                }
                let spread = slow.jitter.as_micros() as u64 * 2 + 1;
                let jitter = Duration::from_micros(random.below(spread));
                let due = clock
                    .now()
                    .plus((slow.delay + jitter).saturating_sub(slow.jitter));
                number += 1;
                kept.insert((due, number), (1 - from, packet[..length].to_vec()));
            }
        }
    }
}

/// Waits until one of the devices has a packet, or the time is over.
fn wait(devices: &[File; 2], within: Duration) {
    let mut polled = devices
        .each_ref()
        .map(|device| PollFd::from_borrowed_fd(device.as_fd(), PollFlags::IN));
    let within = Timespec {
        tv_sec: 0,
        tv_nsec: within.subsec_nanos().into(),
    };
    let _ = poll(&mut polled, Some(&within));
}
