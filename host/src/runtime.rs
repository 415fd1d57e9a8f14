//! Threads of a process: one runs all tasks; in a log unit, a second runs the tasks that write to
//! disk, and a third those that read from it.
//!
//! A thread in `fdatasync` answers no requests, so with a single one, a server with a slow disk
//! would look dead. Threads that share all tasks would wake each other for every request.
//! Quick commits may run on the first thread, if a standby covers for it (`runtime/inline.rs`).

mod inline;

use std::future::Future;
use std::{io, thread};

use tokio::runtime::Builder;

pub use self::inline::InlineJobs;
use crate::{Tasks, ask_for_short_slice};

/// Tokio runtime that runs everything on the calling thread, with a short scheduling slice.
#[derive(Debug)]
pub struct Runtime(tokio::runtime::Runtime);

impl Runtime {
    /// Makes a runtime. Threads that are started later get short slices, too.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn new() -> io::Result<Self> {
        ask_for_short_slice();
        Ok(Self(Builder::new_current_thread().enable_all().build()?))
    }

    /// Makes a runtime whose tasks share `threads` threads. With more than one, it can do more in
    /// all, but each request costs more, since the threads wake each other.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn with_threads(threads: usize) -> io::Result<Self> {
        if threads <= 1 {
            return Self::new();
        }
        ask_for_short_slice();
        Ok(Self(
            Builder::new_multi_thread()
                .worker_threads(threads)
                .enable_all()
                .build()?,
        ))
    }

    /// Runs `future` to its end on the calling thread.
    pub fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.0.block_on(future)
    }

    /// Like [`Runtime::block_on`], and also runs `jobs` on the calling thread. `future` waits for
    /// them however long they block, so it should only start and stop tasks.
    ///
    /// # Errors
    /// Errors of the operating system, before `future` has begun.
    pub fn block_on_with<F: Future>(&self, jobs: &InlineJobs, future: F) -> io::Result<F::Output> {
        jobs.run(&self.0, future)
    }
}

/// Threads for tasks that wait for the disk. Dropping them ends those, and waits for the disk
/// operations in progress.
pub struct DiskThreads {
    /// The thread for writes and syncs.
    pub writer: DiskThread,
    /// The thread for reads, which must neither wait for a sync nor delay one.
    pub reader: DiskThread,
    /// Takes work that is too brief for the writer, if the network's thread may do that.
    pub inline: Option<InlineJobs>,
}

impl DiskThreads {
    /// Starts the threads.
    ///
    /// # Errors
    /// Errors of the operating system.
    pub fn start(inline: Option<InlineJobs>) -> io::Result<Self> {
        Ok(Self {
            writer: DiskThread::start("disk")?,
            reader: DiskThread::start("disk-reads")?,
            inline,
        })
    }
}

/// One of the [`DiskThreads`].
pub struct DiskThread(Option<tokio::runtime::Runtime>);

impl DiskThread {
    fn start(name: &str) -> io::Result<Self> {
        let mut runtime = Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).thread_name(name).enable_time();
        Ok(Self(Some(runtime.build()?)))
    }

    /// Starts `future` on this thread, as an essential one of `tasks`.
    pub fn spawn(&self, tasks: &Tasks, future: impl Future<Output = ()> + Send + 'static) {
        let _inside = self.0.as_ref().map(tokio::runtime::Runtime::enter);
        tasks.spawn_essential("disk", future);
    }
}

impl Drop for DiskThread {
    fn drop(&mut self) {
        let runtime = self.0.take();
        // Tokio refuses to wait for a thread inside another runtime.
        let _ = thread::spawn(move || drop(runtime)).join();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    /// Tasks go on while one on the disk's thread blocks it, and that one ends before the thread
    /// does.
    #[test]
    fn a_task_that_waits_for_the_disk_blocks_no_other() {
        let runtime = Runtime::new().unwrap();
        let (begun, has_begun) = channel();
        let (go_on, may_go_on) = channel::<()>();
        let (written, was_written) = channel();
        runtime.block_on(async {
            let tasks = Tasks::new();
            let disk = DiskThread::start("disk").unwrap();
            disk.spawn(&tasks, async move {
                begun.send(()).unwrap();
                may_go_on.recv().unwrap();
                written.send(()).unwrap();
            });
            has_begun.recv().unwrap();
            let other = tokio::spawn(async move { go_on.send(()) });
            other.await.unwrap().unwrap();
        });
        was_written.recv().unwrap();
    }
}
