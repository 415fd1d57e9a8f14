//! Background tasks that end with their owner.
//!
//! - NODE-2 A server or a front end ends when one of its essential tasks panics. A machine
//!   starts a front end again; a server, or a front end that runs alone, ends its process.

use std::future::{Future, pending, poll_fn};
use std::panic::resume_unwind;
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;

use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::sync::{JoinSet, Mutex};
use crate::{BoxFuture, Clock};

/// Background tasks of one node. Dropping the last clone, or [`Tasks::abort_all`], ends them all,
/// which simulates a crash.
///
/// A task must not keep a clone of its own `Tasks`: hold a [`WeakTasks`] instead.
#[derive(Clone, Debug, Default)]
pub struct Tasks(Arc<TaskSet>);

#[derive(Debug, Default)]
struct TaskSet {
    running: Mutex<JoinSet<()>>,
    first_panic: OnceLock<TaskPanic>,
    has_panicked: CancellationToken,
}

/// An essential task, which this names, has panicked. Its role cannot work any more.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the task `{0}` panicked; please report this bug")]
pub struct TaskPanic(pub &'static str);

/// Reports to the set if it is dropped by a panic.
struct PanicGuard {
    name: &'static str,
    set: Weak<TaskSet>,
}

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Some(set) = self.set.upgrade()
        {
            set.first_panic.get_or_init(|| TaskPanic(self.name));
            set.has_panicked.cancel();
        }
    }
}

impl Tasks {
    /// Makes an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Starts `future` in the background. Must be called inside a runtime. A panic ends only this
    /// task, which suits work that changes no shared state.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(future));
    }

    /// Like [`Tasks::spawn`], for a task that its role cannot do without: [`Tasks::until_panic`]
    /// reports its panic under this `name`.
    pub fn spawn_essential(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        let guard = self.panic_guard(name);
        let future: BoxFuture<'static, ()> = Box::pin(future);
        self.spawn(async move {
            let _guard = guard;
            future.await;
        });
    }

    /// Makes a thread essential while it holds the result: [`Tasks::until_panic`] reports its panic
    /// under this `name`.
    pub fn panic_guard(&self, name: &'static str) -> impl Send + use<> {
        self.downgrade().panic_guard(name)
    }

    /// Waits until an essential task has panicked, and names the first (NODE-2).
    pub async fn until_panic(&self) -> TaskPanic {
        self.0.has_panicked.cancelled().await;
        *self
            .0
            .first_panic
            .get()
            .expect("it is set before the signal")
    }

    /// Not generic, so that the runtime's code for a task is compiled once.
    fn spawn_boxed(&self, future: BoxFuture<'static, ()>) {
        let mut tasks = self.0.running.lock();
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
        self.0.running.lock().abort_all();
    }
}

/// Runs blocking `work` on another thread. Under simulation it runs on the calling one, to keep the
/// order. A panic of `work` becomes one of the caller.
pub async fn run_blocking<T: Send + 'static>(
    clock: &Clock,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if clock.is_simulated() {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        // The runtime is shutting down.
        Err(_) => pending().await,
    }
}

/// Like [`run_blocking`], without waiting for the other thread. Must be called inside a runtime.
pub fn start_blocking(clock: &Clock, work: impl FnOnce() + Send + 'static) {
    if clock.is_simulated() {
        work();
    } else {
        tokio::task::spawn_blocking(work);
    }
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
pub struct WeakTasks(Weak<TaskSet>);

impl WeakTasks {
    /// Starts `future` in the background, or drops it if the node has ended. Must be called inside
    /// a runtime.
    pub fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        if let Some(tasks) = self.0.upgrade() {
            Tasks(tasks).spawn(future);
        }
    }

    /// See [`Tasks::panic_guard`].
    pub fn panic_guard(&self, name: &'static str) -> impl Send + use<> {
        PanicGuard {
            name,
            set: self.0.clone(),
        }
    }

    /// Like [`WeakTasks::spawn`], for [`Tasks::spawn_essential`].
    pub fn spawn_essential(
        &self,
        name: &'static str,
        future: impl Future<Output = ()> + Send + 'static,
    ) {
        if let Some(tasks) = self.0.upgrade() {
            Tasks(tasks).spawn_essential(name, future);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    /// NODE-2.
    #[tokio::test]
    async fn only_the_panic_of_an_essential_task_is_reported() {
        let tasks = Tasks::new();
        tasks.spawn(async { panic!("in one request") });
        tasks.spawn_essential("ends", async {});
        tasks.spawn_essential("is aborted", pending());
        tokio::task::yield_now().await;
        tasks.abort_all();
        tokio::task::yield_now().await;
        assert_eq!(tasks.until_panic().now_or_never(), None);

        tasks.spawn_essential("commits", async {
            run_blocking(&Clock::real(), || panic!("planted")).await;
        });

        let reported = Clock::real()
            .within(Duration::from_secs(60), tasks.until_panic())
            .await;
        assert_eq!(reported.ok(), Some(TaskPanic("commits")));
    }
}
