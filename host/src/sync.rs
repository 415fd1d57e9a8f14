//! Synchronisation primitives: the standard library's and tokio's.
//!
//! With `--cfg shuttle`, those of shuttle, which runs one thread at a time and may switch at each
//! lock and notification. Tests then see interleavings that are rare on real machines. Time does
//! not advance there.

pub mod watch;

use std::sync::{PoisonError, TryLockError};

#[cfg(shuttle)]
use shuttle::sync as locks;
#[cfg(not(shuttle))]
use std::sync as locks;

pub use locks::{MutexGuard, atomic};

#[cfg(not(shuttle))]
pub use {
    tokio::sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard, Notify},
    tokio::task::{JoinSet, yield_now},
};

#[cfg(shuttle)]
pub use {
    shuttle::future::spawn,
    shuttle_tokio::sync::{Mutex as AsyncMutex, MutexGuard as AsyncMutexGuard, Notify},
    shuttle_tokio::task::{join_set::JoinSet, yield_now},
};

/// A mutex that ignores poisoning: it stays usable after a holder panics.
#[derive(Debug, Default)]
pub struct Mutex<T>(locks::Mutex<T>);

impl<T> Mutex<T> {
    /// Protects `value`.
    pub const fn new(value: T) -> Self {
        Self(locks::Mutex::new(value))
    }

    /// Waits for the value.
    pub fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The value, unless another thread holds it.
    pub fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        match self.0.try_lock() {
            Ok(value) => Some(value),
            Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }
}

/// Runs `test` in many random interleavings. A deadlock is a failure.
#[cfg(shuttle)]
pub fn in_any_order<T: Future<Output = ()>>(test: impl Fn() -> T + Send + Sync + 'static) {
    const RUNS: usize = 20_000;
    let test = std::sync::Arc::new(move || shuttle::future::block_on(test()));
    let again = std::sync::Arc::clone(&test);
    shuttle::check_random(move || test(), RUNS);
    // Few thread switches, at critical points.
    shuttle::check_pct(move || again(), RUNS, 3);
}
