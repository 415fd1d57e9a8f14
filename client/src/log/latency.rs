//! The time that this client's appends usually take, by which it tells a slow writer from a hole.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::cluster::options::Options;

/// The shortest delay that is reported, and that counts against a server.
pub(crate) const DELAY_MIN: Duration = Duration::from_millis(25);

/// The latency that is assumed until one has been measured.
const INITIAL_US: u64 = 2_000;

/// A moving average. Concurrent samples may overwrite each other, which does no harm.
pub(crate) struct UsualLatency {
    average_us: AtomicU64,
}

impl Default for UsualLatency {
    fn default() -> Self {
        Self {
            average_us: AtomicU64::new(INITIAL_US),
        }
    }
}

impl UsualLatency {
    /// Adds the duration of an append.
    pub(crate) fn record(&self, time: Duration) {
        let sample = time.as_micros() as u64;
        let old = self.average_us.load(Ordering::Relaxed);
        self.average_us
            .store(old - old / 8 + sample / 8, Ordering::Relaxed);
    }

    /// The average time of the last appends.
    pub(crate) fn usual(&self) -> Duration {
        Duration::from_micros(self.average_us.load(Ordering::Relaxed))
    }

    /// Time for which a hole is left to its writer: a small multiple of the usual latency.
    pub(crate) fn hole_wait(&self, options: &Options) -> Duration {
        let most = options.hole_wait_max;
        (self.usual() * 8).clamp(options.hole_wait_min.min(most), most)
    }
}
