//! Background tasks that end with their owner.

use std::future::{Future, pending, poll_fn};
use std::panic::resume_unwind;
use std::sync::{Arc, Weak};
use std::task::Poll;

use tokio_util::task::AbortOnDropHandle;

use crate::sync::{JoinSet, Mutex};
use crate::{BoxFuture, Clock};

/// Background tasks of one node. Dropping the last clone, or [`Tasks::abort_all`], ends them all,
/// which simulates a crash.
///
/// A task must not keep a clone of its own `Tasks`: hold a [`WeakTasks`] instead.
#[derive(Clone, Debug, Default)]
pub struct Tasks(Arc<Mutex<JoinSet<()>>>);

impl Tasks {
    /// Makes an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts `future` in the background. Must be called inside a runtime.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.0.lock();
        #[cfg(not(shuttle))]
        while tasks.try_join_next().is_some() {}
        tasks.spawn(future);
    }

    /// Handle for use inside a task: it can spawn, but does not keep the tasks alive.
    pub fn downgrade(&self) -> WeakTasks {
        WeakTasks(Arc::downgrade(&self.0))
    }

    /// Ends every task at its next await.
    pub fn abort_all(&self) {
        self.0.lock().abort_all();
    }
}

/// Runs blocking `work` on another thread. Under simulation it runs on the calling one, to keep the
/// order.
pub async fn run_blocking(clock: &Clock, work: impl FnOnce() + Send + 'static) {
    if clock.is_simulated() {
        return work();
    }
    // A panic has been reported already.
    let _ = tokio::task::spawn_blocking(work).await;
}

/// Runs `work` so that it goes on while the returned future is not polled, and ends when that is
/// dropped. For work that waits for or holds a lock: the caller's future may pause for any time, as
/// in a buffered stream. Work that does not wait needs no task.
pub async fn run_unpaused<T: Send + 'static>(mut work: BoxFuture<'static, T>) -> T {
    if let Poll::Ready(result) = poll_fn(|cx| Poll::Ready(work.as_mut().poll(cx))).await {
        return result;
    }
    match AbortOnDropHandle::new(tokio::spawn(work)).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => pending().await,
    }
}

/// Weak handle to the tasks of one node.
#[derive(Clone, Debug)]
pub struct WeakTasks(Weak<Mutex<JoinSet<()>>>);

impl WeakTasks {
    /// Starts `future` in the background, or drops it if the node has ended. Must be called inside
    /// a runtime.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = self.0.upgrade() {
            Tasks(tasks).spawn(future);
        }
    }
}
