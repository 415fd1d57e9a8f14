//! Clock of a node: monotonic time, sleeping, deadlines, and wall clock time. The only file that
//! uses the system clock.
//!
//! Based on tokio's clock, which a simulation pauses and advances. A node whose clock runs fast or
//! slow is a [`Clock`] with a rate.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;

/// Instant of a monotonic clock. Only differences are meaningful.
#[derive(Copy, Clone, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct Moment(tokio::time::Instant);

impl Moment {
    /// Instant `after` later.
    pub fn plus(self, after: Duration) -> Self {
        // Practically never, but within the range of the runtime's timer.
        const FAR: Duration = Duration::from_hours(365 * 24);
        Self(self.0.checked_add(after.min(FAR)).unwrap_or(self.0 + FAR))
    }

    /// Time since `earlier`; zero if this is before it.
    pub fn since(self, earlier: Self) -> Duration {
        self.0.saturating_duration_since(earlier.0)
    }
}

/// Whole milliseconds of `time`, or the most that fit.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Error of a deadline that passed before the future was ready.
#[derive(Copy, Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the deadline passed")]
pub struct DeadlineElapsed;

/// Source of time for a node.
#[derive(Clone, Debug)]
pub struct Clock {
    /// Parts per million by which this node's clock runs fast (or slow, if negative).
    rate_ppm: i32,
    /// Simulated wall clock; none: the real one.
    wall: Option<SimulatedWall>,
}

/// Wall clock of a simulated machine. Clones share it.
#[derive(Clone, Debug)]
struct SimulatedWall {
    /// Milliseconds since 1970 at `from`.
    start_ms: u64,
    from: Moment,
    /// Offset by which it was set forward, or back.
    ahead_ms: Arc<AtomicI64>,
}

impl Default for Clock {
    fn default() -> Self {
        Self::real()
    }
}

impl Clock {
    /// Real clock of the machine.
    pub fn real() -> Self {
        Self {
            rate_ppm: 0,
            wall: None,
        }
    }

    /// Simulated clock that runs `rate_ppm` parts per million fast, with a wall clock that starts
    /// at `wall_ms`. Call it inside the runtime whose time it uses.
    #[allow(clippy::disallowed_methods)]
    pub fn simulated(rate_ppm: i32, wall_ms: u64) -> Self {
        Self {
            rate_ppm,
            wall: Some(SimulatedWall {
                start_ms: wall_ms,
                from: Moment(tokio::time::Instant::now()),
                ahead_ms: Arc::default(),
            }),
        }
    }

    /// True for a simulated clock.
    pub fn is_simulated(&self) -> bool {
        self.wall.is_some()
    }

    /// Sets the wall clock of a simulated machine `ahead_ms` ahead of its undisturbed time, or
    /// behind it. [`Clock::now`] is not affected.
    pub fn set_wall(&self, ahead_ms: i64) {
        if let Some(wall) = &self.wall {
            wall.ahead_ms.store(ahead_ms, Ordering::Relaxed);
        }
    }

    /// Current time.
    #[allow(clippy::disallowed_methods)]
    pub fn now(&self) -> Moment {
        Moment(tokio::time::Instant::now())
    }

    /// Waits for `time` by this node's clock.
    #[allow(clippy::disallowed_methods)]
    pub async fn sleep(&self, time: Duration) {
        #[cfg(shuttle)]
        std::future::pending::<()>().await;
        tokio::time::sleep(self.scaled(time)).await;
    }

    /// Waits until `moment`.
    pub async fn sleep_until(&self, moment: Moment) {
        tokio::time::sleep_until(moment.0).await;
    }

    /// Waits for `future`, at most for `time` from this call.
    ///
    /// # Errors
    /// [`DeadlineElapsed`]; the future is dropped then.
    #[allow(clippy::disallowed_methods)]
    #[cfg_attr(shuttle, allow(unused_variables))]
    pub fn within<F: Future>(
        &self,
        time: Duration,
        future: F,
    ) -> impl Future<Output = Result<F::Output, DeadlineElapsed>> + use<F> {
        #[cfg(shuttle)]
        return future.map(Ok);
        // An `async fn` would hold two copies of the future.
        #[cfg(not(shuttle))]
        tokio::time::timeout(self.scaled(time), future).map(|it| it.map_err(|_| DeadlineElapsed))
    }

    /// Milliseconds since 1970. For display and certificates; the protocol does not depend on it.
    #[allow(clippy::disallowed_methods)]
    pub fn wall_ms(&self) -> u64 {
        match &self.wall {
            Some(wall) => {
                let passed_ms = self.now().since(wall.from).as_millis() as u64;
                let ahead_ms = wall.ahead_ms.load(Ordering::Relaxed);
                (wall.start_ms + passed_ms).saturating_add_signed(ahead_ms)
            }
            None => SystemTime::now()
                .duration_since(SystemTime::UNIX_EPOCH)
                .map_or(0, |since| since.as_millis() as u64),
        }
    }

    fn scaled(&self, time: Duration) -> Duration {
        match self.rate_ppm {
            0 => time,
            ppm => time.mul_f64(1_000_000.0 / f64::from(1_000_000 + ppm).max(1.0)),
        }
    }
}
